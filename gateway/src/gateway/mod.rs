//! Serves requests: from the parsed request to the last event of the answer.

mod block_hints;
mod engine_request;
mod event_writer;
mod next_prompt;

use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, Instant};

use hearth_client::{TraceId, TraceParent, current_trace, new_trace, with_trace};
use hearth_server::telemetry::parent_context;
use opentelemetry::trace::TraceContextExt;
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::Semaphore;
use tracing_opentelemetry::OpenTelemetrySpanExt;

use crate::engines::{AnswerStream, Chunk, EngineRank};
use crate::fleet::{Fleet, ServedModel};
use crate::model::{OutputParser, PROMPT_BYTES_MAX};
use crate::placement::{PlacedRequest, PlacementRequest};
use crate::protocols::conversation::TOOLS_MAX;
use crate::protocols::conversation::{Conversation, ItemContent};
use crate::protocols::{Answer, AnswerItem, ApiError, ErrorKind, GenerateRequest, Protocol, StopReason};
use crate::sessions::{ChangedPart, remove_attribution, session_name};
use crate::tenants::{Tenant, Tenants};
use block_hints::HintSources;
pub use block_hints::OptionalHint;
use engine_request::{EngineRequest, read_chunk};
pub use event_writer::EventWriter;

/// Engines that are tried for a request before its first token.
const ATTEMPTS: usize = 3;
/// Largest number of next prompts that engines compute in advance at the same time.
const NEXT_PROMPTS_MAX: usize = 4;

/// All models, and what is known about clients.
pub struct Gateway {
    /// The models and their engines.
    pub fleet: Arc<Fleet>,
    policy: RwLock<Arc<Policy>>,
    next_prompts: Semaphore,
}

/// The settings for requests, which can change while the gateway runs.
#[derive(Default)]
pub struct Policy {
    /// How engines order requests by priority.
    pub priority_order: PriorityOrder,
    /// The optional hints that are on.
    pub hints: Vec<OptionalHint>,
    /// The tenants, with their keys and limits.
    pub tenants: Tenants,
    /// Digests of the keys with which `/metrics` shows the names of models and engines.
    pub metrics_keys: Vec<blake3::Hash>,
}

impl Policy {
    /// Whether the owner of a key may read the names in metrics.
    pub fn may_read_names(&self, key: &str) -> bool {
        !self.tenants.have_keys() || self.metrics_keys.contains(&blake3::hash(key.as_bytes()))
    }
}

/// The meaning of `priority` in the requests of an engine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum PriorityOrder {
    /// The engine has no priorities.
    #[default]
    Off,
    /// Lower numbers first: vLLM with `--scheduling-policy priority`.
    LowerFirst,
    /// Higher numbers first: SGLang with `--enable-priority-scheduling`.
    HigherFirst,
}

/// A request that is ready for an engine.
pub struct PreparedRequest {
    engine_request: EngineRequest,
    parser: OutputParser,
    /// What changed in the prompt since the last request of the session.
    pub changed: Option<ChangedPart>,
    /// The trace of the client, if it has one.
    pub trace: Option<TraceParent>,
}

/// An answer whose first chunk has arrived.
struct StartedAnswer {
    placed: PlacedRequest,
    usage: UnfinishedUsage,
    stream: AnswerStream,
    /// The first chunk; `None` if the answer is empty.
    first: Option<Chunk>,
}

impl Gateway {
    /// Returns a gateway for the models of a fleet.
    pub fn new(fleet: Arc<Fleet>, policy: Policy) -> Self {
        Self { fleet, policy: RwLock::new(Arc::new(policy)), next_prompts: Semaphore::new(NEXT_PROMPTS_MAX) }
    }

    /// The current settings.
    pub fn policy(&self) -> Arc<Policy> {
        Arc::clone(&self.policy.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Replaces the settings. Running requests keep theirs.
    pub fn set_policy(&self, policy: Policy) {
        *self.policy.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(policy);
    }

    /// The names of the models that a tenant's engines serve, in alphabetical order.
    pub fn model_names(&self, tenant: &Tenant) -> Vec<String> {
        let mut names = self.fleet.names();
        names.retain(|name| self.find_model(name, tenant).is_some());
        names
    }

    fn find_model(&self, name: &str, tenant: &Tenant) -> Option<Arc<ServedModel>> {
        self.fleet.model(name).filter(|served| served.placement.has_engine(&tenant.settings.engines))
    }

    /// Returns the model with this name, if one of the tenant's engines serves it.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`], with the names of the tenant's models.
    pub fn model(&self, name: &str, tenant: &Tenant) -> Result<Arc<ServedModel>, ApiError> {
        self.find_model(name, tenant).ok_or_else(|| {
            let names = self.model_names(tenant);
            if names.is_empty() {
                let message = "no engine has started yet; retry later".into();
                return ApiError { message, kind: ErrorKind::Overloaded };
            }
            let message =
                format!("the model \"{name:.200}\" does not exist; use one of {}", names.join(", "));
            ApiError { message, kind: ErrorKind::NotFound }
        })
    }

    /// Restores the session's prefix, and renders and tokenizes the prompt. Takes some milliseconds of computation.
    ///
    /// # Errors
    /// [`ApiError`]: the request is invalid.
    pub fn prepare(
        &self,
        mut request: GenerateRequest,
        tenant: Arc<Tenant>,
    ) -> Result<PreparedRequest, ApiError> {
        let began = Instant::now();
        Self::restore(&mut request, &tenant)?;
        request.conversation.pair_results()?;
        check_max_tokens(&request)?;
        let served = self.model(&request.model, &tenant)?;
        if tenant.has_keys() {
            // The client's transfer parameters are dropped, because they could send commands to the store or name any
            // address.
            request.hints.transfer_parameters = None;
        }
        // Clients choose the names of sessions, so a name is valid only within one tenant.
        let name = tenant.memory().sessions.continued_by(&request).unwrap_or_else(|| {
            format!("{}/{}", tenant.name, session_name(&request.hints, &request.conversation))
        });
        let parent = request.hints.parent.as_ref().map(|parent| format!("{}/{parent}", tenant.name));
        let turn = tenant.memory().sessions.begin_turn(&name, parent.as_deref(), &mut request);
        let (started, changed) = (turn.started, turn.origin.changed);
        let long_prompt = &tenant.memory().long_prompt;
        let prompt = served.model.render(&request, started, long_prompt)?;
        let parser = served.model.parser(&request, &prompt)?;
        let prefix = |items| served.model.prefix_tokens(&request, items, started, &prompt, long_prompt);
        let (has_nodes, enabled) = (served.placement.has_router(), &self.policy().hints);
        let mut hints = HintSources { request: &request, turn: &turn, has_nodes, enabled }.to_hints(prefix);
        if let Some(changed) = &changed {
            tracing::info!(session = name, %changed, "the prompt of a session does not begin like the previous one");
            metrics::counter!("hearth_gateway_prefix_changes_total", "part" => changed.kind()).increment(1);
        }
        let free_context = count_free_context(&served, prompt.tokens.len())?;
        let is_rendered = served.model.can_render(&request);
        if !is_rendered {
            // The engine renders this prompt, so its tokens are unknown and cannot be charged to the tenant's retention
            // budget.
            hints.retained.clear();
        }
        tenant.admit_ranges(&request, &prompt.tokens, &mut hints.retained);
        served.placement.end_prompts(&name, &turn.ended);
        let engine_request = EngineRequest {
            constraint: if is_rendered { served.model.constraint(&request)? } else { None },
            tokens: prompt.tokens,
            needs_special_tokens: parser.needs_special_tokens(),
            request,
            served,
            tenant,
            session: name,
            parent,
            turn,
            is_rendered,
            hints,
            free_context,
        };
        record_stage("tokenize", prompt.tokenization);
        record_stage("render", began.elapsed().saturating_sub(prompt.tokenization));
        Ok(PreparedRequest { engine_request, parser, changed, trace: None })
    }

    /// Restores the parts of the conversation that the client omitted or serialised differently, and adds the tenant's
    /// cache salt.
    fn restore(request: &mut GenerateRequest, tenant: &Tenant) -> Result<(), ApiError> {
        if let Some(previous) = &request.reply.previous_response {
            tenant.memory().stored.resume(previous, &mut request.conversation)?;
        }
        if request.conversation.items.is_empty() {
            return Err(ApiError::invalid("the conversation is empty; send at least one message"));
        }
        check_arguments(&request.conversation)?;
        let tools = request.conversation.tools.len();
        if tools > TOOLS_MAX {
            return Err(ApiError::invalid(format!("`tools` has {tools} tools; send at most {TOOLS_MAX}")));
        }
        tenant.memory().calls.restore(&mut request.conversation);
        remove_attribution(&mut request.conversation);
        request.sampling.append(&mut request.hints.sampling);
        request.hints.cache_salt = tenant.cache_salt(request.hints.cache_salt.as_deref());
        Ok(())
    }

    /// Returns the number of tokens in the prompt of a request.
    ///
    /// # Errors
    /// As [`prepare`](Self::prepare).
    pub fn count_tokens(&self, mut request: GenerateRequest, tenant: &Tenant) -> Result<usize, ApiError> {
        Self::restore(&mut request, tenant)?;
        let (served, long_prompt) = (self.model(&request.model, tenant)?, &tenant.memory().long_prompt);
        Ok(served.model.render(&request, chrono::Local::now(), long_prompt)?.tokens.len())
    }

    /// Serves a request. Events are written as they arrive; an error is also written.
    ///
    /// Dropping the future stops the engine's work on the request.
    ///
    /// # Errors
    /// [`ApiError`]: no engine served the request.
    #[tracing::instrument(skip_all, name = "chat", fields(
        otel.kind = "server",
        gen_ai.operation.name = "chat",
        gen_ai.request.model = prepared.engine_request.request.model,
        gen_ai.conversation.id = prepared.engine_request.session,
        gen_ai.agent.name = prepared.engine_request.request.hints.agent_type,
        hearth.prompt_id = prepared.engine_request.request.hints.prompt_id,
        gen_ai.usage.input_tokens, gen_ai.usage.cache_read.input_tokens, gen_ai.usage.output_tokens,
        hearth.engine, error.r#type,
    ))]
    pub async fn serve(
        self: &Arc<Self>,
        prepared: PreparedRequest,
        protocol: Protocol,
        mut writer: Option<EventWriter>,
    ) -> Result<Answer, ApiError> {
        let trace = continue_trace(prepared.trace);
        let empty = prepared.engine_request.empty_answer(protocol);
        let served = with_trace(Some(trace), self.run(prepared, empty.clone(), writer.as_mut())).await;
        let status = match &served {
            Ok(_) => "ok",
            Err(error) => error.status().canonical_reason().unwrap_or("error"),
        };
        let labels = [("protocol", protocol.name()), ("status", status)];
        metrics::counter!("hearth_gateway_requests_total", &labels).increment(1);
        tracing::debug!(trace_id = %trace.trace_id, status, "a request has ended");
        if let Err(error) = &served {
            if matches!(error.kind, ErrorKind::EngineFailed | ErrorKind::Overloaded) {
                tracing::warn!(trace_id = %trace.trace_id, %error, "a request has failed");
            }
            tracing::Span::current().record("error.type", status);
            if let Some(writer) = writer {
                writer.fail(error, &empty).await;
            }
        }
        served
    }

    async fn run(
        self: &Arc<Self>,
        prepared: PreparedRequest,
        mut answer: Answer,
        mut writer: Option<&mut EventWriter>,
    ) -> Result<Answer, ApiError> {
        let began = Instant::now();
        let PreparedRequest { engine_request: prepared, mut parser, .. } = prepared;
        let tenant = &prepared.tenant;
        let (precedence, mut call_ids) = (prepared.request.hints.precedence, prepared.turn.call_ids());
        let placement = &prepared.served.placement;
        let turn =
            placement.enter(&tenant.name, &tenant.settings.engines, tenant.share(), precedence).await?;
        // The limit is checked again, because requests ahead in the queue may have used up the tenant's tokens.
        tenant.check_tokens()?;
        let StartedAnswer { placed, mut usage, mut stream, first } = self.start(&prepared).await?;
        let first_token_s = began.elapsed().as_secs_f64();
        if let Some(writer) = &mut writer {
            writer.start(&answer).await?;
        }
        let mut next = first;
        while let Some(chunk) = next {
            usage.tokens += 1;
            for event in read_chunk(&mut parser, &mut call_ids, chunk, &mut answer)? {
                answer.push(&event);
                if let Some(writer) = &mut writer {
                    writer.push(&event, &answer).await?;
                }
            }
            next = stream.next().await?;
        }
        // The count that the engine has reported replaces the estimate.
        usage.tokens = answer.usage.computed_tokens();
        let rank = placed.rank.clone();
        drop((usage, placed, turn));
        let tool_gap = Self::record(&prepared, &mut answer, &rank);
        prepared.measure(&answer, first_token_s, began.elapsed().as_secs_f64());
        if let Some(writer) = writer {
            writer.finish(&answer).await?;
        }
        let hints = tool_gap.and_then(|gap| prepared.hints.during_tools(gap, &self.policy().hints));
        if (prepared.request.hints.computes_next_prompt || hints.is_some()) && prepared.is_rendered {
            let hints = hints.unwrap_or_default();
            let (gateway, items) = (Arc::clone(self), answer.items.clone());
            tokio::spawn(async move { gateway.compute_next_prompt(prepared, &items, hints, &rank).await });
        }
        Ok(answer)
    }

    /// Finds an engine that begins to answer.
    async fn start(&self, prepared: &EngineRequest) -> Result<StartedAnswer, ApiError> {
        let placement = &prepared.served.placement;
        let limit = prepared.request.sampling.get("max_tokens").and_then(Value::as_u64);
        let priority_order = self.policy().priority_order;
        let (mut excluded, mut failure, mut prefill) = (Vec::new(), None, None);
        loop {
            let request = PlacementRequest {
                tokens: &prepared.tokens,
                session: &prepared.session,
                parent: prepared.parent.as_deref(),
                is_first_turn: prepared.is_first_turn(),
                hints: &prepared.request.hints,
                output_tokens: limit.and_then(|limit| u32::try_from(limit).ok()),
                allowed: &prepared.tenant.settings.engines,
                excluded: &excluded,
            };
            let begun = match prefill.take() {
                Some(begun) => begun,
                None => placement.begin_prefill(&request).await,
            };
            let placing = Instant::now();
            // Without another engine, the client receives the error of the last one.
            let placed =
                placement.place(&request, &begun).await.map_err(|error| failure.take().unwrap_or(error))?;
            record_stage("place", placing.elapsed());
            let by = if placed.is_routed { "router" } else { "session" };
            metrics::counter!("hearth_gateway_placements_total", "by" => by).increment(1);
            tracing::Span::current().record("hearth.engine", &placed.rank.engine.name);
            let (path, mut body) = prepared.engine_request(&placed.rank.take_ended_prompts());
            let priority = prepared.request.hints.precedence.priority;
            match priority_order {
                PriorityOrder::Off => {}
                PriorityOrder::LowerFirst => body.fields["priority"] = priority.saturating_neg().into(),
                PriorityOrder::HigherFirst => body.fields["priority"] = priority.into(),
            }
            let tokens = placed.computed_tokens.unwrap_or(prepared.tokens.len());
            let mut usage = UnfinishedUsage { tenant: Arc::clone(&prepared.tenant), tokens };
            let began: Result<_, ApiError> = async {
                let mut stream = placed.rank.generate(path, body).await?;
                let first = stream.next().await?;
                Ok((stream, first))
            }
            .await;
            if began.is_err() {
                // Tenants do not pay for refusals and failures of engines.
                usage.tokens = 0;
            }
            match began {
                Ok((stream, first)) => {
                    placement.report_first_token(&prepared.session, &placed, begun);
                    return Ok(StartedAnswer { placed, usage, stream, first });
                }
                Err(error) if error.kind == ErrorKind::InvalidRequest || excluded.len() + 1 >= ATTEMPTS => {
                    return Err(error);
                }
                Err(error) => {
                    let trace_id = current_trace().map(|trace| tracing::field::display(trace.trace_id));
                    tracing::warn!(trace_id, engine = placed.rank.engine.name, %error, "the request is sent to another engine");
                    excluded.push(placed.rank.engine.name.clone());
                    (failure, prefill) = (Some(error), Some(begun));
                }
            }
        }
    }

    /// Remembers what later requests need, and counts the tokens. Returns the time that the called tools usually take.
    fn record(prepared: &EngineRequest, answer: &mut Answer, rank: &EngineRank) -> Option<Duration> {
        let (mut reasoning, mut total, mut tools) = (0, 0, Vec::new());
        for item in &answer.items {
            let length = match item {
                AnswerItem::Reasoning(text) => {
                    reasoning += text.len();
                    text.len()
                }
                AnswerItem::Text(text) => text.len(),
                AnswerItem::ToolCall(call) => {
                    tools.push(call.name.as_str());
                    prepared.tenant.memory().calls.record(call);
                    call.arguments.len()
                }
            };
            total += length;
        }
        answer.usage.reasoning_tokens =
            (answer.usage.output_tokens * reasoning).checked_div(total).unwrap_or_default();
        if prepared.request.reply.is_stored {
            prepared.tenant.memory().stored.store(answer, &prepared.request.conversation);
        }
        prepared.tenant.memory().sessions.record_response(&prepared.request, &answer.id, &prepared.session);
        // A subagent has finished when it calls no further tool.
        if let Some(prompt) = prepared.hints.continued
            && prepared.request.hints.parent.is_some()
            && answer.stop == StopReason::EndOfTurn
        {
            rank.record_ended_prompt(prompt.id);
        }
        if prepared.request.hints.ends_conversation() {
            return None;
        }
        prepared.tenant.memory().sessions.record_calls(&prepared.turn, &tools)
    }
}

fn check_max_tokens(request: &GenerateRequest) -> Result<(), ApiError> {
    match request.sampling.get("max_tokens") {
        Some(limit) if limit.as_u64().is_none_or(|limit| limit == 0) => {
            Err(ApiError::invalid(format!("`max_tokens` is {limit}; send a positive whole number")))
        }
        _ => Ok(()),
    }
}

/// Checks the size of tool call arguments before they are parsed. Arguments are JSON inside strings, so the limit on
/// the values of a body does not cover them.
fn check_arguments(conversation: &Conversation) -> Result<(), ApiError> {
    let lengths = conversation.items.iter().map(|item| match &item.content {
        ItemContent::ToolCall(call) => call.arguments.len(),
        _ => 0,
    });
    let bytes: usize = lengths.sum();
    if bytes > PROMPT_BYTES_MAX {
        let message =
            format!("the arguments of tool calls have {bytes} bytes; send at most {PROMPT_BYTES_MAX}");
        return Err(ApiError { message, kind: ErrorKind::TooLarge });
    }
    Ok(())
}

/// Returns the number of tokens that an answer can have; `None` if the engines report no limit.
fn count_free_context(served: &ServedModel, prompt_tokens: usize) -> Result<Option<usize>, ApiError> {
    match served.context_tokens {
        // Clients recognise this wording and then compact the conversation.
        Some(limit) if limit <= prompt_tokens => {
            Err(ApiError::invalid(format!("prompt is too long: {prompt_tokens} tokens > {limit} maximum")))
        }
        limit => Ok(limit.map(|limit| limit - prompt_tokens)),
    }
}

/// Records the time that a request has spent in one stage before it is sent to an engine.
pub(crate) fn record_stage(stage: &'static str, time: Duration) {
    metrics::histogram!("hearth_gateway_stage_seconds", "stage" => stage).record(time);
}

/// Makes the current span a child of the client's, and returns the trace for calls to routers and engines.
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
