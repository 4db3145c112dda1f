//! Monotonic incarnations: a node's incarnation never decreases in any copy of the control state, and every boot of a
//! node has a new one (INV-FENCE).

use std::collections::BTreeMap;

use hearth_proto::NodeId;

use crate::invariants::NodeView;
use crate::world::machine::Boot;

/// The incarnations and registrations that were observed.
#[derive(Default)]
pub(in crate::invariants) struct IncarnationsGrow {
    /// The latest incarnation of each node, according to the control state in each boot.
    latest_incarnations: BTreeMap<(Boot, NodeId), u64>,
    /// The number of the boot that was registered with each incarnation of each node.
    boots: BTreeMap<(NodeId, u64), u8>,
    /// The last registered start of each node.
    starts: BTreeMap<NodeId, RegisteredStart>,
}

/// A boot in which a node has registered, with the latest start count from its data directory.
struct RegisteredStart {
    boot_number: u8,
    start_count: u64,
}

impl IncarnationsGrow {
    /// Checks that no incarnation has decreased since the last call, and that no node reuses one from an earlier boot.
    pub(in crate::invariants) fn check(&mut self, nodes: &[NodeView]) -> Result<(), String> {
        for node in nodes {
            self.check_control_state(node)?;
            self.check_registration(node)?;
        }
        Ok(())
    }

    /// Checks that no incarnation has decreased in a node's copy of the control state.
    fn check_control_state(&mut self, node: &NodeView) -> Result<(), String> {
        let boot = node.machine.boot();
        for (member, incarnation) in node.cluster.incarnations() {
            let before = self.latest_incarnations.insert((boot, member), incarnation).unwrap_or(0);
            if before > incarnation {
                let name = &node.machine.name;
                return Err(format!(
                    "INV-FENCE: on {name} node {member} went from incarnation {before} to {incarnation}"
                ));
            }
        }
        Ok(())
    }

    /// Checks that a registered node has a higher start count than in its previous registered boot, and an incarnation that
    /// no earlier boot had. Records both values for the checks of later boots.
    fn check_registration(&mut self, node: &NodeView) -> Result<(), String> {
        let Some(incarnation) = node.cluster.incarnation() else { return Ok(()) };
        let name = &node.machine.name;
        let node_id = node.cluster.node_id();
        let boot_number = node.machine.boot_number();

        let start_count = node.machine.start_count();
        let previous = self.starts.insert(node_id, RegisteredStart { boot_number, start_count });
        if let Some(previous) = previous
            && previous.boot_number != boot_number
            && previous.start_count >= start_count
        {
            return Err(format!("INV-MEMBER: {name} is registered with an older copy of its folder"));
        }

        let first_boot = *self.boots.entry((node_id, incarnation.0)).or_insert(boot_number);
        if first_boot != boot_number {
            return Err(format!(
                "INV-FENCE: {name} has incarnation {incarnation} in boot {boot_number} and had it in boot {first_boot}"
            ));
        }
        Ok(())
    }
}
