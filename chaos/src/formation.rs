//! Simultaneous first starts of real processes with varied seed lists, which must form one cluster (INV-MEMBER).

use std::collections::BTreeSet;

use anyhow::ensure;
use hearth_harness::{ClusterOptions, NodeOptions, TIMEOUT, TestCluster};
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

/// The first nodes, of which each seed list has at least two.
const COMMON_SEEDS: usize = 3;

/// Starts four to twelve empty nodes concurrently, verifies that they form one cluster, and returns their number. With an
/// even `seed`, all nodes have the same list in `--join`; with an odd one, the lists differ.
///
/// # Errors
/// A node does not become ready, or the nodes are in several clusters.
pub async fn run(seed: u64) -> anyhow::Result<usize> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let node_count = rng.random_range(4..=12);
    let options = NodeOptions {
        election_timeout_ms: hearth_proto::limits::RAFT_ELECTION_MS_MAX,
        ..NodeOptions::minimal(&["--expect=3"])
    };
    let no_nodes = ClusterOptions { nodes: 0, ..ClusterOptions::default() };
    let mut cluster = TestCluster::start_together(no_nodes).await?;
    for _ in 0..node_count {
        cluster.add_node(&options)?;
    }

    let addresses = cluster.seeds(0);
    let has_varied_lists = seed % 2 == 1;
    for (index, node) in cluster.nodes.iter_mut().enumerate() {
        // The first node lists all common seeds, so that one node can find the expected number.
        let seed_list = if has_varied_lists && index > 0 {
            draw_seed_list(&mut rng, &addresses)
        } else {
            addresses[..COMMON_SEEDS].to_vec()
        };
        node.join = Some(seed_list.join(","));
    }

    cluster.nodes.shuffle(&mut rng);
    for node in &mut cluster.nodes {
        node.launch()?;
    }

    let mut cluster_ids = BTreeSet::new();
    for index in 0..node_count {
        cluster.nodes[index].wait_ready(TIMEOUT).await?;
        cluster_ids.insert(cluster.status(index).await?.cluster_id);
    }
    ensure!(
        cluster_ids.len() == 1,
        "INV-MEMBER: {node_count} nodes have formed {} clusters",
        cluster_ids.len()
    );
    Ok(node_count)
}

/// Draws two or three of the common seeds in a random order, followed by some of the other `addresses`.
fn draw_seed_list(rng: &mut ChaCha8Rng, addresses: &[String]) -> Vec<String> {
    let (common, others) = addresses.split_at(COMMON_SEEDS);
    let mut seed_list = common.to_vec();
    seed_list.shuffle(rng);
    seed_list.truncate(rng.random_range(2..=COMMON_SEEDS));

    for address in others {
        if rng.random_bool(0.2) {
            seed_list.push(address.clone());
        }
    }
    seed_list
}
