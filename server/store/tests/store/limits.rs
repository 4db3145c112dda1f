//! Tests of the quotas of namespaces and of a smaller NVMe tier.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use hearth_proto::limits::SECTOR_BYTES;
use hearth_proto::{AckLevel, BlockId, BlockKind, NamespaceId, Retention};
use hearth_store::{CapacityError, PinError, PutMeta, Store};
use tempfile::tempdir;

use crate::common::*;

/// Blocks that fit into an extent.
const BLOCKS_PER_EXTENT: u64 = 64;

fn id_in(namespace: u32, n: u64) -> BlockId {
    BlockId { namespace: NamespaceId(namespace), ..id(n) }
}

async fn put_in(store: &Store, namespace: u32, n: u64) {
    put_sized(store, namespace, n, BLOCK_BYTES, Retention::default()).await;
}

async fn put_sized(store: &Store, namespace: u32, n: u64, len: usize, retention: Retention) {
    let payload = payload(n, len);
    let mut slot = store.reserve(payload.len(), soon()).await.unwrap();
    slot.copy_from_slice(&payload);
    let meta = PutMeta { crc32: crc32fast::hash(&slot), retention, depth: 0, kind: BlockKind::Segment };
    store.put(id_in(namespace, n), slot, meta, AckLevel::Durable, soon()).await.unwrap();
}

fn count(store: &Store, namespace: u32, blocks: std::ops::Range<u64>) -> u64 {
    blocks.filter(|n| store.contains(&id_in(namespace, *n)).nvme).count() as u64
}

/// Gives one namespace a quota of `block_count` blocks, and the others none.
fn set_quota(store: &Store, namespace: u32, block_count: u64) {
    store.set_quotas(&BTreeMap::from([(NamespaceId(namespace), block_count * BLOCK_BYTES as u64)]));
}

#[tokio::test]
async fn a_namespace_stays_within_its_quota() {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 2, 4);
    for n in 0..40 {
        put_in(&store, 1, n).await;
        put_in(&store, 2, n).await;
    }
    set_quota(&store, 2, 25);
    assert_eq!((count(&store, 1, 0..40), count(&store, 2, 0..40)), (40, 25));
    for n in 40..80 {
        put_in(&store, 2, n).await;
    }
    // The last put is acknowledged a moment before the quota is enforced.
    let end = soon();
    while count(&store, 2, 0..80) > 25 && std::time::Instant::now() < end {
        tokio::task::yield_now().await;
    }
    assert_eq!(
        (count(&store, 1, 0..40), count(&store, 2, 0..80)),
        (40, 25),
        "only its own blocks are evicted"
    );
    store.set_quotas(&BTreeMap::new());
    for n in 80..120 {
        put_in(&store, 2, n).await;
    }
    assert_eq!(count(&store, 2, 0..120), 65);
}

#[tokio::test]
async fn tiny_blocks_count_as_a_sector() {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 1, 2);
    for n in 0..40 {
        put_sized(&store, 1, n, 1, Retention::default()).await;
    }
    let sectors = |count: u64| count * SECTOR_BYTES as u64;
    store.set_quotas(&BTreeMap::from([(NamespaceId(1), sectors(10))]));
    assert_eq!(count(&store, 1, 0..40), 10);
    let pinned = (0..40).filter(|n| store.pin(&id_in(1, *n), Duration::from_secs(60), sectors(3)).is_ok());
    assert_eq!(pinned.count(), 3);
}

#[tokio::test]
async fn a_namespace_pins_no_more_than_its_quota() {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 1, 2);
    for n in 0..3 {
        put_in(&store, 1, n).await;
        put_in(&store, 2, n).await;
    }
    let quota_bytes = 2 * BLOCK_BYTES as u64;
    let pin = |namespace, n| store.pin(&id_in(namespace, n), Duration::from_secs(60), quota_bytes);
    let full = PinError::QuotaReached { namespace: NamespaceId(1), pinned_bytes: quota_bytes, quota_bytes };
    assert_eq!([pin(1, 0), pin(1, 1), pin(1, 2)], [Ok(()), Ok(()), Err(full)]);
    assert_eq!(pin(1, 1), Ok(()), "a renewal adds nothing");
    assert_eq!(pin(2, 0), Ok(()), "INV-TENANT");
    assert!(store.unpin(&id_in(1, 0)));
    assert_eq!(pin(1, 2), Ok(()));
    store.remove(&id_in(1, 1)).await;
    assert_eq!(pin(1, 0), Ok(()), "a removed block does not count");
}

#[tokio::test]
async fn a_quota_holds_in_memory_above_a_disk() {
    // Memory is a quarter of the disk.
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 1, 4);
    set_quota(&store, 2, 120);
    for n in 0..16 {
        put_in(&store, 1, n).await;
    }
    for n in 0..BLOCKS_PER_EXTENT * 2 {
        put_sized(&store, 2, n, BLOCK_BYTES, retention(100)).await;
    }
    assert_eq!((0..16).filter(|n| store.contains(&id_in(1, *n)).host).count(), 16);
}

#[tokio::test]
async fn pinned_blocks_without_a_replica_on_disk_are_written() {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 1, 2);
    for n in 0..10 {
        put_in(&store, 1, n).await;
    }
    set_quota(&store, 1, 4);
    store.set_quotas(&BTreeMap::new());
    assert_eq!(count(&store, 1, 0..10), 4);
    for n in 0..10 {
        store.pin(&id_in(1, n), Duration::from_secs(60), u64::MAX).unwrap();
    }
    store.close().await;
    drop(store);
    let (store, _) = open(Some(dir.path()), 1, 2);
    assert_eq!(count(&store, 1, 0..10), 10);
}

#[tokio::test]
async fn a_smaller_capacity_evicts_the_least_valuable_blocks_and_returns_the_space() {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 1, 8);
    let blocks = BLOCKS_PER_EXTENT * 8 - 40;
    for n in 0..blocks {
        let priority = if (100..150).contains(&n) { 90 } else { 35 };
        put_with(&store, n, BLOCK_BYTES, retention(priority), AckLevel::Durable).await.unwrap();
    }
    store.close().await;
    drop(store);
    let blocks_on_disk = || std::fs::metadata(dir.path().join("blocks.slab")).unwrap().blocks() * 512;
    let before = blocks_on_disk();
    let (store, report) = open(Some(dir.path()), 1, 3);
    assert_eq!(report.blocks, blocks, "pins may follow");
    store.pin(&id(0), Duration::from_secs(60), u64::MAX).unwrap();
    let evicted = store.apply_capacity().unwrap();
    assert!((BLOCKS_PER_EXTENT * 4..=BLOCKS_PER_EXTENT * 5).contains(&evicted), "{evicted}");
    assert_eq!(store.stats().nvme_blocks, blocks - evicted);
    assert!(store.contains(&id(0)).nvme && (100..150).all(|n| store.contains(&id(n)).nvme));
    for n in 1_000..1_000 + BLOCKS_PER_EXTENT * 4 {
        put(&store, n, AckLevel::Durable).await;
    }
    assert!(store.stats().nvme_blocks <= BLOCKS_PER_EXTENT * 3, "the tier does not grow again");
    store.return_withdrawn_space().unwrap();
    let returned = before - blocks_on_disk();
    assert!(returned >= 5 * EXTENT_BYTES as u64, "only {returned} bytes are returned");
    store.close().await;
    drop(store);
    let (store, report) = open(Some(dir.path()), 1, 3);
    assert_eq!((report.dropped, store.apply_capacity()), (0, Ok(0)));
    store.close().await;
    drop(store);
    // A larger capacity is effective too.
    let (store, _) = open(Some(dir.path()), 1, 6);
    for n in 2_000..2_000 + BLOCKS_PER_EXTENT * 6 {
        put(&store, n, AckLevel::Durable).await;
    }
    assert!(store.stats().nvme_blocks > BLOCKS_PER_EXTENT * 5);
}

#[tokio::test]
async fn pinned_blocks_keep_their_space() {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 1, 4);
    for n in 0..BLOCKS_PER_EXTENT * 4 - 30 {
        put(&store, n, AckLevel::Durable).await;
    }
    store.close().await;
    drop(store);
    let (store, _) = open(Some(dir.path()), 1, 2);
    // At least one in each extent.
    for n in (0..BLOCKS_PER_EXTENT * 4 - 30).step_by(16) {
        store.pin(&id(n), Duration::from_secs(60), u64::MAX).unwrap();
    }
    let error = store.apply_capacity().unwrap_err();
    assert!(
        matches!(error, CapacityError::Pinned { missing_bytes, .. } if missing_bytes == 2 * EXTENT_BYTES as u64)
    );
    assert!(error.to_string().contains("remove pins"), "{error}");
}

#[tokio::test]
async fn a_full_arena_keeps_serving_slots_from_the_numa_node_of_the_caller() {
    use hearth_store::{NumaNode, StoreConfig};

    let dir = tempdir().unwrap();
    // Every thread runs on the second node, which has the upper half of the arena.
    let numa_nodes = [0..0, 0..4_096].map(|cpus| NumaNode { number: 0, cpus: cpus.collect() }).into();
    let (store, _) = Store::open(StoreConfig { numa_nodes, ..config(Some(dir.path()), 4, 16) }).unwrap();
    let upper_half = store.arena().1.start + 2 * EXTENT_BYTES;
    let is_local = |n| store.get_host(&id(n)).unwrap().as_ptr().addr() >= upper_half;
    // The arena has 256 slots. Three stay free, which is less than 1/64.
    for n in 0..253 {
        put(&store, n, AckLevel::Durable).await;
        assert_eq!(is_local(n), n < 128, "block {n}: the other node is used before a block is evicted");
    }
    // A victim on the other node makes 1/64 free, so the evictions end without local space.
    for (n, victim, expected) in [(253, 5, (true, 1)), (254, 200, (false, 2))] {
        assert!(store.retain(&id(victim), retention(20)));
        put(&store, n, AckLevel::Durable).await;
        assert_eq!((is_local(n), store.stats().evicted_host), expected, "block {n}");
    }
    store.close().await;
}
