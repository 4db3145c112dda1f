//! A client connection's reader and writer tasks.

use std::collections::VecDeque;
use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::FuturesOrdered;
use futures::{FutureExt, StreamExt};
use hearth_proto::frame::{
    BlockStatus, Body, CopyBlock, FetchBlock, FetchCopy, LeasedBlock, OfferBlock, PlacedBlock, PutBlock,
    PutStored, ReceivedBytes,
};
use hearth_proto::limits::RECEIVED_BYTES_STEP;
use tokio::sync::mpsc;

use super::delivery::{DeliveryBatch, deliver_to_gpu, deliver_to_host};
use super::put_job::{OutgoingBlock, PutJob};
use super::state::{ClientCommand, SharedState};
use crate::buffer::TransitMemory;
use crate::connection::frame_reader::FrameReader;
use crate::connection::io::parallel::{PARALLEL_BYTES_MIN, process_bytes};
use crate::connection::io::tls::MaybeTlsOutput;
use crate::connection::{ConnectionError, ReadHalf, WriteBatch, WriteHalf};
use crate::copy_crc32;
use crate::drivers::counters::count_cpu_bytes;
use crate::gpu::{ArrivedBlock, GpuPath};
use crate::session::{IncomingBlock, PayloadAction};
use crate::shm::{StagingBuf, StagingMemory};
use crate::transport::PutItem;

/// Maximum number of put payload bytes that are checksummed ahead of being written to the connection. The limit keeps
/// these bytes in the CPU cache until the write.
const CHECKSUM_AHEAD_BYTES: usize = 512 << 10;

/// Closes the connection when its task exits, even by a panic.
struct CloseOnDrop<'a> {
    state: &'a SharedState,
    /// The status with which open requests complete.
    status: BlockStatus,
}

impl Drop for CloseOnDrop<'_> {
    fn drop(&mut self) {
        self.state.end(self.status);
    }
}

/// Runs a client's reader task, which handles the node's responses until the connection closes. However the task exits, it
/// closes the connection, so that all open requests complete.
pub(super) async fn run_reader(state: Arc<SharedState>, mut reader: FrameReader<impl ReadHalf>) {
    let mut close_on_drop = CloseOnDrop { state: &state, status: BlockStatus::Disconnected };
    let error = tokio::select! {
        biased;
        () = state.ended.cancelled() => return,
        error = read_answers(&state, &mut reader) => error,
    };
    close_on_drop.status = error.status();
    tracing::debug!(error = &error as &dyn std::error::Error, "fabric connection ended");
}

/// Handles responses until an error closes the connection, and returns that error.
async fn read_answers(state: &Arc<SharedState>, reader: &mut FrameReader<impl ReadHalf>) -> ConnectionError {
    let mut delivery = DeliveryBatch::default();
    let mut reports = ReceiptReports { state, unreported_bytes: 0 };
    loop {
        if !reader.has_frame() {
            // The next read may wait, and the blocks that have arrived must not wait with it.
            delivery.flush(state);
        } else if delivery.is_full() {
            delivery.deliver(state);
        }

        if let Err(error) = read_answer(state, reader, &mut delivery, &mut reports).await {
            delivery.flush(state);
            return error;
        }
    }
}

/// Reports received payload bytes to the node, also during a long block, so that the next one follows without a pause.
struct ReceiptReports<'a> {
    state: &'a SharedState,
    unreported_bytes: u64,
}

impl ReceiptReports<'_> {
    /// Counts `len` payload bytes as read, and queues a report for the node once [`RECEIVED_BYTES_STEP`] bytes are
    /// unreported.
    fn record(&mut self, len: usize) {
        self.unreported_bytes += len as u64;
        if self.unreported_bytes >= RECEIVED_BYTES_STEP {
            self.state.send(ClientCommand::ReportReceived(self.unreported_bytes));
            self.unreported_bytes = 0;
        }
    }
}

/// Reads the node's next frame with its payload, and passes the response to the session, which completes the request. A block
/// from shared memory may stay in `delivery`, to be completed together with the following blocks.
async fn read_answer(
    state: &Arc<SharedState>,
    reader: &mut FrameReader<impl ReadHalf>,
    delivery: &mut DeliveryBatch,
    reports: &mut ReceiptReports<'_>,
) -> Result<(), ConnectionError> {
    // There is no time limit, because each caller has its own deadline.
    let (header, body) = reader.read_frame(None).await?;
    let request_id = header.request_id;
    if !matches!(body, Body::LeasedBlock(_)) {
        // The payload of this frame may delay the task, so the blocks before it are delivered first.
        delivery.flush(state);
    }

    match body {
        Body::GetBlock(block) => {
            let action = state.session().handle_get_block(request_id, &block, header.payload_len)?;
            let mut unrecorded_bytes = header.payload_len as usize;
            if let PayloadAction::Receive(incoming) = action {
                let on_progress = |len| {
                    unrecorded_bytes -= len;
                    reports.record(len);
                };
                receive_payload(state, reader, incoming, on_progress).await?;
            }
            // The node counts the whole payload as unread, also the bytes that are discarded here or that arrived
            // together with the frame.
            reader.skip_payload().await?;
            reports.record(unrecorded_bytes);
        }
        Body::LeasedBlock(leased) => receive_leased_block(state, request_id, &leased, delivery)?,
        Body::PlacedBlock(PlacedBlock(block)) if state.exposed_memory.is_some() => {
            let action = state.session().handle_get_block(request_id, &block, block.block_len)?;
            if let PayloadAction::Receive(incoming) = action {
                receive_placed_block(state, incoming)?;
            }
        }
        Body::PutDone(mut done) => {
            state.take_put_answers(request_id, &mut done);
            state.session().handle_put_done(request_id, &done)?;
        }
        Body::ContainsReply(tiers) => state.session().handle_contains_reply(request_id, tiers)?,
        Body::RemoveReply(reply) => state.session().handle_remove_reply(request_id, reply.statuses)?,
        Body::Cancel if state.exposed_memory.is_some() => state.session().handle_cancel(request_id)?,
        Body::Goodbye(goodbye) => return Err(ConnectionError::Goodbye(goodbye)),
        // Client-only frames, out-of-order frames, and RDMA frames on a connection without an RDMA device.
        Body::Hello(_)
        | Body::HelloAck(_)
        | Body::Get(_)
        | Body::PutBlock(_)
        | Body::Contains(_)
        | Body::Remove(_)
        | Body::Demote(_)
        | Body::Retain(_)
        | Body::PutStored(_)
        | Body::CopyBlock(_)
        | Body::ReturnLeases(_)
        | Body::OfferBlock(_)
        | Body::GetInto(_)
        | Body::PlacedBlock(_)
        | Body::FetchBlock(_)
        | Body::FetchCopy(_)
        | Body::Received(_)
        | Body::Trace(_)
        | Body::Cancel => return Err(ConnectionError::Unexpected),
    }
    Ok(())
}

/// Reads a block's payload from the stream, and completes the block. A block for a GPU is only queued for its copy there, and
/// completes later. `on_progress` receives each read's byte count.
///
/// If the deadline passes or the engine revokes its memory, the block is dropped, and the caller skips the rest of the
/// payload.
async fn receive_payload(
    state: &Arc<SharedState>,
    reader: &mut FrameReader<impl ReadHalf>,
    mut incoming: IncomingBlock,
    on_progress: impl FnMut(usize),
) -> Result<(), ConnectionError> {
    // The node has not used the memory that was reserved for its RDMA device, if there is any.
    drop(incoming.take_transit());
    let deadline = incoming.deadline();

    // If the deadline passes during the read, the caller's timer completes the block.
    let Some(target) = incoming.buffer().gpu_target() else {
        if let Some(crc32) = reader.read_payload(&mut incoming, deadline, on_progress).await? {
            state.session().finish_block(incoming, crc32);
        }
        return Ok(());
    };

    // A block for a GPU is received into staging memory, or into plain memory if none is free.
    let len = incoming.payload_len();
    let arrived = match state.memory.staging_buf(len) {
        Some(mut staged) => {
            let crc32 = reader.read_payload(staged.as_mut(), deadline, on_progress).await?;
            if crc32.is_none() {
                return Ok(());
            }
            ArrivedBlock::Staged(staged)
        }
        None => {
            let mut plain = vec![0; len];
            let crc32 = reader.read_payload(plain.as_mut_slice(), deadline, on_progress).await?;
            if crc32.is_none() {
                return Ok(());
            }
            ArrivedBlock::Plain(plain)
        }
    };
    // A node on this host uses its socket while its shared memory has no space. Counting such blocks as TCP would suggest
    // that RDMA to other hosts has failed.
    let path = if state.shm.is_some() { GpuPath::Shm } else { GpuPath::Tcp };
    deliver_to_gpu(state, incoming, target, arrived, path);
    Ok(())
}

/// Handles a block that the node's RDMA device has written into the registered memory that its get reserved. A block for
/// a GPU is queued for the copy into the engine's pages. Any other block is copied into its buffer and completed.
fn receive_placed_block(
    state: &Arc<SharedState>,
    mut incoming: IncomingBlock,
) -> Result<(), ConnectionError> {
    let is_loopback = state.exposed_memory.as_ref().is_some_and(|exposed| exposed.is_loopback);
    // The node may write only blocks for which the get has named a place.
    let Some(transit) = incoming.take_transit() else { return Err(ConnectionError::Unexpected) };
    let gpu_target = incoming.buffer().gpu_target();

    match (transit, gpu_target) {
        (TransitMemory::InRing(slot), Some(target)) => {
            let path = if is_loopback { GpuPath::Loopback } else { GpuPath::GpuDirect };
            deliver_to_gpu(state, incoming, target, ArrivedBlock::InRing(slot), path);
        }
        (TransitMemory::Staged(staged), Some(target)) => {
            let path = if is_loopback { GpuPath::Loopback } else { GpuPath::RdmaHost };
            deliver_to_gpu(state, incoming, target, ArrivedBlock::Staged(staged), path);
        }
        (TransitMemory::Staged(staged), None) => {
            let len = incoming.payload_len();
            deliver_to_host(state, incoming, move |buffer| buffer.copy_from(&staged.as_ref()[..len]));
        }
        (TransitMemory::InRing(_), None) => return Err(ConnectionError::Unexpected),
    }
    Ok(())
}

/// Handles a block that a node on this host has leased in its shared memory. A block for a GPU is queued for its copy
/// there. Any other block is read into its buffer, and added to `delivery` to be completed.
///
/// The lease is returned after the copy, unless the buffer reads the block in place and keeps the lease.
fn receive_leased_block(
    state: &Arc<SharedState>,
    request_id: u64,
    leased: &LeasedBlock,
    delivery: &mut DeliveryBatch,
) -> Result<(), ConnectionError> {
    let Some(shm) = &state.shm else { return Err(ConnectionError::Unexpected) };
    let action = state.session().handle_get_block(request_id, &leased.block, leased.block.block_len)?;
    // If the get was abandoned or the response fails verification, the lease is returned unused.
    let PayloadAction::Receive(mut incoming) = action else {
        state.returns.push(leased.lease_id);
        return Ok(());
    };
    let Some(bytes) = shm.read_lease(leased, incoming.deadline(), &state.returns) else {
        return Err(ConnectionError::Unexpected);
    };

    if let Some(target) = incoming.buffer().gpu_target() {
        deliver_to_gpu(state, incoming, target, ArrivedBlock::Leased(bytes), GpuPath::Shm);
        return Ok(());
    }

    // The block is dropped if its lease has ended or the engine has revoked its memory. A lease outlasts its get's deadline,
    // so no caller awaits the block once the lease has ended.
    if incoming.payload_len() >= PARALLEL_BYTES_MIN {
        deliver_to_host(state, incoming, move |buffer| bytes.deliver(buffer));
        return Ok(());
    }
    delivery.hold_lease(state, incoming.payload_len());
    if let Some(crc32) = bytes.deliver(incoming.buffer()) {
        delivery.push(incoming, crc32);
    }
    Ok(())
}

/// Runs a client's writer task, which sends the frames for `commands` until the connection closes. `stall` limits how long a
/// write may make no progress.
pub(super) async fn run_writer(
    state: Arc<SharedState>,
    socket: MaybeTlsOutput<impl WriteHalf>,
    mut commands: mpsc::Receiver<ClientCommand>,
    stall: Duration,
) {
    // The guard closes the connection even if another task already has. That releases the payloads which this task has
    // offered to the node in the meantime.
    let _close_on_drop = CloseOnDrop { state: &state, status: BlockStatus::Disconnected };
    let writer = RequestWriter {
        state: &state,
        stall,
        batch: WriteBatch::new(),
        puts: VecDeque::new(),
        is_durable_turn: false,
        unstaged_block: None,
        preparing: FuturesOrdered::new(),
        preparing_max: tokio::runtime::Handle::current().metrics().num_workers(),
    };
    let result = tokio::select! {
        biased;
        () = state.ended.cancelled() => return,
        result = writer.run(&socket, &mut commands) => result,
        error = socket.wait_for_revocation() => Err(error.into()),
    };
    if let Err(error) = result {
        tracing::debug!(error = &error as &dyn std::error::Error, "fabric connection ended");
    }
}

/// The state of the writer task: the frames and blocks that it has yet to send.
struct RequestWriter<'a> {
    state: &'a Arc<SharedState>,
    stall: Duration,
    batch: WriteBatch<Bytes>,
    /// Puts served round-robin, block by block. Durable puts are in the shared state's window instead.
    puts: VecDeque<PutJob>,
    /// Whether the block that is being chosen should be that of a durable put.
    is_durable_turn: bool,
    /// A block that waits for staging memory, and holds back all other blocks.
    unstaged_block: Option<OutgoingBlock>,
    /// The blocks that are being copied to staging memory or checksummed, in the order in which they are sent.
    preparing: FuturesOrdered<BoxFuture<'static, OutgoingBlock>>,
    /// One block for each thread.
    preparing_max: usize,
}

impl RequestWriter<'_> {
    /// Batches commands and put blocks and writes each batch, until the command queue is closed or a write fails.
    async fn run(
        mut self,
        socket: &impl WriteHalf,
        commands: &mut mpsc::Receiver<ClientCommand>,
    ) -> Result<(), ConnectionError> {
        loop {
            // Without a block that can be sent immediately, the task waits for a command, for staging memory, for a prepared
            // block, or for the durable window.
            let may_take_block = self.may_take_block();
            let has_block_to_send = !self.puts.is_empty() && may_take_block;
            if !has_block_to_send {
                tokio::select! {
                    biased;
                    command = commands.recv() => match command {
                        Some(command) => self.handle_command(command),
                        None => return Ok(()),
                    },
                    Some(staged) = wait_for_staging(self.state, self.unstaged_block.as_ref()) => {
                        let block = self.unstaged_block.take().expect("the memory is for that block");
                        self.prepare(block, Some(staged));
                    }
                    Some(block) = self.preparing.next(), if !self.preparing.is_empty() => self.push_frame_of(block),
                    () = wait_for_durable_block(self.state), if may_take_block => {}
                }
            }

            // Short frames precede the next blocks, so that a long put does not delay a get.
            while !self.batch.is_full() {
                let Ok(command) = commands.try_recv() else { break };
                self.handle_command(command);
            }

            self.add_blocks();

            self.batch.write(socket, self.stall).await?;
        }
    }

    /// Appends a command's frames to the batch. A put is only queued, because its blocks are interleaved with other puts'
    /// blocks.
    fn handle_command(&mut self, command: ClientCommand) {
        match command {
            ClientCommand::Frame(frame) => self.batch.push_encoded(&frame),
            ClientCommand::Put(job) if job.is_durable() => self.state.durable_window().push(job),
            ClientCommand::Put(job) => self.puts.push_back(job),
            ClientCommand::Cancel(request_id) => self.cancel(request_id),
            ClientCommand::ReturnLeases => {
                let frames = self.state.returns.take_frames();
                self.batch.push_encoded(&frames);
            }
            ClientCommand::ReportReceived(bytes) => {
                self.batch.push(0, &Body::Received(ReceivedBytes { bytes }), None);
            }
        }
    }

    /// Drops a request's queued blocks, and appends the frame that asks the node to stop working on it. If the node's RDMA
    /// device may still write the request's blocks, the node must confirm the cancellation within the stall timeout.
    fn cancel(&mut self, request_id: u64) {
        self.puts.retain(|job| job.request_id != request_id);
        self.state.durable_window().cancel(request_id);
        self.batch.push(request_id, &Body::Cancel, None);

        let needs_confirmation = self.state.session().is_withheld(request_id);
        if needs_confirmation {
            tokio::spawn(end_unless_confirmed(Arc::clone(self.state), request_id, self.stall));
        }
    }

    /// Fills the batch with the blocks that are prepared, and starts to prepare further ones.
    fn add_blocks(&mut self) {
        while !self.batch.is_full() && self.batch.payload_bytes() < CHECKSUM_AHEAD_BYTES {
            if let Some(Some(block)) = self.preparing.next().now_or_never() {
                self.push_frame_of(block);
            } else if self.may_take_block()
                && let Some(block) = self.next_block(Instant::now())
            {
                self.take_block(block);
            } else {
                return;
            }
        }
    }

    fn may_take_block(&self) -> bool {
        self.unstaged_block.is_none() && self.preparing.len() < self.preparing_max
    }

    /// Takes the next block to send. Durable puts and other puts alternate while both have blocks.
    fn next_block(&mut self, now: Instant) -> Option<OutgoingBlock> {
        self.is_durable_turn = !self.is_durable_turn;
        if self.is_durable_turn {
            self.next_durable_block(now).or_else(|| self.next_other_block(now))
        } else {
            self.next_other_block(now).or_else(|| self.next_durable_block(now))
        }
    }

    fn next_durable_block(&self, now: Instant) -> Option<OutgoingBlock> {
        self.state.durable_window().next_block(now)
    }

    /// Takes the next block from the first entry in `puts`, which then moves to the back. Puts that are complete or past
    /// their deadline are dropped.
    fn next_other_block(&mut self, now: Instant) -> Option<OutgoingBlock> {
        while let Some(mut job) = self.puts.pop_front() {
            if let Some(block) = job.next_block(now) {
                self.puts.push_back(job);
                return Some(block);
            }
        }
        None
    }

    /// Starts to prepare a block. On a connection with shared memory or RDMA, its payload is copied to staging memory if
    /// necessary, so that the node can read it there.
    ///
    /// If an RDMA connection has no free staging memory, the block waits in `unstaged_block`.
    fn take_block(&mut self, block: OutgoingBlock) {
        debug_assert!(self.unstaged_block.is_none(), "no block overtakes one that waits for staging memory");
        let payload = &block.item.payload;
        let mut staged = None;
        if block.item.is_stored {
            // The block is sent without its payload.
        } else if let Some(staging) = self.shared_staging(&block) {
            // If no staging memory is free, the payload is sent through the socket, which is hardly slower.
            if staging.offset_of(payload).is_none() {
                staged = staging.try_allocate(payload.len());
            }
        } else if let Some(exposed_memory) = &self.state.exposed_memory
            && let Some(staging) = exposed_memory.staging_for(payload)
        {
            staged = staging.try_allocate(payload.len());
            if staged.is_none() {
                self.unstaged_block = Some(block);
                return;
            }
        }
        self.prepare(block, staged);
    }

    /// Returns the staging memory if the node may read this block from it through shared memory.
    fn shared_staging(&self, block: &OutgoingBlock) -> Option<Arc<StagingMemory>> {
        // The frame for shared memory cannot name the namespace of a copy.
        let may_share = self.state.shm.is_some() && block.item.copy_of.is_none();
        if may_share { self.state.memory.staging().ok() } else { None }
    }

    /// Starts copying a block's payload to `staged`, or else computing its missing checksum.
    fn prepare(&mut self, mut block: OutgoingBlock, staged: Option<StagingBuf>) {
        let needs_checksum = !block.item.is_stored && block.item.crc32.is_none();
        let len = if staged.is_some() || needs_checksum { block.item.payload.len() } else { 0 };
        self.preparing.push_back(Box::pin(process_bytes(len, move || {
            if let Some(staged) = staged {
                stage(&mut block.item, staged);
            } else if needs_checksum {
                block.item.crc32 = Some(copy_crc32::checksum(0, &block.item.payload));
            }
            block
        })));
    }

    /// Appends a prepared block's frame to the batch. If the node can read the payload in this process's memory, the frame
    /// states its position, and the payload is kept until the node responds. Otherwise the payload follows the frame.
    fn push_frame_of(&mut self, block: OutgoingBlock) {
        let now = Instant::now();
        if block.item.is_stored {
            self.push_trace(&block);
            // The node ignores the checksum of a block without a payload.
            let stored = PutStored { block: block.put_head(0, now), len: block.item.payload.len() as u32 };
            self.batch.push(block.request_id, &Body::PutStored(stored), None);
            return;
        }

        let shared_staging = self.shared_staging(&block);
        let crc32 = block.item.crc32.expect("a prepared block has its checksum");
        let put = block.put_head(crc32, now);
        let id = block.id();
        let len = block.item.payload.len();
        self.push_trace(&block);

        if let Some(body) = self.out_of_band_frame(put, &block.item, shared_staging.as_deref()) {
            // The payload must stay where it is until the node has read it.
            self.state.offered().insert(id, block.item.payload);
            self.batch.push_out_of_band(id.request_id, &body, len);
            return;
        }

        let body = match block.item.copy_of {
            Some(head) => Body::CopyBlock(CopyBlock { head, block: put }),
            None => Body::PutBlock(put),
        };
        count_cpu_bytes(len);
        self.batch.push(id.request_id, &body, Some(block.item.payload));
    }

    /// Returns the put frame that states where the node can read the payload of `item` by itself: at an offset in
    /// `shared_staging`, or at an address that is registered for RDMA. Returns `None` if the payload is in neither
    /// memory, and has to be sent.
    fn out_of_band_frame(
        &self,
        put: PutBlock,
        item: &PutItem,
        shared_staging: Option<&StagingMemory>,
    ) -> Option<Body> {
        let len = item.payload.len() as u32;
        if let Some(staging) = shared_staging
            && let Some(offset) = staging.offset_of(&item.payload)
        {
            return Some(Body::OfferBlock(OfferBlock { block: put, len, offset: offset as u64 }));
        }

        let exposed_memory = self.state.exposed_memory.as_ref()?;
        let memory = exposed_memory.remote_payload(&item.payload)?;
        let fetch = FetchBlock { block: put, len, memory };
        match item.copy_of {
            Some(head) => Some(Body::FetchCopy(FetchCopy { head, fetch })),
            None => Some(Body::FetchBlock(fetch)),
        }
    }

    /// Appends a put's trace if `block` is its first block. That block's frame must follow directly.
    fn push_trace(&mut self, block: &OutgoingBlock) {
        if let Some(trace) = block.trace {
            self.batch.push(block.request_id, &Body::Trace(trace), None);
        }
    }
}

/// Waits for `timeout`, and then closes the connection if the node has not confirmed a get's cancellation. The get's
/// registered memory cannot be reused without that confirmation. Closing the connection frees that memory for gets from other
/// nodes.
async fn end_unless_confirmed(state: Arc<SharedState>, request_id: u64, timeout: Duration) {
    let has_ended = tokio::time::timeout(timeout, state.ended.cancelled()).await.is_ok();
    if has_ended {
        return;
    }

    let is_unconfirmed = state.session().is_withheld(request_id);
    if is_unconfirmed {
        tracing::debug!(?timeout, "fabric connection ended: the node has not confirmed a cancellation");
        state.end(BlockStatus::Disconnected);
    }
}

/// Waits until staging memory is free for `block`'s payload, and allocates it. Returns `None` if the staging memory cannot
/// hold the payload. Without a block the future never completes, so that it can be a `select!` branch.
async fn wait_for_staging(state: &SharedState, block: Option<&OutgoingBlock>) -> Option<StagingBuf> {
    let Some(block) = block else { return pending().await };
    let len = block.item.payload.len();
    let mut buffers = state.memory.wait_for_staging_bufs(&[len]).await?;
    buffers.pop()
}

/// Waits until a block of a durable put may be sent.
async fn wait_for_durable_block(state: &SharedState) {
    loop {
        let now = Instant::now();
        let ready_at = state.durable_window().ready_at(now);
        match ready_at {
            Some(ready_at) if ready_at <= now => return,
            Some(ready_at) => tokio::time::sleep_until(ready_at.into()).await,
            None => state.durable_answered.notified().await,
        }
    }
}

/// Copies the payload of `item` into `staged`, and makes that copy its payload. The checksum is computed during the copy.
fn stage(item: &mut PutItem, mut staged: StagingBuf) {
    let crc32 = copy_crc32::copy(0, staged.as_mut(), &item.payload);
    item.payload = Bytes::from_owner(staged);
    // A checksum that the caller has stated stays, so that the node verifies the bytes against it.
    if item.crc32.is_none() {
        item.crc32 = Some(crc32);
    }
}
