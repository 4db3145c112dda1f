//! Replicated time: it never decreases, and after an entry it is the same on every node, independently of their clocks
//! (INV-LINEAR, INV-PIN).
//!
//! *Source*: docs/internals/raft.md: the leader puts a timestamp into the command, and expiry is replicated state.

use std::collections::BTreeMap;

use hearth_proto::GroupId;

use super::applied_log::AppliedLog;
use super::{GROUPS, NodeView};
use crate::world::machine::Boot;
use crate::world::{AppliedEvent, World};

/// What was observed of the replicated time.
#[derive(Default)]
pub(super) struct ReplicatedTime {
    progress: BTreeMap<GroupId, GroupProgress>,
    /// The latest time of each group in each boot.
    latest_ms_by_boot: BTreeMap<(Boot, GroupId), u64>,
}

/// How far the log of a group was checked.
#[derive(Default)]
struct GroupProgress {
    next_index: u64,
    /// The time after the last entry that was checked.
    time_ms: u64,
}

impl ReplicatedTime {
    /// Checks that all nodes agree on the time after each entry in `events`, and that the time has gone back neither in
    /// a log nor on a node.
    pub(super) fn check(
        &mut self,
        world: &World,
        nodes: &[NodeView],
        events: &[AppliedEvent],
        applied_log: &AppliedLog,
    ) -> Result<(), String> {
        for event in events {
            check_same_time(world, event, applied_log)?;
        }
        for group in GROUPS {
            self.check_log(group, applied_log)?;
        }
        for node in nodes {
            self.check_node(node)?;
        }
        Ok(())
    }

    /// Checks that no new entry of a group sets the time back.
    fn check_log(&mut self, group: GroupId, applied_log: &AppliedLog) -> Result<(), String> {
        let progress = self.progress.entry(group).or_default();
        for (index, entry) in applied_log.entries_from(group, progress.next_index) {
            let before_ms = progress.time_ms;
            let time_ms = entry.time_ms();
            if time_ms < before_ms {
                return Err(format!(
                    "replicated time: group {group}: it went from {before_ms} back to {time_ms} at entry {index}"
                ));
            }
            *progress = GroupProgress { next_index: index + 1, time_ms };
        }
        Ok(())
    }

    /// Checks that the time on a node has not gone back since the last check in the same boot.
    fn check_node(&mut self, node: &NodeView) -> Result<(), String> {
        for group in GROUPS {
            let time_ms = node.cluster.replicated_time_ms(group);
            let before_ms = self.latest_ms_by_boot.insert((node.machine.boot(), group), time_ms).unwrap_or(0);
            if time_ms < before_ms {
                let name = &node.machine.name;
                return Err(format!(
                    "replicated time: group {group}: on {name} it went from {before_ms} back to {time_ms}"
                ));
            }
        }
        Ok(())
    }
}

/// Checks that the time after an entry is the same as on the first node that applied the entry.
fn check_same_time(world: &World, event: &AppliedEvent, applied_log: &AppliedLog) -> Result<(), String> {
    let applied = &event.applied;
    let Some(first) = applied_log.entry(applied.group, applied.index) else { return Ok(()) };
    if first.time_ms() != applied.time_ms {
        return Err(format!(
            "replicated time: group {}: after entry {} it is {} on {} and {} on {}",
            applied.group,
            applied.index,
            applied.time_ms,
            world.machines[event.machine].name,
            first.time_ms(),
            world.machines[first.machine].name
        ));
    }
    Ok(())
}
