//! Allocates slots on NVMe for blocks, and preallocates slots for future puts.

use std::sync::Arc;

use super::Writer;
use crate::nvme::format::PreallocatedSlot;
use crate::planted_bugs::PlantedBug;
use crate::tiers::NvmeTier;
use crate::tiers::victims::NvmeCandidates;

/// Slots that are preallocated at a time.
const PREALLOCATED_SLOTS_STEP: usize = 128;

impl Writer {
    /// Allocates a slot for a record that is written now. Unused slots of other record sizes yield before blocks are
    /// evicted for it.
    pub(super) fn allocate_for_record(&mut self, nvme: &NvmeTier, sectors: u32) -> Option<u64> {
        if let Some(sector) = self.allocate_free(nvme, sectors) {
            return Some(sector);
        }
        let unused = nvme.preallocated.lock().take_adjacent(sectors);
        self.release_preallocated(nvme, unused);
        self.allocate(nvme, sectors)
    }

    /// Allocates a slot of `sectors` in free space or in a new extent.
    fn allocate_free(&mut self, nvme: &NvmeTier, sectors: u32) -> Option<u64> {
        let core = Arc::clone(&self.core);
        let on_refusal = &mut || core.counters.growth_failures.add(1);
        let grown = nvme.grow_next_stripe(sectors, core.clock.now_us(), on_refusal);
        self.next_batch.set_extent(grown);
        loop {
            if let Some(sector) = nvme.space.lock().allocate(sectors) {
                return Some(sector);
            }
            let grown = nvme.grow(core.clock.now_us(), on_refusal)?;
            self.next_batch.set_extent(Some(grown));
        }
    }

    /// Allocates a slot of `sectors` on the device: free space, a new extent, the space of evicted blocks, or preallocated
    /// slots for other record sizes. Those are last, or two record sizes would take the slots from each other forever.
    fn allocate(&mut self, nvme: &NvmeTier, sectors: u32) -> Option<u64> {
        let core = Arc::clone(&self.core);
        loop {
            if let Some(sector) = self.allocate_free(nvme, sectors) {
                return Some(sector);
            }
            let now_us = core.clock.now_us();
            core.expire_pins(now_us);
            let blocks = NvmeCandidates { core: &core, nvme, now_us };
            if nvme.evictor.lock().free_space(&nvme.space, sectors, now_us, &blocks) {
                continue;
            }
            // Preallocated slots of other record sizes may be all that is left.
            let others = nvme.preallocated.lock().take_others(sectors);
            if !self.release_preallocated(nvme, others) {
                return None;
            }
        }
    }

    /// Preallocates slots for the record sizes that run out of them, a limited number at a time.
    pub(super) fn preallocate(&mut self, nvme: &NvmeTier) {
        if !self.next_batch.preallocated.is_empty() || self.stopping || self.index_refuses {
            return;
        }
        while let Some(sectors) = self.sizes_to_preallocate.pop_first() {
            let target = preallocation_target(nvme, sectors);
            let missing =
                target.saturating_sub(nvme.preallocated.lock().count(sectors)).min(PREALLOCATED_SLOTS_STEP);
            let before = self.next_batch.preallocated.len();
            for _ in 0..missing {
                let Some(sector) = self.allocate(nvme, sectors) else { break };
                let from = nvme.space.lock().clean_from(sector);
                self.next_batch.preallocated.push(PreallocatedSlot { sector, from, sectors });
            }
            if self.next_batch.preallocated.len() > before {
                let idle_slots = nvme.preallocated.lock().take_idle(sectors);
                self.release_preallocated(nvme, idle_slots);
            }
        }
        if PlantedBug::WriteBeforePreallocation.is_on() {
            self.add_preallocated(nvme, &self.next_batch.preallocated);
        }
    }

    /// Makes preallocated slots available for blocks.
    pub(super) fn add_preallocated(&self, nvme: &NvmeTier, slots: &[PreallocatedSlot]) {
        for of_size in slots.chunk_by(|one, other| one.sectors == other.sectors) {
            let sectors = of_size[0].sectors;
            let low = preallocation_target(nvme, sectors) / 2;
            nvme.preallocated.lock().add(sectors, of_size.iter().copied(), low);
        }
    }

    /// Frees preallocated slots without records. Returns true if there were any.
    pub(super) fn release_preallocated(&mut self, nvme: &NvmeTier, slots: Vec<PreallocatedSlot>) -> bool {
        for slot in &slots {
            self.cancel_preallocation(slot.sector);
            nvme.space.lock().release(slot.sector, None);
        }
        !slots.is_empty()
    }

    /// Removes a slot from the preallocated ones, so that recovery ignores an unindexed record in it.
    pub(super) fn cancel_preallocation(&mut self, sector: u64) {
        if self.indexed_preallocations.remove(&sector).is_some()
            && !PlantedBug::PreallocationNotCancelled.is_on()
        {
            self.next_batch.cancel_preallocation(sector);
        }
    }
}

/// The number of slots to preallocate for records of a size, for the current size of the tier. The record
/// sizes in use share the limit.
fn preallocation_target(nvme: &NvmeTier, sectors: u32) -> usize {
    let tier_bytes = u64::from(nvme.space.lock().count()) * nvme.volume.extent_bytes();
    let size_count = 1 + nvme.preallocated.lock().other_size_count(sectors);
    nvme.preallocation_limits.target(sectors, tier_bytes, size_count)
}
