//! Moves under faults. `hearth-chaos moves` runs more.

use std::time::Duration;

use hearth_chaos::moves::{MovesOptions, run, simulate};
use hearth_tests::{PartitionSupport, detect_partition_support};

use crate::{MACHINE_LOCK, seed};

#[test]
fn simulated_moves_violate_no_invariant() {
    for seed in hearth_seeds::commit_seeds("moves", 100_000) {
        assert_eq!(simulate(seed), Ok(()), "seed {seed}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn faults_during_moves_lose_no_durable_block() {
    let (_machine, seed) = (MACHINE_LOCK.lock().await, seed());
    let partitions = detect_partition_support() != PartitionSupport::None;
    if !partitions {
        eprintln!("NOT TESTED: partitions, which need root and the commands `ip` and `bridge`");
    }
    let outcome = run(MovesOptions { seed, faults_duration: Duration::from_secs(10), partitions }).await;
    let outcome = outcome.expect("the cluster starts, moves blocks and recovers");
    assert_eq!(outcome.findings.violation_count, 0, "HEARTH_CHAOS_SEED={seed} repeats this: {outcome:#?}");
}
