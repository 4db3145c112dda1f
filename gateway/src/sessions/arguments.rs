//! The arguments of tool calls, as the model generated them.
//!
//! Some clients parse arguments and serialise them again for the next request. A different order of the fields or another
//! form of a number would change the prompt from there on.

use std::sync::Arc;

use moka::policy::EvictionPolicy;
use moka::sync::Cache;
use serde_json::Value;

use crate::protocols::conversation::{Conversation, ItemContent, ToolCall};
use crate::protocols::{JSON_VALUES_MAX, parse_bounded};

/// Memory for the calls of all tenants.
const BYTES_MAX: u64 = 64 << 20;
/// Memory of an entry without its texts.
const ENTRY_BYTES: usize = 256;

/// The arguments of the latest calls, by the id of the call.
pub struct GeneratedCalls {
    arguments: Cache<String, Arc<str>>,
}

impl GeneratedCalls {
    /// Returns a table with one of `shares` equal parts of the memory for calls.
    pub fn new(shares: u64) -> Self {
        // LRU, because the library's default policy may refuse new entries when the cache is full.
        let arguments = Cache::builder()
            .max_capacity(BYTES_MAX / shares)
            .eviction_policy(EvictionPolicy::lru())
            .weigher(|id: &String, arguments: &Arc<str>| (ENTRY_BYTES + id.len() + arguments.len()) as u32)
            .build();
        Self { arguments }
    }

    /// Remembers a call.
    pub fn record(&self, call: &ToolCall) {
        self.arguments.insert(call.id.clone(), call.arguments.as_str().into());
    }

    /// Gives each call in a conversation the text of its generated arguments, if the client has sent the same JSON value.
    pub fn restore(&self, conversation: &mut Conversation) {
        for item in &mut conversation.items {
            let ItemContent::ToolCall(call) = &mut item.content else { continue };
            let Some(generated) = self.arguments.get(&call.id) else { continue };
            if is_same_value(&generated, &call.arguments) {
                call.arguments = generated.to_string();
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
