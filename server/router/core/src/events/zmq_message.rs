//! Framing for publishers' multipart ZMQ messages.

use hearth_proto::{Classified, ErrorKind};

/// Sequence number of the message that ends a replay: -1.
const REPLAY_END_SEQ: [u8; 8] = [0xff; 8];

/// A message from a publisher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventMessage<'a> {
    /// A batch of events.
    Batch {
        /// The number of the batch, starting with 0.
        seq: u64,
        /// The encoded batch, for [`decode`](super::decode).
        payload: &'a [u8],
    },
    /// Marks that the publisher has sent all batches of a requested replay.
    ReplayEnd,
}

/// The reason why a ZMQ message is refused. The caller ignores the message; if it was a batch, the next one reveals
/// the gap.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The number of parts is wrong.
    #[error("a message has {count} parts instead of topic, sequence and payload: check the publisher's port")]
    PartCount {
        /// The number of parts found.
        count: usize,
    },
    /// The sequence number has the wrong length.
    #[error("a sequence number has {len} bytes instead of 8: check the publisher's port")]
    SeqLength {
        /// The length found, in bytes.
        len: usize,
    },
    /// The sequence number is negative.
    #[error("the sequence number {seq} is negative: check the publisher's port")]
    Seq {
        /// The number found.
        seq: i64,
    },
}

impl Classified for FrameError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::FixRequest
    }
}

impl<'a> EventMessage<'a> {
    /// Reads a message from a SUB socket: `[topic, sequence, payload]`.
    ///
    /// # Errors
    /// [`FrameError`] for any other framing, or for a sequence number below 0.
    pub fn from_live<Part: AsRef<[u8]>>(parts: &'a [Part]) -> Result<Self, FrameError> {
        let [_topic, seq, payload] = parts else {
            return Err(FrameError::PartCount { count: parts.len() });
        };
        match Self::from_parts(seq.as_ref(), payload.as_ref())? {
            Self::ReplayEnd => Err(FrameError::Seq { seq: -1 }),
            batch => Ok(batch),
        }
    }

    /// Reads a message from a DEALER socket, which receives a replay: an empty part, then `[sequence, payload]` or, since
    /// vLLM 0.26, `[topic, sequence, payload]`. The empty part is optional. A REQ socket cannot be used, because it receives
    /// only the first response.
    ///
    /// # Errors
    /// [`FrameError`] for any other framing, or for a sequence number below -1.
    pub fn from_replay<Part: AsRef<[u8]>>(parts: &'a [Part]) -> Result<Self, FrameError> {
        match parts {
            [seq, payload] | [_, seq, payload] | [_, _, seq, payload] => {
                Self::from_parts(seq.as_ref(), payload.as_ref())
            }
            _ => Err(FrameError::PartCount { count: parts.len() }),
        }
    }

    /// Builds a message from its sequence number, which is a signed 64-bit number in big-endian order, and its payload.
    fn from_parts(seq: &[u8], payload: &'a [u8]) -> Result<Self, FrameError> {
        let seq: [u8; 8] = seq.try_into().map_err(|_| FrameError::SeqLength { len: seq.len() })?;
        if seq == REPLAY_END_SEQ {
            return Ok(Self::ReplayEnd);
        }
        let signed = i64::from_be_bytes(seq);
        let seq = u64::try_from(signed).map_err(|_| FrameError::Seq { seq: signed })?;
        Ok(Self::Batch { seq, payload })
    }
}

/// Returns the message part that requests a replay starting at batch `from`. A DEALER socket sends an empty part before it.
pub const fn replay_request(from: u64) -> [u8; 8] {
    from.to_be_bytes()
}
