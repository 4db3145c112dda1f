//! Allocates slots on NVMe for blocks.

use std::time::Duration;

use super::Writer;
use crate::tiers::NvmeTier;
use crate::tiers::victims::NvmeCandidates;

/// Longest wait for the sectors that a scrub holds. Its steps take milliseconds, unless the drive hangs.
const SCRUB_STEP_TIMEOUT: Duration = Duration::from_secs(2);

impl Writer {
    /// Allocates a slot of `sectors` in free space, in a new extent, or in the space of evicted blocks. Returns its first
    /// sector, or `None` if no blocks can be evicted for it.
    pub(super) fn allocate(&mut self, nvme: &NvmeTier, sectors: u32) -> Option<u64> {
        loop {
            if let Some(sector) = self.allocate_without_eviction(nvme, sectors) {
                return Some(sector);
            }

            let now_us = self.core.clock.now_us();
            self.core.expire_pins(now_us);
            let candidates = NvmeCandidates { core: &self.core, nvme, now_us };
            let has_freed_space = nvme.evictor.lock().free_space(&nvme.space, sectors, now_us, &candidates);
            if !has_freed_space {
                return None;
            }
        }
    }

    /// Repeats a failed [`Self::allocate`] while no scrub holds sectors, because those may be the only free ones.
    pub(super) fn allocate_between_scrub_steps(&mut self, nvme: &NvmeTier, sectors: u32) -> Option<u64> {
        // Every write fails if no drive is in service, and none must wait for a scrub that hangs on such a drive.
        if nvme.volume.capacity_bytes() == 0 {
            return None;
        }
        let _no_steps = nvme.scrub_steps.try_write_for(SCRUB_STEP_TIMEOUT)?;
        self.allocate(nvme, sectors)
    }

    /// Allocates `sectors` in free space, and grows the slabs if necessary. Returns the first sector, or `None` if
    /// nothing fits and no slab can grow. New extents are added to the next commit.
    fn allocate_without_eviction(&mut self, nvme: &NvmeTier, sectors: u32) -> Option<u64> {
        let core = &self.core;
        let count_refusal = &mut || core.counters.growth_failures.add(1);

        // The next slab in the rotation grows even if another slab has free space, so that records stay striped across all
        // slabs.
        if let Some(new_extent) = nvme.grow_next_stripe(sectors, core.clock.now_us(), count_refusal) {
            self.next_batch.set_extent(new_extent);
        }

        loop {
            if let Some(sector) = nvme.space.lock().allocate(sectors) {
                return Some(sector);
            }
            let new_extent = nvme.grow(core.clock.now_us(), count_refusal)?;
            self.next_batch.set_extent(new_extent);
        }
    }
}
