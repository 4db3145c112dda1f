//! The store's interface to the on-disk index: a set of entries that changes in atomic batches. A batch is durable when its
//! commit returns. The store uses RocksDB, and the simulation substitutes its own implementation.

mod format_4;
mod rocks_db;

use std::io;

use hearth_proto::BlockId;
pub(crate) use rocks_db::{CreateOptions, RocksDiskIndex};

use super::format::{BlockEntry, ExtentEntry, StoreId};
use crate::error::OpenError;

/// The index of one store's slabs. After the store has opened, only one thread uses it.
pub(crate) trait DiskIndex: Send {
    /// The contents of the index besides blocks.
    fn metadata(&self) -> Result<DiskIndexMetadata, OpenError>;

    /// Calls `visit` for every block in the index, in any order. Returns the number of unreadable entries.
    fn blocks(&self, visit: &mut dyn FnMut(BlockEntry)) -> Result<u64, OpenError>;

    /// Makes the changes durable, all or none. After an error, they may be durable or not.
    fn commit(&mut self, changes: &DiskIndexChanges) -> io::Result<()>;
}

/// The contents of an index besides blocks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DiskIndexMetadata {
    /// Identifies the store; the superblock of each slab repeats it.
    pub(crate) store: StoreId,
    /// Generations from here on were never used.
    pub(crate) generation: u64,
    pub(crate) extents: Vec<ExtentEntry>,
    /// The time of the last commit that had one.
    pub(crate) clock: Option<SavedClock>,
}

/// One moment, on two clocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SavedClock {
    /// Microseconds on the clock that continues across restarts, which the saved last uses of blocks refer to.
    pub(crate) saved_us: u64,
    /// Milliseconds since 1970.
    pub(crate) unix_ms: u64,
}

/// Changes that are committed together, in this order.
#[derive(Clone, Debug, Default)]
pub(crate) struct DiskIndexChanges {
    pub(crate) list: Vec<DiskIndexChange>,
    /// The time of the commit.
    pub(crate) clock: Option<SavedClock>,
}

/// One change of the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DiskIndexChange {
    PutBlock(BlockEntry),
    DeleteBlock(BlockId),
    PutExtent(ExtentEntry),
    /// Generations below this may have been used.
    ReserveGenerations(u64),
}

impl DiskIndexChanges {
    pub(crate) fn put_block(&mut self, entry: BlockEntry) {
        self.list.push(DiskIndexChange::PutBlock(entry));
    }

    pub(crate) fn delete_block(&mut self, id: &BlockId) {
        self.list.push(DiskIndexChange::DeleteBlock(*id));
    }

    pub(crate) fn put_extent(&mut self, entry: ExtentEntry) {
        self.list.push(DiskIndexChange::PutExtent(entry));
    }

    pub(crate) fn reserve_generations(&mut self, reserved_until: u64) {
        self.list.push(DiskIndexChange::ReserveGenerations(reserved_until));
    }
}
