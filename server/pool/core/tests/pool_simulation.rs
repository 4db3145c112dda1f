//! Simulated clusters with full stores: transfers, ranks, repairs and drains.

use std::ops::Range;
use std::time::Duration;

use hearth_pool::simulation::{ClusterEvent, Scenario, SimulatedRequest, simulate, simulate_seed};
use hearth_proto::NamespaceId;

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
#[ignore = "is run by `make test SUITE=sim`"]
fn moves_keep_up_with_a_host_that_writes_5_gb_per_second() {
    // Sixteen new blocks of 32 MiB every 100 ms are 5.4 GB/s. The nodes have 128 GiB, and are filled twice.
    let requests = (0..2_048).map(|number| SimulatedRequest {
        home: 0,
        namespace: NamespaceId::DEFAULT,
        blocks: (16 * number..16 * (number + 1)).collect(),
    });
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

/// A tenant that floods four nodes, of which each holds 64 chains, beside a quiet tenant on the first node.
#[derive(Clone, Debug, Default)]
struct Flood {
    /// The nodes of the engines that flood.
    homes: Range<usize>,
    quiet_chains: u32,
    /// Whether the quiet tenant puts its chains in the middle of the flood, instead of before it.
    is_quiet_late: bool,
    /// Whether the quiet tenant's node is drained in the middle of the flood.
    is_drained: bool,
}

impl Flood {
    const CHAIN_BLOCKS: u32 = 8;
    /// Number of chains in each half of the flood, which fills the pool.
    const HALF_CHAINS: u32 = 320;

    /// Returns the percentage of its blocks that the quiet tenant finds after the flood.
    fn kept_percent(&self, has_drives: bool) -> u64 {
        let quiet = Self::requests(1, 0..1, 0..self.quiet_chains);
        let first_half = Self::requests(2, self.homes.clone(), 0..Self::HALF_CHAINS);
        let second_half = Self::requests(2, self.homes.clone(), Self::HALF_CHAINS..2 * Self::HALF_CHAINS);
        let mut requests =
            if self.is_quiet_late { [first_half, quiet] } else { [quiet, first_half] }.concat();
        let events = Vec::from_iter(self.is_drained.then_some((requests.len(), ClusterEvent::Drain(0))));
        requests.extend(second_half);
        let flood_end = requests.len();
        requests.extend(Self::requests(1, 1..2, 0..self.quiet_chains));

        let scenario = Scenario {
            capacity_blocks: vec![64 * Self::CHAIN_BLOCKS as usize; 4],
            block_bytes: 32 << 20,
            replicas: 1,
            is_pooled: true,
            has_drives,
            transfer_bytes_per_second: 0,
            link_bytes_per_second: 12_500_000_000,
            concurrency: 4,
            request_interval: Duration::from_millis(200),
            requests,
            events,
            seed: 1,
        };
        let report = simulate(&scenario).expect("no invariant is violated");
        let hit_blocks: u64 = report.requests[flood_end..].iter().map(|request| request.hit_blocks).sum();
        100 * hit_blocks / u64::from(self.quiet_chains * Self::CHAIN_BLOCKS)
    }

    /// Returns a request for each of the numbered `chains`, from the nodes `homes` in turn.
    fn requests(namespace: u32, homes: Range<usize>, chains: Range<u32>) -> Vec<SimulatedRequest> {
        let mut requests = Vec::new();
        for (home, chain) in homes.cycle().zip(chains) {
            let blocks = (chain * Self::CHAIN_BLOCKS..(chain + 1) * Self::CHAIN_BLOCKS).collect();
            requests.push(SimulatedRequest { home, namespace: NamespaceId(namespace), blocks });
        }
        requests
    }
}

#[test]
fn a_flood_leaves_another_tenant_its_share_of_the_pool() {
    // 96 chains are more than the quiet tenant's node holds, and less than half of the pool.
    let floods = [
        Flood { homes: 0..1, quiet_chains: 60, ..Flood::default() },
        Flood { homes: 1..2, quiet_chains: 60, ..Flood::default() },
        Flood { homes: 0..4, quiet_chains: 96, ..Flood::default() },
        Flood { homes: 1..4, quiet_chains: 96, is_quiet_late: true, ..Flood::default() },
        Flood { homes: 1..4, quiet_chains: 60, is_drained: true, ..Flood::default() },
    ];
    for flood in floods {
        let kept_percent = [false, true].map(|has_drives| flood.kept_percent(has_drives));
        println!("{flood:?}: {kept_percent:?}");
        assert!(
            kept_percent.iter().all(|percent| *percent >= 95),
            "INV-TENANT: {kept_percent:?}% in {flood:?}"
        );
    }
}
