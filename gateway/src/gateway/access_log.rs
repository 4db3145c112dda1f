//! The access log, with one line per client request.

use std::time::{Duration, Instant};

use axum::http::{HeaderValue, Request};
use parking_lot::{Mutex, MutexGuard};

use crate::protocols::{Usage, new_id};

/// Limit of a request id that a client chooses.
const ID_BYTES_MAX: usize = 128;
/// The status of a request whose client has disconnected before the response, as in nginx.
const CLIENT_GONE: u16 = 499;

/// One request's log line. It is written when the last owner drops it, which for a stream is when the response ends.
pub struct AccessRecord {
    /// The client's `x-request-id`, or a new id.
    pub id: HeaderValue,
    request: String,
    began: Instant,
    details: Mutex<AccessDetails>,
}

/// What becomes known about a request while it is served. It contains neither keys nor prompts.
#[derive(Default)]
pub struct AccessDetails {
    /// The HTTP status.
    pub status: Option<u16>,
    /// The name of the client's tenant.
    pub tenant: Option<String>,
    pub(super) model: Option<String>,
    pub(super) engine: Option<String>,
    pub(super) trace_id: Option<String>,
    pub(super) usage: Option<Usage>,
    /// The time for which the request has waited for an engine.
    pub(super) waited: Option<Duration>,
    /// The kind of the error, which a stream reports after the status 200.
    pub(super) error: Option<&'static str>,
}

impl AccessRecord {
    /// Creates a request's log record, and starts timing the request. The request keeps its client's `x-request-id` if that
    /// is valid, and otherwise gets a new id.
    pub fn new<B>(request: &Request<B>) -> Self {
        let id = match request.headers().get("x-request-id") {
            Some(id) if is_valid_id(id) => id.clone(),
            _ => new_id("req_").try_into().expect("an id has only letters, digits and `_`"),
        };
        Self {
            id,
            request: format!("{:.10} {:.200}", request.method().as_str(), request.uri().path()),
            began: Instant::now(),
            details: Mutex::default(),
        }
    }

    /// Locks and returns the details, so that each request stage can add what it knows.
    pub fn details(&self) -> MutexGuard<'_, AccessDetails> {
        self.details.lock()
    }
}

impl Drop for AccessRecord {
    fn drop(&mut self) {
        let details = self.details();
        tracing::info!(
            target: "hearth_gateway::access",
            request_id = self.id.to_str().ok(),
            status = details.status.unwrap_or(CLIENT_GONE),
            duration_ms = self.began.elapsed().as_millis() as u64,
            waited_ms = details.waited.map(|waited| waited.as_millis() as u64),
            tenant = details.tenant,
            model = details.model,
            engine = details.engine,
            prompt_tokens = details.usage.map(|usage| usage.prompt_tokens),
            cached_tokens = details.usage.map(|usage| usage.cached_tokens),
            output_tokens = details.usage.map(|usage| usage.output_tokens),
            error = details.error,
            trace_id = details.trace_id,
            "{}",
            self.request
        );
    }
}

/// Whether a client's request id is short, and has only visible characters.
fn is_valid_id(id: &HeaderValue) -> bool {
    (1..=ID_BYTES_MAX).contains(&id.len()) && id.as_bytes().iter().all(u8::is_ascii_graphic)
}
