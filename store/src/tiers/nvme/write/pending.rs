//! The blocks that are being written to NVMe or wait for it.

use std::collections::BTreeMap;

use crate::index::BlockVersion;

/// The writes that have not ended, in the order in which they were submitted.
#[derive(Default)]
pub(crate) struct PendingWrites {
    next_number: u64,
    blocks: BTreeMap<u64, PendingWrite>,
    record_bytes: u64,
}

struct PendingWrite {
    version: BlockVersion,
    /// The preallocated slot to which the block is being written.
    preallocated_sector: Option<u64>,
}

impl PendingWrites {
    /// Adds a write and returns its number.
    pub(super) fn begin(&mut self, version: BlockVersion, record_bytes: u64) -> u64 {
        self.record_bytes += record_bytes;
        let number = self.next_number;
        self.next_number += 1;
        self.blocks.insert(number, PendingWrite { version, preallocated_sector: None });
        number
    }

    pub(crate) fn set_preallocated_sector(&mut self, number: u64, preallocated_sector: Option<u64>) {
        self.blocks.get_mut(&number).expect("a write is listed until it ends").preallocated_sector =
            preallocated_sector;
    }

    pub(super) fn end(&mut self, number: u64, record_bytes: u64) {
        self.record_bytes -= record_bytes;
        let known = self.blocks.remove(&number);
        assert!(known.is_some(), "a write ends once");
    }

    pub(crate) fn len(&self) -> usize {
        self.blocks.len()
    }

    /// The bytes of all their records without compression.
    pub(crate) fn record_bytes(&self) -> u64 {
        self.record_bytes
    }

    /// The number of the next write.
    pub(crate) fn next_number(&self) -> u64 {
        self.next_number
    }

    /// True if every write below this number has ended.
    pub(crate) fn all_ended_before(&self, number: u64) -> bool {
        self.blocks.first_key_value().is_none_or(|(first, _)| *first >= number)
    }

    /// The preallocated slots to which a block is being written. There are two if the first record had just
    /// become durable when NVMe evicted the block and a put wrote it again.
    pub(crate) fn preallocated_sectors_of(&self, version: &BlockVersion) -> Vec<u64> {
        let of_block = self.blocks.values().filter(|write| write.version == *version);
        of_block.filter_map(|write| write.preallocated_sector).collect()
    }
}
