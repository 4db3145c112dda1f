//! Discovery of nodes, and the status of a single node.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use hearth_proto::v1::admin_client::AdminClient;
use hearth_proto::v1::directory_client::DirectoryClient;
use hearth_proto::{NodeId, v1};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::{CallFailure, ClientState, RetryPolicy, attempt_deadline, record_read_failure};
use crate::error::{DiscoveryError, StatusError};
use crate::health::{FailureCause, NodeFailures};
use crate::nodes::{ControlPeer, Failover};

/// Nodes that are asked at once whether they can replace a detached one.
const SUBSTITUTES_MAX: usize = 4;
/// Longest wait for their answers. In a cluster without a leader, every discovery may wait that long.
const SUBSTITUTE_TIMEOUT: Duration = Duration::from_millis(500);

impl ClientState {
    /// Refreshes the known nodes. The client leaves a node that is detached from its cluster, and returns when the node
    /// has recovered. If no other node is better, it stays, because a detached node still serves its own blocks.
    pub(crate) async fn nodes(&self) -> Result<v1::ListNodesResponse, DiscoveryError> {
        let deadline = self.deadline(None);
        self.follow_successor(deadline).await;
        let failover = self.topology.failover();
        let shortly = || attempt_deadline(deadline, 2).min(Instant::now() + SUBSTITUTE_TIMEOUT);
        if let Some(Failover { detached, .. }) = &failover
            && let Ok(answer @ v1::ListNodesResponse { is_detached: false, .. }) =
                self.nodes_of(detached, shortly()).await
        {
            tracing::info!(node = %detached.address, "a node has recovered, and is used again");
            self.topology.set_failover(None);
            return Ok(answer);
        }
        let (address, answer) = self.nodes_of_any(deadline).await?;
        if !answer.is_detached {
            return Ok(answer);
        }
        let (answered, others): (Vec<_>, Vec<_>) =
            self.topology.control_peers().into_iter().partition(|peer| peer.address == address);
        let Some(detached) = failover.map(|failover| failover.detached).or(answered.into_iter().next())
        else {
            return Ok(answer);
        };
        let mut calls = FuturesUnordered::new();
        for peer in others {
            if calls.len() < SUBSTITUTES_MAX && peer.health.admits(Instant::now()) {
                calls.push(async move { (self.nodes_of(&peer, shortly()).await, peer) });
            }
        }
        while let Some((other, substitute)) = calls.next().await {
            if let Ok(other @ v1::ListNodesResponse { is_detached: false, .. }) = other {
                tracing::warn!(node = address, substitute = %substitute.address, "a node is detached from its cluster");
                self.topology.set_failover(Some(Failover { detached, substitute }));
                return Ok(other);
            }
        }
        self.topology.set_failover(None);
        self.topology.update_nodes(&answer.nodes);
        Ok(answer)
    }

    /// Returns the address of the first node that answers, and its list of nodes.
    async fn nodes_of_any(
        &self,
        deadline: Instant,
    ) -> Result<(String, v1::ListNodesResponse), DiscoveryError> {
        let on_result = |control_peer: &ControlPeer,
                         result: Result<v1::ListNodesResponse, CallFailure<'_>>| {
            let seed = control_peer.address.clone();
            match self.accept_nodes(control_peer, result) {
                Ok(answer) => ControlFlow::Break(Ok((seed, answer))),
                Err(FailureCause::Refused(detail)) => {
                    ControlFlow::Break(Err(DiscoveryError::Refused { seed, detail }))
                }
                Err(cause) => ControlFlow::Continue(cause),
            }
        };
        let request = v1::ListNodesRequest {};
        match self.try_peers(request, deadline, RetryPolicy::AllNodes, request_nodes, on_result).await {
            Ok(result) => result,
            Err(mut failures) => {
                // Without the box, the futures of callers nest deeper than the compiler's default limit.
                self.detect_block_ports(&mut failures, deadline).boxed().await;
                Err(discovery_error(failures, self.config.cluster.is_some()))
            }
        }
    }

    /// Returns the nodes as one node knows them. The node is asked even if it is paused.
    pub(crate) async fn nodes_of(
        &self,
        control_peer: &ControlPeer,
        until: Instant,
    ) -> Result<v1::ListNodesResponse, FailureCause> {
        let on_result = |control_peer: &ControlPeer,
                         result: Result<v1::ListNodesResponse, CallFailure<'_>>| {
            self.accept_nodes(control_peer, result)
        };
        self.call_peer(control_peer, v1::ListNodesRequest {}, until, &request_nodes, on_result).await
    }

    /// Updates the known nodes from a response, and records the outcome in the node's health.
    fn accept_nodes(
        &self,
        control_peer: &ControlPeer,
        result: Result<v1::ListNodesResponse, CallFailure<'_>>,
    ) -> Result<v1::ListNodesResponse, FailureCause> {
        let answer = result.map_err(|failure| record_read_failure(control_peer, failure))?;
        if let Err(cause) = self.check_cluster(&answer.cluster_id, &answer.cluster_name) {
            control_peer.health.record_failure(cause.clone());
            return Err(cause);
        }
        control_peer.health.record_success();
        // The list of a detached node is frozen, and names that node as up.
        if !answer.is_detached || self.topology.failover().is_none() {
            self.topology.update_nodes(&answer.nodes);
        }
        self.topology.set_answering_node(control_peer, NodeId(answer.node_id));
        Ok(answer)
    }

    pub(crate) async fn status(&self, address: &str) -> Result<v1::ReadStatusResponse, StatusError> {
        let error = |problem: String| StatusError { address: address.to_owned(), problem };
        let control_peer = ControlPeer::new(address, self.config.tls.as_ref());
        let control_peer = control_peer.ok_or_else(|| error("malformed address; write HOST:PORT".into()))?;
        let mut service = AdminClient::new(control_peer.channel);
        let call = service.read_status(v1::ReadStatusRequest {});
        match tokio::time::timeout_at(self.deadline(None).into(), call).await {
            Ok(Ok(answer)) => Ok(answer.into_inner()),
            Ok(Err(status)) => Err(error(FailureCause::from_status(&status).to_string())),
            Err(_) => Err(error(FailureCause::Timeout.to_string())),
        }
    }

    /// Returns the status of a node, and fails if another node has its address.
    pub(crate) async fn node_status(&self, node: &v1::Node) -> Result<v1::ReadStatusResponse, StatusError> {
        let error = |problem: String| StatusError { address: node.control_address.clone(), problem };
        let status = self.status(&node.control_address).await?;
        self.check_cluster(&status.cluster_id, "").map_err(|cause| error(cause.to_string()))?;
        if status.node_id != node.node_id {
            return Err(error(format!("the address belongs to node {}", status.node_id)));
        }
        Ok(status)
    }

    /// Refreshes the list of nodes in the background if it is old, so that no call waits for it.
    pub(crate) fn refresh_nodes_if_old(self: &Arc<Self>) {
        if self.topology.begin_refresh(Instant::now()) {
            let state = Arc::clone(self);
            tokio::spawn(async move {
                if let Err(error) = state.nodes().await {
                    tracing::debug!(%error, "cannot refresh the list of nodes");
                }
            });
        }
    }
}

/// Leaves the deadline out of the request. With it, a call that times out could end with an error of tonic, which counts
/// as a failure of the node however short the time was.
async fn request_nodes(
    channel: Channel,
    mut request: Request<v1::ListNodesRequest>,
) -> Result<Response<v1::ListNodesResponse>, Status> {
    request.metadata_mut().remove("grpc-timeout");
    DirectoryClient::new(channel).list_nodes(request).await
}

/// Returns the error of a discovery in which no node of the client's cluster has answered.
fn discovery_error(failures: NodeFailures, has_configured_cluster: bool) -> DiscoveryError {
    // A retry can succeed unless certificates are the only cause.
    let has_other_cause =
        failures.iter().any(|failure| !matches!(failure.cause, FailureCause::Certificate(_)));
    match failures.first().cause.clone() {
        // The configuration contradicts itself if it names both this seed and another cluster.
        FailureCause::OtherCluster(wrong) if has_configured_cluster => DiscoveryError::OtherCluster {
            seed: failures.first().address.clone(),
            found: wrong.found,
            wanted: wrong.wanted.id,
        },
        FailureCause::TwoClusters(conflict) => DiscoveryError::TwoClusters(conflict),
        FailureCause::Certificate(refusal) if !has_other_cause => {
            DiscoveryError::Certificate { seed: failures.first().address.clone(), refusal }
        }
        _ => DiscoveryError::Unreachable(failures),
    }
}
