//! Recovery for a store with an NVMe tier.
//!
//! The on-disk index is loaded into memory and checked for consistency. A block's first reader verifies its record. Recovery
//! itself reads no records, so its duration depends on the block count, not on block sizes.

mod monitor;
pub(crate) mod open;
mod slabs;

use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hearth_proto::limits::SECTOR_BYTES;
use hearth_proto::{Generation, planted_bug};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use super::StoreConfig;
use crate::arena::Arena;
use crate::arena::space::{SpaceMap, record_sectors};
use crate::error::OpenError;
use crate::eviction::{BlockRetention, EntryHandle, QueuePosition, Random, RecentRequests};
use crate::index::{HashSeed, Index, NewBlock, NvmeReplica, SECTORS_MAX};
use crate::nvme::disk_index::{DiskIndex, DiskIndexChanges, DiskIndexMetadata};
use crate::nvme::format::codec::Compression;
use crate::nvme::format::{BlockEntry, ExtentEntry};
use crate::nvme::volume::{OversizedSlab, Volume, VolumeSlab};
use crate::sync::Clock;
use crate::tiers::deltas::DeltaQueue;
use crate::tiers::nvme::SavedTime;
use crate::tiers::stats::StoreCounters;
use crate::tiers::{Core, GenerationAllocator, NvmeTier, REUSE_HINT};

/// The result of opening a store.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RecoveryReport {
    /// Blocks in the index.
    pub blocks: u64,
    /// Their payload bytes.
    pub bytes: u64,
    /// Index entries that were dropped: they contradicted another entry, or their slab or a part of it is
    /// missing.
    pub dropped: u64,
    /// Extents that are out of service after an I/O error.
    pub failed_extents: u64,
    /// Extents that returned to service, empty, because the configuration requested it.
    pub reused_extents: u64,
    /// New path of an index that could not be read. The store started without its blocks.
    pub index_set_aside: Option<PathBuf>,
    /// The paths of all indexes that were set aside and still exist, including those from earlier runs.
    pub damaged_indexes: Vec<PathBuf>,
    /// Whether the store had slabs, but its index was missing or damaged. The store started without their blocks.
    pub is_index_lost: bool,
    /// Whether the log of the index was damaged. The store started without the blocks that were stored after that place.
    pub has_lost_changes: bool,
    /// New paths of damaged slab files. Their blocks are counted in `dropped`.
    pub slabs_set_aside: Vec<PathBuf>,
    /// How long opening took.
    pub elapsed: Duration,
}

/// The dependencies of a store with an NVMe tier. Tests and the simulation replace them.
pub(crate) struct StoreParts {
    pub(crate) slabs: Vec<VolumeSlab>,
    pub(crate) disk_index: Box<dyn DiskIndex>,
    pub(crate) clock: Clock,
    /// Seed of all random decisions.
    pub(crate) seed: u64,
}

/// A recovered store whose threads do not run yet.
pub(crate) struct AssembledStore {
    pub(crate) core: Arc<Core>,
    /// For the thread that commits the changes.
    pub(crate) disk_index: Box<dyn DiskIndex>,
    pub(crate) report: RecoveryReport,
}

/// Builds a store with an NVMe tier from `parts`, and loads its index from disk. Starts no threads, so that the
/// simulation can drive the store itself.
pub(crate) fn assemble(
    config: &StoreConfig,
    arena: Arc<Arena>,
    parts: StoreParts,
) -> Result<AssembledStore, OpenError> {
    let StoreParts { slabs, mut disk_index, clock, seed } = parts;
    let mut core = new_core(config, arena, clock, seed);
    let (nvme, report) = recover(&core, config, &slabs, &mut *disk_index)?;
    core.nvme = Some(nvme);
    Ok(AssembledStore { core: Arc::new(core), disk_index, report })
}

/// Creates the shared state for an empty store without an NVMe tier. [`assemble`] adds that tier afterwards. `seed` seeds the
/// index hash.
pub(crate) fn new_core(config: &StoreConfig, arena: Arc<Arena>, clock: Clock, seed: u64) -> Core {
    let mut random = Random::new(seed);
    let hash_seed = HashSeed([random.next(), random.next(), random.next(), random.next()]);
    Core {
        arena,
        host_evictor: Mutex::default(),
        index: Index::new(hash_seed),
        requests: RecentRequests::default(),
        arena_victim_used_us: AtomicU64::new(0),
        pins: Mutex::default(),
        remote_replicas: OnceLock::new(),
        deltas: DeltaQueue::new(),
        counters: StoreCounters::default(),
        clock,
        nvme: None,
        payload_bytes_max: config.payload_bytes_max(),
        lost_parts: Mutex::default(),
        volatile_generation: AtomicU64::new(1),
        closed: AtomicBool::new(false),
    }
}

/// Loads the index on disk into `core`, and builds the NVMe tier from `slabs`. Entries that are invalid or name missing
/// extents are dropped. These corrections and the first reservation of generations are committed before the call returns.
fn recover(
    core: &Core,
    config: &StoreConfig,
    slabs: &[VolumeSlab],
    disk_index: &mut dyn DiskIndex,
) -> Result<(NvmeTier, RecoveryReport), OpenError> {
    let extent_sectors = (config.extent_bytes / SECTOR_BYTES) as u32;
    let mut metadata = disk_index.metadata()?;
    // An index entry cannot address sectors in extents at or above this number. No Hearth version wrote such an extent, so
    // its entry is ignored.
    let extents_max = (SECTORS_MAX / u64::from(extent_sectors)).min(u32::MAX.into());
    metadata.extents.retain(|entry| u64::from(entry.extent) < extents_max);

    let configured_extents: u64 = slabs.iter().map(|slab| u64::from(slab.extents_max)).sum();
    if configured_extents > extents_max {
        let addressable_bytes = extents_max * config.extent_bytes as u64;
        let detail = format!("the slabs may have at most {addressable_bytes} bytes in total: reduce it");
        return Err(OpenError::Config { detail });
    }
    let volume = Volume::new(slabs, config.extent_bytes as u64, &metadata.extents);

    let saved_time = SavedTime::resume(metadata.clock, &core.clock);
    let mut loader = IndexRecovery::new(core, &volume, extent_sectors, &metadata, saved_time);
    let unreadable_count = disk_index.blocks(&mut |entry| loader.add(&entry))?;
    loader.resolve_overlaps();
    if config.nvme.as_ref().is_some_and(|nvme| nvme.reuse_failed_extents) {
        loader.reuse_failed_extents(&metadata.extents);
    }
    loader.put_extents_in_service();
    let IndexRecovery { space, mut changes, mut report, .. } = loader;

    report.failed_extents = space.failed_count() as u64;
    log_failed_extents(&report, &metadata.extents);
    report.dropped += unreadable_count;
    if report.dropped > 0 {
        tracing::warn!(
            dropped = report.dropped,
            "dropped index entries that contradict others or name missing parts of slabs"
        );
    }

    let generations = reserve_generations(metadata.generation, &mut changes);
    disk_index.commit(&changes).map_err(OpenError::io("write the index"))?;

    let compression = config.nvme.as_ref().map_or(Compression::Off, |nvme| nvme.compression);
    let nvme = NvmeTier::new(volume, space, generations, core.arena.len_bytes(), compression, saved_time);
    enqueue_recovered(core, &nvme);
    core.counters.lost_blocks.add(report.dropped);
    Ok((nvme, report))
}

/// Adds the first generation reservation to `changes`. The caller commits them before it uses the allocator, so that the next
/// run starts above all generations from this run (INV-FENCE).
fn reserve_generations(first_generation: u64, changes: &mut DiskIndexChanges) -> GenerationAllocator {
    let reserved_until = first_generation + GenerationAllocator::RESERVE_STEP;
    let generations = GenerationAllocator::new(first_generation, reserved_until);
    planted_bug!(GenerationsReused => return generations);
    changes.reserve_generations(reserved_until);
    generations
}

/// Loads the entries of the index on disk into memory.
struct IndexRecovery<'a> {
    core: &'a Core,
    space: SpaceMap,
    volume: &'a Volume,
    extent_sectors: u64,
    /// Maps on-disk index numbers to volume extent numbers, for each extent in the configured slabs.
    extents: FxHashMap<u32, u32>,
    /// This run's first generation. Blocks from earlier runs have lower generations.
    first_generation: u64,
    saved_time: SavedTime,
    /// Corrections of the index on disk.
    changes: DiskIndexChanges,
    report: RecoveryReport,
}

impl<'a> IndexRecovery<'a> {
    /// Creates a loader whose space map has all extents in `volume`, none in service yet. Extents that the on-disk index
    /// lists as failed are marked as failed.
    fn new(
        core: &'a Core,
        volume: &'a Volume,
        extent_sectors: u32,
        metadata: &DiskIndexMetadata,
        saved_time: SavedTime,
    ) -> Self {
        let slab_count = u16::try_from(volume.slab_count()).expect("the slabs of a store are few");
        let mut space = SpaceMap::new(extent_sectors, slab_count);
        for slab in 0..slab_count {
            for local in 0..volume.range_of(slab.into()).len() {
                space.add_extent(slab, local > 0);
            }
            // Earlier runs may have left bytes anywhere.
            space.mark_changed(volume.extents_of(slab.into()));
        }
        let mut extents = FxHashMap::default();
        for entry in &metadata.extents {
            // The extents of a drive that was replaced do not count, and neither do their failures.
            let Some(extent) = volume.extent_at(entry.location) else { continue };
            extents.insert(entry.extent, extent);
            if entry.failed {
                space.mark_failed(extent);
            }
        }
        Self {
            core,
            space,
            volume,
            extent_sectors: extent_sectors.into(),
            extents,
            first_generation: metadata.generation,
            saved_time,
            changes: DiskIndexChanges::default(),
            report: RecoveryReport::default(),
        }
    }

    /// The position of a recovered block in the eviction queues, which is also its last use.
    fn queue_position(&self, entry: &BlockEntry) -> QueuePosition {
        let last_use = entry.last_use;
        let queued_at = self.saved_time.to_tick(last_use.saved_us, &self.core.clock);
        QueuePosition { queue: last_use.queue, queued_at }
    }

    /// Returns the volume sector at which an entry's record of `sectors` starts, if the entry is plausible. The payload must
    /// be within the store's limit, and its generation must come from an earlier run. Its record must lie in existing
    /// extents, and be no longer than an uncompressed record.
    fn locate_valid(&self, entry: &BlockEntry, sectors: u32) -> Option<u64> {
        let index_number = u32::try_from(entry.sector / self.extent_sectors).ok()?;
        let extent = *self.extents.get(&index_number)?;
        let sector = self.space.sectors_of(extent).start + entry.sector % self.extent_sectors;

        let payload_len = entry.payload_len as usize;
        let is_valid = payload_len <= self.core.payload_bytes_max
            && entry.generation.0 < self.first_generation
            && sectors <= record_sectors(payload_len)
            && self.space.contains(sector, sectors)
            && self.space.extents_at(sector, sectors).all(|extent| self.volume.has_extent(extent));
        is_valid.then_some(sector)
    }

    /// Adds a block from the index on disk to the index in memory, as unverified, and adds its record to the space map.
    /// An entry that is invalid or lies in a failed extent is dropped, and its deletion from disk is queued.
    fn add(&mut self, entry: &BlockEntry) {
        let Some(payload_len) = NonZeroU32::new(entry.payload_len) else { return self.drop_entry(entry) };
        let sectors = entry.sectors;
        planted_bug!(RecordLengthIgnored => let sectors = record_sectors(entry.payload_len as usize));
        let Some(sector) = self.locate_valid(entry, sectors) else { return self.drop_entry(entry) };

        let queue_position = self.queue_position(entry);
        let handle = self.core.index.shard(&entry.id).insert(&NewBlock {
            id: entry.id,
            generation: entry.generation,
            payload_len,
            crc32: entry.payload_crc,
            nvme: NvmeReplica::Stored(sector),
            retention: BlockRetention {
                priority: entry.priority,
                expires_at_us: entry.expires_at_ms.map(|at_ms| self.core.clock.time_of_unix_ms(at_ms)),
                depth: entry.depth,
            },
            created_us: self.saved_time.to_store_us(entry.created_us, &self.core.clock),
            used_at: queue_position.queued_at,
            queue_position,
            verified: false,
        });
        planted_bug!(StaleIndexTrusted => self.core.index.shard_of(handle).entry_mut(handle).set_verified());
        self.core.counters.nvme_blocks.add(1);
        self.core.counters.nvme_payload_bytes.add(u64::from(entry.payload_len));
        self.report.blocks += 1;
        self.report.bytes += u64::from(entry.payload_len);

        let is_loaded = self.space.load(sector, sectors, handle.to_bits());
        if !is_loaded {
            self.drop_block(handle);
        }
    }

    /// Resolves records that overlap on disk: the record of the latest put is kept.
    fn resolve_overlaps(&mut self) {
        let index = &self.core.index;
        let overlapped_owners = self.space.resolve_overlaps(|one, other| {
            if generation_of(index, one) > generation_of(index, other) { one } else { other }
        });
        for owner in overlapped_owners {
            self.drop_block(EntryHandle::from_bits(owner));
        }
    }

    /// Puts the extents of the working drives into service after all records are loaded, so that their remaining sectors
    /// become free. Entries for the extents that the index on disk does not know are queued for the next commit.
    fn put_extents_in_service(&mut self) {
        let volume = self.volume;
        // If the tier has become smaller, empty extents stay out of service. `Core::apply_capacity` withdraws others.
        let mut unused = BTreeSet::new();
        for OversizedSlab { extents, surplus } in volume.oversized_slabs() {
            let last_first = extents.rev();
            let empty_extents = last_first.filter(|extent| self.space.records_in(*extent).next().is_none());
            unused.extend(empty_extents.take(surplus));
        }

        let online_slabs = (0..volume.slab_count()).filter(|slab| volume.is_online(*slab));
        for extent in online_slabs.flat_map(|slab| volume.extents_of(slab)) {
            if unused.contains(&extent) {
                self.space.withdraw(extent);
            } else if !self.space.is_failed(extent) {
                self.space.put_in_service(extent);
            }
            if !volume.is_listed(extent) {
                self.changes.put_extent(volume.index_entry(extent, false));
            }
        }
    }

    /// Clears the failure of all failed extents, so that they return to service empty, and queues that change for the
    /// index on disk. Their blocks were dropped during loading (INV-EIO), so their old records are never read.
    fn reuse_failed_extents(&mut self, extents: &[ExtentEntry]) {
        for entry in extents.iter().filter(|entry| entry.failed) {
            if let Some(extent) = self.extents.get(&entry.extent) {
                self.space.reuse_failed(*extent);
            }
            self.changes.put_extent(ExtentEntry { failed: false, ..*entry });
            self.report.reused_extents += 1;
        }
    }

    /// Undoes [`Self::add`] for a block whose record the space map has refused or removed, and queues the deletion of its
    /// entry from the index on disk.
    fn drop_block(&mut self, block: EntryHandle) {
        let mut shard = self.core.index.shard_of(block);
        let entry = shard.entry_mut(block);
        let id = entry.id();
        let payload_bytes = u64::from(entry.payload_len());
        entry.set_nvme(NvmeReplica::Absent);
        self.changes.delete_block(&id);
        shard.remove(block);

        self.core.counters.nvme_blocks.subtract(1);
        self.core.counters.nvme_payload_bytes.subtract(payload_bytes);
        self.report.blocks -= 1;
        self.report.bytes -= payload_bytes;
        self.report.dropped += 1;
    }

    /// Counts an invalid entry as dropped, and queues its deletion from the index on disk.
    fn drop_entry(&mut self, entry: &BlockEntry) {
        self.changes.delete_block(&entry.id);
        self.report.dropped += 1;
    }
}

/// The generation of the block that owns a record.
fn generation_of(index: &Index, owner: u32) -> Generation {
    let handle = EntryHandle::from_bits(owner);
    index.shard_of(handle).entry(handle).generation()
}

fn log_failed_extents(report: &RecoveryReport, extents: &[ExtentEntry]) {
    let failed = extents.iter().filter(|entry| entry.failed);
    let slabs: BTreeSet<_> = failed.map(|entry| entry.location.slab).collect();
    if report.reused_extents > 0 {
        tracing::warn!(
            extents = report.reused_extents,
            ?slabs,
            "failed extents of the slabs are back in service, empty, as configured"
        );
    }
    if report.failed_extents > 0 {
        tracing::warn!(
            extents = report.failed_extents,
            ?slabs,
            "extents of the slabs are out of service after an I/O error: {REUSE_HINT}"
        );
    }
}

/// Makes every recovered block a candidate for eviction, or hides it if its drive is out of service.
fn enqueue_recovered(core: &Core, nvme: &NvmeTier) {
    let mut evictor = nvme.evictor.lock();
    let owners: Vec<_> = nvme.space.lock().owners().map(EntryHandle::from_bits).collect();
    for handle in owners {
        let mut shard = core.index.shard_of(handle);
        core.enqueue_nvme(nvme, &mut evictor, &mut shard, handle);
    }
    drop(evictor);

    let offline_slabs = (0..nvme.volume.slab_count()).filter(|slab| !nvme.volume.is_online(*slab));
    for extent in offline_slabs.flat_map(|slab| nvme.volume.extents_of(slab)) {
        core.hide_extent(nvme, extent);
    }
}
