//! Recovery without intervention after the last fault (INV-RECOVER).
//!
//! All nodes are registered and each group has one leader, every directory node applies new writes, every node serves
//! linearizable reads, and the directory lists exactly the blocks that each node stores.

use std::collections::BTreeMap;

use hearth_proto::{Fingerprint, GroupId};

use super::{GROUPS, NodeView};
use crate::workload::{Clients, REPORTERS, marker_block, reporter_id};
use crate::world::World;
use crate::world::block_source::{BLOCKS, block, tier_bit};

/// The progress of reporters and readers when the faults ended, and the last unmet condition.
#[derive(Default)]
pub(super) struct Recovery {
    /// The last acknowledged report of each reporter when the faults ended.
    reports_before: BTreeMap<u64, u64>,
    /// The number of linearizable reads that each machine had served when the faults ended.
    reads_before: BTreeMap<usize, u64>,
    problem: String,
}

impl Recovery {
    /// Records the progress of the clients at the end of the faults.
    pub(super) fn begin(&mut self, clients: &Clients) {
        let ledger = clients.ledger();
        self.reports_before = ledger.last_reports.clone();
        self.reads_before = ledger.linearizable_reads.clone();
    }

    /// Returns the condition that the last check found unmet.
    pub(super) fn problem(&self) -> &str {
        &self.problem
    }

    /// Returns whether the cluster has recovered. If not, stores the first unmet condition for [`Self::problem`].
    pub(super) fn check(&mut self, world: &World, nodes: &[NodeView], clients: &Clients) -> bool {
        match self.check_conditions(world, nodes, clients) {
            Ok(()) => {
                self.problem.clear();
                true
            }
            Err(problem) => {
                self.problem = problem;
                false
            }
        }
    }

    /// Checks all conditions of a recovered cluster. The error describes the first one that is not met yet.
    fn check_conditions(&self, world: &World, nodes: &[NodeView], clients: &Clients) -> Result<(), String> {
        check_nodes_ready(world)?;
        check_one_leader(nodes)?;
        self.check_new_reports(nodes, clients)?;
        self.check_new_reads(world, clients)?;
        for node in nodes {
            check_directory(world, node)?;
        }
        Ok(())
    }

    /// Checks that each reporter has had a report acknowledged since the faults ended, and that every node has applied it.
    fn check_new_reports(&self, nodes: &[NodeView], clients: &Clients) -> Result<(), String> {
        let last_reports = clients.ledger().last_reports.clone();
        for reporter in 0..REPORTERS {
            let before = self.reports_before.get(&reporter);
            let latest = last_reports.get(&reporter);
            let sequence = match latest {
                Some(sequence) if latest > before => *sequence,
                _ => {
                    return Err(format!(
                        "reporter {reporter} has had no report acknowledged since the last fault: {before:?}, {latest:?}"
                    ));
                }
            };

            for node in nodes {
                // A later report may have replaced the marker block of this one.
                if !has_marker(node, reporter, sequence) && !has_marker(node, reporter, sequence + 1) {
                    return Err(format!(
                        "{} lacks report {sequence} of reporter {reporter}",
                        node.machine.name
                    ));
                }
            }
        }
        Ok(())
    }

    /// Checks that every machine has served a linearizable read since the faults ended.
    fn check_new_reads(&self, world: &World, clients: &Clients) -> Result<(), String> {
        let reads = clients.ledger().linearizable_reads.clone();
        for machine in &world.machines {
            if reads.get(&machine.index) <= self.reads_before.get(&machine.index) {
                return Err(format!(
                    "{} has answered no linearizable read since the last fault",
                    machine.name
                ));
            }
        }
        Ok(())
    }
}

/// Checks that every machine runs a node that is ready and has the planned role.
fn check_nodes_ready(world: &World) -> Result<(), String> {
    for machine in &world.machines {
        let name = &machine.name;
        let Some(cluster) = machine.cluster() else { return Err("not every node is running".into()) };
        if let Some(reason) = cluster.failure().or_else(|| cluster.not_ready_reason()) {
            return Err(format!("{name} is not ready: {reason}"));
        }

        let holds_directory = cluster.holds_directory();
        let should_hold_directory = !machine.plan.storage_only;
        if holds_directory != should_hold_directory {
            return Err(format!("{name} has the wrong role: holds_directory is {holds_directory}"));
        }
    }
    Ok(())
}

/// Checks that exactly one of `nodes` considers itself the leader of each group.
fn check_one_leader(nodes: &[NodeView]) -> Result<(), String> {
    for group in GROUPS {
        let leaders = nodes.iter().filter(|node| node.group(group).leads.is_some()).count();
        if leaders != 1 {
            return Err(format!("group {group} has {leaders} leaders"));
        }
    }
    Ok(())
}

/// Whether the directory of `node` lists the `marker_block` that the report `sequence` of `reporter` adds, and that the
/// next report removes.
fn has_marker(node: &NodeView, reporter: u64, sequence: u64) -> bool {
    let marker = Fingerprint::of(&marker_block(reporter, sequence));
    let replicas = node.cluster.block_replicas(GroupId::DIRECTORY, &marker);
    replicas.iter().any(|(replica_node, ..)| *replica_node == reporter_id(reporter))
}

/// Checks that a node's directory lists exactly the blocks in the stores of all machines.
fn check_directory(world: &World, node: &NodeView) -> Result<(), String> {
    for number in 0..BLOCKS {
        let id = block(number);
        let answer = node.cluster.lookup(id.namespace, &[id.key]);
        for machine in &world.machines {
            let node_id = machine.node_id().expect("every machine runs a node, which has an id");
            let mut listed_tiers = 0;
            for replica in answer.replicas[0].iter().filter(|replica| replica.node == node_id) {
                listed_tiers |= tier_bit(replica.tier);
            }

            let stored_tiers = machine.store.tiers(number);
            if listed_tiers != stored_tiers {
                return Err(format!(
                    "{} lists block {number} in the tiers {listed_tiers:b} of {}, which has it in {stored_tiers:b}",
                    node.machine.name, machine.name
                ));
            }
        }
    }
    Ok(())
}
