//! Joining: a node without an identity requests one from any member of a cluster.

use std::time::{Duration, Instant};

use hearth_proto::v1::cluster_client::ClusterClient;
use hearth_proto::{ClusterEpoch, ClusterId, ClusterName, NodeId, v1};
use hearth_tls::Tls;
use tonic::transport::Channel;
use tonic::{Code, Request};
use v1::RefusalReason;
use v1::join_cluster_response::Result as JoinReply;

use super::seeds::describe_cause;
use crate::config::{NodeAddresses, PROPOSE_RETRY_MS};
use crate::error::JoinError;
use crate::raft::endpoint;
use crate::state::command;

/// Pause after a refusal whose cause may end by itself. It is long, because each attempt adds an entry to the log.
pub(super) const REFUSED_PAUSE: Duration = Duration::from_millis(500);

const _: () = assert!(
    (PROPOSE_RETRY_MS as u128) < REFUSED_PAUSE.as_millis(),
    "the pauses between attempts to join grow from the first value to the second one"
);

/// Properties of a node that asks to join.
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

/// The outcome of one join attempt.
enum JoinAttempt {
    /// The node was admitted, or repeating the request would not help.
    Final(Result<JoinGrant, JoinError>),
    /// The member was not reached, or could not respond.
    Failed(JoinError),
    /// The member responded that the cluster cannot admit the node yet.
    Deferred(JoinError),
}

/// Requests an identity from a cluster member, over TLS if certificates are given. Any member can handle the request, and the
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
        command_version: command::newest_version(),
        storage_only: request.storage_only,
        zone: request.zone,
    };

    let mut last_error =
        JoinError::Unreachable { seed: seed.to_owned(), detail: "the deadline has passed".into() };
    let mut backoff = Duration::from_millis(PROPOSE_RETRY_MS);
    loop {
        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return Err(last_error);
        }
        let attempt = match tokio::time::timeout(remaining, hearth_tls::connect_grpc(&endpoint, tls)).await {
            Ok(Ok(channel)) => attempt_join(seed, channel, message.clone(), expected, deadline).await,
            Ok(Err(error)) => {
                let detail = describe_cause(&error);
                JoinAttempt::Failed(JoinError::Unreachable { seed: seed.to_owned(), detail })
            }
            Err(_elapsed) => return Err(last_error),
        };

        let pause = match attempt {
            JoinAttempt::Final(result) => return result,
            JoinAttempt::Failed(error) => {
                last_error = error;
                backoff
            }
            JoinAttempt::Deferred(error) => {
                last_error = error;
                REFUSED_PAUSE
            }
        };
        let remaining = deadline.saturating_duration_since(Instant::now());
        tokio::time::sleep(pause.min(remaining)).await;
        // The pause grows, because hundreds of nodes may wait for their admission at the same time.
        backoff = (backoff * 2).min(REFUSED_PAUSE);
    }
}

/// Sends the request to join once, and classifies the result by whether and how soon the caller should repeat the
/// request. `expected` is the id that the member's cluster must have, if any.
async fn attempt_join(
    seed: &str,
    channel: Channel,
    message: v1::JoinClusterRequest,
    expected: Option<ClusterId>,
    deadline: Instant,
) -> JoinAttempt {
    let timeout = deadline.saturating_duration_since(Instant::now());
    let mut request = Request::new(message);
    request.set_timeout(timeout);

    let mut client = ClusterClient::new(channel);
    let response = match tokio::time::timeout(timeout, client.join_cluster(request)).await {
        Ok(Ok(response)) => response.into_inner(),
        Ok(Err(status)) if matches!(status.code(), Code::Unimplemented | Code::InvalidArgument) => {
            return JoinAttempt::Final(Err(refused(seed, status.message())));
        }
        Ok(Err(status)) => return JoinAttempt::Failed(not_admitted_yet(seed, status.message())),
        Err(_elapsed) => return JoinAttempt::Failed(not_admitted_yet(seed, "no response in time")),
    };

    match parse_response(seed, response, expected) {
        Err(error @ JoinError::NotAdmittedYet { .. }) => JoinAttempt::Deferred(error),
        result => JoinAttempt::Final(result),
    }
}

/// Returns the identity in a member's response, unless the member has refused or belongs to an unexpected cluster.
fn parse_response(
    seed: &str,
    response: v1::JoinClusterResponse,
    expected: Option<ClusterId>,
) -> Result<JoinGrant, JoinError> {
    let cluster_id = ClusterId::try_from(&response.cluster_id[..]).map_err(|error| refused(seed, error))?;
    if let Some(expected) = expected
        && expected != cluster_id
    {
        return Err(JoinError::OtherCluster { seed: seed.to_owned(), found: cluster_id, expected });
    }

    let node_id = match response.result {
        Some(JoinReply::NodeId(0)) | None => return Err(refused(seed, "it returned no node id")),
        Some(JoinReply::NodeId(id)) => NodeId(id),
        Some(JoinReply::Refused(refusal)) => return Err(error_of_refusal(seed, refusal)),
    };
    let epoch = ClusterEpoch::try_from(&response.epoch[..]).map_err(|error| refused(seed, error))?;
    Ok(JoinGrant { cluster_id, cluster_name: response.cluster_name.into(), epoch, node_id })
}

/// Converts a member's refusal into the error by which the caller decides whether to retry.
fn error_of_refusal(seed: &str, refusal: v1::CommandRefused) -> JoinError {
    match refusal.reason() {
        // Another node is about to bootstrap the cluster.
        RefusalReason::NotFounded => not_admitted_yet(seed, refusal.detail),
        RefusalReason::NameTaken => JoinError::NameTaken { detail: refusal.detail },
        RefusalReason::OldFolder => JoinError::OldFolder { seed: seed.to_owned(), detail: refusal.detail },
        _ => refused(seed, refusal.detail),
    }
}

fn refused(seed: &str, detail: impl ToString) -> JoinError {
    JoinError::Refused { seed: seed.to_owned(), detail: detail.to_string() }
}

fn not_admitted_yet(seed: &str, detail: impl ToString) -> JoinError {
    JoinError::NotAdmittedYet { seed: seed.to_owned(), detail: detail.to_string() }
}
