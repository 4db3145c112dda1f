//! Reserves arena slots for payloads, from free space, evicted blocks' space, or a drained window.
//!
//! Leased blocks keep their space, so a long payload might never find enough contiguous space. When a call waits for a slot,
//! a window of adjacent sectors is therefore reserved. The window's blocks leave the arena, and their leases stay valid. When
//! the last lease, put and write in the window has finished, the window goes to the waiting call. One window is drained at a
//! time.

use std::time::Instant;

use super::Core;
use super::evictor::{Evictor, WindowCost};
use super::victims::{HostCandidates, block_value};
use crate::arena::SlotMut;
use crate::arena::space::record_sectors;
use crate::error::ReserveError;
use crate::eviction::{EntryHandle, EvictionGoal};
use crate::index::{LocalTier, LockMode, NvmeReplica};

/// How often a call evicts blocks and loses the space to another call, before it waits in the queue.
const EVICTION_ATTEMPTS_MAX: usize = 16;

/// What it costs to drain a record of the arena. The window whose most costly record has the lowest cost is reserved.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum DrainCost {
    /// The eviction of a block.
    Eviction(WindowCost),
    /// The wait for a put, a read or a write that uses the record. This may take longer than waiting for a lease.
    Transfer,
}

impl Core {
    /// Returns a slot for a payload. Evicts blocks if no slot is free, and waits for one until `deadline`.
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

        let waiting = self.arena.wait_for_slot(
            sectors,
            &self.clock,
            |attempted_us| self.next_evictable_at(attempted_us),
            || self.retry_reserve(payload_len, sectors),
        );
        self.clock.timeout_at(deadline, waiting).await.unwrap_or(Err(ReserveError::Deadline))
    }

    /// Tries once to get a slot for the call at the head of the wait queue: in free space, by evictions, or by emptying a
    /// reserved window. Returns `None` if the call has to wait longer.
    fn retry_reserve(&self, payload_len: usize, sectors: u32) -> Option<Result<SlotMut, ReserveError>> {
        if self.is_closed() {
            return Some(Err(ReserveError::Closed));
        }
        if let Some(slot) = self.try_reserve(payload_len) {
            return Some(Ok(slot));
        }
        self.drain_window_for(payload_len, sectors).map(Ok)
    }

    /// Returns when a call that waits for a slot should retry without being notified, or `None` if there is no such time.
    /// Blocks become evictable without a notification when a pin expires, and when the disk has been behind for so long that
    /// unwritten blocks may be evicted. The call's last attempt started at `attempted_us`.
    fn next_evictable_at(&self, attempted_us: u64) -> Option<Instant> {
        let pin_ends_us = self.pins.lock().next_expiry_us();
        let disk_behind_us = self.nvme.as_ref().and_then(|nvme| nvme.write_queue.lock().evictable_from_us());
        // If the attempt started after that time, it has tried those blocks, and the next write that completes notifies the
        // call.
        let disk_behind_us = disk_behind_us.filter(|at_us| *at_us > attempted_us);
        let earliest_us = [pin_ends_us, disk_behind_us].into_iter().flatten().min()?;
        Some(self.clock.instant_of(earliest_us))
    }

    /// Builds the error for a payload that is too long, with the name of the limit that applies to this store.
    fn too_large(&self, payload_len: usize) -> ReserveError {
        let limit = self.payload_bytes_max;
        let limit_name = if limit == hearth_proto::limits::BLOCK_BYTES_MAX {
            "BLOCK_BYTES_MAX"
        } else {
            "the extent size less the footer"
        };
        ReserveError::TooLarge { payload_len, limit, limit_name }
    }

    /// Returns a slot, after evictions if necessary; `None` if no slot can be freed now. Never waits.
    pub(crate) fn try_reserve(&self, payload_len: usize) -> Option<SlotMut> {
        let sectors = record_sectors(payload_len);
        // In a full arena, the slot would lie on whichever NUMA node had the last victim. So blocks are evicted until the
        // caller's local NUMA node has space. A store without an NVMe tier skips this, because the extra evictions would lose
        // blocks.
        if self.nvme.is_some() && self.arena.needs_local_space(sectors) {
            let now_us = self.clock.now_us();
            let blocks = HostCandidates { core: self, now_us };
            self.host_evictor.lock().evict_while(now_us, &blocks, || self.arena.needs_local_space(sectors));
        }

        for _ in 0..EVICTION_ATTEMPTS_MAX {
            if let Some(slot) = self.arena.allocate(payload_len) {
                return Some(slot);
            }
            let now_us = self.clock.now_us();
            self.expire_pins(now_us);
            let blocks = HostCandidates { core: self, now_us };
            let is_freed = self.host_evictor.lock().free_space(self.arena.space(), sectors, now_us, &blocks);
            if is_freed {
                continue;
            }
            // The last resort is to evict blocks that are not written yet.
            let has_new_candidates = self.enqueue_waiting_writes(now_us);
            if !has_new_candidates {
                return None;
            }
        }
        None
    }

    /// Reserves a window of `sectors` adjacent sectors if none is reserved yet, and evicts its blocks, leased ones included.
    /// Returns the window as a slot once all its records are released, and `None` until then. The caller must be in the wait
    /// queue for this length, because the reservation is released when that queue becomes empty.
    fn drain_window_for(&self, payload_len: usize, sectors: u32) -> Option<SlotMut> {
        let mut evictor = self.host_evictor.lock();
        let now_us = self.clock.now_us();
        for block in self.reserve_window(&evictor, sectors, now_us)? {
            // A block that is being written leaves with a later attempt. Leased slots become free with the last lease.
            let shard = self.index.shard_of(block);
            drop(self.evict_host(&mut evictor, shard, block, EvictionGoal::Window, now_us));
        }
        drop(evictor);
        self.arena.allocate_reserved(payload_len)
    }

    /// Reserves the cheapest window of `sectors` unless a window is already reserved, and returns the blocks that are still
    /// in the reserved window. Returns `None` if every window has a block that must stay, or if the reserved window has a
    /// different length.
    ///
    /// The caller has locked the arena eviction queues, so no block is removed meanwhile.
    fn reserve_window(&self, evictor: &Evictor, sectors: u32, now_us: u64) -> Option<Vec<EntryHandle>> {
        let mut space = self.arena.space().lock();
        if space.reserved_range().is_none() {
            let window =
                space.cheapest_window(sectors, None, |owner| self.drain_cost(evictor, owner, now_us))?;
            space.reserve(window.start, sectors);
        }

        let range = space.reserved_range()?;
        if range.end - range.start != u64::from(sectors) {
            return None;
        }
        let owners = space.overlapping(range).filter_map(|record| record.owner);
        Some(owners.map(EntryHandle::from_bits).collect())
    }

    /// Returns the cost of freeing one arena record for a window. `owner` is the record's block handle; a record without one
    /// is in use by a put, a read or a write. Returns `None` if the block is pinned and only in the arena, or if its shard is
    /// locked. The caller holds the space map lock, and so must not wait for a shard.
    fn drain_cost(&self, evictor: &Evictor, owner: Option<u32>, now_us: u64) -> Option<DrainCost> {
        let Some(owner) = owner else { return Some(DrainCost::Transfer) };
        let block = EntryHandle::from_bits(owner);
        let shard = self.index.lock_shard_of(block, LockMode::Try)?;
        let entry = shard.try_entry(block)?;
        if entry.is_pinned() && entry.nvme() == NvmeReplica::Absent {
            return None;
        }
        let position = shard.host(block)?.queue_position();
        let value = block_value(entry, LocalTier::Host, position);
        Some(DrainCost::Eviction(evictor.window_cost(value, now_us)))
    }
}
