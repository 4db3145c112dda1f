//! State machine safety: nodes that have applied the same entries have identical states.
//!
//! *Source*: Raft paper, section 5.3; docs/internals/raft.md.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use hearth_cluster::sim::GroupView;
use hearth_proto::GroupId;

use crate::invariants::NodeView;
use crate::world::machine::Boot;

/// The state of each group after each entry.
#[derive(Default)]
pub(in crate::invariants) struct StateMachineSafety {
    states: BTreeMap<(GroupId, u64), FirstState>,
    /// The index of the last entry that was checked in each boot and group.
    last_checked: BTreeMap<(Boot, GroupId), u64>,
}

/// The state after an entry, on the first node that was observed with it.
struct FirstState {
    digest: u64,
    machine_name: String,
}

impl StateMachineSafety {
    /// Checks that each node's state of each group equals that of all nodes that were observed after the same entry.
    pub(in crate::invariants) fn check(&mut self, nodes: &[NodeView]) -> Result<(), String> {
        for node in nodes {
            for view in &node.groups {
                self.check_group(node, view)?;
            }
        }
        Ok(())
    }

    /// Compares a node's state of a group with the first state that was observed after the same entry.
    fn check_group(&mut self, node: &NodeView, view: &GroupView) -> Result<(), String> {
        let group = view.group;
        let Some((applied_index, _)) = view.applied else { return Ok(()) };
        let checked_before = self.last_checked.insert((node.machine.boot(), group), applied_index);
        if checked_before == Some(applied_index) {
            return Ok(());
        }

        let (Some(index), records) = node.cluster.records(group) else { return Ok(()) };
        let mut hasher = DefaultHasher::new();
        records.hash(&mut hasher);
        let digest = hasher.finish();

        let name = &node.machine.name;
        let first = self
            .states
            .entry((group, index))
            .or_insert_with(|| FirstState { digest, machine_name: name.clone() });
        if first.digest != digest {
            return Err(format!(
                "state machine safety: group {group}: after entry {index} the states of {name} and {} differ",
                first.machine_name
            ));
        }
        Ok(())
    }
}
