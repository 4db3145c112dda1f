//! Extreme values in every field of the frames that clients and nodes send to the block port.

use std::time::Duration;

use hearth_proto::frame::{
    Body, CopyBlock, CopyHead, Get, GetEntry, KeysRequest, PutBlock, PutStored, ReceivedBytes, Retain,
    ReturnLeases,
};
use hearth_proto::limits::FRAME_HEADER_BYTES;
use hearth_proto::{
    AckLevel, BlockKey, CopyPurpose, Incarnation, NamespaceId, Priority, Retention, Urgency, v1,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::hostile_clients::connection::{ListenerAddress, hello};

const PAYLOAD: &[u8] = b"hostile";
/// Timeout for a response. Some frames have none.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(20);
/// Distance between two changed positions. No number of more than four bytes starts in between.
const FIELD_STEP_BYTES: usize = 4;

/// Sends each frame with the greatest number at each position of its body, on connections of their own.
pub(super) async fn send_extremes(address: &ListenerAddress) {
    let mut number = 0_u32;
    for kind in 0..frames(BlockKey([0; 32])).len() {
        for offset in (FRAME_HEADER_BYTES..).step_by(FIELD_STEP_BYTES) {
            // A put of a stored block would end before the store has used all of its fields.
            number += 1;
            let mut key = BlockKey([0; 32]);
            key.0[..4].copy_from_slice(&number.to_le_bytes());

            let (body, payload) = frames(key).swap_remove(kind);
            let mut frame = Vec::new();
            body.encode(1, payload.len() as u32, &mut frame);
            if offset >= frame.len() {
                break;
            }
            for width in [4, 8] {
                let extreme = with_ones(&frame, offset, width);
                send(address, &[&extreme, payload].concat()).await;
            }
        }
    }
}

/// Returns a plausible frame of each kind that TCP carries to a node, with its payload.
fn frames(key: BlockKey) -> Vec<(Body, &'static [u8])> {
    let deadline_ms = 1_000;
    let retention = Retention { priority: Priority::MAX, duration_ms: Some(1_000) };
    let crc32 = crc32fast::hash(PAYLOAD);
    let block = PutBlock {
        index: 0,
        ack: AckLevel::Host,
        is_overflow: true,
        retention,
        depth: 0,
        deadline_ms,
        key,
        crc32,
    };
    let head = CopyHead {
        namespace: NamespaceId::DEFAULT,
        purpose: CopyPurpose::Prefetch,
        queue: v1::EvictionQueue::Demoted,
        idle_ms: 0,
        age_ms: 0,
        is_pinned: false,
    };
    let entries = vec![GetEntry { key, capacity: 100 }];
    let keys = || KeysRequest { deadline_ms, keys: vec![key] };
    vec![
        (Body::PutBlock(block), PAYLOAD),
        (Body::CopyBlock(CopyBlock { head, block }), PAYLOAD),
        (Body::PutStored(PutStored { block, len: PAYLOAD.len() as u32 }), &[]),
        (Body::Get(Get { deadline_ms, urgency: Urgency::Normal, incarnation: Incarnation(0), entries }), &[]),
        (Body::Retain(Retain { retention, request: keys() }), &[]),
        (Body::Contains(keys()), &[]),
        (Body::Demote(keys()), &[]),
        (Body::Remove(keys()), &[]),
        (Body::Received(ReceivedBytes { bytes: 0 }), &[]),
        (Body::ReturnLeases(ReturnLeases { lease_ids: vec![1] }), &[]),
    ]
}

/// Returns a frame in which up to `width` bytes from `offset` on have all bits set, with valid checksums.
fn with_ones(frame: &[u8], offset: usize, width: usize) -> Vec<u8> {
    let mut changed = frame.to_vec();
    changed[offset..frame.len().min(offset + width)].fill(u8::MAX);
    let body_crc32 = crc32fast::hash(&changed[FRAME_HEADER_BYTES..]);
    changed[24..28].copy_from_slice(&body_crc32.to_le_bytes());
    let header_crc32 = crc32fast::hash(&changed[..28]);
    changed[28..32].copy_from_slice(&header_crc32.to_le_bytes());
    changed
}

/// Sends a frame after the handshake, and waits briefly for its response. Returns `None` if the node refuses the connection.
async fn send(address: &ListenerAddress, frame: &[u8]) -> Option<()> {
    let mut stream = address.connect().await?;
    let mut answer = [0; 1_024];
    stream.write_all(&hello()).await.ok()?;
    let _ack_bytes = stream.read(&mut answer).await.ok()?;
    stream.write_all(frame).await.ok()?;
    let _has_no_answer = tokio::time::timeout(ANSWER_TIMEOUT, stream.read(&mut answer)).await;
    Some(())
}
