//! The last worker of each session. Only the latest sessions are remembered.

use std::collections::BTreeMap;

use crate::placement::WorkerId;

/// Sessions whose last worker a router remembers.
pub(super) const ROUTER_SESSIONS_MAX: usize = 131_072;

/// A bounded map from session ids to workers.
#[derive(Clone, Debug, Default)]
pub(super) struct Sessions {
    /// The worker, and the value of `clock` when it was recorded.
    workers: BTreeMap<u64, (WorkerId, u64)>,
    /// Sessions by the value of `clock`.
    order: BTreeMap<u64, u64>,
    clock: u64,
}

impl Sessions {
    pub(super) fn worker(&self, session: u64) -> Option<WorkerId> {
        self.workers.get(&session).map(|(worker, _)| *worker)
    }

    pub(super) fn record(&mut self, session: u64, worker: WorkerId) {
        self.clock += 1;
        if let Some((_, noted)) = self.workers.insert(session, (worker, self.clock)) {
            self.order.remove(&noted);
        } else if self.workers.len() > ROUTER_SESSIONS_MAX
            && let Some((_, oldest)) = self.order.pop_first()
        {
            self.workers.remove(&oldest);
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
            sessions.record(session, WorkerId(session % 7));
        }
        sessions.record(0, WorkerId(9));
        sessions.record(max, WorkerId(1));
        assert_eq!(sessions.worker(0), Some(WorkerId(9)));
        assert_eq!((sessions.worker(1), sessions.worker(2)), (None, Some(WorkerId(2))));
        assert_eq!((sessions.workers.len(), sessions.order.len()), (max as usize, max as usize));
    }
}
