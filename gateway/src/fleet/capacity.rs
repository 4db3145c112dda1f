//! The capacity of Hearth's nodes. The retention and prefetch budgets are shares of it.

use std::sync::atomic::{AtomicU64, Ordering};

use hearth_client::{Client, DiscoveryError};
use hearth_proto::v1::{NodeState, ReadStatusResponse};

use crate::engines::EngineTraits;

/// The capacity that the nodes last reported. Zero means unknown.
#[derive(Default)]
pub struct StoreCapacity {
    /// The bytes of different blocks that fit into the nodes.
    bytes: AtomicU64,
    /// The bytes that fit into the memory of the nodes.
    memory_bytes: AtomicU64,
    /// The mean block size on one node.
    block_bytes: AtomicU64,
}

impl StoreCapacity {
    /// Returns how many of an engine's tokens fit on the nodes; `None` until the capacity and the token size are known.
    pub fn tokens(&self, engine: EngineTraits) -> Option<u64> {
        self.to_tokens(self.bytes.load(Ordering::Relaxed), engine)
    }

    /// Returns how many of an engine's tokens fit in node memory; `None` until that is known.
    pub fn memory_tokens(&self, engine: EngineTraits) -> Option<u64> {
        self.to_tokens(self.memory_bytes.load(Ordering::Relaxed), engine)
    }

    fn to_tokens(&self, capacity_bytes: u64, engine: EngineTraits) -> Option<u64> {
        if capacity_bytes == 0 {
            return None;
        }
        let token_bytes = match engine.token_bytes {
            Some(token_bytes) => token_bytes,
            // Without a size from the connector, a stored block is assumed to be one engine block.
            None => {
                let block_tokens = u64::from(engine.block_tokens?);
                self.block_bytes.load(Ordering::Relaxed).checked_div(block_tokens)?
            }
        };
        capacity_bytes.checked_div(token_bytes)
    }

    /// Reads and stores the capacity of the nodes that are up, and the mean stored block size. The previous values stay if
    /// the nodes do not respond.
    pub(super) async fn refresh(&self, hearth: &Client) {
        let mut nodes = match hearth.admin().nodes().await {
            Ok(listed) => listed.nodes,
            // The client has logged the failure of each node.
            Err(DiscoveryError::Unreachable(_) | DiscoveryError::Certificate { .. }) => return,
            Err(error) => {
                tracing::warn!(%error, "cannot read the capacity of the nodes");
                return;
            }
        };
        nodes.retain(|node| node.state() == NodeState::Up);

        if let Ok(capacity) = hearth.admin().capacity(&nodes).await {
            self.memory_bytes.store(capacity.memory_bytes, Ordering::Relaxed);
            // Retained blocks are evicted last, and so stay on the nodes that are not cold.
            self.bytes.store(capacity.warm_bytes, Ordering::Relaxed);
        }

        // One random node is the sample for the size of a block.
        if nodes.is_empty() {
            return;
        }
        let (random_number, ..) = uuid::Uuid::new_v4().as_fields();
        let node = &nodes[random_number as usize % nodes.len()];
        let Ok(status) = hearth.admin().node_status(node).await else { return };
        if let Some(block_bytes) = mean_block_bytes(&status) {
            self.block_bytes.store(block_bytes, Ordering::Relaxed);
        }
    }
}

/// Returns the mean block size on a node. A tenant's gateway sees only its namespace's traffic.
fn mean_block_bytes(status: &ReadStatusResponse) -> Option<u64> {
    let Some(store) = &status.store else {
        let usage = status.namespaces.first()?;
        return (usage.put_bytes + usage.hit_bytes).checked_div(usage.put_blocks + usage.hit_blocks);
    };
    let disk_block_bytes = store.nvme_used_bytes.checked_div(store.nvme_blocks);
    disk_block_bytes.or(store.host_used_bytes.checked_div(store.host_blocks))
}
