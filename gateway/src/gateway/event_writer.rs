//! The writer that streams response events to the client.

use std::time::Duration;

use axum::response::sse::Event;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::protocols::{ApiError, ErrorKind, EventEncoder, ModelResponse, OutputEvent};

/// Total time for which an unfinished response waits while its client's buffer is full. It is short, because the request
/// occupies a slot on an engine meanwhile.
const GENERATING_WAIT_MAX: Duration = Duration::from_secs(5);
/// How long a response's last events wait for a slow client. The request no longer occupies an engine by then.
const ENDING_WAIT_MAX: Duration = Duration::from_secs(60);
/// Time for which the response headers wait for an engine to accept the request. An error within this time gets its own
/// HTTP status; a later error is an event.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which the response headers wait if the request has media. An engine may fetch and decode them for several seconds
/// before it refuses them, and the status or a header must report that. Load balancers commonly wait for 60 seconds.
const MEDIA_ACCEPT_TIMEOUT: Duration = Duration::from_secs(45);
/// Time without an event after which a ping is sent. Claude Code and Codex close a stream that is silent for five minutes.
const PING_INTERVAL: Duration = Duration::from_secs(10);
const _: () = assert!(
    ACCEPT_TIMEOUT.as_millis() <= PING_INTERVAL.as_millis(),
    "the first ping is due after the timeout, so a longer one would exceed the interval"
);

/// Encodes a response as server-sent events, and puts them into the channel to the client. A closed channel means that the
/// client has disconnected.
pub struct EventWriter {
    encoder: Box<dyn EventEncoder>,
    events: mpsc::Sender<Result<Event, ApiError>>,
    /// Whether the response's opening events were written.
    has_started: bool,
    /// Whether the client has received its status, with an event or a ping.
    has_responded: bool,
    next_ping: Instant,
    /// For how much longer, in total, events may wait for space in the client's buffer.
    remaining_wait: Duration,
}

impl EventWriter {
    /// Returns a writer for a protocol's events.
    pub fn new(encoder: Box<dyn EventEncoder>, events: mpsc::Sender<Result<Event, ApiError>>) -> Self {
        let next_ping = Instant::now() + ACCEPT_TIMEOUT;
        Self {
            encoder,
            events,
            has_started: false,
            has_responded: false,
            next_ping,
            remaining_wait: GENERATING_WAIT_MAX,
        }
    }

    /// Whether an event or a ping was sent. The client then has the HTTP status 200, and an error can reach it only as an
    /// event.
    pub(super) const fn has_responded(&self) -> bool {
        self.has_responded
    }

    /// Postpones the first ping, because the request enters the queue or is about to be sent to an engine. A ping would send
    /// status 200, so an immediate refusal by the engine could no longer determine the HTTP status. The call does not wait.
    pub(super) fn await_acceptance(&mut self, has_media: bool) {
        if !self.has_responded {
            let timeout = if has_media { MEDIA_ACCEPT_TIMEOUT } else { ACCEPT_TIMEOUT };
            self.next_ping = Instant::now() + timeout;
        }
    }

    /// Puts events into the client's buffer. Fails if the client has gone, or keeps the buffer full for too long.
    async fn send(&mut self, events: Vec<Event>) -> Result<(), ApiError> {
        for event in events {
            self.has_responded = true;
            self.next_ping = Instant::now() + PING_INTERVAL;
            if let Err(refusal) = self.events.try_send(Ok(event)) {
                self.send_when_free(refusal.into_inner()).await?;
            }
        }
        Ok(())
    }

    /// Sends an event as soon as the client's buffer has space. The wait is subtracted from `remaining_wait`, and the
    /// call fails when that time is used up or the client has disconnected.
    async fn send_when_free(&mut self, event: Result<Event, ApiError>) -> Result<(), ApiError> {
        let began = Instant::now();
        let sent = tokio::time::timeout(self.remaining_wait, self.events.send(event)).await;
        self.remaining_wait = self.remaining_wait.saturating_sub(began.elapsed());
        match sent {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_closed)) => Err(client_error("the client has disconnected")),
            Err(_timeout) => Err(client_error("the client reads the response too slowly")),
        }
    }

    /// Returns the result of `work`. If there is a `writer`, pings are sent meanwhile, so that the client does not close a
    /// silent stream. If a ping cannot be sent, `work` is dropped and that error is returned.
    pub(super) async fn with_pings<T>(
        writer: Option<&mut Self>,
        answer: &ModelResponse,
        work: impl Future<Output = Result<T, ApiError>>,
    ) -> Result<T, ApiError> {
        let Some(writer) = writer else { return work.await };
        let mut work = std::pin::pin!(work);
        loop {
            // The ping is due also if the engine keeps sending chunks that the client does not receive yet.
            if writer.next_ping <= Instant::now() {
                let events = writer.encoder.ping(answer);
                writer.send(events).await?;
            }
            if let Ok(result) = tokio::time::timeout_at(writer.next_ping, &mut work).await {
                return result;
            }
        }
    }

    /// Writes the response's opening events.
    pub(super) async fn start(&mut self, answer: &ModelResponse) -> Result<(), ApiError> {
        self.has_started = true;
        let events = self.encoder.start(answer);
        self.send(events).await
    }

    /// Writes the events for one output event of the model.
    pub(super) async fn push(&mut self, event: &OutputEvent, answer: &ModelResponse) -> Result<(), ApiError> {
        let events = self.encoder.push(event, answer);
        self.send(events).await
    }

    /// Writes an engine chunk, if the protocol's clients receive chunks.
    pub(super) async fn pass_on(&mut self, chunk: Value, answer: &ModelResponse) -> Result<(), ApiError> {
        let event = self.encoder.pass_on(chunk, answer);
        self.send(event.into_iter().collect()).await
    }

    /// Writes a complete response's closing events.
    pub(super) async fn finish(&mut self, answer: &ModelResponse) -> Result<(), ApiError> {
        self.remaining_wait = ENDING_WAIT_MAX;
        let events = self.encoder.finish(answer);
        self.send(events).await
    }

    /// Reports an error to the client, and closes the stream. If the response has not started, the error itself is put into
    /// the channel first, so that the HTTP handler can still choose the status. The error always follows as an event too, for
    /// a response that has status 200.
    pub(super) async fn fail(mut self, error: &ApiError, answer: &ModelResponse) {
        self.remaining_wait = ENDING_WAIT_MAX;
        if !self.has_started {
            let _gone = self.events.send(Err(error.clone())).await;
            // Clients expect the response's opening events before an error.
            let _gone = self.start(answer).await;
        }
        let events = self.encoder.fail(error, answer);
        let _gone = self.send(events).await;
    }
}

fn client_error(message: &str) -> ApiError {
    ApiError { message: message.into(), kind: ErrorKind::ClientGone }
}
