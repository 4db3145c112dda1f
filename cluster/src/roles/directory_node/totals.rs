//! Sums over this node's copy of the directory, for replication, repair and eviction.
//!
//! Like a lookup, a scan counts only valid replicas (INV-FENCE).

use hearth_proto::{Incarnation, NodeId, Tier, v1};
use rustc_hash::FxHashMap;
use smallvec::SmallVec;

use super::DirectoryNode;
use crate::environment::spawn_blocking;
use crate::error::ReadError;
use crate::node::GroupSet;
use crate::node::replicas::assignment::{NodeReplica, ReplicaAssignment};
use crate::node::replicas::{ReplicaTotals, ReplicationPolicy, assignment_of};
use crate::raft::Group;
use crate::state::{Directory, ListedRun, Replica, State, tier_bit};

/// Pages of a group in which missing replicas are counted: 4 million blocks. The result for a larger group is extrapolated.
const SAMPLE_PAGES: usize = 16_384;

impl DirectoryNode {
    /// Payload bytes of each node's replicas on its most durable tier, as the node reported them.
    pub(crate) fn used_bytes(&self) -> FxHashMap<NodeId, u64> {
        let mut tiers = Vec::new();
        for node in self.control.read().nodes() {
            let tier = if node.nvme_capacity_bytes > 0 { Tier::Nvme } else { Tier::Host };
            tiers.push((NodeId(node.node_id), tier));
        }
        let mut used_bytes = FxHashMap::default();
        for group in &self.set.groups {
            let State::Directory(directory) = &group.replicated().state else { continue };
            for (node, tier) in &tiers {
                *used_bytes.entry(*node).or_default() += directory.replica_bytes(*node, *tier);
            }
        }
        used_bytes
    }

    /// Scans this node's copy of the directory as it is.
    pub(crate) async fn replica_totals(&self) -> Result<ReplicaTotals, ReadError> {
        let _permit = self.scan.acquire().await;
        let assignment = assignment_of(&self.control, &self.used_bytes());
        let policy = ReplicationPolicy::of(&self.control.read());
        let scan = DirectoryScan { assignment, policy, serving: self.serving_incarnations() };
        let set = self.set.clone();
        let scanned = spawn_blocking(move || scan.totals(&set)).await;
        match scanned.map_err(|error| ReadError::NoDirectory { detail: error.to_string() })? {
            // A node that was demoted meanwhile may have scanned an empty copy.
            Some(totals) if self.is_whole() => Ok(totals),
            _ => {
                Err(ReadError::NoDirectory { detail: "this node's copy was replaced during the scan".into() })
            }
        }
    }

    fn serving_incarnations(&self) -> FxHashMap<NodeId, Incarnation> {
        let control = self.control.read();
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
        let mut stride = 1;
        let mut blocks = 0;
        let mut bytes = 0;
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

fn node_replica(replica: &Replica) -> NodeReplica {
    let on = |tier| replica.tiers & tier_bit(tier) != 0;
    NodeReplica { node: replica.node, host: on(Tier::Host), nvme: on(Tier::Nvme) }
}
