//! The storage node's end of the relay: it follows one directory node, and changes to another one if that fails.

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
/// Largest control state that a node accepts (INV-BOUND).
const STATE_BYTES_MAX: usize = 1 << 30;
/// Multiple of the relay's timeout after which a node without contact with a leader counts as cut off.
const STALE_FACTOR: u32 = 3;

/// What a storage node remembers across its streams.
#[derive(Default)]
struct FollowerState {
    /// Index of the control state that was saved last, and when.
    saved: Option<(u64, Instant)>,
    /// Directory nodes that were tried since the last message.
    failures: usize,
}

impl LocalNode {
    /// Follows a directory node whenever this node lacks the directory. Never returns.
    pub(in crate::node) async fn follow_control(&self) {
        let mut state = FollowerState::default();
        // Different starting positions spread the storage nodes over the directory nodes.
        let mut position = self.node_id().0 as usize;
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
            if let Some((node, address)) = self.next_member(&mut position) {
                self.set_followed((state.failures < candidates).then_some(node));
                state.failures += 1;
                if let Err(error) = self.follow(node, &address, &mut state).await {
                    tracing::debug!(%node, %error, "this node no longer follows a directory node");
                }
            }
            let has_tried_all = state.failures >= candidates;
            let pause =
                if has_tried_all { self.relay_interval() } else { Duration::from_millis(PROPOSE_RETRY_MS) };
            tokio::time::sleep(pause).await;
        }
    }

    fn set_followed(&self, node: Option<NodeId>) {
        self.relay.followed.send_if_modified(|followed| std::mem::replace(followed, node) != node);
    }

    /// Applies the messages of one directory node, until it fails or this node has the directory itself.
    async fn follow(&self, node: NodeId, address: &str, state: &mut FollowerState) -> io::Result<()> {
        let request = v1::FollowControlRequest {
            epoch: self.epoch().0.to_vec().into(),
            node_id: self.node_id().0,
            applied_index: self.control_copies.relayed_index(),
            holds_directory: self.local_directory().is_some(),
        };
        let mut client = self.peers.cluster_client(node, address).map_err(io::Error::other)?;
        let opened = tokio::time::timeout(self.relay_timeout(), client.follow_control(request)).await;
        self.peers.record_call(
            node,
            opened.as_ref().is_ok_and(|opened| !opened.as_ref().is_err_and(is_unreachable)),
        );
        let mut updates = opened?.map_err(io::Error::other)?.into_inner();
        let (opened_at, mut state_parts) = (Instant::now(), Vec::new());
        loop {
            let update = tokio::time::timeout(self.relay_timeout(), updates.message()).await?;
            let update = update.map_err(io::Error::other)?.ok_or(io::ErrorKind::UnexpectedEof)?;
            let staleness = Duration::from_millis(update.staleness_ms);
            self.apply_update(update, &mut state_parts)?;
            state.failures = 0;
            self.set_followed(Some(node));
            self.save_control(state).await;
            if self.local_directory().is_some() {
                return Ok(());
            }
            if staleness.min(opened_at.elapsed()) > self.relay_timeout() * STALE_FACTOR {
                return Err(io::Error::other("it has no contact with a leader"));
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
        if !update.retentions.is_empty() && self.relay.retention_sender.try_send(update.retentions).is_err() {
            tracing::debug!("the store does not keep up with the retentions of its blocks");
        }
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
