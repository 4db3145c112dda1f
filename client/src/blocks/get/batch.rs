//! Blocks that a get has not received yet, grouped by the node to request them from.

use std::collections::BTreeMap;
use std::sync::Arc;

use hearth_fabric::{BlockBuf, Locality};
use hearth_proto::frame::BlockStatus;
use hearth_proto::limits::BLOCK_BYTES_MAX;
use hearth_proto::{Incarnation, NodeId};

use super::{GetResult, MissReason};
use crate::blocks::lookup::Replica;
use crate::nodes::{DataPeer, TransferSpec, distribute};

/// A block that a get has not received yet.
pub(super) struct PendingBlock {
    /// Position in the chain.
    pub(super) index: usize,
    /// The caller's buffer; `None` while a connection has it, and after it was lost with one.
    buffer: Option<BlockBuf>,
    /// Size of the caller's buffer. A buffer that is lost with its connection is replaced with one this large.
    capacity: usize,
    /// A second buffer for the same destination; `None` if the caller's buffer owns its memory.
    spare_buffer: Option<BlockBuf>,
    /// The nodes that were asked for the block, each with its incarnation. A node that has registered again since has a
    /// new incarnation, and may be asked again.
    pub(super) tried: Vec<(NodeId, Incarnation)>,
    /// The nodes in `tried` that may still deliver the block, because only their RDMA transfer failed or they were too
    /// slow. They are asked again once no other replica is left.
    pub(super) last_resorts: Vec<(NodeId, Incarnation)>,
    /// The result of the block if no further node delivers it.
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

    /// Adds a block to the batch. `others` are the other nodes that have the block. They become the batch's `alternatives`,
    /// for which a slow transfer may be abandoned.
    pub(super) fn push<'a>(&mut self, block: PendingBlock, others: impl Iterator<Item = &'a Arc<DataPeer>>) {
        let mut others = others.peekable();
        let is_only_replica = others.peek().is_none();
        let has_earlier_only_replica = !self.pending.is_empty() && self.alternatives.is_empty();
        // A batch is abandoned as a whole, so one block without another replica leaves it without alternatives.
        if is_only_replica || has_earlier_only_replica {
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

    /// Returns a batch for the blocks `pending`, with the node and the alternatives of this batch.
    fn with_blocks(&self, pending: Vec<PendingBlock>) -> Self {
        Self {
            peer: Arc::clone(&self.peer),
            incarnation: self.incarnation,
            pending,
            alternatives: self.alternatives.clone(),
        }
    }

    /// Returns the transfer size and the destination memory's location, which determine the connection to use.
    pub(super) fn transfer_spec(&self) -> TransferSpec {
        let bytes = self.pending.iter().map(|block| block.capacity as u64).sum();
        self.peer.transfer_spec(bytes, || match self.first_buffer() {
            Some(buffer) => Locality::of_buffer(buffer),
            None => Locality::default(),
        })
    }

    /// Returns the first block's buffer. Callers assume that all blocks in the batch go to the same kind of memory.
    fn first_buffer(&self) -> Option<&BlockBuf> {
        self.pending.first()?.any_buffer()
    }

    /// Whether no block has a replica that is left to try.
    pub(super) fn is_exhausted(&self, replicas: &BTreeMap<usize, Vec<Replica>>) -> bool {
        self.pending.iter().all(|block| block.is_exhausted(replicas))
    }

    /// Splits the batch into parts for parallel transfers over several RDMA devices, if the node has them and
    /// the batch is large enough.
    pub(super) fn stripes(mut self) -> impl Iterator<Item = Self> {
        let stripe_count = self.peer.stripes(self.transfer_spec());
        let stripes = distribute(std::mem::take(&mut self.pending), stripe_count);
        stripes.into_iter().map(move |blocks| self.with_blocks(blocks))
    }

    /// Returns the blocks of a batch that is not requested, because the round has ended or an earlier transfer has
    /// failed. They count as missed by the deadline, and a later round may still ask this node for them.
    pub(super) fn into_skipped(mut self) -> Vec<PendingBlock> {
        for block in &mut self.pending {
            block.reason = MissReason::Deadline;
            block.keep_last_resort(self.peer.node, self.incarnation);
        }
        self.pending
    }

    /// Splits the batch into portions, one per request to the node. Over RDMA, a portion's blocks must fit into the
    /// registered memory that receives them. Other transports take the whole batch as one portion.
    pub(super) fn portions(mut self) -> impl Iterator<Item = Self> {
        let receive_bytes_max = match self.first_buffer() {
            Some(buffer) if self.peer.uses_rdma() => buffer.rdma_request_bytes_max(),
            _ => usize::MAX,
        };
        let portions = portions(std::mem::take(&mut self.pending), receive_bytes_max);
        portions.into_iter().map(move |blocks| self.with_blocks(blocks))
    }
}

/// Splits blocks, in order, so that no portion needs more than `receive_bytes_max` bytes of receive memory. A single block
/// that exceeds the limit forms its own portion.
fn portions(pending: Vec<PendingBlock>, receive_bytes_max: usize) -> Vec<Vec<PendingBlock>> {
    let mut portions = Vec::new();
    let mut portion = Vec::new();
    let mut portion_bytes = 0;
    for block in pending {
        let receive_bytes = match block.any_buffer() {
            Some(buffer) => buffer.rdma_slot_bytes(),
            None => block.capacity,
        };
        if portion_bytes > 0 && portion_bytes + receive_bytes > receive_bytes_max {
            portions.push(std::mem::take(&mut portion));
            portion_bytes = 0;
        }
        portion_bytes += receive_bytes;
        portion.push(block);
    }
    portions.push(portion);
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

    /// Returns the caller's buffer, or else the spare buffer, so that the destination memory of the block can be
    /// examined.
    fn any_buffer(&self) -> Option<&BlockBuf> {
        self.buffer.as_ref().or(self.spare_buffer.as_ref())
    }

    /// Returns the block's expected length, which is its buffer's capacity. Returns zero if the buffer accepts blocks of any
    /// length, because the length is then unknown.
    pub(super) fn known_len(&self) -> usize {
        if self.capacity < BLOCK_BYTES_MAX { self.capacity } else { 0 }
    }

    /// Returns the buffer for the next request: the caller's, or a replacement if that was lost with a connection.
    pub(super) fn take_buffer(&mut self) -> BlockBuf {
        if let Some(buffer) = self.buffer.take() {
            return buffer;
        }
        if let Some(spare_buffer) = &self.spare_buffer
            && let Some(replacement) = spare_buffer.replacement()
        {
            return replacement;
        }
        BlockBuf::with_capacity(self.capacity)
    }

    /// Records why a request for the block has failed, and takes the buffer of that request back.
    pub(super) fn record_failure(&mut self, status: BlockStatus, buffer: BlockBuf) {
        self.reason = reason_of(status);
        // A buffer loses its memory if the block was being received when the deadline passed or the connection closed.
        let has_kept_memory = buffer.capacity() >= self.capacity;
        self.buffer = if has_kept_memory { Some(buffer) } else { None };
        self.is_stale = status == BlockStatus::Stale;
        self.has_left = status == BlockStatus::Miss;
    }

    /// Whether the last request for the block timed out or did not reach the node. False if the node responded, even with a
    /// miss.
    pub(super) fn is_lost(&self) -> bool {
        matches!(self.reason, MissReason::Deadline | MissReason::Unreachable)
    }

    /// Allows a node to be asked for the block again after all other replicas, if its transfer has timed out or was
    /// disconnected. Callers use this if the node itself may work, for example after an RDMA failure.
    pub(super) fn keep_last_resort(&mut self, node: NodeId, incarnation: Incarnation) {
        if self.is_lost() {
            self.last_resorts.push((node, incarnation));
        }
    }

    /// Returns the replicas from which the block may be requested next: one for each untried node, on its fastest tier.
    ///
    /// If all nodes were tried, returns the replicas on the nodes in `last_resorts` instead, and clears that list.
    pub(super) fn take_candidates(&mut self, replicas: &[Replica]) -> Vec<Replica> {
        let untried = replicas.iter().filter(|replica| !self.has_tried(replica));
        let mut candidates: Vec<Replica> = untried.copied().collect();
        if candidates.is_empty() {
            let last_resorts = std::mem::take(&mut self.last_resorts);
            for replica in replicas {
                if last_resorts.contains(&(replica.node, replica.incarnation)) {
                    candidates.push(*replica);
                }
            }
        }

        // Faster tiers sort first, and the first replica of each node remains.
        candidates.sort_by_key(|replica| (replica.node, replica.tier));
        candidates.dedup_by_key(|replica| replica.node);
        candidates
    }

    fn has_tried(&self, replica: &Replica) -> bool {
        self.tried.contains(&(replica.node, replica.incarnation))
    }

    /// Whether all the block's replicas were tried, and none may be asked again. `replicas` has each block's known replicas,
    /// by chain position.
    pub(super) fn is_exhausted(&self, replicas: &BTreeMap<usize, Vec<Replica>>) -> bool {
        self.last_resorts.is_empty() && replicas[&self.index].iter().all(|replica| self.has_tried(replica))
    }

    /// Gives up on the block: passes a miss to the caller's callback, with the reason of the last failure and the buffer.
    pub(super) fn report_miss(self, done: &mut impl FnMut(usize, GetResult)) {
        done(self.index, GetResult::Miss { reason: self.reason, buffer: self.buffer });
    }
}

/// Translates a failed request's status into the miss reason that the caller sees.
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
