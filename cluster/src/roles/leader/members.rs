//! Membership reconciliation: moves each group that this node leads towards its intended members, one step at a time.

use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_proto::limits::{PROPOSE_ATTEMPT_MS, REPLACE_DOWN_AFTER_MS};
use hearth_proto::v1::command::Body;
use hearth_proto::{GroupId, NodeId, planted_bug, v1};

use super::propose_to_group;
use super::voters::{MembershipStep, MembershipView, VoterCandidate};
use crate::config::Tuning;
use crate::membership::DownNodes;
use crate::node::{ControlState, LeaderChange, LinkDiagnosis, Links, LocalGroups, NodeParts, removal_risk};
use crate::raft::{Group, GroupError, Peers};
use crate::state::{PENDING_NODES_MAX, is_pending, is_retired, is_serving};

/// How long a node may take to register after it was admitted. Until then it is listed as down, so it gets the time that
/// a directory node which is down has to return.
const REGISTRATION_LIMIT: Duration = Duration::from_millis(REPLACE_DOWN_AFTER_MS);
/// How long one change of members may delay the other leader duties: as long as a proposal may.
const MEMBER_CHANGE_LIMIT: Duration = Duration::from_millis(PROPOSE_ATTEMPT_MS);

/// Adds, promotes and removes the members of the groups that this node leads.
#[derive(Debug)]
pub(super) struct MemberChanges {
    tuning: Tuning,
    control: Arc<ControlState>,
    groups: Arc<LocalGroups>,
    links: Arc<Links>,
    peers: Peers,
    down_nodes: DownNodes,
}

impl MemberChanges {
    pub(super) fn new(parts: &NodeParts) -> Self {
        Self {
            tuning: parts.tuning.clone(),
            control: parts.control.clone(),
            groups: parts.groups.clone(),
            links: parts.links.clone(),
            peers: parts.peers.clone(),
            down_nodes: DownNodes::default(),
        }
    }

    /// Records which nodes the control state lists as down, to measure how long each has been down. Called at each tick
    /// of the leader duties.
    pub(super) fn update_down_nodes(&self) {
        // On a node without groups the ticks pause, and a node could return and fail again unnoticed. All times are
        // therefore forgotten.
        if self.control.is_storage_node() || self.groups.control().is_none() {
            self.down_nodes.update(std::iter::empty(), Instant::now());
            return;
        }
        let control = self.control.read();
        let down = control.nodes().filter(|node| node.state() == v1::NodeState::Down);
        self.down_nodes.update(down.map(|node| NodeId(node.node_id)), Instant::now());
    }

    /// Removes a node that has been down for so long that it will not return. Called at each tick while this node leads
    /// the control group. The time counts from when this process first saw the node down.
    pub(super) async fn remove_lost_node(&self, control_group: &Group) {
        let Some(node) = self.find_lost_node() else { return };
        let remove = v1::RemoveNode { node_id: node.0, force: true, is_expired: true };
        let is_applied = propose_to_group(control_group, Body::RemoveNode(remove)).await;
        if is_applied {
            tracing::warn!(%node, "removed: it was down for longer than --remove-down-after-s");
        }
    }

    /// Returns the first node that has been down for long enough to be removed, and whose removal leaves each group
    /// enough voters.
    fn find_lost_node(&self) -> Option<NodeId> {
        let now = Instant::now();
        let remove_after = Duration::from_millis(self.tuning.remove_down_after_ms);
        let groups = self.groups.all();
        let control = self.control.read();
        let is_crowded = control.pending_nodes() > PENDING_NODES_MAX / 2;
        for node in control.nodes().filter(|node| node.state() == v1::NodeState::Down) {
            // A node that was admitted just now needs time to register. If too many such nodes are pending, they
            // get only that time, because most of them then come from forged requests.
            let limit = if is_crowded && is_pending(node) {
                REGISTRATION_LIMIT
            } else if node.incarnation == 0 {
                remove_after.max(REGISTRATION_LIMIT)
            } else {
                remove_after
            };
            let id = NodeId(node.node_id);
            if self.down_nodes.down_for(id, now) > limit && removal_risk(&control, &groups, id).is_none() {
                return Some(id);
            }
        }
        None
    }

    /// Takes one step that brings the members of a group closer to the intended ones, such as adding a learner or
    /// changing a voter. A step that fails or times out is only logged, because the next tick chooses a step again.
    pub(super) async fn advance(&self, group: &Group) {
        let own_id = self.control.node_id();
        let diagnosis = self.links.diagnosis();
        let change = diagnosis.leader_change(own_id);
        planted_bug!(UnusableLeaderKept => let change = LeaderChange::default());
        let LeaderChange { successors, favored } = change;
        let GroupCandidates { candidates, wanted_members } = self.candidates(group.id(), &diagnosis);
        let members = group.membership();
        let view = MembershipView {
            leader: own_id,
            candidates: &candidates,
            members: &members,
            wanted_members,
            better_leaders: &successors,
            is_caught_up: |node| group.is_caught_up(node),
        };
        let Some(step) = view.next_step() else { return };
        if let MembershipStep::TransferLeadership(successor) = step {
            if successors.contains(&successor) {
                tracing::warn!(group = %group.id(), %successor, "other nodes cannot use this leader; run `hearth doctor`");
                self.links.record_favored(&favored);
            } else if diagnosis.doubtful_link_count(successor) == 0
                && !self.accepts_connection(successor).await
            {
                // The next step prefers another voter, if there is one.
                return;
            }
        }

        match tokio::time::timeout(MEMBER_CHANGE_LIMIT, take_step(group, &step)).await {
            Ok(Ok(())) => tracing::info!(group = %group.id(), ?step, "members changed"),
            Ok(Err(error)) => tracing::debug!(group = %group.id(), ?step, %error, "members not changed yet"),
            Err(_elapsed) => {
                tracing::debug!(group = %group.id(), ?step, "a membership change has not finished in time");
            }
        }
        // A second transfer during the first one would start two candidates.
        if let MembershipStep::TransferLeadership(_) = step {
            let tick = Duration::from_millis(self.tuning.leader_tick_ms);
            tokio::time::timeout(tick, group.leader_changed(Some(own_id))).await.ok();
        }
    }

    /// Whether a node accepts a new connection now. Its latest probe may be older than a new firewall rule. A failure counts
    /// as a failed probe.
    async fn accepts_connection(&self, node: NodeId) -> bool {
        let started_at = Instant::now();
        let timeout = Duration::from_millis(self.tuning.election_ms.end);
        if let Ok(Some(_)) = tokio::time::timeout(timeout, self.peers.connect_anew(node)).await {
            return true;
        }
        let record = self.control.read().node(node).cloned().unwrap_or_default();
        self.links.record_probe(v1::LinkPort::Control, &record, v1::ProbeResult::Unreachable, started_at);
        false
    }

    /// Whether a directory node has announced its shutdown and is still listed as up.
    pub(super) fn has_stopping_member(&self) -> bool {
        let control = self.control.read();
        let members = control.members();
        members
            .all()
            .filter_map(|member| control.node(member))
            .any(|node| node.is_stopping && is_serving(node))
    }

    /// Returns all cluster nodes with the properties that decide whether they should be members and voters of `group`, and
    /// the number of members that the group should have.
    fn candidates(&self, group: GroupId, diagnosis: &LinkDiagnosis) -> GroupCandidates {
        let now = Instant::now();
        // A node that was declared down by mistake registers again well within this time, and keeps its vote.
        let absent_after = Duration::from_millis(self.tuning.node_down_after_ms);
        let lost_after = Duration::from_millis(self.tuning.replace_down_after_ms);
        let is_control = group == GroupId::CONTROL;
        let mut directory_voters = Vec::new();
        if is_control && let Some(set) = self.groups.directory() {
            directory_voters.extend(set.groups.iter().flat_map(|other| other.membership().voters));
        }

        let running_nodes = self.links.running_nodes();
        let control = self.control.read();
        let directory_nodes = control.members();
        let mut candidates = Vec::new();
        for node in control.nodes() {
            let id = NodeId(node.node_id);
            let serving = control.serving_incarnation(id).is_some();
            let down_for = if serving { Duration::ZERO } else { self.down_nodes.down_for(id, now) };
            // The control leader chooses the directory nodes, and the directory groups follow its choice.
            let may_be_member = is_control || directory_nodes.contains(id);
            candidates.push(VoterCandidate {
                node: id,
                address: node.control_address.clone(),
                zone: node.zone.clone(),
                serving,
                draining: node.draining,
                removed: is_retired(node),
                storage_only: node.storage_only || !may_be_member,
                votes_elsewhere: directory_voters.contains(&id),
                absent: node.is_stopping || down_for > absent_after,
                // Only a transfer replaces an unusable leader, because an election could choose a worse one.
                unusable: serving && id != self.control.node_id() && diagnosis.is_unusable(id),
                is_running: running_nodes.contains(&id),
                doubtful_link_count: diagnosis.doubtful_link_count(id),
                lost: down_for > lost_after,
            });
        }

        // A directory group takes every node that may be its member.
        let wanted_members = if is_control { control.wanted_directory_nodes() as usize } else { usize::MAX };
        GroupCandidates { candidates, wanted_members }
    }
}

/// The nodes from which a leader chooses the members of a group.
struct GroupCandidates {
    candidates: Vec<VoterCandidate>,
    /// Number of voters and learners that the group should have.
    wanted_members: usize,
}

/// Applies one membership or leader change to a group.
async fn take_step(group: &Group, step: &MembershipStep) -> Result<(), GroupError> {
    match step {
        MembershipStep::FinishChange => group.finish_change().await,
        MembershipStep::TransferLeadership(successor) => group.transfer_leadership(*successor).await,
        MembershipStep::AddLearner(node, address) => group.add_learner(*node, address).await,
        MembershipStep::RemoveLearner(node) => group.remove_learner(*node).await,
        MembershipStep::ChangeVoters { add, remove } => group.change_voters(*add, *remove).await,
    }
}
