//! Linearizable reads: the result contains every write that was acknowledged before the read started (INV-LINEAR).
//!
//! The result is the state after an entry that a node has applied and that is not older than those writes. A read with a
//! minimum index reflects at least that entry.
//!
//! *Source*: Herlihy and Wing, "Linearizability: A Correctness Condition for Concurrent Objects", TOPLAS 1990; Ongaro,
//! "Consensus: Bridging Theory and Practice", section 6.4 (ReadIndex);
//! docs/internals/raft.md.

use hearth_proto::{GroupId, NamespaceId, v1};

use super::applied_log::AppliedLog;
use super::retention::{NamespaceHistory, NamespaceState};
use crate::workload::{LogIndexes, ReadFreshness, ReadRecord, ReadResult};
use crate::world::World;

/// Checks that each of the completed `reads` has returned a state that is as new as its freshness requires.
pub(super) fn check(
    world: &World,
    reads: &[ReadRecord],
    applied_log: &AppliedLog,
    namespaces: &NamespaceHistory,
) -> Result<(), String> {
    for read in reads {
        let checked = match &read.result {
            ReadResult::Lookup(index) => check_lookup(*index, &read.freshness, applied_log),
            ReadResult::Pins(pins) => check_pins(pins, &read.freshness, namespaces),
        };
        if let Err(problem) = checked {
            let name = &world.machines[read.machine].name;
            return Err(format!("INV-LINEAR: read: {problem}; {name} returned {read:?}"));
        }
    }
    Ok(())
}

/// Checks that `index`, the last directory entry that a lookup reflects, is as new as `freshness` requires, and that some
/// node has applied that entry.
fn check_lookup(index: u64, freshness: &ReadFreshness, applied_log: &AppliedLog) -> Result<(), String> {
    let index_min = match freshness {
        ReadFreshness::Any => 0,
        ReadFreshness::AtLeast(index_min) => *index_min,
        ReadFreshness::Linearizable(acknowledged) => latest_index(acknowledged, GroupId::DIRECTORY),
    };
    if index < index_min {
        return Err(format!("it reflects entry {index}, the minimum is {index_min}"));
    }

    let last_index = applied_log.last_index(GroupId::DIRECTORY);
    if index > last_index {
        return Err(format!("it reflects entry {index}, the last applied one is {last_index}"));
    }
    Ok(())
}

/// Checks that a linearizable list of pins shows the state after the last acknowledged entry, or after a later one.
fn check_pins(
    pins: &v1::ListPinsResponse,
    freshness: &ReadFreshness,
    namespaces: &NamespaceHistory,
) -> Result<(), String> {
    let ReadFreshness::Linearizable(acknowledged) = freshness else { return Ok(()) };
    let index_min = latest_index(acknowledged, GroupId::CONTROL);
    let is_explained = namespaces.states_from(index_min).iter().any(|state| shows_state(pins, state));
    if !is_explained {
        return Err(format!("no state from entry {index_min} on has these pins"));
    }
    Ok(())
}

/// Returns the latest index of `group` in `acknowledged`, or 0 if no client had received one.
fn latest_index(acknowledged: &LogIndexes, group: GroupId) -> u64 {
    acknowledged.get(&group).copied().unwrap_or(0)
}

/// Whether `response` has the time of `state`, and the pins, pinned bytes and quota of the default namespace in `state`.
fn shows_state(response: &v1::ListPinsResponse, state: &NamespaceState) -> bool {
    let namespace = NamespaceId::DEFAULT.0;
    response.time_ms == state.time_ms
        && response.pinned_bytes == state.pinned_bytes(namespace)
        && Some(response.pin_quota_bytes) == state.quota(namespace)
        && response.pins == state.list_pins(namespace)
}
