//! Ordered proposals: several commands are in flight to a leader at a time, and enter the log in the order in which
//! they were sent.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::FuturesOrdered;
use futures::{FutureExt, StreamExt};
use hearth_proto::{GroupId, v1};
use tokio::sync::mpsc;
use tonic::Streaming;

use super::{Proposer, result_from_wire};
use crate::config::{PROPOSALS_IN_FLIGHT_MAX, PROPOSE_ATTEMPT_MS};
use crate::raft::{Group, ProposalResult};

type Outcomes = FuturesOrdered<futures::future::BoxFuture<'static, ProposalResult>>;

/// A stream of proposals to the leader of a group. When it ends, proposals without an answer may or may not be
/// committed.
pub(crate) enum ProposalStream {
    Local {
        group: Arc<Group>,
        outcomes: Outcomes,
    },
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
    /// Sends an encoded command. At most `PROPOSALS_IN_FLIGHT_MAX` commands may wait for an answer.
    pub(crate) async fn send(&mut self, command: Bytes) {
        match self {
            Self::Local { group, outcomes } => {
                outcomes.push_back(group.begin_propose(command).await.outcome().boxed());
            }
            // A broken stream is reported by `next`.
            Self::Remote { proposals, target, .. } => drop(proposals.send(target.proposal(command)).await),
        }
    }

    /// Returns the answer to the oldest proposal without one, or `None` when the stream has ended.
    ///
    /// # Cancel safety
    /// Dropping the future loses no answer.
    pub(crate) async fn next(&mut self) -> Option<ProposalResult> {
        match self {
            Self::Local { outcomes, .. } => outcomes.next().await,
            Self::Remote { responses, .. } => {
                let response = responses.message().await.ok()??;
                response.result.map(result_from_wire)
            }
        }
    }
}

impl Proposer {
    /// Opens a stream to the leader that this node knows. Returns `None` if there is none, or if it cannot be reached.
    pub(crate) async fn open_stream(&self, group: GroupId) -> Option<ProposalStream> {
        let (leader, address) = self.leaders.leader_with_address(group)?;
        if leader == self.control.node_id() {
            return Some(ProposalStream::Local {
                group: self.groups.find(group)?,
                outcomes: Outcomes::new(),
            });
        }
        let mut client = self.peers.cluster_client(leader, &address).ok()?;
        let (proposals, queue) = mpsc::channel(PROPOSALS_IN_FLIGHT_MAX);
        let queue = futures::stream::unfold(queue, async |mut queue| Some((queue.recv().await?, queue)));
        let opened = client.propose_commands_in_order(queue);
        let limit = Duration::from_millis(PROPOSE_ATTEMPT_MS);
        let responses = tokio::select! {
            opened = tokio::time::timeout(limit, opened) => opened.ok()?.ok()?.into_inner(),
            // A stopped leader does not answer, but its connection stays open.
            () = self.leaders.leader_changed(group, Some(leader)) => return None,
        };
        let target = ProposalTarget { epoch: self.peers.epoch_bytes(), group };
        Some(ProposalStream::Remote { proposals, responses: Box::new(responses), target })
    }
}
