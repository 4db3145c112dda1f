//! Simultaneous first starts of real processes with varied seed lists, which must form one cluster (INV-MEMBER).

use std::collections::BTreeSet;

use anyhow::ensure;
use hearth_tests::{ClusterOptions, NodeOptions, TIMEOUT, TestCluster};
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

/// The first nodes, of which each seed list has at least two.
const COMMON_SEEDS: usize = 3;

/// Starts four to twelve empty nodes at once, and returns their number. With an even `seed`, all have the same flags.
///
/// # Errors
/// A node does not become ready, or the nodes are in several clusters.
pub async fn run(seed: u64) -> anyhow::Result<usize> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let (count, options) = (rng.random_range(4..=12), NodeOptions::minimal(&["--expect=3"]));
    let mut cluster =
        TestCluster::start_together(ClusterOptions { nodes: 0, ..ClusterOptions::default() }).await?;
    (0..count).try_for_each(|_| cluster.add_node(&options))?;
    let addresses = cluster.seeds(0);
    for (index, node) in cluster.nodes.iter_mut().enumerate() {
        let mut seeds = addresses[..COMMON_SEEDS].to_vec();
        // The first node keeps its list, so that one node can find the expected number.
        if seed % 2 == 1 && index > 0 {
            seeds.shuffle(&mut rng);
            seeds.truncate(rng.random_range(2..=COMMON_SEEDS));
            seeds.extend(addresses[COMMON_SEEDS..].iter().filter(|_| rng.random_bool(0.2)).cloned());
        }
        node.join = Some(seeds.join(","));
    }
    cluster.nodes.shuffle(&mut rng);
    cluster.nodes.iter_mut().try_for_each(|node| node.launch())?;
    let mut ids = BTreeSet::new();
    for index in 0..count {
        cluster.nodes[index].wait_ready(TIMEOUT).await?;
        ids.insert(cluster.status(index).await?.cluster_id);
    }
    ensure!(ids.len() == 1, "INV-MEMBER: {count} nodes have formed {} clusters", ids.len());
    Ok(count)
}
