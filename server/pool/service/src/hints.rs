//! The pool as the target of the router's hints.

use std::sync::Arc;

use futures::future::BoxFuture;
use hearth_pool::{Host, PrefetchTarget};
use hearth_proto::v1::PrefetchOutcome;
use hearth_proto::{BlockId, Retention, TraceParent};
use hearth_router_service::{HintTarget, PrefetchCall};
use hearth_store::LocalTier;

use super::Pool;

/// Passes hints to the nodes that store their blocks, which may include this one.
pub struct PoolHints {
    /// The pool of the local node.
    pub pool: Arc<Pool>,
}

impl HintTarget for PoolHints {
    fn retain(&self, blocks: Vec<BlockId>, retention: Retention) -> BoxFuture<'_, ()> {
        Box::pin(async move { self.pool.ranks.retain_everywhere(&blocks, retention).await })
    }

    fn demote(&self, blocks: Vec<BlockId>) -> BoxFuture<'_, ()> {
        Box::pin(async move { self.pool.ranks.demote_everywhere(&blocks).await })
    }

    fn mark_used(&self, blocks: Vec<BlockId>, trace: TraceParent) {
        self.pool.ranks.mark_used_everywhere(blocks, trace);
    }

    fn prefetch(&self, call: PrefetchCall) -> BoxFuture<'_, Vec<PrefetchOutcome>> {
        Box::pin(async move {
            let host = self.pool.host();
            let mut outcomes = Vec::new();
            if call.source != host.node_id() {
                outcomes = host.prefetch_on_source(&call).await.unwrap_or_default();
            } else if let Some(node) = host.node(call.destination) {
                let target = PrefetchTarget { node, tier: LocalTier::Host };
                let ids = call.keys.iter().map(|&key| BlockId { namespace: call.namespace, key }).collect();
                outcomes = self.pool.prefetcher.prefetch(ids, &target, Some(call.trace), call.deadline).await;
            }
            outcomes.resize(call.keys.len(), PrefetchOutcome::Failed);
            outcomes
        })
    }
}
