//! Moves: a node that is low on space sends its next eviction victims to nodes that have free space or less valuable blocks.
//! A node with drives sends them only to a cold node. A node that is over its write budget sends the blocks waiting for that
//! budget to any node.
//!
//! Eviction takes a chain's tail first, and a move takes its head first. If moves fall behind, the node therefore loses chain
//! tails, and the moved blocks stay useful.
//!
//! *Invariants*: The source releases a block only after the target has acknowledged it on its last tier (INV-ACK) and the
//! directory lists it there, so every lookup finds a location. A move that fails at any step leaves the block on its source,
//! and at worst a surplus copy on the target. The source does not persist moves, so a crash needs no recovery.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use futures::{StreamExt, stream};
use hearth_cluster::assignment::NodeReplica;
use hearth_proto::{AckLevel, BlockId, CopyPurpose, NamespaceId, NodeId, planted_bug, v1};
use hearth_store::AgedBlock;
use parking_lot::Mutex;
use rustc_hash::FxHashSet;
use tokio::sync::{Notify, mpsc};

use crate::CALL_BLOCKS_MAX;
use crate::context::{ARRIVAL_LIFETIME, NodeContext, STALE_REPORT_TIME};
use crate::counters::SharedCount;
use crate::host::Host;
use crate::policy::{PoolMember, REPORT_INTERVAL, ReleaseReason, Successor, TierSpace};
use crate::transfer::{
    CopyOutcome, EndedTransfer, LISTING_GRACE, LISTING_TIMEOUT, OutgoingEvictionRank, TARGET_BLOCKS_MAX,
    Transfer, Transfers,
};

/// Number of pieces that are moved concurrently. A piece is a set of blocks that are chosen together. Some pieces are being
/// copied while others wait for the directory.
const PIECES_MAX: usize = 4;
/// Maximum piece size, as a multiple of the in-flight byte limit. One request's blocks stay together, so the last request in
/// a piece may exceed the maximum.
const PIECE_WINDOWS_MAX: u64 = 4;
/// Pause after a check that has found nothing to move, so that a stream of puts causes few checks.
const IDLE_PAUSE: Duration = Duration::from_millis(50);
/// Time for which the directory may list a moving block on both nodes. The source waits for the listing of the copy and for
/// the other nodes, and these then have to apply the release.
const DOUBLE_LISTING_TIME: Duration = LISTING_TIMEOUT.saturating_add(LISTING_GRACE.saturating_mul(2));
const _: () = assert!(
    DOUBLE_LISTING_TIME.as_millis() < ARRIVAL_LIFETIME.as_millis(),
    "the target of a move must keep its copy while the directory lists the source too"
);
const _: () = assert!(
    DOUBLE_LISTING_TIME.as_millis() + REPORT_INTERVAL.as_millis() <= STALE_REPORT_TIME.as_millis(),
    "the source of a move counts the block until its first report after the release"
);

/// The moves of a node.
pub(crate) struct Moves<H> {
    node: Arc<NodeContext<H>>,
    transfers: Arc<Transfers<H>>,
    /// Payload bytes that targets have stored.
    pub(crate) moved_bytes: SharedCount,
    chosen: Mutex<ChosenBlocks>,
    /// Held while a piece is chosen, which takes too long to hold `chosen`.
    choosing: Mutex<()>,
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

impl<H: Host> Moves<H> {
    pub(crate) fn new(node: Arc<NodeContext<H>>, transfers: Arc<Transfers<H>>) -> Self {
        Self {
            node,
            transfers,
            moved_bytes: SharedCount::default(),
            chosen: Mutex::default(),
            choosing: Mutex::default(),
            wakeup: Notify::new(),
        }
    }

    /// Wakes a task that checks whether the node is low on space, and moves blocks if so. Does not wait for that task.
    pub(crate) fn wake(&self) {
        self.wakeup.notify_one();
    }

    /// Removes a block from the chosen blocks, whether it has left this node or not, so that it can be chosen again. Must
    /// be called exactly once for each block of a piece.
    fn finish(&self, block: &AgedBlock) {
        let mut chosen = self.chosen.lock();
        let was_chosen = chosen.ids.remove(&block.id);
        assert!(was_chosen, "a block is in one piece, and finishes once");
        chosen.bytes -= u64::from(block.payload_len);
    }

    /// Runs [`PIECES_MAX`] concurrent loops that move blocks while the node is low on space. Never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        join_all((0..PIECES_MAX).map(|_| self.move_pieces())).await;
    }

    /// Waits until the node may be low on space, chooses a piece (a set of blocks that move together), and moves it. Repeats
    /// forever.
    async fn move_pieces(self: &Arc<Self>) {
        loop {
            self.wakeup.notified().await;
            let this = Arc::clone(self);
            let piece = self.node.host.run_blocking(move || this.choose_piece()).await;
            if piece.is_empty() {
                tokio::time::sleep(IDLE_PAUSE).await;
                continue;
            }

            // The node may need more space than this piece frees, so another loop is woken to choose the next piece
            // meanwhile.
            self.wake();
            let released_count = self.move_piece(piece).await;
            if released_count == 0 {
                // The same blocks would fail again until the coordinator names new targets in its response to the next
                // report.
                tokio::time::sleep(REPORT_INTERVAL).await;
            }
            self.wake();
        }
    }

    /// Chooses the next blocks to move, in the order in which they are sent, and marks them as chosen. The caller must
    /// call [`Self::finish`] for each. The result is empty if nothing needs to move or can move.
    fn choose_piece(&self) -> Vec<AgedBlock> {
        let _choosing = self.choosing.lock();
        let bytes_max = PIECE_WINDOWS_MAX * self.node.config.window_bytes;
        let piece = if self.node.store.last_tier().has_deferred_writes {
            self.choose_deferred(bytes_max)
        } else {
            self.choose_coldest(bytes_max)
        };

        let mut chosen = self.chosen.lock();
        for block in &piece {
            chosen.ids.insert(block.id);
            chosen.bytes += u64::from(block.payload_len);
        }
        piece
    }

    /// Chooses about `bytes_max` of the blocks that wait in memory because this node has used up its write budget.
    /// Chooses none if all targets are beyond their budgets too.
    fn choose_deferred(&self, bytes_max: u64) -> Vec<AgedBlock> {
        let are_all_limited = self
            .node
            .with_member(|member, _, _| member.targets().iter().all(|target| target.is_write_limited));
        if are_all_limited {
            return Vec::new();
        }
        self.node.store.deferred(bytes_max, |id| self.must_stay(id))
    }

    /// Chooses the blocks that the store would evict next, enough to cover the node's space shortfall, up to about
    /// `bytes_max`. Chooses none unless some target would accept the least valuable block.
    fn choose_coldest(&self, bytes_max: u64) -> Vec<AgedBlock> {
        // The blocks that were chosen for other moves are about to leave, so their space counts as free.
        let chosen_bytes = self.chosen.lock().bytes;
        let bytes_to_move = self.node.with_member(|member, space, now| {
            member.bytes_to_move(TierSpace { free_bytes: space.free_bytes + chosen_bytes, ..space }, now)
        });
        if bytes_to_move == 0 {
            return Vec::new();
        }
        let Some(lowest) = self.node.lowest_rank() else { return Vec::new() };
        if !self.node.has_target_for(&lowest) {
            return Vec::new();
        }

        let mut piece = self.node.store.coldest(bytes_to_move.min(bytes_max), |id| self.must_stay(id));
        // Adjacent blocks with the same last-use time count as one request's chain. Each chain moves head first, because
        // eviction takes its tail first.
        for chain in piece.chunk_by_mut(AgedBlock::is_used_with) {
            chain.sort_by_key(|block| block.depth);
        }
        piece
    }

    /// Whether a block must not be chosen for a move, because it is in another piece or has just arrived as a copy. The
    /// sender of such a copy may still withdraw it, which works only while the copy is on this node.
    fn must_stay(&self, id: &BlockId) -> bool {
        let is_chosen = self.chosen.lock().ids.contains(id);
        is_chosen || self.node.arrivals.lock().purpose_of(id).is_some()
    }

    /// Moves a piece's blocks to other nodes. A block with enough copies on other nodes is released without a transfer, and a
    /// block that no target would accept stays. Returns how many blocks have left this node.
    async fn move_piece(&self, piece: Vec<AgedBlock>) -> usize {
        let ids: Vec<BlockId> = piece.iter().map(|block| block.id).collect();
        let Some(replicas) = self.node.host.find_replicas(&ids).await else {
            for block in &piece {
                self.finish(block);
            }
            return 0;
        };

        let mut surplus = Vec::new();
        let mut transfers: Vec<Transfer> = Vec::new();
        for (block, replicas) in piece.iter().zip(&replicas) {
            if self.node.may_release(block, replicas, ReleaseReason::Surplus) {
                surplus.push(*block);
                continue;
            }
            let previous_target = transfers.last().map(|transfer| transfer.target);
            let planned = self
                .node
                .with_member(|member, _, _| self.plan_move(member, block, replicas, previous_target));
            match planned {
                Some(transfer) => transfers.push(transfer),
                None => self.finish(block),
            }
        }

        // Blocks are released while later ones are still being copied. The channel holds at most one entry for each block
        // of the piece.
        let (sender, receiver) = mpsc::unbounded_channel();
        let (surplus_count, (), moved_count) = tokio::join!(
            self.release_surplus(surplus),
            self.copy_piece(transfers, sender),
            self.release_piece(receiver)
        );
        surplus_count + moved_count
    }

    /// Releases blocks that appear to have enough copies on other nodes, if a second lookup confirms this. Finishes the moves
    /// for all `blocks`, and returns how many were released.
    async fn release_surplus(&self, blocks: Vec<AgedBlock>) -> usize {
        if blocks.is_empty() {
            return 0;
        }
        // While another node moves a replica, the directory lists it twice, so the block only seems to have a surplus copy.
        // After this wait, such a move has finished.
        if blocks.iter().any(|block| self.node.replicas_of(block.id.namespace) > 1) {
            tokio::time::sleep(DOUBLE_LISTING_TIME).await;
        }

        let ids: Vec<BlockId> = blocks.iter().map(|block| block.id).collect();
        let replicas = self.node.host.find_replicas(&ids).await.unwrap_or_default();
        // A cold node receives no use updates while the block is here (INV-RANK). Its response also confirms its copy.
        let plan = self.node.plan();
        let mut ranks = Vec::new();
        for (block, replicas) in blocks.iter().zip(&replicas) {
            for replica in replicas.iter().filter(|replica| plan.cold_nodes.contains(&replica.node)) {
                ranks.push(OutgoingEvictionRank { target: replica.node, id: block.id, rank: block.rank });
            }
        }
        let unconfirmed = self.transfers.send_ranks(v1::RankSource::Copy, ranks).await;

        let mut released_count = 0;
        for (block, replicas) in blocks.iter().zip(&replicas) {
            if unconfirmed.contains(&block.id)
                || !self.node.may_release(block, replicas, ReleaseReason::Surplus)
            {
                continue;
            }
            if self.node.store.release_moved(block) {
                released_count += 1;
            }
        }

        for block in &blocks {
            self.finish(block);
        }
        released_count
    }

    /// Chooses a block's target, records the move in `member`, and returns the transfer; `None` if no target would accept the
    /// block. `previous_target`, the preceding block's target, is preferred, so that a chain stays on one node.
    fn plan_move(
        &self,
        member: &mut PoolMember,
        block: &AgedBlock,
        replicas: &[NodeReplica],
        previous_target: Option<NodeId>,
    ) -> Option<Transfer> {
        let is_unwritten = self.node.store.is_deferred(&block.id);
        let is_allowed = |target: &v1::NodeSpace| {
            (is_unwritten || member.moves_victims_to(target)) && self.may_move_to(target, block, replicas)
        };
        let is_previous = |target: &v1::NodeSpace| previous_target == Some(NodeId(target.node_id));
        let rank = self.node.pool_rank(block.id.namespace, block.rank);
        let target = match member.target_for(&rank, |target| is_previous(target) && is_allowed(target)) {
            Some(target) => target,
            None => member.target_for(&rank, is_allowed)?,
        };

        let ack = if target.is_durable { AckLevel::Durable } else { AckLevel::Host };
        let target = NodeId(target.node_id);
        member.record_move(target.0, block.payload_len.into());
        Some(Transfer { block: *block, target, purpose: CopyPurpose::Move, ack })
    }

    /// Whether a block may move to `target`. The target must have none of the block's `replicas`, and must be in this
    /// node's zone if the policy requires several replicas and the target is not cold.
    fn may_move_to(&self, target: &v1::NodeSpace, block: &AgedBlock, replicas: &[NodeReplica]) -> bool {
        // Replicas are in different zones, and stay so if each moves within its own.
        let keeps_zones =
            target.zone == self.node.config.zone || self.node.replicas_of(block.id.namespace) == 1;
        (keeps_zones || target.is_cold) && replicas.iter().all(|replica| replica.node.0 != target.node_id)
    }

    /// Copies a piece's blocks and sends each result to `copied`, in transfer order.
    async fn copy_piece(&self, transfers: Vec<Transfer>, copied: mpsc::UnboundedSender<EndedTransfer>) {
        let closed = ClosedTargets::default();
        let copies = stream::iter(transfers).map(|transfer| self.copy_moved_block(transfer, &closed));
        let mut copies = copies.buffered(TARGET_BLOCKS_MAX);
        while let Some(copy) = copies.next().await {
            copied.send(copy).expect("the receiver runs until the sender is dropped");
        }
    }

    /// Copies one block in a piece to its target, and returns the outcome.
    ///
    /// `closed` holds the (target, namespace) pairs for which this piece sends nothing more. The block is skipped if its pair
    /// is there, and the pair is added if the target is full or fails.
    async fn copy_moved_block(&self, transfer: Transfer, closed: &ClosedTargets) -> EndedTransfer {
        let destination = (transfer.target, transfer.block.id.namespace);
        let bytes = u64::from(transfer.block.payload_len);
        let is_closed = closed.lock().contains(&destination);
        let outcome =
            if is_closed { CopyOutcome::Unneeded } else { self.transfers.copy_block(&transfer).await };

        match outcome {
            CopyOutcome::Stored => self.moved_bytes.add(bytes),
            CopyOutcome::AlreadyThere | CopyOutcome::Refused => {}
            // Nothing was sent, so other blocks may move in place of this one.
            CopyOutcome::Unneeded => self.node.with_member(|member, _, _| member.cancel_move(bytes)),
            CopyOutcome::Full => {
                closed.lock().insert(destination);
            }
            // Other pieces avoid the target too, until the coordinator names it again.
            CopyOutcome::Outranked | CopyOutcome::Unacknowledged => {
                closed.lock().insert(destination);
                self.node.with_member(|member, _, _| member.drop_target(transfer.target.0));
            }
        }
        EndedTransfer { transfer, outcome }
    }

    /// Receives a piece's finished transfers from `copied`, and releases the blocks that their targets have newly stored. All
    /// other blocks stay on this node. Returns the number of released blocks.
    async fn release_piece(&self, mut copied: mpsc::UnboundedReceiver<EndedTransfer>) -> usize {
        let mut released_count = 0;
        let mut batch = Vec::new();
        while copied.recv_many(&mut batch, CALL_BLOCKS_MAX).await > 0 {
            let mut stored = Vec::new();
            let mut removed = Vec::new();
            for EndedTransfer { transfer, outcome } in batch.drain(..) {
                // Only a new copy replaces the one on this node. A copy that the target had before may be another replica
                // that the policy requires.
                if outcome == CopyOutcome::Stored {
                    stored.push(transfer);
                    continue;
                }
                // The target may have the copy, which must not outlive a client's removal of the block.
                if outcome == CopyOutcome::Unacknowledged {
                    planted_bug!(ReleasedWithoutAck => self.node.store.release_moved(&transfer.block));
                    if self.node.was_removed(&transfer.block.id) {
                        removed.push(transfer);
                    }
                }
                self.finish(&transfer.block);
            }
            self.transfers.withdraw(&removed).await;
            released_count += self.release_stored(&stored).await;
        }
        released_count
    }

    /// Releases blocks that their targets have stored, once the directory lists the copies. Withdraws the copies of blocks
    /// that have changed meanwhile. Returns the number of released blocks.
    async fn release_stored(&self, stored: &[Transfer]) -> usize {
        if stored.is_empty() {
            return 0;
        }
        let store = &self.node.store;
        planted_bug!(ReleasedBeforeListed => for copy in stored { store.release_moved(&copy.block); });
        let first_listed = self.transfers.await_listing(stored).await;
        // Lookups on other nodes must find the new copies too before the blocks disappear here.
        tokio::time::sleep(LISTING_GRACE).await;
        // The directory is read again, because the first copies were listed long before the last ones, and may be gone
        // again.
        let ids: Vec<BlockId> = stored.iter().map(|transfer| transfer.block.id).collect();
        let listed = self.node.host.find_replicas(&ids).await.unwrap_or_else(|| vec![Vec::new(); ids.len()]);

        let mut released_count = 0;
        let mut withdrawn = Vec::new();
        for (index, transfer) in stored.iter().enumerate() {
            let block = &transfer.block;
            let successor =
                Successor { node: transfer.target, is_durable: transfer.ack == AckLevel::Durable };
            let may_release = transfer.is_listed_in(&first_listed[index])
                && self.node.may_release(block, &listed[index], ReleaseReason::Moved(successor));
            let is_released = if may_release { store.release_moved(block) } else { false };
            if is_released {
                released_count += 1;
            } else if self.has_changed(block) {
                withdrawn.push(*transfer);
            }
        }

        self.transfers.withdraw(&withdrawn).await;
        for transfer in &withdrawn {
            // A use of the block may have been sent to the withdrawn copy instead of a replica, so the eviction rank is sent
            // again.
            store.mark_rank_changed(&transfer.block.id);
        }

        // The blocks can be chosen again only now, so that the withdrawal cannot hit the copy of a later move.
        for transfer in stored {
            self.finish(&transfer.block);
        }
        released_count
    }

    /// Whether a block was used, pinned, replaced or removed since it was chosen, so that its copy must be withdrawn. An
    /// eviction does not count, because the copy on the target should then stay.
    fn has_changed(&self, block: &AgedBlock) -> bool {
        match self.node.store.ranked(&block.id) {
            Some(current) => !block.is_unchanged_in(&current),
            None => self.node.was_removed(&block.id),
        }
    }
}
