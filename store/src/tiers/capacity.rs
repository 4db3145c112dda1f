//! Makes the NVMe tier smaller after its configured size was reduced.

use std::collections::BTreeMap;

use super::nvme::write::WriterMessage;
use super::victims::NvmeCandidates;
use super::{Core, NvmeTier};
use crate::error::CapacityError;
use crate::eviction::{BlockValue, EntryHandle, EvictionGoal};
use crate::nvme::volume::OversizedSlab;
use crate::tiers::evictor::EvictableBlocks;

impl Core {
    /// Withdraws the extents beyond the configured size, those with the least valuable blocks first. The durability thread
    /// then returns their space to the file system. Returns the number of evicted blocks.
    pub(crate) fn apply_capacity(&self) -> Result<u64, CapacityError> {
        let Some(nvme) = &self.nvme else { return Ok(0) };
        let (mut evicted, mut missing) = (0, 0);
        for OversizedSlab { extents, surplus } in nvme.volume.oversized_slabs() {
            let in_service =
                extents.iter().filter(|extent| nvme.space.lock().is_in_service(**extent)).count();
            let surplus = surplus.saturating_sub(extents.len() - in_service);
            if surplus == 0 {
                continue;
            }
            let ranked = self.rank_extents(nvme, &extents);
            missing += surplus.saturating_sub(ranked.len());
            for extent in ranked.into_iter().take(surplus) {
                evicted += self.withdraw_extent(nvme, extent);
            }
        }
        if evicted > 0 {
            tracing::info!(evicted, "the disk tier was reduced to its configured size");
        }
        match missing as u64 * nvme.volume.extent_bytes() {
            0 => Ok(evicted),
            missing_bytes => {
                Err(CapacityError::Pinned { missing_bytes, capacity_bytes: nvme.volume.capacity_bytes() })
            }
        }
    }

    /// The extents without pinned blocks, the least valuable first: by their most valuable block.
    fn rank_extents(&self, nvme: &NvmeTier, extents: &[u32]) -> Vec<u32> {
        let blocks = NvmeCandidates { core: self, nvme, now_us: self.clock.now_us() };
        let mut ranked: BTreeMap<(Option<BlockValue>, u32), u32> = BTreeMap::new();
        for extent in extents.iter().copied().filter(|extent| nvme.space.lock().is_in_service(*extent)) {
            let records: Vec<_> = nvme.space.lock().records_in(extent).collect();
            let owners = records.iter().filter_map(|record| record.owner).map(EntryHandle::from_bits);
            let values: Option<Vec<_>> =
                owners.map(|owner| blocks.value(owner, true).map(|(_, value)| value)).collect();
            if let Some(values) = values {
                ranked.insert((values.into_iter().max(), extent), extent);
            }
        }
        ranked.into_values().collect()
    }

    /// Evicts the blocks of an extent, which gets no new ones. Returns their number.
    fn withdraw_extent(&self, nvme: &NvmeTier, extent: u32) -> u64 {
        let blocks = NvmeCandidates { core: self, nvme, now_us: self.clock.now_us() };
        let mut evictor = nvme.evictor.lock();
        nvme.space.lock().withdraw(extent);
        let records: Vec<_> = nvme.space.lock().records_in(extent).collect();
        let owners = records.into_iter().filter_map(|record| record.owner).map(EntryHandle::from_bits);
        let evicted =
            owners.filter(|owner| blocks.evict(&mut evictor, *owner, EvictionGoal::Capacity)).count();
        drop(evictor);
        // The durability thread discards the extent. Fails only if the store is closed.
        let _ = nvme.mailbox.send(WriterMessage::ExtentWithdrawn);
        evicted as u64
    }
}
