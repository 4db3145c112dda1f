//! Responses: <https://platform.openai.com/docs/api-reference/responses>.

use std::collections::HashMap;

use axum::response::sse::Event;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD as BASE64;
use dynamo_protocols::types::responses::{
    self as api, OutputItem, OutputStatus, ResponseStreamEvent as StreamEvent,
};
use serde_json::{Map, Value, json};

use super::chat::{free_text_of, parse_tool, read_tool_choice};
use super::hints::RequestHints;
use super::{
    Answer, AnswerItem, ApiError, CONTEXT_FULL_CODE, ErrorKind, EventEncoder, Fields, GenerateRequest,
    OutputEvent, Protocol, ReplyOptions, StopReason, Usage, parse_parts, to_u32, typed_event, unix_seconds,
};
use crate::protocols::conversation::{
    Conversation, FREE_TEXT_ARGUMENT, Item, ItemContent, Part, ToolCall, ToolDefinition, text_of,
};

/// Starts of the types of tools that only OpenAI's servers run, and that Codex offers in every request. They are left out.
/// Other such tools are refused.
const OMITTED_TOOLS: [&str; 3] = ["web_search", "tool_search", "image_generation"];

/// Returns the fields of a request that the answer repeats, with the defaults that the schema of Open Responses requires.
pub(super) fn repeated_fields(request: &Value) -> Map<String, Value> {
    let defaults = json!({
        "background": false, "frequency_penalty": 0.0, "instructions": null, "max_output_tokens": null,
        "max_tool_calls": null, "metadata": {}, "parallel_tool_calls": true, "presence_penalty": 0.0,
        "previous_response_id": null, "prompt_cache_key": null, "reasoning": {}, "safety_identifier": null,
        "service_tier": "default", "store": true, "temperature": 1.0, "text": {}, "tool_choice": "auto", "tools": [],
        "top_logprobs": 0, "top_p": 1.0, "truncation": "disabled", "user": null,
    });
    let mut repeated = defaults;
    for (name, value) in repeated.as_object_mut().into_iter().flatten() {
        if !request[name].is_null() {
            *value = request[name].clone();
        }
    }
    add_defaults(&mut repeated["reasoning"], json!({ "effort": null, "summary": null }));
    add_defaults(&mut repeated["text"], json!({ "format": { "type": "text" } }));
    if let Some(format) =
        repeated.pointer_mut("/text/format").filter(|format| format["type"] == "json_schema")
    {
        add_defaults(format, json!({ "description": null, "strict": false }));
    }
    for tool in
        repeated["tools"].as_array_mut().into_iter().flatten().filter(|tool| tool["type"] == "function")
    {
        add_defaults(tool, json!({ "description": null, "parameters": null, "strict": null }));
    }
    repeated.as_object_mut().map(std::mem::take).unwrap_or_default()
}

fn add_defaults(object: &mut Value, defaults: Value) {
    if let (Value::Object(fields), Value::Object(defaults)) = (object, defaults) {
        for (name, default) in defaults {
            fields.entry(name).or_insert(default);
        }
    }
}

/// Reads the fields of a request that chat completions do not have, and translates them.
pub(super) fn parse(fields: &mut Fields, request: &mut GenerateRequest) -> Result<(), ApiError> {
    let GenerateRequest { conversation, hints, reply, fields: engine, .. } = request;
    for tool in fields.list("tools")? {
        read_tool(tool, None, &mut conversation.tools)?;
    }
    if let Some(instructions) = fields.optional::<String>("instructions")?.filter(|text| !text.is_empty()) {
        conversation.items.push(Item::new(None, ItemContent::System(vec![Part::Text(instructions)])));
    }
    reply.previous_response = fields.optional("previous_response_id")?;
    reply.is_stored = fields.optional("store")?.unwrap_or(true);
    match fields.take("input") {
        None if reply.previous_response.is_some() => {}
        Some(Value::Array(items)) => {
            let last_index = items.len().checked_sub(1);
            let is_continued = items.last().is_some_and(is_unfinished_text);
            read_items(items, conversation, hints)?;
            // The last item may have been left out.
            if is_continued && conversation.items.last().is_some_and(|last| last.message == last_index) {
                engine.insert("continue_final_message".into(), true.into());
                engine.insert("add_generation_prompt".into(), false.into());
            }
        }
        Some(Value::String(text)) => {
            conversation.items.push(Item::new(Some(0), ItemContent::User(vec![Part::Text(text)])));
        }
        _ => return Err(ApiError::invalid("`input` is missing; send a string or a list of items")),
    }
    engine.extend(fields.take("max_output_tokens").map(|limit| ("max_tokens".into(), limit)));
    let mut text = Fields::new(fields.take("text").unwrap_or(json!({})), "`text`")?;
    if let Some(format) = text.take("format").filter(|format| format["type"] != "text") {
        engine.insert("response_format".into(), response_format(format)?);
    }
    engine.extend(text.take("verbosity").map(|verbosity| ("verbosity".into(), verbosity)));
    text.refuse_rest("text", &[])?;
    let mut reasoning = Fields::new(fields.take("reasoning").unwrap_or(json!({})), "`reasoning`")?;
    engine.extend(reasoning.take("effort").map(|effort| ("reasoning_effort".into(), effort)));
    // The template of the model decides which earlier reasoning the model sees, which the defaults of both fields allow.
    for (name, default) in [("context", "auto"), ("mode", "standard")] {
        if reasoning.take(name).is_some_and(|value| value != default) {
            return Err(ApiError::unsupported(&format!("reasoning.{name}"), &format!("use `{default}`")));
        }
    }
    reasoning.refuse_rest("reasoning", &["summary", "generate_summary"])?;
    // The other values of `include` concern tools that the gateway does not have, and reasoning, which it always includes.
    let includes_logprobs = fields.list("include")?.contains(&"message.output_text.logprobs".into());
    let top_logprobs = fields.take("top_logprobs").filter(|count| *count != 0);
    if includes_logprobs || top_logprobs.is_some() {
        engine.extend([
            ("logprobs".into(), true.into()),
            ("top_logprobs".into(), top_logprobs.unwrap_or(0.into())),
        ]);
    }
    read_tool_choice(fields.take("tool_choice"), request)
}

/// Whether an item is a message or reasoning that the model continues if it is the last one.
fn is_unfinished_text(item: &Value) -> bool {
    let is_text = matches!(item["type"].as_str(), None | Some("message" | "reasoning"));
    is_text && (item["status"] == "in_progress" || item["status"] == "incomplete")
}

/// Appends the items of `input` to the conversation.
fn read_items(
    items: Vec<Value>,
    conversation: &mut Conversation,
    hints: &mut RequestHints,
) -> Result<(), ApiError> {
    let declared_count = conversation.tools.len();
    for (index, mut item) in items.into_iter().enumerate() {
        if item["type"] == "additional_tools" {
            for tool in Fields::new(item, "an item of `input`")?.list("tools")? {
                read_tool(tool, None, &mut conversation.tools)?;
            }
            continue;
        }
        hints.take_markers(&mut item, conversation.items.len() + 1);
        // Some templates distinguish the developer from the system.
        let is_developer = item["role"] == "developer";
        let fields = is_developer.then(|| Map::from_iter([("role".into(), "developer".into())]));
        if let Some(content) = parse_item(item)? {
            conversation.items.push(Item { message: Some(index), content, fields });
        }
    }
    if conversation.tools.len() > declared_count {
        merge_definitions(&mut conversation.tools);
    }
    conversation.separate_answers(Protocol::Responses);
    Ok(())
}

/// Keeps the last definition of each tool, at the place of the first one.
fn merge_definitions(tools: &mut Vec<ToolDefinition>) {
    let mut indexes: HashMap<String, usize> = HashMap::new();
    for tool in std::mem::take(tools) {
        if let Some(index) = indexes.get(&tool.model_name()) {
            tools[*index] = tool;
        } else {
            indexes.insert(tool.model_name(), tools.len());
            tools.push(tool);
        }
    }
}

/// Returns the format of the text in the form of chat completions, which nest the schema.
fn response_format(format: Value) -> Result<Value, ApiError> {
    let mut format = Fields::new(format, "`text.format`")?;
    Ok(match format.required::<String>("type")?.as_str() {
        "json_schema" => json!({ "type": "json_schema", "json_schema": format.into_value() }),
        kind => json!({ "type": kind }),
    })
}

/// Adds a tool, or all tools of a namespace.
fn read_tool(
    mut tool: Value,
    namespace: Option<&str>,
    tools: &mut Vec<ToolDefinition>,
) -> Result<(), ApiError> {
    let kind = tool["type"].as_str().unwrap_or_default();
    if kind == "namespace" {
        let name = tool["name"].as_str().unwrap_or_default().to_owned();
        for nested in tool.get_mut("tools").and_then(Value::as_array_mut).into_iter().flatten() {
            read_tool(nested.take(), Some(&name), tools)?;
        }
    } else if !OMITTED_TOOLS.iter().any(|omitted| kind.starts_with(omitted)) {
        let mut definition = parse_tool(tool)?;
        // Without the tool for searching, the model can call only the tools that it sees.
        definition.function.shift_remove("defer_loading");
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
                api::Role::Assistant if matches!(parts.first(), Some(Part::Media(_))) => {
                    return Err(ApiError::invalid(
                        "a message of the assistant has media; send them as the user",
                    ));
                }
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
        kind @ ("compaction" | "computer_call_output" | "mcp_approval_response") => {
            return Err(ApiError::unsupported(
                kind,
                "only OpenAI's servers can read this item; send its content as a message",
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

/// Returns the text of a reasoning item, or else its summary; `None` if another provider has encrypted the text.
fn parse_reasoning(mut item: Fields) -> Option<String> {
    let summary = item.list("summary").unwrap_or_default();
    let item: api::InputReasoningItem = item.read("input", &[]).ok()?;
    if let Some(parts) = item.content.filter(|parts| !parts.is_empty()) {
        return Some(parts.into_iter().map(|part| part.text).collect());
    }
    let Some(encrypted) = item.encrypted_content.filter(|text| !text.is_empty()) else {
        let texts: Vec<&str> = summary.iter().filter_map(|part| part["text"].as_str()).collect();
        return (!texts.is_empty()).then(|| texts.join("\n"));
    };
    let text = BASE64.decode(encrypted.strip_prefix(REASONING_PREFIX)?).ok()?;
    String::from_utf8(text).ok()
}

/// Start of `encrypted_content` in answers of this gateway.
const REASONING_PREFIX: &str = "hearth.";

/// Returns the body of an answer that has no output yet. The library's `Response` would omit the fields that are null, and
/// change the repeated ones.
fn empty_response(answer: &Answer, reply: &ReplyOptions) -> Value {
    let mut response = json!({
        "id": answer.id, "object": "response", "created_at": answer.created_s, "completed_at": null,
        "status": api::Status::InProgress,
        "error": null, "incomplete_details": null, "model": answer.model, "usage": null, "output": [],
    });
    if let Value::Object(response) = &mut response {
        response.extend(reply.repeated.clone());
    }
    response
}

/// Returns the body of a complete answer.
pub(super) fn to_body(answer: &Answer, reply: &ReplyOptions, tools: &Conversation) -> Value {
    let mut response = empty_response(answer, reply);
    response["output"] = (0..answer.items.len()).map(|index| item_to_json(answer, index, tools)).collect();
    (response["status"], response["completed_at"]) = (json!(api::Status::Completed), unix_seconds().into());
    if answer.stop == StopReason::Length {
        response["status"] = json!(api::Status::Incomplete);
        response["incomplete_details"] = json!(api::IncompleteDetails { reason: "max_output_tokens".into() });
    }
    let Usage { prompt_tokens, cached_tokens, written_tokens, output_tokens, reasoning_tokens } =
        answer.usage;
    response["usage"] = json!(api::ResponseUsage {
        input_tokens: to_u32(prompt_tokens),
        input_tokens_details: api::InputTokenDetails {
            cached_tokens: to_u32(cached_tokens),
            cache_write_tokens: Some(written_tokens.try_into().unwrap_or_default())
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

/// Returns an output item that has ended. The first text has the log probabilities of all tokens so far.
fn item_to_json(answer: &Answer, index: usize, tools: &Conversation) -> Value {
    let mut item = json!(to_item(answer, index, tools));
    if answer.items.iter().position(|item| matches!(item, AnswerItem::Text(_))) == Some(index) {
        item["content"][0]["logprobs"] = answer.logprobs.clone().into();
    }
    item
}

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
pub(super) struct ResponsesEncoder {
    reply: ReplyOptions,
    tools: Conversation,
    next_number: u64,
    /// Number of output items that have begun. The last one is open.
    items: usize,
    /// The id of the open item; `None` for a call with free text, which is sent when it is complete.
    streamed_id: Option<String>,
    /// Number of the answer's log probabilities that were sent.
    logprobs: usize,
}

impl ResponsesEncoder {
    pub(super) fn new(request: &GenerateRequest) -> Self {
        let (reply, tools) = (request.reply.clone(), request.conversation.only_tools());
        Self { reply, tools, next_number: 0, items: 0, streamed_id: None, logprobs: 0 }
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
        let part = match item {
            OutputItem::Message(_) => Some(json!(api::OutputContent::OutputText(text_part(String::new())))),
            OutputItem::Reasoning(_) => Some(json!({ "type": "reasoning_text", "text": "" })),
            _ => None,
        };
        let added = event!(ResponseOutputItemAdded, ResponseOutputItemAddedEvent: output_index, item);
        [added]
            .into_iter()
            .chain(part.map(|part| part_event("added", &item_id, output_index, &part)))
            .collect()
    }

    /// Ends the open item.
    fn close(&self, answer: &Answer) -> Vec<Value> {
        let Some(index) = self.items.checked_sub(1) else { return Vec::new() };
        let (item_id, output_index) = (item_id(answer, index, &self.tools), to_u32(index));
        let item = item_to_json(answer, index, &self.tools);
        let part = &item["content"][0];
        let part_done = part_event("done", &item_id, output_index, part);
        let mut events = match (answer.items[index].clone(), to_item(answer, index, &self.tools)) {
            (AnswerItem::Text(text), _) => {
                let mut done = event!(ResponseOutputTextDone, ResponseTextDoneEvent:
                    item_id, output_index, content_index: 0, text, logprobs: None);
                done["logprobs"] = part["logprobs"].clone();
                vec![done, part_done]
            }
            (AnswerItem::Reasoning(text), _) => vec![
                event!(ResponseReasoningTextDone, ResponseReasoningTextDoneEvent:
                    item_id, output_index, content_index: 0, text),
                part_done,
            ],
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
        events
            .push(json!({ "type": "response.output_item.done", "output_index": output_index, "item": item }));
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
            OutputEvent::ToolCall(_) => return None,
        })
    }
}

/// Returns the event for the start or the end of the only part of an item.
fn part_event(name: &str, item_id: &str, output_index: u32, part: &Value) -> Value {
    json!({
        "type": format!("response.content_part.{name}"), "item_id": item_id, "output_index": output_index,
        "content_index": 0, "part": part,
    })
}

/// Returns an event with the whole response.
fn response_event(name: &str, response: &Value) -> Value {
    json!({ "type": format!("response.{name}"), "response": response })
}

impl EventEncoder for ResponsesEncoder {
    fn start(&mut self, answer: &Answer) -> Vec<Event> {
        let response = empty_response(answer, &self.reply);
        // A ping may have begun the answer.
        let created = (self.next_number == 0).then(|| response_event("created", &response));
        self.encode(created.into_iter().chain([response_event("in_progress", &response)]).collect())
    }

    fn push(&mut self, event: &OutputEvent, answer: &Answer) -> Vec<Event> {
        let mut events = Vec::new();
        if answer.items.len() > self.items {
            events = self.close(answer);
            events.extend(self.open(answer));
        }
        if let Some(mut delta) = self.delta(event) {
            if matches!(event, OutputEvent::Text(_)) {
                delta["logprobs"] =
                    answer.logprobs[std::mem::replace(&mut self.logprobs, answer.logprobs.len())..].into();
            }
            events.push(delta);
        }
        self.encode(events)
    }

    fn finish(&mut self, answer: &Answer) -> Vec<Event> {
        let mut events = self.close(answer);
        let response = to_body(answer, &self.reply, &self.tools);
        events.push(response_event(response["status"].as_str().unwrap_or_default(), &response));
        self.encode(events)
    }

    fn fail(&mut self, error: &ApiError, answer: &Answer) -> Vec<Event> {
        // Codex repeats a request after a server error, so an invalid request needs the code `invalid_prompt`.
        let code = match error.kind {
            ErrorKind::InvalidRequest => "invalid_prompt",
            ErrorKind::ContextFull => CONTEXT_FULL_CODE,
            _ => "server_error",
        };
        let mut response = empty_response(answer, &self.reply);
        response["status"] = json!(api::Status::Failed);
        response["error"] = json!({ "code": code, "message": error.message });
        self.encode(vec![response_event("failed", &response)])
    }

    /// Comments do not reset the timeout of Codex, so a ping repeats the state of the response or adds nothing to its item.
    fn ping(&mut self, answer: &Answer) -> Vec<Event> {
        let nothing = match answer.items.last() {
            None => return self.start(answer),
            Some(AnswerItem::Reasoning(_)) => OutputEvent::Reasoning(String::new()),
            Some(AnswerItem::Text(_)) => OutputEvent::Text(String::new()),
            Some(AnswerItem::ToolCall(_)) => OutputEvent::Arguments(String::new()),
        };
        let (item_id, output_index) = (item_id(answer, self.items - 1, &self.tools), to_u32(self.items - 1));
        let delta = self.delta(&nothing).unwrap_or_else(|| {
            event!(ResponseCustomToolCallInputDelta, ResponseCustomToolCallInputDeltaEvent:
                item_id, output_index, delta: String::new())
        });
        self.encode(vec![delta])
    }
}
