//! Cluster node discovery.

use std::ops::ControlFlow;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::maybe_done;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use hearth_proto::v1::directory_client::DirectoryClient;
use hearth_proto::{ClusterId, NodeId, v1};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::local_seed::{are_all_absent, find_local_seed};
use super::{
    ClusterChoice, PeerCaller, PeerResult, RetryPolicy, examine_seeds, halfway_to, record_read_failure,
};
use crate::chain::Chain;
use crate::config::ClientConfig;
use crate::error::DiscoveryError;
use crate::health::{FailureCause, NodeFailure, NodeFailures};
use crate::nodes::{ControlPeer, DataPeer, Failover, Topology};

/// Maximum nodes that are asked concurrently whether they can replace a detached one.
const SUBSTITUTES_MAX: usize = 4;
/// Timeout for a response from a detached node or a possible substitute. It is short, because in a cluster without a leader
/// every discovery may wait that long.
const SUBSTITUTE_TIMEOUT: Duration = Duration::from_millis(500);

/// Fetches the list of nodes, and keeps the client's [`Topology`] up to date with it.
pub(crate) struct Discovery {
    config: Arc<ClientConfig>,
    topology: Arc<Topology>,
    cluster_choice: Arc<ClusterChoice>,
    peers: Arc<PeerCaller>,
}

impl Discovery {
    pub(crate) fn new(
        config: &Arc<ClientConfig>,
        topology: &Arc<Topology>,
        cluster_choice: &Arc<ClusterChoice>,
        peers: &Arc<PeerCaller>,
    ) -> Self {
        Self {
            config: Arc::clone(config),
            topology: Arc::clone(topology),
            cluster_choice: Arc::clone(cluster_choice),
            peers: Arc::clone(peers),
        }
    }

    /// Fetches the node list, updates the known nodes, and returns the list.
    ///
    /// A node is *detached* if it responds, but no longer exchanges block locations with its cluster. If the responding node
    /// is detached, the client sends its calls to a substitute until that node has recovered. Without a substitute the client
    /// stays, because a detached node still serves its own blocks.
    pub(crate) async fn nodes(&self) -> Result<v1::ListNodesResponse, DiscoveryError> {
        let deadline = self.config.deadline_after(None);
        self.cluster_choice.follow_successor(deadline).await;

        let failover = self.topology.failover();
        if let Some(Failover { detached, .. }) = &failover
            && let Ok(answer) = self.nodes_of(detached, failover_deadline(deadline)).await
            && !answer.is_detached
        {
            tracing::info!(node = %detached.address, "a node has recovered, and is used again");
            self.topology.set_failover(None);
            return Ok(answer);
        }

        let (address, answer) = self.nodes_of_any(deadline).await?;
        if !answer.is_detached {
            return Ok(answer);
        }

        let mut control_peers = self.topology.control_peers();
        let answering_peer = control_peers.iter().find(|peer| peer.address == address);
        let detached = match (failover, answering_peer) {
            // During a failover, the node to return to remains the one that was detached first.
            (Some(failover), _) => failover.detached,
            (None, Some(peer)) => Arc::clone(peer),
            (None, None) => return Ok(answer),
        };
        control_peers.retain(|peer| peer.address != address);
        if let Some((substitute, substitute_answer)) = self.find_substitute(control_peers, deadline).await {
            tracing::warn!(node = address, substitute = %substitute.address, "a node is detached from its cluster");
            self.topology.set_failover(Some(Failover { detached, substitute }));
            return Ok(substitute_answer);
        }

        // No node is better, so the client uses the list of the detached one.
        self.topology.set_failover(None);
        self.topology.update_nodes(&answer.nodes);
        Ok(answer)
    }

    /// Looks for a node to call in place of a detached one, by asking up to [`SUBSTITUTES_MAX`] of the `candidates`
    /// concurrently. Returns the first node that responds and is not detached itself, with its node list.
    async fn find_substitute(
        &self,
        candidates: Vec<Arc<ControlPeer>>,
        deadline: Instant,
    ) -> Option<(Arc<ControlPeer>, v1::ListNodesResponse)> {
        let mut calls = FuturesUnordered::new();
        for peer in candidates {
            if calls.len() == SUBSTITUTES_MAX {
                break;
            }
            if peer.health.admits(Instant::now()) {
                calls.push(async move {
                    let result = self.nodes_of(&peer, failover_deadline(deadline)).await;
                    (peer, result)
                });
            }
        }

        while let Some((peer, result)) = calls.next().await {
            if let Ok(answer) = result
                && !answer.is_detached
            {
                return Some((peer, answer));
            }
        }
        None
    }

    /// Requests the node list from each node in order, and updates the known nodes from the first response. Returns the
    /// responding node's address and the response. If no node responds, tries the node on this host. If that fails too,
    /// checks whether a seed has the wrong port, so that the error can name the right one.
    async fn nodes_of_any(
        &self,
        deadline: Instant,
    ) -> Result<(String, v1::ListNodesResponse), DiscoveryError> {
        let request = v1::ListNodesRequest::default();
        let attempts =
            self.peers.try_peers(request, deadline, RetryPolicy::AllNodes, request_nodes, |peer, result| {
                let seed = peer.address.clone();
                match self.accept_nodes(peer, result) {
                    Ok(answer) => ControlFlow::Break(Ok((seed, answer))),
                    Err(FailureCause::Refused(detail)) => {
                        ControlFlow::Break(Err(DiscoveryError::Refused { seed, detail }))
                    }
                    Err(cause) => ControlFlow::Continue(cause),
                }
            });

        // Seeds that drop packets use all the time, so the search runs beside late attempts. Without the boxes, the futures
        // of callers nest deeper than the compiler's default limit.
        let mut search = maybe_done(find_local_seed(&self.config, &self.topology, deadline).boxed());
        let search_when_late = async {
            tokio::time::sleep_until(halfway_to(deadline).into()).await;
            (&mut search).await;
            std::future::pending().await
        };
        let result = tokio::select! {
            biased;
            result = attempts => result,
            never = search_when_late => never,
        };
        let mut failures = match result {
            Ok(result) => return result,
            Err(failures) => failures,
        };

        if are_all_absent(&failures) {
            (&mut search).await;
            if let Some(Some((peer, answer))) = Pin::new(&mut search).take_output()
                && let Some(answer) = self.accept_local_seed(&peer, answer)
            {
                return Ok((peer.address.clone(), answer));
            }
        }
        examine_seeds(&self.config, &mut failures, deadline).boxed().await;
        Err(discovery_error(failures, self.config.cluster))
    }

    /// Continues with the node on this host in place of absent seeds. Returns its response, unless the client has meanwhile
    /// adopted another cluster.
    fn accept_local_seed(
        &self,
        peer: &ControlPeer,
        answer: v1::ListNodesResponse,
    ) -> Option<v1::ListNodesResponse> {
        let answer = self.accept_nodes(peer, Ok(answer)).ok()?;
        self.topology.set_substitute_seed(NodeId(answer.node_id));
        self.topology.choose_local_node();
        tracing::warn!(
            "no seed responds ({}); this client uses the node on its host at {}, which is in the same cluster",
            self.config.seeds.join(","),
            peer.address
        );
        Some(answer)
    }

    /// Requests the node list from one node, even if that node is paused. Updates the known nodes and the node's health.
    pub(crate) async fn nodes_of(
        &self,
        control_peer: &ControlPeer,
        until: Instant,
    ) -> Result<v1::ListNodesResponse, FailureCause> {
        let request = v1::ListNodesRequest::default();
        let call = self.peers.call_peer(control_peer, request, until, &request_nodes, |peer, result| {
            self.accept_nodes(peer, result)
        });
        call.await
    }

    /// Handles the result of one node list request: updates the known nodes, and records the outcome in the node's health.
    /// Returns the response, unless the call has failed or the node belongs to another cluster.
    fn accept_nodes(
        &self,
        control_peer: &ControlPeer,
        result: PeerResult<'_, v1::ListNodesResponse>,
    ) -> Result<v1::ListNodesResponse, FailureCause> {
        let answer = match result {
            Ok(answer) => answer,
            Err(failure) => return Err(record_read_failure(control_peer, failure)),
        };
        if let Err(cause) = self.topology.check_cluster(&answer.cluster_id, &answer.cluster_name) {
            control_peer.health.record_failure(cause.clone());
            return Err(cause);
        }
        control_peer.health.record_success();

        // A detached node's list is stale, and still shows that node as up. It must not overwrite a substitute's list.
        if !answer.is_detached || self.topology.failover().is_none() {
            self.topology.update_nodes(&answer.nodes);
        }
        self.topology.set_answering_node(control_peer, NodeId(answer.node_id));
        self.topology.choose_local_node();
        self.topology.set_lacks_metadata(NodeId(answer.node_id), answer.lacks_metadata);
        Ok(answer)
    }

    /// Returns the nodes for new blocks in preference order, usually the local node first. If no node is known to be up,
    /// first fetches the node list, in at most half the time until `deadline`. The result may be empty.
    pub(crate) async fn write_targets(
        self: &Arc<Self>,
        chain: &Chain,
        deadline: Instant,
    ) -> Vec<Arc<DataPeer>> {
        // The first key decides the order of the other nodes, so that different chains prefer different ones.
        let key_prefix = chain.keys()[0].0.first_chunk().expect("a key has 32 bytes");
        let spread = u64::from_le_bytes(*key_prefix);
        let targets = self.topology.write_targets(spread);
        if !targets.is_empty() {
            self.refresh_nodes_if_old();
            return targets;
        }

        // The error is ignored: without targets, a put reports every block as unreachable.
        let _ = tokio::time::timeout_at(halfway_to(deadline).into(), self.nodes()).await;
        self.topology.write_targets(spread)
    }

    /// Starts a background task that refreshes the list of nodes, if the list is old. The caller continues with the old
    /// list.
    pub(crate) fn refresh_nodes_if_old(self: &Arc<Self>) {
        if self.topology.begin_refresh(Instant::now()) {
            let discovery = Arc::clone(self);
            tokio::spawn(async move {
                if let Err(error) = discovery.nodes().await {
                    tracing::debug!(%error, "cannot refresh the node list");
                }
            });
        }
    }
}

/// Returns the deadline for asking a detached node or a possible substitute, within a discovery that ends at `deadline`.
fn failover_deadline(deadline: Instant) -> Instant {
    halfway_to(deadline).min(Instant::now() + SUBSTITUTE_TIMEOUT)
}

/// Requests the node list from one node.
///
/// The deadline header is removed. With it, tonic could terminate a timed-out call with its own error, which would count as a
/// node failure however short the time was.
async fn request_nodes(
    channel: Channel,
    mut request: Request<v1::ListNodesRequest>,
) -> Result<Response<v1::ListNodesResponse>, Status> {
    request.metadata_mut().remove("grpc-timeout");
    DirectoryClient::new(channel).list_nodes(request).await
}

/// Returns the error for a discovery in which no node in the client's cluster responded. If the first failure shows a
/// configuration mistake, the error names that mistake. Otherwise it is `Unreachable`, which callers retry.
fn discovery_error(failures: NodeFailures, configured_cluster: Option<ClusterId>) -> DiscoveryError {
    let are_all_about_certificates =
        failures.iter().all(|failure| matches!(failure.cause, FailureCause::Certificate(_)));
    let NodeFailure { address: seed, cause, .. } = failures.first().clone();
    match cause {
        // The configuration contradicts itself if it names both this seed and another cluster.
        FailureCause::OtherCluster(wrong) if configured_cluster.is_some() => {
            DiscoveryError::OtherCluster { seed, found: wrong.found, wanted: wrong.wanted.id }
        }
        FailureCause::TwoClusters(conflict) => DiscoveryError::TwoClusters(conflict),
        // A retry can succeed unless certificates are the only cause.
        FailureCause::Certificate(refusal) if are_all_about_certificates => {
            DiscoveryError::Certificate { seed, refusal }
        }
        _ => DiscoveryError::Unreachable(failures),
    }
}
