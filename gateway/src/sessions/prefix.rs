//! Prefix change detection: finds the message that changed a prompt's prefix.

use std::collections::VecDeque;
use std::fmt;
use std::hash::{BuildHasher, Hash, Hasher};

use rustc_hash::{FxBuildHasher, FxHashSet, FxHasher};
use serde_json::Value;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::protocols::conversation::Conversation;

/// Number of recent conversations in a session with which a prompt is compared. One is too few, because clients send
/// unrelated requests in between, such as for a title.
const CONVERSATIONS_MAX: usize = 4;

/// A session's latest prompts, as item digests.
#[derive(Default)]
pub(super) struct PromptHistory {
    /// From the latest prompt to the oldest.
    prompts: VecDeque<RecordedPrompt>,
}

struct RecordedPrompt {
    id: Uuid,
    digests: Vec<u64>,
    shared_items: Option<usize>,
    /// Cancelled when a request continues this prompt, or when no request will.
    next_turn: CancellationToken,
}

/// How well a new prompt matches an earlier one. The greater value is the better match; fields are compared in their order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Similarity {
    /// Number of the earlier prompt's digests that the new prompt has at any position.
    common_count: usize,
    /// Whether the new prompt starts with the earlier one.
    is_continuation: bool,
}

/// How a request's prompt relates to earlier prompts in its session.
#[derive(Debug, Clone, Copy)]
pub struct PromptOrigin {
    /// The id by which hints for the engine refer to this prompt.
    pub id: Uuid,
    /// The prompt that this one continues without any change.
    pub previous: Option<Uuid>,
    /// What differs from the most similar prompt.
    pub changed: Option<ChangedPart>,
    /// Number of leading prompt items that other conversations use too, if that is known from the previous prompt.
    pub shared_items: Option<usize>,
}

impl PromptOrigin {
    /// Returns the origin of a prompt that continues no other.
    pub fn unrelated() -> Self {
        Self { id: Uuid::new_v4(), previous: None, changed: None, shared_items: None }
    }
}

/// The part of a prompt that differs from the previous request, although the client only continues the conversation. No
/// block after it is found in a cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangedPart {
    /// The definitions of the tools.
    Tools,
    /// The instructions outside of the messages.
    Instructions,
    /// A message: its index and role.
    Message(usize, &'static str),
    /// The message with which the previous prompt ended, so that little is lost. AgentX shortens it in every turn.
    LastMessage(usize, &'static str),
}

impl ChangedPart {
    /// The name in metrics.
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Tools => "tools",
            Self::Instructions => "instructions",
            Self::Message(..) => "message",
            Self::LastMessage(..) => "last_message",
        }
    }
}

impl fmt::Display for ChangedPart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tools => f.write_str("tools"),
            Self::Instructions => f.write_str("instructions"),
            Self::Message(index, role) | Self::LastMessage(index, role) => {
                write!(f, "message {index} ({role})")
            }
        }
    }
}

impl PromptHistory {
    /// Adds the `conversation` prompt to the history, and returns whether it continues an earlier prompt or which part has
    /// changed. `digests` is the result of [`digests`] for the conversation.
    ///
    /// The new prompt replaces the most similar earlier one. If there is none and the history is full, the oldest prompt
    /// is dropped.
    pub(super) fn record(&mut self, conversation: &Conversation, digests: Vec<u64>) -> PromptOrigin {
        let mut origin = PromptOrigin::unrelated();
        if let Some(index) = self.find_related(&digests) {
            let earlier = self.prompts.remove(index).expect("the index is that of a recorded prompt");
            let first_difference = digests.iter().zip(&earlier.digests).position(|(a, b)| a != b);
            if let Some(position) = first_difference {
                origin.changed = Some(changed_part(conversation, position, earlier.digests.len()));
            }
            // Only an unchanged continuation has the earlier prompt as its previous one. A changed prompt may belong to
            // another conversation with the same name and instructions, which is still running.
            if digests.starts_with(&earlier.digests) {
                origin.previous = Some(earlier.id);
                origin.shared_items = earlier.shared_items;
                earlier.next_turn.cancel();
            }
        }

        self.prompts.truncate(CONVERSATIONS_MAX - 1);
        let next_turn = CancellationToken::new();
        self.prompts.push_front(RecordedPrompt {
            id: origin.id,
            digests,
            shared_items: origin.shared_items,
            next_turn,
        });
        origin
    }

    /// Returns the index of the recorded prompt that is most [similar](similarity) to a new prompt with these `digests`;
    /// `None` if all recorded prompts are unrelated.
    fn find_related(&self, digests: &[u64]) -> Option<usize> {
        let latest = self.prompts.front()?;
        if digests.starts_with(&latest.digests) {
            return Some(0);
        }

        let digest_set: FxHashSet<&u64> = digests.iter().collect();
        let related = self.prompts.iter().enumerate().filter_map(|(index, earlier)| {
            let similarity = similarity(&earlier.digests, digests, &digest_set)?;
            Some((index, similarity))
        });
        let (index, _) = related.max_by_key(|(_, similarity)| *similarity)?;
        Some(index)
    }

    /// Returns the largest number of first items that a prompt with these `digests` has in common with any recorded
    /// prompt. Prompts with different tools have no items in common, because the tools precede all items.
    pub(super) fn count_common_items(&self, digests: &[u64]) -> usize {
        let mut most_digests = 0;
        for earlier in &self.prompts {
            let common_digests = digests.iter().zip(&earlier.digests).take_while(|(a, b)| a == b).count();
            most_digests = most_digests.max(common_digests);
        }
        // The first digest is that of the tools.
        most_digests.saturating_sub(1)
    }

    /// Returns the token that is cancelled when the conversation with these `digests` starts its next turn. An unrecorded
    /// conversation's token is never cancelled.
    pub(super) fn next_turn_of(&self, digests: &[u64]) -> CancellationToken {
        let recorded = self.prompts.iter().find(|earlier| digests.starts_with(&earlier.digests));
        recorded.map(|earlier| earlier.next_turn.clone()).unwrap_or_default()
    }

    /// Sets the [`PromptOrigin::shared_items`] that a continuation of the prompt `id` receives.
    pub(super) fn set_shared_items(&mut self, id: Uuid, items: usize) {
        if let Some(prompt) = self.prompts.iter_mut().find(|prompt| prompt.id == id) {
            prompt.shared_items = Some(items);
        }
    }

    /// Removes all prompts and returns their ids.
    pub(super) fn take_all(&mut self) -> Vec<Uuid> {
        for prompt in &self.prompts {
            prompt.next_turn.cancel();
        }
        self.prompts.drain(..).map(|prompt| prompt.id).collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.prompts.is_empty()
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.prompts.iter().map(|prompt| prompt.digests.capacity() * size_of::<u64>()).sum()
    }
}

/// Compares a new prompt with an `earlier` one; `None` if they are unrelated. `digest_set` contains the new `digests`.
///
/// The new prompt must contain at least half the earlier prompt's parts. If it is shorter, it must also contain the last one.
/// Otherwise the client has started over on purpose, for example with a summary.
fn similarity(earlier: &[u64], digests: &[u64], digest_set: &FxHashSet<&u64>) -> Option<Similarity> {
    let common_count = earlier.iter().filter(|digest| digest_set.contains(digest)).count();
    if 2 * common_count < earlier.len() {
        return None;
    }
    if digests.len() < earlier.len() && !digest_set.contains(earlier.last()?) {
        return None;
    }
    Some(Similarity { common_count, is_continuation: digests.starts_with(earlier) })
}

/// Names the part of a `conversation` that differs from the previous prompt. `position` is the first differing digest's
/// index, and `previous_count` is the previous prompt's digest count.
fn changed_part(conversation: &Conversation, position: usize, previous_count: usize) -> ChangedPart {
    // The first digest is that of the tools.
    if position == 0 {
        return ChangedPart::Tools;
    }
    let item = &conversation.items[position - 1];
    let Some(message_index) = item.message else { return ChangedPart::Instructions };
    if position + 1 == previous_count {
        ChangedPart::LastMessage(message_index, item.content.role())
    } else {
        ChangedPart::Message(message_index, item.content.role())
    }
}

/// Returns the digests by which prompts are compared: first one digest for all tools, and then one for each conversation
/// item.
pub(super) fn digests(conversation: &Conversation) -> Vec<u64> {
    // A weak hash is enough: a client that constructs a collision only hides a change in its own session.
    let mut tools_hasher = FxHasher::default();
    for tool in &conversation.tools {
        tool.namespace.hash(&mut tools_hasher);
        tool.name.hash(&mut tools_hasher);
        for field in tool.function.values() {
            hash_in_order(field, &mut tools_hasher);
        }
    }
    let item_digests = conversation.items.iter().map(|item| FxBuildHasher.hash_one(&item.content));
    std::iter::once(tools_hasher.finish()).chain(item_digests).collect()
}

/// Hashes a value including its key order. Templates show that order, but a [`Value`]'s hash ignores it.
fn hash_in_order(value: &Value, hasher: &mut FxHasher) {
    match value {
        Value::Object(fields) => {
            fields.len().hash(hasher);
            for (name, field) in fields {
                name.hash(hasher);
                hash_in_order(field, hasher);
            }
        }
        Value::Array(elements) => {
            elements.len().hash(hasher);
            for element in elements {
                hash_in_order(element, hasher);
            }
        }
        other => other.hash(hasher),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::protocols::{GenerateRequest, Protocol};

    /// Records a conversation with one message for each letter.
    fn record(history: &mut PromptHistory, letters: &str) -> PromptOrigin {
        let messages: Vec<_> =
            letters.chars().map(|text| json!({ "role": "user", "content": text })).collect();
        let request =
            GenerateRequest::parse(Protocol::Chat, json!({ "model": "m", "messages": messages }), &[]);
        let conversation = request.expect("a valid request").conversation;
        history.record(&conversation, digests(&conversation))
    }

    #[test]
    fn another_conversation_with_the_same_instructions_continues_nothing() {
        let history = &mut PromptHistory::default();
        record(history, "ia");
        let other = record(history, "ib");
        assert_eq!(other.previous, None);
        assert_eq!(record(history, "ibc").previous, Some(other.id));
    }

    #[test]
    fn inserted_and_removed_messages_are_named_but_summaries_are_not() {
        for (next, changed) in [
            ("abcdefghij", None),
            ("aXbcdefghij", Some(1)),
            ("acdefghij", Some(1)),
            ("abfghi", Some(2)),
            ("abXdefghij", Some(2)),
            ("aXh", None),
            ("abcdeX", None),
        ] {
            let history = &mut PromptHistory::default();
            record(history, "abcdefgh");
            record(history, "TITLE");
            let expected = changed.map(|index| ChangedPart::Message(index, "user"));
            assert_eq!(record(history, next).changed, expected, "{next}");
        }
    }

    #[test]
    fn a_change_of_only_the_last_message_has_its_own_kind() {
        let history = &mut PromptHistory::default();
        record(history, "abcd");
        assert_eq!(record(history, "abcXef").changed, Some(ChangedPart::LastMessage(3, "user")));
    }
}
