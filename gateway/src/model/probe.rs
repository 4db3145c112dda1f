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

/// Returns a conversation with an item for each word of `script`: `system`, `developer`, `user`, `text`, `call` or
/// `result`. Each item contains a marker of its own. The n-th result belongs to the n-th call.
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
            ("text", _) => messages.push(json!({ "role": "assistant", "content": text })),
            (role, _) => messages.push(json!({ "role": role, "content": text })),
        }
    }
    messages
}

/// Whether a prompt contains all items of a probe, with instructions and user messages in their order.
pub(super) fn is_shown(script: &str, prompt: &str) -> bool {
    let mut previous = 0;
    script.split(' ').enumerate().all(|(index, kind)| match prompt.find(&marker(kind, index)) {
        Some(position) if matches!(kind, "system" | "developer" | "user") => {
            std::mem::replace(&mut previous, position) <= position
        }
        found => found.is_some(),
    })
}

/// Returns a text that only the item at `index` contains.
fn marker(kind: &str, index: usize) -> String {
    format!("Probe{index}{kind}")
}
