//! Puts while the disk is slower than the engines, or does not respond at all.

use std::time::Instant;

use hearth_proto::{AckLevel, Priority, Retention};
use tempfile::tempdir;

use crate::index::NvmeReplica;
use crate::store::tests::{BLOCKS_PER_EXTENT, id, open, put, put_with, soon};
use crate::{EvictionReason, Store, Tiers};

/// Extents of the arena. A quarter of it may be written at a time.
const ARENA_EXTENTS: u64 = 4;

fn sector_of(store: &Store, n: u64) -> u64 {
    match store.core().index.shard(&id(n)).get(&id(n)).map(|entry| entry.nvme()) {
        Some(NvmeReplica::Stored(sector)) => sector,
        other => panic!("block {n} is not on NVMe: {other:?}"),
    }
}

#[tokio::test]
async fn a_stalled_disk_refuses_no_put() {
    let dir = tempdir().unwrap();
    let (store, device) = open(&dir, ARENA_EXTENTS, 16);
    device.hold();
    let count = 3 * ARENA_EXTENTS * BLOCKS_PER_EXTENT;
    for n in 0..count {
        put(&store, n, AckLevel::Host, soon()).await.unwrap();
    }
    let stats = store.stats();
    assert_eq!(stats.puts, count);
    assert_eq!(
        stats.host_blocks,
        ARENA_EXTENTS * BLOCKS_PER_EXTENT,
        "memory is in use, whatever the disk does"
    );
    assert_eq!(stats.nvme_dropped_writes, count - stats.host_blocks);
    assert!(store.contains(&id(count - 1)).host, "the last put");
    let reasons: Vec<_> = store.eviction_records(&[id(100)]).into_iter().flatten().collect();
    assert_eq!(reasons[0].reason, EvictionReason::Unwritten(Priority::DEFAULT));
    device.release();
    store.flush().await;
    let stats = store.stats();
    assert_eq!((stats.pending_writes, stats.nvme_blocks), (0, stats.host_blocks), "{stats:?}");
}

#[tokio::test]
async fn a_block_that_a_put_waits_for_is_written() {
    let dir = tempdir().unwrap();
    let (store, device) = open(&dir, ARENA_EXTENTS, 16);
    device.hold();
    // The first extent is being written, so the next puts have to wait.
    for n in 0..2 * BLOCKS_PER_EXTENT {
        put(&store, n, AckLevel::Host, soon()).await.unwrap();
    }
    // One is new, the other one becomes durable although its first put did not request that.
    let waiting = [2 * BLOCKS_PER_EXTENT, 2 * BLOCKS_PER_EXTENT - 1].map(|n| {
        let store = store.clone();
        tokio::spawn(async move { put(&store, n, AckLevel::Durable, soon()).await })
    });
    for n in 1_000..1_000 + 2 * ARENA_EXTENTS * BLOCKS_PER_EXTENT {
        put(&store, n, AckLevel::Host, soon()).await.unwrap();
    }
    device.release();
    for put in waiting {
        put.await.unwrap().unwrap();
    }
    for n in [2 * BLOCKS_PER_EXTENT - 1, 2 * BLOCKS_PER_EXTENT] {
        assert_eq!(store.contains(&id(n)), Tiers { host: true, nvme: true });
    }
}

#[tokio::test]
async fn durable_puts_that_wait_in_half_of_the_arena_delay_no_others() {
    let dir = tempdir().unwrap();
    let (store, device) = open(&dir, ARENA_EXTENTS, 16);
    device.hold();
    let count = ARENA_EXTENTS * BLOCKS_PER_EXTENT / 2;
    let waiting: Vec<_> = (0..count)
        .map(|n| {
            let store = store.clone();
            tokio::spawn(async move { put(&store, n, AckLevel::Durable, soon()).await })
        })
        .collect();
    while store.stats().puts < count {
        tokio::task::yield_now().await;
    }
    for n in count..5 * count {
        put(&store, n, AckLevel::Host, soon()).await.unwrap();
    }
    device.release();
    for put in waiting {
        put.await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn the_most_valuable_blocks_are_written_first() {
    let dir = tempdir().unwrap();
    let (store, device) = open(&dir, ARENA_EXTENTS, 16);
    device.hold();
    let count = 2 * BLOCKS_PER_EXTENT;
    for n in 0..count {
        put(&store, n, AckLevel::Host, soon()).await.unwrap();
    }
    let valuable = Retention { priority: Priority::MAX, duration_ms: None };
    put_with(&store, count, valuable, AckLevel::Host, soon()).await.unwrap();
    device.release();
    store.flush().await;
    assert!(sector_of(&store, count) < sector_of(&store, count - 1), "it overtook the blocks that waited");
    assert!(sector_of(&store, count) > sector_of(&store, 0));
}

#[tokio::test]
async fn a_removed_block_frees_its_memory_before_it_is_written() {
    let dir = tempdir().unwrap();
    let (store, device) = open(&dir, ARENA_EXTENTS, 16);
    device.hold();
    let count = 2 * BLOCKS_PER_EXTENT;
    for n in 0..count {
        put(&store, n, AckLevel::Host, soon()).await.unwrap();
    }
    let used = store.stats().host_used_bytes;
    // The removal is durable only after a commit, which needs no device.
    assert!(store.remove(&id(count - 1)).await);
    assert!(store.stats().host_used_bytes < used);
    device.release();
    store.flush().await;
    assert_eq!(store.stats().nvme_blocks, count - 1);
}

#[tokio::test]
async fn closing_gives_up_unwritten_blocks_at_its_deadline() {
    let dir = tempdir().unwrap();
    let (store, device) = open(&dir, ARENA_EXTENTS, 16);
    put(&store, 0, AckLevel::Durable, soon()).await.unwrap();
    device.hold();
    let count = 3 * BLOCKS_PER_EXTENT;
    for n in 1..count {
        put(&store, n, AckLevel::Host, soon()).await.unwrap();
    }
    let closing = store.clone();
    let closed = tokio::spawn(async move { closing.close_by(Instant::now()).await });
    // The writes that the device has begun have to end.
    let is_given_up = || store.stats().nvme_dropped_writes > 0;
    while !is_given_up() {
        tokio::task::yield_now().await;
    }
    assert!(!closed.is_finished());
    device.release();
    closed.await.unwrap();
    drop(store);
    let (store, _) = open(&dir, ARENA_EXTENTS, 16);
    let stored = (0..count).filter(|n| store.contains(&id(*n)).nvme).count() as u64;
    assert!(store.contains(&id(0)).nvme, "INV-ACK");
    assert!(stored >= BLOCKS_PER_EXTENT && stored < count, "{stored} of {count} blocks are on disk");
}
