//! Online least-squares fit of a sum of terms.
//!
//! The fit learns one factor per term in a prior. A measurement has two parts: each term's share in the duration that the
//! prior predicts, and the ratio of measured to predicted duration. Both are dimensionless, so a short prefill has the same
//! weight as a long one.
//!
//! The method is recursive least squares with exponential forgetting. Errors are relative to the prediction at measurement
//! time. The fit stores the sums themselves instead of their inverse, and adds the prior each time. A factor that no
//! measurement determines therefore returns to one. The factors are the optimum within their bounds, found exactly: each of
//! three factors is at its lower bound, at its upper bound or between, which gives 27 cases.
//!
//! An outlier counts only up to a limit, and reduces the weight of earlier measurements. A single outlier therefore
//! changes little, while the fit adapts quickly if all measurements are far from the prediction.
//!
//! The first measurements are not treated as outliers if they are slower than the prior, because a slow link must be known
//! before many requests have crossed it. Their errors are relative to themselves, so that a single slow one, which may
//! include connection setup or compilation, has little weight.
//!
//! *Source*: L. Ljung, System Identification, 2nd edition, section 11.2.

/// Largest factor by which measurements can change a coefficient from its prior, in either direction.
pub(super) const MODEL_PRIOR_FACTOR_MAX: f64 = 64.0;
/// Largest factor between a measurement and the prediction, in either direction. Measurements beyond it are outliers,
/// and count as if they were at the limit.
pub(super) const MODEL_OUTLIER_FACTOR: f64 = 1.5;

const _: () = assert!(MODEL_OUTLIER_FACTOR > 1.0 && MODEL_OUTLIER_FACTOR < MODEL_PRIOR_FACTOR_MAX);

/// Weight of the prior, relative to a measurement that consists of one term only.
const PRIOR_WEIGHT: f64 = 0.01;
/// An outlier reduces the weight of earlier measurements as much as this number of ordinary ones.
const OUTLIER_FORGETTING_STEPS: i32 = 8;
/// Number of measurements before the fit trusts its prediction.
pub(super) const FIRST_MEASUREMENTS: u32 = 8;
const FACTOR_MIN: f64 = 1.0 / MODEL_PRIOR_FACTOR_MAX;
const FACTOR_MAX: f64 = MODEL_PRIOR_FACTOR_MAX;

/// An online fit of `N` factors.
///
/// *Invariants*: every factor is between `1 / MODEL_PRIOR_FACTOR_MAX` and `MODEL_PRIOR_FACTOR_MAX`, and so is the
/// ratio of a prediction to that of the prior.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct LeastSquaresFit<const N: usize> {
    /// The normal matrix: for each pair of terms, the weighted sum of their share products.
    products: [[f64; N]; N],
    /// The right sides of the normal equations: for each term, the weighted sum of its shares times the ratios.
    moments: [f64; N],
    factors: [f64; N],
    forgetting_factor: f64,
    measurements: u32,
}

/// A factor's state in one case of the search for the optimum.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FactorState {
    Free,
    AtMin,
    AtMax,
}

impl<const N: usize> LeastSquaresFit<N> {
    /// Creates a fit with all factors at one, which predicts what the prior does. The weight of a measurement drops to
    /// about a third after `window` newer measurements.
    pub(super) fn new(window: u32) -> Self {
        let forgetting_factor = 1.0 - 1.0 / f64::from(window);
        Self {
            products: [[0.0; N]; N],
            moments: [0.0; N],
            factors: [1.0; N],
            forgetting_factor,
            measurements: 0,
        }
    }

    /// Returns the factors for the terms of the prior.
    pub(super) fn factors(&self) -> [f64; N] {
        self.factors
    }

    /// Updates the factors with one measured duration. `shares` has the share of each term in the duration that the
    /// prior predicts, and `ratio` is the measured duration divided by that prediction.
    ///
    /// *Invariants*: shares are not negative and add up to one; the ratio is finite and positive.
    pub(super) fn learn(&mut self, shares: [f64; N], ratio: f64) {
        let mut expected_ratio = dot(&shares, &self.factors);
        if self.measurements < FIRST_MEASUREMENTS {
            // The prior may be far too fast, so an early measurement that is slower than the prior must not count as an
            // outlier. Such a measurement serves as its own expectation. The prior itself has the ratio one, so only a
            // measurement that is faster than both the prior and the fit is compared with the faster of these two.
            expected_ratio = ratio.clamp(expected_ratio.min(1.0), FACTOR_MAX);
        }
        self.measurements = self.measurements.saturating_add(1);

        // An outlier counts as if it were at the limit. It also fades the earlier measurements faster, so that a series
        // of outliers changes the fit quickly.
        let clamped_ratio =
            ratio.clamp(expected_ratio / MODEL_OUTLIER_FACTOR, expected_ratio * MODEL_OUTLIER_FACTOR);
        let is_outlier = clamped_ratio != ratio;
        let forgetting_factor = if is_outlier {
            self.forgetting_factor.powi(OUTLIER_FORGETTING_STEPS)
        } else {
            self.forgetting_factor
        };

        // With this weight, the fit minimizes relative errors.
        let weight = expected_ratio.powi(-2);

        // The best factors solve the normal equations `products * factors = moments`. Both sides are sums over all
        // measurements, in which the earlier ones fade.
        for ((row, moment), share) in self.products.iter_mut().zip(&mut self.moments).zip(shares) {
            for (product, other_share) in row.iter_mut().zip(shares) {
                *product = *product * forgetting_factor + weight * share * other_share;
            }
            *moment = *moment * forgetting_factor + weight * share * clamped_ratio;
        }
        self.factors = self.solve_within_bounds(self.prior_weights());
    }

    /// Returns how strongly each factor is pulled towards one, its value in the prior. The pull is weaker for a large
    /// factor, so that the prior hardly distorts a fit that is far from it.
    fn prior_weights(&self) -> [f64; N] {
        self.factors.map(|factor| PRIOR_WEIGHT / factor.max(1.0).powi(2))
    }

    /// Returns the factors between `FACTOR_MIN` and `FACTOR_MAX` with the least squared error. Each factor of that
    /// optimum is either at a bound or free, so the function solves every combination of these states and keeps the
    /// best valid solution.
    fn solve_within_bounds(&self, prior_weights: [f64; N]) -> [f64; N] {
        let mut products = self.products;
        let mut moments = self.moments;
        // The prior counts as one measurement of each term alone, with a ratio of one.
        for (at, weight) in prior_weights.into_iter().enumerate() {
            products[at][at] += weight;
            moments[at] += weight;
        }

        let mut best_factors = [1.0; N];
        let mut best_error = f64::INFINITY;
        for case in 0..FactorState::ALL.len().pow(N as u32) {
            let states = FactorState::of_case(case);
            let factors = solve_case(products, moments, states);
            let is_within_bounds = factors.iter().all(|factor| (FACTOR_MIN..=FACTOR_MAX).contains(factor));
            if !is_within_bounds {
                continue;
            }
            let error = comparable_error(&products, &moments, &factors);
            if error < best_error {
                best_error = error;
                best_factors = factors;
            }
            // An optimum without factors at their bounds is the global optimum.
            if states == [FactorState::Free; N] {
                break;
            }
        }
        best_factors
    }
}

impl FactorState {
    const ALL: [Self; 3] = [Self::Free, Self::AtMin, Self::AtMax];

    /// Returns each factor's state in a case: the base-three digits of the case number. In case zero, all factors are free.
    fn of_case<const N: usize>(case: usize) -> [Self; N] {
        let base = Self::ALL.len();
        std::array::from_fn(|at| Self::ALL[case / base.pow(at as u32) % base])
    }
}

/// Returns a value by which candidate `factors` are compared, where lower is better. It is half of their weighted
/// squared error, without the constant term that does not depend on the factors.
fn comparable_error<const N: usize>(products: &[[f64; N]; N], moments: &[f64; N], factors: &[f64; N]) -> f64 {
    let mut error = 0.0;
    for at in 0..N {
        error += factors[at] * (dot(&products[at], factors) / 2.0 - moments[at]);
    }
    error
}

/// Solves the least-squares equations `rows * factors = right_sides`, with each factor that `states` puts at a bound
/// fixed to that bound. The free factors of the result may be out of bounds.
fn solve_case<const N: usize>(
    mut rows: [[f64; N]; N],
    mut right_sides: [f64; N],
    states: [FactorState; N],
) -> [f64; N] {
    for (at, state) in states.into_iter().enumerate() {
        let bound = match state {
            FactorState::Free => continue,
            FactorState::AtMin => FACTOR_MIN,
            FactorState::AtMax => FACTOR_MAX,
        };
        // The equation of this factor becomes `factor = bound`.
        rows[at] = [0.0; N];
        rows[at][at] = 1.0;
        right_sides[at] = bound;
    }
    // The rows of free factors are a part of a positive definite matrix, so no pivot is zero.
    solve_linear(rows, right_sides)
}

/// Solves a system of linear equations by Gaussian elimination, without exchanging rows.
fn solve_linear<const N: usize>(mut rows: [[f64; N]; N], mut right_sides: [f64; N]) -> [f64; N] {
    for at in 0..N {
        let pivot_row = rows[at];
        for below in at + 1..N {
            let multiplier = rows[below][at] / pivot_row[at];
            for (value, pivot_value) in rows[below].iter_mut().zip(pivot_row) {
                *value -= multiplier * pivot_value;
            }
            right_sides[below] -= multiplier * right_sides[at];
        }
    }

    let mut solution = [0.0; N];
    for at in (0..N).rev() {
        // Values with lower indexes are still zero.
        solution[at] = (right_sides[at] - dot(&rows[at], &solution)) / rows[at][at];
    }
    solution
}

fn dot<const N: usize>(left: &[f64; N], right: &[f64; N]) -> f64 {
    left.iter().zip(right).map(|(left, right)| left * right).sum()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn shares() -> impl Strategy<Value = [f64; 3]> {
        prop::array::uniform3(0.001..1.0_f64).prop_map(|parts| {
            let whole: f64 = parts.iter().sum();
            parts.map(|part| part / whole)
        })
    }

    fn error(fit: &LeastSquaresFit<3>, weights: [f64; 3], factors: [f64; 3]) -> f64 {
        let priors = weights.into_iter().zip(factors);
        let of_prior: f64 = priors.map(|(weight, factor)| weight * factor * (factor / 2.0 - 1.0)).sum();
        let pairs = fit.products.iter().zip(&fit.moments).zip(factors);
        of_prior
            + pairs.map(|((row, moment), factor)| factor * (dot(row, &factors) / 2.0 - moment)).sum::<f64>()
    }

    proptest! {
        #[test]
        fn the_fit_is_optimal_within_its_bounds(
            measured in prop::collection::vec((shares(), 0.001..500.0_f64), 1..60),
            steps in prop::collection::vec(prop::array::uniform3(-1.0..1.0_f64), 40),
        ) {
            let mut fit = LeastSquaresFit::new(32);
            let mut weights = fit.prior_weights();
            for (shares, ratio) in measured {
                weights = fit.prior_weights();
                fit.learn(shares, ratio);
            }
            let found = error(&fit, weights, fit.factors());
            for step in steps {
                for size in [1e-3, 0.1, 10.0] {
                    let mut near = fit.factors();
                    for (factor, step) in near.iter_mut().zip(step) {
                        *factor = (*factor + step * size).clamp(FACTOR_MIN, FACTOR_MAX);
                    }
                    prop_assert!(found <= error(&fit, weights, near) + 1e-9 * (1.0 + found.abs()));
                }
            }
        }
    }

    #[test]
    fn unmeasured_factors_keep_the_prior() {
        let mut fit = LeastSquaresFit::new(32);
        for _ in 0..500 {
            fit.learn([0.0, 1.0], 4.0);
        }
        let [first, second] = fit.factors();
        assert!((first - 1.0).abs() < 1e-9 && (second - 4.0).abs() < 0.01, "{first} {second}");
    }
}
