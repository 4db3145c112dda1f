//! The invariants of the simulation: one for each release, and several for the cluster at rest.

use std::time::Duration;

use hearth_proto::{BlockDelta, BlockId};
use hearth_store::{EvictionReason, RankedBlock, Store};

use super::{SimulatedPoolNode, World};

/// Time after the last request in which all transfers and exchanges of ranks end.
const REST: Duration = Duration::from_secs(20);
/// Difference up to which two ages count as equal. Transfers take time, and ages are rounded.
const AGE_TOLERANCE_MS: u64 = 1_500;

/// Checks that each block which a node has released is, or was, on another node and in the directory (INV-ACK).
pub(super) fn check_releases(world: &World, node: &SimulatedPoolNode, deltas: &[BlockDelta]) {
    for delta in deltas.iter().filter(|delta| !delta.added) {
        let id = &delta.id;
        if !matches!(reason_of(node.store(), id), Some(EvictionReason::Moved | EvictionReason::CopyUnused)) {
            continue;
        }
        let state = world.state();
        let others: Vec<&Store> = state
            .nodes
            .iter()
            .filter(|other| other.record.node_id != node.host().id.0)
            .map(|other| &other.store)
            .collect();
        // Another node may have evicted its copy by now, or a client may have removed it.
        let was_dropped = others.iter().any(|store| {
            matches!(reason_of(store, id), Some(EvictionReason::LowestRank(_) | EvictionReason::Removed))
        });
        let is_stored = others.iter().any(|store| store.contains(id).any());
        let is_listed =
            state.directory.get(id).is_some_and(|nodes| nodes.iter().any(|other| *other != node.host().id));
        drop(state);
        if !was_dropped && !is_stored {
            world.fail(format!("INV-ACK: node {} has released the last copy of {}", node.host().id, id.key));
        } else if !was_dropped && !is_listed {
            world.fail(format!(
                "a lookup finds no copy of {}, which node {} has released",
                id.key,
                node.host().id
            ));
        }
    }
}

/// Lets the cluster come to rest, and checks its blocks.
pub(in crate::simulation) async fn check_at_rest(world: &World) {
    tokio::time::sleep(REST).await;
    let state = world.state();
    let nodes: Vec<SimulatedPoolNode> = state
        .nodes
        .iter()
        .filter_map(|node| node.process.as_ref())
        .map(|process| process.pool.clone())
        .collect();
    let used_at = state.used_at.clone();
    let removed = state.removed.clone();
    drop(state);
    // A lost message or a stopped node may leave a copy with an older rank, or one that was to be withdrawn.
    let is_undisturbed = world.disturbances.loss == 0.0 && world.scenario.events.is_empty();
    for (id, used_at) in used_at {
        let copies: Vec<RankedBlock> = nodes.iter().filter_map(|node| node.store().ranked(&id)).collect();
        let idle_ms = used_at.elapsed().as_millis() as u64;
        if let Some(copy) = copies.iter().find(|copy| copy.rank.idle_ms + AGE_TOLERANCE_MS < idle_ms) {
            world.fail(format!(
                "INV-RANK: {} was used {idle_ms} ms ago, but a copy has {:?}",
                id.key, copy.rank
            ));
        }
        if !is_undisturbed {
            continue;
        }
        if removed.contains(&id) && !copies.is_empty() {
            world.fail(format!("the removed block {} has returned", id.key));
        }
        if !world.disturbances.has_remote_reads {
            check_equal_ranks(world, &copies);
        }
    }
}

/// Checks that as many copies as the policy requires have the latest use (INV-RANK).
fn check_equal_ranks(world: &World, copies: &[RankedBlock]) {
    let mut ages_ms: Vec<u64> = copies.iter().map(|copy| copy.rank.idle_ms).collect();
    ages_ms.sort_unstable();
    ages_ms.truncate(world.scenario.replicas as usize);
    if let [youngest, .., oldest] = ages_ms[..]
        && oldest > youngest + AGE_TOLERANCE_MS
    {
        world.fail(format!("INV-RANK: the replicas of {} have the ages {ages_ms:?} ms", copies[0].id.key));
    }
}

fn reason_of(store: &Store, id: &BlockId) -> Option<EvictionReason> {
    store.eviction_records(&[*id]).pop().flatten().map(|record| record.reason)
}
