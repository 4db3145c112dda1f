//! Cluster bootstrap on the first node, which becomes the only voter in every group.

use std::time::{Duration, Instant};

use hearth_proto::limits::PROPOSE_ATTEMPT_MS;
use hearth_proto::v1::command::Body;
use hearth_proto::{GroupId, NodeId, v1};

use crate::error::{BootstrapError, ProposeError};
use crate::node::NodeParts;
use crate::raft::Group;
use crate::roles::Roles;
use crate::state::command;

/// Timeout of bootstrapping, which needs an election with one voter and one commit. It allows several attempts.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_millis(PROPOSE_ATTEMPT_MS).saturating_mul(4);

/// Creates a new cluster on its first node: makes the node the only voter in the control group, commits the cluster's
/// identity there, and then makes the node the only voter in each directory group. A repeated call completes the steps that a
/// crash has interrupted.
pub(super) async fn bootstrap(
    node: &NodeParts,
    roles: &Roles,
    node_uuid: [u8; 16],
) -> Result<(), BootstrapError> {
    if node.config.node_id != NodeId(1) {
        return Err(BootstrapError::NotFirst(node.config.node_id));
    }
    // The first node calls this function at every start. After its first registration the cluster exists, and the
    // call must not wait for a leader.
    if has_registered(node) {
        return Ok(());
    }

    roles.start_groups().await.map_err(raft_error)?;
    let control_group = node.groups.control().ok_or_else(|| raft_error("the groups have stopped"))?;
    initialize(node, &control_group).await?;

    let group = GroupId::CONTROL;
    let deadline = Instant::now() + BOOTSTRAP_TIMEOUT;
    let command = bootstrap_command(node, node_uuid);
    let index = match node.proposer.propose(group, command, deadline).await {
        Ok((index, _)) => index,
        // The cluster exists and has removed its first node. Registration reports that, together with the fix.
        Err(ProposeError::Refused { reason: v1::RefusalReason::NodeRemoved, .. }) => return Ok(()),
        Err(error) => return Err(error.into()),
    };
    if node.reads.wait_applied(group, index, deadline).await.is_err() {
        let unreachable = node.leaders.unreachable_voters(group);
        return Err(ProposeError::Unknown { group, unreachable }.into());
    }
    // After a crash, the log may have a registration that this node had not applied at its start.
    if has_registered(node) {
        return Ok(());
    }

    // The number of groups comes from the control state, because an earlier start may have had another setting.
    roles.start_groups().await.map_err(raft_error)?;
    let directory = node.groups.directory().ok_or_else(|| raft_error("the groups have stopped"))?;
    for group in &directory.groups {
        initialize(node, group).await?;
    }
    Ok(())
}

/// Whether the control state shows that this node has ever registered.
fn has_registered(node: &NodeParts) -> bool {
    let control = node.control.read();
    control.node(node.config.node_id).is_some_and(|record| record.incarnation > 0)
}

/// Makes this node the only voter of a group that has no members yet.
async fn initialize(node: &NodeParts, group: &Group) -> Result<(), BootstrapError> {
    group.initialize(node.config.node_id, &node.config.addresses.control).await.map_err(raft_error)
}

/// The command that creates the cluster, with this node as its first member.
fn bootstrap_command(node: &NodeParts, node_uuid: [u8; 16]) -> v1::Command {
    let config = &node.config;
    let first_node = v1::AdmitNode {
        node_uuid: node_uuid.to_vec().into(),
        name: config.name.clone(),
        control_address: config.addresses.control.clone(),
        data_address: config.addresses.data.clone(),
        ..Default::default()
    };
    let bootstrap = v1::BootstrapCluster {
        cluster_id: config.cluster_id.0.to_vec().into(),
        first_node: Some(first_node),
        directory_groups: config.directory_groups.count(),
        // A new cluster has no older nodes, so it needs no `hearth upgrade finalize`.
        finalized_version: node.tuning.command_version,
    };
    command::new(Body::BootstrapCluster(bootstrap))
}

/// Wraps a failure to start or initialize a Raft group.
fn raft_error(cause: impl ToString) -> BootstrapError {
    BootstrapError::Raft(cause.to_string())
}
