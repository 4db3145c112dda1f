//! Flips single bits in stored records, and checks that each damaged record is refused.

use hearth_proto::limits::SECTOR_BYTES;
use hearth_proto::{AckLevel, Urgency};

use super::disk::CrashEffect;
use super::disk::faults::Faults;
use super::oracle::history::{BrokenInvariant, violated};
use super::run::{Violation, run_in_world};
use super::workload::payload::{BlockName, NAMES, Payload};
use super::workload::{CallKind, LONG_TIMEOUT_US, choose_payload_len};
use super::world::{SimulationOptions, World};
use crate::nvme::format::codec::Compression;
use crate::nvme::format::{BlockEntry, FOOTER_BYTES, Footer};

/// Flips before the set of blocks is replaced.
const FLIPS_PER_SET: u64 = 2_000;

/// Refused records, by the position of the flipped bit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BitFlips {
    /// In the stored bytes of the payload.
    pub payload: u64,
    /// Between the stored bytes and the footer.
    pub padding: u64,
    /// In the footer.
    pub footer: u64,
    /// In compressed payloads that still decoded to the correct bytes: some bits of the lz4 format have no
    /// effect.
    pub meaningless: u64,
}

impl BitFlips {
    /// The total number of flips.
    pub fn total(&self) -> u64 {
        self.payload + self.padding + self.footer + self.meaningless
    }

    /// Adds another run's counters.
    pub fn add(&mut self, other: &Self) {
        self.payload += other.payload;
        self.padding += other.padding;
        self.footer += other.footer;
        self.meaningless += other.meaningless;
    }
}

/// Flips at least `count` single bits in stored records, and checks that the store never returns damaged bytes. Each round
/// flips one bit in every record, and reads them with a newly opened store.
///
/// # Errors
/// [`Violation`] if a get returns a damaged record.
pub fn flip_bits(seed: u64, count: u64) -> Result<BitFlips, Box<Violation>> {
    let mut flips = BitFlips::default();
    let mut set = 0;
    while flips.total() < count {
        let total_after_set = count.min(flips.total() + FLIPS_PER_SET);
        let set_seed = seed ^ (set << 32);
        // Every third set is compressed.
        let compression = if (seed + set).is_multiple_of(3) { Compression::Lz4 } else { Compression::Off };
        run_in_world(set_seed, &SimulationOptions::default(), |world| {
            world.shape.compression = compression;
            flip_until(world, &mut flips, total_after_set)
        })?;
        set += 1;
    }
    Ok(flips)
}

/// Stores one set of blocks, and repeats rounds until `flips` has counted `total`. A round flips one bit in each record,
/// gets all blocks from a newly opened store, and then restores the disks and the index.
fn flip_until(world: &mut World, flips: &mut BitFlips, total: u64) -> Result<(), BrokenInvariant> {
    world.faults = Faults::default();
    store_all_names(world)?;
    let images: Vec<_> = world.medium.disks.iter().map(|disk| disk.lock().image()).collect();
    let blocks = world.medium.disk_index.lock().blocks.clone();
    let extents = world.medium.disk_index.lock().extents.clone();

    while flips.total() < total {
        let mut regions = Vec::new();
        for entry in blocks.values() {
            regions.push(flip(world, entry));
        }

        world.open()?;
        for (entry, region) in blocks.values().zip(regions) {
            read_damaged(world, entry, region, flips)?;
        }
        world.crash_with(|possible_lens| possible_lens.end, |_| (), |_| CrashEffect::Lose)?;

        for (disk, image) in world.medium.disks.iter().zip(&images) {
            disk.lock().restore_image(image);
        }
        let mut disk_index = world.medium.disk_index.lock();
        disk_index.blocks.clone_from(&blocks);
        disk_index.extents.clone_from(&extents);
        drop(disk_index);
        // Steps from all rounds would otherwise count against the per-run limit.
        world.oracle.step = 1;
    }
    Ok(())
}

/// Opens the store, puts a durable block under every name, and closes the store.
fn store_all_names(world: &mut World) -> Result<(), BrokenInvariant> {
    world.open()?;
    for name in (0..NAMES).map(BlockName) {
        let version = world.oracle.history.new_version();
        let len = choose_payload_len(&mut world.rng);
        world.begin_call(CallKind::put(Payload { version, len }, AckLevel::Durable), name, LONG_TIMEOUT_US);
        world.run_calls()?;
    }
    world.close()
}

/// Gets the block of `entry`, whose record has a flipped bit in `region`, and counts the flip in `flips`. The store must
/// refuse the record, unless the bit is in a compressed payload that still decodes to the correct bytes.
fn read_damaged(
    world: &mut World,
    entry: &BlockEntry,
    region: FlippedRegion,
    flips: &mut BitFlips,
) -> Result<(), BrokenInvariant> {
    let hits_before = world.oracle.hits;
    world.begin_call(CallKind::Get(Urgency::Normal), BlockName::of(&entry.id), LONG_TIMEOUT_US);
    world.run_calls()?;

    let is_refused = world.oracle.hits == hits_before;
    let is_compressed = world.shape.compression != Compression::Off;
    match region {
        FlippedRegion::Payload if is_refused => flips.payload += 1,
        FlippedRegion::Padding if is_refused => flips.padding += 1,
        FlippedRegion::Footer if is_refused => flips.footer += 1,
        // The oracle has compared the bytes.
        FlippedRegion::Payload if is_compressed => flips.meaningless += 1,
        _ => {
            let detail = format!("a record with a flipped bit in its {region:?} was served: {entry:?}");
            return violated("INV-BYTES", detail);
        }
    }
    Ok(())
}

/// Where a bit was flipped.
#[derive(Clone, Copy, Debug)]
enum FlippedRegion {
    Payload,
    Padding,
    Footer,
}

/// Flips one random bit in the on-disk record for `entry`, and returns the record region that contains the bit.
fn flip(world: &mut World, entry: &BlockEntry) -> FlippedRegion {
    let location =
        world.medium.disk_index.lock().location_of(entry).expect("the store was closed without a crash");
    let last_byte = location.len - 1;
    let byte = match world.rng.below(4) {
        // Footers and last sectors are chosen more often, because they are a small part of a record and would rarely be
        // hit otherwise.
        0 => last_byte - world.rng.index(FOOTER_BYTES),
        1 => last_byte - world.rng.index(location.len.min(SECTOR_BYTES)),
        _ => world.rng.index(location.len),
    };
    let bit = world.rng.below(8) as u8;

    let mut disk = world.medium.disks[location.slab].lock();
    let record = disk.durable(location.offset, location.len).unwrap_or_default();
    let footer = record.last_chunk().and_then(|footer| Footer::decode(footer).ok());
    let stored_len = footer.map_or(0, |footer| footer.stored_len as usize);
    disk.flip_bit(location.offset + byte, bit);

    if byte < stored_len {
        FlippedRegion::Payload
    } else if byte < location.len - FOOTER_BYTES {
        FlippedRegion::Padding
    } else {
        FlippedRegion::Footer
    }
}
