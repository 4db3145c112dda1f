//! Replicas of blocks, for replication, repair and eviction.
//!
//! Like a lookup, this returns only valid replicas (INV-FENCE).

use std::time::{Duration, Instant};

use hearth_proto::v1::query_directory_request::Query;
use hearth_proto::{BlockId, Fingerprint, GroupId, Incarnation, NamespaceId, NodeId, Tier, v1};
use rustc_hash::FxHashMap;
use v1::NodeState;

use super::assignment::{NodeReplica, ReplicaAssignment, StorageNode};
use super::lookup::{ReplicaLocation, ReplicaQuery};
use crate::environment::spawn_blocking;
use crate::error::ReadError;
use crate::node::{Freshness, GroupSet, LocalNode};
use crate::state::{Control, Replica, State, tier_bit};

/// How long a storage node waits for the answer to a request for hints.
const HINT_TIMEOUT: Duration = Duration::from_secs(1);

/// The result of a scan of the whole directory.
#[derive(Clone, Debug, Default)]
pub struct ReplicaTotals {
    /// The blocks with too few replicas, and the payload bytes of the missing replicas.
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
        let replicated = self.control_state();
        let State::Control(control) = &replicated.state else { return ReplicationPolicy::default() };
        let specs = control.tenancy().namespaces().all().filter(|spec| spec.replicas > 0);
        let namespaces = specs.map(|spec| (NamespaceId(spec.namespace_id), spec.replicas)).collect();
        ReplicationPolicy { cluster: control.policy(), namespaces }
    }

    pub(crate) fn assignment(&self) -> ReplicaAssignment {
        let (policy, records) = {
            let replicated = self.control_state();
            let State::Control(control) = &replicated.state else { return ReplicaAssignment::default() };
            let serves = |node: &&v1::NodeRecord| control.serving_incarnation(NodeId(node.node_id)).is_some();
            (control.policy(), control.nodes().filter(serves).cloned().collect::<Vec<_>>())
        };
        // The group's replicated time is used, as for the nodes' timestamps, so that a jump of the machine's clock does
        // not change how long a node has been up.
        let now_ms = self.control.known_time_ms();
        let used_bytes =
            self.local_directory().map_or_else(|| self.hints.used_bytes(), |set| self.used_bytes_in(&set));
        let storage_node = |record: v1::NodeRecord| {
            let node = NodeId(record.node_id);
            let durable = record.nvme_capacity_bytes > 0;
            StorageNode {
                node,
                accepts_blocks: record.state() == NodeState::Up,
                durable,
                capacity_bytes: if durable { record.nvme_capacity_bytes } else { record.host_capacity_bytes },
                used_bytes: used_bytes.get(&node).copied().unwrap_or(0),
                up_ms: now_ms.saturating_sub(record.changed_at_ms),
                zone: record.zone,
            }
        };
        let nodes: Vec<StorageNode> = records.into_iter().map(storage_node).collect();
        ReplicaAssignment::new(&nodes, policy.ramp_ms)
    }

    pub(crate) async fn block_copies(
        &self,
        ids: &[BlockId],
        deadline: Instant,
    ) -> Result<Vec<Vec<NodeReplica>>, ReadError> {
        let mut blocks = Vec::with_capacity(ids.len());
        let fingerprints: Vec<Fingerprint> = ids.iter().map(Fingerprint::of).collect();
        for fingerprints in fingerprints.chunk_by(|a, b| a.namespace == b.namespace) {
            let query = ReplicaQuery { fingerprints, freshness: &Freshness::Any, announced_except: None };
            blocks.extend(self.find_replicas(query, deadline).await?.replicas.iter().map(copies_by_node));
        }
        Ok(blocks)
    }

    pub(crate) fn is_durable_elsewhere(&self, id: &BlockId) -> Option<bool> {
        if self.local_directory().is_none() {
            return self.hints.is_durable_elsewhere(id);
        }
        Some(self.has_durable_copy(&copies_by_node(&self.lookup(id.namespace, &[id.key]).replicas[0])))
    }

    fn has_durable_copy(&self, copies: &[NodeReplica]) -> bool {
        let check = |control: &Control| {
            // A replica in another node's memory counts only if this node has no disk either, because it is then as
            // durable as the local one.
            let has_disk = control.node(self.node_id()).is_none_or(|node| node.nvme_capacity_bytes > 0);
            let is_up = |node| control.node(node).is_some_and(|node| node.state() == NodeState::Up);
            copies
                .iter()
                .any(|copy| copy.node != self.node_id() && (copy.nvme || !has_disk) && is_up(copy.node))
        };
        self.read_local_control(check).unwrap_or(false)
    }

    /// Asks a directory node for the hints that callers on this storage node have missed. Never returns.
    pub(crate) async fn fetch_hints(&self) {
        loop {
            let (mut ids, wants_usage) = self.hints.take_requests().await;
            let deadline = Instant::now() + HINT_TIMEOUT;
            ids.sort_unstable_by_key(|id| id.namespace);
            let found = self.block_copies(&ids, deadline).await.unwrap_or_default();
            for (at, id) in ids.iter().enumerate() {
                self.hints.set_durable_elsewhere(
                    id,
                    found.get(at).is_some_and(|copies| self.has_durable_copy(copies)),
                );
            }
            if wants_usage
                && let Ok(usage) =
                    self.query_directory(NamespaceId::DEFAULT, Query::Usage(true), deadline).await
            {
                self.hints.set_used_bytes(
                    usage.nodes.iter().map(|node| (NodeId(node.node_id), node.bytes)).collect(),
                );
            }
        }
    }

    /// Payload bytes of each node's replicas on its most durable tier, as the node reported them.
    pub(super) fn used_bytes_in(&self, set: &GroupSet) -> FxHashMap<NodeId, u64> {
        let tier_of =
            |node: &v1::NodeRecord| if node.nvme_capacity_bytes > 0 { Tier::Nvme } else { Tier::Host };
        let tiers =
            |control: &Control| control.nodes().map(|node| (NodeId(node.node_id), tier_of(node))).collect();
        let tiers: Vec<(NodeId, Tier)> = self.read_local_control(tiers).unwrap_or_default();
        let mut used_bytes = FxHashMap::default();
        for group in &set.groups {
            let State::Directory(directory) = &group.replicated().state else { continue };
            for (node, tier) in &tiers {
                *used_bytes.entry(*node).or_default() += directory.replica_bytes(*node, *tier);
            }
        }
        used_bytes
    }

    pub(crate) async fn refresh(&self, deadline: Instant) -> Result<(), ReadError> {
        if self.local_directory().is_some() {
            return self
                .fresh_set(|set| set.range.ids().collect(), &Freshness::Linearizable, deadline)
                .await
                .map(drop);
        }
        self.wait_until_fresh(&[GroupId::CONTROL], &Freshness::Linearizable, deadline).await
    }

    pub(crate) async fn replica_totals(&self, deadline: Instant) -> Result<ReplicaTotals, ReadError> {
        if self.local_directory().is_some() {
            return self.scan_totals(Instant::now()).await;
        }
        let answer = self.query_directory(NamespaceId::DEFAULT, Query::Totals(true), deadline).await?;
        Ok(ReplicaTotals { missing: answer.missing.unwrap_or_default(), only_on_draining: answer.nodes })
    }

    /// Scans this node's copy of the directory. The copy is refreshed first, unless `refresh_deadline` has passed.
    pub(super) async fn scan_totals(&self, refresh_deadline: Instant) -> Result<ReplicaTotals, ReadError> {
        if refresh_deadline > Instant::now() {
            self.refresh(refresh_deadline).await?;
        }
        let failed = |detail: String| ReadError::NoDirectory { detail };
        let set = self.current_set().ok_or_else(|| failed("this node has no groups".into()))?;
        let _permit = self.relay.scan.acquire().await;
        let (assignment, policy, serving) = (self.assignment(), self.replication_policy(), self.serving());
        let scan = spawn_blocking(move || add_up_replicas(&set, &assignment, &policy, &serving));
        scan.await.map_err(|error| failed(error.to_string()))
    }

    fn serving(&self) -> FxHashMap<NodeId, Incarnation> {
        let replicated = self.control_state();
        let State::Control(control) = &replicated.state else { return FxHashMap::default() };
        let nodes = control.nodes().map(|node| NodeId(node.node_id));
        nodes.filter_map(|node| Some((node, control.serving_incarnation(node)?))).collect()
    }
}

/// Adds up the missing replicas of all blocks. A group is locked for one of its 256 ranges at a time.
fn add_up_replicas(
    set: &GroupSet,
    assignment: &ReplicaAssignment,
    policy: &ReplicationPolicy,
    serving: &FxHashMap<NodeId, Incarnation>,
) -> ReplicaTotals {
    let (mut missing, mut on_draining) =
        (v1::NodeTotals::default(), FxHashMap::<NodeId, v1::NodeTotals>::default());
    let mut copies = Vec::new();
    for (group, range) in set.groups.iter().flat_map(|group| (0..=u8::MAX).map(move |range| (group, range))) {
        let State::Directory(directory) = &group.replicated().state else { continue };
        directory.for_each_in_range(range, |name, payload_len, replicas| {
            let is_valid = |replica: &&Replica| serving.get(&replica.node) == Some(&replica.incarnation);
            copies.clear();
            copies.extend(replicas.iter().filter(is_valid).map(node_replica));
            if let Some(shortage) =
                assignment.find_shortage(name, &copies, policy.replicas_of(name.namespace))
            {
                missing.blocks += 1;
                missing.bytes += u64::from(payload_len) * shortage.missing as u64;
            }
            // This also counts blocks for which no other node has space.
            if assignment.is_only_on_draining(&copies) {
                for copy in copies.iter().filter(|copy| !assignment.keeps_blocks(copy.node)) {
                    let totals = on_draining.entry(copy.node).or_default();
                    totals.node_id = copy.node.0;
                    totals.blocks += 1;
                    totals.bytes += u64::from(payload_len);
                }
            }
        });
    }
    ReplicaTotals { missing, only_on_draining: on_draining.into_values().collect() }
}

/// Merges the replicas of one block to one entry per node.
fn copies_by_node(replicas: &[ReplicaLocation]) -> Vec<NodeReplica> {
    let copy = |on_node: &[ReplicaLocation]| {
        let has = |tier| on_node.iter().any(|replica| replica.tier == tier);
        NodeReplica { node: on_node[0].node, host: has(Tier::Host), nvme: has(Tier::Nvme) }
    };
    replicas.chunk_by(|a, b| a.node == b.node).map(copy).collect()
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
