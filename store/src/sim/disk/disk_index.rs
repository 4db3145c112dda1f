//! The simulated index on disk. A commit takes time and is durable when it has ended. If the power fails
//! during a commit, or after an error, its changes may be durable or not.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use hearth_proto::BlockId;
use hearth_proto::limits::SECTOR_BYTES;
use parking_lot::Mutex;

use super::SimulatedDisk;
use super::faults::Faults;
use crate::error::OpenError;
use crate::nvme::device::CompletionCallback;
use crate::nvme::disk_index::{DiskIndex, DiskIndexChange, DiskIndexChanges, DiskIndexMetadata, SavedClock};
use crate::nvme::format::codec::{self, Codec};
use crate::nvme::format::{BlockEntry, ExtentEntry, FOOTER_BYTES, Footer, StoreId};
use crate::sim::rng::Rng;
use crate::writer::CommitQueue;

/// The contents of the index and its planned faults. It survives a crash.
pub(crate) struct DiskIndexState {
    extent_bytes: usize,
    pub(crate) blocks: BTreeMap<BlockId, BlockEntry>,
    pub(crate) extents: BTreeMap<u32, ExtentEntry>,
    generation: u64,
    /// The commit in flight.
    pending: Option<(DiskIndexChanges, CompletionCallback)>,
    rng: Rng,
    faults: Faults,
    /// Set by a crash during a commit: later changes are lost.
    pub(crate) crashed: bool,
    pub(crate) commits: u64,
    pub(crate) refusals: u64,
    /// Changes that were applied and not traced yet.
    pub(crate) committed: Vec<DiskIndexChange>,
    /// An entry for a record that was not durable yet.
    pub(crate) premature: Option<BlockEntry>,
    clock: Option<SavedClock>,
    /// A planned power failure during a commit, for exhaustive crashes.
    pub(crate) power_failure: Option<PowerFailure>,
}

/// A planned power failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PowerFailure {
    /// Number of the commit since the store opened.
    pub(crate) commit: u64,
    /// True if the changes of the commit become durable.
    pub(crate) applied: bool,
}

impl DiskIndexState {
    pub(crate) fn new(extent_bytes: usize, rng: Rng) -> Arc<Mutex<Self>> {
        Arc::new(Mutex::new(Self {
            extent_bytes,
            blocks: BTreeMap::new(),
            extents: BTreeMap::new(),
            generation: FIRST_GENERATION,
            pending: None,
            rng,
            faults: Faults::default(),
            crashed: false,
            commits: 0,
            refusals: 0,
            committed: Vec::new(),
            premature: None,
            clock: None,
            power_failure: None,
        }))
    }

    /// Starts a new run of the store.
    pub(crate) fn begin_run(&mut self, faults: Faults) {
        self.faults = faults;
        self.crashed = false;
        self.commits = 0;
        self.refusals = 0;
    }

    pub(crate) fn set_faults(&mut self, faults: Faults) {
        self.faults = faults;
    }

    /// The extents that are out of service according to the index.
    pub(crate) fn failed(&self) -> FailedExtents {
        let failed = |extent: &u32| self.extents.get(extent).is_some_and(|entry| entry.failed);
        let blocks = self.blocks.values().filter(|entry| failed(&self.extent_of(entry)));
        FailedExtents {
            extents: self.extents.keys().copied().filter(failed).collect(),
            blocks: blocks.map(|entry| entry.id).collect(),
        }
    }

    fn apply(&mut self, changes: &DiskIndexChanges) {
        self.committed.extend_from_slice(&changes.list);
        self.clock = changes.clock.or(self.clock);
        for change in &changes.list {
            match change {
                DiskIndexChange::PutBlock(entry) => drop(self.blocks.insert(entry.id, *entry)),
                DiskIndexChange::DeleteBlock(id) => drop(self.blocks.remove(id)),
                DiskIndexChange::PutExtent(entry) => drop(self.extents.insert(entry.extent, *entry)),
                DiskIndexChange::ReserveGenerations(reserved_until) => self.generation = *reserved_until,
            }
        }
    }

    fn commit(&mut self, changes: &DiskIndexChanges) -> io::Result<()> {
        if changes.list.is_empty() {
            return Ok(());
        }
        let number = self.commits;
        self.commits += 1;
        let planned = self.power_failure.filter(|planned| planned.commit == number);
        if planned.is_some() || self.crashed || self.rng.chance(self.faults.commit_crash) {
            let applied = planned.map_or_else(|| self.rng.below(2) == 0, |planned| planned.applied);
            if applied && !self.crashed {
                self.apply(changes);
            }
            self.crashed = true;
            return Err(io::Error::other("the power failed"));
        }
        if self.rng.chance(self.faults.commit_error) {
            self.refusals += 1;
            if self.rng.below(2) == 0 {
                self.apply(changes);
            }
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.apply(changes);
        Ok(())
    }
}

/// Extents that are out of service, and the blocks that the index lists there.
pub(crate) struct FailedExtents {
    pub(crate) extents: Vec<u32>,
    pub(crate) blocks: Vec<BlockId>,
}

/// The handle of one store to the index.
#[derive(Clone)]
pub(crate) struct SimulatedDiskIndex {
    pub(crate) state: Arc<Mutex<DiskIndexState>>,
    pub(crate) disks: Disks,
}

impl SimulatedDiskIndex {
    /// True if a commit is in flight.
    pub(crate) fn is_committing(&self) -> bool {
        self.state.lock().pending.is_some()
    }

    /// Ends the commit in flight.
    pub(crate) fn end_commit(&self) {
        let Some((changes, done)) = self.state.lock().pending.take() else { return };
        let result = self.state.lock().commit(&changes);
        done(result);
    }

    /// Fails the power. The changes of a commit in flight become durable or are lost.
    pub(crate) fn crash(&self) {
        let mut state = self.state.lock();
        if let Some((changes, done)) = state.pending.take() {
            if !state.crashed && state.rng.below(2) == 0 {
                state.apply(&changes);
            }
            drop(state);
            // The callback is dropped, because the store has ended.
            drop(done);
        }
    }

    fn check_and_commit(&self, changes: &DiskIndexChanges) -> io::Result<()> {
        self.check_durable(changes);
        self.state.lock().commit(changes)
    }

    /// Checks that the records of new entries are durable when the commit is requested. Until the commit
    /// ends, they may be released again.
    fn check_durable(&self, changes: &DiskIndexChanges) {
        let mut state = self.state.lock();
        for change in &changes.list {
            let DiskIndexChange::PutBlock(entry) = change else { continue };
            // A new rank for a listed record makes no new claim about its bytes.
            let listed = state.blocks.get(&entry.id);
            if listed
                .is_some_and(|listed| listed.sector == entry.sector && listed.generation == entry.generation)
            {
                continue;
            }
            // The same commit may change the class of the extent.
            let new_extent = changes.list.iter().rev().find_map(|change| match change {
                DiskIndexChange::PutExtent(extent) if state.extent_of(entry) == extent.extent => Some(extent),
                _ => None,
            });
            // Records in a failed extent are not read.
            let extent = new_extent.or_else(|| state.extents.get(&state.extent_of(entry)));
            if extent.is_some_and(|extent| extent.failed) {
                continue;
            }
            let location = state.location_in(entry, new_extent);
            if !location.is_some_and(|location| is_durable(&self.disks, entry, location)) {
                state.premature.get_or_insert(*entry);
            }
        }
    }
}

/// The disks of a store, by slab number.
pub(crate) type Disks = Vec<Arc<Mutex<SimulatedDisk>>>;

/// The first generation of a simulated store.
const FIRST_GENERATION: u64 = 1;
const STORE: StoreId = StoreId([7; 16]);
/// Offset of the first extent on every disk.
pub(crate) const DATA_OFFSET: usize = SECTOR_BYTES;

/// The place of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecordLocation {
    pub(crate) slab: usize,
    pub(crate) offset: usize,
    pub(crate) len: usize,
}

impl RecordLocation {
    /// True if a fault may have changed the record.
    pub(crate) fn is_excused(&self, disks: &Disks) -> bool {
        disks[self.slab].lock().had_false_sync() || self.is_tainted(disks)
    }

    /// True if a misdirected write may have changed the record, or a write of the record went elsewhere.
    fn is_tainted(&self, disks: &Disks) -> bool {
        disks[self.slab].lock().is_tainted(self.offset, self.len)
    }
}

impl DiskIndexState {
    /// The place of an entry's record; `None` if the index has no entry for its extent.
    pub(crate) fn location_of(&self, entry: &BlockEntry) -> Option<RecordLocation> {
        self.location_in(entry, None)
    }

    pub(crate) fn extent_of(&self, entry: &BlockEntry) -> u32 {
        (entry.sector as usize * SECTOR_BYTES / self.extent_bytes) as u32
    }

    fn location_in(&self, entry: &BlockEntry, new_extent: Option<&ExtentEntry>) -> Option<RecordLocation> {
        let BlockEntry { sector, sectors, .. } = *entry;
        let number = (sector as usize * SECTOR_BYTES / self.extent_bytes) as u32;
        let extent = new_extent.or_else(|| self.extents.get(&number))?;
        let within = sector as usize * SECTOR_BYTES % self.extent_bytes;
        let offset = DATA_OFFSET + extent.location.local as usize * self.extent_bytes + within;
        let len = sectors as usize * SECTOR_BYTES;
        Some(RecordLocation { slab: usize::from(extent.location.slab), offset, len })
    }
}

/// True if the record of the entry is durable, or if a fault may have changed it.
pub(crate) fn is_durable(disks: &Disks, entry: &BlockEntry, location: RecordLocation) -> bool {
    if location.is_excused(disks) {
        return true;
    }
    let disk = disks[location.slab].lock();
    let Some(record) = disk.durable(location.offset, location.len) else { return false };
    let Some(footer) = record.last_chunk::<FOOTER_BYTES>() else { return false };
    Footer::decode(footer).is_ok_and(|footer| {
        footer.id == entry.id
            && footer.generation == entry.generation
            && footer.payload_len == entry.payload_len
            && payload_crc(&footer, record) == Some(entry.payload_crc)
    })
}

/// The checksum of a record's payload.
fn payload_crc(footer: &Footer, record: &[u8]) -> Option<u32> {
    let stored = record.get(..footer.stored_len as usize)?;
    if footer.codec == Codec::Raw {
        return Some(crc32fast::hash(stored));
    }
    let mut payload = vec![0; footer.payload_len as usize];
    codec::decode(footer.codec, stored, &mut payload).ok()?;
    Some(crc32fast::hash(&payload))
}

impl DiskIndex for SimulatedDiskIndex {
    fn metadata(&self) -> Result<DiskIndexMetadata, OpenError> {
        let state = self.state.lock();
        Ok(DiskIndexMetadata {
            store: STORE,
            generation: state.generation,
            extents: state.extents.values().copied().collect(),
            clock: state.clock,
        })
    }

    fn blocks(&self, visit: &mut dyn FnMut(BlockEntry)) -> Result<u64, OpenError> {
        for entry in self.state.lock().blocks.values() {
            visit(*entry);
        }
        Ok(0)
    }

    fn commit(&mut self, changes: &DiskIndexChanges) -> io::Result<()> {
        self.check_and_commit(changes)
    }
}

impl CommitQueue for SimulatedDiskIndex {
    fn submit(&mut self, changes: DiskIndexChanges, done: CompletionCallback) {
        self.check_durable(&changes);
        let before = self.state.lock().pending.replace((changes, done));
        assert!(before.is_none(), "one commit at a time");
    }

    fn commit_now(&mut self, changes: DiskIndexChanges) -> io::Result<()> {
        self.check_and_commit(&changes)
    }
}
