//! Recovery of a store with an NVMe tier.
//!
//! The index on disk is loaded into memory and checked for contradictions. The first reader of a block
//! verifies its record. Recovery itself reads only the few records in preallocated slots, so its duration
//! depends on the number of blocks, not on their size.

mod monitor;
pub(crate) mod open;
mod slabs;
pub(crate) mod unindexed;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hearth_proto::limits::SECTOR_BYTES;
use hearth_proto::{BlockId, Generation};
use parking_lot::Mutex;
use unindexed::{ScanResult, WaitForRead};

use super::StoreConfig;
use crate::arena::Arena;
use crate::arena::space::{SpaceMap, record_sectors};
use crate::error::OpenError;
use crate::eviction::{BlockRetention, EntryHandle, LirsPolicy, QueuePosition, Random, Segment, Tick};
use crate::index::{HashSeed, Index, NewBlock, NvmeReplica, SECTORS_MAX};
use crate::nvme::disk_index::{DiskIndex, DiskIndexChanges};
use crate::nvme::format::codec::Compression;
use crate::nvme::format::{BlockEntry, ExtentEntry, PreallocatedSlot, RecordTag};
use crate::nvme::preallocated::PreallocationLimits;
use crate::nvme::volume::{Volume, VolumeSlab};
use crate::planted_bugs::PlantedBug;
use crate::sync::Clock;
use crate::tiers::deltas::DeltaQueue;
use crate::tiers::stats::StoreCounters;
use crate::tiers::{Core, GenerationAllocator, NvmeTier, REUSE_HINT, TierPolicies};

/// The result of opening a store.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RecoveryReport {
    /// Blocks in the index.
    pub blocks: u64,
    /// Their payload bytes.
    pub bytes: u64,
    /// Blocks that the index did not name, found by their records in preallocated slots.
    pub unindexed: u64,
    /// Index entries that were dropped: they contradicted another entry, or their slab or a part of it is
    /// missing.
    pub dropped: u64,
    /// Extents that are out of service after an I/O error.
    pub failed_extents: u64,
    /// Extents that returned to service, empty, because the configuration requested it.
    pub reused_extents: u64,
    /// New path of an index that could not be read. The store started without its blocks.
    pub index_set_aside: Option<PathBuf>,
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
    /// Waits for a read of a device.
    pub(crate) wait: WaitForRead,
    pub(crate) preallocation: PreallocationLimits,
    /// Seed of all random decisions.
    pub(crate) seed: u64,
}

/// A store, the index on disk that takes its changes, and the report.
pub(crate) type AssembledStore = (Arc<Core>, Box<dyn DiskIndex>, RecoveryReport);

/// Builds a store with an NVMe tier, without starting threads. Returns the index on disk for the thread that
/// commits the changes.
pub(crate) fn assemble(
    config: &StoreConfig,
    arena: Arc<Arena>,
    parts: StoreParts,
) -> Result<AssembledStore, OpenError> {
    let StoreParts { slabs, mut disk_index, clock, mut wait, preallocation, seed } = parts;
    let mut core = new_core(config, arena, clock, seed);
    let (nvme, report) = recover(&core, config, slabs, &mut *disk_index, &mut wait, preallocation)?;
    core.nvme = Some(nvme);
    Ok((Arc::new(core), disk_index, report))
}

/// A store without an NVMe tier.
pub(crate) fn new_core(config: &StoreConfig, arena: Arc<Arena>, clock: Clock, seed: u64) -> Core {
    let mut random = Random::new(seed);
    Core {
        arena,
        host_evictor: Mutex::default(),
        index: Index::new(HashSeed([(); 4].map(|()| random.next()))),
        policies: TierPolicies {
            host: LirsPolicy::new(config.host_blocks()),
            nvme: LirsPolicy::new(config.nvme_blocks()),
        },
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

/// Loads the index into `core` and builds its NVMe tier.
fn recover(
    core: &Core,
    config: &StoreConfig,
    slabs: Vec<VolumeSlab>,
    disk_index: &mut dyn DiskIndex,
    wait: &mut WaitForRead,
    preallocation: PreallocationLimits,
) -> Result<(NvmeTier, RecoveryReport), OpenError> {
    let extent_sectors = (config.extent_bytes / SECTOR_BYTES) as u32;
    let mut metadata = disk_index.metadata()?;
    // Greater extents have no sector numbers: no version of Hearth wrote such an entry.
    let extents_max = (SECTORS_MAX / u64::from(extent_sectors)).min(u32::MAX.into());
    metadata.extents.retain(|entry| u64::from(entry.extent) < extents_max);
    let locations: Vec<_> = metadata.extents.iter().map(|entry| (entry.extent, entry.location)).collect();
    let volume = Volume::new(slabs, config.extent_bytes as u64, &locations);
    let addressable = extents_max * config.extent_bytes as u64;
    if volume.capacity_bytes() > addressable {
        let detail = format!("the slabs may have at most {addressable} bytes in total: reduce it");
        return Err(OpenError::Config { detail });
    }
    let mut loader = IndexLoader::new(core, &volume, extent_sectors, &metadata.extents, metadata.generation);
    let unreadable =
        disk_index.blocks(&mut |entry| loader.add(&entry, PlantedBug::StaleIndexTrusted.is_on()))?;
    loader.resolve_overlaps();
    let tag = RecordTag::of(metadata.store);
    // The slots are selected before failed extents return to service, because records in those extents must not be
    // recovered.
    let slots_to_scan: VecDeque<_> =
        metadata.preallocated.iter().copied().filter(|slot| loader.is_readable(slot)).collect();
    if config.nvme.as_ref().is_some_and(|nvme| nvme.reuse_failed_extents) {
        loader.reuse_failed_extents(&metadata.extents);
    }
    let mut scan = |slots| {
        let found = unindexed::scan_slots(&volume, &core.arena, &core.clock, tag, slots, wait);
        found.map_err(OpenError::io("read the preallocated slots"))
    };
    let found = scan(slots_to_scan)?;
    found.unreadable.iter().for_each(|slot| loader.mark_failed(slot, &volume));
    let mut unindexed = Vec::new();
    for entry in latest_puts(&found.entries) {
        // A failed write may have left a second record of the same put.
        let duplicate = match loader.find_duplicate(&entry) {
            Some(duplicate) => scan(VecDeque::from([duplicate]))?,
            None => ScanResult::default(),
        };
        duplicate.unreadable.iter().for_each(|slot| loader.mark_failed(slot, &volume));
        if !duplicate.entries.iter().any(|other| (other.id, other.generation) == (entry.id, entry.generation))
        {
            unindexed.extend(loader.make_way_for(&entry).then_some(entry));
        }
    }
    loader.add_unindexed(&unindexed);
    loader.put_extents_in_service(&volume, &metadata.extents);
    metadata.preallocated.iter().for_each(|slot| loader.changes.delete_preallocated(slot.sector));
    let IndexLoader { space, mut changes, mut report, .. } = loader;
    report.failed_extents = space.failed_count() as u64;
    log_failed_extents(&report, &metadata.extents);
    report.dropped += unreadable;
    if report.dropped > 0 {
        tracing::warn!(
            dropped = report.dropped,
            "dropped index entries that contradict others or name missing parts of slabs"
        );
    }
    let until = metadata.generation + GenerationAllocator::RESERVE_STEP;
    if !PlantedBug::GenerationsReused.is_on() {
        changes.reserve_generations(until);
    }
    disk_index.commit(&changes).map_err(OpenError::io("write the index"))?;
    let generations = GenerationAllocator::new(metadata.generation, until);
    let compression = config.nvme.as_ref().map_or(Compression::Off, |nvme| nvme.compression);
    let nvme =
        NvmeTier::new(volume, space, generations, core.arena.len_bytes(), tag, (compression, preallocation));
    enqueue_recovered(core, &nvme);
    Ok((nvme, report))
}

/// Loads the entries of the index on disk into memory.
struct IndexLoader<'a> {
    core: &'a Core,
    space: SpaceMap,
    /// The stripe of each extent; `None` if it is missing.
    stripes: Vec<Option<u16>>,
    generation: u64,
    changes: DiskIndexChanges,
    report: RecoveryReport,
}

impl<'a> IndexLoader<'a> {
    fn new(
        core: &'a Core,
        volume: &Volume,
        extent_sectors: u32,
        extents: &[ExtentEntry],
        generation: u64,
    ) -> Self {
        let stripes = volume.stripes();
        let slabs = u16::try_from(volume.slab_count()).expect("the slabs of a store are few");
        let mut space = SpaceMap::new(extent_sectors, slabs, Generation(generation));
        for (extent, stripe) in (0..).zip(&stripes) {
            space.add_extent(stripe.unwrap_or(0), volume.continues(extent));
        }
        // The failures of a drive that was replaced or is absent do not count.
        for entry in extents.iter().filter(|entry| entry.failed && volume.has_slab(entry.location.slab)) {
            space.mark_failed(entry.extent);
        }
        let (changes, report) = (DiskIndexChanges::default(), RecoveryReport::default());
        Self { core, space, stripes, generation, changes, report }
    }

    /// Whether a record or slot has a length, and all of its sectors exist now.
    fn exists(&self, sector: u64, sectors: u32) -> bool {
        let is_present = |extent| self.stripes.get(extent as usize).is_some_and(Option::is_some);
        self.space.contains(sector, sectors) && self.space.extents_at(sector, sectors).all(is_present)
    }

    /// Whether a preallocated slot exists, and none of its extents has failed.
    fn is_readable(&self, slot: &PreallocatedSlot) -> bool {
        self.exists(slot.sector, slot.sectors)
            && !self.space.extents_at(slot.sector, slot.sectors).any(|extent| self.space.is_failed(extent))
    }

    /// The slot that the index already names for the same put, if it is another one.
    fn find_duplicate(&self, entry: &BlockEntry) -> Option<PreallocatedSlot> {
        let shard = self.core.index.shard(&entry.id);
        let indexed = shard.get(&entry.id).filter(|indexed| indexed.generation() == entry.generation)?;
        let NvmeReplica::Stored(sector) = indexed.nvme() else { return None };
        let sectors = self.space.record_at(sector)?.sectors;
        (sector != entry.sector).then_some(PreallocatedSlot { sector, from: Generation(0), sectors })
    }

    /// Takes the extents of an unreadable slot out of service (INV-EIO).
    fn mark_failed(&mut self, slot: &PreallocatedSlot, volume: &Volume) {
        self.core.counters.io_errors.add(1);
        for extent in self.space.extents_at(slot.sector, slot.sectors) {
            if self.space.is_failed(extent) {
                continue;
            }
            let records: Vec<_> = self.space.records_in(extent).collect();
            for record in records {
                self.drop_owner(record.owner);
                self.space.release(record.start, None);
            }
            self.space.mark_failed(extent);
            if let Some(location) = volume.location_of(extent) {
                self.changes.put_extent(ExtentEntry { extent, failed: true, location });
            }
        }
    }

    /// Removes an earlier put of a block whose record was found in a preallocated slot. Returns false if the index has a
    /// later put of it, or the slot has failed since.
    fn make_way_for(&mut self, entry: &BlockEntry) -> bool {
        let mut extents = self.space.extents_at(entry.sector, entry.sectors);
        if extents.any(|extent| self.space.is_failed(extent)) {
            return false;
        }
        let known = self.core.index.shard(&entry.id).find(&entry.id);
        if let Some(known) = known {
            let (generation, replica) = {
                let shard = self.core.index.shard_of(known);
                (shard.entry(known).generation(), shard.entry(known).nvme())
            };
            if generation > entry.generation {
                return false;
            }
            self.remove_block(known);
            if let NvmeReplica::Stored(sector) = replica {
                self.space.release(sector, None);
            }
        }
        true
    }

    /// Adds the blocks whose records were found in preallocated slots.
    fn add_unindexed(&mut self, entries: &[BlockEntry]) {
        for entry in entries {
            let before = self.report.blocks;
            self.add(entry, true);
            if self.report.blocks > before {
                self.changes.put_block(*entry);
                self.report.unindexed += 1;
            }
        }
        self.resolve_overlaps();
    }

    /// Adds a block to the index in memory, unless its entry is invalid.
    fn add(&mut self, entry: &BlockEntry, verified: bool) {
        let payload_len = NonZeroU32::new(entry.payload_len)
            .filter(|len| len.get() as usize <= self.core.payload_bytes_max)
            .filter(|_| entry.generation.0 < self.generation);
        let sectors = match PlantedBug::RecordLengthIgnored.is_on() {
            true => record_sectors(entry.payload_len as usize),
            false => entry.sectors,
        };
        let Some(payload_len) = payload_len else { return self.drop_entry(entry) };
        if !self.exists(entry.sector, sectors) || sectors > record_sectors(payload_len.get() as usize) {
            return self.drop_entry(entry);
        }
        let used_at = recovered_use(self.generation - entry.generation.0);
        self.core.policies.nvme.record_insertion(self.core.index.hash(&entry.id));
        let handle = self.core.index.shard(&entry.id).insert(&NewBlock {
            id: entry.id,
            generation: entry.generation,
            payload_len,
            crc32: entry.payload_crc,
            nvme: NvmeReplica::Stored(entry.sector),
            retention: BlockRetention {
                priority: entry.priority,
                expires_at_us: entry.expires_at_ms.map(|at_ms| self.core.clock.time_of_unix_ms(at_ms)),
                depth: entry.depth,
            },
            used_at,
            queue_position: QueuePosition { segment: Segment::Protected, queued_at: used_at },
            verified,
        });
        self.core.counters.nvme_blocks.add(1);
        self.core.counters.nvme_payload_bytes.add(u64::from(entry.payload_len));
        self.report.blocks += 1;
        self.report.bytes += u64::from(entry.payload_len);
        if !self.space.load(entry.sector, sectors, handle.to_bits()) {
            self.drop_owner(Some(handle.to_bits()));
        }
    }

    /// Resolves records that overlap on disk: the record of the latest put is kept.
    fn resolve_overlaps(&mut self) {
        let index = &self.core.index;
        let generation = |owner| {
            let handle = EntryHandle::from_bits(owner);
            index.shard_of(handle).entry(handle).generation()
        };
        let later = |one, other| if generation(one) > generation(other) { one } else { other };
        for owner in self.space.resolve_overlaps(later) {
            self.drop_owner(Some(owner));
        }
    }

    /// Makes the space without records available, and lists the extents that the index on disk does not have.
    fn put_extents_in_service(&mut self, volume: &Volume, listed: &[ExtentEntry]) {
        let listed: BTreeSet<_> = listed.iter().map(|entry| entry.extent).collect();
        // If the tier has become smaller, empty extents stay out of service. `Core::apply_capacity` withdraws others.
        let mut unused = BTreeSet::new();
        for (extents, surplus) in volume.surplus() {
            let is_empty = |extent: &u32| self.space.records_in(*extent).next().is_none();
            unused.extend(extents.into_iter().rev().filter(is_empty).take(surplus));
        }
        for extent in 0..self.space.count() {
            let Some(location) = volume.location_of(extent) else { continue };
            if unused.contains(&extent) {
                self.space.withdraw(extent);
            } else if !self.space.is_failed(extent) {
                self.space.put_in_service(extent);
            }
            if !listed.contains(&extent) {
                self.changes.put_extent(ExtentEntry { extent, failed: false, location });
            }
        }
    }

    /// Returns the failed extents to service. Their blocks were dropped during loading (INV-EIO). The old
    /// records are never read, since the index names none of them.
    fn reuse_failed_extents(&mut self, extents: &[ExtentEntry]) {
        for entry in extents.iter().filter(|entry| entry.failed) {
            self.space.reuse_failed(entry.extent);
            self.changes.put_extent(ExtentEntry { failed: false, ..*entry });
            self.report.reused_extents += 1;
        }
    }

    /// Drops the block that owns a record. The record stays allocated.
    fn drop_owner(&mut self, owner: Option<u32>) {
        if let Some(owner) = owner.map(EntryHandle::from_bits) {
            self.remove_block(owner);
            self.report.dropped += 1;
        }
    }

    fn remove_block(&mut self, block: EntryHandle) {
        let mut shard = self.core.index.shard_of(block);
        let indexed = shard.entry_mut(block);
        indexed.set_nvme(NvmeReplica::Absent);
        self.changes.delete_block(&indexed.id());
        let payload_len = u64::from(indexed.payload_len());
        self.core.policies.nvme.record_removal(self.core.index.hash(&indexed.id()));
        shard.remove(block);
        self.core.counters.nvme_blocks.subtract(1);
        self.core.counters.nvme_payload_bytes.subtract(payload_len);
        self.report.blocks -= 1;
        self.report.bytes -= payload_len;
    }

    fn drop_entry(&mut self, entry: &BlockEntry) {
        self.changes.delete_block(&entry.id);
        self.report.dropped += 1;
    }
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

/// The last use of a block that was put `puts_ago` puts before the store opened. The index on disk has no times of use, so
/// blocks are ordered by their puts, each of which counts as 1 ms.
fn recovered_use(puts_ago: u64) -> Tick {
    Tick::from_us(Clock::OPENED_US.saturating_sub(puts_ago.saturating_mul(1_000)))
}

/// The latest put of each block.
fn latest_puts(entries: &[BlockEntry]) -> impl Iterator<Item = BlockEntry> {
    let mut latest: BTreeMap<BlockId, BlockEntry> = BTreeMap::new();
    for entry in entries {
        let known = latest.entry(entry.id).or_insert(*entry);
        if entry.generation > known.generation {
            *known = *entry;
        }
    }
    latest.into_values()
}

/// Makes every recovered block a candidate for eviction.
fn enqueue_recovered(core: &Core, nvme: &NvmeTier) {
    let mut evictor = nvme.evictor.lock();
    let owners: Vec<_> = nvme.space.lock().owners().map(EntryHandle::from_bits).collect();
    for handle in owners {
        let mut shard = core.index.shard_of(handle);
        core.enqueue_nvme(nvme, &mut evictor, &mut shard, handle);
    }
}
