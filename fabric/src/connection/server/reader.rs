//! The reader task of a server connection: performs the handshake, reads requests, and receives puts into slots.

use std::future::ready;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::Either;
use hearth_proto::frame::{
    BlockStatus, Body, CopyBlock, CopyHead, FetchBlock, FetchCopy, Get, GetInto, Goodbye, GoodbyeReason,
    Header, Hello, HelloAck, KeysRequest, OfferBlock, PutBlock, PutEntry, PutStored, ReceivedBytes,
    RemoteMemory, RemoveReply, Retain, ReturnLeases, negotiate,
};
use hearth_proto::limits::{
    BLOCK_BYTES_MAX, CALL_DEADLINE_MS_MAX, CONNECTION_BLOCKS_IN_FLIGHT_MAX, DEADLINE_GRACE_MS,
};
use hearth_proto::{AckLevel, Generation, NamespaceId};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_util::sync::CancellationToken;

use super::Admission;
use super::get_queue::GetJob;
use super::traces::TracedRequests;
use super::writer::{OutOfBand, Reply, ReplyFuture, ResponseWriter, ServerCommand};
use crate::connection::flow_control::SlotWait;
use crate::connection::frame_reader::FrameReader;
use crate::connection::{
    ConnectionError, ConnectionSlot, ConnectionTimeouts, HeldBytes, ReadHalf, WriteBatch, WriteHalf,
};
use crate::rdma::RdmaTransfers;
use crate::service::{BlockService, Caller, PutRequest};
use crate::shm::{ClientStaging, ShmServer};
use crate::transport::PutAck;

/// How often a node checks whether a disconnected client, which may still read leased blocks, has closed its end.
const LEASE_POLL_MS: u64 = 100;
/// Commands of one connection that may wait for its writer task. While the queue is full, no requests are read.
const WRITER_QUEUE_MAX: usize = 64;
/// Payload size from which a put waits separately for its share of the memory for arriving payloads. Only a few such
/// payloads arrive at a time, and those of other connections may take longer than a put waits for a slot.
const LARGE_PAYLOAD_BYTES_MIN: usize = 8 << 20;

/// A server connection, from its first frame to its last.
pub(super) struct ServerConnection<S: BlockService, I, O> {
    pub(super) reader: FrameReader<I>,
    pub(super) output: O,
    pub(super) service: Arc<S>,
    pub(super) caller: Caller,
    pub(super) namespace: NamespaceId,
    pub(super) shm: Option<ShmServer<S::Lease>>,
    pub(super) rdma: Option<RdmaTransfers>,
    pub(super) shutdown: CancellationToken,
    pub(super) timeouts: ConnectionTimeouts,
}

impl<S: BlockService, I: ReadHalf, O: WriteHalf> ServerConnection<S, I, O> {
    pub(super) async fn serve(mut self, admission: Admission) {
        let shutdown = self.shutdown.clone();
        let handshake = tokio::time::timeout(self.timeouts.handshake, self.perform_handshake());
        let handshake = tokio::select! {
            handshake = handshake => handshake,
            () = shutdown.cancelled() => return,
            () = admission.slot.evicted() => return,
        };
        let refusal = match handshake {
            Ok(Ok(())) => return self.serve_requests(admission).await,
            Ok(Err(error)) => error.goodbye(),
            Err(_) => Some(Goodbye::new(GoodbyeReason::Idle, "no hello arrived in time")),
        };
        if let Some(goodbye) = refusal {
            let mut batch = WriteBatch::<&[u8]>::new();
            batch.push(0, &Body::Goodbye(goodbye), None);
            if batch.write(&self.output, self.timeouts.linger).await.is_ok() {
                // Dropping this half ends the stream behind the written bytes. The other half stays open.
                drop(self.output);
                self.reader.linger(self.timeouts.linger).await;
            }
        }
    }

    async fn perform_handshake(&mut self) -> Result<(), ConnectionError> {
        let (_, body) = self.reader.read_frame(Some(self.timeouts.handshake)).await?;
        let Body::Hello(hello) = body else { return Err(ConnectionError::Unexpected) };
        let ack = answer_hello(&hello, &*self.service).map_err(ConnectionError::Refused)?;
        let mut batch = WriteBatch::<&[u8]>::new();
        batch.push(0, &Body::HelloAck(ack), None);
        batch.write(&self.output, self.timeouts.stall).await
    }

    async fn serve_requests(self, admission: Admission) {
        let Self { reader, output, service, caller, namespace, shm, rdma, shutdown, timeouts } = self;
        let (client_staging, leases) = shm.map(|shm| (shm.client_staging, shm.leases)).unzip();
        let (commands, command_receiver) = mpsc::channel(WRITER_QUEUE_MAX);
        let writer_ended = CancellationToken::new();
        // The writer is a task of its own, so that receiving a put and sending a get can use two cores. Dropping the
        // join set aborts it with this task.
        let mut writer_task = tokio::task::JoinSet::new();
        let guard = writer_ended.clone().drop_guard();
        let out_of_band = OutOfBand { leases, rdma: rdma.clone() };
        let traces = Arc::new(TracedRequests::new(Arc::clone(&service), namespace));
        let writer =
            ResponseWriter::new(Arc::clone(&traces), output, out_of_band, command_receiver, timeouts.stall);
        writer_task.spawn(async move {
            let _guard = guard;
            writer.run().await
        });
        let work_permits = Arc::new(Semaphore::new(CONNECTION_BLOCKS_IN_FLIGHT_MAX));
        let mut request_reader = RequestReader {
            reader,
            service,
            caller,
            namespace,
            client_staging,
            rdma,
            commands,
            traces,
            work_permits,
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
            // The writer task ends first only if the client does not read its answers.
            () = writer_ended.cancelled() => StopReason::Abandon,
            goodbye = admission.revoked() => StopReason::Refuse(goodbye),
            stop_reason = request_reader.run(&shutdown) => stop_reason,
        };
        drop(admission);
        let RequestReader { mut reader, commands, .. } = request_reader;
        let final_command = match stop_reason {
            StopReason::Drain => Some(ServerCommand::Finish(Goodbye::new(
                GoodbyeReason::ShuttingDown,
                "the node is shutting down",
            ))),
            StopReason::Refuse(goodbye) => Some(ServerCommand::Refuse(goodbye)),
            StopReason::Abandon => None,
            // There is no client to answer, so the writer task drops its requests.
            StopReason::Disconnected => return,
        };
        let mut is_closed = false;
        if let Some(final_command) = final_command
            && commands.send(final_command).await.is_ok()
        {
            writer_ended.cancelled().await;
            is_closed = reader.linger(timeouts.linger).await;
        }
        drop(commands);
        let Some(Ok(Some(mut leases))) = writer_task.join_next().await else { return };
        // A client that has not closed its end may still be reading leased blocks, because it does not know yet that
        // the connection has ended.
        while !is_closed && leases.next_expiry().is_some() {
            tokio::time::sleep(Duration::from_millis(LEASE_POLL_MS)).await;
            leases.expire_overdue(Instant::now());
            // The wait is short, so that a client that continues to send occupies at most a hundredth of a thread.
            is_closed = reader.linger(Duration::from_millis(1)).await;
        }
    }
}

/// Verifies a hello.
fn answer_hello<S: BlockService>(hello: &Hello, service: &S) -> Result<HelloAck, Goodbye> {
    let info = service.peer_info();
    let Some(version) = negotiate(hello.version_min, hello.version_max) else {
        return Err(Goodbye::new(GoodbyeReason::WrongVersion, "no common version of the protocol"));
    };
    if hello.cluster_id.0 != [0; 16] && hello.cluster_id != info.cluster_id {
        return Err(Goodbye::new(GoodbyeReason::WrongCluster, "this node belongs to another cluster"));
    }
    let block_bytes_max = info.block_bytes_max.min(BLOCK_BYTES_MAX) as u32;
    Ok(HelloAck {
        version,
        block_bytes_max,
        node_id: info.node_id,
        incarnation: info.incarnation,
        cluster_id: info.cluster_id,
    })
}

/// Why the reader task stopped.
enum StopReason {
    /// The node shuts down. Requests in progress are finished.
    Drain,
    /// The client receives the reason for the end of the connection.
    Refuse(Goodbye),
    /// The connection ends without a goodbye: the client has stalled, or its namespace was deleted.
    Abandon,
    /// The client has disconnected.
    Disconnected,
}

/// A block that a client puts, before its payload was read.
struct IncomingPut {
    block: PutBlock,
    len: usize,
    source: PayloadSource,
    copy_of: Option<CopyHead>,
}

/// Location of the payload of a put.
#[derive(Clone, Copy)]
enum PayloadSource {
    /// Behind the frame.
    Stream,
    /// In the client's staging memory, at this offset.
    SharedMemory(u64),
    /// In the client's memory, from which the RDMA device reads it.
    Rdma(RemoteMemory),
}

struct RequestReader<S: BlockService, I> {
    reader: FrameReader<I>,
    service: Arc<S>,
    caller: Caller,
    namespace: NamespaceId,
    /// The client's staging memory, if puts can refer to it.
    client_staging: Option<ClientStaging>,
    /// Transfers between this node's RDMA device and the client's memory, if there is a device.
    rdma: Option<RdmaTransfers>,
    commands: mpsc::Sender<ServerCommand<S::Lease>>,
    traces: Arc<TracedRequests<S>>,
    /// Limits the puts and removes of this connection that are in progress.
    work_permits: Arc<Semaphore>,
    put_wait: SlotWait,
    large_payload_wait: SlotWait,
    /// Durable puts have their own, because they wait for the disk and must not delay others.
    durable_permits: Arc<Semaphore>,
    durable_wait: SlotWait,
    remove_wait: SlotWait,
    timeouts: ConnectionTimeouts,
    connection: Arc<ConnectionSlot>,
}

impl<S: BlockService, I: ReadHalf> RequestReader<S, I> {
    async fn run(&mut self, shutdown: &CancellationToken) -> StopReason {
        loop {
            let frame = tokio::select! {
                biased;
                () = shutdown.cancelled() => return StopReason::Drain,
                frame = self.read_request() => frame,
            };
            self.connection.record_activity();
            self.connection.confirm();
            let handled = match frame {
                // The caller lost its access, or another namespace has the name now. It learns which when it connects again.
                Ok(_) if self.service.namespace(&self.caller) != Ok(self.namespace) => {
                    return StopReason::Abandon;
                }
                Ok((header, body)) => self.handle_frame(header.request_id, body, header.payload_len).await,
                Err(error) => Err(error),
            };
            if let Err(error) = handled {
                tracing::debug!(error = &error as &dyn std::error::Error, "fabric connection ended");
                return match error {
                    ConnectionError::Stalled => StopReason::Abandon,
                    error => error.goodbye().map_or(StopReason::Disconnected, StopReason::Refuse),
                };
            }
        }
    }

    /// Reads the next frame, and the trace before it if there is one.
    async fn read_request(&mut self) -> Result<(Header, Body), ConnectionError> {
        let (header, body) = self.reader.read_frame(Some(self.timeouts.idle)).await?;
        let Body::Trace(trace) = body else { return Ok((header, body)) };
        self.traces.begin(header.request_id, trace);
        self.reader.read_frame(Some(self.timeouts.idle)).await
    }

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
            Body::FetchBlock(FetchBlock { block, len, memory }) if self.rdma.is_some() => {
                self.receive_put(request_id, self.incoming_put(block, len, PayloadSource::Rdma(memory))).await
            }
            Body::PutBlock(block) => {
                self.receive_put(request_id, self.incoming_put(block, payload_len, PayloadSource::Stream))
                    .await
            }
            Body::PutStored(stored) => self.put_stored(request_id, stored).await,
            Body::OfferBlock(OfferBlock { block, len, offset }) => {
                self.receive_put(
                    request_id,
                    self.incoming_put(block, len, PayloadSource::SharedMemory(offset)),
                )
                .await
            }
            Body::CopyBlock(_) | Body::FetchCopy(_) if !self.caller.may_copy() => {
                Err(ConnectionError::Unexpected)
            }
            Body::CopyBlock(CopyBlock { head, block }) => {
                let put = self.incoming_put(block, payload_len, PayloadSource::Stream);
                self.receive_put(request_id, IncomingPut { copy_of: Some(head), ..put }).await
            }
            Body::FetchCopy(FetchCopy { head, fetch }) if self.rdma.is_some() => {
                let put = self.incoming_put(fetch.block, fetch.len, PayloadSource::Rdma(fetch.memory));
                self.receive_put(request_id, IncomingPut { copy_of: Some(head), ..put }).await
            }
            Body::ReturnLeases(ReturnLeases { lease_ids }) => {
                self.send_command(ServerCommand::ReleaseLeases(lease_ids)).await
            }
            Body::Received(ReceivedBytes { bytes }) => {
                self.send_command(ServerCommand::Received(bytes)).await
            }
            Body::Contains(keys) => {
                let tiers = keys.keys.iter().map(|key| self.service.contains(self.namespace, *key)).collect();
                self.send_command(ServerCommand::Reply(Reply::Frame(request_id, Body::ContainsReply(tiers))))
                    .await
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

    async fn send_command(&self, command: ServerCommand<S::Lease>) -> Result<(), ConnectionError> {
        // The writer task ends first only if the client reads nothing.
        self.commands.send(command).await.map_err(|_| ConnectionError::Stalled)
    }

    /// Answers a request about keys with one status for each.
    async fn send_statuses(
        &self,
        request_id: u64,
        statuses: Vec<BlockStatus>,
    ) -> Result<(), ConnectionError> {
        let body = Body::RemoveReply(RemoveReply { statuses });
        self.send_command(ServerCommand::Reply(Reply::Frame(request_id, body))).await
    }

    /// Answers one block of a put with the reason why it is not stored.
    async fn refuse_put(
        &self,
        request_id: u64,
        index: u32,
        status: BlockStatus,
    ) -> Result<(), ConnectionError> {
        self.send_command(ServerCommand::Reply(Reply::Put(request_id, put_entry(index, Err(status))))).await
    }

    fn get_job(&self, request_id: u64, get: Get, places: Vec<Option<RemoteMemory>>) -> GetJob {
        let current = self.service.peer_info().incarnation;
        let is_stale = get.incarnation.0 != 0 && get.incarnation != current;
        let deadline = deadline(get.deadline_ms);
        GetJob::new(
            request_id,
            get.entries,
            places,
            get.urgency,
            deadline,
            is_stale.then_some(BlockStatus::Stale),
        )
    }

    fn incoming_put(&self, block: PutBlock, len: u32, source: PayloadSource) -> IncomingPut {
        IncomingPut { block, len: len as usize, source, copy_of: None }
    }

    /// Receives the payload of a put into a slot, or discards it if no slot is free in time.
    async fn receive_put(&mut self, request_id: u64, put: IncomingPut) -> Result<(), ConnectionError> {
        let IncomingPut { block, len, source, copy_of } = put;
        let namespace = copy_of.map_or(self.namespace, |head| head.namespace);
        let deadline = deadline(block.deadline_ms);
        let request = PutRequest { copy_of, ..put_request(&block) };
        let (mut slot, permit, held) =
            match self.reserve_slot(namespace, &request, len, source, deadline).await {
                Ok(slot) => slot,
                Err(status) => {
                    self.reader.skip_payload().await?;
                    return self.refuse_put(request_id, block.index, status).await;
                }
            };
        self.traces.record_payload(request_id, len);
        let late = deadline + Duration::from_millis(DEADLINE_GRACE_MS);
        // The service compares this checksum with that of the request.
        let computed_crc32 = match source {
            PayloadSource::Stream => {
                self.connection.start_receiving();
                let computed_crc32 = self.reader.read_payload(slot.as_mut(), late, drop).await?;
                if computed_crc32.is_none() {
                    // This releases the memory and keeps the connection for the frames behind the payload.
                    drop((slot, permit, held));
                    self.reader.skip_payload().await?;
                    return self.refuse_put(request_id, block.index, BlockStatus::DeadlineExceeded).await;
                }
                computed_crc32
            }
            PayloadSource::SharedMemory(offset) => {
                let client_staging = self.client_staging.as_ref().ok_or(ConnectionError::Unexpected)?;
                // The client stated a range that it does not have, which is a violation of the protocol and not an I/O
                // error.
                client_staging.read(offset, slot.as_mut()).map_err(|_| ConnectionError::Unexpected)?
            }
            PayloadSource::Rdma(_) => None,
        };
        // The memory stays charged only for an RDMA transfer, because the payloads of all other sources have already
        // arrived.
        let held = held.filter(|_| matches!(source, PayloadSource::Rdma(_)));
        let slot = match (source, &self.rdma) {
            // The device reads the payload while this task reads further frames.
            (PayloadSource::Rdma(memory), Some(rdma)) => Either::Left(rdma.read_block(slot, memory)),
            _ => Either::Right(ready(Ok(slot))),
        };
        let service = Arc::clone(&self.service);
        let request = PutRequest { computed_crc32, ..request };
        let reply: ReplyFuture<S::Lease> = Box::pin(async move {
            let _permit = permit;
            // No deadline ends this early: the reply confirms to the client that its memory is no longer read.
            let slot = match slot.await {
                Ok(slot) => slot,
                Err(status) => return Reply::Put(request_id, put_entry(block.index, Err(status))),
            };
            drop(held);
            let put = service.put(namespace, request, slot, deadline);
            let result = tokio::time::timeout_at(deadline.into(), put).await;
            let result = result.unwrap_or(Err(BlockStatus::DeadlineExceeded));
            Reply::Put(request_id, put_entry(block.index, result))
        });
        self.send_command(ServerCommand::AwaitReply(reply)).await
    }

    /// Passes a put without a payload to the service. It needs no slot, but counts as a put in progress.
    async fn put_stored(&mut self, request_id: u64, stored: PutStored) -> Result<(), ConnectionError> {
        let PutStored { block, len } = stored;
        let deadline = deadline(block.deadline_ms);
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
        let reply: ReplyFuture<S::Lease> = Box::pin(async move {
            let _permit = permit;
            let put = service.put_stored(namespace, put_request(&block), len as usize, deadline);
            let result = tokio::time::timeout_at(deadline.into(), put).await;
            let result = result.unwrap_or(Err(BlockStatus::DeadlineExceeded));
            Reply::Put(request_id, put_entry(block.index, result))
        });
        self.send_command(ServerCommand::AwaitReply(reply)).await
    }

    /// Reserves memory of `len` bytes, within the time that puts may delay the frames behind them. After that time
    /// the status is `Full`, or `Overloaded` for a durable put, whose client then sends the block again.
    async fn reserve_slot(
        &mut self,
        namespace: NamespaceId,
        request: &PutRequest,
        len: usize,
        source: PayloadSource,
        deadline: Instant,
    ) -> Result<(S::Slot, OwnedSemaphorePermit, Option<HeldBytes>), BlockStatus> {
        if len > self.service.peer_info().block_bytes_max {
            return Err(BlockStatus::TooLarge);
        }
        self.service.admit(namespace, request, len)?;
        let ack = request.ack;
        let is_shared = matches!(source, PayloadSource::SharedMemory(_));
        // A durable put does not need the longer wait, because its client sends the block again.
        let admitted = if !is_shared && ack == AckLevel::Host && len >= LARGE_PAYLOAD_BYTES_MIN {
            let admit = self.connection.admit(len, self.timeouts.slow_receipt).map(Ok);
            Some(self.large_payload_wait.wait_for(admit, BlockStatus::Full, deadline).await?)
        } else {
            None
        };
        let (permits, wait) = match ack {
            AckLevel::Durable => (&self.durable_permits, &mut self.durable_wait),
            AckLevel::Host => (&self.work_permits, &mut self.put_wait),
        };
        let reserved = async {
            let permit = acquire_permit(permits).await?;
            // A reservation evicts blocks, although the payload may never arrive. One in shared memory is there already.
            let held = if is_shared || admitted.is_some() {
                admitted
            } else {
                Some(self.connection.admit(len, self.timeouts.slow_receipt).await)
            };
            let slot = self.service.reserve(namespace, len, ack, deadline).await?;
            Ok((slot, permit, held))
        };
        let (mut slot, permit, held) = match ack {
            AckLevel::Durable => wait.wait_or_defer(reserved, deadline).await?,
            AckLevel::Host => wait.wait_for(reserved, BlockStatus::Full, deadline).await?,
        };
        if slot.as_mut().len() == len {
            Ok((slot, permit, held))
        } else {
            tracing::error!(
                len,
                slot_len = slot.as_mut().len(),
                "fabric: the store reserved a slot of the wrong length"
            );
            Err(BlockStatus::IoError)
        }
    }

    async fn remove(&mut self, request_id: u64, keys: KeysRequest) -> Result<(), ConnectionError> {
        let deadline = deadline(keys.deadline_ms);
        let available = acquire_permit(&self.work_permits);
        let permit = match self.remove_wait.wait_for(available, BlockStatus::Overloaded, deadline).await {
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
            Reply::Frame(request_id, Body::RemoveReply(RemoveReply { statuses }))
        });
        self.send_command(ServerCommand::AwaitReply(reply)).await
    }
}

/// Waits for a permit for a put or a remove.
async fn acquire_permit(permits: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, BlockStatus> {
    Arc::clone(permits).acquire_owned().await.map_err(|_| BlockStatus::ShuttingDown)
}

/// Returns the deadline of a request that was received now.
fn deadline(deadline_ms: u32) -> Instant {
    Instant::now() + Duration::from_millis(u64::from(deadline_ms).min(CALL_DEADLINE_MS_MAX))
}

/// Returns the request for a block of a client, before the transport has computed a checksum.
fn put_request(block: &PutBlock) -> PutRequest {
    PutRequest {
        key: block.key,
        crc32: block.crc32,
        computed_crc32: None,
        ack: block.ack,
        retention: block.retention,
        depth: block.depth,
        copy_of: None,
    }
}

fn put_entry(index: u32, result: Result<PutAck, BlockStatus>) -> PutEntry {
    match result {
        Ok(ack) => {
            PutEntry { index, status: BlockStatus::Ok, existed: ack.existed, generation: ack.generation }
        }
        // A store that fails with `Ok` is faulty, and a frame cannot express this.
        Err(BlockStatus::Ok) => put_entry(index, Err(BlockStatus::IoError)),
        Err(status) => PutEntry { index, status, existed: false, generation: Generation(0) },
    }
}
