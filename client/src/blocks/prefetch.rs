//! Prefetch: brings blocks to a faster tier or to another node before an engine requests them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use hearth_proto::v1::retention_client::RetentionClient;
use hearth_proto::v1::{self, PrefetchOutcome};
use hearth_proto::{NodeId, Tier};

use crate::chain::Chain;
use crate::error::RequestError;
use crate::rpc::{ClientState, attempt_deadline};

/// Where blocks will be needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PrefetchTarget {
    /// The node; `None` leaves each block where it is.
    pub node: Option<NodeId>,
    /// [`Tier::Host`] or [`Tier::Nvme`].
    pub tier: Tier,
}

impl Default for PrefetchTarget {
    fn default() -> Self {
        Self { node: None, tier: Tier::Host }
    }
}

/// The result of a prefetch for one block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PrefetchResult {
    /// The block is on the requested tier or a faster one.
    Ready,
    /// No node stores the block.
    NotStored,
    /// The blocks take more than half of the tier, or the node accepts no more.
    Full,
    /// The block was not moved in time, or a node did not answer.
    Unknown,
}

impl ClientState {
    pub(crate) async fn prefetch(
        self: &Arc<Self>,
        chain: &Chain,
        target: PrefetchTarget,
        timeout: Option<Duration>,
    ) -> Result<Vec<PrefetchResult>, RequestError> {
        let wire_tier = match target.tier {
            Tier::Host => v1::Tier::Host,
            Tier::Nvme => v1::Tier::Nvme,
            tier @ (Tier::Gpu | Tier::Remote) => return Err(RequestError::PrefetchTier { tier }),
        };
        let deadline = self.deadline(timeout);
        let lookup = self.locate(chain, attempt_deadline(deadline, 2)).await;
        if let Some(node) = target.node
            && lookup.source().is_some()
            && self.topology.control_peer(node).is_none()
        {
            return Err(RequestError::UnknownNode { node });
        }
        let is_known = lookup.source().is_some();
        let default_result = if is_known { PrefetchResult::NotStored } else { PrefetchResult::Unknown };
        let mut results = vec![default_result; chain.len()];
        let mut blocks_by_node: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
        for (index, replicas) in lookup.replicas().iter().enumerate() {
            // The node that has the least to do.
            let rank = |node, tier: Tier| (target.node.is_some_and(|target| node != target), tier);
            if let Some(source) = replicas.iter().min_by_key(|replica| rank(replica.node, replica.tier)) {
                blocks_by_node.entry(source.node).or_default().push(index);
            }
        }
        let keys = &chain.wire_keys();
        let calls = blocks_by_node.into_iter().map(|(source, blocks)| async move {
            let keys = blocks.iter().map(|index| keys[*index].clone()).collect();
            let node_id = target.node.unwrap_or(source).0;
            let request = v1::PrefetchBlocksRequest { keys, node_id, tier: wire_tier.into() };
            (blocks, self.prefetch_on(source, request, deadline).await)
        });
        for (blocks, outcomes) in join_all(calls).await {
            for (position, index) in blocks.into_iter().enumerate() {
                results[index] = match outcomes.get(position).and_then(|n| PrefetchOutcome::try_from(*n).ok())
                {
                    Some(PrefetchOutcome::Ready) => PrefetchResult::Ready,
                    Some(PrefetchOutcome::NotStored) => PrefetchResult::NotStored,
                    Some(PrefetchOutcome::Full) => PrefetchResult::Full,
                    _ => PrefetchResult::Unknown,
                };
            }
        }
        Ok(results)
    }

    /// Returns the outcomes of a node; none if it does not answer.
    async fn prefetch_on(
        &self,
        node: NodeId,
        request: v1::PrefetchBlocksRequest,
        deadline: Instant,
    ) -> Vec<i32> {
        let Some(control_peer) = self.topology.control_peer(node) else { return Vec::new() };
        let call = async |channel, request| RetentionClient::new(channel).prefetch_blocks(request).await;
        self.call_peer(&control_peer, request, deadline, &call, |_, answer| match answer {
            Ok(answer) => answer.outcomes,
            Err(_) => Vec::new(),
        })
        .await
    }
}
