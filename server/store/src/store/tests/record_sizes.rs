//! Tests of a small arena with several record sizes.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_proto::{AckLevel, BlockKind};
use tempfile::tempdir;
use tokio::task::JoinHandle;

use super::{BLOCK_BYTES, BLOCKS_PER_EXTENT, EXTENT_BYTES, bytes, get, id, put, put_shaped, shortly, soon};
use crate::{GetOutcome, Lease, ReserveError, SlotMut, Store, StoreConfig, Tiers};

const LARGE_BYTES: usize = 500_000;

/// A store without NVMe, with an arena of two extents.
fn small() -> Store {
    let config =
        StoreConfig { extent_bytes: EXTENT_BYTES as usize, ..StoreConfig::in_memory(2 * EXTENT_BYTES) };
    Store::open(config).unwrap().0
}

/// Fills the arena with leased blocks.
async fn fill(store: &Store) -> Vec<Lease> {
    let mut leases = Vec::new();
    for n in 0..2 * BLOCKS_PER_EXTENT {
        put(store, n, AckLevel::Host, soon()).await.unwrap();
        leases.push(store.get_host(&id(n)).unwrap());
    }
    leases
}

fn reserve(store: &Store, payload_len: usize) -> JoinHandle<Result<SlotMut, ReserveError>> {
    let store = store.clone();
    tokio::spawn(async move { store.reserve(payload_len, soon()).await })
}

/// Lets the other tasks run until they wait.
async fn yield_to_tasks() {
    for _ in 0..20 {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn long_blocks_replace_old_short_ones_in_any_layout() {
    const SHORT_COUNT: u64 = 8 * BLOCKS_PER_EXTENT;
    let config =
        StoreConfig { extent_bytes: EXTENT_BYTES as usize, ..StoreConfig::in_memory(8 * EXTENT_BYTES) };
    let (store, _) = Store::open(config).unwrap();
    // The depths scatter the order of eviction over the arena, and place all short blocks before the long ones.
    for n in 0..SHORT_COUNT {
        put_shaped(&store, n, BLOCK_BYTES, BlockKind::Segment, 1 + (n * 37 % 101) as u32).await;
    }
    for n in SHORT_COUNT..2 * SHORT_COUNT {
        put_shaped(&store, n, EXTENT_BYTES as usize / 4, BlockKind::Segment, 0).await;
    }
    let short_count = (0..SHORT_COUNT).filter(|n| store.contains(&id(*n)).host).count();
    assert_eq!(short_count, 0);
}

#[tokio::test]
async fn a_waiting_size_does_not_block_others() {
    let store = small();
    let mut leases = fill(&store).await;
    let large = reserve(&store, LARGE_BYTES);
    yield_to_tasks().await;
    let other = reserve(&store, BLOCK_BYTES);
    yield_to_tasks().await;
    drop(leases.pop());
    let slot = other.await.unwrap().unwrap();
    assert!(!large.is_finished());
    drop((slot, leases));
    large.await.unwrap().unwrap();
}

/// Every free slot is taken at once, so no extent is ever idle.
#[tokio::test]
async fn a_size_without_an_extent_eventually_gets_one() {
    let store = small();
    let mut slots = VecDeque::new();
    while let Ok(slot) = store.reserve(BLOCK_BYTES, Instant::now()).await {
        slots.push_back(slot);
    }
    let large = reserve(&store, LARGE_BYTES);
    yield_to_tasks().await;
    for _ in 0..4 * slots.len() {
        slots.pop_front();
        yield_to_tasks().await;
        slots.extend(store.reserve(BLOCK_BYTES, Instant::now()).await);
    }
    assert!(large.is_finished(), "the reservation waits for an idle extent");
    drop((slots, large.await.unwrap().unwrap()));
    assert_eq!(store.stats().host_used_bytes, 0, "INV-LEAK");
}

#[tokio::test]
async fn blocks_evicted_for_another_size_stay_readable() {
    let dir = tempdir().unwrap();
    let (store, _) = Store::open(super::config(&dir, 1, 4)).unwrap();
    let mut leases = Vec::new();
    for n in 0..BLOCKS_PER_EXTENT {
        put(&store, n, AckLevel::Durable, soon()).await.unwrap();
        leases.push(store.get_host(&id(n)).unwrap());
    }
    let large = reserve(&store, LARGE_BYTES);
    yield_to_tasks().await;
    assert_eq!(store.contains(&id(0)), Tiers { host: false, nvme: true });
    for (n, lease) in (0..).zip(&leases) {
        assert_eq!(**lease, *bytes(n), "block {n}");
    }
    drop(leases);
    drop(large.await.unwrap().unwrap());
    assert!(matches!(get(&store, 0).await, GetOutcome::Hit(lease) if *lease == *bytes(0)));
}

#[tokio::test]
async fn pinned_blocks_without_replicas_are_not_evicted() {
    let store = small();
    let leases = fill(&store).await;
    // One wherever the large block could be.
    for n in (0..2 * BLOCKS_PER_EXTENT).step_by(16) {
        store.pin(&id(n), Duration::from_secs(60), u64::MAX).unwrap();
    }
    assert_eq!(store.reserve(LARGE_BYTES, shortly()).await.unwrap_err(), ReserveError::Deadline);
    assert_eq!(store.stats().host_blocks, 2 * BLOCKS_PER_EXTENT);
    drop(leases);
}

#[tokio::test]
async fn cancelled_reservations_release_their_extent() {
    let store = small();
    let mut leases = fill(&store).await;
    let waiting = [(); 2].map(|()| reserve(&store, LARGE_BYTES));
    yield_to_tasks().await;
    let arena = Arc::clone(&store.core().arena);
    let is_reserved = || arena.space().lock().reserved_range().is_some();
    assert!(is_reserved());
    let [first, second] = waiting;
    first.abort();
    assert!(first.await.unwrap_err().is_cancelled());
    yield_to_tasks().await;
    assert!(is_reserved(), "the second one still waits");
    second.abort();
    assert!(second.await.unwrap_err().is_cancelled());
    assert!(!is_reserved());
    // This slot is in the extent that was to be drained.
    drop(leases.remove(0));
    drop(store.reserve(BLOCK_BYTES, soon()).await.unwrap());
    drop(leases);
}

#[tokio::test]
async fn sizes_without_an_extent_are_served_in_turn() {
    let store = small();
    let leases = fill(&store).await;
    let waiting = [LARGE_BYTES, 2 * BLOCK_BYTES].map(|len| reserve(&store, len));
    yield_to_tasks().await;
    drop(leases);
    for slot in waiting {
        drop(slot.await.unwrap().unwrap());
    }
    assert_eq!(store.stats().host_used_bytes, store.stats().host_blocks * 16_384);
}
