//! The volume: all slabs in a store as one extent sequence.
//!
//! Each slab is a file or a raw device, divided into extents. In the volume, each slab has one extent number range, sized for
//! the slab's maximum length. A slab is therefore contiguous however it has grown, and records may span any two adjacent
//! extents in it. Each slab is a stripe: blocks are written to the slabs round-robin.
//!
//! The ranges depend on the configuration, so the on-disk index numbers extents separately. These *index numbers* never
//! change, so slabs can be added, resized or missing without rewriting any entry.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use hearth_proto::limits::SECTOR_BYTES;
use parking_lot::{Mutex, MutexGuard, RwLock};

use super::device::Device;
use super::format::{ExtentEntry, ExtentLocation};
use super::growth::{GROWTH_RETRY_MS, GrowthBackoff, GrowthError, lengthen};

/// One slab of a volume: a file or a device.
pub(crate) struct VolumeSlab {
    pub(crate) device: Arc<dyn Device>,
    /// Number of the slab as recorded in its superblock. The number never changes.
    pub(crate) number: u16,
    /// Offset of the first extent.
    pub(crate) data_offset: u64,
    /// Maximum number of extents.
    pub(crate) extents_max: u32,
    /// False if the drive is out of service. Its extents are then those that the index on disk lists.
    pub(crate) is_online: bool,
}

/// A store's slabs and the extent locations on them.
pub(crate) struct Volume {
    slabs: Vec<SlabState>,
    extent_bytes: u64,
    index_numbers: RwLock<IndexNumbers>,
}

/// The numbers of the extents in the index on disk.
struct IndexNumbers {
    /// By the number in the volume; `None` for an extent that has never existed.
    of_extents: Vec<Option<u32>>,
    /// All numbers in the index, including those of slabs that are no longer configured.
    taken: BTreeSet<u32>,
    /// All lower numbers are taken.
    search_from: u32,
}

/// The place of a sector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SlabOffset {
    /// Index of the slab in the volume.
    pub(crate) slab: usize,
    /// Offset on the slab, in bytes.
    pub(crate) offset: u64,
}

/// A slab that has more extents than its maximum.
pub(crate) struct OversizedSlab {
    /// All extents of the slab.
    pub(crate) extents: Range<u32>,
    /// The number of extents above the maximum.
    pub(crate) surplus: usize,
}

struct SlabState {
    device: Arc<dyn Device>,
    number: u16,
    data_offset: u64,
    extents_max: u32,
    /// The numbers in the volume of the extents that the slab has or may get.
    range: Range<u32>,
    growth: Mutex<SlabGrowth>,
    /// False while the drive is out of service.
    is_online: AtomicBool,
}

struct SlabGrowth {
    /// Number of extents that the slab has now.
    extents: u32,
    backoff: GrowthBackoff,
}

impl Volume {
    /// Creates a volume of `slabs`. `listed` has the extents that the index on disk knows.
    pub(crate) fn new(slabs: &[VolumeSlab], extent_bytes: u64, listed: &[ExtentEntry]) -> Self {
        let mut states = Vec::new();
        let mut extent_count = 0;
        for slab in slabs {
            let state = SlabState::new(slab, extent_count, extent_bytes, listed);
            extent_count = state.range.end;
            states.push(state);
        }

        let index_numbers = IndexNumbers {
            of_extents: vec![None; extent_count as usize],
            taken: listed.iter().map(|entry| entry.extent).collect(),
            search_from: 0,
        };
        let volume = Self { slabs: states, extent_bytes, index_numbers: RwLock::new(index_numbers) };
        for entry in listed {
            if let Some(extent) = volume.extent_at(entry.location) {
                volume.index_numbers.write().of_extents[extent as usize] = Some(entry.extent);
            }
        }
        volume
    }

    /// Returns the number in the volume of the extent at a place, whether or not the slab is that long now. Returns
    /// `None` if the slab is not configured, or cannot grow that far.
    pub(crate) fn extent_at(&self, location: ExtentLocation) -> Option<u32> {
        let slab = self.slabs.iter().find(|slab| slab.number == location.slab)?;
        slab.range.clone().nth(location.local as usize)
    }

    /// Returns the numbers of the extents that a slab has or may get.
    pub(crate) fn range_of(&self, slab: usize) -> Range<u32> {
        self.slabs[slab].range.clone()
    }

    /// Returns the extents that a slab has.
    pub(crate) fn extents_of(&self, slab: usize) -> Range<u32> {
        let first = self.slabs[slab].range.start;
        first..first + self.slabs[slab].growth().extents
    }

    /// Returns the index of the slab whose range contains an extent. The space map calls it the stripe.
    pub(crate) fn slab_of(&self, extent: u32) -> usize {
        self.slabs.partition_point(|slab| slab.range.end <= extent)
    }

    /// Whether a slab has this extent now.
    pub(crate) fn has_extent(&self, extent: u32) -> bool {
        let slab = self.slab_of(extent);
        slab < self.slabs.len() && self.extents_of(slab).contains(&extent)
    }

    /// Whether an extent has a number in the index on disk.
    pub(crate) fn is_listed(&self, extent: u32) -> bool {
        self.index_numbers.read().of_extents[extent as usize].is_some()
    }

    /// Returns the entry of an extent for the index on disk. A new extent gets its index number here.
    pub(crate) fn index_entry(&self, extent: u32, failed: bool) -> ExtentEntry {
        let index_number = self.index_numbers.write().assign(extent);
        ExtentEntry { extent: index_number, failed, location: self.location_of(extent) }
    }

    /// Translates a sector of the volume to its number in the index on disk.
    pub(crate) fn index_sector(&self, sector: u64) -> u64 {
        let extent_sectors = self.extent_bytes / SECTOR_BYTES as u64;
        let index_number = self.index_numbers.read().of_extents[(sector / extent_sectors) as usize];
        let index_number = index_number.expect("an extent gets its entry before it is put into service");
        u64::from(index_number) * extent_sectors + sector % extent_sectors
    }

    pub(crate) fn slab_count(&self) -> usize {
        self.slabs.len()
    }

    /// Whether a configured slab has this number in its superblock.
    pub(crate) fn has_slab(&self, number: u16) -> bool {
        self.slabs.iter().any(|slab| slab.number == number)
    }

    /// Records whether the drive of a slab is in service. An offline slab does not grow and does not count towards the
    /// capacity.
    pub(crate) fn set_online(&self, slab: usize, is_online: bool) {
        self.slabs[slab].is_online.store(is_online, Ordering::Release);
    }

    pub(crate) fn is_online(&self, slab: usize) -> bool {
        self.slabs[slab].is_online.load(Ordering::Acquire)
    }

    /// Adds the extents that exist on a slab and are unknown to the volume, and returns their numbers. A drive may have
    /// such extents if it was absent when the store opened.
    pub(crate) fn adopt_extents(&self, slab: usize) -> Range<u32> {
        let state = &self.slabs[slab];
        let found_count = self.count_extents_on(slab, &*state.device).min(state.range.len() as u32);
        let known = self.extents_of(slab);
        state.growth().extents = found_count.max(known.len() as u32);
        known.end..self.extents_of(slab).end
    }

    /// Returns the number of extents on a `device` that is to serve as this slab.
    pub(crate) fn count_extents_on(&self, slab: usize, device: &dyn Device) -> u32 {
        let state = &self.slabs[slab];
        count_extents(device, state.data_offset, self.extent_bytes, state.range.len() as u32)
    }

    /// Returns the place of an extent as the index on disk records it, with the slab's number from its superblock.
    pub(crate) fn location_of(&self, extent: u32) -> ExtentLocation {
        let slab = &self.slabs[self.slab_of(extent)];
        ExtentLocation { slab: slab.number, local: extent - slab.range.start }
    }

    /// Translates a sector of the volume to its slab and the offset in bytes there.
    pub(crate) fn locate(&self, sector: u64) -> SlabOffset {
        let volume_offset = sector * SECTOR_BYTES as u64;
        let slab = self.slab_of((volume_offset / self.extent_bytes) as u32);
        let state = &self.slabs[slab];
        let slab_start = u64::from(state.range.start) * self.extent_bytes;
        SlabOffset { slab, offset: state.data_offset + volume_offset - slab_start }
    }

    pub(crate) fn extent_bytes(&self) -> u64 {
        self.extent_bytes
    }

    pub(crate) fn device(&self, slab: usize) -> &dyn Device {
        &*self.slabs[slab].device
    }

    /// The slabs that have more extents than their maximum.
    pub(crate) fn oversized_slabs(&self) -> Vec<OversizedSlab> {
        let mut oversized = Vec::new();
        for (slab, state) in self.slabs.iter().enumerate() {
            let extents = self.extents_of(slab);
            let surplus = extents.len().saturating_sub(state.extents_max as usize);
            if surplus > 0 {
                oversized.push(OversizedSlab { extents, surplus });
            }
        }
        oversized
    }

    /// Maximum size of all slabs in service, in bytes.
    pub(crate) fn capacity_bytes(&self) -> u64 {
        let online = self.slabs.iter().filter(|slab| slab.is_online.load(Ordering::Relaxed));
        online.map(|slab| u64::from(slab.extents_max) * self.extent_bytes).sum()
    }

    /// Adds an extent to the least full slab that may grow now, and returns the extent's number. Returns `None` if no
    /// slab can grow. If lengthening a slab fails, `on_refusal` is called, and that slab is not tried again for a while.
    pub(crate) fn grow(&self, now_us: u64, on_refusal: &mut dyn FnMut()) -> Option<u32> {
        // A slab that fails to grow pauses, so the next round tries another one.
        loop {
            let candidates = (0..self.slabs.len()).filter(|slab| self.slabs[*slab].may_grow(now_us));
            let slab = candidates.min_by_key(|slab| self.slabs[*slab].fullness())?;
            if let Some(extent) = self.grow_slab(slab, now_us, on_refusal) {
                return Some(extent);
            }
        }
    }

    /// Adds an extent to one slab, and returns the extent's number. Returns `None` if the slab may not grow now, or if
    /// lengthening it fails. A failure calls `on_refusal` and pauses the growth of the slab.
    pub(crate) fn grow_slab(&self, slab: usize, now_us: u64, on_refusal: &mut dyn FnMut()) -> Option<u32> {
        if !self.slabs[slab].may_grow(now_us) {
            return None;
        }
        match self.slabs[slab].grow(self.extent_bytes) {
            Ok(local) => Some(self.slabs[slab].range.start + local),
            Err(error) => {
                on_refusal();
                self.pause_growth(slab, now_us, &error);
                None
            }
        }
    }

    /// Stops growing a slab for a while, because its file system has no free space.
    pub(crate) fn pause_growth(&self, slab: usize, now_us: u64, error: &dyn std::fmt::Display) {
        let mut growth = self.slabs[slab].growth();
        let is_first_refusal = growth.backoff.record_refusal(now_us);
        if is_first_refusal {
            tracing::warn!(
                %error, slab = self.slabs[slab].number, extents = growth.extents,
                retry_ms = GROWTH_RETRY_MS,
                "the slab cannot grow: blocks are evicted within its current size; free space on \
                 its file system, or give this node a smaller NVMe capacity"
            );
        }
    }
}

impl IndexNumbers {
    /// Returns the index number of an extent, and chooses one if it has none. A place that a slab had before it was
    /// truncated keeps its number, so that a failed extent stays failed.
    fn assign(&mut self, extent: u32) -> u32 {
        if let Some(number) = self.of_extents[extent as usize] {
            return number;
        }
        // Release 0.1.0 keeps a record that spans two extents only if their index numbers are consecutive.
        let mut number = extent;
        while !self.taken.insert(number) {
            number = self.search_from;
            self.search_from += 1;
        }
        self.of_extents[extent as usize] = Some(number);
        number
    }
}

impl SlabState {
    /// Derives the extent count from the slab length, and numbers the extents starting at `first_extent`. `listed` contains
    /// the extents in the on-disk index.
    fn new(slab: &VolumeSlab, first_extent: u32, extent_bytes: u64, listed: &[ExtentEntry]) -> Self {
        let VolumeSlab { ref device, number, data_offset, extents_max, is_online } = *slab;
        let listed_count = listed.iter().filter(|entry| entry.location.slab == number).count() as u32;

        let extents = if is_online {
            count_extents(&**device, data_offset, extent_bytes, extents_max.max(listed_count))
        } else {
            listed_count
        };
        Self {
            device: Arc::clone(device),
            number,
            data_offset,
            extents_max,
            range: first_extent..first_extent + extents.max(extents_max),
            growth: Mutex::new(SlabGrowth { extents, backoff: GrowthBackoff::default() }),
            is_online: AtomicBool::new(is_online),
        }
    }

    fn growth(&self) -> MutexGuard<'_, SlabGrowth> {
        self.growth.lock()
    }

    /// True if the slab is online, is below its maximum size, and is not pausing after a failed attempt to grow.
    fn may_grow(&self, now_us: u64) -> bool {
        let growth = self.growth();
        self.is_online.load(Ordering::Relaxed)
            && growth.extents < self.extents_max
            && growth.backoff.may_try(now_us)
    }

    /// The fraction of its maximum size that the slab has, as a fixed-point number with 32 bits after the point.
    fn fullness(&self) -> u64 {
        (u64::from(self.growth().extents) << 32) / u64::from(self.extents_max.max(1))
    }

    /// Appends an extent to the slab and returns its number within the slab.
    fn grow(&self, extent_bytes: u64) -> Result<u32, GrowthError> {
        let mut growth = self.growth();
        let local = growth.extents;
        let len_bytes = self.data_offset + u64::from(local + 1) * extent_bytes;
        if self.device.len_bytes() < len_bytes {
            lengthen(&*self.device, len_bytes, extent_bytes)?;
        }

        growth.extents += 1;
        let was_refused = growth.backoff.record_success();
        if was_refused {
            tracing::info!(slab = self.number, extents = growth.extents, "the slab grows again");
        }
        Ok(local)
    }
}

/// Counts the extents that exist on a slab. A block device has a fixed size, so at most `used_count` extents count.
fn count_extents(device: &dyn Device, data_offset: u64, extent_bytes: u64, used_count: u32) -> u32 {
    let data_bytes = device.len_bytes().saturating_sub(data_offset);
    let extents = u32::try_from(data_bytes / extent_bytes).unwrap_or(u32::MAX);
    let is_block_device = matches!(device.space(), Ok(None));
    if is_block_device { extents.min(used_count) } else { extents }
}
