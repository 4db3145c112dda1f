//! Prefixes of a chain that the nodes hold, according to the directory.

use std::time::Duration;

use hearth_cluster::{Cluster, LookupResult};
use hearth_proto::router::{ClusterMatch, NodeMatch};
use hearth_proto::{NodeId, Tier};
use hearth_router::workers::ClusterPrefix;

/// The prefixes of all nodes and of the cluster as a whole.
#[derive(Debug, Default)]
pub(super) struct ClusterHoldings {
    pub(super) nodes: Vec<NodePrefix>,
    pub(super) cluster: ClusterPrefix,
    /// Upper bound for the age of the directory copy. `None` if it is unknown.
    pub(super) staleness: Option<Duration>,
}

/// The gapless prefix that one node holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NodePrefix {
    pub(super) node: NodeId,
    pub(super) host_blocks: u32,
    pub(super) disk_blocks: u32,
}

impl ClusterHoldings {
    pub(super) fn of(answer: &LookupResult) -> Self {
        let mut found = Self { staleness: answer.staleness, ..Self::default() };
        for (at, replicas) in (0_u32..).zip(answer.replicas.iter()) {
            let (mut in_host, mut anywhere) = (false, false);
            for replica in replicas {
                if at == 0 && found.nodes.iter().all(|known| known.node != replica.node) {
                    found.nodes.push(NodePrefix { node: replica.node, host_blocks: 0, disk_blocks: 0 });
                }
                let is_host = match replica.tier {
                    Tier::Gpu | Tier::Host => true,
                    Tier::Nvme | Tier::Remote => false,
                };
                (in_host, anywhere) = (in_host | is_host, true);
                if let Some(node) = found.nodes.iter_mut().find(|known| known.node == replica.node) {
                    node.host_blocks += u32::from(is_host && node.host_blocks == at);
                    node.disk_blocks += u32::from(node.disk_blocks == at);
                }
            }
            found.cluster.host_blocks += u32::from(in_host && found.cluster.host_blocks == at);
            found.cluster.disk_blocks += u32::from(anywhere && found.cluster.disk_blocks == at);
            if !anywhere {
                break;
            }
        }
        found.nodes.sort_unstable_by_key(|node| node.node);
        found
    }

    /// Converts the prefixes of the nodes to the wire format, with the names of the nodes.
    pub(super) fn node_matches(&self, cluster: &Cluster) -> Vec<NodeMatch> {
        let named = self.nodes.iter().map(|node| NodeMatch {
            node_id: node.node.0,
            name: cluster.node(node.node).map(|node| node.name).unwrap_or_default(),
            host_blocks: node.host_blocks,
            disk_blocks: node.disk_blocks,
        });
        named.collect()
    }

    pub(super) fn cluster_match(&self) -> ClusterMatch {
        let ClusterPrefix { host_blocks, disk_blocks } = self.cluster;
        ClusterMatch { host_blocks, disk_blocks }
    }
}
