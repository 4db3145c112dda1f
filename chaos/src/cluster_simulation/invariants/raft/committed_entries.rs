//! Committed entries never change: every node applies the same entry at an index, in every boot.
//!
//! *Source*: Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm", fig. 3, State Machine
//! Safety: "if a server has applied a log entry at a given index to its state machine, no other server will ever
//! apply a different log entry for the same index".

use std::collections::BTreeMap;

use hearth_cluster::sim::{EntryView, GroupView};
use hearth_proto::GroupId;

use crate::invariants::NodeView;
use crate::world::machine::Boot;

/// The entries of all groups that some node has applied.
#[derive(Default)]
pub(in crate::invariants) struct CommittedLog {
    entries: BTreeMap<(GroupId, u64), EntryView>,
    /// The index of the last entry that was checked in each boot and group.
    last_checked: BTreeMap<(Boot, GroupId), u64>,
    snapshots_installed: u64,
}

impl CommittedLog {
    /// Records the entries that the nodes have applied since the last call, and checks that no two differ at the same
    /// index.
    pub(in crate::invariants) fn check(&mut self, nodes: &[NodeView]) -> Result<(), String> {
        for node in nodes {
            for view in &node.groups {
                self.check_group(node, view)?;
            }
        }
        Ok(())
    }

    /// Records the entries of one group that `node` has applied since the last check, reading them from its disk. Fails if
    /// one differs from the entry that was applied at its index before. Also counts the snapshots that the node has
    /// installed.
    fn check_group(&mut self, node: &NodeView, view: &GroupView) -> Result<(), String> {
        let Some((applied_index, leader)) = view.applied else { return Ok(()) };
        let key = (node.machine.boot(), view.group);
        let from_index = self.last_checked.get(&key).map_or(0, |index| index + 1);
        if applied_index < from_index {
            return Ok(());
        }
        self.last_checked.insert(key, applied_index);

        let name = &node.machine.name;
        let log = node.machine.disk.entries(view.group, from_index);
        let log = log.map_err(|error| format!("log: {name}, group {}: {error}", view.group))?;
        // Entries that a snapshot contains are not in the log. `state_machine_safety` compares the states.
        let has_gap = log.first().is_none_or(|first| first.index > from_index);
        let is_first_check_of_boot = from_index == 0;
        if has_gap && !is_first_check_of_boot {
            self.snapshots_installed += 1;
        }

        for entry in log.into_iter().take_while(|entry| entry.index <= applied_index) {
            if entry.index == applied_index && entry.leader != leader {
                return Err(format!(
                    "{name} applied entry {applied_index} of leader {leader:?}, and its log has {entry:?}"
                ));
            }
            self.add(view.group, entry, name)?;
        }
        Ok(())
    }

    /// Records an entry that the machine `name` has applied. Fails if another entry was applied at its index before.
    fn add(&mut self, group: GroupId, entry: EntryView, name: &str) -> Result<(), String> {
        let first = self.entries.entry((group, entry.index)).or_insert_with(|| entry.clone());
        if *first != entry {
            return Err(format!(
                "committed entries never change: group {group}: {name} applied {entry:?} where {first:?} was applied"
            ));
        }
        Ok(())
    }

    pub(in crate::invariants) fn entry(&self, group: GroupId, index: u64) -> Option<&EntryView> {
        self.entries.get(&(group, index))
    }

    /// Returns the last committed entry of a group.
    pub(in crate::invariants) fn last_entry(&self, group: GroupId) -> Option<&EntryView> {
        self.entries.range((group, 0)..=(group, u64::MAX)).next_back().map(|(_, entry)| entry)
    }

    pub(in crate::invariants) fn count(&self) -> u64 {
        self.entries.len() as u64
    }

    /// How often a node's log continued after a gap, which only a snapshot fills.
    pub(in crate::invariants) fn snapshots_installed(&self) -> u64 {
        self.snapshots_installed
    }
}
