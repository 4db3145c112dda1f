//! Rewrites for messages that a chat template would refuse, leave out or move.
//!
//! The rewrites that a template needs are found by letting the engine render short conversations. Each rewrite changes a
//! message in place, so that a conversation's prompt remains a prefix of the next one.

use std::collections::{BTreeSet, HashMap};
use std::mem::take;

use serde_json::{Value, json};

use super::{ChatInput, probe};

/// Tool call id length that Mistral's templates require.
const SHORT_ID_BYTES: usize = 9;

/// A change to messages or tools. Multiple changes apply in declaration order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rewrite {
    /// Tool references become tool names appended to the result, and no tool is deferred.
    ReferencesAsText,
    /// The texts in a message of the assistant are joined.
    JoinTexts,
    /// Consecutive messages of the assistant are joined, up to the first one with calls.
    JoinAssistantMessages,
    /// Developer messages become system messages. vLLM would move all of them to the front.
    DeveloperAsSystem,
    /// All system messages become user messages.
    SystemAsUser,
    /// The system messages at the start are joined. Later ones become user messages.
    OneSystem,
    /// Consecutive user messages are joined.
    JoinUsers,
    /// User messages after the result of a tool are joined to the result.
    JoinUserToResult,
    /// The ids of calls have nine letters or digits.
    ShortIds,
    /// Each call has a message of its own, which its result follows.
    OneCall,
    /// Tools without a description or without parameters receive empty ones.
    CompleteTools,
}

/// Conversations, as for [`probe::messages`], each with the rewrite that is tried if a template does not show it.
const PROBES: [(&str, Rewrite); 13] = [
    ("user", Rewrite::CompleteTools),
    ("user user", Rewrite::JoinUsers),
    ("system user", Rewrite::SystemAsUser),
    ("system system user text system user system", Rewrite::OneSystem),
    ("developer user text developer user", Rewrite::DeveloperAsSystem),
    ("user call result", Rewrite::ShortIds),
    ("system user call result", Rewrite::SystemAsUser),
    ("user call call result result", Rewrite::OneCall),
    ("user call result user", Rewrite::JoinUserToResult),
    ("user text part user", Rewrite::JoinTexts),
    ("user text text user", Rewrite::JoinAssistantMessages),
    ("user text call result", Rewrite::JoinAssistantMessages),
    ("user call result reference", Rewrite::ReferencesAsText),
];

/// What renders the prompts of the probes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProbeRenderer {
    /// The engine that serves the model.
    Engine,
    /// The gateway's renderer with the files of the model. It joins some messages that an engine would not join.
    Files,
}

/// The rewrites that a template needs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rewrites(BTreeSet<Rewrite>);

impl Rewrites {
    /// Returns the rewrites for a template that cannot be examined. They leave at most one system message, at the
    /// start, which no template moves or refuses.
    pub(super) fn for_unknown_template() -> Self {
        Self([Rewrite::OneSystem].into())
    }

    /// Returns the rewrites that are applied as a precaution if an engine cannot return its prompt text. The engine's own
    /// code handles these kinds of messages, so the template alone does not show whether they are accepted.
    pub(super) fn for_unknown_engine() -> Self {
        Self(
            [
                Rewrite::ReferencesAsText,
                Rewrite::JoinTexts,
                Rewrite::JoinAssistantMessages,
                Rewrite::DeveloperAsSystem,
            ]
            .into(),
        )
    }

    /// Finds the rewrites that a chat template needs, by rendering the test conversations in [`PROBES`]. A rewrite is
    /// needed if the template refuses a conversation or renders it incompletely, and renders it completely after the
    /// rewrite.
    ///
    /// `render` returns the prompt of a conversation, or `None` if the template refuses it. `renderer` states whether
    /// `render` asks the engine or uses the gateway's files.
    pub(super) fn by_probing(
        renderer: ProbeRenderer,
        mut render: impl FnMut(ChatInput) -> Option<String>,
    ) -> Self {
        let mut needed = Self::default();
        for (script, rewrite) in PROBES {
            let mut extended = needed.clone();
            extended.0.insert(rewrite);
            let may_be_implicit = renderer == ProbeRenderer::Files
                && matches!(rewrite, Rewrite::JoinUsers | Rewrite::OneSystem);

            let is_needed = match needed.render_probe(script, rewrite, &mut render) {
                // The template fails without the rewrite, so the rewrite is needed if it helps.
                None => extended.render_probe(script, rewrite, &mut render).is_some(),
                // The gateway's renderer joins some messages by itself, which an engine would not do. It has done so if the
                // prompt is the same with the rewrite.
                Some(prompt) if may_be_implicit => {
                    extended.render_probe(script, rewrite, &mut render) == Some(prompt)
                }
                Some(_) => false,
            };
            if is_needed {
                needed = extended;
            }
        }
        needed
    }

    /// Applies these rewrites to the test conversation `script`, and returns its rendered prompt; `None` if the template
    /// refuses the conversation, or omits or reorders its items. `probed` is the rewrite that the conversation tests.
    fn render_probe(
        &self,
        script: &str,
        probed: Rewrite,
        render: &mut impl FnMut(ChatInput) -> Option<String>,
    ) -> Option<String> {
        let mut tools = probe::tools();
        // This rewrite matters only for a tool without a description and without parameters.
        if probed == Rewrite::CompleteTools {
            tools.push(json!({ "type": "function", "function": { "name": "bare" } }));
        }
        tools.extend(probe::referred_tool(script));

        let input = self.apply(ChatInput { messages: probe::messages(script), tools });
        render(input).filter(|prompt| probe::is_shown(script, prompt))
    }

    /// Adds the rewrites that another engine's template needs.
    pub fn extend(&mut self, other: &Self) {
        self.0.extend(&other.0);
    }

    /// Returns the rewritten messages and tools.
    pub fn apply(&self, mut input: ChatInput) -> ChatInput {
        for rewrite in &self.0 {
            input = rewrite.apply(input);
        }
        input
    }
}

impl Rewrite {
    /// Returns the messages and tools after this one rewrite. The variants of [`Rewrite`] describe the changes.
    fn apply(self, ChatInput { mut messages, mut tools }: ChatInput) -> ChatInput {
        match self {
            Self::ReferencesAsText => {
                join_references(&mut messages);
                for function in tools.iter_mut().filter_map(|tool| tool["function"].as_object_mut()) {
                    function.shift_remove("defer_loading");
                }
            }
            Self::JoinTexts => {
                for message in messages.iter_mut().filter(|message| message["role"] == "assistant") {
                    if let Some(text) = join_parts(message, "text", "text") {
                        message["content"] = text.into();
                    }
                }
            }
            Self::JoinAssistantMessages => messages = join_assistant_messages(messages),
            Self::DeveloperAsSystem => {
                change_role(&mut messages, |message| message["role"] == "developer", "system");
            }
            Self::SystemAsUser => replace_system_messages(&mut messages, 0),
            Self::OneSystem => {
                let leading_count = messages.iter().take_while(|message| is_system(message)).count();
                replace_system_messages(&mut messages, leading_count);
            }
            Self::JoinUsers => join_messages(&mut messages, "user", |message| message["role"] == "user"),
            Self::JoinUserToResult => {
                join_messages(&mut messages, "tool", |message| message["role"] == "user");
            }
            Self::ShortIds => shorten_ids(&mut messages),
            Self::OneCall => {
                // Each call must have one result.
                join_references(&mut messages);
                messages = split_calls(messages);
            }
            Self::CompleteTools => {
                for function in tools.iter_mut().filter_map(|tool| tool["function"].as_object_mut()) {
                    function.entry("description").or_insert("".into());
                    function.entry("parameters").or_insert(json!({ "type": "object", "properties": {} }));
                }
            }
        }
        ChatInput { messages, tools }
    }
}

/// Whether a message has system or developer instructions.
fn is_system(message: &Value) -> bool {
    message["role"] == "system" || message["role"] == "developer"
}

fn is_result(message: &Value) -> bool {
    message["role"] == "tool"
}

/// Sets the `role` of each message for which `is_changed` returns true.
fn change_role(messages: &mut [Value], is_changed: impl Fn(&Value) -> bool, role: &str) {
    for message in messages.iter_mut().filter(|message| is_changed(message)) {
        message["role"] = role.into();
    }
}

/// Rewrites a conversation for a template that accepts at most one system message, at the start.
///
/// The first `leading_count` messages, which must be system or developer messages, are joined into one. A later system
/// message is appended to the tool result before it, if there is one, and otherwise becomes a user message.
fn replace_system_messages(messages: &mut Vec<Value>, leading_count: usize) {
    // The leading messages may include developer messages. They become system messages, because the last step joins
    // only to that role.
    if leading_count > 1 {
        change_role(&mut messages[..leading_count], is_system, "system");
    }
    // As a user message, a reminder after a result would start a new turn, and templates drop reasoning from earlier turns.
    join_messages(messages, "tool", is_system);
    change_role(&mut messages[leading_count..], is_system, "user");
    join_messages(messages, "system", is_system);
}

/// Merges each message for which `is_joined` returns true into the preceding message, if the preceding message has the
/// role `previous_role`. The content is appended, and the merged message is removed.
fn join_messages(messages: &mut Vec<Value>, previous_role: &str, is_joined: impl Fn(&Value) -> bool) {
    // `dedup_by` removes `message` in place if the closure returns true.
    messages.dedup_by(|message, previous| {
        if previous["role"] != previous_role || !is_joined(message) {
            return false;
        }
        append(&mut previous["content"], message["content"].take());
        true
    });
}

/// Returns the tool names that a message refers to, one per line; `None` unless all the message's parts have the type
/// `tool_reference`.
pub(super) fn referred_names(message: &Value) -> Option<String> {
    join_parts(message, "tool_reference", "name")
}

/// Returns the `field` from each message part, one per line; `None` unless all parts have the type `kind`.
fn join_parts(message: &Value, kind: &str, field: &str) -> Option<String> {
    let mut lines = Vec::new();
    for part in message["content"].as_array()? {
        if part["type"] != kind {
            return None;
        }
        lines.push(part[field].as_str()?);
    }
    if lines.is_empty() {
        return None;
    }
    Some(lines.join("\n"))
}

/// Replaces each message that only refers to tools with those tools' names. If the preceding message is a result of the same
/// tool call, the names are appended to that result.
fn join_references(messages: &mut Vec<Value>) {
    for mut message in take(messages) {
        let Some(names) = referred_names(&message) else {
            messages.push(message);
            continue;
        };
        match messages.last_mut() {
            Some(result) if result["role"] == "tool" && result["tool_call_id"] == message["tool_call_id"] => {
                append(&mut result["content"], names.into());
            }
            _ => {
                message["content"] = names.into();
                messages.push(message);
            }
        }
    }
}

/// Merges consecutive messages of the assistant. A message with tool calls gets no later message appended.
fn join_assistant_messages(messages: Vec<Value>) -> Vec<Value> {
    let mut joined: Vec<Value> = Vec::new();
    for message in messages {
        if message["role"] == "assistant"
            && let Some(previous) = joined.last_mut()
            && previous["role"] == "assistant"
            && previous["tool_calls"].is_null()
        {
            append_answer(previous, message);
        } else {
            joined.push(message);
        }
    }
    joined
}

/// Appends an assistant message's text, reasoning and tool calls to the `previous` message.
fn append_answer(previous: &mut Value, mut message: Value) {
    for name in ["content", "reasoning", "reasoning_content", "tool_calls"] {
        let added = message[name].take();
        if added.is_null() {
            continue;
        }
        if previous[name].is_null() {
            previous[name] = added;
        } else {
            append(&mut previous[name], added);
        }
    }
}

/// Appends `added` to a message's `content`. Two strings are joined with an empty line between them. If either value is a
/// list of parts, so is the result.
fn append(content: &mut Value, added: Value) {
    match (content, added) {
        (Value::String(text), Value::String(added)) => {
            if !text.is_empty() && !added.is_empty() {
                text.push_str("\n\n");
            }
            text.push_str(&added);
        }
        (content, added) => {
            let mut parts = into_parts(content.take());
            parts.append(&mut into_parts(added));
            *content = parts.into();
        }
    }
}

/// Returns a content as a list of parts.
fn into_parts(content: Value) -> Vec<Value> {
    match content {
        Value::Array(parts) => parts,
        text => vec![json!({ "type": "text", "text": text })],
    }
}

/// Gives each tool call a nine-digit id, as Mistral's templates require, and updates the ids in the results. The new id is
/// the call's number in the conversation, so it is the same in later requests. Ids of nine letters or digits stay unchanged.
fn shorten_ids(messages: &mut [Value]) {
    let mut short_ids = HashMap::new();
    let mut call_index = 0;
    for message in messages {
        if let Some(Value::Array(calls)) = message.get_mut("tool_calls") {
            for call in calls {
                let id = call["id"].as_str().unwrap_or_default();
                let is_short = id.len() == SHORT_ID_BYTES && id.chars().all(char::is_alphanumeric);
                if !is_short {
                    let short_id = Value::from(format!("{call_index:0SHORT_ID_BYTES$}"));
                    let original_id = std::mem::replace(&mut call["id"], short_id.clone());
                    short_ids.insert(original_id, short_id);
                }
                call_index += 1;
            }
        }
        if let Some(short_id) = short_ids.get(&message["tool_call_id"]) {
            message["tool_call_id"] = short_id.clone();
        }
    }
}

/// Rewrites a conversation for a template that accepts only one tool call in a message. Each call gets its own message,
/// followed by the next result, so the results must be in call order. The first call's message keeps the reasoning and the
/// text.
fn split_calls(messages: Vec<Value>) -> Vec<Value> {
    let mut remaining = messages.into_iter().peekable();
    let mut split = Vec::new();
    while let Some(mut message) = remaining.next() {
        let Some(Value::Array(calls)) = message.get_mut("tool_calls") else {
            split.push(message);
            continue;
        };
        for call in take(calls) {
            message["tool_calls"] = vec![call].into();
            split.push(message);
            if let Some(result) = remaining.next_if(is_result) {
                split.push(result);
            }
            message = json!({ "role": "assistant", "content": "" });
        }
        while let Some(further_result) = remaining.next_if(is_result) {
            split.push(further_result);
        }
    }
    split
}
