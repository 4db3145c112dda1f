//! The simulation's invariant checks: one for each release, and several for the cluster at rest.

use std::time::Duration;

use hearth_proto::{BlockDelta, BlockId, NodeId};
use hearth_store::{AgedBlock, EvictionReason, Store};

use super::{REPAIR_GRACE, SimulatedPoolNode, World};

/// Time after the last request for all transfers and eviction rank exchanges to finish.
const REST: Duration = Duration::from_secs(20);
const _: () = assert!(
    REPAIR_GRACE.as_millis() < REST.as_millis(),
    "the repairs after the last event begin within the rest"
);
/// Difference up to which two ages count as equal. Transfers take time, and ages are rounded.
const AGE_TOLERANCE_MS: u64 = 1_500;

/// Checks that each block which a node has released is, or was, on another node and in the directory (INV-ACK).
pub(super) fn check_releases(world: &World, node: &SimulatedPoolNode, deltas: &[BlockDelta]) {
    for delta in deltas.iter().filter(|delta| !delta.added) {
        let reason = reason_of(node.store(), &delta.id);
        if matches!(reason, Some(EvictionReason::Moved | EvictionReason::CopyUnused)) {
            check_release(world, node.host().id, &delta.id);
        }
    }
}

/// Records a violation if the node `source` has released a block that no other node stores, or that the directory lists
/// on no other node.
fn check_release(world: &World, source: NodeId, id: &BlockId) {
    let state = world.state();
    let other_nodes = state.nodes.iter().filter(|node| node.record.node_id != source.0);
    let other_stores: Vec<&Store> = other_nodes.map(|node| &node.store).collect();
    // Another node may have evicted its copy by now, or a client may have removed it.
    let was_dropped = other_stores.iter().any(|store| {
        matches!(reason_of(store, id), Some(EvictionReason::LowestRank(_) | EvictionReason::Removed))
    });
    if was_dropped {
        return;
    }
    let is_stored = other_stores.iter().any(|store| store.contains(id).any());
    let is_listed = state.directory.get(id).is_some_and(|nodes| nodes.iter().any(|node| *node != source));
    drop(state);

    if !is_stored {
        world.fail(format!("INV-ACK: node {source} has released the last copy of {}", id.key));
    } else if !is_listed {
        world.fail(format!("a lookup finds no copy of {}, which node {source} has released", id.key));
    }
}

/// Waits until all transfers and eviction rank exchanges have finished, and records a violation if a copy seems more recently
/// used than its block was. In a run without faults, also checks that no removed block has returned, and that replicas have
/// equal ranks.
pub(in crate::simulation) async fn check_at_rest(world: &World) {
    tokio::time::sleep(REST).await;
    let state = world.state();
    let processes = state.nodes.iter().filter_map(|node| node.process.as_ref());
    let nodes: Vec<SimulatedPoolNode> = processes.map(|process| process.pool.clone()).collect();
    let used_at = state.used_at.clone();
    let removed = state.removed.clone();
    drop(state);

    // A lost message or a stopped node may leave a copy with an older rank, or one that was to be withdrawn.
    let is_undisturbed = world.disturbances.loss == 0.0 && world.scenario.events.is_empty();
    for (id, used_at) in used_at {
        let copies: Vec<AgedBlock> = nodes.iter().filter_map(|node| node.store().ranked(&id)).collect();
        let idle_ms = used_at.elapsed().as_millis() as u64;
        // No copy may be younger than the last request for its block.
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

/// Checks that one block's replicas agree on its last-use time (INV-RANK). Only the most recently used `copies` are compared,
/// as many as the policy requires, because surplus copies receive no eviction ranks.
fn check_equal_ranks(world: &World, copies: &[AgedBlock]) {
    let mut ages_ms: Vec<u64> = copies.iter().map(|copy| copy.rank.idle_ms).collect();
    ages_ms.sort_unstable();
    ages_ms.truncate(world.scenario.replicas as usize);
    if let [youngest, .., oldest] = ages_ms[..]
        && oldest > youngest + AGE_TOLERANCE_MS
    {
        world.fail(format!("INV-RANK: the replicas of {} have the ages {ages_ms:?} ms", copies[0].id.key));
    }
}

/// Why a store no longer has a block, if it remembers that.
fn reason_of(store: &Store, id: &BlockId) -> Option<EvictionReason> {
    store.eviction_records(&[*id]).pop().flatten().map(|record| record.reason)
}
