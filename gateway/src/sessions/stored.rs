//! Stored Responses API responses, which clients read, continue or reference by id.

use std::sync::Arc;

use serde_json::Value;

use crate::memory::{CachedPrompt, PromptCache, Provenance, SharedErasureRules};
use crate::protocols::conversation::{Item, ItemContent, Part};
use crate::protocols::{ApiError, ErrorKind, GenerateRequest, ModelResponse, ResponseItem, StopReason};

/// Maximum memory for the items that one request references.
const REFERRED_BYTES_MAX: usize = 64 << 20;

/// A tenant's latest responses.
pub struct StoredResponses {
    responses: PromptCache<String, Arc<StoredResponse>>,
    /// The output items by their ids. They outlive their responses, which are a hundred times larger: a client that refers to
    /// items needs the items from all its earlier turns.
    items: PromptCache<String, Arc<Value>>,
}

struct StoredResponse {
    body: Value,
    /// The conversation that ends with the response, without instructions and tools.
    conversation: Vec<Item>,
}

impl StoredResponses {
    /// Returns empty tables for one tenant, with a limit for the responses and one for their output items.
    pub fn new(responses_bytes_max: usize, items_bytes_max: usize, rules: &SharedErasureRules) -> Self {
        Self {
            responses: PromptCache::new(
                responses_bytes_max,
                |_, stored: &Arc<_>| response_bytes(stored),
                rules,
            ),
            items: PromptCache::new(items_bytes_max, |_, item: &Arc<Value>| value_bytes(item), rules),
        }
    }

    /// Returns the memory used by the stored response and items that a request body references. The request gets a copy.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`]: an item is not stored, so the client has to send the item itself.
    /// [`ErrorKind::TooLarge`]: the items are too large together, so the client has to send fewer references.
    pub fn referred_bytes(&self, body: &Value) -> Result<usize, ApiError> {
        let mut items_bytes = 0;
        for reference in body["input"].as_array().into_iter().flatten().filter(|item| is_reference(item)) {
            let Some(id) = reference["id"].as_str() else { continue };
            items_bytes += value_bytes(&self.find_item(id)?.value);
            if items_bytes > REFERRED_BYTES_MAX {
                let message =
                    format!("the referred items have more than {REFERRED_BYTES_MAX} bytes; send fewer");
                return Err(ApiError { message, kind: ErrorKind::TooLarge });
            }
        }
        let previous = body["previous_response_id"].as_str().and_then(|id| self.responses.get(id));
        Ok(items_bytes + previous.map_or(0, |previous| response_bytes(&previous.value)))
    }

    fn find_item(&self, id: &str) -> Result<CachedPrompt<Arc<Value>>, ApiError> {
        self.items.get(id).ok_or_else(|| not_stored("item", id))
    }

    fn find(&self, id: &str) -> Result<CachedPrompt<Arc<StoredResponse>>, ApiError> {
        self.responses.get(id).ok_or_else(|| not_stored("response", id))
    }

    /// Continues the stored response `id`: inserts its conversation, including its output, before the `request` input. The
    /// request's cache markers are moved accordingly, and its `provenance` is extended with the response's.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`]: the response is not stored, so the client has to send the whole conversation.
    pub fn resume(
        &self,
        id: &str,
        request: &mut GenerateRequest,
        provenance: &mut Provenance,
    ) -> Result<(), ApiError> {
        let stored = self.find(id)?;
        provenance.include(&stored.provenance);
        let earlier = stored.value;
        let items = &mut request.conversation.items;
        // The instructions of the new request stay in front.
        let input_start = items.iter().take_while(|item| item.message.is_none()).count();
        items.splice(input_start..input_start, earlier.conversation.iter().cloned());
        request.hints.shift_markers(earlier.conversation.len());
        Ok(())
    }

    /// Replaces each `item_reference` in a request body's `input` with the stored output item with that id. The request's
    /// `provenance` is extended with the items' provenance. Call [`referred_bytes`](Self::referred_bytes) first, which limits
    /// their size.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`]: an item is not stored, so the client has to send the item itself.
    pub fn resolve_references(&self, body: &mut Value, provenance: &mut Provenance) -> Result<(), ApiError> {
        let Some(Value::Array(input)) = body.get_mut("input") else { return Ok(()) };
        for reference in input.iter_mut().filter(|item| is_reference(item)) {
            let Some(id) = reference["id"].as_str() else { continue };
            let item = self.find_item(id)?;
            provenance.include(&item.provenance);
            *reference = Value::clone(&item.value);
        }
        Ok(())
    }

    /// Stores a complete response, so that later requests can read it, refer to its output items, or continue it. The stored
    /// conversation has the `request` input and the output, but neither the `instructions` field nor the tools.
    pub fn store(&self, answer: &ModelResponse, request: &GenerateRequest, provenance: &Provenance) {
        // Only Responses API responses are stored. Their body does not use the engine's JSON, so null stands for it.
        let body = request.to_body(answer, Value::Null);
        for (id, item) in output_items(&body) {
            self.items.insert(id.to_owned(), Arc::new(item.clone()), provenance);
        }

        // A call that the limit has cut off gets no result, and would make every continuation invalid.
        let generated = match answer.items.as_slice() {
            [complete @ .., ResponseItem::ToolCall(_)] if answer.stop == StopReason::Length => complete,
            all => all,
        };
        // An item without the index of a message is the field `instructions`, which is not stored.
        let input_items = request.conversation.items.iter().filter(|item| item.message.is_some()).cloned();
        // Generated items belong to no message of the request. They get the index 0, so that they do not count as
        // instructions when a later request continues the conversation.
        let generated_items = generated.iter().map(|item| Item::new(Some(0), item.into()));
        let conversation = input_items.chain(generated_items).collect();
        self.responses.insert(answer.id.clone(), Arc::new(StoredResponse { body, conversation }), provenance);
    }

    /// Returns a stored response's body.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`]
    pub fn read(&self, id: &str) -> Result<Value, ApiError> {
        Ok(self.find(id)?.value.body.clone())
    }

    /// Removes a response and its items.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`]
    pub fn remove(&self, id: &str) -> Result<(), ApiError> {
        let stored = self.responses.remove(id).ok_or_else(|| not_stored("response", id))?;
        for (item_id, _) in output_items(&stored.body) {
            self.items.remove(item_id);
        }
        Ok(())
    }

    /// Removes the revoked responses and items, and returns their number.
    pub fn erase_revoked(&self) -> usize {
        self.responses.erase_revoked() + self.items.erase_revoked()
    }
}

/// Whether an item of the input stands for a stored item.
fn is_reference(item: &Value) -> bool {
    // A reference's type is optional. So is a message's, but a message has a role.
    if item["type"].is_null() { item["role"].is_null() } else { item["type"] == "item_reference" }
}

/// Returns the output items in the body of a response, each with its id.
fn output_items(body: &Value) -> impl Iterator<Item = (&str, &Value)> {
    let items = body["output"].as_array().into_iter().flatten();
    items.filter_map(|item| Some((item["id"].as_str()?, item)))
}

/// Returns the error for an `id` that is not stored. `kind` is "response" or "item".
fn not_stored(kind: &str, id: &str) -> ApiError {
    let message =
        format!("the {kind} \"{id:.200}\" is not stored any more; send the whole conversation in `input`");
    ApiError { message, kind: ErrorKind::NotFound }
}

fn response_bytes(response: &StoredResponse) -> usize {
    let conversation_bytes: usize = response.conversation.iter().map(item_bytes).sum();
    value_bytes(&response.body) + conversation_bytes
}

fn item_bytes(item: &Item) -> usize {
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

fn part_bytes(part: &Part) -> usize {
    match part {
        Part::Text(text) | Part::ToolReference(text) => size_of::<Part>() + text.len(),
        Part::Media(media) => value_bytes(media),
    }
}

/// Estimates a JSON value's memory. The request parser limits the recursion depth.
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
            item_bytes(&Item::new(None, ItemContent::User(parts)))
        };
        assert_eq!(weigh(&"\n".repeat(1_000)) - weigh(""), 2_000);
    }
}
