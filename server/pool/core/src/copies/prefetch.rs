//! Prefetch: brings blocks to memory or to another node before an engine requests them. A cold node also uses it to
//! return the blocks that are used again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::join_all;
use futures::{StreamExt, stream};
use hearth_proto::limits::LOOKUP_BLOCKS_MAX;
use hearth_proto::v1::PrefetchOutcome;
use hearth_proto::{AckLevel, BlockId, CopyPurpose, NamespaceId, NodeId, TraceId, TraceParent, v1};
use hearth_store::{GetOutcome, LocalTier};
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::time::Instant;

use crate::context::NodeContext;
use crate::host::Host;
use crate::transfer::{CopyOutcome, Transfer, Transfers};

/// The part of the node's window for transfers that stands for one prefetched block. A large host thus prefetches enough
/// blocks at a time for all its drives. Engines lose nothing by that, because drives serve prefetches last.
const WINDOW_BYTES_PER_BLOCK: u64 = 16 << 20;
/// Number of blocks that a node with a small window prefetches at a time.
const IN_FLIGHT_MIN: usize = 8;
/// One prefetch call may fill at most 1/N of a tier, where N is this value. A larger call would evict the blocks that
/// it has just loaded.
const TIER_DIVISOR: u64 = 2;
/// Timeout for one promotion round. The remaining blocks are promoted after their next use.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(60);

/// Where blocks will be needed.
#[derive(Clone, Debug)]
pub struct PrefetchTarget {
    /// This node or another one.
    pub node: v1::Node,
    /// The slowest tier that is good enough.
    pub tier: LocalTier,
}

/// Executes prefetches for one node's blocks.
pub struct Prefetcher<H> {
    node: Arc<NodeContext<H>>,
    transfers: Arc<Transfers<H>>,
    permits: PrefetchPermits,
    /// The blocks of a cold node that wait for their return, each with the node whose engine has used it.
    promotions: Mutex<BTreeMap<NamespaceId, BTreeMap<BlockId, NodeId>>>,
    has_promotions: Notify,
    /// Number of the prefetches whose callers have named no request.
    unnamed_count: AtomicU64,
}

impl<H: Host> Prefetcher<H> {
    pub(crate) fn new(node: Arc<NodeContext<H>>, transfers: Arc<Transfers<H>>) -> Self {
        let in_flight_max = IN_FLIGHT_MIN.max((node.config.window_bytes / WINDOW_BYTES_PER_BLOCK) as usize);
        Self {
            node,
            transfers,
            permits: PrefetchPermits::new(in_flight_max),
            promotions: Mutex::default(),
            has_promotions: Notify::new(),
            unnamed_count: AtomicU64::new(0),
        }
    }

    /// Queues this cold node's blocks for copying to `target`, whose engines have used them. This node keeps its own copies,
    /// so that their next eviction needs no transfer. Each namespace may queue as many blocks as the longest prompt has.
    pub fn promote(&self, target: NodeId, ids: impl Iterator<Item = BlockId>) {
        let mut promotions = self.promotions.lock();
        for id in ids {
            let of_namespace = promotions.entry(id.namespace).or_default();
            if of_namespace.len() < LOOKUP_BLOCKS_MAX && self.node.store.contains(&id).any() {
                of_namespace.insert(id, target);
            }
        }
        self.has_promotions.notify_one();
    }

    /// Executes the promotions. Never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            self.has_promotions.notified().await;
            let queued = std::mem::take(&mut *self.promotions.lock());
            let mut groups: BTreeMap<(NamespaceId, NodeId), Vec<BlockId>> = BTreeMap::new();
            for (id, target) in queued.into_values().flatten() {
                groups.entry((id.namespace, target)).or_default().push(id);
            }
            // The permits of prefetches divide the time among the namespaces (INV-TENANT).
            join_all(groups.into_iter().map(|((_, target), blocks)| self.promote_to(target, blocks))).await;
        }
    }

    /// Copies blocks to the last tier on `target`, chain heads first.
    async fn promote_to(&self, target: NodeId, mut blocks: Vec<BlockId>) {
        let Some(node) = self.node.accepting_peer(target).filter(|node| !node.is_cold) else { return };
        let tier = if node.nvme_capacity_bytes > 0 { LocalTier::Nvme } else { LocalTier::Host };
        blocks.sort_by_cached_key(|id| self.node.store.ranked(id).map(|block| block.depth));
        self.prefetch(blocks, &PrefetchTarget { node, tier }, None, Instant::now() + PROMOTION_TIMEOUT).await;
    }

    /// Brings this node's blocks to a target in chain order, and returns the result for each. Only as many blocks as fill
    /// half the target's tier are prefetched, and the others get the outcome `Full`.
    ///
    /// All blocks count as used when the `request`, or else this call, started, so that the chain's tail is still evicted
    /// first.
    ///
    /// *Cancel safety*: a dropped call stops. Blocks that have arrived stay where they are.
    pub async fn prefetch(
        &self,
        blocks: Vec<BlockId>,
        target: &PrefetchTarget,
        request: Option<TraceParent>,
        deadline: Instant,
    ) -> Vec<PrefetchOutcome> {
        let request = request.unwrap_or_else(|| self.new_request());
        let capacity_bytes = match target.tier {
            LocalTier::Host => target.node.host_capacity_bytes,
            LocalTier::Nvme => target.node.nvme_capacity_bytes,
        };
        // A block is useless without those before it, so the start of the chain is taken.
        let fitting_count = self.node.count_fitting(&blocks, capacity_bytes / TIER_DIVISOR);
        let fitting = blocks[..fitting_count].to_vec();

        let prefetches = stream::iter(fitting).map(|id| async move {
            // The wait for a permit counts too.
            let prefetch = self.prefetch_block(id, target, request, deadline);
            tokio::time::timeout_at(deadline, prefetch).await.unwrap_or(PrefetchOutcome::Failed)
        });
        let mut outcomes: Vec<PrefetchOutcome> =
            prefetches.buffered(self.permits.per_namespace).collect().await;
        outcomes.resize(blocks.len(), PrefetchOutcome::Full);
        outcomes
    }

    /// Returns a trace that names one prefetch in the store of this node.
    fn new_request(&self) -> TraceParent {
        let number = self.unnamed_count.fetch_add(1, Ordering::Relaxed);
        let trace_id = TraceId((u128::from(number) + 1).to_be_bytes());
        TraceParent { trace_id, span_id: TraceParent::NO_SPAN, is_sampled: false }
    }

    /// Waits until the limits on concurrent prefetches allow one more, and brings a block to the target, which may be
    /// this node.
    async fn prefetch_block(
        &self,
        id: BlockId,
        target: &PrefetchTarget,
        request: TraceParent,
        deadline: Instant,
    ) -> PrefetchOutcome {
        let _permits = self.permits.acquire(id.namespace).await;
        // An engine is about to need the block, so the prefetch counts as a use. The call returns false if the block is
        // not stored.
        if !self.node.store.mark_used(&id, Some(request)) {
            return PrefetchOutcome::NotStored;
        }

        if NodeId(target.node.node_id) != self.node.host.node_id() {
            return self.prefetch_elsewhere(id, target).await;
        }
        if target.tier == LocalTier::Nvme {
            // The block is on the disk, or in memory, which is faster than requested.
            return PrefetchOutcome::Ready;
        }
        match self.node.store.prefetch(&id, Some(request), deadline.into_std()).await {
            Ok(GetOutcome::Hit(_)) => PrefetchOutcome::Ready,
            Ok(GetOutcome::Miss(_)) => PrefetchOutcome::NotStored,
            Err(_) => PrefetchOutcome::Failed,
        }
    }

    /// Copies a block to a target that is another node.
    async fn prefetch_elsewhere(&self, id: BlockId, target: &PrefetchTarget) -> PrefetchOutcome {
        let Some(block) = self.node.store.ranked(&id) else { return PrefetchOutcome::NotStored };
        let ack = if target.tier == LocalTier::Nvme { AckLevel::Durable } else { AckLevel::Host };
        let transfer =
            Transfer { block, target: NodeId(target.node.node_id), purpose: CopyPurpose::Prefetch, ack };
        let outcome = self.transfers.copy_block(&transfer).await;
        // A client may have removed or used the block during the transfer, which must reach the copy too.
        self.transfers.correct_copies(&[transfer]).await;
        match outcome {
            CopyOutcome::Stored | CopyOutcome::AlreadyThere => PrefetchOutcome::Ready,
            CopyOutcome::Unneeded => PrefetchOutcome::NotStored,
            CopyOutcome::Full | CopyOutcome::Outranked => PrefetchOutcome::Full,
            CopyOutcome::Refused | CopyOutcome::Unacknowledged => PrefetchOutcome::Failed,
        }
    }
}

/// Limits the blocks in flight. A block first waits in its namespace's queue, so only a few blocks from each namespace are
/// ahead of it in the node's queue.
struct PrefetchPermits {
    node: Semaphore,
    /// Half the node's permits, so that one namespace's slow or numerous calls do not delay other namespaces (INV-TENANT).
    per_namespace: usize,
    /// Only operators create namespaces, so entries are not removed.
    namespaces: Mutex<BTreeMap<NamespaceId, Arc<Semaphore>>>,
}

impl PrefetchPermits {
    fn new(in_flight_max: usize) -> Self {
        Self {
            node: Semaphore::new(in_flight_max),
            per_namespace: in_flight_max / 2,
            namespaces: Mutex::default(),
        }
    }

    /// Waits for a namespace permit, and then for a node permit. The semaphores are never closed, so the result is never
    /// `None`.
    async fn acquire(&self, namespace: NamespaceId) -> Option<(OwnedSemaphorePermit, SemaphorePermit<'_>)> {
        let namespace_permit = self.semaphore_of(namespace).acquire_owned().await.ok()?;
        let node_permit = self.node.acquire().await.ok()?;
        Some((namespace_permit, node_permit))
    }

    /// Returns the semaphore that limits the prefetches of a namespace, and creates it on first use.
    fn semaphore_of(&self, namespace: NamespaceId) -> Arc<Semaphore> {
        let mut namespaces = self.namespaces.lock();
        let semaphore =
            namespaces.entry(namespace).or_insert_with(|| Arc::new(Semaphore::new(self.per_namespace)));
        Arc::clone(semaphore)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_namespace_cannot_take_all_permits() {
        let permits = PrefetchPermits::new(8);
        let take_all = |namespace| -> Vec<_> {
            std::iter::from_fn(|| permits.acquire(NamespaceId(namespace)).now_or_never().flatten()).collect()
        };
        let greedy = take_all(1);
        let mut waiting = Box::pin(permits.acquire(NamespaceId(1)));
        assert!(waiting.as_mut().now_or_never().is_none());
        let other = take_all(2);
        assert_eq!([greedy.len(), other.len(), take_all(3).len()], [4, 4, 0]);
        drop(greedy);
        assert!(waiting.now_or_never().is_some());
    }
}
