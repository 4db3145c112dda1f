//! Prefill time model.

use super::fit::LeastSquaresFit;
use super::range::{RangeError, check, check_count};
use super::{PLACEMENT_SECONDS_MAX, PLACEMENT_SECONDS_MIN, PLACEMENT_TOKENS_MAX};

/// Prefill estimation window: after this many newer prefills, a measurement's weight has dropped to about a third.
const PREFILL_WINDOW_REPORTS: u32 = 256;

const _: () = assert!(PREFILL_WINDOW_REPORTS > 1);

/// Minimum time per token. A worker with zero cost would get all requests.
const TOKEN_SECONDS_MIN: f64 = 1e-12;

/// Prefill time for one worker class: `a + b * n + d * n * (c + n / 2)` seconds for n new tokens after c cached ones.
///
/// The quadratic term models attention, which processes each pair of a new token and an earlier one.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PrefillCurve {
    base_s: f64,
    token_s: f64,
    pair_s: f64,
}

/// A measured prefill.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PrefillReport {
    /// Computed tokens.
    pub new_tokens: u32,
    /// Cached tokens before them.
    pub cached_tokens: u32,
    /// Duration of the computation, without waiting and loading.
    pub seconds: f64,
}

/// A [`PrefillCurve`] that is fitted to reports as they arrive. There is one model per worker class, which is a combination
/// of accelerator, model and parallelism.
///
/// The model starts from a prior. Reports determine the coefficients, with less weight for older ones. Coefficients
/// that no report determines keep their prior.
///
/// *Invariants*: no coefficient is negative, and no prediction differs from the prior's by more than
/// `MODEL_PRIOR_FACTOR_MAX`. After the first few, a report that differs from the prediction by more than
/// `MODEL_OUTLIER_FACTOR` counts as if it differed by this factor, so the model approaches a larger difference in steps.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PrefillModel {
    prior: PrefillCurve,
    curve: PrefillCurve,
    fit: LeastSquaresFit<3>,
}

impl PrefillCurve {
    /// Prior for an unknown worker: a dense model with eight billion parameters and 32 layers of 4,096 elements, on an
    /// accelerator with 4e14 operations per second. A token takes two operations per parameter, and a token pair takes four
    /// per element and layer.
    pub const PRIOR: Self = Self { base_s: 5e-3, token_s: 4e-5, pair_s: 1.3e-9 };

    /// Creates a curve from its coefficients.
    ///
    /// *Units*: seconds per prefill, per new token and per token pair.
    ///
    /// # Errors
    /// [`RangeError`] if a coefficient is negative, not a number or above `PLACEMENT_SECONDS_MAX`, or if a token
    /// takes less than 1e-12 seconds; the caller corrects it.
    pub fn new(base_s: f64, token_s: f64, pair_s: f64) -> Result<Self, RangeError> {
        Ok(Self {
            base_s: check("seconds for each prefill", base_s, 0.0, PLACEMENT_SECONDS_MAX)?,
            token_s: check("seconds for each token", token_s, TOKEN_SECONDS_MIN, PLACEMENT_SECONDS_MAX)?,
            pair_s: check("seconds for each pair of tokens", pair_s, 0.0, PLACEMENT_SECONDS_MAX)?,
        })
    }

    /// Returns how long the work takes if its prefills run sequentially.
    ///
    /// *Units*: seconds.
    #[inline]
    pub fn seconds(&self, work: PrefillWork) -> f64 {
        let [base, tokens, pairs] = self.terms(work);
        base + tokens + pairs
    }

    /// Returns the seconds per prefill, per new token and per token pair.
    pub const fn coefficients(&self) -> [f64; 3] {
        [self.base_s, self.token_s, self.pair_s]
    }

    /// Returns the three parts of the duration in seconds: for the prefills, for their tokens, and for their pairs.
    #[inline]
    fn terms(&self, work: PrefillWork) -> [f64; 3] {
        [
            self.base_s * work.requests() as f64,
            self.token_s * work.tokens() as f64,
            self.pair_s * work.pairs(),
        ]
    }
}

impl PrefillModel {
    /// Creates a model from a prior. A coefficient that is zero in the prior stays zero.
    pub fn new(prior: PrefillCurve) -> Self {
        Self { prior, curve: prior, fit: LeastSquaresFit::new(PREFILL_WINDOW_REPORTS) }
    }

    /// Updates the curve with a measured prefill.
    ///
    /// # Errors
    /// [`RangeError`] if the report is impossible: no new tokens, more than any prompt has, or a duration that is not a
    /// number, not positive, or above `PLACEMENT_SECONDS_MAX`. The model is unchanged. Such a report indicates a bug in the
    /// sender.
    pub fn report(&mut self, report: PrefillReport) -> Result<(), RangeError> {
        let work = PrefillWork::new(report.new_tokens, report.cached_tokens)?;
        let seconds =
            check("seconds of a prefill", report.seconds, PLACEMENT_SECONDS_MIN, PLACEMENT_SECONDS_MAX)?;

        // The fit learns one factor per prior coefficient, from the ratio of measured to predicted duration.
        let terms = self.prior.terms(work);
        let prior_s: f64 = terms.iter().sum();
        let shares = terms.map(|term| term / prior_s);
        self.fit.learn(shares, seconds / prior_s);

        let [base_factor, token_factor, pair_factor] = self.fit.factors();
        self.curve = PrefillCurve {
            base_s: self.prior.base_s * base_factor,
            token_s: self.prior.token_s * token_factor,
            pair_s: self.prior.pair_s * pair_factor,
        };
        Ok(())
    }

    /// Returns the current curve.
    pub const fn curve(&self) -> PrefillCurve {
        self.curve
    }
}

/// The work in a set of prefills: the request count, the new tokens, and the token pairs that attention processes.
///
/// The duration is a weighted sum of these three numbers, so work can be added up before the worker is known. They are
/// integers, so that subtracting the same work restores the exact value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PrefillWork {
    requests: u64,
    tokens: u64,
    /// Twice `n * (c + n / 2)` for n new tokens behind c cached ones.
    pairs_twice: u64,
}

impl PrefillWork {
    /// No work.
    pub const NONE: Self = Self { requests: 0, tokens: 0, pairs_twice: 0 };

    /// Returns the work to prefill `new_tokens` tokens after `cached_tokens` cached ones.
    ///
    /// # Errors
    /// [`RangeError`] if there are no new tokens, or if either count exceeds `PLACEMENT_TOKENS_MAX`; the caller corrects it.
    pub fn new(new_tokens: u32, cached_tokens: u32) -> Result<Self, RangeError> {
        let max = u64::from(PLACEMENT_TOKENS_MAX);
        check_count("new tokens", u64::from(new_tokens), 1, max)?;
        check_count("cached tokens", u64::from(cached_tokens), 0, max)?;
        Ok(Self::from_tokens(new_tokens, cached_tokens))
    }

    /// Like [`Self::new`], for numbers that were checked before.
    pub(crate) fn from_tokens(new_tokens: u32, cached_tokens: u32) -> Self {
        let new = u64::from(new_tokens);
        let cached = u64::from(cached_tokens);
        Self { requests: 1, tokens: new, pairs_twice: new * (2 * cached + new) }
    }

    /// Estimates the work of `requests` prefills with `tokens` new tokens in total, for a worker that reports only
    /// these sums. The estimate assumes prompts of equal length without cached tokens.
    pub(crate) fn from_totals(requests: u64, tokens: u64) -> Self {
        // For one prefill of n tokens, `pairs_twice` is n squared. With n = `tokens / requests`, the sum for all
        // prefills is `tokens` squared divided by `requests`.
        let pairs_twice = u128::from(tokens) * u128::from(tokens) / u128::from(requests.max(1));
        Self { requests, tokens, pairs_twice: u64::try_from(pairs_twice).unwrap_or(u64::MAX) }
    }

    /// Returns the number of prefills.
    pub const fn requests(self) -> u64 {
        self.requests
    }

    /// Returns the total number of new tokens.
    pub const fn tokens(self) -> u64 {
        self.tokens
    }

    /// Returns the number of token pairs that attention processes.
    pub fn pairs(self) -> f64 {
        self.pairs_twice as f64 / 2.0
    }

    /// Returns the combined work.
    #[must_use]
    pub const fn plus(self, other: Self) -> Self {
        Self {
            requests: self.requests.saturating_add(other.requests),
            tokens: self.tokens.saturating_add(other.tokens),
            pairs_twice: self.pairs_twice.saturating_add(other.pairs_twice),
        }
    }

    /// Returns the work that remains after `part` is done.
    #[must_use]
    pub const fn minus(self, part: Self) -> Self {
        Self {
            requests: self.requests.saturating_sub(part.requests),
            tokens: self.tokens.saturating_sub(part.tokens),
            pairs_twice: self.pairs_twice.saturating_sub(part.pairs_twice),
        }
    }
}
