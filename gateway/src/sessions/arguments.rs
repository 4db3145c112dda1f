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
    /// Returns an empty table for one tenant. It may use the gateway's memory for tool calls divided by `shares`.
    pub fn new(shares: u64) -> Self {
        // LRU, because the library's default policy may refuse new entries when the cache is full.
        let arguments = Cache::builder()
            .max_capacity(BYTES_MAX / shares)
            .eviction_policy(EvictionPolicy::lru())
            .weigher(|id: &String, arguments: &Arc<str>| (ENTRY_BYTES + id.len() + arguments.len()) as u32)
            .build();
        Self { arguments }
    }

    /// Remembers the exact text of a generated call's arguments, for [`restore`](Self::restore).
    pub fn record(&self, call: &ToolCall) {
        self.arguments.insert(call.id.clone(), call.arguments.as_str().into());
    }

    /// Replaces the arguments of each tool call in a conversation by the exact text that the model generated, so that the
    /// prompt matches the cached blocks. A call stays unchanged if it is unknown, or if the client has changed the JSON
    /// value.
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
