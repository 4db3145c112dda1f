//! Moves the coldest blocks of this node to others while it lacks free space, one piece at a time.
//!
//! Reads have priority: the disk serves the reads of a move last, and a move pauses after each transfer during which
//! clients have read from this node over the network.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::future::join_all;
use hearth_cluster::ReplicationPolicy;
use hearth_cluster::assignment::NodeReplica;
use hearth_pool::{MoveSource, ReleaseOutcome, move_blocks};
use hearth_proto::{BlockId, NodeId, v1};
use hearth_service_common::run_blocking;
use hearth_store::{ColdBlock, EvictionReason};

use super::{CALL_TIMEOUT, Pool, block_identity};
use crate::replication::copy::send_copy;

/// Payload bytes and blocks that are in flight at a time. They occupy the arenas of both nodes.
const WINDOW_BYTES_MAX: u64 = 256 << 20;
const WINDOW_BLOCKS_MAX: usize = 64;
/// Time limit for the blocks of one window.
const WINDOW_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause for reads lasts this many times as long as the transfer before it.
const YIELD_FACTOR: u32 = 3;
/// Longest wait for the directory to list the copies, and the interval at which it is checked.
const LISTING_TIMEOUT: Duration = Duration::from_secs(3);
const LISTING_INTERVAL: Duration = Duration::from_millis(10);
/// Time for the other nodes to apply the same changes of the directory. A heartbeat of Raft brings them.
const LISTING_GRACE: Duration = Duration::from_millis(100);
/// Pause after an attempt that has freed no space, so that a full pool costs little.
const IDLE_PAUSE: Duration = Duration::from_millis(50);

/// One move, with its target.
struct OutgoingMove<'a> {
    pool: &'a Pool,
    target: v1::NodeSpace,
    /// The latest space of the target, if it has accepted blocks and answered every call.
    answer: Option<v1::NodeSpace>,
    has_failed: bool,
}

impl Pool {
    pub(super) async fn move_cold_blocks(self: &Arc<Self>) {
        loop {
            self.changed.notified().await;
            while let bytes @ 1.. = self.with_member(|member, space, now| member.bytes_to_move(space, now)) {
                let pool = Arc::clone(self);
                let Some((target, piece)) = run_blocking(move || pool.choose_piece(bytes)).await else {
                    tokio::time::sleep(IDLE_PAUSE).await;
                    break;
                };
                self.move_piece(target, piece).await;
            }
        }
    }

    /// Chooses the next blocks and their target.
    fn choose_piece(&self, bytes: u64) -> Option<(v1::NodeSpace, Vec<ColdBlock>)> {
        let lowest = self.lowest_rank()?;
        self.with_member(|member, _, _| member.target_for(&lowest, |_| true).map(drop))?;
        let (mut piece, policy) = (self.store.coldest(bytes), self.cluster.replication_policy());
        self.release_surplus(&mut piece, &policy);
        // Replicas are in different zones, and stay so if each moves within its own.
        let is_replicated = |block: &ColdBlock| policy.replicas_of(block.id.namespace) > 1;
        let (target, is_near, mut usable_bytes) = self.with_member(|member, _, _| {
            let is_near = |target: &v1::NodeSpace| target.zone == member.zone();
            piece.iter().find_map(|first| {
                let target =
                    member.target_for(&first.rank, |target| is_near(target) || !is_replicated(first))?;
                Some((target.clone(), is_near(target), member.usable_bytes(target, &first.rank)))
            })
        })?;
        piece.retain(|block| is_near || !is_replicated(block));
        let fits = |block: &&ColdBlock| {
            usable_bytes.checked_sub(block.payload_len.into()).map(|left| usable_bytes = left).is_some()
        };
        piece.truncate(piece.iter().take_while(fits).count().max(1));
        Some((target, piece))
    }

    /// Releases the blocks that enough other nodes keep, and removes them from `piece`.
    fn release_surplus(&self, piece: &mut Vec<ColdBlock>, policy: &ReplicationPolicy) {
        // Only nodes with lower ids count. Otherwise two nodes could each rely on the copy of the other.
        let own = self.cluster.node_id().0;
        let is_equivalent = |copy: &&NodeReplica| {
            copy.node.0 < own
                && (copy.nvme || !self.store.has_nvme())
                && self.cluster.node(copy.node).is_some_and(|node| node.state() == v1::NodeState::Up)
        };
        let copies = self.block_copies(&ids_of(piece));
        let mut counts = copies.iter().map(|copies| copies.iter().filter(is_equivalent).count());
        piece.retain(|block| {
            let is_surplus = counts.next() >= Some(policy.replicas_of(block.id.namespace))
                && !self.is_moving_in(&block.id);
            !(is_surplus && self.store.release_moved(block))
        });
    }

    async fn move_piece(&self, target: v1::NodeSpace, piece: Vec<ColdBlock>) {
        let mut source = OutgoingMove { pool: self, target, answer: None, has_failed: false };
        let released = move_blocks(&mut source, piece).await;
        let OutgoingMove { target: v1::NodeSpace { node_id, .. }, answer, has_failed, .. } = source;
        tracing::debug!(node = node_id, blocks = released.len(), has_failed, "moved blocks to another node");
        if has_failed {
            self.unreachable.lock().insert(node_id, Instant::now());
        }
        // A target that has taken nothing is dropped until the next report, so the loop ends.
        let answer = answer.filter(|_| !has_failed && !released.is_empty());
        self.with_member(|member, _, _| member.update_target(node_id, answer));
    }
}

impl OutgoingMove<'_> {
    async fn copy_block(
        &self,
        block: &ColdBlock,
        deadline: Instant,
    ) -> Result<Option<bool>, hearth_fabric::BlockStatus> {
        let Pool { store, cluster, peers, .. } = self.pool;
        let Ok(Some(copy)) = store.read_copy(&block.id, deadline).await else { return Ok(None) };
        let peer = peers.get(NodeId(self.target.node_id), &self.target.data_address);
        let ack = send_copy(&peer, cluster, block.id, &copy, self.target.is_durable, deadline).await?;
        self.pool.usage.moved_bytes.add(block.payload_len.into());
        Ok(Some(ack.existed))
    }
}

impl MoveSource for OutgoingMove<'_> {
    type Block = ColdBlock;

    async fn offer(&mut self, blocks: &[ColdBlock]) -> Option<Vec<bool>> {
        let offered = |block: &ColdBlock| v1::OfferedBlock {
            id: Some(block_identity(&block.id)),
            payload_len: block.payload_len,
            rank: Some(block.rank),
        };
        let (pool, address) = (self.pool, &self.target.control_address);
        let offer = v1::OfferBlocksRequest {
            cluster_id: pool.cluster_id(),
            node_id: pool.cluster.node_id().0,
            blocks: blocks.iter().map(offered).collect(),
        };
        let answer = pool
            .call(address, offer, CALL_TIMEOUT, async |mut client, offer| client.offer_blocks(offer).await)
            .await;
        // Another node may have the address by now.
        let is_target = |space: &v1::NodeSpace| space.node_id == self.target.node_id;
        let answer = answer.filter(|answer| answer.space.as_ref().is_some_and(is_target));
        self.has_failed = answer.is_none();
        let accepted = answer?.accepted;
        Some((0..).take(blocks.len()).map(|position| accepted.binary_search(&position).is_ok()).collect())
    }

    async fn copy(&mut self, mut blocks: &[ColdBlock]) -> Vec<Option<bool>> {
        let (pool, mut results) = (self.pool, Vec::new());
        let window_bytes_max = WINDOW_BYTES_MAX.min(pool.store.arena().1.len() as u64 / 16);
        while !blocks.is_empty() && !self.has_failed {
            let mut bytes = 0;
            let fits = |block: &&ColdBlock| {
                let fits = bytes < window_bytes_max;
                bytes += if fits { u64::from(block.payload_len) } else { 0 };
                fits
            };
            let (window, rest) =
                blocks.split_at(blocks.iter().take(WINDOW_BLOCKS_MAX).take_while(fits).count());
            pool.pace(bytes).await;
            pool.with_member(|member, _, _| member.record_move(bytes));
            let (started_at, reads) = (Instant::now(), pool.remote_reads.load(Ordering::Relaxed));
            let copies =
                join_all(window.iter().map(|block| self.copy_block(block, started_at + WINDOW_TIMEOUT)))
                    .await;
            self.has_failed = copies.iter().any(Result::is_err);
            results.extend(copies.into_iter().map(|copy| copy.ok().flatten()));
            if pool.remote_reads.load(Ordering::Relaxed) != reads && !self.has_failed {
                tokio::time::sleep(started_at.elapsed() * YIELD_FACTOR).await;
            }
            blocks = rest;
        }
        results.resize(results.len() + blocks.len(), None);
        results
    }

    async fn await_listing(&mut self, blocks: &[ColdBlock]) -> Vec<bool> {
        let (ids, until) = (ids_of(blocks), Instant::now() + LISTING_TIMEOUT);
        let is_on_target =
            |copy: &NodeReplica| copy.node.0 == self.target.node_id && (copy.nvme || !self.target.is_durable);
        loop {
            let copies =
                self.pool.cluster.block_copies(&ids, until.max(Instant::now() + LISTING_GRACE)).await;
            let mut is_listed: Vec<bool> =
                copies.iter().flatten().map(|copies| copies.iter().any(is_on_target)).collect();
            is_listed.resize(ids.len(), false);
            if !is_listed.contains(&false) || Instant::now() >= until {
                tokio::time::sleep(LISTING_GRACE).await;
                return is_listed;
            }
            tokio::time::sleep(LISTING_INTERVAL).await;
        }
    }

    fn release(&mut self, block: &ColdBlock) -> ReleaseOutcome {
        match self.pool.store.release_moved(block) {
            true => ReleaseOutcome::Released,
            false if self.pool.store.contains(&block.id).any() => ReleaseOutcome::Kept,
            false => ReleaseOutcome::Missing,
        }
    }

    fn is_removed(&self, block: &ColdBlock) -> bool {
        let record = self.pool.store.eviction_records(&[block.id]).pop().flatten();
        record.is_some_and(|record| record.reason == EvictionReason::Removed)
    }

    async fn finish(&mut self, withdrawn: &[ColdBlock]) {
        let (pool, address) = (self.pool, &self.target.control_address);
        let finish = v1::FinishMoveRequest {
            cluster_id: pool.cluster_id(),
            node_id: pool.cluster.node_id().0,
            withdrawn: withdrawn.iter().map(|block| block_identity(&block.id)).collect(),
        };
        let answer = pool
            .call(address, finish, CALL_TIMEOUT, async |mut client, finish| client.finish_move(finish).await)
            .await;
        self.answer = answer.and_then(|answer| answer.space);
    }
}

fn ids_of(blocks: &[ColdBlock]) -> Vec<BlockId> {
    blocks.iter().map(|block| block.id).collect()
}
