//! Reserves slots of the arena for payloads: free space, the space of evicted blocks, or a window that was drained.
//!
//! Leased blocks keep their space, so a long payload might never find enough of it in one place. When a call waits for a
//! slot, a window of adjacent sectors is therefore reserved. Its blocks leave the arena, and their leases stay valid. When
//! the last lease, put and write in the window has ended, it serves the waiting call. One window is drained at a time.

use std::time::Instant;

use super::Core;
use super::victims::{HostCandidates, block_value};
use crate::arena::SlotMut;
use crate::arena::space::record_sectors;
use crate::error::ReserveError;
use crate::eviction::{EntryHandle, EvictionGoal};
use crate::index::{LocalTier, NvmeReplica};

/// How often a call evicts blocks and loses the space to another call, before it waits in the queue.
const EVICTION_ATTEMPTS_MAX: usize = 16;

impl Core {
    pub(crate) async fn reserve(
        &self,
        payload_len: usize,
        deadline: Instant,
    ) -> Result<SlotMut, ReserveError> {
        if payload_len == 0 {
            return Err(ReserveError::Empty);
        }
        if payload_len > self.payload_bytes_max {
            return Err(self.too_large(payload_len));
        }
        if self.is_closed() {
            return Err(ReserveError::Closed);
        }
        let sectors = record_sectors(payload_len);
        // New calls do not overtake those that already wait for the same size.
        if !self.arena.has_waiters(sectors)
            && let Some(slot) = self.try_reserve(payload_len)
        {
            return Ok(slot);
        }
        let attempt = || match self.is_closed() {
            true => Some(Err(ReserveError::Closed)),
            false => {
                self.try_reserve(payload_len).or_else(|| self.drain_window_for(payload_len, sectors)).map(Ok)
            }
        };
        let next_retry_at = || {
            let pin_ends_us = self.pins.lock().next_expiry_us();
            let evictable_us =
                self.nvme.as_ref().and_then(|nvme| nvme.write_queue.lock().evictable_from_us());
            // If the time has passed, the next write that ends notifies this call.
            let evictable_us = evictable_us.filter(|at_us| *at_us > self.clock.now_us());
            let next_us = pin_ends_us.into_iter().chain(evictable_us).min();
            next_us.map(|next_us| self.clock.instant_of(next_us))
        };
        let waiting = self.arena.wait_for_slot(sectors, &self.clock, next_retry_at, attempt);
        self.clock.timeout_at(deadline, waiting).await.unwrap_or(Err(ReserveError::Deadline))
    }

    fn too_large(&self, payload_len: usize) -> ReserveError {
        let limit = self.payload_bytes_max;
        let limit_name = match limit == hearth_proto::limits::BLOCK_BYTES_MAX {
            true => "BLOCK_BYTES_MAX",
            false => "the extent size less the footer",
        };
        ReserveError::TooLarge { payload_len, limit, limit_name }
    }

    /// Returns a slot, after evictions if necessary; `None` if no slot can be freed now. Never waits.
    pub(crate) fn try_reserve(&self, payload_len: usize) -> Option<SlotMut> {
        let sectors = record_sectors(payload_len);
        // In a full arena, a slot would be wherever the last victim was. Further evictions leave space on other NUMA nodes
        // for the callers there. Without an NVMe tier, they would lose blocks.
        let needs_local_space = || self.arena.needs_local_space(sectors);
        if self.nvme.is_some() && needs_local_space() {
            let now_us = self.clock.now_us();
            self.host_evictor.lock().evict_while(
                now_us,
                &HostCandidates { core: self, now_us },
                needs_local_space,
            );
        }
        for _ in 0..EVICTION_ATTEMPTS_MAX {
            if let Some(slot) = self.arena.allocate(payload_len) {
                return Some(slot);
            }
            let now_us = self.clock.now_us();
            self.expire_pins(now_us);
            let blocks = HostCandidates { core: self, now_us };
            let is_freed = self.host_evictor.lock().free_space(self.arena.space(), sectors, now_us, &blocks);
            if !is_freed && !self.enqueue_waiting_writes(now_us) {
                return None;
            }
        }
        None
    }

    /// Continues to drain a window for a slot of `sectors`. Returns the slot once the window is empty. The caller waits in
    /// the queue for this length, and the reservation ends with that queue.
    fn drain_window_for(&self, payload_len: usize, sectors: u32) -> Option<SlotMut> {
        let mut evictor = self.host_evictor.lock();
        let now_us = self.clock.now_us();
        for block in self.reserve_window(sectors)? {
            // A block that is being written leaves with a later attempt. Leased slots become free with the last lease.
            let shard = self.index.shard_of(block);
            drop(self.evict_host(&mut evictor, shard, block, EvictionGoal::Window, now_us));
        }
        drop(evictor);
        self.arena.allocate_reserved(payload_len)
    }

    /// The blocks in the window that is reserved for `sectors`. Reserves one if none is, and skips those with a block that
    /// has to stay. The caller has locked the eviction queues of the arena, so no block is removed meanwhile.
    fn reserve_window(&self, sectors: u32) -> Option<Vec<EntryHandle>> {
        let value = |owner: Option<u32>| {
            // A put, a read or a write that uses the record will end. That may take longer than the end of a lease.
            let Some(block) = owner.map(EntryHandle::from_bits) else { return Some((true, None)) };
            let shard = self.index.try_shard_of(block)?;
            let entry = shard.try_entry(block)?;
            let may_go = !entry.is_pinned() || entry.nvme() != NvmeReplica::Absent;
            let position = shard.host(block)?.queue_position();
            let (_, value) = block_value(entry, LocalTier::Host, position);
            may_go.then_some((false, Some(value)))
        };
        let mut space = self.arena.space().lock();
        if space.reserved_range().is_none() {
            let window = space.cheapest_window(sectors, value)?;
            space.reserve(window.start, sectors);
        }
        let range = space.reserved_range().filter(|range| range.end - range.start == u64::from(sectors))?;
        let owners = space.overlapping(range).filter_map(|record| record.owner);
        Some(owners.map(EntryHandle::from_bits).collect())
    }
}
