//! Log matching: two logs with an entry of the same index and leadership are identical up to that entry.
//!
//! The check is by induction: equal entries have equal predecessors.
//!
//! *Source*: Raft paper, fig. 3, Log Matching.

use std::collections::BTreeMap;

use hearth_cluster::sim::{EntryView, LeaderView};
use hearth_proto::GroupId;

use crate::invariants::GROUPS;
use crate::world::World;
use crate::world::machine::Machine;

/// Every entry found in any log.
#[derive(Default)]
pub(in crate::invariants) struct LogMatching {
    entries: BTreeMap<(GroupId, EntryId), EntryContent>,
    tails: BTreeMap<LogId, LogTail>,
}

/// What identifies an entry within its group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct EntryId {
    index: u64,
    /// The leadership that created the entry.
    leader: LeaderView,
}

/// What all entries with one id must have in common.
struct EntryContent {
    digest: u64,
    /// The leadership that created the entry before this one, if any log has shown it.
    previous_leader: Option<LeaderView>,
}

/// One group's log in one data directory on one machine.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct LogId {
    machine: usize,
    folder_number: u8,
    group: GroupId,
}

/// The end of a log, which may still change and is read again at each check.
#[derive(Default)]
struct LogTail {
    from_index: u64,
    /// The entries that the last check found there.
    ids: Vec<EntryId>,
}

impl LogMatching {
    /// Checks that the new entries in the logs on all disks match the entries with the same id in all other logs.
    pub(in crate::invariants) fn check(&mut self, world: &World) -> Result<(), String> {
        for machine in world.directory_machines() {
            for group in GROUPS {
                self.check_log(machine, group)?;
            }
        }
        Ok(())
    }

    /// Reads the end of a machine's log for `group`, from the last entry that was applied at an earlier check. If that part
    /// has changed, compares its entries with those of all other logs.
    fn check_log(&mut self, machine: &Machine, group: GroupId) -> Result<(), String> {
        let applied_index = machine.cluster().and_then(|cluster| cluster.records_applied(group)).unwrap_or(0);
        let log_id = LogId { machine: machine.index, folder_number: machine.folder_number(), group };
        let tail = self.tails.entry(log_id).or_default();
        let log = machine.disk.entries(group, tail.from_index);
        let log = log.map_err(|error| format!("log: {}, group {group}: {error}", machine.name))?;
        let mut ids: Vec<EntryId> = log.iter().map(EntryId::of).collect();
        if ids == tail.ids {
            return Ok(());
        }

        // Applied entries do not change, so the next check starts with the last of them.
        let from_index = applied_index.max(tail.from_index);
        ids.retain(|id| id.index >= from_index);
        *tail = LogTail { from_index, ids };

        self.add_entries(&machine.name, group, &log)
    }

    /// Records consecutive entries from the log of the machine `name`. Fails if they have a gap, or if an entry with the
    /// same id in another log has another content or predecessor.
    fn add_entries(&mut self, name: &str, group: GroupId, log: &[EntryView]) -> Result<(), String> {
        let mut previous: Option<&EntryView> = None;
        for entry in log {
            if previous.is_some_and(|previous| previous.index + 1 != entry.index) {
                return Err(format!(
                    "log: {name}, group {group}: an entry is missing before {}",
                    entry.index
                ));
            }

            let previous_leader = previous.map(|previous| previous.leader);
            let content = EntryContent { digest: entry.digest, previous_leader };
            let seen = self.entries.entry((group, EntryId::of(entry))).or_insert(content);
            let has_other_predecessor = match (seen.previous_leader, previous_leader) {
                (Some(seen_leader), Some(leader)) => seen_leader != leader,
                _ => false,
            };
            if seen.digest != entry.digest || has_other_predecessor {
                return Err(format!(
                    "log matching: group {group}: {name} has {entry:?} after {previous_leader:?}, another log has ({}, {:?})",
                    seen.digest, seen.previous_leader
                ));
            }

            if seen.previous_leader.is_none() {
                seen.previous_leader = previous_leader;
            }
            previous = Some(entry);
        }
        Ok(())
    }
}

impl EntryId {
    fn of(entry: &EntryView) -> Self {
        Self { index: entry.index, leader: entry.leader }
    }
}
