//! Per-request state: which parts still await a response.

use std::time::{Duration, Instant};

use hearth_proto::frame::BlockStatus;
use hearth_proto::{Incarnation, Urgency};

use super::{OutcomeSink, RATE_WINDOW_MS, RequestOutcome, remaining_ms};
use crate::buffer::BlockBuf;
use crate::transport::{GetCompletion, GetItem, PutCompletion};

/// One block of a get.
#[expect(clippy::large_enum_variant, reason = "every block begins as the large variant")]
pub(super) enum PendingBlock {
    /// No response has arrived.
    Awaiting(GetItem),
    /// The transport has its buffer and is receiving the payload.
    Receiving,
    /// The outcome was delivered.
    Done,
}

impl PendingBlock {
    /// Starts waiting for a block. A reused buffer is cleared, so that it never shows an earlier block.
    pub(super) fn awaiting(mut item: GetItem) -> Self {
        item.buffer.clear();
        Self::Awaiting(item)
    }
}

/// A get, and the conditions that its responses have to meet.
pub(super) struct PendingGet {
    pub(super) blocks: Vec<PendingBlock>,
    /// The incarnation that must respond, or zero for any.
    pub(super) expected: Incarnation,
    pub(super) criteria: AdmissionCriteria,
}

/// The properties of a get by which a peer decides whether it has time for it.
#[derive(Clone, Copy)]
pub(super) struct AdmissionCriteria {
    pub(super) requested_at: Instant,
    pub(super) deadline: Instant,
    pub(super) urgency: Urgency,
    pub(super) block_count: usize,
}

impl AdmissionCriteria {
    /// Whether a peer that has refused this get as overloaded would refuse the get `other` as well. That holds if `other`
    /// is not more urgent, not shorter, has no more time, and comes before the peer can have measured a new rate.
    ///
    /// The client does not send such gets, because under load they would take time from those that the peer accepts.
    pub(super) fn implies_refusal_of(&self, other: &Self) -> bool {
        let time_since_request = other.requested_at.saturating_duration_since(self.requested_at);
        let is_within_rate_window = time_since_request < Duration::from_millis(RATE_WINDOW_MS);
        is_within_rate_window
            && other.urgency <= self.urgency
            && other.block_count >= self.block_count
            && other.timeout_ms() <= self.timeout_ms()
    }

    /// Returns the time for the get, as its frame states it.
    fn timeout_ms(&self) -> u32 {
        remaining_ms(self.requested_at, self.deadline)
    }
}

/// The expected reply, with the parts that are still pending.
pub(super) enum ExpectedReply {
    Get(PendingGet),
    /// For each block, whether it awaits its response.
    Put(Vec<bool>),
    Contains {
        key_count: usize,
    },
    /// The reply to a `Remove`, a `Demote` or a `Retain`.
    Remove {
        key_count: usize,
    },
}

/// A request with outcomes that were not yet delivered.
pub(super) struct OpenRequest<R> {
    pub(super) reply: ExpectedReply,
    pub(super) sink: R,
    /// Number of outcomes that were not delivered.
    missing_count: usize,
}

impl<R: OutcomeSink> OpenRequest<R> {
    pub(super) fn new(reply: ExpectedReply, sink: R) -> Self {
        let missing_count = match &reply {
            ExpectedReply::Get(get) => get.blocks.len(),
            ExpectedReply::Put(awaited) => awaited.iter().filter(|awaited| **awaited).count(),
            ExpectedReply::Contains { .. } | ExpectedReply::Remove { .. } => 1,
        };
        Self { reply, sink, missing_count }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.missing_count == 0
    }

    /// Delivers the outcome of one part: a block, or the whole request if it names only keys.
    pub(super) fn complete(&mut self, outcome: RequestOutcome) {
        self.missing_count = self.missing_count.checked_sub(1).expect("each part completes once");
        self.sink.deliver(outcome);
    }

    /// Finishes the request and returns its missing outcomes, each with `status`.
    pub(super) fn into_unanswered(mut self, status: BlockStatus) -> Vec<RequestOutcome> {
        self.take_unanswered(status)
    }

    /// Returns the missing outcomes, each with `status`, without delivering them. The request is complete afterwards.
    pub(super) fn take_unanswered(&mut self, status: BlockStatus) -> Vec<RequestOutcome> {
        let outcomes: Vec<RequestOutcome> = match &mut self.reply {
            ExpectedReply::Get(get) => {
                let blocks = (0..).zip(get.blocks.drain(..));
                blocks.filter_map(|(index, pending)| unanswered_outcome(index, pending, status)).collect()
            }
            ExpectedReply::Put(awaited) => {
                let blocks = (0..).zip(awaited.drain(..));
                let unanswered = blocks.filter(|(_, is_awaited)| *is_awaited);
                unanswered.map(|(index, _)| failed_put(index, status)).collect()
            }
            ExpectedReply::Contains { .. } | ExpectedReply::Remove { .. } => {
                vec![RequestOutcome::Failed(status)]
            }
        };
        assert_eq!(
            outcomes.len(),
            self.missing_count,
            "`missing_count` is the number of undelivered outcomes"
        );
        self.missing_count = 0;
        outcomes
    }
}

/// Returns the outcome for a get block that finishes with `status`; `None` if the block has already completed.
fn unanswered_outcome(index: u32, pending: PendingBlock, status: BlockStatus) -> Option<RequestOutcome> {
    let buffer = match pending {
        PendingBlock::Awaiting(item) => item.buffer,
        // The transport still has the caller's buffer, and drops it.
        PendingBlock::Receiving => BlockBuf::default(),
        PendingBlock::Done => return None,
    };
    Some(failed_get(index, buffer, status))
}

/// Returns the outcomes for all blocks in a get that is not sent.
pub(super) fn refused_get(items: Vec<GetItem>, status: BlockStatus) -> Vec<RequestOutcome> {
    let mut outcomes = Vec::with_capacity(items.len());
    for (index, item) in (0..).zip(items) {
        let mut buffer = item.buffer;
        // The node was never asked to write to a reserved slot, so that memory is free immediately.
        *buffer.transit() = None;
        buffer.clear();
        outcomes.push(failed_get(index, buffer, status));
    }
    outcomes
}

/// Returns the outcomes for all blocks in a put that is not sent.
pub(super) fn refused_put(block_count: usize, status: BlockStatus) -> Vec<RequestOutcome> {
    (0..).take(block_count).map(|index| failed_put(index, status)).collect()
}

fn failed_get(index: u32, buffer: BlockBuf, status: BlockStatus) -> RequestOutcome {
    RequestOutcome::Get(GetCompletion { index, buffer, block_len: 0, result: Err(status) })
}

fn failed_put(index: u32, status: BlockStatus) -> RequestOutcome {
    RequestOutcome::Put(PutCompletion { index, result: Err(status) })
}
