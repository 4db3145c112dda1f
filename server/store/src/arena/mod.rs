//! The arena: one memory region divided into slots, and the leases on its blocks.
//!
//! A slot has one exclusive owner while it is filled ([`SlotMut`]). It then becomes an immutable block that any number of
//! [`Lease`]s can share. Its memory returns to the arena when the last reference is dropped. The index, a lease or an
//! in-flight transfer may hold that reference.
//!
//! On a host with several NUMA nodes, each node has an equal arena range, which is one stripe in the space map. A slot is
//! allocated on the calling thread's node if that node has space. All ranges share one eviction order.

mod block;
mod mapping;
mod numa;
mod prefetch;
mod slot;
pub(crate) mod space;
mod wait_queue;

use std::io;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::thread::Scope;
use std::time::Instant;

use parking_lot::Mutex;

pub(crate) use block::HostBlock;
pub use block::Lease;
use hearth_huge_pages::HUGE_PAGE_BYTES;
use hearth_proto::limits::SECTOR_BYTES;
use mapping::Mapping;
pub use numa::NumaNode;
pub(crate) use prefetch::prefetch;
pub(crate) use slot::Slot;
pub use slot::SlotMut;
use space::{SpaceMap, record_sectors};
use wait_queue::{WaitQueue, WaitQueues};

use crate::error::OpenError;
use crate::sync::Clock;

/// Extents that each NUMA node gets at least. No slot spans two ranges, so smaller ones would waste much of the arena.
const RANGE_EXTENTS_MIN: usize = 2;
/// At most 1/N of the arena is kept free so that slots can come from the caller's NUMA node, where N is this value.
const LOCALITY_FREE_DIVISOR: u64 = 64;
/// Smallest part of the arena for which a thread is started to allocate it.
const PREFAULT_BYTES_MIN: usize = 64 << 20;

/// The DRAM tier's memory and its slot map.
pub(crate) struct Arena {
    mapping: Mapping,
    /// One range for each stripe. An arena that is not divided among NUMA nodes has one range without a node.
    ranges: Vec<ArenaRange>,
    space: Mutex<SpaceMap>,
    /// Calls that wait for a free slot.
    wait_queues: WaitQueues,
}

/// An arena range that forms one stripe in the space map.
struct ArenaRange {
    bytes: Range<usize>,
    node: Option<NumaNode>,
}

impl Arena {
    /// An arena whose memory is not bound to NUMA nodes.
    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn new(arena_bytes: u64, extent_bytes: usize) -> Result<Arc<Self>, OpenError> {
        Self::on_nodes(arena_bytes, extent_bytes, &[])
    }

    /// Maps an arena of `arena_bytes`, rounded down to whole extents, and gives each of `nodes` an equal range. The arena
    /// stays undivided if `nodes` is empty, or if a node would get fewer than [`RANGE_EXTENTS_MIN`] extents.
    pub(crate) fn on_nodes(
        arena_bytes: u64,
        extent_bytes: usize,
        nodes: &[NumaNode],
    ) -> Result<Arc<Self>, OpenError> {
        let whole_extents_bytes = arena_bytes - arena_bytes % extent_bytes as u64;
        let len_bytes = usize::try_from(whole_extents_bytes)
            .map_err(|_| OpenError::Config { detail: "arena_bytes exceeds the address space".into() })?;
        let mapping =
            Mapping::new(len_bytes).map_err(OpenError::io(format!("map an arena of {len_bytes} bytes")))?;

        let extent_sectors =
            u32::try_from(extent_bytes / SECTOR_BYTES).expect("checked with the configuration");
        let extent_count = len_bytes / extent_bytes;
        let nodes = if extent_count >= nodes.len() * RANGE_EXTENTS_MIN { nodes } else { &[] };
        let stripe_count = u16::try_from(nodes.len().max(1)).expect("Linux supports 1,024 NUMA nodes");

        let mut space = SpaceMap::new(extent_sectors, stripe_count);
        let mut ranges = Vec::new();
        for stripe in 0..stripe_count {
            let first_extent = usize::from(stripe) * extent_count / usize::from(stripe_count);
            let end_extent = usize::from(stripe + 1) * extent_count / usize::from(stripe_count);
            for index in first_extent..end_extent {
                let continues_previous = index > first_extent;
                let extent = space.add_extent(stripe, continues_previous);
                space.put_in_service(extent);
            }

            let bytes = first_extent * extent_bytes..end_extent * extent_bytes;
            let node = nodes.get(usize::from(stripe));
            if let Some(node) = node {
                node.prefer_for(mapping.at(bytes.start), bytes.len());
                tracing::info!(
                    numa_node = node.number,
                    bytes = bytes.len(),
                    "a range of the arena is on a NUMA node"
                );
            }
            ranges.push(ArenaRange { bytes, node: node.cloned() });
        }

        Ok(Arc::new(Self { mapping, ranges, space: Mutex::new(space), wait_queues: WaitQueues::default() }))
    }

    /// Allocates a slot for a payload, preferably on the calling thread's NUMA node. Evicts nothing, and returns `None` if no
    /// free sector range is long enough.
    pub(crate) fn allocate(self: &Arc<Self>, payload_len: usize) -> Option<SlotMut> {
        let sectors = record_sectors(payload_len);
        let stripe = self.local_stripe();
        let sector = self.space.lock().allocate_preferring(stripe, sectors)?;
        Some(self.slot_at(sector, sectors, payload_len))
    }

    /// True if the caller should evict blocks so that a slot of `sectors` can come from its local NUMA node. That is the case
    /// if that node's range has no space for the slot, and less than 1/[`LOCALITY_FREE_DIVISOR`] of the whole arena is free.
    /// The second condition limits how much memory stays unused to preserve locality.
    pub(crate) fn needs_local_space(&self, sectors: u32) -> bool {
        let Some(stripe) = self.local_stripe() else { return false };
        let space = self.space.lock();
        let free_bytes = self.len_bytes() - space.used_bytes();
        !space.has_space_on(stripe, sectors) && free_bytes < self.len_bytes() / LOCALITY_FREE_DIVISOR
    }

    /// Returns the space map stripe for the calling thread's NUMA node. Returns `None` if the arena has no range on that
    /// node, or is not divided among nodes.
    fn local_stripe(&self) -> Option<u16> {
        let index = self.ranges.iter().position(ArenaRange::is_local)?;
        Some(index as u16)
    }

    /// Allocates a slot in the window that [`SpaceMap::reserve`] has set aside for a waiting call. Returns `None` while
    /// the window still contains records, or if no window is reserved for this length.
    pub(crate) fn allocate_reserved(self: &Arc<Self>, payload_len: usize) -> Option<SlotMut> {
        let sectors = record_sectors(payload_len);
        let sector = self.space.lock().allocate_reserved(sectors)?;
        Some(self.slot_at(sector, sectors, payload_len))
    }

    /// Zeroes and releases a record that [`SpaceMap::begin_scrub`] has allocated.
    pub(crate) fn erase(self: &Arc<Self>, sectors: Range<u64>) {
        let sector_count = (sectors.end - sectors.start) as u32;
        // Dropping the slot releases the record.
        let mut slot = self.slot_at(sectors.start, sector_count, 0);
        slot.record_mut().fill(0);
    }

    /// Returns the exclusive owner of a record that the space map has just allocated.
    fn slot_at(self: &Arc<Self>, sector: u64, sectors: u32, payload_len: usize) -> SlotMut {
        SlotMut::new(Slot::new(Arc::clone(self), sector, sectors, payload_len))
    }

    pub(crate) fn space(&self) -> &Mutex<SpaceMap> {
        &self.space
    }

    pub(crate) fn len_bytes(&self) -> u64 {
        self.mapping.len_bytes() as u64
    }

    /// Allocates all pages of the arena now, in huge pages if possible, so that puts do not pay for page faults. Several
    /// threads share the work, and the call blocks until they have finished. A failure is only logged.
    pub(crate) fn prefault(&self) {
        if let Err(error) = std::thread::scope(|scope| self.prefault_on_threads(scope)) {
            tracing::info!(%error, "a part of the arena is not in huge pages: large transfers cost more");
        }
    }

    /// Divides the arena into parts and allocates each part's pages on a separate thread. Waits for the threads and returns
    /// the first error. Each thread runs on its part's NUMA node, so that the pages come from that node.
    fn prefault_on_threads<'scope>(&'scope self, scope: &'scope Scope<'scope, '_>) -> io::Result<()> {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let mut threads = Vec::new();
        for range in &self.ranges {
            let part_bytes = range.prefault_part_bytes(cores);
            for start in range.bytes.clone().step_by(part_bytes) {
                let part = start..range.bytes.end.min(start + part_bytes);
                let builder = std::thread::Builder::new().name("hearth-arena".into());
                let thread = builder.spawn_scoped(scope, move || {
                    if let Some(node) = &range.node {
                        node.pin_thread();
                    }
                    self.mapping.prefault(part)
                })?;
                threads.push(thread);
            }
        }

        for thread in threads {
            thread.join().expect("system calls do not panic")?;
        }
        Ok(())
    }

    /// Returns the file descriptor through which clients map the arena, and the addresses of the arena in this process.
    pub(crate) fn memory(&self) -> (BorrowedFd<'_>, Range<usize>) {
        let address = self.mapping.at(0).addr();
        (self.mapping.memfd(), address..address + self.mapping.len_bytes())
    }

    /// True if a call waits for a slot of `sectors`.
    pub(crate) fn has_waiters(&self, sectors: u32) -> bool {
        self.wait_queues.has_waiters(sectors)
    }

    /// Notifies the first waiter of each record size. Called after every change that may have freed a slot.
    pub(crate) fn notify_waiters(&self) {
        self.wait_queues.notify_waiters();
    }

    /// Queues behind earlier calls that need a slot of `sectors`, then calls `attempt` until it returns a value. A failed
    /// attempt is retried when a slot may have become free, or at the time that `next_retry_at` returns. `next_retry_at`
    /// receives the attempt's start time in microseconds, because the attempt may have missed any later event.
    ///
    /// Cancel safe: a dropped call leaves the queue. When the last call leaves a queue, the window reservation for its record
    /// size is released.
    pub(crate) async fn wait_for_slot<T>(
        &self,
        sectors: u32,
        clock: &Clock,
        next_retry_at: impl Fn(u64) -> Option<Instant>,
        mut attempt: impl FnMut() -> Option<T>,
    ) -> T {
        let waiter = SlotWaiter { arena: self, sectors, queue: self.wait_queues.join(sectors) };
        let queue = &waiter.queue;
        let _head_permit = queue.head_permit.acquire().await.expect("the semaphore is never closed");
        loop {
            let attempted_us = clock.now_us();
            if let Some(allocated) = attempt() {
                return allocated;
            }
            // A notification since the start of the attempt is kept, so none is missed.
            let notified = queue.space_freed.notified();
            match next_retry_at(attempted_us) {
                Some(retry_at) => {
                    // The notification and the timeout both lead to the next attempt.
                    let _ = clock.timeout_at(retry_at, notified).await;
                }
                None => notified.await,
            }
        }
    }

    /// Frees the sectors of a slot that is dropped.
    fn release(&self, sector: u64) {
        self.space.lock().release(sector);
        self.notify_waiters();
    }
}

impl ArenaRange {
    /// True if the calling thread runs on the NUMA node of this range.
    fn is_local(&self) -> bool {
        self.node.as_ref().is_some_and(NumaNode::is_current)
    }

    /// Returns how many bytes of this range one thread of [`Arena::prefault`] allocates: an equal share for each usable
    /// processor, in whole huge pages.
    fn prefault_part_bytes(&self, cores: usize) -> usize {
        let thread_count = match &self.node {
            Some(node) => node.cpus.len().clamp(1, cores),
            None => cores,
        };
        let share_bytes = self.bytes.len().div_ceil(thread_count);
        share_bytes.max(PREFAULT_BYTES_MIN).next_multiple_of(HUGE_PAGE_BYTES)
    }
}

/// A call that waits in a queue.
struct SlotWaiter<'a> {
    arena: &'a Arena,
    sectors: u32,
    queue: Arc<WaitQueue>,
}

impl Drop for SlotWaiter<'_> {
    fn drop(&mut self) {
        let was_last_waiter = self.arena.wait_queues.leave(self.sectors, &self.queue);
        if !was_last_waiter {
            return;
        }
        // No call is left that would use a window for this record size, so other sizes may have its free sectors.
        let had_reservation = self.arena.space.lock().end_reservation_for(self.sectors);
        if had_reservation {
            self.arena.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::pin::Pin;
    use std::task::{Context, Waker};

    use super::*;

    #[test]
    fn slots_return_when_their_last_owner_is_dropped() {
        let arena = Arena::new(2 << 20, 1 << 20).unwrap();
        let slot = arena.allocate(10_000).unwrap();
        let other = arena.allocate(100).unwrap();
        assert_eq!(arena.space().lock().used_bytes(), 4 * 4_096);
        drop(slot);
        let block = Arc::new(HostBlock::new(other.into_slot(), hearth_proto::Generation(1), 0));
        let lease = Lease::new(&block, hearth_proto::Tier::Host);
        drop(block);
        assert_eq!(arena.space().lock().used_bytes(), 4_096);
        drop(lease);
        assert_eq!(arena.space().lock().used_bytes(), 0);
    }

    #[tokio::test]
    async fn free_space_wakes_one_waiter_per_size() {
        let arena = Arena::new(1 << 20, 1 << 20).unwrap();
        let clock = Clock::real();
        let (attempts, may) = (Cell::new(0), Cell::new(false));
        let waiter = |sectors| {
            arena.wait_for_slot(
                sectors,
                &clock,
                |_| None,
                || {
                    attempts.set(attempts.get() + 1);
                    may.get().then_some(())
                },
            )
        };
        let mut waiters: Vec<_> = [1, 1, 1, 2, 2].map(|sectors| Box::pin(waiter(sectors))).into();
        let mut poll_all = |ended: &mut usize| {
            waiters.retain_mut(|waiter| {
                let pending = futures_poll(waiter.as_mut());
                *ended += usize::from(!pending);
                pending
            });
        };
        let mut ended = 0;
        poll_all(&mut ended);
        assert_eq!(attempts.take(), 2, "the first waiter of each queue");
        arena.notify_waiters();
        poll_all(&mut ended);
        assert_eq!((attempts.take(), ended), (2, 0));
        may.set(true);
        arena.notify_waiters();
        for _ in 0..3 {
            poll_all(&mut ended);
        }
        assert_eq!((attempts.take(), ended), (5, 5), "a waiter that was served lets the next one try");
        assert!(!arena.has_waiters(1) && !arena.has_waiters(2));
    }

    #[tokio::test]
    async fn a_time_that_passes_during_a_failed_attempt_causes_another_one() {
        let arena = Arena::new(1 << 20, 1 << 20).unwrap();
        let clock = Clock::real();
        let evictable_from_us = Cell::new(None);
        let next_retry_at = |attempted_us| {
            let missed_us = evictable_from_us.get().filter(|at_us| *at_us > attempted_us)?;
            Some(clock.instant_of(missed_us))
        };
        let succeed_in_second_attempt = || {
            if evictable_from_us.get().is_some() {
                return Some(());
            }
            evictable_from_us.set(Some(clock.now_us() + 1));
            std::thread::sleep(std::time::Duration::from_millis(1));
            None
        };

        let waiting = arena.wait_for_slot(1, &clock, next_retry_at, succeed_in_second_attempt);

        let ended = tokio::time::timeout(std::time::Duration::from_secs(60), waiting).await;
        assert!(ended.is_ok(), "no second attempt was made");
    }

    /// True if a future is not ready.
    fn futures_poll(future: Pin<&mut impl Future<Output = ()>>) -> bool {
        future.poll(&mut Context::from_waker(Waker::noop())).is_pending()
    }

    #[test]
    fn slots_do_not_share_bytes() {
        let arena = Arena::new(1 << 20, 1 << 20).unwrap();
        let mut slots: Vec<_> = std::iter::from_fn(|| arena.allocate(8_000)).collect();
        assert_eq!(slots.len(), 128);
        for (n, slot) in slots.iter_mut().enumerate() {
            slot.as_mut().fill(n as u8);
        }
        for (n, slot) in slots.iter().enumerate() {
            assert!(slot.iter().all(|byte| *byte == n as u8), "slot {n} was overwritten");
        }
    }

    #[test]
    fn the_arena_is_aligned_to_a_huge_page() {
        let arenas: Vec<_> = (1..8).map(|n| Arena::new(n << 20, 1 << 20).unwrap()).collect();
        assert!(arenas.iter().all(|arena| arena.memory().1.start.is_multiple_of(2 << 20)));
    }

    #[test]
    fn prefaulting_keeps_slot_contents() {
        let arena = Arena::new(8 << 20, 1 << 20).unwrap();
        let mut slots: Vec<_> = std::iter::from_fn(|| arena.allocate(100_000)).step_by(3).collect();
        for (n, slot) in slots.iter_mut().enumerate() {
            slot.as_mut().fill(n as u8 + 1);
        }
        arena.prefault();
        for (n, slot) in slots.iter().enumerate() {
            assert!(slot.iter().all(|byte| *byte == n as u8 + 1), "slot {n} was changed");
        }
    }
}
