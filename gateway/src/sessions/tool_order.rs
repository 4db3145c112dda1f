//! The first order of a session's tools. They precede all messages, so another order changes the whole prompt.
//!
//! Once a client has changed the order, the id of the next tool call carries the first order to other gateways. Ids are the
//! only opaque values that clients of all protocols send back. A client that forges one only changes its own prompt.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;

use crate::protocols::conversation::{Conversation, ItemContent, TOOLS_MAX, ToolDefinition};

/// Limit of the tools whose order fits into an id. Clients use ids as file names, which have at most 255 bytes.
const ENCODED_TOOLS_MAX: usize = 128;
const CHECKSUM_BYTES: usize = 3;
/// Separates the engine's id of a call from the encoded order.
const SEPARATOR: &str = "_hearth_";

/// The position of each tool, by the digest of its name. Digests bound the memory, because names can have any size.
#[derive(Default)]
pub(super) struct ToolOrder {
    positions: HashMap<u64, usize>,
    hasher: RandomState,
}

impl ToolOrder {
    /// Restores the first order of the tools. New ones follow.
    ///
    /// Returns the suffix for the id of the next call. It is empty if other gateways do not need it.
    pub(super) fn restore(&mut self, conversation: &mut Conversation) -> String {
        let carried = remove_suffixes(conversation);
        let tools = &mut conversation.tools;
        let digest = |tool: &ToolDefinition| self.hasher.hash_one((&tool.namespace, &tool.name));
        let mut is_reordered = false;
        let mut last = 0;
        for tool in tools.iter() {
            let next = self.positions.len();
            let position = *self.positions.entry(digest(tool)).or_insert(next);
            is_reordered |= position < last;
            last = position;
        }
        if is_reordered {
            tools.sort_by_cached_key(|tool| self.positions[&digest(tool)]);
        }
        let is_carried = !carried.is_empty() && apply(&carried, tools).is_some();
        if is_carried || self.positions.len() > TOOLS_MAX {
            self.positions = tools.iter().map(digest).zip(0..).collect();
        }
        let encoded = (is_reordered && !is_carried).then(|| encode(tools)).flatten();
        encoded.map(|order| format!("{SEPARATOR}{order}")).unwrap_or_default()
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.positions.capacity() * size_of::<(u64, usize)>()
    }
}

/// Restores the engine's ids of all calls and results, and returns the last order that they have carried.
fn remove_suffixes(conversation: &mut Conversation) -> String {
    let mut order = String::new();
    for item in &mut conversation.items {
        let id = match &mut item.content {
            ItemContent::ToolCall(call) => &mut call.id,
            ItemContent::ToolResult { call_id, .. } => call_id,
            _ => continue,
        };
        if let Some(start) = id.find(SEPARATOR) {
            order = id.split_off(start).split_off(SEPARATOR.len());
        }
    }
    order
}

/// Returns the names of tools in alphabetical order, and their checksum; `None` if there are too many.
fn sorted_names(tools: &[ToolDefinition]) -> Option<(Vec<String>, Vec<u8>)> {
    if tools.len() > ENCODED_TOOLS_MAX {
        return None;
    }
    let mut names: Vec<String> = tools.iter().map(ToolDefinition::model_name).collect();
    names.sort_unstable();
    let checksum = blake3::hash(names.join("\n").as_bytes()).as_bytes()[..CHECKSUM_BYTES].to_vec();
    Some((names, checksum))
}

/// Returns the checksum of the names, followed by the alphabetical rank of each tool.
fn encode(tools: &[ToolDefinition]) -> Option<String> {
    let (names, mut bytes) = sorted_names(tools)?;
    for tool in tools {
        bytes.push(names.binary_search(&tool.model_name()).ok()? as u8);
    }
    Some(BASE64.encode(bytes))
}

/// Sorts tools in an encoded order. Returns `None` if the order was encoded for a different set of tools.
fn apply(encoded: &str, tools: &mut [ToolDefinition]) -> Option<()> {
    let ((names, checksum), bytes) = (sorted_names(tools)?, BASE64.decode(encoded).ok()?);
    let ranks = bytes.strip_prefix(checksum.as_slice()).filter(|ranks| ranks.len() == names.len())?;
    tools.sort_by_cached_key(|tool| {
        let rank = names.binary_search(&tool.model_name()).ok();
        ranks.iter().position(|other| Some(usize::from(*other)) == rank)
    });
    Some(())
}
