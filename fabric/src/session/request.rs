//! State of one request: which of its parts still await an answer.

use std::time::{Duration, Instant};

use hearth_proto::frame::BlockStatus;
use hearth_proto::{Incarnation, Urgency};

use super::{OutcomeSink, RATE_WINDOW_MS, RequestOutcome, remaining_ms};
use crate::buffer::BlockBuf;
use crate::transport::{GetCompletion, GetItem, PutCompletion};

/// One block of a get.
#[expect(clippy::large_enum_variant, reason = "every block begins as the large variant")]
pub(super) enum PendingBlock {
    Awaiting(GetItem),
    /// The transport has its buffer and is receiving the payload.
    Receiving,
    Done,
}

impl PendingBlock {
    pub(super) fn awaiting(mut item: GetItem) -> Self {
        item.buffer.clear();
        Self::Awaiting(item)
    }
}

/// A get, and the conditions that its answers have to meet.
pub(super) struct PendingGet {
    pub(super) blocks: Vec<PendingBlock>,
    /// The incarnation that must answer, or zero for any.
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
    /// Whether a peer that refused this get would refuse `other` as well: `other` needs no less, and comes too soon for
    /// the peer to have measured another rate. Under load most requests are refused, and sending those takes time from
    /// the others.
    pub(super) fn implies_refusal_of(&self, other: &Self) -> bool {
        other.requested_at.saturating_duration_since(self.requested_at)
            < Duration::from_millis(RATE_WINDOW_MS)
            && other.urgency <= self.urgency
            && other.block_count >= self.block_count
            && remaining_ms(other.requested_at, other.deadline)
                <= remaining_ms(self.requested_at, self.deadline)
    }
}

/// The expected reply, with the parts that were not answered yet.
pub(super) enum ExpectedReply {
    Get(PendingGet),
    /// For each block, whether it awaits its answer.
    Put(Vec<bool>),
    Contains(usize),
    Remove(usize),
}

pub(super) struct OpenRequest<R> {
    pub(super) reply: ExpectedReply,
    pub(super) sink: R,
    /// Number of parts that were not delivered.
    missing: usize,
}

impl<R: OutcomeSink> OpenRequest<R> {
    pub(super) fn new(reply: ExpectedReply, sink: R) -> Self {
        let missing = match &reply {
            ExpectedReply::Get(get) => get.blocks.len(),
            ExpectedReply::Put(awaited) => awaited.iter().filter(|awaited| **awaited).count(),
            ExpectedReply::Contains(_) | ExpectedReply::Remove(_) => 1,
        };
        Self { reply, sink, missing }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.missing == 0
    }

    pub(super) fn complete(&mut self, outcome: RequestOutcome) {
        self.missing = self.missing.checked_sub(1).expect("each part completes once");
        self.sink.deliver(outcome);
    }

    pub(super) fn unanswered(mut self, status: BlockStatus) -> Vec<RequestOutcome> {
        self.take_unanswered(status)
    }

    pub(super) fn take_unanswered(&mut self, status: BlockStatus) -> Vec<RequestOutcome> {
        let outcomes: Vec<RequestOutcome> = match &mut self.reply {
            ExpectedReply::Get(get) => (0..)
                .zip(get.blocks.drain(..))
                .filter_map(|(index, pending)| unanswered_outcome(index, pending, status))
                .collect(),
            ExpectedReply::Put(awaited) => (0..)
                .zip(awaited.drain(..))
                .filter(|(_, awaited)| *awaited)
                .map(|(index, _)| RequestOutcome::Put(PutCompletion { index, result: Err(status) }))
                .collect(),
            ExpectedReply::Contains(_) | ExpectedReply::Remove(_) => vec![RequestOutcome::Failed(status)],
        };
        assert_eq!(outcomes.len(), self.missing, "`missing` is the number of undelivered outcomes");
        self.missing = 0;
        outcomes
    }
}

fn unanswered_outcome(index: u32, pending: PendingBlock, status: BlockStatus) -> Option<RequestOutcome> {
    let buffer = match pending {
        PendingBlock::Awaiting(item) => item.buffer,
        PendingBlock::Receiving => BlockBuf::default(),
        PendingBlock::Done => return None,
    };
    Some(RequestOutcome::Get(GetCompletion { index, buffer, block_len: 0, result: Err(status) }))
}

pub(super) fn refused_get(items: Vec<GetItem>, status: BlockStatus) -> Vec<RequestOutcome> {
    let blocks = items.into_iter().map(|mut item| {
        *item.buffer.transit() = None;
        PendingBlock::awaiting(item)
    });
    (0..).zip(blocks).filter_map(|(index, pending)| unanswered_outcome(index, pending, status)).collect()
}

pub(super) fn refused_put(count: usize, status: BlockStatus) -> Vec<RequestOutcome> {
    (0..)
        .zip(0..count)
        .map(|(index, _)| RequestOutcome::Put(PutCompletion { index, result: Err(status) }))
        .collect()
}
