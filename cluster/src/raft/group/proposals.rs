//! Proposals to a group, and their results.

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use hearth_proto::{LogIndex, v1};
use openraft::errors::{ClientWriteError, Fatal};
use openraft::raft::{WriteOption, WriteResult};
use prost::Message;

use super::{Group, leader_of};
use crate::raft::replicated_state::MemberContact;
use crate::raft::types::{CommandBytes, Proposal, TypeConfig};

/// Result of a proposal on this node.
#[derive(Debug)]
pub(crate) enum ProposalResult {
    /// Committed at this log index, and applied with this outcome.
    Applied(LogIndex, v1::Outcome),
    /// Not committed. Contains the leader that this node knows, if any.
    NotLeader(Option<MemberContact>),
    /// May or may not be committed (INV-IDEMPOTENT).
    Unknown,
    /// Not committed, because the group has stopped on this node permanently.
    Stopped(String),
}

/// A proposal without a result yet.
pub(crate) struct PendingProposal(Result<WriteResults, Fatal<TypeConfig>>);

type WriteResults = BoxStream<'static, Result<WriteResult<TypeConfig>, Fatal<TypeConfig>>>;

impl PendingProposal {
    /// Waits until this node has applied the proposal, or until the proposal has failed. The wait has no timeout.
    pub(crate) async fn outcome(self) -> ProposalResult {
        let mut results = match self.0 {
            Ok(results) => results,
            // The group did not accept the proposal.
            Err(error) => return ProposalResult::Stopped(error.to_string()),
        };
        match results.next().await {
            Some(Ok(Ok(written))) => {
                ProposalResult::Applied(LogIndex(written.log_id.index), written.response.0)
            }
            Some(Ok(Err(ClientWriteError::ForwardToLeader(forward)))) => {
                ProposalResult::NotLeader(leader_of(&forward))
            }
            // Before it stopped, the group may have sent the entry to other members, which can commit it.
            Some(Ok(Err(_)) | Err(_)) | None => ProposalResult::Unknown,
        }
    }
}

impl Group {
    /// Stamps and proposes a command, if this node leads.
    ///
    /// # Cancel safety
    /// The command may still be committed after the future was dropped.
    pub(crate) async fn propose(&self, command: &v1::Command) -> ProposalResult {
        let pending = self.begin_propose(command.encode_to_vec().into()).await;
        pending.outcome().await
    }

    /// Proposes an encoded command. Commands that are proposed one after the other have the same order in the log, if
    /// they enter the log at all.
    pub(crate) async fn begin_propose(&self, command: Bytes) -> PendingProposal {
        let proposal = Proposal { stamp_ms: self.stamp_ms(), command: CommandBytes(command) };
        PendingProposal(self.raft().client_write_many([proposal], WriteOption::default()).await)
    }
}
