//! Member state for the simulation checkers: logs, votes, leadership and applied state.

use std::hash::{DefaultHasher, Hash, Hasher};

use hearth_proto::{BlockId, Fingerprint, GroupId, Incarnation, NodeId, Tier};
use openraft::EntryPayload;
use openraft::entry::RaftEntry;

use crate::cluster::Cluster;
use crate::environment::SimDisk;
use crate::raft::{Entry, LogId, log_entries, stored_vote};
use crate::state::{State, tier_bit};

/// A leader's term and node id.
pub type LeaderView = (u64, u64);

/// A record's key and value.
pub type RecordBytes = (Vec<u8>, Vec<u8>);

/// A point-in-time view of one group on one member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupView {
    /// The Raft group whose state this view shows.
    pub group: GroupId,
    /// The leadership of this member, if it leads.
    pub leads: Option<LeaderView>,
    /// The voters, as this member knows them.
    pub voters: Vec<NodeId>,
    /// The last applied entry, and the leader that created it.
    pub applied: Option<(u64, LeaderView)>,
}

/// One log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryView {
    /// The entry's index in the log.
    pub index: u64,
    /// The leader that created it.
    pub leader: LeaderView,
    /// A digest of its content.
    pub digest: u64,
    /// The encoded command, if the entry is a command.
    pub command: Option<bytes::Bytes>,
}

/// A claim on the right to compute a block, as a member stores it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClaimView {
    /// The missing block that is claimed.
    pub block: BlockId,
    /// The client that may compute it.
    pub claimant: bytes::Bytes,
    /// Identifies the grant.
    pub token: u64,
    /// Replicated time at which the claim expires.
    pub expires_at_ms: u64,
}

impl Cluster {
    /// A directory group's claims, ordered by block.
    pub fn prefill_claims(&self, group: GroupId) -> Vec<ClaimView> {
        let Some(group) = self.0.node.groups.find(group) else { return Vec::new() };
        let replicated = group.replicated();
        let State::Directory(directory) = &replicated.state else { return Vec::new() };
        let claims = directory.expiring().claims();
        let mut views = Vec::new();
        for block in claims.blocks() {
            let Some(claim) = claims.find(block) else { continue };
            views.push(ClaimView {
                block: *block,
                claimant: claim.claimant.clone(),
                token: claim.token,
                expires_at_ms: claim.expires_at_ms,
            });
        }
        views.sort_unstable_by_key(|view| view.block);
        views
    }

    /// A group's replicated time.
    pub fn replicated_time_ms(&self, group: GroupId) -> u64 {
        self.0.node.groups.find(group).map_or(0, |group| group.replicated().state.time_ms())
    }

    /// Returns every group's Raft state on this member, as text for a failure report.
    pub fn describe(&self) -> Vec<String> {
        let groups = self.0.node.groups.all();
        groups.iter().map(|group| format!("group {}: {}", group.id(), group.describe())).collect()
    }

    /// The state of every group that runs on this member.
    pub fn observe(&self) -> Vec<GroupView> {
        let mut views = Vec::new();
        for group in self.0.node.groups.all() {
            views.push(GroupView {
                group: group.id(),
                leads: group.leading_term().map(|term| (term, self.node_id().0)),
                voters: group.membership().voters,
                applied: group.replicated().applied_id().map(entry_id),
            });
        }
        views
    }

    /// The last log entry applied to a group's state, and the state's records, ordered by key.
    pub fn records(&self, group: GroupId) -> (Option<u64>, Vec<RecordBytes>) {
        let Some(group) = self.0.node.groups.find(group) else { return (None, Vec::new()) };
        let replicated = group.replicated();
        (replicated.applied_id().map(|id| id.index), replicated.state.encode())
    }

    /// The last log entry applied to a group's state.
    pub fn records_applied(&self, group: GroupId) -> Option<u64> {
        let group = self.0.node.groups.find(group)?;
        let applied_id = group.replicated().applied_id()?;
        Some(applied_id.index)
    }

    /// The nodes with replicas of a block, each with the incarnation that reported them and the tiers. Bit `n` of the tiers
    /// represents the tier with wire number `n`. Replicas of nodes that are down are included.
    pub fn block_replicas(
        &self,
        group: GroupId,
        fingerprint: &Fingerprint,
    ) -> Vec<(NodeId, Incarnation, u8)> {
        let Some(group) = self.0.node.groups.find(group) else { return Vec::new() };
        let replicated = group.replicated();
        let State::Directory(directory) = &replicated.state else { return Vec::new() };
        let mut replicas = Vec::new();
        directory.visit_replicas(&[*fingerprint], |_, replica| {
            replicas.push((replica.node, replica.incarnation, wire_tier_bits(replica.tiers)));
        });
        replicas.sort_unstable();
        replicas
    }

    /// The directory node that this node follows while it is a storage node.
    pub fn followed_node(&self) -> Option<NodeId> {
        self.0.roles.storage_node().followed()
    }

    /// Every node's incarnation in this member's control state.
    pub fn incarnations(&self) -> Vec<(NodeId, u64)> {
        let control = self.0.node.control.read();
        control.nodes().map(|node| (NodeId(node.node_id), node.incarnation)).collect()
    }
}

impl SimDisk {
    /// A group's vote on this disk, synced or not.
    pub fn vote_of(&self, group: GroupId) -> Option<LeaderView> {
        let vote = stored_vote(self, group).ok()??;
        Some((vote.leader_id.term, vote.leader_id.node_id))
    }

    /// A group's log entries from index `from` on, as currently readable from the disk.
    ///
    /// # Errors
    /// A description of the first entry that cannot be read.
    pub fn entries(&self, group: GroupId, from: u64) -> Result<Vec<EntryView>, String> {
        let entries = log_entries(self, group, from).map_err(|error| error.to_string())?;
        Ok(entries.iter().map(entry_view).collect())
    }
}

/// Describes a log entry for the checkers. The digest covers the payload, the timestamp and the command, so that the
/// entries of two members can be compared.
fn entry_view(entry: &Entry) -> EntryView {
    let (index, leader) = entry_id(entry.log_id());
    let proposal = match &entry.payload {
        EntryPayload::Normal(proposal) => Some(proposal),
        EntryPayload::Blank | EntryPayload::Membership(_) => None,
    };
    let stamp_ms = proposal.map(|proposal| proposal.stamp_ms);
    let command = proposal.map(|proposal| proposal.command.0.clone());

    let mut hasher = DefaultHasher::new();
    format!("{:?}", entry.payload).hash(&mut hasher);
    stamp_ms.hash(&mut hasher);
    command.hash(&mut hasher);
    EntryView { index, leader, digest: hasher.finish(), command }
}

/// The index of a log entry, and the leader that created it.
fn entry_id(id: LogId) -> (u64, LeaderView) {
    (id.index, (id.leader_id.term, id.leader_id.node_id))
}

/// Converts the directory's bits of tiers to a set in which bit `n` stands for the tier with wire number `n`.
fn wire_tier_bits(directory_bits: u8) -> u8 {
    let mut wire_bits = 0;
    for tier in Tier::ALL {
        if directory_bits & tier_bit(tier) != 0 {
            wire_bits |= 1 << tier as u8;
        }
    }
    wire_bits
}
