//! ZMQ subscriber for one engine's KV events. It receives live batches, requests missed ones and detects whether the engine
//! is alive.
//!
//! An idle engine sends nothing, so silence does not indicate a failure. After a silent interval, the
//! subscriber opens a test connection. If an engine is unreachable for some time, the router discards its
//! blocks, but keeps trying to connect.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use bytes::Bytes;
use hearth_router::events::{ClearReason, EventMessage, EventStream, StreamAction, replay_request};
use hearth_service_common::zmtp::{PUBLISHER_CONNECT_MS, PUBLISHER_IDLE_MS, ZmtpError, ZmtpSocket};
use hearth_service_common::{BudgetPermit, MemoryBudget};
use metrics::counter;
use tokio::sync::Semaphore;
use tokio::time::{sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::EventSink;
use crate::ingest::PublisherAddress;

/// Pause between two attempts to connect to a publisher that was reachable recently.
const PUBLISHER_RETRY: Duration = Duration::from_millis(500);
/// Delay between connection attempts to a publisher that has not responded for a long time. An engine restart takes a minute
/// or more.
const PUBLISHER_RETRY_MAX: Duration = Duration::from_secs(8);
/// Minimum time between two retries, across all subscribers. Registrations therefore cannot direct a flood of connections at
/// another host.
const RETRY_SPACING: Duration = Duration::from_millis(5);
/// Size limit, across all publishers, for small batches that wait for a replay to finish.
const WAITING_BATCHES_BYTES_MAX: usize = 64 << 20;

const _: () = assert!(
    PUBLISHER_RETRY.as_millis() < PUBLISHER_IDLE_MS as u128,
    "a publisher must get another attempt before its blocks are discarded"
);

static RETRY_TURN: Semaphore = Semaphore::const_new(1);
static WAITING_BATCHES: LazyLock<MemoryBudget> =
    LazyLock::new(|| MemoryBudget::new(WAITING_BATCHES_BYTES_MAX));

/// The task that follows one publisher.
pub(in crate::ingest) struct ZmqSubscriber {
    pub(in crate::ingest) endpoint: PublisherAddress,
    pub(in crate::ingest) replay: Option<PublisherAddress>,
    pub(in crate::ingest) sink: EventSink,
}

/// A batch, with its share of the memory for large ones.
struct EventPayload {
    batch: Bytes,
    _memory: Option<BudgetPermit>,
}

impl EventPayload {
    /// Takes the batch from the `parts` of a ZMQ message, whose last part it is. `memory` stays reserved until the
    /// payload is dropped.
    fn new(parts: &[Bytes], memory: Option<BudgetPermit>) -> Self {
        Self { batch: parts.last().cloned().unwrap_or_default(), _memory: memory }
    }
}

impl AsRef<[u8]> for EventPayload {
    fn as_ref(&self) -> &[u8] {
        &self.batch
    }
}

/// Why the connection to a publisher was lost.
#[derive(Debug, thiserror::Error)]
enum ConnectionLost {
    #[error(transparent)]
    Zmtp(#[from] ZmtpError),
    #[error("the publisher does not respond")]
    Unresponsive,
}

/// Sockets of the connection to a publisher.
struct PublisherSockets {
    live: ZmtpSocket,
    replay: Option<ZmtpSocket>,
}

impl ZmqSubscriber {
    /// Runs until `stop` is cancelled, and then removes the publisher's workers and their blocks.
    pub(in crate::ingest) async fn run(mut self, stop: CancellationToken) {
        stop.run_until_cancelled(self.follow_publisher()).await;
        self.sink.close();
    }

    /// Applies the events of the publisher, and connects again after each failure. It never returns.
    async fn follow_publisher(&mut self) {
        let mut stream = EventStream::new(self.replay.is_some());
        // When the publisher was last known to be alive. `None` if it was never reachable, or not since its blocks were
        // discarded.
        let mut last_seen: Option<Instant> = None;
        let mut pause = PUBLISHER_RETRY;
        loop {
            let started_at = Instant::now();
            let cause = self.follow_connection(&mut stream, &mut last_seen).await;
            let lost_at = Instant::now();
            // The engine may still have its blocks, but it receives new requests only if it still reports.
            self.sink.record_events_lost();

            if last_seen.is_some() {
                // A publisher has responded at this address, so callers may read the actual cause in the status.
                self.report_disconnection(&cause.to_string(), &cause);
                pause = PUBLISHER_RETRY;
            } else {
                // The caller that registers an address must not learn which ports are open on other hosts, from either the
                // failure's reason or its timing.
                let connect_deadline = started_at + Duration::from_millis(PUBLISHER_CONNECT_MS);
                sleep_until(connect_deadline.into()).await;
                let public_reason =
                    "no KV event publisher responds at this address; the node's log has the cause";
                self.report_disconnection(public_reason, &cause);
                pause = (pause * 2).min(PUBLISHER_RETRY_MAX);
            }
            sleep_until((lost_at + pause).into()).await;
            wait_for_retry_turn().await;

            if last_seen.is_some_and(|at| at.elapsed() >= Duration::from_millis(PUBLISHER_IDLE_MS)) {
                // An engine that was unreachable for this long has probably restarted, so the blocks that it
                // reported are discarded.
                self.sink.clear(ClearReason::Restarted);
                stream = EventStream::new(self.replay.is_some());
                last_seen = None;
            }
        }
    }

    /// Puts `public_reason` in the status that callers read. Logs the actual cause if the status has changed.
    fn report_disconnection(&self, public_reason: &str, cause: &ConnectionLost) {
        let has_changed = self.sink.status.set_disconnected(public_reason);
        if has_changed {
            tracing::info!(
                endpoint = %self.endpoint, reason = %cause,
                "lost the connection to a KV event publisher"
            );
        }
    }

    /// Connects to the publisher, and applies its events until the connection fails.
    /// Returns the cause of the failure. `last_seen` is updated whenever the publisher is known to be alive, and the
    /// caller uses it to decide when to discard the publisher's blocks.
    async fn follow_connection(
        &mut self,
        stream: &mut EventStream<EventPayload>,
        last_seen: &mut Option<Instant>,
    ) -> ConnectionLost {
        let live = match ZmtpSocket::connect_subscriber(self.endpoint.authority()).await {
            Ok(live) => live,
            Err(error) => return error.into(),
        };
        self.sink.record_connected();

        let mut sockets = PublisherSockets { live, replay: None };
        let mut actions = Vec::new();
        stream.start(self.sink.clock.now_ms(), &mut actions);
        loop {
            *last_seen = Some(Instant::now());
            // An action that fails may add further actions.
            while !actions.is_empty() {
                self.execute_actions(stream, &mut actions, &mut sockets).await;
            }
            if !stream.is_replaying() {
                sockets.replay = None;
            }
            self.sink.status.update(stream.stats(), stream.is_behind());

            if let Err(cause) = self.process_next(stream, &mut actions, &mut sockets).await {
                // The connection is still open, so the process has not exited, and its blocks remain valid.
                if matches!(cause, ConnectionLost::Unresponsive) {
                    *last_seen = Some(Instant::now());
                }
                return cause;
            }
        }
    }

    /// Takes the actions that the event stream has requested out of `actions`, and executes them in order. A failed replay
    /// request may add new actions, so the caller repeats the call until none is left.
    async fn execute_actions(
        &mut self,
        stream: &mut EventStream<EventPayload>,
        actions: &mut Vec<StreamAction<EventPayload>>,
        sockets: &mut PublisherSockets,
    ) {
        for action in std::mem::take(actions) {
            match action {
                StreamAction::Apply { seq, payload } => self.sink.apply(seq, payload.as_ref()).await,
                StreamAction::RequestReplay { from } => {
                    sockets.replay = None;
                    match self.request_replay(from).await {
                        Ok(socket) => sockets.replay = Some(socket),
                        Err(error) => {
                            tracing::info!(
                                endpoint = %self.endpoint, %error,
                                "cannot request a replay of KV events"
                            );
                            // Each batch of the publisher can cause another attempt, so failed attempts are
                            // rate-limited.
                            wait_for_retry_turn().await;
                            stream.fail_replay(self.sink.clock.now_ms(), actions);
                        }
                    }
                }
                StreamAction::Clear { reason } => self.sink.clear(reason),
            }
        }
    }

    /// Connects to the publisher's replay address, and requests the batches from number `from` on. Returns the socket
    /// on which they will arrive. Each replay has its own socket, so that late messages of an earlier replay cannot be
    /// mistaken for its batches.
    async fn request_replay(&self, from: u64) -> Result<ZmtpSocket, ZmtpError> {
        let Some(address) = &self.replay else { return Err(ZmtpError::Closed) };
        let mut socket = ZmtpSocket::connect_dealer(address.authority()).await?;
        // Engines expect the empty frame that a REQ socket would send.
        socket.send(&[&[], &replay_request(from)]).await?;
        Ok(socket)
    }

    /// Waits for a live message, a replayed message or the deadline of a replay, and passes it to the stream, which may
    /// add `actions`. If nothing happens for `PUBLISHER_IDLE_MS`, the function checks instead that the publisher is
    /// still reachable.
    async fn process_next(
        &mut self,
        stream: &mut EventStream<EventPayload>,
        actions: &mut Vec<StreamAction<EventPayload>>,
        sockets: &mut PublisherSockets,
    ) -> Result<(), ConnectionLost> {
        let PublisherSockets { live, replay } = sockets;
        let stream_deadline = stream.deadline_ms().map(|at_ms| self.sink.clock.instant(at_ms).into());
        let idle_check_at = self.sink.clock.instant(self.sink.clock.now_ms() + PUBLISHER_IDLE_MS);
        tokio::select! {
            message = live.recv() => {
                let parts = message?;
                self.receive_live_message(stream, &parts, live.take_memory(), actions);
            }
            message = next_replay_message(replay) => match message {
                Ok(parts) => {
                    let memory = replay.as_mut().and_then(ZmtpSocket::take_memory);
                    self.receive_replayed_message(stream, &parts, memory, actions);
                }
                Err(error) => {
                    tracing::debug!(endpoint = %self.endpoint, %error, "a replay of KV events failed");
                    stream.fail_replay(self.sink.clock.now_ms(), actions);
                }
            },
            () = sleep_until_deadline(stream_deadline) => stream.tick(self.sink.clock.now_ms(), actions),
            () = sleep_until(idle_check_at.into()) => {
                if !is_reachable(&self.endpoint).await {
                    return Err(ConnectionLost::Unresponsive);
                }
                self.sink.feed.mark_seen(self.sink.clock.now_ms());
                // If the last batch was lost, no later one reveals the gap. A new replay does.
                stream.start(self.sink.clock.now_ms(), actions);
            }
        }
        Ok(())
    }

    /// Passes a message of the live socket to the stream. `memory` is the permit for the message's memory, which the
    /// socket provides only for large messages.
    fn receive_live_message(
        &self,
        stream: &mut EventStream<EventPayload>,
        parts: &[Bytes],
        mut memory: Option<BudgetPermit>,
        actions: &mut Vec<StreamAction<EventPayload>>,
    ) {
        // During a replay, the batch may have to wait in the stream's buffer. A small batch then needs a permit too, so
        // that the waiting batches of all publishers stay bounded.
        if memory.is_none() && stream.is_replaying() {
            let message_bytes: usize = parts.iter().map(Bytes::len).sum();
            memory = WAITING_BATCHES.try_acquire(message_bytes.max(1));
            if memory.is_none() {
                // The budget is used up, so the batch is dropped. A later replay contains it.
                return;
            }
        }

        let payload = EventPayload::new(parts, memory);
        match EventMessage::from_live(parts) {
            Ok(EventMessage::Batch { seq, .. }) => {
                stream.receive_live(self.sink.clock.now_ms(), seq, payload, actions);
            }
            Ok(EventMessage::ReplayEnd) => {}
            Err(error) => self.record_invalid_message(&error),
        }
    }

    /// Passes a message of a replay to the stream. `memory` is the permit for the message's memory, which the socket
    /// provides only for large messages.
    fn receive_replayed_message(
        &self,
        stream: &mut EventStream<EventPayload>,
        parts: &[Bytes],
        memory: Option<BudgetPermit>,
        actions: &mut Vec<StreamAction<EventPayload>>,
    ) {
        let payload = EventPayload::new(parts, memory);
        match EventMessage::from_replay(parts) {
            Ok(EventMessage::Batch { seq, .. }) => {
                stream.receive_replayed(self.sink.clock.now_ms(), seq, payload, actions);
            }
            Ok(EventMessage::ReplayEnd) => stream.end_replay(self.sink.clock.now_ms(), actions),
            Err(error) => self.record_invalid_message(&error),
        }
    }

    fn record_invalid_message(&self, error: &hearth_router::events::FrameError) {
        tracing::debug!(
            endpoint = %self.endpoint, %error,
            "ignoring an invalid message from a KV event publisher"
        );
        counter!("hearth_router_invalid_messages_total").increment(1);
    }
}

/// Waits so that the retries of all subscribers are at least [`RETRY_SPACING`] apart.
async fn wait_for_retry_turn() {
    let _turn = RETRY_TURN.acquire().await;
    sleep(RETRY_SPACING).await;
}

/// Whether a publisher completes a ZMQ handshake on a new connection. An open port is not enough, because a suspended
/// process keeps its port open.
async fn is_reachable(endpoint: &PublisherAddress) -> bool {
    ZmtpSocket::connect_subscriber(endpoint.authority()).await.is_ok()
}

/// Receives the next message of a replay. Without a replay, it waits forever.
async fn next_replay_message(replay: &mut Option<ZmtpSocket>) -> Result<Vec<Bytes>, ZmtpError> {
    match replay {
        Some(socket) => socket.recv().await,
        None => std::future::pending().await,
    }
}

/// Sleeps until the deadline. Without a deadline, it waits forever.
async fn sleep_until_deadline(deadline: Option<tokio::time::Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}
