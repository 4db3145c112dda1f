//! Circuit breaker for the whole store. Pure: time is passed in.

use std::time::{Duration, Instant};

use hearth_proto::limits::{CLIENT_RAMP_STEP_MS, CLIENT_RAMP_STEPS};

use super::NodeFailures;

/// Duration of each step in which calls resume after an outage.
const STEP: Duration = Duration::from_millis(CLIENT_RAMP_STEP_MS);

/// Admits all calls, none, or a growing share after an outage.
#[derive(Debug, Default)]
pub(crate) struct BreakerState {
    phase: BreakerPhase,
    /// Calls counted while only a share is admitted.
    calls: u32,
    /// A probe of the store is running.
    is_probing: bool,
}

#[derive(Debug, Default)]
enum BreakerPhase {
    #[default]
    Closed,
    Open {
        since: Instant,
        reason: NodeFailures,
    },
    HalfOpen {
        since: Instant,
    },
}

impl BreakerState {
    /// Decides whether a call may be sent now. After an outage, this counts the calls and admits a share of them, which
    /// grows with time until the breaker closes.
    pub(crate) fn admits(&mut self, now: Instant) -> bool {
        let since = match self.phase {
            BreakerPhase::Closed => return true,
            BreakerPhase::Open { .. } => return false,
            BreakerPhase::HalfOpen { since } => since,
        };

        let elapsed_ms = now.saturating_duration_since(since).as_millis();
        let finished_steps = u32::try_from(elapsed_ms / STEP.as_millis()).unwrap_or(u32::MAX);
        if finished_steps > CLIENT_RAMP_STEPS {
            self.phase = BreakerPhase::Closed;
            return true;
        }

        // Each step doubles the share of admitted calls. The last step admits all of them.
        let calls_per_admission = 1 << (CLIENT_RAMP_STEPS - finished_steps);
        self.calls = self.calls.wrapping_add(1);
        self.calls.is_multiple_of(calls_per_admission)
    }

    /// The reason of the outage, while no call is admitted.
    pub(crate) fn outage(&self) -> Option<&NodeFailures> {
        match &self.phase {
            BreakerPhase::Open { reason, .. } => Some(reason),
            BreakerPhase::Closed | BreakerPhase::HalfOpen { .. } => None,
        }
    }

    /// Records that a probe of the store starts, and returns true. Returns false if a probe is already running, which
    /// is the case until [`BreakerState::recover`].
    pub(crate) fn begin_probe(&mut self) -> bool {
        if self.is_probing {
            return false;
        }
        self.is_probing = true;
        true
    }

    /// Opens the breaker. If it is open already, only replaces the reason and returns false.
    pub(crate) fn open(&mut self, outage: NodeFailures, now: Instant) -> bool {
        if let BreakerPhase::Open { reason, .. } = &mut self.phase {
            *reason = outage;
            return false;
        }
        self.phase = BreakerPhase::Open { since: now, reason: outage };
        true
    }

    /// Records that the store is available, and stops probing. An open breaker starts admitting calls in steps. Returns how
    /// long the breaker was open; `None` if it was not.
    pub(crate) fn recover(&mut self, now: Instant) -> Option<Duration> {
        self.is_probing = false;
        let BreakerPhase::Open { since, .. } = self.phase else { return None };
        self.phase = BreakerPhase::HalfOpen { since: now };
        Some(now.saturating_duration_since(since))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::{FailureCause, NodeFailure, NodeService};

    fn outage(cause: FailureCause) -> NodeFailures {
        NodeFailure { node: None, address: "10.0.0.1:7401".into(), service: NodeService::Blocks, cause }
            .into()
    }

    fn admitted(breaker: &mut BreakerState, now: Instant) -> usize {
        (0..64).filter(|_| breaker.admits(now)).count()
    }

    #[test]
    fn calls_resume_in_steps_after_an_outage() {
        let start = Instant::now();
        let mut breaker = BreakerState::default();
        assert_eq!(admitted(&mut breaker, start), 64);
        assert!(
            breaker.open(outage(FailureCause::Timeout), start)
                && !breaker.open(outage(FailureCause::LateBlocks), start + STEP),
            "an outage is reported once"
        );
        assert_eq!(breaker.outage(), Some(&outage(FailureCause::LateBlocks)));
        assert_eq!(admitted(&mut breaker, start + STEP * 100), 0, "only an answer ends the outage");
        assert_eq!(breaker.recover(start + STEP), Some(STEP));
        let steps = (1..=5).map(|step| admitted(&mut breaker, start + STEP * step));
        assert_eq!(steps.collect::<Vec<_>>(), [8, 16, 32, 64, 64]);
        assert_eq!(breaker.recover(start + STEP * 9), None);
    }

    #[test]
    fn an_outage_while_half_open_opens_it_again() {
        let start = Instant::now();
        let mut breaker = BreakerState::default();
        breaker.open(outage(FailureCause::Timeout), start);
        breaker.recover(start);
        assert!(breaker.outage().is_none() && breaker.open(outage(FailureCause::Timeout), start));
        assert_eq!(admitted(&mut breaker, start + STEP * 100), 0);
    }

    #[test]
    fn one_caller_probes_at_a_time() {
        let mut breaker = BreakerState::default();
        assert!(breaker.begin_probe() && !breaker.begin_probe());
        breaker.recover(Instant::now());
        assert!(breaker.begin_probe());
    }
}
