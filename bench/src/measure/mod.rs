//! Measurement of transfer rates, CPU time and memory, and result percentiles.

mod process;
pub(crate) mod workloads;

use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

pub(crate) use self::process::{process_cpu_s, process_resident_bytes};

/// Bytes, time and processor time of one measurement.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct TransferSample {
    pub(crate) bytes: u64,
    pub(crate) elapsed: Duration,
    pub(crate) cpu: Duration,
}

impl TransferSample {
    pub(crate) fn gb_per_s(&self) -> f64 {
        self.bytes as f64 / 1e9 / self.elapsed.as_secs_f64()
    }

    pub(crate) fn cpu_s_per_gb(&self) -> f64 {
        self.cpu.as_secs_f64() / (self.bytes as f64 / 1e9)
    }
}

/// Measures the elapsed time and the processor time of this process, from [`Stopwatch::start`] to [`Stopwatch::stop`].
pub(crate) struct Stopwatch {
    started: Instant,
    cpu: Duration,
}

impl Stopwatch {
    pub(crate) fn start() -> Self {
        Self { started: Instant::now(), cpu: cpu_time() }
    }

    /// Returns the times since the start, as a sample of a transfer of `bytes`. A caller that needs only the times
    /// passes 0.
    pub(crate) fn stop(self, bytes: u64) -> TransferSample {
        let elapsed = self.started.elapsed();
        let cpu = cpu_time().saturating_sub(self.cpu);
        TransferSample { bytes, elapsed, cpu }
    }
}

/// Returns the user and kernel CPU time for all this process's threads, including the kernel's io_uring workers.
fn cpu_time() -> Duration {
    let now = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(now.tv_sec.try_into().unwrap_or(0), now.tv_nsec.try_into().unwrap_or(0))
}

/// Returns the percentile `share` of `values` by the nearest-rank method, or `None` if there are no values. `share` is
/// between 0 and 1, so 0.5 selects the median.
pub(crate) fn percentile(values: &[f64], share: f64) -> Option<f64> {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let rank = (sorted.len() as f64 * share).ceil() as usize;
    sorted.get(rank.saturating_sub(1)).copied()
}

/// Returns the median of `pairs`, ordered by the `rate` of the first value divided by the `rate` of the second. Returns
/// `None` if there are no pairs.
///
/// A pair has the samples of Hearth and of its peer from one round. They are compared within the pair, because the speed
/// of a shared disk changes over time and affects the two samples of a round about equally.
pub(crate) fn median_pair<T: Copy>(pairs: &[(T, T)], rate: impl Fn(&T) -> f64) -> Option<(T, T)> {
    let mut sorted = pairs.to_vec();
    sorted.sort_by(|(ours, peer), (other_ours, other_peer)| {
        let quotient = rate(ours) / rate(peer);
        let other_quotient = rate(other_ours) / rate(other_peer);
        quotient.total_cmp(&other_quotient)
    });
    // Of two middle pairs, the one with the lower quotient is the median.
    let middle = sorted.len().saturating_sub(1) / 2;
    sorted.get(middle).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_use_decimal_gigabytes() {
        let (elapsed, cpu) = (Duration::from_secs(2), Duration::from_millis(500));
        let sample = TransferSample { bytes: 4_000_000_000, elapsed, cpu };
        assert_eq!((sample.gb_per_s(), sample.cpu_s_per_gb()), (2.0, 0.125));
    }

    #[test]
    fn percentiles_are_measured_values() {
        let values = [5.0, 1.0, 4.0, 2.0, 3.0];
        assert_eq!(percentile(&values, 0.5), Some(3.0));
        assert_eq!(percentile(&values, 0.99), Some(5.0));
        assert_eq!(percentile(&values, 0.0), Some(1.0));
        assert_eq!(percentile(&[], 0.5), None);
    }

    #[test]
    fn the_median_pair_has_the_median_quotient() {
        let pairs = [(9.0, 3.0), (1.0, 2.0), (10.0, 10.0)];
        assert_eq!(median_pair(&pairs, |value| *value), Some((10.0, 10.0)));
        // Of two middle values, the lower one is used, so that no figure looks better than it is.
        assert_eq!(median_pair(&pairs[..2], |value| *value), Some((1.0, 2.0)));
        assert_eq!(median_pair(&[], |value: &f64| *value), None);
    }

    #[test]
    fn a_stopwatch_measures_processor_time() {
        let clock = Stopwatch::start();
        // On a busy machine, the process may not run for a while.
        while cpu_time() < clock.cpu + Duration::from_millis(5) {
            assert!(
                clock.started.elapsed() < Duration::from_secs(60),
                "the processor time does not increase"
            );
        }
        let sample = clock.stop(1);
        assert!(sample.cpu >= Duration::from_millis(5) && !sample.elapsed.is_zero());
    }
}
