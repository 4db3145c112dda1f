//! Short conversations that reveal how a chat template renders each kind of message.
//!
//! A *script* describes such a conversation with one word for each item, such as `user call result`. [`messages`] lists the
//! words.

use serde_json::{Value, json};

/// Returns the list of tools for a probe, which has a single tool.
pub(super) fn tools() -> Vec<Value> {
    vec![example_tool()]
}

/// Returns the definition of the tool that the probes call.
fn example_tool() -> Value {
    let properties = json!({
        "name": { "type": "string", "description": "A <value> & more" },
        "size": { "type": "integer", "description": "A <value> & more" },
    });
    let parameters = json!({ "type": "object", "properties": properties, "required": ["name", "size"] });
    let function = json!({ "name": "probe", "description": "A tool", "parameters": parameters });
    json!({ "type": "function", "function": function })
}

/// Returns the additional tool that a probe needs if its `script` has the word `reference`; `None` for other scripts.
///
/// That word stands for a tool result that names a deferred tool, so the request has to define a tool of this name.
pub(super) fn referred_tool(script: &str) -> Option<Value> {
    let index = script.split(' ').position(|kind| kind == "reference")?;
    let mut tool = example_tool();
    tool["function"]["name"] = marker("reference", index).into();
    tool["function"]["defer_loading"] = true.into();
    Some(tool)
}

/// Builds a test conversation's messages, with one item per word in `script`. Each item contains a unique [`marker`], by
/// which it can be found in the rendered prompt.
///
/// The words `system`, `developer` and `user` are messages with that role. `text` is assistant text, and `part` is a second
/// text in the preceding message. `call` is a tool call, `result` is a tool's result, and `reference` is a result that names
/// a deferred tool. The n-th result and the n-th reference belong to the n-th call.
pub(super) fn messages(script: &str) -> Vec<Value> {
    let kinds: Vec<&str> = script.split(' ').collect();
    let mut messages = Vec::new();
    for (index, &kind) in kinds.iter().enumerate() {
        let text = marker(kind, index);
        let number_within_kind = kinds[..index].iter().filter(|earlier| **earlier == kind).count();
        let call_id = format!("call_of_probe_{number_within_kind}");
        match kind {
            "call" => push_call(&mut messages, &call_id, &text),
            "result" => messages.push(json!({ "role": "tool", "tool_call_id": call_id, "content": text })),
            "reference" => {
                let content = json!([{ "type": "tool_reference", "name": text }]);
                messages.push(json!({ "role": "tool", "tool_call_id": call_id, "content": content }));
            }
            "part" => {
                let message = messages.last_mut().expect("a part follows a text in all scripts");
                let first = message["content"].take();
                message["content"] =
                    json!([{ "type": "text", "text": first }, { "type": "text", "text": text }]);
            }
            "text" => messages.push(json!({ "role": "assistant", "content": text })),
            role => messages.push(json!({ "role": role, "content": text })),
        }
    }
    messages
}

/// Appends a tool call of the assistant whose arguments contain the text `marker`. If the last message has calls already,
/// the call is added to that message.
fn push_call(messages: &mut Vec<Value>, id: &str, marker: &str) {
    let arguments = json!({ "name": marker, "size": 1 }).to_string();
    let function = json!({ "name": "probe", "arguments": arguments });
    let call = json!({ "id": id, "type": "function", "function": function });
    match messages.last_mut().and_then(|last| last.get_mut("tool_calls")) {
        Some(Value::Array(calls)) => calls.push(call),
        _ => messages.push(json!({ "role": "assistant", "content": "", "tool_calls": [call] })),
    }
}

/// Whether a template has rendered the test conversation `script` completely: the `prompt` contains the [`marker`] of
/// every item, and the system, developer and user messages are in their original order.
pub(super) fn is_shown(script: &str, prompt: &str) -> bool {
    let mut last_input_position = 0;
    let mut previous_position = 0;
    for (index, kind) in script.split(' ').enumerate() {
        // The tool list may contain a reference's marker too, so only the text after the result counts.
        let start = if kind == "reference" { previous_position } else { 0 };
        let Some(offset) = prompt[start..].find(&marker(kind, index)) else { return false };
        let position = start + offset;
        if matches!(kind, "system" | "developer" | "user") {
            if position < last_input_position {
                return false;
            }
            last_input_position = position;
        }
        previous_position = position;
    }
    true
}

/// Returns the unique text of the item at `index` in a test conversation, by which the item is found in a rendered
/// prompt.
fn marker(kind: &str, index: usize) -> String {
    format!("Probe{index}{kind}")
}
