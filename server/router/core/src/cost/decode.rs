//! Decode step latency model. Its coefficients are fixed, because they only need to spread running sequences across workers.

use super::PLACEMENT_SECONDS_MAX;
use super::range::{RangeError, check};

/// The duration of one decode step: `fixed + sequences * per sequence + tokens * per token` seconds.
///
/// The sequence and cached token counts cover the worker's whole batch. A step reads the weights once for all sequences, and
/// each sequence's KV cache.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct DecodeSpeed {
    fixed_s: f64,
    sequence_s: f64,
    cached_token_s: f64,
}

impl DecodeSpeed {
    /// Prior for an unknown worker: the worker assumed by [`PrefillCurve::PRIOR`](super::PrefillCurve), with 16 GB of
    /// weights, 128 KiB per token and a memory bandwidth of 3.3e12 bytes per second.
    pub const PRIOR: Self = Self { fixed_s: 5e-3, sequence_s: 4e-5, cached_token_s: 3.75e-8 };

    /// Creates a speed from its coefficients.
    ///
    /// *Units*: seconds per generated token, plus seconds per sequence and per cached token.
    ///
    /// # Errors
    /// [`RangeError`] if a coefficient is not a number from zero to `PLACEMENT_SECONDS_MAX`; the caller corrects it.
    pub fn new(fixed_s: f64, sequence_s: f64, cached_token_s: f64) -> Result<Self, RangeError> {
        Ok(Self {
            fixed_s: check("seconds for each token", fixed_s, 0.0, PLACEMENT_SECONDS_MAX)?,
            sequence_s: check("seconds for each token and sequence", sequence_s, 0.0, PLACEMENT_SECONDS_MAX)?,
            cached_token_s: check(
                "seconds for each token and cached token",
                cached_token_s,
                0.0,
                PLACEMENT_SECONDS_MAX,
            )?,
        })
    }

    /// Returns the time a worker takes to generate one token for a sequence. `sequences` and `cached_tokens` describe the
    /// worker's whole batch, including that sequence.
    ///
    /// *Units*: seconds.
    #[inline]
    pub fn token_s(&self, sequences: u64, cached_tokens: u64) -> f64 {
        self.fixed_s + self.sequence_s * sequences as f64 + self.cached_token_s * cached_tokens as f64
    }
}
