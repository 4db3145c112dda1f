//! Peer timeouts for a connection.

use std::time::Duration;

use hearth_proto::limits::{
    CALL_DEADLINE_MS_DEFAULT, CALL_DEADLINE_MS_MAX, CONNECTION_DRAIN_MS_MAX, HANDSHAKE_MS_MAX,
    SLOT_WAIT_MS_MAX, STALL_TIMEOUT, TRANSFER_BYTES_PER_SECOND_MIN,
};

/// How long a client may send no frame. A client may send nothing while it waits for a response, so this is as long as the
/// longest call.
const CONNECTION_IDLE_MS_MAX: u64 = CALL_DEADLINE_MS_MAX;
/// Time in which a payload usually arrives. A sender that takes longer may be evicted, because its payload occupies
/// memory that other connections need.
const SLOW_RECEIPT_MS: u64 = 1_000;
/// How long a refused peer may take to read the reason. Closing the socket immediately could discard that last frame.
const LINGER_MS_MAX: u64 = 1_000;

const _: () = {
    assert!(
        SLOW_RECEIPT_MS + SLOT_WAIT_MS_MAX < STALL_TIMEOUT.as_millis() as u64,
        "a large put waits for memory and then for a slot, and its client must not see a stall meanwhile"
    );
    assert!(
        CALL_DEADLINE_MS_DEFAULT + LINGER_MS_MAX < CONNECTION_DRAIN_MS_MAX,
        "a shutdown leaves time for a call with the default deadline, and for the goodbye after it"
    );
};

/// Peer timeouts for a connection. They apply in addition to request deadlines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionTimeouts {
    /// Server: for the handshake of a new connection.
    pub handshake: Duration,
    /// Client and server: timeout for progress while reading or writing a frame. A whole frame may take this long plus the
    /// time that its bytes need at `TRANSFER_BYTES_PER_SECOND_MIN`.
    pub stall: Duration,
    /// Server: between two frames.
    pub idle: Duration,
    /// Server: for a free slot, while a put delays the frames behind it.
    pub slot_wait: Duration,
    /// Server: timeout for receiving a put payload. A client that takes longer loses its connection if others need the
    /// memory. A large put waits this long for other connections' payloads.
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
            stall: STALL_TIMEOUT,
            idle: Duration::from_millis(CONNECTION_IDLE_MS_MAX),
            slot_wait: Duration::from_millis(SLOT_WAIT_MS_MAX),
            slow_receipt: Duration::from_millis(SLOW_RECEIPT_MS),
            drain: Duration::from_millis(CONNECTION_DRAIN_MS_MAX),
            linger: Duration::from_millis(LINGER_MS_MAX),
        }
    }
}

/// Returns how long a peer may take to transfer `bytes`, even if it makes progress all the time: the stall timeout
/// `stall`, plus the time that the bytes need at the minimum speed.
pub(super) fn transfer_time_max(stall: Duration, bytes: usize) -> Duration {
    let slowest_transfer_ms = bytes as u64 * 1_000 / TRANSFER_BYTES_PER_SECOND_MIN;
    stall + Duration::from_millis(slowest_transfer_ms)
}
