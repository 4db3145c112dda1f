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
use parking_lot::{Mutex, MutexGuard, RwLock};

use super::device::{CompletionCallback, Device, Request};
use super::format::ExtentLocation;
use super::growth::{GROWTH_RETRY_MS, GrowthBackoff, GrowthError, lengthen};
use crate::planted_bugs::PlantedBug;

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

pub(crate) struct Volume {
    slabs: Vec<SlabState>,
    extent_bytes: u64,
    /// The place of each extent; `None` if it is missing.
    locations: RwLock<Vec<Option<SlabExtent>>>,
    /// Extents that are missing because their slab is shorter than before, by their former place. They come
    /// back when the slab grows, so that a place never has two numbers, and a failed extent stays failed.
    cut_off: Mutex<BTreeMap<(usize, u32), u32>>,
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
    extents: u32,
    backoff: GrowthBackoff,
}

/// The place of an extent: the index of its slab, and its number there.
#[derive(Clone, Copy)]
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
    /// Creates a volume of `slabs`, with the extents that the index on disk lists by their numbers.
    ///
    /// A listed extent without a place on disk is missing. An extent that is not listed gets a number.
    pub(crate) fn new(
        slabs: Vec<VolumeSlab>,
        extent_bytes: u64,
        known_extents: &[(u32, ExtentLocation)],
    ) -> Self {
        let listed = |number: u16| {
            let of_slab = known_extents.iter().filter(|(_, location)| location.slab == number);
            of_slab.map(|(_, location)| location.local + 1).max().unwrap_or(0)
        };
        let slabs: Vec<_> =
            slabs.into_iter().map(|slab| SlabState::new(&slab, extent_bytes, listed(slab.number))).collect();
        // The extents of a device get consecutive numbers, because only then can records cross from one to the next.
        let mut unnumbered: BTreeSet<_> = (0..slabs.len())
            .flat_map(|slab| (0..slabs[slab].growth().extents).map(move |local| (slab, local)))
            .collect();
        let count = known_extents.iter().map(|(extent, _)| *extent as usize + 1).max().unwrap_or(0);
        let mut locations = vec![None; count];
        let mut free_numbers: BTreeSet<_> = (0..count).collect();
        let mut cut_off = BTreeMap::new();
        for (extent, known) in known_extents {
            free_numbers.remove(&(*extent as usize));
            let Some(slab) = slabs.iter().position(|slab| slab.number == known.slab) else {
                continue;
            };
            if unnumbered.remove(&(slab, known.local)) {
                locations[*extent as usize] = Some(SlabExtent { slab, local: known.local });
            } else if known.local >= slabs[slab].growth().extents {
                cut_off.insert((slab, known.local), *extent);
            }
        }
        for (slab, local) in unnumbered {
            let location = Some(SlabExtent { slab, local });
            match free_numbers.pop_first() {
                Some(extent) => locations[extent] = location,
                None => locations.push(location),
            }
        }
        Self { slabs, extent_bytes, locations: RwLock::new(locations), cut_off: Mutex::new(cut_off) }
    }

    /// The stripes of the extents, by their numbers; `None` for missing extents. Each slab is one stripe.
    pub(crate) fn stripes(&self) -> Vec<Option<u16>> {
        self.locations.read().iter().map(|location| location.map(SlabExtent::stripe)).collect()
    }

    /// The stripe of an extent that is not missing.
    pub(crate) fn stripe_of(&self, extent: u32) -> u16 {
        self.locations.read()[extent as usize].expect("the extent is not missing").stripe()
    }

    /// True if an extent begins on its slab where the previous one ends.
    pub(crate) fn continues(&self, extent: u32) -> bool {
        let locations = self.locations.read();
        let location_of = |extent: u32| locations.get(extent as usize).copied().flatten();
        let before = extent.checked_sub(1).and_then(location_of);
        let is_next =
            |before: SlabExtent, own: SlabExtent| (before.slab, before.local + 1) == (own.slab, own.local);
        before.zip(location_of(extent)).is_some_and(|(before, own)| is_next(before, own))
    }

    pub(crate) fn slab_count(&self) -> usize {
        self.slabs.len()
    }

    /// Whether one of the slabs has this number in its superblock.
    pub(crate) fn has_slab(&self, number: u16) -> bool {
        self.slabs.iter().any(|slab| slab.number == number)
    }

    /// Sets whether a slab may grow, and counts towards the capacity.
    pub(crate) fn set_online(&self, slab: usize, is_online: bool) {
        self.slabs[slab].is_online.store(is_online, Ordering::Relaxed);
    }

    /// The extents of a slab.
    pub(crate) fn extents_of(&self, slab: usize) -> Vec<u32> {
        (0..)
            .zip(self.stripes())
            .filter(|(_, stripe)| stripe.map(usize::from) == Some(slab))
            .map(|(extent, _)| extent)
            .collect()
    }

    /// The place of an extent; `None` if it is missing.
    pub(crate) fn location_of(&self, extent: u32) -> Option<ExtentLocation> {
        let location = self.locations.read().get(extent as usize).copied().flatten()?;
        Some(ExtentLocation { slab: self.slabs[location.slab].number, local: location.local })
    }

    /// The slab of a sector, and the offset there.
    pub(crate) fn locate(&self, sector: u64) -> (usize, u64) {
        let at = sector * SECTOR_BYTES as u64;
        let location = self.locations.read()[(at / self.extent_bytes) as usize];
        let location = location.expect("the extent of an allocated sector is not missing");
        let base = self.slabs[location.slab].data_offset + u64::from(location.local) * self.extent_bytes;
        (location.slab, base + at % self.extent_bytes)
    }

    pub(crate) fn extent_bytes(&self) -> u64 {
        self.extent_bytes
    }

    pub(crate) fn device(&self, slab: usize) -> &dyn Device {
        &*self.slabs[slab].device
    }

    /// Lets the device discard the contents of an extent, if it can.
    pub(crate) fn discard(&self, extent: u32, done: CompletionCallback) {
        let first = u64::from(extent) * (self.extent_bytes / SECTOR_BYTES as u64);
        let (slab, offset) = self.locate(first);
        self.device(slab).submit(Request::Discard { offset, len: self.extent_bytes, done });
    }

    /// The extents of each slab that has more than its maximum, with the number of the surplus.
    pub(crate) fn surplus(&self) -> Vec<(Vec<u32>, usize)> {
        let mut extents = vec![Vec::new(); self.slabs.len()];
        for (extent, location) in (0..).zip(self.locations.read().iter()) {
            location.iter().for_each(|location| extents[location.slab].push(extent));
        }
        let beyond = |(slab, extents): (&SlabState, Vec<u32>)| {
            let surplus = extents.len().saturating_sub(slab.extents_max as usize);
            (surplus > 0).then_some((extents, surplus))
        };
        self.slabs.iter().zip(extents).filter_map(beyond).collect()
    }

    /// Maximum size of all slabs in service, in bytes.
    pub(crate) fn capacity_bytes(&self) -> u64 {
        let online = self.slabs.iter().filter(|slab| slab.is_online.load(Ordering::Relaxed));
        online.map(|slab| u64::from(slab.extents_max) * self.extent_bytes).sum()
    }

    /// Adds an extent to the least full slab that may grow now, and returns its number: a new one, or the
    /// one that its place had before. Returns `None` if all slabs have their maximum size or no free space.
    /// Those without space pause, and `on_refusal` is called for each.
    pub(crate) fn grow(&self, now_us: u64, on_refusal: &mut dyn FnMut()) -> Option<u32> {
        loop {
            let candidates = (0..self.slabs.len()).filter(|slab| self.slabs[*slab].may_grow(now_us));
            let slab = candidates.min_by_key(|slab| self.slabs[*slab].fullness())?;
            if let Some(extent) = self.grow_slab(slab, now_us, on_refusal) {
                return Some(extent);
            }
        }
    }

    /// Like [`Volume::grow`], for one slab.
    pub(crate) fn grow_slab(&self, slab: usize, now_us: u64, on_refusal: &mut dyn FnMut()) -> Option<u32> {
        if !self.slabs[slab].may_grow(now_us) {
            return None;
        }
        match self.slabs[slab].grow(self.extent_bytes) {
            Ok(local) => {
                let mut locations = self.locations.write();
                let location = Some(SlabExtent { slab, local });
                if let Some(extent) = self.cut_off.lock().remove(&(slab, local))
                    && !PlantedBug::ExtentNumberedTwice.is_on()
                {
                    locations[extent as usize] = location;
                    return Some(extent);
                }
                locations.push(location);
                Some(locations.len() as u32 - 1)
            }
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
        if growth.backoff.record_refusal(now_us) {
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
    /// `listed` extents of the slab may be in the index on disk.
    fn new(slab: &VolumeSlab, extent_bytes: u64, listed: u32) -> Self {
        let VolumeSlab { ref device, number, data_offset, extents_max } = *slab;
        let found = device.len_bytes().saturating_sub(data_offset) / extent_bytes;
        let extents = u32::try_from(found).unwrap_or(u32::MAX);
        // A device has a fixed size and may be used in part.
        let is_device = matches!(device.space(), Ok(None));
        let extents = if is_device { extents.min(extents_max.max(listed)) } else { extents };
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

    fn may_grow(&self, now_us: u64) -> bool {
        let growth = self.growth();
        self.is_online.load(Ordering::Relaxed)
            && growth.extents < self.extents_max
            && growth.backoff.may_try(now_us)
    }

    /// The fraction of the slab that is in use, as an integer for comparisons.
    fn fullness(&self) -> u64 {
        (u64::from(self.growth().extents) << 32) / u64::from(self.extents_max.max(1))
    }

    fn grow(&self, extent_bytes: u64) -> Result<u32, GrowthError> {
        let mut growth = self.growth();
        let local = growth.extents;
        let len_bytes = self.data_offset + u64::from(local + 1) * extent_bytes;
        if self.device.len_bytes() < len_bytes {
            lengthen(&*self.device, len_bytes, extent_bytes)?;
        }
        growth.extents += 1;
        if growth.backoff.record_success() {
            tracing::info!(slab = self.number, extents = growth.extents, "the slab grows again");
        }
        Ok(local)
    }
}
