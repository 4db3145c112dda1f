//! Log matching: two logs with an entry of the same index and leadership are identical up to that entry.
//!
//! The check is by induction: equal entries have equal predecessors.
//!
//! *Source*: Raft paper, fig. 3, Log Matching.

use std::collections::BTreeMap;

use hearth_cluster::sim::LeaderView;
use hearth_proto::GroupId;

use crate::invariants::GROUPS;
use crate::world::World;

/// The digest of an entry, and the leadership of its predecessor if that is known.
type EntryContent = (u64, Option<LeaderView>);

/// The index of an entry, and the leadership that created it.
type EntryId = (u64, LeaderView);

/// Every entry found in any log.
#[derive(Default)]
pub(in crate::invariants) struct LogMatching {
    entries: BTreeMap<(GroupId, u64, LeaderView), EntryContent>,
    /// For each log: the index from which it has to be read again, and the entries found there last time.
    checked: BTreeMap<(usize, u8, GroupId), (u64, Vec<EntryId>)>,
}

impl LogMatching {
    pub(in crate::invariants) fn check(&mut self, world: &World) -> Result<(), String> {
        for machine in world.directory_machines() {
            for group in GROUPS {
                let applied =
                    machine.cluster().and_then(|cluster| cluster.records_applied(group)).unwrap_or(0);
                let checked =
                    self.checked.entry((machine.index, machine.folder_number(), group)).or_default();
                let log = machine.disk.entries(group, checked.0);
                let log = log.map_err(|error| format!("log: {}, group {group}: {error}", machine.name))?;
                let ids: Vec<_> = log.iter().map(|entry| (entry.index, entry.leader)).collect();
                if ids == checked.1 {
                    continue;
                }
                let mut previous: Option<EntryId> = None;
                for entry in &log {
                    let follows =
                        previous.filter(|(index, _)| index + 1 == entry.index).map(|(_, leader)| leader);
                    if previous.is_some() && follows.is_none() {
                        return Err(format!(
                            "log: {}, group {group}: an entry is missing before {}",
                            machine.name, entry.index
                        ));
                    }
                    let key = (group, entry.index, entry.leader);
                    let known = self.entries.entry(key).or_insert((entry.digest, follows));
                    let same_before = known.1.is_none() || follows.is_none() || known.1 == follows;
                    if known.0 != entry.digest || !same_before {
                        return Err(format!(
                            "log matching: group {group}: {} has {entry:?} after {follows:?}, another log has {known:?}",
                            machine.name
                        ));
                    }
                    known.1 = known.1.or(follows);
                    previous = Some((entry.index, entry.leader));
                }
                // Applied entries do not change, so the next check begins with the last of them.
                let from = applied.max(checked.0);
                let rest = ids.into_iter().filter(|(index, _)| *index >= from).collect();
                *checked = (from, rest);
            }
        }
        Ok(())
    }
}
