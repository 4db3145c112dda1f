//! Faults on real processes. `hearth-chaos run` and `hearth-chaos formation` run more.
//!
//! No test asserts a time other than a deadline, and each cluster has its own ports, folders and network.

use clap::ValueEnum;
use hearth_chaos::driver::{Check, Fault, RunOptions, RunOutcome, run, supported_faults};
use hearth_chaos::formation;

use crate::{MACHINE_LOCK, seed};

/// Number of consecutive histories that may be inconclusive, because a busy machine has delayed their heartbeats.
const HISTORIES_MAX: u64 = 5;

/// Returns the options of a run that keeps its history, so that a failed check can be examined.
fn options_of(seed: u64, faults: &[Fault], checks: &[Check]) -> RunOptions {
    RunOptions {
        history_folder: Some(env!("CARGO_TARGET_TMPDIR").into()),
        ..RunOptions::new(seed, faults, checks)
    }
}

/// Runs the faults that this machine supports, and asserts that every check is conclusive and passes.
async fn assert_passes(faults: &[Fault], checks: &[Check]) -> RunOutcome {
    let _machine = MACHINE_LOCK.lock().await;
    let faults = supported_faults(faults);
    for seed in seed()..seed() + HISTORIES_MAX {
        let hint = format!("HEARTH_CHAOS_SEED={seed} repeats the schedule");
        let options = options_of(seed, &faults, checks);
        let outcome = run(&options).await.unwrap_or_else(|error| panic!("{hint}: {error:#}"));
        assert_eq!(outcome.violations(), Vec::<String>::new(), "{hint}: {outcome:#?}");
        if let Some(report) = outcome.reports.get(&Check::Linearizability)
            && let Some(reason) = &report.inconclusive
        {
            eprintln!("seed {seed} is inconclusive: {reason}");
            continue;
        }
        assert_eq!(outcome.inconclusive(), Vec::<String>::new(), "{hint}: {outcome:#?}");
        assert_eq!(outcome.reports.len(), checks.len());
        for fault in &faults {
            assert!(outcome.faults.contains(fault), "{fault:?} does not occur");
        }
        return outcome;
    }
    panic!("{HISTORIES_MAX} histories were inconclusive");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a long history, which `make test SUITE=faults` runs"]
async fn kills_and_pauses_violate_no_invariant() {
    let faults = [Fault::Kill, Fault::Pause, Fault::KillMajority, Fault::KillAll];
    // In a second round, more faults begin while the nodes still recover.
    assert_passes(&faults.repeat(2), &[Check::Durability]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a long history, which `make test SUITE=faults` runs"]
async fn faults_during_moves_lose_no_durable_block() {
    let mut faults = vec![Fault::Kill, Fault::Pause, Fault::KillMajority, Fault::KillAll];
    // Each partition is of a random kind.
    faults.extend([Fault::Partition; 4]);
    assert_passes(&faults, &[Check::Moves]).await;
}

/// Without clock jumps, the expiry times of claims and pins are checked exactly. The histories are short, because one
/// late heartbeat makes a whole history inconclusive.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a long history, which `make test SUITE=faults` runs"]
async fn operations_are_linearizable_under_faults() {
    assert_passes(&[Fault::KillLeader, Fault::PauseMajority, Fault::Terminate], &[Check::Linearizability])
        .await;
    assert_passes(&[Fault::PauseLeader, Fault::KillMajority, Fault::Partition], &[Check::Linearizability])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a long history, which `make test SUITE=faults` runs"]
async fn operations_are_linearizable_when_clocks_jump() {
    assert_passes(&[Fault::ClockJump, Fault::KillLeader, Fault::Pause], &[Check::Linearizability]).await;
}

/// The check runs alone, because the blocks of another workload would hide missing ones.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a long history, which `make test SUITE=faults` runs"]
async fn acknowledged_writes_survive_the_loss_of_leaders() {
    let faults = [
        Fault::KillLeader,
        Fault::PauseLeader,
        Fault::Terminate,
        Fault::KillMajority,
        Fault::PauseMajority,
        Fault::Partition,
    ];
    assert_passes(&faults, &[Check::Failover]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a long history, which `make test SUITE=faults` runs"]
async fn nodes_recover_from_every_event_of_their_life_by_themselves() {
    let faults = [
        Fault::DiskLost,
        Fault::DriveLost,
        Fault::FolderRestored,
        Fault::AddressChanged,
        Fault::AllAddressesChanged,
        Fault::KillAllButOne,
        Fault::KillAll,
        Fault::LongPause,
        Fault::WrongClock,
        Fault::DescriptorsExhausted,
        Fault::FilesNotWritable,
        Fault::NodeAdded,
        Fault::NodeRemoved,
        Fault::SecondCluster,
        Fault::Purged,
    ];
    let outcome = assert_passes(&faults, &[Check::Durability, Check::Metadata, Check::Doctor]).await;
    assert!(outcome.recoveries.len() > 2, "too few recoveries: {outcome:?}");
}

/// All workloads together saturate two cores, so a check may be inconclusive here. Each check has a test above in which
/// it has to be conclusive. `hearth-chaos run` runs all checks with all faults.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a long history, which `make test SUITE=faults` runs"]
async fn all_checks_at_once_find_no_violation() {
    let _machine = MACHINE_LOCK.lock().await;
    let faults = [Fault::KillLeader, Fault::Purged];
    let checks = Check::value_variants();
    let outcome = run(&options_of(seed(), &faults, checks)).await.expect("the cluster recovers");
    assert_eq!(outcome.violations(), Vec::<String>::new(), "{outcome:#?}");
    assert_eq!(outcome.reports.len(), checks.len());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "twelve nodes with the default timeouts need the whole machine, which `make test SUITE=faults` gives them"]
async fn simultaneous_first_starts_form_one_cluster() {
    let _machine = MACHINE_LOCK.lock().await;
    for seed in [seed(), seed() ^ 1] {
        formation::run(seed).await.unwrap_or_else(|error| panic!("seed {seed}: {error:#}"));
    }
}
