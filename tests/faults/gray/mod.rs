//! Hosts that fail in part (INV-GRAY), on real processes in network namespaces. The tests need root.
//!
//! `make test SUITE=faults` runs a few cells and asserts no time. `make test SUITE=gray` runs all cells and the measurements.

mod cell;
mod faults;
mod flows;
mod hosts;

use std::time::Duration;

use futures::{StreamExt, stream};
use hearth_harness::{PartitionSupport, detect_partition_support};

use self::cell::{Cell, CellTimes, Role};
use self::faults::{GrayFault, Ports};
use crate::MACHINE_LOCK;

/// The promise of INV-GRAY.
const OUTAGE_MAX: Duration = Duration::from_secs(10);
/// Cells that run concurrently with optimised nodes. A cell mostly waits for timeouts.
const CONCURRENT_CELLS: usize = 4;

fn has_namespaces() -> bool {
    let is_supported = detect_partition_support() == PartitionSupport::Directions;
    if !is_supported {
        eprintln!("SKIPPED: gray failures need root, and the commands ip and nft");
    }
    is_supported
}

/// Runs the cells, prints the times of each, and returns the longest outage. Fails after the last cell if any has failed.
async fn run_cells(cells: &[Cell], concurrent_count: usize) -> Duration {
    let mut longest_outage = Duration::ZERO;
    let mut failed_cells = Vec::new();
    let runs = stream::iter(cells).map(async |cell| (cell, cell.run().await));
    let mut runs = runs.buffer_unordered(concurrent_count);
    while let Some((cell, result)) = runs.next().await {
        match result {
            Ok(CellTimes { outage, last_failure, diagnosis }) => {
                eprintln!("{cell:?}: diagnosis {diagnosis:.1?}, outage {outage:.1?} {last_failure}");
                longest_outage = longest_outage.max(outage);
            }
            Err(error) => {
                eprintln!("FAILED {cell:?}: {error:#}");
                failed_cells.push(cell);
            }
        }
    }
    assert!(failed_cells.is_empty(), "{failed_cells:?}");
    longest_outage
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a long history, which `make test SUITE=faults` runs"]
async fn a_half_broken_host_loses_its_roles_and_is_named() {
    let _machine = MACHINE_LOCK.lock().await;
    if has_namespaces() {
        run_cells(
            &[
                Cell(Role::ControlLeader, GrayFault::NoIncoming, Ports::Both),
                Cell(Role::ControlLeader, GrayFault::SmallMtu, Ports::Both),
                Cell(Role::Followed, GrayFault::NoNewConnections, Ports::Control),
                Cell(Role::StorageNode, GrayFault::CutLink, Ports::Control),
                Cell(Role::StorageNode, GrayFault::NoOutgoing, Ports::Control),
                Cell(Role::Voter, GrayFault::NoIncoming, Ports::Data),
            ],
            1,
        )
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a long history, which `make test SUITE=faults` runs"]
async fn the_copies_for_a_load_use_enough_connections_to_fill_the_link() {
    let _machine = MACHINE_LOCK.lock().await;
    if has_namespaces() {
        let load = flows::load_on_eight_ranks().await.expect("the ranks load the prompt");
        assert!(load.flow_count >= 10, "{} connections", load.flow_count);
    }
}

/// `GRAY_CELLS` selects the cells whose names contain all of its words, such as `Router SmallMtu`.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement, which `make test SUITE=gray` runs"]
async fn measure_the_outage_for_each_role_and_fault() {
    let _machine = MACHINE_LOCK.lock().await;
    assert!(has_namespaces());
    let mut cells = Vec::new();
    for role in Role::ALL {
        for fault in GrayFault::OF_NETWORK {
            cells.extend([Ports::Control, Ports::Data, Ports::Both].map(|ports| Cell(role, fault, ports)));
        }
        cells.extend([GrayFault::Pause, GrayFault::SlowSyncs].map(|fault| Cell(role, fault, Ports::Both)));
    }
    let words = std::env::var("GRAY_CELLS").unwrap_or_default();
    cells.retain(|cell| words.split_whitespace().all(|word| format!("{cell:?}").contains(word)));
    assert!(!cells.is_empty(), "no cell matches {words:?}");

    let longest_outage = run_cells(&cells, CONCURRENT_CELLS).await;
    assert!(longest_outage <= OUTAGE_MAX, "INV-GRAY: {longest_outage:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement, which `make test SUITE=gray` runs"]
async fn measure_a_load_of_eight_ranks_against_the_link() {
    let _machine = MACHINE_LOCK.lock().await;
    assert!(has_namespaces());
    for _ in 0..3 {
        let load = flows::load_on_eight_ranks().await.expect("the ranks load the prompt");
        eprintln!(
            "eight ranks: {:.2} times the link's time, over {} connections",
            load.link_times, load.flow_count
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement, which `make test SUITE=gray` runs"]
async fn measure_that_full_cpu_load_causes_no_election() {
    let _machine = MACHINE_LOCK.lock().await;
    assert!(has_namespaces());
    cell::run_under_cpu_load(Duration::from_secs(60)).await.expect("a healthy cluster keeps its leaders");
}
