//! Server side of the Raft transport: checks the messages of other members and passes them to their groups.

#[cfg(test)]
pub(crate) mod forgeries;

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::stream::BoxStream;
use futures::{Stream, StreamExt, TryStreamExt};
use hearth_proto::v1::raft_server::Raft;
use hearth_proto::{ClusterEpoch, GroupId, NodeId, v1};
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Response, Status, Streaming};

use crate::environment::now_ms;
use crate::raft::group::{CommitReport, Group, SNAPSHOT_SEND_MS};
use crate::raft::network::plausibility::{ImplausibleMessage, LocalKnowledge, node_of, require};
use crate::raft::network::{PAYLOAD_VERSION, Peers};
use crate::raft::snapshot::SnapshotFile;
use crate::raft::state_machine::verify;
use crate::raft::types::{AppendAnswer, SnapshotMeta, TypeConfig, Vote, decode, decode_shared, encode};
use crate::state::State;

/// How long an append waits for the start of the groups on a new member.
const GROUP_START_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves the Raft calls of every group of this node.
#[derive(Clone, Debug)]
pub(crate) struct RaftService {
    epoch: ClusterEpoch,
    node: NodeId,
    peers: Peers,
    /// All groups of this node, beginning with the control group. A storage node has none.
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

    /// Checks that a message is for this node and its cluster before the payload is decoded.
    fn group(&self, epoch: &[u8], group_id: u32, target: u64, version: u32) -> Result<Arc<Group>, Status> {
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

    /// Waits for the start of the groups if this append is the first one for a new member. After a refusal, the leader
    /// would pause much longer than the start takes.
    async fn wait_for_groups(&self, request: &v1::RaftRequest) {
        let found = self.group(&request.epoch, request.group_id, request.target, request.payload_version);
        if found.is_err_and(|status| status.code() == Code::NotFound) {
            let mut groups = self.groups.clone();
            let started =
                groups.wait_for(|groups| groups.iter().any(|group| group.id().0 == request.group_id));
            // After a timeout the append is refused, and the leader repeats it.
            let _ = tokio::time::timeout(GROUP_START_TIMEOUT, started).await;
        }
    }

    /// Answers an append. The answer includes this member's digest, with which the leader compares the states of the
    /// members.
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

    /// Answers a candidate. The answer includes this node's clock, because the candidate may have to determine the time
    /// of the group.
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

    fn decode_request<T: PeerMessage>(&self, request: &v1::RaftRequest) -> Result<(Arc<Group>, T), Status> {
        let group = self.group(&request.epoch, request.group_id, request.target, request.payload_version)?;
        let message: T =
            decode_shared(&request.payload).map_err(|_| Status::invalid_argument("an unreadable payload"))?;
        self.check_not_removed(&group, message.sender())?;
        let local = self.local_knowledge(&group);
        // The leader's time is recorded before the plausibility check, because the check refuses the leader's entries
        // until this node has adopted that time.
        if let Some(leader) = message.append_vote().filter(|vote| local.may_lead(vote)) {
            group.time().record_leader_time(leader, request.time_ms, Instant::now());
        }
        message.check(&local).map_err(implausible)?;
        if self.peers.is_old_folder(message.sender(), request.candidate.as_ref()) {
            return Err(Status::failed_precondition("the data folder of the candidate is an older copy"));
        }
        Ok((group, message))
    }

    /// Refuses messages from a removed node that has left the group. While the node is still a member, the group may
    /// need its vote, even to remove it.
    fn check_not_removed(&self, group: &Group, sender: NodeId) -> Result<(), Status> {
        let control = self.groups.borrow().first().cloned();
        let removed = control.is_some_and(|control| match &control.replicated().state {
            State::Control(control) => control.is_removed(sender),
            State::Directory(_) => false,
        });
        if !removed {
            return Ok(());
        }
        let (voters, learners) = group.members();
        if voters.contains(&sender) || learners.contains(&sender) {
            return Ok(());
        }
        Err(Status::failed_precondition(format!("node {sender} was removed from the cluster")))
    }

    fn local_knowledge(&self, group: &Group) -> LocalKnowledge {
        let (vote, last_index, committed) = group.log_state();
        LocalKnowledge { node: self.node, vote, last_index, committed, stamp_ms_max: group.stamp_ms_max() }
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
        local.check_sender(self.from_leader(), true)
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

#[tonic::async_trait]
impl Raft for RaftService {
    async fn append_entries(
        &self,
        request: Request<v1::RaftRequest>,
    ) -> Result<Response<v1::RaftResponse>, Status> {
        self.wait_for_groups(request.get_ref()).await;
        let (group, message) = self.decode_request::<AppendEntriesRequest<TypeConfig>>(request.get_ref())?;
        let report = CommitReport::new(&message, request.get_ref());
        let answer = AppendAnswer::from(group.raft().append_entries(message).await.map_err(stopped)?);
        group.record_append(answer, report);
        self.respond_to_append(&group, &answer)
    }

    type StreamEntriesStream = Pin<Box<dyn Stream<Item = Result<v1::RaftResponse, Status>> + Send>>;

    async fn stream_entries(
        &self,
        request: Request<Streaming<v1::RaftRequest>>,
    ) -> Result<Response<Self::StreamEntriesStream>, Status> {
        let (service, responder) = (self.clone(), self.clone());
        let stopping = self.stopping.clone().cancelled_owned();
        let mut requests = Box::pin(request.into_inner().take_until(stopping));
        // The first message names the group of the stream. The response headers must not wait for it.
        let responses = futures::stream::once(async move {
            let first =
                requests.try_next().await?.ok_or_else(|| Status::invalid_argument("an empty stream"))?;
            service.wait_for_groups(&first).await;
            let (group, message) = service.decode_request::<AppendEntriesRequest<TypeConfig>>(&first)?;
            let raft = group.raft().clone();
            // Commit indexes of the appends without an answer. Each append is answered, in the order of the appends.
            let reports = Arc::new(Mutex::new(VecDeque::from([CommitReport::new(&message, &first)])));
            let accepted = reports.clone();
            // A stream that breaks, or changes to another group, ends here. The sender opens a new one.
            let accept = move |next: Result<v1::RaftRequest, Status>| {
                let next = next.ok().filter(|next| next.group_id == first.group_id)?;
                let (_, message) = service.decode_request(&next).ok()?;
                accepted.lock().push_back(CommitReport::new(&message, &next));
                Some(message)
            };
            let rest = requests.scan((), move |(), next| std::future::ready(accept(next)));
            let answers = raft.stream_append(futures::stream::iter([message]).chain(rest));
            // Boxed, because the opaque type would seem to borrow from the handle.
            let answers: BoxStream<'static, _> = answers.boxed();
            Ok::<_, Status>(answers.map(move |answer| {
                let answer = AppendAnswer::from(answer.map_err(stopped)?);
                let report = reports.lock().pop_front();
                if let Some(report) = report {
                    group.record_append(answer, report);
                }
                responder.respond_to_append(&group, &answer).map(Response::into_inner)
            }))
        });
        let flat = responses.flat_map(|opened| match opened {
            Ok(answers) => answers.boxed(),
            Err(status) => futures::stream::iter([Err(status)]).boxed(),
        });
        Ok(Response::new(Box::pin(flat)))
    }

    async fn request_vote(
        &self,
        request: Request<v1::RaftRequest>,
    ) -> Result<Response<v1::RaftResponse>, Status> {
        let (group, message) = self.decode_request(request.get_ref())?;
        check_may_vote(&group)?;
        self.respond_to_candidate(&group, &group.raft().vote(message).await.map_err(stopped)?)
    }

    async fn request_pre_vote(
        &self,
        request: Request<v1::RaftRequest>,
    ) -> Result<Response<v1::RaftResponse>, Status> {
        let (group, message) = self.decode_request(request.get_ref())?;
        check_may_vote(&group)?;
        self.respond_to_candidate(&group, &group.raft().pre_vote(message).await.map_err(stopped)?)
    }

    async fn transfer_leader(
        &self,
        request: Request<v1::RaftRequest>,
    ) -> Result<Response<v1::RaftResponse>, Status> {
        let (group, message) = self.decode_request(request.get_ref())?;
        respond(&group.raft().handle_transfer_leader(message).await.map_err(stopped)?)
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<v1::SnapshotChunk>>,
    ) -> Result<Response<v1::RaftResponse>, Status> {
        let mut chunks = request.into_inner();
        let header = chunks.message().await?.and_then(|first| first.header);
        let header =
            header.ok_or_else(|| Status::invalid_argument("a snapshot must begin with its header"))?;
        let group = &self.group(&header.epoch, header.group_id, header.target, header.payload_version)?;
        let (vote, meta): (Vote, SnapshotMeta) =
            decode(&header.payload).map_err(|_| Status::invalid_argument("an unreadable payload"))?;
        self.local_knowledge(group).check_snapshot(&vote, &meta).map_err(implausible)?;
        self.check_not_removed(group, node_of(&vote))?;
        let receiver = group.snapshot_receiver().try_lock();
        let mut receiver =
            receiver.map_err(|_| Status::resource_exhausted("another snapshot is being received"))?;
        // The transfer has a timeout, because a group receives one snapshot at a time and a stalled sender would block
        // all others.
        let limit = Duration::from_millis(SNAPSHOT_SEND_MS);
        let received = tokio::time::timeout(limit, receiver.receive(&header, chunks)).await;
        let received =
            received.map_err(|_| Status::deadline_exceeded("the snapshot did not arrive in time"))??;
        let (stored_meta, time_ms) = verify_received(&received.file, group.id()).await?;
        // The check is repeated, because entries may have been committed during the transfer. It uses the metadata in
        // the file, which is what a restart reads.
        let local = self.local_knowledge(group);
        require(stored_meta == meta, "other metadata than its snapshot")
            .and_then(|()| local.check_snapshot(&vote, &meta))
            .and_then(|()| local.check_time(time_ms))
            .map_err(implausible)?;
        let snapshot = openraft::storage::Snapshot { meta, snapshot: received.file.clone() };
        let raft = group.raft().clone();
        // The installation continues even if the sender disconnects, because the file is in use until it ends.
        let installed = tokio::spawn(async move {
            let answer = raft.install_full_snapshot(vote, snapshot).await;
            drop(received);
            answer
        });
        respond(&installed.await.map_err(stopped)?.map_err(stopped)?)
    }

    async fn read_snapshot_offset(
        &self,
        request: Request<v1::SnapshotHeader>,
    ) -> Result<Response<v1::ReadSnapshotOffsetResponse>, Status> {
        let header = request.into_inner();
        let group = &self.group(&header.epoch, header.group_id, header.target, header.payload_version)?;
        let receiver = group.snapshot_receiver().try_lock();
        let receiver =
            receiver.map_err(|_| Status::resource_exhausted("another snapshot is being received"))?;
        Ok(Response::new(v1::ReadSnapshotOffsetResponse { offset: receiver.offset(&header) }))
    }
}

/// Verifies a received snapshot. Installing a damaged one would stop the group on this node, although the damage is at
/// the sender.
async fn verify_received(snapshot: &SnapshotFile, group: GroupId) -> Result<(SnapshotMeta, u64), Status> {
    let received = snapshot.clone();
    let verified = crate::environment::spawn_blocking(move || verify(&received, group)).await;
    match verified.map_err(std::io::Error::other).and_then(|verified| verified) {
        Ok(verified) => Ok(verified),
        Err(error) if error.kind() == std::io::ErrorKind::Unsupported => {
            Err(Status::failed_precondition(error.to_string()))
        }
        Err(error) => Err(Status::data_loss(error.to_string())),
    }
}

/// Refuses a candidate while the data folder of this node may be an old copy, which lacks votes and entries.
fn check_may_vote(group: &Group) -> Result<(), Status> {
    match group.may_vote() {
        true => Ok(()),
        false => Err(Status::unavailable("this node is verifying its data folder")),
    }
}

fn respond<T: Serialize>(answer: &T) -> Result<Response<v1::RaftResponse>, Status> {
    let payload = encode(answer).map_err(|error| Status::internal(error.to_string()))?;
    Ok(Response::new(v1::RaftResponse { payload: payload.into(), ..Default::default() }))
}

fn implausible(error: ImplausibleMessage) -> Status {
    tracing::warn!(%error, "refused a message of another member");
    Status::invalid_argument(error.to_string())
}

fn stopped(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("the group has stopped: {error}"))
}
