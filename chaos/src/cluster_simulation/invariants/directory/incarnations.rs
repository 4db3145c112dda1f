//! Monotonic incarnations: a node's incarnation never decreases in any copy of the control state, and every boot of a
//! node has a new one (INV-FENCE).

use std::collections::BTreeMap;

use hearth_proto::NodeId;

use crate::invariants::NodeView;

/// The latest incarnation of each node in the state of each boot of each machine.
#[derive(Default)]
pub(in crate::invariants) struct IncarnationsGrow {
    known: BTreeMap<(usize, u8, NodeId), u64>,
    /// The boot that was registered with each incarnation of each node.
    boots: BTreeMap<(NodeId, u64), u8>,
    /// The last registered boot of each node, with the start count of its folder.
    starts: BTreeMap<NodeId, (u8, u64)>,
}

impl IncarnationsGrow {
    pub(in crate::invariants) fn check(&mut self, nodes: &[NodeView]) -> Result<(), String> {
        for node in nodes {
            let (machine, boot) = (node.machine.index, node.machine.boot_number());
            for (of, incarnation) in node.cluster.incarnations() {
                let known = self.known.entry((machine, boot, of)).or_insert(incarnation);
                if *known > incarnation {
                    let name = &node.machine.name;
                    return Err(format!(
                        "INV-FENCE: on {name} node {of} went from incarnation {known} to {incarnation}"
                    ));
                }
                *known = incarnation;
            }
            let Some(incarnation) = node.cluster.incarnation() else { continue };
            let start_count = node.machine.start_count();
            let before = self.starts.insert(node.cluster.node_id(), (boot, start_count));
            if before.is_some_and(|(other, count)| other != boot && count >= start_count) {
                let name = &node.machine.name;
                return Err(format!("INV-MEMBER: {name} is registered with an older copy of its folder"));
            }
            let first = *self.boots.entry((node.cluster.node_id(), incarnation.0)).or_insert(boot);
            if first != boot {
                let name = &node.machine.name;
                return Err(format!(
                    "INV-FENCE: {name} has incarnation {incarnation} in boot {boot} and had it in boot {first}"
                ));
            }
        }
        Ok(())
    }
}
