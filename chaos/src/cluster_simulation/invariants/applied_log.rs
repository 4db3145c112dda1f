//! The result of each committed entry, as reported by the first node that applied it.
//!
//! Other invariants are checked against it; it is not an invariant itself.

use std::collections::BTreeMap;

use hearth_cluster::sim::AppliedView;
use hearth_proto::GroupId;
use hearth_proto::v1::command::Body;
use hearth_proto::v1::outcome::Kind;

use crate::world::AppliedEvent;

/// The applied entries of all groups, by index.
#[derive(Default)]
pub(super) struct AppliedLog {
    entries: BTreeMap<(GroupId, u64), AppliedEntry>,
}

/// An entry with its result on the first node that applied it.
pub(super) struct AppliedEntry {
    pub(super) applied: AppliedView,
    /// Index of the machine that applied the entry first.
    pub(super) machine: usize,
}

impl AppliedEntry {
    pub(super) fn body(&self) -> Option<&Body> {
        self.applied.command.as_ref()?.body.as_ref()
    }

    pub(super) fn outcome(&self) -> Option<&Kind> {
        self.applied.outcome.kind.as_ref()
    }

    /// The replicated time after the entry.
    pub(super) fn time_ms(&self) -> u64 {
        self.applied.time_ms
    }

    /// Whether the entry has a command. Only such an entry advances the replicated time, and thereby ends expired claims
    /// and pins.
    pub(super) fn advances_time(&self) -> bool {
        self.applied.command.is_some()
    }
}

impl AppliedLog {
    /// Records the result of each entry in `events`, unless a result of that entry is recorded already.
    pub(super) fn add(&mut self, events: &[AppliedEvent]) {
        for AppliedEvent { machine, applied } in events {
            self.entries
                .entry((applied.group, applied.index))
                .or_insert_with(|| AppliedEntry { applied: applied.clone(), machine: *machine });
        }
    }

    pub(super) fn entry(&self, group: GroupId, index: u64) -> Option<&AppliedEntry> {
        self.entries.get(&(group, index))
    }

    /// Returns the entries of a group with their indexes, from `from` up to the first gap.
    pub(super) fn entries_from(
        &self,
        group: GroupId,
        from: u64,
    ) -> impl Iterator<Item = (u64, &AppliedEntry)> {
        (from..).map_while(move |index| self.entry(group, index).map(|entry| (index, entry)))
    }

    /// Returns the highest log index that any node has applied in a group.
    pub(super) fn last_index(&self, group: GroupId) -> u64 {
        let mut group_entries = self.entries.range((group, 0)..=(group, u64::MAX));
        group_entries.next_back().map_or(0, |(_, entry)| entry.applied.index)
    }
}
