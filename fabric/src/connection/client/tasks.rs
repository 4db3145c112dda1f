//! The reader and the writer task of a client connection.

use std::collections::VecDeque;
use std::future::pending;
use std::iter;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use hearth_proto::frame::{
    BlockStatus, Body, CopyBlock, FetchBlock, FetchCopy, LeasedBlock, OfferBlock, PlacedBlock, PutStored,
    ReceivedBytes,
};
use hearth_proto::limits::RECEIVED_BYTES_STEP;
use tokio::sync::mpsc;

use super::delivery::{deliver_blocks, deliver_to_gpu};
use super::put_job::{OutgoingBlock, PutJob};
use super::state::{ClientCommand, SharedState};
use crate::buffer::TransitMemory;
use crate::connection::frame_reader::FrameReader;
use crate::connection::{ConnectionError, ReadHalf, WriteBatch, WriteHalf};
use crate::copy_crc32;
use crate::drivers::counters::count_cpu_bytes;
use crate::gpu::{ArrivedBlock, GpuPath};
use crate::session::{IncomingBlock, PayloadAction};
use crate::shm::StagingBuf;
use crate::transport::PutItem;

/// Bytes of blocks that are received from shared memory before they are delivered together.
const DELIVERY_BATCH_BYTES: usize = 512 << 10;

/// Bytes of leases that are held back and returned together while more blocks arrive.
const LEASE_RETURN_BYTES: usize = 4 << 20;

/// Maximum number of put payload bytes that are checksummed ahead of being written to the connection. The limit keeps
/// these bytes in the CPU cache until the write.
const CHECKSUM_AHEAD_BYTES: usize = 512 << 10;

/// Ends the connection when its task ends, also by a panic.
struct CloseOnDrop<'a>(&'a SharedState, BlockStatus);

impl Drop for CloseOnDrop<'_> {
    fn drop(&mut self) {
        self.0.end(self.1);
    }
}

/// Reads answers until the connection ends.
pub(super) async fn run_reader(state: Arc<SharedState>, mut reader: FrameReader<impl ReadHalf>) {
    let mut end = CloseOnDrop(&state, BlockStatus::Disconnected);
    let error = tokio::select! {
        biased;
        () = state.ended.cancelled() => None,
        error = read_answers(&state, &mut reader) => Some(error),
    };
    let Some(error) = error else { return };
    end.1 = error.status();
    tracing::debug!(error = &error as &dyn std::error::Error, "fabric connection ended");
}

async fn read_answers(state: &Arc<SharedState>, reader: &mut FrameReader<impl ReadHalf>) -> ConnectionError {
    let mut delivery = DeliveryBatch::default();
    let mut reports = ReceiptReports { state, unreported_bytes: 0 };
    loop {
        if !reader.has_frame() {
            delivery.flush(state);
        } else if delivery.bytes >= DELIVERY_BATCH_BYTES {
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
    fn record(&mut self, len: usize) {
        self.unreported_bytes += len as u64;
        if self.unreported_bytes >= RECEIVED_BYTES_STEP {
            self.state.send(ClientCommand::ReportReceived(std::mem::take(&mut self.unreported_bytes)));
        }
    }
}

/// Blocks received from shared memory while more of them are announced. They are delivered together, and their leases
/// are returned together, because waking the caller and the node takes about as long as copying a small block.
#[derive(Default)]
struct DeliveryBatch {
    blocks: Vec<(IncomingBlock, u32)>,
    /// Bytes of `blocks`.
    bytes: usize,
    /// Bytes of the leases that are held back.
    leased_bytes: usize,
}

impl DeliveryBatch {
    fn push(&mut self, incoming: IncomingBlock, crc32: u32, len: usize) {
        self.blocks.push((incoming, crc32));
        self.bytes += len;
    }

    /// Delivers the blocks, and returns the leases if they have many bytes.
    fn deliver(&mut self, state: &Arc<SharedState>) {
        self.bytes = 0;
        if !self.blocks.is_empty() {
            deliver_blocks(state, self.blocks.drain(..));
        }
        if self.leased_bytes >= LEASE_RETURN_BYTES {
            self.leased_bytes = 0;
            state.returns.release();
        }
    }

    /// Delivers the blocks and returns all leases, before the task waits for input.
    fn flush(&mut self, state: &Arc<SharedState>) {
        self.deliver(state);
        if std::mem::take(&mut self.leased_bytes) > 0 {
            state.returns.release();
        }
    }
}

/// Handles the next answer.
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
            let mut left_bytes = header.payload_len as usize;
            if let PayloadAction::Receive(incoming) = action {
                let on_progress = |len| {
                    left_bytes -= len;
                    reports.record(len);
                };
                receive_payload(state, reader, incoming, on_progress).await?;
            }
            reader.skip_payload().await?;
            reports.record(left_bytes);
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

/// Receives the payload that follows the answer for a block.
async fn receive_payload(
    state: &Arc<SharedState>,
    reader: &mut FrameReader<impl ReadHalf>,
    mut incoming: IncomingBlock,
    on_progress: impl FnMut(usize),
) -> Result<(), ConnectionError> {
    drop(incoming.take_transit());
    let (len, deadline) = (incoming.payload_len(), incoming.deadline());
    // If the deadline passes, the caller's timer completes the block.
    let Some(target) = incoming.buffer().gpu_target() else {
        let crc32 = reader.read_payload(&mut incoming, deadline, on_progress).await?;
        deliver_blocks(state, crc32.map(|crc32| (incoming, crc32)).into_iter());
        return Ok(());
    };
    let mut staged = state.memory.staging_buf(len);
    let mut plain = vec![0; if staged.is_some() { 0 } else { len }];
    let memory = staged.as_mut().map_or(&mut plain[..], AsMut::as_mut);
    if reader.read_payload(memory, deadline, on_progress).await?.is_some() {
        let block = staged.map_or(ArrivedBlock::Plain(plain), ArrivedBlock::Staged);
        deliver_to_gpu(state, incoming, target, block, GpuPath::Tcp);
    }
    Ok(())
}

/// Receives a block that the node's RDMA device has written.
fn receive_placed_block(
    state: &Arc<SharedState>,
    mut incoming: IncomingBlock,
) -> Result<(), ConnectionError> {
    let is_loopback = state.exposed_memory.as_ref().is_some_and(|exposed| exposed.is_loopback);
    match (incoming.take_transit(), incoming.buffer().gpu_target()) {
        (Some(TransitMemory::InRing(slot)), Some(target)) => {
            let path = if is_loopback { GpuPath::Loopback } else { GpuPath::GpuDirect };
            deliver_to_gpu(state, incoming, target, ArrivedBlock::InRing(slot), path);
        }
        (Some(TransitMemory::Staged(staged)), Some(target)) => {
            let path = if is_loopback { GpuPath::Loopback } else { GpuPath::RdmaHost };
            deliver_to_gpu(state, incoming, target, ArrivedBlock::Staged(staged), path);
        }
        (Some(TransitMemory::Staged(staged)), None) => {
            let len = incoming.payload_len();
            if let Some(crc32) = incoming.buffer().copy_from(&staged.as_ref()[..len]) {
                deliver_blocks(state, iter::once((incoming, crc32)));
            }
        }
        _ => return Err(ConnectionError::Unexpected),
    }
    Ok(())
}

/// Receives a block from the node's memory. The lease is returned, unless the caller reads the block in place.
fn receive_leased_block(
    state: &Arc<SharedState>,
    request_id: u64,
    leased: &LeasedBlock,
    delivery: &mut DeliveryBatch,
) -> Result<(), ConnectionError> {
    let shm = state.shm.as_ref().ok_or(ConnectionError::Unexpected)?;
    let action = state.session().handle_get_block(request_id, &leased.block, leased.block.block_len)?;
    let PayloadAction::Receive(mut incoming) = action else {
        state.returns.push(leased.lease_id);
        return Ok(());
    };
    let bytes =
        shm.read_lease(leased, incoming.deadline(), &state.returns).ok_or(ConnectionError::Unexpected)?;
    if let Some(target) = incoming.buffer().gpu_target() {
        deliver_to_gpu(state, incoming, target, ArrivedBlock::Leased(bytes), GpuPath::Shm);
        return Ok(());
    }
    if delivery.leased_bytes == 0 {
        state.returns.hold();
    }
    let len = leased.block.block_len as usize;
    delivery.leased_bytes += len;
    // A lease lasts longer than the deadline of its get. After the lease, no caller awaits the block.
    if let Some(crc32) = bytes.deliver(incoming.buffer()) {
        delivery.push(incoming, crc32, len);
    }
    Ok(())
}

/// Writes requests until the connection ends.
pub(super) async fn run_writer(
    state: Arc<SharedState>,
    socket: impl WriteHalf,
    mut commands: mpsc::Receiver<ClientCommand>,
    stall: Duration,
) {
    // This also releases the payloads that this task offers while another one ends the connection.
    let _end = CloseOnDrop(&state, BlockStatus::Disconnected);
    let write = async {
        let mut batch = WriteBatch::new();
        let (mut puts, mut is_durable_turn) = (VecDeque::new(), false);
        // A block that waits for staging memory, and holds back all others.
        let mut waiting: Option<OutgoingBlock> = None;
        loop {
            if puts.is_empty() || waiting.is_some() {
                tokio::select! {
                    biased;
                    command = commands.recv() => match command {
                        Some(command) => handle_command(&state, command, &mut batch, &mut puts, stall),
                        None => return Ok(()),
                    },
                    Some(staged) = wait_for_staging(&state, waiting.as_ref()) => {
                        let mut block = waiting.take().expect("the memory is for a waiting block");
                        stage(&mut block.item, staged);
                        waiting = push_block(&state, &mut batch, block, Instant::now());
                    }
                    () = wait_for_durable_block(&state), if waiting.is_none() => {}
                }
            }
            // Short frames precede the next blocks, so that a long put does not delay a get.
            while !batch.is_full() {
                let Ok(command) = commands.try_recv() else { break };
                handle_command(&state, command, &mut batch, &mut puts, stall);
            }
            while waiting.is_none() && !batch.is_full() && batch.payload_bytes() < CHECKSUM_AHEAD_BYTES {
                // Durable puts and the others take turns.
                is_durable_turn = !is_durable_turn;
                let now = Instant::now();
                let durable = || state.durable_window().next_block(now);
                let block = match is_durable_turn {
                    true => durable().or_else(|| next_block(&mut puts, now)),
                    false => next_block(&mut puts, now).or_else(durable),
                };
                let Some(block) = block else { break };
                waiting = push_block(&state, &mut batch, block, now);
            }
            batch.write(&socket, stall).await?;
        }
    };
    let written: Option<Result<(), ConnectionError>> = tokio::select! {
        biased;
        () = state.ended.cancelled() => None,
        written = write => Some(written),
    };
    if let Some(Err(error)) = written {
        tracing::debug!(error = &error as &dyn std::error::Error, "fabric connection ended");
    }
}

fn handle_command(
    state: &Arc<SharedState>,
    command: ClientCommand,
    batch: &mut WriteBatch<Bytes>,
    puts: &mut VecDeque<PutJob>,
    stall: Duration,
) {
    match command {
        ClientCommand::Frame(frame) => batch.push_encoded(&frame),
        ClientCommand::Put(job) if job.is_durable() => state.durable_window().push(job),
        ClientCommand::Put(job) => puts.push_back(job),
        ClientCommand::Cancel(request_id) => {
            puts.retain(|job| job.request_id != request_id);
            state.durable_window().cancel(request_id);
            batch.push(request_id, &Body::Cancel, None);
            if state.session().is_withheld(request_id) {
                tokio::spawn(end_unless_confirmed(Arc::clone(state), request_id, stall));
            }
        }
        ClientCommand::ReturnLeases => batch.push_encoded(&state.returns.take_frames()),
        ClientCommand::ReportReceived(bytes) => batch.push(0, &Body::Received(ReceivedBytes { bytes }), None),
    }
}

/// Ends the connection unless the node confirms a cancellation in time. That frees its slots for the gets from other nodes.
async fn end_unless_confirmed(state: Arc<SharedState>, request_id: u64, timeout: Duration) {
    if tokio::time::timeout(timeout, state.ended.cancelled()).await.is_err()
        && state.session().is_withheld(request_id)
    {
        tracing::debug!(?timeout, "fabric connection ended: the node has not confirmed a cancellation");
        state.end(BlockStatus::Disconnected);
    }
}

/// Waits for the staging memory of a block that is sent by RDMA. Without a block it never returns.
async fn wait_for_staging(state: &SharedState, block: Option<&OutgoingBlock>) -> Option<StagingBuf> {
    let Some(block) = block else { return pending().await };
    state.memory.wait_for_staging_bufs(&[block.item.payload.len()]).await?.pop()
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

/// Takes the next block of the put whose turn it is.
fn next_block(puts: &mut VecDeque<PutJob>, now: Instant) -> Option<OutgoingBlock> {
    loop {
        let mut job = puts.pop_front()?;
        if let Some(block) = job.next_block(now) {
            puts.push_back(job);
            return Some(block);
        }
    }
}

/// Appends the frame of a block, and its payload unless the node reads that from this process's memory. Returns a block
/// that has to wait for staging memory.
fn push_block(
    state: &SharedState,
    batch: &mut WriteBatch<Bytes>,
    mut block: OutgoingBlock,
    now: Instant,
) -> Option<OutgoingBlock> {
    let request_id = block.request_id;
    let len = block.item.payload.len();
    if block.item.is_stored {
        push_trace(batch, &block);
        let stored = PutStored { block: block.put_head(0, now), len: len as u32 };
        batch.push(request_id, &Body::PutStored(stored), None);
        return None;
    }
    let item = &mut block.item;
    // The frame for shared memory cannot name the namespace of a copy.
    let may_share = state.shm.is_some() && item.copy_of.is_none();
    let shared = if may_share { state.memory.staging().ok() } else { None };
    // If no memory is free, the socket is hardly slower.
    if let Some(staging) = &shared
        && staging.offset_of(&item.payload).is_none()
        && let Some(staged) = staging.try_allocate(len)
    {
        stage(item, staged);
    }
    if let Some(staging) =
        state.exposed_memory.as_ref().and_then(|exposed| exposed.staging_for(&item.payload))
    {
        let Some(staged) = staging.try_allocate(len) else { return Some(block) };
        stage(item, staged);
    }
    let crc32 = item.crc32.unwrap_or_else(|| copy_crc32::checksum(0, &item.payload));
    push_trace(batch, &block);
    let put = block.put_head(crc32, now);
    let item = block.item;
    let offset = shared.and_then(|staging| staging.offset_of(&item.payload));
    let remote = state.exposed_memory.as_ref().and_then(|exposed| exposed.remote_payload(&item.payload));
    let fetch = remote.map(|memory| FetchBlock { block: put, len: len as u32, memory });
    let body = match (offset, fetch, item.copy_of) {
        (Some(offset), ..) => {
            Body::OfferBlock(OfferBlock { block: put, len: len as u32, offset: offset as u64 })
        }
        (None, Some(fetch), None) => Body::FetchBlock(fetch),
        (None, Some(fetch), Some(head)) => Body::FetchCopy(FetchCopy { head, fetch }),
        (None, None, None) => Body::PutBlock(put),
        (None, None, Some(head)) => Body::CopyBlock(CopyBlock { head, block: put }),
    };
    if offset.is_some() || fetch.is_some() {
        state.offered().insert((request_id, put.index), item.payload);
        batch.push_out_of_band(request_id, &body, len);
    } else {
        count_cpu_bytes(len);
        batch.push(request_id, &body, Some(item.payload));
    }
    None
}

/// Appends the trace of a put, if `block` is its first block. The frame of that block must follow directly.
fn push_trace(batch: &mut WriteBatch<Bytes>, block: &OutgoingBlock) {
    if let Some(trace) = block.trace {
        batch.push(block.request_id, &Body::Trace(trace), None);
    }
}

/// Replaces the payload of a block by a copy in staging memory.
fn stage(item: &mut PutItem, mut staged: StagingBuf) {
    let crc32 = copy_crc32::copy(0, staged.as_mut(), &item.payload);
    (item.payload, item.crc32) = (Bytes::from_owner(staged), item.crc32.or(Some(crc32)));
}
