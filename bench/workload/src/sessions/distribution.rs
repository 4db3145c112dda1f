//! Distributions that are defined by their quantiles.

use hearth_proto::{Classified, ErrorKind};
use rand::Rng;

/// A distribution that is linear between known quantiles.
///
/// It reproduces these quantiles exactly and has no tail beyond the last one. It only needs basic arithmetic,
/// so equal seeds give equal values on every machine.
#[derive(Clone, Debug, PartialEq)]
pub struct Quantiles {
    points: Vec<(f64, f64)>,
}

/// The points do not describe a distribution.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[error(
    "quantiles must go from probability 0 to 1, and values must not decrease; correct point {index}: {point:?}"
)]
pub struct QuantilesError {
    /// Index of the invalid point.
    pub index: usize,
    /// The invalid point: probability and value.
    pub point: (f64, f64),
}

impl Classified for QuantilesError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::FixRequest
    }
}

impl Quantiles {
    /// Creates a distribution through the points `(probability, value)`.
    ///
    /// # Errors
    /// [`QuantilesError`] unless the probabilities go from 0 to 1 and neither probabilities nor values
    /// decrease.
    pub fn new(points: impl Into<Vec<(f64, f64)>>) -> Result<Self, QuantilesError> {
        let points = points.into();
        let fault =
            |index: usize| QuantilesError { index, point: points.get(index).copied().unwrap_or_default() };
        if points.len() < 2 || points[0].0 != 0.0 {
            return Err(fault(0));
        }
        if points[points.len() - 1].0 != 1.0 {
            return Err(fault(points.len() - 1));
        }
        let rises = |pair: &[(f64, f64)]| pair[0].0 <= pair[1].0 && pair[0].1 <= pair[1].1;
        match points.windows(2).position(|pair| !rises(pair)) {
            Some(index) => Err(fault(index + 1)),
            None => Ok(Self { points }),
        }
    }

    /// Creates a distribution from its values at 0, 1, 5, 10, 25, 50, 75, 90, 95, 99 and 100 percent.
    ///
    /// # Panics
    /// If the values decrease. They are constants in the source code.
    pub fn from_percentiles(values: [f64; 11]) -> Self {
        const AT: [f64; 11] = [0.0, 0.01, 0.05, 0.1, 0.25, 0.5, 0.75, 0.9, 0.95, 0.99, 1.0];
        let points: Vec<_> = AT.into_iter().zip(values).collect();
        Self::new(points).expect("the values of percentile tables do not decrease")
    }

    /// Returns the quantile for `probability`.
    pub fn value_at(&self, probability: f64) -> f64 {
        for pair in self.points.windows(2) {
            let ((low, from), (high, to)) = (pair[0], pair[1]);
            if probability <= high {
                let share = if high > low { (probability - low) / (high - low) } else { 1.0 };
                return from + (to - from) * share.max(0.0);
            }
        }
        self.points[self.points.len() - 1].1
    }

    /// Draws a random value.
    pub fn draw(&self, rng: &mut impl Rng) -> f64 {
        self.value_at(rng.random())
    }

    /// Draws a random value and rounds it down to an integer.
    pub fn draw_count(&self, rng: &mut impl Rng) -> u64 {
        self.draw(rng).max(0.0) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use rand::SeedableRng;
    use rand_chacha::ChaCha8Rng;

    #[test]
    fn invalid_quantiles_are_rejected() {
        for bad in [
            vec![],
            vec![(0.0, 1.0)],
            vec![(0.1, 1.0), (1.0, 2.0)],
            vec![(0.0, 1.0), (0.9, 2.0)],
            vec![(0.0, 1.0), (0.5, 3.0), (1.0, 2.0)],
            vec![(0.0, 1.0), (0.5, f64::NAN), (1.0, 2.0)],
        ] {
            assert!(Quantiles::new(bad.clone()).is_err(), "{bad:?}");
        }
    }

    proptest! {
        #[test]
        fn draws_follow_the_quantiles(mut values in prop::array::uniform11(0.0..1e6f64), seed: u64) {
            values.sort_by(f64::total_cmp);
            let quantiles = Quantiles::from_percentiles(values);
            let mut rng = ChaCha8Rng::seed_from_u64(seed);
            let mut below = 0;
            for _ in 0..2_000 {
                let value = quantiles.draw(&mut rng);
                prop_assert!((values[0]..=values[10]).contains(&value));
                below += usize::from(value <= values[5]);
            }
            // 0.5 +- 6 standard deviations of a share of 2,000 draws.
            prop_assert!((below as f64 / 2_000.0 - 0.5).abs() < 0.068);
        }
    }
}
