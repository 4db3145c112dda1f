//! Recent log sync times, from which a node learns that its disk is too slow for a role (INV-GRAY).

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Multiple of the limit that consecutive slow syncs must take together. A single one must take twice as long.
const SLOW_FACTOR: u32 = 5;
/// Multiple of the limit after which a sync no longer reflects the disk's state. An idle node does not sync.
const VALID_FACTOR: u32 = 20;

/// The sync in progress, and the latest completed ones.
#[derive(Debug, Default)]
pub(super) struct SyncTimes {
    started_at: Option<Instant>,
    /// Each sync's end time and duration, the latest first.
    ended: VecDeque<(Instant, Duration)>,
}

impl SyncTimes {
    pub(super) fn start(&mut self, now: Instant) {
        self.started_at = Some(now);
    }

    pub(super) fn end(&mut self, now: Instant) {
        let Some(started_at) = self.started_at.take() else { return };
        self.ended.push_front((now, now.duration_since(started_at)));
        self.ended.truncate(SLOW_FACTOR as usize);
    }

    /// Returns the longest duration among the latest syncs, if each has exceeded `limit`, and all together
    /// [`SLOW_FACTOR`] times that.
    pub(super) fn slow_duration(&self, limit: Duration, now: Instant) -> Option<Duration> {
        let in_progress =
            self.started_at.map(|at| now.duration_since(at)).filter(|duration| *duration > limit);
        let recent =
            self.ended.iter().filter(|(ended_at, _)| now.duration_since(*ended_at) < limit * VALID_FACTOR);
        let slow =
            recent.map(|(_, duration)| *duration).take_while(|duration| *duration > limit).chain(in_progress);
        let factor = if slow.clone().count() > 1 { SLOW_FACTOR } else { 2 * SLOW_FACTOR };
        if slow.clone().sum::<Duration>() < limit * factor {
            return None;
        }
        slow.max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syncs_are_slow_from_the_second_stall_until_a_fast_one_or_an_idle_time() {
        let limit = Duration::from_secs(1);
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut times = SyncTimes::default();
        times.start(at(0));
        assert_eq!(times.slow_duration(limit, at(10)), Some(limit * 10), "a disk that hangs");
        times.end(at(6));
        assert_eq!(times.slow_duration(limit, at(6)), None);
        times.start(at(6));
        assert_eq!(times.slow_duration(limit, at(8)), Some(limit * 6), "the sync in progress counts");
        times.end(at(8));
        assert_eq!(times.slow_duration(limit, at(9)), Some(limit * 6));
        assert_eq!(times.slow_duration(limit, at(30)), None);
        times.start(at(9));
        times.end(at(9));
        assert_eq!(times.slow_duration(limit, at(9)), None);
    }
}
