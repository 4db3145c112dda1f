//! Leader completeness: a leader has every entry that was committed before its term.
//!
//! *Source*: Raft paper, fig. 3, Leader Completeness.

use std::collections::BTreeSet;

use hearth_cluster::sim::{GroupView, LeaderView};
use hearth_proto::GroupId;

use super::committed_entries::CommittedLog;
use crate::invariants::NodeView;

/// The leaderships that were checked.
#[derive(Default)]
pub(in crate::invariants) struct LeaderCompleteness {
    checked: BTreeSet<(GroupId, LeaderView)>,
}

impl LeaderCompleteness {
    /// Checks that each new leader has the last committed entry of its group.
    pub(in crate::invariants) fn check(
        &mut self,
        nodes: &[NodeView],
        committed: &CommittedLog,
    ) -> Result<(), String> {
        for node in nodes {
            for view in &node.groups {
                self.check_group(node, view, committed)?;
            }
        }
        Ok(())
    }

    /// Checks that a node that has newly become the leader of a group has the last committed entry.
    fn check_group(
        &mut self,
        node: &NodeView,
        view: &GroupView,
        committed: &CommittedLog,
    ) -> Result<(), String> {
        let Some(leadership) = view.leads else { return Ok(()) };
        let Some(last) = committed.last_entry(view.group) else { return Ok(()) };
        // A deposed leader that has not learned about its successor may be missing the successor's entries.
        if last.leader > leadership {
            return Ok(());
        }
        let is_new = self.checked.insert((view.group, leadership));
        if !is_new {
            return Ok(());
        }

        let log = node.machine.disk.entries(view.group, last.index)?;
        let is_in_log =
            log.first().is_some_and(|entry| entry.leader == last.leader && entry.index == last.index);
        // A snapshot may have replaced an applied entry in the log.
        let is_applied = view.applied.is_some_and(|(applied_index, _)| applied_index >= last.index);
        if !is_in_log && !is_applied {
            let name = &node.machine.name;
            return Err(format!("leader completeness: {name} is leader {leadership:?} and lacks {last:?}"));
        }
        Ok(())
    }
}
