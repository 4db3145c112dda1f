//! The protocols of agents: chat completions, Responses and Messages.
//!
//! Each module parses requests into a [`GenerateRequest`], and turns the [`OutputEvent`]s of a model into the events or
//! the body that clients of that protocol expect. The types of the protocols come from `dynamo-protocols`, which only
//! this module uses. A request is converted to them element by element, so that unknown fields and kinds do not invalidate
//! it. ADR 33 lists the parts that these types cannot represent.

pub mod chat;
pub mod conversation;
mod fields;
pub mod hints;
pub mod messages;
pub mod responses;
#[cfg(test)]
mod tests;

use std::collections::HashMap;

use axum::http::StatusCode;
use axum::response::sse::Event;
use dynamo_protocols::error as openai;
use dynamo_protocols::types::anthropic;
use dynamo_protocols::types::responses::CountInputTokensResponse;
use serde_json::{Map, Value, json};

use conversation::{Conversation, ItemContent, Part, ToolCall};
pub(crate) use fields::{Fields, format_arguments};
use hints::RequestHints;

/// The protocol of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// `/v1/chat/completions`
    Chat,
    /// `/v1/responses`
    Responses,
    /// `/v1/messages`
    Messages,
}

impl Protocol {
    /// Name in metrics and logs.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Chat => "chat",
            Self::Responses => "responses",
            Self::Messages => "messages",
        }
    }

    /// Returns the body of the answer to a request that counts tokens.
    pub fn token_count_body(self, tokens: usize) -> Value {
        match self {
            Self::Messages => json!(anthropic::AnthropicCountTokensResponse { input_tokens: to_u32(tokens) }),
            Self::Chat | Self::Responses => json!(CountInputTokensResponse::new(to_u32(tokens))),
        }
    }
}

/// A parsed request.
#[derive(Debug, Clone)]
pub struct GenerateRequest {
    /// The name of the model.
    pub model: String,
    /// The prompt.
    pub conversation: Conversation,
    /// Which tools the model must call.
    pub tool_choice: ToolChoice,
    /// Sampling parameters, in the form of the engine's completions.
    pub sampling: Map<String, Value>,
    /// Arguments of the chat template, such as `enable_thinking`.
    pub template_arguments: HashMap<String, Value>,
    /// Whether the client wants events and not one body.
    pub is_streamed: bool,
    /// What the client reports about the request and its session.
    pub hints: RequestHints,
    /// Names of the fields that were ignored.
    pub ignored: Vec<String>,
    /// What the protocol needs for its answer.
    pub reply: ReplyOptions,
}

impl GenerateRequest {
    /// Whether the conversation ends with the start of the answer, which the model continues.
    pub fn continues_text(&self) -> bool {
        let last = self.conversation.items.last().map(|item| &item.content);
        self.reply.continues_last_text && matches!(last, Some(ItemContent::Text(_)))
    }
}

/// Parameters of a request that its answer contains or depends on.
#[derive(Debug, Clone, Default)]
pub struct ReplyOptions {
    /// Whether the client has turned off parallel tool calls.
    pub has_one_call_at_most: bool,
    /// Messages: whether a text of the model at the end of the conversation is the start of the answer.
    pub continues_last_text: bool,
    /// Chat completions: whether the last event contains the usage.
    pub includes_usage: bool,
    /// Responses: the fields of the request that the answer repeats.
    pub repeated: Map<String, Value>,
    /// Responses: whether the answer can be continued by its id.
    pub is_stored: bool,
    /// Responses: the id of the answer that this request continues.
    pub previous_response: Option<String>,
}

/// Which tools a model must call.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum ToolChoice {
    /// The model decides.
    #[default]
    Auto,
    /// The model must not call a tool.
    None,
    /// The model must call at least one tool.
    Required,
    /// The model must call the tool with this name.
    Named(String),
    /// The model must call at least one of the tools with these names.
    AnyOf(Vec<String>),
}

/// What a model generates, in its order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OutputEvent {
    /// More of the reasoning.
    Reasoning(String),
    /// More of the text.
    Text(String),
    /// The start of a tool call. Its arguments are empty and follow.
    ToolCall(ToolCall),
    /// More of the arguments of the last tool call.
    Arguments(String),
    /// The end of the last tool call.
    CallDone,
}

/// Why a model stopped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StopReason {
    /// The answer is complete.
    EndOfTurn,
    /// The answer ends with tool calls.
    ToolCalls,
    /// The limit of tokens is reached.
    Length,
    /// One of the stop sequences of the request was generated.
    StopSequence(String),
}

/// Tokens of a request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Length of the whole prompt in tokens, including cached tokens.
    pub prompt_tokens: usize,
    /// Tokens of the prompt that the engine found in a cache and did not compute.
    pub cached_tokens: usize,
    /// Generated tokens.
    pub output_tokens: usize,
    /// Generated tokens that are reasoning, estimated from the length of the text.
    pub reasoning_tokens: usize,
}

impl Usage {
    /// Tokens that the engine computed or generated.
    pub const fn computed_tokens(&self) -> usize {
        self.prompt_tokens.saturating_sub(self.cached_tokens) + self.output_tokens
    }
}

/// A complete answer.
#[derive(Debug, Clone)]
pub struct Answer {
    /// The id of the answer, in the form of the protocol.
    pub id: String,
    /// The name of the model in the request.
    pub model: String,
    /// What the model generated: reasoning, text and tool calls.
    pub items: Vec<AnswerItem>,
    /// Why the model stopped.
    pub stop: StopReason,
    /// Token counts of the prompt and the answer.
    pub usage: Usage,
}

/// A part of an answer. Adjacent parts have different kinds, except tool calls.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AnswerItem {
    /// Reasoning that precedes a text or a tool call.
    Reasoning(String),
    /// Text for the user.
    Text(String),
    /// A call of a tool, with its complete arguments.
    ToolCall(ToolCall),
}

impl From<&AnswerItem> for ItemContent {
    fn from(item: &AnswerItem) -> Self {
        match item {
            AnswerItem::Reasoning(text) => Self::Reasoning(text.clone()),
            AnswerItem::Text(text) => Self::Text(text.clone()),
            AnswerItem::ToolCall(call) => Self::ToolCall(call.clone()),
        }
    }
}

impl Answer {
    /// Appends an event.
    pub fn push(&mut self, event: &OutputEvent) {
        match (event, self.items.last_mut()) {
            (OutputEvent::Reasoning(more), Some(AnswerItem::Reasoning(text)))
            | (OutputEvent::Text(more), Some(AnswerItem::Text(text))) => text.push_str(more),
            (OutputEvent::Arguments(more), Some(AnswerItem::ToolCall(call))) => call.arguments.push_str(more),
            (OutputEvent::Reasoning(text), _) => self.items.push(AnswerItem::Reasoning(text.clone())),
            (OutputEvent::Text(text), _) => self.items.push(AnswerItem::Text(text.clone())),
            (OutputEvent::ToolCall(call), _) => self.items.push(AnswerItem::ToolCall(call.clone())),
            // Arguments always follow their call.
            (OutputEvent::Arguments(_) | OutputEvent::CallDone, _) => {}
        }
    }
}

/// Writes the events of one answer.
///
/// Call [`start`](Self::start) once, [`push`](Self::push) for each event of the model, and then either
/// [`finish`](Self::finish) or [`fail`](Self::fail). The answer that is passed contains all events so far.
pub trait EventEncoder: Send + Sync {
    /// Returns the events that begin the answer.
    fn start(&mut self, answer: &Answer) -> Vec<Event>;
    /// Returns the events for one output event of the model.
    fn push(&mut self, event: &OutputEvent, answer: &Answer) -> Vec<Event>;
    /// Returns the events that end a complete answer.
    fn finish(&mut self, answer: &Answer) -> Vec<Event>;
    /// Returns the events that end the answer with an error.
    fn fail(&mut self, error: &ApiError) -> Vec<Event>;
    /// An event without content, which prevents timeouts.
    fn ping(&self) -> Event;
}

/// An error in the answer to a client.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    /// What went wrong, and how to fix it.
    pub message: String,
    /// Determines the HTTP status and the error type in the client's protocol.
    pub kind: ErrorKind,
}

/// The kinds of errors. Each has a status code that makes clients do the right thing: retry or not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// The request is invalid. Repeating it is useless.
    InvalidRequest,
    /// The key is missing or unknown.
    Unauthorized,
    /// A web page has sent the request.
    Forbidden,
    /// The model or the previous response does not exist.
    NotFound,
    /// The body is too large.
    TooLarge,
    /// The tenant has reached one of its limits.
    RateLimited {
        /// Seconds after which the client should try again.
        wait_s: u64,
    },
    /// No engine accepts requests now. Retry later.
    Overloaded,
    /// The engine that served the request failed before its answer was complete.
    EngineFailed,
    /// The client has closed the connection, so this error is not sent.
    ClientGone,
}

impl ApiError {
    /// An error that the client can fix.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self { message: message.into(), kind: ErrorKind::InvalidRequest }
    }

    /// The status code of a response with this error.
    pub const fn status(&self) -> StatusCode {
        match self.kind {
            ErrorKind::InvalidRequest => StatusCode::BAD_REQUEST,
            ErrorKind::Unauthorized => StatusCode::UNAUTHORIZED,
            ErrorKind::Forbidden => StatusCode::FORBIDDEN,
            ErrorKind::NotFound => StatusCode::NOT_FOUND,
            ErrorKind::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            ErrorKind::RateLimited { .. } => StatusCode::TOO_MANY_REQUESTS,
            ErrorKind::Overloaded => StatusCode::SERVICE_UNAVAILABLE,
            ErrorKind::EngineFailed | ErrorKind::ClientGone => StatusCode::BAD_GATEWAY,
        }
    }

    /// The body in the form of the protocol.
    pub fn to_body(&self, protocol: Protocol) -> Value {
        let anthropic = match self.kind {
            ErrorKind::InvalidRequest => "invalid_request_error",
            ErrorKind::Unauthorized => "authentication_error",
            ErrorKind::Forbidden => "permission_error",
            ErrorKind::NotFound => "not_found_error",
            ErrorKind::TooLarge => "request_too_large",
            ErrorKind::RateLimited { .. } => "rate_limit_error",
            ErrorKind::Overloaded => "overloaded_error",
            ErrorKind::EngineFailed | ErrorKind::ClientGone => "api_error",
        };
        let openai = match self.kind {
            ErrorKind::Overloaded | ErrorKind::EngineFailed => "server_error",
            ErrorKind::Unauthorized => "authentication_error",
            ErrorKind::RateLimited { .. } => "rate_limit_exceeded",
            _ => "invalid_request_error",
        };
        let message = self.message.clone();
        if protocol == Protocol::Messages {
            let error = anthropic::AnthropicErrorBody { error_type: anthropic.into(), message };
            return json!(anthropic::AnthropicStreamEvent::Error { error });
        }
        let error = openai::ApiError { message, r#type: Some(openai.into()), param: None, code: None };
        json!(openai::WrappedError { error })
    }
}

/// Converts a number to the width that the types of the library have.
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

/// An event with a JSON object, whose name is its field `type`.
pub(crate) fn typed_event(data: &Value) -> Event {
    Event::default().event(data["type"].as_str().unwrap_or_default()).data(data.to_string())
}

/// Returns the parts of a content that is a string or a list of parts with texts and media.
///
/// Parts of unknown kinds are kept as text, so that the model sees them.
pub(crate) fn parse_parts(content: Value) -> Result<Vec<Part>, ApiError> {
    match content {
        Value::Null => Ok(Vec::new()),
        Value::String(text) => Ok(vec![Part::Text(text)]),
        Value::Array(parts) => parts.into_iter().map(parse_part).collect(),
        other => Err(ApiError::invalid(format!("content is {other}; send a string or a list of parts"))),
    }
}

fn parse_part(part: Value) -> Result<Part, ApiError> {
    if let Value::String(text) = part {
        return Ok(Part::Text(text));
    }
    let Value::Object(mut part) = part else {
        return Err(ApiError::invalid(format!("a part of a content is {part}; send an object with a type")));
    };
    match part.remove("text") {
        Some(Value::String(text)) => return Ok(Part::Text(text)),
        None | Some(Value::Null) => {}
        Some(other) => {
            return Err(ApiError::invalid(format!("the text of a content is {other}; send a string")));
        }
    }
    let url = |url: String| Part::Media(json!({ "type": "image_url", "image_url": { "url": url } }));
    let kind = part.get("type").and_then(Value::as_str).unwrap_or_default();
    match (kind, part.get("image_url"), part.get("source")) {
        ("input_image", Some(Value::String(address)), _) => Ok(url(address.clone())),
        ("image", _, Some(source)) => {
            let text = |name: &str| source[name].as_str().unwrap_or_default();
            Ok(url(match text("type") {
                "base64" => format!("data:{};base64,{}", text("media_type"), text("data")),
                _ => text("url").to_owned(),
            }))
        }
        ("image_url" | "video_url" | "audio_url" | "input_audio", ..) => Ok(Part::Media(Value::Object(part))),
        ("document", _, Some(source)) if source["type"] == "text" => {
            Ok(Part::Text(source["data"].as_str().unwrap_or_default().to_owned()))
        }
        // The content of a file is omitted, because its encoded bytes would have more tokens than any context.
        ("document" | "input_file" | "file", ..) => {
            Ok(Part::Text("[a document in a format that the model cannot read]".into()))
        }
        _ => Ok(Part::Text(Value::Object(part).to_string())),
    }
}
