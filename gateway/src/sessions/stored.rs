//! Answers that later requests continue by their id (`previous_response_id`).

use std::sync::Arc;
use std::time::Duration;

use moka::policy::EvictionPolicy;
use moka::sync::Cache;
use serde_json::Value;

use crate::protocols::conversation::{Conversation, Item, ItemContent, Part};
use crate::protocols::{Answer, ApiError, ErrorKind};

const BYTES_MAX: u64 = 256 << 20;
const DURATION: Duration = Duration::from_secs(24 * 3_600);

/// The latest answers of a tenant, each with the conversation before it, but without instructions and tools.
pub struct StoredResponses {
    conversations: Cache<String, Arc<Vec<Item>>>,
}

impl StoredResponses {
    /// Returns a table with one of `shares` equal parts of the memory for answers.
    pub fn new(shares: u64) -> Self {
        let weigher = |_: &String, items: &Arc<Vec<Item>>| {
            let bytes: usize = items.iter().map(item_bytes).sum();
            u32::try_from(bytes).unwrap_or(u32::MAX)
        };
        let cache = Cache::builder().max_capacity(BYTES_MAX / shares).time_to_live(DURATION).weigher(weigher);
        // LRU, because the library's default policy may refuse new entries when the cache is full.
        Self { conversations: cache.eviction_policy(EvictionPolicy::lru()).build() }
    }

    /// Inserts the conversation that ends with an earlier answer before the items of a request.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`]: the client sends the whole conversation.
    pub fn resume(&self, id: &str, conversation: &mut Conversation) -> Result<(), ApiError> {
        let Some(earlier) = self.conversations.get(id) else {
            let message =
                format!("the response {id:?} is not stored any more; send the whole conversation in `input`");
            return Err(ApiError { message, kind: ErrorKind::NotFound });
        };
        let instructions = conversation.items.iter().take_while(|item| item.message.is_none()).count();
        conversation.items.splice(instructions..instructions, earlier.iter().cloned());
        Ok(())
    }

    /// Stores an answer and the conversation before it.
    pub fn store(&self, answer: &Answer, conversation: &Conversation) {
        let earlier = conversation.items.iter().filter(|item| item.message.is_some()).cloned();
        let generated = answer.items.iter().map(|item| Item { message: Some(0), content: item.into() });
        self.conversations.insert(answer.id.clone(), Arc::new(earlier.chain(generated).collect()));
    }
}

fn item_bytes(item: &Item) -> usize {
    let part_bytes = |part: &Part| match part {
        Part::Text(text) => size_of::<Part>() + text.len(),
        Part::Media(media) => value_bytes(media),
    };
    let content = match &item.content {
        ItemContent::System(parts) | ItemContent::User(parts) => parts.iter().map(part_bytes).sum(),
        ItemContent::Reasoning(text) | ItemContent::Text(text) => text.len(),
        ItemContent::ToolCall(call) => call.id.len() + call.name.len() + call.arguments.len(),
        ItemContent::ToolResult { call_id, parts } => {
            call_id.len() + parts.iter().map(part_bytes).sum::<usize>()
        }
    };
    size_of::<Item>() + content
}

/// The parser of requests limits the depth of the recursion.
fn value_bytes(value: &Value) -> usize {
    let content = match value {
        Value::String(text) => text.len(),
        Value::Array(values) => values.iter().map(value_bytes).sum(),
        Value::Object(fields) => fields.iter().map(|(name, value)| name.len() + value_bytes(value)).sum(),
        _ => 0,
    };
    size_of::<Value>() + content
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn texts_and_media_count_with_their_lengths() {
        let weigh = |text: &str| {
            let parts = vec![Part::Text(text.into()), Part::Media(json!({ "image_url": { "url": text } }))];
            item_bytes(&Item { message: None, content: ItemContent::User(parts) })
        };
        assert_eq!(weigh(&"\n".repeat(1_000)) - weigh(""), 2_000);
    }
}
