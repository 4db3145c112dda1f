//! Timeouts for the peer of a connection.

use std::time::Duration;

use hearth_proto::limits::{CALL_DEADLINE_MS_MAX, HANDSHAKE_MS_MAX, TRANSFER_BYTES_PER_SECOND_MIN};

/// How long a frame may make no progress, in either direction.
const FRAME_STALL_MS_MAX: u64 = 10_000;
/// How long a client may send no frame.
const CONNECTION_IDLE_MS_MAX: u64 = 600_000;
/// How long a put may delay the frames behind it while it waits for a slot.
const SLOT_WAIT_MS_MAX: u64 = 250;
/// Time in which a payload usually arrives.
const SLOW_RECEIPT_MS: u64 = 1_000;
/// How long a server that shuts down waits for requests in progress.
const DRAIN_MS_MAX: u64 = 5_000;
/// How long a refused peer may take to read the reason.
const LINGER_MS_MAX: u64 = 1_000;

const _: () = assert!(CALL_DEADLINE_MS_MAX <= CONNECTION_IDLE_MS_MAX);

/// Timeouts for the peer of a connection. They apply in addition to the deadlines of requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionTimeouts {
    /// Server: for the handshake of a new connection.
    pub handshake: Duration,
    /// Timeout of both ends for progress in the middle of reading or writing a frame. A whole frame may take this long
    /// plus the time that its bytes need at `TRANSFER_BYTES_PER_SECOND_MIN`.
    pub stall: Duration,
    /// Server: between two frames.
    pub idle: Duration,
    /// Server: for a free slot, while a put delays the frames behind it.
    pub slot_wait: Duration,
    /// Server: for the payload of a put. A client that takes longer loses its connection if others need the memory.
    /// A large put waits this long for the payloads of other connections.
    pub slow_receipt: Duration,
    /// Server: for the requests in progress when it shuts down.
    pub drain: Duration,
    /// Server: for a refused peer to read the reason.
    pub linger: Duration,
}

impl Default for ConnectionTimeouts {
    fn default() -> Self {
        Self {
            handshake: Duration::from_millis(HANDSHAKE_MS_MAX),
            stall: Duration::from_millis(FRAME_STALL_MS_MAX),
            idle: Duration::from_millis(CONNECTION_IDLE_MS_MAX),
            slot_wait: Duration::from_millis(SLOT_WAIT_MS_MAX),
            slow_receipt: Duration::from_millis(SLOW_RECEIPT_MS),
            drain: Duration::from_millis(DRAIN_MS_MAX),
            linger: Duration::from_millis(LINGER_MS_MAX),
        }
    }
}

/// Returns how long a peer may take to transfer `bytes`, even if it makes progress all the time.
pub(super) fn transfer_time_max(stall: Duration, bytes: usize) -> Duration {
    stall + Duration::from_millis(bytes as u64 * 1_000 / TRANSFER_BYTES_PER_SECOND_MIN)
}
