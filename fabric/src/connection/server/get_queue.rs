//! A server connection's gets: blocks awaiting a lookup, and blocks awaiting a response.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use hearth_proto::Urgency;
use hearth_proto::frame::{BlockStatus, GetEntry, RemoteMemory};
use hearth_proto::limits::CONNECTION_REQUESTS_MAX;

/// Maximum number of gets that one connection may have open at the server. It is twice the client's limit, because a new
/// request may arrive before the cancellation for the request that it replaces.
pub(super) const OPEN_GETS_MAX: usize = 2 * CONNECTION_REQUESTS_MAX;

/// One block of a get.
#[derive(Clone, Copy)]
pub(super) struct RequestedBlock {
    pub(super) request_id: u64,
    pub(super) index: u32,
    pub(super) entry: GetEntry,
    /// Where in the client's memory the RDMA device writes the block; `None` to send it.
    pub(super) place: Option<RemoteMemory>,
    pub(super) urgency: Urgency,
    pub(super) deadline: Instant,
}

/// A get's blocks that have not been looked up yet, in order.
pub(super) struct GetJob {
    request_id: u64,
    entries: Vec<GetEntry>,
    /// Where in the client's memory the RDMA device writes each block; empty to send all of them.
    places: Vec<Option<RemoteMemory>>,
    /// Index of the entry to look up next.
    next_index: usize,
    urgency: Urgency,
    deadline: Instant,
    /// The status of every block if the whole get is refused.
    refusal: Option<BlockStatus>,
}

impl GetJob {
    pub(super) fn new(
        request_id: u64,
        entries: Vec<GetEntry>,
        places: Vec<Option<RemoteMemory>>,
        urgency: Urgency,
        deadline: Instant,
        refusal: Option<BlockStatus>,
    ) -> Self {
        Self { request_id, entries, places, next_index: 0, urgency, deadline, refusal }
    }

    /// Returns the number of blocks that were not yet taken.
    pub(super) fn blocks_left(&self) -> usize {
        self.entries.len() - self.next_index
    }

    pub(super) fn time_left(&self, now: Instant) -> Duration {
        self.deadline.saturating_duration_since(now)
    }

    /// Returns the status to send for the next block without a lookup, because the whole get is refused or its deadline has
    /// passed. Returns `None` if the block is to be looked up.
    pub(super) fn refusal(&self, now: Instant) -> Option<BlockStatus> {
        if let Some(status) = self.refusal {
            return Some(status);
        }
        if self.deadline <= now {
            return Some(BlockStatus::DeadlineExceeded);
        }
        None
    }

    /// Returns the entry to look up next.
    pub(super) fn peek(&self) -> Option<&GetEntry> {
        self.entries.get(self.next_index)
    }
}

impl Iterator for GetJob {
    type Item = RequestedBlock;

    fn next(&mut self) -> Option<RequestedBlock> {
        let index = self.next_index;
        let entry = *self.entries.get(index)?;
        self.next_index += 1;
        Some(RequestedBlock {
            request_id: self.request_id,
            index: index as u32,
            entry,
            place: self.places.get(index).copied().flatten(),
            urgency: self.urgency,
            deadline: self.deadline,
        })
    }
}

/// Gets with blocks that were not yet looked up, in one queue for each of [`Urgency::ALL`].
#[derive(Default)]
pub(super) struct GetQueue {
    queues: [VecDeque<GetJob>; Urgency::ALL.len()],
    /// Total number of blocks across all gets.
    block_count: usize,
}

impl GetQueue {
    /// Removes and returns the next get to serve: the first one in the most urgent non-empty queue.
    pub(super) fn pop(&mut self) -> Option<GetJob> {
        let most_urgent = self.queues.iter_mut().find(|queue| !queue.is_empty())?;
        let job = most_urgent.pop_front()?;
        self.block_count -= job.blocks_left();
        Some(job)
    }

    /// Puts back a get that was just removed, so that it keeps its position.
    pub(super) fn push_front(&mut self, job: GetJob) {
        debug_assert!(job.blocks_left() > 0, "every queued get has a block to look up");
        self.block_count += job.blocks_left();
        self.queues[queue_index(job.urgency)].push_front(job);
    }

    /// Appends a get to its queue, unless it has no blocks left.
    pub(super) fn push_back(&mut self, job: GetJob) {
        if job.blocks_left() > 0 {
            self.block_count += job.blocks_left();
            self.queues[queue_index(job.urgency)].push_back(job);
        }
    }

    pub(super) fn remove(&mut self, request_id: u64) {
        for queue in &mut self.queues {
            queue.retain(|job| job.request_id != request_id);
        }
        self.block_count = self.queues.iter().flatten().map(GetJob::blocks_left).sum();
    }

    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }

    pub(super) fn is_empty(&self) -> bool {
        self.block_count == 0
    }

    /// Returns the number of queued blocks that would be looked up before the last block of the new get `job`. All blocks in
    /// more urgent gets count. Equally urgent gets are served round-robin, block by block, so each contributes at most as
    /// many blocks as `job` has.
    fn blocks_ahead(&self, job: &GetJob) -> usize {
        let job_queue_index = queue_index(job.urgency);

        let more_urgent_gets = self.queues[..job_queue_index].iter().flatten();
        let more_urgent_blocks: usize = more_urgent_gets.map(GetJob::blocks_left).sum();

        let equally_urgent_gets = self.queues[job_queue_index].iter();
        let equally_urgent_blocks: usize =
            equally_urgent_gets.map(|other| other.blocks_left().min(job.blocks_left())).sum();

        more_urgent_blocks + equally_urgent_blocks
    }
}

/// Returns the queue index for this urgency. The most urgent queue comes first.
fn queue_index(urgency: Urgency) -> usize {
    Urgency::ALL.iter().position(|other| *other == urgency).expect("`Urgency::ALL` has every urgency")
}

/// The number of blocks awaiting a response in each get, excluding cancelled gets.
#[derive(Default)]
pub(super) struct UnansweredGets {
    blocks_by_request: HashMap<u64, usize>,
    /// Total number of blocks across all gets.
    block_count: usize,
}

impl UnansweredGets {
    pub(super) fn request_count(&self) -> usize {
        self.blocks_by_request.len()
    }

    pub(super) fn block_count(&self) -> usize {
        self.block_count
    }

    pub(super) fn is_empty(&self) -> bool {
        self.blocks_by_request.is_empty()
    }

    /// Counts all blocks of a new get as unanswered. Returns false if another open get has its request id, which violates
    /// the protocol.
    pub(super) fn insert(&mut self, job: &GetJob) -> bool {
        self.block_count += job.blocks_left();
        let replaced = self.blocks_by_request.insert(job.request_id, job.blocks_left());
        replaced.is_none()
    }

    pub(super) fn contains(&self, request_id: u64) -> bool {
        self.blocks_by_request.contains_key(&request_id)
    }

    /// Records one block response for a get, and forgets the get after its last block. Returns false if the get is unknown or
    /// was cancelled, in which case the response must not be sent.
    pub(super) fn record_answer(&mut self, request_id: u64) -> bool {
        let Some(blocks_left) = self.blocks_by_request.get_mut(&request_id) else { return false };
        *blocks_left -= 1;
        self.block_count -= 1;
        if *blocks_left == 0 {
            self.blocks_by_request.remove(&request_id);
        }
        true
    }

    /// Forgets a cancelled get. False if the request is unknown or already complete.
    pub(super) fn remove(&mut self, request_id: u64) -> bool {
        let Some(blocks_left) = self.blocks_by_request.remove(&request_id) else { return false };
        self.block_count -= blocks_left;
        true
    }

    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Returns the number of block responses that would precede the last block of the new get `job`: the pending blocks that
    /// have already left `queue`, and those in `queue` that are served earlier.
    pub(super) fn blocks_ahead(&self, job: &GetJob, queue: &GetQueue) -> usize {
        // If a client uses a request id twice, its blocks are counted twice.
        let looked_up_blocks = self.block_count.saturating_sub(queue.block_count);
        looked_up_blocks + queue.blocks_ahead(job)
    }
}

#[cfg(test)]
mod tests {
    use hearth_proto::BlockKey;

    use super::*;

    fn job(request_id: u64, blocks: usize, urgency: Urgency) -> GetJob {
        let entry = GetEntry { key: BlockKey([1; 32]), capacity: 1 };
        GetJob::new(request_id, vec![entry; blocks], Vec::new(), urgency, Instant::now(), None)
    }

    #[test]
    fn a_get_waits_for_urgent_blocks_and_for_its_turns() {
        let (mut queue, mut unanswered) = (GetQueue::default(), UnansweredGets::default());
        for (request_id, blocks, urgency) in
            [(1, 5, Urgency::Background), (2, 30, Urgency::Normal), (3, 2, Urgency::Normal)]
        {
            let job = job(request_id, blocks, urgency);
            assert!(unanswered.insert(&job));
            queue.push_back(job);
        }
        let blocks_ahead = |blocks, urgency, unanswered: &UnansweredGets, queue: &GetQueue| {
            unanswered.blocks_ahead(&job(9, blocks, urgency), queue)
        };
        assert_eq!(blocks_ahead(3, Urgency::Background, &unanswered, &queue), 32 + 3);
        assert_eq!(blocks_ahead(3, Urgency::Normal, &unanswered, &queue), 3 + 2);
        assert_eq!(blocks_ahead(1_000, Urgency::Normal, &unanswered, &queue), 30 + 2);
        assert_eq!(blocks_ahead(3, Urgency::Urgent, &unanswered, &queue), 0);

        // A block that is being looked up comes first, whatever its urgency.
        let mut first = queue.pop().expect("a job");
        assert_eq!(first.next().map(|requested| (requested.request_id, requested.index)), Some((2, 0)));
        queue.push_back(first);
        assert_eq!(blocks_ahead(1, Urgency::Urgent, &unanswered, &queue), 1);
        assert!(unanswered.record_answer(2));
        assert_eq!(blocks_ahead(1, Urgency::Urgent, &unanswered, &queue), 0);

        assert!(unanswered.remove(3) && !unanswered.record_answer(3));
        queue.remove(3);
        assert_eq!(blocks_ahead(1_000, Urgency::Normal, &unanswered, &queue), 29);
        assert!(!unanswered.insert(&job(2, 1, Urgency::Normal)), "a request id is used once");
    }
}
