//! The last worker of each session. Only the latest sessions are remembered.

use std::collections::BTreeMap;

use crate::placement::WorkerId;

/// Sessions whose last worker a router remembers.
pub(super) const ROUTER_SESSIONS_MAX: usize = 131_072;

/// A bounded map from session ids to workers.
#[derive(Clone, Debug, Default)]
pub(super) struct Sessions {
    workers: BTreeMap<u64, SessionWorker>,
    /// Sessions by the value of `clock` when they were last recorded.
    order: BTreeMap<u64, u64>,
    /// Number of calls of [`Self::record`] so far.
    clock: u64,
}

/// The last worker of a session.
#[derive(Clone, Copy, Debug)]
struct SessionWorker {
    worker: WorkerId,
    /// The key of the session in [`Sessions::order`].
    recorded_at: u64,
}

impl Sessions {
    pub(super) fn worker(&self, session: u64) -> Option<WorkerId> {
        self.workers.get(&session).map(|latest| latest.worker)
    }

    /// Records the worker of a session. Beyond the limit, the session that was recorded longest ago is forgotten.
    pub(super) fn record(&mut self, session: u64, worker: WorkerId) {
        self.clock += 1;
        let replaced = self.workers.insert(session, SessionWorker { worker, recorded_at: self.clock });
        if let Some(earlier) = replaced {
            self.order.remove(&earlier.recorded_at);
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
