//! The time between an answer with tool calls and the next request of a session, by tool.

use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

use moka::policy::EvictionPolicy;
use moka::sync::Cache;

/// Weight of the latest gap in the moving average.
const LATEST: f64 = 0.3;
/// Longest gap that counts as the duration of a tool. A longer gap probably includes a wait for the user.
const GAP_MAX: Duration = Duration::from_secs(600);
const TOOLS_MAX: u64 = 4_096;

/// Learns how long each tool of a tenant takes.
pub(super) struct ToolGaps {
    /// The expected duration of each tool, by the digest of its name.
    expected: Cache<u64, Duration>,
    hasher: RandomState,
}

/// The calls of an answer, until their results arrive.
pub(super) struct RunningCalls {
    called_at: Instant,
    /// The tool that probably returns last.
    slowest: u64,
}

impl ToolGaps {
    pub(super) fn new() -> Self {
        let cache = Cache::builder().max_capacity(TOOLS_MAX).eviction_policy(EvictionPolicy::lru());
        Self { expected: cache.build(), hasher: RandomState::new() }
    }

    /// Returns the calls of these tools, and the time that the slowest known one usually takes; `None` without tools.
    pub(super) fn begin(&self, tools: &[&str]) -> Option<(RunningCalls, Option<Duration>)> {
        let digests = tools.iter().map(|tool| self.hasher.hash_one(tool));
        let gaps: Vec<_> = digests.map(|tool| (tool, self.expected.get(&tool))).collect();
        let (slowest, _) = *gaps.iter().max_by_key(|(_, gap)| gap.unwrap_or(Duration::MAX))?;
        let expected = gaps.iter().filter_map(|(_, gap)| *gap).max();
        Some((RunningCalls { called_at: Instant::now(), slowest }, expected))
    }

    /// Records the durations that the client has `reported`. If it has reported none, the time since the calls counts
    /// as the duration of the slowest tool.
    pub(super) fn end(&self, calls: Option<RunningCalls>, reported: &[(String, Duration)]) {
        for (tool, gap) in reported {
            self.record(self.hasher.hash_one(tool), *gap);
        }
        if let Some(calls) = calls.filter(|_| reported.is_empty()) {
            self.record(calls.slowest, calls.called_at.elapsed());
        }
    }

    fn record(&self, tool: u64, gap: Duration) {
        if gap < GAP_MAX {
            let before = self.expected.get(&tool).unwrap_or(gap);
            self.expected.insert(tool, before.mul_f64(1.0 - LATEST) + gap.mul_f64(LATEST));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_measured_gap_belongs_to_the_slowest_of_the_called_tools() {
        let gaps = ToolGaps::new();
        let run = |tools: &[&str], seconds| {
            let (calls, expected) = gaps.begin(tools).expect("there are calls");
            let called_at = calls.called_at - Duration::from_secs(seconds);
            gaps.end(Some(RunningCalls { called_at, ..calls }), &[]);
            expected
        };
        assert_eq!(run(&["Read"], 1), None);
        let read = gaps.begin(&["Read"]).and_then(|(_, expected)| expected);
        assert_eq!(run(&["Bash", "Read"], 20), read, "only one tool is known");
        assert!(run(&["Read", "Bash"], 20) >= Some(Duration::from_secs(19)));
        assert_eq!(run(&["Read"], 1), read);
    }
}
