//! Flips single bits in stored records, and checks that each damaged record is refused.

use hearth_proto::Urgency;

use super::disk::CrashEffect;
use super::disk::faults::Faults;
use super::oracle::history::{BrokenInvariant, violated};
use super::run::{Violation, watch};
use super::workload::payload::{BlockName, NAMES};
use super::workload::{CallKind, payload_len};
use super::world::{SimulationOptions, World};
use crate::nvme::format::codec::Compression;
use crate::nvme::format::{BlockEntry, FOOTER_BYTES, Footer};

/// Flips before the set of blocks is replaced.
const FLIPS_PER_SET: u64 = 2_000;
const TIMEOUT_US: u64 = 60_000_000;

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
    /// The number of all flips.
    pub fn total(&self) -> u64 {
        self.payload + self.padding + self.footer + self.meaningless
    }

    /// Adds the counters of another run.
    pub fn add(&mut self, other: &Self) {
        self.payload += other.payload;
        self.padding += other.padding;
        self.footer += other.footer;
        self.meaningless += other.meaningless;
    }
}

/// Flips `count` bits, one per record at a time, and reads each record with a newly opened store.
///
/// # Errors
/// [`Violation`] if a get returns a damaged record.
pub fn flip_bits(seed: u64, count: u64) -> Result<BitFlips, Box<Violation>> {
    let mut flips = BitFlips::default();
    let mut set = 0;
    while flips.total() < count {
        let until = count.min(flips.total() + FLIPS_PER_SET);
        watch(seed ^ set << 32, &SimulationOptions::default(), |world| {
            // Every third set is compressed.
            let compressed = (seed + set).is_multiple_of(3);
            world.shape.compression = if compressed { Compression::Lz4 } else { Compression::Off };
            flip_until(world, &mut flips, until)
        })?;
        set += 1;
    }
    Ok(flips)
}

fn flip_until(world: &mut World, flips: &mut BitFlips, until: u64) -> Result<(), BrokenInvariant> {
    world.faults = Faults::default();
    world.open()?;
    for name in (0..NAMES).map(BlockName) {
        let payload = (world.oracle.history.new_version(), payload_len(&mut world.rng));
        world.begin(CallKind::put(payload, true), name, TIMEOUT_US);
        world.run_calls()?;
    }
    world.close()?;
    let images: Vec<_> = world.medium.disks.iter().map(|disk| disk.lock().image()).collect();
    let blocks = world.medium.disk_index.lock().blocks.clone();
    let extents = world.medium.disk_index.lock().extents.clone();
    while flips.total() < until {
        let regions: Vec<_> = blocks.values().map(|entry| flip(world, entry)).collect();
        world.open()?;
        for (entry, location) in blocks.values().zip(regions) {
            let hits = world.oracle.hits;
            world.begin(CallKind::Get(Urgency::Normal), BlockName::of(&entry.id), TIMEOUT_US);
            world.run_calls()?;
            let region = match (location, world.oracle.hits > hits) {
                (FlippedRegion::Payload, false) => &mut flips.payload,
                (FlippedRegion::Padding, false) => &mut flips.padding,
                (FlippedRegion::Footer, false) => &mut flips.footer,
                // The oracle has compared the bytes.
                (FlippedRegion::Payload, true) if world.shape.compression != Compression::Off => {
                    &mut flips.meaningless
                }
                (location, true) => {
                    let detail =
                        format!("a record with a flipped bit in its {location:?} was served: {entry:?}");
                    return violated("INV-BYTES", detail);
                }
            };
            *region += 1;
        }
        world.crash_with(|lens| lens.end, |_| (), |_, _| CrashEffect::Lose)?;
        for (disk, image) in world.medium.disks.iter().zip(&images) {
            disk.lock().restore_image(image);
        }
        let mut disk_index = world.medium.disk_index.lock();
        disk_index.blocks.clone_from(&blocks);
        disk_index.extents.clone_from(&extents);
        drop(disk_index);
        world.oracle.step = 1;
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

/// Flips one bit in the record of an entry.
fn flip(world: &mut World, entry: &BlockEntry) -> FlippedRegion {
    let location =
        world.medium.disk_index.lock().location_of(entry).expect("the store was closed without a crash");
    let at = match world.rng.below(4) {
        // Footers and last sectors are chosen more often, because they are a small part of a record and would rarely be
        // hit otherwise.
        0 => location.len - 1 - world.rng.index(FOOTER_BYTES),
        1 => location.len - 1 - world.rng.index(location.len.min(4_096)),
        _ => world.rng.index(location.len),
    };
    let bit = world.rng.below(8) as u8;
    let mut disk = world.medium.disks[location.slab].lock();
    let record = disk.durable(location.offset, location.len).unwrap_or_default();
    let footer = record.last_chunk().and_then(|footer| Footer::decode(footer).ok());
    let stored_len = footer.map_or(0, |footer| footer.stored_len as usize);
    disk.flip_bit(location.offset + at, bit);
    match at {
        at if at < stored_len => FlippedRegion::Payload,
        at if at < location.len - FOOTER_BYTES => FlippedRegion::Padding,
        _ => FlippedRegion::Footer,
    }
}
