//! An encoder for vLLM's KV events. The gateway tests include this file too.

use bytes::Bytes;
use rmp::encode::{write_array_len, write_f64, write_nil, write_str, write_uint};
use zeromq::ZmqMessage;

/// Returns the ZeroMQ message that publishes a batch.
pub(super) fn message(topic: &'static str, seq: u64, batch: Bytes) -> ZmqMessage {
    let mut message = ZmqMessage::from(topic);
    message.push_back(Bytes::copy_from_slice(&seq.to_be_bytes()));
    message.push_back(batch);
    message
}

/// Encodes a batch in vLLM's array format.
pub(crate) fn batch(events: &[Vec<u8>]) -> Vec<u8> {
    let mut batch = Vec::new();
    write_array_len(&mut batch, 3).expect("memory");
    write_f64(&mut batch, 1.5).expect("memory");
    write_array_len(&mut batch, events.len() as u32).expect("memory");
    for event in events {
        batch.extend_from_slice(event);
    }
    write_nil(&mut batch).expect("memory");
    batch
}

/// Encodes an event of stored blocks. The tokens are divided equally among the blocks.
pub(crate) fn stored(hashes: &[u64], parent: Option<u64>, tokens: &[u32], medium: &str) -> Vec<u8> {
    let mut event = Vec::new();
    write_array_len(&mut event, 7).expect("memory");
    write_str(&mut event, "BlockStored").expect("memory");
    numbers(&mut event, hashes.iter().copied());
    if let Some(parent) = parent {
        write_uint(&mut event, parent).expect("memory");
    } else {
        write_nil(&mut event).expect("memory");
    }
    numbers(&mut event, tokens.iter().map(|token| u64::from(*token)));
    write_uint(&mut event, (tokens.len() / hashes.len()) as u64).expect("memory");
    write_nil(&mut event).expect("memory");
    write_str(&mut event, medium).expect("memory");
    event
}

/// Appends an array of numbers to an event.
pub(super) fn numbers(event: &mut Vec<u8>, numbers: impl ExactSizeIterator<Item = u64>) {
    write_array_len(event, numbers.len() as u32).expect("memory");
    for number in numbers {
        write_uint(event, number).expect("memory");
    }
}
