//! Serves requests: from the parsed request to the last event of the answer.

mod access_log;
mod block_hints;
mod engine_request;
mod event_writer;
mod next_prompt;
mod policy;
mod prediction;
mod prepare;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_client::{TraceId, TraceParent, current_trace, new_trace, with_trace};
use hearth_server::telemetry::parent_context;
use opentelemetry::trace::TraceContextExt;
use parking_lot::{Mutex, RwLock};
use serde_json::Value;
use tokio::sync::Semaphore;
use tracing_opentelemetry::OpenTelemetrySpanExt;

use crate::engines::{AnswerStream, EngineRank};
use crate::fleet::{Fleet, ServedModel};
use crate::placement::PlacedRequest;
use crate::protocols::{Answer, ApiError, ErrorKind, OutputReader, Protocol, StopReason};
use crate::tenants::{RetentionBudgets, Tenant};
pub use access_log::{AccessDetails, AccessRecord};
pub use engine_request::EngineRequest;
pub use event_writer::EventWriter;
pub use policy::{ModelAlias, Policy, PriorityOrder};

/// Engines that are tried for a request before its first token.
const ATTEMPTS: usize = 3;
/// Largest number of next prompts that engines compute in advance at the same time.
const NEXT_PROMPTS_MAX: usize = 4;
/// The start of the names of Anthropic's models. Claude Code asks for them in subagents, whatever its main model is.
const CLAUDE_PREFIX: &str = "claude-";

/// All models, and what is known about clients.
pub struct Gateway {
    /// The models and their engines.
    pub fleet: Arc<Fleet>,
    policy: RwLock<Arc<Policy>>,
    budgets: RetentionBudgets,
    next_prompts: Semaphore,
    /// The unknown fields that the log has named.
    ignored_fields: Mutex<HashSet<String>>,
}

/// An answer whose first chunk has arrived.
struct StartedAnswer {
    placed: PlacedRequest,
    usage: UnfinishedUsage,
    stream: AnswerStream,
    /// The first chunk; `None` if the answer is empty.
    first: Option<Value>,
}

impl Gateway {
    /// Returns a gateway for the models of a fleet.
    pub fn new(fleet: Arc<Fleet>, policy: Policy) -> Self {
        let (policy, next_prompts) = (RwLock::new(Arc::new(policy)), Semaphore::new(NEXT_PROMPTS_MAX));
        Self {
            fleet,
            policy,
            budgets: RetentionBudgets::default(),
            next_prompts,
            ignored_fields: Mutex::default(),
        }
    }

    /// The current settings.
    pub fn policy(&self) -> Arc<Policy> {
        Arc::clone(&self.policy.read())
    }

    /// Replaces the settings. Running requests keep theirs.
    pub fn set_policy(&self, policy: Policy) {
        *self.policy.write() = Arc::new(policy);
    }

    /// The models that a tenant's engines serve, in alphabetical order.
    pub fn models(&self, tenant: &Tenant) -> Vec<Arc<ServedModel>> {
        self.fleet.names().iter().filter_map(|name| self.find_model(name, tenant)).collect()
    }

    fn find_model(&self, name: &str, tenant: &Tenant) -> Option<Arc<ServedModel>> {
        self.fleet.model(name).filter(|served| served.placement.has_engine(&tenant.settings.engines))
    }

    /// Returns the model with this name or alias, if one of the tenant's engines serves it. If the tenant has only one model
    /// besides adapters, the names of Anthropic's models are its aliases.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`], with the names of the tenant's models.
    pub fn model(&self, name: &str, tenant: &Tenant) -> Result<Arc<ServedModel>, ApiError> {
        let policy = self.policy();
        let aliased = policy.aliases.iter().filter_map(|alias| alias.resolve(name));
        if let Some(served) =
            [name].into_iter().chain(aliased.clone()).find_map(|name| self.find_model(name, tenant))
        {
            return Ok(served);
        }
        let models = self.models(tenant);
        match models.iter().filter(|served| served.name == served.base).collect::<Vec<_>>()[..] {
            [] => Err(ApiError {
                message: "no engine has started yet; retry later".into(),
                kind: ErrorKind::Overloaded,
            }),
            [only] if name.starts_with(CLAUDE_PREFIX) && aliased.count() == 0 => Ok(Arc::clone(only)),
            _ => {
                let names = models.iter().map(|served| &served.name[..]).collect::<Vec<_>>().join(", ");
                let message = format!(
                    "the model \"{name:.200}\" does not exist; use one of {names}, or set an --alias"
                );
                Err(ApiError { message, kind: ErrorKind::NotFound })
            }
        }
    }

    /// Serves a request, within the `trace` of its client. With a `writer`, events are written as they arrive, and so is an
    /// error. Without one, the result is the body of the answer.
    ///
    /// Dropping the future stops the engine's work on the request.
    ///
    /// # Errors
    /// [`ApiError`]: no engine served the request.
    #[tracing::instrument(skip_all, name = "chat", fields(
        otel.kind = "server",
        gen_ai.operation.name,
        gen_ai.request.model = prepared.request.model,
        gen_ai.conversation.id = prepared.session,
        gen_ai.agent.name = prepared.request.hints.agent_type,
        hearth.prompt_id = prepared.request.hints.prompt_id,
        gen_ai.usage.input_tokens, gen_ai.usage.cache_read.input_tokens, gen_ai.usage.output_tokens,
        hearth.engine, error.r#type,
    ))]
    pub async fn serve(
        self: &Arc<Self>,
        mut prepared: EngineRequest,
        trace: Option<TraceParent>,
        record: &AccessRecord,
        mut writer: Option<EventWriter>,
    ) -> Result<Vec<u8>, ApiError> {
        let (trace, protocol) = (continue_trace(trace), prepared.request.protocol);
        let mut answer = Answer::new(protocol.id_prefix(), &prepared.request.model);
        answer.usage.prompt_tokens = prepared.prompt.tokens.len();
        record.details().model = Some(answer.model.clone());
        record.details().trace_id = Some(trace.trace_id.to_string());
        let served =
            with_trace(Some(trace), self.run(&mut prepared, &mut answer, record, writer.as_mut())).await;
        let status = served
            .as_ref()
            .map_or_else(|error| error.status().canonical_reason().unwrap_or("error"), |_| "ok");
        let labels = [("protocol", protocol.name()), ("status", status)];
        metrics::counter!("hearth_gateway_requests_total", &labels).increment(1);
        match served {
            Ok((body, rank)) => {
                if prepared.request.hints.computes_next_prompt && protocol.has_conversation() {
                    let gateway = Arc::clone(self);
                    tokio::spawn(async move { gateway.compute_next_prompt(prepared, answer, &rank).await });
                }
                Ok(body)
            }
            Err(error) => {
                if matches!(error.kind, ErrorKind::EngineFailed | ErrorKind::Overloaded) {
                    tracing::warn!(trace_id = %trace.trace_id, %error, "a request has failed");
                }
                tracing::Span::current().record("error.type", status);
                record.details().error =
                    Some(if error.kind == ErrorKind::ClientGone { "Client Gone" } else { status });
                if let Some(writer) = writer {
                    writer.fail(&error, &answer).await;
                }
                Err(error)
            }
        }
    }

    /// Returns the body of the answer, which is empty for a stream, and the rank that has computed it.
    async fn run(
        &self,
        prepared: &mut EngineRequest,
        answer: &mut Answer,
        record: &AccessRecord,
        mut writer: Option<&mut EventWriter>,
    ) -> Result<(Vec<u8>, EngineRank), ApiError> {
        let (began, tenant, served) =
            (Instant::now(), Arc::clone(&prepared.tenant), Arc::clone(&prepared.served));
        let started = async {
            let waiting =
                tenant.memory().reserve_waiting(prepared.body_bytes.max(prepared.conversation.len()))?;
            let turn =
                served.placement.enter(&tenant.name, tenant.share(), &prepared.to_placement(&[])).await?;
            drop(waiting);
            // The limit is checked again, because requests ahead in the queue may have used up the tenant's tokens.
            tenant.check_tokens()?;
            Ok((turn, Self::start(prepared).await?))
        };
        let (turn, started) =
            EventWriter::with_pings(writer.as_deref_mut(), answer, Box::pin(started)).await?;
        let StartedAnswer { placed, mut usage, mut stream, first: mut next } = started;
        let (first_token_s, rank, request) =
            (began.elapsed().as_secs_f64(), placed.rank.clone(), &prepared.request);
        record.details().engine = Some(rank.engine.name.clone());
        if let Some(writer) = &mut writer {
            writer.start(answer).await?;
        }
        let mut reader = OutputReader::new(request, &prepared.turn.id_suffix, prepared.retained_tokens);
        let (mut body, mut engine_usage) = (Value::Null, Value::Null);
        while let Some(mut chunk) = next {
            usage.tokens += 1;
            for event in reader.read(&mut chunk, answer)? {
                answer.push(&event);
                if let Some(writer) = &mut writer {
                    writer.push(&event, answer).await?;
                }
            }
            if chunk["usage"].is_object() {
                reader.read_usage(&chunk, answer);
                engine_usage = chunk["usage"].clone();
            }
            match &mut writer {
                Some(writer) => writer.pass_on(chunk, answer).await?,
                None => body = chunk,
            }
            next = EventWriter::with_pings(writer.as_deref_mut(), answer, stream.next()).await?;
        }
        // The count that the engine has reported replaces the estimate.
        usage.tokens = answer.usage.computed_tokens();
        let embeddings = std::mem::take(&mut stream.embeddings);
        drop((usage, placed, turn, stream));
        self.remember(prepared, answer, &rank);
        prepared.examine(&rank.engine, answer, &engine_usage);
        prepared.measure(answer, first_token_s, began.elapsed().as_secs_f64());
        record.details().usage = Some(answer.usage);
        match writer {
            Some(writer) => writer.finish(answer).await.map(|()| (Vec::new(), rank)),
            None if request.protocol == Protocol::Embeddings => Ok((embeddings, rank)),
            None => Ok((request.to_body(answer, body).to_string().into(), rank)),
        }
    }

    /// Finds an engine that begins to answer.
    async fn start(prepared: &mut EngineRequest) -> Result<StartedAnswer, ApiError> {
        let (served, session) = (Arc::clone(&prepared.served), prepared.session.clone());
        let (placement, is_streamed) = (&served.placement, prepared.request.is_streamed);
        let (mut excluded, mut failure, mut prefill, mut attempts) = (Vec::new(), None, None, 1..ATTEMPTS);
        loop {
            let request = prepared.to_placement(&excluded);
            let begun = match prefill.take() {
                Some(begun) => begun,
                None => placement.begin_prefill(&request).await,
            };
            let placing = Instant::now();
            // Without another engine, the client receives the error of the last one.
            let placed =
                placement.place(&request, &begun).await.map_err(|error| failure.take().unwrap_or(error))?;
            record_stage("place", placing.elapsed());
            let (by, engine) = (if placed.is_routed { "router" } else { "session" }, &placed.rank.engine);
            metrics::counter!("hearth_gateway_placements_total", "by" => by).increment(1);
            tracing::Span::current().record("hearth.engine", &engine.name);
            let tokens = placed.computed_tokens.unwrap_or(prepared.prompt.tokens.len());
            let mut usage = UnfinishedUsage { tenant: Arc::clone(&prepared.tenant), tokens };
            prefill = Some(begun);
            let mut report =
                || prefill.take().map(|begun| placement.report_first_token(&session, &placed, begun));
            // An answer that is not streamed does not show its first token, for which other requests may wait.
            let report_in_time = async {
                tokio::time::sleep(placed.first_token_after).await;
                report();
                std::future::pending().await
            };
            let began = tokio::select! {
                began = prepared.begin(&placed.rank) => began,
                never = report_in_time, if !is_streamed => never,
            };
            let error = match began {
                Ok((stream, first)) => {
                    report();
                    return Ok(StartedAnswer { placed, usage, stream, first });
                }
                Err(error) => error,
            };
            // Tenants do not pay for refusals and failures of engines.
            usage.tokens = 0;
            if error.kind == ErrorKind::InvalidRequest || attempts.next().is_none() {
                return Err(error);
            }
            if error.kind == ErrorKind::ContextFull {
                let window = engine.context_tokens(&served.base);
                let too_small = placement
                    .engines()
                    .into_iter()
                    .filter(|other| other.context_tokens(&served.base) <= window);
                excluded.extend(too_small.map(|other| other.name.clone()));
            } else {
                let trace_id = current_trace().map(|trace| tracing::field::display(trace.trace_id));
                tracing::warn!(trace_id, engine = engine.name, %error, "the request is sent to another engine");
                excluded.push(engine.name.clone());
            }
            failure = Some(error);
        }
    }

    /// Remembers what later requests need.
    fn remember(&self, prepared: &EngineRequest, answer: &Answer, rank: &EngineRank) {
        let (request, memory) = (&prepared.request, prepared.tenant.memory());
        answer.calls().for_each(|call| memory.calls.record(call));
        if request.reply.is_stored {
            memory.stored.store(answer, request);
        }
        memory.sessions.record_response(request, &answer.id, &prepared.session);
        self.budgets.renew(&prepared.hints.retention);
        // A subagent has finished when it calls no further tool.
        if let Some(prompt) = prepared.hints.continued
            && request.hints.parent.is_some()
            && answer.stop == StopReason::EndOfTurn
        {
            rank.record_ended_prompt(prompt.id);
        }
    }
}

/// Records the time that a request has spent in one stage before it is sent to an engine.
fn record_stage(stage: &'static str, time: Duration) {
    metrics::histogram!("hearth_gateway_stage_seconds", "stage" => stage).record(time);
}

/// Makes the current span a child of the client's, and returns the trace for calls to the router and engines.
fn continue_trace(of_client: Option<TraceParent>) -> TraceParent {
    let span = tracing::Span::current();
    // Setting the parent fails if the export of traces is off, which is harmless.
    let _unused = span.set_parent(of_client.map(parent_context).unwrap_or_default());
    let own = span.context().span().span_context().clone();
    if !own.is_valid() {
        return of_client.unwrap_or_else(new_trace);
    }
    let (trace_id, span_id) = (TraceId(own.trace_id().to_bytes()), own.span_id().to_bytes());
    TraceParent { trace_id, span_id, is_sampled: own.is_sampled() }
}

/// The tokens that a request has used so far. Its tenant is charged for them even if the client disconnects.
struct UnfinishedUsage {
    tenant: Arc<Tenant>,
    tokens: usize,
}

impl Drop for UnfinishedUsage {
    fn drop(&mut self) {
        self.tenant.charge(self.tokens);
    }
}
