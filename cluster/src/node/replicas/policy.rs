//! How many replicas a block should have, and which nodes can take them, according to the control state.

use hearth_proto::{NamespaceId, NodeId, v1};
use rustc_hash::FxHashMap;

use super::assignment::{CandidateNode, NodeReplica, ReplicaAssignment};
use crate::node::ControlState;
use crate::state::Control;

/// The result of a directory scan.
#[derive(Clone, Debug, Default)]
pub struct ReplicaTotals {
    /// The blocks with too few replicas, and the payload bytes of the missing replicas. Both are estimates if a
    /// group has more than 4 million blocks.
    pub missing: v1::NodeTotals,
    /// For each draining node that has some, its blocks without a replica on a node that stays.
    pub only_on_draining: Vec<v1::NodeTotals>,
}

/// How many replicas each block should have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicationPolicy {
    /// The policy of the cluster.
    pub cluster: v1::ClusterPolicy,
    /// Replicas of each block in the namespaces that override the policy.
    namespaces: FxHashMap<NamespaceId, u32>,
}

impl ReplicationPolicy {
    pub(crate) fn of(control: &Control) -> Self {
        // Zero replicas mean that a namespace follows the policy of the cluster.
        let specs = control.tenancy().namespaces().all().filter(|spec| spec.replicas > 0);
        let namespaces = specs.map(|spec| (NamespaceId(spec.namespace_id), spec.replicas)).collect();
        Self { cluster: control.policy(), namespaces }
    }

    /// The number of replicas that each block in a namespace should have.
    pub fn replicas_of(&self, namespace: NamespaceId) -> usize {
        let replicas = match self.namespaces.get(&namespace) {
            Some(&overridden) if overridden > 0 => overridden,
            _ => self.cluster.replicas,
        };
        replicas.max(1) as usize
    }

    /// The largest number of replicas that any block should have.
    pub fn replicas_max(&self) -> usize {
        let namespace_max = self.namespaces.values().copied().max().unwrap_or(0);
        namespace_max.max(self.cluster.replicas).max(1) as usize
    }
}

/// Prepares the nodes that serve blocks for the assignment of replicas. `used_bytes` has the payload bytes on each node's
/// most durable tier.
pub(crate) fn assignment_of(
    control: &ControlState,
    used_bytes: &FxHashMap<NodeId, u64>,
) -> ReplicaAssignment {
    // The group's replicated time is used, as for the nodes' timestamps, so that a jump of the machine's clock does
    // not change how long a node has been up.
    let now_ms = control.time_ms();
    let control = control.read();

    let mut nodes = Vec::new();
    for record in control.nodes() {
        let node = NodeId(record.node_id);
        if control.serving_incarnation(node).is_none() {
            continue;
        }
        // A cold node gets no replicas, and its copies replace none. It is a source only for its own drain.
        if record.is_cold && record.state() == v1::NodeState::Up {
            continue;
        }
        let durable = record.nvme_capacity_bytes > 0;
        nodes.push(CandidateNode {
            node,
            accepts_blocks: record.state() == v1::NodeState::Up,
            durable,
            capacity_bytes: if durable { record.nvme_capacity_bytes } else { record.host_capacity_bytes },
            used_bytes: used_bytes.get(&node).copied().unwrap_or(0),
            up_ms: now_ms.saturating_sub(record.changed_at_ms),
            zone: record.zone.clone(),
        });
    }
    let ramp_ms = control.policy().ramp_ms;
    drop(control);
    ReplicaAssignment::new(&nodes, ramp_ms)
}

/// Whether another node has a replica of a block that is at least as durable as a replica on this node could be. Only
/// nodes that are up and not draining count. `copies` are the block's replicas by node.
pub(crate) fn has_durable_copy(control: &ControlState, copies: &[NodeReplica]) -> bool {
    let own_id = control.node_id();
    let control = control.read();
    // A replica in another node's memory counts only if this node has no disk either, because it is then as durable as
    // the local one.
    let has_disk = control.node(own_id).is_none_or(|node| node.nvme_capacity_bytes > 0);
    copies.iter().any(|copy| {
        let is_up = control.node(copy.node).is_some_and(|node| node.state() == v1::NodeState::Up);
        let is_as_durable = copy.nvme || !has_disk;
        copy.node != own_id && is_up && is_as_durable
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespaces_override_the_replica_count() {
        let policy = |replicas, own: &[(u32, u32)]| ReplicationPolicy {
            cluster: v1::ClusterPolicy { replicas, ..Default::default() },
            namespaces: own
                .iter()
                .map(|(namespace, replicas)| (NamespaceId(*namespace), *replicas))
                .collect(),
        };
        for (policy, of_seven, of_others, most) in [
            (policy(0, &[]), 1, 1, 1),
            (policy(2, &[]), 2, 2, 2),
            (policy(2, &[(7, 3)]), 3, 2, 3),
            (policy(2, &[(7, 1)]), 1, 2, 2),
            (policy(0, &[(7, 2)]), 2, 1, 2),
        ] {
            assert_eq!(policy.replicas_of(NamespaceId(7)), of_seven, "{policy:?}");
            assert_eq!(policy.replicas_of(NamespaceId(8)), of_others, "{policy:?}");
            assert_eq!(policy.replicas_max(), most, "{policy:?}");
        }
    }
}
