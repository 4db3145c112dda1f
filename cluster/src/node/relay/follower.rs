//! The storage node's end of the relay: it follows one directory node, and changes to another one if that fails.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io;
use std::time::{Duration, Instant};

use hearth_proto::{NodeId, v1};

use crate::config::PROPOSE_RETRY_MS;
use crate::environment::spawn_blocking;
use crate::node::LocalNode;
use crate::raft::RelayedLeader;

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

/// What a storage node remembers across its streams.
#[derive(Default)]
struct FollowerState {
    /// Index of the control state that was saved last, and when.
    saved: Option<(u64, Instant)>,
    /// Number of attempts since the last message.
    failures: usize,
    /// Directory nodes that are skipped until all have been tried.
    tried: Vec<NodeId>,
    /// Whether the last stream has ended only because another directory node is preferred.
    is_rebalancing: bool,
}

impl LocalNode {
    /// Follows a directory node whenever this node lacks the directory. Never returns.
    pub(in crate::node) async fn follow_control(&self) {
        let mut state = FollowerState::default();
        loop {
            if self.local_directory().is_some() {
                self.all_groups().for_each(|group| group.set_relayed_leader(None));
                // A node that the leader has removed from the group receives no notice of that, only silence.
                if self.control.own_staleness().is_some_and(|age| age < self.relay_timeout() * STALE_FACTOR) {
                    tokio::time::sleep(self.relay_interval()).await;
                    continue;
                }
            } else if self.next_member(&mut 0).is_none() {
                self.introduce_to_all().await;
            }
            let candidates = self.other_directory_nodes().len();
            if self.preferred_directory_node(&state.tried).is_none() {
                state.tried.clear();
            }
            if let Some((node, address)) = self.preferred_directory_node(&state.tried) {
                // After a voluntary change, lookups use the previous directory node until the new one answers.
                if !std::mem::take(&mut state.is_rebalancing) {
                    self.set_followed((state.failures < candidates).then_some(node));
                }
                state.tried.push(node);
                state.failures += 1;
                if let Err(error) = self.follow(node, &address, &mut state).await {
                    tracing::debug!(%node, %error, "this node no longer follows a directory node");
                }
            }
            // The last changes before an outage are followed by no message.
            self.save_control(&mut state).await;
            let has_tried_all = state.failures >= candidates;
            let pause =
                if has_tried_all { self.relay_interval() } else { Duration::from_millis(PROPOSE_RETRY_MS) };
            tokio::time::sleep(pause).await;
        }
    }

    /// The directory node to follow, and its address. Rendezvous hashing spreads the storage nodes evenly, also those
    /// of a directory node that has failed.
    fn preferred_directory_node(&self, tried: &[NodeId]) -> Option<(NodeId, String)> {
        let untried = self.other_directory_nodes().into_iter().filter(|node| !tried.contains(node));
        let rank = |member: &v1::MemberAddress| {
            let serving =
                self.read_local_control(|control| control.serving_incarnation(NodeId(member.node_id)));
            let draw =
                BuildHasherDefault::<DefaultHasher>::new().hash_one((self.node_id().0, member.node_id));
            (serving.flatten().is_some(), draw)
        };
        let preferred = self.peers.addresses(untried, true).into_iter().max_by_key(rank)?;
        Some((NodeId(preferred.node_id), preferred.control_address))
    }

    fn set_followed(&self, node: Option<NodeId>) {
        self.relay.followed.send_if_modified(|followed| std::mem::replace(followed, node) != node);
    }

    /// Applies the messages of one directory node, until it fails, another one is preferred, or this node has the directory itself.
    async fn follow(&self, node: NodeId, address: &str, state: &mut FollowerState) -> io::Result<()> {
        let request = v1::FollowControlRequest {
            epoch: self.epoch().0.to_vec().into(),
            node_id: self.node_id().0,
            applied_index: self.control_copies.relayed_index(),
            holds_directory: self.local_directory().is_some(),
            may_have_logs: !self.config.storage_only || self.control.has_log(),
        };
        let mut client = self.peers.cluster_client(node, address).map_err(io::Error::other)?;
        let opened = tokio::time::timeout(self.relay_timeout(), client.follow_control(request)).await;
        self.peers.record_call(
            node,
            opened.as_ref().is_ok_and(|opened| !opened.as_ref().is_err_and(is_unreachable)),
        );
        let mut updates = opened?.map_err(io::Error::other)?.into_inner();
        let (opened_at, mut state_parts) = (Instant::now(), Vec::new());
        let mut rebalance_at = opened_at + REBALANCE_INTERVAL;
        loop {
            let update = tokio::time::timeout(self.relay_timeout(), updates.message()).await?;
            let mut update = update.map_err(io::Error::other)?.ok_or(io::ErrorKind::UnexpectedEof)?;
            let staleness = Duration::from_millis(update.staleness_ms);
            let retentions = std::mem::take(&mut update.retentions);
            self.apply_update(update, &mut state_parts)?;
            if !retentions.is_empty() {
                // If the store does not keep up, the next stream begins with all retentions.
                let sent = self.relay.retention_sender.send_timeout(retentions, self.relay_timeout());
                sent.await.map_err(io::Error::other)?;
            }
            state.failures = 0;
            self.set_followed(Some(node));
            self.save_control(state).await;
            if self.local_directory().is_some() {
                return Ok(());
            }
            if staleness.min(opened_at.elapsed()) > self.relay_timeout() * STALE_FACTOR {
                return Err(io::Error::other("it has no contact with a leader"));
            }
            if staleness < self.relay_timeout() {
                state.tried.retain(|tried| *tried == node);
            }
            if Instant::now() >= rebalance_at {
                if self.preferred_directory_node(&[]).is_some_and(|(preferred, _)| preferred != node) {
                    (state.tried, state.is_rebalancing) = (Vec::new(), true);
                    return Ok(());
                }
                rebalance_at += REBALANCE_INTERVAL;
            }
        }
    }

    fn apply_update(&self, update: v1::ControlUpdate, state_parts: &mut Vec<u8>) -> io::Result<()> {
        let events = self.control.apply_events();
        if state_parts.len() + update.state_part.len() > STATE_BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        state_parts.extend_from_slice(&update.state_part);
        if update.ends_state {
            self.control_copies.install(&std::mem::take(state_parts))?;
            events.state_replaced();
        }
        for entry in &update.entries {
            events.publish(self.control_copies.apply(entry)?);
        }
        *self.relay.left_groups.lock() = update.left_groups;
        self.control.observe_time(update.time_ms);
        let is_known = update.staleness_ms != u64::MAX;
        let confirmed_at =
            Instant::now().checked_sub(Duration::from_millis(update.staleness_ms)).filter(|_| is_known);
        let members = self.control_state().members();
        for group in self.all_groups() {
            let leader = update.leaders.iter().find(|leader| leader.group_id == group.id().0);
            let relayed = RelayedLeader { leader: leader.map(|leader| NodeId(leader.node_id)), confirmed_at };
            let is_member = members.contains(self.node_id()) && group.membership().contains(self.node_id());
            group.set_relayed_leader((!is_member).then_some(relayed));
        }
        if !update.entries.is_empty() && !members.contains(self.node_id()) {
            self.peers.retain_connections(|node| members.contains(node));
        }
        Ok(())
    }

    async fn save_control(&self, state: &mut FollowerState) {
        let index = self.control_copies.relayed_index();
        if index == 0 || state.saved.is_some_and(|(saved, at)| saved == index || at.elapsed() < SAVE_INTERVAL)
        {
            return;
        }
        let Ok(Some(storage)) = self.storage.try_lock().map(|storage| storage.clone()) else { return };
        let copies = self.control_copies.clone();
        let saved = spawn_blocking(move || storage.database.save_relayed_control(copies.encode()?.1)).await;
        if let Ok(Err(error)) = saved {
            tracing::warn!(%error, "cannot save the control state; after a restart this node may need --join");
        }
        state.saved = Some((index, Instant::now()));
    }
}

fn is_unreachable(status: &tonic::Status) -> bool {
    status.code() != tonic::Code::FailedPrecondition
}
