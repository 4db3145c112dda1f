//! Readiness of this node. If operators replace one node after the other, each as soon as all are ready, no group loses
//! its majority.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use hearth_proto::{GroupId, NodeId, v1};

use crate::config::{ClusterConfig, VOTERS_TARGET};
use crate::membership::{Introductions, Registration};
use crate::node::{ControlState, Leaders, NodeParts};
use crate::planted_bugs::PlantedBug;
use crate::raft::Members;
use crate::roles::{Role, Roles};
use crate::state::{is_retired, is_serving};

/// Decides whether this node has everything that it needs from its own cluster.
#[derive(Debug)]
pub(super) struct Readiness {
    config: Arc<ClusterConfig>,
    control: Arc<ControlState>,
    leaders: Arc<Leaders>,
    introductions: Arc<Introductions>,
    registration: Arc<Registration>,
    roles: Arc<Roles>,
    /// Whether every group has had all its voters since this process started.
    was_complete: AtomicBool,
}

impl Readiness {
    pub(super) fn new(
        parts: &NodeParts,
        introductions: Arc<Introductions>,
        registration: Arc<Registration>,
        roles: Arc<Roles>,
    ) -> Self {
        Self {
            config: parts.config.clone(),
            control: parts.control.clone(),
            leaders: parts.leaders.clone(),
            introductions,
            registration,
            roles,
            was_complete: AtomicBool::new(false),
        }
    }

    /// Why this node is not ready, for the operator; `None` if it is ready.
    pub(super) fn not_ready_reason(&self) -> Option<String> {
        if let Some(group) = self.leaders.leaderless_group() {
            let unreachable = self.leaders.unreachable_voters(group);
            if self.roles.is_cut_off() {
                return Some(format!(
                    "this storage node reaches no directory node, and serves only the blocks that it holds{unreachable}"
                ));
            }
            return Some(format!("group {group} has no leader{unreachable}"));
        }
        if self.registration.incarnation().is_none() {
            return Some("not registered with a leader of the cluster yet".into());
        }
        if self.was_complete.load(Ordering::Relaxed) || PlantedBug::MissingVotersIgnored.is_on() {
            return None;
        }
        let reason = self.incomplete_reason();
        if reason.is_none() {
            self.was_complete.store(true, Ordering::Relaxed);
        }
        reason
    }

    /// Why the groups lack a voter, or this node lacks its part of them.
    fn incomplete_reason(&self) -> Option<String> {
        // The role is read before the control state is locked, because that lock must not be taken twice.
        let role = self.roles.current();
        let control = self.control.read();
        let Some(own) = control.node(self.config.node_id) else {
            return Some("the metadata of the cluster has not arrived yet".into());
        };
        if self.introductions.start_count() > own.start_count.max(self.config.start_count) {
            return Some("the start counter of the data folder is not registered yet".into());
        }
        let mut memberships = vec![(GroupId::CONTROL, control.members())];
        if let Role::Directory(node) = &role {
            memberships
                .extend(node.groups().groups.iter().map(|group| (group.id(), group.replicated().members())));
        }
        let nodes: Vec<&v1::NodeRecord> = control.nodes().collect();
        for (group, members) in &memberships {
            if let Some(problem) =
                find_missing_voters(&nodes, own, members, self.config.expected_nodes as usize)
            {
                return Some(format!("group {group} {problem}"));
            }
        }
        // A retired member does not count. Its replacement would otherwise be ready as a storage node, while a directory
        // group still lacks the lost voter.
        let directory_nodes = control.members().all().filter(|member| !control.is_retired(*member)).count();
        let is_wanted = !own.storage_only && directory_nodes < control.wanted_directory_nodes() as usize;
        let needs_directory = is_wanted || control.has_member(self.config.node_id);
        if needs_directory && matches!(role, Role::Storage(_)) {
            return Some("the directory has not arrived yet".into());
        }
        None
    }
}

/// Why a group does not have all its voters yet, from the view of the node `own`.
///
/// A node that has just joined waits until all voters are up. A node that has restarted waits only for voters that the
/// leader is about to add: another voter may be down for long.
fn find_missing_voters(
    nodes: &[&v1::NodeRecord],
    own: &v1::NodeRecord,
    Members { voters, joint, .. }: &Members,
    expected_nodes: usize,
) -> Option<String> {
    let has_restarted = own.incarnation > 1;
    if has_restarted && PlantedBug::RestartedNodeReady.is_on() {
        return None;
    }
    // The leader confirms a registration before this node's replica applies it. Until then, the check below would not
    // count this node as a future voter.
    if own.state() == v1::NodeState::Down {
        return Some("has not replicated the registration of this node yet".into());
    }
    // Until the change ends, the previous voters are still needed for a quorum.
    if *joint {
        return Some("is changing its voters".into());
    }
    let is_voter = |node: &v1::NodeRecord| voters.contains(&NodeId(node.node_id));
    let candidates = nodes.iter().filter(|node| match node.state() {
        _ if is_retired(node) => false,
        v1::NodeState::Up => !node.storage_only,
        _ => is_voter(node),
    });
    let present = nodes.iter().filter(|node| is_voter(node)).filter(|node| {
        if has_restarted {
            return !is_retired(node);
        }
        // A voter with the address of this node is the lost node that this one replaces. It may still be listed as up.
        let is_replaced = node.node_id != own.node_id && node.control_address == own.control_address;
        is_serving(node) && !is_replaced
    });
    let is_forming = !has_restarted && nodes.len() < expected_nodes;
    let wanted = if is_forming { expected_nodes } else { candidates.count() }.min(VOTERS_TARGET);
    let present = present.count();
    (present < wanted).then(|| format!("has {present} of {wanted} voters"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(node_id: u64, incarnation: u64, state: v1::NodeState) -> v1::NodeRecord {
        let control_address = format!("h:{node_id}");
        v1::NodeRecord { node_id, incarnation, state: state.into(), control_address, ..Default::default() }
    }

    #[test]
    fn a_replacement_is_not_ready_before_its_replica_has_its_registration() {
        use v1::NodeState::{Down, Removed, Up};
        let nodes = [node(1, 1, Removed), node(2, 1, Up), node(3, 1, Up), node(4, 0, Down)];
        for voters in [vec![1, 2, 3], vec![2, 3]] {
            let voters = voters.into_iter().map(NodeId).collect();
            let members = Members { voters, learners: vec![NodeId(4)], joint: false };
            assert!(find_missing_voters(&nodes.each_ref(), &nodes[3], &members, 3).is_some());
        }
    }

    #[test]
    fn a_restarted_node_waits_only_for_voters_that_will_be_added() {
        use v1::NodeState::{Down, Removed, Up};
        for (case, states, voters, new, restarted) in [
            ("all vote", [Up, Up, Up], vec![1, 2, 3], true, true),
            ("one is about to vote", [Up, Up, Up], vec![1, 2], false, false),
            ("one is down", [Up, Up, Down], vec![1, 2, 3], false, true),
            ("one that never voted is down", [Up, Up, Down], vec![1, 2], true, true),
            ("one is removed, but still votes", [Up, Up, Removed], vec![1, 2, 3], true, true),
        ] {
            for (incarnation, expected) in [(1, new), (2, restarted)] {
                let own = node(1, incarnation, Up);
                let others = (2..).zip(&states[1..]).map(|(id, state)| node(id, 1, *state));
                let nodes: Vec<_> = std::iter::once(own.clone()).chain(others).collect();
                let nodes: Vec<_> = nodes.iter().collect();
                let voters = voters.iter().copied().map(NodeId).collect();
                let members = Members { voters, learners: Vec::new(), joint: false };
                let missing = find_missing_voters(&nodes, &own, &members, 0);
                assert_eq!(missing.is_none(), expected, "{case}, incarnation {incarnation}: {missing:?}");
                let changing = Members { joint: true, ..members };
                assert!(find_missing_voters(&nodes, &own, &changing, 0).is_some(), "{case}");
            }
        }
    }
}
