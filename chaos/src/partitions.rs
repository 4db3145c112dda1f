//! Random partitions of a network of real nodes.

use hearth_tests::Network;
use rand::Rng;
use rand_chacha::ChaCha8Rng;

/// Creates a random partition, preferably at `node`: the node, some of its links in one or both directions, or all
/// links. Clients still reach all nodes except one that is cut off as a whole.
pub(crate) fn inject_partition(
    network: &Network,
    node: usize,
    rng: &mut ChaCha8Rng,
) -> anyhow::Result<&'static str> {
    let others: Vec<usize> = (0..network.nodes().len()).filter(|other| *other != node).collect();
    let other = others[rng.random_range(0..others.len())];
    let kinds = if network.can_drop_packets() { 6 } else { 3 };
    match rng.random_range(0..kinds) {
        0 => {
            network.cut_off(node)?;
            Ok("cut off a node")
        }
        1 => {
            network.isolate(&(0..network.nodes().len()).collect::<Vec<_>>())?;
            Ok("cut all links")
        }
        2 if network.can_drop_packets() => {
            network.drop_packets(node, other)?;
            network.drop_packets(other, node)?;
            Ok("cut a link")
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
            others.iter().try_for_each(|other| network.drop_packets(node, *other))?;
            Ok("cut all links to a node")
        }
        _ => {
            others.iter().try_for_each(|other| network.drop_packets(*other, node))?;
            Ok("cut all links from a node")
        }
    }
}
