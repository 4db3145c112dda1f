//! The node on which the router runs: its cluster, its pool, its store's eviction records, and its clock.

use std::sync::OnceLock;

use futures::future::BoxFuture;
use hearth_cluster::Cluster;
use hearth_proto::router_nodes::EvictionRecord;
use hearth_proto::v1::PrefetchOutcome;
use hearth_proto::{BlockId, BlockKey, NamespaceId, NodeId, Retention, TraceParent};
use tokio::time::Instant;

use crate::Clock;

/// The router's view of this node's block store, used to explain why a block is missing.
pub trait EvictionSource: Send + Sync {
    /// Returns one record for each block, in the same order as `blocks`. The record is empty if the store has no eviction
    /// record for the block. Every lookup with a miss calls this method, so it must not wait for I/O.
    fn eviction_records(&self, blocks: &[BlockId]) -> Vec<EvictionRecord>;
}

/// The router's interface to all nodes' stores, used to apply hints. Each call has at most 4,096 blocks.
pub trait HintTarget: Send + Sync {
    /// Sets the retention of blocks on the nodes that store them.
    fn retain(&self, blocks: Vec<BlockId>, retention: Retention) -> BoxFuture<'_, ()>;

    /// Demotes blocks on the nodes that store them.
    fn demote(&self, blocks: Vec<BlockId>) -> BoxFuture<'_, ()>;

    /// Counts blocks as used by the request with this `trace`.
    fn mark_used(&self, blocks: Vec<BlockId>, trace: TraceParent);

    /// Executes a prefetch, and returns the outcome for each block.
    fn prefetch(&self, call: PrefetchCall) -> BoxFuture<'_, Vec<PrefetchOutcome>>;
}

/// The part of a prefetch that covers one node's blocks.
#[derive(Debug)]
pub struct PrefetchCall {
    /// The namespace of the blocks.
    pub namespace: NamespaceId,
    /// The node that stores the blocks.
    pub source: NodeId,
    /// The blocks in the order of their prompt.
    pub keys: Vec<BlockKey>,
    /// The node into whose memory the blocks come.
    pub destination: NodeId,
    /// Is equal in all calls for one prompt, so that its blocks count as used together.
    pub trace: TraceParent,
    /// The time at which the remaining blocks fail.
    pub deadline: Instant,
}

/// The node of this process. It serves HTTP before it has joined a cluster, so the cluster is absent at first.
pub(crate) struct LocalNode {
    pub(crate) clock: Clock,
    cluster: OnceLock<Cluster>,
    /// Set together with `cluster`, as is `hint_target`.
    evictions: OnceLock<Box<dyn EvictionSource>>,
    hint_target: OnceLock<Box<dyn HintTarget>>,
}

impl LocalNode {
    pub(crate) fn new() -> Self {
        Self {
            clock: Clock::start(),
            cluster: OnceLock::new(),
            evictions: OnceLock::new(),
            hint_target: OnceLock::new(),
        }
    }

    /// Records that the node has joined its cluster and opened its store.
    pub(crate) fn connect(
        &self,
        cluster: Cluster,
        evictions: Box<dyn EvictionSource>,
        hint_target: Box<dyn HintTarget>,
    ) {
        // A node joins once, so the cells are empty.
        let _ = self.evictions.set(evictions);
        let _ = self.hint_target.set(hint_target);
        let _ = self.cluster.set(cluster);
    }

    pub(crate) fn cluster(&self) -> Option<&Cluster> {
        self.cluster.get()
    }

    pub(crate) fn hint_target(&self) -> Option<&dyn HintTarget> {
        self.hint_target.get().map(Box::as_ref)
    }

    /// Returns the name of the node, which is empty until the node has joined.
    pub(crate) fn name(&self) -> String {
        self.cluster().map(|cluster| cluster.name().to_owned()).unwrap_or_default()
    }

    /// Returns one eviction record per key from this node's store. An unknown block's record is empty.
    pub(crate) fn eviction_records(&self, namespace: NamespaceId, keys: &[BlockKey]) -> Vec<EvictionRecord> {
        let Some(source) = self.evictions.get() else { return vec![EvictionRecord::default(); keys.len()] };
        source.eviction_records(&block_ids(namespace, keys))
    }

    /// Whether a namespace exists. Before the node has joined its cluster, it assumes that all do.
    pub(crate) fn has_namespace(&self, namespace: NamespaceId) -> bool {
        self.cluster().is_none_or(|cluster| cluster.namespace_name(namespace).is_some())
    }

    /// Returns the name under which operators see a model. That of a tenant includes the namespace, as in `hearth status`.
    pub(crate) fn display_name(&self, namespace: NamespaceId, model: &str) -> String {
        if namespace == NamespaceId::DEFAULT {
            return model.to_owned();
        }
        let name = self.cluster().and_then(|cluster| cluster.namespace_name(namespace));
        format!("{model} ({})", name.unwrap_or_else(|| namespace.to_string()))
    }
}

/// Returns the ids of the blocks with these keys in a namespace.
pub(crate) fn block_ids(namespace: NamespaceId, keys: &[BlockKey]) -> Vec<BlockId> {
    keys.iter().map(|&key| BlockId { namespace, key }).collect()
}
