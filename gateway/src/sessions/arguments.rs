//! Tool call arguments, as the model generated them.
//!
//! Some clients parse arguments and serialise them again for the next request. A different field order or number format would
//! change the prompt from there on.

use std::sync::Arc;

use serde_json::Value;

use crate::memory::{PromptCache, Provenance, SharedErasureRules};
use crate::protocols::conversation::{Conversation, ItemContent, ToolCall};
use crate::protocols::{JSON_VALUES_MAX, parse_bounded};

/// The latest tool calls' arguments, by call id.
pub struct GeneratedCalls {
    arguments: PromptCache<String, Arc<str>>,
}

impl GeneratedCalls {
    /// Returns an empty table of at most `bytes_max` for one tenant.
    pub fn new(bytes_max: usize, rules: &SharedErasureRules) -> Self {
        Self {
            arguments: PromptCache::new(
                bytes_max,
                |id: &String, text: &Arc<str>| id.len() + text.len(),
                rules,
            ),
        }
    }

    /// Remembers the exact text of a generated call's arguments, for [`restore`](Self::restore).
    pub fn record(&self, call: &ToolCall, provenance: &Provenance) {
        self.arguments.insert(call.id.clone(), call.arguments.as_str().into(), provenance);
    }

    /// Removes the revoked calls, and returns their number.
    pub fn erase_revoked(&self) -> usize {
        self.arguments.erase_revoked()
    }

    /// Replaces each tool call's arguments in a conversation with the exact text that the model generated, so that the prompt
    /// matches the cached blocks. A call stays unchanged if it is unknown, or if the client has changed the JSON value.
    pub fn restore(&self, conversation: &mut Conversation) {
        for item in &mut conversation.items {
            let ItemContent::ToolCall(call) = &mut item.content else { continue };
            let Some(generated) = self.arguments.get(&call.id) else { continue };
            if is_same_value(&generated.value, &call.arguments) {
                call.arguments = generated.value.to_string();
            }
        }
    }
}

/// Whether two texts are equal, or are JSON of the same value.
fn is_same_value(one: &str, other: &str) -> bool {
    if one == other {
        return true;
    }
    let Ok(one_value) = parse_bounded::<Value>(one.as_bytes(), JSON_VALUES_MAX) else { return false };
    let Ok(other_value) = parse_bounded::<Value>(other.as_bytes(), JSON_VALUES_MAX) else { return false };
    one_value == other_value
}
