//! The writer task of a server connection: looks up blocks within the limits for the connection, and sends replies as
//! they become ready.
//!
//! The task polls the lookups itself instead of starting a task for each. A hit in memory is therefore answered at
//! once, and a lookup that waits for the disk continues while other replies are written.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use hearth_proto::frame::{
    BlockStatus, Body, GetBlock, GetEntry, Goodbye, GoodbyeReason, LeasedBlock, PlacedBlock, PutDone,
    PutEntry,
};
use hearth_proto::limits::{
    BLOCK_BYTES_MAX, CHAIN_BLOCKS_MAX, CONNECTION_BLOCKS_IN_FLIGHT_MAX, CONNECTION_BLOCKS_REQUESTED_MAX,
    CONNECTION_REQUESTS_MAX,
};
use hearth_proto::{Incarnation, NamespaceId};
use tokio::sync::mpsc;

use super::get_queue::{GetJob, GetQueue, RequestedBlock, UnansweredGets};
use super::traces::TracedRequests;
use crate::connection::flow_control::{AnswerRate, BudgetCharge, ChargedLease, UnreadWindow, WorkBudget};
use crate::connection::{ConnectionError, WriteBatch, WriteHalf};
use crate::rdma::RdmaTransfers;
use crate::service::{BlockService, GetHit, GetRequest};
use crate::shm::ClientLeases;

/// Responses of one connection that may wait for its socket; when the queue is full, no more blocks are looked up.
const RESPONSE_QUEUE_MAX: usize = 2 * CONNECTION_BLOCKS_IN_FLIGHT_MAX;
/// How long a lease outlasts the deadline of its get: the time that a client has to read the block in place.
const LEASE_HOLD_MS: u32 = 30_000;
/// How much longer than stated the node leaves a leased block unchanged, because deadlines are sent in whole
/// milliseconds.
const LEASE_GRACE_MS: u64 = 50;

/// The reply to a request in progress.
pub(super) type ReplyFuture<L> = Pin<Box<dyn Future<Output = Reply<L>> + Send>>;

/// Commands of the reader task.
pub(super) enum ServerCommand<L> {
    Get(GetJob),
    /// Stop working on this request.
    Cancel(u64),
    AwaitReply(ReplyFuture<L>),
    Reply(Reply<L>),
    /// Answer all open requests, then send a goodbye.
    Finish(Goodbye),
    /// Drop all open requests and send a goodbye.
    Refuse(Goodbye),
    /// The client has released these leases.
    ReleaseLeases(Vec<u64>),
    /// The client has received this number of payload bytes.
    Received(u64),
}

/// A reply that is ready to be sent.
pub(super) enum Reply<L> {
    Block(BlockReply<L>),
    Put(u64, PutEntry),
    Frame(u64, Body),
}

pub(super) struct BlockReply<L> {
    requested: RequestedBlock,
    /// Complete except for the incarnation, which is set when the reply is sent.
    block: GetBlock,
    payload: Option<ChargedLease<L>>,
}

impl RequestedBlock {
    fn refuse<L>(self, status: BlockStatus, block_len: u32) -> Reply<L> {
        // A store that fails with `Ok` is faulty, and a frame cannot express this.
        let status = if status == BlockStatus::Ok { BlockStatus::IoError } else { status };
        let block = GetBlock { block_len, ..GetBlock::refusal(self.index, self.entry.key, status) };
        Reply::Block(BlockReply { requested: self, block, payload: None })
    }

    fn answer<L: AsRef<[u8]>>(self, hit: GetHit<L>, mut charge: BudgetCharge) -> Reply<L> {
        let len = hit.lease.as_ref().len();
        if len == 0 || len > BLOCK_BYTES_MAX {
            return self.refuse(BlockStatus::IoError, 0);
        }
        let block_len = len as u32;
        if block_len > self.entry.capacity {
            return self.refuse(BlockStatus::BufferTooSmall, block_len);
        }
        charge.shrink(len);
        let block = GetBlock {
            index: self.index,
            status: BlockStatus::Ok,
            tier: Some(hit.tier),
            generation: hit.generation,
            incarnation: Incarnation(0),
            key: self.entry.key,
            crc32: hit.crc32,
            block_len,
        };
        Reply::Block(BlockReply {
            requested: self,
            block,
            payload: Some(ChargedLease { lease: hit.lease, charge }),
        })
    }
}

/// How blocks reach the client other than behind a frame.
pub(super) struct OutOfBand<L> {
    /// Leases on blocks that the client reads in the node's memory, if it can.
    pub(super) leases: Option<ClientLeases<L>>,
    /// Transfers between this node's RDMA device and the client's memory, if there is a device.
    pub(super) rdma: Option<RdmaTransfers>,
}

/// The writer half of a connection, with all requests that it has to answer.
pub(super) struct ResponseWriter<S: BlockService, O> {
    service: Arc<S>,
    namespace: NamespaceId,
    traces: Arc<TracedRequests<S>>,
    output: O,
    commands: mpsc::Receiver<ServerCommand<S::Lease>>,
    stall: Duration,
    /// Gets with blocks that were not yet looked up.
    queue: GetQueue,
    unanswered: UnansweredGets,
    pending_replies: FuturesUnordered<ReplyFuture<S::Lease>>,
    /// Replies without a payload, which are sent before all blocks.
    ready: VecDeque<Reply<S::Lease>>,
    /// Blocks that are ready. They are sent as fast as the client reads.
    blocks: VecDeque<BlockReply<S::Lease>>,
    window: UnreadWindow,
    answer_rate: AnswerRate,
    batch: WriteBatch<ChargedLease<S::Lease>>,
    budget: Arc<WorkBudget>,
    out_of_band: OutOfBand<S::Lease>,
    /// The last frame, once no more commands are accepted.
    goodbye: Option<Goodbye>,
}

impl<S: BlockService, O: WriteHalf> ResponseWriter<S, O> {
    pub(super) fn new(
        traces: Arc<TracedRequests<S>>,
        output: O,
        out_of_band: OutOfBand<S::Lease>,
        commands: mpsc::Receiver<ServerCommand<S::Lease>>,
        stall: Duration,
    ) -> Self {
        let arena_bytes = traces.service.arena().map_or(0, |arena| arena.len);
        Self {
            service: Arc::clone(&traces.service),
            namespace: traces.namespace,
            traces,
            output,
            commands,
            stall,
            queue: GetQueue::default(),
            unanswered: UnansweredGets::default(),
            pending_replies: FuturesUnordered::new(),
            ready: VecDeque::new(),
            blocks: VecDeque::new(),
            window: UnreadWindow::new(),
            answer_rate: AnswerRate::default(),
            batch: WriteBatch::new(),
            budget: Arc::new(WorkBudget::new(arena_bytes)),
            out_of_band,
            goodbye: None,
        }
    }

    /// Answers requests until the connection ends. Returns the leases that the client may still use until it has closed
    /// its end (INV-FENCE).
    pub(super) async fn run(mut self) -> Option<ClientLeases<S::Lease>> {
        if let Err(error) = self.answer().await {
            tracing::debug!(error = &error as &dyn std::error::Error, "fabric connection ended");
        }
        self.out_of_band.leases.take()
    }

    async fn answer(&mut self) -> Result<(), ConnectionError> {
        loop {
            std::future::poll_fn(|cx| {
                self.look_up(cx);
                Poll::Ready(())
            })
            .await;
            if self.batch.is_empty() {
                let block_count = self.blocks.len();
                self.fill_batch();
                if self.batch.is_empty() && self.blocks.len() < block_count {
                    // The requests of these blocks were cancelled, which frees budget for other lookups.
                    continue;
                }
            }
            let is_idle = self.batch.is_empty()
                && self.blocks.is_empty()
                && self.pending_replies.is_empty()
                && self.queue.is_empty();
            if is_idle && let Some(goodbye) = self.goodbye.take() {
                self.batch.push(0, &Body::Goodbye(goodbye), None);
                return self.batch.write(&self.output, self.stall).await;
            }
            // While the batch is empty, the first block waits for the client to read.
            let unread =
                self.blocks.front().filter(|_| self.batch.is_empty()).map(|block| block.requested.deadline);
            if unread.is_some() && self.window.stall_deadline(self.stall) <= Instant::now() {
                return Err(ConnectionError::Stalled);
            }
            let next_expiry = self.next_expiry(unread);
            tokio::select! {
                written = self.batch.write(&self.output, self.stall), if !self.batch.is_empty() => {
                    written?;
                    self.window.record_written(Instant::now());
                }
                Some(reply) = self.pending_replies.next(), if !self.pending_replies.is_empty() => self.take_reply(reply),
                command = self.commands.recv(), if self.goodbye.is_none() && self.ready.len() < RESPONSE_QUEUE_MAX => match command {
                    Some(command) => self.handle_command(command),
                    // The reader task has ended without a last command: the peer has disconnected.
                    None => return Ok(()),
                },
                () = wait_until(next_expiry), if next_expiry.is_some() => {
                    self.out_of_band.leases.iter_mut().for_each(|leases| leases.expire_overdue(Instant::now()));
                }
                // The device has written a block, which frees budget.
                () = wait_for_rdma_write(&self.out_of_band.rdma), if !self.queue.is_empty() => {}
            }
            // Replies that became ready meanwhile share the next write.
            while let Some(Some(reply)) = self.pending_replies.next().now_or_never() {
                self.take_reply(reply);
            }
        }
    }

    fn handle_command(&mut self, command: ServerCommand<S::Lease>) {
        match command {
            ServerCommand::Get(job) => self.take_get(job),
            ServerCommand::Cancel(request_id) => {
                self.traces.end(request_id);
                if self.unanswered.remove(request_id) {
                    self.queue.remove(request_id);
                }
                // The device was given its writes for this request earlier, so they arrive before this frame.
                if self.out_of_band.rdma.is_some() {
                    self.ready.push_back(Reply::Frame(request_id, Body::Cancel));
                }
            }
            ServerCommand::AwaitReply(reply) => self.pending_replies.push(reply),
            ServerCommand::Reply(reply) => self.take_reply(reply),
            ServerCommand::Finish(goodbye) => {
                // No more reports of received bytes will be read.
                self.window.remove_limit();
                self.goodbye = Some(goodbye);
            }
            ServerCommand::Refuse(goodbye) => self.refuse(goodbye),
            ServerCommand::ReleaseLeases(lease_ids) => {
                if let Some(leases) = &mut self.out_of_band.leases {
                    leases.release(&lease_ids);
                }
            }
            ServerCommand::Received(bytes) => self.window.record_read(bytes, Instant::now()),
        }
    }

    fn take_reply(&mut self, reply: Reply<S::Lease>) {
        match reply {
            Reply::Block(block) if block.payload.is_some() => self.blocks.push_back(block),
            reply => self.ready.push_back(reply),
        }
    }

    fn take_get(&mut self, job: GetJob) {
        let blocks_ahead =
            self.unanswered.blocks_ahead(&job, &self.queue).saturating_add(self.window.unread_blocks());
        let now = Instant::now();
        let is_too_much = self.unanswered.blocks() + job.len() > CONNECTION_BLOCKS_REQUESTED_MAX;
        // The server's limit is twice the client's limit, because a new request may arrive before the cancellation of
        // the request that it replaces.
        if self.unanswered.gets() >= 2 * CONNECTION_REQUESTS_MAX {
            self.refuse(Goodbye::new(GoodbyeReason::Overloaded, "too many requests are open"));
        } else if job.len() == 0 {
            self.refuse(Goodbye::new(GoodbyeReason::ProtocolError, "a get has no blocks"));
        } else if !self.unanswered.insert(&job) {
            self.refuse(Goodbye::new(GoodbyeReason::ProtocolError, "a request id was used twice"));
        } else if is_too_much || self.answer_rate.exceeds_deadline(blocks_ahead, job.time_left(now), now) {
            // An early refusal leaves the client time to proceed without the blocks.
            self.ready.extend(job.map(|requested| requested.refuse(BlockStatus::Overloaded, 0)));
        } else {
            self.queue.push_back(job);
        }
    }

    /// Drops everything except for frames that are partly written.
    fn refuse(&mut self, goodbye: Goodbye) {
        self.queue.clear();
        self.unanswered.clear();
        self.pending_replies.clear();
        self.ready.clear();
        self.blocks.clear();
        self.goodbye = Some(goodbye);
    }

    /// Starts as many lookups as the budget allows: the most urgent gets first, and equally urgent ones in turns, block
    /// by block.
    fn look_up(&mut self, cx: &mut Context<'_>) {
        let now = Instant::now();
        while self.ready.len() < RESPONSE_QUEUE_MAX
            && let Some(mut job) = self.queue.pop()
        {
            let refusal = job.refusal(now);
            let bytes = job.peek().map_or(0, |entry| self.payload_len_max(entry));
            if refusal.is_none() && !self.budget.fits(bytes) {
                self.queue.push_front(job);
                return;
            }
            let Some(requested) = job.next() else { continue };
            self.queue.push_back(job);
            if let Some(status) = refusal {
                self.ready.push_back(requested.refuse(status, 0));
                continue;
            }
            let mut reply = self.lookup(requested, self.budget.charge(bytes));
            match reply.as_mut().poll(cx) {
                Poll::Ready(reply) => self.take_reply(reply),
                Poll::Pending => self.pending_replies.push(reply),
            }
        }
    }

    /// Returns the largest possible length of a block. A client that reads in place accepts any length.
    fn payload_len_max(&self, entry: &GetEntry) -> usize {
        let capacity = entry.capacity as usize;
        if capacity < BLOCK_BYTES_MAX {
            return capacity;
        }
        self.service.payload_len(self.namespace, entry.key).unwrap_or(BLOCK_BYTES_MAX)
    }

    fn lookup(&self, requested: RequestedBlock, charge: BudgetCharge) -> ReplyFuture<S::Lease> {
        let (service, namespace) = (Arc::clone(&self.service), self.namespace);
        Box::pin(async move {
            let request = GetRequest { key: requested.entry.key, urgency: requested.urgency };
            let found = service.get(namespace, request, requested.deadline);
            // The timer starts only if the lookup does not complete when it is first polled.
            match tokio::time::timeout_at(requested.deadline.into(), found).await {
                Ok(Ok(hit)) => requested.answer(hit, charge),
                Ok(Err(status)) => requested.refuse(status, 0),
                Err(_) => requested.refuse(BlockStatus::DeadlineExceeded, 0),
            }
        })
    }

    /// Moves as many replies to the batch as fit into one write, and drops the replies to cancelled requests.
    fn fill_batch(&mut self) {
        let now = Instant::now();
        // The incarnation is read after the lookups, so that the client detects a new incarnation that began during the
        // lookups (INV-FENCE).
        let has_replies = !self.ready.is_empty() || !self.blocks.is_empty();
        let incarnation = if has_replies { self.service.peer_info().incarnation } else { Incarnation(0) };
        while !self.batch.is_full()
            && let Some(reply) = self.ready.pop_front()
        {
            match reply {
                Reply::Block(reply) => self.push_block(reply, incarnation, now),
                Reply::Put(request_id, entry) => self.push_puts(request_id, entry),
                Reply::Frame(request_id, body) => self.batch.push(request_id, &body, None),
            }
        }
        while !self.batch.is_full()
            && let Some(block) = self.blocks.pop_front()
        {
            let is_wanted =
                block.requested.deadline > now && self.unanswered.contains(block.requested.request_id);
            if is_wanted && !self.window.is_open(now) {
                self.blocks.push_front(block);
                break;
            }
            self.push_block(block, incarnation, now);
        }
        if self.unanswered.is_empty() && !self.window.is_behind() {
            self.answer_rate.pause();
        }
    }

    fn push_block(&mut self, reply: BlockReply<S::Lease>, incarnation: Incarnation, now: Instant) {
        let BlockReply { requested, mut block, mut payload } = reply;
        if !self.unanswered.record_answer(requested.request_id) {
            return;
        }
        if payload.is_some() && requested.deadline <= now {
            block = GetBlock::refusal(requested.index, requested.entry.key, BlockStatus::DeadlineExceeded);
            payload = None;
        }
        if !matches!(block.status, BlockStatus::Overloaded | BlockStatus::DeadlineExceeded) {
            self.answer_rate.record_answer(now);
        }
        let source = block.tier.map(|tier| (tier, block.block_len));
        self.traces.record_answer(requested.request_id, block.status, source);
        block.incarnation = incarnation;
        if let Some(leases) = &mut self.out_of_band.leases
            && let Some(ChargedLease { lease, charge }) = payload.take()
        {
            let hold = Duration::from_millis(u64::from(LEASE_HOLD_MS) + LEASE_GRACE_MS);
            match leases.grant(lease, requested.deadline + hold) {
                Ok((lease_id, offset)) => {
                    let leased = LeasedBlock { block, lease_id, offset, hold_ms: LEASE_HOLD_MS };
                    return self.batch.push(requested.request_id, &Body::LeasedBlock(leased), None);
                }
                Err(lease) => payload = Some(ChargedLease { lease, charge }),
            }
        }
        if let (Some(rdma), Some(place)) = (&self.out_of_band.rdma, requested.place)
            && let Some(taken) = payload.take()
        {
            match rdma.write_block(taken, place) {
                Ok(()) => {
                    let placed = Body::PlacedBlock(PlacedBlock(block));
                    return self.batch.push_out_of_band(
                        requested.request_id,
                        &placed,
                        block.block_len as usize,
                    );
                }
                Err(taken) => payload = Some(taken),
            }
        }
        self.window.record_sent(payload.as_ref().map_or(0, |payload| payload.as_ref().len()));
        self.batch.push(requested.request_id, &Body::GetBlock(block), payload);
    }

    /// Returns when the next lease expires, the next waiting block exceeds its deadline, or the client exceeds its
    /// timeout.
    fn next_expiry(&self, unread: Option<Instant>) -> Option<Instant> {
        let lease_expiry = self.out_of_band.leases.as_ref().and_then(ClientLeases::next_expiry);
        let unread = unread.map(|deadline| deadline.min(self.window.stall_deadline(self.stall)));
        lease_expiry.into_iter().chain(unread).min()
    }

    /// Replies for blocks of one put that are ready together share a frame.
    fn push_puts(&mut self, request_id: u64, first: PutEntry) {
        let mut entries = vec![first];
        while entries.len() < CHAIN_BLOCKS_MAX
            && let Some(Reply::Put(id, entry)) = self.ready.front()
            && *id == request_id
        {
            entries.push(*entry);
            self.ready.pop_front();
        }
        // `Overloaded` is not the final answer for a block, because the client sends the block again.
        for entry in entries.iter().filter(|entry| entry.status != BlockStatus::Overloaded) {
            self.traces.record_answer(request_id, entry.status, None);
        }
        self.batch.push(request_id, &Body::PutDone(PutDone { entries }), None);
    }
}

/// Waits until the RDMA device has written a block. Without a device it never returns.
async fn wait_for_rdma_write(rdma: &Option<RdmaTransfers>) {
    match rdma {
        Some(rdma) => rdma.wait_for_write().await,
        None => std::future::pending().await,
    }
}

/// Waits until `moment`, or forever if there is none.
async fn wait_until(moment: Option<Instant>) {
    match moment {
        Some(moment) => tokio::time::sleep_until(moment.into()).await,
        None => std::future::pending().await,
    }
}
