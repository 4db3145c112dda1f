//! Rate limiter for snapshots and repairs, which share disks and networks with more urgent transfers.

use std::time::{Duration, Instant};

/// Shortest wait. Shorter waits are added to a later one, because each sleep has a cost of its own.
const WAIT_MIN: Duration = Duration::from_millis(2);

/// Limits transfers to a number of bytes per second. A transfer may have any size, and delays those after it.
#[derive(Debug)]
pub struct RateLimiter {
    bytes_per_second: u64,
    burst: Duration,
    /// The time at which all bytes so far would be transferred at exactly the allowed rate.
    due: Instant,
}

impl RateLimiter {
    /// Creates a limiter. Idle time earns credit for at most `burst`, so that after a pause the bytes of that duration
    /// may be transferred without a wait.
    pub fn new(bytes_per_second: u64, burst: Duration, now: Instant) -> Self {
        Self { bytes_per_second: bytes_per_second.max(1), burst, due: now }
    }

    /// Changes the rate. A wait that earlier transfers have caused is scaled to the new rate.
    pub fn set_rate(&mut self, bytes_per_second: u64, now: Instant) {
        let old_rate = self.bytes_per_second;
        self.bytes_per_second = bytes_per_second.max(1);

        let old_wait = self.due.saturating_duration_since(now);
        let new_wait = old_wait.mul_f64(old_rate as f64 / self.bytes_per_second as f64);
        // An idle limiter is due in the past, and keeps that credit.
        self.due = self.due.min(now) + new_wait;
    }

    /// Counts the bytes of one transfer. Returns how long to wait before the next one.
    pub fn consume(&mut self, bytes: u64, now: Instant) -> Duration {
        let idle_credit = now.saturating_duration_since(self.due).min(self.burst);
        let transfer_start = self.due.max(now - idle_credit);
        let transfer_duration = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
        self.due = transfer_start + transfer_duration;
        self.wait(now)
    }

    /// How long to wait before the next transfer.
    pub fn wait(&self, now: Instant) -> Duration {
        let wait = self.due.saturating_duration_since(now);
        if wait < WAIT_MIN {
            return Duration::ZERO;
        }
        wait
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const BURST: Duration = Duration::from_millis(125);

    #[test]
    fn the_rate_holds_for_blocks_of_any_size() {
        let start = Instant::now();
        for block in [1_000, 64 << 10, MIB, 64 * MIB] {
            let mut limiter = RateLimiter::new(10 * MIB, BURST, start);
            let (mut now, mut bytes) = (start, 0);
            while now < start + Duration::from_secs(100) {
                now += limiter.consume(block, now);
                bytes += block;
            }
            assert!(bytes.abs_diff(1_000 * MIB) <= block + MIB, "blocks of {block}: {bytes}");
        }
    }

    #[test]
    fn short_waits_are_postponed() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let mut limiter = RateLimiter::new(1_000_000, Duration::ZERO, start);
        assert_eq!(limiter.consume(1_000, at(0)), Duration::ZERO, "postponed");
        assert_eq!(limiter.consume(2_000, at(0)), Duration::from_millis(3));
        assert_eq!(limiter.consume(5_000, at(1)), Duration::from_millis(7));
        assert_eq!(limiter.consume(4_000, at(900)), Duration::from_millis(4));
    }

    #[test]
    fn idle_time_counts_up_to_the_burst() {
        let start = Instant::now();
        let mut limiter = RateLimiter::new(8 * MIB, BURST, start);
        let later = start + Duration::from_secs(3_600);
        let at_once = (0..).take_while(|_| limiter.consume(64 << 10, later).is_zero()).count();
        assert_eq!(at_once, 16, "1 MiB");
    }

    #[test]
    fn a_new_rate_also_holds_for_earlier_bytes() {
        let start = Instant::now();
        let mut limiter = RateLimiter::new(100 * MIB, BURST, start);
        assert_eq!(limiter.consume(200 * MIB, start), Duration::from_secs(2));
        let later = start + Duration::from_secs(1);
        limiter.set_rate(MIB, later);
        assert_eq!(limiter.wait(later), Duration::from_secs(100));
        limiter.set_rate(0, later);
        assert_eq!(limiter.wait(later), Duration::from_secs(100 * MIB), "one byte per second");
        limiter.set_rate(100 * MIB, later);
        assert_eq!(limiter.wait(later), Duration::from_secs(1));
    }
}
