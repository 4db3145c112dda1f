//! Distributions that are defined by their quantiles.

use rand::Rng;

/// The probabilities at which the quantiles of a distribution are known.
const PROBABILITIES: [f64; 11] = [0.0, 0.01, 0.05, 0.1, 0.25, 0.5, 0.75, 0.9, 0.95, 0.99, 1.0];

/// A distribution that is linear between known quantiles.
///
/// It reproduces these quantiles exactly and has no tail beyond the last one. It only needs basic arithmetic,
/// so equal seeds give equal values on every machine.
#[derive(Clone, Debug, PartialEq)]
pub struct Quantiles {
    /// The quantile for each of [`PROBABILITIES`].
    values: Vec<f64>,
}

impl Quantiles {
    /// Creates a distribution from its values at 0, 1, 5, 10, 25, 50, 75, 90, 95, 99 and 100 percent.
    ///
    /// # Panics
    /// If the values decrease. They are constants in the source code.
    pub fn from_percentiles(values: [f64; 11]) -> Self {
        assert!(values.is_sorted(), "the values of percentile tables do not decrease");
        Self { values: values.to_vec() }
    }

    /// Returns the value below which the share `probability` of all values lies. `probability` is between 0 and 1.
    pub fn value_at(&self, probability: f64) -> f64 {
        let Some(upper) = (1..PROBABILITIES.len()).find(|&index| probability <= PROBABILITIES[index]) else {
            return self.values[self.values.len() - 1];
        };

        // Linear interpolation between the two known quantiles around `probability`.
        let lower = upper - 1;
        let width = PROBABILITIES[upper] - PROBABILITIES[lower];
        let height = self.values[upper] - self.values[lower];
        let share = (probability - PROBABILITIES[lower]) / width;
        self.values[lower] + height * share.max(0.0)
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
    fn invalid_percentiles_are_rejected() {
        for bad in [3.0, f64::NAN] {
            let mut values = [1.0; 11];
            values[5] = bad;
            assert!(std::panic::catch_unwind(|| Quantiles::from_percentiles(values)).is_err(), "{bad}");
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
