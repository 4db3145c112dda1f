//! Totals over the local directory copy, for replication, repair and eviction.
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
use crate::state::{ListedRun, Replica, State, tier_bit};

/// Pages of a group in which missing replicas are counted: 4 million blocks. The result for a larger group is extrapolated.
const SAMPLE_PAGES: usize = 16_384;

impl DirectoryNode {
    /// Returns for each node the payload bytes that the directory lists on its most durable tier: NVMe if the node has
    /// any, and otherwise host memory.
    pub(crate) fn used_bytes(&self) -> FxHashMap<NodeId, u64> {
        let mut durable_tiers = Vec::new();
        for node in self.control.read().nodes() {
            let tier = if node.nvme_capacity_bytes > 0 { Tier::Nvme } else { Tier::Host };
            durable_tiers.push((NodeId(node.node_id), tier));
        }

        let mut used_bytes = FxHashMap::default();
        for group in &self.set.groups {
            let replicated = group.replicated();
            let State::Directory(directory) = &replicated.state else { continue };
            for (node, tier) in &durable_tiers {
                *used_bytes.entry(*node).or_default() += directory.replica_bytes(*node, *tier);
            }
        }
        used_bytes
    }

    /// Counts the missing replicas, and the blocks that only draining nodes have, in this node's copy of the directory
    /// without refreshing it. Scans run one at a time on a blocking thread. Fails if the copy is replaced during the
    /// scan.
    pub(crate) async fn replica_totals(&self) -> Result<ReplicaTotals, ReadError> {
        let permit = self.scan.clone().acquire_owned().await;
        let assignment = assignment_of(&self.control, &self.used_bytes());
        let policy = ReplicationPolicy::of(&self.control.read());
        let scan = DirectoryScan { assignment, policy, serving: self.serving_incarnations() };

        let set = self.set.clone();
        // The scan continues if its caller gives up, so the thread keeps the permit.
        let scanning = spawn_blocking(move || {
            let totals = scan.totals(&set);
            drop(permit);
            totals
        });
        let scanned = scanning.await.map_err(|error| ReadError::NoDirectory { detail: error.to_string() })?;
        // A node that was demoted meanwhile may have scanned an empty copy.
        if let Ok(totals) = scanned
            && self.is_whole()
        {
            return Ok(totals);
        }
        Err(ReadError::NoDirectory { detail: "this node's copy was replaced during the scan".into() })
    }

    /// The incarnation of each node whose replicas are valid.
    fn serving_incarnations(&self) -> FxHashMap<NodeId, Incarnation> {
        let control = self.control.read();
        let mut incarnations = FxHashMap::default();
        for record in control.nodes() {
            let node = NodeId(record.node_id);
            if let Some(incarnation) = control.serving_incarnation(node) {
                incarnations.insert(node, incarnation);
            }
        }
        incarnations
    }
}

/// What a scan of the directory knows about the cluster.
struct DirectoryScan {
    assignment: ReplicaAssignment,
    policy: ReplicationPolicy,
    serving: FxHashMap<NodeId, Incarnation>,
}

/// A snapshot has replaced the copy of a group during a scan.
struct CopyReplaced;

impl DirectoryScan {
    /// Counts in all groups the missing replicas, and the blocks that only draining nodes have.
    fn totals(&self, set: &GroupSet) -> Result<ReplicaTotals, CopyReplaced> {
        let mut totals = ReplicaTotals::default();
        for node in self.serving.keys() {
            let is_draining = !self.assignment.keeps_blocks(*node);
            if is_draining {
                totals.only_on_draining.push(v1::NodeTotals { node_id: node.0, ..Default::default() });
            }
        }

        for group in &set.groups {
            self.add_missing(group, &mut totals.missing)?;
            for remaining in &mut totals.only_on_draining {
                self.add_remaining(group, remaining)?;
            }
        }
        totals.only_on_draining.retain(|remaining| remaining.blocks > 0);
        Ok(totals)
    }

    /// Adds to `missing` the number of a group's blocks that have too few replicas, and the size of their missing replicas in
    /// bytes. In a large group only a sample of the pages is counted, and the result is extrapolated.
    fn add_missing(&self, group: &Group, missing: &mut v1::NodeTotals) -> Result<(), CopyReplaced> {
        let sample = PageSelection::sample(group)?;
        let mut sampled_blocks = 0;
        let mut sampled_bytes = 0;
        self.visit_runs(group, &sample, |run, copies| {
            let wanted_replicas = self.policy.replicas_of(run.first.namespace);
            if let Some(shortage) = self.assignment.find_shortage(&run.first, copies, wanted_replicas) {
                sampled_blocks += run.blocks;
                sampled_bytes += run.blocks * u64::from(run.payload_len) * shortage.missing as u64;
            }
        })?;

        missing.blocks += sampled_blocks * sample.stride as u64;
        missing.bytes += sampled_bytes * sample.stride as u64;
        Ok(())
    }

    /// Adds to `remaining` the number and the bytes of a group's blocks that would be lost with the draining node
    /// `remaining.node_id`, because only draining nodes have them. Blocks for which no other node has space count too.
    fn add_remaining(&self, group: &Group, remaining: &mut v1::NodeTotals) -> Result<(), CopyReplaced> {
        let node = NodeId(remaining.node_id);
        let pages = PageSelection::of_node(group, node)?;
        self.visit_runs(group, &pages, |run, copies| {
            let is_on_node = copies.iter().any(|copy| copy.node == node);
            if is_on_node && self.assignment.is_only_on_draining(copies) {
                remaining.blocks += run.blocks;
                remaining.bytes += run.blocks * u64::from(run.payload_len);
            }
        })
    }

    /// Calls `visit` with each run of blocks in a group's selected pages, and with the valid replicas that the run's blocks
    /// share. Fails if a snapshot has replaced the group's state since the pages were selected.
    fn visit_runs(
        &self,
        group: &Group,
        selection: &PageSelection,
        mut visit: impl FnMut(&ListedRun, &[NodeReplica]),
    ) -> Result<(), CopyReplaced> {
        for &page in &selection.pages {
            // The lock is taken for each page, so that the group can apply entries during the scan.
            let replicated = group.replicated();
            let State::Directory(directory) = &replicated.state else { return Err(CopyReplaced) };
            if replicated.restored_index != selection.restored_index || page >= directory.page_count() {
                return Err(CopyReplaced);
            }

            directory.for_each_run(page, |run| {
                let valid_replicas = run.replicas.iter().filter(|replica| self.is_valid(replica));
                let copies: SmallVec<[_; 4]> = valid_replicas.map(node_replica).collect();
                visit(&run, &copies);
            });
        }
        Ok(())
    }

    /// Whether a replica's node is up with the incarnation that has reported it (INV-FENCE).
    fn is_valid(&self, replica: &Replica) -> bool {
        self.serving.get(&replica.node) == Some(&replica.incarnation)
    }
}

/// The pages of one group that a scan visits.
struct PageSelection {
    pages: Vec<usize>,
    /// Number of pages that each selected page stands for.
    stride: usize,
    /// Identifies the group copy in which the page numbers are valid.
    restored_index: u64,
}

impl PageSelection {
    /// Selects at most [`SAMPLE_PAGES`] pages, at equal distances.
    fn sample(group: &Group) -> Result<Self, CopyReplaced> {
        let replicated = group.replicated();
        let State::Directory(directory) = &replicated.state else { return Err(CopyReplaced) };
        let stride = directory.page_count().div_ceil(SAMPLE_PAGES).max(1);
        let pages = (0..directory.page_count()).step_by(stride).collect();
        Ok(Self { pages, stride, restored_index: replicated.restored_index })
    }

    /// Selects all pages that may have replicas of a node.
    fn of_node(group: &Group, node: NodeId) -> Result<Self, CopyReplaced> {
        let replicated = group.replicated();
        let State::Directory(directory) = &replicated.state else { return Err(CopyReplaced) };
        Ok(Self { pages: directory.pages_of(node), stride: 1, restored_index: replicated.restored_index })
    }
}

/// Converts a replica in the directory, whose tiers are bits, to the form that the assignment of replicas uses.
fn node_replica(replica: &Replica) -> NodeReplica {
    NodeReplica {
        node: replica.node,
        host: replica.tiers & tier_bit(Tier::Host) != 0,
        nvme: replica.tiers & tier_bit(Tier::Nvme) != 0,
    }
}
