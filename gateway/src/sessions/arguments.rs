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
        let weigher = |id: &String, arguments: &Arc<str>| (ENTRY_BYTES + id.len() + arguments.len()) as u32;
        // LRU, because the library's default policy may refuse new entries when the cache is full.
        let cache = Cache::builder().max_capacity(BYTES_MAX / shares).eviction_policy(EvictionPolicy::lru());
        Self { arguments: cache.weigher(weigher).build() }
    }

    /// Remembers a call.
    pub fn record(&self, call: &ToolCall) {
        self.arguments.insert(call.id.clone(), call.arguments.as_str().into());
    }

    /// Replaces arguments that have the same value as the generated ones.
    pub fn restore(&self, conversation: &mut Conversation) {
        for item in &mut conversation.items {
            let ItemContent::ToolCall(call) = &mut item.content else { continue };
            if let Some(generated) =
                self.arguments.get(&call.id).filter(|generated| is_same_value(generated, &call.arguments))
            {
                call.arguments = generated.to_string();
            }
        }
    }
}

fn is_same_value(one: &str, other: &str) -> bool {
    let parse = |text: &str| parse_bounded::<Value>(text.as_bytes(), JSON_VALUES_MAX).ok();
    one == other || parse(one).is_some_and(|value| Some(value) == parse(other))
}
