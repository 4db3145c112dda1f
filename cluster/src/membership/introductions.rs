//! Introductions between members, through which they find each other after their addresses have changed.
//!
//! The responses also show whether this node may still act as a member: its data directory may be an older copy, or the
//! cluster may have been recovered without it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use hearth_proto::limits::{RAFT_ELECTION_MS_MAX, SEED_TIMEOUT};
use hearth_proto::{ClusterName, GroupId, NodeId, v1};
use tokio_util::sync::CancellationToken;

use crate::config::ClusterConfig;
use crate::error::MemberError;
use crate::membership::discovery::{SeedReply, introduce_to};
use crate::node::{ControlState, Leaders, LocalGroups, NodeParts};
use crate::raft::{AddressSource, INTRODUCTION_VALID, Peers};

/// Pause between two rounds of introductions. Each round confirms the addresses that other nodes have learned from it.
const INTRODUCTION_PAUSE: Duration = Duration::from_secs(1);
/// Number of rounds without a leader after which the node logs that it has none. An election ends sooner.
const REPORTED_ROUNDS: u32 = 3;
/// How long a restarted node waits for the other voters before it votes. Some of them may stay down for a long time.
const VERIFICATION_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause between two introduction rounds while the node verifies its data directory. It is short, because an election may
/// need this node's vote.
const VERIFICATION_PAUSE: Duration = Duration::from_millis(50);

const _: () = {
    assert!(
        INTRODUCTION_PAUSE.as_millis() + SEED_TIMEOUT.as_millis() < INTRODUCTION_VALID.as_millis(),
        "an introduced address must stay valid until the next round, also if a silent seed delays that round"
    );
    assert!(
        RAFT_ELECTION_MS_MAX as u128 * 2 < INTRODUCTION_PAUSE.saturating_mul(REPORTED_ROUNDS).as_millis(),
        "an ordinary election must not be logged as a missing majority"
    );
    assert!(
        VERIFICATION_PAUSE.as_millis() < VERIFICATION_TIMEOUT.as_millis(),
        "a restarted node must ask the other voters more than once"
    );
};

/// Introduces this node to other members, and responds to their introductions.
#[derive(Debug)]
pub(crate) struct Introductions {
    config: Arc<ClusterConfig>,
    control: Arc<ControlState>,
    groups: Arc<LocalGroups>,
    leaders: Arc<Leaders>,
    peers: Peers,
    /// The name that the seeds of this node would give a new cluster.
    seeds_name: ClusterName,
    /// The data directory's start counter, which also advances while the node runs.
    start_count: AtomicU64,
    /// Whether another cluster member responded in the last introduction round.
    has_contact: AtomicBool,
    /// Cancelled once another member has found that the data directory is an old copy.
    old_folder: CancellationToken,
    /// Cancelled once a member has responded that the cluster was recovered and continues without this node.
    left_behind: CancellationToken,
}

impl Introductions {
    pub(crate) fn new(parts: &NodeParts) -> Self {
        Self {
            config: parts.config.clone(),
            control: parts.control.clone(),
            groups: parts.groups.clone(),
            leaders: parts.leaders.clone(),
            peers: parts.peers.clone(),
            seeds_name: ClusterName::from_seeds(&parts.config.seeds),
            start_count: AtomicU64::new(parts.config.start_count),
            has_contact: AtomicBool::new(false),
            old_folder: CancellationToken::new(),
            left_behind: CancellationToken::new(),
        }
    }

    /// Verifies that the data directory is not an old copy, which allows this node to vote. Afterwards, whenever a group has
    /// no leader, introduces this node to its seeds and to the directory nodes, because their addresses or its own may have
    /// changed. Never returns.
    pub(crate) async fn find_members(&self) {
        self.verify_folder().await;

        let mut leaderless_rounds = 0;
        loop {
            tokio::time::sleep(INTRODUCTION_PAUSE).await;
            let Some(group) = self.leaders.leaderless_group() else {
                if leaderless_rounds >= REPORTED_ROUNDS {
                    tracing::info!("every group has a leader again");
                }
                leaderless_rounds = 0;
                self.has_contact.store(!self.is_alone(), Ordering::Relaxed);
                continue;
            };

            leaderless_rounds += 1;
            if leaderless_rounds == REPORTED_ROUNDS {
                let unreachable = self.leaders.unreachable_voters(group);
                tracing::warn!(%group, "waiting for a majority of the voters{unreachable}");
            }
            self.introduce_to_all().await;
        }
    }

    /// Waits until another member responds that this node must stop, and returns the reason: the data directory is an old
    /// copy, or the cluster was recovered without this node.
    pub(crate) async fn exclusion(&self) -> MemberError {
        let node = self.config.node_id;
        tokio::select! {
            biased;
            () = self.old_folder.cancelled() => MemberError::OldFolder { node },
            () = self.left_behind.cancelled() => MemberError::LeftBehind { node },
        }
    }

    /// Introduces this node to its seeds and to the directory nodes, and returns the members of this cluster that have
    /// responded. Records the addresses in their responses. If the responses show that this node must stop,
    /// [`Self::exclusion`] resolves.
    pub(crate) async fn introduce_to_all(&self) -> Vec<NodeId> {
        let mut addresses = self.config.seeds.clone();
        let directory_nodes = self.peers.addresses(self.leaders.other_directory_nodes().into_iter());
        addresses.extend(directory_nodes.into_iter().map(|member| member.control_address));
        let request = v1::IntroduceNodeRequest { caller: Some(self.introduction()), ..Default::default() };

        let mut answering_members = Vec::new();
        let mut named_members = Vec::new();
        let mut was_left_behind = false;
        let mut has_leader = false;
        for (_, answer) in introduce_to(&addresses, &request, self.config.tls.as_ref()).await {
            let SeedReply::Node(response) = answer else { continue };
            let node = response.node.unwrap_or_default();
            // A recovered cluster has another epoch, so its members would not pass the check below.
            was_left_behind |= response.was_left_behind;
            if !self.is_in_own_cluster(&node) {
                continue;
            }

            has_leader |= response.has_leader;
            if response.has_old_folder {
                self.old_folder.cancel();
            }
            answering_members.push(NodeId(node.node_id));
            self.record_address(&node);
            named_members.extend(self.record_relayed_addresses(response.members));
        }

        // This node may be one of its own seeds.
        let has_contact = answering_members.iter().any(|node| *node != self.config.node_id);
        self.has_contact.store(has_contact, Ordering::Relaxed);
        self.leaders.set_named_members(named_members);

        // A node that has a leader stays in its cluster: the recovery may have been a mistake, and the other nodes have
        // continued without the node that ran it.
        if was_left_behind && !has_leader {
            self.left_behind.cancel();
        }
        answering_members
    }

    /// Checks regularly whether this process runs on a copy of another running process's data directory, and returns
    /// [`MemberError::CopiedFolder`] if it does.
    pub(super) async fn watch_for_original(&self) -> MemberError {
        loop {
            tokio::time::sleep(INTRODUCTION_PAUSE).await;
            if let Some(copied) = self.find_original().await {
                return copied;
            }
        }
    }

    /// Returns [`MemberError::CopiedFolder`] if another process with this node's identity runs at the registered address.
    /// That process is the original, and this one runs on a copy of its data directory.
    pub(crate) async fn find_original(&self) -> Option<MemberError> {
        let own_boot_id = &self.config.boot_id[..];
        let record = self.control.read().node(self.config.node_id).cloned()?;
        if record.boot_id.is_empty() || record.boot_id == own_boot_id {
            return None;
        }

        // The request names no caller, so that the original does not record the address of the copy.
        let request = v1::IntroduceNodeRequest::default();
        let addresses = [record.control_address.clone()];
        for (_, answer) in introduce_to(&addresses, &request, self.config.tls.as_ref()).await {
            let SeedReply::Node(response) = answer else { continue };
            let node = response.node.unwrap_or_default();
            let has_own_identity = self.is_in_own_cluster(&node) && node.node_id == record.node_id;
            if has_own_identity && node.boot_id != own_boot_id {
                return Some(MemberError::CopiedFolder {
                    node: self.config.node_id,
                    original: record.control_address,
                    copy: self.config.addresses.control.clone(),
                });
            }
        }
        None
    }

    /// Responds to an introduction from another node, which may belong to another cluster or to none. Records a calling
    /// member's address, unless the control state already lists that member as up.
    ///
    /// The response also shows whether the caller must stop: its data directory is an old copy, or this cluster was recovered
    /// without it.
    pub(crate) async fn answer(&self, caller: &v1::Introduction) -> v1::IntroduceNodeResponse {
        let caller_id = NodeId(caller.node_id);
        if !self.is_known_to_serve(caller_id) {
            self.record_address(caller);
        }

        let mut response =
            v1::IntroduceNodeResponse { node: Some(self.introduction()), ..Default::default() };
        let is_member = self.is_in_own_cluster(caller);
        // Only members of this cluster receive the other members' addresses.
        if is_member {
            let directory_nodes = self.leaders.other_directory_nodes();
            response.members = self.peers.addresses_to_pass_on(directory_nodes.into_iter());
            response.has_leader = self.leaders.leaderless_group().is_none();
            let last_entry = self.groups.last_control_entry().await;
            response.last_log_term = last_entry.term;
            response.last_log_index = last_entry.index;
        }

        let control = self.control.read();
        response.has_old_folder =
            is_member && control.has_old_folder(caller_id, &caller.boot_id, caller.start_count);
        response.was_left_behind = control.had_epoch(&caller.epoch);
        response
    }

    /// Returns the message with which this node introduces itself to other nodes.
    pub(crate) fn introduction(&self) -> v1::Introduction {
        let config = &self.config;
        let node_uuid = self.control.read().node(config.node_id).map(|record| record.node_uuid.clone());
        v1::Introduction {
            node_uuid: node_uuid.unwrap_or_default(),
            name: config.name.clone(),
            control_address: config.addresses.control.clone(),
            cluster_id: config.cluster_id.0.to_vec().into(),
            epoch: self.peers.epoch_bytes(),
            node_id: config.node_id.0,
            expected_nodes: config.expected_nodes,
            start_count: self.start_count(),
            boot_id: config.boot_id.to_vec().into(),
            is_candidate: false,
            is_alone: self.is_alone(),
            cluster_name: config.cluster_name.to_string(),
            seeds_name: self.seeds_name.to_string(),
        }
    }

    /// Whether this node has no contact with another member of its cluster. With a control leader, that is so if at most
    /// one node is up. Without a leader, the last round of introductions decides.
    pub(crate) fn is_alone(&self) -> bool {
        if self.leaders.has_leader(GroupId::CONTROL) {
            return self.control.read().serving_count() <= 1;
        }
        !self.has_contact.load(Ordering::Relaxed)
    }

    /// The data directory's start counter.
    pub(crate) fn start_count(&self) -> u64 {
        self.start_count.load(Ordering::Relaxed)
    }

    /// Sets the start counter that introductions and registrations report. The caller has already saved it in the data
    /// directory.
    pub(super) fn set_start_count(&self, count: u64) {
        self.start_count.store(count, Ordering::Relaxed);
    }

    /// Allows this node to vote once its data directory is known to contain all votes and entries that it has acknowledged.
    /// If the data directory was replaced by an older copy, the other members know of a later start, and the node never
    /// votes.
    ///
    /// The node waits for a leader, or for responses from all other voters. Some voters may stay down for a long time, so the
    /// node votes without their responses after [`VERIFICATION_TIMEOUT`].
    async fn verify_folder(&self) {
        let is_restarted = self.config.start_count > 1;
        let deadline = Instant::now() + VERIFICATION_TIMEOUT;
        while is_restarted && self.leaders.leaderless_group().is_some() {
            let mut silent_voters = self.other_voters();
            // The seeds are asked even if the data directory lists no other voters, because an old copy may date from before
            // they joined.
            for node in self.introduce_to_all().await {
                silent_voters.remove(&node);
            }

            let is_excluded = self.old_folder.is_cancelled() || self.left_behind.is_cancelled();
            if is_excluded {
                return;
            }
            if silent_voters.is_empty() || Instant::now() > deadline {
                break;
            }
            tokio::time::sleep(VERIFICATION_PAUSE).await;
        }
        self.groups.allow_votes();
    }

    /// The nodes other than this one that vote in any group of this node.
    fn other_voters(&self) -> BTreeSet<NodeId> {
        let groups = self.groups.all();
        let voters = groups.iter().flat_map(|group| group.membership().voters);
        voters.filter(|voter| *voter != self.config.node_id).collect()
    }

    /// Records the address with which another member has introduced itself. Ignores nodes of other clusters.
    fn record_address(&self, node: &v1::Introduction) {
        // The address is empty if the introduction comes from the recovery command, which runs while its node is
        // stopped.
        let has_address = !node.control_address.is_empty();
        if has_address && self.is_in_own_cluster(node) && node.node_id != self.config.node_id.0 {
            self.peers.record_address(
                NodeId(node.node_id),
                node.control_address.clone(),
                node.start_count,
                AddressSource::Direct,
            );
        }
    }

    /// Records the addresses that a member has passed on, except that of this node. Returns the nodes that they belong to.
    fn record_relayed_addresses(&self, members: Vec<v1::MemberAddress>) -> Vec<NodeId> {
        let mut nodes = Vec::new();
        for member in members {
            let node = NodeId(member.node_id);
            if node == self.config.node_id {
                continue;
            }
            self.peers.record_address(
                node,
                member.control_address,
                member.start_count,
                AddressSource::Relayed,
            );
            nodes.push(node);
        }
        nodes
    }

    /// Whether a node belongs to this node's cluster. The epochs are compared instead of the cluster ids, because a
    /// recovery keeps the id and changes the epoch.
    fn is_in_own_cluster(&self, node: &v1::Introduction) -> bool {
        node.epoch == self.config.epoch.0[..]
    }

    /// Whether this node's control state is recent and lists `node` as up. The registered address of `node` can then be
    /// trusted, because a node that has moved registers again or is soon declared down.
    fn is_known_to_serve(&self, node: NodeId) -> bool {
        let is_current = self.groups.control_staleness().is_some_and(|age| age < INTRODUCTION_PAUSE);
        is_current && self.control.read().serving_incarnation(node).is_some()
    }
}
