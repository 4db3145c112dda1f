//! Group time, with which the leader stamps commands.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use hearth_proto::{NodeId, planted_bug};
use parking_lot::Mutex;

use super::types::Vote;
use crate::environment::now_ms;

/// Largest difference between a time that another member reports and the time of the group as this node knows it.
const STEP_MS_MAX: u64 = 3_600_000;
/// Replaces [`STEP_MS_MAX`] until this node knows the time of the group. The reported time is then compared with the
/// machine's clock, which may be far off.
const FIRST_STEP_MS_MAX: u64 = 10 * 366 * 24 * 3_600_000;
/// How far an entry's stamp may be ahead of the group's time. The limit exceeds [`STEP_MS_MAX`], because a node that refuses
/// entries stops replicating.
const STAMP_LEAD_MS_MAX: u64 = 24 * STEP_MS_MAX;
/// How long a leader must report an implausible time until this node adopts it. A single wrong message must not
/// suffice, because the time never goes back.
const ADOPT_AFTER_MS: u64 = 5_000;
/// While a leader reports an implausible time: the largest difference between the progress of that time and the
/// progress of this node's monotonic clock. It allows for delayed appends.
const DRIFT_MS_MAX: u64 = 2_000;

const _: () = assert!(DRIFT_MS_MAX < ADOPT_AFTER_MS, "a time that stands still must not be adopted");

/// The group time on this node. Clones share it.
///
/// The time advances with the leader's monotonic clock. Each append contains the leader's time, so the next leader continues
/// from there, and steps in a machine's clock have no effect. The voters' clocks decide only if no voter has followed a
/// leader since its start, as after a full cluster restart. Their median is used, which is right even if one clock is wrong.
/// Of two clocks the earlier one is used, so that nothing expires early.
#[derive(Clone, Debug)]
pub(super) struct GroupTime(Arc<Mutex<TimeState>>);

/// A time in milliseconds since 1970, and when this node learned it.
#[derive(Clone, Copy, Debug)]
struct TimeObservation {
    time_ms: u64,
    observed_at: Instant,
}

/// The first of the implausible times that a leader has reported without interruption.
#[derive(Clone, Copy, Debug)]
struct DoubtedTime {
    leader: Vote,
    first: TimeObservation,
}

#[derive(Debug)]
struct TimeState {
    /// The latest known time of the group; `None` until this node has led the group or followed its leader.
    latest: Option<TimeObservation>,
    /// This machine's clock at process start, and the clocks of the voters that responded to this candidate.
    clocks: BTreeMap<NodeId, TimeObservation>,
    doubted: Option<DoubtedTime>,
}

impl GroupTime {
    pub(super) fn new(own: NodeId) -> Self {
        Self::start(own, now_ms(), Instant::now())
    }

    /// Creates the time of a node that knows only its own clock, which shows `clock_ms` at `now`.
    fn start(own: NodeId, clock_ms: u64, now: Instant) -> Self {
        let clocks = BTreeMap::from([(own, TimeObservation { time_ms: clock_ms, observed_at: now })]);
        Self(Arc::new(Mutex::new(TimeState { latest: None, clocks, doubted: None })))
    }

    /// Returns the time with which this node stamps a command: the known group time, or else the median of the known clocks.
    /// The stamp is never before `replicated_ms`, the last applied command's stamp.
    ///
    /// Only a leader records the stamp as the group time. Another node may soon follow a leader, and must not spread its own
    /// clock time.
    pub(super) fn stamp_ms(&self, replicated_ms: u64, is_leader: bool, now: Instant) -> u64 {
        planted_bug!(TimeGoesBack => return now_ms());
        let mut state = self.0.lock();
        let time_ms = match state.latest {
            Some(latest) => latest.continued_ms(now),
            None => state.median_ms(now),
        };
        let stamp_ms = time_ms.max(replicated_ms);
        if is_leader {
            state.advance(stamp_ms, now);
        }
        stamp_ms
    }

    /// The time of the group, if this node has led it or followed its leader.
    pub(super) fn known_ms(&self, now: Instant) -> Option<u64> {
        self.0.lock().latest.map(|latest| latest.continued_ms(now))
    }

    /// The latest stamp that this node accepts in an entry from a leader. The limit is a fixed lead over the latest of three
    /// times: the known group time, `replicated_ms` (the last applied command's stamp), and the machine's clock.
    ///
    /// The machine's clock counts because the monotonic clock, which advances the known time, stands still during a
    /// suspension.
    pub(super) fn stamp_ms_max(&self, replicated_ms: u64, now: Instant) -> u64 {
        let known_ms = self.known_ms(now);
        let lead_ms = if known_ms.is_some() { STAMP_LEAD_MS_MAX } else { FIRST_STEP_MS_MAX };
        let latest_ms = known_ms.unwrap_or(0).max(replicated_ms).max(now_ms());
        latest_ms.saturating_add(lead_ms)
    }

    /// Records the time that another member has sent; zero means that it sent none. An implausible time is ignored,
    /// because replicated time never goes back, and everything with a deadline would expire.
    pub(super) fn observe(&self, time_ms: u64, now: Instant) {
        let mut state = self.0.lock();
        let max_ms = state.plausible_ms_max(now);
        if time_ms > max_ms {
            tracing::warn!(time_ms, max_ms, "ignored the implausible time of another member");
        } else if time_ms > 0 {
            state.advance(time_ms, now);
        }
    }

    /// Lets this node adopt a leader's time that is implausibly far ahead, which [`Self::observe`] ignores. A node whose
    /// own time is wrong would otherwise refuse all entries (INV-RECOVER).
    ///
    /// `time_ms` is the time in an append, which may still be refused. It is adopted once the same leader has reported a
    /// steadily advancing time for `ADOPT_AFTER_MS`. A plausible time only ends that observation.
    pub(super) fn record_leader_time(&self, leader: Vote, time_ms: u64, now: Instant) {
        let mut state = self.0.lock();
        if time_ms <= state.plausible_ms_max(now) {
            state.doubted = None;
            return;
        }

        let reported = TimeObservation { time_ms, observed_at: now };
        if let Some(doubted) = state.doubted
            && doubted.is_continued_by(leader, reported)
        {
            if doubted.first.age_ms(now) >= ADOPT_AFTER_MS {
                tracing::warn!(time_ms, "adopted the much later time of the leader; check the clocks");
                state.advance(time_ms, now);
                state.doubted = None;
            }
        } else {
            state.doubted = Some(DoubtedTime { leader, first: reported });
        }
    }

    /// Records the machine clock of a voter that has responded to this candidate. If the candidate wins without knowing the
    /// group time, it starts from the median of these clocks. Zero means that the voter has sent no clock.
    pub(super) fn record_clock(&self, voter: NodeId, clock_ms: u64, now: Instant) {
        if clock_ms > 0 {
            self.0.lock().clocks.insert(voter, TimeObservation { time_ms: clock_ms, observed_at: now });
        }
    }
}

impl TimeState {
    /// Sets the time of the group to `time_ms`, if that is later than the known time. An equal time is not adopted,
    /// because each adoption rounds to whole milliseconds and would slow the time down.
    fn advance(&mut self, time_ms: u64, now: Instant) {
        if self.latest.is_none_or(|latest| latest.continued_ms(now) < time_ms) {
            self.latest = Some(TimeObservation { time_ms, observed_at: now });
        }
    }

    /// The latest time that this node accepts from another member immediately.
    fn plausible_ms_max(&self, now: Instant) -> u64 {
        match self.latest {
            Some(latest) => latest.continued_ms(now).saturating_add(STEP_MS_MAX),
            None => now_ms().saturating_add(FIRST_STEP_MS_MAX),
        }
    }

    /// The median of the known clocks; of an even number of clocks, the earlier of the two in the middle.
    fn median_ms(&self, now: Instant) -> u64 {
        let mut clocks: Vec<u64> = self.clocks.values().map(|clock| clock.continued_ms(now)).collect();
        clocks.sort_unstable();
        clocks[(clocks.len() - 1) / 2]
    }
}

impl TimeObservation {
    /// The observed time, continued until `now` by the monotonic clock.
    fn continued_ms(self, now: Instant) -> u64 {
        self.time_ms.saturating_add(self.age_ms(now))
    }

    fn age_ms(self, now: Instant) -> u64 {
        let age = now.saturating_duration_since(self.observed_at);
        u64::try_from(age.as_millis()).unwrap_or(u64::MAX)
    }
}

impl DoubtedTime {
    /// Whether `reported` continues the doubted time: it comes from the same leader, and has advanced since the first
    /// report as far as this node's monotonic clock, within [`DRIFT_MS_MAX`].
    fn is_continued_by(self, leader: Vote, reported: TimeObservation) -> bool {
        let reported_progress_ms = reported.time_ms.saturating_sub(self.first.time_ms);
        let own_progress_ms = self.first.age_ms(reported.observed_at);
        leader == self.leader && reported_progress_ms.abs_diff(own_progress_ms) <= DRIFT_MS_MAX
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use hearth_proto::{GroupId, v1};
    use v1::command::Body;
    use v1::outcome::Kind;

    use super::*;
    use crate::state::{State, command};

    const HOUR_MS: u64 = 3_600_000;
    const OWN: NodeId = NodeId(1);

    #[test]
    fn the_median_of_the_clocks_decides_after_a_restart_of_all_nodes() {
        let (start, ms) = (Instant::now(), Duration::from_millis);
        for wrong_ms in [9 * HOUR_MS, 11 * HOUR_MS] {
            let time = GroupTime::start(OWN, wrong_ms, start);
            time.record_clock(NodeId(2), 10 * HOUR_MS, start);
            time.record_clock(NodeId(3), 10 * HOUR_MS + 5, start);
            let expected = 10 * HOUR_MS + if wrong_ms > 10 * HOUR_MS { 5 } else { 0 };
            assert_eq!(time.stamp_ms(0, true, start), expected, "own clock {wrong_ms}");
            assert_eq!(time.stamp_ms(0, true, start + ms(70)), expected + 70);
        }
        let pair = GroupTime::start(OWN, 11 * HOUR_MS, start);
        pair.record_clock(NodeId(2), 10 * HOUR_MS, start);
        assert_eq!(pair.stamp_ms(0, true, start), 10 * HOUR_MS, "of two clocks the earlier one counts");
        assert_eq!(pair.stamp_ms(12 * HOUR_MS, true, start), 12 * HOUR_MS, "the time never goes back");
    }

    #[test]
    fn a_new_leader_continues_the_time_of_the_last_one() {
        let (start, ms) = (Instant::now(), Duration::from_millis);
        let time = GroupTime::start(OWN, 11 * HOUR_MS, start);
        time.observe(0, start);
        assert_eq!(time.known_ms(start), None, "zero stands for no time");
        time.observe(10 * HOUR_MS, start);
        time.observe(10 * HOUR_MS - 3, start);
        assert_eq!(time.known_ms(start + ms(5)), Some(10 * HOUR_MS + 5));
        assert_eq!(
            time.stamp_ms(7, true, start + ms(40)),
            10 * HOUR_MS + 40,
            "the own clock is an hour ahead"
        );
    }

    #[test]
    fn a_much_later_time_is_adopted_only_if_one_leader_reports_it_consistently() {
        let (start, late_ms) = (Instant::now(), now_ms() + 2 * FIRST_STEP_MS_MAX);
        // The term and the time of the reports after 3 s and after 6 s.
        for (reports, is_adopted) in [
            ([(1, late_ms + 3_000), (1, late_ms + 6_000)], true),
            ([(2, late_ms + 3_000), (2, late_ms + 6_000)], false),
            ([(1, HOUR_MS + 3_000), (1, late_ms + 6_000)], false),
            ([(1, late_ms), (1, late_ms)], false),
        ] {
            for known_ms in [0, HOUR_MS] {
                let time = GroupTime::start(OWN, 0, start);
                time.observe(known_ms, start);
                for ((term, time_ms), passed) in [(1, late_ms)].into_iter().chain(reports).zip([0, 3, 6]) {
                    let now = start + Duration::from_secs(passed);
                    time.record_leader_time(Vote::new_committed(term, 2), time_ms, now);
                }
                assert_eq!(time.stamp_ms_max(0, start) > late_ms, is_adopted, "{reports:?} after {known_ms}");
            }
        }
    }

    #[test]
    fn time_advances_however_often_it_is_read() {
        let start = Instant::now();
        let time = GroupTime::start(OWN, HOUR_MS, start);
        for step in 0..=2_000 {
            let now = start + Duration::from_micros(500 * step);
            time.observe(HOUR_MS + step / 2, now);
            assert_eq!(time.stamp_ms(0, true, now), HOUR_MS + step / 2);
        }
    }

    #[test]
    fn only_a_leader_keeps_the_time_of_the_clocks() {
        let start = Instant::now();
        let time = GroupTime::start(OWN, 11 * HOUR_MS, start);
        assert_eq!((time.stamp_ms(0, false, start), time.known_ms(start)), (11 * HOUR_MS, None));
        time.observe(10 * HOUR_MS, start);
        assert_eq!(time.stamp_ms(0, true, start), 10 * HOUR_MS);
    }

    /// A command with a wrong time entered the log before the restart. A claimant that renews in time keeps its claim,
    /// and one that does not loses it after the usual time.
    #[test]
    fn claims_last_their_ttl_while_the_clocks_are_behind() {
        let (start, ttl_ms) = (Instant::now(), 3_000);
        let advance = Body::AdvanceTime(v1::AdvanceTime {});
        let mut state = State::new(GroupId::DIRECTORY);
        state.apply(&v1::Command { stamp_ms: HOUR_MS, ..command::new(advance.clone()) });
        let time = GroupTime::start(OWN, 1_000, start);
        let mut apply = |body: Body, passed_ms: u64| {
            let stamp_ms = time.stamp_ms(state.time_ms(), true, start + Duration::from_millis(passed_ms));
            state.apply(&v1::Command { stamp_ms, ..command::new(body) }).kind.unwrap()
        };
        let key: bytes::Bytes = vec![7; 32].into();
        let claim = |claimant: &'static [u8]| {
            let (key, claimant) = (key.clone(), claimant.into());
            Body::ClaimPrefill(v1::ClaimPrefill { key, claimant, ttl_ms, ..Default::default() })
        };
        let Kind::ClaimGranted(granted) = apply(claim(b"a"), 0) else { panic!() };
        let token = granted.token;
        let renew = Body::RenewClaim(v1::RenewClaim { namespace_id: 0, key: key.clone(), token, ttl_ms });
        for passed_ms in (1_000..60_000).step_by(1_000) {
            assert!(matches!(apply(renew.clone(), passed_ms), Kind::ClaimGranted(_)), "{passed_ms}");
            apply(advance.clone(), passed_ms + 500);
            assert!(matches!(apply(claim(b"b"), passed_ms + 900), Kind::ClaimHeld(_)), "{passed_ms}");
        }
        apply(advance.clone(), 62_100);
        assert!(matches!(apply(claim(b"b"), 62_200), Kind::ClaimGranted(_)));
    }
}
