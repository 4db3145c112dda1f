//! A directory node's duties while it leads a group.
//!
//! - [`LeaderDuties`]: runs the periodic work, purges the replicas of dead nodes, and expires entries
//! - `silent_nodes`: declares nodes down
//! - `members`: chooses each group's members and voters
//! - [`PeerProposals`]: checks and commits commands from other nodes

mod dead_nodes;
pub(crate) mod expiry;
mod members;
mod peer_proposals;
mod silent_nodes;
mod voters;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use hearth_proto::limits::PROPOSE_ATTEMPT_MS;
use hearth_proto::v1::command::Body;
use hearth_proto::{GroupId, v1};

#[cfg(test)]
pub(crate) use self::dead_nodes::OFFLINE_REPLICAS_MS;
pub(crate) use self::dead_nodes::{DeadNode, dead_nodes};
use self::members::MemberChanges;
pub(crate) use self::peer_proposals::PeerProposals;
use self::silent_nodes::SilentNodes;
use crate::config::Tuning;
use crate::error::MemberError;
use crate::membership::FailureDetector;
use crate::node::{ControlState, LocalGroups, NodeParts, restart_on_change};
use crate::raft::{Group, ProposalResult};
use crate::state::{State, command};

/// Interval between membership changes while a member is stopping. That member waits for up to a dozen changes, within five
/// seconds.
const HANDOVER_TICK: Duration = Duration::from_millis(50);

/// The periodic work for the groups of this node. It rests while no group runs.
#[derive(Debug)]
pub(crate) struct LeaderDuties {
    tuning: Tuning,
    control: Arc<ControlState>,
    groups: Arc<LocalGroups>,
    silent_nodes: SilentNodes,
    member_changes: MemberChanges,
}

impl LeaderDuties {
    pub(crate) fn new(parts: &NodeParts, failure_detector: Arc<FailureDetector>) -> Self {
        Self {
            tuning: parts.tuning.clone(),
            control: parts.control.clone(),
            groups: parts.groups.clone(),
            silent_nodes: SilentNodes::new(parts, failure_detector),
            member_changes: MemberChanges::new(parts),
        }
    }

    /// Performs the leader duties for every group that this node leads. Returns only when a group has stopped on this node.
    ///
    /// The failure detector has its own loop, so that it does not mistake a slow membership change for a pause of this
    /// process.
    pub(crate) async fn run(&self) -> MemberError {
        tokio::select! {
            error = self.watch_nodes() => error,
            never = self.maintain_groups() => match never {},
            never = restart_on_change(self.groups.subscribe(), expiry::expire_entries) => match never {},
        }
    }

    /// At each tick, checks that this node's groups work, lets them take the snapshots that are due, and checks the
    /// directory's memory. On the control leader, this also declares nodes down whose heartbeats are missing. Returns
    /// only when a group has failed or differs from its other members.
    async fn watch_nodes(&self) -> MemberError {
        let mut ticks = self.ticks();
        loop {
            ticks.tick().await;
            let control_group = self.groups.wait_for_control().await;

            let groups = self.groups.all();
            for group in &groups {
                if let Err(error) = check_health(group) {
                    return error;
                }
            }
            join_all(groups.iter().map(|group| group.snapshot_if_due())).await;
            self.groups.check_directory_memory();

            self.silent_nodes.check(&control_group).await;
        }
    }

    /// At each tick, maintains the groups that this node leads. The control leader also removes lost nodes.
    async fn maintain_groups(&self) -> Infallible {
        let mut ticks = self.ticks();
        loop {
            ticks.tick().await;
            self.member_changes.update_down_nodes();
            let control_group = self.groups.wait_for_control().await;
            if control_group.leading_term().is_some() {
                self.member_changes.remove_lost_node(&control_group).await;
            }
            // The groups are maintained in parallel, so that a group that cannot change its members now does not delay
            // the others.
            join_all(self.groups.all().iter().map(|group| self.maintain(group))).await;
            if self.member_changes.has_stopping_member() {
                ticks.reset_after(HANDOVER_TICK);
            }
        }
    }

    /// Does the periodic work for one group if this node leads it: takes one step towards the intended members, starts a
    /// comparison of the members' states if one is due, and purges the replicas of dead nodes.
    async fn maintain(&self, group: &Group) {
        if group.leading_term().is_none() {
            return;
        }
        self.member_changes.advance(group).await;

        let check_interval = Duration::from_millis(self.tuning.state_check_ms);
        if group.begin_state_check_if_due(check_interval) {
            propose_to_group(group, Body::CheckState(v1::CheckState {})).await;
        }

        if group.id() != GroupId::CONTROL {
            self.purge_dead_replicas(group).await;
        }
    }

    /// Returns the timer of the leader duties. After a delay it does not catch up on missed ticks.
    fn ticks(&self) -> tokio::time::Interval {
        let mut ticks = tokio::time::interval(Duration::from_millis(self.tuning.leader_tick_ms));
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        ticks
    }

    /// Proposes to remove from a directory group the replicas of nodes that were removed or have been down for too long. One
    /// command may remove only some of a node's replicas, and the next tick then continues.
    async fn purge_dead_replicas(&self, group: &Group) {
        let now_ms = self.control.time_ms();
        let dead = {
            let control = self.control.read();
            let replicated = group.replicated();
            let State::Directory(directory) = &replicated.state else { return };
            dead_nodes(&control, directory, now_ms)
        };
        for DeadNode { node, incarnation, removed } in dead {
            tracing::info!(%node, %incarnation, removed, "purging the replicas of a dead node");
            let purge =
                v1::PurgeReplicas { node_id: node.0, incarnation: incarnation.0, forget_node: removed };
            propose_to_group(group, Body::PurgeReplicas(purge)).await;
        }
    }
}

/// Fails if a group has stopped on this node (`Stopped`), or if its state differs from that of the other members
/// (`Damaged`).
fn check_health(group: &Group) -> Result<(), MemberError> {
    if let Some(failure) = group.failure() {
        return Err(MemberError::Stopped { detail: format!("group {}: {failure}", group.id()) });
    }
    if let Some(index) = group.diverged_at() {
        let detail = format!("group {} differs from the other members at log index {index}", group.id());
        return Err(MemberError::Damaged { detail });
    }
    Ok(())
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
