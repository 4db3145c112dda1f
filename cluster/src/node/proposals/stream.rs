//! Ordered proposals: several commands are in flight to a leader at a time, and enter the log in the order in which
//! they were sent.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{BoxStream, FuturesOrdered};
use futures::{FutureExt, Stream, StreamExt};
use hearth_proto::{GroupId, LogIndex, NodeId, v1};
use prost::Message;
use tokio::sync::mpsc;
use tonic::{Status, Streaming};
use v1::propose_command_response::Result as ProposeReply;

use super::peer_response;
use crate::config::{PROPOSALS_IN_FLIGHT_MAX, PROPOSE_ATTEMPT_MS};
use crate::node::LocalNode;
use crate::raft::{Group, PendingProposal, ProposalResult};
use crate::state::command::COMMAND_BYTES_MAX;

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
            Self::Remote { responses, .. } => match responses.message().await.ok().flatten()?.result? {
                ProposeReply::Applied(applied) => {
                    let outcome = applied.outcome.unwrap_or_default();
                    Some(ProposalResult::Applied(LogIndex(applied.log_index), outcome))
                }
                ProposeReply::NotLeader(other) => {
                    let leader = Some((NodeId(other.leader_id), other.leader_address));
                    Some(ProposalResult::NotLeader(leader.filter(|(leader, _)| leader.0 != 0)))
                }
                ProposeReply::Unknown(_) => Some(ProposalResult::Unknown),
            },
        }
    }
}

impl LocalNode {
    /// Opens a stream to the leader that this node knows. Returns `None` if there is none, or if it cannot be reached.
    pub(crate) async fn open_proposal_stream(&self, group: &Arc<Group>) -> Option<ProposalStream> {
        let (leader, address) = self.known_leader(group)?;
        if leader == self.node_id() {
            return Some(ProposalStream::Local { group: group.clone(), outcomes: Outcomes::new() });
        }
        let mut client = self.peers.cluster_client(leader, &address).ok()?;
        let (proposals, queue) = mpsc::channel(PROPOSALS_IN_FLIGHT_MAX);
        let queue = futures::stream::unfold(queue, async |mut queue| Some((queue.recv().await?, queue)));
        let opened = client.propose_commands_in_order(queue);
        let limit = Duration::from_millis(PROPOSE_ATTEMPT_MS);
        let responses = tokio::select! {
            opened = tokio::time::timeout(limit, opened) => opened.ok()?.ok()?.into_inner(),
            // A stopped leader does not answer, but its connection stays open.
            () = group.leader_changed(Some(leader)) => return None,
        };
        let target = ProposalTarget { epoch: self.epoch().0.to_vec().into(), group: group.id() };
        Some(ProposalStream::Remote { proposals, responses: Box::new(responses), target })
    }

    /// Serves the leader's end of a stream.
    pub(crate) fn propose_in_order(
        self: &Arc<Self>,
        proposals: impl Stream<Item = Result<v1::OrderedProposal, Status>> + Send + 'static,
    ) -> BoxStream<'static, Result<v1::ProposeCommandResponse, Status>> {
        let node = self.clone();
        // Peers hold their streams open as long as they run, so this node ends the streams when it stops.
        let stopping = self.stopping.clone().cancelled_owned();
        let start = move |proposal| {
            let node = node.clone();
            async move { node.begin_ordered(proposal?).await }
        };
        let started = proposals.take_until(stopping).then(start);
        let responses = started.map(|started: Result<PendingProposal, Status>| async {
            let outcome = started?.outcome().await;
            Ok(peer_response(outcome))
        });
        responses.buffered(PROPOSALS_IN_FLIGHT_MAX).boxed()
    }

    async fn begin_ordered(&self, proposal: v1::OrderedProposal) -> Result<PendingProposal, Status> {
        let group = &self.called_group(&proposal.epoch, proposal.group_id)?;
        let mut command = read_command(&proposal.command)?;
        // Streams carry only block reports. Other commands, such as admissions, have limits that are enforced for
        // single proposals only.
        if !matches!(command.body, Some(v1::command::Body::BlockReport(_))) {
            return Err(Status::invalid_argument("a stream of proposals may contain block reports only"));
        }
        match self.version_refusal(&command, Duration::from_millis(PROPOSE_ATTEMPT_MS)).await {
            Ok(None) => {}
            Ok(Some(refused)) => return Err(Status::failed_precondition(refused.detail)),
            Err(error) => return Err(Status::unavailable(error.to_string())),
        }
        self.check_peer_command(group, &command).await?;
        if let Some(v1::command::Body::BlockReport(report)) = &mut command.body
            && self.is_directory_full()
        {
            report.skips_added = true;
            return Ok(group.begin_propose(command.encode_to_vec().into()).await);
        }
        Ok(group.begin_propose(proposal.command).await)
    }
}

/// Decodes a command, and refuses one that must not enter a log.
fn read_command(bytes: &Bytes) -> Result<v1::Command, Status> {
    let size = bytes.len();
    if size > COMMAND_BYTES_MAX {
        let detail = format!("a command of {size} bytes is over the limit of {COMMAND_BYTES_MAX}");
        return Err(Status::invalid_argument(detail));
    }
    // The parts of the command share the memory of `bytes`.
    v1::Command::decode(bytes.clone()).map_err(|_| Status::invalid_argument("an unreadable command"))
}
