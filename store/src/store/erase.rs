//! Erasure: removes selected blocks, and zeroes all space that holds no block.
//!
//! Erasing only the records of the removed blocks would not do. Evicted blocks of the same tenant stay readable in free
//! space until it is reused, and the store no longer knows where.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hearth_proto::limits::SECTOR_BYTES;
use hearth_proto::{BlockId, Classified, ErrorKind};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::Store;
use crate::arena::space::{ScrubStep, SpaceMap};
use crate::index::{EvictionReason, IndexEntry, NvmeReplica};
use crate::nvme::device::SlabFile;
use crate::nvme::drive::{Drive, DriveFault};
use crate::nvme::volume::SlabOffset;
use crate::tiers::nvme::write::WriterMessage;
use crate::tiers::{Core, NvmeTier};

/// Free sectors of the arena that are erased at a time: 1 MiB. Puts cannot use them meanwhile, and evict blocks instead.
const ARENA_STEP_SECTORS: u32 = 256;
/// Free sectors of a drive that are erased at a time: 32 MiB.
const DRIVE_STEP_SECTORS: u32 = 8_192;

/// Why an erasure is not complete. The caller repeats the call.
#[derive(Debug, thiserror::Error)]
pub enum EraseError {
    /// The index on disk has not recorded the removal, so the blocks may be back after a restart.
    #[error("the index on disk refuses changes; free space on the file system of the data folder")]
    Index,
    /// A drive is out of service.
    #[error("{0}; repair or replace it, or remove it from --nvme-slab and destroy it")]
    Drive(#[from] DriveFault),
    /// A drive has refused to erase.
    #[error("{0} cannot be erased: {1}; replace it, and destroy it")]
    Io(PathBuf, #[source] io::Error),
    /// The store was opened without its disk tier, whose folder this is.
    #[error("the disk tier in {0} is switched off; restart with it, or delete that folder and its slabs")]
    TierOff(PathBuf),
    /// Some of the space is in use by transfers.
    #[error("{0} bytes are being transferred or read by clients")]
    InUse(u64),
    /// The store was closed.
    #[error("the store is closed")]
    Closed,
}

impl Classified for EraseError {
    fn kind(&self) -> ErrorKind {
        if matches!(self, Self::Closed) { ErrorKind::Stop } else { ErrorKind::Retry }
    }
}

/// The space of a store that may still hold the bytes of blocks that were removed or evicted before [`Store::begin_scrub`].
pub struct Scrub {
    store: Store,
    /// The sectors of the arena that are left to erase. Each range is within one extent.
    arena: Vec<Range<u64>>,
    /// The sectors of the drives that are left to erase. Each range is within one extent.
    drives: Vec<Range<u64>>,
}

/// The progress of one call of [`Scrub::run`].
struct ScrubProgress<'a> {
    core: &'a Core,
    remaining_bytes: u64,
    report: &'a mut dyn FnMut(u64),
}

impl Store {
    /// Removes the selected blocks from all tiers, also pinned ones. Their space is free when this returns, and the removal
    /// is durable. Blocks the caller, which must not be a thread of an async runtime.
    ///
    /// # Errors
    /// [`EraseError::Index`] or [`EraseError::Closed`]. Gets no longer find the blocks in either case.
    pub fn remove_all(&self, mut is_selected: impl FnMut(&BlockId) -> bool) -> Result<(), EraseError> {
        let core = self.core();
        for shard in core.index.shards() {
            let ids: Vec<BlockId> = shard.entries().map(IndexEntry::id).collect();
            drop(shard);
            for id in &ids {
                if !is_selected(id) {
                    continue;
                }
                let removed = core.remove_from_tiers(id, EvictionReason::Removed, |_| true);
                // The removal has queued the deletion of a durable replica, but not that of a pending one.
                if let Some(removed) = removed
                    && removed.nvme == NvmeReplica::Pending
                    && let Some(nvme) = &core.nvme
                {
                    // A closed store is reported below.
                    let _ = nvme.mailbox.send(WriterMessage::Delete { version: removed.version, done: None });
                }
            }
        }

        let Some(nvme) = &core.nvme else { return Ok(()) };
        let (done, committed) = oneshot::channel();
        nvme.mailbox.send(WriterMessage::AwaitDeletion { done }).map_err(|_| EraseError::Closed)?;
        committed.blocking_recv().map_err(|_| EraseError::Index)
    }

    /// Prepares the erasure of all space that holds no block, by listing the extents of both tiers. Nothing is erased
    /// until [`Scrub::run`].
    pub fn begin_scrub(&self) -> Scrub {
        let core = self.core();
        let mut drives = Vec::new();
        if let Some(nvme) = &core.nvme {
            let extents = extent_ranges(&nvme.space);
            for (sectors, stripe) in extents.into_iter().zip(nvme.volume.stripes()) {
                // A missing extent has no stripe.
                if stripe.is_some() {
                    drives.push(sectors);
                }
            }
        }
        Scrub { store: self.clone(), arena: extent_ranges(core.arena.space()), drives }
    }
}

impl Scrub {
    /// Erases the free space that earlier calls have not erased yet, while the store keeps serving. Blocks the caller.
    /// After each extent, `report` receives the number of bytes that remain.
    ///
    /// # Errors
    /// [`EraseError`] for the part that is still left. Everything else is erased, and the next call continues.
    pub fn run(&mut self, mut report: impl FnMut(u64)) -> Result<(), EraseError> {
        let core = self.store.core();
        let remaining_bytes = self.arena.iter().chain(&self.drives).map(bytes_of).sum();
        let mut progress = ScrubProgress { core, remaining_bytes, report: &mut report };

        scrub(core.arena.space(), &mut self.arena, ARENA_STEP_SECTORS, &mut progress, |sectors| {
            core.arena.erase(sectors);
            Ok(())
        })?;
        if let Some(nvme) = &core.nvme {
            nvme.mailbox.send(WriterMessage::EraseEncoder).map_err(|_| EraseError::Closed)?;
            scrub_drives(nvme, &self.store.inner.drives, &mut self.drives, &mut progress)?;
        }

        if progress.remaining_bytes > 0 {
            return Err(EraseError::InUse(progress.remaining_bytes));
        }
        Ok(())
    }
}

/// Erases the free sectors in `ranges` on the drives, syncs the drives, and deletes damaged slab files that were set
/// aside. Afterwards `ranges` has the sectors that are left for a later call. A failure does not stop the remaining work;
/// the last failure is returned.
fn scrub_drives(
    nvme: &NvmeTier,
    drives: &[Arc<Drive>],
    ranges: &mut Vec<Range<u64>>,
    progress: &mut ScrubProgress<'_>,
) -> Result<(), EraseError> {
    let initial_ranges = ranges.clone();
    let mut result = scrub(&nvme.space, ranges, DRIVE_STEP_SECTORS, progress, |sectors| {
        let SlabOffset { slab, offset } = nvme.volume.locate(sectors.start);
        let erased = with_file(&drives[slab], |file| file.erase(offset, bytes_of(&sectors)));
        nvme.space.lock().release(sectors.start);
        erased
    });

    for drive in drives {
        let finished = with_file(drive, |file| {
            file.sync()?;
            delete_damaged_copies(&drive.path)
        });
        if let Err(error) = finished {
            // After a failed sync, the erased ranges may have their old contents again (INV-EIO).
            if matches!(error, EraseError::Io(..)) {
                ranges.clone_from(&initial_ranges);
            }
            result = Err(error);
        }
    }
    result
}

/// Erases the free sectors in `ranges` of one tier, at most `step_sectors` at a time, and skips the sectors of stored
/// blocks. Afterwards `ranges` has the sectors that were in use or could not be erased. Stops early if the store closes.
///
/// `erase` receives sectors that are allocated as a record, and must release that record. Its last failure is returned.
fn scrub(
    space: &Mutex<SpaceMap>,
    ranges: &mut Vec<Range<u64>>,
    step_sectors: u32,
    progress: &mut ScrubProgress<'_>,
    mut erase: impl FnMut(Range<u64>) -> Result<(), EraseError>,
) -> Result<(), EraseError> {
    let mut result = Ok(());
    let mut deferred = Vec::new();
    while let Some(mut range) = ranges.pop() {
        while !range.is_empty() {
            let (step, step_end) = space.lock().begin_scrub(range.clone(), step_sectors);
            let sectors = range.start..step_end;
            range.start = step_end;
            match step {
                ScrubStep::Skip => progress.remaining_bytes -= bytes_of(&sectors),
                ScrubStep::Defer => deferred.push(sectors),
                ScrubStep::Erase => match erase(sectors.clone()) {
                    Ok(()) => progress.remaining_bytes -= bytes_of(&sectors),
                    Err(error) => {
                        deferred.push(sectors);
                        result = Err(error);
                    }
                },
            }
        }

        (progress.report)(progress.remaining_bytes);
        if progress.core.is_closed() {
            break;
        }
    }
    ranges.append(&mut deferred);
    result
}

/// The sectors of each extent of a tier.
fn extent_ranges(space: &Mutex<SpaceMap>) -> Vec<Range<u64>> {
    let space = space.lock();
    (0..space.count()).map(|extent| space.sectors_of(extent)).collect()
}

/// Deletes the former slabs at `path` that were renamed because they were damaged.
fn delete_damaged_copies(path: &Path) -> io::Result<()> {
    let prefix = format!("{}.damaged-", path.file_name().unwrap_or_default().display());
    let folder = path.with_file_name(".");
    for entry in std::fs::read_dir(folder)?.flatten() {
        if entry.file_name().to_string_lossy().starts_with(&prefix) {
            std::fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Runs an operation on the file of a drive. Fails if the drive is out of service.
fn with_file(drive: &Drive, operation: impl FnOnce(&SlabFile) -> io::Result<()>) -> Result<(), EraseError> {
    let slab = drive.slab()?;
    operation(&slab.file).map_err(|error| EraseError::Io(drive.path.clone(), error))
}

fn bytes_of(sectors: &Range<u64>) -> u64 {
    (sectors.end - sectors.start) * SECTOR_BYTES as u64
}
