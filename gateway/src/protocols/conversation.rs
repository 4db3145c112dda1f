//! A prompt in the form that all protocols share: an ordered list of typed items.
//!
//! Each item records the client message that it comes from, so that a change in a prompt can be traced back to that message.
//! Reasoning and tool calls keep the order, and arguments the raw text, that the model generated.

use std::collections::HashMap;

use serde_json::{Map, Value, json};

use super::{ApiError, JSON_VALUES_MAX, Protocol, parse_bounded, parse_json};

/// Maximum tools in a request, and maximum tools that a session remembers.
pub const TOOLS_MAX: usize = 1_024;
/// Prefix of a line that Claude Code puts before its instructions. It differs between sessions, and so would all tokens after
/// it.
pub const ATTRIBUTION: &str = "x-anthropic-billing-header:";

/// The prompt of a request.
#[derive(Debug, Clone, Default)]
pub struct Conversation {
    /// The tools that the model may call, in the order in which the template renders them.
    pub tools: Vec<ToolDefinition>,
    /// Everything else, in the order of the conversation.
    pub items: Vec<Item>,
}

/// A part of a conversation.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Item {
    /// The message's index in the client's request; `None` for instructions outside the messages.
    pub message: Option<usize>,
    /// The kind and the content of the item.
    pub content: ItemContent,
    /// The message fields that the engine receives unchanged, such as `name`. An item with fields, even empty ones, starts a
    /// message.
    pub fields: Option<Map<String, Value>>,
}

impl Item {
    /// Returns an item without further fields.
    pub const fn new(message: Option<usize>, content: ItemContent) -> Self {
        Self { message, content, fields: None }
    }
}

/// One step of a conversation, such as instructions, a tool call or a tool's result.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum ItemContent {
    /// Instructions, where the client placed them.
    System(Vec<Part>),
    /// Input of a user.
    User(Vec<Part>),
    /// Reasoning of the model.
    Reasoning(String),
    /// Text that the model generated.
    Text(String),
    /// A call of a tool by the model.
    ToolCall(ToolCall),
    /// What a tool returned.
    ToolResult {
        /// Id of the tool call that this result belongs to.
        call_id: String,
        /// The text and media that the tool returned.
        parts: Vec<Part>,
    },
}

/// One part of a user input or a tool result.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Part {
    /// Plain text.
    Text(String),
    /// An image, audio or video, in the form of chat completions. Engines process it.
    Media(Value),
    /// In a tool's result: the name of a tool with `defer_loading`, whose definition the template shows at this place.
    ToolReference(String),
}

/// A model's request that the client runs a tool with certain arguments.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ToolCall {
    /// The id by which the result of the tool refers to this call.
    pub id: String,
    /// Name of the tool, as the model knows it.
    pub name: String,
    /// The arguments as JSON, exactly as the model generated them.
    pub arguments: String,
}

/// A tool that the model may call.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ToolDefinition {
    /// The name, without the namespace.
    pub name: String,
    /// The namespace of clients that group their tools.
    pub namespace: Option<String>,
    /// The other fields of the function in chat completions, such as `description`, `parameters` and `strict`.
    pub function: Map<String, Value>,
    /// Whether the client expects free text instead of JSON. The model then generates it as the argument
    /// [`FREE_TEXT_ARGUMENT`].
    pub takes_free_text: bool,
}

/// The only argument of tools that take free text.
pub const FREE_TEXT_ARGUMENT: &str = "input";

impl ToolCall {
    /// Parses the arguments as a JSON object. Empty or null arguments yield an empty object. Any other text that is not an
    /// object is wrapped as `{"INVALID_JSON": text}`, so that the model sees its mistake.
    pub fn arguments_object(&self) -> Value {
        let parsed = match parse_json(self.arguments.as_bytes()) {
            // Some models encode the object twice.
            Ok(Value::String(inner)) => parse_json(inner.as_bytes()),
            other => other,
        };
        match parsed {
            Ok(object @ Value::Object(_)) => object,
            Ok(Value::Null) => json!({}),
            _ if self.arguments.trim().is_empty() => json!({}),
            _ => json!({ "INVALID_JSON": self.arguments }),
        }
    }

    /// Whether the arguments start like an object.
    pub(super) fn begins_object(&self) -> bool {
        self.arguments.trim_start().starts_with('{')
    }

    /// Whether the arguments are a complete object.
    pub(super) fn has_object(&self) -> bool {
        parse_bounded::<Map<String, Value>>(self.arguments.as_bytes(), JSON_VALUES_MAX).is_ok()
    }
}

impl ToolDefinition {
    /// The name that the model sees. It is unique, even if two namespaces have a tool with the same name.
    pub fn model_name(&self) -> String {
        match &self.namespace {
            Some(namespace) => format!("{namespace}__{}", self.name),
            None => self.name.clone(),
        }
    }

    /// Returns the definition in chat completions format.
    pub fn to_json(&self) -> Value {
        let mut function = Map::new();
        function.insert("name".to_owned(), self.model_name().into());
        function.extend(self.function.clone());
        object([("type", "function".into()), ("function", function.into())])
    }
}

impl Conversation {
    /// Whether any item has an image or other media.
    pub fn has_media(&self) -> bool {
        self.items.iter().any(|item| item.content.has_media())
    }

    /// Returns a copy of the conversation without its items. Response encoders need only the tools.
    pub fn only_tools(&self) -> Self {
        Self { tools: self.tools.clone(), items: Vec::new() }
    }

    /// Returns the definition of the tool with this [`ToolDefinition::model_name`].
    pub fn tool(&self, model_name: &str) -> Option<&ToolDefinition> {
        self.tools.iter().find(|tool| tool.model_name() == model_name)
    }

    /// Sorts the tool results that follow a response into call order. Many templates do not show call ids, so the model can
    /// match results to calls only by their order.
    ///
    /// Ids may repeat, and a call may have several results.
    ///
    /// # Errors
    /// [`ApiError`]: a call has no result, or a result has no call.
    pub fn pair_results(&mut self) -> Result<(), ApiError> {
        let mut results = self.match_results()?;
        let places: Vec<usize> = results.iter().map(|result| result.index).collect();
        results.sort_unstable();

        // Only the results move, among the places that they occupy.
        let mut sorted_items = Vec::with_capacity(results.len());
        for result in results {
            let placeholder = Item::new(None, ItemContent::Text(String::new()));
            sorted_items.push(std::mem::replace(&mut self.items[result.index], placeholder));
        }
        for (place, item) in places.into_iter().zip(sorted_items) {
            self.items[place] = item;
        }
        Ok(())
    }

    /// Finds each result's call, and returns the results in their current order. Returns the same errors as
    /// [`pair_results`](Self::pair_results).
    fn match_results(&self) -> Result<Vec<MatchedResult>, ApiError> {
        let mut calls_by_id: HashMap<&str, CallsWithId> = HashMap::new();
        let mut results = Vec::new();
        let mut last_generated_index = 0;
        for (index, item) in self.items.iter().enumerate() {
            match &item.content {
                ItemContent::ToolCall(call) => {
                    let calls = calls_by_id.entry(call.id.as_str()).or_default();
                    calls.last_index = index;
                    calls.missing_results += 1;
                }
                ItemContent::ToolResult { call_id, .. } => {
                    let Some(calls) = calls_by_id.get_mut(call_id.as_str()) else {
                        return Err(ApiError::invalid(format!(
                            "the tool result `{call_id:.256}` has no call; send the call before it, or remove the result"
                        )));
                    };
                    calls.missing_results = calls.missing_results.saturating_sub(1);
                    results.push(MatchedResult {
                        turn: last_generated_index,
                        call_index: calls.last_index,
                        index,
                    });
                }
                _ => {}
            }
            if item.content.is_generated() {
                last_generated_index = index;
            }
        }

        let unanswered = calls_by_id.into_iter().filter(|(_, calls)| calls.missing_results > 0);
        if let Some((id, _)) = unanswered.min_by_key(|(_, calls)| calls.last_index) {
            return Err(ApiError::invalid(format!(
                "the tool call `{id:.256}` has no result; send a result with this id after it, or remove the call"
            )));
        }
        Ok(results)
    }

    /// Replaces tool call arguments that are not a JSON object with [`ToolCall::arguments_object`], because engines refuse or
    /// drop such arguments. Valid arguments keep their exact text.
    pub fn repair_arguments(&mut self) {
        for item in &mut self.items {
            if let ItemContent::ToolCall(call) = &mut item.content
                && !call.has_object()
            {
                call.arguments = call.arguments_object().to_string();
            }
        }
    }

    /// Returns the number of system messages at the start.
    pub fn count_instructions(&self) -> usize {
        self.items.iter().take_while(|item| matches!(item.content, ItemContent::System(_))).count()
    }

    /// Marks where a new assistant message starts within consecutive generated items, so that the engine receives the
    /// messages that vLLM would derive from the client's request.
    ///
    /// In the Messages protocol, the client's own messages are kept. In Responses, a second reasoning or a second text starts
    /// a new message. A message with a tool call is never ended early, because the results must follow it directly.
    pub(super) fn separate_answers(&mut self, protocol: Protocol) {
        /// The content of the message so far.
        #[derive(Default)]
        struct Seen {
            message: Option<usize>,
            has_reasoning: bool,
            has_text: bool,
            has_call: bool,
        }

        let mut seen = Seen::default();
        for item in &mut self.items {
            if !item.content.is_generated() {
                seen = Seen::default();
                continue;
            }

            let begins_message = match (protocol, &item.content) {
                (Protocol::Messages, _) => seen.message.is_some() && seen.message != item.message,
                (_, ItemContent::Reasoning(_)) => seen.has_reasoning,
                (_, ItemContent::Text(_)) => seen.has_text,
                _ => false,
            };
            if begins_message && !seen.has_call {
                // An item with fields starts a message.
                item.fields = Some(Map::new());
                seen = Seen::default();
            }

            seen.message = item.message;
            match item.content {
                ItemContent::Reasoning(_) => seen.has_reasoning = true,
                ItemContent::Text(_) => seen.has_text = true,
                _ => seen.has_call = true,
            }
        }
    }

    /// Returns the messages in chat completions format, as vLLM translates them from the client's `protocol`.
    pub fn to_messages(&self, protocol: Protocol) -> Vec<Value> {
        let mut messages = Vec::new();
        for items in self.items.chunk_by(are_in_one_message) {
            messages.push(to_message(items, protocol));
            if let Some(references) = references_message(&items[0].content) {
                messages.push(references);
            }
        }
        messages
    }
}

/// The calls of a conversation that have one id.
#[derive(Default)]
struct CallsWithId {
    /// Index of the last such call among the items.
    last_index: usize,
    missing_results: usize,
}

/// A tool result, with its call's position. Results are sorted by these fields, in declaration order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct MatchedResult {
    /// Index of the last generated item before the result, which is equal for all results in a turn.
    turn: usize,
    call_index: usize,
    /// Index of the result among the items.
    index: usize,
}

impl ItemContent {
    /// Returns the parts of an input; `None` for what the model generated.
    pub fn parts_mut(&mut self) -> Option<&mut Vec<Part>> {
        match self {
            Self::System(parts) | Self::User(parts) | Self::ToolResult { parts, .. } => Some(parts),
            Self::Reasoning(_) | Self::Text(_) | Self::ToolCall(_) => None,
        }
    }

    /// Replaces each image or file by the text that `text_for` returns for its JSON.
    pub fn replace_media(&mut self, mut text_for: impl FnMut(&Value) -> String) {
        for part in self.parts_mut().into_iter().flatten() {
            if let Part::Media(media) = part {
                *part = Part::Text(text_for(media));
            }
        }
    }

    /// Returns the parts of an input; none for what the model generated.
    pub fn parts(&self) -> &[Part] {
        match self {
            Self::System(parts) | Self::User(parts) | Self::ToolResult { parts, .. } => parts,
            Self::Reasoning(_) | Self::Text(_) | Self::ToolCall(_) => &[],
        }
    }

    /// Returns a copy of the content with only its first `count` parts; `None` if it has at most `count` parts, so that
    /// nothing would be removed.
    pub fn shortened(&self, count: usize) -> Option<Self> {
        if count >= self.parts().len() {
            return None;
        }
        let mut shortened = self.clone();
        shortened.parts_mut()?.truncate(count);
        Some(shortened)
    }

    /// Whether the item has an image or other media, which an engine has to process.
    pub fn has_media(&self) -> bool {
        self.parts().iter().any(|part| matches!(part, Part::Media(_)))
    }

    /// Whether the model generated this content.
    pub fn is_generated(&self) -> bool {
        matches!(self, Self::Reasoning(_) | Self::Text(_) | Self::ToolCall(_))
    }

    /// The role of the message that contains this content.
    pub fn role(&self) -> &'static str {
        match self {
            Self::System(_) => "system",
            Self::User(_) => "user",
            Self::ToolResult { .. } => "tool",
            Self::Reasoning(_) | Self::Text(_) | Self::ToolCall(_) => "assistant",
        }
    }
}

/// Whether an item continues the message of the item before it. Only what the model generated shares a message.
fn are_in_one_message(previous: &Item, item: &Item) -> bool {
    previous.content.is_generated() && item.content.is_generated() && item.fields.is_none()
}

/// Converts one message's `items` to a chat completions message. `items` is either a single input (instructions, a user's
/// message or a tool's result), or the generated items from one response. It must not be empty.
fn to_message(items: &[Item], protocol: Protocol) -> Value {
    let first = &items[0];
    let role = ("role", first.content.role().into());
    let mut message = match &first.content {
        ItemContent::ToolResult { call_id, parts } => {
            object([role, ("tool_call_id", call_id.as_str().into()), ("content", content_of(parts))])
        }
        ItemContent::System(parts) if protocol == Protocol::Messages => {
            object([role, ("content", join_instructions(parts))])
        }
        ItemContent::System(parts) | ItemContent::User(parts) => {
            object([role, ("content", content_of(parts))])
        }
        ItemContent::Reasoning(_) | ItemContent::Text(_) | ItemContent::ToolCall(_) => {
            assistant_message(items)
        }
    };
    if let Some(unchanged) = &first.fields {
        for (name, value) in unchanged {
            message[name] = value.clone();
        }
    }
    message
}

/// Returns an object with these fields. `json!` would copy their values.
fn object<const N: usize>(fields: [(&str, Value); N]) -> Value {
    fields.into_iter().collect()
}

/// Returns a message's content, without tool references: a string for a single text, or else a list of parts.
fn content_of(parts: &[Part]) -> Value {
    if let [Part::Text(text)] = parts {
        return text.as_str().into();
    }
    let mut content = Vec::new();
    for part in parts {
        match part {
            Part::Text(text) => content.push(text_part(text)),
            Part::Media(media) => content.push(media.clone()),
            Part::ToolReference(_) => {}
        }
    }
    if content.is_empty() { "".into() } else { content.into() }
}

fn text_part(text: &str) -> Value {
    object([("type", "text".into()), ("text", text.into())])
}

/// Returns the `content` of a system message in the protocol Messages. The texts are joined without a separator, as vLLM
/// does. If a part is no text, the parts stay separate.
fn join_instructions(parts: &[Part]) -> Value {
    let mut joined = String::new();
    for part in parts {
        match part {
            // Claude Code's billing line is left out. vLLM removes that line up to the line break, so after joining it
            // would also remove the start of the next block.
            Part::Text(text) if parts.len() > 1 && text.starts_with(ATTRIBUTION) => {
                joined.push_str(text.split_once('\n').unwrap_or_default().1);
            }
            Part::Text(text) => joined.push_str(text),
            _ => return content_of(parts),
        }
    }
    joined.into()
}

/// Returns the additional `tool` message that lists the deferred tools to which a tool's result refers; `None` if the
/// `content` is no result, or has no references. The message follows that of the result itself.
fn references_message(content: &ItemContent) -> Option<Value> {
    let ItemContent::ToolResult { call_id, parts } = content else { return None };
    let mut references = Vec::new();
    for part in parts {
        if let Part::ToolReference(name) = part {
            references.push(json!({ "type": "tool_reference", "name": name }));
        }
    }
    if references.is_empty() {
        return None;
    }
    Some(json!({ "role": "tool", "tool_call_id": call_id, "content": references }))
}

/// Returns the message for everything that the model generated in one turn.
fn assistant_message(turn: &[Item]) -> Value {
    let mut reasoning = Vec::new();
    let mut texts = Vec::new();
    let mut calls = Vec::new();
    for item in turn {
        match &item.content {
            ItemContent::Reasoning(part) => reasoning.push(part.as_str()),
            ItemContent::Text(part) if !part.is_empty() => texts.push(Part::Text(part.clone())),
            ItemContent::ToolCall(call) => {
                let function = json!({ "name": call.name, "arguments": call.arguments });
                calls.push(object([
                    ("id", call.id.as_str().into()),
                    ("type", "function".into()),
                    ("function", function),
                ]));
            }
            _ => {}
        }
    }

    let mut message = object([("role", "assistant".into()), ("content", content_of(&texts))]);
    if !reasoning.is_empty() {
        // vLLM's `/tokenize` reads only the first name, and SGLang only the second.
        message["reasoning"] = reasoning.concat().into();
        message["reasoning_content"] = reasoning.concat().into();
    }
    if !calls.is_empty() {
        message["tool_calls"] = calls.into();
    }
    message
}

/// Joins the texts among the `parts` with line breaks, and drops all other parts. It serves messages in which engines
/// accept no media.
pub(crate) fn text_of(parts: &[Part]) -> String {
    let texts = parts.iter().filter_map(|part| match part {
        Part::Text(text) => Some(text.as_str()),
        Part::Media(_) | Part::ToolReference(_) => None,
    });
    texts.collect::<Vec<_>>().join("\n")
}
