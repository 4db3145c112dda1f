//! Results of the load: counts, and descriptions of violations.

use std::collections::BTreeMap;
use std::time::Duration;

use hearth_tests::OVERRUN_MAX;
use parking_lot::Mutex;

/// Number of violations that are described. All are counted.
const VIOLATIONS_KEPT: usize = 20;

/// Results of the load and of the final check.
#[derive(Debug, Default, Clone)]
pub struct Findings {
    /// Blocks received with the correct bytes.
    pub hits: u64,
    /// Misses, by reason.
    pub misses: BTreeMap<&'static str, u64>,
    /// Blocks stored.
    pub stored: u64,
    /// Blocks that were not stored or whose put has an unknown outcome, by reason.
    pub not_stored: BTreeMap<&'static str, u64>,
    /// The longest time by which a call exceeded its deadline.
    pub longest_overrun: Duration,
    /// Number of violations.
    pub violation_count: u64,
    /// Descriptions of the first violations.
    pub violations: Vec<String>,
}

impl Findings {
    /// Returns the number of gets and puts that failed because of a fault. A run without any has tested nothing.
    pub fn blocks_affected(&self) -> u64 {
        let count_affected = |counts: &BTreeMap<&'static str, u64>| -> u64 {
            let of_faults = |reason: &&str| matches!(*reason, "unreachable" | "deadline" | "unknown");
            counts.iter().filter(|(reason, _)| of_faults(reason)).map(|(_, count)| count).sum()
        };
        count_affected(&self.misses) + count_affected(&self.not_stored)
    }
}

/// Collects findings from all tasks of the load.
#[derive(Debug, Default)]
pub(crate) struct FindingsRecorder(Mutex<Findings>);

impl FindingsRecorder {
    pub(crate) fn record_hit(&self) {
        self.with(|f| f.hits += 1);
    }

    pub(crate) fn record_miss(&self, reason: &'static str) {
        self.with(|f| *f.misses.entry(reason).or_default() += 1);
    }

    pub(crate) fn record_stored(&self) {
        self.with(|f| f.stored += 1);
    }

    pub(crate) fn record_not_stored(&self, reason: &'static str) {
        self.with(|f| *f.not_stored.entry(reason).or_default() += 1);
    }

    /// Checks by how much a call exceeded its deadline (INV-DEADLINE).
    pub(crate) fn check_deadline(&self, call: &str, timeout: Duration, overrun: Duration) {
        self.with(|f| f.longest_overrun = f.longest_overrun.max(overrun));
        if overrun > OVERRUN_MAX {
            self.record_violation(format!("INV-DEADLINE: a {call} exceeded {timeout:?} by {overrun:?}"));
        }
    }

    pub(crate) fn record_violation(&self, violation: String) {
        self.with(|f| {
            f.violation_count += 1;
            if f.violations.len() < VIOLATIONS_KEPT {
                f.violations.push(violation);
            }
        });
    }

    pub(crate) fn findings(&self) -> Findings {
        self.with(|f| f.clone())
    }

    fn with<T>(&self, change: impl FnOnce(&mut Findings) -> T) -> T {
        change(&mut self.0.lock())
    }
}
