//! Writes the events of an answer to its client.

use std::time::{Duration, Instant};

use axum::response::sse::Event;
use tokio::sync::mpsc;

use crate::protocols::{Answer, ApiError, ErrorKind, EventEncoder, OutputEvent};

/// Total time for which an unfinished answer waits while its client's buffer is full. It is short, because the request
/// occupies a slot on an engine meanwhile.
const GENERATING_WAIT_MAX: Duration = Duration::from_secs(5);
/// Time for which the last events of an answer wait for a slow client. The request no longer occupies an engine then.
const ENDING_WAIT_MAX: Duration = Duration::from_secs(60);

/// Receives the events of an answer. A closed channel means that the client has disconnected.
pub struct EventWriter {
    encoder: Box<dyn EventEncoder>,
    events: mpsc::Sender<Result<Event, ApiError>>,
    has_started: bool,
    remaining_wait: Duration,
}

impl EventWriter {
    /// Returns a writer for a protocol's events.
    pub fn new(encoder: Box<dyn EventEncoder>, events: mpsc::Sender<Result<Event, ApiError>>) -> Self {
        Self { encoder, events, has_started: false, remaining_wait: GENERATING_WAIT_MAX }
    }

    async fn send(&mut self, events: Vec<Event>) -> Result<(), ApiError> {
        for event in events {
            let Err(refused) = self.events.try_send(Ok(event)) else { continue };
            let began = Instant::now();
            let sent =
                tokio::time::timeout(self.remaining_wait, self.events.send(refused.into_inner())).await;
            self.remaining_wait = self.remaining_wait.saturating_sub(began.elapsed());
            sent.map_err(|_| client_error("the client reads the answer too slowly"))?
                .map_err(|_| client_error("the client has gone"))?;
        }
        Ok(())
    }

    pub(super) async fn start(&mut self, answer: &Answer) -> Result<(), ApiError> {
        self.has_started = true;
        let events = self.encoder.start(answer);
        self.send(events).await
    }

    pub(super) async fn push(&mut self, event: &OutputEvent, answer: &Answer) -> Result<(), ApiError> {
        let events = self.encoder.push(event, answer);
        self.send(events).await
    }

    pub(super) async fn finish(&mut self, answer: &Answer) -> Result<(), ApiError> {
        self.remaining_wait = ENDING_WAIT_MAX;
        let events = self.encoder.finish(answer);
        self.send(events).await
    }

    /// Reports an error to the client. If `answer` has not started, the error is sent before any event, so that it
    /// determines the HTTP status.
    pub(super) async fn fail(mut self, error: &ApiError, answer: &Answer) {
        self.remaining_wait = ENDING_WAIT_MAX;
        if !self.has_started {
            let _gone = self.events.send(Err(error.clone())).await;
            // Clients expect the first events of an answer before an error.
            let _gone = self.start(answer).await;
        }
        let events = self.encoder.fail(error);
        let _gone = self.send(events).await;
    }
}

fn client_error(message: &str) -> ApiError {
    ApiError { message: message.into(), kind: ErrorKind::ClientGone }
}
