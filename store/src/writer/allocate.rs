//! Allocates slots on NVMe for blocks.

use std::sync::Arc;

use super::Writer;
use crate::tiers::NvmeTier;
use crate::tiers::victims::NvmeCandidates;

impl Writer {
    /// Allocates a slot of `sectors` in free space, in a new extent, or in the space of evicted blocks.
    pub(super) fn allocate(&mut self, nvme: &NvmeTier, sectors: u32) -> Option<u64> {
        loop {
            if let Some(sector) = self.allocate_free(nvme, sectors) {
                return Some(sector);
            }
            let now_us = self.core.clock.now_us();
            self.core.expire_pins(now_us);
            let blocks = NvmeCandidates { core: &self.core, nvme, now_us };
            if !nvme.evictor.lock().free_space(&nvme.space, sectors, now_us, &blocks) {
                return None;
            }
        }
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
}
