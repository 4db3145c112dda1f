//! Linearizable reads: the result contains every write that was acknowledged before the read began (INV-LINEAR).
//!
//! It is the state after an entry that a node has applied and that is not older than those writes. A read with a
//! minimum index reflects at least that entry.
//!
//! *Source*: Herlihy and Wing, "Linearizability: A Correctness Condition for Concurrent Objects", TOPLAS 1990; Ongaro,
//! "Consensus: Bridging Theory and Practice", section 6.4 (ReadIndex);
//! docs/adr/0018-linearizable-reads-without-leases.md.

use hearth_proto::{GroupId, v1};

use super::applied_log::AppliedLog;
use super::retention::{NamespaceHistory, NamespaceState};
use crate::workload::{LogIndexes, ReadFreshness, ReadRecord, ReadResult};
use crate::world::World;

/// Checks the results of completed reads.
pub(super) fn check(
    world: &World,
    reads: &[ReadRecord],
    applied_log: &AppliedLog,
    namespaces: &NamespaceHistory,
) -> Result<(), String> {
    for read in reads {
        check_read(read, applied_log, namespaces).map_err(|what| {
            format!("INV-LINEAR: read: {what}; {} returned {read:?}", world.machines[read.machine].name)
        })?;
    }
    Ok(())
}

fn check_read(
    read: &ReadRecord,
    applied_log: &AppliedLog,
    namespaces: &NamespaceHistory,
) -> Result<(), String> {
    let index_min = |indexes: &LogIndexes, group: GroupId| indexes.get(&group).copied().unwrap_or(0);
    match (&read.result, &read.freshness) {
        (ReadResult::Lookup(index), freshness) => {
            let index_min = match freshness {
                ReadFreshness::Any => 0,
                ReadFreshness::AtLeast(index) => *index,
                ReadFreshness::Linearizable(indexes) => index_min(indexes, GroupId::DIRECTORY),
            };
            let last = applied_log.last_index(GroupId::DIRECTORY);
            match index {
                index if *index < index_min => {
                    Err(format!("it reflects entry {index}, the minimum is {index_min}"))
                }
                index if *index > last => {
                    Err(format!("it reflects entry {index}, the last applied one is {last}"))
                }
                _ => Ok(()),
            }
        }
        (ReadResult::Pins(found), ReadFreshness::Linearizable(indexes)) => {
            let index_min = index_min(indexes, GroupId::CONTROL);
            match namespaces.states_from(index_min).iter().any(|state| is_state(state, found)) {
                true => Ok(()),
                false => Err(format!("no state from entry {index_min} on has these pins")),
            }
        }
        (ReadResult::Pins(_), _) => Ok(()),
    }
}

fn is_state(state: &NamespaceState, found: &v1::ListPinsResponse) -> bool {
    (state.time_ms, state.pinned_bytes(0), state.quota(0))
        == (found.time_ms, found.pinned_bytes, Some(found.pin_quota_bytes))
        && state.list_pins(0) == found.pins
}
