//! The last turn of each conversation. Only the latest conversations are remembered.
//!
//! Clients use one session name for many conversations, so a session can have several. Their prompts distinguish them.

use std::collections::BTreeMap;

use super::PromptSamples;
use crate::placement::WorkerId;

/// Maximum number of sessions whose last worker the router remembers.
pub const ROUTER_SESSIONS_MAX: usize = 131_072;

/// The conversations that a session can have. They are numbered by the lowest bits of its id.
const CONVERSATIONS_MAX: u64 = 64;
/// A prompt continues a remembered one if it repeats all but this many of its last tokens, and at least half of them. Chat
/// templates change the end of a prompt.
const CHANGED_TOKENS_MAX: u32 = 256;

/// The prompt of a request that is being placed.
#[derive(Clone, Copy, Debug)]
pub struct NewPrompt<'a> {
    /// The prompt tokens, or `None` if the caller has only hashes. The prompt then continues its session's latest turn.
    pub tokens: Option<&'a [u32]>,
    /// Its length.
    pub prompt_tokens: u32,
}

/// A sequence of requests in a session, each continuing the previous one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conversation {
    /// Its id, which differs from those of the session's other recent conversations.
    pub id: u64,
    /// The turn that the new prompt continues.
    pub previous: Option<SessionTurn>,
}

/// The worker and prompt for one request in a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionTurn {
    /// The worker that has served the request, or that is expected to serve the next one.
    pub worker: WorkerId,
    /// The prompt that this worker has computed. It is empty if unknown.
    pub prompt: PromptSamples,
    /// The time at which that prompt was placed, in milliseconds since 1970.
    pub placed_at_ms: u64,
}

/// A bounded map from session ids to their last turns.
#[derive(Clone, Debug, Default)]
pub(super) struct Sessions {
    turns: BTreeMap<u64, RecordedTurn>,
    /// Sessions by the value of `clock` when they were last recorded.
    order: BTreeMap<u64, u64>,
    /// Number of [`Self::record`] calls so far.
    clock: u64,
}

#[derive(Clone, Debug)]
struct RecordedTurn {
    turn: SessionTurn,
    /// The key of the session in [`Sessions::order`].
    recorded_at: u64,
}

impl SessionTurn {
    /// Returns a turn for which only the worker is known.
    pub fn on(worker: WorkerId) -> Self {
        Self { worker, prompt: PromptSamples::default(), placed_at_ms: 0 }
    }

    /// Returns how many of the turn's tokens a new prompt repeats, or `None` if either prompt's tokens are unknown.
    fn repeated_tokens(&self, prompt: &NewPrompt<'_>) -> Option<u32> {
        if self.prompt.hashes.is_empty() {
            return None;
        }
        Some(self.prompt.repeated_tokens(prompt.tokens?, prompt.prompt_tokens))
    }
}

impl Sessions {
    /// Returns the conversation in `session` that `prompt` continues. Prefers the one that matches `stated`, then the one with
    /// the most repeated tokens, then the latest. Without a match, the result has an unused id, or else the oldest one.
    ///
    /// `stated` is the previous turn according to the request's sender. The sender has already matched the prompts, so it
    /// overrides the remembered turn even if `prompt` repeats only a small part.
    pub(super) fn find_conversation(
        &self,
        session: u64,
        prompt: &NewPrompt<'_>,
        stated: Option<SessionTurn>,
    ) -> Conversation {
        let first_id = session - session % CONVERSATIONS_MAX;
        let ids = first_id..=first_id + (CONVERSATIONS_MAX - 1);
        let stated = stated.filter(|turn| turn.repeated_tokens(prompt) != Some(0) || turn.prompt.is_short());
        let continued =
            self.turns.range(ids.clone()).filter_map(|(id, RecordedTurn { turn, recorded_at })| {
                let repeated_tokens = turn.repeated_tokens(prompt);
                let tokens = turn.prompt.prompt_tokens;
                let tokens_min = tokens.saturating_sub(CHANGED_TOKENS_MAX).max(tokens / 2);
                let is_stated = stated.as_ref().is_some_and(|stated| stated.prompt == turn.prompt);
                let is_continued = is_stated || repeated_tokens.is_none_or(|repeated| repeated >= tokens_min);
                is_continued.then_some((is_stated, repeated_tokens, *recorded_at, *id))
            });
        if let Some((.., id)) = continued.max() {
            return Conversation { id, previous: stated.or_else(|| Some(self.turns[&id].turn.clone())) };
        }

        // An unused id comes first, and then the one that was recorded longest ago.
        let id = ids.min_by_key(|id| self.turns.get(id).map(|recorded| recorded.recorded_at));
        Conversation { id: id.unwrap_or(first_id), previous: stated }
    }

    pub(super) fn len(&self) -> usize {
        self.turns.len()
    }

    /// Forgets the conversation that was recorded longest ago.
    pub(super) fn forget_oldest(&mut self) {
        if let Some((_, oldest)) = self.order.pop_first() {
            self.turns.remove(&oldest);
        }
    }

    /// Records a conversation's turn. Above the limit, the least recently recorded conversation is dropped.
    pub(super) fn record(&mut self, session: u64, turn: SessionTurn) {
        self.clock += 1;
        let replaced = self.turns.insert(session, RecordedTurn { turn, recorded_at: self.clock });
        if let Some(earlier) = replaced {
            self.order.remove(&earlier.recorded_at);
        } else if self.turns.len() > ROUTER_SESSIONS_MAX {
            self.forget_oldest();
        }
        self.order.insert(self.clock, session);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_sessions_are_kept() {
        let mut sessions = Sessions::default();
        let max = ROUTER_SESSIONS_MAX as u64;
        for session in 0..max {
            sessions.record(session, SessionTurn::on(WorkerId(session % 7)));
        }
        sessions.record(0, SessionTurn::on(WorkerId(9)));
        sessions.record(max, SessionTurn::on(WorkerId(1)));
        let worker = |id| sessions.turns.get(&id).map(|recorded| recorded.turn.worker);
        assert_eq!([0, 1, 2].map(worker), [Some(WorkerId(9)), None, Some(WorkerId(2))]);
        assert_eq!((sessions.turns.len(), sessions.order.len()), (max as usize, max as usize));
    }

    #[test]
    fn conversations_with_one_name_and_the_same_instructions_keep_their_own_workers() {
        let mut sessions = Sessions::default();
        for turn in 1..=5 {
            for conversation in 0..12 {
                let tokens: Vec<u32> = (0..20_000).chain(vec![conversation; turn * 500]).collect();
                let prompt_tokens = tokens.len() as u32;
                let prompt = NewPrompt { tokens: Some(&tokens), prompt_tokens };
                let Conversation { id, previous } = sessions.find_conversation(u64::MAX, &prompt, None);

                let worker = WorkerId(conversation.into());
                assert_eq!(previous.map(|turn| turn.worker), (turn > 1).then_some(worker));
                let prompt = PromptSamples::of(&tokens, prompt_tokens);
                sessions.record(id, SessionTurn { worker, prompt, placed_at_ms: 0 });
            }
        }
        assert_eq!(sessions.turns.len(), 12);
    }

    #[test]
    fn a_stated_turn_counts_unless_the_prompt_repeats_none_of_it() {
        let tokens: Vec<u32> = (0..10_000).collect();
        let stated =
            SessionTurn { prompt: PromptSamples::of(&tokens, 10_000), ..SessionTurn::on(WorkerId(1)) };
        for (common_tokens, is_continued) in [(6_000, true), (0, false)] {
            let later: Vec<u32> = (0..common_tokens).chain(50_000..60_000).collect();
            let prompt = NewPrompt { tokens: Some(&later), prompt_tokens: later.len() as u32 };
            let conversation = Sessions::default().find_conversation(7, &prompt, Some(stated.clone()));
            assert_eq!(conversation.previous.is_some(), is_continued);
        }
    }
}
