//! The storage node's end of the relay: it follows one directory node, and changes to another one if that fails.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_proto::{NodeId, v1};
use tokio::sync::watch;
use tonic::{Code, Streaming};

use crate::config::{PROPOSE_RETRY_MS, Tuning};
use crate::membership::Introductions;
use crate::node::{ControlState, Leaders, LocalGroups, NodeParts, RelayedLeader};
use crate::raft::Peers;

/// Shortest interval at which the control state is saved. A restarted node begins with the saved state, so that it knows
/// the directory nodes, the namespaces and the pins even if it reaches no other node.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);
/// Interval at which a storage node returns to its preferred directory node. Otherwise a rolling restart would leave all
/// lookups with a few directory nodes, and new ones would receive none.
const REBALANCE_INTERVAL: Duration = Duration::from_secs(10);
/// Largest control state that a node accepts (INV-BOUND).
const STATE_BYTES_MAX: usize = 1 << 30;
/// Multiple of the relay's timeout after which a node without contact with a leader counts as cut off.
const STALE_FACTOR: u32 = 3;

/// Receives the control state and the leaders from a directory node.
pub(crate) struct Follower {
    tuning: Tuning,
    /// Whether this node never becomes a directory node.
    is_storage_only: bool,
    control: Arc<ControlState>,
    groups: Arc<LocalGroups>,
    leaders: Arc<Leaders>,
    peers: Peers,
    introductions: Arc<Introductions>,
    followed: watch::Sender<Option<NodeId>>,
    /// Index of the control state that was saved last, and when.
    saved: Option<(u64, Instant)>,
    /// Number of attempts since the last message.
    failures: usize,
    /// Directory nodes that are skipped until all have been tried.
    tried: Vec<NodeId>,
    /// Whether the last stream has ended only because another directory node is preferred.
    is_rebalancing: bool,
}

impl Follower {
    pub(super) fn new(
        parts: &NodeParts,
        introductions: Arc<Introductions>,
        followed: watch::Sender<Option<NodeId>>,
    ) -> Self {
        Self {
            tuning: parts.tuning.clone(),
            is_storage_only: parts.config.storage_only,
            control: parts.control.clone(),
            groups: parts.groups.clone(),
            leaders: parts.leaders.clone(),
            peers: parts.peers.clone(),
            introductions,
            followed,
            saved: None,
            failures: 0,
            tried: Vec::new(),
            is_rebalancing: false,
        }
    }

    /// Follows a directory node whenever this node lacks the directory. Never returns.
    pub(crate) async fn run(mut self) {
        loop {
            if self.groups.has_whole_directory() {
                self.leaders.set_relayed(BTreeMap::new());
                // A node that the leader has removed from the group receives no notice of that, only silence.
                if self.groups.control_staleness().is_some_and(|age| age < self.stale_after()) {
                    tokio::time::sleep(self.tuning.relay_interval()).await;
                    continue;
                }
            } else if self.leaders.next_member(&mut 0).is_none() {
                self.introductions.introduce_to_all().await;
            }
            let candidates = self.leaders.other_directory_nodes().len();
            if self.preferred_directory_node(&self.tried).is_none() {
                self.tried.clear();
            }
            if let Some((node, address)) = self.preferred_directory_node(&self.tried) {
                // After a voluntary change, lookups use the previous directory node until the new one answers.
                if !self.is_rebalancing {
                    self.set_followed((self.failures < candidates).then_some(node));
                }
                self.is_rebalancing = false;
                self.tried.push(node);
                self.failures += 1;
                if let Err(error) = self.follow(node, &address).await {
                    tracing::debug!(%node, %error, "this node no longer follows a directory node");
                }
            }
            // The last changes before an outage are followed by no message.
            self.save_control().await;
            let has_tried_all = self.failures >= candidates;
            let pause = if has_tried_all {
                self.tuning.relay_interval()
            } else {
                Duration::from_millis(PROPOSE_RETRY_MS)
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// The directory node to follow, and its address. Rendezvous hashing spreads the storage nodes evenly, also those
    /// of a directory node that has failed.
    fn preferred_directory_node(&self, tried: &[NodeId]) -> Option<(NodeId, String)> {
        let untried = self.leaders.other_directory_nodes().into_iter().filter(|node| !tried.contains(node));
        let members = self.peers.addresses(untried);
        let control = self.control.read();
        let preferred = members.into_iter().max_by_key(|member| {
            let is_up = control.serving_incarnation(NodeId(member.node_id)).is_some();
            let draw = BuildHasherDefault::<DefaultHasher>::new()
                .hash_one((self.control.node_id().0, member.node_id));
            (is_up, draw)
        })?;
        Some((NodeId(preferred.node_id), preferred.control_address))
    }

    fn set_followed(&self, node: Option<NodeId>) {
        self.followed.send_if_modified(|followed| std::mem::replace(followed, node) != node);
    }

    /// Time without contact with a leader after which a node counts as cut off.
    fn stale_after(&self) -> Duration {
        self.tuning.relay_timeout() * STALE_FACTOR
    }

    /// Applies the messages of one directory node, until it fails, another one is preferred, or this node has the
    /// directory itself.
    async fn follow(&mut self, node: NodeId, address: &str) -> io::Result<()> {
        let timeout = self.tuning.relay_timeout();
        let mut updates = self.open_stream(node, address).await?;
        let opened_at = Instant::now();
        let mut rebalance_at = opened_at + REBALANCE_INTERVAL;
        let mut state_parts = Vec::new();
        loop {
            let update = tokio::time::timeout(timeout, updates.message()).await?;
            let update = update.map_err(io::Error::other)?.ok_or(io::ErrorKind::UnexpectedEof)?;
            let staleness = Duration::from_millis(update.staleness_ms);
            self.apply_update(update, &mut state_parts)?;
            self.failures = 0;
            self.set_followed(Some(node));
            self.save_control().await;
            if self.groups.has_whole_directory() {
                return Ok(());
            }
            if staleness.min(opened_at.elapsed()) > self.stale_after() {
                return Err(io::Error::other("it has no contact with a leader"));
            }
            if staleness < timeout {
                self.tried.retain(|tried| *tried == node);
            }
            if Instant::now() >= rebalance_at {
                if self.preferred_directory_node(&[]).is_some_and(|(preferred, _)| preferred != node) {
                    self.tried.clear();
                    self.is_rebalancing = true;
                    return Ok(());
                }
                rebalance_at += REBALANCE_INTERVAL;
            }
        }
    }

    async fn open_stream(&self, node: NodeId, address: &str) -> io::Result<Streaming<v1::ControlUpdate>> {
        let request = v1::FollowControlRequest {
            epoch: self.peers.epoch_bytes(),
            node_id: self.control.node_id().0,
            applied_index: self.control.copies().relayed_index(),
            holds_directory: self.groups.has_whole_directory(),
            may_have_logs: !self.is_storage_only || self.groups.control().is_some(),
        };
        let mut client = self.peers.cluster_client(node, address).map_err(io::Error::other)?;
        let opened = tokio::time::timeout(self.tuning.relay_timeout(), client.follow_control(request)).await;
        let has_answered = match &opened {
            Ok(Ok(_)) => true,
            // The node refuses with this code if it is no directory node.
            Ok(Err(status)) => status.code() == Code::FailedPrecondition,
            Err(_) => false,
        };
        self.peers.record_call(node, has_answered);
        Ok(opened?.map_err(io::Error::other)?.into_inner())
    }

    fn apply_update(&self, update: v1::ControlUpdate, state_parts: &mut Vec<u8>) -> io::Result<()> {
        if state_parts.len() + update.state_part.len() > STATE_BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        state_parts.extend_from_slice(&update.state_part);
        if update.ends_state {
            self.control.install_relayed(&std::mem::take(state_parts))?;
        }
        for entry in &update.entries {
            self.control.apply_relayed(entry)?;
        }
        self.control.observe_time(update.time_ms);
        self.record_leaders(&update);
        self.groups.record_left_groups(update.left_groups);
        let members = self.control.read().members();
        if !update.entries.is_empty() && !members.contains(self.control.node_id()) {
            self.peers.retain_connections(|node| members.contains(node));
        }
        Ok(())
    }

    /// Records the leaders of the groups in which this node is no member.
    fn record_leaders(&self, update: &v1::ControlUpdate) {
        let own = self.control.node_id();
        let is_directory_node = self.control.read().has_member(own);
        let confirmed_at = match update.staleness_ms {
            u64::MAX => None,
            staleness_ms => Instant::now().checked_sub(Duration::from_millis(staleness_ms)),
        };
        let mut relayed = BTreeMap::new();
        for group in self.control.group_ids() {
            if is_directory_node
                && self.groups.find(group).is_some_and(|local| local.membership().contains(own))
            {
                continue;
            }
            let leader = update.leaders.iter().find(|leader| leader.group_id == group.0);
            relayed.insert(
                group,
                RelayedLeader { leader: leader.map(|leader| NodeId(leader.node_id)), confirmed_at },
            );
        }
        self.leaders.set_relayed(relayed);
    }

    async fn save_control(&mut self) {
        let index = self.control.copies().relayed_index();
        if index == 0 || self.saved.is_some_and(|(saved, at)| saved == index || at.elapsed() < SAVE_INTERVAL)
        {
            return;
        }
        if self.groups.save_relayed_control().await {
            self.saved = Some((index, Instant::now()));
        }
    }
}
