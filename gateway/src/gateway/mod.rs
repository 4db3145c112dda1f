//! Request serving, from the parsed request to the last response event.

mod access_log;
mod attempts;
mod block_hints;
mod engine_request;
mod event_writer;
mod next_prompt;
mod omitted_media;
mod policy;
mod prediction;
mod prepare;
mod wait;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_client::{TraceId, TraceParent, new_trace, with_trace};
use hearth_daemon::telemetry::parent_context;
use opentelemetry::trace::TraceContextExt;
use parking_lot::{Mutex, RwLock};
use serde_json::Value;
use tracing_opentelemetry::OpenTelemetrySpanExt;

use crate::engines::{EngineRank, OutputStream};
use crate::fleet::{Fleet, ServedModel};
use crate::protocols::chat::empty_completion;
use crate::protocols::{ApiError, ErrorKind, ModelResponse, OutputReader, Protocol, StopReason, Usage};
use crate::tenants::{RetentionBudgets, Tenant, UnfinishedUsage};
pub use access_log::{AccessDetails, AccessRecord};
use attempts::{Attempts, StartedOutput};
pub use engine_request::EngineRequest;
pub use event_writer::EventWriter;
pub use omitted_media::OmittedMedia;
pub use policy::{ModelAlias, Policy, PriorityOrder};
use wait::WaitClock;

/// Anthropic's model name prefix. Claude Code requests these models in subagents, whatever its main model is.
const CLAUDE_PREFIX: &str = "claude-";

/// The gateway's state: all models, and what is known about clients.
pub struct Gateway {
    /// The models and their engines.
    pub fleet: Arc<Fleet>,
    policy: RwLock<Arc<Policy>>,
    budgets: RetentionBudgets,
    /// The unknown fields that the log has named.
    ignored_fields: Mutex<HashSet<String>>,
}

impl Gateway {
    /// Returns a gateway for a fleet's models.
    pub fn new(fleet: Arc<Fleet>, policy: Policy) -> Self {
        Self {
            fleet,
            policy: RwLock::new(Arc::new(policy)),
            budgets: RetentionBudgets::default(),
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

    /// Returns the models that a tenant may use, in alphabetical order. Models that currently have no engine are listed
    /// only if no model has one.
    pub fn models(&self, tenant: &Tenant) -> Vec<Arc<ServedModel>> {
        let mut models: Vec<_> =
            self.fleet.names().iter().filter_map(|name| self.find_model(name, tenant)).collect();
        // A model whose engines have left may have been replaced by another one.
        if models.iter().any(|served| served.has_engines()) {
            models.retain(|served| served.has_engines());
        }
        models
    }

    /// Returns the model with exactly this name, if the tenant may use it.
    fn find_model(&self, name: &str, tenant: &Tenant) -> Option<Arc<ServedModel>> {
        self.fleet.model(name).filter(|served| served.is_served_by(&tenant.settings.engines))
    }

    /// Returns the model with this name or alias, if one of the tenant's engines serves it. If the tenant has only one model
    /// besides adapters, Anthropic's model names are its aliases.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`], with the tenant's model names. [`ErrorKind::Overloaded`] if an engine that has not responded
    /// yet may serve the model.
    pub fn model(&self, name: &str, tenant: &Tenant) -> Result<Arc<ServedModel>, ApiError> {
        let policy = self.policy();
        let alias_targets = policy.aliases.iter().filter_map(|alias| alias.resolve(name));
        let mut first_without_engines = None;
        for candidate in std::iter::once(name).chain(alias_targets) {
            let Some(served) = self.find_model(candidate, tenant) else { continue };
            if served.has_engines() {
                return Ok(served);
            }
            // The search continues, because an alias replaces a model whose engines have left.
            first_without_engines.get_or_insert(served);
        }
        if let Some(served) = first_without_engines {
            return Ok(served);
        }

        let models = self.models(tenant);
        let base_models: Vec<_> = models.iter().filter(|served| !served.is_adapter()).collect();
        if base_models.is_empty() {
            let message = "no engine has started yet; retry later".into();
            return Err(ApiError { message, kind: ErrorKind::Overloaded });
        }
        let has_alias = policy.aliases.iter().any(|alias| alias.resolve(name).is_some());
        if base_models.len() == 1 && name.starts_with(CLAUDE_PREFIX) && !has_alias {
            return Ok(Arc::clone(base_models[0]));
        }
        Err(self.unknown_model_error(name, tenant, &models))
    }

    /// Returns the error for a request whose model `name` is not among the tenant's `models`. While one of the tenant's
    /// engines is still starting, the error asks the client to retry, because that engine may serve the model.
    fn unknown_model_error(&self, name: &str, tenant: &Tenant, models: &[Arc<ServedModel>]) -> ApiError {
        let names: Vec<&str> = models.iter().map(|served| served.name.as_str()).collect();
        let names = names.join(", ");
        if self.fleet.has_starting_engine(&tenant.settings.engines) {
            let message = format!(
                "no engine serves the model \"{name:.200}\", but some have not started yet; retry later, or use \
                 one of {names}"
            );
            return ApiError { message, kind: ErrorKind::Overloaded };
        }
        let message =
            format!("the model \"{name:.200}\" does not exist; use one of {names}, or set an --alias");
        ApiError { message, kind: ErrorKind::NotFound }
    }

    /// Sends a prepared request to an engine, forwards the response, and records the outcome in the metrics and in the access
    /// log `record`. `trace` is the client's trace, if it has sent one.
    ///
    /// With a `writer`, the response or the error is streamed to the client, and the returned body is empty. Without a
    /// `writer`, the result is the response body. If the client has asked for it, a background task then prepares the
    /// conversation's next turn.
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
        &self,
        mut prepared: EngineRequest,
        trace: Option<TraceParent>,
        record: &AccessRecord,
        mut writer: Option<EventWriter>,
    ) -> Result<Vec<u8>, ApiError> {
        let trace = continue_trace(trace);
        let protocol = prepared.request.protocol;
        let mut answer = ModelResponse::new(protocol.id_prefix(), &prepared.request.model);
        answer.usage.prompt_tokens = prepared.prompt.tokens.len();
        record.details().model = Some(answer.model.clone());
        record.details().trace_id = Some(trace.trace_id.to_string());

        let mut clock = WaitClock::start(record, prepared.policy.wait_limit);
        let served = if prepared.request.hints.is_prewarm {
            Self::answer_prewarm(&prepared, &mut answer, writer.as_mut()).await
        } else {
            let running = self.run(&mut prepared, &mut answer, record, &mut clock, writer.as_mut());
            with_trace(Some(trace), running).await
        };
        clock.finish();

        let status = match &served {
            Ok(_) => "ok",
            Err(error) => error.status().canonical_reason().unwrap_or("error"),
        };
        let labels = [("protocol", protocol.name()), ("status", status)];
        metrics::counter!("hearth_gateway_requests_total", &labels).increment(1);

        match served {
            Ok(body) => {
                next_prompt::prepare_in_background(&self.fleet, prepared, &answer);
                Ok(body)
            }
            Err(error) => {
                if error.kind.is_engine_failure() {
                    tracing::warn!(trace_id = %trace.trace_id, %error, "a request has failed");
                }
                tracing::Span::current().record("error.type", status);
                let logged_error = if error.kind == ErrorKind::ClientGone { "Client Gone" } else { status };
                record.details().error = Some(logged_error);
                if let Some(writer) = writer {
                    writer.fail(&error, &answer).await;
                }
                Err(error)
            }
        }
    }

    /// Finds an engine for a request, collects the engine's output in `answer`, streams it if there is a `writer`, and
    /// charges the tenant. Returns the body for the client, which is empty for a stream.
    async fn run(
        &self,
        prepared: &mut EngineRequest,
        answer: &mut ModelResponse,
        record: &AccessRecord,
        clock: &mut WaitClock<'_>,
        mut writer: Option<&mut EventWriter>,
    ) -> Result<Vec<u8>, ApiError> {
        let began = Instant::now();
        let starting = Attempts::new(prepared).start(prepared, clock, answer, writer.as_deref_mut());
        let StartedOutput { turn, placed, mut usage, mut stream, first } = Box::pin(starting).await?;
        let first_token_s = began.elapsed().as_secs_f64();
        let rank = placed.rank.clone();
        record.details().engine = Some(rank.engine.name.clone());

        let output =
            relay_chunks(prepared, first, &mut stream, answer, &mut usage, writer.as_deref_mut()).await?;
        // The count that the engine has reported replaces the estimate.
        usage.tokens = answer.usage.computed_tokens();
        let embeddings = std::mem::take(&mut stream.embeddings);
        // The request gives up its place before the last events, which may wait long for a slow client. The tenant is charged
        // first, because its next request in the queue checks the limit of tokens.
        drop(usage);
        drop(placed);
        drop(turn);
        drop(stream);

        Self::remember(prepared, answer);
        self.finish_hints(prepared, answer, &rank);
        prepared.examine(&rank.engine, answer, &output.usage);
        prepared.measure(answer, first_token_s, began.elapsed().as_secs_f64());
        record.details().usage = Some(answer.usage);

        let body = match writer {
            Some(writer) => {
                writer.finish(answer).await?;
                Vec::new()
            }
            None if prepared.request.protocol == Protocol::Embeddings => embeddings,
            None => prepared.request.to_body(answer, output.body).to_string().into_bytes(),
        };
        Ok(body)
    }

    /// Sends an empty response to a request that only announces its conversation, without using an engine. Returns the body
    /// for the client, which is empty for a stream.
    async fn answer_prewarm(
        prepared: &EngineRequest,
        answer: &mut ModelResponse,
        writer: Option<&mut EventWriter>,
    ) -> Result<Vec<u8>, ApiError> {
        let request = &prepared.request;
        answer.usage = Usage::default();
        // Clients of Responses continue only a completed response.
        if request.protocol != Protocol::Responses {
            answer.stop = StopReason::Length;
        }
        Self::remember(prepared, answer);

        let mut chunks = empty_completion(answer, request.is_streamed);
        let Some(writer) = writer else {
            return Ok(request.to_body(answer, chunks.remove(0)).to_string().into_bytes());
        };
        writer.start(answer).await?;
        for chunk in chunks {
            writer.pass_on(chunk, answer).await?;
        }
        writer.finish(answer).await?;
        Ok(Vec::new())
    }

    /// Stores what the tenant's later requests need from a complete response: its exact tool call arguments, the response
    /// itself if it can be continued by id, and its session.
    fn remember(prepared: &EngineRequest, answer: &ModelResponse) {
        let request = &prepared.request;
        let memory = prepared.tenant.memory();
        for call in answer.calls() {
            memory.calls.record(call, &prepared.provenance);
        }
        if request.reply.is_stored {
            memory.stored.store(answer, request, &prepared.provenance);
        }
        memory.sessions.record_response(request, &answer.id, &prepared.session);
    }

    /// Completes the hints for a request that `rank` has served: restarts the prompt's retention in the tenant's budget, and
    /// sends the hints that the engine has not received.
    fn finish_hints(&self, prepared: &EngineRequest, answer: &ModelResponse, rank: &EngineRank) {
        let is_last = prepared.ends_subagent(answer);
        self.budgets.renew(&prepared.hints.retention, prepared.hints.demoted_from(is_last));
        if rank.engine.traits().is_sglang {
            prepared.send_hints_to_router(is_last);
        } else if is_last && let Some(prompt) = prepared.hints.continued {
            // The next request to the rank demotes the subagent's blocks.
            rank.record_ended_prompt(prompt.id);
        }
    }
}

/// The parts of an engine's JSON that are needed after the last chunk. Each is null if there was none.
#[derive(Default)]
struct EngineOutput {
    /// A non-streaming response's body.
    body: Value,
    /// The last `usage` object.
    usage: Value,
}

/// Reads an engine's whole response, starting with the chunk `first`, and collects the output in `answer`. With a `writer`,
/// the output is also streamed to the client. `usage` grows with each chunk, so that the tenant is charged even if the
/// response ends early.
async fn relay_chunks(
    prepared: &EngineRequest,
    first: Option<Value>,
    stream: &mut OutputStream,
    answer: &mut ModelResponse,
    usage: &mut UnfinishedUsage,
    mut writer: Option<&mut EventWriter>,
) -> Result<EngineOutput, ApiError> {
    if let Some(writer) = &mut writer {
        writer.start(answer).await?;
    }

    let mut reader = OutputReader::new(&prepared.request, &prepared.turn.id_suffix, prepared.retained_tokens);
    let mut output = EngineOutput::default();
    let mut next_chunk = first;
    while let Some(mut chunk) = next_chunk {
        // Each chunk counts as one token, in case the response ends before the engine reports its usage.
        usage.tokens += 1;
        for event in reader.read(&mut chunk, answer)? {
            answer.push(&event);
            if let Some(writer) = &mut writer {
                writer.push(&event, answer).await?;
            }
        }
        if chunk["usage"].is_object() {
            reader.read_usage(&chunk, answer);
            output.usage = chunk["usage"].clone();
        }
        match &mut writer {
            Some(writer) => writer.pass_on(chunk, answer).await?,
            None => output.body = chunk,
        }
        next_chunk = EventWriter::with_pings(writer.as_deref_mut(), answer, stream.next()).await?;
    }
    Ok(output)
}

/// Records the time that a request has spent in one stage before it is sent to an engine.
fn record_stage(stage: &'static str, time: Duration) {
    metrics::histogram!("hearth_gateway_stage_seconds", "stage" => stage).record(time);
}

/// Makes the current span a child of the client's span, and returns the trace context for calls to the router and to
/// engines. If the gateway exports no traces, that is the client's own context, or a new one.
fn continue_trace(client_trace: Option<TraceParent>) -> TraceParent {
    let span = tracing::Span::current();
    // Setting the parent fails if the export of traces is off, which is harmless.
    let _unused = span.set_parent(client_trace.map(parent_context).unwrap_or_default());

    let span_context = span.context().span().span_context().clone();
    if !span_context.is_valid() {
        return client_trace.unwrap_or_else(new_trace);
    }
    TraceParent {
        trace_id: TraceId(span_context.trace_id().to_bytes()),
        span_id: span_context.span_id().to_bytes(),
        is_sampled: span_context.is_sampled(),
    }
}
