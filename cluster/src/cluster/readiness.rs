//! Node readiness. No group loses its majority if operators replace nodes one at a time, each time waiting until all nodes
//! are ready.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use hearth_proto::{GroupId, NodeId, planted_bug, v1};

use crate::config::{ClusterConfig, VOTERS_TARGET};
use crate::membership::{Introductions, Registration};
use crate::node::{ControlState, ControlView, Leaders, NodeParts};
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

        // A node that was ready once stays ready when another voter fails.
        if self.was_complete.load(Ordering::Relaxed) {
            return None;
        }
        planted_bug!(MissingVotersIgnored => return None);
        let reason = self.incomplete_reason();
        if reason.is_none() {
            self.was_complete.store(true, Ordering::Relaxed);
        }
        reason
    }

    /// Returns what keeps this node from becoming ready for the first time, as text for the operator: its registration has
    /// not arrived in the control state, a group is missing voters, or the node should have the directory and has not
    /// received it. Returns `None` if nothing is missing.
    fn incomplete_reason(&self) -> Option<String> {
        // The role is read before the control state is locked, because that lock must not be taken twice.
        let role = self.roles.current();
        let control = self.control.read();
        let Some(own_record) = control.node(self.config.node_id) else {
            return Some("the cluster metadata has not arrived yet".into());
        };

        // The counter may have advanced since this process started.
        let registered_start_count = own_record.start_count.max(self.config.start_count);
        if self.introductions.start_count() > registered_start_count {
            return Some("the data directory's start counter is not registered yet".into());
        }

        let mut members_by_group = vec![(GroupId::CONTROL, control.members())];
        if let Role::Directory(node) = &role {
            for group in &node.groups().groups {
                members_by_group.push((group.id(), group.replicated().members()));
            }
        }
        let nodes: Vec<&v1::NodeRecord> = control.nodes().collect();
        let expected_nodes = self.config.expected_nodes as usize;
        for (group, members) in &members_by_group {
            if let Some(problem) = find_missing_voters(&nodes, own_record, members, expected_nodes) {
                return Some(format!("group {group} {problem}"));
            }
        }

        if matches!(role, Role::Storage(_)) && needs_directory(&control, own_record) {
            return Some("the directory has not arrived yet".into());
        }
        None
    }
}

/// Whether a node has to wait for its copy of the directory before it is ready. That is so if it is a member of the
/// control group, or will become one because the cluster has too few directory nodes.
fn needs_directory(control: &ControlView<'_>, node: &v1::NodeRecord) -> bool {
    if control.has_member(NodeId(node.node_id)) {
        return true;
    }
    // A retired member does not count. Its replacement would otherwise be ready as a storage node, while a directory group is
    // still missing the lost voter.
    let directory_node_count = control.members().all().filter(|member| !control.is_retired(*member)).count();
    !node.storage_only && directory_node_count < control.wanted_directory_nodes() as usize
}

/// Returns why a group with these `members` does not have all its voters yet, as the end of a sentence that starts with the
/// group's name. Returns `None` if the node with `own_record` need not wait for the group. `nodes` are all cluster nodes, and
/// `expected_nodes` is the value of `--expect`.
///
/// A node that has just joined waits until all voters are up. A node that has restarted waits only for voters that the
/// leader is about to add: another voter may be down for long.
fn find_missing_voters(
    nodes: &[&v1::NodeRecord],
    own_record: &v1::NodeRecord,
    members: &Members,
    expected_nodes: usize,
) -> Option<String> {
    let has_restarted = own_record.incarnation > 1;
    planted_bug!(RestartedNodeReady => if has_restarted { return None; });

    // The leader confirms a registration before this node's replica applies it. Until then, the check below would not
    // count this node as a future voter.
    if own_record.state() == v1::NodeState::Down {
        return Some("has not replicated the registration of this node yet".into());
    }
    // Until the change ends, the previous voters are still needed for a quorum.
    if members.joint {
        return Some("is changing its voters".into());
    }

    let voters = nodes.iter().filter(|node| members.voters.contains(&NodeId(node.node_id)));
    let present_count = if has_restarted {
        voters.filter(|voter| !is_retired(voter)).count()
    } else {
        voters.filter(|voter| is_serving(voter) && !is_predecessor(voter, own_record)).count()
    };

    let is_cluster_forming = !has_restarted && nodes.len() < expected_nodes;
    let candidate_count = if is_cluster_forming {
        expected_nodes
    } else {
        nodes.iter().filter(|node| is_voter_candidate(node, members)).count()
    };
    let wanted_count = candidate_count.min(VOTERS_TARGET);
    if present_count < wanted_count {
        return Some(format!("has {present_count} of {wanted_count} voters"));
    }
    None
}

/// Whether `node` is a lost node that the node with `own_record` replaces: it has another id, but the same address. The
/// lost node may still be listed as up.
fn is_predecessor(node: &v1::NodeRecord, own_record: &v1::NodeRecord) -> bool {
    node.node_id != own_record.node_id && node.control_address == own_record.control_address
}

/// Whether a node may get a vote, or keeps the one that it has.
fn is_voter_candidate(node: &v1::NodeRecord, members: &Members) -> bool {
    if is_retired(node) {
        return false;
    }
    if node.state() == v1::NodeState::Up {
        return !node.storage_only;
    }
    // A node that is down or draining gets no new vote.
    members.voters.contains(&NodeId(node.node_id))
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
