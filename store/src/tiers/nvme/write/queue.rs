//! The order in which blocks are written to NVMe.
//!
//! The devices get a limited number of bytes at a time. The other blocks wait here, and can still be evicted from the
//! arena. So a slow disk does not keep memory from new blocks.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use hearth_proto::{BlockId, Generation, Priority};

use super::WriteJob;
use crate::arena::HostBlock;
use crate::eviction::QueuePosition;

/// Bytes that are written to each slab at a time. A fast device has enough to do while the index commits, and a slow one
/// needs some seconds for them.
const IN_FLIGHT_BYTES_PER_SLAB: u64 = 64 << 20;
/// Number of writes for each slab that may together exceed these bytes. With a single large block in flight, a device
/// would be idle between two writes.
const LARGE_WRITES_PER_SLAB: usize = 2;
/// Maximum part of the arena that is being written, as a divisor.
const IN_FLIGHT_ARENA_DIVISOR: u64 = 4;
/// Time that the disk must be behind before unwritten blocks may be evicted. Until then puts wait for the disk, so a
/// burst of puts on a fast disk loses nothing. The time is shorter than the node's limit for a put that waits for
/// memory.
const BEHIND_US: u64 = 200_000;
/// Number of blocks waiting to be written that become eviction candidates in one step.
const CANDIDATES_STEP: usize = 256;

/// The blocks that wait to be written, and the number of bytes that are being written.
pub(crate) struct WriteQueue {
    waiting: BTreeMap<WriteRank, WriteJob>,
    /// The ranks of the waiting blocks, by the generations of their puts, and the times since when they wait.
    ranks: BTreeMap<Generation, (WriteRank, u64)>,
    /// Blocks of earlier puts are candidates for eviction already.
    candidates_until: Generation,
    in_flight: usize,
    in_flight_bytes: u64,
    slabs: usize,
    /// The part of the arena that may be in flight.
    in_flight_bytes_max: u64,
}

/// The block with the lowest rank is written first.
///
/// Within a priority, these are the oldest blocks. They leave memory first, so the store then holds the most blocks. Before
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
            ranks: BTreeMap::new(),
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

    /// Returns the job if it begins now. Otherwise it waits until [`Self::next`] returns it.
    pub(super) fn admit(
        &mut self,
        job: WriteJob,
        priority: Priority,
        is_awaited: bool,
        now_us: u64,
    ) -> Option<WriteJob> {
        let generation = job.block().generation();
        let (is_awaited, priority) = (Reverse(is_awaited), Reverse(priority));
        let rank = WriteRank { is_awaited, priority, queue_position: Reverse(None), generation };
        self.ranks.insert(generation, (rank, now_us));
        self.waiting.insert(rank, job);
        if self.waiting.len() == 1 { self.next() } else { None }
    }

    /// Returns the next job that begins now, if the devices have capacity for it.
    pub(super) fn next(&mut self) -> Option<WriteJob> {
        let next_bytes = self.waiting.first_key_value()?.1.record_bytes();
        let bytes = self.in_flight_bytes + next_bytes;
        let are_slabs_busy = self.in_flight >= self.slabs * LARGE_WRITES_PER_SLAB
            && bytes > self.slabs as u64 * IN_FLIGHT_BYTES_PER_SLAB;
        if self.in_flight > 0 && (are_slabs_busy || bytes > self.in_flight_bytes_max) {
            return None;
        }
        let (rank, mut job) = self.waiting.pop_first()?;
        self.ranks.remove(&rank.generation);
        self.in_flight += 1;
        self.in_flight_bytes += next_bytes;
        job.has_begun = true;
        Some(job)
    }

    /// Records the end of a job that had begun.
    pub(super) fn end(&mut self, record_bytes: u64) {
        self.in_flight -= 1;
        self.in_flight_bytes -= record_bytes;
    }

    /// Removes the job of a block that still waits.
    pub(crate) fn cancel(&mut self, put: Generation) -> Option<WriteJob> {
        self.waiting.remove(&self.ranks.remove(&put)?.0)
    }

    /// Removes all jobs that wait.
    pub(super) fn take_waiting(&mut self) -> Vec<WriteJob> {
        self.ranks.clear();
        std::mem::take(&mut self.waiting).into_values().collect()
    }

    /// Orders the waiting blocks by their value, because the store closes.
    pub(crate) fn prepare_shutdown(&mut self) {
        for (mut rank, job) in std::mem::take(&mut self.waiting) {
            rank.queue_position = Reverse(Some(job.block().queue_position()));
            self.ranks.entry(rank.generation).and_modify(|(known, _)| *known = rank);
            self.waiting.insert(rank, job);
        }
    }

    /// Waiting blocks that can be evicted from now on, because the disk is far behind. Each is returned once.
    pub(crate) fn take_candidates(&mut self, now_us: u64) -> Vec<(BlockId, Arc<HostBlock>)> {
        if self.evictable_from_us().is_none_or(|from_us| from_us > now_us) {
            return Vec::new();
        }
        let waiting = self.ranks.range(self.candidates_until..).take(CANDIDATES_STEP);
        let jobs = waiting.filter_map(|(_, (rank, _))| self.waiting.get(rank));
        let candidates: Vec<_> = jobs.map(|job| (job.version().id, Arc::clone(job.block()))).collect();
        if let Some((_, last)) = candidates.last() {
            self.candidates_until = Generation(last.generation().0 + 1);
        }
        candidates
    }

    /// Whether a block can be evicted before it is written: it waits, and the disk is far behind.
    pub(crate) fn is_evictable(&self, put: Generation, now_us: u64) -> bool {
        self.ranks.contains_key(&put) && self.evictable_from_us().is_some_and(|from_us| from_us <= now_us)
    }

    /// The time from which on waiting blocks can be evicted; `None` if none wait.
    pub(crate) fn evictable_from_us(&self) -> Option<u64> {
        self.ranks.first_key_value().map(|(_, (_, since_us))| since_us + BEHIND_US)
    }

    /// Records that a put waits until a block is durable.
    pub(crate) fn expedite(&mut self, put: Generation) {
        let Some((rank, _)) = self.ranks.get_mut(&put) else { return };
        if let Some(job) = self.waiting.remove(rank) {
            rank.is_awaited = Reverse(true);
            self.waiting.insert(*rank, job);
        }
    }

    /// The number of jobs that have begun and not ended.
    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight
    }
}
