//! Each wait of the transport has a planted bug that removes it. The tests with the fake driver must find each.
//!
//! A bug is switched on in a process of its own, because it affects all threads, and the driver ends the process.

use std::process::Command;

use hearth_fabric::PlantedBug;

use crate::test_gpu::GpuFixture;
use crate::{copies, gets_and_puts};

const VARIABLE: &str = "HEARTH_TEST_PLANTED_BUG";

/// Runs the cases with a bug, or with none. Returns the reason if they fail.
fn failure_with(bug: &str) -> Option<String> {
    let mut command = Command::new(std::env::current_exe().expect("a test has a file"));
    command
        .args(["planted_bugs::cases_with_a_bug", "--exact", "--ignored", "--nocapture"])
        .env(VARIABLE, bug);
    let output = command.env("RUST_BACKTRACE", "0").output().expect("the test can be run again");
    let errors = String::from_utf8_lossy(&output.stderr);
    let reason = errors.lines().skip_while(|line| !line.contains("panicked")).nth(1);
    (!output.status.success()).then(|| reason.unwrap_or_default().to_owned())
}

#[test]
#[ignore = "is run by `make test SUITE=sim`"]
fn every_missing_wait_is_found() {
    assert_eq!(failure_with("none"), None);
    // The remaining bug needs an RDMA device: see `tests/lab/gpu.rs`.
    let bugs: Vec<_> =
        PlantedBug::ALL.iter().filter(|bug| **bug != PlantedBug::SlotReusedBeforeConfirmation).collect();
    hearth_seeds::assert_all_found(&bugs, |bug| failure_with(&format!("{bug:?}")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "is run by another test, in a process of its own"]
async fn cases_with_a_bug() {
    let name = std::env::var(VARIABLE).unwrap_or_default();
    if let Some(bug) = PlantedBug::ALL.iter().find(|bug| format!("{bug:?}") == name) {
        bug.switch_on();
    }
    for seed in 0..8 {
        let fixture = GpuFixture::fake_cuda(|driver| driver.set_seed(seed)).await;
        copies::transfers_are_ordered_with_the_steps_of_an_engine(&fixture).await;
        fixture.finish().await;
    }
    let fixture = GpuFixture::fake_cuda(|_| ()).await;
    gets_and_puts::a_stalled_gpu_keeps_the_lease_and_delays_the_revocation(&fixture).await;
    fixture.finish().await;
}
