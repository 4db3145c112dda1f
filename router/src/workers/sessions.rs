//! The last turn of each session. Only the latest sessions are remembered.

use std::collections::BTreeMap;

use super::PromptSamples;
use crate::placement::WorkerId;

/// Sessions whose last worker a router remembers.
pub(super) const ROUTER_SESSIONS_MAX: usize = 131_072;

/// The worker and the prompt of a session's request.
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
    /// Number of calls of [`Self::record`] so far.
    clock: u64,
}

#[derive(Clone, Debug)]
struct RecordedTurn {
    turn: SessionTurn,
    /// The key of the session in [`Sessions::order`].
    recorded_at: u64,
}

impl SessionTurn {
    /// Returns a turn of which only the worker is known.
    pub fn on(worker: WorkerId) -> Self {
        Self { worker, prompt: PromptSamples::default(), placed_at_ms: 0 }
    }
}

impl Sessions {
    pub(super) fn last_turn(&self, session: u64) -> Option<&SessionTurn> {
        self.turns.get(&session).map(|recorded| &recorded.turn)
    }

    pub(super) fn worker(&self, session: u64) -> Option<WorkerId> {
        self.last_turn(session).map(|turn| turn.worker)
    }

    /// Records the turn of a session. Beyond the limit, the session that was recorded longest ago is forgotten.
    pub(super) fn record(&mut self, session: u64, turn: SessionTurn) {
        self.clock += 1;
        let replaced = self.turns.insert(session, RecordedTurn { turn, recorded_at: self.clock });
        if let Some(earlier) = replaced {
            self.order.remove(&earlier.recorded_at);
        } else if self.turns.len() > ROUTER_SESSIONS_MAX
            && let Some((_, oldest)) = self.order.pop_first()
        {
            self.turns.remove(&oldest);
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
        assert_eq!(sessions.worker(0), Some(WorkerId(9)));
        assert_eq!((sessions.worker(1), sessions.worker(2)), (None, Some(WorkerId(2))));
        assert_eq!((sessions.turns.len(), sessions.order.len()), (max as usize, max as usize));
    }
}
