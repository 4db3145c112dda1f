//! Fetching remote blocks to the local node, for ranks that read the same blocks over one link (docs/internals/fabric.md).
//!
//! A fetch only adds replicas to a lookup. The get that follows still knows the remote replicas, and falls back to them if
//! the local node fails or has evicted a copy.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use hearth_fabric::Locality;
use hearth_proto::limits::FETCH_BLOCKS_MAX;
use hearth_proto::v1::retention_client::RetentionClient;
use hearth_proto::v1::{self, FetchOutcome};
use hearth_proto::{Incarnation, NodeId, Tier};

use super::GetOptions;
use crate::blocks::lookup::{LookupResult, Replica};
use crate::config::ClientConfig;
use crate::health::had_time_to_answer;
use crate::nodes::{ControlPeer, Distance, Topology};
use crate::rpc::{PeerCaller, time_until};

/// Timeout for one call. The node responds within half this time, even if its link is slow.
const CALL_TIMEOUT: Duration = Duration::from_millis(500);
/// Shorter delays are normal on a busy host, and must not make every rank pull the blocks over the link.
const STALL_TIMEOUT_MIN: Duration = Duration::from_millis(100);

/// Asks the node on this host for copies of remote blocks.
pub(crate) struct LocalNodeFetcher {
    config: Arc<ClientConfig>,
    topology: Arc<Topology>,
    peers: Arc<PeerCaller>,
}

impl LocalNodeFetcher {
    pub(crate) fn new(config: &Arc<ClientConfig>, topology: &Arc<Topology>, peers: &Arc<PeerCaller>) -> Self {
        Self { config: Arc::clone(config), topology: Arc::clone(topology), peers: Arc::clone(peers) }
    }

    /// Waits until the local node has the remote blocks of `lookup` or has given up on them, and adds its copies to `lookup`.
    pub(crate) async fn fetch(
        &self,
        lookup: &mut LookupResult,
        block_bytes: usize,
        stall_timeout: Duration,
        options: GetOptions,
    ) {
        let deadline = self.config.deadline_after(options.timeout);
        let Some(local_node) = self.topology.local_node() else { return };
        let Some(own_peer) = self.topology.control_peer(local_node) else { return };
        // With one GPU in this host, the other ranks are on other hosts.
        let is_only_rank =
            !self.config.memory.gpu_localities().is_empty() && Locality::of_all_gpus().len() == 1;
        if is_only_rank || self.topology.distance(local_node) != Distance::OwnHost {
            return;
        }

        let keys = lookup.chain.wire_keys();
        let stall_ms = stall_timeout.max(STALL_TIMEOUT_MIN).as_millis() as u32;
        // A source that still delivers gets longer, because direct loads would share its link. A quarter is left for the get.
        let wait_end = deadline - time_until(deadline) / 4;
        let blocks_by_source = self.group_by_source(lookup, local_node);
        let mut positions = Vec::new();
        let mut calls = Vec::new();
        for (source, source_positions) in &blocks_by_source {
            for call_positions in source_positions.chunks(FETCH_BLOCKS_MAX) {
                let request = v1::FetchBlocksRequest {
                    keys: call_positions.iter().map(|&position| keys[position].clone()).collect(),
                    source_node_id: source.0,
                    block_bytes: block_bytes as u32,
                    stall_ms,
                    urgency: options.urgency.to_wire().into(),
                };
                positions.push(call_positions);
                calls.push(self.await_copies(&own_peer, request, wait_end));
            }
        }

        // Incarnation 0 accepts any registration of the node.
        let copy = Replica { node: local_node, incarnation: Incarnation(0), tier: Tier::Host };
        for (call_positions, outcomes) in positions.into_iter().zip(join_all(calls).await) {
            for (&position, outcome) in call_positions.iter().zip(outcomes) {
                if outcome == FetchOutcome::Ready {
                    lookup.replicas[position].push(copy);
                }
            }
        }
    }

    /// Returns the positions of the blocks that are worth a copy, by the node that should send them.
    fn group_by_source(&self, lookup: &LookupResult, local_node: NodeId) -> BTreeMap<NodeId, Vec<usize>> {
        let mut blocks_by_source: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
        for (position, replicas) in lookup.replicas.iter().enumerate() {
            if replicas.iter().any(|replica| replica.node == local_node) {
                continue;
            }
            if let Some(source) = self.choose_source(replicas, local_node) {
                blocks_by_source.entry(source).or_default().push(position);
            }
        }

        blocks_by_source.retain(|source, _| match self.topology.data_peer(*source) {
            Some(peer) => !peer.has_nic_for_each_gpu(&self.config),
            None => false,
        });
        blocks_by_source
    }

    /// Returns the nearest working node with one of the `replicas`, unless gets have found another one much faster.
    fn choose_source(&self, replicas: &[Replica], local_node: NodeId) -> Option<NodeId> {
        let mut working = Vec::new();
        for replica in replicas {
            if let Some(peer) = self.topology.data_peer(replica.node)
                && peer.health.current_failure().is_none()
            {
                working.push((replica, peer.speed()));
            }
        }
        let best_rate = working.iter().map(|(_, speed)| speed.rate).fold(0.0, f64::max);
        // Hosts prefer different nodes among equal ones.
        let (replica, _) = working.into_iter().min_by_key(|(replica, speed)| {
            (
                replica.tier == Tier::Remote,
                speed.is_avoided(best_rate),
                self.topology.distance(replica.node),
                replica.tier,
                replica.node.0 ^ local_node.0,
            )
        })?;
        Some(replica.node)
    }

    /// Repeats a request while blocks are in flight, and returns the last outcomes. They are empty if the node did not
    /// respond.
    async fn await_copies(
        &self,
        own_peer: &ControlPeer,
        request: v1::FetchBlocksRequest,
        deadline: Instant,
    ) -> Vec<FetchOutcome> {
        let call = async |channel, request| RetentionClient::new(channel).fetch_blocks(request).await;
        let call_timeout = fetch_call_timeout(request.stall_ms);
        let mut outcomes = Vec::new();
        while had_time_to_answer(Instant::now(), deadline) && own_peer.health.admits(Instant::now()) {
            let until = deadline.min(Instant::now() + call_timeout);
            let answer =
                self.peers.call_peer(own_peer, request.clone(), until, &call, |_, answer| answer.ok());
            let Some(answer) = answer.await else { break };
            own_peer.health.record_success();
            outcomes = answer.outcomes().collect();
            if !outcomes.contains(&FetchOutcome::InFlight) {
                break;
            }
        }
        outcomes
    }
}

/// Returns the timeout for one fetch call. A silent node delays a load for no longer than a stalled one.
fn fetch_call_timeout(stall_ms: u32) -> Duration {
    CALL_TIMEOUT.min(Duration::from_millis(stall_ms.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_to_a_silent_node_ends_within_the_stall_timeout() {
        assert_eq!(fetch_call_timeout(200), Duration::from_millis(200));
        assert_eq!(fetch_call_timeout(10_000), CALL_TIMEOUT);
    }
}
