//! The write queue: blocks that are waiting for the drives, in [`WriteOrder`].
//!
//! Only a limited number of bytes is submitted to the devices at a time. The other blocks wait here and can still be evicted
//! from the arena, so a slow disk does not starve new blocks of memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use hearth_proto::limits::{CHAIN_BLOCKS_MAX, SLOT_WAIT_MS_MAX};
use hearth_proto::{BlockId, Generation};
use rustc_hash::FxHashMap;

use super::{WriteJob, WriteOrder};
use crate::arena::HostBlock;

/// Bytes that are written to each slab at a time. A fast device has enough to do while the index commits, and a slow one
/// needs some seconds for them.
const IN_FLIGHT_BYTES_PER_SLAB: u64 = 64 << 20;
/// Number of writes for each slab that may together exceed [`IN_FLIGHT_BYTES_PER_SLAB`]. With a single large block, a device
/// would be idle between two writes.
const LARGE_WRITES_PER_SLAB: usize = 2;
/// Maximum part of the arena that is being written, as a divisor.
const IN_FLIGHT_ARENA_DIVISOR: u64 = 4;
/// Time that the disk must be behind before unwritten blocks may be evicted. Until then puts wait for the disk, so a
/// burst of puts on a fast disk loses nothing.
const BEHIND_US: u64 = 200_000;
const _: () = assert!(
    BEHIND_US < SLOT_WAIT_MS_MAX * 1_000,
    "a put must still wait for its slot when unwritten blocks may be evicted for it"
);
/// Number of blocks waiting to be written that become eviction candidates in one step.
const CANDIDATES_STEP: usize = 256;

/// The blocks that wait to be written, and the number of bytes that are being written.
pub(crate) struct WriteQueue {
    waiting: BTreeMap<WritePriority, WriteJob>,
    /// Maps each block's put generation to its key in `waiting`.
    ranks: FxHashMap<Generation, WritePriority>,
    /// The waiting writes by their sequence numbers.
    arrivals: BTreeMap<u64, Arrival>,
    /// The waiting blocks with lower sequence numbers are candidates for eviction already.
    candidates_until: u64,
    in_flight: usize,
    in_flight_bytes: u64,
    slabs: usize,
    /// The part of the arena that may be in flight.
    in_flight_bytes_max: u64,
}

/// The start of a block's wait.
struct Arrival {
    generation: Generation,
    at_us: u64,
}

/// The block with the lowest rank is written first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct WritePriority {
    order: WriteOrder,
    /// The sequence number of the write.
    number: u64,
}

impl WriteQueue {
    pub(crate) fn new(slabs: usize, arena_bytes: u64) -> Self {
        Self {
            waiting: BTreeMap::new(),
            ranks: FxHashMap::default(),
            arrivals: BTreeMap::new(),
            candidates_until: 0,
            in_flight: 0,
            in_flight_bytes: 0,
            slabs,
            in_flight_bytes_max: arena_bytes / IN_FLIGHT_ARENA_DIVISOR,
        }
    }

    /// The bytes of the records that are being written.
    pub(crate) fn in_flight_bytes(&self) -> u64 {
        self.in_flight_bytes
    }

    /// Queues a block's write. [`Self::next`] returns the queued writes in write order.
    pub(super) fn push(&mut self, job: WriteJob, order: WriteOrder, now_us: u64) {
        let generation = job.block().generation();
        self.arrivals.insert(job.number, Arrival { generation, at_us: now_us });
        // Threads may queue their jobs in another order than that of the numbers.
        self.candidates_until = self.candidates_until.min(job.number);
        self.insert(job, order);
    }

    fn insert(&mut self, job: WriteJob, order: WriteOrder) {
        let rank = WritePriority { order, number: job.number };
        self.ranks.insert(job.block().generation(), rank);
        self.waiting.insert(rank, job);
    }

    /// Takes the first waiting job and counts it as in flight; the caller must start it. Returns `None` if no job waits,
    /// or if the devices have no capacity for that job.
    pub(super) fn next(&mut self) -> Option<WriteJob> {
        let (_, first_job) = self.waiting.first_key_value()?;
        let record_bytes = first_job.record_bytes();
        if !self.has_capacity_for(record_bytes) {
            return None;
        }

        let mut job = self.cancel(first_job.block().generation())?;
        self.in_flight += 1;
        self.in_flight_bytes += record_bytes;
        job.has_begun = true;
        Some(job)
    }

    /// True if a record write may start alongside the in-flight writes.
    fn has_capacity_for(&self, record_bytes: u64) -> bool {
        // A record that exceeds the limits by itself would otherwise never be written.
        if self.in_flight == 0 {
            return true;
        }
        let total_bytes = self.in_flight_bytes + record_bytes;
        let are_slabs_busy = self.in_flight >= self.slabs * LARGE_WRITES_PER_SLAB
            && total_bytes > self.slabs as u64 * IN_FLIGHT_BYTES_PER_SLAB;
        !are_slabs_busy && total_bytes <= self.in_flight_bytes_max
    }

    /// Releases an in-flight job's capacity, so that a waiting job can start.
    pub(super) fn end(&mut self, record_bytes: u64) {
        self.in_flight -= 1;
        self.in_flight_bytes -= record_bytes;
    }

    /// Removes and returns the waiting job for the block with this generation. Returns `None` if its write has already
    /// started or finished. The caller must end the returned job.
    pub(crate) fn cancel(&mut self, generation: Generation) -> Option<WriteJob> {
        let rank = self.ranks.remove(&generation)?;
        self.arrivals.remove(&rank.number);
        self.waiting.remove(&rank)
    }

    /// Removes all jobs that wait.
    pub(super) fn take_waiting(&mut self) -> Vec<WriteJob> {
        self.ranks.clear();
        self.arrivals.clear();
        std::mem::take(&mut self.waiting).into_values().collect()
    }

    /// Reorders the waiting blocks within each priority so that the most valuable ones are written first. A closing store may
    /// not have time to write them all.
    pub(crate) fn prepare_shutdown(&mut self) {
        for (rank, job) in std::mem::take(&mut self.waiting) {
            let order = rank.order.before_shutdown(job.block().queue_position());
            self.insert(job, order);
        }
    }

    /// Returns about [`CANDIDATES_STEP`] of the oldest waiting blocks, which the caller adds to the arena eviction queues.
    /// Returns none unless the disk is far behind. Each block is returned only once, and its write stays queued.
    pub(crate) fn take_candidates(&mut self, now_us: u64) -> Vec<(BlockId, Arc<HostBlock>)> {
        if !self.is_far_behind(now_us) {
            return Vec::new();
        }
        let mut candidates: Vec<(BlockId, Arc<HostBlock>)> = Vec::new();
        for (number, arrival) in self.arrivals.range(self.candidates_until..).take(CHAIN_BLOCKS_MAX) {
            let job = &self.waiting[&self.ranks[&arrival.generation]];
            // A request's blocks become candidates together. Otherwise its middle blocks would be evicted before its tail.
            let position = job.block().queue_position();
            let starts_request = candidates.last().is_some_and(|(_, last)| last.queue_position() != position);
            // Further blocks of a recent request may still arrive.
            let is_recent = arrival.at_us + BEHIND_US > now_us;
            if starts_request && (candidates.len() >= CANDIDATES_STEP || is_recent) {
                break;
            }
            candidates.push((job.id, Arc::clone(job.block())));
            self.candidates_until = number + 1;
        }
        candidates
    }

    /// Whether a block can be evicted before it is written: it waits, and the disk is far behind.
    pub(crate) fn is_evictable(&self, generation: Generation, now_us: u64) -> bool {
        self.ranks.contains_key(&generation) && self.is_far_behind(now_us)
    }

    /// True if the oldest waiting block has waited for [`BEHIND_US`].
    fn is_far_behind(&self, now_us: u64) -> bool {
        self.evictable_from_us().is_some_and(|from_us| from_us <= now_us)
    }

    /// Returns the time at which the oldest waiting block will have waited for [`BEHIND_US`], or `None` if no block
    /// waits. From that time on, the arena may evict blocks that are not written yet.
    pub(crate) fn evictable_from_us(&self) -> Option<u64> {
        let (_, oldest) = self.arrivals.first_key_value()?;
        Some(oldest.at_us + BEHIND_US)
    }

    /// Reorders a waiting write. A write that a put is waiting for stays ahead of the others.
    pub(crate) fn reorder(&mut self, generation: Generation, order: WriteOrder) {
        let Some(rank) = self.ranks.get(&generation).copied() else { return };
        let job = self.waiting.remove(&rank).expect("each rank has a job");
        self.insert(job, if rank.order.is_awaited() { order.awaited() } else { order });
    }

    /// The number of jobs that have started but not finished.
    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight
    }
}
