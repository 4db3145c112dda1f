//! Server side of the Raft transport: checks messages from other members and passes them to their groups.

#[cfg(test)]
pub(crate) mod forgeries;

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use hearth_proto::v1::raft_server::Raft;
use hearth_proto::{ClusterEpoch, GroupId, NodeId, v1};
use openraft::errors::Fatal;
use openraft::raft::{AppendEntriesRequest, AppendResult, TransferLeaderRequest, VoteRequest};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{Notify, OwnedMutexGuard, watch};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Response, Status, Streaming};

use crate::environment::{now_ms, spawn_blocking};
use crate::raft::group::{CommitReport, Group, LogProgress};
use crate::raft::network::plausibility::{ImplausibleMessage, LocalKnowledge, SenderRole, node_of, require};
use crate::raft::network::{APPEND_TIMEOUT_MIN, PAYLOAD_VERSION, Peers};
use crate::raft::snapshot::{SNAPSHOT_SEND_MS, SnapshotFile, SnapshotReceiver};
use crate::raft::state_machine::{VerifiedSnapshot, verify};
use crate::raft::types::{AppendResponse, SnapshotMeta, TypeConfig, Vote, decode, decode_shared, encode};
use crate::state::State;

/// How long an append waits for the start of the groups on a new member.
const GROUP_START_TIMEOUT: Duration = Duration::from_secs(1);

const _: () = assert!(
    GROUP_START_TIMEOUT.as_millis() < APPEND_TIMEOUT_MIN.as_millis(),
    "the leader must still wait for the answer when the groups have started"
);

type MessageStream<T> = BoxStream<'static, Result<T, Status>>;

/// Serves Raft calls for every group on this node.
#[derive(Clone, Debug)]
pub(crate) struct RaftService {
    epoch: ClusterEpoch,
    node: NodeId,
    peers: Peers,
    /// All groups on this node, the control group first. A storage node has none.
    groups: watch::Receiver<Vec<Arc<Group>>>,
    /// Notified when a message arrives at a node that runs no group. The sender takes the node for a member.
    groups_needed: Arc<Notify>,
    stopping: CancellationToken,
}

impl RaftService {
    /// Creates the service. Its streams end when `stopping` is cancelled. Otherwise a leader would keep them open, and
    /// the listener, which waits for its calls, would never stop.
    pub(crate) fn new(
        peers: Peers,
        node: NodeId,
        groups: watch::Receiver<Vec<Arc<Group>>>,
        groups_needed: Arc<Notify>,
        stopping: CancellationToken,
    ) -> Self {
        Self { epoch: peers.epoch(), node, peers, groups, groups_needed, stopping }
    }

    /// Returns the group that a message is for. Refuses a message for another node or cluster, or with a payload of
    /// another version, before the payload is decoded.
    ///
    /// If no group runs on this node, the message also requests their start, because its sender takes this node for a
    /// member.
    fn find_group(
        &self,
        epoch: &[u8],
        group_id: u32,
        target: u64,
        version: u32,
    ) -> Result<Arc<Group>, Status> {
        check_epoch(self.epoch, epoch)?;
        if version != PAYLOAD_VERSION {
            let detail = format!("the payload has version {version}, this build knows {PAYLOAD_VERSION}");
            return Err(Status::failed_precondition(detail));
        }
        if target != self.node.0 {
            let node = self.node;
            return Err(Status::failed_precondition(format!("this is node {node}, not node {target}")));
        }

        let groups = self.groups.borrow();
        if groups.is_empty() {
            self.groups_needed.notify_one();
        }
        let group = groups.iter().find(|group| group.id() == GroupId(group_id)).cloned();
        group.ok_or_else(|| Status::not_found(format!("this node has no group {group_id}")))
    }

    /// Waits up to [`GROUP_START_TIMEOUT`] for the group of an append, if that group does not run here yet. A new member
    /// starts its groups only at the leader's first append. If that append were refused, the leader would pause much
    /// longer than the start takes.
    async fn wait_for_groups(&self, request: &v1::RaftRequest) {
        let group =
            self.find_group(&request.epoch, request.group_id, request.target, request.payload_version);
        let is_missing = group.is_err_and(|status| status.code() == Code::NotFound);
        if !is_missing {
            return;
        }

        let mut groups = self.groups.clone();
        let started = groups.wait_for(|groups| groups.iter().any(|group| group.id().0 == request.group_id));
        // After a timeout the append is refused, and the leader repeats it.
        let _ = tokio::time::timeout(GROUP_START_TIMEOUT, started).await;
    }

    /// Passes a stream of appends to the group that its first message names, and returns the response stream. Returns an
    /// error if the first message is refused. A later message that is refused ends the stream.
    async fn answer_stream(
        self,
        mut requests: MessageStream<v1::RaftRequest>,
    ) -> Result<MessageStream<v1::RaftResponse>, Status> {
        let first = requests.try_next().await?.ok_or_else(|| Status::invalid_argument("an empty stream"))?;
        self.wait_for_groups(&first).await;
        let (group, first_append) = self.decode_request::<AppendEntriesRequest<TypeConfig>>(&first)?;

        let reports = Mutex::new(VecDeque::from([CommitReport::new(&first_append, &first)]));
        let stream = Arc::new(AppendStream { service: self, group_id: first.group_id, reports });

        // `scan` ends the appends at the first request that is not accepted.
        let later_appends =
            requests.scan(stream.clone(), |stream, request| std::future::ready(stream.accept(request)));
        let appends = futures::stream::iter([first_append]).chain(later_appends);
        // Boxed, because the opaque type would seem to borrow from the handle.
        let results: BoxStream<'static, _> = group.raft().stream_append(appends).boxed();
        Ok(results.map(move |result| stream.respond(&group, result)).boxed())
    }

    /// Builds the response to an append. It includes this member's state digest, with which the leader compares the members.
    /// Until this process is registered, it also identifies the data directory, so that the leader can detect an old copy.
    fn respond_to_append<T: Serialize>(
        &self,
        group: &Group,
        answer: &T,
    ) -> Result<Response<v1::RaftResponse>, Status> {
        let mut response = respond(answer)?;
        response.get_mut().digest = group.state_check().own();
        response.get_mut().folder = self.peers.unregistered_folder();
        Ok(response)
    }

    /// Builds the response to a request for a vote or pre-vote. It includes this node's clock and its group time, from which
    /// a new leader determines the time. It also identifies the data directory, so that a vote from an old copy does not
    /// count.
    fn respond_to_candidate<T: Serialize>(
        &self,
        group: &Group,
        answer: &T,
    ) -> Result<Response<v1::RaftResponse>, Status> {
        let mut response = respond(answer)?;
        let message = response.get_mut();
        message.time_ms = group.time().known_ms(Instant::now()).unwrap_or(0);
        message.clock_ms = now_ms();
        message.folder = Some(self.peers.own_folder());
        Ok(response)
    }

    /// Decodes a message from another member, and returns it with the group that it is for. Refuses a message that is
    /// implausible, comes from a removed node, or comes from a candidate with an old copy of its data directory.
    ///
    /// The leader's time in an append is recorded even if the append is then refused.
    fn decode_request<T: PeerMessage>(&self, request: &v1::RaftRequest) -> Result<(Arc<Group>, T), Status> {
        let group =
            self.find_group(&request.epoch, request.group_id, request.target, request.payload_version)?;
        let message: T =
            decode_shared(&request.payload).map_err(|_| Status::invalid_argument("an unreadable payload"))?;
        self.check_not_removed(&group, message.sender())?;

        let local = self.local_knowledge(&group);
        // The leader's time is recorded before the plausibility check, because the check refuses the leader's entries
        // until this node has adopted that time.
        if let Some(leader) = message.append_vote()
            && local.may_lead(&leader)
        {
            group.time().record_leader_time(leader, request.time_ms, Instant::now());
        }

        message.check(&local).map_err(implausible)?;
        if self.peers.is_old_folder(message.sender(), request.candidate.as_ref()) {
            return Err(Status::failed_precondition("the candidate's data directory is an older copy"));
        }
        Ok((group, message))
    }

    /// Refuses messages from a removed node that has left the group. While the node is still a member, the group may
    /// need its vote, even to remove it.
    fn check_not_removed(&self, group: &Group, sender: NodeId) -> Result<(), Status> {
        if self.is_removed(sender) && !group.membership().contains(sender) {
            return Err(Status::failed_precondition(format!("node {sender} was removed from the cluster")));
        }
        Ok(())
    }

    /// Whether the control group on this node lists a node as removed from the cluster.
    fn is_removed(&self, node: NodeId) -> bool {
        let Some(control_group) = self.groups.borrow().first().cloned() else { return false };
        match &control_group.replicated().state {
            State::Control(control) => control.is_removed(node),
            State::Directory(_) => false,
        }
    }

    /// Checks a snapshot again after its transfer, during which entries may have been committed. The metadata in the file
    /// must equal that in the header, because a restart reads the file.
    fn check_received_snapshot(
        &self,
        group: &Group,
        vote: &Vote,
        header_meta: &SnapshotMeta,
        received: &VerifiedSnapshot,
    ) -> Result<(), ImplausibleMessage> {
        let local = self.local_knowledge(group);
        require(received.meta == *header_meta, "other metadata than its snapshot")?;
        local.check_snapshot(vote, header_meta)?;
        local.check_time(received.time_ms)
    }

    /// Collects this node's vote, log positions and time limit in a group, against which the messages of other members
    /// are checked.
    fn local_knowledge(&self, group: &Group) -> LocalKnowledge {
        let LogProgress { vote, last_index, committed } = group.log_state();
        LocalKnowledge { node: self.node, vote, last_index, committed, stamp_ms_max: group.stamp_ms_max() }
    }
}

/// An append stream from one group's leader.
struct AppendStream {
    service: RaftService,
    group_id: u32,
    /// Commit reports for the appends that await a response. Every append gets a response, in append order.
    reports: Mutex<VecDeque<CommitReport>>,
}

impl AppendStream {
    /// Decodes and checks the next append, and queues its commit report until the append has a response. Returns `None` if
    /// the stream has broken, changes to another group, or has a message that is refused. The stream then ends, and the
    /// sender opens a new one.
    fn accept(&self, request: Result<v1::RaftRequest, Status>) -> Option<AppendEntriesRequest<TypeConfig>> {
        let request = request.ok()?;
        if request.group_id != self.group_id {
            return None;
        }
        let (_, append) = self.service.decode_request(&request).ok()?;
        self.reports.lock().push_back(CommitReport::new(&append, &request));
        Some(append)
    }

    /// Builds the response to the oldest unanswered append, for which the group has returned `result`. If the append was
    /// accepted, the group also records the leader's time and commit index from it.
    fn respond(
        &self,
        group: &Group,
        result: Result<AppendResult<TypeConfig>, Fatal<TypeConfig>>,
    ) -> Result<v1::RaftResponse, Status> {
        let answer = AppendResponse::from(result.map_err(stopped)?);
        let report = self.reports.lock().pop_front();
        if let Some(report) = report {
            group.record_append(answer, report);
        }
        self.service.respond_to_append(group, &answer).map(Response::into_inner)
    }
}

/// A message that names its sender.
trait PeerMessage: DeserializeOwned {
    fn sender(&self) -> NodeId;

    /// The vote of the sender, if the message is an append.
    fn append_vote(&self) -> Option<Vote> {
        None
    }

    fn check(&self, local: &LocalKnowledge) -> Result<(), ImplausibleMessage>;
}

impl PeerMessage for AppendEntriesRequest<TypeConfig> {
    fn append_vote(&self) -> Option<Vote> {
        Some(self.vote)
    }

    fn sender(&self) -> NodeId {
        node_of(&self.vote)
    }

    fn check(&self, local: &LocalKnowledge) -> Result<(), ImplausibleMessage> {
        local.check_append(self)
    }
}

impl PeerMessage for VoteRequest<TypeConfig> {
    fn sender(&self) -> NodeId {
        node_of(&self.vote)
    }

    fn check(&self, local: &LocalKnowledge) -> Result<(), ImplausibleMessage> {
        local.check_candidate(self)
    }
}

impl PeerMessage for TransferLeaderRequest<TypeConfig> {
    fn sender(&self) -> NodeId {
        node_of(self.from_leader())
    }

    fn check(&self, local: &LocalKnowledge) -> Result<(), ImplausibleMessage> {
        local.check_sender(self.from_leader(), SenderRole::Leader)
    }
}

/// Refuses a message from a member of another cluster, or of an earlier epoch of this one.
pub(crate) fn check_epoch(expected: ClusterEpoch, given: &[u8]) -> Result<(), Status> {
    if given == expected.0 {
        return Ok(());
    }
    let given = hearth_proto::hex::encode(given);
    Err(Status::failed_precondition(format!("this node belongs to cluster epoch {expected}, not to {given}")))
}

impl Raft for RaftService {
    async fn append_entries(
        &self,
        request: Request<v1::RaftRequest>,
    ) -> Result<Response<v1::RaftResponse>, Status> {
        self.wait_for_groups(request.get_ref()).await;
        let (group, message) = self.decode_request::<AppendEntriesRequest<TypeConfig>>(request.get_ref())?;
        let report = CommitReport::new(&message, request.get_ref());
        let result = group.raft().append_entries(message).await.map_err(stopped)?;
        let answer = AppendResponse::from(result);
        group.record_append(answer, report);
        self.respond_to_append(&group, &answer)
    }

    type StreamEntriesStream = MessageStream<v1::RaftResponse>;

    /// Serves a leader's stream of appends, with one response for each append in the same order. The stream ends when
    /// this node shuts down.
    async fn stream_entries(
        &self,
        request: Request<Streaming<v1::RaftRequest>>,
    ) -> Result<Response<Self::StreamEntriesStream>, Status> {
        let stopping = self.stopping.clone().cancelled_owned();
        let requests = request.into_inner().take_until(stopping).boxed();

        // The first message is awaited within the stream of responses, because the response headers must not wait for it.
        let opening = futures::stream::once(self.clone().answer_stream(requests));
        let responses = opening.flat_map(|opened| match opened {
            Ok(answers) => answers,
            Err(status) => futures::stream::iter([Err(status)]).boxed(),
        });
        Ok(Response::new(responses.boxed()))
    }

    async fn request_vote(
        &self,
        request: Request<v1::RaftRequest>,
    ) -> Result<Response<v1::RaftResponse>, Status> {
        let (group, message) = self.decode_request(request.get_ref())?;
        check_may_vote(&group)?;
        let answer = group.raft().vote(message).await.map_err(stopped)?;
        self.respond_to_candidate(&group, &answer)
    }

    async fn request_pre_vote(
        &self,
        request: Request<v1::RaftRequest>,
    ) -> Result<Response<v1::RaftResponse>, Status> {
        let (group, message) = self.decode_request(request.get_ref())?;
        check_may_vote(&group)?;
        let answer = group.raft().pre_vote(message).await.map_err(stopped)?;
        self.respond_to_candidate(&group, &answer)
    }

    async fn transfer_leader(
        &self,
        request: Request<v1::RaftRequest>,
    ) -> Result<Response<v1::RaftResponse>, Status> {
        let (group, message) = self.decode_request(request.get_ref())?;
        let answer = group.raft().handle_transfer_leader(message).await.map_err(stopped)?;
        respond(&answer)
    }

    /// Receives a snapshot from the leader, verifies it, and replaces the state of its group. The response is sent after
    /// the installation. The first chunk must contain the header.
    async fn install_snapshot(
        &self,
        request: Request<Streaming<v1::SnapshotChunk>>,
    ) -> Result<Response<v1::RaftResponse>, Status> {
        let mut chunks = request.into_inner();
        let Some(v1::SnapshotChunk { header: Some(header), .. }) = chunks.message().await? else {
            return Err(Status::invalid_argument("a snapshot must start with its header"));
        };
        let group = self.find_group(&header.epoch, header.group_id, header.target, header.payload_version)?;
        let (vote, meta): (Vote, SnapshotMeta) =
            decode(&header.payload).map_err(|_| Status::invalid_argument("an unreadable payload"))?;
        self.local_knowledge(&group).check_snapshot(&vote, &meta).map_err(implausible)?;
        self.check_not_removed(&group, node_of(&vote))?;

        // The transfer has a timeout, because a group receives one snapshot at a time and a stalled sender would block
        // all others.
        let mut receiver = lock_snapshot_receiver(&group)?;
        let limit = Duration::from_millis(SNAPSHOT_SEND_MS);
        let received = match tokio::time::timeout(limit, receiver.receive(&header, chunks)).await {
            Ok(received) => received?,
            Err(_) => return Err(Status::deadline_exceeded("the snapshot did not arrive in time")),
        };

        // The verification and the installation continue if the sender disconnects, so each of them keeps the lock.
        let (verified, receiver) = verify_received(&received.file, group.id(), receiver).await?;
        self.check_received_snapshot(&group, &vote, &meta, &verified).map_err(implausible)?;

        // The installation continues even if the sender disconnects, because the file is in use until it ends.
        let snapshot = openraft::storage::Snapshot { meta, snapshot: received.file.clone() };
        let raft = group.raft();
        let installation = tokio::spawn(async move {
            let answer = raft.install_full_snapshot(vote, snapshot).await;
            drop(received);
            drop(receiver);
            answer
        });
        let installed = installation.await.map_err(stopped)?;
        respond(&installed.map_err(stopped)?)
    }

    /// Returns how many bytes of a snapshot this node has from an interrupted transfer, so that the leader sends only the
    /// rest.
    async fn read_snapshot_offset(
        &self,
        request: Request<v1::SnapshotHeader>,
    ) -> Result<Response<v1::ReadSnapshotOffsetResponse>, Status> {
        let header = request.into_inner();
        let group = self.find_group(&header.epoch, header.group_id, header.target, header.payload_version)?;
        let receiver = lock_snapshot_receiver(&group)?;
        Ok(Response::new(v1::ReadSnapshotOffsetResponse { offset: receiver.offset(&header) }))
    }
}

/// Locks the receiver of a group's snapshots, or refuses the call while a transfer is in progress.
fn lock_snapshot_receiver(group: &Group) -> Result<OwnedMutexGuard<SnapshotReceiver>, Status> {
    let receiver = group.snapshot_receiver().clone().try_lock_owned();
    receiver.map_err(|_| Status::resource_exhausted("another snapshot is being received"))
}

/// Restores the state in a received snapshot on a blocking thread, which verifies the file, and keeps that state for the
/// installation. Installing a damaged snapshot would stop the group on this node, although the damage is at the sender.
///
/// The thread holds `receiver` while it works, so that no second copy of the state is restored at the same time.
async fn verify_received(
    snapshot: &SnapshotFile,
    group: GroupId,
    receiver: OwnedMutexGuard<SnapshotReceiver>,
) -> Result<(VerifiedSnapshot, OwnedMutexGuard<SnapshotReceiver>), Status> {
    let received = snapshot.clone();
    let verifying = spawn_blocking(move || (verify(&received, group), receiver));
    let (result, receiver) = verifying.await.map_err(|error| Status::data_loss(error.to_string()))?;
    match result {
        Ok(verified) => Ok((verified, receiver)),
        Err(error) if error.kind() == io::ErrorKind::Unsupported => {
            Err(Status::failed_precondition(error.to_string()))
        }
        Err(error) => Err(Status::data_loss(error.to_string())),
    }
}

/// Refuses a candidate while this node's data directory may be an old copy that is missing votes and entries.
fn check_may_vote(group: &Group) -> Result<(), Status> {
    if !group.may_vote() {
        return Err(Status::unavailable("this node is verifying its data directory"));
    }
    Ok(())
}

/// Encodes a message as the payload of a response whose other fields are empty.
fn respond<T: Serialize>(answer: &T) -> Result<Response<v1::RaftResponse>, Status> {
    let payload = encode(answer).map_err(|error| Status::internal(error.to_string()))?;
    Ok(Response::new(v1::RaftResponse { payload: payload.into(), ..Default::default() }))
}

/// Logs an implausible message, and returns the status that refuses it.
fn implausible(error: ImplausibleMessage) -> Status {
    tracing::warn!(%error, "refused a message of another member");
    Status::invalid_argument(error.to_string())
}

fn stopped(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("the group has stopped: {error}"))
}
