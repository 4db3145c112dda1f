//! Cache hints for a request's blocks: which blocks the store retains, and which it demotes.
//!
//! Demotion beats LRU at every cache size. Retention does not raise the hit rate, but is a promise to one client, within its
//! tenant's budget (docs/internals/gateway.md).
//!
//! vLLM receives the hints with the request, because only the engine knows the keys for the output and for prompts with
//! images. SGLang's OpenAI-compatible paths accept no hints, so the router applies them after the response.

use std::sync::Arc;
use std::time::Duration;

use hearth_proto::router::{self, HintPromptRequest, Urgency};
use serde_json::{Value, json};
use uuid::Uuid;

use super::prediction::Prompt;
use crate::fleet::ServedModel;
use crate::memory::Provenance;
use crate::protocols::GenerateRequest;
use crate::protocols::hints::MarkerPosition;
use crate::sessions::SessionTurn;
use crate::tenants::{RetainedPrefix, Retention, ServedPrompt, Tenant};

/// Eviction priority for retained blocks. The default priority is 35.
const RETAINED_PRIORITY: u32 = 90;
/// How long a prompt's tools and instructions are retained after the response. They outlive the conversation, because other
/// conversations start with them too.
const INSTRUCTIONS_DURATION: Duration = Duration::from_secs(600);
/// Maximum cache markers that take effect in a conversation, as in Anthropic's API. Each marker may cost one rendering of its
/// prefix.
const MARKERS_MAX: usize = 4;
/// An item or part count that means "all".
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

/// A request whose hints the router applies.
pub(super) struct HintedRequest<'a> {
    pub(super) served: &'a ServedModel,
    pub(super) tenant: &'a Arc<Tenant>,
    pub(super) tokens: &'a Arc<[u32]>,
    pub(super) cache_salt: Option<&'a str>,
    pub(super) provenance: &'a Provenance,
    /// The earlier prompts of its session that no request will continue.
    pub(super) ended: &'a [Uuid],
    /// Whether its own prompt has turned out to be the last one of its conversation.
    pub(super) is_last: bool,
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

/// Returns the prompt prefixes whose blocks should be evicted later than others: those that the client has marked, and the
/// tools with the instructions. The tenant's budget is not applied yet.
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
            // The result is always `prompt_tokens`. `prefix_tokens` is called because it caches this prompt's length, whose
            // end the next request may mark.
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
    /// Decides a request's load urgency, and which of its blocks are demoted, that is, evicted early. The caller adds the
    /// retention.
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
        if !request.protocol.has_conversation() || request.hints.is_prewarm {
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

    /// Returns the hints as the JSON object `kv_hints`, which Hearth's connector in the engine reads from a request; `None`
    /// if there are no hints. `ended` identifies earlier prompts that no request will continue, and whose blocks are demoted
    /// too.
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

    /// Returns the hints for a speculative prefill, whose loads yield to those of requests.
    pub(super) fn in_background(retention: Retention) -> Self {
        Self { retention, urgency: Some("background"), ..Self::default() }
    }

    /// Returns the first token position that is demoted after the response. `is_last` is true if the response ended the
    /// conversation.
    pub(super) fn demoted_from(&self, is_last: bool) -> Option<usize> {
        match self.continued {
            Some(continued) if is_last => Some(continued.own_from),
            _ => self.demoted_from,
        }
    }

    /// Sends the hints to the router, after the engine has responded. The tenant's memory keeps the prompt, so that a later
    /// request can demote the blocks that it no longer has.
    pub(super) fn send_to_router(&self, request: &HintedRequest<'_>) {
        let served_prompts = &request.tenant.memory().served_prompts;
        let previous = self.continued.and_then(|continued| continued.previous);
        for id in request.ended.iter().chain(&previous) {
            if let Some(earlier) = served_prompts.remove(id) {
                request.demote_rest_of(&earlier);
            }
        }

        if let Some(ContinuedPrompt { id, own_from, .. }) = self.continued
            && !request.is_last
        {
            let prompt = ServedPrompt {
                model: request.served.name.clone(),
                cache_salt: request.cache_salt.map(str::to_owned),
                tokens: Arc::clone(request.tokens),
                own_from,
            };
            served_prompts.insert(id, Arc::new(prompt), request.provenance);
        }

        let demoted_from = self.demoted_from(request.is_last);
        let mut hints =
            HintPromptRequest { demote_from: demoted_from.map(to_u32), ..HintPromptRequest::default() };
        let mut retained_tokens = 0;
        for (tokens, duration_ms) in self.retained_prefixes() {
            hints.retain.push(router::RetainedPrefix {
                tokens: to_u32(tokens),
                priority: RETAINED_PRIORITY,
                duration_ms,
            });
            // A speculative prefill's prompt may be shorter than its request's prompt.
            retained_tokens = tokens.min(request.tokens.len());
        }
        // The router hashes all tokens that it receives, and most requests retain only their instructions.
        let hinted_tokens =
            if demoted_from.is_some() { &request.tokens[..] } else { &request.tokens[..retained_tokens] };
        if !hinted_tokens.is_empty() {
            request.served.placement.send_hints(request.tenant, hinted_tokens, request.cache_salt, hints);
        }
    }

    /// Returns each retained prefix's length in tokens, shortest first. Each comes with the longest duration among the
    /// prefixes that contain it, in milliseconds.
    fn retained_prefixes(&self) -> Vec<(usize, u64)> {
        let prefixes = &self.retention.prefixes;
        debug_assert!(prefixes.is_sorted_by_key(|prefix| prefix.tokens));

        let mut retained = Vec::new();
        for (index, prefix) in prefixes.iter().enumerate() {
            let duration = prefixes[index..].iter().map(|longer| longer.duration).max().unwrap_or_default();
            // A duration of 0 would stand for the longest one.
            retained.push((prefix.tokens, (duration.as_millis() as u64).max(1)));
        }
        retained
    }

    /// Converts the retained prefixes to consecutive token ranges, as `kv.retain` payloads.
    fn retained_ranges(&self, prompt: &Prompt) -> Vec<Value> {
        let mut ranges = Vec::new();
        let mut token_start = 0;
        for (tokens, duration_ms) in self.retained_prefixes() {
            let token_end = prompt.engine_position(tokens);
            if token_end != token_start {
                ranges.push(json!({
                    "token_start": token_start, "token_end": token_end, "priority": RETAINED_PRIORITY,
                    "duration_ms": duration_ms,
                }));
            }
            token_start = token_end;
        }
        ranges
    }
}

impl HintedRequest<'_> {
    /// Demotes the blocks from the session's `earlier` prompt that this request does not have.
    fn demote_rest_of(&self, earlier: &ServedPrompt) {
        if earlier.model != self.served.name || earlier.cache_salt.as_deref() != self.cache_salt {
            return;
        }
        let common_tokens = earlier.tokens.iter().zip(self.tokens.iter()).take_while(|(a, b)| a == b).count();
        let start = common_tokens.max(earlier.own_from);
        // Most prompts differ from the next one only in a few last tokens, which fill no block.
        let block_tokens = self.served.largest_traits().and_then(|traits| traits.block_tokens).unwrap_or(1);
        if start + block_tokens as usize <= earlier.tokens.len() {
            let hints =
                HintPromptRequest { demote_from: Some(to_u32(start)), ..HintPromptRequest::default() };
            self.served.placement.send_hints(self.tenant, &earlier.tokens, self.cache_salt, hints);
        }
    }
}

fn to_u32(tokens: usize) -> u32 {
    u32::try_from(tokens).unwrap_or(u32::MAX)
}

/// Appends an action to the list `actions` of a `kv_hints` object. The action's id is its index in the list.
fn push_action(actions: &mut Vec<Value>, action_type: &str, payload: Value) {
    let id = actions.len().to_string();
    actions.push(
        json!({ "action_id": id, "action_type": action_type, "action_version": "1.0", "payload": payload }),
    );
}
