//! Rewrites of messages that a chat template would refuse, leave out or move.
//!
//! The rewrites that a template needs are found by letting the engine render short conversations. Each rewrite changes a
//! message where it stands, so that the prompt of a conversation remains a prefix of the next one.

use std::collections::{BTreeSet, HashMap};
use std::mem::take;

use serde_json::{Value, json};

use super::{ChatInput, probe};

/// Length of the ids of calls that Mistral's templates require.
const SHORT_ID_BYTES: usize = 9;

/// A change of messages or tools. Several changes apply in the order of this declaration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rewrite {
    /// References to tools become their names at the end of the result, and no tool is deferred.
    ReferencesAsText,
    /// The texts in a message of the assistant are joined.
    JoinTexts,
    /// Consecutive messages of the assistant are joined, up to the first one with calls.
    JoinAnswers,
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
    ("user text text user", Rewrite::JoinAnswers),
    ("user text call result", Rewrite::JoinAnswers),
    ("user call result reference", Rewrite::ReferencesAsText),
];

/// The rewrites that a template needs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rewrites(BTreeSet<Rewrite>);

impl Rewrites {
    /// Returns the rewrites for a template that cannot be examined. No template moves or refuses system messages after them.
    pub(super) fn for_unknown_template() -> Self {
        Self([Rewrite::OneSystem].into())
    }

    /// Returns the rewrites for an engine that cannot show its prompts. Whether such an engine accepts these kinds of
    /// messages does not depend on its template alone.
    pub(super) fn for_unknown_engine() -> Self {
        Self(
            [Rewrite::ReferencesAsText, Rewrite::JoinTexts, Rewrite::JoinAnswers, Rewrite::DeveloperAsSystem]
                .into(),
        )
    }

    /// Returns the rewrites with which `render` shows more conversations. It returns `None` for those that it refuses.
    ///
    /// `joins_itself` means that `render` joins messages that an engine would not join.
    pub(super) fn by_probing(joins_itself: bool, render: impl Fn(ChatInput) -> Option<String>) -> Self {
        let mut found = Self::default();
        for (script, rewrite) in PROBES {
            let mut tools = probe::tools();
            let bare_tool = json!({ "type": "function", "function": { "name": "bare" } });
            tools.extend((rewrite == Rewrite::CompleteTools).then_some(bare_tool));
            tools.extend(probe::referred_tool(script));
            let prompt = |rewrites: &Self| {
                render(rewrites.apply(ChatInput { messages: probe::messages(script), tools: tools.clone() }))
                    .filter(|prompt| probe::is_shown(script, prompt))
            };
            let (before, mut extended) = (prompt(&found), found.clone());
            extended.0.insert(rewrite);
            let is_implicit = joins_itself && matches!(rewrite, Rewrite::JoinUsers | Rewrite::OneSystem);
            if before.is_none() && prompt(&extended).is_some()
                || is_implicit && before.is_some() && before == prompt(&extended)
            {
                found = extended;
            }
        }
        found
    }

    /// Adds the rewrites that the template of another engine needs.
    pub fn extend(&mut self, other: &Self) {
        self.0.extend(&other.0);
    }

    /// Returns the rewritten messages and tools.
    pub fn apply(&self, input: ChatInput) -> ChatInput {
        self.0.iter().fold(input, |input, rewrite| rewrite.apply(input))
    }
}

impl Rewrite {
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
            Self::JoinAnswers => messages = join_answers(messages),
            Self::DeveloperAsSystem => {
                change_role(&mut messages, |message| message["role"] == "developer", "system");
            }
            Self::SystemAsUser | Self::OneSystem => {
                let leading = messages
                    .iter()
                    .take_while(|message| self == Self::OneSystem && is_system(message))
                    .count();
                if leading > 1 {
                    change_role(&mut messages[..leading], is_system, "system");
                }
                // As a user message, a reminder after a result would begin a new turn, and templates drop the reasoning
                // of earlier turns.
                join_messages(&mut messages, "tool", is_system);
                change_role(&mut messages[leading..], is_system, "user");
                join_messages(&mut messages, "system", is_system);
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

fn is_system(message: &Value) -> bool {
    message["role"] == "system" || message["role"] == "developer"
}

fn change_role(messages: &mut [Value], is_changed: impl Fn(&Value) -> bool, role: &str) {
    for message in messages.iter_mut().filter(|message| is_changed(message)) {
        message["role"] = role.into();
    }
}

/// Joins each message that `is_later` to a directly preceding one with the role `earlier`.
fn join_messages(messages: &mut Vec<Value>, earlier: &str, is_later: impl Fn(&Value) -> bool) {
    messages.dedup_by(|next, previous| {
        let is_joined = previous["role"] == earlier && is_later(next);
        if is_joined {
            append(&mut previous["content"], next["content"].take());
        }
        is_joined
    });
}

/// Returns the names in a message that has only references to tools, one in each line; `None` for other messages.
pub(super) fn referred_names(message: &Value) -> Option<String> {
    join_parts(message, "tool_reference", "name")
}

/// Returns the `field` of each part of a message, one in each line; `None` unless all parts have the type `kind`.
fn join_parts(message: &Value, kind: &str, field: &str) -> Option<String> {
    let mut lines = Vec::new();
    for part in message["content"].as_array()? {
        if part["type"] != kind {
            return None;
        }
        lines.push(part[field].as_str()?);
    }
    (!lines.is_empty()).then(|| lines.join("\n"))
}

/// Replaces references to tools by their names, and joins them to the earlier message of their result.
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

/// Joins each message of the assistant to a directly preceding one without calls.
fn join_answers(messages: Vec<Value>) -> Vec<Value> {
    let mut joined: Vec<Value> = Vec::new();
    for mut message in messages {
        if message["role"] != "assistant" {
            joined.push(message);
            continue;
        }
        let previous =
            joined.last_mut().filter(|last| last["role"] == "assistant" && last["tool_calls"].is_null());
        let Some(previous) = previous else {
            joined.push(message);
            continue;
        };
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
    joined
}

/// Appends to the content of a message. A content is a string or a list of parts.
fn append(content: &mut Value, added: Value) {
    let into_parts = |content: Value| match content {
        Value::Array(parts) => parts,
        text => vec![json!({ "type": "text", "text": text })],
    };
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

/// Replaces the ids in calls and results by the numbers of the calls, unless they are short already.
fn shorten_ids(messages: &mut [Value]) {
    let (mut replaced, mut index) = (HashMap::new(), 0);
    for message in messages {
        for call in message.get_mut("tool_calls").and_then(Value::as_array_mut).into_iter().flatten() {
            let id = call["id"].as_str().unwrap_or_default();
            if id.len() != SHORT_ID_BYTES || !id.chars().all(char::is_alphanumeric) {
                let short = Value::from(format!("{index:0SHORT_ID_BYTES$}"));
                replaced.insert(std::mem::replace(&mut call["id"], short.clone()), short);
            }
            index += 1;
        }
        if let Some(id) = replaced.get(&message["tool_call_id"]) {
            message["tool_call_id"] = id.clone();
        }
    }
}

/// Splits messages with several calls. The first call keeps the reasoning and the text.
fn split_calls(messages: Vec<Value>) -> Vec<Value> {
    let (mut rest, mut split) = (messages.into_iter().peekable(), Vec::new());
    while let Some(mut message) = rest.next() {
        let Some(calls) = message.get_mut("tool_calls").and_then(Value::as_array_mut).map(take) else {
            split.push(message);
            continue;
        };
        let results: Vec<Value> =
            std::iter::from_fn(|| rest.next_if(|next| next["role"] == "tool")).collect();
        let mut results = results.into_iter();
        for call in calls {
            message["tool_calls"] = vec![call].into();
            split.push(std::mem::replace(&mut message, json!({ "role": "assistant", "content": "" })));
            split.extend(results.next());
        }
        split.extend(results);
    }
    split
}
