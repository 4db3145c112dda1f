//! The request that an engine receives, how it is repeated after a refusal, and what its answer shows about the engine.

use std::sync::Arc;

use serde_json::{Value, json};
use uuid::Uuid;

use super::block_hints::BlockHints;
use super::prediction::{Predictor, Prompt};
use super::{Policy, PriorityOrder};
use crate::engines::{AnswerStream, Engine, EngineBody, EngineRank};
use crate::fleet::ServedModel;
use crate::placement::PlacementRequest;
use crate::protocols::conversation::ItemContent;
use crate::protocols::{Answer, AnswerItem, ApiError, ErrorKind, GenerateRequest, Protocol, Usage};
use crate::sessions::{PromptSource, SessionTurn};
use crate::tenants::Tenant;

/// Words with which vLLM and SGLang refuse media for a model that reads only text.
const TEXT_ONLY_ERRORS: [&str; 2] = ["is not a multimodal model", "only supports text input"];

/// A request that is ready for an engine.
pub struct EngineRequest {
    /// The request of the client, with its restored conversation.
    pub request: GenerateRequest,
    /// The size of the client's body.
    pub body_bytes: usize,
    pub(super) served: Arc<ServedModel>,
    pub(super) tenant: Arc<Tenant>,
    pub(super) policy: Arc<Policy>,
    /// The name of the request's session, which begins with the name of the tenant.
    pub(super) session: String,
    pub(super) parent: Option<String>,
    /// The relation of the request to the earlier ones of its session.
    pub turn: SessionTurn,
    /// The fields `tools` and `messages`, as in [`EngineBody`].
    pub(super) conversation: Vec<u8>,
    pub(super) prompt: Prompt,
    pub(super) hints: BlockHints,
    /// Length of the longest prefix that should be retained, whether or not the budget has admitted it.
    pub(super) retained_tokens: usize,
}

/// Returns the text that replaces an image or a file that the engine refuses.
pub(super) fn omitted_media(_: &Value) -> String {
    "[An image or a file was omitted here, because the model cannot read it.]".into()
}

impl EngineRequest {
    /// Sends the request, and returns the answer with its first chunk.
    ///
    /// If the limit of the answer does not fit into the context window, the request is repeated without it. The engine then
    /// limits the answer by its own count. If the engine refuses a request with media, it is repeated with fewer of them,
    /// because a client would send them again with every later request.
    pub(super) async fn begin(
        &mut self,
        rank: &EngineRank,
    ) -> Result<(AnswerStream, Option<Value>), ApiError> {
        let (limit, ended) = (
            self.request.max_tokens().filter(|_| self.request.protocol.has_conversation()),
            rank.take_ended_prompts(),
        );
        let window = rank.engine.context_tokens(&self.served.base);
        let mut has_limit = limit.is_some_and(|limit| window.is_none_or(|window| limit < window as u64));
        loop {
            let mut body = self.body(&rank.engine, &ended);
            if limit.is_some() && !has_limit {
                GenerateRequest::remove_max_tokens(&mut body.fields);
            }
            let began = async {
                let mut stream = rank.generate(body).await?;
                let first = stream.first().await?;
                Ok::<_, ApiError>((stream, first))
            };
            match began.await {
                Err(error) if error.kind == ErrorKind::ContextFull && has_limit => has_limit = false,
                Err(error) if error.kind == ErrorKind::ContextFull => {
                    return Err(self.context_error(error, window));
                }
                Err(error) if self.is_effort_refused(&error) => self.use_low_effort(),
                Err(error) if error.kind == ErrorKind::InvalidRequest && self.omit_media(&error) => {}
                result => return result,
            }
        }
    }

    /// Returns the body for an engine. It also demotes the `ended` prompts of other sessions.
    pub(super) fn body(&self, engine: &Engine, ended: &[Uuid]) -> EngineBody<'_> {
        let (request, mut fields) = (&self.request, self.request.fields.clone());
        fields.insert("model".into(), request.model.as_str().into());
        if request.is_streamed {
            fields.insert("stream".into(), true.into());
            fields.entry("stream_options").or_insert(json!({}))["include_usage"] = true.into();
        }
        fields.extend(request.hints.cache_salt.as_deref().map(|salt| ("cache_salt".into(), salt.into())));
        fields.extend(self.priority(engine).map(|priority| ("priority".into(), priority.into())));
        if let Some(hints) =
            self.hints.to_envelope(&self.prompt, ended).filter(|_| request.protocol != Protocol::Embeddings)
        {
            fields.insert("kv_transfer_params".into(), json!({ "kv_hints": hints }));
        }
        EngineBody { protocol: request.protocol, fields, conversation: &self.conversation }
    }

    /// Returns the priority in the engine's order; `None` if the engine needs none.
    fn priority(&self, engine: &Engine) -> Option<i64> {
        let (priority, traits) = (self.request.hints.precedence.priority, engine.traits());
        let sign = match (self.policy.priority_order, traits.priority_sign) {
            (PriorityOrder::Off, _) => return None,
            (PriorityOrder::LowerFirst, _) => -1,
            (PriorityOrder::HigherFirst, _) => 1,
            // SGLang serves a request without a priority last, so it receives 0 too.
            (PriorityOrder::Auto, Some(sign @ (-1 | 1))) => sign,
            (PriorityOrder::Auto, _) if priority == 0 => return None,
            (PriorityOrder::Auto, _) if traits.is_sglang => {
                engine.advise("requests have a priority, which the engine ignores; start it with --enable-priority-scheduling");
                return None;
            }
            (PriorityOrder::Auto, _) => {
                engine.advise(
                    "requests have a priority, which vLLM obeys only with --scheduling-policy priority; if the engine has this \
                     flag, --engine-priority lower-first omits this warning",
                );
                -1
            }
        };
        Some(priority.saturating_mul(sign))
    }

    /// Whether an engine has refused the effort that stands for `thinking: disabled`. The check of the template cannot find
    /// all such models: vLLM renders the requests of gpt-oss without the template, but `/tokenize` with it.
    fn is_effort_refused(&self, error: &ApiError) -> bool {
        self.request.disables_thinking
            && error.kind == ErrorKind::InvalidRequest
            && error.message.contains("effort")
    }

    /// Replaces `thinking: disabled` in this request and in the later ones of its session, whose predictions are then right.
    fn use_low_effort(&mut self) {
        self.request.replace_disabled_thinking();
        self.turn.update_findings(|findings| findings.refuses_effort_none = true);
        self.prompt.is_exact = false;
    }

    /// Replaces media by a text, and returns whether there were any. An engine does not report which one it has refused, so
    /// the older half is omitted first. A model that reads only text loses all.
    fn omit_media(&mut self, refusal: &ApiError) -> bool {
        let conversation = &mut self.request.conversation;
        let is_text_only = TEXT_ONLY_ERRORS.iter().any(|words| refusal.message.contains(words));
        let omissible = conversation.items[..conversation.count_omissible_items()].iter().enumerate();
        let with_media: Vec<usize> =
            omissible.filter(|(_, item)| item.content.has_media()).map(|(index, _)| index).collect();
        let last = if is_text_only {
            with_media.last()
        } else {
            with_media.get(with_media.len().saturating_sub(1) / 2)
        };
        let Some(last) = last.filter(|_| self.policy.rewrites) else { return false };
        conversation.replace_media(last + 1, omitted_media);
        self.turn.update_findings(|findings| findings.is_text_only |= is_text_only);
        metrics::counter!("hearth_gateway_omitted_media_total").increment(1);
        self.encode_conversation();
        true
    }

    /// Writes the conversation again after it has changed. The prediction stays that of the original one.
    pub(super) fn encode_conversation(&mut self) {
        let Self { served, tenant, request, policy, .. } = &*self;
        let predictor = Predictor { served, tenant, request, rewrites: policy.rewrites };
        (self.conversation, self.prompt.is_exact) = (predictor.input(&request.conversation).to_json(), false);
    }

    /// Returns an engine's error for a full context window with the wording by which clients of the protocol recognise it.
    fn context_error(&self, error: ApiError, window: Option<usize>) -> ApiError {
        let message = match window {
            _ if self.request.protocol != Protocol::Messages => return error,
            Some(window) => format!(
                "prompt is too long: {} tokens > {window} maximum",
                self.prompt.tokens.len().max(window + 1)
            ),
            None => format!("prompt is too long: {error}"),
        };
        ApiError { message, ..error }
    }

    /// Returns what a placement needs to know.
    pub(super) fn to_placement(&self) -> PlacementRequest<'_> {
        let mut items = self.request.conversation.items.iter();
        PlacementRequest {
            tokens: &self.prompt.tokens,
            is_estimate: self.prompt.source == PromptSource::Estimate,
            session: &self.session,
            parent: self.parent.as_deref(),
            is_first_turn: items
                .all(|item| matches!(item.content, ItemContent::System(_) | ItemContent::User(_))),
            hints: &self.request.hints,
            output_tokens: self.request.max_tokens().and_then(|limit| u32::try_from(limit).ok()),
        }
    }

    /// Compares the prediction with the count of an answer, and reports the flags that its engine seems to lack. `usage` is
    /// the engine's JSON.
    pub(super) fn examine(&self, engine: &Engine, answer: &Answer, usage: &Value) {
        let (source, is_right) = (self.prompt.source, answer.usage.prompt_tokens == self.prompt.tokens.len());
        if self.prompt.is_exact && usage["prompt_tokens"].is_u64() {
            let result = if is_right { "right" } else { "wrong" };
            metrics::counter!("hearth_gateway_predictions_total", "result" => result).increment(1);
            if !is_right {
                let next =
                    if source == PromptSource::Files { PromptSource::Engine } else { PromptSource::Estimate };
                self.turn.update_findings(|findings| findings.source = findings.source.max(next));
                engine.replace_misprediction(true);
                engine.advise(
                    "a prompt had another number of tokens than the gateway predicted. Answers are not affected. Such sessions \
                     use the engine's /tokenize, or stay on their engines",
                );
            }
        }
        let has_markers =
            |item: &AnswerItem| matches!(item, AnswerItem::Text(text) if text.contains("</think>"));
        if answer.items.first().is_some_and(has_markers) {
            engine.advise("an answer has `</think>` in its text; if the model reasons, start the engine with --reasoning-parser NAME");
        }
        let is_vllm_chat = !engine.traits().is_sglang && self.request.protocol.has_conversation();
        if is_vllm_chat && usage.is_object() && usage["prompt_tokens_details"].is_null() {
            engine.advise(
                "answers report no cached tokens; start the engine with --enable-prompt-tokens-details",
            );
        }
    }

    /// Records the times and the tokens of an answer under the names of OpenTelemetry.
    pub(super) fn measure(&self, answer: &Answer, first_token_s: f64, total_s: f64) {
        let Usage { prompt_tokens, cached_tokens, output_tokens, .. } = answer.usage;
        let operation = match self.request.protocol {
            Protocol::Completions => "text_completion",
            Protocol::Embeddings => "embeddings",
            Protocol::Chat | Protocol::Responses | Protocol::Messages => "chat",
        };
        let labels = || {
            [("gen_ai_operation_name", operation.to_owned()), ("gen_ai_request_model", answer.model.clone())]
        };
        metrics::histogram!("gen_ai_server_request_duration", &labels()).record(total_s);
        // An answer that is not streamed arrives as a whole.
        if self.request.is_streamed {
            metrics::histogram!("gen_ai_server_time_to_first_token", &labels()).record(first_token_s);
        }
        if self.request.is_streamed && output_tokens > 1 {
            let token_s = (total_s - first_token_s) / (output_tokens - 1) as f64;
            metrics::histogram!("gen_ai_server_time_per_output_token", &labels()).record(token_s);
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
