//! Sends a command to the leader of its group and returns the outcome.

mod admission;
mod stream;

use std::time::{Duration, Instant};

use hearth_proto::{GroupId, Incarnation, LogIndex, NodeId, v1};
use tonic::{Code, Request, Status};
use v1::command::Body;
use v1::outcome::Kind;
use v1::propose_command_response::Result as ProposeReply;

pub(crate) use self::stream::ProposalStream;
use super::{Freshness, LocalNode};
use crate::config::{HEARTBEAT_MS, PROPOSE_ATTEMPT_MS, QUERY_LEADER_AFTER_MS};
use crate::discovery::{Answer, introduce_to};
use crate::error::{ProposeError, UnreachableVoters};
use crate::raft::{Group, ProposalResult};
use crate::state::{Control, PeerCommand, ProcessAddress, State};

/// How far the sequence number of a report may be ahead of the directory. Reports of other incarnations advance the
/// number too, so the limit allows for decades of them.
const SEQUENCE_LEAD_MAX: u64 = 1 << 40;
/// How long the leader waits for the answer of a process that registers.
const PROBE_TIMEOUT: Duration = Duration::from_millis(PROPOSE_ATTEMPT_MS / 2);

impl LocalNode {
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
        group_id: GroupId,
        command: v1::Command,
        deadline: Instant,
    ) -> Result<(LogIndex, Kind), ProposeError> {
        match self.commit(group_id, command, deadline).await? {
            (_, Kind::Refused(refused)) => {
                Err(ProposeError::Refused { reason: refused.reason(), detail: refused.detail })
            }
            outcome => Ok(outcome),
        }
    }

    /// Like [`Self::propose`], but returns a refusal as an outcome.
    pub(crate) async fn commit(
        &self,
        group_id: GroupId,
        command: v1::Command,
        deadline: Instant,
    ) -> Result<(LogIndex, Kind), ProposeError> {
        let Some(group) = &self.group(group_id) else {
            return Err(ProposeError::NoLeader {
                group: group_id,
                unreachable: UnreachableVoters::default(),
            });
        };
        let mut unknown = false;
        let (started, mut member_position) = (Instant::now(), 0);
        let mut hint: Option<(NodeId, String)> = None;
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                let unreachable = self.unreachable_voters(group);
                return Err(match unknown {
                    true => ProposeError::Unknown { group: group_id, unreachable },
                    false => ProposeError::NoLeader { group: group_id, unreachable },
                });
            }
            let limit = remaining.min(Duration::from_millis(PROPOSE_ATTEMPT_MS));
            let known = group.leader();
            let attempt = match hint.take().or_else(|| self.known_leader(group)) {
                Some((leader, _)) if leader == self.node_id() => {
                    self.propose_locally(group, &command, limit).await
                }
                Some((leader, address)) => {
                    let proposal = self.propose_to(group_id, leader, &address, command.clone(), limit);
                    tokio::select! {
                        attempt = proposal => attempt,
                        // A stopped leader does not answer, but its connection stays open.
                        () = self.leader_changed(group, leader) => ProposalResult::Unknown,
                    }
                }
                None => group.failure().map_or(ProposalResult::NotLeader(None), ProposalResult::Stopped),
            };
            match attempt {
                ProposalResult::Applied(index, outcome) => return outcome_kind(index, outcome),
                ProposalResult::NotLeader(leader) => hint = leader,
                ProposalResult::Unknown => unknown = true,
                ProposalResult::Stopped(_) if unknown => {
                    let unreachable = self.unreachable_voters(group);
                    return Err(ProposeError::Unknown { group: group_id, unreachable });
                }
                ProposalResult::Stopped(detail) => {
                    return Err(ProposeError::Stopped { group: group_id, detail });
                }
            }
            let remaining = deadline.saturating_duration_since(Instant::now());
            // A node that no longer receives the log, or not yet, knows no leader or an outdated one.
            if hint.is_none() && started.elapsed() > Duration::from_millis(QUERY_LEADER_AFTER_MS) {
                hint = self.query_leader(group_id, &mut member_position, remaining).await;
            }
            tokio::time::timeout_at(deadline.into(), self.back_off(group, known)).await.ok();
        }
    }

    /// Resolves once this node knows that `leader` no longer leads. If only another node named that leader, this node
    /// cannot observe it, and the timeout of the attempt applies.
    pub(crate) async fn leader_changed(&self, group: &Group, leader: NodeId) {
        if group.leader() == Some(leader) {
            group.leader_changed(Some(leader)).await;
        } else {
            std::future::pending::<()>().await;
        }
    }

    /// Answers a proposal of another node. The command is never forwarded, so that it cannot circulate between nodes.
    pub(crate) async fn propose_for_peer(
        &self,
        group: &Group,
        command: v1::Command,
    ) -> v1::ProposeCommandResponse {
        let limit = Duration::from_millis(PROPOSE_ATTEMPT_MS);
        peer_response(self.propose_locally(group, &command, limit).await)
    }

    /// Checks a command that another node proposes.
    ///
    /// # Errors
    /// The command must not enter the log. After `Unavailable` the other node may propose it again.
    pub(crate) async fn check_peer_command(
        &self,
        group: &Group,
        command: &v1::Command,
    ) -> Result<(), Status> {
        check_sequence(group, command)?;
        let limit = Duration::from_millis(PROPOSE_ATTEMPT_MS);
        let check = |control: &Control| control.check_peer_command(command);
        let mut checked = self.read_local_control(check).unwrap_or(PeerCommand::Plausible);
        if let PeerCommand::Implausible(_) = checked {
            // The check is repeated on the newest control state, because this node's copy may lack the latest
            // registrations.
            let read = self.read_control(&Freshness::Linearizable, Instant::now() + limit, check);
            checked = read.await.map_err(|error| Status::unavailable(error.to_string()))?;
        }
        match checked {
            PeerCommand::Plausible => Ok(()),
            PeerCommand::Implausible(detail) => {
                tracing::warn!(detail, "refused a command of another node");
                Err(Status::invalid_argument(detail))
            }
            PeerCommand::Down { node, incarnation } => {
                let silent = self.failure_detector.time_since_heartbeat(node, incarnation, Instant::now());
                match silent > Duration::from_millis(HEARTBEAT_MS * 3) {
                    true => Ok(()),
                    false => {
                        Err(Status::unavailable(format!("node {node} sends heartbeats, so it is not down")))
                    }
                }
            }
            PeerCommand::Registration { new, replaced } => {
                if let Some(replaced) = replaced
                    && self.is_running(&replaced).await
                {
                    let address = replaced.control_address;
                    let detail =
                        format!("another process with this identity runs at {address}; stop it first");
                    return Err(Status::unavailable(detail));
                }
                // The address is verified first, because leaders connect to it repeatedly. A forged address would
                // direct that traffic at another service.
                let deadline = tokio::time::Instant::now() + PROBE_TIMEOUT;
                if self.is_running(&new).await {
                    return Ok(());
                }
                // The refusal waits for the deadline, because an earlier answer would show the caller whether a port is
                // open.
                tokio::time::sleep_until(deadline).await;
                Err(Status::unavailable(format!(
                    "the node does not answer at its address {:?}; check --advertise-host",
                    new.control_address
                )))
            }
        }
    }

    /// Whether a process answers at its address with the expected boot id and start count.
    async fn is_running(&self, process: &ProcessAddress) -> bool {
        let request = v1::IntroduceNodeRequest { caller: Some(self.introduction()), ..Default::default() };
        let addresses = [process.control_address.clone()];
        let answers = introduce_to(&addresses, &request, self.config.tls.as_ref());
        let answers = tokio::time::timeout(PROBE_TIMEOUT, answers).await.unwrap_or_default();
        answers.iter().any(|(_, answer)| match answer {
            Answer::Node(response) => response.node.as_ref().is_some_and(|node| {
                (node.node_id, &node.boot_id) == (process.node.0, &process.boot_id)
                    && node.control_address == process.control_address
                    && node.start_count >= process.start_count
            }),
            Answer::Failure(_) => false,
        })
    }

    async fn propose_locally(&self, group: &Group, command: &v1::Command, limit: Duration) -> ProposalResult {
        let refuse = |refused| {
            ProposalResult::Applied(LogIndex(0), v1::Outcome { kind: Some(Kind::Refused(refused)) })
        };
        match self.version_refusal(command, limit).await {
            Ok(None) => {}
            Ok(Some(refused)) => return refuse(refused),
            Err(_) => return ProposalResult::NotLeader(None),
        }
        if let Some(refused) = self.removal_refusal(command) {
            return refuse(refused);
        }
        let propose = async {
            let Some(Body::AdmitNode(admit)) = &command.body else { return group.propose(command).await };
            let _permit = self.admission.acquire().await;
            if self.read_local_control(|control| control.may_admit(admit)) == Some(false) {
                let detail = "too many nodes have joined without registering; retry in a minute".into();
                return refuse(v1::CommandRefused { reason: v1::RefusalReason::Limit.into(), detail });
            }
            group.propose(command).await
        };
        tokio::time::timeout(limit, propose).await.unwrap_or(ProposalResult::Unknown)
    }

    /// The leader of a group and its address, as this node knows them.
    pub(crate) fn known_leader(&self, group: &Group) -> Option<(NodeId, String)> {
        let leader = group.leader()?;
        let address = self.peers.known_address(leader).or_else(|| group.member_address(leader));
        Some((leader, address.unwrap_or_default()))
    }

    async fn propose_to(
        &self,
        group: GroupId,
        leader: NodeId,
        address: &str,
        command: v1::Command,
        limit: Duration,
    ) -> ProposalResult {
        let Ok(mut client) = self.peers.cluster_client(leader, address) else {
            return ProposalResult::NotLeader(None);
        };
        let mut request = Request::new(v1::ProposeCommandRequest {
            epoch: self.epoch().0.to_vec().into(),
            group_id: group.0,
            command: Some(command),
        });
        request.set_timeout(limit);
        let response = match tokio::time::timeout(limit, client.propose_command(request)).await {
            Ok(Ok(response)) => response.into_inner(),
            Ok(Err(status)) if is_refusal(status.code()) => {
                tracing::warn!(%leader, %status, "a proposal was refused");
                return ProposalResult::NotLeader(None);
            }
            // The request may have arrived although no answer did.
            Ok(Err(_)) | Err(_) => return ProposalResult::Unknown,
        };
        match response.result {
            Some(ProposeReply::Applied(applied)) => {
                ProposalResult::Applied(LogIndex(applied.log_index), applied.outcome.unwrap_or_default())
            }
            Some(ProposeReply::NotLeader(other)) => ProposalResult::NotLeader(
                Some((NodeId(other.leader_id), other.leader_address)).filter(|(leader, _)| leader.0 != 0),
            ),
            Some(ProposeReply::Unknown(_)) | None => ProposalResult::Unknown,
        }
    }
}

/// Refuses a report whose sequence number would leave none for the later reports of its node.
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
    let State::Directory(directory) = &group.replicated().state else { return Ok(()) };
    let next = directory.next_sequence(NodeId(node), Incarnation(incarnation));
    match sequence - SEQUENCE_LEAD_MAX <= next {
        true => Ok(()),
        false => {
            Err(Status::invalid_argument(format!("the next report of node {node} is {next}, not {sequence}")))
        }
    }
}

/// Converts a known leader to its wire format.
pub(crate) fn not_leader(leader: Option<(NodeId, String)>) -> v1::NotLeader {
    let (leader_id, leader_address) = leader.unwrap_or_default();
    v1::NotLeader { leader_id: leader_id.0, leader_address }
}

/// Converts the result of a proposal for the node that made it.
pub(crate) fn peer_response(proposed: ProposalResult) -> v1::ProposeCommandResponse {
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

fn outcome_kind(index: LogIndex, outcome: v1::Outcome) -> Result<(LogIndex, Kind), ProposeError> {
    match outcome.kind {
        Some(kind) => Ok((index, kind)),
        None => Err(ProposeError::Refused {
            reason: v1::RefusalReason::FutureVersion,
            detail: "the leader returned an outcome of a newer version".into(),
        }),
    }
}

/// Whether a receiver returns this code before the request has any effect.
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
