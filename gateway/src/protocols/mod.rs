//! Client protocols: chat completions, Responses and Messages, and also completions and embeddings.
//!
//! Each module parses requests into a [`GenerateRequest`], which becomes an engine chat completion. Chat completion clients
//! receive the engine's own JSON. For Responses and Messages, the [`OutputEvent`]s in that JSON become the protocol's events
//! or body. A request is converted to `dynamo-protocols` types element by element, so that unknown fields and kinds do not
//! invalidate it.

pub mod chat;
pub mod conversation;
mod field_lists;
mod fields;
pub mod hints;
mod media_urls;
pub mod messages;
mod output;
pub mod responses;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use axum::http::StatusCode;
use axum::response::sse::Event;
use dynamo_protocols::error as openai;
use dynamo_protocols::types::anthropic;
use dynamo_protocols::types::responses::CountInputTokensResponse;
use serde_json::{Map, Value, json};

use conversation::{Conversation, Part};
pub use field_lists::is_own_field;
pub(crate) use fields::{Fields, JSON_VALUES_MAX, has_more_values, parse_bounded, parse_json};
use hints::RequestHints;
pub use media_urls::{MediaHost, check_media_urls};
pub use output::{ModelResponse, OutputEvent, OutputReader, ResponseItem, StopReason, Usage};

/// The protocol of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// `/v1/chat/completions`
    Chat,
    /// `/v1/responses`
    Responses,
    /// `/v1/messages`
    Messages,
    /// `/v1/completions`
    Completions,
    /// `/v1/embeddings`
    Embeddings,
}

impl Protocol {
    /// Name in metrics and logs.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Chat => "chat",
            Self::Responses => "responses",
            Self::Messages => "messages",
            Self::Completions => "completions",
            Self::Embeddings => "embeddings",
        }
    }

    /// The path at which an engine serves this protocol's requests.
    pub const fn engine_path(self) -> &'static str {
        match self {
            Self::Chat | Self::Responses | Self::Messages => "/v1/chat/completions",
            Self::Completions => "/v1/completions",
            Self::Embeddings => "/v1/embeddings",
        }
    }

    /// The response id prefix.
    pub const fn id_prefix(self) -> &'static str {
        match self {
            Self::Chat => "chatcmpl-",
            Self::Responses => "resp_",
            Self::Messages => "msg_",
            Self::Completions => "cmpl-",
            Self::Embeddings => "embd-",
        }
    }

    /// Whether the gateway writes the responses. Otherwise clients receive the engine's JSON.
    pub const fn is_translated(self) -> bool {
        matches!(self, Self::Responses | Self::Messages)
    }

    /// Whether this protocol's prompts are conversations.
    pub const fn has_conversation(self) -> bool {
        !matches!(self, Self::Completions | Self::Embeddings)
    }

    /// Returns the response body for a token count request.
    pub fn token_count_body(self, tokens: usize) -> Value {
        match self {
            Self::Messages => json!(anthropic::AnthropicCountTokensResponse { input_tokens: to_u32(tokens) }),
            _ => json!(CountInputTokensResponse::new(to_u32(tokens))),
        }
    }
}

/// A parsed request.
#[derive(Debug, Clone)]
pub struct GenerateRequest {
    /// The protocol of the client.
    pub protocol: Protocol,
    /// The name of the model.
    pub model: String,
    /// The prompt. It is empty for completions and embeddings.
    pub conversation: Conversation,
    /// The other fields that the engine receives, such as sampling parameters and `tool_choice`.
    pub fields: Map<String, Value>,
    /// The number of choices that the engine generates; at least 1.
    pub choices: usize,
    /// Whether the client wants events and not one body.
    pub is_streamed: bool,
    /// Whether the effort `none` in `fields` stands for `thinking: disabled` of Messages, which every model must accept.
    pub disables_thinking: bool,
    /// What the client reports about the request and its session.
    pub hints: RequestHints,
    /// Names of the fields that the gateway does not know.
    pub ignored: Vec<String>,
    /// What the protocol needs for its response.
    pub reply: ReplyOptions,
}

impl GenerateRequest {
    /// Parses a request body. `also_passed` are the fields that the operator adds to those that engines receive.
    ///
    /// # Errors
    /// [`ApiError`], which names the invalid or unsupported field.
    pub fn parse(protocol: Protocol, body: Value, also_passed: &[String]) -> Result<Self, ApiError> {
        let mut reply = ReplyOptions::default();
        if protocol == Protocol::Responses {
            reply.repeated = responses::repeated_fields(&body);
        }

        // A client relies on `in_memory`, however it is spelled, to keep its prompt off persistent storage.
        let retention = &body["prompt_cache_retention"];
        if !retention.is_null() && retention != "24h" {
            return Err(ApiError::invalid(
                "`prompt_cache_retention` must be `24h` or omitted. `in_memory` is refused, because cached prompts are written \
                 to drives",
            ));
        }

        let mut fields = Fields::new(body, "the request")?;
        let model = fields.required("model")?;
        let wants_stream = fields.optional("stream")?.unwrap_or(false);
        let mut hints = RequestHints::take_from(&mut fields);
        if fields.optional("generate")? == Some(false) {
            hints.is_prewarm = true;
        }
        let mut request = Self {
            protocol,
            model,
            conversation: Conversation::default(),
            fields: Map::new(),
            choices: 1,
            is_streamed: wants_stream && protocol != Protocol::Embeddings,
            disables_thinking: false,
            hints,
            ignored: Vec::new(),
            reply,
        };
        // The sampling parameters of the hints come first, because `pass_on` replaces no field.
        request.fields.append(&mut request.hints.sampling);

        match protocol {
            Protocol::Responses => responses::parse(&mut fields, &mut request)?,
            Protocol::Messages => messages::parse(&mut fields, &mut request)?,
            Protocol::Chat | Protocol::Completions | Protocol::Embeddings => {
                chat::parse(&mut fields, &mut request)?;
            }
        }
        request.ignored =
            field_lists::pass_on(fields.into_map(), protocol, also_passed, &mut request.fields)?;
        request.choices = request.count_choices()?;

        if !protocol.has_conversation() {
            request.hints.is_prewarm = false;
        } else if let Some(limit) = request.limit_field() {
            let tokens = limit.as_u64().ok_or_else(|| {
                ApiError::invalid(format!("`max_tokens` is {limit}; send a whole number, or 0 for a prewarm"))
            })?;
            // This is Anthropic's form of a prewarm.
            request.hints.is_prewarm |= tokens == 0;
        }
        let asks_for =
            |name: &str| request.fields.get(name).is_some_and(|value| !value.is_null() && *value != false);
        if request.hints.is_prewarm && (asks_for("echo") || asks_for("prompt_logprobs")) {
            return Err(ApiError::invalid(
                "no engine reads the prompt of a prewarm; set `max_tokens` to at least 1",
            ));
        }
        Ok(request)
    }

    /// Returns the number of choices that the fields ask for: `n` or `best_of` for each prompt in a batch.
    fn count_choices(&self) -> Result<usize, ApiError> {
        let mut per_prompt = 1;
        for name in ["n", "best_of"] {
            let Some(value) = self.fields.get(name).filter(|value| !value.is_null()) else { continue };
            // Engines would also convert "8" and 8.0 to a number, which the tenant's limits would then miss.
            let count = value.as_u64().filter(|count| *count > 0);
            let count =
                count.ok_or_else(|| ApiError::invalid(format!("`{name}` must be a whole number above 0")))?;
            per_prompt = per_prompt.max(count);
        }
        let prompt_count = match self.fields.get("prompt") {
            // A list of numbers is one prompt's token ids.
            Some(Value::Array(prompts)) => prompts.iter().filter(|prompt| is_prompt(prompt)).count().max(1),
            _ => 1,
        };

        let choices = per_prompt.saturating_mul(prompt_count as u64);
        if choices > CHOICES_MAX {
            let message = format!("the request has {choices} choices; ask for at most {CHOICES_MAX}");
            return Err(ApiError::invalid(message));
        }
        Ok(choices as usize)
    }

    /// Returns the most tokens that one choice can have, in a model with a context `window` of that many tokens.
    pub fn choice_tokens_max(&self, window: usize) -> usize {
        // Engines differ in which field they read, so the larger one counts.
        let limits = LIMIT_FIELDS.iter().filter_map(|name| self.fields.get(*name)?.as_u64());
        match limits.max() {
            _ if self.protocol == Protocol::Embeddings => 0,
            Some(limit) => limit.min(window as u64) as usize,
            None if self.protocol == Protocol::Completions && !self.fields.contains_key("max_tokens") => {
                COMPLETION_TOKENS_DEFAULT
            }
            None => window,
        }
    }

    /// If the client has sent `thinking: disabled`, requests the reasoning effort `low` instead of `none`, as vLLM does. Call
    /// it for a model that cannot turn reasoning off.
    pub fn replace_disabled_thinking(&mut self) {
        if self.disables_thinking {
            self.fields.insert("reasoning_effort".into(), "low".into());
            self.disables_thinking = false;
        }
    }

    /// The maximum output tokens that the client requested.
    pub fn max_tokens(&self) -> Option<u64> {
        self.limit_field()?.as_u64()
    }

    /// Removes the output length limit from the `fields` for an engine. The engine then limits the output to its remaining
    /// context window.
    pub fn remove_max_tokens(fields: &mut Map<String, Value>) {
        fields.retain(|name, _| !LIMIT_FIELDS.contains(&name.as_str()));
    }

    /// Returns the first [`LIMIT_FIELDS`] value that the request sets.
    fn limit_field(&self) -> Option<&Value> {
        LIMIT_FIELDS.iter().filter_map(|name| self.fields.get(*name)).find(|limit| !limit.is_null())
    }

    /// Returns the encoder that writes a streaming response in this request's protocol.
    pub fn encoder(&self) -> Box<dyn EventEncoder> {
        match self.protocol {
            Protocol::Responses => Box::new(responses::ResponsesEncoder::new(self)),
            Protocol::Messages => Box::<messages::MessagesEncoder>::default(),
            _ => Box::new(chat::ChatEncoder::new(self)),
        }
    }

    /// Returns the complete response body in the client's protocol. `engine_body` is the engine's JSON from which the
    /// `answer` was read. It is used only for the protocols whose clients receive the engine's JSON.
    pub fn to_body(&self, answer: &ModelResponse, engine_body: Value) -> Value {
        match self.protocol {
            Protocol::Responses => responses::to_body(answer, &self.reply, &self.conversation),
            Protocol::Messages => messages::to_body(answer),
            _ => chat::to_body(engine_body, answer, &self.conversation),
        }
    }
}

/// Whether a `prompt` element is a whole prompt in a batch, rather than a token id.
fn is_prompt(element: &Value) -> bool {
    element.is_string() || element.is_array()
}

/// Maximum choices per request, which is far more than an engine runs concurrently.
const CHOICES_MAX: u64 = 1 << 16;
/// The `max_tokens` of a completion that omits the field, in OpenAI's API and in the engines.
const COMPLETION_TOKENS_DEFAULT: usize = 16;
/// The field names for the output length limit, in precedence order.
const LIMIT_FIELDS: [&str; 2] = ["max_completion_tokens", "max_tokens"];

/// Request parameters that the response contains or depends on.
#[derive(Debug, Clone, Default)]
pub struct ReplyOptions {
    /// Chat completions and completions: whether the last event contains the usage.
    pub includes_usage: bool,
    /// Responses API: the request fields that the response echoes.
    pub repeated: Map<String, Value>,
    /// Responses API: whether the response can be read and continued by its id.
    pub is_stored: bool,
    /// Responses API: the id of the response that this request continues.
    pub previous_response: Option<String>,
    /// Responses: the kinds of the offered tools that the model does not receive.
    pub omitted_tools: BTreeSet<&'static str>,
}

/// Encodes one response's events.
///
/// Call [`start`](Self::start) once. For each engine chunk, call [`push`](Self::push) with each of its events, and then
/// [`pass_on`](Self::pass_on). Finally, call either [`finish`](Self::finish) or [`fail`](Self::fail). The `answer` argument
/// contains all events so far.
pub trait EventEncoder: Send + Sync {
    /// Returns the response's opening events.
    fn start(&mut self, _answer: &ModelResponse) -> Vec<Event> {
        Vec::new()
    }
    /// Returns the events for one output event of the model.
    fn push(&mut self, _event: &OutputEvent, _answer: &ModelResponse) -> Vec<Event> {
        Vec::new()
    }
    /// Returns the event for an engine chunk, if the protocol's clients receive chunks.
    fn pass_on(&mut self, _chunk: Value, _answer: &ModelResponse) -> Option<Event> {
        None
    }
    /// Returns a complete response's closing events.
    fn finish(&mut self, answer: &ModelResponse) -> Vec<Event>;
    /// Returns the events that end the response with an error.
    fn fail(&mut self, error: &ApiError, answer: &ModelResponse) -> Vec<Event>;
    /// Returns events that add nothing to the response, and reset the client's timeout. They may precede the start.
    fn ping(&mut self, answer: &ModelResponse) -> Vec<Event>;
}

/// An error that is returned to a client.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    /// What went wrong, and how to fix it.
    pub message: String,
    /// Determines the HTTP status and the error type in the client's protocol.
    pub kind: ErrorKind,
}

/// Error kinds. Each has a status code that makes clients do the right thing: retry or not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// The request is invalid. Repeating it is useless.
    InvalidRequest,
    /// The prompt does not fit into the context window of the model. Clients then shorten the conversation.
    ContextFull,
    /// The key is missing or unknown.
    Unauthorized,
    /// A web page has sent the request.
    Forbidden,
    /// The model or the previous response does not exist.
    NotFound,
    /// The body is too large.
    TooLarge,
    /// The request asked for a larger response than the gateway forwards. Any engine would return such a response.
    ResponseTooLarge,
    /// The gateway's memory for requests is full. Retry later; another engine would not help.
    MemoryFull,
    /// The tenant has reached one of its limits.
    RateLimited {
        /// Seconds after which the client should try again.
        wait_s: u64,
    },
    /// No engine accepts requests now. Retry later.
    Overloaded,
    /// The engine that served the request failed before its response was complete.
    EngineFailed,
    /// The request has not reached its engine.
    EngineUnreachable,
    /// The engine aborted the request, or its connection closed.
    EngineDisconnected,
    /// The request has failed on several engines, or on all that work. It may be the cause, so it must not be repeated.
    AttemptsExhausted,
    /// The client has closed the connection, so this error is not sent.
    ClientGone,
}

impl ErrorKind {
    /// Whether the engines failed, as opposed to refusing the request.
    pub const fn is_engine_failure(self) -> bool {
        matches!(
            self,
            Self::Overloaded
                | Self::EngineFailed
                | Self::EngineUnreachable
                | Self::EngineDisconnected
                | Self::AttemptsExhausted
        )
    }

    /// Returns the seconds after which a client should retry. `None` if a retry is useless or harmful, which includes engine
    /// failures, because the gateway has already retried.
    pub const fn retry_after_s(self) -> Option<u64> {
        match self {
            Self::Overloaded | Self::MemoryFull => Some(1),
            Self::RateLimited { wait_s } => Some(wait_s),
            _ => None,
        }
    }

    /// The field `type` of the error in Messages.
    const fn anthropic_type(self) -> &'static str {
        match self {
            Self::InvalidRequest | Self::ContextFull | Self::ResponseTooLarge => "invalid_request_error",
            Self::Unauthorized => "authentication_error",
            Self::Forbidden => "permission_error",
            Self::NotFound => "not_found_error",
            Self::TooLarge => "request_too_large",
            Self::RateLimited { .. } => "rate_limit_error",
            Self::Overloaded | Self::MemoryFull => "overloaded_error",
            Self::EngineFailed
            | Self::EngineUnreachable
            | Self::EngineDisconnected
            | Self::AttemptsExhausted
            | Self::ClientGone => "api_error",
        }
    }

    /// The field `type` of the error in OpenAI's protocols.
    const fn openai_type(self) -> &'static str {
        match self {
            kind if kind.is_engine_failure() => "server_error",
            Self::MemoryFull => "server_error",
            Self::Unauthorized => "authentication_error",
            Self::RateLimited { .. } => "rate_limit_exceeded",
            _ => "invalid_request_error",
        }
    }
}

impl ApiError {
    /// An error that the client can fix.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self { message: message.into(), kind: ErrorKind::InvalidRequest }
    }

    /// The error for a response that exceeds a `limit`, such as "64 bytes".
    pub(crate) fn answer_too_large(limit: impl std::fmt::Display) -> Self {
        let message = format!(
            "the response has more than {limit}; ask for fewer choices, inputs, tokens or log probabilities"
        );
        Self { message, kind: ErrorKind::ResponseTooLarge }
    }

    /// The error for a field that would change the response, and that the gateway cannot pass on.
    fn unsupported(field: &str, advice: &str) -> Self {
        Self::invalid(format!("`{field}` is not supported: {advice}"))
    }

    /// The error for media in a message of the assistant, which is translated to text.
    fn media_of_assistant() -> Self {
        Self::invalid("an assistant message has an image or other media; send them as the user")
    }

    /// The status code of a response with this error.
    pub const fn status(&self) -> StatusCode {
        match self.kind {
            ErrorKind::InvalidRequest | ErrorKind::ContextFull | ErrorKind::ResponseTooLarge => {
                StatusCode::BAD_REQUEST
            }
            ErrorKind::Unauthorized => StatusCode::UNAUTHORIZED,
            ErrorKind::Forbidden => StatusCode::FORBIDDEN,
            ErrorKind::NotFound => StatusCode::NOT_FOUND,
            ErrorKind::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            ErrorKind::RateLimited { .. } => StatusCode::TOO_MANY_REQUESTS,
            ErrorKind::Overloaded | ErrorKind::MemoryFull => StatusCode::SERVICE_UNAVAILABLE,
            ErrorKind::EngineFailed
            | ErrorKind::EngineUnreachable
            | ErrorKind::EngineDisconnected
            | ErrorKind::AttemptsExhausted
            | ErrorKind::ClientGone => StatusCode::BAD_GATEWAY,
        }
    }

    /// Returns the JSON that reports this error in the client's `protocol`.
    pub fn to_body(&self, protocol: Protocol) -> Value {
        let message = self.message.clone();
        if protocol == Protocol::Messages {
            let error =
                anthropic::AnthropicErrorBody { error_type: self.kind.anthropic_type().into(), message };
            return json!(anthropic::AnthropicStreamEvent::Error { error });
        }
        let code = if self.kind == ErrorKind::ContextFull { Some(CONTEXT_FULL_CODE.into()) } else { None };
        let error =
            openai::ApiError { message, r#type: Some(self.kind.openai_type().into()), param: None, code };
        json!(openai::WrappedError { error })
    }
}

/// The code by which clients of OpenAI's protocols recognise a full context window.
const CONTEXT_FULL_CODE: &str = "context_length_exceeded";

/// Converts a number to the width that the types of `dynamo-protocols` have. Larger numbers become the maximum.
fn to_u32(number: impl TryInto<u32>) -> u32 {
    number.try_into().unwrap_or(u32::MAX)
}

/// Returns a new id with a prefix, such as `msg_`.
pub(crate) fn new_id(prefix: &str) -> String {
    format!("{prefix}{}", uuid::Uuid::new_v4().simple())
}

/// Seconds since 1970.
pub(crate) fn unix_seconds() -> u64 {
    std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).map_or(0, |time| time.as_secs())
}

/// Returns a server-sent event with the JSON object `data`. The event is named after the object's field `type`.
pub(crate) fn typed_event(data: &Value) -> Event {
    Event::default().event(data["type"].as_str().unwrap_or_default()).data(data.to_string())
}

/// Parses content that is a string or a list of text and media parts.
pub(crate) fn parse_parts(content: Value) -> Result<Vec<Part>, ApiError> {
    match content {
        Value::Null => Ok(Vec::new()),
        Value::String(text) => Ok(vec![Part::Text(text)]),
        Value::Array(parts) => parts.into_iter().map(parse_part).collect(),
        other => Err(ApiError::invalid(format!("content is {other}; send a string or a list of parts"))),
    }
}

/// Parses one content part, in any protocol's format. A part with an unknown type becomes a text with its JSON, so that the
/// model sees it.
fn parse_part(part: Value) -> Result<Part, ApiError> {
    if let Value::String(text) = part {
        return Ok(Part::Text(text));
    }
    let Value::Object(mut part) = part else {
        return Err(ApiError::invalid(format!("a content part is {part}; send an object with a type")));
    };
    let text = match part.shift_remove("text") {
        Some(Value::String(text)) => Some(text),
        None | Some(Value::Null) => None,
        Some(other) => {
            return Err(ApiError::invalid(format!("a content's text is {other}; send a string")));
        }
    };

    let part = Value::Object(part);
    if is_media(&part) {
        // Clients with one structure for all kinds of parts send an empty text.
        if text.is_some_and(|text| !text.is_empty()) {
            return Err(ApiError::invalid("a content part has both text and media; send them as two parts"));
        }
        return Ok(parse_media(part));
    }
    Ok(Part::Text(match (text, part["refusal"].as_str()) {
        (Some(text), _) => text,
        (None, Some(refusal)) => refusal.to_owned(),
        (None, None) => part.to_string(),
    }))
}

/// Whether a content part is an image, audio, video or a file, by its type or by a field that only media have.
fn is_media(part: &Value) -> bool {
    let is_set = |name: &str| {
        let value = part[name].get("url").unwrap_or(&part[name]);
        !value.is_null() && *value != ""
    };
    part["type"].as_str().is_some_and(is_media_kind)
        || ["image_url", "audio_url", "video_url", "file_url", "file_id"].into_iter().any(is_set)
}

/// Whether the `type` of a content part names media, as `input_image`, `video_url` and `document` do.
fn is_media_kind(kind: &str) -> bool {
    kind.split('_').any(|word| matches!(word, "image" | "audio" | "video" | "file" | "document" | "embeds"))
}

/// Translates an image to the form of chat completions, and a document with plain text to a text. Other media stay unchanged,
/// and the engine refuses those that it cannot read.
fn parse_media(part: Value) -> Part {
    let source = &part["source"];
    if part["type"] == "input_image"
        && let Some(url) = part["image_url"].as_str()
    {
        return image_part(url);
    }
    if part["type"] == "image"
        && let Some(url) = image_url(source)
    {
        return image_part(&url);
    }
    if part["type"] == "document" && source["type"] == "text" && source["data"].is_string() {
        let texts = [&part["title"], &part["context"], &source["data"]].into_iter().filter_map(Value::as_str);
        return Part::Text(texts.collect::<Vec<_>>().join("\n\n"));
    }
    Part::Media(part)
}

fn image_part(url: &str) -> Part {
    Part::Media(json!({ "type": "image_url", "image_url": { "url": url } }))
}

/// Returns the URL for an image `source` in Messages; `None` if it has neither the bytes nor a URL, such as an uploaded
/// file's id.
fn image_url(source: &Value) -> Option<String> {
    if source["type"] == "base64" {
        let media_type = source["media_type"].as_str().unwrap_or_default();
        let data = source["data"].as_str()?;
        return Some(format!("data:{media_type};base64,{data}"));
    }
    source["url"].as_str().map(str::to_owned)
}
