//! The replication policy and node states, which determine which replicas are missing.

use hearth_cluster::ReplicationPolicy;
use hearth_cluster::assignment::{NodeReplica, ReplicaAssignment, ReplicaShortage};
use hearth_proto::v1::NodeState;
use hearth_proto::{BlockId, Fingerprint, NamespaceId, NodeId};

use crate::host::Host;

/// A snapshot of the policy and the nodes, from which repairs determine the missing replicas and their targets.
#[derive(Default)]
pub(crate) struct ReplicationPlan {
    pub(crate) policy: ReplicationPolicy,
    /// Empty unless the plan is active.
    pub(crate) assignment: ReplicaAssignment,
    /// Whether there can be work: the policy requires replicas, or this node is draining.
    pub(crate) is_active: bool,
    /// Whether this node is draining.
    pub(crate) is_draining: bool,
    pub(crate) draining_nodes: Vec<NodeId>,
    pub(crate) cold_nodes: Vec<NodeId>,
    /// Number of the other nodes that are up and take replicas.
    pub(crate) peer_count: usize,
}

impl ReplicationPlan {
    /// Takes a snapshot of the nodes that `host` knows. The replica assignment is computed only if this node can have work:
    /// it is registered, and it is draining or the policy requires several replicas.
    pub(crate) fn new(host: &impl Host, policy: ReplicationPolicy) -> Self {
        let own_id = host.node_id();
        let mut plan = Self { policy, ..Self::default() };
        for node in host.nodes() {
            if node.is_cold {
                plan.cold_nodes.push(NodeId(node.node_id));
            }
            match node.state() {
                NodeState::Draining => plan.draining_nodes.push(NodeId(node.node_id)),
                NodeState::Up if node.node_id != own_id.0 && !node.is_cold => plan.peer_count += 1,
                _ => {}
            }
        }

        plan.is_draining = plan.draining_nodes.contains(&own_id);
        // The blocks of a cold node are those for which the others have no space.
        let needs_replicas = plan.policy.replicas_max() > 1 && !plan.cold_nodes.contains(&own_id);
        plan.is_active = host.is_registered() && (plan.is_draining || needs_replicas);
        if plan.is_active {
            plan.assignment = host.assignment();
        }
        plan
    }

    /// Whether this node's blocks of a namespace need a replica on another node, because this node is draining or the
    /// policy requires several replicas.
    pub(crate) fn needs_other_replicas(&self, namespace: NamespaceId) -> bool {
        self.is_draining || self.policy.replicas_of(namespace) > 1
    }

    /// Compares the existing `replicas` of a block with the policy. Returns how many are missing and which node must
    /// create them; `None` if the block has enough.
    pub(crate) fn find_shortage(&self, id: &BlockId, replicas: &[NodeReplica]) -> Option<ReplicaShortage> {
        self.assignment.find_shortage(&Fingerprint::of(id), replicas, self.policy.replicas_of(id.namespace))
    }
}
