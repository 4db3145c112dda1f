//! Per-node circuit breaker, with exponential backoff. Pure: time is passed in.

use std::time::{Duration, Instant};

use hearth_proto::limits::BREAKER_PAUSE_MS_MIN;

/// Pause of a node after its first failure.
const PAUSE_MIN: Duration = Duration::from_millis(BREAKER_PAUSE_MS_MIN);
/// Longest pause of a failed node. It limits how long a node stays unused after it has recovered.
const PAUSE_MAX: Duration = Duration::from_secs(5);

const _: () = assert!(PAUSE_MIN.as_millis() <= PAUSE_MAX.as_millis(), "the pause grows up to its maximum");

/// Pauses calls to a node after a failure.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct NodeBreaker {
    pause: Option<Pause>,
}

#[derive(Debug, Clone, Copy)]
struct Pause {
    until: Instant,
    length: Duration,
}

impl NodeBreaker {
    /// Decides whether a call may be sent now. When a pause has ended, the first call is admitted as a probe and restarts
    /// the pause, so the caller should ask only directly before it sends a call.
    pub(crate) fn admits(&mut self, now: Instant) -> bool {
        let Some(pause) = &mut self.pause else { return true };
        if now < pause.until {
            return false;
        }
        // This call is the probe. Other calls are refused until it succeeds, or for another pause.
        pause.until = now + pause.length;
        true
    }

    /// Records a successful call, which ends the pause.
    pub(crate) fn record_success(&mut self) {
        self.pause = None;
    }

    /// Records a failed call. Each pause is twice as long as the one before.
    pub(crate) fn record_failure(&mut self, now: Instant) {
        let length = match self.pause {
            Some(previous) => (previous.length * 2).min(PAUSE_MAX),
            None => PAUSE_MIN,
        };
        self.pause = Some(Pause { until: now + length, length });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_node_is_left_alone_then_tried_by_one_caller() {
        let start = Instant::now();
        let mut breaker = NodeBreaker::default();
        assert!(breaker.admits(start));
        breaker.record_failure(start);
        assert!(!breaker.admits(start + PAUSE_MIN / 2));
        assert!(breaker.admits(start + PAUSE_MIN));
        assert!(!breaker.admits(start + PAUSE_MIN), "a second caller must wait for the first one's answer");
        breaker.record_success();
        assert!(breaker.admits(start + PAUSE_MIN));
    }

    #[test]
    fn the_pause_doubles_up_to_its_limit() {
        let mut now = Instant::now();
        let mut breaker = NodeBreaker::default();
        let mut longest = Duration::ZERO;
        for _ in 0..20 {
            breaker.record_failure(now);
            let length = (1..).map(Duration::from_millis).find(|d| {
                let mut probe = breaker;
                probe.admits(now + *d)
            });
            longest = length.expect("every pause ends");
            assert!(longest <= PAUSE_MAX);
            now += longest;
        }
        assert_eq!(longest, PAUSE_MAX);
    }
}
