//! Node selection for each block in a put. Pure.

use hearth_proto::{NodeId, v1};

use crate::blocks::Replica;

/// The node to which a block is sent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BlockDestination {
    /// The directory lists the block on this node, so the node is only asked to confirm it, without the payload.
    Listed(NodeId),
    /// The block is new, and this node receives its payload.
    New(NodeId),
}

/// The nodes that a put may use.
pub(super) struct PutNodes<'a> {
    /// The node for new blocks.
    pub(super) first: NodeId,
    /// The nodes whose replicas count, the preferred one first.
    pub(super) replica_nodes: &'a [NodeId],
    /// The parts of the new blocks that `first` has no space for.
    pub(super) overflow: &'a [v1::PutOverflow],
}

/// Returns each block's destination. `payload_lens` and `replicas` have one entry per block, in chain order.
///
/// A block with a replica on one of `nodes.replica_nodes` goes to that node. New blocks go to `nodes.first`, except for
/// the bytes that `nodes.overflow` assigns to other nodes. These are taken from the end of the chain, because a block is
/// useless without those before it.
pub(super) fn split_put(
    payload_lens: &[usize],
    replicas: &[Vec<Replica>],
    nodes: &PutNodes<'_>,
) -> Vec<BlockDestination> {
    debug_assert_eq!(payload_lens.len(), replicas.len(), "a lookup has one entry for each key");
    let mut destinations = Vec::with_capacity(replicas.len());
    let mut new_positions = Vec::new();
    for (position, listed) in replicas.iter().enumerate() {
        match preferred_node(listed, nodes.replica_nodes) {
            Some(node) => destinations.push(BlockDestination::Listed(node)),
            None => {
                destinations.push(BlockDestination::New(nodes.first));
                new_positions.push(position);
            }
        }
    }

    for part in nodes.overflow {
        let mut assigned_bytes = 0;
        while assigned_bytes < part.bytes
            && let Some(position) = new_positions.pop()
        {
            destinations[position] = BlockDestination::New(NodeId(part.node_id));
            assigned_bytes += payload_lens[position] as u64;
        }
    }
    destinations
}

/// Returns the first of `nodes` that has one of the replicas.
fn preferred_node(replicas: &[Replica], nodes: &[NodeId]) -> Option<NodeId> {
    nodes.iter().copied().find(|node| replicas.iter().any(|replica| replica.node == *node))
}

#[cfg(test)]
mod tests {
    use hearth_proto::{Incarnation, Tier};

    use super::*;

    /// Splits blocks of 10 bytes among the nodes 1 to 3. Each word of `listed` names the nodes of one block, with `-` for
    /// none. Each word of the result is `s` for a stored block or `n` for a new one, followed by the node.
    fn split(listed: &str, overflow: &[(u64, u64)]) -> String {
        let replicas: Vec<Vec<Replica>> = listed.split(' ').map(replicas_of).collect();
        let overflow: Vec<_> =
            overflow.iter().map(|&(node_id, bytes)| v1::PutOverflow { node_id, bytes }).collect();
        let nodes = PutNodes {
            first: NodeId(1),
            replica_nodes: &[NodeId(1), NodeId(2), NodeId(3)],
            overflow: &overflow,
        };
        let mut words = Vec::new();
        for destination in split_put(&vec![10; replicas.len()], &replicas, &nodes) {
            words.push(match destination {
                BlockDestination::Listed(node) => format!("s{}", node.0),
                BlockDestination::New(node) => format!("n{}", node.0),
            });
        }
        words.join(" ")
    }

    fn replicas_of(word: &str) -> Vec<Replica> {
        let nodes = word.chars().filter_map(|digit| digit.to_digit(10));
        nodes
            .map(|node| Replica { node: NodeId(node.into()), incarnation: Incarnation(1), tier: Tier::Host })
            .collect()
    }

    #[test]
    fn stored_blocks_stay_and_the_end_of_the_chain_overflows() {
        let cases = [
            ("new blocks go to the first node", "- - -", vec![], "n1 n1 n1"),
            ("the preferred replica is used", "21 32 3", vec![], "s1 s2 s3"),
            ("a replica on another node does not count", "9 92", vec![], "n1 s2"),
            ("the first part is the end", "- - - -", vec![(2, 10), (3, 20)], "n1 n3 n3 n2"),
            ("a part is rounded up to blocks", "- - -", vec![(2, 11)], "n1 n2 n2"),
            ("stored blocks do not overflow", "- - 3", vec![(2, 10)], "n1 n2 s3"),
            ("a spare node gets nothing", "- -", vec![(2, 0), (3, 10)], "n1 n3"),
            ("the overflow may exceed the put", "1 -", vec![(2, 99), (3, 99)], "s1 n2"),
        ];
        for (name, listed, overflow, expected) in cases {
            assert_eq!(split(listed, &overflow), expected, "{name}");
        }
    }
}
