//! Client-side request state and response verification for a connection, without I/O.
//!
//! The session reads no clock and no socket. The caller passes frames as values and the time as an argument, and each
//! request's [`OutcomeSink`] receives the outcomes. Every transport uses the session, so that one place enforces
//! INV-BYTES and INV-FENCE.

#[cfg(test)]
mod network_tests;
mod request;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::time::{Duration, Instant};

use hearth_proto::frame::{
    BlockStatus, Body, Get, GetBlock, GetEntry, KeysRequest, PutDone, Retain, TierBits,
};
use hearth_proto::limits::{CALL_DEADLINE_MS_MAX, CHAIN_BLOCKS_MAX, CONNECTION_REQUESTS_MAX};
use hearth_proto::{BlockKey, Generation, Incarnation, Retention, Tier, Urgency, planted_bug};

use crate::buffer::{BlockBuf, TransitMemory, TransitSlot};
pub use crate::transport::RequestOutcome;
use crate::transport::{BlockMetadata, GetCompletion, GetItem, PutAck, PutCompletion, PutItem};
use request::{
    AdmissionCriteria, ExpectedReply, OpenRequest, PendingBlock, PendingGet, refused_get, refused_put,
};

/// Period over which a server counts a connection's block responses to measure its rate. The client shares the value, because
/// the server's reason for refusing a get lasts until it has measured another rate.
pub(crate) const RATE_WINDOW_MS: u64 = 20;

/// Receives the outcomes of one request.
pub trait OutcomeSink {
    /// Takes one outcome. It must not call the session.
    fn deliver(&self, outcome: RequestOutcome);
}

/// A response that the protocol does not allow. The transport closes the connection, because the peer is faulty.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the message of each variant explains its fields")]
pub enum ProtocolViolation {
    /// The response refers to a request that was never sent.
    #[error("the peer responded to request {0}, which was never sent")]
    UnknownRequest(u64),
    /// The response type does not match the request.
    #[error("the peer's response to request {0} has the wrong type")]
    WrongKind(u64),
    /// The response refers to a block that is not in the request, or that already has a response.
    #[error("the peer sent an unexpected response for block {index} of request {request_id}")]
    UnexpectedBlock {
        request_id: u64,
        /// Index of the block.
        index: u32,
    },
    /// The payload is longer than the capacity that the request stated.
    #[error("block {index} of request {request_id} exceeds the capacity of its buffer")]
    Oversize {
        request_id: u64,
        /// Index of the block.
        index: u32,
    },
    /// The response and the request have different key counts.
    #[error("the peer's response to request {0} has the wrong number of keys")]
    WrongCount(u64),
}

/// How the transport handles a block's payload.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "the caller destructures it at once")]
pub enum PayloadAction {
    /// Receive it with [`IncomingBlock::write`], then report it with [`Session::finish_block`].
    Receive(IncomingBlock),
    /// Read it and discard it.
    Discard,
}

/// A block whose payload is being received into the caller's buffer.
#[derive(Debug)]
pub struct IncomingBlock {
    request_id: u64,
    index: u32,
    buffer: BlockBuf,
    /// The memory into which the node was asked to write the block.
    transit: Option<TransitMemory>,
    len: u32,
    crc32: u32,
    tier: Tier,
    generation: Generation,
    deadline: Instant,
}

impl IncomingBlock {
    /// Calls `write` with the slices of the caller's buffer that the payload still has to fill after its first `filled`
    /// bytes, and returns its result. Returns `None` if the buffer is an engine's memory that may no longer be written.
    pub fn write<R>(
        &mut self,
        filled: usize,
        write: impl FnOnce(&mut dyn Iterator<Item = &mut [u8]>) -> R,
    ) -> Option<R> {
        self.buffer.write(filled..self.payload_len(), write)
    }

    /// Returns the checksum that the node has stored with the block.
    pub(crate) fn crc32(&self) -> u32 {
        self.crc32
    }

    /// Whether `crc32` is the checksum that the node has stored with the block.
    pub(crate) fn has_checksum(&self, crc32: u32) -> bool {
        self.crc32 == crc32
    }

    /// Takes the memory into which the node was asked to write the block.
    pub(crate) fn take_transit(&mut self) -> Option<TransitMemory> {
        self.transit.take()
    }

    /// The buffer itself, for transports that do not receive the payload through [`IncomingBlock::write`].
    pub(crate) fn buffer(&mut self) -> &mut BlockBuf {
        &mut self.buffer
    }

    /// Returns the length of the payload in bytes.
    pub(crate) fn payload_len(&self) -> usize {
        self.len as usize
    }

    /// Returns the request's deadline. After it, the transport may drop this block half filled, and discard the rest of the
    /// payload.
    pub fn deadline(&self) -> Instant {
        self.deadline
    }
}

/// The state machine for all open requests on one connection.
///
/// Its methods fall into three groups:
///
/// - `open_get`, `open_put`, `open_contains`, `open_remove`, `open_demote` and `open_retain` start a request. They return
///   the frame to send. For a put, the caller sends each block for which [`Session::awaits_put`] is true.
/// - The `handle_` methods and [`Session::finish_block`] process the peer's responses, and deliver outcomes to the requests'
///   sinks. After an error, the caller closes the connection.
/// - [`Session::abandon`] completes one request, and [`Session::end`] all of them. The caller must call `end` when the
///   connection has closed.
pub struct Session<R> {
    next_id: u64,
    requests: HashMap<u64, OpenRequest<R>>,
    /// The status with which requests are refused, once the session has ended.
    end_status: Option<BlockStatus>,
    /// Slots of abandoned gets that the peer's device may still write into, by request.
    withheld: HashMap<u64, Vec<TransitSlot>>,
    /// The last get that the peer refused because it was overloaded.
    last_refusal: Option<AdmissionCriteria>,
}

impl<R: OutcomeSink> Default for Session<R> {
    fn default() -> Self {
        Self {
            next_id: 1,
            requests: HashMap::new(),
            end_status: None,
            withheld: HashMap::new(),
            last_refusal: None,
        }
    }
}

impl<R: OutcomeSink> Session<R> {
    /// Returns the status with which a new request for `count` blocks fails without being sent. Returns `None` if the
    /// request may be sent.
    fn refusal(&self, count: usize, now: Instant, deadline: Instant) -> Option<BlockStatus> {
        if let Some(status) = self.end_status {
            Some(status)
        } else if count > CHAIN_BLOCKS_MAX {
            Some(BlockStatus::BadRequest)
        } else if deadline <= now {
            Some(BlockStatus::DeadlineExceeded)
        } else if self.requests.len() + self.withheld.len() >= CONNECTION_REQUESTS_MAX {
            // `withheld` lists the abandoned gets whose memory the peer's RDMA device may still write to. They count
            // against the limit until the peer has confirmed their cancellation.
            Some(BlockStatus::Overloaded)
        } else {
            None
        }
    }

    /// Records a new open request that awaits `reply` and delivers its outcomes to `sink`. Returns the id of the request.
    fn insert(&mut self, reply: ExpectedReply, sink: R) -> u64 {
        let request_id = self.next_id;
        self.next_id += 1;
        self.requests.insert(request_id, OpenRequest::new(reply, sink));
        request_id
    }

    /// Opens a get, and returns its id and the frame that the caller has to send. `expected` is the node incarnation that
    /// must respond, or zero for any. `sink` receives one outcome per entry in `items`.
    ///
    /// # Errors
    /// Completions for all blocks, if the request is refused or has no blocks.
    pub fn open_get(
        &mut self,
        items: Vec<GetItem>,
        expected: Incarnation,
        urgency: Urgency,
        now: Instant,
        deadline: Instant,
        sink: R,
    ) -> Result<(u64, Get), Vec<RequestOutcome>> {
        if let Some(status) = self.refusal(items.len(), now, deadline) {
            return Err(refused_get(items, status));
        }
        if items.is_empty() {
            return Err(Vec::new());
        }

        // A frame cannot state a longer deadline, and the peer's leases end relative to the deadline in the frame.
        let deadline = deadline.min(now + Duration::from_millis(CALL_DEADLINE_MS_MAX));
        let criteria = AdmissionCriteria { requested_at: now, deadline, urgency, block_count: items.len() };
        if self.expects_refusal_of(&criteria) {
            return Err(refused_get(items, BlockStatus::Overloaded));
        }

        let mut entries = Vec::with_capacity(items.len());
        let mut blocks = Vec::with_capacity(items.len());
        for mut item in items {
            // From now on, the node's RDMA device may write to the block's registered memory.
            if let Some(slot) = item.buffer.transit() {
                slot.expose();
            }
            let capacity = u32::try_from(item.buffer.capacity()).unwrap_or(u32::MAX);
            entries.push(GetEntry { key: item.key, capacity });
            blocks.push(PendingBlock::awaiting(item));
        }

        let request_id = self.insert(ExpectedReply::Get(PendingGet { blocks, expected, criteria }), sink);
        let deadline_ms = remaining_ms(now, deadline);
        Ok((request_id, Get { deadline_ms, urgency, incarnation: expected, entries }))
    }

    /// Whether the peer would refuse a get with these properties as overloaded, because it has just refused a get that
    /// needed no more. The session then fails the get without sending it.
    fn expects_refusal_of(&self, criteria: &AdmissionCriteria) -> bool {
        // The peer refused because of earlier requests. Once they have all completed, it has capacity again.
        if self.requests.is_empty() {
            return false;
        }
        self.last_refusal.is_some_and(|refused| refused.implies_refusal_of(criteria))
    }

    /// Opens a put, and returns its id. `sink` receives one outcome per entry in `items`. Blocks that the peer cannot accept,
    /// such as those longer than `block_bytes_max`, fail immediately. The caller sends every remaining block, as long as
    /// [`Session::awaits_put`] is true for it.
    ///
    /// # Errors
    /// Completions for all blocks, if the request is refused.
    pub fn open_put(
        &mut self,
        items: &[PutItem],
        block_bytes_max: usize,
        now: Instant,
        deadline: Instant,
        sink: R,
    ) -> Result<u64, Vec<RequestOutcome>> {
        if let Some(status) = self.refusal(items.len(), now, deadline) {
            return Err(refused_put(items.len(), status));
        }

        let mut awaited = Vec::with_capacity(items.len());
        for (index, item) in (0..).zip(items) {
            let refusal = put_item_refusal(item, block_bytes_max);
            awaited.push(refusal.is_none());
            if let Some(status) = refusal {
                sink.deliver(RequestOutcome::Put(PutCompletion { index, result: Err(status) }));
            }
        }

        let request_id = self.insert(ExpectedReply::Put(awaited), sink);
        // The request is complete already if it has no block to send.
        self.forget_if_complete(request_id);
        Ok(request_id)
    }

    /// Starts a `Contains` and returns its id and the frame to send.
    ///
    /// # Errors
    /// The status with which the request is refused.
    pub fn open_contains(
        &mut self,
        keys: Vec<BlockKey>,
        now: Instant,
        deadline: Instant,
        sink: R,
    ) -> Result<(u64, Body), BlockStatus> {
        let reply = ExpectedReply::Contains { key_count: keys.len() };
        let (request_id, request) = self.open_keys(reply, keys, now, deadline, sink)?;
        Ok((request_id, Body::Contains(request)))
    }

    /// Starts a `Remove` and returns its id and the frame to send.
    ///
    /// # Errors
    /// The status with which the request is refused.
    pub fn open_remove(
        &mut self,
        keys: Vec<BlockKey>,
        now: Instant,
        deadline: Instant,
        sink: R,
    ) -> Result<(u64, Body), BlockStatus> {
        let reply = ExpectedReply::Remove { key_count: keys.len() };
        let (request_id, request) = self.open_keys(reply, keys, now, deadline, sink)?;
        Ok((request_id, Body::Remove(request)))
    }

    /// Starts a `Demote` and returns its id and the frame to send. The node responds in the same format as for a `Remove`.
    ///
    /// # Errors
    /// The status with which the request is refused.
    pub fn open_demote(
        &mut self,
        keys: Vec<BlockKey>,
        now: Instant,
        deadline: Instant,
        sink: R,
    ) -> Result<(u64, Body), BlockStatus> {
        let reply = ExpectedReply::Remove { key_count: keys.len() };
        let (request_id, request) = self.open_keys(reply, keys, now, deadline, sink)?;
        Ok((request_id, Body::Demote(request)))
    }

    /// Starts a `Retain` and returns its id and the frame to send. The node responds in the same format as for a `Remove`.
    ///
    /// # Errors
    /// The status with which the request is refused.
    pub fn open_retain(
        &mut self,
        keys: Vec<BlockKey>,
        retention: Retention,
        now: Instant,
        deadline: Instant,
        sink: R,
    ) -> Result<(u64, Body), BlockStatus> {
        let reply = ExpectedReply::Remove { key_count: keys.len() };
        let (request_id, request) = self.open_keys(reply, keys, now, deadline, sink)?;
        Ok((request_id, Body::Retain(Retain { retention, request })))
    }

    /// Starts a request that names only keys, and returns its id and the common part of its frame.
    fn open_keys(
        &mut self,
        reply: ExpectedReply,
        keys: Vec<BlockKey>,
        now: Instant,
        deadline: Instant,
        sink: R,
    ) -> Result<(u64, KeysRequest), BlockStatus> {
        if let Some(status) = self.refusal(keys.len(), now, deadline) {
            return Err(status);
        }
        let request_id = self.insert(reply, sink);
        Ok((request_id, KeysRequest { deadline_ms: remaining_ms(now, deadline), keys }))
    }

    /// Whether a put block still awaits its response, and therefore has to be sent.
    pub fn awaits_put(&self, request_id: u64, index: u32) -> bool {
        let Some(request) = self.requests.get(&request_id) else { return false };
        let ExpectedReply::Put(awaited) = &request.reply else { return false };
        awaited.get(index as usize) == Some(&true)
    }

    /// Whether the connection has closed. Every later request is refused.
    pub fn has_ended(&self) -> bool {
        self.end_status.is_some()
    }

    /// Returns the number of requests that are not complete.
    #[cfg(test)]
    fn open_request_count(&self) -> usize {
        self.requests.len()
    }

    /// Verifies the peer's response for one block in a get, and returns what the transport does with the block's
    /// `payload_len` bytes.
    ///
    /// If the response is valid and has the block, the transport gets the caller's buffer to receive the payload. Otherwise
    /// the block completes with an error here, and the payload is discarded. A response to an abandoned get is discarded too.
    ///
    /// # Errors
    /// [`ProtocolViolation`]; the transport closes the connection.
    pub fn handle_get_block(
        &mut self,
        request_id: u64,
        block: &GetBlock,
        payload_len: u32,
    ) -> Result<PayloadAction, ProtocolViolation> {
        let Some(request) = self.find_request(request_id)? else { return Ok(PayloadAction::Discard) };
        let ExpectedReply::Get(get) = &mut request.reply else {
            return Err(ProtocolViolation::WrongKind(request_id));
        };
        let criteria = get.criteria;
        let index = block.index;
        let Some(pending) = get.blocks.get_mut(index as usize) else {
            return Err(ProtocolViolation::UnexpectedBlock { request_id, index });
        };
        let PendingBlock::Awaiting(item) = pending else {
            return Err(ProtocolViolation::UnexpectedBlock { request_id, index });
        };
        if payload_len as usize > item.buffer.capacity() {
            return Err(ProtocolViolation::Oversize { request_id, index });
        }

        // The node's RDMA device writes a block before the response, or not at all, so the registered memory needs no further
        // protection.
        let transit = item.buffer.transit().take().map(TransitSlot::into_memory);
        let mut buffer = std::mem::take(&mut item.buffer);
        match verify_answer(block, payload_len, item.key, get.expected) {
            Ok(tier) => {
                *pending = PendingBlock::Receiving;
                Ok(PayloadAction::Receive(IncomingBlock {
                    request_id,
                    index,
                    buffer,
                    transit,
                    len: payload_len,
                    crc32: block.crc32,
                    tier,
                    generation: block.generation,
                    deadline: criteria.deadline,
                }))
            }
            Err(status) => {
                buffer.clear();
                *pending = PendingBlock::Done;
                let completion =
                    GetCompletion { index, buffer, block_len: block.block_len, result: Err(status) };
                request.complete(RequestOutcome::Get(completion));

                if status == BlockStatus::Overloaded {
                    self.last_refusal = Some(criteria);
                }
                self.forget_if_complete(request_id);
                Ok(PayloadAction::Discard)
            }
        }
    }

    /// Completes a block whose payload has arrived. `crc32` is the checksum that the transport has computed from the
    /// received bytes. If it differs from the stored checksum, the block fails with `Corrupt`. If the request was
    /// abandoned meanwhile, the buffer is dropped.
    pub fn finish_block(&mut self, incoming: IncomingBlock, crc32: u32) {
        let verified = if incoming.has_checksum(crc32) { Ok(()) } else { Err(BlockStatus::Corrupt) };
        self.complete_block(incoming, verified);
    }

    /// Delivers the outcome of a block that was being received, unless its request has finished meanwhile.
    fn complete_block(&mut self, incoming: IncomingBlock, verified: Result<(), BlockStatus>) {
        let IncomingBlock { request_id, index, mut buffer, len, tier, generation, .. } = incoming;
        let Some(request) = self.requests.get_mut(&request_id) else { return };
        let ExpectedReply::Get(get) = &mut request.reply else { return };
        let pending = &mut get.blocks[index as usize];
        debug_assert!(matches!(pending, PendingBlock::Receiving), "each block completes once");
        *pending = PendingBlock::Done;

        let result = match verified {
            Ok(()) => {
                buffer.set_len(len as usize);
                Ok(BlockMetadata { tier, generation, len: len as usize })
            }
            Err(status) => {
                buffer.clear();
                Err(status)
            }
        };
        request.complete(RequestOutcome::Get(GetCompletion { index, buffer, block_len: len, result }));
        self.forget_if_complete(request_id);
    }

    /// Whether the request of a received block is still open.
    pub(crate) fn is_wanted(&self, incoming: &IncomingBlock) -> bool {
        self.requests.contains_key(&incoming.request_id)
    }

    /// Completes a received block that could not be copied to its destination.
    pub(crate) fn fail_block(&mut self, incoming: IncomingBlock, status: BlockStatus) {
        self.complete_block(incoming, Err(status));
    }

    /// Processes the peer's responses for some blocks in a put, and delivers each block's outcome. Responses to an abandoned
    /// put are ignored.
    ///
    /// # Errors
    /// [`ProtocolViolation`]; the transport closes the connection.
    pub fn handle_put_done(&mut self, request_id: u64, done: &PutDone) -> Result<(), ProtocolViolation> {
        let Some(request) = self.find_request(request_id)? else { return Ok(()) };
        for entry in &done.entries {
            let index = entry.index;
            let ExpectedReply::Put(awaited) = &mut request.reply else {
                return Err(ProtocolViolation::WrongKind(request_id));
            };
            if awaited.get(index as usize) != Some(&true) {
                return Err(ProtocolViolation::UnexpectedBlock { request_id, index });
            }
            awaited[index as usize] = false;

            let result = match entry.status {
                // No stored block has the generation zero.
                BlockStatus::Ok if entry.generation.0 == 0 => Err(BlockStatus::Corrupt),
                BlockStatus::Ok => Ok(PutAck { generation: entry.generation, existed: entry.existed }),
                status => Err(status),
            };
            request.complete(RequestOutcome::Put(PutCompletion { index, result }));
        }
        self.forget_if_complete(request_id);
        Ok(())
    }

    /// Processes the response to a `Contains`.
    ///
    /// # Errors
    /// [`ProtocolViolation`]; the transport closes the connection.
    pub fn handle_contains_reply(
        &mut self,
        request_id: u64,
        tiers: Vec<TierBits>,
    ) -> Result<(), ProtocolViolation> {
        let Some(request) = self.find_request(request_id)? else { return Ok(()) };
        let ExpectedReply::Contains { key_count } = request.reply else {
            return Err(ProtocolViolation::WrongKind(request_id));
        };
        if tiers.len() != key_count {
            return Err(ProtocolViolation::WrongCount(request_id));
        }

        request.complete(RequestOutcome::Contains(tiers));
        self.requests.remove(&request_id);
        Ok(())
    }

    /// Processes the response to a `Remove`, a `Demote` or a `Retain`.
    ///
    /// # Errors
    /// [`ProtocolViolation`]; the transport closes the connection.
    pub fn handle_remove_reply(
        &mut self,
        request_id: u64,
        statuses: Vec<BlockStatus>,
    ) -> Result<(), ProtocolViolation> {
        let Some(request) = self.find_request(request_id)? else { return Ok(()) };
        let ExpectedReply::Remove { key_count } = request.reply else {
            return Err(ProtocolViolation::WrongKind(request_id));
        };
        if statuses.len() != key_count {
            return Err(ProtocolViolation::WrongCount(request_id));
        }

        request.complete(RequestOutcome::Remove(statuses));
        self.requests.remove(&request_id);
        Ok(())
    }

    /// Returns the open request that a response refers to. Returns `None` if the request is no longer open, because a
    /// response may arrive after its request was abandoned. An id that was never used violates the protocol.
    fn find_request(&mut self, request_id: u64) -> Result<Option<&mut OpenRequest<R>>, ProtocolViolation> {
        let was_opened = (1..self.next_id).contains(&request_id);
        if was_opened {
            Ok(self.requests.get_mut(&request_id))
        } else {
            Err(ProtocolViolation::UnknownRequest(request_id))
        }
    }

    fn forget_if_complete(&mut self, request_id: u64) {
        if self.requests.get(&request_id).is_some_and(OpenRequest::is_complete) {
            self.requests.remove(&request_id);
        }
    }

    /// Whether the session keeps registered memory of an abandoned get, because the peer has not yet confirmed that its
    /// RDMA device has stopped writing there.
    pub(crate) fn is_withheld(&self, request_id: u64) -> bool {
        self.withheld.contains_key(&request_id)
    }

    /// Abandons a request, and returns an outcome with `status` for each part that still awaits a response. The sink does not
    /// receive these outcomes, and later responses are discarded. Returns `None` if the request was complete already.
    ///
    /// Registered memory that the peer's RDMA device may still write to is not reused until [`Session::handle_cancel`].
    pub fn abandon(&mut self, request_id: u64, status: BlockStatus) -> Option<Vec<RequestOutcome>> {
        let request = self.requests.remove(&request_id)?;
        let mut outcomes = request.into_unanswered(status);

        let mut slots = Vec::new();
        for outcome in &mut outcomes {
            if let Some(slot) = take_transit(outcome) {
                slots.push(slot);
            }
        }
        self.withhold(request_id, slots);
        Some(outcomes)
    }

    /// Keeps the slots of an abandoned get from being reused while the peer's device may write into them (INV-FENCE).
    fn withhold(&mut self, request_id: u64, slots: Vec<TransitSlot>) {
        planted_bug!(SlotReusedBeforeConfirmation => return free_slots(slots));
        if !slots.is_empty() {
            self.withheld.insert(request_id, slots);
        }
    }

    /// Processes the peer's confirmation that it has stopped working on a request, and frees the registered memory that its
    /// RDMA device could write to until now. Blocks that are still missing complete with `DeadlineExceeded`.
    ///
    /// # Errors
    /// [`ProtocolViolation`]; the transport closes the connection.
    pub fn handle_cancel(&mut self, request_id: u64) -> Result<(), ProtocolViolation> {
        let mut slots = self.withheld.remove(&request_id).unwrap_or_default();
        if let Some(request) = self.find_request(request_id)? {
            for mut outcome in request.take_unanswered(BlockStatus::DeadlineExceeded) {
                if let Some(slot) = take_transit(&mut outcome) {
                    slots.push(slot);
                }
                request.sink.deliver(outcome);
            }
            self.requests.remove(&request_id);
        }
        free_slots(slots);
        Ok(())
    }

    /// Ends the session: completes all open requests with `status`, and refuses later ones with it.
    pub fn end(&mut self, status: BlockStatus) {
        // A second call does not replace the reason of the first one.
        self.end_status.get_or_insert(status);
        self.withheld.clear();
        for (_, mut request) in self.requests.drain() {
            for mut outcome in request.take_unanswered(status) {
                // The peer's device may still write to the slot, so dropping it keeps its memory until the queue pair is
                // destroyed.
                drop(take_transit(&mut outcome));
                request.sink.deliver(outcome);
            }
        }
    }
}

/// Returns the status with which a put block fails without being sent, or `None` if the block is valid. `block_bytes_max` is
/// the largest block size that the peer accepts.
fn put_item_refusal(item: &PutItem, block_bytes_max: usize) -> Option<BlockStatus> {
    if item.payload.is_empty() {
        return Some(BlockStatus::BadRequest);
    }
    // The frame without a payload cannot name a namespace.
    if item.is_stored && item.copy_of.is_some() {
        return Some(BlockStatus::BadRequest);
    }
    if item.payload.len() > block_bytes_max {
        return Some(BlockStatus::TooLarge);
    }
    None
}

/// Verifies that a response announces the block with `key`, from the `expected` incarnation. Returns the block's tier, or the
/// status with which it fails. The checksum is verified later, when the payload has arrived.
fn verify_answer(
    block: &GetBlock,
    payload_len: u32,
    key: BlockKey,
    expected: Incarnation,
) -> Result<Tier, BlockStatus> {
    if block.status != BlockStatus::Ok {
        return Err(block.status);
    }

    // The node registered again between the request and the response (INV-FENCE).
    let accepts_any_incarnation = expected.0 == 0;
    if !accepts_any_incarnation && block.incarnation != expected {
        return Err(BlockStatus::Stale);
    }

    // Bytes from another block, or from a slot that was never written (INV-BYTES, INV-FENCE).
    if block.key != key || block.generation.0 == 0 || payload_len == 0 {
        return Err(BlockStatus::Corrupt);
    }
    block.tier.ok_or(BlockStatus::Corrupt)
}

/// Frees the slots that the peer's RDMA device no longer writes to. Merely dropping a slot would withhold its memory until
/// the connection closes.
fn free_slots(slots: Vec<TransitSlot>) {
    for slot in slots {
        drop(slot.into_memory());
    }
}

/// Removes the slot for the peer's RDMA device from the buffer of an outcome, if it has one.
fn take_transit(outcome: &mut RequestOutcome) -> Option<TransitSlot> {
    match outcome {
        RequestOutcome::Get(completion) => completion.buffer.transit().take(),
        _ => None,
    }
}

/// Returns the milliseconds from `now` to `deadline`, for a frame's `deadline_ms`. The result is at least 1, and at most the
/// maximum call deadline.
pub fn remaining_ms(now: Instant, deadline: Instant) -> u32 {
    let left_ms = deadline.saturating_duration_since(now).as_millis();
    let stated_ms = left_ms.clamp(1, u128::from(CALL_DEADLINE_MS_MAX));
    u32::try_from(stated_ms).expect("the longest deadline fits 32 bits")
}
