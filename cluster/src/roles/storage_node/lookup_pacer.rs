//! Congestion control for a storage node's lookups. It has no clock: callers pass the time.
//!
//! A limit on in-flight lookups is not enough in a large cluster. Lookups from hundreds of nodes together can keep a
//! directory node busy beyond their deadlines, and it would then work only on responses that are too late.
//!
//! *Source*: the delay target, and pacing below one request in flight, of Kumar et al., "Swift", SIGCOMM 2020.

use std::time::{Duration, Instant};

use crate::config::REMOTE_LOOKUP_TIMEOUT;

/// Latency above which lookups are spaced further apart: about a quarter of [`REMOTE_LOOKUP_TIMEOUT`].
const TARGET_LATENCY: Duration = Duration::from_millis(60);
/// The longest interval divided by the shortest one. Below the shortest interval, lookups are not paced.
const INTERVAL_RANGE: u32 = 16;
/// A lookup is repeated at a second directory node after this many times the mean latency.
const HEDGE_LATENCIES: u32 = 4;
/// Shorter delays are normal on a busy host.
const HEDGE_DELAY_MIN: Duration = Duration::from_millis(10);
/// Number of recent lookups over which the latency is averaged.
const LATENCY_SAMPLES: u32 = 8;

const _: () = assert!(
    4 * TARGET_LATENCY.as_millis() <= REMOTE_LOOKUP_TIMEOUT.as_millis(),
    "lookups must be paced long before they time out"
);

/// The interval between two lookups, which is zero while responses arrive promptly.
#[derive(Debug, Default)]
pub(crate) struct LookupPacer {
    interval: Duration,
    last_start: Option<Instant>,
    mean_latency: Duration,
}

impl LookupPacer {
    /// Reserves and returns the start time of the next lookup, which is at least the current interval after the previous
    /// start. Returns `None` and reserves nothing if that time would be after `latest`.
    pub(crate) fn reserve(&mut self, now: Instant, latest: Instant) -> Option<Instant> {
        let start = match self.last_start {
            Some(last_start) => now.max(last_start + self.interval),
            None => now,
        };
        if start > latest {
            return None;
        }
        self.last_start = Some(start);
        Some(start)
    }

    /// Adapts the interval between lookups to the `latency` of one lookup. The interval grows if the latency is above
    /// [`TARGET_LATENCY`] and shrinks if it is below, by a factor of two at most. It never exceeds `interval_max`, and
    /// becomes zero once it is a small fraction of that.
    pub(crate) fn record(&mut self, latency: Duration, interval_max: Duration) {
        let interval_min = interval_max / INTERVAL_RANGE;
        let latency_ratio = latency.div_duration_f64(TARGET_LATENCY);
        let factor = latency_ratio.sqrt().clamp(0.5, 2.0);

        // A zero interval could not grow by a factor, so pacing starts at the shortest interval.
        let previous_interval = self.interval.max(interval_min);
        let interval = previous_interval.mul_f64(factor).min(interval_max);
        self.interval = if interval < interval_min { Duration::ZERO } else { interval };
    }

    /// Records the latency of a call that has returned a response. The wait for a silent directory node must not count,
    /// because it would disable hedged lookups during a pause.
    pub(crate) fn record_response(&mut self, latency: Duration) {
        self.mean_latency = (self.mean_latency * (LATENCY_SAMPLES - 1) + latency) / LATENCY_SAMPLES;
    }

    /// Returns the delay after which a pending lookup is also sent to a second directory node. If most responses are late,
    /// the delay exceeds the lookup timeout, so that overloaded directory nodes receive no hedged lookups.
    ///
    /// *Source*: the hedged requests of Dean and Barroso, "The Tail at Scale", CACM 2013.
    pub(crate) fn hedge_delay(&self) -> Duration {
        (self.mean_latency * HEDGE_LATENCIES).max(HEDGE_DELAY_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_answers_space_lookups_apart_until_answers_are_prompt() {
        let (mut pacer, now, second) = (LookupPacer::default(), Instant::now(), Duration::from_secs(1));
        pacer.record(TARGET_LATENCY / 2, second);
        assert_eq!([pacer.reserve(now, now), pacer.reserve(now, now)], [Some(now); 2]);
        for _ in 0..9 {
            pacer.record(second, second);
        }
        assert_eq!(pacer.reserve(now, now + second / 2), None);
        let later = now + second;
        assert_eq!(pacer.reserve(now, later), Some(later));
        for _ in 0..5 {
            pacer.record(Duration::ZERO, second);
        }
        assert_eq!(pacer.reserve(later, later), Some(later));
    }

    #[test]
    fn lookups_are_repeated_after_timeouts_but_not_under_overload() {
        let mut pacer = LookupPacer::default();
        pacer.record(REMOTE_LOOKUP_TIMEOUT, Duration::from_secs(1));
        assert_eq!(pacer.hedge_delay(), HEDGE_DELAY_MIN);
        for _ in 0..LATENCY_SAMPLES {
            pacer.record_response(2 * TARGET_LATENCY);
        }
        assert!(pacer.hedge_delay() > REMOTE_LOOKUP_TIMEOUT);
    }
}
