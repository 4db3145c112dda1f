//! Raft group status for operators.

use hearth_proto::{GroupId, v1};

use crate::node::NodeParts;

/// The status of the control group and the directory groups. A storage node knows only their leaders and the directory
/// nodes.
pub(super) fn group_statuses(node: &NodeParts) -> Vec<v1::GroupStatus> {
    let is_storage_node = node.control.is_storage_node();
    let mut statuses = Vec::new();
    for group in node.control.group_ids() {
        let local_group = node.groups.find(group);
        let mut status = match &local_group {
            Some(local_group) if !is_storage_node => local_group.status(),
            _ => relayed_status(node, group),
        };
        if let Some(local_group) = &local_group
            && let Some(reason) = local_group.stopped()
        {
            status.stopped = reason.to_string();
        }

        // Raft keeps naming a leader that is gone, so only a confirmed one counts. On the wire, zero stands for none.
        let leader = if node.leaders.has_leader(group) { node.leaders.leader(group) } else { None };
        status.leader = leader.map_or(0, |leader| leader.0);
        let is_directory_group = group != GroupId::CONTROL;
        status.is_full = is_directory_group && !is_storage_node && node.groups.is_directory_full();
        statuses.push(status);
    }
    statuses
}

/// Returns a group's status as far as the control state shows it, for a node that does not run the group itself. All groups
/// have the same directory nodes, so the control group's members stand in for those of `group`.
fn relayed_status(node: &NodeParts, group: GroupId) -> v1::GroupStatus {
    let control = node.control.read();
    let mut status = v1::GroupStatus { group_id: group.0, ..Default::default() };
    if group == GroupId::CONTROL {
        status.applied_index = control.applied_index();
    }
    // A new directory node must not report the members of a group that it has not started yet.
    if !control.has_member(node.config.node_id) {
        let members = control.members();
        status.voters = members.voters.iter().map(|node| node.0).collect();
        status.learners = members.learners.iter().map(|node| node.0).collect();
    }
    status
}
