//! Client side of the Raft transport. Every call names its cluster, group and target, and has a deadline.

use std::future::Future;
use std::io;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use futures::{FutureExt, Stream, StreamExt};
use hearth_proto::limits::RAFT_HEARTBEAT_MS;
use hearth_proto::v1::raft_client::RaftClient;
use hearth_proto::{GroupId, NodeId, planted_bug, v1};
use openraft::OptionalSend;
use openraft::entry::RaftEntry;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{RPCOption, RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tonic::transport::Channel;
use tonic::{Code, Response, Status, Streaming};

use super::connections::Peers;
use super::plausibility::{ImplausibleMessage, PeerResponse, is_contiguous};
use crate::environment::spawn_blocking;
use crate::raft::group_time::GroupTime;
use crate::raft::snapshot::{RateLimiter, SNAPSHOT_CHUNK_BYTES, SnapshotFile};
use crate::raft::state_machine::StateCheck;
use crate::raft::types::{AppendResponse, LogId, RaftNode, SnapshotMeta, TypeConfig, Vote, decode, encode};

/// Minimum timeout for a follower to sync and acknowledge one append. openraft's own timeout suits a heartbeat, and is too
/// short for an append with entries. Elections do not depend on this timeout.
pub(in crate::raft) const APPEND_TIMEOUT_MIN: Duration = Duration::from_millis(1_200);
/// Pause after a stream could not be opened. openraft pauses between attempts inside the request stream, but a refused
/// connection never polls that stream. Without this pause openraft would retry in a busy loop.
const REFUSED_STREAM_PAUSE: Duration = Duration::from_millis(RAFT_HEARTBEAT_MS);
/// Highest rate at which a snapshot is sent, so that the log is still replicated meanwhile.
const SNAPSHOT_BYTES_PER_SECOND: u64 = 256 << 20;
/// Lowest expected rate at which a member restores a snapshot. The timeout grows accordingly, because a restore that times
/// out restarts the transfer.
const RESTORE_BYTES_PER_SECOND_MIN: u64 = 4 << 20;

type OutgoingSnapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotFile>;
type RpcResult<T> = Result<T, RPCError<TypeConfig>>;
type CallResult = Result<Response<v1::RaftResponse>, Status>;
type BoxStream<'a, T> = std::pin::Pin<Box<dyn Stream<Item = T> + Send + 'a>>;
type BoxFuture<'a, T> = std::pin::Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Format version of the payloads: openraft's messages as this build defines them, encoded with postcard.
pub(in crate::raft) const PAYLOAD_VERSION: u32 = 1;
/// Maximum number of appends on one stream that may await a response.
const STREAM_IN_FLIGHT_MAX: usize = 64;

/// Creates the clients of one group.
#[derive(Clone, Debug)]
pub(crate) struct Network {
    pub(crate) group: GroupId,
    pub(crate) node: NodeId,
    pub(crate) peers: Peers,
    pub(crate) time: GroupTime,
    pub(crate) state_check: StateCheck,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = PeerClient;

    async fn new_client(&mut self, target: u64, node: &RaftNode) -> PeerClient {
        PeerClient {
            network: self.clone(),
            target: NodeId(target),
            address: node.addr.clone(),
            uses_stream: true,
        }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &RaftNode) -> PeerClient {
        // A heartbeat is a single message, for which a stream costs too much.
        PeerClient { uses_stream: false, ..self.new_client(target, node).await }
    }
}

/// Connection from one group on this node to one other member, used while this node is the leader or a candidate.
#[derive(Clone, Debug)]
pub(crate) struct PeerClient {
    network: Network,
    target: NodeId,
    /// The member's address in the group's membership. It is used until the control state has an address.
    address: String,
    /// Whether appends share a stream. Otherwise each is a call of its own.
    uses_stream: bool,
}

/// The round of an election in which a candidate asks for a vote.
#[derive(Clone, Copy, Debug)]
enum ElectionRound {
    /// The candidate asks whether it would be elected, before it increases its term.
    PreVote,
    Vote,
}

impl PeerClient {
    /// Returns a gRPC client for the member. Fails while calls to the member are paused, because it has never registered and
    /// does not respond.
    fn client(&self) -> RpcResult<RaftClient<Channel>> {
        if self.network.peers.is_paused(self.target) {
            let detail = "the node has never registered, and does not respond";
            return Err(RPCError::Unreachable(Unreachable::from_string(detail)));
        }
        let client = self.network.peers.raft_client(self.target, &self.address);
        client.map_err(|error| RPCError::Unreachable(Unreachable::new(&error)))
    }

    /// Encodes an openraft message as a request to the member. The request also carries the group time and the state digest
    /// on which the majority agrees.
    fn request<T: Serialize>(&self, message: &T) -> RpcResult<v1::RaftRequest> {
        let payload = encode(message).map_err(network_error)?;
        Ok(v1::RaftRequest {
            epoch: self.network.peers.epoch_bytes(),
            group_id: self.network.group.0,
            target: self.target.0,
            payload: payload.into(),
            payload_version: PAYLOAD_VERSION,
            time_ms: self.network.time.known_ms(Instant::now()).unwrap_or(0),
            agreed_digest: self.network.state_check.agreed(),
            candidate: None,
        })
    }

    /// Runs `call` with a client for the member, for at most `limit`, and returns the decoded response. Records whether the
    /// member is reachable, and the state digest that it has sent.
    ///
    /// The response is refused if it comes from an old copy of the member's data directory, or is implausible for `sent`, the
    /// vote in the request. `action` only names the call in a timeout error.
    async fn call<T, F>(
        &self,
        action: RPCTypes,
        limit: Duration,
        sent: &Vote,
        call: impl FnOnce(RaftClient<Channel>) -> F,
    ) -> RpcResult<T>
    where
        T: DeserializeOwned + PeerResponse,
        F: Future<Output = CallResult>,
    {
        let client = self.client()?;
        let called = tokio::time::timeout(limit, call(client)).await;
        let has_answered = matches!(&called, Ok(Ok(_)));
        self.network.peers.record_call(self.target, has_answered);

        match called {
            Ok(Ok(response)) => {
                let response = response.into_inner();
                self.check_folder(&response)?;
                self.network.state_check.record_other(self.target, response.digest);
                read_response(&response, sent)
            }
            Ok(Err(status)) => Err(status_error(&status)),
            Err(_) => Err(self.timeout_error(action, limit)),
        }
    }

    /// Asks the member for its vote or pre-vote. The request identifies this node's data directory, so that the member can
    /// refuse a candidate whose data directory is an old copy.
    async fn request_vote(
        &self,
        rpc: &VoteRequest<TypeConfig>,
        option: &RPCOption,
        round: ElectionRound,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        let candidate = Some(self.network.peers.own_folder());
        let request = v1::RaftRequest { candidate, ..self.request(rpc)? };
        self.call(RPCTypes::Vote, option.soft_ttl(), &rpc.vote, |client| {
            self.send_candidacy(client, request, round)
        })
        .await
    }

    /// Sends a request for a vote or pre-vote. Records the voter's machine clock and its time of the group from the
    /// response, because this candidate needs them to stamp commands if it becomes the leader.
    async fn send_candidacy(
        &self,
        mut client: RaftClient<Channel>,
        request: v1::RaftRequest,
        round: ElectionRound,
    ) -> CallResult {
        let response = match round {
            ElectionRound::PreVote => client.request_pre_vote(request).await?,
            ElectionRound::Vote => client.request_vote(request).await?,
        };

        let now = Instant::now();
        let answer = response.get_ref();
        self.network.time.observe(answer.time_ms, now);
        self.network.time.record_clock(self.target, answer.clock_ms, now);
        Ok(response)
    }

    /// Refuses a response from a member whose data directory is a copy from before its last registration. Such a member has
    /// lost its votes, and would acknowledge a leader that was replaced.
    fn check_folder(&self, response: &v1::RaftResponse) -> RpcResult<()> {
        if self.network.peers.is_old_folder(self.target, response.folder.as_ref()) {
            let detail = "the member has an older copy of its data directory";
            return Err(RPCError::Network(NetworkError::from_string(detail)));
        }
        Ok(())
    }

    fn timeout_error(&self, action: RPCTypes, timeout: Duration) -> RPCError<TypeConfig> {
        RPCError::Timeout(Timeout { action, id: self.network.node.0, target: self.target.0, timeout })
    }

    /// Opens a gRPC stream to the member for the appends of `input`. Returns a stream with each append's result, in the same
    /// order. The appends are sent only while the caller polls that stream.
    ///
    /// If the connection is refused, the call pauses before it returns the error, because openraft retries immediately.
    async fn open_stream<S>(
        &self,
        input: S,
        option: RPCOption,
    ) -> RpcResult<BoxStream<'static, RpcResult<AppendResult<TypeConfig>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        let limit = option.soft_ttl().max(APPEND_TIMEOUT_MIN);
        let mut client = match self.client() {
            Ok(client) => client,
            Err(error) => {
                tokio::time::sleep(REFUSED_STREAM_PAUSE).await;
                return Err(error);
            }
        };

        // `forward_requests` passes each encoded append through `body` to the gRPC call. It also queues the append in `sent`,
        // so that `StreamResponses` can match the next response with it.
        let (body, mut body_receiver) = mpsc::channel(1);
        let requests = futures::stream::poll_fn(move |context| body_receiver.poll_recv(context));
        let (sent, unanswered) = mpsc::channel(STREAM_IN_FLIGHT_MAX);
        let opened = tokio::time::timeout(limit, client.stream_entries(requests)).await;
        let has_answered = matches!(&opened, Ok(Ok(_)));
        self.network.peers.record_call(self.target, has_answered);
        let responses = match opened {
            Ok(Ok(responses)) => responses.into_inner(),
            Ok(Err(status)) => {
                tokio::time::sleep(REFUSED_STREAM_PAUSE).await;
                return Err(status_error(&status));
            }
            Err(_) => return Err(self.timeout_error(RPCTypes::AppendEntries, limit)),
        };

        let answers = StreamResponses { peer: self.clone(), responses, unanswered, limit, has_ended: false };
        let results = futures::stream::unfold(answers, |mut answers| async move {
            let result = answers.next().await?;
            Some((result, answers))
        });

        // All streams to a member share one position in the log. The results own `input`, because the connection may poll its
        // body after openraft has abandoned the stream. It would then consume the next stream's entries, and the member of an
        // idle group would never receive them (INV-RECOVER).
        let forwarding = self.clone().forward_requests(input, body, sent);
        // `take_until` only drives the forwarding. The end of the input must not cut off the responses that are still due.
        let endless_forwarding = forwarding.then(|()| std::future::pending::<()>());
        Ok(Box::pin(results.take_until(endless_forwarding)))
    }

    /// Encodes each append of `input`, and passes it to `body`, the gRPC call's request stream. Before that, queues the
    /// append's vote and log positions in `sent`, which are needed to interpret its response.
    ///
    /// Ends when `input` or the call ends, or at an append that cannot be sent.
    async fn forward_requests(
        self,
        input: impl Stream<Item = AppendEntriesRequest<TypeConfig>>,
        body: mpsc::Sender<v1::RaftRequest>,
        sent: mpsc::Sender<SentAppend>,
    ) {
        let mut input = std::pin::pin!(input.take_until(body.closed()));
        while let Some(request) = input.next().await {
            // A request has a gap if entries were purged meanwhile. openraft then continues with a new stream.
            if !is_contiguous(&request) {
                return;
            }
            let Ok(encoded) = self.request(&request) else { return };
            if sent.send(SentAppend::new(&request)).await.is_err() {
                return;
            }
            if body.send(encoded).await.is_err() {
                return;
            }
        }
    }

    /// Builds the first message of a snapshot transfer. Its offset is zero; [`send_snapshot`] replaces that if the
    /// receiver has a part of the file already.
    fn snapshot_header(
        &self,
        vote: Vote,
        meta: SnapshotMeta,
        file: &SnapshotFile,
    ) -> io::Result<v1::SnapshotHeader> {
        let payload = encode(&(vote, meta))?;
        let checksum = file.checksum()?;
        Ok(v1::SnapshotHeader {
            epoch: self.network.peers.epoch_bytes(),
            group_id: self.network.group.0,
            target: self.target.0,
            payload: payload.into(),
            size_bytes: file.size_bytes,
            payload_version: PAYLOAD_VERSION,
            checksum,
            offset: 0,
        })
    }
}

impl RaftNetworkV2<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        if !is_contiguous(&rpc) {
            let detail = "the entries of the append are not contiguous";
            return Err(RPCError::Network(NetworkError::from_string(detail)));
        }

        let request = self.request(&rpc)?;
        let limit = option.hard_ttl();
        let answer = self
            .call(RPCTypes::AppendEntries, limit, &rpc.vote, |client| append_in_task(client, request, limit))
            .await?;
        SentAppend::new(&rpc).result(answer)
    }

    /// Sends a sequence of appends, and returns their results in order. A client for heartbeats makes one call for each
    /// append, and a client for replication uses one gRPC stream for all of them.
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<AppendResult<TypeConfig>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        if !self.uses_stream {
            return openraft::network::stream_append_sequential(self, input, option);
        }
        let peer = self.clone();
        Box::pin(async move {
            let results = peer.open_stream(input, option).await?;
            Ok(results as BoxStream<'s, _>)
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        self.request_vote(&rpc, &option, ElectionRound::Vote).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        self.request_vote(&rpc, &option, ElectionRound::PreVote).await
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<TypeConfig>> {
        let request = self.request(&req)?;
        let transfer = |mut client: RaftClient<Channel>| async move { client.transfer_leader(request).await };
        self.call(RPCTypes::TransferLeader, option.soft_ttl(), req.from_leader(), transfer).await
    }

    /// Sends a snapshot to the member, and waits until the member has installed it, or until `cancel` resolves. The timeout
    /// grows with the file size, because the member restores the state before it responds.
    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: OutgoingSnapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let file = snapshot.snapshot;
        let header = self.snapshot_header(vote, snapshot.meta, &file);
        let header = header.map_err(|error| StreamingError::Network(NetworkError::new(&error)))?;
        let restore_duration = Duration::from_secs(file.size_bytes / RESTORE_BYTES_PER_SECOND_MIN);
        let limit = option.soft_ttl() + restore_duration;

        let transfer =
            self.call(RPCTypes::InstallSnapshot, limit, &vote, |client| send_snapshot(client, header, file));
        let sent = tokio::select! {
            closed = cancel => return Err(StreamingError::Closed(closed)),
            sent = transfer => sent,
        };
        match sent {
            Ok(response) => Ok(response),
            Err(error) => {
                // openraft retries without a log line.
                tracing::info!(group = %self.network.group, node = %self.target, %error, "a snapshot is sent again");
                Err(streaming_error(error))
            }
        }
    }
}

/// Sends an append in a task of its own, which continues when openraft stops waiting. A cancelled heartbeat might never
/// reach a busy follower, which would then depose a healthy leader.
async fn append_in_task(
    mut client: RaftClient<Channel>,
    request: v1::RaftRequest,
    limit: Duration,
) -> CallResult {
    let call = async move { client.append_entries(request).await };
    let task = tokio::spawn(tokio::time::timeout(limit.max(APPEND_TIMEOUT_MIN), call));
    match task.await {
        Ok(Ok(answer)) => answer,
        Ok(Err(_)) | Err(_) => Err(Status::deadline_exceeded("no response in time")),
    }
}

/// Transfers a snapshot. If an earlier transfer of it was interrupted, this one continues at the offset that the receiver
/// reports.
async fn send_snapshot(
    mut client: RaftClient<Channel>,
    header: v1::SnapshotHeader,
    file: SnapshotFile,
) -> CallResult {
    let received_bytes = client.read_snapshot_offset(header.clone()).await?.into_inner().offset;
    let offset = received_bytes.min(header.size_bytes);

    let header = v1::SnapshotHeader { offset, ..header };
    let header_chunk = v1::SnapshotChunk { header: Some(header), data: bytes::Bytes::new() };
    let limiter = RateLimiter::new(SNAPSHOT_BYTES_PER_SECOND, Duration::ZERO, Instant::now());
    let reader = ChunkReader { snapshot: file, offset, limiter };
    let data_chunks = futures::stream::unfold(reader, |mut reader| async move {
        let chunk = reader.next().await?;
        Some((chunk, reader))
    });
    client.install_snapshot(futures::stream::iter([header_chunk]).chain(data_chunks)).await
}

/// Reads a snapshot file in chunks, at a limited rate.
struct ChunkReader {
    snapshot: SnapshotFile,
    /// Where the next chunk starts.
    offset: u64,
    limiter: RateLimiter,
}

impl ChunkReader {
    /// Returns the next chunk, or `None` at the end of the file. If the file cannot be read, the chunks end early, and
    /// the receiver refuses the snapshot because its size is wrong.
    async fn next(&mut self) -> Option<v1::SnapshotChunk> {
        let offset = self.offset;
        if offset >= self.snapshot.size_bytes {
            return None;
        }

        let chunk_bytes = (self.snapshot.size_bytes - offset).min(SNAPSHOT_CHUNK_BYTES as u64);
        let file = self.snapshot.file.clone();
        let task = spawn_blocking(move || -> io::Result<Vec<u8>> {
            let mut data = vec![0; chunk_bytes as usize];
            file.read_exact_at(&mut data, offset)?;
            Ok(data)
        });
        let data = match task.await {
            Ok(Ok(data)) => data,
            Ok(Err(error)) => {
                tracing::error!(%error, "a snapshot file cannot be read");
                return None;
            }
            Err(_) => return None,
        };

        let wait = self.limiter.consume(chunk_bytes, Instant::now());
        tokio::time::sleep(wait).await;
        self.offset += chunk_bytes;
        Some(v1::SnapshotChunk { header: None, data: data.into() })
    }
}

/// A member's responses to an append stream. They arrive in append order.
struct StreamResponses {
    peer: PeerClient,
    responses: Streaming<v1::RaftResponse>,
    /// Sent appends that await a response, oldest first.
    unanswered: mpsc::Receiver<SentAppend>,
    /// Timeout for each response.
    limit: Duration,
    has_ended: bool,
}

impl StreamResponses {
    /// Returns the result of the next append. The stream ends after the first append that the member has not accepted.
    async fn next(&mut self) -> Option<RpcResult<AppendResult<TypeConfig>>> {
        if self.has_ended {
            return None;
        }
        // Without a request in flight no response is due, so the timeout has not started.
        let append = self.unanswered.recv().await?;
        let result = match tokio::time::timeout(self.limit, self.responses.message()).await {
            Ok(Ok(Some(response))) => self.read_result(&append, &response),
            Ok(Ok(None)) => return None,
            Ok(Err(status)) => Err(status_error(&status)),
            Err(_) => {
                planted_bug!(CommitWithoutQuorum => return Some(Ok(Ok(append.last))));
                Err(self.peer.timeout_error(RPCTypes::AppendEntries, self.limit))
            }
        };

        let is_accepted = matches!(result, Ok(Ok(_)));
        self.has_ended = !is_accepted;
        Some(result)
    }

    /// Converts the member's response to `append` into the result that openraft expects, and records the member's state
    /// digest for replica comparison. Fails if the response is implausible, or comes from an old copy of a data directory.
    fn read_result(
        &self,
        append: &SentAppend,
        response: &v1::RaftResponse,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        self.peer.network.state_check.record_other(self.peer.target, response.digest);
        self.peer.check_folder(response)?;
        let answer = read_response(response, &append.vote)?;
        append.result(answer)
    }
}

/// What the leader remembers about an append until its response arrives.
struct SentAppend {
    vote: Vote,
    /// The entry that precedes the appended entries. `None` at the start of the log.
    previous: Option<LogId>,
    /// The last entry that the member has if it accepts the append.
    last: Option<LogId>,
}

impl SentAppend {
    fn new(request: &AppendEntriesRequest<TypeConfig>) -> Self {
        let last = request.entries.last().map(RaftEntry::log_id).or(request.prev_log_id);
        Self { vote: request.vote, previous: request.prev_log_id, last }
    }

    /// Converts the member's response to the result that openraft expects.
    fn result(&self, answer: AppendResponse) -> RpcResult<AppendResult<TypeConfig>> {
        match (answer, self.previous) {
            (AppendResponse::Accepted, _) => Ok(Ok(self.last)),
            (AppendResponse::HigherVote(vote), _) => Ok(Err(AppendError::HigherVote(vote))),
            (AppendResponse::Conflict, Some(log_id)) => Ok(Err(AppendError::Conflict { log_id, hint: None })),
            (AppendResponse::Conflict, None) => {
                Err(network_error(ImplausibleMessage::Content("a conflict with the start of the log")))
            }
        }
    }
}

/// Decodes a member's response, and checks that it is plausible for a request that contained the vote `sent`.
fn read_response<T: DeserializeOwned + PeerResponse>(
    response: &v1::RaftResponse,
    sent: &Vote,
) -> RpcResult<T> {
    let answer: T = decode(&response.payload).map_err(network_error)?;
    answer.check(sent).map_err(network_error)?;
    Ok(answer)
}

fn network_error(error: impl std::error::Error + 'static) -> RPCError<TypeConfig> {
    RPCError::Network(NetworkError::new(&error))
}

/// Converts an RPC error to the type that openraft expects from a snapshot transfer.
fn streaming_error(error: RPCError<TypeConfig>) -> StreamingError<TypeConfig> {
    match error {
        RPCError::Timeout(error) => StreamingError::Timeout(error),
        RPCError::Unreachable(error) => StreamingError::Unreachable(error),
        RPCError::Network(error) => StreamingError::Network(error),
        RPCError::RemoteError(error) => StreamingError::Network(NetworkError::new(&error)),
    }
}

/// Converts a gRPC error to an error of openraft. Errors that an immediate retry cannot fix become `Unreachable`, after
/// which openraft backs off.
fn status_error(status: &Status) -> RPCError<TypeConfig> {
    match status.code() {
        Code::Unavailable | Code::FailedPrecondition | Code::Unimplemented | Code::NotFound => {
            RPCError::Unreachable(Unreachable::new(status))
        }
        _ => RPCError::Network(NetworkError::new(status)),
    }
}
