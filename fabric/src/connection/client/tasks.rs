//! The reader and the writer task of a client connection.

use std::collections::VecDeque;
use std::iter;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use hearth_proto::frame::{
    BlockStatus, Body, CopyBlock, FetchBlock, LeasedBlock, OfferBlock, PlacedBlock, PutBlock, ReceivedBytes,
};
use hearth_proto::limits::RECEIVED_BYTES_STEP;
use tokio::sync::mpsc;

use super::delivery::deliver_blocks;
use super::put_job::{OutgoingBlock, PutJob};
use super::state::{ClientCommand, SharedState};
use crate::connection::frame_reader::FrameReader;
use crate::connection::{ConnectionError, ReadHalf, WriteBatch, WriteHalf};
use crate::copy_crc32;
use crate::rdma::ExposedMemory;
use crate::session::{IncomingBlock, PayloadAction, remaining_ms};
use crate::shm::ShmClient;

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
    // Received payload bytes that were not reported to the node.
    let mut unreported_bytes = 0;
    loop {
        if !reader.has_frame() {
            delivery.flush(state);
        } else if delivery.bytes >= DELIVERY_BATCH_BYTES {
            delivery.deliver(state);
        }
        match read_answer(state, reader, &mut delivery).await {
            Ok(payload_len) => unreported_bytes += u64::from(payload_len),
            Err(error) => {
                delivery.flush(state);
                return error;
            }
        }
        if unreported_bytes >= RECEIVED_BYTES_STEP {
            state.send(ClientCommand::ReportReceived(std::mem::take(&mut unreported_bytes)));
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

/// Handles the next answer and returns the length of its payload.
async fn read_answer(
    state: &Arc<SharedState>,
    reader: &mut FrameReader<impl ReadHalf>,
    delivery: &mut DeliveryBatch,
) -> Result<u32, ConnectionError> {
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
            match action {
                PayloadAction::Receive(mut incoming) => {
                    let deadline = incoming.deadline();
                    match reader.read_payload(&mut incoming, deadline).await? {
                        Some(crc32) => deliver_blocks(state, iter::once((incoming, crc32))),
                        // The caller's timer completes the block. Its memory is released now.
                        None => {
                            drop(incoming);
                            reader.skip_payload().await?;
                        }
                    }
                }
                PayloadAction::Discard => reader.skip_payload().await?,
            }
        }
        Body::LeasedBlock(leased) => receive_leased_block(state, request_id, &leased, delivery)?,
        Body::PlacedBlock(PlacedBlock(block)) => {
            let exposed_memory = state.exposed_memory.as_ref().ok_or(ConnectionError::Unexpected)?;
            let action = state.session().handle_get_block(request_id, &block, block.block_len)?;
            if let PayloadAction::Receive(mut incoming) = action
                && let Some(crc32) = exposed_memory.take_written_block(&mut incoming)
            {
                deliver_blocks(state, iter::once((incoming, crc32)));
            }
        }
        Body::PutDone(mut done) => {
            if let Some(shm) = &state.shm {
                shm.release_payloads(request_id, &done);
            }
            if let Some(exposed_memory) = &state.exposed_memory {
                exposed_memory.release_payloads(request_id, &done);
            }
            state.retry_refused_blocks(request_id, &mut done);
            state.session().handle_put_done(request_id, &done)?;
        }
        Body::ContainsReply(tiers) => state.session().handle_contains_reply(request_id, tiers)?,
        Body::RemoveReply(reply) => state.session().handle_remove_reply(request_id, reply.statuses)?,
        Body::Cancel if state.exposed_memory.is_some() => {
            // The withheld buffers are dropped outside the session's lock.
            let withheld = state.session().handle_cancel(request_id)?;
            drop(withheld);
        }
        Body::Goodbye(goodbye) => return Err(ConnectionError::Goodbye(goodbye)),
        Body::Hello(_)
        | Body::HelloAck(_)
        | Body::Get(_)
        | Body::PutBlock(_)
        | Body::Contains(_)
        | Body::Remove(_)
        | Body::Demote(_)
        | Body::CopyBlock(_)
        | Body::ReturnLeases(_)
        | Body::OfferBlock(_)
        | Body::GetInto(_)
        | Body::FetchBlock(_)
        | Body::Received(_)
        | Body::Trace(_)
        | Body::Cancel => return Err(ConnectionError::Unexpected),
    }
    Ok(header.payload_len)
}

/// Receives a block from the node's memory. The lease is returned, unless the caller reads the block in place.
fn receive_leased_block(
    state: &SharedState,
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
    let _end = CloseOnDrop(&state, BlockStatus::Disconnected);
    let write = async {
        let mut batch = WriteBatch::new();
        let (mut puts, mut is_durable_turn) = (VecDeque::new(), false);
        loop {
            if puts.is_empty() {
                tokio::select! {
                    biased;
                    command = commands.recv() => match command {
                        Some(command) => handle_command(&state, command, &mut batch, &mut puts),
                        None => return Ok(()),
                    },
                    () = wait_for_durable_block(&state) => {}
                }
            }
            // Short frames precede the next blocks, so that a long put does not delay a get.
            while !batch.is_full() {
                let Ok(command) = commands.try_recv() else { break };
                handle_command(&state, command, &mut batch, &mut puts);
            }
            while !batch.is_full() && batch.payload_bytes() < CHECKSUM_AHEAD_BYTES {
                // Durable puts and the others take turns.
                is_durable_turn = !is_durable_turn;
                let now = Instant::now();
                let durable = || state.durable_window().next_block(now);
                let block = match is_durable_turn {
                    true => durable().or_else(|| next_block(&mut puts, now)),
                    false => next_block(&mut puts, now).or_else(durable),
                };
                let Some(block) = block else { break };
                push_block(&state, &mut batch, block, now);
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
    state: &SharedState,
    command: ClientCommand,
    batch: &mut WriteBatch<Bytes>,
    puts: &mut VecDeque<PutJob>,
) {
    match command {
        ClientCommand::Frame(frame) => batch.push_bytes(&frame, None),
        ClientCommand::Put(job) if job.is_durable() => state.durable_window().push(job),
        ClientCommand::Put(job) => puts.push_back(job),
        ClientCommand::Cancel(request_id) => {
            puts.retain(|job| job.request_id != request_id);
            state.durable_window().cancel(request_id);
            batch.push(request_id, &Body::Cancel, None);
        }
        ClientCommand::ReturnLeases => batch.push_bytes(&state.returns.take_frames(), None),
        ClientCommand::ReportReceived(bytes) => batch.push(0, &Body::Received(ReceivedBytes { bytes }), None),
    }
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

/// Appends the frame of a block, and its payload unless the node reads that from this process's memory.
fn push_block(state: &SharedState, batch: &mut WriteBatch<Bytes>, block: OutgoingBlock, now: Instant) {
    let OutgoingBlock { request_id, index, item, deadline, trace } = block;
    if let Some(trace) = trace {
        batch.push(request_id, &Body::Trace(trace), None);
    }
    let block = PutBlock {
        index,
        ack: item.ack,
        retention: item.retention,
        depth: item.depth,
        deadline_ms: remaining_ms(now, deadline),
        key: item.key,
        crc32: item.crc32.unwrap_or_else(|| copy_crc32::checksum(0, &item.payload)),
    };
    let staged = |shm: &ShmClient| shm.stage_payload(request_id, index, &item.payload);
    if item.copy_of.is_none()
        && let Some(offset) = state.shm.as_ref().and_then(staged)
    {
        let len = item.payload.len();
        let offer = OfferBlock { block, len: len as u32, offset };
        batch.push_out_of_band(request_id, &Body::OfferBlock(offer), len);
        return;
    }
    let exposed =
        |exposed_memory: &ExposedMemory| exposed_memory.expose_payload(request_id, index, &item.payload);
    if item.copy_of.is_none()
        && let Some(memory) = state.exposed_memory.as_ref().and_then(exposed)
    {
        let len = item.payload.len();
        let fetch = FetchBlock { block, len: len as u32, memory };
        batch.push_out_of_band(request_id, &Body::FetchBlock(fetch), len);
        return;
    }
    let body = match item.copy_of {
        None => Body::PutBlock(block),
        Some(namespace) => Body::CopyBlock(CopyBlock { namespace, block }),
    };
    batch.push(request_id, &body, Some(item.payload));
}
