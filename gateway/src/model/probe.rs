//! Short conversations that reveal how a chat template renders each kind of message.

use serde_json::{Value, json};

/// Returns the only tool of the probes.
pub(super) fn tools() -> Vec<Value> {
    let property = |kind: &str| json!({ "type": kind, "description": "A <value> & more" });
    let properties = json!({ "name": property("string"), "size": property("integer") });
    let parameters = json!({ "type": "object", "properties": properties, "required": ["name", "size"] });
    vec![
        json!({ "type": "function", "function": { "name": "probe", "description": "A tool", "parameters": parameters } }),
    ]
}

/// Returns the deferred tool that the `reference` in a script names; `None` if the script has no reference.
pub(super) fn referred_tool(script: &str) -> Option<Value> {
    let index = script.split(' ').position(|kind| kind == "reference")?;
    let mut tool = tools().remove(0);
    tool["function"]["name"] = marker("reference", index).into();
    tool["function"]["defer_loading"] = true.into();
    Some(tool)
}

/// Returns a conversation with an item for each word of `script`: `system`, `developer`, `user`, `text`, `part`, `call`,
/// `result` or `reference`. Each item contains a marker of its own. A `part` is a second text in the message before it. The
/// n-th result or reference belongs to the n-th call.
pub(super) fn messages(script: &str) -> Vec<Value> {
    let (kinds, mut messages): (Vec<&str>, Vec<Value>) = (script.split(' ').collect(), Vec::new());
    for (index, kind) in kinds.iter().enumerate() {
        let text = marker(kind, index);
        let id =
            format!("call_of_probe_{}", kinds[..index].iter().filter(|earlier| *earlier == kind).count());
        let function =
            json!({ "name": "probe", "arguments": json!({ "name": text, "size": 1 }).to_string() });
        let call = json!({ "id": id, "type": "function", "function": function });
        match (*kind, messages.last_mut().and_then(|last| last.get_mut("tool_calls")?.as_array_mut())) {
            ("call", Some(calls)) => calls.push(call),
            ("call", None) => {
                messages.push(json!({ "role": "assistant", "content": "", "tool_calls": [call] }));
            }
            ("result", _) => messages.push(json!({ "role": "tool", "tool_call_id": id, "content": text })),
            ("reference", _) => {
                let content = json!([{ "type": "tool_reference", "name": text }]);
                messages.push(json!({ "role": "tool", "tool_call_id": id, "content": content }));
            }
            ("part", _) => {
                let message = messages.last_mut().expect("a part follows a text in all scripts");
                let first = message["content"].take();
                message["content"] =
                    json!([{ "type": "text", "text": first }, { "type": "text", "text": text }]);
            }
            ("text", _) => messages.push(json!({ "role": "assistant", "content": text })),
            (role, _) => messages.push(json!({ "role": role, "content": text })),
        }
    }
    messages
}

/// Whether a prompt contains all items of a probe, with instructions and user messages in their order.
pub(super) fn is_shown(script: &str, prompt: &str) -> bool {
    let mut input_position = 0;
    let mut previous_position = 0;
    for (index, kind) in script.split(' ').enumerate() {
        // The list of tools may contain the marker of a reference too, so only the text after the result counts.
        let start = if kind == "reference" { previous_position } else { 0 };
        let Some(offset) = prompt[start..].find(&marker(kind, index)) else { return false };
        let position = start + offset;
        if matches!(kind, "system" | "developer" | "user") {
            if position < input_position {
                return false;
            }
            input_position = position;
        }
        previous_position = position;
    }
    true
}

/// Returns a text that only the item at `index` contains.
fn marker(kind: &str, index: usize) -> String {
    format!("Probe{index}{kind}")
}
