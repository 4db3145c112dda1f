//! The simulated on-disk index. A commit takes time and is durable once it completes. If power fails during a commit, or
//! after an error, the commit's changes may or may not be durable.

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

/// The first generation of a simulated store.
const FIRST_GENERATION: u64 = 1;
const STORE: StoreId = StoreId([7; 16]);
/// Offset of the first extent on every disk.
pub(crate) const DATA_OFFSET: usize = SECTOR_BYTES;

/// The contents of the index and its planned faults. It survives a crash.
pub(crate) struct DiskIndexState {
    extent_bytes: usize,
    pub(crate) blocks: BTreeMap<BlockId, BlockEntry>,
    pub(crate) extents: BTreeMap<u32, ExtentEntry>,
    /// The upper bound of the generations that the store has reserved.
    generation: u64,
    /// The commit in flight.
    pending: Option<(DiskIndexChanges, CompletionCallback)>,
    rng: Rng,
    faults: Faults,
    /// Set by a crash during a commit: later changes are lost.
    pub(crate) crashed: bool,
    /// Commits with changes in this run.
    pub(crate) commits: u64,
    /// Commits that have failed with an injected error in this run.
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

    /// Prepares the index for a newly opened store: sets the faults to inject, and resets the counts and the state of the
    /// power.
    pub(crate) fn begin_run(&mut self, faults: Faults) {
        self.faults = faults;
        self.crashed = false;
        self.commits = 0;
        self.refusals = 0;
    }

    pub(crate) fn set_faults(&mut self, faults: Faults) {
        self.faults = faults;
    }

    /// Returns the extents that the index marks as out of service, with the blocks that it still lists in them.
    pub(crate) fn failed(&self) -> FailedExtents {
        let extents: Vec<u32> =
            self.extents.values().filter(|entry| entry.failed).map(|entry| entry.extent).collect();
        let entries = self.blocks.values().filter(|entry| extents.contains(&self.extent_of(entry)));
        let blocks = entries.map(|entry| entry.id).collect();
        FailedExtents { extents, blocks }
    }

    /// The place of an entry's record; `None` if the index has no entry for its extent.
    pub(crate) fn location_of(&self, entry: &BlockEntry) -> Option<RecordLocation> {
        let extent = self.extents.get(&self.extent_of(entry))?;
        Some(self.location_in(entry, extent))
    }

    /// The number of the extent that contains an entry's record.
    pub(crate) fn extent_of(&self, entry: &BlockEntry) -> u32 {
        (entry.sector as usize * SECTOR_BYTES / self.extent_bytes) as u32
    }

    /// Returns an entry's record location, given its extent's entry.
    fn location_in(&self, entry: &BlockEntry, extent: &ExtentEntry) -> RecordLocation {
        let extent_offset = DATA_OFFSET + extent.location.local as usize * self.extent_bytes;
        let offset_in_extent = entry.sector as usize * SECTOR_BYTES % self.extent_bytes;
        RecordLocation {
            slab: usize::from(extent.location.slab),
            offset: extent_offset + offset_in_extent,
            len: entry.sectors as usize * SECTOR_BYTES,
        }
    }

    /// Returns the entry that the extent `number` will have after `changes` are committed, or `None` if it will have none.
    fn extent_after(&self, changes: &DiskIndexChanges, number: u32) -> Option<ExtentEntry> {
        for change in changes.list.iter().rev() {
            if let DiskIndexChange::PutExtent(entry) = change
                && entry.extent == number
            {
                return Some(*entry);
            }
        }
        self.extents.get(&number).copied()
    }

    /// Applies `changes` to the contents of the index, which survive a crash, and keeps them in `committed` for the trace.
    fn apply(&mut self, changes: &DiskIndexChanges) {
        self.committed.extend_from_slice(&changes.list);
        if changes.clock.is_some() {
            self.clock = changes.clock;
        }
        for change in &changes.list {
            match change {
                DiskIndexChange::PutBlock(entry) => {
                    self.blocks.insert(entry.id, *entry);
                }
                DiskIndexChange::DeleteBlock(id) => {
                    self.blocks.remove(id);
                }
                DiskIndexChange::PutExtent(entry) => {
                    self.extents.insert(entry.extent, *entry);
                }
                DiskIndexChange::ReserveGenerations(reserved_until) => self.generation = *reserved_until,
            }
        }
    }

    /// Performs a commit, or injects a fault in its place: a power failure, which also fails all later commits of this run,
    /// or an error. After a fault, the changes may have been applied or not.
    fn commit(&mut self, changes: &DiskIndexChanges) -> io::Result<()> {
        if changes.list.is_empty() && changes.clock.is_none() {
            return Ok(());
        }
        let number = self.commits;
        self.commits += 1;

        let planned_failure = self.power_failure.filter(|planned| planned.commit == number);
        let loses_power =
            planned_failure.is_some() || self.crashed || self.rng.chance(self.faults.commit_crash);
        if loses_power {
            let is_applied = match planned_failure {
                Some(planned) => planned.applied,
                None => self.rng.one_in(2),
            };
            if is_applied && !self.crashed {
                self.apply(changes);
            }
            self.crashed = true;
            return Err(io::Error::other("the power failed"));
        }

        if self.rng.chance(self.faults.commit_error) {
            self.refusals += 1;
            if self.rng.one_in(2) {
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

    /// Performs the commit in flight, if there is one, and passes its result to the store's callback.
    pub(crate) fn end_commit(&self) {
        let Some((changes, done)) = self.state.lock().pending.take() else { return };
        let result = self.state.lock().commit(&changes);
        done(result);
    }

    /// Cuts the power. The changes of a commit in flight are applied or lost at random, and its callback is never called.
    pub(crate) fn crash(&self) {
        let mut state = self.state.lock();
        let Some((changes, done)) = state.pending.take() else { return };
        if !state.crashed && state.rng.one_in(2) {
            state.apply(&changes);
        }
        drop(state);
        // The callback is dropped, because the store has stopped.
        drop(done);
    }

    /// Performs a commit immediately, after checking that its new entries' records are durable.
    fn check_and_commit(&self, changes: &DiskIndexChanges) -> io::Result<()> {
        self.check_durable(changes);
        self.state.lock().commit(changes)
    }

    /// Checks that each new entry in `changes` has a durable record, and stores the first entry that fails in `premature`,
    /// for the world to report. The check runs when a commit is requested, because the records may be released again before
    /// the commit completes.
    fn check_durable(&self, changes: &DiskIndexChanges) {
        let mut state = self.state.lock();
        for change in &changes.list {
            let DiskIndexChange::PutBlock(entry) = change else { continue };
            if self.is_premature(&state, entry, changes) {
                state.premature.get_or_insert(*entry);
            }
        }
    }

    /// Whether committing `entry`, one of `changes`, would list a record that is not durable yet, so that the store could
    /// try to read it after a crash.
    fn is_premature(&self, state: &DiskIndexState, entry: &BlockEntry, changes: &DiskIndexChanges) -> bool {
        // A new rank for a listed record makes no new claim about its bytes.
        if let Some(listed) = state.blocks.get(&entry.id)
            && listed.sector == entry.sector
            && listed.generation == entry.generation
        {
            return false;
        }

        // The same commit may add or change the entry of the extent.
        let Some(extent) = state.extent_after(changes, state.extent_of(entry)) else { return true };
        // Records in a failed extent are not read.
        if extent.failed {
            return false;
        }
        !is_durable(&self.disks, entry, state.location_in(entry, &extent))
    }
}

/// The disks of a store, by slab number.
pub(crate) type Disks = Vec<Arc<Mutex<SimulatedDisk>>>;

/// The place of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecordLocation {
    pub(crate) slab: usize,
    pub(crate) offset: usize,
    pub(crate) len: usize,
}

impl RecordLocation {
    /// True if a fault may have changed the record without an error: a false sync, a flipped bit or a misdirected write.
    pub(crate) fn may_be_damaged(&self, disks: &Disks) -> bool {
        let disk = disks[self.slab].lock();
        disk.had_false_sync() || disk.is_tainted(self.offset, self.len)
    }
}

/// Whether the durable bytes at `location` are the complete record for `entry`, with its id, generation and checksum. Also
/// true if a silent fault may have damaged the record, because the store cannot detect such a fault.
pub(crate) fn is_durable(disks: &Disks, entry: &BlockEntry, location: RecordLocation) -> bool {
    if location.may_be_damaged(disks) {
        return true;
    }

    let disk = disks[location.slab].lock();
    let Some(record) = disk.durable(location.offset, location.len) else { return false };
    let Some(footer_bytes) = record.last_chunk::<FOOTER_BYTES>() else { return false };
    let Ok(footer) = Footer::decode(footer_bytes) else { return false };
    footer.id == entry.id
        && footer.generation == entry.generation
        && footer.payload_len == entry.payload_len
        && payload_crc(&footer, record) == Some(entry.payload_crc)
}

/// The checksum of a record's payload; `None` if the payload cannot be decoded.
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
