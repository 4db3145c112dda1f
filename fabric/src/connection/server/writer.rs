//! A server connection's writer task: looks up blocks within the connection's limits, and sends replies as they become ready.
//!
//! The task polls each lookup once itself, so that a memory hit is returned immediately. A lookup that waits for the disk
//! continues in a separate task, because it then verifies or decompresses every byte, and that work can be spread over all
//! threads.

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
};
use hearth_proto::{Incarnation, NamespaceId};
use tokio::sync::mpsc;

use super::get_queue::{GetJob, GetQueue, OPEN_GETS_MAX, RequestedBlock, UnansweredGets};
use super::traces::{TracedHit, TracedRequests};
use crate::connection::flow_control::{BudgetCharge, ChargedLease, ResponseRate, UnreadWindow, WorkBudget};
use crate::connection::io::parallel::{in_own_task, process_bytes};
use crate::connection::{ConnectionError, WriteBatch, WriteHalf};
use crate::rdma::RdmaTransfers;
use crate::service::{BlockService, GetHit, GetRequest};
use crate::shm::{ClientLeases, GrantedLease};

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
    /// Look up the blocks of this get and send them.
    Get(GetJob),
    /// Stop working on this request.
    Cancel(u64),
    /// Poll this future, and send the reply that it returns.
    AwaitReply(ReplyFuture<L>),
    /// Send this reply.
    Reply(Reply<L>),
    /// Respond to all open requests, then send a goodbye.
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
    /// The response for one block in a get.
    Block(BlockReply<L>),
    /// The response for one block in a put.
    Put { request_id: u64, entry: PutEntry },
    /// Any other response, as a complete frame.
    Frame { request_id: u64, body: Body },
}

/// The response for one block in a get, with the block's bytes if it was found.
pub(super) struct BlockReply<L> {
    requested: RequestedBlock,
    /// Complete except for the incarnation, which is set when the reply is sent.
    block: GetBlock,
    payload: Option<ChargedLease<L>>,
}

impl RequestedBlock {
    /// Returns the reply without a payload that reports `status`.
    fn refuse<L>(self, status: BlockStatus) -> Reply<L> {
        let block = GetBlock::refusal(self.index, self.entry.key, failure_status(status));
        Reply::Block(BlockReply { requested: self, block, payload: None })
    }

    /// Returns the reply for a block that the service has found. The reply has the block's bytes, and keeps `charge`
    /// against the connection's budget until they are sent. If the block is longer than the client's buffer, the reply is
    /// `BufferTooSmall` instead.
    fn answer<L: AsRef<[u8]>>(self, hit: GetHit<L>, mut charge: BudgetCharge) -> Reply<L> {
        let len = hit.lease.as_ref().len();
        if len == 0 || len > BLOCK_BYTES_MAX {
            return self.refuse(BlockStatus::IoError);
        }
        let block_len = len as u32;
        if block_len > self.entry.capacity {
            // The client needs the length for its next attempt.
            let refusal = GetBlock::refusal(self.index, self.entry.key, BlockStatus::BufferTooSmall);
            let block = GetBlock { block_len, ..refusal };
            return Reply::Block(BlockReply { requested: self, block, payload: None });
        }

        // The budget was charged with the largest possible length.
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
        let payload = ChargedLease { lease: hit.lease, _charge: charge };
        Reply::Block(BlockReply { requested: self, block, payload: Some(payload) })
    }
}

/// How blocks reach the client other than behind a frame.
pub(super) struct OutOfBand<L> {
    /// Leases on blocks that the client reads in the node's memory, if it can.
    pub(super) leases: Option<ClientLeases<L>>,
    /// Transfers between this node's RDMA device and the client's memory, if there is a device.
    pub(super) rdma: Option<RdmaTransfers>,
}

/// A connection's write half, with all requests that await a response.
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
    /// Lookups, puts and removes that wait for the service.
    pending_replies: FuturesUnordered<ReplyFuture<S::Lease>>,
    /// Replies without a payload, which are sent before all blocks.
    short_replies: VecDeque<Reply<S::Lease>>,
    /// Replies with a payload. They are sent as fast as the client reads.
    found_blocks: VecDeque<BlockReply<S::Lease>>,
    window: UnreadWindow,
    /// Until when the first of `found_blocks` waits for space in the client's bounce buffer, if it does.
    space_wait_end: Option<Instant>,
    response_rate: ResponseRate,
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
            short_replies: VecDeque::new(),
            found_blocks: VecDeque::new(),
            window: UnreadWindow::new(),
            space_wait_end: None,
            response_rate: ResponseRate::default(),
            batch: WriteBatch::new(),
            budget: Arc::new(WorkBudget::new(arena_bytes)),
            out_of_band,
            goodbye: None,
        }
    }

    /// Responds to requests until the connection closes. Returns the leases that the client may still use until it has closed
    /// its side (INV-FENCE).
    pub(super) async fn run(mut self) -> Option<ClientLeases<S::Lease>> {
        if let Err(error) = self.answer().await {
            tracing::debug!(error = &error as &dyn std::error::Error, "fabric connection ended");
        }
        self.out_of_band.leases.take()
    }

    /// Looks up blocks and writes replies, until the goodbye is written or the reader task has exited.
    async fn answer(&mut self) -> Result<(), ConnectionError> {
        loop {
            // `poll_fn` only provides the context with which the new lookups are polled. It never waits.
            std::future::poll_fn(|cx| {
                self.start_lookups(cx);
                Poll::Ready(())
            })
            .await;

            if self.batch.is_empty() {
                let found_count = self.found_blocks.len();
                self.fill_batch();
                if self.batch.is_empty() && self.found_blocks.len() < found_count {
                    // The requests of these blocks were cancelled, which frees budget for other lookups.
                    continue;
                }
            }

            if self.is_idle()
                && let Some(goodbye) = self.goodbye.take()
            {
                self.batch.push(0, &Body::Goodbye(goodbye), None);
                return self.batch.write(&self.output, self.stall).await;
            }
            if self.block_behind_window().is_some()
                && self.window.stall_deadline(self.stall) <= Instant::now()
            {
                return Err(ConnectionError::Stalled);
            }

            let next_timeout = self.next_timeout();
            let accepts_commands = self.accepts_commands();
            tokio::select! {
                written = self.batch.write(&self.output, self.stall), if !self.batch.is_empty() => {
                    written?;
                    self.window.record_written(Instant::now());
                }
                Some(reply) = self.pending_replies.next(), if !self.pending_replies.is_empty() => {
                    self.queue_reply(reply);
                }
                command = self.commands.recv(), if accepts_commands => match command {
                    Some(command) => self.handle_commands(command),
                    // The reader task has exited without a final command: the peer has disconnected.
                    None => return Ok(()),
                },
                // The next iteration handles the timeouts other than those of leases.
                () = wait_until(next_timeout), if next_timeout.is_some() => {
                    if let Some(leases) = &mut self.out_of_band.leases {
                        leases.expire_overdue(Instant::now());
                    }
                }
                // The device has written a block, which frees budget.
                () = wait_for_rdma_write(&self.out_of_band.rdma), if !self.queue.is_empty() => {}
            }

            // Replies that became ready meanwhile share the next write.
            while let Some(Some(reply)) = self.pending_replies.next().now_or_never() {
                self.queue_reply(reply);
            }
        }
    }

    /// Whether every request has a response, and every response has been written. Call this after [`Self::fill_batch`],
    /// because an empty batch only then implies that `short_replies` is empty too.
    fn is_idle(&self) -> bool {
        self.batch.is_empty()
            && self.found_blocks.is_empty()
            && self.pending_replies.is_empty()
            && self.queue.is_empty()
    }

    /// Returns the next found block if it cannot be sent until the client has read earlier blocks. Call this after
    /// [`Self::fill_batch`], which leaves a block out of an empty batch only for that reason.
    fn block_behind_window(&self) -> Option<&BlockReply<S::Lease>> {
        if self.batch.is_empty() { self.found_blocks.front() } else { None }
    }

    /// Returns when the writer task has to wake up without an event: when the next lease expires, when a block that waits
    /// for the client to read reaches its deadline or the end of its wait, or when that client counts as stalled. Returns
    /// `None` if none of these is pending.
    fn next_timeout(&self) -> Option<Instant> {
        let lease_expiry = self.out_of_band.leases.as_ref().and_then(ClientLeases::next_expiry);
        let Some(block) = self.block_behind_window() else { return lease_expiry };

        let window_timeout = block.requested.deadline.min(self.window.stall_deadline(self.stall));
        [Some(window_timeout), lease_expiry, self.space_wait_end].into_iter().flatten().min()
    }

    fn accepts_commands(&self) -> bool {
        self.goodbye.is_none() && self.short_replies.len() < RESPONSE_QUEUE_MAX
    }

    /// Handles `first` and the commands that wait behind it, so that their replies share one write and wake the client once.
    fn handle_commands(&mut self, first: ServerCommand<S::Lease>) {
        self.handle_command(first);
        for _ in 0..self.commands.len() {
            if self.accepts_commands()
                && let Ok(command) = self.commands.try_recv()
            {
                self.handle_command(command);
            }
        }
    }

    fn handle_command(&mut self, command: ServerCommand<S::Lease>) {
        match command {
            ServerCommand::Get(job) => self.admit_get(job),
            ServerCommand::Cancel(request_id) => self.cancel(request_id),
            ServerCommand::AwaitReply(reply) => self.pending_replies.push(reply),
            ServerCommand::Reply(reply) => self.queue_reply(reply),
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

    /// Queues a reply for one of the next batches. Blocks with a payload have their own queue, so that short replies can
    /// overtake them while the client is slow to read.
    fn queue_reply(&mut self, reply: Reply<S::Lease>) {
        match reply {
            Reply::Block(block) if block.payload.is_some() => self.found_blocks.push_back(block),
            reply => self.short_replies.push_back(reply),
        }
    }

    /// Queues a get for its lookups, or refuses its blocks if the connection is overloaded. A get that violates the protocol
    /// closes the connection.
    fn admit_get(&mut self, job: GetJob) {
        if self.unanswered.request_count() >= OPEN_GETS_MAX {
            self.refuse(Goodbye::new(GoodbyeReason::Overloaded, "too many requests are open"));
            return;
        }
        if job.blocks_left() == 0 {
            self.refuse(Goodbye::new(GoodbyeReason::ProtocolError, "a get has no blocks"));
            return;
        }

        // The decision precedes the insertion, so that the get does not count as one of the earlier ones.
        let is_overloaded = self.is_too_busy_for(&job);
        let is_new_id = self.unanswered.insert(&job);
        if !is_new_id {
            self.refuse(Goodbye::new(GoodbyeReason::ProtocolError, "a request id was used twice"));
            return;
        }

        if is_overloaded {
            // An early refusal leaves the client time to proceed without the blocks.
            self.short_replies.extend(job.map(|requested| requested.refuse(BlockStatus::Overloaded)));
        } else {
            self.queue.push_back(job);
        }
    }

    /// Whether a new get would exceed the limit of requested blocks, or wait too long for the blocks before it.
    fn is_too_busy_for(&self, job: &GetJob) -> bool {
        if self.unanswered.block_count() + job.blocks_left() > CONNECTION_BLOCKS_REQUESTED_MAX {
            return true;
        }
        let unanswered_ahead = self.unanswered.blocks_ahead(job, &self.queue);
        let blocks_ahead = unanswered_ahead.saturating_add(self.window.unread_blocks());
        let now = Instant::now();
        self.response_rate.exceeds_deadline(blocks_ahead, job.time_left(now), now)
    }

    /// Stops the lookups of a request that the client has cancelled, and confirms that on an RDMA connection.
    /// [`Self::push_block`] later drops the blocks that were looked up already.
    fn cancel(&mut self, request_id: u64) {
        self.traces.end(request_id);
        let was_open_get = self.unanswered.remove(request_id);
        if was_open_get {
            self.queue.remove(request_id);
        }

        // The client reuses the memory of the request after this confirmation (INV-FENCE). The device was given its
        // writes for this request earlier, so they arrive before this frame.
        if self.out_of_band.rdma.is_some() {
            self.short_replies.push_back(Reply::Frame { request_id, body: Body::Cancel });
        }
    }

    /// Starts closing the connection: drops all requests and all replies that are not in the batch yet, so that `goodbye` is
    /// sent next.
    fn refuse(&mut self, goodbye: Goodbye) {
        self.queue.clear();
        self.unanswered.clear();
        self.pending_replies.clear();
        self.short_replies.clear();
        self.found_blocks.clear();
        self.goodbye = Some(goodbye);
    }

    /// Starts as many lookups as the budget allows: the most urgent gets first, and equally urgent ones round-robin, block by
    /// block.
    fn start_lookups(&mut self, cx: &mut Context<'_>) {
        let now = Instant::now();
        while self.short_replies.len() < RESPONSE_QUEUE_MAX {
            let Some(mut job) = self.queue.pop() else { return };
            let refusal = job.refusal(now);
            let Some(entry) = job.peek() else { continue };
            let payload_bytes_max = self.payload_len_max(entry);
            // A refused block has no payload, and therefore needs no budget.
            if refusal.is_none() && !self.budget.fits(payload_bytes_max) {
                self.queue.push_front(job);
                return;
            }

            let Some(requested) = job.next() else { continue };
            self.queue.push_back(job);
            if let Some(status) = refusal {
                self.short_replies.push_back(requested.refuse(status));
                continue;
            }

            let charge = self.budget.charge(payload_bytes_max);
            // Each lookup is polled once here, so that a memory hit is returned without waiting for the task's next poll.
            let mut lookup = self.lookup(requested, charge);
            match lookup.as_mut().poll(cx) {
                Poll::Ready(reply) => self.queue_reply(reply),
                Poll::Pending => self.pending_replies.push(Box::pin(in_own_task(lookup))),
            }
        }
    }

    /// Returns the bytes to charge to the budget for a block before its lookup. That is usually the capacity of the
    /// client's buffer. If the buffer accepts any length, the service is asked, so that not every block counts as the
    /// longest possible one.
    fn payload_len_max(&self, entry: &GetEntry) -> usize {
        let capacity = entry.capacity as usize;
        if capacity < BLOCK_BYTES_MAX {
            return capacity;
        }
        self.service.payload_len(self.namespace, entry.key).unwrap_or(BLOCK_BYTES_MAX)
    }

    /// Returns a future that gets one block from the service, and yields the reply for the client. At the get's deadline,
    /// that reply is `DeadlineExceeded`. `charge` is the block's share of the connection's budget.
    fn lookup(&self, requested: RequestedBlock, charge: BudgetCharge) -> ReplyFuture<S::Lease> {
        let service = Arc::clone(&self.service);
        let namespace = self.namespace;
        let trace = self.traces.trace_of(requested.request_id);
        Box::pin(async move {
            let request = GetRequest { key: requested.entry.key, urgency: requested.urgency, trace };
            let get = service.get(namespace, request, requested.deadline);
            // The timer starts only if the lookup does not complete when it is first polled.
            match tokio::time::timeout_at(requested.deadline.into(), get).await {
                Ok(Ok(hit)) => requested.answer(hit, charge),
                Ok(Err(status)) => requested.refuse(status),
                Err(_) => requested.refuse(BlockStatus::DeadlineExceeded),
            }
        })
    }

    /// Moves as many replies to the batch as fit into one write, and drops the replies to cancelled requests. Replies
    /// without a payload go first. Found blocks follow as long as the client has not too many unread bytes.
    fn fill_batch(&mut self) {
        let now = Instant::now();
        // The incarnation is read after the lookups, so that the client detects a new incarnation that started during the
        // lookups (INV-FENCE).
        let has_replies = !self.short_replies.is_empty() || !self.found_blocks.is_empty();
        let incarnation = if has_replies { self.service.peer_info().incarnation } else { Incarnation(0) };

        while !self.batch.is_full() {
            let Some(reply) = self.short_replies.pop_front() else { break };
            match reply {
                Reply::Block(reply) => self.push_block(reply, incarnation, now),
                Reply::Put { request_id, entry } => self.push_put_done(request_id, entry),
                Reply::Frame { request_id, body } => self.batch.push(request_id, &body, None),
            }
        }

        while !self.batch.is_full() {
            let Some(block) = self.found_blocks.pop_front() else { break };
            // A late or cancelled block does not wait for the window, because its payload is not sent.
            let is_wanted =
                block.requested.deadline > now && self.unanswered.contains(block.requested.request_id);
            if is_wanted {
                self.space_wait_end = self.wait_for_space_until(&block, now);
                if !self.window.is_open() || self.space_wait_end.is_some() {
                    self.found_blocks.push_front(block);
                    break;
                }
                self.window.record_admitted(now);
            }
            self.push_block(block, incarnation, now);
        }

        // The time in which the connection has nothing to do must not lower its measured rate.
        if self.unanswered.is_empty() && !self.window.is_behind() {
            self.response_rate.pause();
        }
    }

    /// Returns until when a found block should wait for space in the client's bounce buffer; `None` if it need not wait.
    fn wait_for_space_until(&self, found: &BlockReply<S::Lease>, now: Instant) -> Option<Instant> {
        let leases = self.out_of_band.leases.as_ref()?;
        leases.wait_for_space_until(found.block.block_len as usize, now)
    }

    /// Appends the response for one get block to the batch, unless the get was cancelled. The response reports `incarnation`
    /// as the node's incarnation. A block found after its deadline gets `DeadlineExceeded`.
    fn push_block(&mut self, reply: BlockReply<S::Lease>, incarnation: Incarnation, now: Instant) {
        let BlockReply { requested, mut block, mut payload } = reply;
        let is_awaited = self.unanswered.record_answer(requested.request_id);
        if !is_awaited {
            return;
        }

        // After the deadline the client would discard the bytes.
        if payload.is_some() && requested.deadline <= now {
            block = GetBlock::refusal(requested.index, requested.entry.key, BlockStatus::DeadlineExceeded);
            payload = None;
        }
        block.incarnation = incarnation;

        // Blocks that were refused or given up show nothing about the rate at which the connection delivers.
        if !matches!(block.status, BlockStatus::Overloaded | BlockStatus::DeadlineExceeded) {
            self.response_rate.record_answer(now);
        }
        let hit = block.tier.map(|tier| TracedHit { tier, len_bytes: block.block_len });
        self.traces.record_answer(requested.request_id, block.status, hit);

        match payload {
            Some(payload) => self.push_hit(&requested, block, payload),
            None => self.batch.push(requested.request_id, &Body::GetBlock(block), None),
        }
    }

    /// Appends the response for a hit. The bytes reach the client by the first method that works: a shared memory lease, an
    /// RDMA write, or the stream.
    fn push_hit(&mut self, requested: &RequestedBlock, block: GetBlock, mut payload: ChargedLease<S::Lease>) {
        let request_id = requested.request_id;

        if let Some(leases) = &mut self.out_of_band.leases {
            let hold = Duration::from_millis(u64::from(LEASE_HOLD_MS) + LEASE_GRACE_MS);
            match leases.grant(payload.lease, requested.deadline + hold) {
                Ok(GrantedLease { lease_id, offset, copy }) => {
                    let body =
                        Body::LeasedBlock(LeasedBlock { block, lease_id, offset, hold_ms: LEASE_HOLD_MS });
                    let Some(copy) = copy else { return self.batch.push(request_id, &body, None) };
                    self.pending_replies.push(Box::pin(process_bytes(block.block_len as usize, move || {
                        copy.run();
                        Reply::Frame { request_id, body }
                    })));
                    return;
                }
                Err(returned) => payload.lease = returned,
            }
        }

        if let Some(rdma) = &self.out_of_band.rdma
            && let Some(place) = requested.place
        {
            match rdma.write_block(payload, place) {
                Ok(()) => {
                    let placed = Body::PlacedBlock(PlacedBlock(block));
                    self.batch.push_out_of_band(request_id, &placed, block.block_len as usize);
                    return;
                }
                Err(returned) => payload = returned,
            }
        }

        self.window.record_sent(payload.as_ref().len());
        self.batch.push(request_id, &Body::GetBlock(block), Some(payload));
    }

    /// Appends one `PutDone` frame to the batch. It holds the response `first`, plus the responses for the same put from the
    /// front of `short_replies`, so that they need no separate frames.
    fn push_put_done(&mut self, request_id: u64, first: PutEntry) {
        let mut entries = vec![first];
        while entries.len() < CHAIN_BLOCKS_MAX
            && let Some(Reply::Put { request_id: next_request_id, entry }) = self.short_replies.front()
            && *next_request_id == request_id
        {
            entries.push(*entry);
            self.short_replies.pop_front();
        }

        for entry in &entries {
            // `Overloaded` is not a block's final response, because the client resends the block.
            if entry.status != BlockStatus::Overloaded {
                self.traces.record_answer(request_id, entry.status, None);
            }
        }
        self.batch.push(request_id, &Body::PutDone(PutDone { entries }), None);
    }
}

/// Returns the status to send for an error of the service. That is the error itself, except that `Ok` from a faulty
/// service becomes `IoError`, because the client would take it for a success.
pub(super) fn failure_status(error: BlockStatus) -> BlockStatus {
    if error == BlockStatus::Ok { BlockStatus::IoError } else { error }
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
