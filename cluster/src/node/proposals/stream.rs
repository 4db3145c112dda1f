//! Ordered proposals: several commands are in flight to a leader at a time, and enter the log in the order in which
//! they were sent.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::FuturesOrdered;
use futures::{FutureExt, StreamExt};
use hearth_proto::limits::PROPOSE_ATTEMPT_MS;
use hearth_proto::{GroupId, v1};
use tokio::sync::mpsc;
use tonic::Streaming;

use super::{Proposer, result_from_wire};
use crate::config::PROPOSALS_IN_FLIGHT_MAX;
use crate::raft::{Group, ProposalResult};

type Outcomes = FuturesOrdered<futures::future::BoxFuture<'static, ProposalResult>>;

/// A proposal stream to a group's leader. When it ends, proposals without a response may or may not be committed.
pub(crate) enum ProposalStream {
    /// This node leads the group.
    Local { group: Arc<Group>, outcomes: Outcomes },
    /// Another node leads the group.
    Remote {
        proposals: mpsc::Sender<v1::OrderedProposal>,
        responses: Box<Streaming<v1::ProposeCommandResponse>>,
        target: ProposalTarget,
    },
}

/// The destination of a stream, which every proposal names.
pub(crate) struct ProposalTarget {
    epoch: Bytes,
    group: GroupId,
}

impl ProposalTarget {
    fn proposal(&self, command: Bytes) -> v1::OrderedProposal {
        v1::OrderedProposal { epoch: self.epoch.clone(), group_id: self.group.0, command }
    }
}

impl ProposalStream {
    /// Sends an encoded command without waiting for its result, which [`Self::next`] returns later. The caller must keep
    /// at most `PROPOSALS_IN_FLIGHT_MAX` commands without a result.
    pub(crate) async fn send(&mut self, command: Bytes) {
        match self {
            Self::Local { group, outcomes } => {
                let pending = group.begin_propose(command).await;
                outcomes.push_back(pending.outcome().boxed());
            }
            Self::Remote { proposals, target, .. } => {
                // A broken stream is reported by `next`.
                let _ = proposals.send(target.proposal(command)).await;
            }
        }
    }

    /// Returns the response to the oldest pending proposal, or `None` when the stream has ended.
    ///
    /// # Cancel safety
    /// Dropping the future loses no response.
    pub(crate) async fn next(&mut self) -> Option<ProposalResult> {
        match self {
            Self::Local { outcomes, .. } => outcomes.next().await,
            Self::Remote { responses, .. } => {
                let Ok(Some(response)) = responses.message().await else { return None };
                response.result.map(result_from_wire)
            }
        }
    }
}

impl Proposer {
    /// Opens an ordered proposal stream to a group's known leader, which may be this node. Returns `None` if no leader is
    /// known, if the leader cannot be reached, or if it changes meanwhile.
    pub(crate) async fn open_stream(&self, group: GroupId) -> Option<ProposalStream> {
        let leader = self.leaders.leader_with_address(group)?;
        if leader.node == self.control.node_id() {
            let local = self.groups.find(group)?;
            return Some(ProposalStream::Local { group: local, outcomes: Outcomes::new() });
        }

        let mut client = self.peers.cluster_client(leader.node, &leader.address).ok()?;
        let (proposals, queue) = mpsc::channel(PROPOSALS_IN_FLIGHT_MAX);
        let requests = futures::stream::unfold(queue, async |mut queue| {
            let proposal = queue.recv().await?;
            Some((proposal, queue))
        });
        let call = client.propose_commands_in_order(requests);
        let limit = Duration::from_millis(PROPOSE_ATTEMPT_MS);
        let opened = tokio::select! {
            opened = tokio::time::timeout(limit, call) => opened,
            // A stopped leader does not respond, but its connection stays open.
            () = self.leaders.leader_changed(group, Some(leader.node)) => return None,
        };
        let Ok(Ok(responses)) = opened else { return None };

        let target = ProposalTarget { epoch: self.peers.epoch_bytes(), group };
        Some(ProposalStream::Remote { proposals, responses: Box::new(responses.into_inner()), target })
    }
}
