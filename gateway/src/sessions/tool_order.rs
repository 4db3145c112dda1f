//! A session's original tool order. Tools precede all messages, so a different order changes the whole prompt.
//!
//! Once a client has changed the order, the next tool call id carries the original order to other gateways. Ids are the only
//! opaque values that clients in every protocol send back. A client that forges one only changes its own prompt.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;

use crate::protocols::conversation::{Conversation, ItemContent, TOOLS_MAX, ToolDefinition};

/// Limit of the tools whose order fits into an id. Clients use ids as file names, which have at most 255 bytes.
const ENCODED_TOOLS_MAX: usize = 128;
/// Length of the tool name checksum, which identifies the tool set for which an order was encoded.
const CHECKSUM_BYTES: usize = 3;
/// Separates the engine's id of a call from the encoded order.
const SEPARATOR: &str = "_hearth_";

/// Each tool's position, by name digest. Digests bound the memory, because names can have any size.
#[derive(Default)]
pub(super) struct ToolOrder {
    positions: HashMap<u64, usize>,
    hasher: RandomState,
}

impl ToolOrder {
    /// Sorts a conversation's tools into the order in which the session first had them, so that its prompts keep their
    /// prefix. New tools come last. Also removes the suffixes that gateways have appended to earlier tool call ids.
    ///
    /// Returns the suffix for the next tool call id, which carries the order to other gateways. The suffix is empty if the
    /// client has kept the order, if an earlier id carries it already, or if there are too many tools.
    pub(super) fn restore(&mut self, conversation: &mut Conversation) -> String {
        let carried_order = remove_suffixes(conversation);
        let tools = &mut conversation.tools;
        let is_in_first_order = self.add_new_tools(tools);
        if !is_in_first_order {
            tools.sort_by_cached_key(|tool| self.positions[&self.digest(tool)]);
        }

        // An order in the conversation takes precedence, because another gateway may have served the first request.
        if let Some(carried) = CarriedOrder::decode(&carried_order, tools) {
            tools.sort_by_cached_key(|tool| carried.position(tool));
            self.replace_positions(tools);
            return String::new();
        }
        // A session whose tools keep changing must not grow for ever (INV-BOUND).
        if self.positions.len() > TOOLS_MAX {
            self.replace_positions(tools);
        }

        if is_in_first_order {
            return String::new();
        }
        match encode(tools) {
            Some(order) => format!("{SEPARATOR}{order}"),
            None => String::new(),
        }
    }

    /// Appends those `tools` that the session has not had before to its recorded order. Returns whether the `tools` are
    /// in that order already.
    fn add_new_tools(&mut self, tools: &[ToolDefinition]) -> bool {
        let mut is_in_order = true;
        let mut previous_position = 0;
        for tool in tools {
            let digest = self.digest(tool);
            let next_position = self.positions.len();
            let position = *self.positions.entry(digest).or_insert(next_position);
            if position < previous_position {
                is_in_order = false;
            }
            previous_position = position;
        }
        is_in_order
    }

    /// Replaces the session's recorded order by the order of these `tools`. Tools that are not among them are forgotten.
    fn replace_positions(&mut self, tools: &[ToolDefinition]) {
        self.positions =
            tools.iter().enumerate().map(|(position, tool)| (self.digest(tool), position)).collect();
    }

    fn digest(&self, tool: &ToolDefinition) -> u64 {
        self.hasher.hash_one((&tool.namespace, &tool.name))
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.positions.capacity() * size_of::<(u64, usize)>()
    }
}

/// Removes the encoded tool order suffix from all tool call and result ids, which restores the ids that the engine generated.
/// Returns the last encoded order, or an empty string if no id had one.
fn remove_suffixes(conversation: &mut Conversation) -> String {
    let mut order = String::new();
    for item in &mut conversation.items {
        let id = match &mut item.content {
            ItemContent::ToolCall(call) => &mut call.id,
            ItemContent::ToolResult { call_id, .. } => call_id,
            _ => continue,
        };
        if let Some(start) = id.find(SEPARATOR) {
            order = id[start + SEPARATOR.len()..].to_owned();
            id.truncate(start);
        }
    }
    order
}

/// Returns the names of tools in alphabetical order; `None` if there are too many for an id.
fn sorted_names(tools: &[ToolDefinition]) -> Option<Vec<String>> {
    if tools.len() > ENCODED_TOOLS_MAX {
        return None;
    }
    let mut names: Vec<String> = tools.iter().map(ToolDefinition::model_name).collect();
    names.sort_unstable();
    Some(names)
}

/// Returns a short digest of the tool names, which identifies the tool set for which an order was encoded.
fn checksum(sorted_names: &[String]) -> Vec<u8> {
    let digest = blake3::hash(sorted_names.join("\n").as_bytes());
    digest.as_bytes()[..CHECKSUM_BYTES].to_vec()
}

/// Encodes the tool order as the name checksum, followed by each tool's alphabetical position. Returns `None` if there are
/// too many tools.
fn encode(tools: &[ToolDefinition]) -> Option<String> {
    let names = sorted_names(tools)?;
    let mut bytes = checksum(&names);
    for tool in tools {
        let rank = names.binary_search(&tool.model_name()).ok()?;
        bytes.push(rank as u8);
    }
    Some(BASE64.encode(bytes))
}

/// The tool order that a tool call id carried.
struct CarriedOrder {
    sorted_names: Vec<String>,
    /// For each position, the index of its tool in `sorted_names`.
    ranks: Vec<u8>,
}

impl CarriedOrder {
    /// Reads an [`encode`] result; `None` if it is empty or invalid, or was encoded for a different tool set.
    fn decode(encoded: &str, tools: &[ToolDefinition]) -> Option<Self> {
        if encoded.is_empty() {
            return None;
        }
        let sorted_names = sorted_names(tools)?;
        let bytes = BASE64.decode(encoded).ok()?;
        let ranks = bytes.strip_prefix(checksum(&sorted_names).as_slice())?;
        if ranks.len() != sorted_names.len() {
            return None;
        }
        Some(Self { sorted_names, ranks: ranks.to_vec() })
    }

    /// Returns a tool's position; `None` if a forged order does not include it.
    fn position(&self, tool: &ToolDefinition) -> Option<usize> {
        let rank = self.sorted_names.binary_search(&tool.model_name()).ok()?;
        self.ranks.iter().position(|other| usize::from(*other) == rank)
    }
}
