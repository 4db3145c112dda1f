//! The checks that a leader makes before a command enters the log, whichever node has proposed it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_proto::v1::command::Body;
use hearth_proto::v1::outcome::Kind;
use hearth_proto::{LogIndex, NodeId, v1};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::Semaphore;
use v1::RefusalReason;

use super::budgets::{BudgetExceeded, CommitBudgets};
use super::removal::removal_risk;
use super::versions::VersionCheck;
use crate::error::ReadError;
use crate::node::control::ControlState;
use crate::node::groups::LocalGroups;
use crate::node::reads::Reads;
use crate::raft::{Group, ProposalResult};

/// Passes commands to the groups that this node leads, or refuses them.
#[derive(Debug)]
pub(crate) struct ProposalGate {
    control: Arc<ControlState>,
    groups: Arc<LocalGroups>,
    reads: Arc<Reads>,
    /// The newest command version that this node knows.
    command_version: u32,
    /// Held from the check of an admission until its result, so that concurrent admissions do not exceed their limit.
    admission: Arc<Semaphore>,
    budgets: Mutex<CommitBudgets>,
}

impl ProposalGate {
    pub(in crate::node) fn new(
        control: Arc<ControlState>,
        groups: Arc<LocalGroups>,
        reads: Arc<Reads>,
        command_version: u32,
    ) -> Self {
        Self {
            control,
            groups,
            reads,
            command_version,
            admission: Arc::new(Semaphore::new(1)),
            budgets: Mutex::default(),
        }
    }

    /// Checks a command, and proposes it to a group on this node. A command that fails a check does not enter the log,
    /// and its refusal is returned as an outcome with the log index zero. If the commit takes longer than `limit`, the
    /// result is `Unknown`.
    ///
    /// The command is never forwarded to another leader, so that it cannot circulate between nodes.
    pub(crate) async fn propose(
        &self,
        group: &Group,
        command: &v1::Command,
        limit: Duration,
    ) -> ProposalResult {
        match self.version_refusal(command, limit).await {
            Ok(None) => {}
            Ok(Some(refused)) => return refusal(refused),
            // The command has not entered the log, and this result makes the proposer try again.
            Err(_) => return ProposalResult::NotLeader(None),
        }
        if let Some(refused) = self.removal_refusal(group, command) {
            return refusal(refused);
        }

        let proposed = tokio::time::timeout(limit, self.propose_within_limits(group, command)).await;
        proposed.unwrap_or(ProposalResult::Unknown)
    }

    /// Returns the refusal of a command whose version the cluster does not allow, or `None` if the command may be
    /// proposed.
    ///
    /// # Errors
    /// [`ReadError`] if the control state cannot be refreshed within `limit` to confirm a refusal. The caller may retry.
    pub(crate) async fn version_refusal(
        &self,
        command: &v1::Command,
        limit: Duration,
    ) -> Result<Option<v1::CommandRefused>, ReadError> {
        if self.check_version(command).is_none() {
            return Ok(None);
        }
        // The proposer gives up after a refusal, so a refusal must reflect everything that was committed. This leader may
        // not have applied yet what allows the command.
        self.reads.refresh_control(Instant::now() + limit).await?;
        Ok(self.check_version(command))
    }

    /// Returns the current finalized version of the cluster: the newest command version that may be proposed. First
    /// refreshes this node's control state, unless that state has the newest version that this node knows.
    ///
    /// # Errors
    /// [`ReadError`], at the latest at the deadline.
    pub(crate) async fn newest_finalized_version(&self, deadline: Instant) -> Result<u32, ReadError> {
        // No version after this node's own can be finalized while the node is a member.
        if self.control.read().finalized_version() < self.command_version {
            self.reads.refresh_control(deadline).await?;
        }
        Ok(self.control.read().finalized_version())
    }

    /// Checks a command's version against the local control state, which may be stale.
    fn check_version(&self, command: &v1::Command) -> Option<v1::CommandRefused> {
        let control = self.control.read();
        let check = VersionCheck {
            control: &control,
            node: self.control.node_id(),
            own_version: self.command_version,
        };
        check.refusal(command)
    }

    /// Refuses a node removal if a group would lose its majority without it. Returns `None` for other commands, and if this
    /// node does not lead, because only the leader knows the group members.
    fn removal_refusal(&self, group: &Group, command: &v1::Command) -> Option<v1::CommandRefused> {
        let Some(Body::RemoveNode(remove)) = &command.body else { return None };
        if !group.is_leader() {
            return None;
        }
        let groups = self.groups.all();
        let detail = removal_risk(&self.control.read(), &groups, NodeId(remove.node_id))?;
        Some(v1::CommandRefused { reason: RefusalReason::LastVoter.into(), detail })
    }

    /// Charges a client command to its namespace's budget, and waits until the budget allows the command.
    async fn wait_for_budget(&self, group: &Group, command: &v1::Command) -> Result<(), BudgetExceeded> {
        // Another node will receive the command, and charge it.
        if !group.is_leader() {
            return Ok(());
        }
        let wait = self.budgets.lock().charge(group.id(), command, Instant::now())?;
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
        Ok(())
    }

    /// Proposes a command. A client command is delayed or refused if its namespace has used up its budget.
    ///
    /// A new node's admission is refused while too many admitted nodes have not registered. Admissions are proposed one at a
    /// time, so that concurrent ones cannot exceed that limit.
    async fn propose_within_limits(&self, group: &Group, command: &v1::Command) -> ProposalResult {
        if let Err(error) = self.wait_for_budget(group, command).await {
            return refusal(v1::CommandRefused {
                reason: RefusalReason::Limit.into(),
                detail: error.to_string(),
            });
        }
        let Some(Body::AdmitNode(admit)) = &command.body else { return group.propose(command).await };
        let permit = self.admission.clone().acquire_owned().await;
        if !self.control.read().may_admit(admit) {
            let detail = "too many nodes have joined without registering; retry in a minute".into();
            return refusal(v1::CommandRefused { reason: RefusalReason::Limit.into(), detail });
        }

        // The command may be committed after its caller has given up, and only then counts towards the limit. So a task
        // keeps the permit. It ends when the command is applied or discarded, or when the group stops.
        let pending = group.begin_propose(command.encode_to_vec().into()).await;
        let waiting = tokio::spawn(async move {
            let result = pending.outcome().await;
            drop(permit);
            result
        });
        waiting.await.unwrap_or(ProposalResult::Unknown)
    }
}

/// Wraps a refusal as an outcome. Its log index is zero, because the command has not entered the log.
fn refusal(refused: v1::CommandRefused) -> ProposalResult {
    ProposalResult::Applied(LogIndex(0), v1::Outcome { kind: Some(Kind::Refused(refused)) })
}
