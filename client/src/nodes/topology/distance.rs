//! The distance between the client and each node, and the detection of slow nodes.

use std::time::Instant;

use hearth_proto::NodeId;
use hearth_proto::limits::SLOW_NODES_MAX;

use super::{KnownNodes, Topology};
use crate::nodes::speed::{Distance, NodeSpeed};

/// A node that has delivered blocks to this client.
struct MeasuredNode<'a> {
    id: NodeId,
    zone: &'a str,
    speed: NodeSpeed,
}

impl Topology {
    /// Returns a node's distance from the client, which is in its local node's zone.
    pub(crate) fn distance(&self, node: NodeId) -> Distance {
        self.known.read().distance(node)
    }

    /// Returns the ids of up to [`SLOW_NODES_MAX`] nodes on other hosts that deliver blocks much more slowly than the fastest
    /// node in their zone. Lookups report these nodes, and puts direct no overflow to them.
    pub(crate) fn slow_nodes(&self, now: Instant) -> Vec<u64> {
        let known = self.known.read();
        let mut measured = known.measured_remote_nodes();
        // By zone, and within a zone the fastest node first.
        measured
            .sort_by(|one, other| one.zone.cmp(other.zone).then(other.speed.rate.total_cmp(&one.speed.rate)));

        let mut slow_ids = Vec::new();
        for zone_nodes in measured.chunk_by(|one, other| one.zone == other.zone) {
            let fastest = &zone_nodes[0];
            for node in zone_nodes {
                if node.speed.is_slow_beside(&fastest.speed, now) {
                    slow_ids.push(node.id.0);
                }
            }
        }
        slow_ids.truncate(SLOW_NODES_MAX);
        slow_ids
    }
}

impl KnownNodes {
    /// Returns the nodes on other hosts that are up and have delivered blocks to this client.
    fn measured_remote_nodes(&self) -> Vec<MeasuredNode<'_>> {
        let mut measured = Vec::new();
        for (&id, node) in &self.nodes {
            // A cold node is expected to be slow.
            if !node.is_up() || node.description.is_cold || self.distance(id) == Distance::OwnHost {
                continue;
            }
            let speed = node.data_peer.speed();
            if speed.rate > 0.0 {
                measured.push(MeasuredNode { id, zone: &node.description.zone, speed });
            }
        }
        measured
    }

    /// Returns how far a node is from the client, which is assumed to be in the zone of its local node. Until the local
    /// node is known, all nodes count as being in the client's zone.
    pub(super) fn distance(&self, node: NodeId) -> Distance {
        let Some(local_node) = self.local_node else { return Distance::OwnZone };
        if node == local_node && self.shares_host_with(local_node) {
            return Distance::OwnHost;
        }
        if self.zone_of(node) == self.zone_of(local_node) { Distance::OwnZone } else { Distance::OtherZone }
    }

    /// Whether the client runs on the host of its local node. Gets prefer that node only then, because clients on hosts
    /// without a node often share their first seed, and must not all read from it.
    fn shares_host_with(&self, local_node: NodeId) -> bool {
        if self.is_local_on_host {
            return true;
        }
        // A node's socket may appear after the local node was last chosen.
        self.nodes.get(&local_node).is_some_and(|node| node.data_peer.uses_shm())
    }

    fn zone_of(&self, id: NodeId) -> Option<&str> {
        Some(&self.nodes.get(&id)?.description.zone)
    }
}
