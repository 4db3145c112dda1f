//! Prefetch: brings blocks to memory or to another node before an engine requests them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use futures::{StreamExt, stream};
use hearth_cluster::Cluster;
use hearth_fabric::BlockStatus;
use hearth_proto::v1::PrefetchOutcome;
use hearth_proto::{BlockId, NamespaceId, NodeId, Tier, v1};
use hearth_store::{GetOutcome, LocalTier, Store};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

use super::copy::send_copy;
use crate::peers::{BlockPeers, OwnRails};

/// Maximum number of blocks that this node prefetches at a time for all callers. The limit leaves most of the disk and
/// network bandwidth to engines.
const IN_FLIGHT_MAX: usize = 8;
/// Blocks that this node prefetches at a time for one namespace, so that its slow or numerous calls do not delay those
/// of other namespaces (INV-TENANT).
const NAMESPACE_IN_FLIGHT_MAX: usize = IN_FLIGHT_MAX / 2;
/// One prefetch call may fill at most 1/N of a tier, where N is this value. A larger call would evict the blocks that
/// it has just loaded.
const TIER_DIVISOR: u64 = 2;

/// Moves blocks of this node on request.
#[derive(Clone)]
pub(crate) struct Prefetcher {
    cluster: Cluster,
    store: Store,
    peers: Arc<BlockPeers>,
    permits: Arc<PrefetchPermits>,
}

/// Where blocks will be needed.
pub(crate) struct PrefetchTarget {
    pub(crate) node: v1::Node,
    pub(crate) tier: LocalTier,
}

impl Prefetcher {
    pub(crate) fn new(cluster: Cluster, store: Store, own_rails: Option<OwnRails>) -> Self {
        Self {
            cluster,
            store,
            peers: Arc::new(BlockPeers::new(own_rails)),
            permits: Arc::new(PrefetchPermits::new()),
        }
    }

    /// Moves blocks in the order of their chain, and returns the result for each.
    ///
    /// *Cancel safety*: a dropped call stops. Blocks that were moved stay where they are.
    pub(crate) async fn prefetch(
        &self,
        blocks: Vec<BlockId>,
        target: &PrefetchTarget,
        deadline: Instant,
    ) -> Vec<PrefetchOutcome> {
        let capacity_bytes = match target.tier {
            LocalTier::Host => target.node.host_capacity_bytes,
            LocalTier::Nvme => target.node.nvme_capacity_bytes,
        };
        let mut budget_bytes = capacity_bytes / TIER_DIVISOR;
        let check = |id| {
            let payload_len = u64::from(self.store.payload_len(&id).unwrap_or(0));
            let fits = payload_len <= budget_bytes;
            // A block is useless without those before it.
            budget_bytes = if fits { budget_bytes - payload_len } else { 0 };
            (id, fits)
        };
        // All blocks are checked before the first one is moved.
        let checked: Vec<(BlockId, bool)> = blocks.into_iter().map(check).collect();
        let moves = stream::iter(checked).map(|(id, fits)| async move {
            if fits { self.move_block(&id, target, deadline).await } else { PrefetchOutcome::Full }
        });
        moves.buffered(NAMESPACE_IN_FLIGHT_MAX).collect().await
    }

    async fn move_block(&self, id: &BlockId, target: &PrefetchTarget, deadline: Instant) -> PrefetchOutcome {
        let Ok(Some(_permits)) =
            tokio::time::timeout_at(deadline.into(), self.permits.acquire(id.namespace)).await
        else {
            return PrefetchOutcome::Failed;
        };
        let node = NodeId(target.node.node_id);
        if node != self.cluster.node_id() {
            return self.send_block(id, target, node, deadline).await;
        }
        if target.tier == LocalTier::Nvme {
            // Memory is faster than requested.
            let is_stored = self.store.contains(id).any();
            return if is_stored { PrefetchOutcome::Ready } else { PrefetchOutcome::NotStored };
        }
        match self.store.prefetch(id, deadline).await {
            Ok(GetOutcome::Hit(_)) => PrefetchOutcome::Ready,
            Ok(GetOutcome::Miss(_)) => PrefetchOutcome::NotStored,
            Err(_) => PrefetchOutcome::Failed,
        }
    }

    async fn send_block(
        &self,
        id: &BlockId,
        target: &PrefetchTarget,
        node: NodeId,
        deadline: Instant,
    ) -> PrefetchOutcome {
        let copy = match self.store.read_copy(id, deadline).await {
            Ok(Some(copy)) => copy,
            Ok(None) => return PrefetchOutcome::NotStored,
            Err(_) => return PrefetchOutcome::Failed,
        };
        let peer = self.peers.get(node, &target.node.data_address);
        match send_copy(&peer, &self.cluster, *id, &copy, Tier::from(target.tier).is_durable(), deadline)
            .await
        {
            Ok(_) => PrefetchOutcome::Ready,
            Err(BlockStatus::Full | BlockStatus::Overloaded) => PrefetchOutcome::Full,
            Err(_) => PrefetchOutcome::Failed,
        }
    }
}

/// Limits the blocks in flight. A block first waits among those of its namespace, so only a few blocks of each namespace are
/// ahead of it in the queue of the node.
struct PrefetchPermits {
    node: Semaphore,
    /// Only operators create namespaces, so entries are not removed.
    namespaces: Mutex<BTreeMap<NamespaceId, Arc<Semaphore>>>,
}

impl PrefetchPermits {
    fn new() -> Self {
        Self { node: Semaphore::new(IN_FLIGHT_MAX), namespaces: Mutex::default() }
    }

    async fn acquire(&self, namespace: NamespaceId) -> Option<(OwnedSemaphorePermit, SemaphorePermit<'_>)> {
        let own = {
            let mut namespaces = self.namespaces.lock();
            let new = || Arc::new(Semaphore::new(NAMESPACE_IN_FLIGHT_MAX));
            Arc::clone(namespaces.entry(namespace).or_insert_with(new))
        };
        Some((own.acquire_owned().await.ok()?, self.node.acquire().await.ok()?))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_namespace_cannot_take_all_permits() {
        let permits = PrefetchPermits::new();
        let take_all = |namespace| -> Vec<_> {
            std::iter::from_fn(|| permits.acquire(NamespaceId(namespace)).now_or_never().flatten()).collect()
        };
        let greedy = take_all(1);
        let mut waiting = Box::pin(permits.acquire(NamespaceId(1)));
        assert!(waiting.as_mut().now_or_never().is_none());
        let other = take_all(2);
        assert_eq!(
            [greedy.len(), other.len(), take_all(3).len()],
            [NAMESPACE_IN_FLIGHT_MAX, NAMESPACE_IN_FLIGHT_MAX, 0]
        );
        drop(greedy);
        assert!(waiting.now_or_never().is_some());
    }
}
