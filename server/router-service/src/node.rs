//! The node on which the router runs: its cluster, the eviction records of its store, and its clock.

use std::sync::OnceLock;

use hearth_cluster::Cluster;
use hearth_proto::router_nodes::EvictionRecord;
use hearth_proto::{BlockId, BlockKey, NamespaceId};

use crate::Clock;

/// The block store of this node, as far as the router needs it: to explain why a block is missing.
pub trait EvictionSource: Send + Sync {
    /// Returns one record for each block, in the order of `blocks`. The record is empty if the store knows of no
    /// eviction of the block. Every lookup with a miss calls this method, so it must not wait for I/O.
    fn eviction_records(&self, blocks: &[BlockId]) -> Vec<EvictionRecord>;
}

/// The node of this process. It serves HTTP before it has joined a cluster, so the cluster is absent at first.
pub(crate) struct OwnNode {
    pub(crate) clock: Clock,
    cluster: OnceLock<Cluster>,
    /// Set together with `cluster`.
    evictions: OnceLock<Box<dyn EvictionSource>>,
}

impl OwnNode {
    pub(crate) fn new() -> Self {
        Self { clock: Clock::start(), cluster: OnceLock::new(), evictions: OnceLock::new() }
    }

    /// Records that the node has joined its cluster and opened its store.
    pub(crate) fn connect(&self, cluster: Cluster, evictions: Box<dyn EvictionSource>) {
        // A node joins once, so the cells are empty.
        let _ = self.evictions.set(evictions);
        let _ = self.cluster.set(cluster);
    }

    pub(crate) fn cluster(&self) -> Option<&Cluster> {
        self.cluster.get()
    }

    /// Returns the name of the node, which is empty until the node has joined.
    pub(crate) fn name(&self) -> String {
        self.cluster().map(|cluster| cluster.name().to_owned()).unwrap_or_default()
    }

    /// Returns the records of blocks that this node's store evicted, one for each key. The record of an
    /// unknown block is empty.
    pub(crate) fn eviction_records(&self, keys: &[BlockKey]) -> Vec<EvictionRecord> {
        let Some(source) = self.evictions.get() else { return vec![EvictionRecord::default(); keys.len()] };
        let ids: Vec<BlockId> =
            keys.iter().map(|&key| BlockId { namespace: NamespaceId::DEFAULT, key }).collect();
        source.eviction_records(&ids)
    }
}
