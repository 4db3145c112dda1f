//! A byte stream in each direction over the messages of an RDMA connection.
//!
//! Written bytes are copied into messages, and received messages are kept until they are read. This is for frames,
//! which are short. One task for each connection, [`RdmaChannel::run`], handles the completions of the device, so that
//! the halves never wait for the device.

use std::collections::VecDeque;
use std::io::{self, IoSlice, IoSliceMut};
use std::sync::Arc;
use std::time::Duration;

use hearth_proto::limits::{CONNECTION_BLOCKS_IN_FLIGHT_MAX, RDMA_MESSAGES};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::credit::{SIGNALS, SendCredits};
use super::handshake::Handshake;
use crate::drivers::verbs::{
    CmEvent, CmId, Message, PostOutcome, ProtectionDomain, QueueDepths, QueuePair, VerbsError,
    WorkCompletion, WorkError, WorkRequest,
};

/// How long the peer may take to receive the last messages of a connection that closes.
const CLOSE_MS_MAX: u64 = 1_000;

/// Work requests that a connection may have at a time: its messages and signals, and one transfer for each block in
/// progress, of a get or of a put.
const DEPTHS: QueueDepths = QueueDepths {
    receive: RDMA_MESSAGES + SIGNALS,
    send: RDMA_MESSAGES + SIGNALS + 2 * CONNECTION_BLOCKS_IN_FLIGHT_MAX,
};

/// Why a channel is unusable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ChannelError {
    /// A work request failed.
    #[error("the connection failed: {0}")]
    Work(WorkError),
    /// The peer violated the protocol of messages and credits.
    #[error("the peer violated the protocol of messages and credits")]
    Rules,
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
    free: Vec<Message>,
    /// Messages that arrived and were not completely read.
    unread: VecDeque<Message>,
    /// Bytes of the first of them that were read.
    read: usize,
    /// The peer sends nothing more.
    ended: bool,
    /// Nothing can be sent any more.
    closed: bool,
    /// Halves that were not dropped.
    halves: u8,
    failure: Option<ChannelError>,
}

/// One end of an RDMA connection.
pub(crate) struct RdmaChannel {
    pair: QueuePair,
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
    /// Creates a queue pair for `id` that is ready for messages.
    pub(super) fn prepare(
        id: Arc<CmId>,
        domain: Arc<ProtectionDomain>,
    ) -> Result<(QueuePair, Vec<Message>), VerbsError> {
        let pair = QueuePair::new(id, Arc::clone(&domain), DEPTHS)?;
        let mut messages = Message::allocate(
            &domain,
            DEPTHS.receive + RDMA_MESSAGES,
            hearth_proto::limits::RDMA_MESSAGE_BYTES,
        )?;
        for message in messages.split_off(RDMA_MESSAGES) {
            pair.receive(message)?;
        }
        Ok((pair, messages))
    }

    /// Creates the channel of an established connection, after the handshake with `peer`.
    pub(super) fn new((pair, free): (QueuePair, Vec<Message>), peer: Handshake) -> Arc<Self> {
        let state = ChannelState {
            credit: SendCredits::new(peer.messages, RDMA_MESSAGES as u16),
            free,
            unread: VecDeque::new(),
            read: 0,
            ended: false,
            closed: false,
            halves: 2,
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

    /// Starts a transfer. If the driver refuses it, the connection has failed.
    pub(super) fn start_transfer<T>(
        &self,
        transfer: impl FnOnce(&QueuePair) -> Result<PostOutcome, T>,
    ) -> Result<(), T> {
        if transfer(&self.pair)?.0.is_err() {
            self.state.lock().failure.get_or_insert(ChannelError::Driver);
        }
        Ok(())
    }

    /// Serves the halves until either end has closed the connection and the device has released all memory.
    pub(crate) async fn run(self: Arc<Self>) {
        let ended = self.serve().await;
        self.close(ended.err());
        self.pair.disconnect();
        self.readable.notify_one();
        self.writable.notify_one();
        // The device returns its remaining work now. Memory that it does not return is kept until the queue pair was
        // destroyed.
        self.finish_sending(true).await;
    }

    /// Makes both halves return the end of the stream, or the failure.
    fn close(&self, failure: Option<ChannelError>) {
        let mut state = self.state.lock();
        (state.ended, state.closed) = (true, true);
        if let Some(failure) = failure {
            tracing::debug!(error = &failure as &dyn std::error::Error, "fabric: an RDMA connection failed");
            state.failure.get_or_insert(failure);
        }
    }

    /// Returns when the peer has ended the connection, or when both halves were dropped and everything they wrote has
    /// arrived.
    async fn serve(&self) -> Result<(), ChannelError> {
        let events = self.pair.id().events();
        loop {
            while self.take_completions()? {
                tokio::task::coop::consume_budget().await;
            }
            if self.state.lock().halves == 0 {
                self.finish_sending(false).await;
                return Ok(());
            }
            tokio::select! {
                ready = self.pair.wait() => ready.map_err(|_| ChannelError::Driver)?,
                event = events.next() => match event {
                    // Messages that arrived before are still in the queue.
                    Ok(CmEvent::Disconnected) => return self.take_completions().map(|_| ()),
                    Ok(CmEvent::DeviceRemoved(_)) => return Err(ChannelError::DeviceRemoved),
                    Ok(_) => {}
                    Err(_) => return Err(ChannelError::Driver),
                },
                () = self.half_dropped.notified() => {}
            }
        }
    }

    /// Waits for a limited time until the device has finished all work requests other than receives. With `is_failing`,
    /// failures are expected.
    async fn finish_sending(&self, is_failing: bool) {
        let finished = async {
            while self.pair.is_sending() {
                match self.take_completions() {
                    Ok(true) => continue,
                    Ok(false) => {}
                    Err(ChannelError::Work(_)) if is_failing => continue,
                    Err(_) => return,
                }
                if self.pair.wait().await.is_err() {
                    return;
                }
            }
        };
        let _in_time = tokio::time::timeout(Duration::from_millis(CLOSE_MS_MAX), finished).await;
    }

    /// Handles all available completions, and returns whether there were any.
    fn take_completions(&self) -> Result<bool, ChannelError> {
        let mut completions = Vec::new();
        let any = self.pair.poll_completions(&mut completions).map_err(|_| ChannelError::Driver)?;
        let mut result = Ok(any);
        for completion in completions {
            if let Err(failure) = self.handle_completion(completion) {
                // The first failure is the cause of the others.
                result = result.and(Err(failure));
            }
        }
        result
    }

    fn handle_completion(&self, WorkCompletion { work, result }: WorkCompletion) -> Result<(), ChannelError> {
        match work {
            WorkRequest::Transfer(transfer) => transfer.end(result.map(|_| ())),
            WorkRequest::Send(message) => {
                self.state.lock().free.push(message);
                self.writable.notify_one();
            }
            WorkRequest::Receive(message) => {
                if let Ok(immediate) = result {
                    self.handle_message(message, immediate)?;
                }
            }
            WorkRequest::Signal => {}
        }
        result.map(|_| ()).map_err(ChannelError::Work)
    }

    fn handle_message(&self, message: Message, immediate: u32) -> Result<(), ChannelError> {
        let mut state = self.state.lock();
        state.ended |= state.credit.receive(immediate).map_err(|_| ChannelError::Rules)?;
        if message.as_slice().is_empty() {
            self.pair.receive(message).map_err(|_| ChannelError::Driver)?;
        } else if state.unread.len() < RDMA_MESSAGES {
            state.unread.push_back(message);
        } else {
            return Err(ChannelError::Rules);
        }
        drop(state);
        self.readable.notify_one();
        self.writable.notify_one();
        Ok(())
    }

    pub(crate) fn try_read_vectored(&self, buffers: &mut [IoSliceMut<'_>]) -> io::Result<usize> {
        let mut state = self.state.lock();
        let mut count = 0;
        for piece in buffers {
            let mut filled = 0;
            while filled < piece.len()
                && let Some(message) = state.unread.front()
            {
                let bytes = &message.as_slice()[state.read..];
                let taken = bytes.len().min(piece.len() - filled);
                piece[filled..filled + taken].copy_from_slice(&bytes[..taken]);
                let whole = taken == bytes.len();
                filled += taken;
                state.read += taken;
                if whole {
                    self.release_first_message(&mut state);
                }
            }
            count += filled;
        }
        match (count, state.failure) {
            (0, Some(failure)) => Err(failure.into()),
            (0, None) if !state.ended => Err(io::ErrorKind::WouldBlock.into()),
            _ => Ok(count),
        }
    }

    /// Returns the first message to the device, which receives another one into it.
    fn release_first_message(&self, state: &mut ChannelState) {
        state.read = 0;
        let Some(message) = state.unread.pop_front() else { return };
        if state.closed {
            return;
        }
        state.credit.record_read();
        let signal = state.credit.take_signal();
        let posted = self
            .pair
            .receive(message)
            .and_then(|()| signal.map_or(Ok(()), |signal| self.pair.signal(signal)));
        if posted.is_err() {
            state.failure.get_or_insert(ChannelError::Driver);
        }
    }

    pub(crate) async fn readable(&self) -> io::Result<()> {
        while !self.state.lock().is_readable() {
            self.readable.notified().await;
        }
        Ok(())
    }

    pub(crate) fn try_write_vectored(&self, bytes: &[IoSlice<'_>]) -> io::Result<usize> {
        let mut state = self.state.lock();
        match state.failure {
            Some(failure) => return Err(failure.into()),
            None if state.closed => return Err(io::ErrorKind::BrokenPipe.into()),
            None => {}
        }
        let len: usize = bytes.iter().map(|piece| piece.len()).sum();
        let mut written = 0;
        while written < len && state.credit.is_available() {
            let Some(mut message) = state.free.pop() else { break };
            let Some(immediate) = state.credit.spend() else { break };
            written += message.fill(bytes, written, self.peer_message_bytes);
            self.pair.send(message, immediate)?;
        }
        if written == 0 && len > 0 { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(written) }
    }

    pub(crate) async fn writable(&self) -> io::Result<()> {
        while !self.state.lock().is_writable() {
            self.writable.notified().await;
        }
        Ok(())
    }

    /// Notifies the peer of the end of the stream, and records that the writing half was dropped.
    pub(crate) fn end_output(&self) {
        let mut state = self.state.lock();
        if !state.closed && state.failure.is_none() {
            let end = state.credit.end();
            // If the signal cannot be sent, the peer detects the end of the connection instead.
            let _not_notified = self.pair.signal(end);
        }
        drop(state);
        self.end_half();
    }

    /// Records that a half was dropped.
    pub(crate) fn end_half(&self) {
        self.state.lock().halves -= 1;
        self.half_dropped.notify_one();
    }
}

impl ChannelState {
    fn is_readable(&self) -> bool {
        !self.unread.is_empty() || self.ended || self.failure.is_some()
    }

    fn is_writable(&self) -> bool {
        (self.credit.is_available() && !self.free.is_empty()) || self.closed || self.failure.is_some()
    }
}
