//! The Messages API: <https://docs.claude.com/en/api/messages>.

use std::collections::{HashMap, HashSet};

use axum::response::sse::Event;
use dynamo_protocols::types::anthropic::{
    self as api, AnthropicContentBlock as InputBlock, AnthropicDelta as Delta,
    AnthropicResponseContentBlock as OutputBlock, AnthropicRole as Role, AnthropicStreamEvent as StreamEvent,
};
use serde_json::{Map, Value, json};

use super::chat::read_tool_choice;
use super::{
    ApiError, EventEncoder, Fields, GenerateRequest, ModelResponse, OutputEvent, Protocol, ResponseItem,
    StopReason, Usage, is_media, parse_part, parse_parts, to_u32, typed_event,
};
use crate::protocols::conversation::{Conversation, Item, ItemContent, Part, ToolCall, ToolDefinition};

/// Translates an Anthropic Messages API request to chat completions format: moves its conversation and its options from
/// `fields` into the `request`. Fields that need no translation stay in `fields`.
pub(super) fn parse(fields: &mut Fields, request: &mut GenerateRequest) -> Result<(), ApiError> {
    read_conversation(fields, request)?;

    if let Some(stop) = fields.take("stop_sequences") {
        request.fields.insert("stop".into(), stop);
    }
    if let Some(limit) = fields.take("max_tokens") {
        request.fields.insert("max_tokens".into(), limit);
    }
    read_output_config(fields, &mut request.fields)?;
    if let Some(thinking) = fields.take("thinking") {
        read_thinking(&thinking, fields, request)?;
    }

    let context_management = fields.take("context_management").unwrap_or_default();
    if let Some(edits) = context_management["edits"].as_array() {
        for edit in edits {
            apply_edit(edit, &mut request.conversation)?;
        }
    }

    let Some(choice) = fields.take("tool_choice") else { return Ok(()) };
    if choice["disable_parallel_tool_use"] == true {
        request.fields.insert("parallel_tool_calls".into(), false.into());
    }
    read_tool_choice(Some(translate_tool_choice(choice)?), request)
}

/// Moves `tools`, `system` and `messages` into the `request` conversation, and records their cache markers. If the last
/// message is assistant text, the engine is asked to continue that text.
fn read_conversation(fields: &mut Fields, request: &mut GenerateRequest) -> Result<(), ApiError> {
    for mut tool in fields.list("tools")? {
        request.hints.take_markers(&mut tool, 0);
        request.conversation.tools.push(parse_tool(tool)?);
    }

    let mut tool_changes = Vec::new();
    let instructions = fields.take("system").unwrap_or_default();
    read_content(request, None, &Role::System, instructions, &mut tool_changes)?;
    let messages = fields.list("messages")?;
    if messages.is_empty() {
        return Err(ApiError::invalid("`messages` is empty"));
    }
    let last_index = messages.len() - 1;
    for (index, message) in messages.into_iter().enumerate() {
        let mut message = Fields::new(message, "a message")?;
        let role = message.required("role")?;
        let content = message.take("content").unwrap_or_default();
        read_content(request, Some(index), &role, content, &mut tool_changes)?;
    }

    change_tools(&mut request.conversation.tools, tool_changes)?;
    replace_unknown_references(&mut request.conversation);
    request.conversation.separate_answers(Protocol::Messages);

    // Model text that ends the conversation is the start of the response.
    if let Some(last) = request.conversation.items.last()
        && last.message == Some(last_index)
        && matches!(last.content, ItemContent::Text(_))
    {
        request.fields.insert("continue_final_message".into(), true.into());
        request.fields.insert("add_generation_prompt".into(), false.into());
    }
    Ok(())
}

/// Translates `output_config` and `output_format`, which have the reasoning effort and the response's JSON schema. `engine`
/// holds the fields that the engine receives. Other `output_config` fields are refused.
fn read_output_config(fields: &mut Fields, engine: &mut Map<String, Value>) -> Result<(), ApiError> {
    let mut config = Fields::new(fields.take("output_config").unwrap_or(json!({})), "`output_config`")?;
    if let Some(effort) = config.take("effort") {
        engine.insert("reasoning_effort".into(), effort);
    }

    // The format has two places, and both count as read.
    let output_format = fields.take("output_format");
    let format = config.take("format").or(output_format).unwrap_or_default();
    if !format["schema"].is_null() {
        let kind = format["type"].as_str().unwrap_or("json_schema");
        let schema = json!({ "name": "answer", "schema": format["schema"] });
        engine.insert("response_format".into(), json!({ "type": kind, "json_schema": schema }));
    }
    config.refuse_rest("output_config", &[])
}

/// Translates the field `thinking`, which turns reasoning on or off, to fields for the engine. Call it after `max_tokens`
/// has been moved into `request.fields`, because the budget for reasoning is compared with that limit.
fn read_thinking(
    thinking: &Value,
    fields: &mut Fields,
    request: &mut GenerateRequest,
) -> Result<(), ApiError> {
    let engine = &mut request.fields;
    match thinking["type"].as_str().unwrap_or_default() {
        // The model decides.
        "adaptive" => {}
        // Engines cannot restrict reasoning to the steps between calls, so vLLM disables it.
        "disabled" | "between_tools" => {
            engine.insert("reasoning_effort".into(), "none".into());
            request.disables_thinking = true;
        }
        "enabled" => {
            let mut arguments: Map<String, Value> =
                fields.optional("chat_template_kwargs")?.unwrap_or_default();
            arguments.entry("enable_thinking").or_insert(true.into());
            engine.insert("chat_template_kwargs".into(), arguments.into());

            // Claude Code's budget is one token less than the output limit. It is omitted, because it limits nothing and
            // because vLLM refuses budgets for models that do not reason.
            let limit = engine.get("max_tokens").and_then(Value::as_u64).unwrap_or(u64::MAX);
            if let Some(budget) = thinking["budget_tokens"].as_u64()
                && budget < limit.saturating_sub(1)
            {
                engine.insert("thinking_token_budget".into(), budget.into());
            }
        }
        _ => return Err(ApiError::unsupported("thinking.type", "use `enabled`, `adaptive` or `disabled`")),
    }
    Ok(())
}

/// Applies one `context_management` edit to the conversation. The only supported edit is `clear_thinking`, which clears the
/// reasoning in all but the last turns. Its `keep` field gives the number of these turns, by default 1.
fn apply_edit(edit: &Value, conversation: &mut Conversation) -> Result<(), ApiError> {
    if !edit["type"].as_str().is_some_and(|kind| kind.starts_with("clear_thinking")) {
        return Err(ApiError::unsupported("context_management", "shorten the conversation in the client"));
    }
    let keeps_all = edit["keep"] == "all" || edit["keep"]["type"] == "all";
    let mut turns_to_keep = if keeps_all { u64::MAX } else { edit["keep"]["value"].as_u64().unwrap_or(1) };

    // A turn starts with user input, and includes all tool calls after it. Only turns with reasoning count.
    let mut turn_has_reasoning = false;
    for item in conversation.items.iter_mut().rev() {
        match &mut item.content {
            ItemContent::Reasoning(text) if turns_to_keep == 0 => text.clear(),
            ItemContent::Reasoning(_) => turn_has_reasoning = true,
            ItemContent::User(_) if turn_has_reasoning => {
                turns_to_keep -= 1;
                turn_has_reasoning = false;
            }
            _ => {}
        }
    }
    Ok(())
}

/// Converts a tool definition to a chat completions function.
fn parse_tool(tool: Value) -> Result<ToolDefinition, ApiError> {
    let mut tool = Fields::new(tool, "a tool")?;
    let strict = tool.take("strict");
    let examples = tool.take("input_examples");
    let is_deferred = tool.take("defer_loading");
    // The schema is taken out first, because the conversion would copy it.
    let mut parameters = tool.take("input_schema");
    let api::AnthropicTool { name, tool_type, description, .. } = tool.read("tools", &[])?;
    if let Some(kind) = tool_type
        && kind != "custom"
    {
        return Err(ApiError::invalid(format!(
            "the tool {name:?} has the type {kind:?}, which only Anthropic's servers run; define it with an \
             `input_schema`"
        )));
    }

    if let Some(Value::Object(schema)) = &mut parameters {
        // vLLM's own endpoint appends the missing type too.
        schema.entry("type").or_insert("object".into());
        if let Some(examples) = examples {
            schema.insert("examples".into(), examples);
        }
    }
    let fields = [
        ("description", description.map(Value::from)),
        ("parameters", parameters),
        ("strict", strict),
        ("defer_loading", is_deferred),
    ];
    let function = fields.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect();
    Ok(ToolDefinition { name, namespace: None, function, takes_free_text: false })
}

/// Applies the `changes`, which are a conversation's `tool_addition` and `tool_removal` blocks, to its `tools` in order. A
/// template shows only one tool list, so the whole prompt uses the list that is valid at the end of the conversation.
fn change_tools(tools: &mut Vec<ToolDefinition>, changes: Vec<Value>) -> Result<(), ApiError> {
    if changes.is_empty() {
        return Ok(());
    }
    let mut indexes: HashMap<String, usize> =
        tools.iter().enumerate().map(|(index, tool)| (tool.name.clone(), index)).collect();
    // Tools are removed at the end, so that the indexes stay valid and a tool that is added again keeps its place.
    let mut removed = HashSet::new();
    for change in changes {
        let is_removal = change["type"] == "tool_removal";
        let mut block = Fields::new(change, "a content block")?;
        let mut tool = Fields::new(block.required("tool")?, "`tool`")?;
        if is_removal {
            removed.insert(tool.required::<String>("name")?);
        } else if let Some(definition) = tool.take("definition") {
            let definition = parse_tool(definition)?;
            removed.remove(&definition.name);
            if let Some(index) = indexes.get(&definition.name) {
                tools[*index] = definition;
            } else {
                indexes.insert(definition.name.clone(), tools.len());
                tools.push(definition);
            }
        } else {
            // An addition without a definition makes a deferred or removed tool available.
            let name: String = tool.required("name")?;
            let Some(index) = indexes.get(&name) else {
                return Err(ApiError::invalid(format!(
                    "`tool_addition` refers to the unknown tool `{name:.256}`; define it in `tools`"
                )));
            };
            tools[*index].function.shift_remove("defer_loading");
            removed.remove(&name);
        }
    }
    tools.retain(|tool| !removed.contains(&tool.name));
    Ok(())
}

/// Replaces each reference to a tool that the request does not define with the tool's name, because templates refuse such
/// references.
fn replace_unknown_references(conversation: &mut Conversation) {
    let names: HashSet<&String> = conversation.tools.iter().map(|tool| &tool.name).collect();
    for item in &mut conversation.items {
        let Some(parts) = item.content.parts_mut() else { continue };
        for part in parts {
            if let Part::ToolReference(name) = part
                && !names.contains(name)
            {
                *part = Part::Text(std::mem::take(name));
            }
        }
    }
}

/// Appends one message's `content` to the `request` conversation, and records its cache markers. `message` is the message
/// index, or `None` for the `system` field.
///
/// Adjacent user input blocks, or instruction blocks, become one item. Blocks that add or remove a tool are collected in
/// `tool_changes`.
fn read_content(
    request: &mut GenerateRequest,
    message: Option<usize>,
    role: &Role,
    content: Value,
    tool_changes: &mut Vec<Value>,
) -> Result<(), ApiError> {
    let mut blocks = match content {
        Value::Null => return Ok(()),
        Value::Array(blocks) => blocks,
        // `json!` would copy the text.
        text => vec![Value::from_iter([("type", "text".into()), ("text", text)])],
    };
    if matches!(role, Role::User) {
        // The results must directly follow their calls.
        blocks.sort_by_key(|block| block["type"] != "tool_result");
    }
    // Empty texts are left out, as vLLM does. A user or assistant message that has only empty texts keeps them, so that
    // the message does not disappear.
    let omits_empty_texts = matches!(role, Role::System) || blocks.iter().any(|block| block["text"] != "");

    let items = &mut request.conversation.items;
    for mut block in blocks {
        // The position of the markers is only known when their block has become an item or a part.
        let first_marker = request.hints.markers.len();
        request.hints.take_markers(&mut block, 0);

        let is_omitted = omits_empty_texts && block["type"] == "text" && block["text"] == "";
        if block["type"] == "tool_addition" || block["type"] == "tool_removal" {
            tool_changes.push(block);
        } else if !is_omitted && let Some(content) = read_block(role, block)? {
            push_item(items, Item::new(message, content));
        }

        let last_parts = items.last_mut().and_then(|last| last.content.parts_mut());
        let part_count = last_parts.map(|parts| parts.len());
        request.hints.move_markers(first_marker, items.len(), part_count);
    }
    Ok(())
}

/// Appends an item to a conversation. If this item and the last one are both instructions or both user input, and come
/// from the same message, the parts are added to the last item instead.
fn push_item(items: &mut Vec<Item>, item: Item) {
    let previous = items.last_mut().filter(|last| last.message == item.message);
    match (previous.map(|previous| &mut previous.content), item.content) {
        (Some(ItemContent::System(parts)), ItemContent::System(more))
        | (Some(ItemContent::User(parts)), ItemContent::User(more)) => parts.extend(more),
        (_, content) => items.push(Item { content, ..item }),
    }
}

/// Converts a content block in a message with this `role` to item content; `None` if the block is left out of the prompt.
fn read_block(role: &Role, block: Value) -> Result<Option<ItemContent>, ApiError> {
    let mut block = Fields::new(block, "a content block")?;
    match (role, block.kind()) {
        (Role::Assistant, _) => read_assistant_block(block),
        (Role::User, Some("tool_result")) => {
            let call_id = block.required("tool_use_id")?;
            let parts = parse_result(block.take("content").unwrap_or_default())?;
            Ok(Some(ItemContent::ToolResult { call_id, parts }))
        }
        (
            _,
            Some(kind @ ("thinking" | "redacted_thinking" | "tool_use" | "tool_result" | "tool_reference")),
        ) => Err(ApiError::invalid(format!(
            "a `{kind}` block is in a message whose role cannot have it; move the block, or send it as text"
        ))),
        (Role::User, _) => Ok(Some(ItemContent::User(vec![parse_part(block.into_value())?]))),
        (Role::System, _) => Ok(Some(ItemContent::System(vec![parse_part(block.into_value())?]))),
    }
}

/// Returns a block's content in an assistant message; `None` if the prompt omits the block.
fn read_assistant_block(mut block: Fields) -> Result<Option<ItemContent>, ApiError> {
    match block.kind() {
        Some("thinking" | "text" | "tool_use") => {
            match block.read("content", &[("text", ""), ("thinking", ""), ("signature", "")])? {
                InputBlock::Thinking { thinking, .. } => Ok(Some(ItemContent::Reasoning(thinking))),
                InputBlock::Text { text, .. } => Ok(Some(ItemContent::Text(text))),
                InputBlock::ToolUse { id, name, input, .. } => {
                    Ok(Some(ItemContent::ToolCall(ToolCall { id, name, arguments: input.to_string() })))
                }
                _ => Ok(None),
            }
        }
        Some("tool_result") => {
            let result = match block.take("content") {
                None => String::new(),
                Some(Value::String(text)) => text,
                Some(blocks) => blocks.to_string(),
            };
            Ok(Some(ItemContent::Text(format!("Tool result: {result}"))))
        }
        _ => {
            if is_media(&block.into_value()) {
                return Err(ApiError::media_of_assistant());
            }
            // Other blocks are dropped: another provider's encrypted reasoning, and calls that its servers made.
            Ok(None)
        }
    }
}

/// Returns the parts of a tool's result, which may refer to tools.
fn parse_result(content: Value) -> Result<Vec<Part>, ApiError> {
    let Value::Array(blocks) = content else { return parse_parts(content) };
    let mut parts = Vec::new();
    for block in blocks {
        if block["type"] == "tool_reference"
            && let Some(name) = block["tool_name"].as_str().or(block["name"].as_str())
        {
            parts.push(Part::ToolReference(name.to_owned()));
        } else {
            parts.push(parse_part(block)?);
        }
    }
    Ok(parts)
}

/// Converts the `tool_choice` of Messages to a value that [`read_tool_choice`] accepts.
fn translate_tool_choice(choice: Value) -> Result<Value, ApiError> {
    let api::AnthropicToolChoiceNamed { choice_type, name, .. } =
        Fields::new(choice, "`tool_choice`")?.read("tool_choice", &[("name", "")])?;
    Ok(match choice_type {
        api::AnthropicToolChoiceMode::Auto => "auto".into(),
        api::AnthropicToolChoiceMode::None => "none".into(),
        api::AnthropicToolChoiceMode::Any => "required".into(),
        api::AnthropicToolChoiceMode::Tool if name.is_empty() => {
            return Err(ApiError::invalid("`tool_choice.name` is missing"));
        }
        api::AnthropicToolChoiceMode::Tool => json!({ "name": name }),
    })
}

/// Returns the response body.
pub(super) fn to_body(answer: &ModelResponse) -> Value {
    json!(to_message(answer))
}

/// Returns the message with all response items so far.
fn to_message(answer: &ModelResponse) -> api::AnthropicMessageResponse {
    let api::AnthropicMessageDeltaBody { stop_reason, stop_sequence } = to_stop(&answer.stop);
    api::AnthropicMessageResponse {
        id: answer.id.clone(),
        object_type: "message".into(),
        role: "assistant".into(),
        model: answer.model.clone(),
        content: answer.items.iter().filter_map(|item| block_of(item, &answer.stop)).collect(),
        stop_reason,
        stop_sequence,
        usage: to_usage(answer.usage),
    }
}

/// Converts a response item to a Messages content block. Returns `None` for a tool call whose arguments are incomplete
/// because the response reached its token limit.
fn block_of(item: &ResponseItem, stop: &StopReason) -> Option<OutputBlock> {
    Some(match item.clone() {
        ResponseItem::Reasoning(thinking) => {
            OutputBlock::Thinking { signature: signature(&thinking), thinking }
        }
        ResponseItem::Text(text) => OutputBlock::Text { text, citations: None },
        ResponseItem::ToolCall(call) if *stop == StopReason::Length && !call.has_object() => return None,
        ResponseItem::ToolCall(call) => {
            OutputBlock::ToolUse { input: call.arguments_object(), id: call.id, name: call.name }
        }
    })
}

/// Returns a signature for reasoning. Clients send reasoning back only if it has one. The gateway never verifies it,
/// because the block contains the complete text.
fn signature(text: &str) -> String {
    blake3::hash(text.as_bytes()).to_hex().to_string()
}

/// Converts the reason why a model stopped.
fn to_stop(stop: &StopReason) -> api::AnthropicMessageDeltaBody {
    let (reason, stop_sequence) = match stop {
        StopReason::EndOfTurn => (api::AnthropicStopReason::EndTurn, None),
        StopReason::ToolCalls => (api::AnthropicStopReason::ToolUse, None),
        StopReason::Length => (api::AnthropicStopReason::MaxTokens, None),
        StopReason::StopSequence(text) => (api::AnthropicStopReason::StopSequence, Some(text.clone())),
    };
    api::AnthropicMessageDeltaBody { stop_reason: Some(reason), stop_sequence }
}

/// Converts the token counts. In Messages, the input tokens include neither the cached ones nor those that were written to
/// the cache.
fn to_usage(usage: Usage) -> api::AnthropicUsage {
    // The last token always counts as input. Claude Code ignores a final count of 0, adds the whole prompt from the first
    // event to the cached tokens, and then compacts a conversation that fills only half its window.
    let cacheable_tokens = usage.prompt_tokens.saturating_sub(1);
    let cached_tokens = usage.cached_tokens.min(cacheable_tokens);
    let written_tokens = usage.written_tokens.min(cacheable_tokens - cached_tokens);
    api::AnthropicUsage {
        input_tokens: to_u32(usage.prompt_tokens - cached_tokens - written_tokens),
        cache_read_input_tokens: Some(to_u32(cached_tokens)),
        cache_creation_input_tokens: Some(to_u32(written_tokens)),
        output_tokens: to_u32(usage.output_tokens),
    }
}

/// Writes the events of a message. One content block is open at a time.
#[derive(Default)]
pub(super) struct MessagesEncoder {
    /// Number of blocks that have started. The last one is open.
    block_count: u32,
}

impl MessagesEncoder {
    /// Counts a new content block, and returns the event that starts it. The block's kind follows from `event`, which is its
    /// first output. The block starts empty, and the caller sends the output as a delta.
    fn open(&mut self, event: &OutputEvent) -> StreamEvent {
        let content_block = match event {
            OutputEvent::Reasoning(_) => OutputBlock::Thinking { thinking: "".into(), signature: "".into() },
            OutputEvent::ToolCall(call) => {
                OutputBlock::ToolUse { id: call.id.clone(), name: call.name.clone(), input: json!({}) }
            }
            _ => OutputBlock::Text { text: "".into(), citations: None },
        };
        let index = self.block_count;
        self.block_count += 1;
        StreamEvent::ContentBlockStart { index, content_block }
    }

    /// Returns the events that end the open block, if there is one. `item` is its complete content.
    fn close(&self, item: Option<&ResponseItem>) -> Vec<StreamEvent> {
        let Some(index) = self.block_count.checked_sub(1) else { return Vec::new() };
        let mut events = Vec::new();
        match item {
            Some(ResponseItem::Reasoning(text)) => {
                let delta = Delta::SignatureDelta { signature: signature(text) };
                events.push(StreamEvent::ContentBlockDelta { index, delta });
            }
            // `to_delta` has not streamed these arguments.
            Some(ResponseItem::ToolCall(call)) if !call.begins_object() => {
                let delta = Delta::InputJsonDelta { partial_json: call.arguments_object().to_string() };
                events.push(StreamEvent::ContentBlockDelta { index, delta });
            }
            _ => {}
        }
        events.push(StreamEvent::ContentBlockStop { index });
        events
    }
}

/// Converts a model output `event` to a delta for the open content block; `None` if there is nothing to send yet. The
/// `answer` must contain the event already.
fn to_delta(event: &OutputEvent, answer: &ModelResponse) -> Option<Delta> {
    match event {
        OutputEvent::Reasoning(text) => Some(Delta::ThinkingDelta { thinking: text.clone() }),
        OutputEvent::Text(text) => Some(Delta::TextDelta { text: text.clone() }),
        OutputEvent::Arguments(text) => match answer.items.last() {
            Some(ResponseItem::ToolCall(call)) if call.begins_object() => {
                Some(Delta::InputJsonDelta { partial_json: text.clone() })
            }
            // Arguments that do not start like an object are sent as an object when their block ends.
            _ => None,
        },
        OutputEvent::ToolCall(_) => None,
    }
}

fn encode(event: StreamEvent) -> Event {
    typed_event(&json!(event))
}

impl EventEncoder for MessagesEncoder {
    fn start(&mut self, answer: &ModelResponse) -> Vec<Event> {
        let message = api::AnthropicMessageResponse { stop_reason: None, ..to_message(answer) };
        vec![encode(StreamEvent::MessageStart { message })]
    }

    fn push(&mut self, event: &OutputEvent, answer: &ModelResponse) -> Vec<Event> {
        let mut events = Vec::new();
        // The event belongs to the last item, which starts with it if there are more items than blocks.
        if to_u32(answer.items.len()) > self.block_count {
            let previous_item = answer.items.iter().nth_back(1);
            events = self.close(previous_item);
            events.push(self.open(event));
        }
        if let Some(delta) = to_delta(event, answer) {
            events.push(StreamEvent::ContentBlockDelta { index: self.block_count - 1, delta });
        }
        events.into_iter().map(encode).collect()
    }

    fn finish(&mut self, answer: &ModelResponse) -> Vec<Event> {
        let mut events = self.close(answer.items.last());
        let usage = to_usage(answer.usage);
        events.push(StreamEvent::MessageDelta { delta: to_stop(&answer.stop), usage });
        events.push(StreamEvent::MessageStop {});
        events.into_iter().map(encode).collect()
    }

    fn fail(&mut self, error: &ApiError, _: &ModelResponse) -> Vec<Event> {
        vec![typed_event(&error.to_body(Protocol::Messages))]
    }

    fn ping(&mut self, _: &ModelResponse) -> Vec<Event> {
        vec![encode(StreamEvent::Ping {})]
    }
}
