//! Recovery without intervention after the last fault (INV-RECOVER).
//!
//! All nodes are registered and each group has one leader, every directory node applies new writes, every node
//! answers linearizable reads, and the directory lists exactly the blocks that each node stores.

use std::collections::BTreeMap;

use hearth_proto::{Fingerprint, GroupId, Tier};

use super::{GROUPS, NodeView};
use crate::workload::{Clients, REPORTERS, marker_block, reporter_id};
use crate::world::World;
use crate::world::block_source::{BLOCKS, block};

/// The progress of reporters and readers when the faults ended, and the last unmet condition.
#[derive(Default)]
pub(super) struct Recovery {
    reported: BTreeMap<u64, u64>,
    linearizable_reads: BTreeMap<usize, u64>,
    problem: String,
}

impl Recovery {
    pub(super) fn begin(&mut self, _: &World, clients: &Clients) {
        let ledger = clients.ledger();
        (self.reported, self.linearizable_reads) =
            (ledger.last_reports.clone(), ledger.linearizable_reads.clone());
    }

    pub(super) fn problem(&self) -> &str {
        &self.problem
    }

    pub(super) fn check(&mut self, world: &World, nodes: &[NodeView], clients: &Clients) -> bool {
        let found = self.find_problem(world, nodes, clients);
        self.problem = found.clone().unwrap_or_default();
        found.is_none()
    }

    fn find_problem(&self, world: &World, nodes: &[NodeView], clients: &Clients) -> Option<String> {
        for machine in &world.machines {
            let Some(cluster) = machine.cluster() else { return Some("not every node is running".into()) };
            if let Some(reason) = cluster.failure().or_else(|| cluster.not_ready_reason()) {
                return Some(format!("{} is not ready: {reason}", machine.name));
            }
            let holds_directory = cluster.holds_directory();
            if holds_directory == machine.plan.storage_only {
                return Some(format!(
                    "{} has the wrong role: holds_directory is {holds_directory}",
                    machine.name
                ));
            }
        }
        for group in GROUPS {
            let leaders = nodes.iter().filter(|node| node.group(group).leads.is_some()).count();
            if leaders != 1 {
                return Some(format!("group {group} has {leaders} leaders"));
            }
        }
        let reported = clients.ledger().last_reports.clone();
        for number in 0..REPORTERS {
            let (before, now) = (self.reported.get(&number), reported.get(&number));
            let Some(sequence) = now.filter(|_| now > before) else {
                return Some(format!(
                    "reporter {number} has had no report acknowledged since the last fault: {before:?}, {now:?}"
                ));
            };
            for node in nodes {
                // A later report may have replaced the marker block of this one.
                let shown = [*sequence, sequence + 1].into_iter().any(|sequence| {
                    let claims = node.cluster.block_replicas(
                        GroupId::DIRECTORY,
                        &Fingerprint::of(&marker_block(number, sequence)),
                    );
                    claims.iter().any(|(of, ..)| *of == reporter_id(number))
                });
                if !shown {
                    return Some(format!(
                        "{} lacks report {sequence} of reporter {number}",
                        node.machine.name
                    ));
                }
            }
        }
        let linearizable_reads = clients.ledger().linearizable_reads.clone();
        if let Some(machine) = world.machines.iter().find(|machine| {
            linearizable_reads.get(&machine.index) <= self.linearizable_reads.get(&machine.index)
        }) {
            return Some(format!("{} has answered no linearizable read since the last fault", machine.name));
        }
        nodes.iter().find_map(|node| find_difference(world, node))
    }
}

/// Returns a difference between a node's directory and the stores of all nodes.
fn find_difference(world: &World, node: &NodeView) -> Option<String> {
    for number in 0..BLOCKS {
        let answer = node.cluster.lookup(block(number).namespace, &[block(number).key]);
        for machine in &world.machines {
            let id = machine.node_id()?;
            let of_machine = answer.replicas[0].iter().filter(|replica| replica.node == id);
            let listed = of_machine.fold(0, |tiers, replica| tiers | tier_bit(replica.tier));
            let held = machine.store.tiers(number);
            if listed != held {
                let (name, of) = (&node.machine.name, &machine.name);
                return Some(format!(
                    "{name} lists block {number} in the tiers {listed:b} of {of}, which has it in {held:b}"
                ));
            }
        }
    }
    None
}

fn tier_bit(tier: Tier) -> u8 {
    1 << tier as u8
}
