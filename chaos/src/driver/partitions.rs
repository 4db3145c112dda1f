//! Random network partitions between real nodes.

use anyhow::Context;
use rand::Rng;
use rand_chacha::ChaCha8Rng;

use super::cluster::FaultCluster;

/// Causes a random kind of partition, and returns its description. It cuts off the first of `nodes`, or some of that node's
/// links in one or both directions, or the links between all nodes. Clients still reach every node that is not cut off as a
/// whole.
pub(super) fn inject_partition(
    cluster: &FaultCluster,
    nodes: &[usize],
    rng: &mut ChaCha8Rng,
) -> anyhow::Result<&'static str> {
    let network = cluster.network.as_ref().context("the cluster has no network")?;
    // Nodes come and go, so their positions in the cluster differ from those in the network.
    let mut links = Vec::new();
    for &node in nodes {
        let host = cluster.processes.nodes[node].host;
        let link = network.nodes().iter().position(|namespace| namespace.address == host);
        links.push(link.context("a node is outside the network")?);
    }

    let node = links[0];
    let other = links[1];
    // The last three kinds cut one direction, which needs `drop_packets`.
    let kind_count = if network.can_drop_packets() { 6 } else { 3 };
    match rng.random_range(0..kind_count) {
        0 => {
            network.cut_off(node)?;
            Ok("cut off a node")
        }
        1 => {
            network.isolate(&links)?;
            Ok("cut all links")
        }
        2 => {
            network.isolate(&[node, other])?;
            Ok("cut a link")
        }
        3 => {
            network.drop_packets(node, other)?;
            Ok("cut a link one way")
        }
        4 => {
            for &other in &links[1..] {
                network.drop_packets(node, other)?;
            }
            Ok("cut all links to a node")
        }
        _ => {
            for &other in &links[1..] {
                network.drop_packets(other, node)?;
            }
            Ok("cut all links from a node")
        }
    }
}
