//! Pending writes: the blocks that are being written to NVMe or are waiting to be written.

use std::collections::BTreeSet;

/// The unfinished writes, in submission order.
#[derive(Default)]
pub(crate) struct PendingWrites {
    next_number: u64,
    numbers: BTreeSet<u64>,
    record_bytes: u64,
}

impl PendingWrites {
    /// Adds a write and returns its number.
    pub(super) fn begin(&mut self, record_bytes: u64) -> u64 {
        self.record_bytes += record_bytes;
        let number = self.next_number;
        self.next_number += 1;
        self.numbers.insert(number);
        number
    }

    /// Removes the write that [`Self::begin`] has given this number.
    pub(super) fn end(&mut self, number: u64, record_bytes: u64) {
        self.record_bytes -= record_bytes;
        let was_pending = self.numbers.remove(&number);
        assert!(was_pending, "a write ends once");
    }

    pub(crate) fn len(&self) -> usize {
        self.numbers.len()
    }

    /// The total uncompressed record bytes in all pending writes.
    pub(crate) fn record_bytes(&self) -> u64 {
        self.record_bytes
    }

    /// The number of the next write.
    pub(crate) fn next_number(&self) -> u64 {
        self.next_number
    }

    /// True if every write below this number has finished.
    pub(crate) fn all_ended_before(&self, number: u64) -> bool {
        self.numbers.first().is_none_or(|first| *first >= number)
    }
}
