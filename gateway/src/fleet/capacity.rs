//! The capacity of Hearth's nodes, of which the budgets for retention are a share.

use std::sync::atomic::{AtomicU64, Ordering};

use hearth_client::{Client, DiscoveryError};
use hearth_proto::v1::NodeState;

use crate::engines::EngineTraits;

/// What the nodes have reported last. Zero means unknown.
#[derive(Default)]
pub struct StoreCapacity {
    /// The bytes of different blocks that fit into the nodes.
    bytes: AtomicU64,
    /// The average size of the blocks of one node.
    block_bytes: AtomicU64,
}

impl StoreCapacity {
    /// Returns how many tokens of an engine fit into the nodes; `None` until the capacity and the size of a token are known.
    pub fn tokens(&self, engine: EngineTraits) -> Option<u64> {
        // Without the connector's own figure, a stored block is assumed to be one block of the engine.
        let estimate = || self.block_bytes.load(Ordering::Relaxed).checked_div(engine.block_tokens?.into());
        let bytes = Some(self.bytes.load(Ordering::Relaxed)).filter(|bytes| *bytes > 0)?;
        bytes.checked_div(engine.token_bytes.or_else(estimate)?)
    }

    /// Asks the nodes again. The previous figures stay if they do not answer.
    pub(super) async fn refresh(&self, hearth: &Client) {
        let mut listed = match hearth.nodes().await {
            Ok(listed) => listed,
            // The client has logged the failure of each node.
            Err(DiscoveryError::Unreachable(_) | DiscoveryError::Certificate { .. }) => return,
            Err(error) => {
                tracing::warn!(%error, "cannot read the capacity of the nodes");
                return;
            }
        };
        listed.nodes.retain(|node| node.state() == NodeState::Up);
        // A node with a disk writes all blocks of its memory to it, so the two capacities do not add up.
        let sizes = listed.nodes.iter().map(|node| node.host_capacity_bytes.max(node.nvme_capacity_bytes));
        let replicas =
            hearth.policy().await.ok().and_then(|read| read.policy).map_or(1, |policy| policy.replicas);
        self.bytes.store(sizes.fold(0, u64::saturating_add) / u64::from(replicas.max(1)), Ordering::Relaxed);
        let Some(node) =
            listed.nodes.get(uuid::Uuid::new_v4().as_fields().0 as usize % listed.nodes.len().max(1))
        else {
            return;
        };
        let store = hearth.node_status(node).await.ok().and_then(|status| status.store).unwrap_or_default();
        let on_disk = store.nvme_used_bytes.checked_div(store.nvme_blocks);
        if let Some(bytes) = on_disk.or(store.host_used_bytes.checked_div(store.host_blocks)) {
            self.block_bytes.store(bytes, Ordering::Relaxed);
        }
    }
}
