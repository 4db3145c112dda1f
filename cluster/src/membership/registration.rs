//! Node registration with the control leader, and heartbeats.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use hearth_proto::limits::PROPOSE_ATTEMPT_MS;
use hearth_proto::v1::command::Body;
use hearth_proto::v1::outcome::Kind;
use hearth_proto::{GroupId, Incarnation, planted_bug, v1};
use parking_lot::Mutex;
use tokio::sync::watch;
use v1::RefusalReason;
use v1::send_heartbeat_response::Result as HeartbeatReply;

use super::heartbeats::HeartbeatReceiver;
use super::introductions::Introductions;
use super::other_clusters::{OtherClusters, RecentMember};
use crate::config::{ClusterConfig, HEARTBEAT_MS, Tuning};
use crate::error::{MemberError, ProposeError};
use crate::node::{ControlState, Leaders, Links, NodeParts, Proposer, leader_from_wire};
use crate::raft::{MemberContact, Peers};
use crate::state::command;

/// Interval at which a directory node advances the start counter in its data directory. The cluster recognises a copy of the
/// data directory as old only after the next advance, and each advance costs a log entry.
const START_COUNT_INTERVAL: Duration = Duration::from_secs(300);
/// A registered node adds this to its start counter, and a start adds one. An older copy of the data directory therefore does
/// not catch up, even if it restarts every second for months (INV-MEMBER).
const START_COUNT_STEP: u64 = 1 << 24;

/// Keeps this process registered with the control leader.
#[derive(Debug)]
pub(crate) struct Registration {
    config: Arc<ClusterConfig>,
    tuning: Tuning,
    control: Arc<ControlState>,
    leaders: Arc<Leaders>,
    links: Arc<Links>,
    proposer: Arc<Proposer>,
    peers: Peers,
    introductions: Arc<Introductions>,
    other_clusters: Arc<OtherClusters>,
    /// Receives the heartbeats of this node while the node leads.
    receiver: Arc<HeartbeatReceiver>,
    /// The incarnation under which this process is registered.
    registered: watch::Sender<Option<Incarnation>>,
    /// The comma-separated RDMA addresses that the node has now.
    rdma_addresses: Mutex<String>,
    /// Whether this process has started a graceful shutdown.
    is_stopping: AtomicBool,
    /// This node's name while it is out of file descriptors. The node accepts no connections then, so only its heartbeats can
    /// report the problem.
    own_exhaustion: RecentMember,
    /// The node without file descriptors in the leader's last heartbeat response.
    confirmed_exhaustion: RecentMember,
}

impl Registration {
    pub(crate) fn new(
        parts: &NodeParts,
        introductions: Arc<Introductions>,
        other_clusters: Arc<OtherClusters>,
        receiver: Arc<HeartbeatReceiver>,
    ) -> Self {
        Self {
            config: parts.config.clone(),
            tuning: parts.tuning.clone(),
            control: parts.control.clone(),
            leaders: parts.leaders.clone(),
            links: parts.links.clone(),
            proposer: parts.proposer.clone(),
            peers: parts.peers.clone(),
            introductions,
            other_clusters,
            receiver,
            registered: watch::Sender::new(None),
            rdma_addresses: Mutex::new(parts.config.addresses.rdma.clone().unwrap_or_default()),
            is_stopping: AtomicBool::new(false),
            own_exhaustion: RecentMember::default(),
            confirmed_exhaustion: RecentMember::default(),
        }
    }

    /// The incarnation under which this process is registered.
    pub(crate) fn incarnation(&self) -> Option<Incarnation> {
        *self.registered.borrow()
    }

    /// Returns a receiver of [`Self::incarnation`].
    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<Incarnation>> {
        self.registered.subscribe()
    }

    /// Records that this process is no longer registered.
    pub(crate) fn clear(&self) {
        self.registered.send_replace(None);
    }

    /// Records in the control state that this process is shutting down, and returns whether the cluster has confirmed that by
    /// `deadline`. A process that is not registered announces nothing.
    pub(crate) async fn announce_stop(&self, deadline: Instant) -> bool {
        if self.incarnation().is_none() {
            return false;
        }
        self.is_stopping.store(true, Ordering::Relaxed);
        let proposal = self.proposer.propose(GroupId::CONTROL, self.registration_command(), deadline);
        matches!(proposal.await, Ok((_, Kind::Registered(_))))
    }

    /// Replaces the node's RDMA addresses. The next heartbeat finds the record outdated, and the node registers again.
    pub(crate) fn set_rdma_addresses(&self, addresses: String) {
        *self.rdma_addresses.lock() = addresses;
    }

    /// Records that this node has no file descriptors for new connections. For some seconds its heartbeats report that to
    /// the leader, which passes it on to all nodes.
    pub(crate) fn report_exhaustion(&self) {
        self.own_exhaustion.set(&self.config.name);
    }

    /// The name of a node that recently called [`Self::report_exhaustion`].
    pub(crate) fn exhausted_node(&self) -> Option<String> {
        self.confirmed_exhaustion.current()
    }

    /// Registers this node and sends heartbeats until the node must stop. Registers again after the node was declared
    /// down.
    pub(crate) async fn stay_registered(&self) -> MemberError {
        let node = self.config.node_id;
        // The incarnation that is still up while this node corrects its record.
        let mut outdated_incarnation = None;
        loop {
            let registration = tokio::select! {
                biased;
                registration = self.register() => registration,
                copied = self.introductions.watch_for_original() => Err(copied),
                never = self.stay_up(outdated_incarnation) => match never {},
            };
            let incarnation = match registration {
                Ok(incarnation) => incarnation,
                Err(error) => return error,
            };
            tracing::info!(%node, %incarnation, "registered");
            self.peers.set_registered();
            self.publish_incarnation(incarnation);

            match self.send_heartbeats(incarnation).await {
                HeartbeatEnd::Superseded(newer) => return MemberError::Superseded { node, newer },
                HeartbeatEnd::Removed(removed) => return self.removal_error(removed),
                HeartbeatEnd::Outdated => outdated_incarnation = Some(incarnation),
                HeartbeatEnd::Down => {
                    tracing::warn!(%node, %incarnation, "was declared down, registers again");
                    outdated_incarnation = None;
                    self.clear();
                }
            }
        }
    }

    /// Sets [`Self::incarnation`]. Subscribers are notified only of a change, because a notification restarts all block
    /// reports.
    fn publish_incarnation(&self, incarnation: Incarnation) {
        self.registered.send_if_modified(|registered| {
            let previous = registered.replace(incarnation);
            previous != Some(incarnation)
        });
    }

    /// Raises a registered directory node's start counter by [`START_COUNT_STEP`] at regular intervals, so that the cluster
    /// detects earlier copies of the data directory as old. `save` writes the count to the data directory and returns whether
    /// it has succeeded. The heartbeat loop notices the new count and registers it. Never returns.
    pub(crate) async fn advance_start_count(&self, mut save: impl FnMut(u64) -> bool) -> Infallible {
        let mut registered = self.registered.subscribe();
        let is_first_start = self.config.start_count <= 1;
        if is_first_start {
            tokio::time::sleep(START_COUNT_INTERVAL).await;
        }
        loop {
            // The cluster refuses to register an older copy of the data directory, so such a copy never raises its count
            // here.
            let is_registered = registered.wait_for(Option::is_some).await.is_ok();
            // A storage node has no votes to protect, and each new count is a log entry that all nodes receive.
            let has_votes = !self.control.is_storage_node() && !self.config.storage_only;
            if is_registered && has_votes {
                // The count is saved before it is registered. After a crash, the data directory would otherwise look like an
                // old copy.
                let count = self.introductions.start_count().saturating_add(START_COUNT_STEP);
                let is_saved = save(count);
                if is_saved {
                    self.introductions.set_start_count(count);
                }
            }
            tokio::time::sleep(START_COUNT_INTERVAL).await;
        }
    }

    /// Keeps sending the heartbeats of `incarnation`, if there is one, while the node registers again. Never returns.
    ///
    /// The registration takes long if the leader cannot open a new connection to this node. The node must not be declared
    /// down meanwhile, because it still serves on its existing connections.
    async fn stay_up(&self, incarnation: Option<Incarnation>) -> Infallible {
        let Some(incarnation) = incarnation else { return std::future::pending().await };
        let mut interval = heartbeat_interval();
        let mut member_position = 0;
        loop {
            interval.tick().await;
            let heartbeat = self.heartbeat_request(incarnation);
            self.send_heartbeat(&heartbeat, &mut member_position).await;
        }
    }

    /// The command that registers this process with its current properties.
    fn registration_command(&self) -> v1::Command {
        let config = &self.config;
        let register = v1::RegisterNode {
            node_id: config.node_id.0,
            boot_id: config.boot_id.to_vec().into(),
            name: config.name.clone(),
            control_address: config.addresses.control.clone(),
            data_address: config.addresses.data.clone(),
            host_capacity_bytes: config.host_capacity_bytes,
            nvme_capacity_bytes: config.nvme_capacity_bytes,
            is_cold: config.is_cold,
            is_stopping: self.is_stopping.load(Ordering::Relaxed),
            zone: config.zone.clone(),
            command_version: self.tuning.command_version,
            storage_only: config.storage_only,
            rdma_address: self.rdma_addresses.lock().clone(),
            start_count: self.introductions.start_count(),
        };
        command::new(Body::RegisterNode(register))
    }

    /// Proposes the registration until it is committed or refused, and returns the incarnation of this process.
    async fn register(&self) -> Result<Incarnation, MemberError> {
        let node = self.config.node_id;
        let command = self.registration_command();
        loop {
            let deadline = Instant::now() + Duration::from_millis(PROPOSE_ATTEMPT_MS);
            match self.proposer.propose(GroupId::CONTROL, command.clone(), deadline).await {
                Ok((_, Kind::Registered(registered))) => return Ok(Incarnation(registered.incarnation)),
                Ok((_, Kind::Superseded(superseded))) => {
                    return Err(MemberError::Superseded { node, newer: Incarnation(superseded.incarnation) });
                }
                Ok(_) => {
                    let detail = "the registration returned the outcome of another command".into();
                    return Err(MemberError::Refused { node, detail });
                }
                Err(ProposeError::Refused { reason: RefusalReason::NodeRemoved, .. }) => {
                    let removed = self.await_release().await;
                    return Err(self.removal_error(removed));
                }
                Err(ProposeError::Refused { reason: RefusalReason::OldFolder, .. }) => {
                    return Err(MemberError::OldFolder { node });
                }
                Err(ProposeError::Refused { detail, .. }) => {
                    return Err(MemberError::Refused { node, detail });
                }
                Err(ProposeError::Stopped { detail, .. }) => return Err(MemberError::Stopped { detail }),
                Err(error) => tracing::debug!(%node, %error, "not registered yet"),
            }
        }
    }

    /// Sends heartbeats until the cluster no longer considers this incarnation up or the registration is outdated, and
    /// returns the reason. Records what the leader's acknowledgements report about other clusters and other nodes.
    async fn send_heartbeats(&self, incarnation: Incarnation) -> HeartbeatEnd {
        let mut interval = heartbeat_interval();
        let mut member_position = 0;
        loop {
            interval.tick().await;
            let heartbeat = self.heartbeat_request(incarnation);
            match self.send_heartbeat(&heartbeat, &mut member_position).await {
                Some(HeartbeatReply::Superseded(superseded)) => {
                    return HeartbeatEnd::Superseded(Incarnation(superseded.incarnation));
                }
                Some(HeartbeatReply::RegisterAgain(_)) => return HeartbeatEnd::Down,
                Some(HeartbeatReply::Removed(removed)) => return HeartbeatEnd::Removed(removed),
                Some(HeartbeatReply::Ack(ack)) => {
                    self.other_clusters.record_confirmed(&ack.preceding_member);
                    self.confirmed_exhaustion.set(&ack.exhausted_node);
                    self.links.record_named_unusable(&ack.unusable_node_ids);
                }
                Some(HeartbeatReply::NotLeader(_)) | None => {}
            }
            if self.is_registration_outdated(incarnation) {
                return HeartbeatEnd::Outdated;
            }
        }
    }

    /// Whether this node must register again although `incarnation` is up, because its record in the control state
    /// differs from its real properties. Its start counter has advanced, its RDMA devices have changed, or another node has
    /// registered wrong properties in its name.
    fn is_registration_outdated(&self, incarnation: Incarnation) -> bool {
        let config = &self.config;
        let control = self.control.read();
        let Some(record) = control.node(config.node_id) else { return false };
        let is_wrong = record.name != config.name
            || record.control_address != config.addresses.control
            || record.data_address != config.addresses.data
            || record.rdma_address != *self.rdma_addresses.lock()
            || record.host_capacity_bytes != config.host_capacity_bytes
            || record.nvme_capacity_bytes != config.nvme_capacity_bytes
            || record.zone != config.zone
            || record.is_cold != config.is_cold
            || record.is_stopping != self.is_stopping.load(Ordering::Relaxed)
            || record.storage_only != config.storage_only
            || record.command_version != self.tuning.command_version
            || record.start_count < self.introductions.start_count();
        is_wrong && control.serving_incarnation(self.config.node_id) == Some(incarnation)
    }

    /// Keeps a removed node running until the leader responds to a heartbeat with `Removed`, which it does once the node
    /// votes in no group. The groups may need the node's vote to remove it.
    async fn await_release(&self) -> v1::NodeRemoved {
        self.clear();
        tracing::warn!(node = %self.config.node_id, "was removed; waiting until no group needs its vote");
        let mut interval = heartbeat_interval();
        let heartbeat = self.heartbeat_request(Incarnation(0));
        let mut member_position = 0;
        loop {
            interval.tick().await;
            let reply = self.send_heartbeat(&heartbeat, &mut member_position).await;
            if let Some(HeartbeatReply::Removed(removed)) = reply {
                return removed;
            }
        }
    }

    /// Returns the error with which this node stops after its removal. Only an operator's removal is final for the host.
    fn removal_error(&self, removed: v1::NodeRemoved) -> MemberError {
        let node = self.config.node_id;
        planted_bug!(ExpiredHostRefused => return MemberError::Removed { node });
        if removed.is_expired { MemberError::Expired { node } } else { MemberError::Removed { node } }
    }

    /// Builds a heartbeat. It also carries what the leader passes on to all nodes: a member of another cluster that takes
    /// precedence, and whether this node is out of file descriptors.
    fn heartbeat_request(&self, incarnation: Incarnation) -> v1::SendHeartbeatRequest {
        v1::SendHeartbeatRequest {
            epoch: self.peers.epoch_bytes(),
            node_id: self.config.node_id.0,
            incarnation: incarnation.0,
            boot_id: self.config.boot_id.to_vec().into(),
            preceding_member: self.other_clusters.member_to_report().unwrap_or_default(),
            lacks_descriptors: self.own_exhaustion.current().is_some(),
        }
    }

    /// Sends one heartbeat to the control leader and returns the reply; `None` if no node responds. If the known leader no
    /// longer leads, the heartbeat goes to the leader that it names. If no leader is known or it does not respond, the
    /// heartbeat goes to another directory node.
    ///
    /// The caller keeps `member_position` between calls, so that the directory nodes are tried in turn.
    async fn send_heartbeat(
        &self,
        heartbeat: &v1::SendHeartbeatRequest,
        member_position: &mut usize,
    ) -> Option<HeartbeatReply> {
        if let Some(leader) = self.leaders.leader_with_address(GroupId::CONTROL)
            && let Some(reply) = self.send_with_redirect(leader, heartbeat).await
        {
            return Some(reply);
        }
        let member = self.leaders.next_member(member_position)?;
        self.send_with_redirect(member, heartbeat).await
    }

    /// Sends a heartbeat to a member, and once more if that member names another node as the leader. Returns the reply to
    /// the last heartbeat.
    async fn send_with_redirect(
        &self,
        member: MemberContact,
        heartbeat: &v1::SendHeartbeatRequest,
    ) -> Option<HeartbeatReply> {
        let reply = self.send_to_member(member, heartbeat).await?;
        if let HeartbeatReply::NotLeader(redirect) = &reply
            && let Some(leader) = leader_from_wire(redirect.clone())
        {
            return self.send_to_member(leader, heartbeat).await;
        }
        Some(reply)
    }

    /// Sends a heartbeat to one member, which may be this node. Returns `None` if the member does not respond.
    async fn send_to_member(
        &self,
        member: MemberContact,
        heartbeat: &v1::SendHeartbeatRequest,
    ) -> Option<HeartbeatReply> {
        if member.node == self.config.node_id {
            return Some(self.receiver.receive(heartbeat));
        }

        let mut client = self.peers.cluster_client(member.node, &member.address).ok()?;
        // A busy leader may never see a call that is cancelled, so the timeout is longer than the interval.
        let timeout_ms = (self.tuning.node_down_after_ms / 3).min(PROPOSE_ATTEMPT_MS);
        let timeout = Duration::from_millis(timeout_ms);
        let answer = tokio::select! {
            answer = tokio::time::timeout(timeout, client.send_heartbeat(heartbeat.clone())) => answer,
            () = self.leaders.leader_lost(GroupId::CONTROL, member.node) => return None,
        };
        match answer {
            Ok(Ok(response)) => response.into_inner().result,
            Ok(Err(status)) => {
                tracing::debug!(leader = %member.node, %status, "a heartbeat failed");
                None
            }
            Err(_elapsed) => None,
        }
    }
}

/// Why a node stops sending the heartbeats of an incarnation.
enum HeartbeatEnd {
    /// Declared down. The node registers again.
    Down,
    /// The record of the node differs from its properties. It registers again with the same incarnation.
    Outdated,
    /// Another process with this identity has registered, with this incarnation.
    Superseded(Incarnation),
    /// The node was removed, and no group needs its vote any more.
    Removed(v1::NodeRemoved),
}

/// Returns the timer for heartbeats. After a delay it does not catch up on missed ticks, so heartbeats never come in a
/// burst.
fn heartbeat_interval() -> tokio::time::Interval {
    let mut interval = tokio::time::interval(Duration::from_millis(HEARTBEAT_MS));
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    interval
}
