//! Decides what the store does with the blocks of a request: which are retained, and which are demoted.
//!
//! Demotion beats LRU at every cache size. Retention does not raise the hit rate, but is a promise to one client, within its
//! tenant's budget (`bench/results/policy.md`).

use std::time::Duration;

use hearth_proto::router::Urgency;
use serde_json::{Value, json};
use uuid::Uuid;

use super::prediction::Prompt;
use crate::protocols::GenerateRequest;
use crate::protocols::hints::MarkerPosition;
use crate::sessions::SessionTurn;
use crate::tenants::{RetainedPrefix, Retention};

/// Eviction priority of retained blocks. The default of a block is 35.
const RETAINED_PRIORITY: u32 = 90;
/// Time after an answer for which the tools and the instructions of its prompt are retained. They outlive the conversation,
/// because other conversations begin with them too.
const INSTRUCTIONS_DURATION: Duration = Duration::from_secs(600);
/// Largest number of cache markers in the conversation that have an effect, as in Anthropic's API. Each marker may cost one
/// rendering of its prefix.
const MARKERS_MAX: usize = 4;
/// A number of items or parts that includes all of them.
const ALL: usize = usize::MAX;

/// Ranges of a prompt's tokens, with what happens to their blocks.
#[derive(Debug, Default)]
pub(super) struct BlockHints {
    /// The start of the tokens that no later request uses.
    demoted_from: Option<usize>,
    /// The relation to the previous prompt of the session.
    pub(super) continued: Option<ContinuedPrompt>,
    /// The retained prefixes.
    pub(super) retention: Retention,
    /// The urgency of the reads for this request, unless it is normal.
    urgency: Option<&'static str>,
}

/// Identifies a prompt for its engine, which remembers the blocks.
#[derive(Debug, Clone, Copy)]
pub(super) struct ContinuedPrompt {
    pub(super) id: Uuid,
    /// The prompt that this one continues. Blocks that only the previous prompt has are demoted, such as reasoning that
    /// the template drops.
    previous: Option<Uuid>,
    /// The start of the tokens that a later request may demote.
    own_from: usize,
}

/// Returns the prefixes of a prompt whose blocks should be evicted later than others: those that the client has marked,
/// and the tools with the instructions. The tenant's budget is not applied yet.
///
/// `prefix_tokens(item_count, part_count)` returns the number of tokens up to that [`MarkerPosition::Items`].
pub(super) fn prefixes_to_retain(
    request: &GenerateRequest,
    prompt_tokens: usize,
    prefix_tokens: impl Fn(usize, usize) -> usize,
) -> Vec<RetainedPrefix> {
    // Templates show the tools beside the instructions, in either order, so both form one prefix.
    let instruction_count = request.conversation.count_instructions();
    let mut prefixes = Vec::new();

    let mut item_marker_count = 0;
    // The markers are visited from the last to the first, so that the last ones count if there are too many.
    for marker in request.hints.markers.iter().rev() {
        if let MarkerPosition::Items { .. } = marker.end {
            item_marker_count += 1;
            if item_marker_count > MARKERS_MAX {
                continue;
            }
        }
        let tokens = match marker.end {
            MarkerPosition::Items { item_count: 0, .. } => prefix_tokens(instruction_count, ALL),
            MarkerPosition::Items { item_count, part_count } => prefix_tokens(item_count, part_count),
            MarkerPosition::Tokens(end) => end.min(prompt_tokens),
            // The result is always `prompt_tokens`. `prefix_tokens` is called because it caches the length of this
            // prompt, whose end the next request may mark.
            MarkerPosition::Prompt => prefix_tokens(ALL, ALL).max(prompt_tokens),
        };
        prefixes.push(RetainedPrefix { tokens, duration: marker.duration, is_marked: true });
    }

    let has_tools = !request.conversation.tools.is_empty();
    if has_tools || instruction_count > 0 {
        let tokens = prefix_tokens(instruction_count, ALL);
        prefixes.push(RetainedPrefix { tokens, duration: INSTRUCTIONS_DURATION, is_marked: false });
    }
    prefixes
}

impl BlockHints {
    /// Decides the urgency of a request's loads, and which of its blocks are demoted, that is, evicted early. The caller
    /// adds the retention.
    ///
    /// If the request ends its conversation, the blocks that only this session uses are demoted. Otherwise the prompt
    /// gets an id, by which a later request can demote them. `prefix_tokens(item_count, part_count)` returns the number
    /// of tokens up to that [`MarkerPosition::Items`].
    pub(super) fn new(
        request: &GenerateRequest,
        turn: &SessionTurn,
        prefix_tokens: impl Fn(usize, usize) -> usize,
    ) -> Self {
        let urgency = match request.hints.urgency() {
            Urgency::Urgent => Some("urgent"),
            Urgency::Background => Some("background"),
            Urgency::Normal => None,
        };
        let mut hints = Self { urgency, ..Self::default() };
        if !request.protocol.has_conversation() {
            return hints;
        }

        // The shared items are never demoted, because other sessions use them.
        if !request.hints.ends_conversation() {
            let own_from = prefix_tokens(turn.shared_items, ALL);
            hints.continued =
                Some(ContinuedPrompt { id: turn.origin.id, previous: turn.origin.previous, own_from });
        } else if !turn.asks_about_unknown {
            hints.demoted_from = Some(prefix_tokens(turn.shared_items, ALL));
        }
        hints
    }

    /// Returns the hints as the JSON object `kv_hints`, which Hearth's connector in the engine reads from a request;
    /// `None` if there are no hints. `ended` are the ids of earlier prompts that no request will continue, and whose
    /// blocks are demoted too.
    pub(super) fn to_envelope(&self, prompt: &Prompt, ended: &[Uuid]) -> Option<Value> {
        let mut actions = Vec::new();
        for range in self.retained_ranges(prompt) {
            push_action(&mut actions, "kv.retain", range);
        }
        if let Some(start) = self.demoted_from {
            push_action(&mut actions, "kv.demote", json!({ "token_start": prompt.engine_position(start) }));
        }
        if let Some(continued) = self.continued {
            let payload = json!({
                "request": continued.id.to_string(),
                "previous": continued.previous.map(|previous| previous.to_string()),
                "token_start": prompt.engine_position(continued.own_from),
            });
            push_action(&mut actions, "kv.demote", payload);
        }
        for id in ended {
            push_action(&mut actions, "kv.demote", json!({ "previous": id.to_string() }));
        }
        if let Some(urgency) = self.urgency {
            push_action(&mut actions, "hearth.load", json!({ "urgency": urgency }));
        }

        if actions.is_empty() {
            return None;
        }
        let message_id = Uuid::new_v4().simple().to_string();
        Some(json!({ "protocol_version": "1.0", "message_id": message_id, "actions": actions }))
    }

    /// Converts the retained prefixes to consecutive ranges of tokens, as payloads of `kv.retain`.
    fn retained_ranges(&self, prompt: &Prompt) -> Vec<Value> {
        let prefixes = &self.retention.prefixes;
        debug_assert!(prefixes.is_sorted_by_key(|prefix| prefix.tokens));

        let mut ranges = Vec::new();
        let mut token_start = 0;
        // Each range ends with a prefix, and has the longest duration of the prefixes that contain it.
        for (index, prefix) in prefixes.iter().enumerate() {
            let token_end = prompt.engine_position(prefix.tokens);
            let duration = prefixes[index..].iter().map(|longer| longer.duration).max().unwrap_or_default();
            if token_end != token_start {
                ranges.push(retained_range(token_start, token_end, duration));
            }
            token_start = token_end;
        }
        ranges
    }
}

/// Returns the payload of an action `kv.retain`.
fn retained_range(token_start: usize, token_end: usize, duration: Duration) -> Value {
    // A duration of 0 would never end.
    let duration_ms = (duration.as_millis() as u64).max(1);
    json!({
        "token_start": token_start, "token_end": token_end, "priority": RETAINED_PRIORITY, "duration_ms": duration_ms,
    })
}

/// Appends an action to the list `actions` of a `kv_hints` object. The action's id is its index in the list.
fn push_action(actions: &mut Vec<Value>, action_type: &str, payload: Value) {
    let id = actions.len().to_string();
    actions.push(
        json!({ "action_id": id, "action_type": action_type, "action_version": "1.0", "payload": payload }),
    );
}
