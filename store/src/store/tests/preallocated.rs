//! Tests of blocks in preallocated slots, which are durable before the index on disk names them.

use hearth_proto::Priority;

use super::*;
use crate::arena::space::record_sectors;
use crate::index::NvmeReplica;
use crate::nvme::preallocated::PreallocationLimits;
use crate::tiers::nvme::write::{WriteJob, submit_write};

/// Enough extents for a few preallocated slots.
const NVME_EXTENTS: u64 = 16;

fn config(dir: &TempDir) -> StoreConfig {
    let mut config = super::config(dir, 4, NVME_EXTENTS);
    let nvme = config.nvme.as_mut().unwrap();
    nvme.preallocated_bytes = 1 << 20;
    config
}

/// A store whose tier has its maximum size, with preallocated slots.
async fn open_preallocated(dir: &TempDir) -> (Store, Arc<FaultyDevice>) {
    let (store, device) = open_with(&config(dir));
    fill(&store, NVME_EXTENTS).await;
    (store, device)
}

/// Puts as many blocks as fit into `extents`, and waits for preallocated slots.
async fn fill(store: &Store, extents: u64) {
    for n in 0..extents * BLOCKS_PER_EXTENT {
        put(store, 10_000 + n, AckLevel::Durable, soon()).await.unwrap();
    }
    let nvme = store.core().nvme.as_ref().unwrap();
    while nvme.preallocated.lock().count(record_sectors(BLOCK_BYTES)) < 4 {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn preallocated_slots_are_durable_without_the_index() {
    let dir = tempdir().unwrap();
    let (store, device) = open_preallocated(&dir).await;
    device.refuse_commits(u32::MAX);
    for n in 0..4 {
        put(&store, n, AckLevel::Durable, soon()).await.unwrap();
        assert_eq!(store.contains(&id(n)), Tiers { host: true, nvme: true });
    }
    store.close().await;
    drop(store);
    let (store, report) = Store::open(config(&dir)).unwrap();
    assert!(report.unindexed >= 4, "{report:?}");
    for n in 0..4 {
        assert!(matches!(get(&store, n).await, GetOutcome::Hit(lease) if *lease == *bytes(n)), "block {n}");
    }
    store.close().await;
    drop(store);
    let (_, report) = Store::open(config(&dir)).unwrap();
    assert_eq!(report.unindexed, 0, "the index names them now: {report:?}");
}

#[tokio::test]
async fn close_releases_all_preallocated_slots() {
    let dir = tempdir().unwrap();
    let (store, _) = open_preallocated(&dir).await;
    put(&store, 1, AckLevel::Durable, soon()).await.unwrap();
    store.close().await;
    let blocks = store.stats().nvme_blocks;
    assert_eq!(store.stats().nvme_used_bytes, blocks * 16_384, "INV-LEAK");
    drop(store);
    let disk_index = RocksDiskIndex::open(dir.path(), CREATE_OPTIONS).unwrap();
    assert_eq!(disk_index.metadata().unwrap().preallocated, []);
    drop(disk_index);
    let (store, report) = Store::open(config(&dir)).unwrap();
    assert_eq!((report.blocks, report.unindexed, report.dropped), (blocks, 0, 0));
    assert!(matches!(get(&store, 1).await, GetOutcome::Hit(lease) if *lease == *bytes(1)));
}

#[tokio::test]
async fn a_block_removed_from_a_preallocated_slot_stays_removed() {
    let dir = tempdir().unwrap();
    let (store, device) = open_preallocated(&dir).await;
    put(&store, 1, AckLevel::Durable, soon()).await.unwrap();
    put(&store, 2, AckLevel::Durable, soon()).await.unwrap();
    assert!(store.remove(&id(1)).await);
    // As in a crash, no later change reaches the index.
    device.refuse_commits(u32::MAX);
    store.close().await;
    drop(store);
    let (store, _) = Store::open(config(&dir)).unwrap();
    assert!(!store.contains(&id(1)).any());
    assert!(store.contains(&id(2)).nvme);
}

#[tokio::test]
async fn a_block_removed_before_its_write_stays_removed() {
    let dir = tempdir().unwrap();
    let (store, device) = open_preallocated(&dir).await;
    let mut slot = store.reserve(BLOCK_BYTES, soon()).await.unwrap();
    slot.copy_from_slice(&bytes(1));
    let retention = Retention { priority: Priority::new(0).unwrap(), duration_ms: None };
    let meta = PutMeta { crc32: crc32fast::hash(&slot), retention, depth: 0 };
    // The low priority prevents the write, so that the test can start it later.
    store.put(id(1), slot, meta, AckLevel::Host, soon()).await.unwrap();
    let core = store.core();
    let nvme = core.nvme.as_ref().unwrap();
    let block = {
        let mut shard = core.index.shard(&id(1));
        let handle = shard.find(&id(1)).unwrap();
        shard.entry_mut(handle).set_nvme(NvmeReplica::Pending);
        Arc::clone(shard.host(handle).unwrap())
    };
    let job = WriteJob::new(nvme, id(1), block);
    assert!(store.remove(&id(1)).await);
    device.refuse_commits(u32::MAX);
    submit_write(core, nvme, job, retention.priority, false);
    store.flush().await;
    assert_eq!(store.stats().pending_writes, 0);
    store.close().await;
    drop(store);
    let (store, _) = Store::open(config(&dir)).unwrap();
    assert!(!store.contains(&id(1)).any());
}

#[tokio::test]
async fn preallocated_slots_yield_to_other_sizes() {
    let dir = tempdir().unwrap();
    let limits = PreallocationLimits { bytes_max: u64::MAX, tier_divisor: 4, slots_min: 1 };
    let config = super::config(&dir, 4, 1);
    let (store, _) = open_changed(&config, |parts| StoreParts { preallocation: limits, ..parts });
    fill(&store, 1).await;
    // The record needs more space than all blocks have, so evictions alone are not enough.
    put_sized(&store, 2, EXTENT_BYTES as usize - BLOCK_BYTES).await;
    assert!(store.contains(&id(2)).nvme);
}

#[tokio::test]
async fn unused_slots_yield_before_blocks_are_evicted() {
    let dir = tempdir().unwrap();
    // Two blocks and the slots that are preallocated after the second one fill the tier exactly.
    let (sectors, slot_count) = (record_sectors(BLOCK_BYTES), BLOCKS_PER_EXTENT - 2);
    let bytes_max = slot_count * EXTENT_BYTES / BLOCKS_PER_EXTENT;
    let limits = PreallocationLimits { bytes_max, tier_divisor: 1, slots_min: 1 };
    let config = super::config(&dir, 4, 1);
    let (store, _) = open_changed(&config, |parts| StoreParts { preallocation: limits, ..parts });
    for n in 0..2 {
        put(&store, n, AckLevel::Durable, soon()).await.unwrap();
    }
    let nvme = store.core().nvme.as_ref().unwrap();
    let unused_count = || nvme.preallocated.lock().count(sectors) as u64;
    while unused_count() < slot_count {
        tokio::task::yield_now().await;
    }
    put_sized(&store, 2, 3 * BLOCK_BYTES).await;
    assert!((0..3).all(|n| store.contains(&id(n)).nvme), "unused slots were enough for the larger block");
    assert_eq!(unused_count(), slot_count - 3, "the other slots stay");
}

/// Puts a durable block of `len` bytes.
async fn put_sized(store: &Store, n: u64, len: usize) {
    let mut slot = store.reserve(len, soon()).await.unwrap();
    slot.fill(7);
    let meta = PutMeta { crc32: crc32fast::hash(&slot), retention: Retention::default(), depth: 0 };
    store.put(id(n), slot, meta, AckLevel::Durable, soon()).await.unwrap();
}
