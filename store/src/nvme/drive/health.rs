//! Decides from its transfers whether a drive has failed. Pure: the caller takes one sample per second.
//!
//! A prompt is striped over all drives, so one bad drive ruins almost every prefix. A drive is compared with the others,
//! and stays in service if none is better: the cause is then elsewhere, and the store would only lose blocks.

use std::collections::VecDeque;
use std::time::Duration;

/// Number of seconds that are compared. The garbage collection of an SSD stalls it for less.
const WINDOW_SAMPLES: usize = 15;
/// Seconds with errors that fail a drive. A bad sector causes one, because its extent leaves service.
const ERROR_SAMPLES_MAX: usize = 3;
/// Errors that fail a drive within any time. One failed sync fails up to 64 writes.
const ERRORS_MAX: u64 = 128;
/// A drive fails if it is busy most of the time, and another one is this many times as fast.
const SLOWDOWN_MAX: f64 = 20.0;

/// Sums of the transfers of one drive.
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
pub(crate) struct DriveHealth(VecDeque<DriveActivity>);

impl DriveHealth {
    pub(crate) fn record(&mut self, sample: DriveActivity) {
        if self.0.len() > WINDOW_SAMPLES {
            self.0.pop_front();
        }
        self.0.push_back(sample);
    }

    /// Why the drive should leave service, given the other drives in service.
    pub(crate) fn fault<'a>(&self, others: impl Iterator<Item = &'a Self>) -> Option<String> {
        let mut others = others.filter(|other| other.0.len() > 1 && other.sum().errors == 0).peekable();
        others.peek()?;
        let DriveActivity { errors, cost_bytes, .. } = self.sum();
        if errors >= ERRORS_MAX
            || self.count(|before, after| after.errors > before.errors) >= ERROR_SAMPLES_MAX
        {
            return Some(format!("{errors} transfers have failed or returned damaged data"));
        }
        if self.busy_samples() < WINDOW_SAMPLES * 2 / 3 {
            return None;
        }
        if cost_bytes == 0 {
            return others
                .any(|other| other.busy_samples() == 0 || other.rate() > 0.0)
                .then(|| "it completes no transfers".into());
        }
        // The median, so that one drive of a faster kind does not fail all others.
        let mut rates: Vec<f64> = others.map(Self::rate).filter(|rate| *rate > 0.0).collect();
        rates.sort_by(f64::total_cmp);
        let slowdown = rates.get(rates.len().saturating_sub(1) / 2)? / self.rate();
        (slowdown > SLOWDOWN_MAX).then(|| format!("it is {slowdown:.0} times slower than the other drives"))
    }

    /// Why the drive would leave service beside a healthy one that is idle.
    pub(crate) fn own_fault(&self) -> Option<String> {
        self.fault([Self([DriveActivity::default(); 2].into())].iter())
    }

    /// Samples are counted instead of time, so that a pause of the whole process counts once.
    fn busy_samples(&self) -> usize {
        self.count(|before, after| after.busy - before.busy > Duration::from_millis(500))
    }

    fn count(&self, condition: impl Fn(&DriveActivity, &DriveActivity) -> bool) -> usize {
        self.0.iter().zip(self.0.iter().skip(1)).filter(|(before, after)| condition(before, after)).count()
    }

    /// Bytes per second while the drive is busy.
    fn rate(&self) -> f64 {
        self.sum().cost_bytes as f64 / self.sum().busy.as_secs_f64().max(1e-6)
    }

    fn sum(&self) -> DriveActivity {
        let Some((first, last)) = self.0.front().zip(self.0.back()) else { return DriveActivity::default() };
        DriveActivity {
            busy: last.busy - first.busy,
            cost_bytes: last.cost_bytes - first.cost_bytes,
            errors: last.errors - first.errors,
        }
    }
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
