//! The request that an engine receives, and its answer.

use std::sync::Arc;

use serde_json::{Value, json};
use uuid::Uuid;

use super::block_hints::BlockHints;
use crate::engines::{Chunk, EngineBody, stream_options};
use crate::fleet::ServedModel;
use crate::model::OutputParser;
use crate::protocols::conversation::ItemContent;
use crate::protocols::{
    Answer, AnswerItem, ApiError, GenerateRequest, OutputEvent, Protocol, StopReason, ToolChoice, Usage,
    chat, messages, responses,
};
use crate::sessions::{CallIdWriter, SessionTurn};
use crate::tenants::Tenant;

/// Tokens of the context that an answer must leave free, because engines reserve some, for example for draft tokens.
const RESERVED_TOKENS: usize = 64;

/// What an engine and the router need to know about a request.
pub(super) struct EngineRequest {
    pub(super) request: GenerateRequest,
    pub(super) served: Arc<ServedModel>,
    pub(super) tenant: Arc<Tenant>,
    /// The name of the request's session, which begins with the name of the tenant.
    pub(super) session: String,
    pub(super) parent: Option<String>,
    pub(super) turn: SessionTurn,
    pub(super) tokens: Arc<[u32]>,
    pub(super) needs_special_tokens: bool,
    /// Whether the engine receives tokens. Otherwise it renders the conversation and parses the answer.
    pub(super) is_rendered: bool,
    pub(super) hints: BlockHints,
    /// What the engine must generate, if a tool has to be called.
    pub(super) constraint: Option<Value>,
    /// Number of tokens that the answer can have; `None` if the engine has not reported its limit.
    pub(super) free_context: Option<usize>,
}

impl EngineRequest {
    /// Returns the path and the body of the engine's request. It also demotes the `ended` prompts of other sessions.
    pub(super) fn engine_request(&self, ended: &[Uuid]) -> (&'static str, EngineBody<'_>) {
        let request = &self.request;
        let mut body = Value::Object(request.sampling.clone());
        // Engines refuse a limit that does not fit into the context, and the default of completions is 16 tokens.
        let limit = request.sampling.get("max_tokens").and_then(Value::as_u64).map(|limit| limit as usize);
        let free = self.free_context.filter(|_| self.is_rendered);
        let free = free.map(|free| free.saturating_sub(RESERVED_TOKENS).max(1));
        body["max_tokens"] = limit.into_iter().chain(free).min().into();
        body["model"] = request.model.clone().into();
        body["stream"] = true.into();
        body["stream_options"] = stream_options();
        if let Some(salt) = &request.hints.cache_salt {
            body["cache_salt"] = salt.clone().into();
        }
        let mut parameters = request.hints.transfer_parameters.clone().unwrap_or_else(|| json!({}));
        if let Some(hints) = self.hints.to_envelope(ended).filter(|_| parameters.get("kv_hints").is_none()) {
            parameters["kv_hints"] = hints;
        }
        if parameters != json!({}) {
            body["kv_transfer_params"] = parameters;
        }
        if !self.is_rendered {
            self.add_chat_fields(&mut body);
            return ("/v1/chat/completions", EngineBody { fields: body, prompt: None });
        }
        body["skip_special_tokens"] = (!self.needs_special_tokens).into();
        if let Some(constraint) = &self.constraint {
            body["response_format"] = constraint.clone();
        }
        ("/v1/completions", EngineBody { fields: body, prompt: Some(&self.tokens) })
    }

    /// Whether the conversation has no answer of a model yet.
    pub(super) fn is_first_turn(&self) -> bool {
        let mut items = self.request.conversation.items.iter();
        items.all(|item| matches!(item.content, ItemContent::System(_) | ItemContent::User(_)))
    }

    /// Returns an answer with a new id and without items.
    pub(super) fn empty_answer(&self, protocol: Protocol) -> Answer {
        Answer {
            id: match protocol {
                Protocol::Chat => chat::new_answer_id(),
                Protocol::Responses => responses::new_answer_id(),
                Protocol::Messages => messages::new_answer_id(),
            },
            model: self.request.model.clone(),
            items: Vec::new(),
            stop: StopReason::EndOfTurn,
            usage: Usage { prompt_tokens: self.tokens.len(), ..Usage::default() },
        }
    }

    /// Records the times and the tokens of an answer under the names of OpenTelemetry.
    pub(super) fn measure(&self, answer: &Answer, first_token_s: f64, total_s: f64) {
        let Usage { prompt_tokens, cached_tokens, output_tokens, .. } = answer.usage;
        let model =
            || [("gen_ai_operation_name", "chat".to_owned()), ("gen_ai_request_model", answer.model.clone())];
        metrics::histogram!("gen_ai_server_time_to_first_token", &model()).record(first_token_s);
        metrics::histogram!("gen_ai_server_request_duration", &model()).record(total_s);
        if output_tokens > 1 {
            let token_s = (total_s - first_token_s) / (output_tokens - 1) as f64;
            metrics::histogram!("gen_ai_server_time_per_output_token", &model()).record(token_s);
        }
        let span = tracing::Span::current();
        span.record("gen_ai.usage.input_tokens", prompt_tokens);
        span.record("gen_ai.usage.cache_read.input_tokens", cached_tokens);
        span.record("gen_ai.usage.output_tokens", output_tokens);
        for (kind, tokens) in
            [("prompt", prompt_tokens), ("cached", cached_tokens), ("output", output_tokens)]
        {
            metrics::counter!("hearth_gateway_tokens_total", "kind" => kind).increment(tokens as u64);
        }
    }

    /// Adds what an engine needs to render and parse the conversation itself.
    fn add_chat_fields(&self, body: &mut Value) {
        let request = &self.request;
        let (messages, tools) = self.served.model.engine_input(&request.conversation);
        body["messages"] = messages;
        if request.continues_text() {
            body["continue_final_message"] = true.into();
            body["add_generation_prompt"] = false.into();
        }
        if !request.conversation.tools.is_empty() {
            body["tools"] = tools;
            body["parallel_tool_calls"] = (!request.reply.has_one_call_at_most).into();
            body["tool_choice"] = match &request.tool_choice {
                ToolChoice::Auto => "auto".into(),
                ToolChoice::None => "none".into(),
                ToolChoice::Required | ToolChoice::AnyOf(_) => "required".into(),
                ToolChoice::Named(name) => json!({ "type": "function", "function": { "name": name } }),
            };
        }
        if !request.template_arguments.is_empty() {
            body["chat_template_kwargs"] = json!(request.template_arguments);
        }
    }
}

/// Returns the events in a part of the engine's answer.
pub(super) fn read_chunk(
    parser: &mut OutputParser,
    call_ids: &mut CallIdWriter,
    chunk: Chunk,
    answer: &mut Answer,
) -> Result<Vec<OutputEvent>, ApiError> {
    let mut events = parser.end_calls(chunk.events);
    if !chunk.text.is_empty() {
        events.append(&mut parser.push(&chunk.text)?);
    }
    let is_last = chunk.finish_reason.is_some();
    let is_limit = chunk.finish_reason.as_deref() == Some("length");
    if is_last {
        events.append(&mut parser.finish(!is_limit)?);
    }
    let events = call_ids.assign(events, is_last);
    if is_last {
        let has_calls = answer.items.iter().any(|item| matches!(item, AnswerItem::ToolCall(_)))
            || events.iter().any(|event| matches!(event, OutputEvent::ToolCall(_)));
        answer.stop = match chunk.stop_sequence {
            _ if is_limit => StopReason::Length,
            _ if has_calls => StopReason::ToolCalls,
            Some(sequence) => StopReason::StopSequence(sequence),
            None => StopReason::EndOfTurn,
        };
    }
    if let Some(usage) = chunk.usage {
        answer.usage.prompt_tokens = usage.prompt_tokens;
        answer.usage.cached_tokens = usage.cached_tokens().min(usage.prompt_tokens);
        answer.usage.output_tokens = usage.completion_tokens;
    }
    Ok(events)
}
