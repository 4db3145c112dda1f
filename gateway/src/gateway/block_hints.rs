//! Decides what the store does with the blocks of a request: which are shared, prefetched, demoted, pinned or retained.
//!
//! Demotion is always on, because it beats LRU at every cache size. The other hints do not, so operators turn them on
//! (`bench/results/policy.md`).

use std::time::Duration;

use hearth_proto::router::Urgency;
use serde::Deserialize;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::protocols::GenerateRequest;
use crate::protocols::hints::{RetainedPrefix, RetainedRange};
use crate::sessions::SessionTurn;

/// Expected duration of a tool call from which the conversation's blocks are prefetched into memory. Reading them from
/// disk takes less than a second.
const PREFETCH_GAP_MIN: Duration = Duration::from_secs(10);
/// Fraction of the expected duration of a tool call after which the prefetch begins.
const PREFETCH_AFTER: f64 = 0.7;
/// A conversation is retained for this multiple of the expected duration of its tools.
const TOOL_GAP_FACTOR: u32 = 2;
/// Eviction priority of conversations while tools run. The default of a block is 35.
const TOOL_CALL_PRIORITY: u32 = 45;
/// Eviction priority of tools and instructions, and the time after their last use for which it applies.
const INSTRUCTIONS: (u32, Duration) = (60, Duration::from_secs(3_600));
/// Largest number of cache markers that have an effect, as in Anthropic's API. Each marker costs one rendering of its
/// prefix.
const MARKERS_MAX: usize = 4;

/// A hint that is off by default.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum OptionalHint {
    /// Retains or pins the prefixes and ranges that clients mark for caching.
    Marked,
    /// Evicts the tools and the system prompt last.
    Instructions,
    /// Retains a conversation for as long as the called tools usually take.
    ToolCalls,
    /// Moves the blocks of a conversation to memory before a slow tool returns.
    Prefetch,
    /// Moves the blocks that a new subagent shares with its parent or its type to memory, for other engines.
    Share,
}

/// Ranges of a prompt's tokens, with what happens to their blocks.
#[derive(Debug, Clone, Default)]
pub(super) struct BlockHints {
    /// The start of the tokens that no later request uses.
    demoted_from: Option<usize>,
    /// The relation to the previous prompt of the session.
    pub(super) continued: Option<ContinuedPrompt>,
    /// Ranges with a priority. Later ones take precedence.
    pub(super) retained: Vec<RetainedRange>,
    /// The end of the tokens that other engines will probably load.
    shared_until: Option<usize>,
    /// Time after the answer at which all blocks are brought to memory.
    prefetched_after: Option<Duration>,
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

/// What the hints of a request depend on.
pub(super) struct HintSources<'a> {
    pub(super) request: &'a GenerateRequest,
    pub(super) turn: &'a SessionTurn,
    /// Without nodes, the engines have no connector that uses hints, and vLLM warns about each of them.
    pub(super) has_nodes: bool,
    pub(super) enabled: &'a [OptionalHint],
}

impl HintSources<'_> {
    /// Returns the hints. `prefix_tokens` returns the number of tokens in the tools and the first items of the conversation.
    pub(super) fn to_hints(&self, prefix_tokens: impl Fn(usize) -> usize) -> BlockHints {
        let (hints, turn) = (&self.request.hints, self.turn);
        let items = self.request.conversation.items.iter();
        let instructions = items.take_while(|item| item.content.role() == "system").count();
        // Other sessions use the same instructions, so these tokens count as shared.
        let count_shared = || prefix_tokens(instructions.max(turn.inherited_items));
        let urgency = match hints.urgency() {
            Urgency::Urgent if self.has_nodes => Some("urgent"),
            Urgency::Background if self.has_nodes => Some("background"),
            _ => None,
        };
        let mut blocks = BlockHints { urgency, ..BlockHints::default() };
        if hints.ends_conversation() {
            let is_demoted = self.has_nodes && !turn.asks_about_unknown;
            return BlockHints { demoted_from: is_demoted.then(count_shared), ..blocks };
        }
        let is_on = |hint| self.enabled.contains(&hint);
        if is_on(OptionalHint::Marked) {
            let length = self.request.conversation.items.len();
            let (whole, parts): (Vec<_>, Vec<_>) =
                hints.retained.iter().partition(|part| part.items > length);
            // The marker of a shorter prefix takes precedence, because it usually has the longer duration.
            let markers = whole.into_iter().chain(parts.into_iter().rev().take(MARKERS_MAX));
            blocks
                .retained
                .extend(markers.map(|part: &RetainedPrefix| part.to_range(prefix_tokens(part.items))));
            blocks.retained.extend(&hints.ranges);
        }
        if is_on(OptionalHint::Instructions) {
            let (priority, duration) = INSTRUCTIONS;
            blocks.retained.push(RetainedRange::prefix(
                Some(prefix_tokens(instructions)),
                priority,
                duration,
            ));
        }
        if self.has_nodes {
            let own_from = turn.origin.shared_tokens.unwrap_or_else(count_shared);
            turn.set_shared_tokens(own_from);
            blocks.continued =
                Some(ContinuedPrompt { id: turn.origin.id, previous: turn.origin.previous, own_from });
            let has_relatives = turn.inherited_items > 0 || hints.agent_type.is_some();
            let is_shared = is_on(OptionalHint::Share) && has_relatives && turn.origin.previous.is_none();
            blocks.shared_until = is_shared.then_some(own_from);
        }
        blocks
    }
}

impl BlockHints {
    /// Returns the hints for the time in which tools run that usually take `gap`; `None` if there are none.
    pub(super) fn during_tools(&self, gap: Duration, enabled: &[OptionalHint]) -> Option<Self> {
        let mut hints = Self::default();
        if enabled.contains(&OptionalHint::ToolCalls) {
            hints.retained.push(RetainedRange::prefix(None, TOOL_CALL_PRIORITY, gap * TOOL_GAP_FACTOR));
            // The range for the whole conversation would overwrite the retention of its parts, so they are repeated
            // after it.
            hints.retained.extend(self.retained.iter().filter(|range| !range.is_pinned));
        }
        if enabled.contains(&OptionalHint::Prefetch) && gap >= PREFETCH_GAP_MIN {
            hints.prefetched_after = Some(gap.mul_f64(PREFETCH_AFTER));
        }
        (!hints.retained.is_empty() || hints.prefetched_after.is_some()).then_some(hints)
    }

    /// Returns the envelope `kv_hints` that Hearth's connectors in engines obey; `None` without hints. It also demotes the
    /// `ended` prompts.
    pub(super) fn to_envelope(&self, ended: &[Uuid]) -> Option<Value> {
        let demoted = self.demoted_from.iter().map(|start| ("kv.demote", json!({ "token_start": start })));
        let continued = self.continued.iter().map(|prompt| {
            let previous = prompt.previous.map(|previous| previous.to_string());
            ("kv.demote", json!({ "request": prompt.id.to_string(), "previous": previous, "token_start": prompt.own_from }))
        });
        let ended = ended.iter().map(|id| ("kv.demote", json!({ "previous": id.to_string() })));
        let retained = self.retained.iter().map(|range| {
            let duration_ms = range.duration.as_millis() as u64;
            let payload = json!({ "token_start": range.start, "token_end": range.end, "priority": range.priority,
                "duration_ms": duration_ms });
            (if range.is_pinned { "kv.pin" } else { "kv.retain" }, payload)
        });
        let prefetched = self
            .prefetched_after
            .iter()
            .map(|delay| ("kv.prefetch", json!({ "delay_ms": delay.as_millis() as u64 })));
        let shared = self.shared_until.iter().map(|end| ("kv.share", json!({ "token_end": end })));
        let urgency = self.urgency.iter().map(|urgency| ("hearth.load", json!({ "urgency": urgency })));
        let actions: Vec<Value> = retained
            .chain(demoted)
            .chain(continued)
            .chain(ended)
            .chain(prefetched)
            .chain(shared)
            .chain(urgency)
            .enumerate()
            .map(|(index, (kind, payload))| {
                json!({ "action_id": index.to_string(), "action_type": kind, "action_version": "1.0",
                    "payload": payload })
            })
            .collect();
        let id = Uuid::new_v4().simple().to_string();
        (!actions.is_empty())
            .then(|| json!({ "protocol_version": "1.0", "message_id": id, "actions": actions }))
    }
}
