//! A server connection's reader task: performs the handshake, reads requests, and receives puts into slots.

use std::future::ready;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::BoxFuture;
use hearth_proto::frame::{
    BlockStatus, Body, CopyBlock, CopyHead, FetchBlock, FetchCopy, Get, GetInto, Goodbye, GoodbyeReason,
    Header, Hello, HelloAck, KeysRequest, OfferBlock, PutBlock, PutEntry, PutStored, RdmaEnds, ReceivedBytes,
    RemoteMemory, RemoveReply, Retain, ReturnLeases, negotiate,
};
use hearth_proto::limits::{
    BLOCK_BYTES_MAX, CALL_DEADLINE_MS_MAX, CONNECTION_BLOCKS_IN_FLIGHT_MAX, DEADLINE_GRACE_MS,
};
use hearth_proto::{AckLevel, Generation, NamespaceId, TraceParent};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::get_queue::GetJob;
use super::traces::TracedRequests;
use super::writer::{OutOfBand, Reply, ReplyFuture, ResponseWriter, ServerCommand, failure_status};
use super::{Admission, send_goodbye};
use crate::connection::flow_control::SlotWait;
use crate::connection::frame_reader::FrameReader;
use crate::connection::io::parallel::process_bytes;
use crate::connection::{
    ConnectionError, ConnectionSlot, ConnectionTimeouts, HeldBytes, ReadHalf, WriteBatch, WriteHalf,
};
use crate::rdma::RdmaTransfers;
use crate::service::{BlockService, Caller, PutRequest};
use crate::shm::{ClientLeases, ClientStaging, ShmOffer, ShmServer};
use crate::transport::PutAck;

/// How often a node checks whether a disconnected client, which may still read leased blocks, has closed its side.
const LEASE_POLL_MS: u64 = 100;
/// How long each check reads from a disconnected client while waiting for EOF. It is short, so that a client that continues
/// to send occupies at most 1% of a thread.
const LEASE_POLL_READ_MS: u64 = LEASE_POLL_MS / 100;
/// Commands of one connection that may wait for its writer task. While the queue is full, no requests are read.
const WRITER_QUEUE_MAX: usize = 64;
/// Payload size from which a put waits separately for its share of the memory for arriving payloads. Only a few such payloads
/// arrive at a time, and those on other connections may take longer than a put waits for a slot.
const LARGE_PAYLOAD_BYTES_MIN: usize = 8 << 20;

/// A slot into which a payload arrives. The result also has the checksum of the bytes.
type FilledSlot<Slot> = BoxFuture<'static, Result<(Slot, u32), BlockStatus>>;

/// A server connection, from its first frame to its last.
pub(super) struct ServerConnection<S: BlockService, I, O> {
    pub(super) reader: FrameReader<I>,
    pub(super) output: O,
    pub(super) service: Arc<S>,
    pub(super) caller: Caller,
    pub(super) namespace: NamespaceId,
    pub(super) shm: Option<ShmOffer>,
    pub(super) rdma: Option<RdmaTransfers>,
    pub(super) shutdown: CancellationToken,
    pub(super) timeouts: ConnectionTimeouts,
}

impl<S: BlockService, I: ReadHalf, O: WriteHalf> ServerConnection<S, I, O> {
    /// Performs the handshake, and serves requests until the connection closes.
    pub(super) async fn serve(mut self, admission: Admission) {
        let shutdown = self.shutdown.clone();
        let handshake = tokio::time::timeout(self.timeouts.handshake, self.perform_handshake());
        let handshake = tokio::select! {
            handshake = handshake => handshake,
            () = shutdown.cancelled() => return,
            () = admission.slot.evicted() => return,
        };

        let refusal = match handshake {
            Ok(Ok(shm)) => return self.serve_requests(admission, shm).await,
            Ok(Err(error)) => error.goodbye(),
            Err(_) => Some(Goodbye::new(GoodbyeReason::Idle, "no hello arrived in time")),
        };
        if let Some(goodbye) = refusal {
            send_goodbye(&mut self.reader, self.output, goodbye, self.timeouts.linger).await;
        }
    }

    /// Reads the client's hello and acknowledges it. Then it shares memory with a client on this host.
    async fn perform_handshake(&mut self) -> Result<Option<ShmServer<S::Lease>>, ConnectionError> {
        let (_, body) = self.reader.read_frame(Some(self.timeouts.handshake)).await?;
        let Body::Hello(hello) = body else { return Err(ConnectionError::Unexpected) };
        let rdma_ends = self.rdma.as_ref().and_then(RdmaTransfers::ends);
        let ack = answer_hello(&hello, &*self.service, rdma_ends).map_err(ConnectionError::Refused)?;

        let mut batch = WriteBatch::<&[u8]>::new();
        batch.push(0, &Body::HelloAck(ack), None);
        batch.write(&self.output, self.timeouts.stall).await?;

        let Some(offer) = self.shm.take() else { return Ok(None) };
        let shm = match self.caller {
            // The arena has the blocks of all namespaces, and a mapping cannot be revoked when a certificate expires or
            // the first tenant is added (INV-TENANT).
            Caller::Certified(_) => offer.share_bounce_buffer().await?,
            Caller::Anonymous => {
                let arena = self.service.arena().ok_or(io::Error::from(io::ErrorKind::Unsupported))?;
                offer.share_arena(arena).await?
            }
        };
        Ok(Some(shm))
    }

    /// Starts the writer task, reads requests until there is a reason to stop, and closes the connection.
    async fn serve_requests(self, admission: Admission, shm: Option<ShmServer<S::Lease>>) {
        let Self { reader, output, service, caller, namespace, rdma, shutdown, timeouts, .. } = self;
        let (client_staging, leases) = match shm {
            Some(shm) => (Some(Arc::new(shm.client_staging)), Some(shm.leases)),
            None => (None, None),
        };
        let (commands, command_receiver) = mpsc::channel(WRITER_QUEUE_MAX);

        // The writer is a task of its own, so that receiving a put and sending a get can use two cores. Dropping the
        // join set aborts it with this task.
        let writer_ended = CancellationToken::new();
        let mut writer_task = JoinSet::new();
        let report_end_on_drop = writer_ended.clone().drop_guard();
        let out_of_band = OutOfBand { leases, rdma: rdma.clone() };
        let traces = Arc::new(TracedRequests::new(Arc::clone(&service), namespace));
        let writer =
            ResponseWriter::new(Arc::clone(&traces), output, out_of_band, command_receiver, timeouts.stall);
        writer_task.spawn(async move {
            let _report_end_on_drop = report_end_on_drop;
            writer.run().await
        });

        let mut request_reader = RequestReader {
            reader,
            service,
            caller,
            namespace,
            client_staging,
            previous_put: None,
            rdma,
            commands,
            traces,
            work_permits: Arc::new(Semaphore::new(CONNECTION_BLOCKS_IN_FLIGHT_MAX)),
            put_wait: SlotWait::new(timeouts.slot_wait),
            large_payload_wait: SlotWait::new(timeouts.slow_receipt),
            durable_permits: Arc::new(Semaphore::new(CONNECTION_BLOCKS_IN_FLIGHT_MAX)),
            durable_wait: SlotWait::new(timeouts.slot_wait),
            remove_wait: SlotWait::new(timeouts.slot_wait),
            timeouts,
            connection: Arc::clone(&admission.slot),
        };
        let stop_reason = tokio::select! {
            biased;
            // The writer task exits first only if the client does not read its responses.
            () = writer_ended.cancelled() => StopReason::Abandon,
            goodbye = admission.revoked() => StopReason::Refuse(goodbye),
            stop_reason = request_reader.run(&shutdown) => stop_reason,
        };
        drop(admission);

        request_reader.close(stop_reason, &mut writer_task, &writer_ended).await;
    }
}

/// Keeps a client's leases after the node has closed its connection, until they expire or the client closes its side. The
/// client may still be reading leased blocks, because it may not have noticed the close yet (INV-FENCE).
async fn keep_leases_until_closed<L: AsRef<[u8]>>(
    mut leases: ClientLeases<L>,
    reader: &mut FrameReader<impl ReadHalf>,
) {
    while leases.next_expiry().is_some() {
        tokio::time::sleep(Duration::from_millis(LEASE_POLL_MS)).await;
        leases.expire_overdue(Instant::now());

        let has_client_closed = reader.linger(Duration::from_millis(LEASE_POLL_READ_MS)).await;
        if has_client_closed {
            return;
        }
    }
}

/// Returns the acknowledgement of a hello, or the reason why the client is refused.
fn answer_hello<S: BlockService>(
    hello: &Hello,
    service: &S,
    rdma_ends: Option<RdmaEnds>,
) -> Result<HelloAck, Goodbye> {
    let info = service.peer_info();
    let Some(version) = negotiate(hello.version_min, hello.version_max) else {
        return Err(Goodbye::new(GoodbyeReason::WrongVersion, "no common protocol version"));
    };
    let accepts_any_cluster = hello.cluster_id.0 == [0; 16];
    if !accepts_any_cluster && hello.cluster_id != info.cluster_id {
        return Err(Goodbye::new(GoodbyeReason::WrongCluster, "this node belongs to another cluster"));
    }

    let block_bytes_max = info.block_bytes_max.min(BLOCK_BYTES_MAX) as u32;
    Ok(HelloAck {
        version,
        block_bytes_max,
        node_id: info.node_id,
        incarnation: info.incarnation,
        cluster_id: info.cluster_id,
        rdma_ends,
    })
}

/// Why the reader task stopped.
enum StopReason {
    /// The node shuts down. Requests in progress are finished.
    Drain,
    /// The client receives the reason for closing the connection.
    Refuse(Goodbye),
    /// The connection closes without a goodbye: the client has stalled, or its namespace was deleted.
    Abandon,
    /// The client has disconnected.
    Disconnected,
}

/// A block that a client puts, before its payload was read.
struct IncomingPut {
    block: PutBlock,
    /// Length of the payload in bytes.
    len: u32,
    source: PayloadSource,
    /// Set if the block is a copy that another node sends.
    copy_of: Option<CopyHead>,
}

/// Everything that a put needs before its payload is read.
struct PutReservation<T> {
    slot: T,
    /// Counts the put as in progress.
    permit: OwnedSemaphorePermit,
    /// The payload's share of the memory for arriving payloads; `None` for a payload in shared memory.
    held: Option<HeldBytes>,
}

/// Where a put's payload is located.
#[derive(Clone, Copy)]
enum PayloadSource {
    /// Behind the frame.
    Stream,
    /// In the client's staging memory, at this offset.
    SharedMemory(u64),
    /// In the client's memory, from which the RDMA device reads it.
    Rdma(RemoteMemory),
}

/// The reader half of a connection. It passes each request, or the reply to it, to the writer task.
struct RequestReader<S: BlockService, I> {
    reader: FrameReader<I>,
    service: Arc<S>,
    caller: Caller,
    namespace: NamespaceId,
    /// The client's staging memory, if puts can refer to it.
    client_staging: Option<Arc<ClientStaging>>,
    /// Closed when the latest block of a put has reached the store, or has failed.
    previous_put: Option<oneshot::Receiver<()>>,
    /// Transfers between this node's RDMA device and the client's memory, if there is a device.
    rdma: Option<RdmaTransfers>,
    commands: mpsc::Sender<ServerCommand<S::Lease>>,
    traces: Arc<TracedRequests<S>>,
    /// Limits the puts and removes of this connection that are in progress.
    work_permits: Arc<Semaphore>,
    /// The wait of a put that is acknowledged from memory, for its permit and its slot.
    put_wait: SlotWait,
    /// A large payload's wait for its memory share: see [`LARGE_PAYLOAD_BYTES_MIN`].
    large_payload_wait: SlotWait,
    /// Durable puts have their own permits and their own wait, because they wait for the disk and must not delay others.
    durable_permits: Arc<Semaphore>,
    durable_wait: SlotWait,
    remove_wait: SlotWait,
    timeouts: ConnectionTimeouts,
    connection: Arc<ConnectionSlot>,
}

impl<S: BlockService, I: ReadHalf> RequestReader<S, I> {
    /// Reads and handles requests until the node shuts down, the connection fails, or the client loses its namespace. Returns
    /// how to close the connection.
    async fn run(&mut self, shutdown: &CancellationToken) -> StopReason {
        loop {
            let frame = tokio::select! {
                biased;
                () = shutdown.cancelled() => return StopReason::Drain,
                frame = self.read_request() => frame,
            };
            self.connection.record_activity();
            self.connection.confirm();
            let (header, body) = match frame {
                Ok(frame) => frame,
                Err(error) => return stop_after(&error),
            };

            // The client may have lost its access, or its tenant's name may now belong to another namespace. The connection
            // closes without a goodbye, because the client receives the reason when it reconnects.
            if self.service.namespace(&self.caller) != Ok(self.namespace) {
                return StopReason::Abandon;
            }

            if let Err(error) = self.handle_frame(header.request_id, body, header.payload_len).await {
                return stop_after(&error);
            }
        }
    }

    /// Closes the connection as `stop_reason` requires. After a shutdown or a refusal, the writer task sends a goodbye first.
    /// The call returns only when the client can no longer read leased blocks, so that the node does not reuse their memory
    /// too early.
    async fn close(
        self,
        stop_reason: StopReason,
        writer_task: &mut JoinSet<Option<ClientLeases<S::Lease>>>,
        writer_ended: &CancellationToken,
    ) {
        let Self { mut reader, commands, timeouts, .. } = self;
        let final_command = match stop_reason {
            StopReason::Drain => {
                let goodbye = Goodbye::new(GoodbyeReason::ShuttingDown, "the node is shutting down");
                Some(ServerCommand::Finish(goodbye))
            }
            StopReason::Refuse(goodbye) => Some(ServerCommand::Refuse(goodbye)),
            StopReason::Abandon => None,
            // There is no client to respond to, so the writer task drops its requests.
            StopReason::Disconnected => return,
        };

        let mut has_client_closed = false;
        if let Some(final_command) = final_command {
            let sent = commands.send(final_command).await;
            if sent.is_ok() {
                writer_ended.cancelled().await;
                has_client_closed = reader.linger(timeouts.linger).await;
            }
        }

        // A writer task without a final command exits when its queue is closed.
        drop(commands);
        let Some(Ok(Some(leases))) = writer_task.join_next().await else { return };
        if !has_client_closed {
            keep_leases_until_closed(leases, &mut reader).await;
        }
    }

    /// Reads the next frame of a request. If a `Trace` frame precedes it, the call also starts to record that trace.
    async fn read_request(&mut self) -> Result<(Header, Body), ConnectionError> {
        let (header, body) = self.reader.read_frame(Some(self.timeouts.idle)).await?;
        let Body::Trace(trace) = body else { return Ok((header, body)) };
        self.traces.begin(header.request_id, trace);
        self.reader.read_frame(Some(self.timeouts.idle)).await
    }

    /// Executes one client frame, or passes it to the writer task, which sends all responses. A put frame may be followed by
    /// `payload_len` bytes, which this call reads.
    async fn handle_frame(
        &mut self,
        request_id: u64,
        body: Body,
        payload_len: u32,
    ) -> Result<(), ConnectionError> {
        match body {
            Body::Get(get) => {
                let job = self.get_job(request_id, get, Vec::new());
                self.send_command(ServerCommand::Get(job)).await
            }
            Body::GetInto(GetInto { get, places }) if self.rdma.is_some() => {
                let job = self.get_job(request_id, get, places);
                self.send_command(ServerCommand::Get(job)).await
            }
            Body::PutBlock(block) => {
                let put =
                    IncomingPut { block, len: payload_len, source: PayloadSource::Stream, copy_of: None };
                self.receive_put(request_id, put).await
            }
            Body::OfferBlock(OfferBlock { block, len, offset }) => {
                let put =
                    IncomingPut { block, len, source: PayloadSource::SharedMemory(offset), copy_of: None };
                self.receive_put(request_id, put).await
            }
            Body::FetchBlock(FetchBlock { block, len, memory }) if self.rdma.is_some() => {
                let put = IncomingPut { block, len, source: PayloadSource::Rdma(memory), copy_of: None };
                self.receive_put(request_id, put).await
            }
            Body::PutStored(stored) => self.put_stored(request_id, stored).await,
            // A copy names its namespace, which only nodes may do (INV-TENANT).
            Body::CopyBlock(_) | Body::FetchCopy(_) if !self.caller.may_copy() => {
                Err(ConnectionError::Unexpected)
            }
            Body::CopyBlock(CopyBlock { head, block }) => {
                let put = IncomingPut {
                    block,
                    len: payload_len,
                    source: PayloadSource::Stream,
                    copy_of: Some(head),
                };
                self.receive_put(request_id, put).await
            }
            Body::FetchCopy(FetchCopy { head, fetch }) if self.rdma.is_some() => {
                let FetchBlock { block, len, memory } = fetch;
                let put =
                    IncomingPut { block, len, source: PayloadSource::Rdma(memory), copy_of: Some(head) };
                self.receive_put(request_id, put).await
            }
            Body::ReturnLeases(ReturnLeases { lease_ids }) => {
                self.send_command(ServerCommand::ReleaseLeases(lease_ids)).await
            }
            Body::Received(ReceivedBytes { bytes }) => {
                self.send_command(ServerCommand::Received(bytes)).await
            }
            Body::Contains(keys) => {
                let tiers = keys.keys.iter().map(|key| self.service.contains(self.namespace, *key)).collect();
                let reply = Reply::Frame { request_id, body: Body::ContainsReply(tiers) };
                self.send_command(ServerCommand::Reply(reply)).await
            }
            Body::Remove(keys) => self.remove(request_id, keys).await,
            Body::Demote(keys) => {
                let mut statuses = Vec::with_capacity(keys.keys.len());
                for key in keys.keys {
                    statuses.push(self.service.demote(self.namespace, key));
                }
                self.send_statuses(request_id, statuses).await
            }
            Body::Retain(Retain { retention, request }) => {
                let mut statuses = Vec::with_capacity(request.keys.len());
                for key in request.keys {
                    statuses.push(self.service.retain(self.namespace, key, retention));
                }
                self.send_statuses(request_id, statuses).await
            }
            Body::Cancel => self.send_command(ServerCommand::Cancel(request_id)).await,
            Body::Goodbye(goodbye) => Err(ConnectionError::Goodbye(goodbye)),
            // Server-only frames, out-of-order frames, and RDMA frames on a connection without an RDMA device.
            Body::Hello(_)
            | Body::Trace(_)
            | Body::HelloAck(_)
            | Body::GetBlock(_)
            | Body::LeasedBlock(_)
            | Body::GetInto(_)
            | Body::PlacedBlock(_)
            | Body::FetchBlock(_)
            | Body::FetchCopy(_)
            | Body::PutDone(_)
            | Body::ContainsReply(_)
            | Body::RemoveReply(_) => Err(ConnectionError::Unexpected),
        }
    }

    /// Passes a command to the writer task, and waits while its queue is full.
    async fn send_command(&self, command: ServerCommand<S::Lease>) -> Result<(), ConnectionError> {
        // The writer task exits first only if the client reads nothing.
        self.commands.send(command).await.map_err(|_| ConnectionError::Stalled)
    }

    /// Responds to a request with one status per key.
    async fn send_statuses(
        &self,
        request_id: u64,
        statuses: Vec<BlockStatus>,
    ) -> Result<(), ConnectionError> {
        let body = Body::RemoveReply(RemoveReply { statuses });
        self.send_command(ServerCommand::Reply(Reply::Frame { request_id, body })).await
    }

    /// Responds to one put block with the reason why it was not stored.
    async fn refuse_put(
        &self,
        request_id: u64,
        index: u32,
        status: BlockStatus,
    ) -> Result<(), ConnectionError> {
        let reply = put_reply(request_id, index, Err(status));
        self.send_command(ServerCommand::Reply(reply)).await
    }

    /// Creates the job with which the writer task looks up a get's blocks. `places` holds each block's RDMA destination, or
    /// is empty. If the client expects another incarnation of this node, the job returns `Stale` for all blocks (INV-FENCE).
    fn get_job(&self, request_id: u64, get: Get, places: Vec<Option<RemoteMemory>>) -> GetJob {
        let incarnation = self.service.peer_info().incarnation;
        let accepts_any_incarnation = get.incarnation.0 == 0;
        let is_stale = !accepts_any_incarnation && get.incarnation != incarnation;
        let refusal = if is_stale { Some(BlockStatus::Stale) } else { None };

        let deadline = deadline_from_now(get.deadline_ms);
        GetJob::new(request_id, get.entries, places, get.urgency, deadline, refusal)
    }

    /// Handles one put block: reserves a slot in the store, and fills it from the stream, from shared memory or by RDMA. The
    /// call does not wait until the block is stored. It passes that step to the writer task, which then sends the response.
    ///
    /// If no slot is free in time, or the payload arrives too late, the payload is discarded and the block is refused.
    async fn receive_put(&mut self, request_id: u64, put: IncomingPut) -> Result<(), ConnectionError> {
        let IncomingPut { block, len, source, copy_of } = put;
        let len = len as usize;
        let namespace = match copy_of {
            Some(head) => head.namespace,
            None => self.namespace,
        };
        let deadline = deadline_from_now(block.deadline_ms);
        let mut request = PutRequest { copy_of, ..put_request(&block, self.traces.trace_of(request_id)) };

        let reserved = self.reserve_slot(namespace, &request, len, source, deadline).await;
        let PutReservation { mut slot, permit, held } = match reserved {
            Ok(reservation) => reservation,
            Err(status) => {
                self.reader.skip_payload().await?;
                return self.refuse_put(request_id, block.index, status).await;
            }
        };
        self.traces.record_payload(request_id, len);

        let filled: FilledSlot<S::Slot> = match source {
            PayloadSource::Stream => {
                self.connection.start_receiving();
                let payload_deadline = deadline + Duration::from_millis(DEADLINE_GRACE_MS);
                let Some(crc32) = self.reader.read_payload(slot.as_mut(), payload_deadline, |_| {}).await?
                else {
                    // This releases the memory and keeps the connection for the frames behind the payload.
                    drop((slot, permit, held));
                    self.reader.skip_payload().await?;
                    return self.refuse_put(request_id, block.index, BlockStatus::DeadlineExceeded).await;
                };
                // The payload has arrived, so it no longer counts against the memory for arriving payloads.
                drop(held);
                Box::pin(ready(Ok((slot, crc32))))
            }
            PayloadSource::SharedMemory(offset) => self.fill_from_staging(slot, offset)?,
            PayloadSource::Rdma(memory) => self.fill_by_rdma(slot, memory, held)?,
        };

        let turn = self.take_turn();
        let service = Arc::clone(&self.service);
        let reply: ReplyFuture<S::Lease> = Box::pin(async move {
            let _permit = permit;
            // No deadline interrupts this wait: the reply confirms to the client that its memory is no longer read.
            let (slot, crc32) = match filled.await {
                Ok(filled) => filled,
                Err(status) => return put_reply(request_id, block.index, Err(status)),
            };
            turn.await;

            // The service compares this checksum with the one that the client states.
            request.computed_crc32 = Some(crc32);
            let put = service.put(namespace, request, slot, deadline);
            let result = tokio::time::timeout_at(deadline.into(), put).await;
            let result = result.unwrap_or(Err(BlockStatus::DeadlineExceeded));
            put_reply(request_id, block.index, result)
        });
        self.send_command(ServerCommand::AwaitReply(reply)).await
    }

    /// Returns a future that completes when the earlier put blocks have reached the store. Slots are filled in parallel, but
    /// the store learns a chain from its block order.
    fn take_turn(&mut self) -> impl Future<Output = ()> + use<S, I> {
        let (turn, next_turn) = oneshot::channel::<()>();
        let previous_put = self.previous_put.replace(next_turn);
        async move {
            if let Some(previous_put) = previous_put {
                previous_put.await.ok();
            }
            drop(turn);
        }
    }

    /// Starts to fill `slot` from `offset` in the client's staging memory.
    fn fill_from_staging(
        &self,
        mut slot: S::Slot,
        offset: u64,
    ) -> Result<FilledSlot<S::Slot>, ConnectionError> {
        let Some(client_staging) = self.client_staging.clone() else {
            return Err(ConnectionError::Unexpected);
        };
        if !client_staging.contains(offset, slot.as_ref().len()) {
            return Err(ConnectionError::Unexpected);
        }
        Ok(Box::pin(process_bytes(slot.as_ref().len(), move || {
            // A read fails if the client has shrunk its memory since.
            let crc32 = client_staging.read(offset, slot.as_mut()).map_err(|_| BlockStatus::BadRequest)?;
            Ok((slot, crc32))
        })))
    }

    /// Lets the RDMA device fill `slot` from the client's `memory`, while this task reads further frames. `held` is the
    /// block's share of the memory for arriving payloads.
    fn fill_by_rdma(
        &self,
        slot: S::Slot,
        memory: RemoteMemory,
        held: Option<HeldBytes>,
    ) -> Result<FilledSlot<S::Slot>, ConnectionError> {
        let Some(rdma) = &self.rdma else { return Err(ConnectionError::Unexpected) };
        let read = rdma.read_block(slot, memory);
        Ok(Box::pin(async move {
            let slot = read.await?;
            drop(held);
            process_bytes(slot.as_ref().len(), move || {
                let crc32 = hearth_crc32::checksum(0, slot.as_ref());
                Ok((slot, crc32))
            })
            .await
        }))
    }

    /// Handles a put block that has no payload, because the client expects the node to have it already. The block needs no
    /// slot, but waits for a permit as other puts do. The writer task then runs the put and sends the response.
    async fn put_stored(&mut self, request_id: u64, stored: PutStored) -> Result<(), ConnectionError> {
        let PutStored { block, len } = stored;
        let deadline = deadline_from_now(block.deadline_ms);
        let permit = match block.ack {
            AckLevel::Durable => {
                self.durable_wait.wait_or_defer(acquire_permit(&self.durable_permits), deadline).await
            }
            AckLevel::Host => {
                self.put_wait.wait_for(acquire_permit(&self.work_permits), BlockStatus::Full, deadline).await
            }
        };
        let permit = match permit {
            Ok(permit) => permit,
            Err(status) => return self.refuse_put(request_id, block.index, status).await,
        };

        let service = Arc::clone(&self.service);
        let namespace = self.namespace;
        let request = put_request(&block, self.traces.trace_of(request_id));
        let turn = self.take_turn();
        let reply: ReplyFuture<S::Lease> = Box::pin(async move {
            let _permit = permit;
            turn.await;
            let put = service.put_stored(namespace, request, len as usize, deadline);
            let result = tokio::time::timeout_at(deadline.into(), put).await;
            let result = result.unwrap_or(Err(BlockStatus::DeadlineExceeded));
            put_reply(request_id, block.index, result)
        });
        self.send_command(ServerCommand::AwaitReply(reply)).await
    }

    /// Acquires what a put needs before its `len`-byte payload is read: a permit, a share of the memory for arriving
    /// payloads, and a slot in the store.
    ///
    /// The wait is limited, because it delays the frames behind the put. After that time the status is `Full`, or
    /// `Overloaded` for a durable put, whose client then resends the block.
    async fn reserve_slot(
        &mut self,
        namespace: NamespaceId,
        request: &PutRequest,
        len: usize,
        source: PayloadSource,
        deadline: Instant,
    ) -> Result<PutReservation<S::Slot>, BlockStatus> {
        if len > self.service.peer_info().block_bytes_max {
            return Err(BlockStatus::TooLarge);
        }
        self.service.admit(namespace, request, len)?;

        // A reservation evicts blocks, although the payload may never arrive. A payload therefore needs a share of the
        // memory for arriving payloads first, unless it is in shared memory already.
        let needs_share = !matches!(source, PayloadSource::SharedMemory(_));
        let ack = request.ack;

        // A large payload waits for its share first, with a longer timeout. A durable put does not need that, because its
        // client sends the block again.
        let mut early_share = None;
        if needs_share && ack == AckLevel::Host && len >= LARGE_PAYLOAD_BYTES_MIN {
            let admitting = self.connection.admit(len, self.timeouts.slow_receipt).map(Ok);
            early_share =
                Some(self.large_payload_wait.wait_for(admitting, BlockStatus::Full, deadline).await?);
        }

        // The remaining steps share one wait.
        let reserving = async {
            let permit = match ack {
                AckLevel::Durable => acquire_permit(&self.durable_permits).await?,
                AckLevel::Host => acquire_permit(&self.work_permits).await?,
            };
            let mut held = early_share;
            if needs_share && held.is_none() {
                held = Some(self.connection.admit(len, self.timeouts.slow_receipt).await);
            }
            let slot = self.service.reserve(namespace, len, ack, deadline).await?;
            Ok(PutReservation { slot, permit, held })
        };
        let mut reservation = match ack {
            AckLevel::Durable => self.durable_wait.wait_or_defer(reserving, deadline).await?,
            AckLevel::Host => self.put_wait.wait_for(reserving, BlockStatus::Full, deadline).await?,
        };

        let slot_len = reservation.slot.as_mut().len();
        if slot_len != len {
            tracing::error!(len, slot_len, "fabric: the store reserved a slot of the wrong length");
            return Err(BlockStatus::IoError);
        }
        Ok(reservation)
    }

    /// Waits for a permit, and passes a remove to the writer task, which removes the keys one by one and sends their
    /// statuses. If no permit is free in time, all keys are refused.
    async fn remove(&mut self, request_id: u64, keys: KeysRequest) -> Result<(), ConnectionError> {
        let deadline = deadline_from_now(keys.deadline_ms);
        let acquiring = acquire_permit(&self.work_permits);
        let permit = match self.remove_wait.wait_for(acquiring, BlockStatus::Overloaded, deadline).await {
            Ok(permit) => permit,
            Err(status) => return self.send_statuses(request_id, vec![status; keys.keys.len()]).await,
        };

        let service = Arc::clone(&self.service);
        let namespace = self.namespace;
        let reply: ReplyFuture<S::Lease> = Box::pin(async move {
            let _permit = permit;
            let mut statuses = Vec::with_capacity(keys.keys.len());
            for key in keys.keys {
                let removed = tokio::time::timeout_at(deadline.into(), service.remove(namespace, key)).await;
                statuses.push(removed.unwrap_or(BlockStatus::DeadlineExceeded));
            }
            Reply::Frame { request_id, body: Body::RemoveReply(RemoveReply { statuses }) }
        });
        self.send_command(ServerCommand::AwaitReply(reply)).await
    }
}

/// Logs a fatal connection error, and returns how to close the connection.
fn stop_after(error: &ConnectionError) -> StopReason {
    tracing::debug!(error = error as &dyn std::error::Error, "fabric connection ended");
    if matches!(error, ConnectionError::Stalled) {
        return StopReason::Abandon;
    }
    match error.goodbye() {
        Some(goodbye) => StopReason::Refuse(goodbye),
        None => StopReason::Disconnected,
    }
}

/// Waits for a permit for a put or a remove.
async fn acquire_permit(permits: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, BlockStatus> {
    Arc::clone(permits).acquire_owned().await.map_err(|_| BlockStatus::ShuttingDown)
}

/// Converts the remaining time in a frame that has just arrived to a deadline. The time is limited to
/// [`CALL_DEADLINE_MS_MAX`].
fn deadline_from_now(deadline_ms: u32) -> Instant {
    let timeout_ms = u64::from(deadline_ms).min(CALL_DEADLINE_MS_MAX);
    Instant::now() + Duration::from_millis(timeout_ms)
}

/// Converts the fields of a put frame to the request for the service. The caller sets `computed_crc32` once it has copied
/// the payload, and `copy_of` for a copy from another node.
fn put_request(block: &PutBlock, trace: Option<TraceParent>) -> PutRequest {
    PutRequest {
        key: block.key,
        crc32: block.crc32,
        computed_crc32: None,
        ack: block.ack,
        retention: block.retention,
        depth: block.depth,
        copy_of: None,
        is_overflow: block.is_overflow,
        trace,
    }
}

/// Returns the reply for the block of a put that has this index.
fn put_reply<L>(request_id: u64, index: u32, result: Result<PutAck, BlockStatus>) -> Reply<L> {
    let entry = match result {
        Ok(ack) => {
            PutEntry { index, status: BlockStatus::Ok, existed: ack.existed, generation: ack.generation }
        }
        Err(status) => {
            PutEntry { index, status: failure_status(status), existed: false, generation: Generation(0) }
        }
    };
    Reply::Put { request_id, entry }
}
