//! Duties of the Raft leaders: they declare silent nodes down, choose the members and voters of each group, purge the
//! replicas of dead nodes, and expire entries.

pub(crate) mod expiry;
mod members;
mod voters;

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use hearth_proto::v1::command::Body;
use hearth_proto::{GroupId, Incarnation, NodeId, v1};

use crate::blocks::{DeadNode, dead_nodes};
use crate::config::PROPOSE_ATTEMPT_MS;
use crate::error::MemberError;
use crate::node::LocalNode;
use crate::raft::{Group, ProposalResult};
use crate::state::{State, command};

impl LocalNode {
    /// Does the leader duties of every group that this node leads. Returns only when a group has stopped on this node.
    ///
    /// The failure detector has a loop of its own, so that it does not mistake a slow change of members for a pause of
    /// this process.
    pub(crate) async fn run_leader_duties(&self) -> MemberError {
        tokio::select! {
            error = self.watch_nodes() => error,
            () = self.maintain_groups() => MemberError::Stopped { detail: "the leader duties ended".into() },
            () = self.expire_entries() => MemberError::Stopped { detail: "the leader duties ended".into() },
        }
    }

    async fn watch_nodes(&self) -> MemberError {
        let mut ticks = self.ticks();
        loop {
            ticks.tick().await;
            for group in self.all_groups() {
                if let Some(failure) = group.failure() {
                    return MemberError::Stopped { detail: format!("group {}: {failure}", group.id()) };
                }
                if let Some(index) = group.diverged_at() {
                    let detail =
                        format!("group {} differs from the other members at log index {index}", group.id());
                    return MemberError::Damaged { detail };
                }
            }
            futures::future::join_all(self.all_groups().map(async |group| group.snapshot_if_due().await))
                .await;
            self.check_directory_memory();
            let term = self.control.leading_term();
            self.failure_detector.tick(term, Instant::now());
            if term.is_some() {
                self.declare_nodes_down().await;
            }
        }
    }

    async fn maintain_groups(&self) {
        let mut ticks = self.ticks();
        loop {
            ticks.tick().await;
            self.update_down_nodes();
            if self.control.leading_term().is_some() {
                self.remove_lost_nodes().await;
            }
            // In parallel: a group that cannot change its members now does not delay the others.
            futures::future::join_all(self.all_groups().map(async |group| {
                if group.leading_term().is_some() {
                    let group = &*group;
                    self.advance_membership(group).await;
                    self.check_state(group).await;
                    if group.id() != GroupId::CONTROL {
                        self.purge_dead_replicas(group).await;
                    }
                }
            }))
            .await;
        }
    }

    fn ticks(&self) -> tokio::time::Interval {
        let mut ticks = tokio::time::interval(Duration::from_millis(self.tuning.leader_tick_ms));
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        ticks
    }

    async fn declare_nodes_down(&self) {
        let limit = self.failure_detector.adapt(Duration::from_millis(self.tuning.node_down_after_ms));
        let now = Instant::now();
        let expired: Vec<(NodeId, Incarnation)> = {
            let replicated = self.control_state();
            let State::Control(control) = &replicated.state else { return };
            control
                .nodes()
                .filter_map(|node| {
                    let id = NodeId(node.node_id);
                    control.serving_incarnation(id).map(|incarnation| (id, incarnation))
                })
                .filter(|(node, incarnation)| {
                    self.failure_detector.observe(*node, *incarnation, now);
                    self.failure_detector.time_since_heartbeat(*node, *incarnation, now) > limit
                })
                .collect()
        };
        // In parallel: the nodes of a rack fail together.
        futures::future::join_all(expired.into_iter().map(async |(node, incarnation)| {
            let down = v1::NodeDown { node_id: node.0, incarnation: incarnation.0 };
            if propose_to_group(&self.control, Body::NodeDown(down)).await {
                tracing::warn!(%node, %incarnation, "declared down: its heartbeats are missing");
            }
        }))
        .await;
    }

    fn check_directory_memory(&self) {
        let (used_bytes, limit_bytes) = (
            self.all_groups().map(|group| group.memory_bytes()).sum::<u64>(),
            self.config.directory_memory_bytes,
        );
        let is_full = used_bytes > limit_bytes;
        if !self.is_directory_full.swap(is_full, Ordering::Relaxed) && is_full {
            tracing::warn!(
                used_bytes,
                limit_bytes,
                "the directory is full: groups that this node leads list no new blocks; raise --directory-memory"
            );
        }
    }

    async fn check_state(&self, group: &Group) {
        let interval = Duration::from_millis(self.tuning.state_check_ms);
        if group.is_state_check_due(interval) {
            propose_to_group(group, Body::CheckState(v1::CheckState {})).await;
        }
    }

    async fn purge_dead_replicas(&self, group: &Group) {
        let now_ms = self.control.known_time_ms();
        let dead = {
            let control = self.control_state();
            let directory = group.replicated();
            let (State::Control(control), State::Directory(directory)) = (&control.state, &directory.state)
            else {
                return;
            };
            dead_nodes(control, directory, now_ms)
        };
        for DeadNode { node, incarnation, removed } in dead {
            tracing::info!(%node, %incarnation, removed, "purging the replicas of a dead node");
            let purge =
                v1::PurgeReplicas { node_id: node.0, incarnation: incarnation.0, forget_node: removed };
            propose_to_group(group, Body::PurgeReplicas(purge)).await;
        }
    }
}

/// Proposes the command of a leader duty, and returns whether it was applied. If it was not, the node that leads at the
/// next tick proposes it again.
async fn propose_to_group(group: &Group, body: Body) -> bool {
    let command = command::new(body);
    let proposal = group.propose(&command);
    match tokio::time::timeout(Duration::from_millis(PROPOSE_ATTEMPT_MS), proposal).await {
        Ok(ProposalResult::Applied(..)) => return true,
        Ok(ProposalResult::NotLeader(_)) => {}
        Ok(other) => tracing::debug!(?other, "a leader duty was not applied"),
        Err(_) => tracing::debug!("a leader duty was not applied in time"),
    }
    false
}
