//! Decides to which cluster a node belongs: the recorded one, one that its seeds belong to, or a new one.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use hearth_cluster::{DataDir, DiscoveryResult, JoinRequest, JoiningNode, Member, NodeAddresses, WaitReason};
use hearth_proto::{ClusterEpoch, ClusterId, ClusterName, NodeId};
use hearth_tls::Tls;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::services::serve_grpc;
use super::{NodeError, listener_failed};
use crate::callers::AccessControl;
use crate::config::Config;
use crate::http::NodeHealth;

/// How long other nodes may take to close their connections before this one serves as a member.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the membership of the node, and records a new one in its folder. A node without a cluster waits here until a
/// seed belongs to one, or until it may form one. Meanwhile it answers the other nodes on `control`.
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
    let identity = data_dir.identity();
    let seeds = [&config.join[..], &identity.last_members].concat();
    let found = if seeds.is_empty() {
        DiscoveryResult::NoCluster
    } else {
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
        let joining_node =
            JoiningNode::new(request, seeds, config.cluster_name.clone(), expected_nodes, tls.cloned());
        find_cluster(joining_node, tls, control, health, access).await?
    };
    let cluster_name = match &found {
        DiscoveryResult::Admitted(grant) => grant.cluster_name.clone(),
        DiscoveryResult::NoCluster => new_cluster_name(config, addresses),
    };
    let member = match found {
        DiscoveryResult::Admitted(grant) => Member {
            cluster_id: grant.cluster_id,
            epoch: grant.epoch,
            node_id: grant.node_id,
            founder: false,
        },
        DiscoveryResult::NoCluster if config.storage_only => return Err(NodeError::StorageOnly),
        DiscoveryResult::NoCluster => {
            let now_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
            let epoch = ClusterEpoch::new(now_ms, *uuid::Uuid::new_v4().as_bytes());
            Member {
                cluster_id: config.cluster_id.unwrap_or(ClusterId(epoch.0)),
                // An earlier cluster may have the configured id.
                epoch,
                node_id: NodeId(1),
                founder: true,
            }
        }
    };
    data_dir.set_member(member, cluster_name)?;
    Ok(member)
}

/// Returns the name of a cluster that this node forms.
fn new_cluster_name(config: &Config, addresses: &NodeAddresses) -> ClusterName {
    if let Some(name) = &config.cluster_name {
        return name.clone();
    }
    if config.join.is_empty() {
        // The first node of such a cluster is the seed of the later ones.
        return ClusterName::from_seeds(&[&addresses.control]);
    }
    ClusterName::from_seeds(&config.join)
}

/// Looks for a cluster, and answers other nodes that do the same.
async fn find_cluster(
    joining_node: JoiningNode,
    tls: Option<&Tls>,
    control: &mut TcpListener,
    health: &Arc<NodeHealth>,
    access: &AccessControl,
) -> Result<DiscoveryResult, NodeError> {
    let failed = |error: &dyn std::fmt::Display| listener_failed("gRPC", &error.to_string());
    health.set_waiting("asking the seeds of --join".into());
    let (listener, serving) = share(control).map_err(|error| failed(&error))?;
    *control = listener;
    let found = CancellationToken::new();
    let waiting = Arc::clone(health);
    let refusal = move || std::future::ready(refuse(&waiting));
    let routes = joining_node.services().into_axum_router().fallback(refusal).into();
    let serve = serve_grpc(serving, routes, tls.cloned(), access, found.clone());
    let find = async {
        let report = |reason: &WaitReason| {
            if matches!(reason, WaitReason::NameTaken { .. } | WaitReason::TwoClusters { .. }) {
                tracing::warn!("waiting for a cluster: {reason}");
            } else {
                tracing::info!("waiting for a cluster: {reason}");
            }
            health.set_waiting(reason.to_string());
        };
        let result = joining_node.find_cluster(report).await;
        found.cancel();
        result
    };
    tokio::pin!(serve);
    let found = tokio::select! {
        found = find => found?,
        () = &mut serve => return Err(failed(&"it ended")),
    };
    // Connections that stay open do not delay the start.
    let _ended = tokio::time::timeout(DRAIN_TIMEOUT, serve).await;
    Ok(found)
}

/// Answers calls of clients, which may repeat them later or use another node.
fn refuse(health: &NodeHealth) -> axum::response::Response {
    let reason = health.not_ready_reason().unwrap_or_default();
    Status::unavailable(format!("this node does not belong to a cluster yet: {reason}")).into_http()
}

/// Returns two handles of one listening socket, so that it keeps accepting connections when one of them is closed.
fn share(listener: &TcpListener) -> std::io::Result<(TcpListener, TcpListener)> {
    use std::os::fd::AsFd;
    let handle = || {
        let socket = std::net::TcpListener::from(listener.as_fd().try_clone_to_owned()?);
        TcpListener::from_std(socket)
    };
    Ok((handle()?, handle()?))
}
