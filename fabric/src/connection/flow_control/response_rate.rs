//! Estimates how long a connection's requests wait for the blocks before them.

use std::time::{Duration, Instant};

use crate::session::RATE_WINDOW_MS;

/// Number of `RATE_WINDOW_MS` windows over which a rising rate is averaged.
const RATE_WINDOWS: u32 = 8;
/// How long the last measured rate is used while no response is sent. It spans several windows, so that a rate is valid while
/// the next one is measured. An older rate is ignored, because other clients may have disconnected since.
const RATE_VALID_MS: u64 = 10 * RATE_WINDOW_MS;
/// Share of a request's remaining time, in thousandths, that it may wait for the blocks queued before it. A request that
/// would wait longer is refused immediately, so that the caller still has time to proceed without the blocks.
const WAIT_SHARE_PERMILLE: u32 = 500;

/// The time between two block responses, measured while more blocks are waiting.
#[derive(Default)]
pub(in crate::connection) struct ResponseRate {
    /// Start of the current window; `None` while no block is waiting.
    window_start: Option<Instant>,
    /// Number of block responses in the current window.
    window_blocks: u32,
    measured: Option<MeasuredRate>,
}

#[derive(Clone, Copy)]
struct MeasuredRate {
    time_per_block: Duration,
    measured_at: Instant,
}

impl ResponseRate {
    /// Counts one block response, whether a hit or a miss. When the current window has lasted `RATE_WINDOW_MS`, the call
    /// updates the estimated time per block and starts the next window.
    pub(in crate::connection) fn record_answer(&mut self, now: Instant) {
        let window_start = *self.window_start.get_or_insert(now);
        self.window_blocks += 1;
        let elapsed = now.saturating_duration_since(window_start);
        if elapsed < Duration::from_millis(RATE_WINDOW_MS) {
            return;
        }

        // A lower rate applies immediately and a higher one gradually, because an optimistic rate would admit requests that
        // finish too late.
        let latest = elapsed / self.window_blocks;
        let time_per_block = match self.measured {
            Some(earlier) => {
                let average = (earlier.time_per_block * (RATE_WINDOWS - 1) + latest) / RATE_WINDOWS;
                average.max(latest)
            }
            None => latest,
        };
        self.measured = Some(MeasuredRate { time_per_block, measured_at: now });

        self.window_start = Some(now);
        self.window_blocks = 0;
    }

    /// Discards the current window of the measurement because no block is waiting. Otherwise the idle time until the next
    /// request would lower the measured rate.
    pub(in crate::connection) fn pause(&mut self) {
        self.window_start = None;
        self.window_blocks = 0;
    }

    /// Whether a new request should be refused, because the `blocks_ahead` blocks before it would take more than
    /// [`WAIT_SHARE_PERMILLE`] of its `time_left`. Returns false if no rate was measured recently.
    pub(in crate::connection) fn exceeds_deadline(
        &self,
        blocks_ahead: usize,
        time_left: Duration,
        now: Instant,
    ) -> bool {
        let Some(rate) = self.measured else { return false };
        let age = now.saturating_duration_since(rate.measured_at);
        if age > Duration::from_millis(RATE_VALID_MS) {
            return false;
        }

        let blocks_ahead = u32::try_from(blocks_ahead).unwrap_or(u32::MAX);
        let expected_wait = rate.time_per_block.saturating_mul(blocks_ahead);
        let wait_max = time_left.saturating_mul(WAIT_SHARE_PERMILLE) / 1_000;
        expected_wait > wait_max
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_refused_if_earlier_ones_take_its_time() {
        let (mut rate, begun) = (ResponseRate::default(), Instant::now());
        let second = Duration::from_secs(1);
        assert!(!rate.exceeds_deadline(usize::MAX, Duration::ZERO, begun), "no rate was measured yet");
        // One block in ten milliseconds.
        let at = |number: u64| begun + Duration::from_millis(10 * number);
        for number in 0..100 {
            rate.record_answer(at(number));
        }
        assert!(!rate.exceeds_deadline(40, second, at(100)));
        assert!(rate.exceeds_deadline(100, second, at(100)));
        assert!(rate.exceeds_deadline(1, Duration::ZERO, at(100)));
        // After a pause the earlier rate applies for a while.
        rate.pause();
        assert!(rate.exceeds_deadline(100, second, at(101)));
        assert!(!rate.exceeds_deadline(100, second, at(200)));
    }

    #[test]
    fn the_rate_drops_immediately_and_rises_gradually() {
        let (mut rate, mut now) = (ResponseRate::default(), Instant::now());
        let second = Duration::from_secs(1);
        let mut answer = |every_ms, count| {
            for _ in 0..count {
                now += Duration::from_millis(every_ms);
                rate.record_answer(now);
            }
            rate.exceeds_deadline(100, second, now)
        };
        assert!(!answer(1, 1_000));
        assert!(answer(20, 2), "one slow window is enough");
        assert!(answer(1, 40), "two fast ones are not");
        assert!(!answer(1, 1_000));
    }
}
