//! This node's view of the group leaders, and the directory nodes that it can ask for them.
//!
//! A group member knows the leader from its Raft messages. For every other group, a directory node relays the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::OptionFuture;
use hearth_proto::{GroupId, NodeId, v1};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::control::ControlState;
use super::groups::LocalGroups;
use crate::config::PROPOSE_RETRY_MS;
use crate::error::UnreachableVoters;
use crate::raft::{MemberContact, Peers, QUORUM_LOST_AFTER};

/// Nodes that are known only from introductions, and that a storage node tries as directory nodes.
const INTRODUCED_NODES_MAX: usize = 16;
/// Failed calls that all nodes together repeat per second, for each task that waits for a leader.
const RETRIES_PER_SECOND: u32 = 5_000;

/// The leaders of all groups, as this node knows them.
#[derive(Debug)]
pub(crate) struct Leaders {
    control: Arc<ControlState>,
    groups: Arc<LocalGroups>,
    peers: Peers,
    /// Leaders of the groups that this node is not a member of. Receivers are notified only when a leader changes.
    relayed: watch::Sender<BTreeMap<GroupId, RelayedLeader>>,
    /// The directory nodes that other nodes have named in the last round of introductions.
    named_members: Mutex<BTreeSet<NodeId>>,
}

/// The leader of a group according to a directory node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RelayedLeader {
    pub(crate) leader: Option<NodeId>,
    /// When that directory node last had contact with a leader.
    pub(crate) confirmed_at: Option<Instant>,
}

impl Leaders {
    pub(super) fn new(control: Arc<ControlState>, groups: Arc<LocalGroups>, peers: Peers) -> Self {
        Self { control, groups, peers, relayed: watch::Sender::default(), named_members: Mutex::default() }
    }

    /// The leader of a group: the one that a directory node has relayed, or else the one that Raft knows on this node.
    /// Returns `None` if no leader is known, or if the relayed leader was not confirmed recently.
    pub(crate) fn leader(&self, group: GroupId) -> Option<NodeId> {
        match self.relayed_leader(group) {
            Some(relayed) => relayed.recent_leader(),
            None => self.groups.find(group)?.leader(),
        }
    }

    /// The leader of a group and its address. The address is empty if it is unknown.
    pub(crate) fn leader_with_address(&self, group: GroupId) -> Option<MemberContact> {
        let leader = self.leader(group)?;
        let mut address = self.peers.known_address(leader);
        if address.is_none()
            && let Some(local) = self.groups.find(group)
        {
            address = local.member_address(leader);
        }
        Some(MemberContact { node: leader, address: address.unwrap_or_default() })
    }

    /// Whether a leader has confirmed the state of a group recently.
    pub(crate) fn has_leader(&self, group: GroupId) -> bool {
        match self.relayed_leader(group) {
            Some(relayed) => relayed.recent_leader().is_some(),
            None => self.groups.find(group).is_some_and(|group| group.has_leader()),
        }
    }

    /// The first group without a leader; `None` if all groups have one.
    pub(crate) fn leaderless_group(&self) -> Option<GroupId> {
        self.control.group_ids().into_iter().find(|group| !self.has_leader(*group))
    }

    /// Resolves once a group's leader is no longer `known`.
    pub(crate) async fn leader_changed(&self, group: GroupId, known: Option<NodeId>) {
        let mut relayed = self.relayed.subscribe();
        let mut running = self.groups.subscribe();
        loop {
            // Raft's leader is read before the comparison, so that a change after it ends the wait below.
            let local = self.groups.find(group);
            let local_change = local.as_ref().map(|local| local.leader_changed(local.leader()));
            if self.leader(group) != known {
                return;
            }
            tokio::select! {
                _ = relayed.changed() => {}
                _ = running.changed() => {}
                Some(()) = OptionFuture::from(local_change) => {}
            }
        }
    }

    /// Resolves once this node knows that `leader` no longer leads the group, so that the caller can abandon a call to
    /// it.
    ///
    /// The future never resolves if `leader` is not the leader that this node knows now. That leader was then named by
    /// another node, and this node cannot observe its loss.
    pub(crate) async fn leader_lost(&self, group: GroupId, leader: NodeId) {
        if self.leader(group) == Some(leader) {
            self.leader_changed(group, Some(leader)).await;
        } else {
            std::future::pending::<()>().await;
        }
    }

    /// Waits before a failed call to a group leader is retried. The wait grows with the cluster, so that retries from all
    /// nodes do not overload the leader. After a minimum pause, it ends as soon as the known leader is no longer `tried`.
    pub(crate) async fn back_off(&self, group: GroupId, tried: Option<NodeId>) {
        let pause_min = Duration::from_millis(PROPOSE_RETRY_MS);
        tokio::time::sleep(pause_min).await;

        let paced_pause = self.control.paced_interval(RETRIES_PER_SECOND);
        if let Some(remaining) = paced_pause.checked_sub(pause_min) {
            tokio::time::timeout(remaining, self.leader_changed(group, tried)).await.ok();
        }
    }

    /// Replaces the leaders that a directory node has relayed. For the groups that are not in `leaders`, this node relies
    /// on its Raft messages. Waiting callers are woken only if a leader has changed, not for a newer confirmation.
    pub(crate) fn set_relayed(&self, leaders: BTreeMap<GroupId, RelayedLeader>) {
        self.relayed.send_if_modified(|known| {
            let before = known.iter().map(|(group, relayed)| (group, relayed.leader));
            let after = leaders.iter().map(|(group, relayed)| (group, relayed.leader));
            let has_changed = !before.eq(after);
            *known = leaders;
            has_changed
        });
    }

    /// The voters of a group whose last call from this node failed recently.
    pub(crate) fn unreachable_voters(&self, group: GroupId) -> UnreachableVoters {
        let mut voters = self.groups.find(group).map(|group| group.membership().voters).unwrap_or_default();
        // The group does not run on this node, or has not received its members yet.
        if voters.is_empty() {
            voters = self.control.read().members().voters;
        }

        let mut unreachable = Vec::new();
        for voter in voters {
            if self.peers.is_unreachable(voter) {
                let address = self.peers.known_address(voter).unwrap_or_else(|| "an unknown address".into());
                unreachable.push((voter, address));
            }
        }
        UnreachableVoters(unreachable)
    }

    /// Records the directory nodes that other nodes have named in the last round of introductions, up to
    /// `INTRODUCED_NODES_MAX`. A node that knows no leader tries them too, because its control state may be
    /// outdated.
    pub(crate) fn set_named_members(&self, named: impl IntoIterator<Item = NodeId>) {
        let mut members = BTreeSet::new();
        for node in named {
            if members.len() < INTRODUCED_NODES_MAX {
                members.insert(node);
            }
        }
        *self.named_members.lock() = members;
    }

    /// Returns the nodes that this node can ask as directory nodes, without itself. These are the members of the control
    /// group. A node that knows no leader adds the nodes from introductions, because its control state
    /// may be empty or outdated.
    pub(crate) fn other_directory_nodes(&self) -> BTreeSet<NodeId> {
        let own_id = self.control.node_id();
        let mut nodes: BTreeSet<NodeId> = self.control.read().members().all().collect();

        // The log of a new node or a directory node may contain members that were not applied yet.
        if let Some(group) = self.groups.control()
            && (nodes.is_empty() || nodes.contains(&own_id))
        {
            nodes.extend(group.membership().all());
        }

        // All directory nodes may have been replaced while this node was offline.
        if !self.has_leader(GroupId::CONTROL) {
            if !nodes.contains(&own_id) {
                nodes.extend(self.peers.introduced_nodes().into_iter().take(INTRODUCED_NODES_MAX));
            }
            nodes.extend(&*self.named_members.lock());
        }

        nodes.remove(&own_id);
        nodes
    }

    /// Returns the next of the other directory nodes, to ask it for the current leader. The caller keeps
    /// `member_position` between calls, so that it gets each of these nodes in turn.
    pub(crate) fn next_member(&self, member_position: &mut usize) -> Option<MemberContact> {
        let members = self.peers.addresses(self.other_directory_nodes().into_iter());
        if members.is_empty() {
            return None;
        }
        let member = &members[*member_position % members.len()];
        *member_position += 1;
        Some(MemberContact { node: NodeId(member.node_id), address: member.control_address.clone() })
    }

    fn relayed_leader(&self, group: GroupId) -> Option<RelayedLeader> {
        self.relayed.borrow().get(&group).copied()
    }
}

impl RelayedLeader {
    /// The leader, unless the directory node has had no contact with it for [`QUORUM_LOST_AFTER`].
    fn recent_leader(&self) -> Option<NodeId> {
        let confirmed_at = self.confirmed_at?;
        if confirmed_at.elapsed() >= QUORUM_LOST_AFTER {
            return None;
        }
        self.leader
    }
}

/// Converts the leader that this node knows to its wire format, in which the id zero stands for no leader.
pub(crate) fn not_leader(leader: Option<MemberContact>) -> v1::NotLeader {
    match leader {
        Some(leader) => v1::NotLeader { leader_id: leader.node.0, leader_address: leader.address },
        None => v1::NotLeader::default(),
    }
}

/// Returns the leader that another node has named, if it knows one.
pub(crate) fn leader_from_wire(answer: v1::NotLeader) -> Option<MemberContact> {
    if answer.leader_id == 0 {
        return None;
    }
    Some(MemberContact { node: NodeId(answer.leader_id), address: answer.leader_address })
}
