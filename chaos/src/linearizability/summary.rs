//! Summary of many histories, for a file of results.

use std::collections::BTreeMap;

use serde::Serialize;

use super::checker::Verdict;
use super::history::OperationCount;
use super::run::{LinearOptions, LinearOutcome};

/// Figures added over histories.
#[derive(Debug, Default, Serialize)]
pub struct Summary {
    /// Completely checked histories, including those with a violation.
    histories: u64,
    /// Number of histories in which clocks jumped.
    histories_with_clock_jumps: u64,
    /// Number of histories with network partitions.
    histories_with_partitions: u64,
    linearizable: u64,
    violations: Vec<String>,
    /// Histories whose search did not finish. They count as failures.
    unfinished: Vec<String>,
    /// Inconclusive histories, in which a reporter was declared down. They are repeated.
    inconclusive: u64,
    /// Runs that failed before the check.
    errors: Vec<String>,
    operations: u64,
    answered: u64,
    unknown: u64,
    by_operation: BTreeMap<&'static str, OperationCount>,
    faults: u64,
    by_fault: BTreeMap<&'static str, u64>,
    states: u64,
    states_of_longest: u64,
    longest_check_seconds: f64,
}

impl Summary {
    /// Adds a history.
    pub fn add(&mut self, options: &LinearOptions, outcome: &LinearOutcome) {
        if !outcome.reporters_stayed_up {
            self.inconclusive += 1;
            return;
        }
        self.histories += 1;
        self.histories_with_clock_jumps += u64::from(options.clock_jumps);
        self.histories_with_partitions += u64::from(options.partitions);
        let describe = || format!("seed {}: {:?}", options.seed, outcome.check_result.verdict);
        match outcome.check_result.verdict {
            Verdict::Linearizable => self.linearizable += 1,
            Verdict::Violation { .. } => self.violations.push(describe()),
            Verdict::Unfinished { .. } => self.unfinished.push(describe()),
        }
        for (name, count) in &outcome.operations {
            let sum = self.by_operation.entry(name).or_default();
            *sum = OperationCount { all: sum.all + count.all, answered: sum.answered + count.answered };
            self.operations += count.all;
            self.answered += count.answered;
            self.unknown += count.all - count.answered;
        }
        for (kind, count) in &outcome.faults {
            *self.by_fault.entry(kind).or_default() += count;
            self.faults += count;
        }
        self.states += outcome.check_result.states;
        self.states_of_longest = self.states_of_longest.max(outcome.check_result.states);
        let seconds = outcome.checked_in.as_secs_f64();
        self.longest_check_seconds = self.longest_check_seconds.max(seconds);
    }

    /// Adds a run that failed before the check.
    pub fn add_error(&mut self, seed: u64, error: &anyhow::Error) {
        self.errors.push(format!("seed {seed}: {error:#}"));
    }

    /// Returns the number of conclusive histories.
    pub fn histories(&self) -> u64 {
        self.histories
    }

    /// Returns the number of inconclusive histories and errors.
    pub fn failures(&self) -> u64 {
        self.inconclusive + self.errors.len() as u64
    }

    /// Whether every history is linearizable.
    pub fn is_pass(&self) -> bool {
        self.linearizable == self.histories && self.errors.is_empty()
    }
}
