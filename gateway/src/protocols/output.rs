//! The answer of a model, as it is read from the JSON of an engine's chat completion.

use std::collections::VecDeque;

use serde_json::Value;

use super::conversation::{ItemContent, ToolCall};
use super::{ApiError, ErrorKind, GenerateRequest, new_id, unix_seconds};

/// Limit of the text of an answer, which the gateway keeps until its end. A million tokens have about 5 MB.
const ANSWER_BYTES_MAX: usize = 64 << 20;
/// Limit of the calls of an answer that wait for the end of an earlier call.
const WAITING_ITEMS_MAX: usize = 1_024;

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
}

/// Why a model stopped.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum StopReason {
    /// The answer is complete.
    #[default]
    EndOfTurn,
    /// The answer ends with tool calls.
    ToolCalls,
    /// The answer is incomplete, usually because the limit of tokens is reached.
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

/// An answer, or the part of it that has arrived.
#[derive(Debug, Clone, Default)]
pub struct Answer {
    /// The id of the answer, in the form of the protocol.
    pub id: String,
    /// The name of the model that answers.
    pub model: String,
    /// The start of the answer, in seconds since 1970.
    pub created_s: u64,
    /// What the model generated: reasoning, text and tool calls.
    pub items: Vec<AnswerItem>,
    /// The engine's log probabilities of the generated tokens, if the client has requested them in Responses.
    pub logprobs: Vec<Value>,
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
    /// Returns an answer without items, whose id begins with `prefix`. Clients repeat requests if ids are not unique.
    pub fn new(prefix: &str, model: &str) -> Self {
        Self { id: new_id(prefix), model: model.to_owned(), created_s: unix_seconds(), ..Self::default() }
    }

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
            (OutputEvent::Arguments(_), _) => {}
        }
    }

    /// The tool calls of the answer.
    pub fn calls(&self) -> impl Iterator<Item = &ToolCall> {
        self.items.iter().filter_map(|item| match item {
            AnswerItem::ToolCall(call) => Some(call),
            _ => None,
        })
    }

    /// Estimates the tokens of the reasoning from its share of the text.
    fn estimate_reasoning_tokens(&self) -> usize {
        let (mut reasoning, mut total) = (0, 0);
        for item in &self.items {
            let (AnswerItem::Reasoning(text)
            | AnswerItem::Text(text)
            | AnswerItem::ToolCall(ToolCall { arguments: text, .. })) = item;
            total += text.len();
            reasoning += if matches!(item, AnswerItem::Reasoning(_)) { text.len() } else { 0 };
        }
        (self.usage.output_tokens * reasoning).checked_div(total).unwrap_or_default()
    }
}

/// Reads the first choice of a chat completion, from its chunks or from its whole body.
///
/// Chunks may interleave text and the arguments of several calls, but Responses and Messages have one open item at a time.
/// The reader therefore delays what arrives while the arguments of a call are incomplete.
#[derive(Default)]
pub struct OutputReader {
    /// Text that is appended to the id of the first call.
    id_suffix: String,
    /// Whether [`Answer::logprobs`] is filled.
    keeps_logprobs: bool,
    /// The tokens at the start of the prompt that the request caches. They count as written if the engine reports no count.
    retained_tokens: usize,
    /// The engine's index of the call whose arguments are being passed on, and that call.
    open: Option<(u64, ToolCall)>,
    /// The delayed events. A call has its index and its arguments so far.
    waiting: VecDeque<(Option<u64>, OutputEvent)>,
    last_index: Option<u64>,
    has_calls: bool,
    /// Whether the engine has sent output that fits no item.
    has_lost_output: bool,
    /// Whether the client receives only the items, and not the engine's JSON.
    is_translated: bool,
    answer_bytes: usize,
}

impl OutputReader {
    /// Returns a reader for the answer to a request, which retains the first `retained_tokens` tokens of its prompt. The id of
    /// the first call receives `id_suffix`.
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

    /// Returns the events in a chunk or a body, and completes the ids of the calls in it. Sets why the `answer` stopped.
    ///
    /// # Errors
    /// [`ErrorKind::EngineFailed`]: the answer is too long, or cannot be translated.
    pub fn read(&mut self, chunk: &mut Value, answer: &mut Answer) -> Result<Vec<OutputEvent>, ApiError> {
        let mut events = Vec::new();
        let choices = chunk.get_mut("choices").and_then(Value::as_array_mut).into_iter().flatten();
        let mut first = choices.filter(|choice| choice["index"].as_u64().unwrap_or_default() == 0);
        let Some(choice) = first.next().and_then(Value::as_object_mut) else { return Ok(events) };
        let part = if choice.contains_key("message") { "message" } else { "delta" };
        if let Some(delta) = choice.get_mut(part) {
            let is_text = |name: &str| delta[name].is_string() || delta[name].is_null();
            self.has_lost_output |= !(delta.is_object() || delta.is_null()) || !is_text("content");
            let reasoning = text_of(&delta["reasoning_content"]).or_else(|| text_of(&delta["reasoning"]));
            let texts =
                [reasoning.map(OutputEvent::Reasoning), text_of(&delta["content"]).map(OutputEvent::Text)];
            for event in texts.into_iter().flatten() {
                self.add_text(event);
            }
            for call in delta.get_mut("tool_calls").and_then(Value::as_array_mut).into_iter().flatten() {
                self.add_call(call, &mut events);
            }
        }
        let logprobs = choice.get("logprobs").and_then(|logprobs| logprobs["content"].as_array());
        for token in logprobs.into_iter().flatten().filter(|token| self.keeps_logprobs && token.is_object()) {
            self.answer_bytes += token.to_string().len();
            answer.logprobs.push(token.clone());
        }
        if self.answer_bytes > ANSWER_BYTES_MAX || self.waiting.len() > WAITING_ITEMS_MAX {
            let message =
                format!("the engine sent an answer of more than {ANSWER_BYTES_MAX} bytes, or too many calls");
            return Err(ApiError { message, kind: ErrorKind::EngineFailed });
        }
        let finish_reason = choice.get("finish_reason").and_then(Value::as_str);
        if self.is_translated && self.has_lost_output {
            let message = "the engine sent output that is neither text nor a call with a name".into();
            return Err(ApiError { message, kind: ErrorKind::EngineFailed });
        }
        self.release(finish_reason.is_some(), &mut events);
        if let Some(reason) = finish_reason {
            // vLLM calls this field `stop_reason`, and SGLang `matched_stop`.
            let sequence =
                ["stop_reason", "matched_stop"].iter().find_map(|name| text_of(choice.get(*name)?));
            answer.stop = match sequence {
                // Engines also end an answer that repeats itself.
                _ if !matches!(reason, "stop" | "tool_calls" | "function_call") => StopReason::Length,
                _ if self.has_calls => StopReason::ToolCalls,
                Some(sequence) => StopReason::StopSequence(sequence),
                None => StopReason::EndOfTurn,
            };
        }
        Ok(events)
    }

    /// Copies the token counts of a chunk or a body to the `answer`, which must have all events so far.
    pub fn read_usage(&self, chunk: &Value, answer: &mut Answer) {
        // Larger counts are ignored, because they would overflow the sums of the gateway.
        let count = |value: &Value| {
            value.as_u64().and_then(|count| u32::try_from(count).ok()).map(|count| count as usize)
        };
        let (usage, details) = (&chunk["usage"], &chunk["usage"]["prompt_tokens_details"]);
        let Some(prompt_tokens) = count(&usage["prompt_tokens"]) else { return };
        let cached_tokens = count(&details["cached_tokens"]).unwrap_or_default().min(prompt_tokens);
        let written = count(&details["created_cache_tokens"]);
        let written = written.unwrap_or(self.retained_tokens.saturating_sub(cached_tokens));
        answer.usage = Usage {
            prompt_tokens,
            cached_tokens,
            written_tokens: written.min(prompt_tokens - cached_tokens),
            output_tokens: count(&usage["completion_tokens"]).unwrap_or_default(),
            reasoning_tokens: 0,
        };
        let reasoning = count(&usage["completion_tokens_details"]["reasoning_tokens"]);
        answer.usage.reasoning_tokens = reasoning.unwrap_or_else(|| answer.estimate_reasoning_tokens());
    }

    fn add_text(&mut self, event: OutputEvent) {
        if let OutputEvent::Text(text) | OutputEvent::Reasoning(text) = &event {
            self.answer_bytes += text.len();
        }
        match (self.waiting.back_mut(), event) {
            (Some((_, OutputEvent::Text(text))), OutputEvent::Text(more))
            | (Some((_, OutputEvent::Reasoning(text))), OutputEvent::Reasoning(more)) => text.push_str(&more),
            (_, event) => self.waiting.push_back((None, event)),
        }
    }

    /// Adds the start of a call, or more of its arguments.
    fn add_call(&mut self, call: &mut Value, events: &mut Vec<OutputEvent>) {
        let name = text_of(&call["function"]["name"]);
        let arguments = match &call["function"]["arguments"] {
            object @ Value::Object(_) => object.to_string(),
            text => text_of(text).unwrap_or_default(),
        };
        self.answer_bytes += arguments.len();
        // The calls of a whole body have no index, or all the same one.
        let next = self.last_index.map_or(0, |last| last.saturating_add(name.is_some().into()));
        let index = call["index"].as_u64().unwrap_or(next);
        let open = self.open.iter_mut().map(|(index, call)| (Some(*index), call, true));
        let waiting = self.waiting.iter_mut().filter_map(|(index, event)| match event {
            OutputEvent::ToolCall(call) => Some((*index, call, false)),
            _ => None,
        });
        let id = text_of(&call["id"]);
        let is_same =
            |known: &ToolCall| name.is_none() || id.as_ref().is_none_or(|id| known.id.starts_with(id));
        if let Some((_, known, is_open)) =
            open.chain(waiting).rfind(|(other, known, _)| *other == Some(index) && is_same(known))
        {
            known.arguments.push_str(&arguments);
            events.extend((is_open && !arguments.is_empty()).then_some(OutputEvent::Arguments(arguments)));
        } else if let Some(name) = name {
            let id = id.unwrap_or_else(|| new_id("call_")) + &std::mem::take(&mut self.id_suffix);
            call["id"] = id.clone().into();
            self.answer_bytes += size_of::<ToolCall>() + id.len() + name.len();
            self.waiting.push_back((Some(index), OutputEvent::ToolCall(ToolCall { id, name, arguments })));
            (self.last_index, self.has_calls) = (Some(index), true);
        } else {
            self.has_lost_output |= !arguments.trim().is_empty();
        }
    }

    /// Passes on the waiting events up to a call whose arguments are incomplete, or all of them at the end of the answer.
    fn release(&mut self, is_finished: bool, events: &mut Vec<OutputEvent>) {
        let is_complete = |call: &ToolCall| call.arguments.trim_end().ends_with('}') && call.has_object();
        while !self.waiting.is_empty()
            && (is_finished || self.open.as_ref().is_none_or(|(_, call)| is_complete(call)))
        {
            self.open = None;
            match self.waiting.pop_front() {
                Some((Some(index), OutputEvent::ToolCall(call))) => {
                    events.push(OutputEvent::ToolCall(ToolCall { arguments: String::new(), ..call.clone() }));
                    events.extend(
                        (!call.arguments.is_empty()).then(|| OutputEvent::Arguments(call.arguments.clone())),
                    );
                    self.open = Some((index, call));
                }
                other => events.extend(other.map(|(_, event)| event)),
            }
        }
    }
}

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
        let (mut reader, mut answer) = (OutputReader::default(), Answer::default());
        let choices = deltas.map(|delta| json!({ "delta": delta })).into_iter();
        for choice in choices.chain([json!({ "finish_reason": "stop" })]) {
            let events =
                reader.read(&mut json!({ "choices": [choice] }), &mut answer).expect("a short answer");
            events.iter().for_each(|event| answer.push(event));
        }
        let texts = answer.items.iter().map(|item| match item {
            AnswerItem::ToolCall(call) => format!("{}{}", call.name, call.arguments),
            AnswerItem::Text(text) | AnswerItem::Reasoning(text) => text.clone(),
        });
        assert_eq!(texts.collect::<Vec<_>>(), ["a{\"x\":1}", "\n", "b{\"y\":2", "End."]);
        assert_eq!(answer.stop, StopReason::ToolCalls);
    }
}
