//! Engine health: whether an engine can accept new requests, and whether it is making progress on its current ones.
//!
//! No single signal decides. A health check can fail on an engine that computes, and pass on one that hangs. A client's
//! request can fail on an engine that works, because vLLM and SGLang report every unexpected exception with status 500. When
//! in doubt, the gateway therefore sends a *probe*, its own one-token request.
//!
//! | state | signal | new requests | its requests |
//! |---|---|---|---|
//! | down | health checks fail | only if no other engine is up | continue |
//! | failing | a probe has failed | none | continue |
//! | stalled | no output, no change in its metrics, and no probe response; or it sleeps | none | move, or end at their limit |

use std::sync::Arc;
use std::time::Duration;

use axum::http::{Method, StatusCode};
use serde_json::Map;
use tokio::time::{Instant, sleep, timeout};

use super::description::SglangUtilization;
use super::{Engine, EngineBody};
use crate::protocols::{ApiError, ErrorKind, Protocol};

/// Interval at which an engine's state is examined, and at which a failing or stalled one is probed. It is shorter than the
/// smallest `--engine-stall-s`.
const TICK: Duration = Duration::from_millis(500);
/// Probe timeout after a failed request. A failing engine fails immediately, and a working one may just have a queue.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Longest pause after which a request counts as the retry of an earlier one. Without it, clients that give up and retry
/// would keep an engine from ever counting as stalled.
const RETRY_GAP_MAX: Duration = Duration::from_secs(5);
/// The probe prompt. Every vocabulary has token 1, and SGLang treats a prompt with only token 0 as empty.
const PROBE_PROMPT: [u32; 1] = [1];
/// Name substrings that identify the vLLM metrics that change only when it computes.
const WORK_METRICS: [&str; 2] = ["token", "usage"];

/// How long an engine that has requests may show no progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SilenceLimits {
    /// After this time it counts as stalled, unless a probe succeeds.
    pub stall: Duration,
    /// After this time a stalled engine's requests are terminated.
    pub requests: Duration,
}

/// The result of a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeOutcome {
    /// The engine responded.
    Works,
    /// The engine has reported an error of its own, or cannot be reached.
    Fails,
    /// The probe may only wait in the engine's queue.
    Unanswered,
}

/// Whether an engine is down, failing or stalled, and for how long it has shown no progress.
pub(super) struct EngineHealth {
    is_up: bool,
    is_failing: bool,
    is_stalled: bool,
    pub(super) is_asleep: bool,
    /// When the engine last showed progress, or got a request while it had none.
    silent_since: Instant,
    pub(super) last_request_ended_at: Option<Instant>,
}

impl Default for EngineHealth {
    fn default() -> Self {
        Self {
            is_up: false,
            is_failing: false,
            is_stalled: false,
            is_asleep: false,
            silent_since: Instant::now(),
            last_request_ended_at: None,
        }
    }
}

impl Engine {
    /// Whether the engine passes its health checks, and is neither failing nor stalled.
    pub fn is_available(&self) -> bool {
        self.is_usable() && self.state().health.is_up
    }

    /// Whether the engine is neither stalled nor failing its probes. Such an engine may still fail its health checks, and
    /// then gets requests only if no other engine is [available](Self::is_available).
    pub fn is_usable(&self) -> bool {
        !self.is_stalled() && !self.state().health.is_failing
    }

    /// Whether the engine computes nothing, because it hangs or has been put to sleep.
    pub fn is_stalled(&self) -> bool {
        let health = &self.state().health;
        health.is_stalled || health.is_asleep
    }

    /// Returns how long the engine has shown no progress on its requests.
    pub fn silence(&self) -> Duration {
        self.silent_since().elapsed()
    }

    /// Returns when the engine last showed progress, or received a request while it had none.
    pub fn silent_since(&self) -> Instant {
        self.state().health.silent_since
    }

    /// Asks the engine whether it accepts new requests. Only status 503 from SGLang's `/ready` counts as a refusal.
    ///
    /// SGLang needs this check, because it also lists its models while it warms up or waits to shut down. It shuts down only
    /// once it has no request. Other engines are not asked.
    pub async fn reports_ready(&self) -> bool {
        if !self.lists_sglang_models() {
            return true;
        }
        let answer = self.ask(Method::GET, "/ready", Vec::new()).await;
        !matches!(answer, Ok((StatusCode::SERVICE_UNAVAILABLE, _)))
    }

    /// Records the result of the engine's health checks.
    pub fn set_up(&self, is_up: bool) {
        self.state().health.is_up = is_up;
    }

    /// Records that the engine has just computed something. This resets its silence timer, and clears a stall.
    pub(super) fn record_progress(&self) {
        let health = &mut self.state().health;
        health.silent_since = Instant::now();
        if health.is_stalled {
            health.is_stalled = false;
            tracing::info!(engine = self.name, "the engine makes progress again");
        }
    }

    /// Sends a probe, which is the gateway's own request for one token, to find out whether the engine works.
    ///
    /// If the probe fails, the engine is marked as failing and gets no requests. A later probe that gets a response or times
    /// out removes the mark.
    pub async fn check_by_probe(self: &Arc<Self>) -> ProbeOutcome {
        let result = timeout(PROBE_TIMEOUT, self.probe()).await;
        if let Ok(Err(error)) = &result
            && error.kind.is_engine_failure()
        {
            let was_failing = std::mem::replace(&mut self.state().health.is_failing, true);
            if !was_failing {
                tracing::warn!(engine = self.name, %error, "the engine is avoided");
            }
            return ProbeOutcome::Fails;
        }

        let was_failing = std::mem::replace(&mut self.state().health.is_failing, false);
        if was_failing {
            tracing::info!(engine = self.name, "the engine is used again");
        }
        match result {
            // An engine that refuses the probe as invalid has responded too.
            Ok(_answer) => ProbeOutcome::Works,
            Err(_timeout) => ProbeOutcome::Unanswered,
        }
    }

    /// Records that an idle engine gets a request. This usually restarts its silence, which is the time without progress
    /// by which a stall is detected.
    pub(super) fn record_end_of_idleness(&self) {
        // The time without requests does not count as silence, so the silence starts again. It continues if the engine
        // is stalled, or if the request may be the retry of a client that has given up.
        let is_stalled = self.is_stalled();
        let health = &mut self.state().health;
        let is_retry = health.last_request_ended_at.is_some_and(|at| at.elapsed() < RETRY_GAP_MAX);
        if !is_stalled && !is_retry {
            health.silent_since = Instant::now();
        }
    }

    /// Detects when the engine stalls or recovers, until the future is dropped. Also probes a failing engine again, and
    /// terminates the requests on an engine that has been stalled for too long.
    ///
    /// `current_limits` is called in each round, because the settings can change.
    pub async fn watch_progress(self: Arc<Self>, current_limits: impl Fn() -> SilenceLimits) {
        loop {
            sleep(TICK).await;
            let limits = current_limits();

            // An engine that sleeps is not probed, because a request can crash it while its weights are offloaded.
            let is_asleep = self.state().health.is_asleep;
            let is_failing = self.state().health.is_failing;
            if is_failing && !is_asleep {
                self.check_by_probe().await;
            }

            // The examination starts after half the limit, and compares the metrics over the other half.
            let is_silent = self.request_count() > 0 && self.silence() >= limits.stall / 2;
            if !is_asleep && (is_silent || self.is_stalled()) {
                self.examine_silence(limits.stall).await;
            }

            if self.is_stalled() && self.silence() >= limits.requests {
                self.abandoned.notify_waiters();
            }
        }
    }

    /// Decides whether an engine that sends no output has stalled, and marks it as stalled or as working.
    ///
    /// Samples the engine's metrics, and waits until the silence has lasted for `stall_limit`. The engine has stalled if it
    /// then neither responds to a probe nor shows changed metrics.
    async fn examine_silence(self: &Arc<Self>, stall_limit: Duration) {
        let silent_since = self.state().health.silent_since;
        // A busy engine responds slowly, so each query's timeout grows with the limit.
        let query_timeout = PROBE_TIMEOUT.max(stall_limit / 4);
        let metrics_before = self.work_metrics(query_timeout).await;

        // The two samples of the metrics are at least one tick apart, also if the limit has passed already.
        let stalls_at = silent_since + stall_limit;
        tokio::time::sleep_until(stalls_at.max(Instant::now() + TICK)).await;
        let is_still_silent = self.request_count() > 0 && self.state().health.silent_since == silent_since;
        if !is_still_silent && !self.is_stalled() {
            return;
        }

        if self.shows_progress(metrics_before, query_timeout).await {
            self.record_progress();
            return;
        }
        // A request may have received output during the probe.
        let health = &mut self.state().health;
        if !health.is_stalled && health.silent_since == silent_since {
            health.is_stalled = true;
            tracing::warn!(engine = self.name, "the engine has requests but makes no progress");
        }
    }

    /// Whether a silent engine still computes: it responds to a probe, or its [metrics](Self::work_metrics) differ from
    /// `metrics_before`. The probe and the metrics query each get `query_timeout`.
    async fn shows_progress(
        self: &Arc<Self>,
        metrics_before: Option<String>,
        query_timeout: Duration,
    ) -> bool {
        // The probe is needed, because the metrics of a working engine stand still if its only request has a slow
        // client, or a grammar that compiles for minutes.
        if let Ok(Ok(())) = timeout(query_timeout, self.probe()).await {
            return true;
        }
        // The metrics are needed too, because the probe may wait for minutes in the queue of a working engine.
        let metrics_after = self.work_metrics(query_timeout).await;
        metrics_before.is_some() && metrics_after.is_some() && metrics_before != metrics_after
    }

    /// Returns the metrics that change with each engine step, as text; `None` if the engine reports none within `limit`. The
    /// text serves only for comparison: if two samples differ, the engine has computed in between.
    async fn work_metrics(&self, limit: Duration) -> Option<String> {
        if self.traits().is_sglang {
            let Ok(Some(loads)) = timeout(limit, self.read_sglang_loads()).await else { return None };
            return Some(loads.iter().map(SglangUtilization::describe_work).collect());
        }

        let Ok(Ok(Some(metrics))) = timeout(limit, self.get_if_served("/metrics")).await else { return None };
        let mut work = String::new();
        for line in metrics.lines() {
            let name = line.split(['{', ' ']).next().unwrap_or_default();
            if name.starts_with("vllm:") && WORK_METRICS.iter().any(|part| name.contains(part)) {
                work.push_str(line);
            }
        }
        if work.is_empty() { None } else { Some(work) }
    }

    /// Sends the smallest request that makes the engine compute: a completion of one token. If the engine refuses that as
    /// invalid, as it does for an embedding model, the probe is repeated as a request for an embedding.
    async fn probe(self: &Arc<Self>) -> Result<(), ApiError> {
        match self.send_probe(Protocol::Completions, "prompt").await {
            Err(error) if error.kind == ErrorKind::InvalidRequest => {
                self.send_probe(Protocol::Embeddings, "input").await
            }
            result => result,
        }
    }

    /// Sends [`PROBE_PROMPT`] in the field `prompt_field`, and reads the whole response.
    async fn send_probe(self: &Arc<Self>, protocol: Protocol, prompt_field: &str) -> Result<(), ApiError> {
        let base_model =
            self.state().models.iter().find(|model| model.parent.is_none()).map(|model| model.id.clone());
        let mut fields = Map::new();
        fields.insert("model".into(), base_model.into());
        fields.insert("max_tokens".into(), 1.into());
        fields.insert("stream".into(), (protocol == Protocol::Completions).into());
        fields.insert(prompt_field.into(), PROBE_PROMPT[..].into());

        let mut stream = self.generate(None, EngineBody { protocol, fields, conversation: &[] }).await?;
        while stream.next().await?.is_some() {}
        Ok(())
    }
}
