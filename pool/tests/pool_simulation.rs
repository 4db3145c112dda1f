//! Simulated clusters with full stores: transfers, ranks, repairs and drains.

use std::time::Duration;

use hearth_pool::simulation::{Scenario, SimulatedRequest, simulate, simulate_seed};

#[test]
fn full_clusters_with_faults_violate_no_invariant() {
    for seed in hearth_seeds::seeds(3, 60) {
        assert_eq!(simulate_seed(seed).err(), None, "seed {seed}");
    }
}

#[test]
fn a_seed_repeats_its_run() {
    for seed in hearth_seeds::seeds(1, 3) {
        assert_eq!(simulate_seed(seed), simulate_seed(seed), "seed {seed}");
    }
}

#[test]
#[ignore = "is run by `make sim`"]
fn moves_keep_up_with_a_host_that_writes_5_gb_per_second() {
    // Sixteen new blocks of 32 MiB every 100 ms are 5.4 GB/s. The nodes have 128 GiB, and are filled twice.
    let requests = (0..2_048)
        .map(|number| SimulatedRequest { home: 0, blocks: (16 * number..16 * (number + 1)).collect() });
    let scenario = Scenario {
        capacity_blocks: vec![4_096; 4],
        block_bytes: 32 << 20,
        replicas: 1,
        is_pooled: true,
        has_drives: false,
        transfer_bytes_per_second: 0,
        link_bytes_per_second: 12_500_000_000,
        concurrency: 8,
        request_interval: Duration::from_millis(100),
        requests: requests.collect(),
        events: Vec::new(),
        seed: 1,
    };
    let report = simulate(&scenario).expect("no invariant is violated");
    let put_blocks: u64 = report.requests.iter().map(|request| request.put_blocks).sum();
    let overflow_blocks: u64 = report.requests.iter().map(|request| request.overflow_blocks).sum();
    let displaced_blocks = put_blocks - 4_096;
    assert_eq!(put_blocks, 2_048 * 16);
    assert!(overflow_blocks < put_blocks / 100, "{overflow_blocks} blocks have overflowed");
    assert!(
        report.moved_blocks > displaced_blocks * 99 / 100,
        "{} of {displaced_blocks} have moved",
        report.moved_blocks
    );
}
