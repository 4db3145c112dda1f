//! The order in which blocks are written to NVMe.
//!
//! The devices get a limited number of bytes at a time. The other blocks wait here, and can still be evicted from the
//! arena. So a slow disk does not keep memory from new blocks.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use hearth_proto::limits::SLOT_WAIT_MS_MAX;
use hearth_proto::{BlockId, Generation, Priority};

use super::WriteJob;
use crate::arena::HostBlock;
use crate::eviction::QueuePosition;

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
    waiting: BTreeMap<WriteRank, WriteJob>,
    /// The waiting blocks by the generations of their puts.
    by_generation: BTreeMap<Generation, WaitingWrite>,
    /// The waiting blocks of lower generations are candidates for eviction already.
    candidates_until: Generation,
    in_flight: usize,
    in_flight_bytes: u64,
    slabs: usize,
    /// The part of the arena that may be in flight.
    in_flight_bytes_max: u64,
}

/// A write that has not begun.
struct WaitingWrite {
    /// The key of its job.
    rank: WriteRank,
    since_us: u64,
}

/// The block with the lowest rank is written first.
///
/// Within a priority, the oldest blocks are first. They leave memory first, so the store then holds the most blocks. Before
/// a shutdown, the memory does not count, and the most valuable blocks are first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct WriteRank {
    /// Whether a put waits until the block is durable.
    is_awaited: Reverse<bool>,
    priority: Reverse<Priority>,
    /// Only set before a shutdown.
    queue_position: Reverse<Option<QueuePosition>>,
    /// The blocks of a chain are put in their order.
    generation: Generation,
}

impl WriteQueue {
    pub(crate) fn new(slabs: usize, arena_bytes: u64) -> Self {
        Self {
            waiting: BTreeMap::new(),
            by_generation: BTreeMap::new(),
            candidates_until: Generation(0),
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

    /// Queues the write of a block. If no other write waits and the devices have capacity, returns the job, which the
    /// caller must start. Otherwise [`Self::next`] returns the job later. `is_awaited` is true if a put waits until the
    /// block is durable.
    pub(super) fn admit(
        &mut self,
        job: WriteJob,
        priority: Priority,
        is_awaited: bool,
        now_us: u64,
    ) -> Option<WriteJob> {
        let generation = job.block().generation();
        let rank = WriteRank {
            is_awaited: Reverse(is_awaited),
            priority: Reverse(priority),
            queue_position: Reverse(None),
            generation,
        };
        self.by_generation.insert(generation, WaitingWrite { rank, since_us: now_us });
        self.waiting.insert(rank, job);

        // If other jobs wait, the end of a write starts the next one.
        if self.waiting.len() > 1 {
            return None;
        }
        self.next()
    }

    /// Takes the first waiting job and counts it as in flight; the caller must start it. Returns `None` if no job waits,
    /// or if the devices have no capacity for that job.
    pub(super) fn next(&mut self) -> Option<WriteJob> {
        let (_, first_job) = self.waiting.first_key_value()?;
        let record_bytes = first_job.record_bytes();
        if !self.has_capacity_for(record_bytes) {
            return None;
        }

        let (rank, mut job) = self.waiting.pop_first()?;
        self.by_generation.remove(&rank.generation);
        self.in_flight += 1;
        self.in_flight_bytes += record_bytes;
        job.has_begun = true;
        Some(job)
    }

    /// True if the write of a record may begin beside those in flight.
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

    /// Frees the capacity that a job in flight has used, so that a waiting job can begin.
    pub(super) fn end(&mut self, record_bytes: u64) {
        self.in_flight -= 1;
        self.in_flight_bytes -= record_bytes;
    }

    /// Removes and returns the waiting job of the block with this generation. Returns `None` if its write has begun or
    /// ended. The caller must end the returned job.
    pub(crate) fn cancel(&mut self, generation: Generation) -> Option<WriteJob> {
        let write = self.by_generation.remove(&generation)?;
        self.waiting.remove(&write.rank)
    }

    /// Removes all jobs that wait.
    pub(super) fn take_waiting(&mut self) -> Vec<WriteJob> {
        self.by_generation.clear();
        std::mem::take(&mut self.waiting).into_values().collect()
    }

    /// Reorders the waiting blocks of each priority so that the most valuable ones are written first. A store that closes
    /// may not have the time to write all of them.
    pub(crate) fn prepare_shutdown(&mut self) {
        for (mut rank, job) in std::mem::take(&mut self.waiting) {
            rank.queue_position = Reverse(Some(job.block().queue_position()));
            if let Some(write) = self.by_generation.get_mut(&rank.generation) {
                write.rank = rank;
            }
            self.waiting.insert(rank, job);
        }
    }

    /// Returns up to [`CANDIDATES_STEP`] of the oldest waiting blocks, which the caller adds to the eviction queues of
    /// the arena. Returns none unless the disk is far behind. Each block is returned only once, and its write stays
    /// queued.
    pub(crate) fn take_candidates(&mut self, now_us: u64) -> Vec<(BlockId, Arc<HostBlock>)> {
        if !self.is_far_behind(now_us) {
            return Vec::new();
        }
        let mut candidates = Vec::new();
        for (generation, write) in self.by_generation.range(self.candidates_until..).take(CANDIDATES_STEP) {
            let Some(job) = self.waiting.get(&write.rank) else { continue };
            candidates.push((job.id, Arc::clone(job.block())));
            self.candidates_until = Generation(generation.0 + 1);
        }
        candidates
    }

    /// Whether a block can be evicted before it is written: it waits, and the disk is far behind.
    pub(crate) fn is_evictable(&self, generation: Generation, now_us: u64) -> bool {
        self.by_generation.contains_key(&generation) && self.is_far_behind(now_us)
    }

    /// True if the oldest waiting block has waited for [`BEHIND_US`].
    fn is_far_behind(&self, now_us: u64) -> bool {
        self.evictable_from_us().is_some_and(|from_us| from_us <= now_us)
    }

    /// Returns the time at which the oldest waiting block will have waited for [`BEHIND_US`], or `None` if no block
    /// waits. From that time on, the arena may evict blocks that are not written yet.
    pub(crate) fn evictable_from_us(&self) -> Option<u64> {
        let (_, oldest) = self.by_generation.first_key_value()?;
        Some(oldest.since_us + BEHIND_US)
    }

    /// Moves the waiting write of a block ahead of the writes for which no put waits. The caller has a put that waits
    /// until this block is durable.
    pub(crate) fn expedite(&mut self, generation: Generation) {
        let Some(write) = self.by_generation.get_mut(&generation) else { return };
        if let Some(job) = self.waiting.remove(&write.rank) {
            write.rank.is_awaited = Reverse(true);
            self.waiting.insert(write.rank, job);
        }
    }

    /// The number of jobs that have begun and not ended.
    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight
    }
}
