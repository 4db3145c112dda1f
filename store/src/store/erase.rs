//! Erasure: removes selected blocks, and zeroes all space that holds no block.
//!
//! Erasing only the records of the removed blocks would not do. Evicted blocks of the same tenant stay readable in free
//! space until it is reused, and the store no longer knows where.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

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

/// Free sectors that are unavailable at a time: 1 MiB of the arena and 32 MiB of a drive. Puts evict blocks instead.
const ARENA_STEP_SECTORS: u32 = 256;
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
    /// Ranges of sectors, each within one extent.
    arena: Vec<Range<u64>>,
    drives: Vec<Range<u64>>,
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
            for id in ids.iter().filter(|id| is_selected(id)) {
                let removed = core.remove_from_tiers(id, EvictionReason::Removed, |_| true);
                if let (Some((version, NvmeReplica::Pending)), Some(nvme)) = (removed, &core.nvme) {
                    // A closed store is reported below.
                    let _ = nvme.mailbox.send(WriterMessage::Delete { version, done: None });
                }
            }
        }
        let Some(nvme) = &core.nvme else { return Ok(()) };
        let (done, committed) = oneshot::channel();
        nvme.mailbox.send(WriterMessage::AwaitDeletion { done }).map_err(|_| EraseError::Closed)?;
        committed.blocking_recv().map_err(|_| EraseError::Index)
    }

    /// Begins to erase all space that holds no block. [`Scrub::run`] does the work.
    pub fn begin_scrub(&self) -> Scrub {
        let extents = |space: &Mutex<SpaceMap>| {
            let space = space.lock();
            (0..space.count()).map(|extent| space.sectors_of(extent)).collect::<Vec<_>>()
        };
        let drives = self
            .core()
            .nvme
            .iter()
            .flat_map(|nvme| extents(&nvme.space).into_iter().zip(nvme.volume.stripes()));
        let drives = drives.filter_map(|(sectors, stripe)| stripe.map(|_| sectors)).collect();
        Scrub { store: self.clone(), arena: extents(self.core().arena.space()), drives }
    }
}

impl Scrub {
    /// Erases what is left, while the store serves. `report` receives the remaining bytes after each extent. Blocks the
    /// caller.
    ///
    /// # Errors
    /// [`EraseError`] for the part that is still left. Everything else is erased, and the next call continues.
    pub fn run(&mut self, mut report: impl FnMut(u64)) -> Result<(), EraseError> {
        let (core, drives) = (self.store.core(), &self.store.inner.drives);
        let (mut left_bytes, mut failure) = (bytes_of(&self.arena) + bytes_of(&self.drives), None);
        let mut advance = |bytes| {
            left_bytes -= bytes;
            report(left_bytes);
            !core.is_closed()
        };
        scrub(core.arena.space(), &mut self.arena, ARENA_STEP_SECTORS, &mut advance, |sectors| {
            core.arena.erase(sectors);
            true
        });
        if let Some(nvme) = &core.nvme {
            nvme.mailbox.send(WriterMessage::EraseEncoder).map_err(|_| EraseError::Closed)?;
            let before = self.drives.clone();
            scrub(&nvme.space, &mut self.drives, DRIVE_STEP_SECTORS, &mut advance, |sectors| {
                let SlabOffset { slab, offset } = nvme.volume.locate(sectors.start);
                let erased = with_file(&drives[slab], |file| file.erase(offset, bytes_of([&sectors])));
                nvme.space.lock().release(sectors.start);
                erased.map_err(|error| failure = Some(error)).is_ok()
            });
            let finish = |drive: &Drive| {
                with_file(drive, |file| file.sync().and_then(|()| delete_damaged_copies(&drive.path)))
            };
            for error in drives.iter().filter_map(|drive| finish(drive).err()) {
                // After a failed sync, the erased ranges may have their old contents again (INV-EIO).
                if matches!(error, EraseError::Io(..)) {
                    self.drives.clone_from(&before);
                }
                failure = Some(error);
            }
        }
        failure.or((left_bytes > 0).then_some(EraseError::InUse(left_bytes))).map_or(Ok(()), Err)
    }
}

/// Passes over `ranges` once, and leaves those in it that are not erased. `erase` releases the record that it receives.
/// `advance` receives the bytes that are done, and returns whether to continue.
fn scrub(
    space: &Mutex<SpaceMap>,
    ranges: &mut Vec<Range<u64>>,
    step_sectors: u32,
    advance: &mut impl FnMut(u64) -> bool,
    mut erase: impl FnMut(Range<u64>) -> bool,
) {
    let mut deferred = Vec::new();
    while let Some(Range { mut start, end }) = ranges.pop() {
        let mut done_bytes = 0;
        while start < end {
            let (step, step_end) = space.lock().begin_scrub(start..end, step_sectors);
            if step == ScrubStep::Skip || step == ScrubStep::Erase && erase(start..step_end) {
                done_bytes += bytes_of([&(start..step_end)]);
            } else {
                deferred.push(start..step_end);
            }
            start = step_end;
        }
        if !advance(done_bytes) {
            break;
        }
    }
    ranges.append(&mut deferred);
}

/// Deletes the former slabs at `path` that were renamed because they were damaged.
fn delete_damaged_copies(path: &Path) -> io::Result<()> {
    let prefix = format!("{}.damaged-", path.file_name().unwrap_or_default().display());
    let entries = std::fs::read_dir(path.with_file_name("."))?.flatten();
    entries
        .filter(|entry| entry.file_name().to_string_lossy().starts_with(&prefix))
        .try_for_each(|entry| std::fs::remove_file(entry.path()))
}

fn with_file(drive: &Drive, operation: impl FnOnce(&SlabFile) -> io::Result<()>) -> Result<(), EraseError> {
    operation(&drive.slab()?.file).map_err(|error| EraseError::Io(drive.path.clone(), error))
}

fn bytes_of<'a>(ranges: impl IntoIterator<Item = &'a Range<u64>>) -> u64 {
    ranges.into_iter().map(|sectors| (sectors.end - sectors.start) * SECTOR_BYTES as u64).sum()
}
