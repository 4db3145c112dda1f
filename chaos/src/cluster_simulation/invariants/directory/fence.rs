//! Lookup fencing: every node returns only locations at which that incarnation of the node has stored the block.
//!
//! This holds for stale nodes too (INV-FENCE, INV-PUBLISH).

use std::collections::BTreeMap;

use hearth_cluster::ReplicaLocation;
use hearth_proto::{BlockKey, NamespaceId, NodeId};

use crate::invariants::NodeView;
use crate::world::World;
use crate::world::block_source::{BLOCKS, block};
use crate::world::machine::Machine;

/// State for the lookup check.
#[derive(Default)]
pub(in crate::invariants) struct FencedLookups {
    /// The number of the boot in which each node had each of its incarnations.
    boots: BTreeMap<(NodeId, u64), u8>,
    /// The number of lookups until now, which selects the next node.
    lookup_count: usize,
}

impl FencedLookups {
    /// Checks that a lookup returns only replicas that their nodes have stored. Each call makes the lookup on the next one
    /// of `nodes`, in turn.
    pub(in crate::invariants) fn check(&mut self, world: &World, nodes: &[NodeView]) -> Result<(), String> {
        // A machine knows only the blocks of its current boot, so `check_lookup` needs the boot of each incarnation.
        for node in nodes {
            let Some(node_id) = node.machine.node_id() else { continue };
            let Some(incarnation) = node.cluster.incarnation() else { continue };
            self.boots.entry((node_id, incarnation.0)).or_insert(node.machine.boot_number());
        }
        if nodes.is_empty() {
            return Ok(());
        }

        // Only one node is checked, because a lookup costs more than the other checks.
        self.lookup_count += 1;
        self.check_lookup(world, &nodes[self.lookup_count % nodes.len()])
    }

    /// Looks up all blocks on `node`. Checks that each returned replica has the incarnation that `node` knows for the
    /// replica's node, and that the replica's machine has stored the block on that tier at some time.
    fn check_lookup(&self, world: &World, node: &NodeView) -> Result<(), String> {
        let name = &node.machine.name;
        let keys: Vec<BlockKey> = (0..BLOCKS).map(|number| block(number).key).collect();
        let incarnations: BTreeMap<NodeId, u64> = node.cluster.incarnations().into_iter().collect();
        let answer = node.cluster.lookup(NamespaceId::DEFAULT, &keys);

        for (number, replicas) in answer.replicas.iter().enumerate() {
            for replica in replicas {
                if incarnations.get(&replica.node) != Some(&replica.incarnation.0) {
                    return Err(format!(
                        "INV-FENCE: {name} knows the incarnations {incarnations:?} and returns {replica:?}"
                    ));
                }

                // The blocks of an earlier boot are unknown, and so are those of a node that is down.
                let Some(machine) = self.find_running_machine(world, replica) else { continue };
                if !machine.store.has_ever_stored(number as u64, replica.tier) {
                    return Err(format!(
                        "INV-FENCE: {name} returns block {number} in {:?} of {} with incarnation {}, which never stored it",
                        replica.tier, machine.name, replica.incarnation
                    ));
                }
            }
        }
        Ok(())
    }

    /// Returns the machine of a replica, if the boot that has reported the replica still runs.
    fn find_running_machine<'a>(&self, world: &'a World, replica: &ReplicaLocation) -> Option<&'a Machine> {
        let machine = world.machines.iter().find(|machine| machine.node_id() == Some(replica.node))?;
        let reporting_boot = *self.boots.get(&(replica.node, replica.incarnation.0))?;
        if reporting_boot != machine.boot_number() || machine.cluster().is_none() {
            return None;
        }
        Some(machine)
    }
}
