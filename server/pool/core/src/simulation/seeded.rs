//! Small, full clusters with faults. The seed determines the nodes, the sessions, the events and the lost messages.

use std::time::Duration;

use hearth_proto::NamespaceId;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::{ClusterEvent, Disturbances, Scenario, SimulatedRequest, SimulationReport, simulate_with};

/// A run's requests write about four times its nodes' capacity.
const REQUEST_COUNT: usize = 400;
/// The sizes that a node may have.
const CAPACITY_BLOCKS: std::ops::Range<usize> = 48..128;
/// Number of sessions in progress.
const SESSION_COUNT: usize = 24;
/// The chain length at which a session ends.
const SESSION_BLOCKS_MAX: usize = 24;
/// The size that a block stands for.
const BLOCK_BYTES: u64 = 16 << 20;
/// Interval between requests. A run then lasts 40 seconds, in which repairs follow a failure.
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);

/// Generates a small cluster with its requests and faults from `seed`, and simulates it. The same seed always gives the same
/// run.
///
/// # Errors
/// The first violated invariant.
pub fn simulate_seed(seed: u64) -> Result<SimulationReport, String> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let node_count = rng.random_range(3..=5);
    let writer_count = rng.random_range(1..=node_count);
    let has_faults = rng.random_bool(0.6);
    let scenario = Scenario {
        capacity_blocks: (0..node_count).map(|_| rng.random_range(CAPACITY_BLOCKS)).collect(),
        block_bytes: BLOCK_BYTES,
        replicas: rng.random_range(1..=2),
        is_pooled: true,
        // The nodes that move blocks need most of the seeds.
        has_drives: seed % 3 == 2,
        transfer_bytes_per_second: if rng.random_bool(0.2) { 40 * BLOCK_BYTES } else { 0 },
        link_bytes_per_second: 12 << 30,
        concurrency: 8,
        request_interval: REQUEST_INTERVAL,
        requests: generate_requests(&mut rng, writer_count),
        events: if has_faults { generate_events(&mut rng, node_count) } else { Vec::new() },
        seed,
    };
    let disturbances = Disturbances {
        loss: if has_faults { rng.random_range(0.0..0.02) } else { 0.0 },
        removal: 0.02,
        has_remote_reads: rng.random_bool(0.3),
    };
    simulate_with(&scenario, disturbances)
}

/// Generates the requests for several chat sessions, whose engines are on the first `writer_count` nodes. Each request adds a
/// few new blocks to a random session's chain. A session that has become too long restarts with an empty chain.
fn generate_requests(rng: &mut ChaCha8Rng, writer_count: usize) -> Vec<SimulatedRequest> {
    let mut sessions: Vec<Vec<u32>> = vec![Vec::new(); SESSION_COUNT];
    let mut next_block = 0;
    let mut requests = Vec::new();
    for _ in 0..REQUEST_COUNT {
        let session = rng.random_range(0..SESSION_COUNT);
        let blocks = &mut sessions[session];
        if blocks.len() >= SESSION_BLOCKS_MAX {
            blocks.clear();
        }
        let end_block = next_block + rng.random_range(1..=6);
        blocks.extend(next_block..end_block);
        next_block = end_block;
        requests.push(SimulatedRequest {
            home: session % writer_count,
            namespace: NamespaceId::DEFAULT,
            blocks: blocks.clone(),
        });
    }
    requests
}

/// Generates random cluster changes, each with the index of the request at which it starts: restarts, a new node, and at most
/// one node that leaves. They start after a quarter of the requests, when the nodes have filled.
fn generate_events(rng: &mut ChaCha8Rng, node_count: usize) -> Vec<(usize, ClusterEvent)> {
    let leaving = rng.random_range(0..node_count);
    let staying = (leaving + 1) % node_count;
    let ways_to_leave =
        [ClusterEvent::Kill(leaving), ClusterEvent::Drain(leaving), ClusterEvent::Restart(leaving)];
    let possible = [
        ClusterEvent::Restart(rng.random_range(0..node_count)),
        ClusterEvent::AddNode { capacity_blocks: rng.random_range(CAPACITY_BLOCKS) },
        *ways_to_leave.choose(rng).expect("the list is not empty"),
        ClusterEvent::Restart(staying),
    ];

    let mut at_request = REQUEST_COUNT / 4;
    let mut events = Vec::new();
    for event in possible {
        at_request += rng.random_range(0..REQUEST_COUNT / 6);
        if rng.random_bool(0.7) {
            events.push((at_request, event));
        }
    }
    events
}
