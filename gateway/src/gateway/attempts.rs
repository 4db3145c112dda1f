//! The retry loop that finds an engine to start a response, while engines come and go.
//!
//! A request can be retried until its response starts. It ends without a response only if it is invalid, if it has failed
//! [`FAILURES_MAX`] times or on all working engines, or if it has reached its wait limit.

use std::sync::Arc;
use std::time::Duration;

use hearth_client::current_trace;
use hearth_proto::router::Stage;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::wait::WaitClock;
use super::{EngineRequest, EventWriter, record_stage};
use crate::engines::{Engine, OutputStream, ProbeOutcome};
use crate::fleet::ServedModel;
use crate::placement::{EngineFilter, PlacedRequest, Prefill, QueueSlot};
use crate::protocols::{ApiError, ErrorKind, ModelResponse};
use crate::tenants::UnfinishedUsage;

/// Attempts that may fail after an engine has received the request. The request itself may crash engines, and must not
/// reach all of them.
const FAILURES_MAX: usize = 3;
/// Time before a request is sent again to an engine that could not take it. Without a pause, the request would repeat its
/// attempts as fast as the engine refuses them.
const ENGINE_PAUSE: Duration = Duration::from_millis(500);
/// Interval at which a request checks whether an engine has become usable, or its own one has stalled. No event reports these
/// changes.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
const _: () = assert!(
    POLL_INTERVAL.as_millis() < ENGINE_PAUSE.as_millis(),
    "a request notices the end of a pause only at its next check"
);

/// A response whose first chunk has arrived.
pub(super) struct StartedOutput {
    pub(super) turn: QueueSlot,
    pub(super) placed: PlacedRequest,
    pub(super) usage: UnfinishedUsage,
    pub(super) stream: OutputStream,
    /// The first chunk; `None` if the response is empty.
    pub(super) first: Option<Value>,
}

/// The attempts of one request.
pub(super) struct Attempts {
    served: Arc<ServedModel>,
    /// The engines that may still get the request.
    filter: EngineFilter,
    /// The place in the queue. A request has none while no engine can take it, so that it delays no other request.
    turn: Option<QueueSlot>,
    /// The registration of the prompt, until its first token.
    prefill: Option<Prefill>,
    /// The tenant's tokens for the next attempt, if the request has waited for them.
    reserved_usage: Option<UnfinishedUsage>,
    failure_count: usize,
    last_error: Option<ApiError>,
}

impl Attempts {
    pub(super) fn new(prepared: &EngineRequest) -> Self {
        let filter = EngineFilter::new(&prepared.tenant.settings.engines, &prepared.request.hints.engines);
        Self {
            served: Arc::clone(&prepared.served),
            filter,
            turn: None,
            prefill: None,
            reserved_usage: None,
            failure_count: 0,
            last_error: None,
        }
    }

    /// Sends the request to one engine after another, until an engine returns the first response chunk.
    ///
    /// `clock` limits the total time that the request waits. `writer` is present for a streaming response, and sends pings to
    /// the client meanwhile.
    ///
    /// # Errors
    /// [`ErrorKind::AttemptsExhausted`] if the request may be what makes engines fail, [`ErrorKind::Overloaded`] at the wait
    /// limit, and otherwise the last engine's error.
    pub(super) async fn start(
        mut self,
        prepared: &mut EngineRequest,
        clock: &mut WaitClock<'_>,
        answer: &ModelResponse,
        mut writer: Option<&mut EventWriter>,
    ) -> Result<StartedOutput, ApiError> {
        loop {
            let placed = self.wait_for_rank(prepared, clock, answer, writer.as_deref_mut()).await;
            let placed = placed.map_err(|error| self.end_wait(error))?;

            let engine = Arc::clone(&placed.rank.engine);
            let sent_at = Instant::now();
            clock.pause();
            if let Some(writer) = &mut writer {
                writer.await_acceptance(prepared.request.conversation.has_media());
            }
            let tokens = placed.computed_tokens.unwrap_or(prepared.prompt.tokens.len());
            let sending = self.send(prepared, placed, tokens, clock.remaining());
            let error = match EventWriter::with_pings(writer.as_deref_mut(), answer, sending).await {
                Ok(started) => return Ok(started),
                Err(error) => error,
            };

            // If it kept its queue slot, the request would enter another engine that has no capacity, and all waiting
            // requests would follow.
            if let Some(turn) = &self.turn {
                turn.suspend();
            }
            if let ErrorKind::RateLimited { wait_s } = error.kind
                && let Some(writer) = writer.as_deref_mut().filter(|writer| writer.has_responded())
            {
                self.reserved_usage =
                    Some(UnfinishedUsage::reserve(&prepared.tenant, estimate_charge(prepared, tokens)));
                self.wait_for_allowance(Duration::from_secs(wait_s), clock, writer, answer).await?;
                continue;
            }

            clock.resume(wasted_time(&engine, &error, sent_at));
            self.record_failure(&engine, error).await?;
            if clock.remaining().is_zero() {
                return Err(self.end_wait(self.timeout_error()));
            }
        }
    }

    /// Waits until the request may be sent, and returns the rank that is chosen for it.
    ///
    /// The request waits for a usable engine, then for its queue slot, and then for other requests that compute a prefix of
    /// its prompt. The slot and the prompt registration are stored in `self`, so a later attempt keeps its age in the queue,
    /// and does not wait for the prefix again.
    ///
    /// Fails at the `clock` limit, or if too many requests wait.
    async fn wait_for_rank(
        &mut self,
        prepared: &EngineRequest,
        clock: &mut WaitClock<'_>,
        answer: &ModelResponse,
        mut writer: Option<&mut EventWriter>,
    ) -> Result<PlacedRequest, ApiError> {
        let placement = Arc::clone(&self.served.placement);
        let request = prepared.to_placement();
        let tenant = &prepared.tenant;

        loop {
            // Without an engine, pings are sent only if the response has already started. A first ping would send status 200,
            // so the request could no longer fail with an error status and `Retry-After`, and the client's own timeout would
            // not expire.
            let open_writer = writer.as_deref_mut().filter(|writer| writer.has_responded());
            EventWriter::with_pings(open_writer, answer, self.wait_for_usable_engine(clock.deadline()))
                .await?;

            let turn = match &mut self.turn {
                Some(turn) => &*turn,
                None => &*self.turn.insert(placement.enter(tenant, &request, &self.filter)?),
            };
            let prefill = self.prefill.get_or_insert_with(|| placement.open_prefill(&request));
            let filter = &self.filter;
            let queueing = async {
                loop {
                    placement.wait_for_turn(turn, &request, filter).await;
                    if !turn.is_started() {
                        break;
                    }
                    let Err(prefix) = placement.register_prefill(&request, prefill).await else { break };
                    turn.suspend();
                    prefill.wait_for(prefix).await;
                }
            };
            let waiting = async {
                let result =
                    clock.wait_while_engines_work(|| placement.last_progress(filter), queueing).await;
                result.ok_or_else(no_progress_error)
            };
            // The engine's refusal of a prompt that is too long has to reach the agent as a status.
            let mut pinged = writer
                .as_deref_mut()
                .filter(|writer| writer.has_responded() || !placement.is_too_long(&request));
            if let Some(writer) = &mut pinged {
                writer.await_acceptance(prepared.request.conversation.has_media());
            }
            EventWriter::with_pings(pinged, answer, waiting).await?;

            // The last usable engine may have failed during these waits. The loop then starts again.
            let placing_since = Instant::now();
            if turn.is_started()
                && let Some(placed) = placement.place(&request, filter, prefill, turn).await
            {
                record_stage("place", placing_since.elapsed());
                metrics::counter!("hearth_gateway_placements_total", "by" => placed.by.name()).increment(1);
                return Ok(placed);
            }
        }
    }

    /// Waits until the tenant may use tokens again. A ping has sent status 200, so the client can no longer receive status
    /// 429, and would not retry.
    async fn wait_for_allowance(
        &mut self,
        wait: Duration,
        clock: &mut WaitClock<'_>,
        writer: &mut EventWriter,
        answer: &ModelResponse,
    ) -> Result<(), ApiError> {
        // Other requests must not wait for the prefix of this one meanwhile.
        self.prefill = None;
        clock.resume(Duration::ZERO);
        let waiting = async {
            // The limit of the wait concerns only engines without progress.
            let result = clock.wait_while_engines_work(|| Some(Instant::now()), sleep(wait)).await;
            result.ok_or_else(no_progress_error)
        };
        EventWriter::with_pings(Some(writer), answer, waiting).await
    }

    /// Waits until an engine may get the request, and fails at the `deadline`.
    async fn wait_for_usable_engine(&mut self, deadline: Instant) -> Result<(), ApiError> {
        let placement = Arc::clone(&self.served.placement);
        while !placement.has_usable_engine(&self.filter) {
            self.turn = None;
            if Instant::now() >= deadline {
                return Err(self.timeout_error());
            }
            let _waiting = placement.count_wait_for_engine();
            tokio::time::sleep_until(deadline.min(Instant::now() + POLL_INTERVAL)).await;
        }
        Ok(())
    }

    /// Sends the request to the rank in `placed`, and waits for the first response chunk. Reports the first token to the
    /// placement, so that requests that wait for this prompt continue.
    ///
    /// The engine computes `tokens` of the prompt, for which the tenant is charged. `wait_max` is the time that the request may still wait. It applies if the engine
    /// stalls and no other engine is available.
    async fn send(
        &mut self,
        prepared: &mut EngineRequest,
        placed: PlacedRequest,
        tokens: usize,
        wait_max: Duration,
    ) -> Result<StartedOutput, ApiError> {
        let Self { served, filter, prefill, turn, reserved_usage, .. } = self;
        let queued = turn.as_ref().expect("a placed request has a turn");
        tracing::Span::current().record("hearth.engine", &placed.rank.engine.name);
        let mut usage = match reserved_usage.take() {
            Some(usage) => usage,
            None => UnfinishedUsage::begin(&prepared.tenant, estimate_charge(prepared, tokens))?,
        };
        let is_streamed = prepared.request.is_streamed;
        // If the client disconnects, only a stream has shown how much the engine has generated.
        usage.tokens = if is_streamed { tokens } else { estimate_charge(prepared, tokens) };

        // A non-streaming response does not reveal its first token, for which other requests may wait. The token is therefore
        // reported at its expected time. This future never completes, so it does not end the attempt.
        let report_in_time = async {
            sleep(placed.first_token_after).await;
            if let Some(prefill) = prefill.take() {
                served.placement.report_first_token(&placed, prefill, Stage::PrefillExpected);
            }
            std::future::pending().await
        };
        let release_in_time = async {
            sleep(placed.budget_time(is_streamed)).await;
            queued.release_tokens();
            std::future::pending().await
        };
        let began = tokio::select! {
            began = prepared.begin(&placed) => began,
            error = leave_stalled_engine(served, filter, &placed.rank.engine, wait_max) => Err(error),
            never = report_in_time, if !is_streamed => never,
            never = release_in_time => never,
        };
        let (stream, first) = match began {
            Ok(began) => began,
            Err(error) if matches!(error.kind, ErrorKind::ResponseTooLarge | ErrorKind::MemoryFull) => {
                // The engine reports its usage at the end of the body, which is not read.
                if !is_streamed {
                    usage.tokens = usage.tokens.saturating_add(prepared.choice_tokens_max);
                }
                return Err(error);
            }
            Err(error) => {
                // Tenants do not pay for refusals and failures of engines.
                usage.tokens = 0;
                return Err(error);
            }
        };

        queued.record_output();
        match prefill.take() {
            Some(prefill) => served.placement.report_first_token(&placed, prefill, Stage::PrefillDone),
            // `report_in_time` has reported the first token already.
            None => served.placement.record_turn(&placed),
        }
        let turn = self.turn.take().expect("a placed request has a turn");
        Ok(StartedOutput { turn, placed, usage, stream, first })
    }

    /// Decides whether and where the request is sent again after an `engine` has returned an `error`. Depending on the
    /// error, the engine is avoided for a moment or excluded for this request. An engine that has failed after it
    /// received the request is probed first, to find out whether the engine or the request is the cause.
    ///
    /// # Errors
    /// Returns the error for the client if no further attempt should be made.
    async fn record_failure(&mut self, engine: &Arc<Engine>, error: ApiError) -> Result<(), ApiError> {
        let engines = self.served.placement.engines();
        match error.kind {
            ErrorKind::Overloaded | ErrorKind::EngineUnreachable => self.filter.pause(engine, ENGINE_PAUSE),
            ErrorKind::EngineDisconnected | ErrorKind::EngineFailed => {
                self.failure_count += 1;
                // After a failed probe, no request reaches the engine until it works again.
                let outcome = engine.check_by_probe().await;
                if self.failure_count >= FAILURES_MAX {
                    return Err(exhausted_error(&error));
                }
                if error.kind == ErrorKind::EngineFailed && outcome == ProbeOutcome::Works {
                    // The request is the cause, so it does not wait for engines that are down.
                    self.filter.exclude(engine);
                    if !engines.iter().any(|other| other.is_available() && self.filter.allows_later(other)) {
                        return Err(exhausted_error(&error));
                    }
                } else {
                    self.filter.pause(engine, ENGINE_PAUSE);
                }
            }
            ErrorKind::ContextFull => {
                // Only an engine with a larger context window may accept the prompt.
                let window = engine.context_tokens(&self.served.base);
                self.filter.exclude(engine);
                for other in &engines {
                    if other.context_tokens(&self.served.base) <= window {
                        self.filter.exclude(other);
                    }
                }
                if !engines.iter().any(|other| self.filter.allows_later(other)) {
                    return Err(error);
                }
            }
            _ => return Err(error),
        }

        // Only the first failure is logged, because a request that waits for an engine repeats its attempts many times.
        if self.last_error.is_none() && error.kind != ErrorKind::ContextFull {
            let trace_id = current_trace().map(|trace| tracing::field::display(trace.trace_id));
            tracing::warn!(trace_id, engine = engine.name, %error, "the request is sent again");
        }
        self.last_error = Some(error);
        Ok(())
    }

    /// Returns the client-facing error for a request whose wait ended with `error`.
    ///
    /// A request that has crashed all engines in a small fleet ends here, and must not return when they have restarted. A
    /// single failure is no sign of that, because all requests on an engine fail with it.
    fn end_wait(&self, error: ApiError) -> ApiError {
        if self.failure_count > 1 && error.kind.retry_after_s().is_some() {
            return exhausted_error(self.last_error.as_ref().unwrap_or(&error));
        }
        error
    }

    /// Returns the error for a request that has waited for its limit.
    fn timeout_error(&self) -> ApiError {
        let cause = self.last_error.as_ref().map(|error| format!(" ({error})")).unwrap_or_default();
        let message =
            format!("no engine for the model {} is available{cause}; retry later", self.served.name);
        ApiError { message, kind: ErrorKind::Overloaded }
    }
}

/// Returns the tokens that a request is charged until the engine reports its usage: the `prompt_tokens` that are computed,
/// and the longest output of all choices but one. A request can thus overdraw its tenant's allowance by only one response.
fn estimate_charge(prepared: &EngineRequest, prompt_tokens: usize) -> usize {
    prepared.choice_tokens_max.saturating_mul(prepared.request.choices - 1).saturating_add(prompt_tokens)
}

/// Returns the error for a request that has reached its limit in the queue.
fn no_progress_error() -> ApiError {
    let message = "the engines make no progress, and the request has waited too long; retry later".into();
    ApiError { message, kind: ErrorKind::Overloaded }
}

/// Returns the error for a request that is not sent again, after its last attempt has failed with `cause`.
fn exhausted_error(cause: &ApiError) -> ApiError {
    let message =
        format!("{cause}; the request may be what makes engines fail, so do not repeat it unchanged");
    ApiError { message, kind: ErrorKind::AttemptsExhausted }
}

/// Returns how much of a failed attempt counts against the request's wait limit. That is the whole time since `sent_at` if
/// the engine has not accepted the request, and otherwise only the time since the engine's last progress.
fn wasted_time(engine: &Engine, error: &ApiError, sent_at: Instant) -> Duration {
    let attempt_time = sent_at.elapsed();
    let is_unaccepted = matches!(error.kind, ErrorKind::Overloaded | ErrorKind::EngineUnreachable);
    // A stall has the kind `Overloaded` too, although the engine has accepted the request.
    if is_unaccepted && !engine.is_stalled() {
        return attempt_time;
    }
    // The time for which the engine has worked on the request was no wait.
    attempt_time.min(engine.silence())
}

/// Waits until a request should leave its `engine` because the engine has stalled, and returns the error that ends the
/// attempt. Never returns while the engine works.
///
/// The request leaves immediately if another engine is available. Otherwise it stays for up to `wait_max` of silence, because
/// the engine may recover.
async fn leave_stalled_engine(
    served: &ServedModel,
    filter: &EngineFilter,
    engine: &Engine,
    wait_max: Duration,
) -> ApiError {
    let sent_at = Instant::now();
    loop {
        sleep(POLL_INTERVAL).await;
        if !engine.is_stalled() {
            continue;
        }
        let waited = engine.silence().min(sent_at.elapsed());
        if served.placement.has_available_engine(filter) || waited >= wait_max {
            return engine.stall_error();
        }
    }
}
