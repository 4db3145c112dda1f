//! Erasure: removes selected blocks, and overwrites the old bytes in all space that holds no block.
//!
//! Erasing only the removed blocks' records is not enough. The same tenant's evicted blocks stay readable in free space until
//! it is reused, and the store no longer knows where they are.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use hearth_proto::limits::SECTOR_BYTES;
use hearth_proto::{BlockId, Classified, ErrorKind, NamespaceId, Tier};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::Store;
use crate::arena::space::{ScrubStep, SpaceMap};
use crate::error::GetError;
use crate::index::{BlockVersion, EvictionReason, IndexEntry, NvmeReplica};
use crate::nvme::damaged;
use crate::nvme::device::SlabFile;
use crate::nvme::drive::{Drive, DriveFault};
use crate::nvme::slab_register::{FormerSlab, SlabRegister};
use crate::tiers::nvme::write::WriteCause;
use crate::tiers::nvme::write::WriterMessage;
use crate::tiers::{Core, NvmeTier};

/// Free sectors that are erased at a time: 1 MiB. Puts cannot use them meanwhile, and a get waits for at most one such
/// transfer.
const STEP_SECTORS: u32 = 256;
/// Longest pause between two steps on a drive. A step can take any time if the process is stopped or the drive hangs.
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// Time for which records are verified between two pauses. Timers are too coarse for a pause after each small record.
const VERIFY_STEP: Duration = Duration::from_millis(5);
/// Timeout of the read that verifies a record. The read has the lowest urgency, and the caller repeats it.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(10);

/// Why an erasure is incomplete. The caller retries the call.
#[derive(Debug, thiserror::Error)]
pub enum EraseError {
    /// The index on disk has not recorded the removal, so the blocks may be back after a restart.
    #[error("the index on disk refuses changes; free space on the data directory's file system")]
    Index,
    /// A drive is out of service.
    #[error("{0}; repair or replace it, or remove it from --nvme-slab and destroy it")]
    Drive(#[from] DriveFault),
    /// A drive was out of service when the scrub listed the space.
    #[error("a drive is leaving service or returning to it")]
    DriveChanging,
    /// A drive has refused to erase.
    #[error("{0} cannot be erased: {1}; replace it, and destroy it")]
    Io(PathBuf, #[source] io::Error),
    /// The store was opened without its disk tier. The field is that tier's directory.
    #[error(
        "the disk tier in {0} is switched off; restart with it, or overwrite its slabs and delete that directory"
    )]
    TierOff(PathBuf),
    /// A slab was replaced, or removed from the configuration, with its blocks.
    #[error(transparent)]
    FormerSlab(FormerSlab),
    /// Some of the space is in use by transfers.
    #[error("{0} bytes are being transferred or read by clients")]
    InUse(u64),
    /// The system has refused a thread.
    #[error("cannot start a thread: {0}")]
    Thread(#[source] io::Error),
    /// The store was closed.
    #[error("the store is closed")]
    Closed,
}

impl Classified for EraseError {
    fn kind(&self) -> ErrorKind {
        if matches!(self, Self::Closed) { ErrorKind::Stop } else { ErrorKind::Retry }
    }
}

/// The space in one tier that may still hold bytes from removed or evicted blocks.
pub struct Scrub {
    store: Store,
    tier: Tier,
    /// One entry for the arena, or one for each drive.
    unerased: Vec<UnerasedSectors>,
    /// The round up to which the changed extents were listed.
    listed_round: u64,
    /// The drives that were out of service at that time. They may return with extents that the store did not know.
    offline_slabs: Vec<usize>,
}

/// The sectors that are left to erase, by extent.
type UnerasedSectors = BTreeMap<u32, Vec<Range<u64>>>;

impl Store {
    /// Removes the selected blocks from all tiers, including pinned blocks. Their space is free when this returns, and the
    /// removal is durable. Blocks the caller, which must not be an async runtime thread.
    ///
    /// # Errors
    /// [`EraseError::Index`] or [`EraseError::Closed`]. Gets no longer find the blocks in either case.
    pub fn remove_all(&self, mut is_selected: impl FnMut(&BlockId) -> bool) -> Result<(), EraseError> {
        let core = self.core();
        for shard in core.index.shards() {
            let ids: Vec<BlockId> = shard.entries().map(IndexEntry::id).collect();
            drop(shard);
            for id in &ids {
                if is_selected(id) {
                    core.remove_for_erasure(id, EvictionReason::Removed, |_| true);
                }
            }
        }
        core.await_deletions()
    }

    /// Removes the blocks that have reached the age given for their namespace, as [`Store::remove_all`] does. A block's age
    /// counts from its first put on any node. The call also records the time on disk, so that no block is younger after a
    /// restart than it is now, even if the wall clock jumps.
    ///
    /// # Errors
    /// See [`Store::remove_all`].
    pub fn remove_older_than(&self, ages: &BTreeMap<NamespaceId, Duration>) -> Result<(), EraseError> {
        let core = self.core();
        let now_us = core.clock.now_us();
        let is_too_old =
            |entry: &IndexEntry| ages.get(&entry.id().namespace).is_some_and(|age| entry.age(now_us) >= *age);
        if let Some(nvme) = &core.nvme {
            nvme.mailbox.send(WriterMessage::SaveClock).map_err(|_| EraseError::Closed)?;
        }
        for shard in core.index.shards() {
            let ids: Vec<BlockId> =
                shard.entries().filter(|entry| is_too_old(entry)).map(IndexEntry::id).collect();
            drop(shard);
            for id in &ids {
                core.remove_for_erasure(id, EvictionReason::MaximumAge, is_too_old);
            }
        }
        core.await_deletions()
    }

    /// Reads a previous run's unverified records, and frees those that are not intact. `shard` must be below
    /// [`Store::SHARDS`]. The call pauses for half the time, so [`Store::drive_count`] calls may run concurrently.
    ///
    /// After a crash, the index may name a record that another block has overwritten in part or in full. A scrub skips stored
    /// blocks' records, so it is complete only if it was extended after this call for all shards.
    ///
    /// # Errors
    /// [`GetError`]. A repeated call continues with the remaining records.
    pub async fn verify_recovered_blocks(&self, shard: usize) -> Result<(), GetError> {
        let index = &self.core().index;
        let versions: Vec<BlockVersion> = index
            .shard_at(shard)
            .entries()
            .filter(|entry| !entry.is_verified())
            .map(IndexEntry::version)
            .collect();
        let mut step_started_at = Instant::now();
        for version in versions {
            if step_started_at.elapsed() >= VERIFY_STEP {
                tokio::time::sleep(pause_after(step_started_at.elapsed())).await;
                step_started_at = Instant::now();
            }
            let is_intact = self.read_copy(&version.id, Instant::now() + VERIFY_TIMEOUT).await?.is_some();
            let mut shard = index.shard(&version.id);
            let Some(entry) = shard.entry_of_version(&version) else { continue };
            if is_intact {
                entry.set_verified();
            } else if entry.is_hidden() {
                return Err(GetError::DriveOffline);
            }
        }
        Ok(())
    }

    /// The number of configured drives.
    pub fn drive_count(&self) -> usize {
        self.inner.drives.len()
    }

    /// Prepares to erase all blocks that have left a tier so far. Nothing is erased until [`Scrub::run`].
    pub fn begin_scrub(&self, tier: Tier) -> Scrub {
        let part_count = if tier == Tier::Host { 1 } else { self.drive_count() };
        let unerased = vec![UnerasedSectors::new(); part_count];
        let mut scrub =
            Scrub { store: self.clone(), tier, unerased, listed_round: 0, offline_slabs: Vec::new() };
        scrub.extend();
        scrub
    }

    /// Overwrites the extents that [`Store::apply_capacity`] has withdrawn, and then returns them to the file system.
    /// Blocks the caller.
    ///
    /// # Errors
    /// [`EraseError`] for one extent that could not be returned. The extents that did not fail are returned.
    pub fn return_withdrawn_space(&self) -> Result<(), EraseError> {
        let Some(nvme) = &self.core().nvme else { return Ok(()) };
        let mut result = Ok(());
        for (slab, drive) in self.inner.drives.iter().enumerate() {
            let eraser = DriveEraser { core: self.core(), nvme, drive };
            for extent in nvme.volume.extents_of(slab) {
                let is_withdrawn = nvme.space.lock().is_withdrawn(extent);
                if is_withdrawn && let Err(error) = eraser.deallocate(extent) {
                    result = Err(error);
                }
            }
        }
        result
    }

    /// The number of zero bytes that the store has written to its drives since it opened.
    pub fn zeroed_bytes(&self) -> u64 {
        self.written_bytes(WriteCause::Erasures)
    }
}

impl Scrub {
    /// Adds the blocks that were removed or evicted since the scrub started or was last extended.
    pub fn extend(&mut self) {
        let core = self.store.core();
        if self.tier == Tier::Host {
            self.unerased[0].extend(changed_sectors(core.arena.space(), &mut self.listed_round));
            return;
        }

        let Some(nvme) = &core.nvme else { return };
        self.offline_slabs = (0..self.unerased.len()).filter(|slab| !nvme.volume.is_online(*slab)).collect();
        let changed = changed_sectors(&nvme.space, &mut self.listed_round);
        for (extent, ranges) in changed {
            if nvme.volume.has_extent(extent) {
                self.unerased[nvme.volume.slab_of(extent)].insert(extent, ranges);
            }
        }
    }

    /// Erases the space that earlier calls have not erased yet, on all drives concurrently, while the store keeps serving.
    /// Blocks the caller. `left_bytes` tracks the drive space still to be erased, which is an upper bound on the scrub's
    /// remaining writes. An arena scrub does not change it.
    ///
    /// # Errors
    /// [`EraseError`] for the part that remains. Everything else is erased, and the next call resumes there.
    pub fn run(&mut self, left_bytes: &AtomicU64) -> Result<(), EraseError> {
        let store = self.store.clone();
        let core = &**store.core();
        if self.tier == Tier::Host {
            return scrub_memory(core, &mut self.unerased[0]);
        }
        let Some(nvme) = &core.nvme else { return Ok(()) };
        if self.offline_slabs.iter().any(|slab| nvme.volume.is_online(*slab)) {
            self.extend();
        }

        let mut sizes = BTreeMap::new();
        for (extent, ranges) in self.unerased.iter().flatten() {
            let sectors: u64 = ranges.iter().map(|range| nvme.space.lock().unowned_sectors(range)).sum();
            sizes.insert(*extent, sectors * SECTOR_BYTES as u64);
        }
        left_bytes.store(sizes.values().sum(), Ordering::Relaxed);
        let on_erased = |extent: u32| {
            left_bytes.fetch_sub(sizes[&extent], Ordering::Relaxed);
        };

        std::thread::scope(|scope| {
            let mut threads = Vec::new();
            for (drive, unerased) in self.store.inner.drives.iter().zip(&mut self.unerased) {
                let eraser = DriveEraser { core, nvme, drive };
                let builder = std::thread::Builder::new().name("hearth-erase".into());
                let thread = builder.spawn_scoped(scope, move || eraser.scrub(unerased, on_erased));
                threads.push(thread.map_err(EraseError::Thread)?);
            }
            let mut result = Ok(());
            for thread in threads {
                result = worse_of(result, thread.join().expect("erasing does not panic"));
            }
            result
        })?;
        if !self.offline_slabs.is_empty() {
            return Err(EraseError::DriveChanging);
        }
        let Some(dir) = &store.inner.dir else { return Ok(()) };
        let register = SlabRegister::read(dir).map_err(|error| EraseError::Io(dir.clone(), error))?;
        match register.former_slabs(|number| nvme.volume.has_slab(number)).next() {
            Some(former) => Err(EraseError::FormerSlab(former)),
            None => Ok(()),
        }
    }
}

/// Erases the sectors of one drive.
struct DriveEraser<'a> {
    core: &'a Core,
    nvme: &'a NvmeTier,
    drive: &'a Drive,
}

impl DriveEraser<'_> {
    /// Erases the free sectors in `unerased` durably, and the damaged slab files that were set aside. Afterwards
    /// `unerased` has the sectors that are left. `on_erased` receives each finished extent.
    fn scrub(&self, unerased: &mut UnerasedSectors, on_erased: impl Fn(u32)) -> Result<(), EraseError> {
        // An out-of-service drive may hold blocks even if the store has no extents recorded for it.
        self.drive.slab()?;
        let mut left = unerased.clone();
        let mut result = Ok(());
        for (extent, ranges) in &mut left {
            match self.erase(ranges) {
                Ok(()) => on_erased(*extent),
                failure => result = worse_of(result, failure),
            }
        }

        // After a failed sync, all erased ranges may have their old contents again (INV-EIO).
        with_file(self.drive, SlabFile::sync)?;
        left.retain(|_, ranges| !ranges.is_empty());
        *unerased = left;

        let path = &self.drive.path;
        erase_damaged_copies(self.core, path).map_err(|error| EraseError::Io(path.to_path_buf(), error))?;
        result
    }

    /// Erases a withdrawn extent, and returns it to the file system.
    fn deallocate(&self, extent: u32) -> Result<(), EraseError> {
        let sectors = self.nvme.space.lock().sectors_of(extent);
        if !self.nvme.blocks_in_extent(extent).is_empty() {
            return Err(EraseError::InUse(bytes_of(&sectors)));
        }
        self.erase(&mut vec![sectors.clone()])?;
        let offset = self.nvme.volume.locate(sectors.start).offset;
        with_file(self.drive, |file| {
            file.sync()?;
            file.deallocate(offset, bytes_of(&sectors))
        })
    }

    fn erase(&self, ranges: &mut Vec<Range<u64>>) -> Result<(), EraseError> {
        scrub_extent(self.core, ranges, |range| {
            let mut busy = Duration::ZERO;
            let step_guard = self.nvme.scrub_steps.read();
            let result = scrub_step(&self.nvme.space, range, |sectors| {
                let started_at = Instant::now();
                let offset = self.nvme.volume.locate(sectors.start).offset;
                let erased =
                    with_file(self.drive, |file| self.core.write_zeros(file, offset, bytes_of(&sectors)));
                self.nvme.space.lock().release(sectors.start);
                busy = started_at.elapsed();
                erased
            });
            drop(step_guard);
            std::thread::sleep(pause_after(busy));
            result
        })
    }
}

impl Core {
    /// Erases `len` bytes of a file, and counts the zeros that this has needed.
    fn write_zeros(&self, file: &SlabFile, offset: u64, len: u64) -> io::Result<()> {
        let written_bytes = file.erase(offset, len)?;
        self.counters.record_write(WriteCause::Erasures, written_bytes);
        Ok(())
    }

    /// Removes a block if `may_remove` accepts it, and queues its deletion from the index on disk.
    fn remove_for_erasure(
        &self,
        id: &BlockId,
        reason: EvictionReason,
        may_remove: impl FnOnce(&IndexEntry) -> bool,
    ) {
        // The removal queues a deletion for a durable replica, but not for a pending one.
        if let Some(removed) = self.remove_from_tiers(id, reason, may_remove)
            && removed.nvme == NvmeReplica::Pending
            && let Some(nvme) = &self.nvme
        {
            // `await_deletions` reports a closed store.
            let _ = nvme.mailbox.send(WriterMessage::Delete { version: removed.version, done: None });
        }
    }

    /// Blocks until the index on disk has committed all queued deletions.
    fn await_deletions(&self) -> Result<(), EraseError> {
        let Some(nvme) = &self.nvme else { return Ok(()) };
        let (done, committed) = oneshot::channel();
        nvme.mailbox.send(WriterMessage::AwaitDeletion { done }).map_err(|_| EraseError::Closed)?;
        committed.blocking_recv().map_err(|_| EraseError::Index)
    }
}

/// Erases the encoder buffers and the free arena sectors in `unerased`. Afterwards `unerased` holds the sectors that were in
/// use.
fn scrub_memory(core: &Core, unerased: &mut UnerasedSectors) -> Result<(), EraseError> {
    if let Some(nvme) = &core.nvme {
        nvme.mailbox.send(WriterMessage::EraseEncoder).map_err(|_| EraseError::Closed)?;
    }
    let erase = |sectors| {
        core.arena.erase(sectors);
        Ok(())
    };
    let mut result = Ok(());
    for ranges in unerased.values_mut() {
        let erased = scrub_extent(core, ranges, |range| scrub_step(core.arena.space(), range, erase));
        result = worse_of(result, erased);
    }
    unerased.retain(|_, ranges| !ranges.is_empty());
    result
}

/// Erases the free sectors in `ranges` of one extent with `step`, which calls [`scrub_step`]. Afterwards `ranges` has the
/// sectors that were in use or could not be erased, and the call fails if there are any.
fn scrub_extent(
    core: &Core,
    ranges: &mut Vec<Range<u64>>,
    step: impl Fn(&mut Range<u64>) -> Result<(), EraseError>,
) -> Result<(), EraseError> {
    let mut result = Ok(());
    for mut range in std::mem::take(ranges) {
        while !range.is_empty() {
            if core.is_closed() {
                ranges.push(range);
                return Err(EraseError::Closed);
            }
            let step_start = range.start;
            let erased = step(&mut range);
            if erased.is_err() {
                ranges.push(step_start..range.start);
            }
            result = worse_of(result, erased);
        }
    }
    result
}

/// Removes the first sectors from `range`, and erases them unless they belong to a stored block. `erase` receives sectors
/// that are allocated as a record, and must release that record.
fn scrub_step(
    space: &Mutex<SpaceMap>,
    range: &mut Range<u64>,
    erase: impl FnOnce(Range<u64>) -> Result<(), EraseError>,
) -> Result<(), EraseError> {
    let (step, step_end) = space.lock().begin_scrub(range.clone(), STEP_SECTORS);
    let sectors = range.start..step_end;
    range.start = step_end;
    match step {
        ScrubStep::Skip => Ok(()),
        ScrubStep::Defer => Err(EraseError::InUse(bytes_of(&sectors))),
        ScrubStep::Erase => erase(sectors),
    }
}

/// The pause after a step that has kept a drive `busy`. It leaves half of the drive's time to gets and puts.
fn pause_after(busy: Duration) -> Duration {
    busy.min(PAUSE_MAX)
}

/// Combines the results for two parts of the space. A fault takes precedence over sectors in use, which add up.
fn worse_of(first: Result<(), EraseError>, second: Result<(), EraseError>) -> Result<(), EraseError> {
    match (first, second) {
        (Err(EraseError::InUse(first_bytes)), Err(EraseError::InUse(second_bytes))) => {
            Err(EraseError::InUse(first_bytes + second_bytes))
        }
        (Ok(()) | Err(EraseError::InUse(_)), Err(error)) => Err(error),
        (first, _) => first,
    }
}

/// Returns the sectors of the extents that have changed after `listed_round`, and advances that value.
fn changed_sectors(space: &Mutex<SpaceMap>, listed_round: &mut u64) -> UnerasedSectors {
    let extents = space.lock().changed_extents(listed_round);
    extents.into_iter().map(|extent| (extent, vec![space.lock().sectors_of(extent)])).collect()
}

/// Overwrites and deletes the former slabs at `path` that were renamed because they were damaged.
fn erase_damaged_copies(core: &Core, path: &Path) -> io::Result<()> {
    for copy in damaged::copies_of(path)? {
        let file = SlabFile::open(&copy).map_err(io::Error::other)?;
        erase_file(core, &file)?;
        std::fs::remove_file(copy)?;
    }
    Ok(())
}

/// Overwrites a whole file durably. Fails if the store closes, so that it does not delay a shutdown.
fn erase_file(core: &Core, file: &SlabFile) -> io::Result<()> {
    let step_bytes = STEP_SECTORS as usize * SECTOR_BYTES;
    for offset in (0..file.len_bytes()).step_by(step_bytes) {
        if core.is_closed() {
            return Err(io::Error::other(EraseError::Closed));
        }
        let started_at = Instant::now();
        core.write_zeros(file, offset, (file.len_bytes() - offset).min(step_bytes as u64))?;
        std::thread::sleep(pause_after(started_at.elapsed()));
    }
    file.sync()
}

/// Runs an operation on a drive's file. Fails if the drive is out of service.
fn with_file(drive: &Drive, operation: impl FnOnce(&SlabFile) -> io::Result<()>) -> Result<(), EraseError> {
    let slab = drive.slab()?;
    operation(&slab.file).map_err(|error| EraseError::Io(drive.path.to_path_buf(), error))
}

fn bytes_of(sectors: &Range<u64>) -> u64 {
    (sectors.end - sectors.start) * SECTOR_BYTES as u64
}
