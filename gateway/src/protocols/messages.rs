//! Messages: <https://docs.claude.com/en/api/messages>.

use std::collections::HashMap;

use axum::response::sse::Event;
use dynamo_protocols::types::anthropic::{
    self as api, AnthropicContentBlock as InputBlock, AnthropicDelta as Delta,
    AnthropicResponseContentBlock as OutputBlock, AnthropicRole as Role, AnthropicStreamEvent as StreamEvent,
};
use serde_json::{Map, Value, json};

use super::{
    Answer, AnswerItem, ApiError, EventEncoder, Fields, GenerateRequest, OutputEvent, Protocol, ReplyOptions,
    StopReason, ToolChoice, Usage, format_arguments, new_id, parse_part, parse_parts, to_u32, typed_event,
};
use crate::protocols::conversation::{Conversation, Item, ItemContent, ToolCall, ToolDefinition};
use crate::protocols::hints::{RequestHints, RetainedPrefix};

/// Parses a request.
///
/// # Errors
/// [`ApiError`], which names the invalid field.
pub fn parse(body: Value) -> Result<GenerateRequest, ApiError> {
    let mut fields = Fields::new(body, "the request")?;
    let mut parser = Parser::default();
    for tool in fields.list("tools")? {
        parser.read_tool(tool)?;
    }
    let system = fields.take("system").unwrap_or_default();
    parser.read_content(None, &Role::System, system)?;
    let messages = fields.list("messages")?;
    if messages.is_empty() {
        return Err(ApiError::invalid("`messages` is empty"));
    }
    for (index, message) in messages.into_iter().enumerate() {
        let mut message = Fields::new(message, "a message")?;
        let (role, content) = (message.required("role")?, message.take("content").unwrap_or_default());
        parser.read_content(Some(index), &role, content)?;
    }
    let mut sampling = Map::new();
    fields.move_to(&mut sampling, super::chat::SAMPLING);
    fields.move_to(&mut sampling, &["max_tokens"]);
    if let Some(stop) = fields.take("stop_sequences") {
        sampling.insert("stop".into(), stop);
    }
    let mut template_arguments = HashMap::new();
    if let Some(thinking) = fields.take("thinking") {
        template_arguments.insert("enable_thinking".into(), (thinking["type"] != "disabled").into());
    }
    if let Some(mut output) = fields.take("output_config") {
        if let Some(effort) = output.get_mut("effort").map(Value::take).filter(Value::is_string) {
            template_arguments.insert("reasoning_effort".into(), effort);
        }
        if output["format"]["type"] == "json_schema" {
            let schema = json!({ "name": "answer", "schema": output["format"]["schema"] });
            let format = json!({ "type": "json_schema", "json_schema": schema });
            sampling.insert("response_format".into(), format);
        }
    }
    let mut hints = RequestHints::take_from(&mut fields);
    hints.retained.append(&mut parser.retained);
    let tool_choice = fields.take("tool_choice");
    let has_one_call_at_most =
        tool_choice.as_ref().is_some_and(|choice| choice["disable_parallel_tool_use"] == true);
    Ok(GenerateRequest {
        model: fields.required("model")?,
        conversation: parser.conversation,
        tool_choice: parse_tool_choice(tool_choice)?,
        sampling,
        template_arguments,
        is_streamed: fields.optional("stream")?.unwrap_or_default(),
        hints,
        reply: ReplyOptions { has_one_call_at_most, continues_last_text: true, ..ReplyOptions::default() },
        ignored: fields.into_unknown(),
    })
}

/// Collects the items of a conversation, and the places up to which the client wants it to be cached.
#[derive(Default)]
struct Parser {
    conversation: Conversation,
    retained: Vec<RetainedPrefix>,
}

impl Parser {
    fn read_tool(&mut self, tool: Value) -> Result<(), ApiError> {
        let mut tool = Fields::new(tool, "a tool")?;
        self.read_cache_control(tool.take("cache_control"));
        let api::AnthropicTool { name, tool_type, description, input_schema, .. } =
            tool.read("tools", &[])?;
        if let Some(kind) = tool_type.filter(|kind| kind != "custom") {
            return Err(ApiError::invalid(format!(
                "the tool {name:?} has the type {kind:?}, which only Anthropic's servers run; define it with an \
                 `input_schema`"
            )));
        }
        let parameters = input_schema.unwrap_or(json!({}));
        let tool = ToolDefinition { name, namespace: None, description, parameters, takes_free_text: false };
        self.conversation.tools.push(tool);
        Ok(())
    }

    fn read_content(&mut self, message: Option<usize>, role: &Role, content: Value) -> Result<(), ApiError> {
        let blocks = match content {
            Value::Null => return Ok(()),
            Value::Array(blocks) => blocks,
            // `json!` would copy the text.
            text => vec![Value::from_iter([("type", "text".into()), ("text", text)])],
        };
        for block in blocks {
            let mut block = Fields::new(block, "a content block")?;
            let marker = block.take("cache_control");
            if let Some(content) = read_block(role, block)? {
                self.push(message, content);
            }
            self.read_cache_control(marker);
        }
        Ok(())
    }

    /// Appends an item. Adjacent inputs of a message become one.
    fn push(&mut self, message: Option<usize>, content: ItemContent) {
        let items = &mut self.conversation.items;
        if let Some(last) = items.last_mut().filter(|last| last.message == message) {
            match (&mut last.content, content) {
                (ItemContent::System(parts), ItemContent::System(more))
                | (ItemContent::User(parts), ItemContent::User(more)) => parts.extend(more),
                (_, content) => items.push(Item { message, content }),
            }
        } else {
            items.push(Item { message, content });
        }
    }

    fn read_cache_control(&mut self, marker: Option<Value>) {
        if let Some(marker) = marker {
            let items = self.conversation.items.len();
            self.retained.push(RetainedPrefix::from_cache_control(items, &marker));
        }
    }
}

fn read_block(role: &Role, mut block: Fields) -> Result<Option<ItemContent>, ApiError> {
    Ok(Some(match (role, block.kind()) {
        (Role::Assistant, Some("thinking" | "text" | "tool_use")) => {
            match block.read("content", &[("text", ""), ("thinking", ""), ("signature", "")])? {
                InputBlock::Thinking { thinking, .. } => ItemContent::Reasoning(thinking),
                InputBlock::Text { text, .. } => ItemContent::Text(text),
                InputBlock::ToolUse { id, name, input, .. } => {
                    ItemContent::ToolCall(ToolCall { id, name, arguments: format_arguments(&input) })
                }
                _ => return Ok(None),
            }
        }
        // Other blocks of an assistant are dropped: another provider's encrypted reasoning, and calls that its servers
        // made.
        (Role::Assistant, _) => return Ok(None),
        (Role::User, Some("tool_result")) => ItemContent::ToolResult {
            call_id: block.required("tool_use_id")?,
            parts: parse_parts(block.take("content").unwrap_or_default())?,
        },
        (Role::User, _) => ItemContent::User(vec![parse_part(block.into_value())?]),
        (Role::System, _) => ItemContent::System(vec![parse_part(block.into_value())?]),
    }))
}

fn parse_tool_choice(choice: Option<Value>) -> Result<ToolChoice, ApiError> {
    let Some(choice) = choice else { return Ok(ToolChoice::Auto) };
    let api::AnthropicToolChoiceNamed { choice_type, name, .. } =
        Fields::new(choice, "`tool_choice`")?.read("tool_choice", &[("name", "")])?;
    Ok(match choice_type {
        api::AnthropicToolChoiceMode::Auto => ToolChoice::Auto,
        api::AnthropicToolChoiceMode::None => ToolChoice::None,
        api::AnthropicToolChoiceMode::Any => ToolChoice::Required,
        api::AnthropicToolChoiceMode::Tool if name.is_empty() => {
            return Err(ApiError::invalid("`tool_choice.name` is missing"));
        }
        api::AnthropicToolChoiceMode::Tool => ToolChoice::Named(name),
    })
}

/// Returns the body of an answer.
pub fn to_body(answer: &Answer) -> Value {
    json!(to_message(answer))
}

fn to_message(answer: &Answer) -> api::AnthropicMessageResponse {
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

/// Returns the block of an item; `None` for a call that the limit of tokens has cut off.
fn block_of(item: &AnswerItem, stop: &StopReason) -> Option<OutputBlock> {
    Some(match item.clone() {
        AnswerItem::Reasoning(thinking) => {
            OutputBlock::Thinking { signature: signature(&thinking), thinking }
        }
        AnswerItem::Text(text) => OutputBlock::Text { text, citations: None },
        AnswerItem::ToolCall(call) if *stop == StopReason::Length && !call.has_object() => return None,
        AnswerItem::ToolCall(call) => {
            OutputBlock::ToolUse { input: call.arguments_object(), id: call.id, name: call.name }
        }
    })
}

/// Returns a signature for reasoning. Clients send reasoning back only if it has one. The gateway never verifies it,
/// because the block contains the complete text.
fn signature(text: &str) -> String {
    blake3::hash(text.as_bytes()).to_hex().to_string()
}

fn to_stop(stop: &StopReason) -> api::AnthropicMessageDeltaBody {
    let (reason, stop_sequence) = match stop {
        StopReason::EndOfTurn => (api::AnthropicStopReason::EndTurn, None),
        StopReason::ToolCalls => (api::AnthropicStopReason::ToolUse, None),
        StopReason::Length => (api::AnthropicStopReason::MaxTokens, None),
        StopReason::StopSequence(text) => (api::AnthropicStopReason::StopSequence, Some(text.clone())),
    };
    api::AnthropicMessageDeltaBody { stop_reason: Some(reason), stop_sequence }
}

/// In this protocol the tokens of the prompt do not include the cached ones.
fn to_usage(usage: Usage) -> api::AnthropicUsage {
    api::AnthropicUsage {
        input_tokens: to_u32(usage.prompt_tokens - usage.cached_tokens),
        cache_read_input_tokens: Some(to_u32(usage.cached_tokens)),
        cache_creation_input_tokens: Some(0),
        output_tokens: to_u32(usage.output_tokens),
    }
}

/// Writes the events of a message. One content block is open at a time.
#[derive(Default)]
pub struct MessagesEncoder {
    /// Number of blocks so far.
    blocks: u32,
}

impl MessagesEncoder {
    /// Ends the open block. `block` is its complete content.
    fn close(&self, block: Option<&AnswerItem>) -> Vec<StreamEvent> {
        let Some(index) = self.blocks.checked_sub(1) else { return Vec::new() };
        let mut events = Vec::new();
        let delta = match block {
            Some(AnswerItem::Reasoning(text)) => Some(Delta::SignatureDelta { signature: signature(text) }),
            Some(AnswerItem::ToolCall(call)) if !call.begins_object() => {
                Some(Delta::InputJsonDelta { partial_json: call.arguments_object().to_string() })
            }
            _ => None,
        };
        events.extend(delta.map(|delta| StreamEvent::ContentBlockDelta { index, delta }));
        events.push(StreamEvent::ContentBlockStop { index });
        events
    }
}

fn encode(event: StreamEvent) -> Event {
    typed_event(&json!(event))
}

impl EventEncoder for MessagesEncoder {
    fn start(&mut self, answer: &Answer) -> Vec<Event> {
        let message = api::AnthropicMessageResponse { stop_reason: None, ..to_message(answer) };
        vec![encode(StreamEvent::MessageStart { message })]
    }

    fn push(&mut self, event: &OutputEvent, answer: &Answer) -> Vec<Event> {
        let mut events = Vec::new();
        // The event belongs to the last item, which begins with it if there are more items than blocks.
        if to_u32(answer.items.len()) > self.blocks {
            events = self.close(answer.items.iter().nth_back(1));
            let content_block = match event {
                OutputEvent::Reasoning(_) => {
                    OutputBlock::Thinking { thinking: "".into(), signature: "".into() }
                }
                OutputEvent::ToolCall(call) => {
                    OutputBlock::ToolUse { id: call.id.clone(), name: call.name.clone(), input: json!({}) }
                }
                _ => OutputBlock::Text { text: "".into(), citations: None },
            };
            events.push(StreamEvent::ContentBlockStart { index: self.blocks, content_block });
            self.blocks += 1;
        }
        let delta = match event.clone() {
            OutputEvent::Reasoning(thinking) => Some(Delta::ThinkingDelta { thinking }),
            OutputEvent::Text(text) => Some(Delta::TextDelta { text }),
            // Arguments that do not begin like an object are not streamed. They are sent as an object when their block
            // ends.
            OutputEvent::Arguments(partial_json) => {
                matches!(answer.items.last(), Some(AnswerItem::ToolCall(call)) if call.begins_object())
                    .then_some(Delta::InputJsonDelta { partial_json })
            }
            OutputEvent::ToolCall(_) | OutputEvent::CallDone => None,
        };
        events.extend(delta.map(|delta| StreamEvent::ContentBlockDelta { index: self.blocks - 1, delta }));
        events.into_iter().map(encode).collect()
    }

    fn finish(&mut self, answer: &Answer) -> Vec<Event> {
        let mut events = self.close(answer.items.last());
        events
            .push(StreamEvent::MessageDelta { delta: to_stop(&answer.stop), usage: to_usage(answer.usage) });
        events.push(StreamEvent::MessageStop {});
        events.into_iter().map(encode).collect()
    }

    fn fail(&mut self, error: &ApiError) -> Vec<Event> {
        vec![typed_event(&error.to_body(Protocol::Messages))]
    }

    fn ping(&self) -> Event {
        encode(StreamEvent::Ping {})
    }
}

/// Returns a new id of an answer. Clients repeat requests if ids are not unique.
pub fn new_answer_id() -> String {
    new_id("msg_")
}
