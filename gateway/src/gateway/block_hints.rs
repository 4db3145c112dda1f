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
/// Time after an answer for which the tools and the instructions of its prompt are retained.
const INSTRUCTIONS_DURATION: Duration = Duration::from_secs(600);
/// Time after an answer for which a conversation with tools is retained. Most tools return within 30 seconds.
const TOOL_CALL_DURATION: Duration = Duration::from_secs(45);
/// Largest number of cache markers in the conversation that have an effect, as in Anthropic's API. Each marker may cost one
/// rendering of its prefix.
const MARKERS_MAX: usize = 4;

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

/// Returns the prefixes of a prompt with `tokens` tokens that should be retained. `prefix_tokens` returns the number of tokens
/// up to a [`MarkerPosition::Items`].
pub(super) fn prefixes_to_retain(
    request: &GenerateRequest,
    tokens: usize,
    prefix_tokens: impl Fn(usize, usize) -> usize,
) -> Vec<RetainedPrefix> {
    let (conversation, mut prefixes) = (&request.conversation, Vec::new());
    // Templates show the tools beside the instructions, in either order, so both form one prefix.
    let instructions = conversation.count_instructions();
    let mut item_markers = 0..MARKERS_MAX;
    for marker in request.hints.markers.iter().rev() {
        let tokens = match marker.end {
            MarkerPosition::Items(..) if item_markers.next().is_none() => continue,
            MarkerPosition::Items(0, _) => prefix_tokens(instructions, usize::MAX),
            MarkerPosition::Items(items, parts) => prefix_tokens(items, parts),
            MarkerPosition::Tokens(end) => end.min(tokens),
            MarkerPosition::Prompt => prefix_tokens(usize::MAX, usize::MAX).max(tokens),
        };
        prefixes.push(RetainedPrefix { tokens, duration: marker.duration, is_marked: true });
    }
    let unmarked = |tokens, duration| RetainedPrefix { tokens, duration, is_marked: false };
    let has_tools = !conversation.tools.is_empty();
    if has_tools || instructions > 0 {
        prefixes.push(unmarked(prefix_tokens(instructions, usize::MAX), INSTRUCTIONS_DURATION));
    }
    // Engines accept hints only with a request, before it is known whether the answer calls a tool.
    prefixes.extend(
        (has_tools && !request.hints.ends_conversation()).then(|| unmarked(tokens, TOOL_CALL_DURATION)),
    );
    prefixes
}

impl BlockHints {
    /// Returns the hints other than retention. `shared_tokens` returns the length of the prefix that other sessions use.
    pub(super) fn new(
        request: &GenerateRequest,
        turn: &SessionTurn,
        shared_tokens: impl Fn() -> usize,
    ) -> Self {
        let urgency = match request.hints.urgency() {
            Urgency::Urgent => Some("urgent"),
            Urgency::Background => Some("background"),
            Urgency::Normal => None,
        };
        let (mut hints, origin) = (Self { urgency, ..Self::default() }, turn.origin);
        if !request.protocol.has_conversation() {
            return hints;
        }
        match request.hints.ends_conversation() {
            true => hints.demoted_from = (!turn.asks_about_unknown).then(shared_tokens),
            false => {
                hints.continued = Some(ContinuedPrompt {
                    id: origin.id,
                    previous: origin.previous,
                    own_from: shared_tokens(),
                });
            }
        }
        hints
    }

    /// Returns the envelope `kv_hints` that Hearth's connectors in engines obey; `None` without hints. It also demotes the
    /// `ended` prompts.
    pub(super) fn to_envelope(&self, prompt: &Prompt, ended: &[Uuid]) -> Option<Value> {
        let (mut actions, mut start) = (Vec::new(), Some(0));
        let mut add = |kind: &str, payload: Value| {
            let id = actions.len().to_string();
            actions.push(
                json!({ "action_id": id, "action_type": kind, "action_version": "1.0", "payload": payload }),
            );
        };
        // Each range ends with a prefix, and has the longest duration of the prefixes that contain it.
        let prefixes = &self.retention.prefixes;
        let ranges = prefixes.iter().enumerate().map(|(index, prefix)| {
            let duration = prefixes[index..].iter().map(|longer| longer.duration).max().unwrap_or_default();
            (Some(prompt.engine_position(prefix.tokens)), duration)
        });
        let is_waiting = |prefix: &RetainedPrefix| !prefix.is_marked && prefix.duration == TOOL_CALL_DURATION;
        for (end, duration) in
            ranges.chain(prefixes.iter().any(is_waiting).then_some((None, TOOL_CALL_DURATION)))
        {
            // A duration of 0 would never end.
            let (token_start, duration_ms) =
                (std::mem::replace(&mut start, end), (duration.as_millis() as u64).max(1));
            let range = json!({
                "token_start": token_start, "token_end": end, "priority": RETAINED_PRIORITY, "duration_ms": duration_ms,
            });
            if token_start != end {
                add("kv.retain", range);
            }
        }
        if let Some(start) = self.demoted_from {
            add("kv.demote", json!({ "token_start": prompt.engine_position(start) }));
        }
        if let Some(ContinuedPrompt { id, previous, own_from }) = self.continued {
            let (id, previous) = (id.to_string(), previous.map(|previous| previous.to_string()));
            add(
                "kv.demote",
                json!({ "request": id, "previous": previous, "token_start": prompt.engine_position(own_from) }),
            );
        }
        ended.iter().for_each(|id| add("kv.demote", json!({ "previous": id.to_string() })));
        self.urgency.inspect(|urgency| add("hearth.load", json!({ "urgency": urgency })));
        let id = Uuid::new_v4().simple().to_string();
        (!actions.is_empty())
            .then(|| json!({ "protocol_version": "1.0", "message_id": id, "actions": actions }))
    }
}
