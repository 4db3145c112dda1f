//! A byte stream in each direction over RDMA messages.
//!
//! Written bytes are copied into messages, and received messages are kept until they are read. This is for frames, which are
//! short. One task per connection, [`RdmaChannel::run`], handles device completions, so that the halves never wait for the
//! device.

use std::collections::VecDeque;
use std::io::{self, IoSlice, IoSliceMut};
use std::sync::Arc;
use std::time::Duration;

use hearth_proto::limits::{CONNECTION_BLOCKS_IN_FLIGHT_MAX, RDMA_MESSAGE_BYTES, RDMA_MESSAGES};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::credit::{SIGNALS, SendCredits};
use super::handshake::Handshake;
use crate::drivers::verbs::{
    CmEvent, CmId, ConnectionEnd, DropOnBlockingThread, Message, PostOutcome, ProtectionDomain, QueueDepths,
    QueuePair, VerbsError, WorkCompletion, WorkError, WorkRequest,
};
use crate::topology::Locality;

/// How long the peer may take to receive a closing connection's last messages, and the device to return its work afterwards.
/// The limit keeps an unresponsive peer from delaying the connection task's exit.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Work requests that a connection may have outstanding: its messages and signals, and one transfer per in-flight get or put
/// block.
const DEPTHS: QueueDepths = QueueDepths {
    receive: RDMA_MESSAGES + SIGNALS,
    send: RDMA_MESSAGES + SIGNALS + 2 * CONNECTION_BLOCKS_IN_FLIGHT_MAX,
};

/// Memory that each connection endpoint locks for its messages.
pub(crate) const CHANNEL_BYTES: usize = (RDMA_MESSAGES + DEPTHS.receive) * RDMA_MESSAGE_BYTES;

/// Returns how much memory the connections that a node has accepted may lock for their messages: 1/16 of `arena_bytes`,
/// but enough for about 200 connections, and at most as much as [`hearth_proto::limits::CONNECTIONS_MAX`] need.
pub fn rdma_message_bytes_max(arena_bytes: u64) -> u64 {
    (arena_bytes / 16).clamp(128 << 20, 2_560 << 20)
}

/// Why a channel is unusable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ChannelError {
    /// A work request failed.
    #[error("the connection failed: {0}")]
    Work(WorkError),
    /// The peer violated the protocol of messages and credits.
    #[error("the peer violated the message and credit protocol")]
    ProtocolViolation,
    /// The device was removed.
    #[error("the device was removed")]
    DeviceRemoved,
    /// The driver refused a work request.
    #[error("the driver refused a work request")]
    Driver,
}

impl From<ChannelError> for io::Error {
    fn from(failure: ChannelError) -> Self {
        Self::new(io::ErrorKind::ConnectionReset, failure)
    }
}

/// State that both halves and the task share.
struct ChannelState {
    credit: SendCredits,
    /// Messages that are free for sending.
    free_messages: Vec<Message>,
    /// Messages that arrived and were not completely read. None of them is empty.
    unread_messages: VecDeque<Message>,
    /// Bytes of the first unread message that were read.
    read_offset: usize,
    /// The peer sends nothing more.
    has_input_ended: bool,
    /// Nothing can be sent any more.
    is_closed: bool,
    /// Halves that were not dropped.
    open_halves: u8,
    /// The first failure.
    failure: Option<ChannelError>,
}

/// What a failed work request means for the wait for the remaining ones.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnWorkError {
    /// The connection has broken, so the wait ends.
    Stop,
    /// The connection was closed, so failures are expected.
    Continue,
}

/// A queue pair that is ready to receive messages, and is not connected yet.
pub(super) struct PreparedChannel {
    pub(super) pair: DropOnBlockingThread<Arc<QueuePair>>,
    /// The messages for sending.
    free_messages: Vec<Message>,
}

/// An RDMA connection endpoint.
pub(crate) struct RdmaChannel {
    pair: DropOnBlockingThread<Arc<QueuePair>>,
    /// Length of the longest message that the peer accepts, in bytes.
    peer_message_bytes: usize,
    state: Mutex<ChannelState>,
    readable: Notify,
    writable: Notify,
    /// Notified of every payload that was written to the peer's memory and then dropped.
    pub(super) payload_written: Arc<Notify>,
    /// Notifies the task that a half was dropped.
    half_dropped: Notify,
}

impl RdmaChannel {
    /// Creates the queue pair for `id`, allocates the buffers for messages, and posts those for receiving. This precedes
    /// the connection, because the peer may send as soon as it is connected.
    pub(super) fn prepare(
        id: Arc<CmId>,
        domain: Arc<ProtectionDomain>,
        end: ConnectionEnd,
    ) -> Result<PreparedChannel, VerbsError> {
        let pair = QueuePair::new(id, Arc::clone(&domain), DEPTHS, end)?;

        let mut free_messages =
            Message::allocate(&domain, RDMA_MESSAGES + DEPTHS.receive, RDMA_MESSAGE_BYTES)?;
        let receive_messages = free_messages.split_off(RDMA_MESSAGES);
        for message in receive_messages {
            pair.post_receive(message)?;
        }
        Ok(PreparedChannel { pair: DropOnBlockingThread::new(Arc::new(pair)), free_messages })
    }

    /// Creates the channel of an established connection, after the handshake with `peer`.
    pub(super) fn new(prepared: PreparedChannel, peer: Handshake) -> Arc<Self> {
        let PreparedChannel { pair, free_messages } = prepared;
        let state = ChannelState {
            credit: SendCredits::new(peer.messages, RDMA_MESSAGES as u16),
            free_messages,
            unread_messages: VecDeque::new(),
            read_offset: 0,
            has_input_ended: false,
            is_closed: false,
            open_halves: 2,
            failure: None,
        };
        Arc::new(Self {
            pair,
            peer_message_bytes: peer.message_bytes as usize,
            state: Mutex::new(state),
            readable: Notify::new(),
            writable: Notify::new(),
            payload_written: Arc::default(),
            half_dropped: Notify::new(),
        })
    }

    pub(crate) fn pair(&self) -> &QueuePair {
        &self.pair
    }

    /// Returns the location of the local device.
    pub(crate) fn locality(&self) -> Locality {
        Locality::of_rdma_device(&self.pair.domain().device_name())
    }

    /// Calls `transfer`, which posts a read or a write to the queue pair. If the driver refuses that work request, the
    /// channel is marked as failed, and the call still returns `Ok`.
    ///
    /// *Errors*: the error of `transfer`, which is the memory that the device cannot register.
    pub(super) fn start_transfer<T>(
        &self,
        transfer: impl FnOnce(&QueuePair) -> Result<PostOutcome, T>,
    ) -> Result<(), T> {
        let outcome = transfer(&self.pair)?;
        if outcome.is_refused() {
            self.state.lock().record_failure(ChannelError::Driver);
        }
        Ok(())
    }

    /// Runs the channel's task, which handles the device's completions for both halves. It returns after either side has
    /// closed the connection, when the device has finished its work or [`CLOSE_TIMEOUT`] has passed.
    pub(crate) async fn run(self: Arc<Self>) {
        let served = self.serve().await;
        self.close(served.err());
        let channel = Arc::clone(&self);
        // The task is cancelled only with the runtime, which then drops the queue pair.
        let _cancelled = tokio::task::spawn_blocking(move || channel.pair.disconnect()).await;
        self.readable.notify_one();
        self.writable.notify_one();

        // The device returns its remaining work now. Memory that it does not return is kept until the queue pair was
        // destroyed.
        self.finish_sending(OnWorkError::Continue).await;
    }

    /// Marks the channel as closed, with `failure` if an error caused the close. Writes then fail. Reads return the failure
    /// or EOF, after the bytes that have arrived already.
    fn close(&self, failure: Option<ChannelError>) {
        let mut state = self.state.lock();
        state.has_input_ended = true;
        state.is_closed = true;
        if let Some(failure) = failure {
            tracing::debug!(error = &failure as &dyn std::error::Error, "fabric: an RDMA connection failed");
            state.record_failure(failure);
        }
    }

    /// Handles completions and connection events until the peer has disconnected, or until both halves were dropped. In
    /// the second case, it first waits a limited time for their last messages to arrive.
    async fn serve(&self) -> Result<(), ChannelError> {
        let events = self.pair.id().events();
        loop {
            loop {
                let completion_count = self.take_completions()?;
                if completion_count == 0 {
                    break;
                }
                // A busy connection never waits below, so it has to yield to the other tasks here.
                tokio::task::coop::consume_budget().await;
            }

            if self.state.lock().open_halves == 0 {
                self.finish_sending(OnWorkError::Stop).await;
                return Ok(());
            }

            tokio::select! {
                ready = self.pair.wait() => ready.map_err(|_| ChannelError::Driver)?,
                event = events.next() => match event {
                    Ok(CmEvent::Disconnected) => {
                        // Messages that arrived before are still in the queue.
                        self.take_completions()?;
                        return Ok(());
                    }
                    Ok(CmEvent::DeviceRemoved(_)) => return Err(ChannelError::DeviceRemoved),
                    Ok(_) => {}
                    Err(_) => return Err(ChannelError::Driver),
                },
                () = self.half_dropped.notified() => {}
            }
        }
    }

    /// Handles completions until the device has finished all work requests other than receives, for at most
    /// [`CLOSE_TIMEOUT`]. `on_error` decides whether a failed work request ends the wait.
    async fn finish_sending(&self, on_error: OnWorkError) {
        let finished = async {
            while self.pair.is_sending() {
                match self.take_completions() {
                    Ok(0) => {
                        let Ok(()) = self.pair.wait().await else { return };
                    }
                    Ok(_) => {}
                    Err(ChannelError::Work(_)) if on_error == OnWorkError::Continue => {}
                    Err(_) => return,
                }
            }
        };
        let _in_time = tokio::time::timeout(CLOSE_TIMEOUT, finished).await;
    }

    /// Handles all available completions, and returns their number.
    fn take_completions(&self) -> Result<usize, ChannelError> {
        let mut completions = Vec::new();
        let count = self.pair.poll_completions(&mut completions).map_err(|_| ChannelError::Driver)?;

        // The completions after a failure are handled too, because they return memory. The first failure is the cause of
        // the others.
        let mut first_failure = None;
        for completion in completions {
            let handled = self.handle_completion(completion);
            if first_failure.is_none() {
                first_failure = handled.err();
            }
        }
        match first_failure {
            Some(failure) => Err(failure),
            None => Ok(count),
        }
    }

    /// Handles a completed work request: completes a transfer, frees a sent message for reuse, or processes a received
    /// message. Returns an error if the request has failed, or if the received message cannot be accepted.
    fn handle_completion(&self, completion: WorkCompletion) -> Result<(), ChannelError> {
        let WorkCompletion { work, result } = completion;
        let outcome = result.map(|_immediate| ());
        match work {
            WorkRequest::Transfer(transfer) => transfer.end(outcome),
            WorkRequest::Send(message) => {
                self.state.lock().free_messages.push(message);
                self.writable.notify_one();
            }
            WorkRequest::Receive(message) => {
                if let Ok(immediate) = result {
                    self.handle_message(message, immediate)?;
                }
            }
            WorkRequest::Signal => {}
        }
        outcome.map_err(ChannelError::Work)
    }

    /// Handles a received message. Its `immediate` value returns send credits, and may mark the end of the stream. A message
    /// with bytes is queued for the read half. An empty message is a signal, which carries only that value.
    fn handle_message(&self, message: Message, immediate: u32) -> Result<(), ChannelError> {
        let mut state = self.state.lock();
        let is_end_of_stream =
            state.credit.receive(immediate).map_err(|_| ChannelError::ProtocolViolation)?;
        if is_end_of_stream {
            state.has_input_ended = true;
        }

        let is_signal = message.as_slice().is_empty();
        if is_signal {
            // There is nothing to read, so the buffer can receive again immediately.
            self.pair.post_receive(message).map_err(|_| ChannelError::Driver)?;
        } else if state.unread_messages.len() < RDMA_MESSAGES {
            state.unread_messages.push_back(message);
        } else {
            // The peer has sent a message without a credit.
            return Err(ChannelError::ProtocolViolation);
        }
        drop(state);

        self.readable.notify_one();
        // Returned credits allow more messages.
        self.writable.notify_one();
        Ok(())
    }

    /// Copies received bytes to `buffers` without waiting, and returns the count, which is zero at EOF.
    ///
    /// *Errors*: `WouldBlock` if no bytes have arrived. A failure is reported after all bytes that arrived before it.
    pub(crate) fn try_read_vectored(&self, buffers: &mut [IoSliceMut<'_>]) -> io::Result<usize> {
        let mut state = self.state.lock();
        let mut read_bytes = 0;
        for buffer in buffers {
            read_bytes += self.read_messages(&mut state, buffer);
        }

        if read_bytes > 0 {
            return Ok(read_bytes);
        }
        if let Some(failure) = state.failure {
            return Err(failure.into());
        }
        if state.has_input_ended { Ok(0) } else { Err(io::ErrorKind::WouldBlock.into()) }
    }

    /// Fills `buffer` from the unread messages as far as they reach, and returns the number of bytes.
    fn read_messages(&self, state: &mut ChannelState, buffer: &mut [u8]) -> usize {
        let mut filled_bytes = 0;
        while filled_bytes < buffer.len() {
            let Some(message) = state.unread_messages.front() else { break };
            let unread = &message.as_slice()[state.read_offset..];
            debug_assert!(!unread.is_empty(), "a message is released with its last byte");

            let free_space = &mut buffer[filled_bytes..];
            let copied_bytes = unread.len().min(free_space.len());
            free_space[..copied_bytes].copy_from_slice(&unread[..copied_bytes]);
            filled_bytes += copied_bytes;

            if copied_bytes == unread.len() {
                self.release_first_message(state);
            } else {
                state.read_offset += copied_bytes;
            }
        }
        filled_bytes
    }

    /// Removes the first unread message after its last byte was read, and gives its buffer back to the device for receiving.
    /// This side then owes the peer a credit, which permits one more message. Once enough credits are owed, they are sent in
    /// an empty message.
    fn release_first_message(&self, state: &mut ChannelState) {
        state.read_offset = 0;
        let Some(message) = state.unread_messages.pop_front() else { return };
        if state.is_closed {
            return;
        }

        state.credit.record_read();
        let credit_signal = state.credit.take_signal();
        // The buffer is posted before the signal, which allows the peer to send into it.
        let mut posted = self.pair.post_receive(message);
        if posted.is_ok()
            && let Some(immediate) = credit_signal
        {
            posted = self.pair.signal(immediate);
        }
        if posted.is_err() {
            state.record_failure(ChannelError::Driver);
        }
    }

    /// Waits until a read would return bytes, EOF, or a failure.
    pub(crate) async fn readable(&self) -> io::Result<()> {
        while !self.state.lock().is_readable() {
            self.readable.notified().await;
        }
        Ok(())
    }

    /// Sends as many bytes as the credits and the free messages allow, without waiting, and returns their number.
    ///
    /// *Errors*: `WouldBlock` if that number is zero; the failure of the channel; `BrokenPipe` after it was closed.
    pub(crate) fn try_write_vectored(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let mut state = self.state.lock();
        if let Some(failure) = state.failure {
            return Err(failure.into());
        }
        if state.is_closed {
            return Err(io::ErrorKind::BrokenPipe.into());
        }

        let total_bytes: usize = slices.iter().map(|slice| slice.len()).sum();
        let mut written_bytes = 0;
        while written_bytes < total_bytes && state.credit.is_available() {
            let Some(mut message) = state.free_messages.pop() else { break };
            let Some(immediate) = state.credit.spend() else { break };
            written_bytes += message.fill(slices, written_bytes, self.peer_message_bytes);
            self.pair.send(message, immediate)?;
        }

        if written_bytes == 0 && total_bytes > 0 {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(written_bytes)
    }

    /// Waits until a write would send bytes or fail.
    pub(crate) async fn writable(&self) -> io::Result<()> {
        while !self.state.lock().is_writable() {
            self.writable.notified().await;
        }
        Ok(())
    }

    /// Sends EOF to the peer, and records that the write half was dropped.
    pub(crate) fn end_output(&self) {
        let mut state = self.state.lock();
        if !state.is_closed && state.failure.is_none() {
            let end = state.credit.end();
            // If the signal cannot be sent, the peer detects the disconnect instead.
            let _not_notified = self.pair.signal(end);
        }
        drop(state);
        self.end_half();
    }

    /// Records that the reading or the writing half was dropped. After both, the task of the channel closes the
    /// connection.
    pub(crate) fn end_half(&self) {
        self.state.lock().open_halves -= 1;
        self.half_dropped.notify_one();
    }
}

impl ChannelState {
    /// Records a failure, unless there was an earlier one.
    fn record_failure(&mut self, failure: ChannelError) {
        self.failure.get_or_insert(failure);
    }

    fn is_readable(&self) -> bool {
        !self.unread_messages.is_empty() || self.has_input_ended || self.failure.is_some()
    }

    fn is_writable(&self) -> bool {
        let can_send = self.credit.is_available() && !self.free_messages.is_empty();
        can_send || self.is_closed || self.failure.is_some()
    }
}
