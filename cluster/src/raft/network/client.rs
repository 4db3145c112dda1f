//! Client side of the Raft transport. Every call names its cluster, group and target, and has a deadline.

use std::future::Future;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use futures::{FutureExt, Stream, StreamExt};
use hearth_proto::{GroupId, NodeId, v1};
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
use tonic::{Code, Response, Status};

use super::connections::Peers;
use super::plausibility::{ImplausibleMessage, PeerAnswer, is_contiguous};
use crate::config::RAFT_HEARTBEAT_MS;
use crate::environment::spawn_blocking;
use crate::planted_bugs::PlantedBug;
use crate::raft::group_time::GroupTime;
use crate::raft::snapshot::{RateLimiter, SNAPSHOT_CHUNK_BYTES, SnapshotFile};
use crate::raft::state_machine::StateCheck;
use crate::raft::types::{AppendAnswer, LogId, RaftNode, SnapshotMeta, TypeConfig, Vote, decode, encode};

/// How long a follower may take to sync and answer one append of a stream. Elections do not depend on it.
const RAFT_APPEND_MS: u64 = 1_200;
/// Highest rate at which a snapshot is sent, so that the log is still replicated meanwhile.
const SNAPSHOT_BYTES_PER_SECOND: u64 = 256 << 20;
/// Lowest expected rate at which a member restores a snapshot. The timeout grows accordingly, because a restore that
/// times out begins again with the transfer.
const RESTORE_BYTES_PER_SECOND_MIN: u64 = 4 << 20;

type OutgoingSnapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotFile>;
type RpcResult<T> = Result<T, RPCError<TypeConfig>>;
type BoxStream<'a, T> = std::pin::Pin<Box<dyn Stream<Item = T> + Send + 'a>>;
type BoxFuture<'a, T> = std::pin::Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Format version of the payloads: openraft's messages as this build defines them, encoded with postcard.
pub(in crate::raft) const PAYLOAD_VERSION: u32 = 1;
/// Append requests of one stream that may wait for their answers.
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
            streams: true,
        }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &RaftNode) -> PeerClient {
        // A heartbeat is a single message, for which a stream costs too much.
        PeerClient { streams: false, ..self.new_client(target, node).await }
    }
}

/// Connection from one group on this node to one other member, used while this node is the leader or a candidate.
#[derive(Clone, Debug)]
pub(crate) struct PeerClient {
    network: Network,
    target: NodeId,
    /// The member's address in the group's membership. It is used until the control state has an address.
    address: String,
    streams: bool,
}

impl PeerClient {
    fn client(&self) -> RpcResult<v1::raft_client::RaftClient<tonic::transport::Channel>> {
        if self.network.peers.is_paused(self.target) {
            let detail = "the node has never registered, and does not answer";
            return Err(RPCError::Unreachable(Unreachable::from_string(detail)));
        }
        self.network
            .peers
            .raft_client(self.target, &self.address)
            .map_err(|error| RPCError::Unreachable(Unreachable::new(&error)))
    }

    fn request<T: Serialize>(&self, message: &T) -> RpcResult<v1::RaftRequest> {
        let payload = encode(message).map_err(|error| RPCError::Network(NetworkError::new(&error)))?;
        Ok(v1::RaftRequest {
            epoch: self.network.peers.epoch().0.to_vec().into(),
            group_id: self.network.group.0,
            target: self.target.0,
            payload: payload.into(),
            payload_version: PAYLOAD_VERSION,
            time_ms: self.network.time.known_ms(Instant::now()).unwrap_or(0),
            agreed_digest: self.network.state_check.agreed(),
            candidate: None,
        })
    }

    async fn call<T, F>(
        &self,
        action: RPCTypes,
        limit: Duration,
        sent: &Vote,
        call: impl FnOnce(v1::raft_client::RaftClient<tonic::transport::Channel>) -> F,
    ) -> RpcResult<T>
    where
        T: DeserializeOwned + PeerAnswer,
        F: Future<Output = Result<Response<v1::RaftResponse>, Status>>,
    {
        let client = self.client()?;
        let called = tokio::time::timeout(limit, call(client)).await;
        self.record_call(matches!(&called, Ok(Ok(_))));
        match called {
            Ok(Ok(response)) => {
                let response = response.into_inner();
                self.check_folder(&response)?;
                self.network.state_check.record_other(self.target, response.digest);
                read_response(&response, sent)
            }
            Ok(Err(status)) => Err(status_error(&status)),
            Err(_) => Err(RPCError::Timeout(self.timed_out(action, limit))),
        }
    }

    fn record_call(&self, answered: bool) {
        self.network.peers.record_call(self.target, answered);
    }

    async fn request_vote(
        &self,
        rpc: &VoteRequest<TypeConfig>,
        option: &RPCOption,
        is_pre_vote: bool,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        let candidate = Some(self.network.peers.own_folder());
        let request = v1::RaftRequest { candidate, ..self.request(rpc)? };
        let vote = |mut client: v1::raft_client::RaftClient<_>| async move {
            let answer = if is_pre_vote {
                client.request_pre_vote(request).await
            } else {
                client.request_vote(request).await
            };
            self.record_time(answer)
        };
        self.call(RPCTypes::Vote, option.soft_ttl(), &rpc.vote, vote).await
    }

    /// Records the clock and the time that a voter sent, in case this candidate becomes the leader.
    fn record_time(
        &self,
        answer: Result<Response<v1::RaftResponse>, Status>,
    ) -> Result<Response<v1::RaftResponse>, Status> {
        if let Ok(response) = &answer {
            let (now, response) = (Instant::now(), response.get_ref());
            self.network.time.observe(response.time_ms, now);
            self.network.time.record_clock(self.target, response.clock_ms, now);
        }
        answer
    }

    /// Checks the data folder of the member that answered, before the answer counts. A node whose folder was replaced
    /// by an older copy has lost its votes, and would acknowledge a leader that was replaced.
    fn check_folder(&self, response: &v1::RaftResponse) -> RpcResult<()> {
        match self.network.peers.is_old_folder(self.target, response.folder.as_ref()) {
            true => Err(RPCError::Network(NetworkError::from_string(
                "the member has an older copy of its data folder",
            ))),
            false => Ok(()),
        }
    }

    fn timed_out(&self, action: RPCTypes, timeout: Duration) -> Timeout<TypeConfig> {
        Timeout { action, id: self.network.node.0, target: self.target.0, timeout }
    }

    async fn open_stream<S>(
        &self,
        input: S,
        option: RPCOption,
    ) -> RpcResult<BoxStream<'static, RpcResult<AppendResult<TypeConfig>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        // openraft's timeout suits a heartbeat. An append with entries gets more time, because the follower has to sync
        // them.
        let limit = option.soft_ttl().max(Duration::from_millis(RAFT_APPEND_MS));
        // openraft pauses between attempts inside the request stream, but a refused connection never polls that
        // stream. Without this pause openraft would retry in a busy loop.
        let fail = async |error| {
            tokio::time::sleep(Duration::from_millis(RAFT_HEARTBEAT_MS)).await;
            Err(error)
        };
        let mut client = match self.client() {
            Ok(client) => client,
            Err(error) => return fail(error).await,
        };
        let (body, mut requests) = mpsc::channel(1);
        let requests = futures::stream::poll_fn(move |context| requests.poll_recv(context));
        // Responses arrive in the order of the requests. The queue has the entry range of each request.
        let (sent, ranges) = mpsc::channel(STREAM_IN_FLIGHT_MAX);
        let opened = tokio::time::timeout(limit, client.stream_entries(requests)).await;
        self.record_call(matches!(&opened, Ok(Ok(_))));
        let responses = match opened {
            Ok(Ok(responses)) => responses.into_inner(),
            Ok(Err(status)) => return fail(status_error(&status)).await,
            Err(_) => return Err(RPCError::Timeout(self.timed_out(RPCTypes::AppendEntries, limit))),
        };
        let peer = self.clone();
        let state = (responses, ranges, false);
        let results = futures::stream::unfold(state, move |(mut responses, mut ranges, ended)| {
            let peer = peer.clone();
            async move {
                if ended {
                    return None;
                }
                // Without a request in flight no answer is due, so the timeout has not started.
                let append: SentAppend = ranges.recv().await?;
                let item = match tokio::time::timeout(limit, responses.message()).await {
                    Ok(Ok(Some(response))) => {
                        peer.network.state_check.record_other(peer.target, response.digest);
                        peer.check_folder(&response)
                            .and_then(|()| read_response(&response, &append.vote))
                            .and_then(|answer| append.result(answer))
                    }
                    Ok(Ok(None)) => return None,
                    Ok(Err(status)) => Err(status_error(&status)),
                    Err(_) if PlantedBug::CommitWithoutQuorum.is_on() => Ok(Ok(append.last)),
                    Err(_) => Err(RPCError::Timeout(peer.timed_out(RPCTypes::AppendEntries, limit))),
                };
                let ended = !matches!(item, Ok(Ok(_)));
                Some((item, (responses, ranges, ended)))
            }
        });
        // All streams to a member share one position in the log. The results own `input`, because the connection may
        // poll its body after openraft has abandoned the stream. It would then consume entries of the next stream, and
        // the member of an idle group would never receive them (INV-RECOVER).
        let forwarding = self.clone().forward_requests(input, body, sent);
        Ok(Box::pin(results.take_until(forwarding.then(|()| std::future::pending::<()>()))))
    }

    /// Encodes requests into the body of a call until either ends, and queues the entry range of each in `sent`.
    async fn forward_requests(
        self,
        input: impl Stream<Item = AppendEntriesRequest<TypeConfig>>,
        body: mpsc::Sender<v1::RaftRequest>,
        sent: mpsc::Sender<SentAppend>,
    ) {
        let mut input = std::pin::pin!(input.take_until(body.closed()));
        // A request has a gap if entries were purged meanwhile. openraft then continues with a new stream.
        while let Some(request) = input.next().await.filter(is_contiguous)
            && let Ok(encoded) = self.request(&request)
        {
            if sent.send(SentAppend::new(&request)).await.is_err() || body.send(encoded).await.is_err() {
                return;
            }
        }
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
        // The call continues in a task when openraft stops waiting. A cancelled heartbeat might never reach a busy
        // follower, which would then depose a healthy leader.
        let append = |mut client: v1::raft_client::RaftClient<_>| async move {
            let call = async move { client.append_entries(request).await };
            match tokio::spawn(tokio::time::timeout(Duration::from_millis(RAFT_APPEND_MS).max(limit), call))
                .await
            {
                Ok(Ok(answer)) => answer,
                _ => Err(Status::deadline_exceeded("no answer in time")),
            }
        };
        let answer = self.call(RPCTypes::AppendEntries, limit, &rpc.vote, append).await?;
        SentAppend::new(&rpc).result(answer)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<AppendResult<TypeConfig>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        if !self.streams {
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
        self.request_vote(&rpc, &option, false).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        self.request_vote(&rpc, &option, true).await
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<TypeConfig>> {
        let request = self.request(&req)?;
        let transfer =
            |mut client: v1::raft_client::RaftClient<_>| async move { client.transfer_leader(request).await };
        self.call(RPCTypes::TransferLeader, option.soft_ttl(), req.from_leader(), transfer).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: OutgoingSnapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let payload: (Vote, SnapshotMeta) = (vote, snapshot.meta);
        let payload = encode(&payload).map_err(|error| StreamingError::Network(NetworkError::new(&error)))?;
        let file = snapshot.snapshot;
        let checksum = file.checksum().map_err(|error| StreamingError::Network(NetworkError::new(&error)))?;
        let header = v1::SnapshotHeader {
            epoch: self.network.peers.epoch().0.to_vec().into(),
            group_id: self.network.group.0,
            target: self.target.0,
            payload: payload.into(),
            size_bytes: file.size_bytes,
            payload_version: PAYLOAD_VERSION,
            checksum,
            offset: 0,
        };
        let limit = option.soft_ttl() + Duration::from_secs(file.size_bytes / RESTORE_BYTES_PER_SECOND_MIN);
        let install = |mut client: v1::raft_client::RaftClient<_>| async move {
            // If an earlier transfer of this snapshot was interrupted, this one continues at the offset that the
            // receiver reports.
            let offset = client.read_snapshot_offset(header.clone()).await?.into_inner().offset;
            let offset = offset.min(header.size_bytes);
            let header = v1::SnapshotHeader { offset, ..header };
            let first = v1::SnapshotChunk { header: Some(header), data: bytes::Bytes::new() };
            let chunks = futures::stream::iter([first]).chain(chunks(file, offset));
            client.install_snapshot(chunks).await
        };
        let send = self.call(RPCTypes::InstallSnapshot, limit, &vote, install);
        // openraft retries without a log line.
        let log = |error: &RPCError<TypeConfig>| {
            tracing::info!(group = %self.network.group, node = %self.target, %error, "a snapshot is sent again");
        };
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = send => sent.inspect_err(log).map_err(|error| match error {
                RPCError::Timeout(error) => StreamingError::Timeout(error),
                RPCError::Unreachable(error) => StreamingError::Unreachable(error),
                RPCError::Network(error) => StreamingError::Network(error),
                RPCError::RemoteError(error) => StreamingError::Network(NetworkError::new(&error)),
            }),
        }
    }
}

/// The file's content from `offset` on, at a limited rate. If the file cannot be read, the stream ends early, and the
/// receiver refuses the snapshot because its size is wrong.
fn chunks(snapshot: SnapshotFile, offset: u64) -> impl Stream<Item = v1::SnapshotChunk> + Send {
    let limiter = RateLimiter::new(SNAPSHOT_BYTES_PER_SECOND, Duration::ZERO, Instant::now());
    futures::stream::unfold((snapshot, offset, limiter), |(snapshot, offset, mut limiter)| async move {
        if offset >= snapshot.size_bytes {
            return None;
        }
        let remaining = usize::try_from(snapshot.size_bytes - offset).unwrap_or(usize::MAX);
        let wanted = remaining.min(SNAPSHOT_CHUNK_BYTES);
        let reader = snapshot.file.clone();
        let read = spawn_blocking(move || {
            let mut data = vec![0; wanted];
            reader.read_exact_at(&mut data, offset).map(|()| data)
        });
        match read.await {
            Ok(Ok(data)) => {
                tokio::time::sleep(limiter.consume(wanted as u64, Instant::now())).await;
                let chunk = v1::SnapshotChunk { header: None, data: data.into() };
                Some((chunk, (snapshot, offset + wanted as u64, limiter)))
            }
            Ok(Err(error)) => {
                tracing::error!(%error, "a snapshot file cannot be read");
                None
            }
            Err(_) => None,
        }
    })
}

/// What the leader remembers of an append until its answer arrives.
struct SentAppend {
    vote: Vote,
    /// The entry that precedes those of the append. `None` at the beginning of the log.
    previous: Option<LogId>,
    /// The last entry that the member has if it accepts the append.
    last: Option<LogId>,
}

impl SentAppend {
    fn new(request: &AppendEntriesRequest<TypeConfig>) -> Self {
        let last = request.entries.last().map(RaftEntry::log_id).or(request.prev_log_id);
        Self { vote: request.vote, previous: request.prev_log_id, last }
    }

    /// Converts the member's answer to the result that openraft expects.
    fn result(&self, answer: AppendAnswer) -> RpcResult<AppendResult<TypeConfig>> {
        match (answer, self.previous) {
            (AppendAnswer::Accepted, _) => Ok(Ok(self.last)),
            (AppendAnswer::HigherVote(vote), _) => Ok(Err(AppendError::HigherVote(vote))),
            (AppendAnswer::Conflict, Some(log_id)) => Ok(Err(AppendError::Conflict { log_id, hint: None })),
            (AppendAnswer::Conflict, None) => {
                let error = ImplausibleMessage::Content("a conflict with the beginning of the log");
                Err(RPCError::Network(NetworkError::new(&error)))
            }
        }
    }
}

/// Decodes the answer to a request with the vote `sent`.
fn read_response<T: DeserializeOwned + PeerAnswer>(response: &v1::RaftResponse, sent: &Vote) -> RpcResult<T> {
    let answer: T =
        decode(&response.payload).map_err(|error| RPCError::Network(NetworkError::new(&error)))?;
    answer.check(sent).map_err(|error| RPCError::Network(NetworkError::new(&error)))?;
    Ok(answer)
}

/// Converts a gRPC error. openraft backs off after errors that an immediate retry cannot fix.
fn status_error(status: &Status) -> RPCError<TypeConfig> {
    match status.code() {
        Code::Unavailable | Code::FailedPrecondition | Code::Unimplemented | Code::NotFound => {
            RPCError::Unreachable(Unreachable::new(status))
        }
        _ => RPCError::Network(NetworkError::new(status)),
    }
}
