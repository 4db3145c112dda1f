//! Shrinks the NVMe tier after its configured size has been reduced.

use std::ops::Range;

use super::victims::NvmeCandidates;
use super::{Core, NvmeTier};
use crate::error::CapacityError;
use crate::eviction::{BlockValue, EvictionGoal};
use crate::index::LockMode;
use crate::nvme::volume::OversizedSlab;
use crate::tiers::evictor::EvictableBlocks;

impl Core {
    /// Withdraws the extents beyond the configured size, those with the least valuable blocks first.
    /// Returns the number of evicted blocks.
    pub(crate) fn apply_capacity(&self) -> Result<u64, CapacityError> {
        let Some(nvme) = &self.nvme else { return Ok(0) };
        let mut evicted_count = 0;
        let mut missing_extents = 0;
        for OversizedSlab { extents, surplus } in nvme.volume.oversized_slabs() {
            // Extents that are out of service hold no blocks, so they count as withdrawn.
            let out_of_service_count =
                extents.clone().filter(|extent| !nvme.space.lock().is_in_service(*extent)).count();
            let surplus = surplus.saturating_sub(out_of_service_count);
            if surplus == 0 {
                continue;
            }

            let withdrawable = self.rank_extents(nvme, extents);
            missing_extents += surplus.saturating_sub(withdrawable.len());
            for extent in withdrawable.into_iter().take(surplus) {
                evicted_count += self.withdraw_extent(nvme, extent);
            }
        }

        if evicted_count > 0 {
            tracing::info!(evicted = evicted_count, "the disk tier was reduced to its configured size");
        }
        if missing_extents > 0 {
            let missing_bytes = missing_extents as u64 * nvme.volume.extent_bytes();
            return Err(CapacityError::Pinned {
                missing_bytes,
                capacity_bytes: nvme.volume.capacity_bytes(),
            });
        }
        Ok(evicted_count)
    }

    /// Returns the `extents` that can be withdrawn, cheapest first. An extent can be withdrawn if it is in service and has no
    /// pinned block. Empty extents come first, and the others are ordered by their most valuable block.
    fn rank_extents(&self, nvme: &NvmeTier, extents: Range<u32>) -> Vec<u32> {
        let candidates = NvmeCandidates { core: self, nvme, now_us: self.clock.now_us() };
        let mut ranked = Vec::new();
        for extent in extents {
            if !nvme.space.lock().is_in_service(extent) {
                continue;
            }
            let blocks = nvme.blocks_in_extent(extent);
            let values: Option<Vec<BlockValue>> =
                blocks.into_iter().map(|block| candidates.value(block, LockMode::Wait)).collect();
            // A block that cannot be evicted has no value.
            let Some(values) = values else { continue };
            let highest_value = values.into_iter().max();
            ranked.push((highest_value, extent));
        }
        ranked.sort_unstable();
        ranked.into_iter().map(|(_, extent)| extent).collect()
    }

    /// Takes an extent out of service and evicts its blocks. Returns the number of evicted blocks.
    fn withdraw_extent(&self, nvme: &NvmeTier, extent: u32) -> u64 {
        let candidates = NvmeCandidates { core: self, nvme, now_us: self.clock.now_us() };
        let mut evictor = nvme.evictor.lock();
        nvme.space.lock().withdraw(extent);
        let mut evicted_count = 0;
        for block in nvme.blocks_in_extent(extent) {
            let is_evicted = candidates.evict(&mut evictor, block, EvictionGoal::Capacity);
            if is_evicted {
                evicted_count += 1;
            }
        }
        evicted_count
    }
}
