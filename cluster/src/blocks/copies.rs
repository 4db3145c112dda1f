//! Replicas of blocks, for replication, repair and eviction.
//!
//! Like a lookup, this reads only this node's copies of the control state and the directory, and returns only valid
//! replicas (INV-FENCE).

use hearth_proto::{BlockId, BlockKey, Fingerprint, Incarnation, NamespaceId, NodeId, Tier, v1};
use rustc_hash::{FxHashMap, FxHashSet};
use v1::NodeState;

use super::assignment::{NodeReplica, ReplicaAssignment, StorageNode};
use crate::node::LocalNode;
use crate::state::{Replica, State, tier_bit};

/// How many replicas each block should have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicationPolicy {
    /// The policy of the cluster.
    pub cluster: v1::ClusterPolicy,
    /// Replicas of each block in the namespaces that override the policy.
    namespaces: FxHashMap<NamespaceId, u32>,
}

impl ReplicationPolicy {
    /// Replicas that each block of a namespace should have.
    pub fn replicas_of(&self, namespace: NamespaceId) -> usize {
        let own = self.namespaces.get(&namespace).copied().unwrap_or(0);
        let replicas = if own == 0 { self.cluster.replicas } else { own };
        replicas.max(1) as usize
    }

    /// The largest number of replicas that any block should have.
    pub fn replicas_max(&self) -> usize {
        let most = self.namespaces.values().copied().max().unwrap_or(0);
        most.max(self.cluster.replicas).max(1) as usize
    }
}

impl LocalNode {
    pub(crate) fn replication_policy(&self) -> ReplicationPolicy {
        let replicated = self.control.replicated();
        let State::Control(control) = &replicated.state else { return ReplicationPolicy::default() };
        let specs = control.tenancy().namespaces().all().filter(|spec| spec.replicas > 0);
        let namespaces = specs.map(|spec| (NamespaceId(spec.namespace_id), spec.replicas)).collect();
        ReplicationPolicy { cluster: control.policy(), namespaces }
    }

    pub(crate) fn assignment(&self) -> ReplicaAssignment {
        let (policy, records) = {
            let replicated = self.control.replicated();
            let State::Control(control) = &replicated.state else { return ReplicaAssignment::default() };
            let serves = |node: &&v1::NodeRecord| control.serving_incarnation(NodeId(node.node_id)).is_some();
            (control.policy(), control.nodes().filter(serves).cloned().collect::<Vec<_>>())
        };
        // The group's replicated time is used, as for the nodes' timestamps, so that a jump of the machine's clock does
        // not change how long a node has been up.
        let now_ms = self.control.known_time_ms();
        let storage_node = |record: v1::NodeRecord| {
            let node = NodeId(record.node_id);
            let durable = record.nvme_capacity_bytes > 0;
            let tier = if durable { Tier::Nvme } else { Tier::Host };
            StorageNode {
                node,
                accepts_blocks: record.state() == NodeState::Up,
                durable,
                capacity_bytes: if durable { record.nvme_capacity_bytes } else { record.host_capacity_bytes },
                used_bytes: self.used_bytes(node, tier),
                up_ms: now_ms.saturating_sub(record.changed_at_ms),
                zone: record.zone,
            }
        };
        let nodes: Vec<StorageNode> = records.into_iter().map(storage_node).collect();
        ReplicaAssignment::new(&nodes, policy.ramp_ms)
    }

    pub(crate) fn copies_of(&self, id: &BlockId) -> Vec<NodeReplica> {
        let mut copies = Vec::new();
        self.for_each_block_copies(std::slice::from_ref(id), |_, found| copies = found.to_vec());
        copies
    }

    pub(crate) fn for_each_block_copies(
        &self,
        ids: &[BlockId],
        mut visit: impl FnMut(usize, &[NodeReplica]),
    ) {
        let mut position = 0;
        let mut copies: Vec<NodeReplica> = Vec::new();
        for run in ids.chunk_by(|a, b| a.namespace == b.namespace) {
            let keys: Vec<BlockKey> = run.iter().map(|id| id.key).collect();
            for replicas in self.lookup(run[0].namespace, &keys).replicas.iter() {
                copies.clear();
                for replica in replicas {
                    let known = copies.iter().position(|copy| copy.node == replica.node);
                    let at = known.unwrap_or_else(|| {
                        copies.push(NodeReplica { node: replica.node, host: false, nvme: false });
                        copies.len() - 1
                    });
                    match replica.tier {
                        Tier::Host => copies[at].host = true,
                        Tier::Nvme => copies[at].nvme = true,
                        Tier::Gpu | Tier::Remote => {}
                    }
                }
                visit(position, &copies);
                position += 1;
            }
        }
    }

    pub(crate) fn is_durable_elsewhere(&self, id: &BlockId) -> bool {
        let result = self.lookup(id.namespace, std::slice::from_ref(&id.key));
        // A replica in another node's memory counts only if this node has no disk either, because it is then as durable
        // as the local one.
        let counts = |tier: Tier| tier.is_durable() || !self.has_disk();
        let elsewhere = |node: NodeId, tier: Tier| node != self.node_id() && counts(tier) && self.is_up(node);
        result.replicas.iter().flatten().any(|replica| elsewhere(replica.node, replica.tier))
    }

    pub(crate) fn for_each_in_range(
        &self,
        position: usize,
        range: u8,
        mut visit: impl FnMut(&Fingerprint, u32, &[NodeReplica]),
    ) {
        let serving = self.serving();
        let Some(group) = self.directories.get(position) else { return };
        let replicated = group.replicated();
        let State::Directory(directory) = &replicated.state else { return };
        let live: FxHashSet<NodeId> = directory
            .replica_nodes()
            .filter(|(node, incarnation, _)| serving.get(node) == Some(incarnation))
            .map(|(node, ..)| node)
            .collect();
        let mut copies = Vec::new();
        directory.for_each_in_range(range, |name, payload_len, replicas| {
            copies.clear();
            copies.extend(replicas.iter().filter(|replica| live.contains(&replica.node)).map(node_replica));
            visit(name, payload_len, &copies);
        });
    }

    fn serving(&self) -> FxHashMap<NodeId, Incarnation> {
        let replicated = self.control.replicated();
        let State::Control(control) = &replicated.state else { return FxHashMap::default() };
        let nodes = control.nodes().map(|node| NodeId(node.node_id));
        nodes.filter_map(|node| Some((node, control.serving_incarnation(node)?))).collect()
    }

    fn has_disk(&self) -> bool {
        let replicated = self.control.replicated();
        let State::Control(control) = &replicated.state else { return true };
        control.node(self.node_id()).is_none_or(|node| node.nvme_capacity_bytes > 0)
    }

    fn is_up(&self, node: NodeId) -> bool {
        let replicated = self.control.replicated();
        let State::Control(control) = &replicated.state else { return false };
        control.node(node).is_some_and(|node| node.state() == NodeState::Up)
    }

    /// Payload bytes of a node's replicas on a tier, as the node reported them.
    fn used_bytes(&self, node: NodeId, tier: Tier) -> u64 {
        let of_group = |state: &State| match state {
            State::Directory(directory) => directory.replica_bytes(node, tier),
            State::Control(_) => 0,
        };
        self.directories.iter().map(|group| of_group(&group.replicated().state)).sum()
    }
}

fn node_replica(replica: &Replica) -> NodeReplica {
    let on = |tier| replica.tiers & tier_bit(tier) != 0;
    NodeReplica { node: replica.node, host: on(Tier::Host), nvme: on(Tier::Nvme) }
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
