//! Model output, as read from an engine's chat completion JSON.

use std::collections::VecDeque;

use serde_json::{Map, Value};

use super::conversation::{ItemContent, ToolCall};
use super::{ApiError, ErrorKind, GenerateRequest, new_id, unix_seconds};

/// Maximum text size per response, which the gateway keeps until the response ends. A million tokens take about 5 MB.
const ANSWER_BYTES_MAX: usize = 64 << 20;
/// Maximum tool calls in a response that wait for an earlier call to finish.
const WAITING_ITEMS_MAX: usize = 1_024;

/// A piece of model output, in generation order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OutputEvent {
    /// More of the reasoning.
    Reasoning(String),
    /// More of the text.
    Text(String),
    /// The start of a tool call. Its arguments are empty and follow.
    ToolCall(ToolCall),
    /// More argument text for the last tool call.
    Arguments(String),
}

/// Why a model stopped.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum StopReason {
    /// The response is complete.
    #[default]
    EndOfTurn,
    /// The response ends with tool calls.
    ToolCalls,
    /// The response is incomplete, usually because it reached the token limit.
    Length,
    /// The model generated one of the request's stop sequences.
    StopSequence(String),
}

/// A request's token counts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Length of the whole prompt in tokens, including cached tokens.
    pub prompt_tokens: usize,
    /// Tokens of the prompt that the engine found in a cache and did not compute.
    pub cached_tokens: usize,
    /// Tokens of the prompt that were computed and written to the cache.
    pub written_tokens: usize,
    /// Generated tokens.
    pub output_tokens: usize,
    /// Generated tokens that are reasoning. They are estimated from the length of the text unless the engine counts them.
    pub reasoning_tokens: usize,
}

impl Usage {
    /// Tokens that the engine computed or generated.
    pub const fn computed_tokens(&self) -> usize {
        self.prompt_tokens.saturating_sub(self.cached_tokens) + self.output_tokens
    }
}

/// A model's response, or the part that has arrived so far.
#[derive(Debug, Clone, Default)]
pub struct ModelResponse {
    /// The response id, in the protocol's format.
    pub id: String,
    /// The responding model's name.
    pub model: String,
    /// When the response started, in seconds since 1970.
    pub created_s: u64,
    /// What the model generated: reasoning, text and tool calls.
    pub items: Vec<ResponseItem>,
    /// The engine's log probabilities of the generated tokens, if the client has requested them in Responses.
    pub logprobs: Vec<Value>,
    /// Why the model stopped.
    pub stop: StopReason,
    /// Prompt and output token counts.
    pub usage: Usage,
}

/// One part of a response. Adjacent parts have different kinds, except tool calls.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ResponseItem {
    /// Reasoning that precedes a text or a tool call.
    Reasoning(String),
    /// Text for the user.
    Text(String),
    /// A call of a tool, with its complete arguments.
    ToolCall(ToolCall),
}

impl From<&ResponseItem> for ItemContent {
    fn from(item: &ResponseItem) -> Self {
        match item {
            ResponseItem::Reasoning(text) => Self::Reasoning(text.clone()),
            ResponseItem::Text(text) => Self::Text(text.clone()),
            ResponseItem::ToolCall(call) => Self::ToolCall(call.clone()),
        }
    }
}

impl ModelResponse {
    /// Returns a response without items, whose id starts with `prefix`. Clients repeat requests if ids are not unique.
    pub fn new(prefix: &str, model: &str) -> Self {
        Self { id: new_id(prefix), model: model.to_owned(), created_s: unix_seconds(), ..Self::default() }
    }

    /// Adds an output event to the response. The event extends the last item if it continues that item, and otherwise starts
    /// a new item.
    pub fn push(&mut self, event: &OutputEvent) {
        match (event, self.items.last_mut()) {
            (OutputEvent::Reasoning(more), Some(ResponseItem::Reasoning(text)))
            | (OutputEvent::Text(more), Some(ResponseItem::Text(text))) => text.push_str(more),
            (OutputEvent::Arguments(more), Some(ResponseItem::ToolCall(call))) => {
                call.arguments.push_str(more);
            }
            (OutputEvent::Reasoning(text), _) => self.items.push(ResponseItem::Reasoning(text.clone())),
            (OutputEvent::Text(text), _) => self.items.push(ResponseItem::Text(text.clone())),
            (OutputEvent::ToolCall(call), _) => self.items.push(ResponseItem::ToolCall(call.clone())),
            // Arguments always follow their call.
            (OutputEvent::Arguments(_), _) => {}
        }
    }

    /// The response's tool calls.
    pub fn calls(&self) -> impl Iterator<Item = &ToolCall> {
        self.items.iter().filter_map(|item| match item {
            ResponseItem::ToolCall(call) => Some(call),
            _ => None,
        })
    }

    /// Estimates how many output tokens are reasoning, from the reasoning's share of the generated bytes.
    /// `usage.output_tokens` must be set already.
    fn estimate_reasoning_tokens(&self) -> usize {
        let mut reasoning_bytes = 0;
        let mut other_bytes = 0;
        for item in &self.items {
            match item {
                ResponseItem::Reasoning(text) => reasoning_bytes += text.len(),
                ResponseItem::Text(text) => other_bytes += text.len(),
                ResponseItem::ToolCall(call) => other_bytes += call.arguments.len(),
            }
        }
        if reasoning_bytes == 0 {
            return 0;
        }
        self.usage.output_tokens * reasoning_bytes / (reasoning_bytes + other_bytes)
    }
}

/// Reads a chat completion's first choice, from its chunks or from its whole body.
///
/// Chunks may interleave text and several calls' arguments, but Responses and Messages have one open item at a time. The
/// reader therefore delays what arrives while a call's arguments are incomplete.
#[derive(Default)]
pub struct OutputReader {
    /// Text that is appended to the id of the first call.
    id_suffix: String,
    /// Whether [`ModelResponse::logprobs`] is filled.
    keeps_logprobs: bool,
    /// The tokens at the start of the prompt that the request caches. They count as written if the engine reports no count.
    retained_tokens: usize,
    /// The call whose arguments are being passed on.
    open_call: Option<IndexedCall>,
    /// The output that has not been passed on yet, in its order.
    waiting: VecDeque<WaitingItem>,
    /// The engine's index for the latest call; `None` if the response has no call.
    last_call_index: Option<u64>,
    /// Whether the engine has sent output that fits no item.
    has_lost_output: bool,
    /// Whether the client receives only the items, and not the engine's JSON.
    is_translated: bool,
    /// The memory that the response uses so far, which [`ANSWER_BYTES_MAX`] limits.
    answer_bytes: usize,
}

/// Output of the model that the reader has not passed on yet.
enum WaitingItem {
    Reasoning(String),
    Text(String),
    Call(IndexedCall),
}

/// A call with its arguments so far.
struct IndexedCall {
    /// The index by which the engine's chunks refer to the call.
    index: u64,
    call: ToolCall,
}

/// A `tool_calls` element in a chunk or a body: the start of a call, or more argument text.
struct CallPiece {
    index: u64,
    id: Option<String>,
    name: Option<String>,
    arguments: String,
}

impl CallPiece {
    /// Parses a `tool_calls` element. `last_call_index` is the latest call's index. If the element has no index, it starts
    /// the next call if it has a name, and otherwise continues the last call.
    fn read(json: &Value, last_call_index: Option<u64>) -> Self {
        let name = text_of(&json["function"]["name"]);
        let arguments = match &json["function"]["arguments"] {
            object @ Value::Object(_) => object.to_string(),
            text => text_of(text).unwrap_or_default(),
        };
        // The calls of a whole body have no index, or all the same one.
        let implied_index = match last_call_index {
            None => 0,
            Some(last) if name.is_some() => last.saturating_add(1),
            Some(last) => last,
        };
        let index = json["index"].as_u64().unwrap_or(implied_index);
        Self { index, id: text_of(&json["id"]), name, arguments }
    }

    /// Whether the piece belongs to an `earlier` call. A name with another id starts a new call, even at the same index.
    fn continues(&self, earlier: &IndexedCall) -> bool {
        if self.index != earlier.index {
            return false;
        }
        match (&self.name, &self.id) {
            // The reader may have appended a suffix to the id of the earlier call.
            (Some(_), Some(id)) => earlier.call.id.starts_with(id),
            _ => true,
        }
    }
}

impl OutputReader {
    /// Returns a reader for a request's response.
    ///
    /// `id_suffix` is appended to the first tool call's id, and carries the session's tool order. `retained_tokens` is the
    /// length of the prefix that the request asks to cache. Its uncached part is reported as written to the cache if the
    /// engine gives no such count.
    pub fn new(request: &GenerateRequest, id_suffix: &str, retained_tokens: usize) -> Self {
        let is_translated = request.protocol.is_translated();
        let keeps_logprobs = is_translated && request.fields.contains_key("logprobs");
        Self {
            id_suffix: id_suffix.to_owned(),
            keeps_logprobs,
            retained_tokens,
            is_translated,
            ..Self::default()
        }
    }

    /// Reads a chunk or a whole body from the engine, and returns the output events that are ready for the client. Output
    /// that arrives while a tool call's arguments are incomplete is returned by a later call.
    ///
    /// The caller adds the events to the `answer`. This call sets only its stop reason and log probabilities, and writes
    /// the final ids of new tool calls into the `chunk`.
    ///
    /// # Errors
    /// [`ErrorKind::ResponseTooLarge`], or [`ErrorKind::EngineFailed`] if the response cannot be translated.
    pub fn read(
        &mut self,
        chunk: &mut Value,
        answer: &mut ModelResponse,
    ) -> Result<Vec<OutputEvent>, ApiError> {
        let mut events = Vec::new();
        let Some(choice) = first_choice(chunk) else { return Ok(events) };
        let output_field = if choice.contains_key("message") { "message" } else { "delta" };
        if let Some(delta) = choice.get_mut(output_field) {
            self.read_delta(delta, &mut events);
        }
        if self.keeps_logprobs
            && let Some(logprobs) = choice.get("logprobs")
        {
            self.read_logprobs(logprobs, answer);
        }

        if self.answer_bytes > ANSWER_BYTES_MAX || self.waiting.len() > WAITING_ITEMS_MAX {
            let limit = format!("{ANSWER_BYTES_MAX} bytes or {WAITING_ITEMS_MAX} interleaved calls");
            return Err(ApiError::answer_too_large(limit));
        }
        if self.is_translated && self.has_lost_output {
            let message = "the engine sent output that is neither text nor a call with a name".into();
            return Err(ApiError { message, kind: ErrorKind::EngineFailed });
        }

        let finish_reason = choice.get("finish_reason").and_then(Value::as_str);
        while !self.waiting.is_empty() {
            // Once the response ends, no more arguments can complete the open call.
            if finish_reason.is_none() && self.awaits_arguments() {
                break;
            }
            self.release_first(&mut events);
        }
        if let Some(finish_reason) = finish_reason {
            answer.stop = self.stop_reason(finish_reason, choice);
        }
        Ok(events)
    }

    /// Copies the token counts from a chunk or a body to the `answer`, which must have all events so far.
    pub fn read_usage(&self, chunk: &Value, answer: &mut ModelResponse) {
        let usage = &chunk["usage"];
        let Some(prompt_tokens) = token_count(&usage["prompt_tokens"]) else { return };
        let details = &usage["prompt_tokens_details"];
        let cached_tokens = token_count(&details["cached_tokens"]).unwrap_or_default().min(prompt_tokens);
        let written_tokens = match token_count(&details["created_cache_tokens"]) {
            Some(reported) => reported,
            None => self.retained_tokens.saturating_sub(cached_tokens),
        };
        answer.usage = Usage {
            prompt_tokens,
            cached_tokens,
            written_tokens: written_tokens.min(prompt_tokens - cached_tokens),
            output_tokens: token_count(&usage["completion_tokens"]).unwrap_or_default(),
            reasoning_tokens: 0,
        };

        // The estimate depends on the output tokens that were just set.
        let reasoning_tokens = token_count(&usage["completion_tokens_details"]["reasoning_tokens"]);
        answer.usage.reasoning_tokens =
            reasoning_tokens.unwrap_or_else(|| answer.estimate_reasoning_tokens());
    }

    /// Queues the reasoning, the text and the tool calls in a chunk's `delta`, or in a whole message. Only further arguments
    /// for the open call are appended to `events` immediately. Non-text content is recorded as lost output.
    fn read_delta(&mut self, delta: &mut Value, events: &mut Vec<OutputEvent>) {
        let is_readable = matches!(delta, Value::Object(_) | Value::Null)
            && matches!(delta["content"], Value::String(_) | Value::Null);
        if !is_readable {
            self.has_lost_output = true;
        }

        if let Some(text) = text_of(&delta["reasoning_content"]).or_else(|| text_of(&delta["reasoning"])) {
            self.add_reasoning(text);
        }
        if let Some(text) = text_of(&delta["content"]) {
            self.add_text(text);
        }
        if let Some(Value::Array(pieces)) = delta.get_mut("tool_calls") {
            for piece in pieces {
                self.add_call_piece(piece, events);
            }
        }
    }

    /// Appends a choice's `logprobs` to the response.
    fn read_logprobs(&mut self, logprobs: &Value, answer: &mut ModelResponse) {
        let Some(tokens) = logprobs["content"].as_array() else { return };
        for token in tokens.iter().filter(|token| token.is_object()) {
            self.answer_bytes += token.to_string().len();
            answer.logprobs.push(token.clone());
        }
    }

    /// Queues more reasoning for the client, and counts its bytes against the response size limit.
    fn add_reasoning(&mut self, more: String) {
        self.answer_bytes += more.len();
        match self.waiting.back_mut() {
            Some(WaitingItem::Reasoning(text)) => text.push_str(&more),
            _ => self.waiting.push_back(WaitingItem::Reasoning(more)),
        }
    }

    /// Queues more text for the client, and counts its bytes against the response size limit.
    fn add_text(&mut self, more: String) {
        self.answer_bytes += more.len();
        match self.waiting.back_mut() {
            Some(WaitingItem::Text(text)) => text.push_str(&more),
            _ => self.waiting.push_back(WaitingItem::Text(more)),
        }
    }

    /// Processes `json`, one `tool_calls` element from the engine, which starts a call or continues a call's arguments.
    ///
    /// Arguments for the call that is being streamed are appended to `events`, and those for a queued call are added to that
    /// call. A new call is queued. Its final id is written into `json`, because some clients receive the engine's JSON.
    fn add_call_piece(&mut self, json: &mut Value, events: &mut Vec<OutputEvent>) {
        let piece = CallPiece::read(json, self.last_call_index);
        self.answer_bytes += piece.arguments.len();

        // Several calls may have the same index, so the search starts with the latest one.
        for item in self.waiting.iter_mut().rev() {
            if let WaitingItem::Call(waiting) = item
                && piece.continues(waiting)
            {
                waiting.call.arguments.push_str(&piece.arguments);
                return;
            }
        }
        if let Some(open) = &mut self.open_call
            && piece.continues(open)
        {
            open.call.arguments.push_str(&piece.arguments);
            if !piece.arguments.is_empty() {
                events.push(OutputEvent::Arguments(piece.arguments));
            }
            return;
        }

        let Some(name) = piece.name else {
            // These arguments belong to no call.
            if !piece.arguments.trim().is_empty() {
                self.has_lost_output = true;
            }
            return;
        };
        let mut id = piece.id.unwrap_or_else(|| new_id("call_"));
        id.push_str(&std::mem::take(&mut self.id_suffix));
        json["id"] = id.clone().into();

        self.answer_bytes += size_of::<ToolCall>() + id.len() + name.len();
        self.last_call_index = Some(piece.index);
        let call = ToolCall { id, name, arguments: piece.arguments };
        self.waiting.push_back(WaitingItem::Call(IndexedCall { index: piece.index, call }));
    }

    /// Whether a tool call is being streamed whose arguments are not a complete JSON object yet. Queued output has to
    /// wait meanwhile.
    fn awaits_arguments(&self) -> bool {
        let Some(IndexedCall { call, .. }) = &self.open_call else { return false };
        // The check of the last character saves most attempts to parse the arguments.
        let is_complete = call.arguments.trim_end().ends_with('}') && call.has_object();
        !is_complete
    }

    /// Removes the first item from the pending output queue, and appends its events to `events`. That closes the previously
    /// open tool call. If the item is a call, it becomes the open call.
    fn release_first(&mut self, events: &mut Vec<OutputEvent>) {
        let Some(item) = self.waiting.pop_front() else { return };
        self.open_call = None;
        match item {
            WaitingItem::Reasoning(text) => events.push(OutputEvent::Reasoning(text)),
            WaitingItem::Text(text) => events.push(OutputEvent::Text(text)),
            WaitingItem::Call(indexed) => {
                let ToolCall { id, name, arguments } = indexed.call.clone();
                events.push(OutputEvent::ToolCall(ToolCall { id, name, arguments: String::new() }));
                if !arguments.is_empty() {
                    events.push(OutputEvent::Arguments(arguments));
                }
                self.open_call = Some(indexed);
            }
        }
    }

    /// Returns why the model stopped, from the last `choice` and its `finish_reason`.
    fn stop_reason(&self, finish_reason: &str, choice: &Map<String, Value>) -> StopReason {
        // Engines stop a response not only at the token limit, but also when it repeats itself.
        if !matches!(finish_reason, "stop" | "tool_calls" | "function_call") {
            return StopReason::Length;
        }
        if self.last_call_index.is_some() {
            return StopReason::ToolCalls;
        }
        // vLLM calls this field `stop_reason`, and SGLang `matched_stop`.
        match ["stop_reason", "matched_stop"].iter().find_map(|name| text_of(choice.get(*name)?)) {
            Some(sequence) => StopReason::StopSequence(sequence),
            None => StopReason::EndOfTurn,
        }
    }
}

/// Returns the choice with the index 0 in a chunk or a body. A choice without an index counts as that one.
fn first_choice(chunk: &mut Value) -> Option<&mut Map<String, Value>> {
    let choices = chunk.get_mut("choices")?.as_array_mut()?;
    let first = choices.iter_mut().find(|choice| choice["index"].as_u64().unwrap_or_default() == 0)?;
    first.as_object_mut()
}

/// Parses a token count. Counts beyond 32 bits are ignored, because they would overflow the gateway's totals.
fn token_count(value: &Value) -> Option<usize> {
    let count = u32::try_from(value.as_u64()?).ok()?;
    Some(count as usize)
}

/// Returns a string that is not empty; `None` for other values.
fn text_of(value: &Value) -> Option<String> {
    value.as_str().filter(|text| !text.is_empty()).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn interleaved_calls_and_text_become_consecutive_items() {
        let call = |index: u32, name: &str, arguments: &str| json!({ "tool_calls": [{ "index": index, "function": { "name": name, "arguments": arguments } }] });
        let deltas = [
            call(0, "a", "{\"x\":"),
            json!({ "content": "\n" }),
            call(1, "b", "{\"y\""),
            call(0, "a", "1}"),
            call(1, "", ":2"),
            json!({ "content": "End." }),
        ];
        let (mut reader, mut answer) = (OutputReader::default(), ModelResponse::default());
        let choices = deltas.map(|delta| json!({ "delta": delta })).into_iter();
        for choice in choices.chain([json!({ "finish_reason": "stop" })]) {
            let events =
                reader.read(&mut json!({ "choices": [choice] }), &mut answer).expect("a short answer");
            for event in &events {
                answer.push(event);
            }
        }
        let texts = answer.items.iter().map(|item| match item {
            ResponseItem::ToolCall(call) => format!("{}{}", call.name, call.arguments),
            ResponseItem::Text(text) | ResponseItem::Reasoning(text) => text.clone(),
        });
        assert_eq!(texts.collect::<Vec<_>>(), ["a{\"x\":1}", "\n", "b{\"y\":2", "End."]);
        assert_eq!(answer.stop, StopReason::ToolCalls);
    }
}
