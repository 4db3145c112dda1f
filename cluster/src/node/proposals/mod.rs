//! Command proposals: this node sends each command to its group's leader, and returns the outcome.
//!
//! [`Proposer`] finds the leader. On the leader, [`ProposalGate`] refuses the commands that must not enter the log.

mod budgets;
mod gate;
mod removal;
mod resync_permits;
mod stream;
mod versions;

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use hearth_proto::limits::PROPOSE_ATTEMPT_MS;
use hearth_proto::{DirectoryGroups, GroupId, LogIndex, v1};
use tonic::{Code, Request};
use v1::command::Body;
use v1::outcome::Kind;
use v1::propose_command_response::Result as ProposeReply;

pub(crate) use self::gate::ProposalGate;
pub(crate) use self::removal::removal_risk;
pub(crate) use self::stream::ProposalStream;
pub(crate) use self::versions::outdated_build;
use super::control::ControlState;
use super::groups::LocalGroups;
use super::leaders::{Leaders, leader_from_wire};
use super::reads::Reads;
use crate::config::{PROPOSE_RETRY_MS, QUERY_LEADER_AFTER_MS};
use crate::error::{CommandError, OperateError, ProposeError, UnreachableVoters};
use crate::raft::{MemberContact, Peers, ProposalResult};
use crate::state::command;

/// Commits commands through the leaders of the groups, wherever these are.
#[derive(Debug)]
pub(crate) struct Proposer {
    control: Arc<ControlState>,
    groups: Arc<LocalGroups>,
    leaders: Arc<Leaders>,
    reads: Arc<Reads>,
    gate: Arc<ProposalGate>,
    peers: Peers,
}

impl Proposer {
    pub(super) fn new(
        control: Arc<ControlState>,
        groups: Arc<LocalGroups>,
        leaders: Arc<Leaders>,
        reads: Arc<Reads>,
        gate: Arc<ProposalGate>,
        peers: Peers,
    ) -> Self {
        Self { control, groups, leaders, reads, gate, peers }
    }

    /// Commits a command. Tries one leader after the other until the deadline, so the command may be committed more
    /// than once, which changes nothing (INV-IDEMPOTENT).
    ///
    /// # Errors
    /// [`ProposeError`]. After `Unknown` the caller repeats the same command.
    ///
    /// # Cancel safety
    /// The command may still be committed after the future was dropped.
    pub(crate) async fn propose(
        &self,
        group: GroupId,
        command: v1::Command,
        deadline: Instant,
    ) -> Result<(LogIndex, Kind), ProposeError> {
        let (index, kind) = self.commit(group, command, deadline).await?;
        if let Kind::Refused(refused) = kind {
            return Err(ProposeError::Refused { reason: refused.reason(), detail: refused.detail });
        }
        Ok((index, kind))
    }

    /// Like [`Self::propose`], but returns a refusal as an outcome.
    pub(crate) fn commit(
        &self,
        group: GroupId,
        command: v1::Command,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(LogIndex, Kind), ProposeError>> {
        // Boxed, so that the large future is compiled once, and is not embedded in every caller's future.
        Box::pin(self.try_leaders(group, command, deadline))
    }

    /// Commits a client command to the control group, and returns whether it has changed anything. Waits until this node has
    /// applied the command, so that later reads here reflect it. If the deadline cuts short only that wait, the call still
    /// succeeds.
    pub(crate) async fn change_control(&self, body: Body, deadline: Instant) -> Result<bool, CommandError> {
        let (index, kind) = self.commit(GroupId::CONTROL, command::new(body), deadline).await?;
        let Kind::Done(done) = kind else { return Err(CommandError::unexpected(&kind)) };
        // The command is committed, even if this node has not applied it in time.
        self.reads.wait_applied(GroupId::CONTROL, index, deadline).await.ok();
        Ok(done.changed)
    }

    /// Commits an operator command to the control group, and waits until this node has applied it. Returns whether the
    /// command has changed anything. Only the errors differ from those of [`Self::change_control`].
    pub(crate) async fn operate(&self, body: Body, deadline: Instant) -> Result<bool, OperateError> {
        let (index, kind) = self.propose(GroupId::CONTROL, command::new(body), deadline).await?;
        let Kind::Done(done) = kind else {
            return Err(OperateError::Unexpected { detail: format!("{kind:?}") });
        };
        // The command is committed, even if this node has not applied it in time.
        self.reads.wait_applied(GroupId::CONTROL, index, deadline).await.ok();
        Ok(done.changed)
    }

    /// Returns how blocks are divided among the directory groups, which a caller needs to choose the group for a command.
    /// A new node waits for the control state, and fails with `Unknown` at the deadline.
    pub(crate) async fn wait_for_partitioning(
        &self,
        deadline: Instant,
    ) -> Result<DirectoryGroups, ProposeError> {
        match tokio::time::timeout_at(deadline.into(), self.control.wait_for_partitioning()).await {
            Ok(partitioning) => Ok(partitioning),
            Err(_) => Err(self.unknown_outcome_error(GroupId::CONTROL)),
        }
    }

    /// Sends a command to a group's presumed leader, and repeats it with the next presumed leader until one returns its
    /// outcome.
    ///
    /// At the deadline, the error is `Unknown` if an attempt may have committed the command, and otherwise `NoLeader`.
    /// The attempts also end if the group has stopped on this node.
    async fn try_leaders(
        &self,
        group: GroupId,
        command: v1::Command,
        deadline: Instant,
    ) -> Result<(LogIndex, Kind), ProposeError> {
        if !self.control.group_ids().contains(&group) {
            return Err(ProposeError::NoLeader { group, unreachable: UnreachableVoters::default() });
        }

        let started = Instant::now();
        let mut may_be_committed = false;
        let mut member_position = 0;
        // The leader that another member has named. It takes precedence for one attempt.
        let mut hint: Option<MemberContact> = None;
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                if may_be_committed {
                    return Err(self.unknown_outcome_error(group));
                }
                return Err(ProposeError::NoLeader {
                    group,
                    unreachable: self.leaders.unreachable_voters(group),
                });
            }

            let limit = remaining.min(Duration::from_millis(PROPOSE_ATTEMPT_MS));
            let known_leader = self.leaders.leader(group);
            let leader = hint.take().or_else(|| self.leaders.leader_with_address(group));
            match self.attempt(group, leader, &command, limit).await {
                ProposalResult::Applied(index, outcome) => return outcome_kind(index, outcome),
                ProposalResult::NotLeader(leader) => hint = leader,
                ProposalResult::Unknown => may_be_committed = true,
                // `Stopped` would promise that the command is not committed, but an earlier attempt may have succeeded.
                ProposalResult::Stopped(_) if may_be_committed => {
                    return Err(self.unknown_outcome_error(group));
                }
                ProposalResult::Stopped(detail) => return Err(ProposeError::Stopped { group, detail }),
            }

            // A node that no longer receives the log, or not yet, knows no leader or an outdated one.
            let remaining = deadline.saturating_duration_since(Instant::now());
            if hint.is_none() && started.elapsed() > Duration::from_millis(QUERY_LEADER_AFTER_MS) {
                hint = self.reads.query_leader(group, &mut member_position, remaining).await;
            }
            tokio::time::timeout_at(deadline.into(), self.leaders.back_off(group, known_leader)).await.ok();
        }
    }

    pub(crate) fn unknown_outcome_error(&self, group: GroupId) -> ProposeError {
        ProposeError::Unknown { group, unreachable: self.leaders.unreachable_voters(group) }
    }

    /// Sends a command once to `leader`, which may be this node, and waits for the result for about `limit`. Without a
    /// leader nothing is sent, and the result shows whether the group has stopped on this node.
    async fn attempt(
        &self,
        group: GroupId,
        leader: Option<MemberContact>,
        command: &v1::Command,
        limit: Duration,
    ) -> ProposalResult {
        let Some(leader) = leader else {
            return match self.groups.failure_of(group) {
                Some(detail) => ProposalResult::Stopped(detail),
                None => ProposalResult::NotLeader(None),
            };
        };
        if leader.node == self.control.node_id() {
            return match self.groups.find(group) {
                Some(local) => self.gate.propose(&local, command, limit).await,
                None => ProposalResult::NotLeader(None),
            };
        }
        tokio::select! {
            result = self.propose_to(group, &leader, command.clone(), limit) => result,
            // A stopped leader does not respond, but its connection stays open.
            () = self.leaders.leader_lost(group, leader.node) => ProposalResult::Unknown,
        }
    }

    /// Sends a command to a leader on another node, and waits at most `limit`. The result is `NotLeader` if the command
    /// has certainly not entered the log, and `Unknown` if it may have.
    async fn propose_to(
        &self,
        group: GroupId,
        leader: &MemberContact,
        command: v1::Command,
        limit: Duration,
    ) -> ProposalResult {
        let Ok(mut client) = self.peers.cluster_client(leader.node, &leader.address) else {
            return ProposalResult::NotLeader(None);
        };
        let mut request = Request::new(v1::ProposeCommandRequest {
            epoch: self.peers.epoch_bytes(),
            group_id: group.0,
            command: Some(command),
        });
        request.set_timeout(limit);

        let response = match tokio::time::timeout(limit, client.propose_command(request)).await {
            Ok(Ok(response)) => response.into_inner(),
            Ok(Err(status)) if is_refusal(status.code()) => {
                tracing::warn!(leader = %leader.node, %status, "a proposal was refused");
                return ProposalResult::NotLeader(None);
            }
            // The request may have arrived although no response did.
            Ok(Err(_)) | Err(_) => return ProposalResult::Unknown,
        };
        match response.result {
            Some(reply) => result_from_wire(reply),
            None => ProposalResult::Unknown,
        }
    }
}

/// Waits before a failed attempt is repeated.
pub(crate) async fn pause_before_retry() {
    tokio::time::sleep(Duration::from_millis(PROPOSE_RETRY_MS)).await;
}

fn result_from_wire(reply: ProposeReply) -> ProposalResult {
    match reply {
        ProposeReply::Applied(applied) => {
            ProposalResult::Applied(LogIndex(applied.log_index), applied.outcome.unwrap_or_default())
        }
        ProposeReply::NotLeader(other) => ProposalResult::NotLeader(leader_from_wire(other)),
        ProposeReply::Unknown(_) => ProposalResult::Unknown,
    }
}

/// Extracts the kind from the outcome of a committed command, and returns it with the log index. Protobuf decodes a kind
/// that only a newer build knows as `None`, which becomes an error.
fn outcome_kind(index: LogIndex, outcome: v1::Outcome) -> Result<(LogIndex, Kind), ProposeError> {
    match outcome.kind {
        Some(kind) => Ok((index, kind)),
        None => Err(ProposeError::Refused {
            reason: v1::RefusalReason::FutureVersion,
            detail: "the leader returned an outcome of a newer version".into(),
        }),
    }
}

/// Whether a leader returns this gRPC code only before it proposes a command, so that the command is certainly not
/// committed.
fn is_refusal(code: Code) -> bool {
    matches!(
        code,
        Code::FailedPrecondition
            | Code::InvalidArgument
            | Code::NotFound
            | Code::Unimplemented
            | Code::ResourceExhausted
    )
}
