//! Detection of engines that pass their health checks but make no progress on requests.

use std::time::{Duration, Instant};

/// Compares the metrics of an engine while it has requests.
///
/// Every step of an engine changes its metrics, even while it computes a long prompt. A silent stream does not show a
/// stall, because a request may wait for minutes in the engine's queue.
pub struct StallDetector {
    metrics: Option<String>,
    /// The last time at which the engine worked, or had nothing to do.
    worked_at: Instant,
    is_stalled: bool,
}

impl StallDetector {
    /// Returns the detector of an engine that works.
    pub const fn new(now: Instant) -> Self {
        Self { metrics: None, worked_at: now, is_stalled: false }
    }

    /// Returns whether the engine has done nothing for `limit` although it had requests.
    ///
    /// `metrics` are the engine's current metrics, if it has requests. A stalled engine receives no requests, so its
    /// metrics cannot show that it has recovered. It therefore receives requests again after another `limit`.
    pub fn record(&mut self, metrics: Option<String>, now: Instant, limit: Duration) -> bool {
        let is_retried = self.is_stalled && now.duration_since(self.worked_at) >= 2 * limit;
        if metrics.is_none() && !self.is_stalled || metrics != self.metrics || is_retried {
            *self = Self { metrics, worked_at: now, is_stalled: false };
        }
        self.is_stalled |= now.duration_since(self.worked_at) >= limit;
        self.is_stalled
    }

    /// Whether the engine counts as stalled. The caller then reads its metrics even if it has no requests.
    pub const fn is_stalled(&self) -> bool {
        self.is_stalled
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_engine_is_stalled_while_its_metrics_stand_still_although_it_has_requests() {
        let (start, limit) = (Instant::now(), Duration::from_secs(60));
        let mut detector = StallDetector::new(start);
        let metrics = |tokens: u32| Some(format!("vllm:generation_tokens_total {tokens}"));
        let steps = [
            (0, metrics(1), false),
            (50, metrics(2), false),
            (100, metrics(2), false),
            // Without requests it has nothing to do.
            (200, None, false),
            (300, metrics(2), false),
            (350, metrics(2), false),
            (360, metrics(2), true),
            (410, metrics(2), true),
            // It gets requests again, and still computes nothing.
            (420, metrics(2), false),
            (480, metrics(2), true),
            (490, metrics(3), false),
            (540, metrics(3), false),
        ];
        for (second, metrics, is_stalled) in steps {
            let now = start + Duration::from_secs(second);
            assert_eq!(detector.record(metrics, now, limit), is_stalled, "after {second} s");
        }
    }
}
