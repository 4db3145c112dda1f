//! Client-side state of a connection's requests, and the verification of answers, without I/O.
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
use hearth_proto::{BlockKey, Generation, Incarnation, Retention, Tier, Urgency};

use crate::buffer::{BlockBuf, TransitMemory, TransitSlot};
use crate::gpu::PlantedBug;
pub use crate::transport::RequestOutcome;
use crate::transport::{BlockMetadata, GetCompletion, GetItem, PutAck, PutCompletion, PutItem};
use request::refused_put;
use request::{AdmissionCriteria, ExpectedReply, OpenRequest, PendingBlock, PendingGet};

/// Period over which a connection counts blocks to measure the rate at which it receives them.
pub(crate) const RATE_WINDOW_MS: u64 = 20;

/// Receives the outcomes of one request.
pub trait OutcomeSink {
    /// Takes one outcome. It must not call the session.
    fn deliver(&self, outcome: RequestOutcome);
}

/// An answer that the protocol does not allow. The transport closes the connection, because the peer is faulty.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the message of each variant explains its fields")]
pub enum ProtocolViolation {
    /// The answer refers to a request that was never sent.
    #[error("the peer answered request {0}, which was never sent")]
    UnknownRequest(u64),
    /// The type of the answer does not fit the request.
    #[error("the peer's answer to request {0} has the wrong type")]
    WrongKind(u64),
    /// The answer refers to a block that the request does not have, or that was answered before.
    #[error("the peer answered block {index} of request {request_id}, which awaits no answer")]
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
    /// The answer has another number of keys than the request.
    #[error("the peer's answer to request {0} has the wrong number of keys")]
    WrongCount(u64),
}

/// How the transport handles the payload of a block.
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
    /// Passes the destination of the payload, behind its first `filled` bytes, to `write`, in one or more pieces.
    /// `None` if the caller has revoked the destination.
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

    /// Returns the deadline of the request. After it, the transport may drop this block half filled, and discard the
    /// rest of the payload.
    pub fn deadline(&self) -> Instant {
        self.deadline
    }
}

/// State machine of all open requests of one connection.
///
/// Its methods are of three kinds:
///
/// - `open_get`, `open_put`, `open_contains`, `open_remove` and `open_demote` start a request. They return the frame to send. For a
///   put, the caller sends each block for which [`Session::awaits_put`] is true.
/// - The `handle_` methods and [`Session::finish_block`] take answers of the peer, and deliver outcomes to the sinks of
///   the requests. After an error, the caller closes the connection.
/// - [`Session::abandon`] completes one request, and [`Session::end`] all of them. The caller must call `end` when the
///   connection has ended.
pub struct Session<R> {
    next_id: u64,
    requests: HashMap<u64, OpenRequest<R>>,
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
    /// Returns why a request for `count` blocks is refused, if it is.
    fn refusal(&self, count: usize, now: Instant, deadline: Instant) -> Option<BlockStatus> {
        if let Some(status) = self.end_status {
            Some(status)
        } else if count > CHAIN_BLOCKS_MAX {
            Some(BlockStatus::BadRequest)
        } else if deadline <= now {
            Some(BlockStatus::DeadlineExceeded)
        } else if self.requests.len() + self.withheld.len() >= CONNECTION_REQUESTS_MAX {
            Some(BlockStatus::Overloaded)
        } else {
            None
        }
    }

    fn insert(&mut self, reply: ExpectedReply, sink: R) -> u64 {
        let request_id = self.next_id;
        self.next_id += 1;
        self.requests.insert(request_id, OpenRequest::new(reply, sink));
        request_id
    }

    /// Starts a get and returns its id and the frame to send.
    ///
    /// # Errors
    /// The completions of all blocks, if the request is refused or has no blocks.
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
            return Err(request::refused_get(items, status));
        }
        if items.is_empty() {
            return Err(Vec::new());
        }
        // The peer knows no longer deadline, and its leases end relative to the deadline that it knows.
        let deadline = deadline.min(now + Duration::from_millis(CALL_DEADLINE_MS_MAX));
        let criteria = AdmissionCriteria { requested_at: now, deadline, urgency, block_count: items.len() };
        // The peer refused because of earlier requests. Once none of them is open, it has time again.
        if !self.requests.is_empty()
            && self.last_refusal.is_some_and(|refused| refused.implies_refusal_of(&criteria))
        {
            return Err(request::refused_get(items, BlockStatus::Overloaded));
        }
        let mut entries = Vec::with_capacity(items.len());
        let mut blocks = Vec::with_capacity(items.len());
        for mut item in items {
            item.buffer.transit().iter_mut().for_each(TransitSlot::expose);
            let capacity = u32::try_from(item.buffer.capacity()).unwrap_or(u32::MAX);
            entries.push(GetEntry { key: item.key, capacity });
            blocks.push(PendingBlock::awaiting(item));
        }
        let request_id = self.insert(ExpectedReply::Get(PendingGet { blocks, expected, criteria }), sink);
        let deadline_ms = remaining_ms(now, deadline);
        Ok((request_id, Get { deadline_ms, urgency, incarnation: expected, entries }))
    }

    /// Starts a put. Blocks that the peer cannot accept complete at once. The caller sends each of the others as long
    /// as [`Session::awaits_put`] is true for it.
    ///
    /// # Errors
    /// The completions of all blocks, if the request is refused.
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
            let refused = match item.payload.len() {
                0 => Some(BlockStatus::BadRequest),
                // The frame without a payload cannot name a namespace.
                _ if item.is_stored && item.copy_of.is_some() => Some(BlockStatus::BadRequest),
                len if len > block_bytes_max => Some(BlockStatus::TooLarge),
                _ => None,
            };
            awaited.push(refused.is_none());
            if let Some(status) = refused {
                sink.deliver(RequestOutcome::Put(PutCompletion { index, result: Err(status) }));
            }
        }
        let request_id = self.insert(ExpectedReply::Put(awaited), sink);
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
        self.open_keys(ExpectedReply::Contains(keys.len()), keys, now, deadline, sink)
            .map(|(request_id, keys)| (request_id, Body::Contains(keys)))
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
        self.open_keys(ExpectedReply::Remove(keys.len()), keys, now, deadline, sink)
            .map(|(request_id, keys)| (request_id, Body::Remove(keys)))
    }

    /// Starts a `Demote` and returns its id and the frame to send. The node answers it in the same format as a
    /// `Remove`.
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
        self.open_keys(ExpectedReply::Remove(keys.len()), keys, now, deadline, sink)
            .map(|(request_id, keys)| (request_id, Body::Demote(keys)))
    }

    /// Starts a `Retain` and returns its id and the frame to send. The node answers it in the same format as a
    /// `Remove`.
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
        let reply = ExpectedReply::Remove(keys.len());
        let (request_id, request) = self.open_keys(reply, keys, now, deadline, sink)?;
        Ok((request_id, Body::Retain(Retain { retention, request })))
    }

    fn open_keys(
        &mut self,
        reply: ExpectedReply,
        keys: Vec<BlockKey>,
        now: Instant,
        deadline: Instant,
        sink: R,
    ) -> Result<(u64, KeysRequest), BlockStatus> {
        match self.refusal(keys.len(), now, deadline) {
            Some(status) => Err(status),
            None => {
                Ok((self.insert(reply, sink), KeysRequest { deadline_ms: remaining_ms(now, deadline), keys }))
            }
        }
    }

    /// Whether a block of a put still awaits its answer, and therefore has to be sent.
    pub fn awaits_put(&self, request_id: u64, index: u32) -> bool {
        match self.requests.get(&request_id).map(|request| &request.reply) {
            Some(ExpectedReply::Put(awaited)) => awaited.get(index as usize).is_some_and(|awaited| *awaited),
            _ => false,
        }
    }

    /// Whether the connection has ended. Every later request is refused.
    pub fn has_ended(&self) -> bool {
        self.end_status.is_some()
    }

    /// Returns the number of requests that are not complete.
    #[cfg(test)]
    fn open_request_count(&self) -> usize {
        self.requests.len()
    }

    /// Takes the answer for one block of a get, and returns how to handle the `payload_len` bytes behind it.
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
        let (expected, criteria) = (get.expected, get.criteria);
        let index = block.index;
        let pending = get
            .blocks
            .get_mut(index as usize)
            .ok_or(ProtocolViolation::UnexpectedBlock { request_id, index })?;
        let PendingBlock::Awaiting(item) = pending else {
            return Err(ProtocolViolation::UnexpectedBlock { request_id, index });
        };
        let len = payload_len as usize;
        if len > item.buffer.capacity() {
            return Err(ProtocolViolation::Oversize { request_id, index });
        }
        // A node writes a block before its answer, or not at all.
        let transit = item.buffer.transit().take().map(TransitSlot::into_memory);
        let failure = match (block.status, block.tier) {
            // The node registered again between the request and the answer (INV-FENCE).
            (BlockStatus::Ok, _) if expected.0 != 0 && block.incarnation != expected => BlockStatus::Stale,
            (BlockStatus::Ok, Some(tier)) if block.key == item.key && block.generation.0 != 0 && len > 0 => {
                let buffer = std::mem::take(&mut item.buffer);
                *pending = PendingBlock::Receiving;
                let (crc32, generation) = (block.crc32, block.generation);
                let incoming = IncomingBlock {
                    request_id,
                    index,
                    buffer,
                    transit,
                    len: payload_len,
                    crc32,
                    tier,
                    generation,
                    deadline: criteria.deadline,
                };
                return Ok(PayloadAction::Receive(incoming));
            }
            // Bytes of another block, or of a slot that was never written (INV-BYTES, INV-FENCE).
            (BlockStatus::Ok, _) => BlockStatus::Corrupt,
            (status, _) => status,
        };
        let mut buffer = std::mem::take(&mut item.buffer);
        buffer.clear();
        *pending = PendingBlock::Done;
        request.complete(RequestOutcome::Get(GetCompletion {
            index,
            buffer,
            block_len: block.block_len,
            result: Err(failure),
        }));
        if failure == BlockStatus::Overloaded {
            self.last_refusal = Some(criteria);
        }
        self.forget_if_complete(request_id);
        Ok(PayloadAction::Discard)
    }

    /// Completes a block whose payload has arrived with the checksum `crc32`. If the request was abandoned meanwhile,
    /// the buffer is dropped.
    pub fn finish_block(&mut self, incoming: IncomingBlock, crc32: u32) {
        let verified = if incoming.has_checksum(crc32) { Ok(()) } else { Err(BlockStatus::Corrupt) };
        self.complete(incoming, verified);
    }

    fn complete(&mut self, incoming: IncomingBlock, verified: Result<(), BlockStatus>) {
        let IncomingBlock { request_id, index, mut buffer, len, tier, generation, .. } = incoming;
        let Some(request) = self.requests.get_mut(&request_id) else { return };
        let ExpectedReply::Get(get) = &mut request.reply else { return };
        get.blocks[index as usize] = PendingBlock::Done;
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
        self.complete(incoming, Err(status));
    }

    /// Takes answers for blocks of a put.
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
            match awaited.get_mut(index as usize) {
                Some(awaited) if *awaited => *awaited = false,
                _ => return Err(ProtocolViolation::UnexpectedBlock { request_id, index }),
            }
            let result = match entry.status {
                BlockStatus::Ok if entry.generation.0 == 0 => Err(BlockStatus::Corrupt),
                BlockStatus::Ok => Ok(PutAck { generation: entry.generation, existed: entry.existed }),
                status => Err(status),
            };
            request.complete(RequestOutcome::Put(PutCompletion { index, result }));
        }
        self.forget_if_complete(request_id);
        Ok(())
    }

    /// Takes the answer to a `Contains`.
    ///
    /// # Errors
    /// [`ProtocolViolation`]; the transport closes the connection.
    pub fn handle_contains_reply(
        &mut self,
        request_id: u64,
        tiers: Vec<TierBits>,
    ) -> Result<(), ProtocolViolation> {
        let Some(request) = self.find_request(request_id)? else { return Ok(()) };
        match request.reply {
            ExpectedReply::Contains(count) if count == tiers.len() => {
                request.complete(RequestOutcome::Contains(tiers));
            }
            ExpectedReply::Contains(_) => return Err(ProtocolViolation::WrongCount(request_id)),
            _ => return Err(ProtocolViolation::WrongKind(request_id)),
        }
        self.requests.remove(&request_id);
        Ok(())
    }

    /// Takes the answer to a `Remove`, a `Demote` or a `Retain`.
    ///
    /// # Errors
    /// [`ProtocolViolation`]; the transport closes the connection.
    pub fn handle_remove_reply(
        &mut self,
        request_id: u64,
        statuses: Vec<BlockStatus>,
    ) -> Result<(), ProtocolViolation> {
        let Some(request) = self.find_request(request_id)? else { return Ok(()) };
        match request.reply {
            ExpectedReply::Remove(count) if count == statuses.len() => {
                request.complete(RequestOutcome::Remove(statuses));
            }
            ExpectedReply::Remove(_) => return Err(ProtocolViolation::WrongCount(request_id)),
            _ => return Err(ProtocolViolation::WrongKind(request_id)),
        }
        self.requests.remove(&request_id);
        Ok(())
    }

    /// Returns the request of an answer. `None` if it was abandoned: a late answer is no violation.
    fn find_request(&mut self, request_id: u64) -> Result<Option<&mut OpenRequest<R>>, ProtocolViolation> {
        if (1..self.next_id).contains(&request_id) {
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

    /// Whether the peer's device may still write into slots of an abandoned request.
    pub(crate) fn is_withheld(&self, request_id: u64) -> bool {
        self.withheld.contains_key(&request_id)
    }

    /// Removes a request and returns its missing outcomes with `status`, or `None` if it was complete. Later answers to
    /// it are discarded. Slots that the peer's device may still write into are withheld until [`Session::handle_cancel`].
    pub fn abandon(&mut self, request_id: u64, status: BlockStatus) -> Option<Vec<RequestOutcome>> {
        let mut outcomes = self.requests.remove(&request_id)?.unanswered(status);
        let slots: Vec<_> = outcomes.iter_mut().filter_map(take_transit).collect();
        if PlantedBug::SlotReusedBeforeConfirmation.is_on() {
            slots.into_iter().for_each(|slot| drop(slot.into_memory()));
        } else if !slots.is_empty() {
            self.withheld.insert(request_id, slots);
        }
        Some(outcomes)
    }

    /// Takes the peer's confirmation that it has stopped working on a request, and frees the request's slots. Blocks that
    /// are still missing complete with `DeadlineExceeded`.
    ///
    /// # Errors
    /// [`ProtocolViolation`]; the transport closes the connection.
    pub fn handle_cancel(&mut self, request_id: u64) -> Result<(), ProtocolViolation> {
        let mut slots = self.withheld.remove(&request_id).unwrap_or_default();
        if let Some(request) = self.find_request(request_id)? {
            for mut outcome in request.take_unanswered(BlockStatus::DeadlineExceeded) {
                slots.extend(take_transit(&mut outcome));
                request.sink.deliver(outcome);
            }
            self.requests.remove(&request_id);
        }
        slots.into_iter().for_each(|slot| drop(slot.into_memory()));
        Ok(())
    }

    /// Ends the session: completes all open requests with `status`, and refuses later ones with it.
    pub fn end(&mut self, status: BlockStatus) {
        self.end_status.get_or_insert(status);
        self.withheld.clear();
        for (_, mut request) in self.requests.drain() {
            for mut outcome in request.take_unanswered(status) {
                // The queue pair keeps the slot, because the peer has confirmed nothing.
                drop(take_transit(&mut outcome));
                request.sink.deliver(outcome);
            }
        }
    }
}

fn take_transit(outcome: &mut RequestOutcome) -> Option<TransitSlot> {
    match outcome {
        RequestOutcome::Get(completion) => completion.buffer.transit().take(),
        _ => None,
    }
}

/// Returns the time from `now` to `deadline` as frames state it, at least one millisecond.
pub fn remaining_ms(now: Instant, deadline: Instant) -> u32 {
    let ms = deadline.saturating_duration_since(now).as_millis();
    u32::try_from(ms.clamp(1, u128::from(CALL_DEADLINE_MS_MAX))).expect("the longest deadline fits 32 bits")
}
