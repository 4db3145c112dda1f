//! Each worker's working set: the prompts from its sessions that are likely to continue.
//!
//! An agent has no request in flight while it runs a tool, but it needs its blocks again afterwards. The router is not
//! notified when a session ends. A session therefore counts until it has been idle for several typical pauses.
//!
//! *Source*: Denning, "The working set model for program behavior", CACM 1968.

use std::collections::{BTreeMap, BTreeSet};

use super::sessions::ROUTER_SESSIONS_MAX;
use crate::placement::{RequestId, Reservation, WorkerId};

/// Time for which an idle session stays in the working set, as a multiple of the mean pause. At most a third of all
/// pauses can be longer.
const WINDOW_PAUSES: f64 = 3.0;
/// Longer pauses of a session are clamped to this duration, because a person can continue a session after days.
const PAUSE_MS_MAX: u64 = 300_000;
/// The mean pause until one is measured.
const PAUSE_MS_PRIOR: f64 = 10_000.0;
const _: () = assert!(PAUSE_MS_PRIOR <= PAUSE_MS_MAX as f64, "the prior counts as one measured pause");
/// Averaging window for the mean pause: after this many newer pauses, a pause's weight has dropped to about a third.
const PAUSE_WINDOW_COUNT: u32 = 256;
/// Maximum number of sessions that one call expires. The work is limited because a placement waits for the call.
const EXPIRED_PER_CALL_MAX: usize = 1_024;

/// The tokens in each worker's active sessions.
///
/// *Units*: times are in milliseconds since 1970. The caller passes in the current time.
///
/// *Invariants*: each session is either in `active` or in `inactive`. A worker's [`tokens`](Self::tokens) are exactly the sum
/// of its active sessions. A prefix that sessions share is counted for each of them.
#[derive(Clone, Debug)]
pub(super) struct WorkingSets {
    sessions: BTreeMap<u64, SessionUse>,
    /// Maps each session's latest request to the session, until the request completes.
    requests: BTreeMap<RequestId, u64>,
    /// Active sessions, ordered by their latest request's end time.
    active: BTreeSet<(u64, u64)>,
    /// Inactive sessions, ordered by their latest request's end time. They are kept to measure long pauses.
    inactive: BTreeSet<(u64, u64)>,
    tokens: BTreeMap<WorkerId, u64>,
    pause_mean_ms: f64,
    /// Pauses in the mean, with the prior, up to `PAUSE_WINDOW_COUNT`.
    pause_count: u32,
}

/// The latest request of a session.
#[derive(Clone, Copy, Debug)]
struct SessionUse {
    request: RequestId,
    worker: WorkerId,
    tokens: u32,
    /// When the request finished or, while it runs, when its reservation expires.
    end_ms: u64,
}

impl Default for WorkingSets {
    fn default() -> Self {
        Self {
            sessions: BTreeMap::new(),
            requests: BTreeMap::new(),
            active: BTreeSet::new(),
            inactive: BTreeSet::new(),
            tokens: BTreeMap::new(),
            pause_mean_ms: PAUSE_MS_PRIOR,
            pause_count: 1,
        }
    }
}

impl WorkingSets {
    /// Makes a placed request its session's latest, so that its prompt counts in its worker's working set. The time since the
    /// session's previous request finished updates the mean pause.
    pub(super) fn record(&mut self, session: u64, reservation: &Reservation, now_ms: u64) {
        let Reservation { request, worker, expires_ms, .. } = *reservation;
        let mut tokens = reservation.new_tokens.saturating_add(reservation.cached_tokens);
        if let Some(earlier) = self.remove(session) {
            // One request shrinks a session by at most half, because agents send short requests between their turns,
            // for example to generate a title.
            tokens = tokens.max(earlier.tokens / 2);
            // A retry or a parallel request starts before the earlier request finishes, so there is no pause to learn from.
            if let Some(pause_ms) = now_ms.checked_sub(earlier.end_ms) {
                self.learn_pause(pause_ms);
            }
        } else if self.sessions.len() >= ROUTER_SESSIONS_MAX {
            self.remove_oldest();
        }

        // If another session has a running request with this id, that request counts as complete.
        self.complete(request, now_ms);
        self.requests.insert(request, session);
        self.insert(session, SessionUse { request, worker, tokens, end_ms: expires_ms });
    }

    /// Adds the pause between two requests of a session to the moving average, which determines how long an idle
    /// session stays in a working set.
    fn learn_pause(&mut self, pause_ms: u64) {
        self.pause_count = (self.pause_count + 1).min(PAUSE_WINDOW_COUNT);
        let difference_ms = pause_ms.min(PAUSE_MS_MAX) as f64 - self.pause_mean_ms;
        self.pause_mean_ms += difference_ms / f64::from(self.pause_count);
    }

    /// Removes the oldest inactive session or, if there is none, the oldest active one.
    fn remove_oldest(&mut self) {
        let sessions = if self.inactive.is_empty() { &self.active } else { &self.inactive };
        if let Some(&(_, oldest)) = sessions.first() {
            self.remove(oldest);
        }
    }

    /// Records that a request has ended, so that its session counts as idle from `now_ms` on. Does nothing unless the
    /// request is the latest of a session and still running.
    pub(super) fn complete(&mut self, request: RequestId, now_ms: u64) {
        let Some(&session) = self.requests.get(&request) else { return };
        // Reinsert the session, because its position in `active` depends on the end time.
        if let Some(latest) = self.remove(session) {
            self.insert(session, SessionUse { end_ms: now_ms, ..latest });
        }
    }

    /// Stops counting sessions that have been idle for too long. Call it before [`tokens`](Self::tokens).
    pub(super) fn expire(&mut self, now_ms: u64) {
        let window_ms = (WINDOW_PAUSES * self.pause_mean_ms) as u64;
        for _ in 0..EXPIRED_PER_CALL_MAX {
            let Some(&(end_ms, session)) = self.active.first() else { break };
            let idle_ms = now_ms.saturating_sub(end_ms);
            if idle_ms <= window_ms {
                break;
            }
            self.remove_from_active(session, self.sessions[&session]);
            self.inactive.insert((end_ms, session));
        }
    }

    /// Returns the size of a worker's working set in tokens.
    pub(super) fn tokens(&self, worker: WorkerId) -> u64 {
        self.tokens.get(&worker).copied().unwrap_or_default()
    }

    /// Removes the sessions of a worker that has lost its blocks. The call visits all sessions.
    pub(super) fn remove_worker(&mut self, worker: WorkerId) {
        if !self.tokens.contains_key(&worker) {
            return;
        }
        let of_worker = self.sessions.iter().filter(|(_, latest)| latest.worker == worker);
        let sessions: Vec<u64> = of_worker.map(|(session, _)| *session).collect();
        for session in sessions {
            self.remove(session);
        }
    }

    /// Adds an active session.
    fn insert(&mut self, session: u64, latest: SessionUse) {
        self.sessions.insert(session, latest);
        self.active.insert((latest.end_ms, session));
        *self.tokens.entry(latest.worker).or_default() += u64::from(latest.tokens);
    }

    /// Removes a session, whether it is active or not, and returns its latest request.
    fn remove(&mut self, session: u64) -> Option<SessionUse> {
        let latest = self.sessions.remove(&session)?;
        // If the request is complete, another session may use its id by now.
        if self.requests.get(&latest.request) == Some(&session) {
            self.requests.remove(&latest.request);
        }
        let was_inactive = self.inactive.remove(&(latest.end_ms, session));
        if !was_inactive {
            self.remove_from_active(session, latest);
        }
        Some(latest)
    }

    /// Removes a session from `active`, and subtracts its tokens from its worker's working set.
    fn remove_from_active(&mut self, session: u64, latest: SessionUse) {
        let was_active = self.active.remove(&(latest.end_ms, session));
        debug_assert!(was_active, "the tokens of a session are subtracted once");

        let remaining_tokens = self.tokens(latest.worker) - u64::from(latest.tokens);
        if remaining_tokens == 0 {
            self.tokens.remove(&latest.worker);
        } else {
            self.tokens.insert(latest.worker, remaining_tokens);
        }
    }
}

#[cfg(test)]
mod tests {
    use hearth_proto::Urgency;
    use proptest::prelude::*;

    use super::*;

    fn reservation(request: u64, worker: u64, tokens: u32) -> Reservation {
        Reservation {
            request: RequestId(request.into()),
            worker: WorkerId(worker),
            urgency: Urgency::Normal,
            new_tokens: tokens,
            cached_tokens: 0,
            blocks: 1_000,
            expires_ms: 1 << 40,
        }
    }

    #[test]
    fn an_idle_session_counts_for_longer_than_the_usual_pause() {
        for pause_ms in [1_000, 200_000] {
            let mut sets = WorkingSets::default();
            for turn in 0..=100 {
                sets.expire(turn * pause_ms);
                sets.record(7, &reservation(turn, 1, 10), turn * pause_ms);
                sets.complete(RequestId(turn.into()), turn * pause_ms);
            }
            sets.expire(102 * pause_ms);
            assert_eq!(sets.tokens(WorkerId(1)), 10);
            sets.expire(104 * pause_ms);
            assert_eq!(sets.tokens(WorkerId(1)), 0);
        }
    }

    #[test]
    fn a_short_request_only_halves_a_session_and_a_running_one_never_expires() {
        let mut sets = WorkingSets::default();
        sets.record(7, &reservation(1, 1, 100), 0);
        sets.record(7, &reservation(2, 1, 4), 0);
        sets.complete(RequestId(1), 0);
        sets.expire(3_600_000);
        assert_eq!((sets.tokens(WorkerId(1)), sets.pause_count), (50, 1));
    }

    #[test]
    fn a_request_completes_although_another_session_has_used_its_id() {
        let mut sets = WorkingSets::default();
        sets.record(7, &reservation(1, 1, 100), 0);
        sets.complete(RequestId(1), 0);
        sets.record(8, &reservation(1, 2, 100), 0);
        sets.record(7, &reservation(2, 1, 100), 0);

        sets.complete(RequestId(1), 0);
        sets.expire(3_600_000);
        assert_eq!(sets.tokens(WorkerId(2)), 0);
    }

    #[test]
    fn only_the_latest_sessions_are_kept() {
        let (mut sets, max) = (WorkingSets::default(), ROUTER_SESSIONS_MAX as u64);
        for session in 0..max + 10 {
            sets.record(session, &reservation(session, u64::from(session >= 10), 1), session);
        }
        assert_eq!([0, 1].map(|worker| sets.tokens(WorkerId(worker))), [0, max]);
        assert_eq!([sets.sessions.len(), sets.requests.len()], [ROUTER_SESSIONS_MAX; 2]);
    }

    proptest! {
        /// Request ids repeat, and the clock jumps in both directions.
        #[test]
        fn the_tokens_of_a_worker_are_those_of_its_active_sessions(
            steps in prop::collection::vec((0..3, 0..6_u64, 0..9_u64, 0..3_u64, 0..5_u32, 0..200_000_u64), 0..80),
        ) {
            let mut sets = WorkingSets::default();
            for (kind, session, request, worker, tokens, now_ms) in steps {
                match kind {
                    0 => sets.record(session, &reservation(request, worker, tokens), now_ms),
                    1 => sets.complete(RequestId(request.into()), now_ms),
                    _ => sets.expire(now_ms),
                }
                let active = sets.active.iter().map(|(_, session)| sets.sessions[session]);
                let sum = active.filter(|latest| latest.worker.0 == worker).map(|latest| latest.tokens).sum::<u32>();
                prop_assert_eq!(sets.tokens(WorkerId(worker)), u64::from(sum));
                prop_assert_eq!(sets.active.len() + sets.inactive.len(), sets.sessions.len());
                prop_assert!(sets.requests.len() <= sets.sessions.len());
            }
        }
    }
}
