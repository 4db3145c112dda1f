//! Leader-side handling for proposals from other nodes. A peer may be faulty or hostile, so each command is checked first.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use hearth_proto::limits::PROPOSE_ATTEMPT_MS;
use hearth_proto::{GroupId, Incarnation, NodeId, v1};
use prost::Message;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use v1::command::Body;
use v1::propose_command_response::Result as ProposeReply;
use v1::read_index_response::Result as ReadIndexReply;

use crate::config::{ClusterConfig, HEARTBEAT_MS, PROPOSALS_IN_FLIGHT_MAX, RESYNC_LEASE};
use crate::membership::discovery::{SeedReply, introduce_to};
use crate::membership::{FailureDetector, Introductions};
use crate::node::{ControlState, Leaders, LocalGroups, NodeParts, ProposalGate, Reads, not_leader};
use crate::raft::{Group, PendingProposal, ProposalResult, ReadIndexResult, check_epoch};
use crate::state::command::COMMAND_BYTES_MAX;
use crate::state::{PeerCommand, ProcessAddress, State};

/// How far a report's sequence number may be ahead of the directory. Reports from other incarnations advance the number too,
/// so the limit allows for decades of them.
const SEQUENCE_LEAD_MAX: u64 = 1 << 40;
/// How long the leader works on one call: as long as its caller waits for one attempt.
const CALL_TIMEOUT: Duration = Duration::from_millis(PROPOSE_ATTEMPT_MS);
/// How long the leader waits for a process to respond. One registration may need two probes: one for the new process, and one
/// for the process that it replaces.
const PROBE_TIMEOUT: Duration = Duration::from_millis(PROPOSE_ATTEMPT_MS / 2);
/// How long a node's heartbeats must be missing before the leader accepts from a peer that the node is down. One late
/// heartbeat must not suffice, because the peer may be faulty.
const DOWN_SILENCE_MIN: Duration = Duration::from_millis(HEARTBEAT_MS).saturating_mul(3);

/// Serves the calls that other nodes send to a group's leader.
#[derive(Debug)]
pub(crate) struct PeerProposals {
    config: Arc<ClusterConfig>,
    control: Arc<ControlState>,
    groups: Arc<LocalGroups>,
    leaders: Arc<Leaders>,
    reads: Arc<Reads>,
    gate: Arc<ProposalGate>,
    introductions: Arc<Introductions>,
    failure_detector: Arc<FailureDetector>,
    /// Peers hold their streams open as long as they run, so this node closes the streams when it stops.
    stopping: CancellationToken,
}

impl PeerProposals {
    pub(crate) fn new(
        parts: &NodeParts,
        introductions: Arc<Introductions>,
        failure_detector: Arc<FailureDetector>,
    ) -> Self {
        Self {
            config: parts.config.clone(),
            control: parts.control.clone(),
            groups: parts.groups.clone(),
            leaders: parts.leaders.clone(),
            reads: parts.reads.clone(),
            gate: parts.gate.clone(),
            introductions,
            failure_detector,
            stopping: parts.stopping.clone(),
        }
    }

    /// Checks a command of another node, proposes it to the group that the request names, and returns the result. The
    /// response may also state that this node does not lead, or that the outcome is unknown.
    ///
    /// # Errors
    /// The command has not entered the log. After `Unavailable` the other node may propose it again.
    pub(crate) async fn propose(
        &self,
        request: v1::ProposeCommandRequest,
    ) -> Result<v1::ProposeCommandResponse, Status> {
        let group = self.called_group(&request.epoch, request.group_id)?;
        let command =
            request.command.ok_or_else(|| Status::invalid_argument("the request has no command"))?;
        check_size(command.encoded_len())?;
        self.check_command(&group, &command).await?;

        let result = self.gate.propose(&group, &command, CALL_TIMEOUT).await;
        Ok(peer_response(result))
    }

    /// Checks and commits a stream of block reports in their order, and returns a stream with one response for each. Up
    /// to [`PROPOSALS_IN_FLIGHT_MAX`] reports wait for their commit at a time. The stream ends when this node stops.
    pub(crate) fn propose_in_order(
        self: &Arc<Self>,
        proposals: impl Stream<Item = Result<v1::OrderedProposal, Status>> + Send + 'static,
    ) -> BoxStream<'static, Result<v1::ProposeCommandResponse, Status>> {
        let proposals = proposals.take_until(self.stopping.clone().cancelled_owned());

        // The proposals enter the log one after the other, which keeps their order.
        let this = self.clone();
        let started = proposals.then(move |proposal| {
            let this = this.clone();
            async move { this.begin_ordered(proposal?).await }
        });

        // Several of them then wait for their commit at the same time.
        let responses = started.map(|started: Result<PendingProposal, Status>| async {
            let outcome = started?.outcome().await;
            Ok(peer_response(outcome))
        });
        responses.buffered(PROPOSALS_IN_FLIGHT_MAX).boxed()
    }

    /// Returns the log index that another node must apply before it reads, so that the read sees every acknowledged
    /// command. A quorum first confirms that this node still leads the group.
    pub(crate) async fn read_index(&self, request: &v1::ReadIndexRequest) -> Result<ReadIndexReply, Status> {
        let group = self.called_group(&request.epoch, request.group_id)?;
        match group.read_index(CALL_TIMEOUT).await {
            ReadIndexResult::Index(index) => Ok(ReadIndexReply::LogIndex(index.0)),
            ReadIndexResult::NotLeader(leader) => Ok(ReadIndexReply::NotLeader(not_leader(leader))),
            ReadIndexResult::NoQuorum => {
                let unreachable = self.leaders.unreachable_voters(group.id());
                Err(Status::unavailable(format!("no quorum confirmed that this node leads{unreachable}")))
            }
            ReadIndexResult::Stopped => Err(Status::unavailable("the group has stopped on this node")),
        }
    }

    /// Limits how many nodes report their inventories to a group at a time. The returned stream sends its only message when
    /// the calling node may start. Nodes are admitted in call order. A node has its permit until it closes the stream, but at
    /// most for [`RESYNC_LEASE`].
    pub(crate) fn admit_resync(
        &self,
        request: &v1::AdmitResyncRequest,
    ) -> Result<BoxStream<'static, Result<v1::AdmitResyncResponse, Status>>, Status> {
        let group = self.called_group(&request.epoch, request.group_id)?;
        let acquisition = Arc::clone(&group.resync_permits).acquire_owned();
        let admitted = stream::once(acquisition).flat_map(|permit| {
            let lease = async move {
                tokio::time::sleep(RESYNC_LEASE).await;
                drop(permit);
            };
            let admission = stream::iter([Ok(v1::AdmitResyncResponse {})]);
            let silence_during_lease = stream::pending().take_until(lease);
            admission.chain(silence_during_lease)
        });
        Ok(admitted.take_until(self.stopping.clone().cancelled_owned()).boxed())
    }

    /// Returns the group that another node's call names. Fails if the caller has another epoch than this node, or this
    /// node does not run the group.
    fn called_group(&self, epoch: &[u8], group_id: u32) -> Result<Arc<Group>, Status> {
        check_epoch(self.config.epoch, epoch)?;
        self.groups
            .find(GroupId(group_id))
            .ok_or_else(|| Status::not_found("this node does not have the group"))
    }

    /// Checks one block report of a stream, and hands it to the log without waiting for its commit.
    async fn begin_ordered(&self, proposal: v1::OrderedProposal) -> Result<PendingProposal, Status> {
        let group = self.called_group(&proposal.epoch, proposal.group_id)?;
        let mut command = read_command(&proposal.command)?;
        // Streams carry only block reports. Other commands, such as admissions, have limits that are enforced for
        // single proposals only.
        if !matches!(command.body, Some(Body::BlockReport(_))) {
            return Err(Status::invalid_argument("a stream of proposals may contain block reports only"));
        }
        match self.gate.version_refusal(&command, CALL_TIMEOUT).await {
            Ok(None) => {}
            Ok(Some(refused)) => return Err(Status::failed_precondition(refused.detail)),
            Err(error) => return Err(Status::unavailable(error.to_string())),
        }
        self.check_command(&group, &command).await?;

        // The leader writes into the report that the directory is full, so that all members apply it in the same way
        // whatever their own memory is. Other reports enter the log as they were received, without being encoded again.
        if let Some(Body::BlockReport(report)) = &mut command.body
            && self.groups.is_directory_full()
        {
            report.is_directory_full = true;
            return Ok(group.begin_propose(command.encode_to_vec().into()).await);
        }
        Ok(group.begin_propose(proposal.command).await)
    }

    /// Refuses a command from another node that a correct node would not propose. The command must fit the control state. If
    /// it declares a node down, this leader must miss that node's heartbeats too. If it registers a process, that process
    /// must respond at its address.
    async fn check_command(&self, group: &Group, command: &v1::Command) -> Result<(), Status> {
        check_sequence(group, command)?;

        let mut checked = self.control.read().check_peer_command(command);
        if let PeerCommand::Implausible(_) = checked {
            // The check is repeated on the newest control state, because this node's copy may be missing the latest
            // registrations.
            let refreshed = self.reads.refresh_control(Instant::now() + CALL_TIMEOUT).await;
            refreshed.map_err(|error| Status::unavailable(error.to_string()))?;
            checked = self.control.read().check_peer_command(command);
        }

        match checked {
            PeerCommand::Plausible => Ok(()),
            PeerCommand::Implausible(detail) => {
                tracing::warn!(detail, "refused a command of another node");
                Err(Status::invalid_argument(detail))
            }
            PeerCommand::Down { node, incarnation } => {
                let silence = self.failure_detector.time_since_heartbeat(node, incarnation, Instant::now());
                if silence <= DOWN_SILENCE_MIN {
                    return Err(Status::unavailable(format!(
                        "node {node} sends heartbeats, so it is not down"
                    )));
                }
                Ok(())
            }
            PeerCommand::Registration { new, replaced } => self.check_registration(&new, replaced).await,
        }
    }

    /// Checks the registration of the process `new`: it must respond at its address, and the process that it would replace
    /// under the same node id must no longer respond. The errors are `Unavailable`, so the registering node tries again.
    async fn check_registration(
        &self,
        new: &ProcessAddress,
        replaced: Option<ProcessAddress>,
    ) -> Result<(), Status> {
        if let Some(replaced) = replaced
            && self.is_running(&replaced).await
        {
            let address = replaced.control_address;
            let detail = format!("another process with this identity runs at {address}; stop it first");
            return Err(Status::unavailable(detail));
        }

        // The address is verified first, because leaders connect to it repeatedly. A forged address would
        // direct that traffic at another service.
        let deadline = tokio::time::Instant::now() + PROBE_TIMEOUT;
        if self.is_running(new).await {
            return Ok(());
        }
        // The refusal waits for the deadline, because an earlier response would show the caller whether a port is open.
        tokio::time::sleep_until(deadline).await;
        Err(Status::unavailable(format!(
            "the node does not respond at its address {:?}; check --advertise-host",
            new.control_address
        )))
    }

    /// Whether a process responds at its address with the expected boot id and start count.
    async fn is_running(&self, process: &ProcessAddress) -> bool {
        let request = v1::IntroduceNodeRequest {
            caller: Some(self.introductions.introduction()),
            ..Default::default()
        };
        let addresses = [process.control_address.clone()];
        let probe = introduce_to(&addresses, &request, self.config.tls.as_ref());
        let Ok(answers) = tokio::time::timeout(PROBE_TIMEOUT, probe).await else { return false };
        answers.iter().any(|(_, answer)| self.is_answer_of(answer, process))
    }

    /// Whether an introduction response comes from the given process in this cluster.
    fn is_answer_of(&self, answer: &SeedReply, process: &ProcessAddress) -> bool {
        let SeedReply::Node(response) = answer else { return false };
        let Some(node) = &response.node else { return false };
        node.cluster_id == self.config.cluster_id.0[..]
            && node.node_id == process.node.0
            && node.boot_id == process.boot_id
            && node.control_address == process.control_address
            && node.start_count >= process.start_count
    }
}

/// Refuses a block report or resync whose sequence number is more than [`SEQUENCE_LEAD_MAX`] ahead of the one that the
/// directory expects. A forged number near the end of the range would leave no numbers for the node's later reports.
fn check_sequence(group: &Group, command: &v1::Command) -> Result<(), Status> {
    let (node, incarnation, sequence) = match &command.body {
        Some(Body::BlockReport(report)) => (report.node_id, report.incarnation, report.sequence),
        Some(Body::ResyncNode(resync)) => (resync.node_id, resync.incarnation, resync.sequence),
        _ => return Ok(()),
    };
    // An ordinary report has a small sequence number, and is accepted without waiting for the lock of the state.
    if sequence <= SEQUENCE_LEAD_MAX {
        return Ok(());
    }

    let replicated = group.replicated();
    let State::Directory(directory) = &replicated.state else { return Ok(()) };
    let next_sequence = directory.next_sequence(NodeId(node), Incarnation(incarnation));
    if sequence - SEQUENCE_LEAD_MAX > next_sequence {
        return Err(Status::invalid_argument(format!(
            "the next report of node {node} is {next_sequence}, not {sequence}"
        )));
    }
    Ok(())
}

/// Refuses a command that is too large for a log entry.
fn check_size(size_bytes: usize) -> Result<(), Status> {
    if size_bytes > COMMAND_BYTES_MAX {
        let detail = format!("a command of {size_bytes} bytes is over the limit of {COMMAND_BYTES_MAX}");
        return Err(Status::invalid_argument(detail));
    }
    Ok(())
}

/// Decodes a command, and refuses one that must not enter a log.
fn read_command(bytes: &Bytes) -> Result<v1::Command, Status> {
    check_size(bytes.len())?;
    // The command's fields share memory with `bytes`.
    v1::Command::decode(bytes.clone()).map_err(|_| Status::invalid_argument("an unreadable command"))
}

/// Converts the result of a proposal for the node that made it.
fn peer_response(proposed: ProposalResult) -> v1::ProposeCommandResponse {
    let result = match proposed {
        ProposalResult::Applied(index, outcome) => {
            ProposeReply::Applied(v1::ProposalApplied { log_index: index.0, outcome: Some(outcome) })
        }
        ProposalResult::NotLeader(leader) => ProposeReply::NotLeader(not_leader(leader)),
        ProposalResult::Unknown => ProposeReply::Unknown(v1::NotLeader::default()),
        ProposalResult::Stopped(_) => ProposeReply::NotLeader(v1::NotLeader::default()),
    };
    v1::ProposeCommandResponse { result: Some(result) }
}
