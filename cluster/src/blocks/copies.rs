//! Replicas of blocks, for replication, repair and eviction.
//!
//! Like a lookup, this returns only valid replicas (INV-FENCE).

use std::time::{Duration, Instant};

use hearth_proto::v1::query_directory_request::Query;
use hearth_proto::{BlockId, Fingerprint, GroupId, Incarnation, NamespaceId, NodeId, Tier, v1};
use rustc_hash::FxHashMap;
use smallvec::SmallVec;
use v1::NodeState;

use super::assignment::{NodeReplica, ReplicaAssignment, StorageNode};
use super::lookup::{ReplicaLocation, ReplicaQuery};
use crate::environment::spawn_blocking;
use crate::error::ReadError;
use crate::node::{Freshness, GroupSet, LocalNode};
use crate::raft::Group;
use crate::state::{Control, Directory, ListedRun, Replica, State, tier_bit};

/// How long a storage node waits for the answer to a request for hints.
const HINT_TIMEOUT: Duration = Duration::from_secs(1);
/// Pages of a group in which missing replicas are counted: 4 million blocks. The result for a larger group is extrapolated.
const SAMPLE_PAGES: usize = 16_384;

/// The result of a scan of the directory.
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
            self.local_directory().map_or_else(|| self.hints.used_bytes(), |set| self.used_bytes_in(set));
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
        let mut blocks = vec![Vec::new(); ids.len()];
        // Each call to a directory node is for one namespace.
        let mut positions: Vec<usize> = (0..ids.len()).collect();
        positions.sort_by_key(|at| ids[*at].namespace);
        let namespaces = positions.chunk_by(|a, b| ids[*a].namespace == ids[*b].namespace);
        for positions in namespaces.collect::<Vec<_>>() {
            for positions in positions.chunks(hearth_proto::limits::CHAIN_BLOCKS_MAX) {
                let fingerprints: &Vec<_> = &positions.iter().map(|at| Fingerprint::of(&ids[*at])).collect();
                let query = ReplicaQuery { fingerprints, freshness: &Freshness::Any, announced_except: None };
                for (at, replicas) in
                    positions.iter().zip(self.find_replicas(query, deadline).await?.replicas.iter())
                {
                    blocks[*at] = copies_by_node(replicas);
                }
            }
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
            let (ids, wants_usage) = self.hints.take_requests().await;
            let deadline = Instant::now() + HINT_TIMEOUT;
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
        let mut groups = vec![GroupId::CONTROL];
        if let Some(set) = self.local_directory() {
            groups.extend(set.partitioning.ids());
        }
        self.wait_until_fresh(&groups, &Freshness::Linearizable, deadline).await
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
        let set = self.group_set.get().cloned().ok_or_else(|| failed("this node has no groups".into()))?;
        let _permit = self.relay.scan.acquire().await;
        let scan = DirectoryScan {
            assignment: self.assignment(),
            policy: self.replication_policy(),
            serving: self.serving(),
        };
        let totals =
            spawn_blocking(move || scan.totals(&set)).await.map_err(|error| failed(error.to_string()))?;
        // A node that was demoted meanwhile may have scanned an empty copy.
        totals
            .filter(|_| self.local_directory().is_some())
            .ok_or_else(|| failed("this node's copy was replaced during the scan".into()))
    }

    fn serving(&self) -> FxHashMap<NodeId, Incarnation> {
        let replicated = self.control_state();
        let State::Control(control) = &replicated.state else { return FxHashMap::default() };
        let nodes = control.nodes().map(|node| NodeId(node.node_id));
        nodes.filter_map(|node| Some((node, control.serving_incarnation(node)?))).collect()
    }
}

/// What a scan of the directory knows about the cluster.
struct DirectoryScan {
    assignment: ReplicaAssignment,
    policy: ReplicationPolicy,
    serving: FxHashMap<NodeId, Incarnation>,
}

impl DirectoryScan {
    /// Returns `None` if a snapshot has replaced the copy of a group meanwhile.
    fn totals(&self, set: &GroupSet) -> Option<ReplicaTotals> {
        let draining = self.serving.keys().filter(|node| !self.assignment.keeps_blocks(**node));
        let only_on_draining =
            draining.map(|node| v1::NodeTotals { node_id: node.0, ..Default::default() }).collect();
        let mut totals = ReplicaTotals { only_on_draining, ..Default::default() };
        for group in &set.groups {
            self.add_missing(group, &mut totals.missing)?;
            totals
                .only_on_draining
                .iter_mut()
                .try_for_each(|remaining| self.add_remaining(group, remaining))?;
        }
        totals.only_on_draining.retain(|remaining| remaining.blocks > 0);
        Some(totals)
    }

    fn add_missing(&self, group: &Group, missing: &mut v1::NodeTotals) -> Option<()> {
        let (mut stride, mut blocks, mut bytes) = (1, 0, 0);
        let sample = |directory: &Directory| {
            stride = directory.page_count().div_ceil(SAMPLE_PAGES).max(1);
            (0..directory.page_count()).step_by(stride).collect()
        };
        self.visit_pages(group, sample, |run, copies| {
            let replicas = self.policy.replicas_of(run.first.namespace);
            if let Some(shortage) = self.assignment.find_shortage(&run.first, copies, replicas) {
                blocks += run.blocks;
                bytes += run.blocks * u64::from(run.payload_len) * shortage.missing as u64;
            }
        })?;
        missing.blocks += blocks * stride as u64;
        missing.bytes += bytes * stride as u64;
        Some(())
    }

    /// Counts the blocks that would be lost with a draining node, including those for which no other node has space.
    fn add_remaining(&self, group: &Group, remaining: &mut v1::NodeTotals) -> Option<()> {
        let node = NodeId(remaining.node_id);
        let count = |run: &ListedRun, copies: &[NodeReplica]| {
            if copies.iter().any(|copy| copy.node == node) && self.assignment.is_only_on_draining(copies) {
                remaining.blocks += run.blocks;
                remaining.bytes += run.blocks * u64::from(run.payload_len);
            }
        };
        self.visit_pages(group, |directory| directory.pages_of(node), count)
    }

    /// Calls `visit` with each run of the selected pages and its valid replicas.
    fn visit_pages(
        &self,
        group: &Group,
        select: impl FnOnce(&Directory) -> Vec<usize>,
        mut visit: impl FnMut(&ListedRun, &[NodeReplica]),
    ) -> Option<()> {
        let (pages, restored_index) = {
            let replicated = group.replicated();
            let State::Directory(directory) = &replicated.state else { return None };
            (select(directory), replicated.restored_index)
        };
        let is_valid = |replica: &&Replica| self.serving.get(&replica.node) == Some(&replica.incarnation);
        for page in pages {
            let replicated = group.replicated();
            let State::Directory(directory) = &replicated.state else { return None };
            if replicated.restored_index != restored_index || page >= directory.page_count() {
                return None;
            }
            directory.for_each_run(page, |run| {
                let copies: SmallVec<[_; 4]> =
                    run.replicas.iter().filter(is_valid).map(node_replica).collect();
                visit(&run, &copies);
            });
        }
        Some(())
    }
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
