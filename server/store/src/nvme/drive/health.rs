//! Drive failure detection from transfer statistics. The logic is pure: the caller takes one sample per second.
//!
//! A prompt is striped across all drives, so one bad drive breaks almost every prefix. A drive is compared with the others
//! and stays in service if none is better. In that case the cause is elsewhere, and removing the drive would only lose
//! blocks.

use std::collections::VecDeque;
use std::time::Duration;

/// Time between two samples. The limits below that count samples assume one second.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// A sample counts as busy if the drive had transfers in flight for more than half of the interval.
const BUSY_TIME_THRESHOLD: Duration = SAMPLE_INTERVAL.checked_div(2).expect("the divisor is not zero");
/// Comparison window length in seconds. SSD garbage collection stalls are shorter than this.
const WINDOW_SAMPLES: usize = 15;
/// Minimum busy seconds before a drive's speed is compared with the other drives: most of the window.
const BUSY_SAMPLES_MIN: usize = WINDOW_SAMPLES * 2 / 3;
/// Seconds with errors that fail a drive. A bad sector causes only one such second, because its extent leaves service.
const ERROR_SAMPLES_MAX: usize = 3;
/// Errors within the window that fail a drive, even if all occur in one second. One failed sync fails up to 64 writes.
const ERRORS_MAX: u64 = 128;
/// A drive fails if it is busy most of the time, and another one is this many times as fast.
const SLOWDOWN_MAX: f64 = 20.0;

/// One drive's cumulative transfer counters.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DriveActivity {
    /// Time with at least one transfer in flight.
    pub(super) busy: Duration,
    /// Bytes of the successful transfers, with a fixed cost for each.
    pub(super) cost_bytes: u64,
    /// Failed transfers and damaged records.
    pub(super) errors: u64,
}

/// The recent samples of one drive.
#[derive(Clone, Debug, Default)]
pub(crate) struct DriveHealth {
    /// The counters at the window start and after each second in the window.
    samples: VecDeque<DriveActivity>,
}

impl DriveHealth {
    /// Adds the sums of all transfers until now, and drops the sample that leaves the window.
    pub(crate) fn record(&mut self, sample: DriveActivity) {
        if self.samples.len() > WINDOW_SAMPLES {
            self.samples.pop_front();
        }
        self.samples.push_back(sample);
    }

    /// Returns why the drive should leave service, or `None` if it should stay. A drive fails if it has many errors, hangs,
    /// or is far slower than the `others`. It always stays if no other drive is error-free, because the cause is then
    /// probably elsewhere.
    pub(crate) fn fault<'a>(&self, others: impl Iterator<Item = &'a Self>) -> Option<String> {
        let healthy_others: Vec<&Self> = others.filter(|other| other.is_observed_without_errors()).collect();
        if healthy_others.is_empty() {
            return None;
        }

        let DriveActivity { errors, cost_bytes, .. } = self.window_activity();
        let error_samples = self.count_samples(|before, after| after.errors > before.errors);
        if errors >= ERRORS_MAX || error_samples >= ERROR_SAMPLES_MAX {
            return Some(format!("{errors} transfers have failed or returned damaged data"));
        }

        if self.busy_samples() < BUSY_SAMPLES_MIN {
            return None;
        }
        if cost_bytes == 0 {
            let has_responsive_other = healthy_others.iter().any(|other| other.is_responsive());
            return if has_responsive_other { Some("it completes no transfers".into()) } else { None };
        }

        // The median, so that one drive of a faster kind does not fail all others.
        let slowdown = median_rate(&healthy_others)? / self.rate();
        if slowdown > SLOWDOWN_MAX {
            return Some(format!("it is {slowdown:.0} times slower than the other drives"));
        }
        None
    }

    /// Returns the fault that the drive has regardless of the other drives: too many errors, or no completed transfers
    /// while it is busy. It is found by a comparison with an imaginary drive that is idle and healthy.
    pub(crate) fn own_fault(&self) -> Option<String> {
        let idle_drive = Self { samples: VecDeque::from([DriveActivity::default(); 2]) };
        self.fault(std::iter::once(&idle_drive))
    }

    /// True if the window covers at least one interval, and has no errors.
    fn is_observed_without_errors(&self) -> bool {
        self.samples.len() > 1 && self.window_activity().errors == 0
    }

    /// True if the drive does not hang: it is never busy for long, or it completes transfers.
    fn is_responsive(&self) -> bool {
        self.busy_samples() == 0 || self.rate() > 0.0
    }

    /// The number of intervals in which the drive was busy. Samples are counted instead of time, so that a process-wide pause
    /// counts once.
    fn busy_samples(&self) -> usize {
        self.count_samples(|before, after| after.busy - before.busy > BUSY_TIME_THRESHOLD)
    }

    /// The number of intervals for which `condition` holds. It receives the sums before and after the interval.
    fn count_samples(&self, condition: impl Fn(&DriveActivity, &DriveActivity) -> bool) -> usize {
        let intervals = self.samples.iter().zip(self.samples.iter().skip(1));
        intervals.filter(|(before, after)| condition(before, after)).count()
    }

    /// Returns the drive's throughput in the window, in bytes per second of busy time. Each transfer is charged a fixed extra
    /// byte count for its overhead.
    fn rate(&self) -> f64 {
        let activity = self.window_activity();
        // The lower bound avoids a division by zero for an idle drive.
        let busy_seconds = activity.busy.as_secs_f64().max(1e-6);
        activity.cost_bytes as f64 / busy_seconds
    }

    /// The sums of the transfers within the window.
    fn window_activity(&self) -> DriveActivity {
        let Some(first) = self.samples.front() else { return DriveActivity::default() };
        let last = self.samples.back().expect("there is a first sample");
        DriveActivity {
            busy: last.busy - first.busy,
            cost_bytes: last.cost_bytes - first.cost_bytes,
            errors: last.errors - first.errors,
        }
    }
}

/// Returns the median throughput of the `drives` that have completed transfers, or `None` if none has. With two middle
/// values, returns the lower one.
fn median_rate(drives: &[&DriveHealth]) -> Option<f64> {
    let mut rates: Vec<f64> = drives.iter().map(|drive| drive.rate()).filter(|rate| *rate > 0.0).collect();
    if rates.is_empty() {
        return None;
    }
    rates.sort_by(f64::total_cmp);
    Some(rates[(rates.len() - 1) / 2])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A drive that is idle until its last `seconds`, and then has these figures in each.
    fn drive(seconds: u64, busy_ms: u64, megabytes: u64, errors: u64) -> DriveHealth {
        let mut health = DriveHealth::default();
        for n in (0..=30_u64).map(|second| (second + seconds).saturating_sub(30)) {
            health.record(DriveActivity {
                busy: Duration::from_millis(n * busy_ms),
                cost_bytes: (n * megabytes) << 20,
                errors: n * errors,
            });
        }
        health
    }

    #[test]
    fn a_drive_fails_only_beside_a_better_one() {
        let (idle, fast, slow) = (drive(0, 0, 0, 0), drive(30, 10, 30, 0), drive(30, 1_000, 30, 0));
        let (hung, failing) = (drive(30, 1_000, 0, 0), drive(3, 1, 0, 1));
        assert_eq!([&hung, &failing, &slow].map(|own| own.own_fault().is_some()), [true, true, false]);
        for (name, own, others, has_failed) in [
            ("slow", &slow, vec![&fast], true),
            ("slow like most", &slow, vec![&slow, &fast], false),
            ("busy beside an idle drive", &slow, vec![&idle], false),
            ("hung", &hung, vec![&idle], true),
            ("all hung", &hung, vec![&hung], false),
            ("the process was paused", &drive(1, 60_000, 0, 0), vec![&fast], false),
            ("errors", &failing, vec![&idle], true),
            ("errors everywhere", &failing, vec![&failing], false),
            ("errors of the only drive", &failing, vec![], false),
            ("one failed sync", &drive(1, 1, 0, 64), vec![&fast], false),
        ] {
            assert_eq!(own.fault(others.into_iter()).is_some(), has_failed, "{name}");
        }
    }
}
