//! The circuit breaker, which keeps requests away from an engine that fails.
//!
//! A request of a client can fail on an engine that works: vLLM and SGLang report every unexpected exception with the status
//! 500. Such failures therefore only cause a probe, a request of the gateway itself, and only its result opens the breaker.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use serde_json::Map;
use tokio::sync::Notify;

use super::{Engine, EngineBody};
use crate::protocols::{ApiError, ErrorKind, Protocol};

/// Failures in a row after which an engine is probed.
const FAILURES_MAX: u32 = 3;
/// Shortest time between two probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Limit for the answer to a probe. An idle engine needs milliseconds.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The prompt of a probe. Every vocabulary has the token 1, and SGLang treats a prompt of the token 0 as empty.
const PROBE_PROMPT: [u32; 1] = [1];

/// Counts the failures of an engine in a row.
#[derive(Default)]
pub(super) struct Breaker {
    failures: AtomicU32,
    needs_probe: Notify,
    is_open: AtomicBool,
}

impl Breaker {
    /// Whether requests may be sent.
    pub(super) fn is_closed(&self) -> bool {
        !self.is_open.load(Ordering::Relaxed)
    }

    /// Records a complete answer.
    pub(super) fn record_success(&self) {
        self.failures.store(0, Ordering::Relaxed);
    }

    /// Records a failed request.
    pub(super) fn record_failure(&self) {
        if self.failures.fetch_add(1, Ordering::Relaxed) >= FAILURES_MAX - 1 {
            self.needs_probe.notify_one();
        }
    }
}

impl Engine {
    /// Opens and closes the breaker, until the future is dropped.
    pub async fn probe_after_failures(self: Arc<Self>) {
        loop {
            if self.breaker.is_closed() {
                self.breaker.needs_probe.notified().await;
            }
            // A timeout changes nothing, because the probe may only wait in the engine's queue.
            if let Some(result) = self.probe().await {
                let failure = result.err().filter(|error| error.kind == ErrorKind::EngineFailed);
                match (self.breaker.is_open.swap(failure.is_some(), Ordering::Relaxed), failure) {
                    (false, Some(error)) => {
                        tracing::warn!(engine = self.name, %error, "the engine is avoided");
                    }
                    (true, None) => tracing::info!(engine = self.name, "the engine is used again"),
                    _ => {}
                }
            }
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }

    /// Requests one token, or an embedding if the engine refuses that. Returns `None` after a timeout.
    pub async fn probe(self: &Arc<Self>) -> Option<Result<(), ApiError>> {
        let model = self.state().models.iter().find(|model| model.parent.is_none())?.id.clone();
        let ask = async |protocol: Protocol, prompt_field: &str| {
            let mut fields =
                Map::from_iter([("model".into(), model.as_str().into()), ("max_tokens".into(), 1.into())]);
            fields.insert("stream".into(), (protocol == Protocol::Completions).into());
            fields.insert(prompt_field.into(), PROBE_PROMPT[..].into());
            let mut stream = self.generate(None, EngineBody { protocol, fields, conversation: &[] }).await?;
            while stream.next().await?.is_some() {}
            Ok::<_, ApiError>(())
        };
        let answered = async {
            match ask(Protocol::Completions, "prompt").await {
                Err(error) if error.kind == ErrorKind::InvalidRequest => {
                    ask(Protocol::Embeddings, "input").await
                }
                result => result,
            }
        };
        tokio::time::timeout(PROBE_TIMEOUT, answered).await.ok()
    }
}
