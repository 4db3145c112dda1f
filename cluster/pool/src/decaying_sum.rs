//! A sum of recent values.

use std::time::Duration;

/// A sum whose terms lose half of their weight in each half-life. Times count from an origin that the caller chooses.
#[derive(Clone, Copy, Debug)]
pub struct DecayingSum {
    half_life: Duration,
    sum: f64,
    at: Duration,
}

impl DecayingSum {
    /// An empty sum.
    pub const fn new(half_life: Duration) -> Self {
        Self { half_life, sum: 0.0, at: Duration::ZERO }
    }

    /// Adds a term.
    pub fn add(&mut self, term: u64, now: Duration) {
        (self.sum, self.at) = (self.value(now) + term as f64, self.at.max(now));
    }

    /// The sum at a time.
    pub fn value(&self, now: Duration) -> f64 {
        self.sum * (-now.saturating_sub(self.at).div_duration_f64(self.half_life)).exp2()
    }
}
