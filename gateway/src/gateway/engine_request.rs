//! The request that an engine receives, how it is retried after a refusal, and what its response shows about the engine.

use std::sync::Arc;

use serde_json::{Value, json};
use uuid::Uuid;

use super::block_hints::{BlockHints, HintedRequest};
use super::omitted_media::{OmittedMedia, count_results_with_media};
use super::prediction::{Predictor, Prompt};
use super::{Policy, PriorityOrder};
use crate::engines::{Engine, EngineBody, EngineRank, OutputStream};
use crate::fleet::ServedModel;
use crate::memory::Provenance;
use crate::placement::{PlacedRequest, PlacementRequest};
use crate::protocols::conversation::ItemContent;
use crate::protocols::{
    ApiError, ErrorKind, GenerateRequest, ModelResponse, Protocol, ResponseItem, StopReason, Usage,
};
use crate::sessions::{PromptSource, SessionTurn};
use crate::tenants::{MediaScope, RequestMemory, Tenant};

/// Words with which vLLM and SGLang refuse media for a model that reads only text.
const TEXT_ONLY_ERRORS: [&str; 2] = ["is not a multimodal model", "only supports text input"];

/// A request that is ready for an engine.
pub struct EngineRequest {
    /// The request of the client, with its restored conversation.
    pub request: GenerateRequest,
    pub(super) memory: RequestMemory,
    /// Decides when the gateway erases what it keeps of the request.
    pub(super) provenance: Provenance,
    pub(super) served: Arc<ServedModel>,
    pub(super) tenant: Arc<Tenant>,
    pub(super) policy: Arc<Policy>,
    /// The request's session name, which starts with the tenant name.
    pub(super) session: String,
    pub(super) parent: Option<String>,
    /// How the request relates to earlier requests in its session.
    pub turn: SessionTurn,
    /// The media in tool results that a note has replaced.
    pub omitted_media: OmittedMedia,
    /// The fields `tools` and `messages`, as in [`EngineBody`].
    pub(super) conversation: Vec<u8>,
    pub(super) prompt: Prompt,
    pub(super) hints: BlockHints,
    /// Length of the longest prefix that should be retained, whether or not the budget has admitted it.
    pub(super) retained_tokens: usize,
    /// The most tokens that one choice can have.
    pub(super) choice_tokens_max: usize,
}

/// What happens to the client's output length limit.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OutputLimit {
    /// The request has no limit, or no conversation. The gateway changes nothing.
    LeftToEngine,
    /// The engine receives the limit, which is removed if the engine reports a full context window.
    Sent,
    /// The engine receives no limit, because it does not fit into the context window.
    Removed,
}

/// Makes vLLM republish a prompt's cached blocks. The router needs this only for a registered engine without Hearth's
/// adapter, whose hashes it cannot compute.
///
/// *Source*: `kv_cache_report_mode` in vLLM 0.32.
fn request_all_events(engine: &Engine, body: &mut EngineBody<'_>) {
    let traits = engine.traits();
    if traits.is_sglang
        || traits.has_adapter
        || !engine.is_known_to_router()
        || body.protocol == Protocol::Embeddings
    {
        return;
    }
    if let Some(arguments) = body.fields.entry("vllm_xargs").or_insert(json!({})).as_object_mut() {
        arguments.insert("kv_cache_report_mode".into(), "full".into());
    }
}

impl EngineRequest {
    pub(super) fn predictor(&self) -> Predictor<'_> {
        let Self { request, served, tenant, policy, provenance, .. } = self;
        Predictor { served, tenant, request, provenance, rewrites: policy.rewrites }
    }

    /// Sends the request to the rank on which it is `placed`, and returns the response stream with its first chunk.
    ///
    /// After three kinds of refusals, the request is changed and sent to the rank again. If the output limit does not fit
    /// into the context window, the limit is removed, and the engine applies its own. If the model cannot turn reasoning off,
    /// the effort becomes `low`. If tool results have media, some are replaced by a note, because the client would send them
    /// again with every later request.
    pub(super) async fn begin(
        &mut self,
        placed: &PlacedRequest,
    ) -> Result<(OutputStream, Option<Value>), ApiError> {
        let rank = &placed.rank;
        let ended_prompts = rank.take_ended_prompts();
        let window = rank.engine.context_tokens(&self.served.base);
        let mut limit = self.answer_limit(window);
        loop {
            let mut body = self.body(&rank.engine, &ended_prompts);
            if limit == OutputLimit::Removed {
                GenerateRequest::remove_max_tokens(&mut body.fields);
            }
            // The router cannot find the blocks of an inexact prompt, such as one with an image, in any events.
            if placed.has_unknown_blocks && self.prompt.is_exact {
                request_all_events(&rank.engine, &mut body);
            }
            let error = match begin_answer(rank, body, &self.tenant).await {
                Ok(began) => return Ok(began),
                Err(error) => error,
            };

            match error.kind {
                ErrorKind::ContextFull if limit == OutputLimit::Sent => limit = OutputLimit::Removed,
                ErrorKind::ContextFull => return Err(self.context_error(error, window)),
                ErrorKind::InvalidRequest if self.is_effort_refused(&error) => self.use_low_effort(),
                ErrorKind::InvalidRequest => {
                    let has_omitted_media = self.omit_media(&error);
                    if !has_omitted_media {
                        return Err(error);
                    }
                }
                _ => return Err(error),
            }
        }
    }

    /// Decides whether an engine receives the client's `max_tokens`. `window` is the engine's context window in tokens. A
    /// limit that fills the whole window is removed in advance, because it leaves no space for the prompt.
    fn answer_limit(&self, window: Option<usize>) -> OutputLimit {
        if !self.request.protocol.has_conversation() {
            return OutputLimit::LeftToEngine;
        }
        let Some(max_tokens) = self.request.max_tokens() else { return OutputLimit::LeftToEngine };
        match window {
            Some(window) if max_tokens >= window as u64 => OutputLimit::Removed,
            _ => OutputLimit::Sent,
        }
    }

    /// Builds the request that an `engine` receives: the client's fields with the cache salt, the priority and the hints for
    /// Hearth's connector. `ended` identifies earlier prompts whose blocks the hints demote.
    pub(super) fn body(&self, engine: &Engine, ended: &[Uuid]) -> EngineBody<'_> {
        let request = &self.request;
        let mut fields = request.fields.clone();
        fields.insert("model".into(), request.model.as_str().into());
        if request.is_streamed {
            fields.insert("stream".into(), true.into());
            // The gateway needs the usage even if the client does not, to charge the tenant.
            let stream_options = fields.entry("stream_options").or_insert(json!({}));
            stream_options["include_usage"] = true.into();
        }
        if let Some(salt) = request.hints.cache_salt.as_deref() {
            fields.insert("cache_salt".into(), salt.into());
        }
        // vLLM embeds conversations from either field.
        let scope = MediaScope { tenant: &self.tenant.name, cache_salt: request.hints.cache_salt.as_deref() };
        for name in ["input", "messages"] {
            if let Some(messages) = fields.get_mut(name) {
                scope.apply(messages);
            }
        }
        if let Some(priority) = self.priority(engine) {
            fields.insert("priority".into(), priority.into());
        }
        if request.protocol != Protocol::Embeddings
            && !engine.traits().is_sglang
            && let Some(hints) = self.hints.to_envelope(&self.prompt, ended)
        {
            fields.insert("kv_transfer_params".into(), json!({ "kv_hints": hints }));
        }
        EngineBody { protocol: request.protocol, fields, conversation: &self.conversation }
    }

    /// Whether the request comes from a subagent that has finished because its `answer` calls no further tool.
    pub(super) fn ends_subagent(&self, answer: &ModelResponse) -> bool {
        let hints = &self.request.hints;
        hints.parent.is_some() && !hints.is_prewarm && answer.stop == StopReason::EndOfTurn
    }

    /// Sends the hints to the router, for an engine that receives none. `is_last` is true if the response ended the
    /// conversation.
    pub(super) fn send_hints_to_router(&self, is_last: bool) {
        // Estimated tokens match no stored block.
        if self.prompt.source == PromptSource::Estimate || !self.served.placement.has_router() {
            return;
        }
        self.hints.send_to_router(&HintedRequest {
            served: &self.served,
            tenant: &self.tenant,
            tokens: &self.prompt.tokens,
            cache_salt: self.request.hints.cache_salt.as_deref(),
            provenance: &self.provenance,
            ended: &self.turn.ended,
            is_last,
        });
    }

    /// Returns the value of the field `priority` for an engine; `None` if the field is omitted. In the gateway a higher
    /// priority is served first, so the sign is inverted for an engine that serves lower numbers first.
    fn priority(&self, engine: &Engine) -> Option<i64> {
        let priority = self.request.hints.precedence.priority;
        let sign = match self.policy.priority_order {
            PriorityOrder::Off => return None,
            PriorityOrder::LowerFirst => -1,
            PriorityOrder::HigherFirst => 1,
            PriorityOrder::Auto => detect_priority_sign(engine, priority)?,
        };
        Some(priority.saturating_mul(sign))
    }

    /// Whether a `refusal` concerns the reasoning effort `none`, which the gateway sends for `thinking: disabled`.
    ///
    /// The chat template check cannot find all models that refuse this effort: vLLM renders gpt-oss requests without the
    /// template, but `/tokenize` with it.
    fn is_effort_refused(&self, refusal: &ApiError) -> bool {
        self.request.disables_thinking && refusal.message.contains("effort")
    }

    /// Requests the reasoning effort `low` instead of `thinking: disabled`, which the engine has refused. The session
    /// remembers the refusal, so that its later requests are changed before their prompts are predicted. The prediction for
    /// this request is no longer exact.
    fn use_low_effort(&mut self) {
        self.request.replace_disabled_thinking();
        self.turn.update_findings(|findings| findings.refuses_effort_none = true);
        self.prompt.is_exact = false;
    }

    /// Returns the number of tool results whose media a note may replace if an engine refuses the request.
    fn count_omissible_results(&self) -> usize {
        if self.policy.rewrites { count_results_with_media(&self.request.conversation) } else { 0 }
    }

    /// Replaces media in tool results by a note after an engine has refused the request. Returns whether any were replaced,
    /// so that another attempt may succeed.
    ///
    /// An engine does not report which image or file it has refused, so each call replaces the media in the older half of
    /// the results that have any. If the `refusal` shows that the model reads only text, those in all results are replaced,
    /// also in the session's later requests.
    fn omit_media(&mut self, refusal: &ApiError) -> bool {
        let is_text_only = TEXT_ONLY_ERRORS.iter().any(|words| refusal.message.contains(words));
        let result_count = self.count_omissible_results();
        let omitted_count = if is_text_only { result_count } else { result_count.div_ceil(2) };
        if !self.omitted_media.omit(&mut self.request.conversation, omitted_count) {
            return false;
        }
        if is_text_only {
            self.turn.update_findings(|findings| findings.is_text_only = true);
        }
        metrics::counter!("hearth_gateway_omitted_media_total").increment(1);
        self.encode_conversation();
        true
    }

    /// Updates the JSON that the engine receives after the conversation has changed. The predicted tokens stay those of
    /// the original conversation, and are marked as not exact.
    pub(super) fn encode_conversation(&mut self) {
        self.conversation = self.predictor().input(&self.request.conversation).to_json();
        self.prompt.is_exact = false;
    }

    /// Adapts an engine's `error` about a full context window to the client's protocol. Clients of Messages recognise
    /// this error by the words "prompt is too long". For other protocols, the error is returned unchanged.
    fn context_error(&self, error: ApiError, window: Option<usize>) -> ApiError {
        if self.request.protocol != Protocol::Messages {
            return error;
        }
        let message = match window {
            Some(window) => {
                // The prediction may be too low, but the message must show more tokens than the maximum.
                let prompt_tokens = self.prompt.tokens.len().max(window + 1);
                format!("prompt is too long: {prompt_tokens} tokens > {window} maximum")
            }
            None => format!("prompt is too long: {error}"),
        };
        ApiError { message, ..error }
    }

    /// Returns the facts about the request by which its engine is chosen.
    pub(super) fn to_placement(&self) -> PlacementRequest<'_> {
        let items = &self.request.conversation.items;
        let is_first_turn =
            items.iter().all(|item| matches!(item.content, ItemContent::System(_) | ItemContent::User(_)));
        PlacementRequest {
            tokens: &self.prompt.tokens,
            is_estimate: self.prompt.source == PromptSource::Estimate,
            is_exact: self.prompt.is_exact,
            digests: &self.turn.digests,
            session: &self.session,
            parent: self.parent.as_deref(),
            is_first_turn,
            hints: &self.request.hints,
            choices: self.request.choices,
            output_tokens: self.request.max_tokens().and_then(|limit| u32::try_from(limit).ok()),
            tokens_over_retention_budget: self.hints.retention.excess_tokens,
        }
    }

    /// Checks a complete `answer` for misconfiguration: compares the predicted prompt length with the engine's count, and
    /// logs advice if the engine seems to be missing a flag. `usage` is the `usage` object in the engine's JSON.
    pub(super) fn examine(&self, engine: &Engine, answer: &ModelResponse, usage: &Value) {
        if self.prompt.is_exact && usage["prompt_tokens"].is_u64() {
            self.check_prediction(engine, answer.usage.prompt_tokens);
        }

        if let Some(ResponseItem::Text(text)) = answer.items.first()
            && text.contains("</think>")
        {
            engine.advise("a response has `</think>` in its text; if the model reasons, start the engine with --reasoning-parser NAME");
        }
        let is_vllm_chat = !engine.traits().is_sglang && self.request.protocol.has_conversation();
        if is_vllm_chat && usage.is_object() && usage["prompt_tokens_details"].is_null() {
            engine.advise(
                "responses report no cached tokens; start the engine with --enable-prompt-tokens-details",
            );
        }
    }

    /// Compares the predicted prompt length with the engine's `reported_tokens`, and counts the result in the metrics. After
    /// a wrong prediction, the session uses the next [`PromptSource`] for its prompts, and the engine's chat template is
    /// examined again.
    fn check_prediction(&self, engine: &Engine, reported_tokens: usize) {
        let is_right = reported_tokens == self.prompt.tokens.len();
        let result = if is_right { "right" } else { "wrong" };
        metrics::counter!("hearth_gateway_predictions_total", "result" => result).increment(1);
        if is_right {
            return;
        }

        let next_source = match self.prompt.source {
            PromptSource::Files => PromptSource::Engine,
            PromptSource::Engine | PromptSource::Estimate => PromptSource::Estimate,
        };
        self.turn.update_findings(|findings| findings.source = findings.source.max(next_source));
        engine.record_misprediction();
        engine.advise(
            "a prompt's token count differed from the gateway's prediction. Outputs are not affected. Such sessions \
             use the engine's /tokenize, or stay on their engines",
        );
    }

    /// Records a complete response's durations and token counts in the metrics and in the current span, under the names that
    /// OpenTelemetry defines. `first_token_s` and `total_s` are the seconds until the first and the last chunk.
    pub(super) fn measure(&self, answer: &ModelResponse, first_token_s: f64, total_s: f64) {
        let Usage { prompt_tokens, cached_tokens, output_tokens, .. } = answer.usage;
        let operation = match self.request.protocol {
            Protocol::Completions => "text_completion",
            Protocol::Embeddings => "embeddings",
            Protocol::Chat | Protocol::Responses | Protocol::Messages => "chat",
        };

        let labels = [
            ("gen_ai_operation_name", operation.to_owned()),
            ("gen_ai_request_model", hearth_text::name::metric_label(&answer.model)),
        ];
        metrics::histogram!("gen_ai_server_request_duration", &labels).record(total_s);
        // A non-streaming response arrives in one piece.
        if self.request.is_streamed {
            metrics::histogram!("gen_ai_server_time_to_first_token", &labels).record(first_token_s);
        }
        if self.request.is_streamed && output_tokens > 1 {
            let token_s = (total_s - first_token_s) / (output_tokens - 1) as f64;
            metrics::histogram!("gen_ai_server_time_per_output_token", &labels).record(token_s);
        }

        let span = tracing::Span::current();
        span.record("gen_ai.operation.name", operation);
        span.record("gen_ai.usage.input_tokens", prompt_tokens);
        span.record("gen_ai.usage.cache_read.input_tokens", cached_tokens);
        span.record("gen_ai.usage.output_tokens", output_tokens);

        for (kind, tokens) in
            [("prompt", prompt_tokens), ("cached", cached_tokens), ("output", output_tokens)]
        {
            metrics::counter!("hearth_gateway_tokens_total", "kind" => kind).increment(tokens as u64);
        }
    }
}

/// Sends a body to a rank, and returns the response with its first chunk. A large response counts against the memory of
/// `tenant`.
async fn begin_answer(
    rank: &EngineRank,
    body: EngineBody<'_>,
    tenant: &Tenant,
) -> Result<(OutputStream, Option<Value>), ApiError> {
    let mut stream = rank.generate(body).await?;
    stream.memory = Some(tenant.open_reservation());
    let first = stream.first().await?;
    Ok((stream, first))
}

/// Returns the factor, 1 or -1, that converts a request's `priority` to the order of an engine, for
/// `--engine-priority auto`; `None` if the engine should receive no priority. Logs advice if the engine may ignore a
/// priority other than 0.
fn detect_priority_sign(engine: &Engine, priority: i64) -> Option<i64> {
    let traits = engine.traits();
    // SGLang serves a request without a priority last, so it receives 0 too.
    if let Some(sign @ (-1 | 1)) = traits.priority_sign {
        return Some(sign);
    }
    if priority == 0 {
        return None;
    }
    if traits.is_sglang {
        engine.advise(
            "requests have a priority, which the engine ignores; start it with --enable-priority-scheduling",
        );
        return None;
    }
    engine.advise(
        "requests have a priority, which vLLM obeys only with --scheduling-policy priority; if the engine has this \
         flag, --engine-priority lower-first omits this warning",
    );
    Some(-1)
}
