//! Per-block request status.

use crate::error::{Classified, ErrorKind};

/// The result of a request for one block, as sent on the wire.
///
/// Where it is used as an error it is never [`BlockStatus::Ok`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[repr(u8)]
pub enum BlockStatus {
    /// The request succeeded. For a get, the payload follows.
    #[error("the request succeeded")]
    Ok = 0,
    /// The peer does not have the block.
    #[error("the node does not have the block")]
    Miss = 1,
    /// The block is longer than the caller's buffer.
    #[error("the block is longer than the caller's buffer")]
    BufferTooSmall = 2,
    /// The peer, or the local end of the connection, has reached its request or block limit. In a durable put, the client
    /// resends the block after this response.
    #[error("too many requests or blocks are in progress")]
    Overloaded = 3,
    /// The deadline passed before the request was done. Whether a put took effect is unknown.
    #[error("the deadline passed before the request was done")]
    DeadlineExceeded = 4,
    /// The stored bytes did not match their key, generation or checksum, and were not sent.
    #[error("the stored bytes failed verification")]
    Corrupt = 5,
    /// The node has registered again since the caller looked up the location.
    #[error("the location is from before the node's latest registration: look it up again")]
    Stale = 6,
    /// The request exceeds a limit of the protocol.
    #[error("the request exceeds a protocol limit")]
    BadRequest = 7,
    /// The block is longer than the peer accepts.
    #[error("the block is longer than the node accepts")]
    TooLarge = 8,
    /// The store has no free space for the block.
    #[error("the store has no free space for the block")]
    Full = 9,
    /// The storage device failed.
    #[error("the storage device failed")]
    IoError = 10,
    /// The node is shutting down.
    #[error("the node is shutting down")]
    ShuttingDown = 11,
    /// The connection closed before a response arrived. Whether a put took effect is unknown.
    #[error("the connection ended before the response arrived")]
    Disconnected = 12,
    /// The copy ranks below the block that the node would evict for it. A put of a client never has this status.
    #[error("the node is full of more valuable blocks")]
    Outranked = 13,
}

impl BlockStatus {
    /// All statuses, ordered by wire number.
    pub const ALL: [Self; 14] = [
        Self::Ok,
        Self::Miss,
        Self::BufferTooSmall,
        Self::Overloaded,
        Self::DeadlineExceeded,
        Self::Corrupt,
        Self::Stale,
        Self::BadRequest,
        Self::TooLarge,
        Self::Full,
        Self::IoError,
        Self::ShuttingDown,
        Self::Disconnected,
        Self::Outranked,
    ];

    /// Reads the wire number; `None` if a newer version added the number.
    pub fn from_wire(number: u8) -> Option<Self> {
        Self::ALL.get(usize::from(number)).copied()
    }

    /// Returns the name used in output and labels.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Miss => "miss",
            Self::BufferTooSmall => "buffer_too_small",
            Self::Overloaded => "overloaded",
            Self::DeadlineExceeded => "deadline_exceeded",
            Self::Corrupt => "corrupt",
            Self::Stale => "stale",
            Self::BadRequest => "bad_request",
            Self::TooLarge => "too_large",
            Self::Full => "full",
            Self::IoError => "io_error",
            Self::ShuttingDown => "shutting_down",
            Self::Disconnected => "disconnected",
            Self::Outranked => "outranked",
        }
    }
}

impl Classified for BlockStatus {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::Ok | Self::Overloaded | Self::DeadlineExceeded | Self::Disconnected => ErrorKind::Retry,
            Self::Miss
            | Self::Corrupt
            | Self::Stale
            | Self::Full
            | Self::IoError
            | Self::ShuttingDown
            | Self::Outranked => ErrorKind::Reroute,
            Self::BufferTooSmall | Self::BadRequest | Self::TooLarge => ErrorKind::FixRequest,
        }
    }
}
