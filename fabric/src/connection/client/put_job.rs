//! The blocks of a put that the client has yet to send.

use std::collections::VecDeque;
use std::time::Instant;

use hearth_proto::AckLevel;
use hearth_proto::frame::{PutBlock, RequestTrace};

use crate::session::remaining_ms;
use crate::transport::PutItem;

/// The unsent blocks of one put.
pub(crate) struct PutJob {
    pub(super) request_id: u64,
    /// The blocks, with their indexes in the request.
    items: VecDeque<(u32, PutItem)>,
    deadline: Instant,
    /// Sent before the first block.
    trace: Option<RequestTrace>,
}

/// Identifies one block of a put on its connection.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct PutBlockId {
    pub(super) request_id: u64,
    /// Index of the block in the request.
    pub(super) index: u32,
}

/// One block of a put.
#[derive(Clone)]
pub(super) struct OutgoingBlock {
    pub(super) request_id: u64,
    pub(super) index: u32,
    pub(super) item: PutItem,
    pub(super) deadline: Instant,
    /// The trace of the put, if this is its first block.
    pub(super) trace: Option<RequestTrace>,
}

impl OutgoingBlock {
    pub(super) fn id(&self) -> PutBlockId {
        PutBlockId { request_id: self.request_id, index: self.index }
    }

    /// Returns the fields that describe this block in every put frame kind. `crc32` is the payload checksum. The deadline is
    /// stated as the time that remains at `now`.
    pub(super) fn put_head(&self, crc32: u32, now: Instant) -> PutBlock {
        PutBlock {
            index: self.index,
            ack: self.item.ack,
            is_overflow: self.item.is_overflow,
            retention: self.item.retention,
            depth: self.item.depth,
            deadline_ms: remaining_ms(now, self.deadline),
            key: self.item.key,
            crc32,
        }
    }
}

impl PutJob {
    pub(super) fn new(
        request_id: u64,
        items: VecDeque<(u32, PutItem)>,
        deadline: Instant,
        trace: Option<RequestTrace>,
    ) -> Self {
        Self { request_id, items, deadline, trace }
    }

    /// Whether one of the blocks has to become durable.
    pub(super) fn is_durable(&self) -> bool {
        self.items.iter().any(|(_, item)| item.ack == AckLevel::Durable)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Takes the next block; `None` after the last one, and after the deadline.
    pub(super) fn next_block(&mut self, now: Instant) -> Option<OutgoingBlock> {
        if self.deadline <= now {
            return None;
        }
        let (index, item) = self.items.pop_front()?;
        let trace = self.trace.take();
        Some(OutgoingBlock { request_id: self.request_id, index, item, deadline: self.deadline, trace })
    }
}

/// Creates a job that sends one refused block again. It has no trace, because the node has received the trace already.
impl From<OutgoingBlock> for PutJob {
    fn from(block: OutgoingBlock) -> Self {
        let items = VecDeque::from([(block.index, block.item)]);
        Self::new(block.request_id, items, block.deadline, None)
    }
}
