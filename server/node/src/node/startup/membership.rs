//! Decides which cluster a node belongs to: the recorded one, its seeds' cluster, or a new one.

use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use hearth_cluster::{DataDir, DiscoveryResult, JoinRequest, JoiningNode, Member, NodeAddresses, WaitReason};
use hearth_proto::{ClusterEpoch, ClusterId, ClusterName, NodeId};
use hearth_tls::Tls;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::callers::AccessControl;
use crate::config::Config;
use crate::http::NodeHealth;
use crate::node::services::serve_grpc;
use crate::node::{NodeError, listener_failed};

/// How long other nodes may take to close their connections before this one serves as a member. It is short, because
/// the start waits for it.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns this node's cluster and id, from the data directory if they are recorded there.
///
/// Otherwise the node waits until a cluster admits it or it may form one, and meanwhile responds to other nodes on `control`.
/// A node without seeds forms a cluster immediately. The new membership is saved in the data directory.
pub(super) async fn resolve(
    config: &Config,
    data_dir: &mut DataDir,
    addresses: &NodeAddresses,
    tls: Option<&Tls>,
    control: &mut TcpListener,
    health: &Arc<NodeHealth>,
    access: &AccessControl,
) -> Result<Member, NodeError> {
    if let Some(member) = data_dir.identity().member {
        return Ok(member);
    }
    let discovered = match joining_node(config, data_dir, addresses, tls) {
        Some(joining_node) => find_cluster(joining_node, tls, control, health, access).await?,
        None => DiscoveryResult::NoCluster,
    };

    let (member, cluster_name) = match discovered {
        DiscoveryResult::Admitted(grant) => {
            let member = Member {
                cluster_id: grant.cluster_id,
                epoch: grant.epoch,
                node_id: grant.node_id,
                founder: false,
            };
            (member, grant.cluster_name)
        }
        DiscoveryResult::NoCluster if config.storage_only => return Err(NodeError::StorageOnly),
        DiscoveryResult::NoCluster => (founding_member(config), new_cluster_name(config, addresses)),
    };
    data_dir.set_member(member, cluster_name)?;
    Ok(member)
}

/// Prepares the search for a cluster. Returns `None` if the node has no seeds to ask.
fn joining_node(
    config: &Config,
    data_dir: &DataDir,
    addresses: &NodeAddresses,
    tls: Option<&Tls>,
) -> Option<JoiningNode> {
    let identity = data_dir.identity();
    let seeds = [&config.seeds()[..], &identity.last_members].concat();
    if seeds.is_empty() {
        return None;
    }

    let request = JoinRequest {
        node_uuid: identity.uuid_bytes(),
        name: identity.name.clone(),
        zone: config.zone.clone().unwrap_or_default(),
        addresses: addresses.clone(),
        expected_cluster: config.cluster_id.or(identity.last_cluster),
        storage_only: config.storage_only,
    };
    // A storage node cannot form a cluster, so it only joins one.
    let expected_nodes = if config.storage_only { None } else { config.expected_nodes };
    Some(JoiningNode::new(request, seeds, config.cluster_name.clone(), expected_nodes, tls.cloned()))
}

/// Creates the membership of a node that forms a new cluster now: node id 1, a new epoch, and a cluster id that comes
/// from `--cluster-id` or else from that epoch.
fn founding_member(config: &Config) -> Member {
    let now_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
    // An earlier cluster may have the configured id. The epoch distinguishes the two.
    let epoch = ClusterEpoch::new(now_ms, *uuid::Uuid::new_v4().as_bytes());
    let cluster_id = config.cluster_id.unwrap_or(ClusterId(epoch.0));
    Member { cluster_id, epoch, node_id: NodeId(1), founder: true }
}

/// Returns the name of a cluster that this node forms.
fn new_cluster_name(config: &Config, addresses: &NodeAddresses) -> ClusterName {
    if let Some(name) = &config.cluster_name {
        return name.clone();
    }
    if config.seeds().is_empty() {
        // The first node in such a cluster is the seed for later nodes.
        return ClusterName::from_seeds(&[&addresses.control]);
    }
    ClusterName::from_seeds(&config.seeds())
}

/// Polls the seeds until a cluster admits this node or it may form one. Meanwhile a temporary gRPC server on `control`
/// responds to other nodes that look for a cluster, and refuses clients. `control` stays open for the node's real services.
async fn find_cluster(
    joining_node: JoiningNode,
    tls: Option<&Tls>,
    control: &mut TcpListener,
    health: &Arc<NodeHealth>,
    access: &AccessControl,
) -> Result<DiscoveryResult, NodeError> {
    health.set_waiting("asking the seeds of --join".into());
    let (kept_listener, discovery_listener) =
        share(control).map_err(|error| listener_failed("gRPC", &error))?;
    *control = kept_listener;

    let health_for_refusals = Arc::clone(health);
    let routes = joining_node.services().into_axum_router();
    let routes = routes.fallback(move || std::future::ready(refuse(&health_for_refusals)));
    let stop_serving = CancellationToken::new();
    let serve = serve_grpc(discovery_listener, routes.into(), tls.cloned(), access, stop_serving.clone());
    tokio::pin!(serve);

    let find = async {
        let result = joining_node.find_cluster(|reason: &WaitReason| report_waiting(health, reason)).await;
        stop_serving.cancel();
        result
    };
    let discovered = tokio::select! {
        discovered = find => discovered?,
        () = &mut serve => return Err(listener_failed("gRPC", &"it ended")),
    };
    // Connections that stay open do not delay the start.
    let _ended = tokio::time::timeout(DRAIN_TIMEOUT, serve).await;
    Ok(discovered)
}

/// Shows in the log and in `/readyz` why the node has no cluster yet.
fn report_waiting(health: &NodeHealth, reason: &WaitReason) {
    if matches!(reason, WaitReason::NameTaken { .. } | WaitReason::TwoClusters { .. }) {
        tracing::warn!("waiting for a cluster: {reason}");
    } else {
        tracing::info!("waiting for a cluster: {reason}");
    }
    health.set_waiting(reason.to_string());
}

/// Returns the `Unavailable` response that clients receive while this node has no cluster, with the reason for the wait.
/// They may repeat their call later or use another node.
fn refuse(health: &NodeHealth) -> axum::response::Response {
    let reason = health.not_ready_reason().unwrap_or_default();
    Status::unavailable(format!("this node does not belong to a cluster yet: {reason}")).into_http()
}

/// Returns two handles of one listening socket. A server closes its handle when it stops, and the other handle keeps the
/// port open.
fn share(listener: &TcpListener) -> std::io::Result<(TcpListener, TcpListener)> {
    Ok((duplicate(listener)?, duplicate(listener)?))
}

fn duplicate(listener: &TcpListener) -> std::io::Result<TcpListener> {
    let descriptor = listener.as_fd().try_clone_to_owned()?;
    TcpListener::from_std(std::net::TcpListener::from(descriptor))
}
