//! Moves: a node that lacks space gives the blocks that it would evict next to nodes with space or less valuable blocks.
//! A node beyond its write budget does the same with the blocks that wait for it.
//!
//! Eviction takes a chain from its end, and a move from its start. If moves fall behind, the node therefore loses the
//! ends of chains, and the moved blocks stay useful.
//!
//! *Invariants*: The source releases a block only after the target has acknowledged it on its last tier (INV-ACK) and the
//! directory lists it there, so every lookup finds a location. A move that fails at any step leaves the block on its
//! source, and at worst a surplus copy on the target. The source keeps no record of a move, so a crash needs no recovery.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use futures::{StreamExt, stream};
use hearth_cluster::assignment::NodeReplica;
use hearth_pool::{PoolMember, REPORT_INTERVAL, Successor, TierSpace};
use hearth_proto::{AckLevel, BlockId, CopyPurpose, NamespaceId, NodeId, v1};
use hearth_store::RankedBlock;
use parking_lot::Mutex;
use rustc_hash::FxHashSet;
use tokio::sync::{Notify, mpsc};

use crate::CALL_BLOCKS_MAX;
use crate::counters::SharedCount;
use crate::host::Host;
use crate::node::PoolNode;
use crate::planted_bugs::PlantedBug;
use crate::transfer::{CopyOutcome, TARGET_BLOCKS_MAX, Transfer};

/// Number of pieces that are moved at a time. Some are being copied while others wait for the directory.
const PIECES_MAX: usize = 4;
/// A piece ends with the request that exceeds this many windows of transfers.
const PIECE_WINDOWS_MAX: u64 = 4;
/// Time for the other nodes to apply the changes of the directory that this node has seen. A heartbeat of Raft brings them.
const LISTING_GRACE: Duration = Duration::from_millis(100);
/// Pause of a mover that has found nothing to do, so that a stream of puts causes few checks.
const IDLE_PAUSE: Duration = Duration::from_millis(50);

/// The moves of a node.
#[derive(Default)]
pub(crate) struct Moves {
    /// Payload bytes that targets have stored.
    pub(crate) moved_bytes: SharedCount,
    chosen: Mutex<ChosenBlocks>,
    wakeup: Notify,
}

/// The blocks of the pieces in progress. Their space counts as free.
#[derive(Default)]
struct ChosenBlocks {
    ids: FxHashSet<BlockId>,
    bytes: u64,
}

/// The targets that take no further blocks of a namespace in one piece.
type ClosedTargets = Mutex<BTreeSet<(NodeId, NamespaceId)>>;

impl Moves {
    /// Makes a mover check whether the node lacks space.
    pub(crate) fn wake(&self) {
        self.wakeup.notify_one();
    }

    fn finish(&self, block: &RankedBlock) {
        let mut chosen = self.chosen.lock();
        assert!(chosen.ids.remove(&block.id), "a block is in one piece, and finishes once");
        chosen.bytes -= u64::from(block.payload_len);
    }
}

impl<H: Host> PoolNode<H> {
    pub(crate) async fn run_moves(self: Arc<Self>) {
        join_all((0..PIECES_MAX).map(|_| self.run_mover())).await;
    }

    async fn run_mover(self: &Arc<Self>) {
        loop {
            self.moves.wakeup.notified().await;
            let node = Arc::clone(self);
            let piece = self.host.run_blocking(move || node.choose_piece()).await;
            if piece.is_empty() {
                tokio::time::sleep(IDLE_PAUSE).await;
                continue;
            }
            // The node may need more than this piece.
            self.moves.wake();
            if self.move_piece(piece).await == 0 {
                // The same blocks would fail again before the next report.
                tokio::time::sleep(REPORT_INTERVAL).await;
            }
            self.moves.wake();
        }
    }

    /// Chooses the next blocks, in the order in which they are sent. Empty if nothing needs to move or can move.
    fn choose_piece(&self) -> Vec<RankedBlock> {
        let mut chosen = self.moves.chosen.lock();
        let bytes_max = PIECE_WINDOWS_MAX * self.config.window_bytes;
        let piece = if self.store.last_tier().has_deferred_writes {
            self.choose_deferred(&chosen, bytes_max)
        } else {
            self.choose_coldest(&chosen, bytes_max)
        };
        for block in &piece {
            chosen.ids.insert(block.id);
            chosen.bytes += u64::from(block.payload_len);
        }
        piece
    }

    fn choose_deferred(&self, chosen: &ChosenBlocks, bytes_max: u64) -> Vec<RankedBlock> {
        if self.with_member(|member, _, _| member.targets().iter().all(|target| target.is_over_budget)) {
            return Vec::new();
        }
        self.store.deferred(bytes_max, |id| chosen.ids.contains(id))
    }

    fn choose_coldest(&self, chosen: &ChosenBlocks, bytes_max: u64) -> Vec<RankedBlock> {
        let bytes = self.with_member(|member, space, now| {
            member.bytes_to_move(TierSpace { free_bytes: space.free_bytes + chosen.bytes, ..space }, now)
        });
        if bytes == 0 {
            return Vec::new();
        }
        let Some(lowest) = self.lowest_rank() else { return Vec::new() };
        if self.with_member(|member, _, _| member.target_for(&lowest, |_| true).is_none()) {
            return Vec::new();
        }
        let mut piece = self.store.coldest(bytes.min(bytes_max), |id| chosen.ids.contains(id));
        for request in piece.chunk_by_mut(RankedBlock::is_used_with) {
            request.sort_by_key(|block| block.depth);
        }
        piece
    }

    /// Moves blocks, or releases them if enough other nodes have them. Returns how many have left this node.
    async fn move_piece(&self, piece: Vec<RankedBlock>) -> usize {
        let ids: Vec<BlockId> = piece.iter().map(|block| block.id).collect();
        let Some(replicas) = self.host.find_replicas(&ids).await else {
            for block in &piece {
                self.moves.finish(block);
            }
            return 0;
        };
        let mut surplus_count = 0;
        let mut transfers: Vec<Transfer> = Vec::new();
        for (block, replicas) in piece.iter().zip(&replicas) {
            if self.may_release(block, replicas, None) {
                surplus_count += usize::from(self.store.release_moved(block));
                self.moves.finish(block);
                continue;
            }
            let previous = transfers.last().map(|transfer| transfer.target);
            match self.with_member(|member, _, _| self.plan_move(member, block, replicas, previous)) {
                Some(transfer) => transfers.push(transfer),
                None => self.moves.finish(block),
            }
        }
        // Blocks are released while later ones are still being copied. The piece bounds the channel.
        let (sender, receiver) = mpsc::unbounded_channel();
        let ((), moved_count) =
            tokio::join!(self.copy_piece(transfers, sender), self.release_piece(receiver));
        surplus_count + moved_count
    }

    /// Chooses the target of a block: that of the previous block if possible, so that a chain stays on one node.
    fn plan_move(
        &self,
        member: &mut PoolMember,
        block: &RankedBlock,
        replicas: &[NodeReplica],
        previous: Option<NodeId>,
    ) -> Option<Transfer> {
        let same = member.target_for(&block.rank, |target| {
            previous == Some(NodeId(target.node_id)) && self.may_move_to(target, block, replicas)
        });
        let target = same
            .or_else(|| member.target_for(&block.rank, |target| self.may_move_to(target, block, replicas)))?;
        let ack = if target.is_durable { AckLevel::Durable } else { AckLevel::Host };
        let target = NodeId(target.node_id);
        member.record_move(target.0, block.payload_len.into());
        Some(Transfer { block: *block, target, purpose: CopyPurpose::Move, ack })
    }

    fn may_move_to(&self, target: &v1::NodeSpace, block: &RankedBlock, replicas: &[NodeReplica]) -> bool {
        // Replicas are in different zones, and stay so if each moves within its own.
        let keeps_zones =
            target.zone == self.config.zone || self.repairs.replicas_of(block.id.namespace) == 1;
        keeps_zones && replicas.iter().all(|replica| replica.node.0 != target.node_id)
    }

    async fn copy_piece(
        &self,
        transfers: Vec<Transfer>,
        copied: mpsc::UnboundedSender<(Transfer, CopyOutcome)>,
    ) {
        let closed = ClosedTargets::default();
        let copies = stream::iter(transfers).map(|transfer| self.copy_moved_block(transfer, &closed));
        let mut copies = copies.buffered(TARGET_BLOCKS_MAX);
        while let Some(copy) = copies.next().await {
            copied.send(copy).expect("the receiver runs until the sender is dropped");
        }
    }

    async fn copy_moved_block(&self, transfer: Transfer, closed: &ClosedTargets) -> (Transfer, CopyOutcome) {
        let destination = (transfer.target, transfer.block.id.namespace);
        let bytes = u64::from(transfer.block.payload_len);
        let is_closed = closed.lock().contains(&destination);
        let outcome = if is_closed { CopyOutcome::Unneeded } else { self.copy_block(&transfer).await };
        match outcome {
            CopyOutcome::Stored => self.moves.moved_bytes.add(bytes),
            CopyOutcome::AlreadyThere | CopyOutcome::Refused => {}
            CopyOutcome::Unneeded => self.with_member(|member, _, _| member.cancel_move(bytes)),
            CopyOutcome::Full => {
                closed.lock().insert(destination);
            }
            CopyOutcome::Outranked | CopyOutcome::Unacknowledged => {
                closed.lock().insert(destination);
                self.with_member(|member, _, _| member.drop_target(transfer.target.0));
            }
        }
        (transfer, outcome)
    }

    /// Releases the blocks whose copies have arrived, and returns their number.
    async fn release_piece(&self, mut copied: mpsc::UnboundedReceiver<(Transfer, CopyOutcome)>) -> usize {
        let mut released_count = 0;
        let mut batch = Vec::new();
        while copied.recv_many(&mut batch, CALL_BLOCKS_MAX).await > 0 {
            let mut stored = Vec::new();
            let mut removed = Vec::new();
            for (transfer, outcome) in batch.drain(..) {
                // A copy that the target had before may be a replica that the policy requires, so it replaces nothing.
                if outcome == CopyOutcome::Stored {
                    stored.push(transfer);
                    continue;
                }
                if outcome == CopyOutcome::Unacknowledged && PlantedBug::ReleasedWithoutAck.is_on() {
                    self.store.release_moved(&transfer.block);
                }
                if outcome == CopyOutcome::Unacknowledged && self.was_removed(&transfer.block.id) {
                    removed.push(transfer);
                }
                self.moves.finish(&transfer.block);
            }
            self.withdraw(&removed).await;
            released_count += self.release_stored(&stored).await;
        }
        released_count
    }

    async fn release_stored(&self, stored: &[Transfer]) -> usize {
        if stored.is_empty() {
            return 0;
        }
        if PlantedBug::ReleasedBeforeListed.is_on() {
            for transfer in stored {
                self.store.release_moved(&transfer.block);
            }
        }
        let replicas = self.await_listing(stored).await;
        tokio::time::sleep(LISTING_GRACE).await;
        let mut released_count = 0;
        let mut withdrawn = Vec::new();
        for (transfer, replicas) in stored.iter().zip(&replicas) {
            let block = &transfer.block;
            let successor =
                Successor { node: transfer.target, is_durable: transfer.ack == AckLevel::Durable };
            if self.may_release(block, replicas, Some(successor)) && self.store.release_moved(block) {
                released_count += 1;
            } else if self.has_changed(block) {
                withdrawn.push(*transfer);
            }
        }
        self.withdraw(&withdrawn).await;
        // Only now, so that the withdrawal cannot hit the copy of a later move.
        for transfer in stored {
            self.moves.finish(&transfer.block);
        }
        released_count
    }

    /// Whether a block was used, pinned, replaced or removed since it was chosen. The copy of an evicted block stays.
    fn has_changed(&self, block: &RankedBlock) -> bool {
        match self.store.ranked(&block.id) {
            Some(now) => !block.is_unchanged_in(&now),
            None => self.was_removed(&block.id),
        }
    }
}
