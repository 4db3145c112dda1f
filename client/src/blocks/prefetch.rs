//! Prefetch: brings blocks to a faster tier or to another node before an engine requests them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use hearth_proto::v1::retention_client::RetentionClient;
use hearth_proto::v1::{self, PrefetchOutcome};
use hearth_proto::{NodeId, Tier};

use super::lookup::{BlockLocator, LookupResult, Replica};
use crate::chain::Chain;
use crate::config::ClientConfig;
use crate::error::RequestError;
use crate::nodes::Topology;
use crate::rpc::{PeerCaller, halfway_to};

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
    /// The block was not moved in time, or a node did not respond.
    Unknown,
}

/// Asks the nodes that store blocks to move them.
pub(crate) struct Prefetcher {
    config: Arc<ClientConfig>,
    topology: Arc<Topology>,
    peers: Arc<PeerCaller>,
    locator: Arc<BlockLocator>,
}

impl Prefetcher {
    pub(crate) fn new(
        config: &Arc<ClientConfig>,
        topology: &Arc<Topology>,
        peers: &Arc<PeerCaller>,
        locator: &Arc<BlockLocator>,
    ) -> Self {
        Self {
            config: Arc::clone(config),
            topology: Arc::clone(topology),
            peers: Arc::clone(peers),
            locator: Arc::clone(locator),
        }
    }

    /// Looks a chain up, and asks one node with a replica of each block to bring that block to `target`. The nodes are
    /// called concurrently. Returns one result for each block, in chain order.
    pub(crate) async fn prefetch(
        &self,
        chain: &Chain,
        target: PrefetchTarget,
        timeout: Option<Duration>,
    ) -> Result<Vec<PrefetchResult>, RequestError> {
        let wire_tier = match target.tier {
            Tier::Host => v1::Tier::Host,
            Tier::Nvme => v1::Tier::Nvme,
            tier @ (Tier::Gpu | Tier::Remote) => return Err(RequestError::PrefetchTier { tier }),
        };
        let deadline = self.config.deadline_after(timeout);
        let lookup = self.locator.locate(chain, halfway_to(deadline)).await;
        let was_answered = lookup.source().is_some();
        // Without a lookup response, the client may not know any nodes yet, so an unknown target is not an error.
        if let Some(node) = target.node
            && was_answered
            && self.topology.control_peer(node).is_none()
        {
            return Err(RequestError::UnknownNode { node });
        }

        let blocks_by_source = group_by_source(&lookup, target.node);
        let chain_keys = chain.wire_keys();
        let mut calls = Vec::new();
        for (&source, blocks) in &blocks_by_source {
            let keys = blocks.iter().map(|&index| chain_keys[index].clone()).collect();
            let destination = target.node.unwrap_or(source);
            let request = v1::PrefetchBlocksRequest { keys, node_id: destination.0, tier: wire_tier.into() };
            calls.push(self.prefetch_on(source, request, deadline));
        }
        let answers = join_all(calls).await;

        let default_result =
            if lookup.is_complete() { PrefetchResult::NotStored } else { PrefetchResult::Unknown };
        let mut results = vec![default_result; chain.len()];
        for (blocks, outcomes) in blocks_by_source.into_values().zip(answers) {
            for (position, index) in blocks.into_iter().enumerate() {
                results[index] = match outcomes.get(position) {
                    Some(&outcome) => parse_outcome(outcome),
                    None => PrefetchResult::Unknown,
                };
            }
        }
        Ok(results)
    }

    /// Sends a prefetch to one node, and returns the `PrefetchOutcome` of each block as its protobuf number. The list is
    /// empty if the node is not up or the call fails.
    async fn prefetch_on(
        &self,
        node: NodeId,
        request: v1::PrefetchBlocksRequest,
        deadline: Instant,
    ) -> Vec<i32> {
        let Some(control_peer) = self.topology.control_peer(node) else { return Vec::new() };
        let call = async |channel, request| RetentionClient::new(channel).prefetch_blocks(request).await;
        self.peers
            .call_peer(&control_peer, request, deadline, &call, |_, answer| match answer {
                Ok(answer) => answer.outcomes,
                Err(_) => Vec::new(),
            })
            .await
    }
}

/// Returns the positions of the stored blocks, grouped by the node that should move them.
fn group_by_source(lookup: &LookupResult, target_node: Option<NodeId>) -> BTreeMap<NodeId, Vec<usize>> {
    let mut blocks_by_source: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
    for (index, replicas) in lookup.replicas().iter().enumerate() {
        if let Some(source) = cheapest_replica(replicas, target_node) {
            blocks_by_source.entry(source.node).or_default().push(index);
        }
    }
    blocks_by_source
}

/// Returns the replica that takes the least work to prefetch: one on the target node if possible, and on the fastest tier.
fn cheapest_replica(replicas: &[Replica], target_node: Option<NodeId>) -> Option<&Replica> {
    replicas.iter().min_by_key(|replica| {
        let needs_transfer = target_node.is_some_and(|target| replica.node != target);
        (needs_transfer, replica.tier)
    })
}

/// Converts the protobuf number of an outcome. A failure, and a number that this version does not know, become `Unknown`.
fn parse_outcome(outcome: i32) -> PrefetchResult {
    match PrefetchOutcome::try_from(outcome) {
        Ok(PrefetchOutcome::Ready) => PrefetchResult::Ready,
        Ok(PrefetchOutcome::NotStored) => PrefetchResult::NotStored,
        Ok(PrefetchOutcome::Full) => PrefetchResult::Full,
        _ => PrefetchResult::Unknown,
    }
}
