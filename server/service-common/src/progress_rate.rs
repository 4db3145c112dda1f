//! Estimates the remaining time for a drain or an erasure.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Time over which the rate is measured. Older measurements are dropped, so that the estimate follows a change of the
/// rate.
const WINDOW: Duration = Duration::from_secs(60);
/// Largest number of measurements that are kept. Callers measure at most twice per second, which fills the window.
const SAMPLES_MAX: usize = 2 * WINDOW.as_secs() as usize + 1;

/// The remaining bytes of a long task, measured over the last minute.
#[derive(Debug, Default)]
pub struct ProgressRate(VecDeque<Sample>);

#[derive(Debug)]
struct Sample {
    taken_at: Instant,
    remaining_bytes: u64,
}

impl ProgressRate {
    /// Adds a measurement, and drops those that are outside the window or beyond the limit.
    pub fn record(&mut self, remaining_bytes: u64, now: Instant) {
        while let Some(oldest) = self.0.front() {
            let is_in_window = now.saturating_duration_since(oldest.taken_at) <= WINDOW;
            if is_in_window && self.0.len() < SAMPLES_MAX {
                break;
            }
            self.0.pop_front();
        }
        self.0.push_back(Sample { taken_at: now, remaining_bytes });
    }

    /// Returns the remaining time at the rate of the last minute, or 0 if there is no rate.
    pub fn eta_seconds(&self) -> u64 {
        let Some(oldest) = self.0.front() else { return 0 };
        let Some(latest) = self.0.back() else { return 0 };
        let done_bytes = oldest.remaining_bytes.saturating_sub(latest.remaining_bytes);
        if done_bytes == 0 {
            return 0;
        }
        let elapsed_ms = latest.taken_at.saturating_duration_since(oldest.taken_at).as_millis();
        let eta_ms = u128::from(latest.remaining_bytes) * elapsed_ms / u128::from(done_bytes);
        u64::try_from(eta_ms.div_ceil(1_000)).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eta_follows_the_rate_of_the_last_minute() {
        let mut rate = ProgressRate::default();
        let start = Instant::now();
        assert_eq!(rate.eta_seconds(), 0, "there is no measurement");
        let at = |seconds| start + Duration::from_secs(seconds);
        rate.record(10_000, at(0));
        assert_eq!(rate.eta_seconds(), 0, "one measurement gives no rate");
        rate.record(9_000, at(10));
        assert_eq!(rate.eta_seconds(), 90);
        // The first measurements have expired, so the rate is now 10 bytes per second.
        rate.record(8_900, at(65));
        rate.record(8_400, at(115));
        assert_eq!(rate.eta_seconds(), 840);
        rate.record(0, at(116));
        assert_eq!(rate.eta_seconds(), 0);
    }

    #[test]
    fn number_of_samples_is_bounded() {
        let mut rate = ProgressRate::default();
        let start = Instant::now();
        for n in 0..1_000 {
            rate.record(1_000 - n, start + Duration::from_millis(n));
        }
        assert!(rate.0.len() <= SAMPLES_MAX);
    }
}
