//! Tests of `hearth size` without a workload: the hit rates at other capacities, from the traffic of all nodes.

use std::path::PathBuf;
use std::time::Duration;

use hearth_client::{Chain, Client};
use hearth_harness::blocks::{chain, put_all};
use hearth_harness::{NodeOptions, TestCluster};
use hearth_proto::limits::{CHAIN_BLOCKS_MAX, RECORD_FOOTER_BYTES, SECTOR_BYTES};
use hearth_proto::{AckLevel, BlockKey, LayoutId};
use hearth_workload::sessions::{Request, Workload, WorkloadSlice, read_trace};
use tokio::time::{Instant, sleep_until};

use crate::support::{hearth, hearth_ok, start_nodes_with, wait_until};

/// Starts nodes without disks, and returns a client of each.
async fn start(node_count: usize, memory_mib: usize) -> (TestCluster, Vec<Client>) {
    let node = NodeOptions { host_capacity: format!("{memory_mib}MiB"), ..NodeOptions::minimal(&[]) };
    let cluster = start_nodes_with(node_count, node).await;
    let mut clients = Vec::new();
    for index in 0..node_count {
        clients.push(cluster.client(index).await.expect("the node answers"));
    }
    (cluster, clients)
}

/// Looks a prompt up, locates its stored prefix for a load, and puts the other blocks, as an engine does. Returns the length
/// of that prefix.
async fn serve(client: &Client, prompt: &Chain, record_bytes: usize) -> usize {
    let hit_blocks = client.lookup(prompt, None).await.held_prefix();
    client.locate_load(&prompt.keys()[..hit_blocks], None).await;
    if hit_blocks < prompt.len() {
        let rest = Chain::from_keys(prompt.keys()[hit_blocks..].to_vec()).expect("a part of a chain");
        let rest = rest.starting_at(hit_blocks as u32);
        put_all(client, &rest, record_bytes - RECORD_FOOTER_BYTES, AckLevel::Host).await.expect("stored");
    }
    hit_blocks
}

/// Waits until the curve on the first node includes the lookups of `block_count` blocks, which fade slowly.
async fn wait_for_curve(cluster: &TestCluster, block_count: usize) {
    wait_until("the curve includes the lookups", async || {
        let curve = cluster.status(0).await.expect("the node answers").hit_rates;
        curve.is_some_and(|curve| curve.looked_up_blocks as f64 >= 0.97 * block_count as f64)
    })
    .await;
}

/// Returns the hit rates that `hearth size` prints for a quarter, half, one, two and four times the capacity.
fn predicted_hit_rates(cluster: &TestCluster) -> Vec<f64> {
    let printed = hearth_ok(&cluster.nodes[0].control_address(), &["size", "-o", "json"]).json();
    let points = printed["points"].as_array().expect("a list");
    points.iter().map(|point| point["hit_rate"].as_f64().expect("a number")).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn size_and_doctor_predict_that_twice_the_capacity_holds_the_prompts_of_all_nodes() {
    // The prompts need 352 MiB, and the two nodes have 256 MiB.
    const PROMPTS: u64 = 44;
    const PROMPT_BLOCKS: usize = 512;
    const RECORD_BYTES: usize = 16 << 10;
    let (cluster, clients) = start(2, 128).await;
    let address = cluster.nodes[0].control_address();
    wait_for_curve(&cluster, 0).await;
    hearth(&address, &["size"]).assert_printed(1, "too little traffic for a curve");

    // Each round uses another node than the round before it.
    for round in 0..3 {
        for seed in 0..PROMPTS {
            serve(&clients[round % 2], &chain(seed, PROMPT_BLOCKS), RECORD_BYTES).await;
        }
        wait_for_curve(&cluster, (round + 1) * PROMPTS as usize * PROMPT_BLOCKS).await;
    }

    // A cache that is too small evicts each prompt before its next use. A larger one misses only in the first round.
    let predicted = predicted_hit_rates(&cluster);
    assert!(predicted[..3].iter().all(|hit_rate| *hit_rate < 0.2), "{predicted:?}");
    assert!(predicted[3..].iter().all(|hit_rate| (hit_rate - 2.0 / 3.0).abs() < 0.07), "{predicted:?}");
    hearth(&address, &["size"]).assert_printed(0, "512.0 MiB");

    wait_until("doctor names the missing capacity", async || {
        let findings = hearth(&address, &["doctor", "--only=cluster"]).unwrapped();
        findings.contains("The sessions exceed the cache")
            && findings.contains("2 times the capacity, 0.5 GiB")
    })
    .await;
}

/// The result of a replay on one cluster, in shares of the prompts' blocks.
struct ReplayHitRates {
    real: f64,
    predicted: Vec<f64>,
}

/// Sends the first ten minutes of all sessions at their recorded times to three nodes in turn.
async fn replay_ten_minutes(workload: &Workload, memory_mib: usize) -> ReplayHitRates {
    let mut requests: Vec<&Request> =
        workload.sessions.iter().flat_map(|session| &session.requests).collect();
    requests.retain(|request| request.at < Duration::from_secs(600));
    requests.sort_by_key(|request| request.at);
    let keys = workload.tree.keys(LayoutId([1; 32]));

    let (cluster, clients) = start(3, memory_mib).await;
    let started_at = Instant::now();
    let mut blocks = Vec::new();
    let mut block_count = 0;
    let mut hit_count = 0;
    for (request, client) in requests.into_iter().zip(clients.iter().cycle()) {
        sleep_until(started_at + request.at).await;
        workload.tree.chain_into(request.prompt, &mut blocks);
        blocks.truncate(CHAIN_BLOCKS_MAX);
        let prompt_keys: Vec<BlockKey> = blocks.iter().map(|block| keys[block.index()]).collect();
        // A very short prompt has no block.
        let Ok(prompt) = Chain::from_keys(prompt_keys) else { continue };
        block_count += prompt.len();
        hit_count += serve(client, &prompt, SECTOR_BYTES).await;
    }

    wait_for_curve(&cluster, block_count).await;
    ReplayHitRates { real: hit_count as f64 / block_count as f64, predicted: predicted_hit_rates(&cluster) }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes ten minutes, and needs a trace of agents' sessions in AGENT_TRACE"]
async fn predictions_for_a_trace_are_within_five_points_of_real_runs() {
    let trace = PathBuf::from(std::env::var_os("AGENT_TRACE").expect("AGENT_TRACE names a trace"));
    let slice = WorkloadSlice { sessions: Some(175), ..WorkloadSlice::default() };
    let (_, workload) = read_trace(&trace, slice).expect("the trace is valid");

    let (half, present, twice) = tokio::join!(
        replay_ten_minutes(&workload, 128),
        replay_ten_minutes(&workload, 256),
        replay_ten_minutes(&workload, 512),
    );
    let real = [half.real, present.real, twice.real];
    let predicted = &present.predicted[1..4];
    println!("half, present and twice the capacity: real {real:.3?}, predicted {predicted:.3?}");
    for (real, predicted) in real.iter().zip(predicted) {
        assert!((real - predicted).abs() <= 0.05, "real {real:.3}, predicted {predicted:.3}");
    }
}
