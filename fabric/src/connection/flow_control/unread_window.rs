//! Limit for the payload bytes that a server sends ahead of the client.
//!
//! Unread bytes in both kernels' socket buffers delay every later response. Without a limit a connection has tens of
//! megabytes there, and the blocks for a busy client arrive after their deadline.

use std::time::{Duration, Instant};

use hearth_proto::limits::{CONNECTION_UNREAD_BYTES_MAX, RECEIVED_BYTES_STEP};

/// Payload bytes that were sent and that the client has not reported as received.
pub(in crate::connection) struct UnreadWindow {
    unread_bytes: u64,
    /// Approximate number of blocks in these bytes.
    unread_blocks: u64,
    /// No block is started once `unread_bytes` has reached this limit; a block that was started is sent whole. `None`
    /// once the server reads no more reports.
    unread_bytes_max: Option<u64>,
    /// Start of the stall timeout: when a block was last admitted or written, or the client reported bytes.
    progress_at: Instant,
    /// Whether some of the sent bytes may not be written yet.
    is_writing: bool,
}

impl UnreadWindow {
    pub(in crate::connection) fn new() -> Self {
        Self {
            unread_bytes: 0,
            unread_blocks: 0,
            unread_bytes_max: Some(CONNECTION_UNREAD_BYTES_MAX),
            progress_at: Instant::now(),
            is_writing: false,
        }
    }

    /// Whether another block may be sent.
    pub(in crate::connection) fn is_open(&self) -> bool {
        self.unread_bytes_max.is_none_or(|max| self.unread_bytes < max)
    }

    /// Records that the open window has admitted a block, which restarts the stall timeout.
    pub(in crate::connection) fn record_admitted(&mut self, now: Instant) {
        self.progress_at = now;
    }

    /// Records that a response with a payload of `bytes` was queued for writing.
    pub(in crate::connection) fn record_sent(&mut self, bytes: usize) {
        if bytes > 0 {
            self.unread_bytes = self.unread_bytes.saturating_add(bytes as u64);
            self.unread_blocks += 1;
            self.is_writing = true;
        }
    }

    /// Whether the client is known to have bytes left to read. Less than [`RECEIVED_BYTES_STEP`] unreported bytes do not
    /// show that, because the client reports only in steps of this size.
    pub(in crate::connection) fn is_behind(&self) -> bool {
        self.unread_bytes_max.is_some() && self.unread_bytes >= RECEIVED_BYTES_STEP
    }

    /// Returns the approximate number of blocks that are in flight or unread; zero once the limit is removed.
    pub(in crate::connection) fn unread_blocks(&self) -> usize {
        if self.unread_bytes_max.is_none() {
            return 0;
        }
        usize::try_from(self.unread_blocks).unwrap_or(usize::MAX)
    }

    /// Records that the socket has accepted all queued payloads, and restarts the stall timeout if there were any. A
    /// client may report a block only after it has received all of it, so a long write must not count against the client.
    pub(in crate::connection) fn record_written(&mut self, now: Instant) {
        if self.is_writing {
            self.is_writing = false;
            self.progress_at = now;
        }
    }

    /// Subtracts the `bytes` that the client reports as read from the unread bytes, and restarts the stall timeout. A
    /// client that reports more than was sent gains nothing for later blocks.
    pub(in crate::connection) fn record_read(&mut self, bytes: u64, now: Instant) {
        let bytes_left = self.unread_bytes.saturating_sub(bytes);
        // A report names no blocks, so their number shrinks in the same proportion as the bytes, rounded up.
        let scaled_blocks = u128::from(self.unread_blocks) * u128::from(bytes_left);
        let blocks_left = scaled_blocks.div_ceil(u128::from(self.unread_bytes.max(1)));
        self.unread_blocks = blocks_left as u64;
        self.unread_bytes = bytes_left;

        if bytes > 0 {
            self.progress_at = now;
        }
    }

    /// Removes the limit, because no more reports will be read.
    pub(in crate::connection) fn remove_limit(&mut self) {
        self.unread_bytes_max = None;
    }

    /// Returns the time at which the client counts as stalled unless it makes progress: `stall` after the last progress.
    pub(in crate::connection) fn stall_deadline(&self, stall: Duration) -> Instant {
        self.progress_at + stall
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_closes_until_the_client_reads() {
        let now = Instant::now();
        let mut window = UnreadWindow::new();
        window.record_sent(CONNECTION_UNREAD_BYTES_MAX as usize - 1);
        assert!(window.is_open());
        window.record_admitted(now);
        window.record_sent(1 << 20);
        assert!(!window.is_open());
        assert_eq!(window.stall_deadline(Duration::from_secs(9)), now + Duration::from_secs(9));
        window.record_read(1 << 20, now + Duration::from_secs(2));
        assert!(window.is_open());
        // Reporting more bytes than were sent gains nothing.
        window.record_read(u64::MAX, now);
        window.record_sent(CONNECTION_UNREAD_BYTES_MAX as usize);
        assert!(!window.is_open());
    }

    #[test]
    fn the_stall_timeout_restarts_after_a_long_write() {
        let (begun, stall) = (Instant::now(), Duration::from_secs(10));
        let mut window = UnreadWindow::new();
        assert!(window.is_open());
        window.record_admitted(begun);
        window.record_sent(64 << 20);
        let written_at = begun + Duration::from_secs(13);
        window.record_written(written_at);
        assert!(!window.is_open());
        assert_eq!(window.stall_deadline(stall), written_at + stall);
        // Answers without a payload do not extend the timeout.
        window.record_sent(0);
        window.record_written(written_at + stall);
        assert_eq!(window.stall_deadline(stall), written_at + stall);
    }

    #[test]
    fn unread_blocks_precede_the_next_request() {
        let (now, mut window) = (Instant::now(), UnreadWindow::new());
        assert!(!window.is_behind() && window.unread_blocks() == 0);
        window.record_sent(RECEIVED_BYTES_STEP as usize);
        window.record_sent(1 << 20);
        window.record_sent(0);
        window.record_sent(1);
        assert!(window.is_behind() && window.unread_blocks() == 3, "a short block counts as well");
        // The client does not report the last bytes.
        window.record_read(RECEIVED_BYTES_STEP, now);
        assert!(!window.is_behind() && window.unread_blocks() == 1);
    }

    #[test]
    fn a_window_without_a_limit_stays_open() {
        let mut window = UnreadWindow::new();
        window.remove_limit();
        window.record_sent(usize::MAX);
        assert!(window.is_open() && !window.is_behind() && window.unread_blocks() == 0);
    }
}
