//! An exponentially decaying sum.

use std::time::Duration;

/// A sum whose terms lose half their weight in each half-life. Times count from an origin that the caller chooses.
#[derive(Clone, Copy, Debug)]
pub struct DecayingSum {
    half_life: Duration,
    /// The value at `updated_at`.
    sum: f64,
    updated_at: Duration,
}

impl DecayingSum {
    /// An empty sum.
    pub const fn new(half_life: Duration) -> Self {
        Self { half_life, sum: 0.0, updated_at: Duration::ZERO }
    }

    /// Adds a term.
    pub fn add(&mut self, term: u64, now: Duration) {
        self.sum = self.value(now) + term as f64;
        self.updated_at = self.updated_at.max(now);
    }

    /// Returns the sum at `now`.
    pub fn value(&self, now: Duration) -> f64 {
        let elapsed = now.saturating_sub(self.updated_at);
        self.sum * remaining_weight(elapsed, self.half_life)
    }
}

/// The weight, between 0 and 1, that a term still has after `elapsed`.
pub(crate) fn remaining_weight(elapsed: Duration, half_life: Duration) -> f64 {
    let half_lives = elapsed.div_duration_f64(half_life);
    (-half_lives).exp2()
}
