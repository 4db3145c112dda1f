//! The check that no group loses its majority when a node is removed.

use std::sync::Arc;

use hearth_proto::NodeId;

use crate::raft::Group;
use crate::state::Control;

/// Explains why `node` cannot be removed from the cluster, or returns `None` if it can. The removal is unsafe if the node
/// votes in a group in which no majority of the other voters is up, and no other node can replace it.
///
/// A leader would never take such a voter out of its group. This check reports the problem before the removal is
/// committed.
pub(crate) fn removal_risk(control: &Control, groups: &[Arc<Group>], node: NodeId) -> Option<String> {
    if control.is_removed(node) {
        return None;
    }
    groups.iter().find_map(|group| risk_in_group(control, group, node))
}

/// Explains to the operator why one group would have no majority without `node`. Returns `None` if the node does not vote
/// in the group, if another node can replace it, or if a majority of the other voters is up.
fn risk_in_group(control: &Control, group: &Group, node: NodeId) -> Option<String> {
    let voters = group.membership().voters;
    if !voters.contains(&node) || has_replacement(control, &voters) {
        return None;
    }

    let other_voters: Vec<NodeId> = voters.into_iter().filter(|id| *id != node).collect();
    let down_voters: Vec<String> =
        other_voters.iter().filter(|id| !is_up(control, **id)).map(ToString::to_string).collect();
    let up_count = other_voters.len() - down_voters.len();
    if up_count > other_voters.len() / 2 {
        return None;
    }

    let group = group.id();
    if let Some(leaving) = other_voters.iter().find(|id| control.is_retired(**id)) {
        return Some(format!("node {leaving} has not left group {group} yet; retry in a few seconds"));
    }
    let cause = if down_voters.is_empty() {
        "it is its last voter".to_owned()
    } else {
        format!("of its other voters, {} are down", down_voters.join(", "))
    };
    Some(format!("group {group} cannot lose node {node}: {cause}; add a node first, without --storage-only"))
}

/// Whether a node that does not vote yet could become a voter.
fn has_replacement(control: &Control, voters: &[NodeId]) -> bool {
    control.nodes().any(|record| {
        let id = NodeId(record.node_id);
        !voters.contains(&id) && is_up(control, id) && !record.storage_only && !record.draining
    })
}

/// Whether a node serves, which a draining node does too.
fn is_up(control: &Control, node: NodeId) -> bool {
    control.serving_incarnation(node).is_some()
}
