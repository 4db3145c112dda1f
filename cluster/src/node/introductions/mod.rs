//! Introductions between members, through which they find each other after their addresses have changed.

pub(super) mod other_clusters;

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use hearth_proto::v1::discovery_server::Discovery;
use hearth_proto::{NodeId, v1};
use tonic::{Request, Response, Status};

use super::LocalNode;
use super::service::ClusterService;
use crate::discovery::{Answer, introduce_to};
use crate::state::State;

/// Pause between two rounds of introductions.
const INTRODUCTION_PAUSE: Duration = Duration::from_secs(1);
/// Number of rounds without a leader after which the node logs that it has none. An election ends sooner.
const REPORTED_ROUNDS: u32 = 3;
/// How long a restarted node waits for the other voters before it votes.
const VERIFICATION_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause between two rounds of introductions while the node verifies its folder.
const VERIFICATION_PAUSE: Duration = Duration::from_millis(50);
/// Nodes that are known only from introductions, and that a storage node tries as directory nodes.
const INTRODUCED_NODES_MAX: usize = 16;

impl LocalNode {
    /// Verifies the data folder, and then introduces this node to its seeds and to the directory nodes whenever it
    /// has no leader. Never returns.
    pub(super) async fn find_members(&self) {
        self.verify_folder().await;
        let mut leaderless_rounds = 0;
        loop {
            tokio::time::sleep(INTRODUCTION_PAUSE).await;
            let Some(group) = self.all_groups().find(|group| !group.has_leader()) else {
                if leaderless_rounds >= REPORTED_ROUNDS {
                    tracing::info!("every group has a leader again");
                }
                leaderless_rounds = 0;
                self.other_clusters.has_own_contact.store(!self.is_alone(), Ordering::Relaxed);
                continue;
            };
            leaderless_rounds += 1;
            if leaderless_rounds == REPORTED_ROUNDS {
                let unreachable = self.unreachable_voters(&group);
                tracing::warn!(group = %group.id(), "waiting for a majority of the voters{unreachable}");
            }
            self.introduce_to_all().await;
        }
    }

    /// Returns once this node may vote: its data folder contains all votes and entries that it has acknowledged. If the
    /// folder was replaced by an older copy, the other members know of a later start, and the node never votes.
    ///
    /// The node waits for a leader, or for the answers of all other voters. Some voters may stay down for a long time,
    /// so the node votes without their answers after [`VERIFICATION_TIMEOUT`].
    async fn verify_folder(&self) {
        let is_restarted = self.config.start_count > 1;
        let deadline = Instant::now() + VERIFICATION_TIMEOUT;
        while is_restarted && self.all_groups().any(|group| !group.has_leader()) {
            let voters = self.all_groups().flat_map(|group| group.membership().voters);
            let mut silent: BTreeSet<NodeId> = voters.filter(|voter| *voter != self.node_id()).collect();
            // The seeds are asked even if the folder lists no other voters, because an old copy may date from before
            // they joined.
            for node in self.introduce_to_all().await {
                silent.remove(&node);
            }
            if self.old_folder.is_cancelled() || self.left_behind.is_cancelled() {
                return;
            }
            if silent.is_empty() || Instant::now() > deadline {
                break;
            }
            tokio::time::sleep(VERIFICATION_PAUSE).await;
        }
        self.all_groups().for_each(|group| group.allow_votes(true));
    }

    /// Introduces this node to its seeds and to the directory nodes. Returns the members that answered.
    pub(super) async fn introduce_to_all(&self) -> Vec<NodeId> {
        let (mut answered, mut was_left_behind, mut has_leader) = (Vec::new(), false, false);
        let (mut seeds, mut named) = (self.config.seeds.clone(), BTreeSet::new());
        let members = self.peers.addresses(self.other_directory_nodes().into_iter(), true);
        seeds.extend(members.into_iter().map(|member| member.control_address));
        let request = v1::IntroduceNodeRequest { caller: Some(self.introduction()), ..Default::default() };
        for (_, answer) in introduce_to(&seeds, &request, self.config.tls.as_ref()).await {
            let Answer::Node(response) = answer else { continue };
            let node = response.node.unwrap_or_default();
            was_left_behind |= response.was_left_behind;
            if node.epoch != self.epoch().0[..] {
                continue;
            }
            has_leader |= response.has_leader;
            if response.has_old_folder {
                self.old_folder.cancel();
            }
            answered.push(NodeId(node.node_id));
            self.record_introduction(&node);
            for member in response.members.into_iter().filter(|member| member.node_id != self.node_id().0) {
                let v1::MemberAddress { node_id, control_address, start_count } = member;
                self.peers.record_address(NodeId(node_id), control_address, start_count, true);
                named.extend((named.len() < INTRODUCED_NODES_MAX).then_some(NodeId(node_id)));
            }
        }
        let has_contact = answered.iter().any(|node| *node != self.node_id());
        self.other_clusters.has_own_contact.store(has_contact, Ordering::Relaxed);
        *self.relay.named_members.lock() = named;
        // A node that has a leader stays in its cluster: the recovery may have been a mistake, and the other nodes have
        // continued without the node that ran it.
        if was_left_behind && !has_leader {
            self.left_behind.cancel();
        }
        answered
    }

    fn record_introduction(&self, node: &v1::Introduction) {
        // The address is empty if the introduction comes from the recovery command, which runs while its node is
        // stopped.
        let has_address = !node.control_address.is_empty();
        if has_address && node.epoch == self.epoch().0[..] && node.node_id != self.node_id().0 {
            self.peers.record_address(
                NodeId(node.node_id),
                node.control_address.clone(),
                node.start_count,
                false,
            );
        }
    }

    /// Whether the current control state lists a node as up. Its registered address is right then: a node that has moved
    /// registers again, or is soon declared down.
    fn is_known_to_serve(&self, node: NodeId) -> bool {
        self.control.own_staleness().is_some_and(|age| age < INTRODUCTION_PAUSE)
            && self.read_local_control(|control| control.serving_incarnation(node)).flatten().is_some()
    }

    /// Returns the other directory nodes. A new node knows them only from introductions.
    pub(super) fn other_directory_nodes(&self) -> BTreeSet<NodeId> {
        let mut nodes: BTreeSet<NodeId> = self.control_state().members().all().collect();
        if nodes.is_empty() || nodes.contains(&self.node_id()) {
            // The log may contain members that were not applied yet.
            nodes.extend(self.control.membership().all());
        }
        // All directory nodes may have been replaced while this node was offline.
        if !self.control.has_leader() && !nodes.contains(&self.node_id()) {
            nodes.extend(self.peers.introduced_nodes().into_iter().take(INTRODUCED_NODES_MAX));
            nodes.extend(&*self.relay.named_members.lock());
        }
        nodes.remove(&self.node_id());
        nodes
    }

    /// Returns the next of the other directory nodes, to ask it for the current leader.
    pub(crate) fn next_member(&self, member_position: &mut usize) -> Option<(NodeId, String)> {
        let members = self.peers.addresses(self.other_directory_nodes().into_iter(), true);
        let member = members.get(*member_position % members.len().max(1))?;
        *member_position += 1;
        Some((NodeId(member.node_id), member.control_address.clone()))
    }

    /// Returns the message with which this node introduces itself to other nodes.
    pub(crate) fn introduction(&self) -> v1::Introduction {
        let is_alone = self.is_alone();
        let replicated = self.control_state();
        let own = match &replicated.state {
            State::Control(control) => control.node(self.node_id()),
            State::Directory(_) => None,
        };
        v1::Introduction {
            node_uuid: own.map(|own| own.node_uuid.clone()).unwrap_or_default(),
            name: self.config.name.clone(),
            control_address: self.config.addresses.control.clone(),
            cluster_id: self.cluster_id().0.to_vec().into(),
            epoch: self.epoch().0.to_vec().into(),
            node_id: self.node_id().0,
            expected_nodes: self.config.expected_nodes,
            start_count: self.start_count.load(Ordering::Relaxed),
            boot_id: self.config.boot_id.to_vec().into(),
            is_candidate: false,
            is_alone,
        }
    }
}

#[tonic::async_trait]
impl Discovery for ClusterService {
    async fn introduce_node(
        &self,
        request: Request<v1::IntroduceNodeRequest>,
    ) -> Result<Response<v1::IntroduceNodeResponse>, Status> {
        let v1::IntroduceNodeRequest { caller, is_seed, .. } = request.into_inner();
        let (caller, node) = (caller.unwrap_or_default(), &self.node);
        if is_seed {
            node.compare_clusters(&caller);
        }
        if !node.is_known_to_serve(NodeId(caller.node_id)) {
            node.record_introduction(&caller);
        }
        let mut response =
            v1::IntroduceNodeResponse { node: Some(node.introduction()), ..Default::default() };
        let is_member = caller.epoch == node.epoch().0[..];
        // Only members of this cluster receive the addresses of the other members.
        if is_member {
            response.members = node.peers.addresses(node.other_directory_nodes().into_iter(), false);
            response.has_leader = node.all_groups().all(|group| group.has_leader());
            (response.last_log_term, response.last_log_index) = node.control.last_entry().await;
        }
        let replicated = node.control_state();
        if let State::Control(control) = &replicated.state {
            let id = NodeId(caller.node_id);
            response.has_old_folder =
                is_member && control.has_old_folder(id, &caller.boot_id, caller.start_count);
            response.was_left_behind = control.had_epoch(&caller.epoch);
        }
        drop(replicated);
        Ok(Response::new(response))
    }
}
