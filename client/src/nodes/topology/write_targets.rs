//! The order in which a put tries the nodes.

use std::sync::Arc;

use hearth_proto::{is_only_voter, v1};

use super::{KnownNode, KnownNodes, Topology};
use crate::nodes::node::DataPeer;

/// A node is very small if the largest one has more than this many times its capacity.
const SMALL_NODE_DIVISOR: u64 = 16;

/// How well a node that is up suits new blocks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WriteClass {
    Regular,
    /// The node is very small, or exists only to vote.
    Small,
    /// The node is being drained: blocks that are put there would have to be moved.
    Draining,
    /// The node gets blocks only from other nodes.
    Cold,
}

impl Topology {
    /// Returns the nodes that are up and not cold, in the order in which a put tries them.
    ///
    /// The local node comes first, unless it is draining or exists only to vote in Raft. Regular nodes follow, then very
    /// small ones, and draining ones come last. `spread` rotates the regular and the small nodes, so that different puts
    /// prefer different ones.
    ///
    /// The node on this host remains the first one while it responds, even if the cluster lists it as down: the fault may be
    /// in the link to all other nodes. If it is missing metadata, it comes last, because it may not serve its blocks.
    pub(crate) fn write_targets(&self, spread: u64) -> Vec<Arc<DataPeer>> {
        let known = self.known.read();
        let largest_bytes = known.largest_warm_bytes();

        let mut peers = Vec::new();
        for class in [WriteClass::Regular, WriteClass::Small] {
            let class_start = peers.len();
            peers.extend(known.data_peers_of_class(class, largest_bytes));
            let class_peers = &mut peers[class_start..];
            if !class_peers.is_empty() {
                let rotation = spread % class_peers.len() as u64;
                class_peers.rotate_left(rotation as usize);
            }
        }

        if let Some(position) = peers.iter().position(|peer| Some(peer.node) == known.local_node) {
            let local_node = &known.nodes[&peers[position].node];
            if !is_only_voter(&local_node.description, largest_bytes) {
                let local_peer = peers.remove(position);
                peers.insert(0, local_peer);
            }
        }

        peers.extend(known.data_peers_of_class(WriteClass::Draining, largest_bytes));

        if let Some(local_node) = known.local_node.and_then(|id| known.usable_node(id))
            && !local_node.is_up()
        {
            let is_preferred =
                !known.local_lacks_metadata && !is_only_voter(&local_node.description, largest_bytes);
            let position = if is_preferred { 0 } else { peers.len() };
            peers.insert(position, Arc::clone(&local_node.data_peer));
        }
        peers
    }
}

impl KnownNodes {
    /// Returns the block services of the nodes that are up and have this class. The largest node has `largest_bytes`.
    fn data_peers_of_class(
        &self,
        class: WriteClass,
        largest_bytes: u64,
    ) -> impl Iterator<Item = Arc<DataPeer>> {
        let nodes = self.up_nodes().filter(move |node| node.write_class(largest_bytes) == class);
        nodes.map(|node| Arc::clone(&node.data_peer))
    }
}

impl KnownNode {
    /// Returns how well this node suits new blocks, in a cluster whose largest node has `largest_bytes`.
    fn write_class(&self, largest_bytes: u64) -> WriteClass {
        if self.description.is_cold {
            return WriteClass::Cold;
        }
        if self.description.state() == v1::NodeState::Draining {
            return WriteClass::Draining;
        }
        let is_very_small = self.capacity_bytes() < largest_bytes / SMALL_NODE_DIVISOR;
        if is_very_small || is_only_voter(&self.description, largest_bytes) {
            return WriteClass::Small;
        }
        WriteClass::Regular
    }
}
