//! Blocks that a get has not received yet, grouped by the node to request them from.

use std::collections::BTreeMap;
use std::sync::Arc;

use hearth_fabric::{BlockBuf, Locality};
use hearth_proto::frame::BlockStatus;
use hearth_proto::{Incarnation, NodeId};

use super::{GetResult, MissReason};
use crate::blocks::lookup::Replica;
use crate::nodes::{DataPeer, TransferSpec, distribute};

/// A block that a get has not received yet.
pub(super) struct PendingBlock {
    pub(super) index: usize,
    buffer: Option<BlockBuf>,
    /// Size of the caller's buffer. A buffer that is lost with its connection is replaced by one of this
    /// size.
    pub(super) capacity: usize,
    /// A second buffer for the same destination; `None` if the caller's buffer owns its memory.
    spare_buffer: Option<BlockBuf>,
    /// Node registrations that were asked for the block. A node that has registered again may be asked again.
    pub(super) tried: Vec<(NodeId, Incarnation)>,
    /// Registrations whose RDMA transfer failed or that were too slow. They are asked again once no other replica is left.
    pub(super) last_resorts: Vec<(NodeId, Incarnation)>,
    pub(super) reason: MissReason,
    /// The node has registered again since the lookup, so its location is outdated.
    pub(super) is_stale: bool,
    /// The node no longer has the block, and may have moved it.
    pub(super) has_left: bool,
}

/// The blocks that one round requests from one node.
pub(super) struct Batch {
    pub(super) peer: Arc<DataPeer>,
    pub(super) incarnation: Incarnation,
    pub(super) pending: Vec<PendingBlock>,
    /// The other nodes that have the blocks; empty unless each block is on one of them.
    pub(super) alternatives: Vec<Arc<DataPeer>>,
}

impl Batch {
    pub(super) fn new(peer: Arc<DataPeer>, incarnation: Incarnation) -> Self {
        Self { peer, incarnation, pending: Vec::new(), alternatives: Vec::new() }
    }

    /// Adds a block, which the nodes `others` have too.
    pub(super) fn push<'a>(&mut self, block: PendingBlock, others: impl Iterator<Item = &'a Arc<DataPeer>>) {
        let mut others = others.peekable();
        if others.peek().is_none() || self.alternatives.is_empty() && !self.pending.is_empty() {
            self.alternatives.clear();
        } else {
            for other in others {
                if !self.alternatives.iter().any(|known| known.node == other.node) {
                    self.alternatives.push(Arc::clone(other));
                }
            }
        }
        self.pending.push(block);
    }

    /// A batch of the same node with other blocks.
    fn with_blocks(&self, pending: Vec<PendingBlock>) -> Self {
        Self {
            peer: Arc::clone(&self.peer),
            incarnation: self.incarnation,
            pending,
            alternatives: self.alternatives.clone(),
        }
    }

    pub(super) fn transfer_spec(&self) -> TransferSpec {
        let bytes = self.pending.iter().map(|block| block.capacity as u64).sum();
        let first = || self.pending.first().and_then(PendingBlock::any_buffer);
        self.peer.transfer_spec(bytes, || first().map_or_else(Locality::default, Locality::of_buffer))
    }

    /// Splits the batch into parts for parallel transfers over several RDMA devices, if the node has them and
    /// the batch is large enough.
    pub(super) fn stripes(mut self) -> impl Iterator<Item = Self> {
        let stripes = self.peer.stripes(self.transfer_spec());
        distribute(std::mem::take(&mut self.pending), stripes)
            .into_iter()
            .map(move |part| self.with_blocks(part))
    }

    /// Marks blocks as missed that were not requested, because the deadline passed or a transfer failed.
    pub(super) fn into_skipped(mut self) -> Vec<PendingBlock> {
        for block in &mut self.pending {
            block.reason = MissReason::Deadline;
            block.keep_last_resort(self.peer.node, self.incarnation);
        }
        self.pending
    }

    /// Splits the batch into portions that are requested a few at a time. Over RDMA, a portion is limited by
    /// the registered memory that its blocks pass through.
    pub(super) fn portions(mut self) -> impl Iterator<Item = Self> {
        let first = self.pending.first().and_then(PendingBlock::any_buffer).filter(|_| self.peer.uses_rdma());
        let receive_bytes_max = first.map_or(usize::MAX, BlockBuf::rdma_request_bytes_max);
        portions(std::mem::take(&mut self.pending), receive_bytes_max)
            .into_iter()
            .map(move |part| self.with_blocks(part))
    }
}

/// Splits blocks, in order, so that no portion needs more than `receive_bytes_max` bytes of receive memory.
fn portions(pending: Vec<PendingBlock>, receive_bytes_max: usize) -> Vec<Vec<PendingBlock>> {
    let mut portions = vec![Vec::new()];
    let mut bytes = 0;
    for block in pending {
        let receive_bytes = block.any_buffer().map_or(block.capacity, BlockBuf::rdma_slot_bytes);
        if bytes > 0 && bytes + receive_bytes > receive_bytes_max {
            portions.push(Vec::new());
            bytes = 0;
        }
        bytes += receive_bytes;
        portions.last_mut().expect("the list starts with one portion").push(block);
    }
    portions
}

impl PendingBlock {
    pub(super) fn new(index: usize, buffer: BlockBuf) -> Self {
        Self {
            index,
            capacity: buffer.capacity(),
            spare_buffer: buffer.replacement(),
            buffer: Some(buffer),
            tried: Vec::new(),
            last_resorts: Vec::new(),
            reason: MissReason::NotStored,
            is_stale: false,
            has_left: false,
        }
    }

    /// Returns a buffer with the block's destination.
    fn any_buffer(&self) -> Option<&BlockBuf> {
        self.buffer.as_ref().or(self.spare_buffer.as_ref())
    }

    pub(super) fn take_buffer(&mut self) -> BlockBuf {
        let spare_buffer = || self.spare_buffer.as_ref().and_then(BlockBuf::replacement);
        self.buffer.take().or_else(spare_buffer).unwrap_or_else(|| BlockBuf::with_capacity(self.capacity))
    }

    pub(super) fn record_failure(&mut self, status: BlockStatus, buffer: BlockBuf) {
        self.reason = reason_of(status);
        self.buffer = Some(buffer).filter(|buffer| buffer.capacity() >= self.capacity);
        self.is_stale = status == BlockStatus::Stale;
        self.has_left = status == BlockStatus::Miss;
    }

    /// Whether the transfer failed, as opposed to the node reporting a miss.
    pub(super) fn is_lost(&self) -> bool {
        matches!(self.reason, MissReason::Deadline | MissReason::Unreachable)
    }

    /// Remembers a registration whose transfer was lost over RDMA or abandoned, so that it can be asked again.
    pub(super) fn keep_last_resort(&mut self, node: NodeId, incarnation: Incarnation) {
        if self.is_lost() {
            self.last_resorts.push((node, incarnation));
        }
    }

    /// Returns the replicas that may be asked next, each node with its fastest tier.
    pub(super) fn take_candidates(&mut self, replicas: &[Replica]) -> Vec<Replica> {
        let mut candidates: Vec<Replica> = replicas.iter().filter(|r| !self.has_tried(r)).copied().collect();
        if candidates.is_empty() {
            let last_resorts = std::mem::take(&mut self.last_resorts);
            candidates.extend(replicas.iter().filter(|r| last_resorts.contains(&(r.node, r.incarnation))));
        }
        candidates.sort_by_key(|replica| (replica.node, replica.tier));
        candidates.dedup_by_key(|replica| replica.node);
        candidates
    }

    fn has_tried(&self, replica: &Replica) -> bool {
        self.tried.contains(&(replica.node, replica.incarnation))
    }

    /// Whether no replica is left to try.
    pub(super) fn is_exhausted(&self, replicas: &BTreeMap<usize, Vec<Replica>>) -> bool {
        self.last_resorts.is_empty() && replicas[&self.index].iter().all(|r| self.has_tried(r))
    }

    pub(super) fn report_miss(self, done: &mut impl FnMut(usize, GetResult)) {
        done(self.index, GetResult::Miss { reason: self.reason, buffer: self.buffer });
    }
}

fn reason_of(status: BlockStatus) -> MissReason {
    match status {
        BlockStatus::Miss | BlockStatus::Stale => MissReason::NotStored,
        BlockStatus::DeadlineExceeded => MissReason::Deadline,
        BlockStatus::Corrupt => MissReason::Corrupt,
        BlockStatus::Overloaded | BlockStatus::Full => MissReason::Overloaded,
        BlockStatus::BufferTooSmall => MissReason::BufferTooSmall,
        BlockStatus::Disconnected | BlockStatus::ShuttingDown => MissReason::Unreachable,
        _ => MissReason::Failed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_of_known_length_are_fetched_in_portions() {
        let sizes = |buffer: fn() -> BlockBuf| {
            let pending = (0..7).map(|index| PendingBlock::new(index, buffer())).collect();
            portions(pending, 250).iter().map(Vec::len).collect::<Vec<_>>()
        };
        assert_eq!(sizes(|| BlockBuf::in_place().with_len_max(100)), [2, 2, 2, 1]);
        assert_eq!(sizes(|| BlockBuf::in_place().with_len_max(300)), [1; 7]);
        assert_eq!(sizes(|| BlockBuf::with_capacity(100)), [2, 2, 2, 1]);
        assert_eq!(sizes(BlockBuf::in_place), [7], "the block length is unknown");
    }
}
