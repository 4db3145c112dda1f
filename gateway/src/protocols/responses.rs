//! Responses: <https://platform.openai.com/docs/api-reference/responses>.

use std::collections::HashMap;

use axum::response::sse::Event;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD as BASE64;
use dynamo_protocols::types::responses::{
    self as api, OutputItem, OutputStatus, ResponseStreamEvent as StreamEvent,
};
use serde_json::{Map, Value, json};

use super::chat::{SAMPLING, free_text_of, parse_tool, parse_tool_choice};
use super::{
    Answer, AnswerItem, ApiError, EventEncoder, Fields, GenerateRequest, OutputEvent, ReplyOptions,
    StopReason, Usage, new_id, parse_parts, to_u32, typed_event, unix_seconds,
};
use crate::protocols::conversation::{
    Conversation, FREE_TEXT_ARGUMENT, Item, ItemContent, Part, ToolCall, ToolDefinition, text_of,
};
use crate::protocols::hints::RequestHints;

/// Fields that the answer repeats, with the values of absent ones.
fn repeated_fields(fields: &Map<String, Value>) -> Map<String, Value> {
    let defaults = json!({
        "background": false, "instructions": null, "max_output_tokens": null, "max_tool_calls": null, "metadata": {},
        "parallel_tool_calls": true, "previous_response_id": null, "reasoning": { "effort": null, "summary": null },
        "service_tier": "default", "store": true, "temperature": 1.0, "text": { "format": { "type": "text" } },
        "tool_choice": "auto", "tools": [], "top_logprobs": 0, "top_p": 1.0, "truncation": "disabled", "user": null,
    });
    let Value::Object(mut repeated) = defaults else { return Map::new() };
    for (name, value) in &mut repeated {
        if let Some(sent) = fields.get(name).filter(|sent| !sent.is_null()) {
            *value = sent.clone();
        }
    }
    repeated
}

/// Parses a request.
///
/// # Errors
/// [`ApiError`], which names the invalid field.
pub fn parse(body: Value) -> Result<GenerateRequest, ApiError> {
    let repeated = body.as_object().map(repeated_fields).unwrap_or_default();
    let mut fields = Fields::new(body, "the request")?;
    let mut conversation = Conversation::default();
    for tool in fields.list("tools")? {
        read_tool(tool, None, &mut conversation.tools)?;
    }
    if let Some(instructions) = fields.optional("instructions")? {
        let content = ItemContent::System(vec![Part::Text(instructions)]);
        conversation.items.push(Item { message: None, content });
    }
    if fields.take("conversation").is_some() {
        return Err(ApiError::invalid(
            "`conversation` is not supported; use `previous_response_id`, or send all items in `input`",
        ));
    }
    let previous_response: Option<String> = fields.optional("previous_response_id")?;
    match fields.take("input") {
        None if previous_response.is_some() => {}
        Some(Value::Array(items)) => {
            for (index, item) in items.into_iter().enumerate() {
                let contents = parse_item(item)?;
                let items = contents.into_iter().map(|content| Item { message: Some(index), content });
                conversation.items.extend(items);
            }
        }
        Some(text @ Value::String(_)) => {
            conversation
                .items
                .push(Item { message: Some(0), content: ItemContent::User(parse_parts(text)?) });
        }
        _ => return Err(ApiError::invalid("`input` is missing; send a string or a list of items")),
    }
    let mut sampling = Map::new();
    fields.move_to(&mut sampling, SAMPLING);
    if let Some(limit) = fields.take("max_output_tokens") {
        sampling.insert("max_tokens".into(), limit);
    }
    if let Some(format) = fields.take("text").and_then(|text| response_format(&text["format"])) {
        sampling.insert("response_format".into(), format);
    }
    let mut template_arguments = HashMap::new();
    if let Some(effort) =
        fields.take("reasoning").and_then(|mut reasoning| reasoning.get_mut("effort").map(Value::take))
        && effort.is_string()
    {
        template_arguments.insert("reasoning_effort".into(), effort);
    }
    let is_stored = fields.take("store") != Some(Value::Bool(false));
    Ok(GenerateRequest {
        model: fields.required("model")?,
        tool_choice: parse_tool_choice(fields.take("tool_choice"), &conversation)?,
        conversation,
        sampling,
        template_arguments,
        is_streamed: fields.optional("stream")?.unwrap_or_default(),
        hints: RequestHints::take_from(&mut fields),
        reply: ReplyOptions {
            has_one_call_at_most: fields.take("parallel_tool_calls") == Some(false.into()),
            repeated,
            is_stored,
            previous_response,
            ..ReplyOptions::default()
        },
        ignored: fields.into_unknown(),
    })
}

/// Returns the format of the text in the form of chat completions; `None` for plain text.
fn response_format(format: &Value) -> Option<Value> {
    match format["type"].as_str()? {
        "json_object" => Some(json!({ "type": "json_object" })),
        "json_schema" => {
            let schema = json!({ "name": format["name"], "schema": format["schema"] });
            Some(json!({ "type": "json_schema", "json_schema": schema }))
        }
        _ => None,
    }
}

/// Adds a tool, or all tools of a namespace. Tools that only OpenAI's servers run are left out.
fn read_tool(
    mut tool: Value,
    namespace: Option<&str>,
    tools: &mut Vec<ToolDefinition>,
) -> Result<(), ApiError> {
    if tool["type"] == "namespace" {
        let name = tool["name"].as_str().unwrap_or_default().to_owned();
        for nested in tool.get_mut("tools").and_then(Value::as_array_mut).into_iter().flatten() {
            read_tool(nested.take(), Some(&name), tools)?;
        }
        return Ok(());
    }
    if let Some(definition) = parse_tool(tool)? {
        tools.push(ToolDefinition { namespace: namespace.map(str::to_owned), ..definition });
    }
    Ok(())
}

fn parse_item(item: Value) -> Result<Option<ItemContent>, ApiError> {
    let mut item = Fields::new(item, "an item of `input`")?;
    let content = match item.kind().unwrap_or("message") {
        "message" => {
            let parts = parse_parts(item.take("content").unwrap_or_default())?;
            match item.required("role")? {
                api::Role::Assistant => ItemContent::Text(text_of(&parts)),
                api::Role::User => ItemContent::User(parts),
                api::Role::System | api::Role::Developer => ItemContent::System(parts),
            }
        }
        "function_call" => {
            let call: api::FunctionToolCall = item.read("input", &[("arguments", "{}")])?;
            to_call(call.call_id, call.namespace, call.name, call.arguments)
        }
        "custom_tool_call" => {
            let call: api::CustomToolCall = item.read("input", &[("id", ""), ("input", "")])?;
            let arguments = json!({ FREE_TEXT_ARGUMENT: call.input }).to_string();
            to_call(call.call_id, call.namespace, call.name, arguments)
        }
        kind @ ("local_shell_call" | "shell_call" | "apply_patch_call") => {
            let name = kind.trim_end_matches("_call").to_owned();
            let arguments = item.take("action").or_else(|| item.take("operation")).unwrap_or(json!({}));
            to_call(call_id(&mut item)?, None, name, arguments.to_string())
        }
        "function_call_output"
        | "custom_tool_call_output"
        | "local_shell_call_output"
        | "shell_call_output"
        | "apply_patch_call_output" => ItemContent::ToolResult {
            call_id: call_id(&mut item)?,
            parts: parse_parts(item.take("output").unwrap_or_default())?,
        },
        "reasoning" => return Ok(parse_reasoning(item).map(ItemContent::Reasoning)),
        "item_reference" => {
            return Err(ApiError::invalid(
                "`item_reference` is not supported; send the item itself, as clients do with `store: false`",
            ));
        }
        // Other items are dropped, such as calls that OpenAI's servers made.
        _ => return Ok(None),
    };
    Ok(Some(content))
}

/// The items of a local shell may have only an `id`.
fn call_id(item: &mut Fields) -> Result<String, ApiError> {
    let id = item.optional("call_id")?.or(item.optional("id")?);
    id.ok_or_else(|| ApiError::invalid("`call_id` is missing"))
}

fn to_call(id: String, namespace: Option<String>, name: String, arguments: String) -> ItemContent {
    let name = namespace.map(|namespace| format!("{namespace}__{name}")).unwrap_or(name);
    ItemContent::ToolCall(ToolCall { id, name, arguments })
}

/// Returns the text of a reasoning item; `None` if another provider has encrypted it.
fn parse_reasoning(item: Fields) -> Option<String> {
    let item: api::InputReasoningItem = item.read("input", &[]).ok()?;
    if let Some(parts) = item.content.filter(|parts| !parts.is_empty()) {
        return Some(parts.into_iter().map(|part| part.text).collect());
    }
    let text = BASE64.decode(item.encrypted_content?.strip_prefix(REASONING_PREFIX)?).ok()?;
    String::from_utf8(text).ok()
}

/// Start of `encrypted_content` in answers of this gateway.
const REASONING_PREFIX: &str = "hearth.";

/// Returns the body of an answer that has no output yet. The library's `Response` would omit the fields that are null, and
/// change the repeated ones.
fn empty_response(answer: &Answer, reply: &ReplyOptions) -> Value {
    let mut response = json!({
        "id": answer.id, "object": "response", "created_at": unix_seconds(), "status": api::Status::InProgress,
        "error": null, "incomplete_details": null, "model": answer.model, "usage": null, "output": [],
    });
    if let Value::Object(response) = &mut response {
        response.extend(reply.repeated.clone());
    }
    response
}

/// Returns the body of a complete answer.
pub fn to_body(answer: &Answer, reply: &ReplyOptions, tools: &Conversation) -> Value {
    let mut response = empty_response(answer, reply);
    response["output"] = (0..answer.items.len()).map(|index| json!(to_item(answer, index, tools))).collect();
    response["status"] = json!(api::Status::Completed);
    if answer.stop == StopReason::Length {
        response["status"] = json!(api::Status::Incomplete);
        response["incomplete_details"] = json!(api::IncompleteDetails { reason: "max_output_tokens".into() });
    }
    let Usage { prompt_tokens, cached_tokens, output_tokens, reasoning_tokens } = answer.usage;
    response["usage"] = json!(api::ResponseUsage {
        input_tokens: to_u32(prompt_tokens),
        input_tokens_details: api::InputTokenDetails {
            cached_tokens: to_u32(cached_tokens),
            cache_write_tokens: Some(0)
        },
        output_tokens: to_u32(output_tokens),
        output_tokens_details: api::OutputTokenDetails { reasoning_tokens: to_u32(reasoning_tokens) },
        total_tokens: to_u32(prompt_tokens + output_tokens),
    });
    response
}

/// Returns the id of an output item, which is the same in all events.
fn item_id(answer: &Answer, index: usize, tools: &Conversation) -> String {
    let prefix = match &answer.items[index] {
        AnswerItem::Reasoning(_) => "rs",
        AnswerItem::Text(_) => "msg",
        AnswerItem::ToolCall(call) if tools.tool(&call.name).is_some_and(|tool| tool.takes_free_text) => {
            "ctc"
        }
        AnswerItem::ToolCall(_) => "fc",
    };
    format!("{prefix}_{}{index}", answer.id.trim_start_matches("resp_"))
}

/// Returns an output item that has ended.
fn to_item(answer: &Answer, index: usize, tools: &Conversation) -> OutputItem {
    let id = item_id(answer, index, tools);
    let is_cut = answer.stop == StopReason::Length && index + 1 == answer.items.len();
    let status = if is_cut { OutputStatus::Incomplete } else { OutputStatus::Completed };
    match answer.items[index].clone() {
        AnswerItem::Reasoning(text) => OutputItem::Reasoning(api::ReasoningItem {
            id: Some(id),
            status: Some(status),
            summary: Vec::new(),
            encrypted_content: Some(format!("{REASONING_PREFIX}{}", BASE64.encode(&text))),
            content: Some(vec![api::ReasoningItemContent::ReasoningText(api::ReasoningTextContent { text })]),
        }),
        AnswerItem::Text(text) => {
            let content = vec![api::OutputMessageContent::OutputText(text_part(text))];
            let role = api::AssistantRole::Assistant;
            OutputItem::Message(api::OutputMessage { id, status, role, content, phase: None })
        }
        AnswerItem::ToolCall(call) => {
            let tool = tools.tool(&call.name);
            let name = tool.map_or(&call.name, |tool| &tool.name).clone();
            let namespace = tool.and_then(|tool| tool.namespace.clone());
            if let Some(input) = free_text_of(&call, tools) {
                let mut item = api::CustomToolCall::default();
                (item.id, item.call_id, item.name, item.namespace, item.input) =
                    (id, call.id, name, namespace, input);
                return OutputItem::CustomToolCall(item);
            }
            OutputItem::FunctionCall(api::FunctionToolCall {
                id: Some(id),
                status: Some(status),
                call_id: call.id,
                name,
                namespace,
                arguments: call.arguments,
                ..Default::default()
            })
        }
    }
}

fn text_part(text: String) -> api::OutputTextContent {
    api::OutputTextContent { text, annotations: Vec::new(), logprobs: Some(Vec::new()) }
}

/// Builds an event of the library from its variant, type and fields. [`ResponsesEncoder::encode`] sets its number.
macro_rules! event {
    ($variant:ident, $data:ident: $($field:tt)*) => {
        json!(StreamEvent::$variant(api::$data { sequence_number: 0, $($field)* }))
    };
}

/// Writes the events of a response. Every event has a number.
pub struct ResponsesEncoder {
    reply: ReplyOptions,
    tools: Conversation,
    next_number: u64,
    /// Number of output items that have begun. The last one is open.
    items: usize,
    /// The id of the open item; `None` for a call with free text, which is sent when it is complete.
    streamed_id: Option<String>,
    /// The answer at its start, for an error.
    started: Option<Answer>,
}

impl ResponsesEncoder {
    /// Returns an encoder for the answer to a request.
    pub fn new(request: &GenerateRequest) -> Self {
        let (reply, tools) = (request.reply.clone(), request.conversation.only_tools());
        Self { reply, tools, next_number: 0, items: 0, streamed_id: None, started: None }
    }

    fn encode(&mut self, events: Vec<Value>) -> Vec<Event> {
        let encode = |mut event: Value| {
            event["sequence_number"] = self.next_number.into();
            self.next_number += 1;
            typed_event(&event)
        };
        events.into_iter().map(encode).collect()
    }

    /// Begins the last item of the answer, without its content.
    fn open(&mut self, answer: &Answer) -> Vec<Value> {
        let (item_id, output_index) = (item_id(answer, self.items, &self.tools), to_u32(self.items));
        let mut item = to_item(answer, self.items, &self.tools);
        self.items += 1;
        self.streamed_id = Some(item_id.clone());
        let status = OutputStatus::InProgress;
        match &mut item {
            OutputItem::Reasoning(item) => (item.content, item.status) = (Some(Vec::new()), Some(status)),
            OutputItem::Message(item) => (item.content, item.status) = (Vec::new(), status),
            OutputItem::FunctionCall(item) => item.status = Some(status),
            _ => self.streamed_id = None,
        }
        let is_message = matches!(item, OutputItem::Message(_));
        let mut events =
            vec![event!(ResponseOutputItemAdded, ResponseOutputItemAddedEvent: output_index, item)];
        if is_message {
            let part = api::OutputContent::OutputText(text_part(String::new()));
            events.push(event!(ResponseContentPartAdded, ResponseContentPartAddedEvent:
                item_id, output_index, content_index: 0, part));
        }
        events
    }

    /// Ends the open item.
    fn close(&self, answer: &Answer) -> Vec<Value> {
        let Some(index) = self.items.checked_sub(1) else { return Vec::new() };
        let (item_id, output_index) = (item_id(answer, index, &self.tools), to_u32(index));
        let item = to_item(answer, index, &self.tools);
        let mut events = match (answer.items[index].clone(), item.clone()) {
            (AnswerItem::Text(text), _) => vec![
                event!(ResponseOutputTextDone, ResponseTextDoneEvent: item_id: item_id.clone(), output_index,
                    content_index: 0, text: text.clone(), logprobs: Some(Vec::new())),
                event!(ResponseContentPartDone, ResponseContentPartDoneEvent: item_id, output_index,
                    content_index: 0, part: api::OutputContent::OutputText(text_part(text))),
            ],
            (AnswerItem::Reasoning(text), _) => {
                vec![event!(ResponseReasoningTextDone, ResponseReasoningTextDoneEvent:
                    item_id, output_index, content_index: 0, text)]
            }
            (_, OutputItem::CustomToolCall(call)) => vec![
                event!(ResponseCustomToolCallInputDelta, ResponseCustomToolCallInputDeltaEvent:
                    item_id: call.id, output_index, delta: call.input.clone()),
                event!(ResponseCustomToolCallInputDone, ResponseCustomToolCallInputDoneEvent:
                    item_id, output_index, input: call.input),
            ],
            (_, OutputItem::FunctionCall(call)) => {
                vec![event!(ResponseFunctionCallArgumentsDone, ResponseFunctionCallArgumentsDoneEvent:
                    item_id, output_index, name: Some(call.name), arguments: call.arguments)]
            }
            _ => Vec::new(),
        };
        events.push(event!(ResponseOutputItemDone, ResponseOutputItemDoneEvent: output_index, item));
        events
    }

    /// Returns what an event of the model adds to the open item.
    fn delta(&self, event: &OutputEvent) -> Option<Value> {
        let (item_id, output_index) = (self.streamed_id.clone()?, to_u32(self.items - 1));
        Some(match event.clone() {
            OutputEvent::Reasoning(delta) => {
                event!(ResponseReasoningTextDelta, ResponseReasoningTextDeltaEvent:
                item_id, output_index, content_index: 0, delta)
            }
            OutputEvent::Text(delta) => event!(ResponseOutputTextDelta, ResponseTextDeltaEvent:
                item_id, output_index, content_index: 0, delta, logprobs: Some(Vec::new())),
            OutputEvent::Arguments(delta) => {
                event!(ResponseFunctionCallArgumentsDelta, ResponseFunctionCallArgumentsDeltaEvent:
                    item_id, output_index, delta)
            }
            OutputEvent::ToolCall(_) | OutputEvent::CallDone => return None,
        })
    }
}

/// Returns an event with the whole response.
fn response_event(name: &str, response: &Value) -> Value {
    json!({ "type": format!("response.{name}"), "response": response })
}

impl EventEncoder for ResponsesEncoder {
    fn start(&mut self, answer: &Answer) -> Vec<Event> {
        self.started = Some(answer.clone());
        let response = empty_response(answer, &self.reply);
        self.encode(vec![response_event("created", &response), response_event("in_progress", &response)])
    }

    fn push(&mut self, event: &OutputEvent, answer: &Answer) -> Vec<Event> {
        let mut events = Vec::new();
        if answer.items.len() > self.items {
            events = self.close(answer);
            events.extend(self.open(answer));
        }
        events.extend(self.delta(event));
        self.encode(events)
    }

    fn finish(&mut self, answer: &Answer) -> Vec<Event> {
        let mut events = self.close(answer);
        let response = to_body(answer, &self.reply, &self.tools);
        events.push(response_event(response["status"].as_str().unwrap_or_default(), &response));
        self.encode(events)
    }

    fn fail(&mut self, error: &ApiError) -> Vec<Event> {
        // Codex repeats a request after a server error, so an invalid request needs the code `invalid_prompt`.
        let code = match error.kind {
            super::ErrorKind::InvalidRequest => api::ResponseErrorCode::InvalidPrompt,
            _ => api::ResponseErrorCode::ServerError,
        };
        let message = error.message.clone();
        let started = self.started.take().map(|answer| to_body(&answer, &self.reply, &self.tools));
        let mut response = started.unwrap_or_default();
        response["status"] = json!(api::Status::Failed);
        response["error"] = json!(api::ResponseError { code, message, misalignment: None });
        self.encode(vec![response_event("failed", &response)])
    }

    fn ping(&self) -> Event {
        Event::default().comment("ping")
    }
}

/// Returns a new id for an answer of the Responses API, with OpenAI's prefix `resp_`.
pub fn new_answer_id() -> String {
    new_id("resp_")
}
