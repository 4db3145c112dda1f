//! Limits for Redis clients. Those for single words are in [`super::protocol::limits`].

use std::time::Duration;

use hearth_proto::limits::BLOCK_BYTES_MAX;

use crate::config::ARENA_BYTES_MIN;

/// Largest number of connections of a node.
pub(super) const CONNECTIONS_MAX: usize = 1_024;
/// Size of the read buffer of a connection.
pub(super) const READ_BYTES: usize = 16 << 10;
/// Bytes read in addition to a value, which usually contain the next command. The first bytes of a following
/// value are copied once more because of this, so the number is small.
pub(super) const READ_AHEAD_BYTES: usize = 1 << 10;
/// Largest value that is copied into a reply. For small values, a copy costs less than a separate part of
/// a vectored write.
pub(super) const COPIED_VALUE_BYTES_MAX: usize = 1 << 10;
/// Maximum number of concurrent lookups for one connection.
pub(super) const LOOKUPS_IN_FLIGHT_MAX: usize = 16;
/// Size of the queued replies of a connection above which no further command is read.
pub(super) const QUEUED_REPLY_BYTES_MAX: usize = 256 << 10;
/// Longest wait for free memory before a value is discarded.
pub(super) const RESERVE_TIMEOUT: Duration = Duration::from_millis(250);
/// Time after an unsuccessful wait during which further values do not wait, unless one finds free memory.
/// Otherwise a full store would delay every command.
pub(super) const RESERVE_BACKOFF: Duration = Duration::from_millis(2_250);
/// Time after which a client that is still sending a value loses its connection if others need the memory.
pub(super) const SLOW_RECEIPT: Duration = Duration::from_millis(100);
/// Time without progress after which a client that leaves replies unread loses its connection if others need the memory.
pub(super) const UNREAD_TIMEOUT: Duration = Duration::from_millis(100);
/// Longest time that a client may stall within a command, or leave replies unread.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest time for a client to read the last replies before the connection closes.
pub(super) const LINGER_TIMEOUT: Duration = Duration::from_secs(1);
/// Longest time to send the refusal of a connection beyond the limit, because other new
/// connections wait meanwhile.
pub(super) const REFUSAL_TIMEOUT: Duration = Duration::from_millis(10);
/// Longest time that a connection stays open without the password.
pub(super) const AUTH_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest time for a TLS handshake.
pub(super) const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// Longest time that commands in progress have to finish when the node stops.
pub(super) const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Idle time after which TCP checks whether the client still exists.
pub(super) const KEEP_ALIVE_IDLE: Duration = Duration::from_secs(300);
/// Values that Redis clients are reading may occupy at most 1/N of the arena, where N is this value.
pub(super) const ARENA_DIVISOR: u64 = 4;
/// Memory for values that arrive from other nodes.
pub(super) const REMOTE_VALUE_BYTES_MAX: usize = 512 << 20;

const _: () = {
    // Every budget must be able to hold the largest value.
    assert!(BLOCK_BYTES_MAX <= REMOTE_VALUE_BYTES_MAX && BLOCK_BYTES_MAX as u64 <= ARENA_BYTES_MIN);
    assert!(COPIED_VALUE_BYTES_MAX <= READ_AHEAD_BYTES && READ_AHEAD_BYTES <= READ_BYTES);
};
