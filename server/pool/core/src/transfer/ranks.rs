//! Sends eviction ranks without their blocks.

use std::collections::BTreeMap;

use futures::{StreamExt, stream};
use hearth_proto::v1::{BlockRank, RankSource};
use hearth_proto::{BlockId, NodeId};
use rustc_hash::FxHashSet;

use super::Transfers;
use crate::CALL_BLOCKS_MAX;
use crate::host::Host;

/// Number of nodes that receive eviction ranks concurrently. Replicas of one node's blocks are spread across the whole
/// cluster.
const RECEIVERS_MAX: usize = 32;

/// A rank for the copy of a block on another node.
#[derive(Clone, Copy)]
pub(crate) struct OutgoingEvictionRank {
    pub(crate) target: NodeId,
    pub(crate) id: BlockId,
    pub(crate) rank: BlockRank,
}

impl<H: Host> Transfers<H> {
    /// Sends each eviction rank to its target, which applies it to its copy of the block. Several nodes are called
    /// concurrently. Returns the blocks for which a target did not respond or no longer has a copy.
    pub(crate) async fn send_ranks(
        &self,
        source: RankSource,
        ranks: Vec<OutgoingEvictionRank>,
    ) -> FxHashSet<BlockId> {
        let mut by_node: BTreeMap<NodeId, Vec<(BlockId, BlockRank)>> = BTreeMap::new();
        for OutgoingEvictionRank { target, id, rank } in ranks {
            by_node.entry(target).or_default().push((id, rank));
        }

        let calls = stream::iter(by_node).map(|(node, updates)| self.send_ranks_to(node, source, updates));
        let mut calls = calls.buffer_unordered(RECEIVERS_MAX);
        let mut failed = FxHashSet::default();
        while let Some(ids) = calls.next().await {
            failed.extend(ids);
        }
        failed
    }

    /// Sends eviction ranks to one node. Returns the blocks that the node does not store, or for which it did not respond.
    async fn send_ranks_to(
        &self,
        node: NodeId,
        source: RankSource,
        updates: Vec<(BlockId, BlockRank)>,
    ) -> Vec<BlockId> {
        let mut failed = Vec::new();
        let mut answered_count = 0;
        for batch in updates.chunks(CALL_BLOCKS_MAX) {
            // A node that has just failed is not called, and the first call without a response ends the loop. An unresponsive
            // node therefore costs one timeout at most.
            if self.is_paused(node) {
                break;
            }
            let Some(absent) = self.node.host.update_ranks(node, source, batch).await else { break };
            for position in absent {
                // The position comes from another node, and may be invalid.
                if let Some((id, _)) = batch.get(position as usize) {
                    failed.push(*id);
                }
            }
            answered_count += batch.len();
        }
        failed.extend(updates[answered_count..].iter().map(|(id, _)| *id));
        failed
    }
}
