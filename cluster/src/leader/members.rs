//! Changes the members of each group that this node leads to the intended ones, one step at a time.

use std::time::{Duration, Instant};

use hearth_proto::limits::VOTER_LOST_AFTER_MS;
use hearth_proto::v1::command::Body;
use hearth_proto::{GroupId, NodeId, v1};

use super::propose_to_group;
use super::voters::{MembershipStep, MembershipView, VoterCandidate};
use crate::config::PROPOSE_ATTEMPT_MS;
use crate::node::LocalNode;
use crate::raft::{Group, GroupError};
use crate::state::{PENDING_NODES_MAX, State, is_pending};

/// How long a node may take to register after it was admitted.
const REGISTRATION_LIMIT: Duration = Duration::from_millis(VOTER_LOST_AFTER_MS);
/// How long one change of members may delay the other leader duties.
const MEMBER_CHANGE_LIMIT: Duration = Duration::from_millis(PROPOSE_ATTEMPT_MS);

impl LocalNode {
    /// Updates the set of nodes that are down. Called at each tick of the leader duties.
    pub(super) fn update_down_nodes(&self) {
        if self.is_storage_node() {
            return self.down_nodes.update(std::iter::empty(), Instant::now());
        }
        let replicated = self.control_state();
        let State::Control(control) = &replicated.state else { return };
        let down = control.nodes().filter(|node| node.state() == v1::NodeState::Down);
        self.down_nodes.update(down.map(|node| NodeId(node.node_id)), Instant::now());
    }

    /// Removes nodes that have been down for so long that they will not return. Called at each tick while this node leads
    /// the control group. The time counts from when this process first saw them down.
    pub(super) async fn remove_lost_nodes(&self) {
        let (now, limit) = (Instant::now(), Duration::from_millis(self.tuning.remove_down_after_ms));
        let lost = {
            let replicated = self.control_state();
            let State::Control(control) = &replicated.state else { return };
            let is_crowded = control.pending_nodes() > PENDING_NODES_MAX / 2;
            let is_lost = |node: &&v1::NodeRecord| {
                // A node that was admitted just now needs time to register. If too many such nodes are pending, they
                // get only that time, because most of them then come from forged requests.
                let limit = match node.incarnation {
                    _ if is_crowded && is_pending(node) => REGISTRATION_LIMIT,
                    0 => limit.max(REGISTRATION_LIMIT),
                    _ => limit,
                };
                let id = NodeId(node.node_id);
                node.state() == v1::NodeState::Down
                    && self.down_nodes.down_for(id, now) > limit
                    && self.removal_risk(control, id).is_none()
            };
            control.nodes().find(is_lost).map(|node| NodeId(node.node_id))
        };
        let Some(node) = lost else { return };
        let remove = v1::RemoveNode { node_id: node.0, force: true };
        if propose_to_group(&self.control, Body::RemoveNode(remove)).await {
            tracing::warn!(%node, "removed: it was down for longer than --remove-down-after-s");
        }
    }

    /// Takes the next step towards the intended members, if there is one.
    pub(super) async fn advance_membership(&self, group: &Group) {
        let (candidates, wanted_members) = self.candidates(group.id());
        let members = group.membership();
        let step = MembershipView {
            leader: self.node_id(),
            candidates: &candidates,
            members: &members,
            wanted_members,
            is_caught_up: |node| group.is_caught_up(node),
        }
        .next_step();
        let Some(step) = step else { return };
        let change = async {
            match &step {
                MembershipStep::FinishChange => group.finish_change().await,
                MembershipStep::TransferLeadership(to) => group.transfer_leadership(*to).await,
                MembershipStep::AddLearner(node, address) => group.add_learner(*node, address).await,
                MembershipStep::RemoveLearner(node) => group.remove_learner(*node).await,
                MembershipStep::ChangeVoters { add, remove } => group.change_voters(*add, *remove).await,
            }
        };
        let result: Result<(), GroupError> = match tokio::time::timeout(MEMBER_CHANGE_LIMIT, change).await {
            Ok(result) => result,
            Err(_) => {
                tracing::debug!(group = %group.id(), ?step, "a change of members has not ended in time");
                return;
            }
        };
        match result {
            Ok(()) => tracing::info!(group = %group.id(), ?step, "members changed"),
            Err(error) => tracing::debug!(group = %group.id(), ?step, %error, "members not changed yet"),
        }
    }

    /// The nodes that may be or are members of a group, and the wanted number of members. The control leader chooses the
    /// directory nodes, and the directory groups follow its choice.
    fn candidates(&self, group: GroupId) -> (Vec<VoterCandidate>, usize) {
        let (now, limit) = (Instant::now(), Duration::from_millis(self.tuning.voter_lost_after_ms));
        let followers = self.all_groups().skip(1).filter(|_| group == GroupId::CONTROL);
        let other_voters: Vec<NodeId> = followers.flat_map(|other| other.membership().voters).collect();
        let replicated = self.control_state();
        let State::Control(control) = &replicated.state else { return (Vec::new(), 0) };
        let (directory_nodes, is_control) = (replicated.members(), group == GroupId::CONTROL);
        let candidate = |node: &v1::NodeRecord| {
            let id = NodeId(node.node_id);
            let serving = control.serving_incarnation(id).is_some();
            VoterCandidate {
                node: id,
                address: node.control_address.clone(),
                zone: node.zone.clone(),
                serving,
                draining: node.draining,
                removed: node.state() == v1::NodeState::Removed,
                storage_only: node.storage_only || !is_control && !directory_nodes.contains(id),
                votes_elsewhere: other_voters.contains(&id),
                lost: !serving && self.down_nodes.down_for(id, now) > limit,
            }
        };
        let wanted = if is_control { control.wanted_directory_nodes() as usize } else { usize::MAX };
        (control.nodes().map(candidate).collect(), wanted)
    }
}
