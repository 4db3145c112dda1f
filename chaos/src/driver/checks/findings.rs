//! A workload's put and get results: counts, and descriptions of violations.

use std::collections::BTreeMap;
use std::time::Duration;

use hearth_client::{Chain, Client};
use hearth_harness::OVERRUN_MAX;
use hearth_harness::blocks::get_all;
use hearth_workload::Figure;
use parking_lot::Mutex;

use crate::driver::checker::CheckReport;

/// Number of violations that are described. All are counted.
const VIOLATIONS_KEPT: usize = 20;

/// The results of all tasks of a workload.
#[derive(Debug, Default)]
pub(super) struct Findings {
    /// Blocks received with the correct bytes.
    pub(super) hits: u64,
    /// Misses, by reason.
    misses: BTreeMap<&'static str, u64>,
    /// Blocks that were not stored or whose put has an unknown outcome, by reason.
    not_stored: BTreeMap<&'static str, u64>,
    /// The longest time by which a call exceeded its deadline.
    longest_overrun: Duration,
    violation_count: u64,
    violations: Vec<String>,
}

impl Findings {
    pub(super) fn record_not_stored(&mut self, reason: &'static str) {
        *self.not_stored.entry(reason).or_default() += 1;
    }

    /// Records the `overrun` by which a call has exceeded its `timeout`, and a violation of INV-DEADLINE if it is more than
    /// [`OVERRUN_MAX`].
    pub(super) fn check_deadline(&mut self, call: &str, timeout: Duration, overrun: Duration) {
        self.longest_overrun = self.longest_overrun.max(overrun);
        if overrun > OVERRUN_MAX {
            self.record_violation(format!("INV-DEADLINE: a {call} exceeded {timeout:?} by {overrun:?}"));
        }
    }

    /// Counts a violation. Keeps its description only if it is among the first [`VIOLATIONS_KEPT`].
    pub(super) fn record_violation(&mut self, violation: String) {
        self.violation_count += 1;
        if self.violations.len() < VIOLATIONS_KEPT {
            self.violations.push(violation);
        }
    }

    /// Whether a get or a put has failed because of a fault.
    pub(super) fn has_observed_fault(&self) -> bool {
        let mut reasons = self.misses.keys().chain(self.not_stored.keys());
        reasons.any(|reason| matches!(*reason, "unreachable" | "deadline" | "unknown"))
    }

    /// Returns the described violations, and the counts as metrics.
    pub(super) fn to_report(&self) -> CheckReport {
        let mut figures = vec![
            Figure::new("violations", "", self.violation_count as f64),
            Figure::new("longest overrun of a deadline", "ms", self.longest_overrun.as_secs_f64() * 1e3),
            Figure::new("hits", "blocks", self.hits as f64),
        ];
        for (reason, count) in &self.misses {
            figures.push(Figure::new(format!("misses, {reason}"), "blocks", *count as f64));
        }
        for (reason, count) in &self.not_stored {
            figures.push(Figure::new(format!("not stored, {reason}"), "blocks", *count as f64));
        }
        CheckReport { violations: self.violations.clone(), inconclusive: None, figures }
    }
}

/// Gets a chain, and adds its hits and misses to `findings`. Records a violation if a block has wrong bytes (INV-BYTES), or
/// if the get exceeds its timeout.
pub(super) async fn get_and_record(
    client: &Client,
    chain: &Chain,
    block_bytes: usize,
    timeout: Duration,
    findings: &Mutex<Findings>,
) {
    let result = get_all(client, chain, block_bytes, timeout).await;
    let mut findings = findings.lock();
    match result {
        Ok(got) => {
            findings.check_deadline("get", timeout, got.overrun);
            findings.hits += got.hits.len() as u64;
            for (_, reason) in &got.misses {
                *findings.misses.entry(reason.as_str()).or_default() += 1;
            }
        }
        Err(error) => findings.record_violation(format!("INV-BYTES: {error}")),
    }
}
