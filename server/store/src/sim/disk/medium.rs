//! A simulated store's disks and index. The oracle queries them for what would survive a crash now.

use std::sync::Arc;

use hearth_proto::{BlockId, Generation};
use parking_lot::Mutex;

use super::device::SimulatedDevice;
use super::disk_index::{DiskIndexState, Disks, RecordLocation, SimulatedDiskIndex, is_durable};

/// Everything that a store writes to. The disks and the index outlast its runs.
pub(crate) struct Medium {
    pub(crate) disks: Disks,
    pub(crate) disk_index: Arc<Mutex<DiskIndexState>>,
    /// The devices of this run, if a store is open.
    pub(crate) devices: Vec<Arc<SimulatedDevice>>,
}

/// A replica that every crash preserves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DurableReplica {
    pub(crate) generation: Generation,
    location: RecordLocation,
}

impl Medium {
    /// Returns a new handle to the simulated index, through which a store reads and commits.
    pub(crate) fn index(&self) -> SimulatedDiskIndex {
        SimulatedDiskIndex { state: Arc::clone(&self.disk_index), disks: self.disks.clone() }
    }

    /// Returns the replica of the block `id` that would survive a crash now. Returns `Ok(None)` if a silent fault may have
    /// damaged its record, so that nothing is certain. The error describes why the block would not survive.
    pub(crate) fn durable(&self, id: BlockId) -> Result<Option<DurableReplica>, &'static str> {
        let disk_index = self.disk_index.lock();
        let Some(entry) = disk_index.blocks.get(&id) else {
            return Err("the index on disk does not name it");
        };
        let Some(location) = disk_index.location_of(entry) else {
            return Err("the index does not know its extent");
        };
        if location.may_be_damaged(&self.disks) {
            return Ok(None);
        }
        if !is_durable(&self.disks, entry, location) {
            return Err("its record is not durable");
        }
        Ok(Some(DurableReplica { generation: entry.generation, location }))
    }

    /// True if a fault may have destroyed the record, or misdirected a read of it in this run.
    pub(crate) fn may_misread(&self, durable: &DurableReplica) -> bool {
        let has_misdirected_reads = self.devices.iter().any(|device| device.misdirected_reads() > 0);
        has_misdirected_reads || durable.location.may_be_damaged(&self.disks)
    }

    /// Length of a block's record; zero if the index on disk does not name it.
    pub(crate) fn record_len(&self, id: &BlockId) -> usize {
        let disk_index = self.disk_index.lock();
        let Some(entry) = disk_index.blocks.get(id) else { return 0 };
        disk_index.location_of(entry).map_or(0, |location| location.len)
    }

    /// The number of volatile writes on all disks.
    pub(crate) fn volatile_count(&self) -> usize {
        self.disks.iter().map(|disk| disk.lock().volatile_count()).sum()
    }

    /// The number of operations in flight on all devices.
    pub(crate) fn in_flight(&self) -> usize {
        self.devices.iter().map(|device| device.in_flight()).sum()
    }

    /// Errors that the devices injected in this run.
    pub(crate) fn errors(&self) -> u64 {
        self.devices.iter().map(|device| device.injected_errors()).sum()
    }
}
