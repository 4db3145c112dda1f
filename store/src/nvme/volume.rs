//! All slabs of a store as one sequence of extents.
//!
//! Each slab is a file or a raw device, and is divided into extents. An extent of the volume is an extent
//! of one slab. Its place is fixed when it is created, and the index on disk records it. So slabs can be
//! added, have different sizes, or be missing. Each slab is a stripe: blocks are written to all slabs in
//! turn.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use hearth_proto::limits::SECTOR_BYTES;
use hearth_proto::planted_bug;
use parking_lot::{Mutex, MutexGuard, RwLock};

use super::device::Device;
use super::format::ExtentLocation;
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
}

/// The slabs of a store, and the places of its extents on them.
pub(crate) struct Volume {
    slabs: Vec<SlabState>,
    extent_bytes: u64,
    /// The place of each extent; `None` if it is missing.
    locations: RwLock<Vec<Option<SlabExtent>>>,
    /// Extents that are missing because their slab is shorter than before, by their former place. They come
    /// back when the slab grows, so that a place never has two numbers, and a failed extent stays failed.
    cut_off: Mutex<BTreeMap<SlabExtent, u32>>,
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
    /// All extents of the slab, in ascending order.
    pub(crate) extents: Vec<u32>,
    /// The number of extents above the maximum.
    pub(crate) surplus: usize,
}

struct SlabState {
    device: Arc<dyn Device>,
    number: u16,
    data_offset: u64,
    extents_max: u32,
    growth: Mutex<SlabGrowth>,
    /// False while the drive is out of service.
    is_online: AtomicBool,
}

struct SlabGrowth {
    /// Number of extents that the slab has now.
    extents: u32,
    backoff: GrowthBackoff,
}

/// The place of an extent: the index of its slab, and its number there.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SlabExtent {
    slab: usize,
    local: u32,
}

impl SlabExtent {
    fn stripe(self) -> u16 {
        u16::try_from(self.slab).expect("the slabs of a store are few")
    }
}

impl Volume {
    /// Creates a volume of `slabs`, and assigns a number to each extent that exists on them. `known_extents` has the
    /// numbers and places that the index on disk lists.
    ///
    /// A listed extent keeps its number. It counts as missing if its slab is absent or has become too short. Extents that
    /// are not listed get unused numbers.
    pub(crate) fn new(
        slabs: Vec<VolumeSlab>,
        extent_bytes: u64,
        known_extents: &[(u32, ExtentLocation)],
    ) -> Self {
        let slabs: Vec<_> =
            slabs.into_iter().map(|slab| SlabState::new(&slab, extent_bytes, known_extents)).collect();

        // The set is ordered, so that the extents of a device get consecutive numbers. Only then can records cross from
        // one to the next.
        let mut unnumbered = BTreeSet::new();
        for (slab, state) in slabs.iter().enumerate() {
            let extent_count = state.growth().extents;
            unnumbered.extend((0..extent_count).map(|local| SlabExtent { slab, local }));
        }

        // Listed extents keep their numbers.
        let number_count = known_extents.iter().map(|(extent, _)| *extent as usize + 1).max().unwrap_or(0);
        let mut locations = vec![None; number_count];
        let mut free_numbers: BTreeSet<_> = (0..number_count).collect();
        let mut cut_off = BTreeMap::new();
        for (extent, location) in known_extents {
            free_numbers.remove(&(*extent as usize));
            let Some(slab) = slabs.iter().position(|slab| slab.number == location.slab) else {
                continue;
            };
            let place = SlabExtent { slab, local: location.local };
            let is_on_disk = unnumbered.remove(&place);
            if is_on_disk {
                locations[*extent as usize] = Some(place);
            } else if place.local >= slabs[slab].growth().extents {
                cut_off.insert(place, *extent);
            }
        }

        // The other extents fill the gaps between those numbers, and then get new ones.
        for place in unnumbered {
            match free_numbers.pop_first() {
                Some(extent) => locations[extent] = Some(place),
                None => locations.push(Some(place)),
            }
        }

        Self { slabs, extent_bytes, locations: RwLock::new(locations), cut_off: Mutex::new(cut_off) }
    }

    /// Returns for each extent number the index of its slab, which the space map calls its stripe. The value is `None`
    /// for a missing extent.
    pub(crate) fn stripes(&self) -> Vec<Option<u16>> {
        self.locations.read().iter().map(|location| location.map(SlabExtent::stripe)).collect()
    }

    /// The stripe of an extent that is not missing.
    pub(crate) fn stripe_of(&self, extent: u32) -> u16 {
        self.locations.read()[extent as usize].expect("the extent is not missing").stripe()
    }

    /// True if `extent` directly follows extent `extent - 1` on one slab, so that a record may span both.
    pub(crate) fn continues(&self, extent: u32) -> bool {
        let Some(previous_extent) = extent.checked_sub(1) else { return false };
        let locations = self.locations.read();
        let Some(Some(previous)) = locations.get(previous_extent as usize) else { return false };
        let Some(Some(place)) = locations.get(extent as usize) else { return false };
        place.slab == previous.slab && place.local == previous.local + 1
    }

    pub(crate) fn slab_count(&self) -> usize {
        self.slabs.len()
    }

    /// Whether one of the slabs has this number in its superblock.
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

    /// Adds the extents that exist on a slab and are unknown to the volume, and returns their numbers. A drive has such
    /// extents if it was absent when the store opened.
    pub(crate) fn adopt_extents(&self, slab: usize) -> Vec<u32> {
        let state = &self.slabs[slab];
        let found_count =
            count_extents(&*state.device, state.data_offset, self.extent_bytes, state.extents_max);
        let mut growth = state.growth();
        let known_count = growth.extents;
        growth.extents = known_count.max(found_count);
        drop(growth);

        let mut adopted = Vec::new();
        for local in known_count..found_count {
            adopted.push(self.assign_number(SlabExtent { slab, local }));
        }
        adopted
    }

    pub(crate) fn extents_max(&self, slab: usize) -> u32 {
        self.slabs[slab].extents_max
    }

    /// The extents of a slab.
    pub(crate) fn extents_of(&self, slab: usize) -> Vec<u32> {
        let mut extents = Vec::new();
        for (extent, location) in self.locations.read().iter().enumerate() {
            if location.is_some_and(|location| location.slab == slab) {
                extents.push(extent as u32);
            }
        }
        extents
    }

    /// Returns the place of an extent as the index on disk records it, with the slab's number from its superblock.
    /// Returns `None` if the extent is missing.
    pub(crate) fn location_of(&self, extent: u32) -> Option<ExtentLocation> {
        let location = self.locations.read().get(extent as usize).copied().flatten()?;
        Some(ExtentLocation { slab: self.slabs[location.slab].number, local: location.local })
    }

    /// Translates a sector of the volume to its slab and the offset in bytes there. The sector's extent must not be
    /// missing.
    pub(crate) fn locate(&self, sector: u64) -> SlabOffset {
        let volume_offset = sector * SECTOR_BYTES as u64;
        let extent = (volume_offset / self.extent_bytes) as usize;
        let offset_in_extent = volume_offset % self.extent_bytes;

        let location = self.locations.read()[extent];
        let SlabExtent { slab, local } = location.expect("the extent of an allocated sector is not missing");
        let extent_offset = self.slabs[slab].data_offset + u64::from(local) * self.extent_bytes;
        SlabOffset { slab, offset: extent_offset + offset_in_extent }
    }

    pub(crate) fn extent_bytes(&self) -> u64 {
        self.extent_bytes
    }

    pub(crate) fn device(&self, slab: usize) -> &dyn Device {
        &*self.slabs[slab].device
    }

    /// The slabs that have more extents than their maximum.
    pub(crate) fn oversized_slabs(&self) -> Vec<OversizedSlab> {
        let mut extents_by_slab = vec![Vec::new(); self.slabs.len()];
        for (extent, location) in self.locations.read().iter().enumerate() {
            if let Some(location) = location {
                extents_by_slab[location.slab].push(extent as u32);
            }
        }

        let mut oversized = Vec::new();
        for (slab, extents) in self.slabs.iter().zip(extents_by_slab) {
            let surplus = extents.len().saturating_sub(slab.extents_max as usize);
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
            Ok(local) => Some(self.assign_number(SlabExtent { slab, local })),
            Err(error) => {
                on_refusal();
                self.pause_growth(slab, now_us, &error);
                None
            }
        }
    }

    /// Records the place of an extent that a slab has just gained, and returns the extent's number in the volume. A place
    /// that the slab had before it was truncated gets its former number back, so that a failed extent stays failed.
    fn assign_number(&self, place: SlabExtent) -> u32 {
        let mut locations = self.locations.write();
        let former_number = self.cut_off.lock().remove(&place);
        planted_bug!(ExtentNumberedTwice => let former_number = None);
        match former_number {
            Some(extent) => {
                locations[extent as usize] = Some(place);
                extent
            }
            None => {
                locations.push(Some(place));
                locations.len() as u32 - 1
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

impl SlabState {
    /// Derives the number of extents from the length of the slab. `known_extents` are those in the index on disk.
    fn new(slab: &VolumeSlab, extent_bytes: u64, known_extents: &[(u32, ExtentLocation)]) -> Self {
        let VolumeSlab { ref device, number, data_offset, extents_max } = *slab;
        let listed = known_extents.iter().filter(|(_, location)| location.slab == number);
        let listed_count = listed.map(|(_, location)| location.local + 1).max().unwrap_or(0);

        let extents = count_extents(&**device, data_offset, extent_bytes, extents_max.max(listed_count));
        let growth = Mutex::new(SlabGrowth { extents, backoff: GrowthBackoff::default() });
        Self {
            device: Arc::clone(device),
            number,
            data_offset,
            extents_max,
            growth,
            is_online: AtomicBool::new(true),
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

    /// Adds an extent to the end of the slab, and returns its number within the slab.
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

/// The number of extents that exist on a slab. A block device has a fixed size, so at most `used_count` of its extents count.
fn count_extents(device: &dyn Device, data_offset: u64, extent_bytes: u64, used_count: u32) -> u32 {
    let data_bytes = device.len_bytes().saturating_sub(data_offset);
    let extents = u32::try_from(data_bytes / extent_bytes).unwrap_or(u32::MAX);
    let is_block_device = matches!(device.space(), Ok(None));
    if is_block_device { extents.min(used_count) } else { extents }
}
