//! Faults on real processes. `hearth-chaos run` and `hearth-chaos formation` run more.
//!
//! No test asserts a time other than a deadline, and each cluster has its own ports, folders and network.

use clap::ValueEnum;
use hearth_chaos::driver::{Check, Fault, RunOptions, RunOutcome, run, supported_faults};
use hearth_chaos::formation;

use crate::{MACHINE_LOCK, seed};

/// Runs the faults that this machine supports, and asserts that every check is conclusive and passes.
async fn assert_passes(faults: &[Fault], checks: &[Check]) -> RunOutcome {
    let _machine = MACHINE_LOCK.lock().await;
    let options = RunOptions::new(seed(), &supported_faults(faults), checks);
    let hint = format!("HEARTH_CHAOS_SEED={} repeats the schedule", options.seed);
    let outcome = run(&options).await.unwrap_or_else(|error| panic!("{hint}: {error:#}"));
    assert_eq!(outcome.violations(), Vec::<String>::new(), "{hint}: {outcome:#?}");
    assert_eq!(outcome.inconclusive(), Vec::<String>::new(), "{hint}: {outcome:#?}");
    assert_eq!(outcome.reports.len(), checks.len());
    for fault in &options.faults {
        assert!(outcome.faults.contains(fault), "{fault:?} does not occur");
    }
    outcome
}

#[tokio::test(flavor = "multi_thread")]
async fn kills_and_pauses_violate_no_invariant() {
    let faults = [Fault::Kill, Fault::Pause, Fault::KillMajority, Fault::KillAll];
    assert_passes(&faults, &[Check::Durability]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn faults_during_moves_lose_no_durable_block() {
    let faults = [Fault::Kill, Fault::Pause, Fault::KillMajority, Fault::KillAll, Fault::Partition];
    assert_passes(&faults, &[Check::Moves]).await;
}

/// Without clock jumps, the expiry times of claims and pins are checked exactly.
#[tokio::test(flavor = "multi_thread")]
async fn operations_are_linearizable_and_survive_the_loss_of_leaders() {
    let faults = [Fault::KillLeader, Fault::PauseLeader, Fault::Partition];
    assert_passes(&faults, &[Check::Linearizability, Check::Failover]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_recover_from_every_fault_by_themselves_and_pass_all_checks() {
    let outcome = assert_passes(Fault::value_variants(), Check::value_variants()).await;
    assert!(outcome.recoveries.len() > 2, "too few recoveries: {outcome:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn simultaneous_first_starts_form_one_cluster() {
    let _machine = MACHINE_LOCK.lock().await;
    for seed in [seed(), seed() ^ 1] {
        formation::run(seed).await.unwrap_or_else(|error| panic!("seed {seed}: {error:#}"));
    }
}
