//! The Responses API: <https://platform.openai.com/docs/api-reference/responses>.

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
    ApiError, CONTEXT_FULL_CODE, ErrorKind, EventEncoder, Fields, GenerateRequest, ModelResponse,
    OutputEvent, Protocol, ReplyOptions, ResponseItem, StopReason, Usage, is_media, parse_parts, to_u32,
    typed_event, unix_seconds,
};
use crate::protocols::conversation::{
    Conversation, FREE_TEXT_ARGUMENT, Item, ItemContent, Part, ToolCall, ToolDefinition, text_of,
};

/// Type prefixes for tools that only OpenAI's servers run, and that Codex offers in every request. They are left out, and a
/// response header names them. Other such tools are refused.
const OMITTED_TOOLS: [&str; 3] = ["web_search", "tool_search", "image_generation"];

/// Returns the request parameters that a response has to echo, such as `temperature` and `tools`. Parameters that the client
/// has omitted get the defaults that the Open Responses schema requires.
pub(super) fn repeated_fields(request: &Value) -> Map<String, Value> {
    let mut repeated = json!({
        "background": false, "frequency_penalty": 0.0, "instructions": null, "max_output_tokens": null,
        "max_tool_calls": null, "metadata": {}, "parallel_tool_calls": true, "presence_penalty": 0.0,
        "previous_response_id": null, "prompt_cache_key": null, "reasoning": {}, "safety_identifier": null,
        "service_tier": "default", "store": true, "temperature": 1.0, "text": {}, "tool_choice": "auto", "tools": [],
        "top_logprobs": 0, "top_p": 1.0, "truncation": "disabled", "user": null,
    });
    for (name, value) in repeated.as_object_mut().into_iter().flatten() {
        if !request[name].is_null() {
            *value = request[name].clone();
        }
    }

    add_defaults(&mut repeated["reasoning"], json!({ "effort": null, "summary": null }));
    add_defaults(&mut repeated["text"], json!({ "format": { "type": "text" } }));
    if let Some(format) = repeated.pointer_mut("/text/format")
        && format["type"] == "json_schema"
    {
        add_defaults(format, json!({ "description": null, "strict": false }));
    }
    if let Some(tools) = repeated["tools"].as_array_mut() {
        for tool in tools.iter_mut().filter(|tool| tool["type"] == "function") {
            add_defaults(tool, json!({ "description": null, "parameters": null, "strict": null }));
        }
    }

    let Value::Object(repeated) = repeated else { unreachable!("the defaults are an object") };
    repeated
}

/// Appends the `defaults` fields that an object is missing. Other values stay unchanged.
fn add_defaults(object: &mut Value, defaults: Value) {
    let Value::Object(fields) = object else { return };
    let Value::Object(defaults) = defaults else { return };
    for (name, default) in defaults {
        fields.entry(name).or_insert(default);
    }
}

/// Translates an OpenAI Responses API request to chat completions format: moves its conversation and its options from
/// `fields` into the `request`. Fields that need no translation stay in `fields`.
pub(super) fn parse(fields: &mut Fields, request: &mut GenerateRequest) -> Result<(), ApiError> {
    for tool in fields.list("tools")? {
        read_tool(tool, None, &mut request.conversation.tools, &mut request.reply)?;
    }
    if let Some(instructions) = fields.optional::<String>("instructions")?
        && !instructions.is_empty()
    {
        request.conversation.items.push(Item::new(None, ItemContent::System(vec![Part::Text(instructions)])));
    }
    request.reply.previous_response = fields.optional("previous_response_id")?;
    request.reply.is_stored = fields.optional("store")?.unwrap_or(true);
    read_input(fields.take("input"), request)?;

    if let Some(limit) = fields.take("max_output_tokens") {
        request.fields.insert("max_tokens".into(), limit);
    }
    read_text_options(fields, &mut request.fields)?;
    read_reasoning_options(fields, &mut request.fields)?;
    read_logprob_options(fields, &mut request.fields)?;
    read_tool_choice(fields.take("tool_choice"), request)
}

/// Appends the field `input`, a text or a list of items, to the conversation. If the last item is unfinished, the engine
/// is asked to continue it. Only a request that continues a previous response may omit `input`.
fn read_input(input: Option<Value>, request: &mut GenerateRequest) -> Result<(), ApiError> {
    let conversation = &mut request.conversation;
    match input {
        None if request.reply.previous_response.is_some() => {}
        Some(Value::String(text)) => {
            // The text is the only message of the request, so its index is 0.
            conversation.items.push(Item::new(Some(0), ItemContent::User(vec![Part::Text(text)])));
        }
        Some(Value::Array(items)) => {
            let last_index = items.len().checked_sub(1);
            let is_continued = items.last().is_some_and(is_unfinished_text);
            read_items(items, conversation, &mut request.hints, &mut request.reply)?;
            // If the unfinished item was left out of the conversation, there is nothing to continue.
            if is_continued && conversation.items.last().is_some_and(|last| last.message == last_index) {
                request.fields.insert("continue_final_message".into(), true.into());
                request.fields.insert("add_generation_prompt".into(), false.into());
            }
        }
        _ => return Err(ApiError::invalid("`input` is missing; send a string or a list of items")),
    }
    Ok(())
}

/// Translates the `text` field, which has the response format and verbosity, to `engine` fields.
fn read_text_options(fields: &mut Fields, engine: &mut Map<String, Value>) -> Result<(), ApiError> {
    let mut text = Fields::new(fields.take("text").unwrap_or(json!({})), "`text`")?;
    if let Some(format) = text.take("format")
        && format["type"] != "text"
    {
        engine.insert("response_format".into(), response_format(format)?);
    }
    if let Some(verbosity) = text.take("verbosity") {
        engine.insert("verbosity".into(), verbosity);
    }
    text.refuse_rest("text", &[])
}

/// Translates the field `reasoning` to fields of the `engine`.
fn read_reasoning_options(fields: &mut Fields, engine: &mut Map<String, Value>) -> Result<(), ApiError> {
    let mut reasoning = Fields::new(fields.take("reasoning").unwrap_or(json!({})), "`reasoning`")?;
    if let Some(effort) = reasoning.take("effort") {
        engine.insert("reasoning_effort".into(), effort);
    }
    // The model's template decides which earlier reasoning the model sees, which both fields' defaults allow.
    for (name, default) in [("context", "auto"), ("mode", "standard")] {
        if let Some(value) = reasoning.take(name)
            && value != default
        {
            return Err(ApiError::unsupported(&format!("reasoning.{name}"), &format!("use `{default}`")));
        }
    }
    reasoning.refuse_rest("reasoning", &["summary", "generate_summary"])
}

/// Requests log probabilities from the `engine` if `include` or `top_logprobs` asks for them.
fn read_logprob_options(fields: &mut Fields, engine: &mut Map<String, Value>) -> Result<(), ApiError> {
    // The other values of `include` concern tools that the gateway does not have, and reasoning, which it always includes.
    let includes_logprobs = fields.list("include")?.contains(&"message.output_text.logprobs".into());
    let top_logprobs = fields.take("top_logprobs").unwrap_or(0.into());
    if includes_logprobs || top_logprobs != 0 {
        engine.insert("logprobs".into(), true.into());
        engine.insert("top_logprobs".into(), top_logprobs);
    }
    Ok(())
}

/// Whether an item of `input` is a message or reasoning with the status `in_progress` or `incomplete`. The model
/// continues such an item if it is the last one.
fn is_unfinished_text(item: &Value) -> bool {
    let is_text = matches!(item["type"].as_str(), None | Some("message" | "reasoning"));
    is_text && (item["status"] == "in_progress" || item["status"] == "incomplete")
}

/// Appends the `items` from the `input` field to the conversation, and their cache markers to the `hints`. An
/// `additional_tools` item adds tools instead, or replaces tools with the same name.
fn read_items(
    items: Vec<Value>,
    conversation: &mut Conversation,
    hints: &mut RequestHints,
    reply: &mut ReplyOptions,
) -> Result<(), ApiError> {
    let declared_tool_count = conversation.tools.len();
    for (index, mut item) in items.into_iter().enumerate() {
        if item["type"] == "additional_tools" {
            for tool in Fields::new(item, "an item of `input`")?.list("tools")? {
                read_tool(tool, None, &mut conversation.tools, reply)?;
            }
            continue;
        }

        let first_marker = hints.markers.len();
        hints.take_markers(&mut item, conversation.items.len() + 1);
        // Some templates distinguish the developer from the system.
        let is_developer = item["role"] == "developer";
        let fields =
            if is_developer { Some(Map::from_iter([("role".into(), "developer".into())])) } else { None };
        match parse_item(item)? {
            Some(content) => conversation.items.push(Item { message: Some(index), content, fields }),
            // The item is dropped, so its markers end with the whole item before it.
            None => hints.move_markers(first_marker, conversation.items.len(), Some(usize::MAX)),
        }
    }

    if conversation.tools.len() > declared_tool_count {
        merge_definitions(&mut conversation.tools);
    }
    conversation.separate_answers(Protocol::Responses);
    Ok(())
}

/// Removes duplicate definitions from `tools`. A tool that is defined several times gets its last definition, at the
/// position of its first one.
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

/// Converts the text format to the chat completions form, which nests the schema.
fn response_format(format: Value) -> Result<Value, ApiError> {
    let mut format = Fields::new(format, "`text.format`")?;
    let kind: String = format.required("type")?;
    if kind == "json_schema" {
        return Ok(json!({ "type": kind, "json_schema": format.into_value() }));
    }
    Ok(json!({ "type": kind }))
}

/// Parses a `tool` definition and appends it to `tools`. A `namespace` definition adds each tool in it, with `namespace` set
/// to its name. The tools in [`OMITTED_TOOLS`] are only noted in the `reply`.
fn read_tool(
    mut tool: Value,
    namespace: Option<&str>,
    tools: &mut Vec<ToolDefinition>,
    reply: &mut ReplyOptions,
) -> Result<(), ApiError> {
    let kind = tool["type"].as_str().unwrap_or_default();
    if let Some(omitted) = OMITTED_TOOLS.into_iter().find(|omitted| kind.starts_with(omitted)) {
        reply.omitted_tools.insert(omitted);
        return Ok(());
    }
    if kind == "namespace" {
        let name = tool["name"].as_str().unwrap_or_default().to_owned();
        if let Some(Value::Array(nested_tools)) = tool.get_mut("tools") {
            for nested in nested_tools {
                read_tool(nested.take(), Some(&name), tools, reply)?;
            }
        }
        return Ok(());
    }

    let mut definition = parse_tool(tool)?;
    // No tool is deferred, because the gateway omits `tool_search`, with which the model would find a deferred tool.
    definition.function.shift_remove("defer_loading");
    definition.namespace = namespace.map(str::to_owned);
    tools.push(definition);
    Ok(())
}

/// Returns an `input` item's content; `None` if the prompt omits the item.
fn parse_item(item: Value) -> Result<Option<ItemContent>, ApiError> {
    let mut item = Fields::new(item, "an item of `input`")?;
    let content = match item.kind().unwrap_or("message") {
        "message" => parse_message(item)?,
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
            to_call(take_call_id(&mut item)?, None, name, arguments.to_string())
        }
        "function_call_output"
        | "custom_tool_call_output"
        | "local_shell_call_output"
        | "shell_call_output"
        | "apply_patch_call_output" => ItemContent::ToolResult {
            call_id: take_call_id(&mut item)?,
            parts: parse_parts(item.take("output").unwrap_or_default())?,
        },
        "reasoning" => return Ok(parse_reasoning(item).map(ItemContent::Reasoning)),
        kind @ ("compaction" | "computer_call_output" | "mcp_approval_response") => {
            return Err(ApiError::unsupported(
                kind,
                "only OpenAI's servers can read this item; send its content as a message",
            ));
        }
        kind => {
            let kind = format!("{kind:.100}");
            if has_input(&kind, &item.into_value()) {
                return Err(ApiError::unsupported(&kind, "send the content of this item in a `message`"));
            }
            // Other items are dropped, such as calls that OpenAI's servers made.
            return Ok(None);
        }
    };
    Ok(Some(content))
}

/// Whether an item of an unknown `kind` has input for the model, as a message or a message part does. Calls to tools that
/// OpenAI's servers run, and their results, do not count.
fn has_input(kind: &str, item: &Value) -> bool {
    if kind.ends_with("_call") || kind.ends_with("_output") {
        return false;
    }
    is_media(item) || ["role", "content", "text"].into_iter().any(|name| !item[name].is_null())
}

/// Returns a `message` item's content.
fn parse_message(mut item: Fields) -> Result<ItemContent, ApiError> {
    let parts = parse_parts(item.take("content").unwrap_or_default())?;
    match item.required("role")? {
        api::Role::Assistant if parts.iter().any(|part| matches!(part, Part::Media(_))) => {
            Err(ApiError::media_of_assistant())
        }
        api::Role::Assistant => Ok(ItemContent::Text(text_of(&parts))),
        api::Role::User => Ok(ItemContent::User(parts)),
        api::Role::System | api::Role::Developer => Ok(ItemContent::System(parts)),
    }
}

/// Takes the id that links a call and its output. Local shell items may have an `id` instead of a `call_id`.
fn take_call_id(item: &mut Fields) -> Result<String, ApiError> {
    let call_id = item.optional("call_id")?;
    let id = item.optional("id")?;
    call_id.or(id).ok_or_else(|| ApiError::invalid("`call_id` is missing"))
}

/// Returns a call whose name is the [`ToolDefinition::model_name`] of its tool.
fn to_call(id: String, namespace: Option<String>, name: String, arguments: String) -> ItemContent {
    let name = match namespace {
        Some(namespace) => format!("{namespace}__{name}"),
        None => name,
    };
    ItemContent::ToolCall(ToolCall { id, name, arguments })
}

/// Returns the text of a reasoning item in `input`: its content, or else the `encrypted_content` that this gateway has
/// written, or else its summary. Returns `None` if the item is invalid or empty, or if another provider has encrypted it.
fn parse_reasoning(mut item: Fields) -> Option<String> {
    let summary = item.list("summary").unwrap_or_default();
    let item: api::InputReasoningItem = item.read("input", &[]).ok()?;
    if let Some(parts) = item.content
        && !parts.is_empty()
    {
        return Some(parts.into_iter().map(|part| part.text).collect());
    }
    if let Some(encrypted) = item.encrypted_content
        && !encrypted.is_empty()
    {
        // In this gateway's responses, the field is a prefix followed by the Base64-encoded text.
        let encoded = encrypted.strip_prefix(REASONING_PREFIX)?;
        let bytes = BASE64.decode(encoded).ok()?;
        return String::from_utf8(bytes).ok();
    }

    let texts: Vec<&str> = summary.iter().filter_map(|part| part["text"].as_str()).collect();
    if texts.is_empty() {
        return None;
    }
    Some(texts.join("\n"))
}

/// The `encrypted_content` prefix in this gateway's responses.
const REASONING_PREFIX: &str = "hearth.";

/// Returns the JSON of a response that is in progress and has no output yet. It is built by hand, because the library's
/// type `Response` would omit null fields, and change the parameters that are echoed from the request.
fn empty_response(answer: &ModelResponse, reply: &ReplyOptions) -> Value {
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

/// Returns the complete response body.
pub(super) fn to_body(answer: &ModelResponse, reply: &ReplyOptions, tools: &Conversation) -> Value {
    let mut response = empty_response(answer, reply);
    response["output"] = (0..answer.items.len()).map(|index| item_to_json(answer, index, tools)).collect();
    response["completed_at"] = unix_seconds().into();
    if answer.stop == StopReason::Length {
        response["status"] = json!(api::Status::Incomplete);
        response["incomplete_details"] = json!(api::IncompleteDetails { reason: "max_output_tokens".into() });
    } else {
        response["status"] = json!(api::Status::Completed);
    }
    response["usage"] = json!(to_usage(answer.usage));
    response
}

fn to_usage(usage: Usage) -> api::ResponseUsage {
    api::ResponseUsage {
        input_tokens: to_u32(usage.prompt_tokens),
        input_tokens_details: api::InputTokenDetails {
            cached_tokens: to_u32(usage.cached_tokens),
            cache_write_tokens: Some(usage.written_tokens.try_into().unwrap_or_default()),
        },
        output_tokens: to_u32(usage.output_tokens),
        output_tokens_details: api::OutputTokenDetails { reasoning_tokens: to_u32(usage.reasoning_tokens) },
        total_tokens: to_u32(usage.prompt_tokens + usage.output_tokens),
    }
}

/// Returns the id for the output item at `index`. The id is derived from the response id, so that it is the same in all
/// events. Its prefix shows the item's kind.
fn item_id(answer: &ModelResponse, index: usize, tools: &Conversation) -> String {
    let prefix = match &answer.items[index] {
        ResponseItem::Reasoning(_) => "rs",
        ResponseItem::Text(_) => "msg",
        ResponseItem::ToolCall(call) if tools.tool(&call.name).is_some_and(|tool| tool.takes_free_text) => {
            "ctc"
        }
        ResponseItem::ToolCall(_) => "fc",
    };
    format!("{prefix}_{}{index}", answer.id.trim_start_matches("resp_"))
}

/// Returns the JSON for the output item at `index`, as a finished item. The first text item carries the log probabilities for
/// all tokens so far.
fn item_to_json(answer: &ModelResponse, index: usize, tools: &Conversation) -> Value {
    let mut item = json!(to_item(answer, index, tools));
    let first_text_index = answer.items.iter().position(|item| matches!(item, ResponseItem::Text(_)));
    if first_text_index == Some(index) {
        item["content"][0]["logprobs"] = answer.logprobs.clone().into();
    }
    item
}

/// Converts the response item at `index` to the library's type, as a finished item.
fn to_item(answer: &ModelResponse, index: usize, tools: &Conversation) -> OutputItem {
    let id = item_id(answer, index, tools);
    let is_cut = answer.stop == StopReason::Length && index + 1 == answer.items.len();
    let status = if is_cut { OutputStatus::Incomplete } else { OutputStatus::Completed };
    match answer.items[index].clone() {
        ResponseItem::Reasoning(text) => OutputItem::Reasoning(api::ReasoningItem {
            id: Some(id),
            status: Some(status),
            summary: Vec::new(),
            encrypted_content: Some(format!("{REASONING_PREFIX}{}", BASE64.encode(&text))),
            content: Some(vec![api::ReasoningItemContent::ReasoningText(api::ReasoningTextContent { text })]),
        }),
        ResponseItem::Text(text) => {
            let content = vec![api::OutputMessageContent::OutputText(text_part(text))];
            let role = api::AssistantRole::Assistant;
            OutputItem::Message(api::OutputMessage { id, status, role, content, phase: None })
        }
        ResponseItem::ToolCall(call) => {
            // The model sees the namespace as a part of the name, and the client expects two fields.
            let tool = tools.tool(&call.name);
            let name = tool.map_or(&call.name, |tool| &tool.name).clone();
            let namespace = tool.and_then(|tool| tool.namespace.clone());
            if let Some(input) = free_text_of(&call, tools) {
                // The type is not exhaustive, so it has no literal.
                let mut item = api::CustomToolCall::default();
                item.id = id;
                item.call_id = call.id;
                item.name = name;
                item.namespace = namespace;
                item.input = input;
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
    /// A conversation with only the tools of the request.
    tools: Conversation,
    /// The `sequence_number` of the next event.
    next_number: u64,
    /// Number of output items that have started. The last one is open.
    item_count: usize,
    /// The id of the open item; `None` for a call with free text, which is sent when it is complete.
    streamed_id: Option<String>,
    /// Number of log probabilities that were already sent.
    sent_logprob_count: usize,
}

impl ResponsesEncoder {
    pub(super) fn new(request: &GenerateRequest) -> Self {
        Self {
            reply: request.reply.clone(),
            tools: request.conversation.only_tools(),
            next_number: 0,
            item_count: 0,
            streamed_id: None,
            sent_logprob_count: 0,
        }
    }

    /// Numbers events, and converts them to server-sent events.
    fn encode(&mut self, events: Vec<Value>) -> Vec<Event> {
        let mut encoded = Vec::with_capacity(events.len());
        for mut event in events {
            event["sequence_number"] = self.next_number.into();
            self.next_number += 1;
            encoded.push(typed_event(&event));
        }
        encoded
    }

    /// Returns the events that start the next output item in the `answer`, and makes that item the open one. The events show
    /// the item without content, which follows in deltas.
    fn open(&mut self, answer: &ModelResponse) -> Vec<Value> {
        let index = self.item_count;
        self.item_count += 1;
        let item_id = item_id(answer, index, &self.tools);
        let output_index = to_u32(index);
        self.streamed_id = Some(item_id.clone());

        // `to_item` returns a finished item, with the content so far. That content follows as a delta.
        let mut item = to_item(answer, index, &self.tools);
        let mut empty_part = None;
        match &mut item {
            OutputItem::Reasoning(reasoning) => {
                reasoning.content = Some(Vec::new());
                reasoning.status = Some(OutputStatus::InProgress);
                empty_part = Some(json!({ "type": "reasoning_text", "text": "" }));
            }
            OutputItem::Message(message) => {
                message.content = Vec::new();
                message.status = OutputStatus::InProgress;
                empty_part = Some(json!(api::OutputContent::OutputText(text_part(String::new()))));
            }
            OutputItem::FunctionCall(call) => call.status = Some(OutputStatus::InProgress),
            // A call with free text.
            _ => self.streamed_id = None,
        }

        let mut events =
            vec![event!(ResponseOutputItemAdded, ResponseOutputItemAddedEvent: output_index, item)];
        if let Some(part) = empty_part {
            events.push(part_event("added", &item_id, output_index, &part));
        }
        events
    }

    /// Returns the events that close the open output item and repeat its complete content; none if no item has started.
    fn close(&self, answer: &ModelResponse) -> Vec<Value> {
        let Some(index) = self.item_count.checked_sub(1) else { return Vec::new() };
        let item_id = item_id(answer, index, &self.tools);
        let output_index = to_u32(index);
        let item = item_to_json(answer, index, &self.tools);
        let part = &item["content"][0];
        let part_done = part_event("done", &item_id, output_index, part);

        // Text and reasoning come from the item in `answer`. A tool call comes from the converted item, because only that
        // shows whether the call has free text or JSON arguments.
        let mut events = match (answer.items[index].clone(), to_item(answer, index, &self.tools)) {
            (ResponseItem::Text(text), _) => {
                let mut done = event!(ResponseOutputTextDone, ResponseTextDoneEvent:
                    item_id, output_index, content_index: 0, text, logprobs: None);
                done["logprobs"] = part["logprobs"].clone();
                vec![done, part_done]
            }
            (ResponseItem::Reasoning(text), _) => vec![
                event!(ResponseReasoningTextDone, ResponseReasoningTextDoneEvent:
                    item_id, output_index, content_index: 0, text),
                part_done,
            ],
            // Free text was not streamed, so its only delta comes first.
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
        let item_done =
            json!({ "type": "response.output_item.done", "output_index": output_index, "item": item });
        events.push(item_done);
        events
    }

    /// Converts a model output `event` to the delta event for the open item. Returns `None` for the start of a tool call,
    /// which has no content, and for a call with free text, which is sent only when it is complete.
    fn delta(&self, event: &OutputEvent) -> Option<Value> {
        let item_id = self.streamed_id.clone()?;
        let output_index = to_u32(self.item_count - 1);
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

/// Returns the event `response.content_part.NAME` for the only content part of an output item. `name` is `added` or
/// `done`.
fn part_event(name: &str, item_id: &str, output_index: u32, part: &Value) -> Value {
    json!({
        "type": format!("response.content_part.{name}"), "item_id": item_id, "output_index": output_index,
        "content_index": 0, "part": part,
    })
}

/// Returns the event `response.NAME`, such as `response.created`, which contains the whole `response`.
fn response_event(name: &str, response: &Value) -> Value {
    json!({ "type": format!("response.{name}"), "response": response })
}

impl EventEncoder for ResponsesEncoder {
    fn start(&mut self, answer: &ModelResponse) -> Vec<Event> {
        let response = empty_response(answer, &self.reply);
        let mut events = Vec::new();
        // A ping may have started the response.
        if self.next_number == 0 {
            events.push(response_event("created", &response));
        }
        events.push(response_event("in_progress", &response));
        self.encode(events)
    }

    fn push(&mut self, event: &OutputEvent, answer: &ModelResponse) -> Vec<Event> {
        let mut events = Vec::new();
        // The event belongs to the last item, which may start with it.
        if answer.items.len() > self.item_count {
            events = self.close(answer);
            events.extend(self.open(answer));
        }
        if let Some(mut delta) = self.delta(event) {
            if matches!(event, OutputEvent::Text(_)) {
                delta["logprobs"] = answer.logprobs[self.sent_logprob_count..].into();
                self.sent_logprob_count = answer.logprobs.len();
            }
            events.push(delta);
        }
        self.encode(events)
    }

    fn finish(&mut self, answer: &ModelResponse) -> Vec<Event> {
        let mut events = self.close(answer);
        let response = to_body(answer, &self.reply, &self.tools);
        // The last event is named after the status: `completed` or `incomplete`.
        let status = response["status"].as_str().unwrap_or_default();
        events.push(response_event(status, &response));
        self.encode(events)
    }

    fn fail(&mut self, error: &ApiError, answer: &ModelResponse) -> Vec<Event> {
        // Codex repeats a request after a server error, but not after the code `invalid_prompt`.
        let code = match error.kind {
            ErrorKind::InvalidRequest | ErrorKind::ResponseTooLarge | ErrorKind::AttemptsExhausted => {
                "invalid_prompt"
            }
            ErrorKind::ContextFull => CONTEXT_FULL_CODE,
            _ => "server_error",
        };
        let mut response = empty_response(answer, &self.reply);
        response["status"] = json!(api::Status::Failed);
        response["error"] = json!({ "code": code, "message": error.message });
        self.encode(vec![response_event("failed", &response)])
    }

    /// Returns events that keep the stream alive without changing the output. Before the first output, they repeat the
    /// response state, and later they are an empty delta. A comment line would not reset Codex's timeout.
    fn ping(&mut self, answer: &ModelResponse) -> Vec<Event> {
        let empty_event = match answer.items.last() {
            None => return self.start(answer),
            Some(ResponseItem::Reasoning(_)) => OutputEvent::Reasoning(String::new()),
            Some(ResponseItem::Text(_)) => OutputEvent::Text(String::new()),
            Some(ResponseItem::ToolCall(_)) => OutputEvent::Arguments(String::new()),
        };
        if let Some(delta) = self.delta(&empty_event) {
            return self.encode(vec![delta]);
        }

        // The open item is a call with free text.
        let index = self.item_count - 1;
        let item_id = item_id(answer, index, &self.tools);
        let delta = event!(ResponseCustomToolCallInputDelta, ResponseCustomToolCallInputDeltaEvent:
            item_id, output_index: to_u32(index), delta: String::new());
        self.encode(vec![delta])
    }
}
