//! Cluster capacity for a namespace's blocks. Pure.

use hearth_proto::v1::{NamespaceSpec, Node, NodeState};

/// Bytes of distinct blocks that fit on the nodes that are up. Replicas do not count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClusterCapacity {
    /// The bytes that the namespace can store, within its quota.
    pub bytes: u64,
    /// The bytes on the nodes that are not cold, whatever the quota.
    pub warm_bytes: u64,
    /// Memory size of the nodes that are up.
    pub memory_bytes: u64,
}

impl ClusterCapacity {
    /// `policy_replicas` is the replica count per block, unless the namespace overrides it.
    pub(crate) fn new(nodes: &[Node], policy_replicas: u32, namespace: &NamespaceSpec) -> Self {
        let mut capacity = Self { bytes: 0, warm_bytes: 0, memory_bytes: 0 };
        for node in nodes.iter().filter(|node| node.state() == NodeState::Up) {
            // A node with a disk writes all blocks of its memory to it, so the two capacities do not add up.
            let node_bytes = node.host_capacity_bytes.max(node.nvme_capacity_bytes);
            capacity.bytes = capacity.bytes.saturating_add(node_bytes);
            if !node.is_cold {
                capacity.warm_bytes = capacity.warm_bytes.saturating_add(node_bytes);
                capacity.memory_bytes = capacity.memory_bytes.saturating_add(node.host_capacity_bytes);
            }
        }
        if namespace.quota_bytes > 0 {
            capacity.bytes = capacity.bytes.min(namespace.quota_bytes);
        }
        let replicas = if namespace.replicas > 0 { namespace.replicas } else { policy_replicas.max(1) };
        capacity.bytes /= u64::from(replicas);
        capacity.warm_bytes /= u64::from(replicas);
        capacity
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(state: NodeState, host_capacity_bytes: u64, nvme_capacity_bytes: u64) -> Node {
        Node { state: state.into(), host_capacity_bytes, nvme_capacity_bytes, ..Node::default() }
    }

    #[test]
    fn the_capacity_is_the_larger_tier_of_each_running_node_for_each_replica_within_the_quota() {
        let cold = Node { is_cold: true, ..node(NodeState::Up, 10, 1_000) };
        let nodes =
            [node(NodeState::Up, 10, 100), node(NodeState::Up, 20, 0), node(NodeState::Down, 10, 100), cold];
        let capacity = |policy_replicas, replicas, quota_bytes| {
            let namespace = NamespaceSpec { quota_bytes, replicas, ..NamespaceSpec::default() };
            let capacity = ClusterCapacity::new(&nodes, policy_replicas, &namespace);
            [capacity.bytes, capacity.warm_bytes, capacity.memory_bytes]
        };
        assert_eq!(capacity(0, 0, 0), [1_120, 120, 30]);
        assert_eq!(capacity(2, 0, 0), [560, 60, 30]);
        assert_eq!(capacity(2, 1, 0), [1_120, 120, 30]);
        assert_eq!(capacity(2, 0, 80), [40, 60, 30]);
    }
}
