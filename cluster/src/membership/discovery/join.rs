//! Joining: a node without an identity requests one from any member of a cluster.

use std::time::{Duration, Instant};

use hearth_proto::v1::cluster_client::ClusterClient;
use hearth_proto::{ClusterEpoch, ClusterId, ClusterName, NodeId, v1};
use hearth_tls::Tls;
use tonic::transport::Channel;
use tonic::{Code, Request};
use v1::RefusalReason;
use v1::join_cluster_response::Result as JoinReply;

use crate::config::{NodeAddresses, PROPOSE_RETRY_MS};
use crate::error::JoinError;
use crate::raft::endpoint;
use crate::state::command;

/// Pause after a refusal whose cause may end by itself. It is long, because each attempt adds an entry to the log.
pub(super) const REFUSED_PAUSE: Duration = Duration::from_millis(500);

/// Properties of a node that requests to join.
#[derive(Clone, Debug)]
pub struct JoinRequest {
    /// Random bytes that the node keeps permanently. The same bytes always get the same node id.
    pub node_uuid: [u8; 16],
    /// Name of the node in listings.
    pub name: String,
    /// Failure domain of the node.
    pub zone: String,
    /// Addresses at which other nodes reach it. The leader connects to them, so the services must be mounted soon.
    pub addresses: NodeAddresses,
    /// The cluster that the node belongs to, if it belongs to one already.
    pub expected_cluster: Option<ClusterId>,
    /// True for a node that never becomes a directory node.
    pub storage_only: bool,
}

/// The identity that a node received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinGrant {
    /// The cluster that the node belongs to from now on.
    pub cluster_id: ClusterId,
    /// The name of that cluster.
    pub cluster_name: ClusterName,
    /// The current epoch of that cluster.
    pub epoch: ClusterEpoch,
    /// The node's id in that cluster.
    pub node_id: NodeId,
}

/// Requests an identity from a member of a cluster, over TLS if certificates are given. Any member can answer, and the
/// call may be repeated.
///
/// # Errors
/// [`JoinError`], at the latest at the deadline. After `Unreachable`, `NotAdmittedYet` and `NameTaken` the caller retries
/// later or tries another seed. The other errors need a changed configuration.
pub async fn request_join(
    seed: &str,
    request: JoinRequest,
    tls: Option<&Tls>,
    deadline: Instant,
) -> Result<JoinGrant, JoinError> {
    let endpoint = endpoint(seed).map_err(|error| JoinError::BadAddress { seed: error.address })?;
    let expected = request.expected_cluster;
    let message = v1::JoinClusterRequest {
        node_uuid: request.node_uuid.to_vec().into(),
        name: request.name,
        control_address: request.addresses.control,
        data_address: request.addresses.data,
        expected_cluster_id: expected.map(|id| id.0.to_vec()).unwrap_or_default().into(),
        command_version: command::VERSION,
        storage_only: request.storage_only,
        zone: request.zone,
    };
    let mut last = JoinError::Unreachable { seed: seed.to_owned(), detail: "the deadline has passed".into() };
    let mut backoff = Duration::from_millis(PROPOSE_RETRY_MS);
    loop {
        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return Err(last);
        }
        // The pause grows, because hundreds of nodes may wait for their admission at the same time.
        let mut pause = backoff;
        backoff = (backoff * 2).min(REFUSED_PAUSE);
        match tokio::time::timeout(remaining, hearth_tls::connect_grpc(&endpoint, tls)).await {
            Ok(Ok(channel)) => match send_join(seed, channel, message.clone(), deadline).await {
                Ok(response) => match parse_response(seed, response, expected) {
                    Err(error @ JoinError::NotAdmittedYet { .. }) => (last, pause) = (error, REFUSED_PAUSE),
                    result => return result,
                },
                Err(error @ JoinError::NotAdmittedYet { .. }) => last = error,
                Err(error) => return Err(error),
            },
            Ok(Err(error)) => {
                let cause = std::error::Error::source(&error).map_or(error.to_string(), ToString::to_string);
                last = JoinError::Unreachable { seed: seed.to_owned(), detail: cause };
            }
            Err(_) => return Err(last),
        }
        let remaining = deadline.saturating_duration_since(Instant::now());
        tokio::time::sleep(remaining.min(pause)).await;
    }
}

async fn send_join(
    seed: &str,
    channel: Channel,
    message: v1::JoinClusterRequest,
    deadline: Instant,
) -> Result<v1::JoinClusterResponse, JoinError> {
    let limit = deadline.saturating_duration_since(Instant::now());
    let mut request = Request::new(message);
    request.set_timeout(limit);
    let not_yet = |detail: String| JoinError::NotAdmittedYet { seed: seed.to_owned(), detail };
    match tokio::time::timeout(limit, ClusterClient::new(channel).join_cluster(request)).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => match status.code() {
            Code::Unimplemented | Code::InvalidArgument => {
                Err(JoinError::Refused { seed: seed.to_owned(), detail: status.message().to_owned() })
            }
            _ => Err(not_yet(status.message().to_owned())),
        },
        Err(_) => Err(not_yet("no answer in time".into())),
    }
}

fn parse_response(
    seed: &str,
    response: v1::JoinClusterResponse,
    expected: Option<ClusterId>,
) -> Result<JoinGrant, JoinError> {
    let refused = |detail: String| JoinError::Refused { seed: seed.to_owned(), detail };
    let found = ClusterId::try_from(&response.cluster_id[..]).map_err(|error| refused(error.to_string()))?;
    if let Some(expected) = expected
        && expected != found
    {
        return Err(JoinError::OtherCluster { seed: seed.to_owned(), found, expected });
    }
    match response.result {
        Some(JoinReply::NodeId(id)) if id != 0 => {
            let epoch =
                ClusterEpoch::try_from(&response.epoch[..]).map_err(|error| refused(error.to_string()))?;
            Ok(JoinGrant {
                cluster_id: found,
                cluster_name: response.cluster_name.into(),
                epoch,
                node_id: NodeId(id),
            })
        }
        Some(JoinReply::Refused(refusal)) => match refusal.reason() {
            // Another node is about to bootstrap the cluster.
            RefusalReason::NotFounded => {
                Err(JoinError::NotAdmittedYet { seed: seed.to_owned(), detail: refusal.detail })
            }
            RefusalReason::NameTaken => Err(JoinError::NameTaken { detail: refusal.detail }),
            RefusalReason::OldFolder => {
                Err(JoinError::OldFolder { seed: seed.to_owned(), detail: refusal.detail })
            }
            _ => Err(refused(refusal.detail)),
        },
        _ => Err(refused("it returned no node id".into())),
    }
}
