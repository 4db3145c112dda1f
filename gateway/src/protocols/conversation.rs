//! A prompt in the form that all protocols share: an ordered list of typed items.
//!
//! Each item records the message of the client's request that it comes from, so that a change in a prompt can be traced
//! back to that message. The order of reasoning and tool calls, and the raw text of arguments, are those in which the
//! model generated them.

use std::collections::HashMap;

use serde_json::{Map, Value, json};

use super::ApiError;

/// Limit of the tools of a request, and of those that a session remembers.
pub const TOOLS_MAX: usize = 1_024;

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
    /// Index of the message in the client's request; `None` for instructions outside of the messages.
    pub message: Option<usize>,
    /// The kind and the content of the item.
    pub content: ItemContent,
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
    /// Text that the model answered.
    Text(String),
    /// A call of a tool by the model.
    ToolCall(ToolCall),
    /// What a tool returned.
    ToolResult {
        /// Id of the tool call that this result answers.
        call_id: String,
        /// The text and media that the tool returned.
        parts: Vec<Part>,
    },
}

/// A part of the input of a user, or of a tool's result.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Part {
    /// Plain text.
    Text(String),
    /// An image, audio or video, in the form of chat completions. Engines process it.
    Media(Value),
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
    /// The description for the model.
    pub description: Option<String>,
    /// JSON schema of the arguments.
    pub parameters: Value,
    /// Whether the client expects free text instead of JSON. The model then generates it as the argument
    /// [`FREE_TEXT_ARGUMENT`].
    pub takes_free_text: bool,
}

/// The only argument of tools that take free text.
pub const FREE_TEXT_ARGUMENT: &str = "input";

impl ToolCall {
    /// Returns the arguments as an object. Other text becomes the value of `INVALID_JSON`, so that the model sees its mistake.
    pub fn arguments_object(&self) -> Value {
        let parsed = match serde_json::from_str(&self.arguments) {
            // Some models encode the object twice.
            Ok(Value::String(inner)) => serde_json::from_str(&inner),
            other => other,
        };
        match parsed {
            Ok(object @ Value::Object(_)) => object,
            Ok(Value::Null) => json!({}),
            _ if self.arguments.trim().is_empty() => json!({}),
            _ => json!({ "INVALID_JSON": self.arguments }),
        }
    }

    /// Whether the arguments begin like an object.
    pub(super) fn begins_object(&self) -> bool {
        self.arguments.trim_start().starts_with('{')
    }

    /// Whether the arguments are a complete object.
    pub(super) fn has_object(&self) -> bool {
        self.begins_object() && serde_json::from_str::<serde::de::IgnoredAny>(&self.arguments).is_ok()
    }
}

impl ToolDefinition {
    /// The name that the model sees. It is unique, also if two namespaces have a tool with the same name.
    pub fn model_name(&self) -> String {
        match &self.namespace {
            Some(namespace) => format!("{namespace}__{}", self.name),
            None => self.name.clone(),
        }
    }

    /// The definition in the form of chat completions, which templates read.
    pub fn to_template(&self) -> Value {
        let mut function = Map::new();
        function.insert("name".into(), self.model_name().into());
        if let Some(description) = &self.description {
            function.insert("description".into(), description.clone().into());
        }
        function.insert("parameters".into(), self.parameters.clone());
        object([("type", "function".into()), ("function", function.into())])
    }
}

impl Conversation {
    /// Returns a conversation with only the tools, on which the form of an answer depends.
    pub fn only_tools(&self) -> Self {
        Self { tools: self.tools.clone(), items: Vec::new() }
    }

    /// Returns the definition of the tool with this [`ToolDefinition::model_name`].
    pub fn tool(&self, model_name: &str) -> Option<&ToolDefinition> {
        self.tools.iter().find(|tool| tool.model_name() == model_name)
    }

    /// Sorts the results of each turn in the order of their calls, because many templates do not show ids.
    ///
    /// Ids may repeat, and a call may have several results.
    ///
    /// # Errors
    /// [`ApiError`]: a call has no result, or a result has no call.
    pub fn pair_results(&mut self) -> Result<(), ApiError> {
        // For each id, the index of its last call and the number of missing results.
        let mut calls: HashMap<&str, (usize, usize)> = HashMap::new();
        let (mut turn, mut results) = (0, Vec::new());
        for (index, item) in self.items.iter().enumerate() {
            match &item.content {
                ItemContent::ToolCall(call) => {
                    let entry = calls.entry(call.id.as_str()).or_default();
                    *entry = (index, entry.1 + 1);
                }
                ItemContent::ToolResult { call_id, .. } => {
                    let Some((call, missing)) = calls.get_mut(call_id.as_str()) else {
                        return Err(ApiError::invalid(format!(
                            "the tool result `{call_id:.256}` has no call; send the call before it, or remove the result"
                        )));
                    };
                    *missing = missing.saturating_sub(1);
                    results.push((turn, *call, index));
                }
                _ => {}
            }
            if item.content.is_generated() {
                turn = index;
            }
        }
        let unanswered = calls.into_iter().filter(|(_, (_, missing))| *missing > 0);
        if let Some((id, _)) = unanswered.min_by_key(|(_, (index, _))| *index) {
            return Err(ApiError::invalid(format!(
                "the tool call `{id:.256}` has no result; send a result with this id after it, or remove the call"
            )));
        }
        let places: Vec<usize> = results.iter().map(|(.., index)| *index).collect();
        results.sort_unstable();
        let empty = || Item { message: None, content: ItemContent::Text(String::new()) };
        let sorted: Vec<Item> =
            results.iter().map(|(.., index)| std::mem::replace(&mut self.items[*index], empty())).collect();
        for (place, item) in places.into_iter().zip(sorted) {
            self.items[place] = item;
        }
        Ok(())
    }

    /// Returns a copy in which all calls have a [`ToolCall::arguments_object`]; `None` if they all have an object already.
    pub fn with_object_arguments(&self) -> Option<Self> {
        let mut copy = None;
        for (index, item) in self.items.iter().enumerate() {
            if let ItemContent::ToolCall(call) = &item.content
                && !call.has_object()
            {
                let call = ToolCall { arguments: call.arguments_object().to_string(), ..call.clone() };
                copy.get_or_insert_with(|| self.clone()).items[index].content = ItemContent::ToolCall(call);
            }
        }
        copy
    }

    /// Whether the conversation has results of tools after the last answer of the model.
    pub fn ends_with_results(&self) -> bool {
        let mut new = self.items.iter().rev().take_while(|item| !item.content.is_generated());
        new.any(|item| matches!(item.content, ItemContent::ToolResult { .. }))
    }

    /// Whether an engine has to process images or other media.
    pub fn has_media(&self) -> bool {
        self.items.iter().any(|item| match &item.content {
            ItemContent::System(parts) | ItemContent::User(parts) | ItemContent::ToolResult { parts, .. } => {
                parts.iter().any(|part| matches!(part, Part::Media(_)))
            }
            _ => false,
        })
    }

    /// Returns the messages in the form of chat completions, which templates read.
    pub fn to_messages(&self) -> Vec<Value> {
        let mut messages = Vec::new();
        for turn in self.items.chunk_by(|a, b| a.content.is_generated() == b.content.is_generated()) {
            if turn[0].content.is_generated() {
                messages.push(assistant_message(turn));
                continue;
            }
            messages.append(&mut input_messages(turn));
        }
        messages
    }
}

impl ItemContent {
    /// Whether the model generated it.
    pub fn is_generated(&self) -> bool {
        matches!(self, Self::Reasoning(_) | Self::Text(_) | Self::ToolCall(_))
    }

    /// The role of the message that contains it.
    pub fn role(&self) -> &'static str {
        match self {
            Self::System(_) => "system",
            Self::User(_) => "user",
            Self::ToolResult { .. } => "tool",
            Self::Reasoning(_) | Self::Text(_) | Self::ToolCall(_) => "assistant",
        }
    }

    /// Returns the message of an item that the model did not generate.
    fn into_message(self) -> Value {
        let role = ("role", self.role().into());
        match self {
            Self::ToolResult { call_id, parts } => {
                object([role, ("tool_call_id", call_id.into()), ("content", content_of(parts))])
            }
            Self::System(parts) | Self::User(parts) => object([role, ("content", content_of(parts))]),
            Self::Reasoning(_) | Self::Text(_) | Self::ToolCall(_) => Value::Null,
        }
    }
}

/// Returns the messages between two turns of the model.
///
/// Templates expect the results of tools directly after the calls. Instructions that a client inserts there become a part of
/// the last result: as a message of their own, they would begin a new turn in some templates, which then leave out the
/// reasoning before it.
fn input_messages(turn: &[Item]) -> Vec<Value> {
    let is_result = |item: &&Item| matches!(item.content, ItemContent::ToolResult { .. });
    let (results, others): (Vec<&Item>, Vec<&Item>) = turn.iter().partition(is_result);
    let mut contents: Vec<ItemContent> = results.into_iter().map(|item| item.content.clone()).collect();
    let mut others = others.into_iter().map(|item| &item.content).peekable();
    let is_system = |content: &&ItemContent| matches!(content, ItemContent::System(_));
    if let Some(ItemContent::ToolResult { parts, .. }) = contents.last_mut()
        && others.peek().is_some_and(is_system)
    {
        let mut text = text_of(parts);
        while let Some(ItemContent::System(added)) = others.next_if(is_system) {
            text.push_str("\n\n");
            text.push_str(&text_of(added));
        }
        parts.retain(|part| matches!(part, Part::Media(_)));
        parts.insert(0, Part::Text(text));
    }
    contents.extend(others.cloned());
    contents.into_iter().map(ItemContent::into_message).collect()
}

/// Returns an object with these fields. `json!` would copy their values.
fn object<const N: usize>(fields: [(&str, Value); N]) -> Value {
    fields.into_iter().collect()
}

fn content_of(mut parts: Vec<Part>) -> Value {
    match parts.as_mut_slice() {
        [] => "".into(),
        [Part::Text(text)] => std::mem::take(text).into(),
        _ => parts
            .into_iter()
            .map(|part| match part {
                Part::Text(text) => object([("type", "text".into()), ("text", text.into())]),
                Part::Media(media) => media,
            })
            .collect(),
    }
}

/// Returns the message for everything that the model generated in one turn.
///
/// Reasoning in several places becomes a list, in which the n-th entry stands before the n-th tool call.
fn assistant_message(turn: &[Item]) -> Value {
    let (mut text, mut calls, mut reasoning) = (String::new(), Vec::new(), vec![String::new()]);
    for item in turn {
        match &item.content {
            ItemContent::Reasoning(part) => reasoning[calls.len()].push_str(part),
            ItemContent::Text(part) => text.push_str(part),
            ItemContent::ToolCall(call) => {
                let function = json!({ "name": call.name, "arguments": call.arguments });
                calls.push(object([
                    ("id", call.id.as_str().into()),
                    ("type", "function".into()),
                    ("function", function),
                ]));
                reasoning.push(String::new());
            }
            _ => {}
        }
    }
    let mut message = Map::new();
    message.insert("role".into(), "assistant".into());
    message.insert("content".into(), text.into());
    match reasoning.iter().rposition(|part| !part.is_empty()) {
        None => {}
        Some(0) => {
            message.insert("reasoning_content".into(), reasoning.swap_remove(0).into());
        }
        Some(_) => {
            message.insert("reasoning_content".into(), reasoning.into());
        }
    }
    if !calls.is_empty() {
        message.insert("tool_calls".into(), calls.into());
    }
    Value::Object(message)
}

/// Returns the text of a content, for places where engines accept no media.
pub(crate) fn text_of(parts: &[Part]) -> String {
    let texts = parts.iter().filter_map(|part| match part {
        Part::Text(text) => Some(text.as_str()),
        Part::Media(_) => None,
    });
    texts.collect::<Vec<_>>().join("\n")
}
