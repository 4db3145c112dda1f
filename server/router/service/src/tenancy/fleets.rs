//! Per-namespace fleets.
//!
//! Callers choose their request ids, session names and worker names, and they report the measurements from which a fleet
//! learns. In a shared fleet, one tenant could therefore influence another tenant's placements.

use std::collections::{BTreeMap, BinaryHeap};
use std::sync::Arc;

use hearth_proto::NamespaceId;
use hearth_proto::limits::SharedUse;
use hearth_router::placement::PlacementSettings;
use hearth_router::workers::Fleet;
use parking_lot::Mutex;

/// The fleets of the namespaces that have used the router.
#[derive(Default)]
pub(crate) struct Fleets(Mutex<BTreeMap<NamespaceId, Arc<Mutex<Fleet>>>>);

impl Fleets {
    /// Returns the fleet of a namespace, which is empty at first.
    pub(crate) fn of(&self, namespace: NamespaceId) -> Arc<Mutex<Fleet>> {
        let mut fleets = self.0.lock();
        let fleet = fleets
            .entry(namespace)
            .or_insert_with(|| Arc::new(Mutex::new(Fleet::new(PlacementSettings::default()))));
        Arc::clone(fleet)
    }

    /// Removes the fleets of the namespaces for which `keep` returns false.
    pub(crate) fn retain(&self, keep: impl Fn(NamespaceId) -> bool) {
        self.0.lock().retain(|namespace, _| keep(*namespace));
    }

    /// Returns the number of live reservations in all fleets.
    pub(crate) fn reservation_count(&self) -> usize {
        self.all().iter().map(|fleet| fleet.lock().reservation_count()).sum()
    }

    /// Forgets the oldest sessions of the fleets with the most sessions, until all fleets together have `sessions_max`.
    /// Sessions do not expire, so every fleet would otherwise grow to its own limit (INV-BOUND).
    pub(crate) fn limit_sessions(&self, sessions_max: usize) {
        let fleets = self.all();
        let counts = fleets.iter().map(|fleet| fleet.lock().session_count());
        let mut largest: BinaryHeap<(usize, usize)> = counts.zip(0..).collect();
        let total: usize = largest.iter().map(|(count, _)| count).sum();
        for _ in sessions_max..total {
            let (count, index) = largest.pop().expect("a fleet has sessions");
            fleets[index].lock().forget_oldest_session();
            largest.push((count - 1, index));
        }
    }

    /// Stops or resumes each fleet's growth, so that all fleets share a limit of `entries_max` workers and reservations.
    pub(crate) fn limit_entries(&self, entries_max: usize, now_ms: u64) {
        let fleets = self.all();
        let mut counts = Vec::new();
        for fleet in &fleets {
            counts.push(fleet.lock().count_entries(now_ms));
        }
        let total = counts.iter().sum();
        for (fleet, own) in fleets.iter().zip(counts) {
            fleet.lock().set_full(!SharedUse { own, total }.allows(1, entries_max));
        }
    }

    fn all(&self) -> Vec<Arc<Mutex<Fleet>>> {
        self.0.lock().values().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use hearth_router::placement::WorkerId;
    use hearth_router::workers::{FamilyId, SessionTurn, WorkerRef, WorkerReport};

    use super::*;

    #[test]
    fn only_a_fleet_beyond_its_part_of_the_limit_stops_growing() {
        let fleets = Fleets::default();
        let add_workers = |namespace, ids: std::ops::Range<u64>| {
            let fleet = fleets.of(NamespaceId(namespace));
            for id in ids {
                let worker = WorkerRef { id: WorkerId(id), family: FamilyId(0) };
                fleet.lock().apply_report(worker, &WorkerReport::default(), 0);
            }
            fleet.lock().count_entries(0)
        };
        assert_eq!([add_workers(1, 0..160), add_workers(2, 0..1)], [161, 2]);
        fleets.limit_entries(160, 0);
        assert_eq!([add_workers(1, 160..165), add_workers(2, 1..6)], [161, 7]);
    }

    #[test]
    fn the_namespaces_with_the_most_sessions_lose_theirs_first() {
        let fleets = Fleets::default();
        let namespaces = [1, 2, 3].map(NamespaceId);
        for (namespace, count) in namespaces.into_iter().zip([500, 10, 80]) {
            for session in 0..count {
                fleets.of(namespace).lock().record_turn(session, SessionTurn::on(WorkerId(1)));
            }
        }
        fleets.limit_sessions(110);
        assert_eq!(namespaces.map(|namespace| fleets.of(namespace).lock().session_count()), [50, 10, 50]);
    }
}
