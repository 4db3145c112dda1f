//! Request preparation: keeps a request's conversation stable, predicts its prompt and decides its hints.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::HeaderMap;
use hearth_proto::json::count_values;
use hearth_text::name::metric_label;

use super::block_hints::{BlockHints, prefixes_to_retain};
use super::engine_request::EngineRequest;
use super::omitted_media::OmittedMedia;
use super::prediction::{Predictor, Prompt, RenderedPrompt};
use super::{Gateway, Policy, record_stage};
use crate::fleet::ServedModel;
use crate::memory::Provenance;
use crate::model::PROMPT_BYTES_MAX;
use crate::protocols::conversation::{Conversation, ItemContent, TOOLS_MAX};
use crate::protocols::{ApiError, ErrorKind, GenerateRequest, Protocol, check_media_urls};
use crate::sessions::{PromptSource, SessionFindings, remove_attribution, session_name};
use crate::tenants::{ParsedBody, RequestBody, RequestMemory, Tenant};

/// A tenant's token budget until the store capacity is known, if its engines report no context window.
const FIRST_BUDGET_TOKENS: usize = 128 << 10;
/// The context window that limits the length of a choice if the engines report none.
const WINDOW_TOKENS_DEFAULT: usize = 128 << 10;
/// Maximum JSON values across all tool call arguments. Each value takes at least two prompt tokens.
const ARGUMENT_VALUES_MAX: usize = 1 << 19;
/// Maximum unknown field names that are logged.
const IGNORED_FIELDS_MAX: usize = 64;

/// A request with its model and its whole conversation.
struct RestoredRequest {
    request: GenerateRequest,
    served: Arc<ServedModel>,
    tenant: Arc<Tenant>,
    policy: Arc<Policy>,
    memory: RequestMemory,
    provenance: Provenance,
}

/// A request that is recorded in its session, and whose prompt waits to be tokenized.
struct StartedTurn {
    /// The request without its prompt and its hints.
    prepared: EngineRequest,
    rendered: RenderedPrompt,
    render_time: Duration,
}

impl RestoredRequest {
    fn predictor(&self) -> Predictor<'_> {
        let Self { request, served, tenant, policy, provenance, .. } = self;
        Predictor { served, tenant, request, provenance, rewrites: policy.rewrites }
    }

    /// Renders and tokenizes the prompt, starting with `first_source`.
    async fn predict(self: &Arc<Self>, first_source: PromptSource) -> Result<Prompt, ApiError> {
        let render_bytes = self.memory.render_bytes();
        let restored = Arc::clone(self);
        let turn = self.tenant.queue_preparation(render_bytes);
        let rendered = turn.run(move || Ok(restored.predictor().render(first_source))).await?;

        let restored = Arc::clone(self);
        let tokenize = move |rendered| Ok(restored.predictor().tokenize(rendered));
        let (_, prompt) = rendered.run_in_turn(&self.tenant, render_bytes, tokenize).await?;
        Ok(prompt)
    }
}

impl Gateway {
    /// Turns a request body into an engine request: restores its conversation, records it in its session, predicts its prompt
    /// tokens, and decides which blocks are retained or demoted. Retained prefixes are charged to the tenant's budget.
    ///
    /// Parsing, rendering and tokenizing each wait for their memory, which only the step before can determine.
    ///
    /// # Errors
    /// [`ApiError`]: the request is invalid, or exceeds a tenant limit.
    pub async fn prepare(
        self: &Arc<Self>,
        protocol: Protocol,
        body: RequestBody,
        headers: HeaderMap,
        tenant: Arc<Tenant>,
    ) -> Result<EngineRequest, ApiError> {
        let body = body.parse(protocol, &tenant).await?;
        let render_bytes = body.memory.render_bytes();

        let gateway = Arc::clone(self);
        let turn = tenant.queue_preparation(render_bytes);
        let begin = move || Self::begin_turn(gateway.read_request(protocol, body, &headers, tenant)?);
        let StartedTurn { prepared, rendered, render_time } = turn.run(begin).await?;

        let gateway = Arc::clone(self);
        let tenant = Arc::clone(&prepared.tenant);
        let finish = move |rendered| gateway.add_prompt(prepared, rendered, render_time);
        rendered.run_in_turn(&tenant, render_bytes, finish).await
    }

    /// Returns a request's prompt token count, as counted by an engine if possible.
    ///
    /// # Errors
    /// As [`prepare`](Self::prepare).
    pub async fn count_tokens(
        self: &Arc<Self>,
        protocol: Protocol,
        body: RequestBody,
        tenant: Arc<Tenant>,
    ) -> Result<usize, ApiError> {
        let body = body.parse(protocol, &tenant).await?;
        let gateway = Arc::clone(self);
        let turn = tenant.queue_preparation(body.memory.render_bytes());
        let read = move || gateway.read_request(protocol, body, &HeaderMap::new(), tenant);
        let restored = Arc::new(turn.run(read).await?);

        let mut prompt = restored.predict(PromptSource::Engine).await?;
        // If no engine has counted, the model's files are still more precise than the estimate.
        if prompt.source == PromptSource::Estimate && restored.served.files.is_some() {
            prompt = restored.predict(PromptSource::Files).await?;
        }
        Ok(prompt.tokens.len())
    }

    /// Reads the request in a body, and [restores](Self::restore) it. In the Responses protocol, references to the tenant's
    /// stored items are replaced by these items. Unknown fields are logged and ignored.
    fn read_request(
        &self,
        protocol: Protocol,
        body: ParsedBody,
        headers: &HeaderMap,
        tenant: Arc<Tenant>,
    ) -> Result<RestoredRequest, ApiError> {
        let began = Instant::now();
        let policy = self.policy();
        let ParsedBody { mut json, memory, mut provenance, parse_time } = body;
        // Agents choose their fields by model name, so an unknown model is the root cause of other errors.
        if let Some(name) = json["model"].as_str()
            && let Err(error) = self.model(name, &tenant)
            && error.kind == ErrorKind::NotFound
        {
            return Err(error);
        }
        if protocol == Protocol::Responses {
            tenant.memory().stored.resolve_references(&mut json, &mut provenance)?;
        }
        let mut request = GenerateRequest::parse(protocol, json, &policy.passed_fields)?;
        self.report_ignored_fields(&request.ignored);
        request.hints.read_headers(headers);

        let served = self.restore(&mut request, &mut provenance, &tenant, &policy)?;
        record_stage("parse", parse_time + began.elapsed());
        Ok(RestoredRequest { request, served, tenant, policy, memory, provenance })
    }

    /// Counts the unknown fields of a request, and logs those that the log has not named yet.
    fn report_ignored_fields(&self, fields: &[String]) {
        metrics::counter!("hearth_gateway_ignored_fields_total").increment(fields.len() as u64);
        for field in fields.iter().take(IGNORED_FIELDS_MAX) {
            let mut logged = self.ignored_fields.lock();
            if logged.len() >= IGNORED_FIELDS_MAX {
                return;
            }
            let field = format!("{field:.100}");
            let is_new = logged.insert(field.clone());
            if is_new {
                tracing::warn!(
                    field,
                    "requests have an unknown field, which is ignored; if engines need it, add it to --pass-fields"
                );
            }
        }
    }

    /// Admits the choices of a request, records the request in its session, and renders its prompt.
    fn begin_turn(restored: RestoredRequest) -> Result<StartedTurn, ApiError> {
        let began = Instant::now();
        let RestoredRequest { mut request, served, tenant, policy, memory, provenance } = restored;
        let choice_tokens_max =
            request.choice_tokens_max(served.context_tokens.unwrap_or(WINDOW_TOKENS_DEFAULT));
        tenant.admit_choices(request.choices, choice_tokens_max.saturating_mul(request.choices - 1))?;
        // A prewarm may end with calls whose tools are still running.
        if policy.rewrites && !request.hints.is_prewarm {
            request.conversation.pair_results()?;
        }

        let sessions = &tenant.memory().sessions;
        let session = match sessions.continued_by(&request) {
            Some(session) => session,
            None => qualify_session(&tenant, &session_name(&request)),
        };
        let parent = request.hints.parent.as_ref().map(|parent| qualify_session(&tenant, parent));
        let orders_tools = policy.rewrites;
        let turn = sessions.begin_turn(&session, parent.as_deref(), &mut request, orders_tools);
        if let Some(changed) = &turn.origin.changed {
            tracing::info!(session, %changed, "a session's prompt does not start like the previous one");
            metrics::counter!("hearth_gateway_prefix_changes_total", "part" => changed.kind()).increment(1);
        }
        let omitted_media = OmittedMedia::of(&request.conversation);
        avoid_known_refusals(&mut request, &omitted_media, turn.findings());

        let prepared = EngineRequest {
            request,
            memory,
            provenance,
            served,
            tenant,
            policy,
            session,
            parent,
            turn,
            omitted_media,
            conversation: Vec::new(),
            prompt: Prompt::unknown(),
            hints: BlockHints::default(),
            retained_tokens: 0,
            choice_tokens_max,
        };
        let rendered = prepared.predictor().render(prepared.turn.findings().source);
        Ok(StartedTurn { prepared, rendered, render_time: began.elapsed() })
    }

    /// Completes a request with the tokens of its `rendered` prompt, and with its hints.
    fn add_prompt(
        &self,
        mut prepared: EngineRequest,
        rendered: RenderedPrompt,
        render_time: Duration,
    ) -> Result<EngineRequest, ApiError> {
        let began = Instant::now();
        let (conversation, prompt) = prepared.predictor().tokenize(rendered);
        prepared.memory.hold_beside_request(conversation.len() + size_of_val(&*prompt.tokens))?;

        let predictor = prepared.predictor();
        let EngineRequest { request, served, tenant, policy, session, turn, .. } = &prepared;
        if prompt.is_late {
            turn.update_findings(|findings| findings.source = PromptSource::Estimate);
        }

        let prefix_tokens = |items, parts| predictor.prefix_tokens(&prompt, &turn.digests, items, parts);
        // Without nodes, the engines have no connector that uses hints, and vLLM warns about each of them.
        let sends_hints = served.placement.has_router() && request.protocol != Protocol::Embeddings;
        let mut hints =
            if sends_hints { BlockHints::new(request, turn, prefix_tokens) } else { BlockHints::default() };
        // A prewarm that no engine computes stores nothing.
        let is_computed = !request.hints.is_prewarm || request.hints.computes_next_prompt;
        let prefixes = if is_computed {
            prefixes_to_retain(request, prompt.tokens.len(), prefix_tokens)
        } else {
            Vec::new()
        };
        let retained_tokens = prefixes.iter().map(|prefix| prefix.tokens).max().unwrap_or_default();
        if sends_hints {
            let tokens_max = self.count_budget_tokens(tenant, served, policy);
            let scope = (&served.name, &request.hints.cache_salt);
            hints.retention =
                self.budgets.admit(&tenant.name, &served.base, tokens_max, scope, &prompt.tokens, prefixes);
        }
        served.placement.end_prompts(session, &turn.ended);

        record_stage("tokenize", prompt.tokenization);
        record_stage("render", render_time + began.elapsed().saturating_sub(prompt.tokenization));
        Ok(EngineRequest { conversation, prompt, hints, retained_tokens, ..prepared })
    }

    /// Finds a request's model, and completes and checks the request before its prompt is predicted.
    ///
    /// A previous response's conversation is inserted. If rewrites are on, tool calls get back the arguments that the model
    /// generated, and Claude Code's billing line is removed, so that the prompt keeps its cached prefix. The tenant's cache
    /// salt and priority limit are applied too.
    fn restore(
        &self,
        request: &mut GenerateRequest,
        provenance: &mut Provenance,
        tenant: &Tenant,
        policy: &Policy,
    ) -> Result<Arc<ServedModel>, ApiError> {
        let served = self.model(&request.model, tenant)?;
        request.model.clone_from(&served.name);
        provenance.add_model(&served.base);

        if let Some(previous) = request.reply.previous_response.clone() {
            tenant.memory().stored.resume(&previous, request, provenance)?;
        }
        if request.protocol.has_conversation() && request.conversation.items.is_empty() {
            return Err(ApiError::invalid("the conversation is empty; send at least one message"));
        }
        check_sizes(&request.conversation)?;
        // This precedes the prediction, because an engine also fetches media to tokenize a prompt.
        check_media_urls(request, &policy.media_hosts)?;

        if served.always_reasons() {
            request.replace_disabled_thinking();
        }
        if policy.rewrites {
            tenant.memory().calls.restore(&mut request.conversation);
            request.conversation.repair_arguments();
            remove_attribution(request);
        }

        let secret = self.fleet.salt_secret.current();
        request.hints.cache_salt = tenant.cache_salt(&secret, request.hints.cache_salt.as_deref());
        if let Some(priority_max) = tenant.settings.priority_max {
            let tier_max = u32::try_from(priority_max.max(0)).unwrap_or(u32::MAX);
            let precedence = &mut request.hints.precedence;
            precedence.priority = precedence.priority.min(priority_max);
            precedence.tier = precedence.tier.min(tier_max);
        }
        Ok(served)
    }

    /// Returns how many tokens a tenant may retain for a model, and publishes that number as a metric. Unless the tenant's
    /// settings give a number, it is the tenant's weighted share of `retained_percent` of Hearth's capacity.
    fn count_budget_tokens(&self, tenant: &Tenant, served: &ServedModel, policy: &Policy) -> usize {
        let share = policy.retained_percent / 100.0 * tenant.weight_share;
        let default_tokens =
            match served.largest_traits().and_then(|traits| self.fleet.capacity.tokens(traits)) {
                Some(capacity_tokens) => (capacity_tokens as f64 * share).ceil() as usize,
                None if share == 0.0 => 0,
                // An engine reports the size of a token only after its first request, whose markers must have an effect too.
                None => served.context_tokens.unwrap_or(usize::MAX).min(FIRST_BUDGET_TOKENS),
            };
        let tokens = tenant.settings.retained_tokens.unwrap_or(default_tokens);

        let labels = [("tenant", metric_label(&tenant.name)), ("model", metric_label(&served.base))];
        metrics::gauge!("hearth_gateway_retention_budget_tokens", &labels).set(tokens as f64);
        tokens
    }
}

/// Prefixes a session name with its tenant's name. Clients choose session names, so a name is valid only within one tenant.
fn qualify_session(tenant: &Tenant, session: &str) -> String {
    format!("{}/{session}", tenant.name)
}

/// Replaces the request parts that engines have refused earlier in the session.
fn avoid_known_refusals(
    request: &mut GenerateRequest,
    omitted_media: &OmittedMedia,
    findings: SessionFindings,
) {
    if findings.refuses_effort_none {
        request.replace_disabled_thinking();
    }
    if findings.is_text_only {
        omitted_media.omit(&mut request.conversation, usize::MAX);
    }
}

/// Checks the tool count, and the size of tool call arguments before they are parsed. Arguments are JSON inside strings, so
/// the body's value limit does not cover them.
fn check_sizes(conversation: &Conversation) -> Result<(), ApiError> {
    let mut bytes = 0;
    let mut values = 0;
    for item in &conversation.items {
        let ItemContent::ToolCall(call) = &item.content else { continue };
        let text = call.arguments.as_bytes();
        bytes += text.len();
        // Arguments that are encoded twice hide their values in a string, in which each needs at least two bytes.
        let is_encoded_twice = text.trim_ascii_start().starts_with(b"\"");
        values += if is_encoded_twice { text.len() / 2 } else { count_values(text, None) };
    }
    if bytes > PROMPT_BYTES_MAX || values > ARGUMENT_VALUES_MAX {
        let message = format!(
            "the tool call arguments have {bytes} bytes and {values} values; send at most {PROMPT_BYTES_MAX} and {ARGUMENT_VALUES_MAX}"
        );
        return Err(ApiError { message, kind: ErrorKind::TooLarge });
    }

    let tools = conversation.tools.len();
    if tools > TOOLS_MAX {
        return Err(ApiError::invalid(format!("`tools` has {tools} tools; send at most {TOOLS_MAX}")));
    }
    Ok(())
}
