//! Tests of the store on devices that fail or delay transfers.

mod ages;
mod devices;
mod eviction_order;
mod failed_extents;
mod full_tier;
mod record_sizes;
mod recovered;
mod scrubs;
mod segments;
mod urgency;
mod writes;

use std::sync::Arc;
use std::time::{Duration, Instant};

use devices::faulty::FaultyDevice;
use hearth_proto::limits::SLAB_DATA_OFFSET_BYTES;
use hearth_proto::{AckLevel, BlockId, BlockKey, BlockKind, Generation, NamespaceId, Retention};
use tempfile::{TempDir, tempdir};

use super::recovery::{StoreParts, open};
use crate::nvme::device::Device;
use crate::nvme::disk_index::{CreateOptions, DiskIndex, DiskIndexChanges, RocksDiskIndex};
use crate::nvme::format::{BlockEntry, StoreId};
use crate::nvme::growth::{GROWTH_RETRY_MS, reserve_bytes};
use crate::sync::{Clock, SimulatedTime};
use crate::tiers::nvme::write::WriterMessage;
use crate::{
    Compression, EvictionReason, GetError, GetOutcome, MissReason, NvmeConfig, PutError, PutMeta, PutOutcome,
    Store, StoreConfig, Tiers,
};

const EXTENT_BYTES: u64 = 1 << 20;
/// Only the extent size matters for a store that exists already.
const CREATE_OPTIONS: CreateOptions =
    CreateOptions { store: StoreId([0; 16]), extent_bytes: EXTENT_BYTES, generation: 1 };
const BLOCK_BYTES: usize = 16_000;
const BLOCKS_PER_EXTENT: u64 = 64;

fn soon() -> Instant {
    Instant::now() + Duration::from_secs(60)
}

fn shortly() -> Instant {
    Instant::now() + Duration::from_millis(30)
}

fn id(n: u64) -> BlockId {
    let mut key = [3; 32];
    key[..8].copy_from_slice(&n.to_le_bytes());
    key[31] = n as u8;
    BlockId { namespace: NamespaceId(1), key: BlockKey(key) }
}

fn config(dir: &TempDir, arena_extents: u64, nvme_extents: u64) -> StoreConfig {
    StoreConfig {
        arena_bytes: arena_extents * EXTENT_BYTES,
        // These tests count the sectors of records and of the tier.
        nvme: Some(NvmeConfig {
            compression: Compression::Off,
            ..NvmeConfig::one_file(dir.path(), nvme_extents * EXTENT_BYTES)
        }),
        extent_bytes: EXTENT_BYTES as usize,
        numa_nodes: Vec::new(),
        is_arena_prefaulted: true,
    }
}

fn open(dir: &TempDir, arena_extents: u64, nvme_extents: u64) -> (Store, Arc<FaultyDevice>) {
    open_with(&config(dir, arena_extents, nvme_extents))
}

fn open_with(config: &StoreConfig) -> (Store, Arc<FaultyDevice>) {
    open_changed(config, |parts| parts)
}

fn open_changed(
    config: &StoreConfig,
    change: impl Fn(StoreParts) -> StoreParts,
) -> (Store, Arc<FaultyDevice>) {
    let faulty = std::sync::OnceLock::new();
    let wrap_parts = |parts: StoreParts| {
        let mut slabs = parts.slabs;
        let (wrapped, disk_index) = FaultyDevice::new(Arc::clone(&slabs[0].device), parts.disk_index);
        let wrapped = Arc::new(wrapped);
        slabs[0].device = Arc::clone(&wrapped) as Arc<dyn Device>;
        assert!(faulty.set(wrapped).is_ok(), "a store is opened once");
        change(StoreParts { slabs, disk_index: Box::new(disk_index), ..parts })
    };
    let open::OpenedStore { core, threads, .. } = open::open(config, Some(&wrap_parts)).unwrap();
    (Store::new(core, threads), faulty.into_inner().unwrap())
}

/// A store whose time passes only when the test advances it.
fn open_on_simulated_time(
    dir: &TempDir,
    nvme_extents: u64,
) -> (Store, Arc<FaultyDevice>, Arc<SimulatedTime>) {
    let time = SimulatedTime::new();
    let on_simulated_time = |parts| StoreParts { clock: Clock::simulated(Arc::clone(&time)), ..parts };
    let (store, device) = open_changed(&config(dir, 2, nvme_extents), on_simulated_time);
    (store, device, time)
}

fn bytes(n: u64) -> Vec<u8> {
    let mut bytes = vec![0; BLOCK_BYTES];
    hearth_content::fill(&id(n).key, &mut bytes);
    bytes
}

async fn put(store: &Store, n: u64, ack: AckLevel, deadline: Instant) -> Result<PutOutcome, PutError> {
    put_with(store, n, Retention::default(), ack, deadline).await
}

async fn put_with(
    store: &Store,
    n: u64,
    retention: Retention,
    ack: AckLevel,
    deadline: Instant,
) -> Result<PutOutcome, PutError> {
    let mut slot = store.reserve(BLOCK_BYTES, soon()).await.unwrap();
    slot.copy_from_slice(&bytes(n));
    let meta = PutMeta { crc32: crc32fast::hash(&slot), retention, depth: 0, kind: BlockKind::Segment };
    store.put(id(n), slot, meta, ack, deadline).await
}

/// Puts a block of zeros with this size, kind and depth.
async fn put_shaped(store: &Store, n: u64, len: usize, kind: BlockKind, depth: u32) {
    let mut slot = store.reserve(len, soon()).await.unwrap();
    slot.fill(0);
    let meta = PutMeta { crc32: crc32fast::hash(&slot), retention: Retention::default(), depth, kind };
    store.put(id(n), slot, meta, AckLevel::Host, soon()).await.unwrap();
}

async fn get(store: &Store, n: u64) -> GetOutcome {
    store.get(&id(n), soon()).await.unwrap()
}

#[tokio::test]
async fn a_failed_write_retires_its_extent() {
    let dir = tempdir().unwrap();
    let (store, device) = open(&dir, 2, 3);
    for n in 0..10 {
        put(&store, n, AckLevel::Durable, soon()).await.unwrap();
    }
    device.fail_writes(1);
    put(&store, 10, AckLevel::Durable, soon()).await.unwrap();
    let stats = store.stats();
    assert_eq!((stats.io_errors, stats.failed_extents, stats.nvme_blocks), (1, 1, 1), "{stats:?}");
    for n in 0..10 {
        assert_eq!(store.contains(&id(n)), Tiers { host: true, nvme: false }, "INV-EIO: block {n}");
    }
    store.close().await;
    drop(store);
    let (store, _) = open(&dir, 2, 3);
    assert_eq!(store.stats().failed_extents, 1, "the failed extent is recorded on disk");
    assert!(matches!(get(&store, 10).await, GetOutcome::Hit(lease) if *lease == *bytes(10)));
    assert!(matches!(get(&store, 3).await, GetOutcome::Miss(MissReason::NotStored)));
}

#[tokio::test]
async fn a_failed_sync_acknowledges_nothing() {
    let dir = tempdir().unwrap();
    let (store, device) = open(&dir, 2, 4);
    device.fail_syncs(1);
    put(&store, 1, AckLevel::Durable, soon()).await.unwrap();
    let stats = store.stats();
    assert_eq!((stats.failed_extents, stats.nvme_blocks), (1, 1), "it was written to another extent");
    device.fail_syncs(u32::MAX);
    assert_eq!(put(&store, 2, AckLevel::Durable, soon()).await, Err(PutError::NotDurable));
    assert_eq!(store.contains(&id(2)), Tiers { host: true, nvme: false });
    assert_eq!((store.stats().nvme_dropped_writes, store.stats().pending_writes), (1, 0));
}

#[tokio::test]
async fn an_extent_failure_during_close_is_persisted() {
    let dir = tempdir().unwrap();
    let (store, device) = open(&dir, 2, 4);
    device.hold();
    device.fail_syncs(u32::MAX);
    put(&store, 1, AckLevel::Host, soon()).await.unwrap();
    device.wait_until_held(1).await;
    // `close` sends this message too. Sending it here ensures that it arrives before the write ends.
    assert!(store.core().nvme.as_ref().unwrap().mailbox.send(WriterMessage::Stop).is_ok());
    device.release();
    store.close().await;
    assert_eq!(store.stats().failed_extents, 1);
    drop(store);
    let (store, _) = open(&dir, 2, 4);
    assert_eq!(store.stats().failed_extents, 1, "INV-EIO");
}

#[tokio::test]
async fn an_unreadable_record_retires_its_extent() {
    let dir = tempdir().unwrap();
    let (store, _) = open(&dir, 1, 4);
    for n in 0..BLOCKS_PER_EXTENT + 1 {
        put(&store, n, AckLevel::Durable, soon()).await.unwrap();
    }
    store.close().await;
    drop(store);
    let (store, device) = open(&dir, 1, 4);
    device.fail_reads(1);
    assert!(matches!(get(&store, 0).await, GetOutcome::Miss(MissReason::Unreadable)));
    assert!(matches!(get(&store, 1).await, GetOutcome::Miss(MissReason::NotStored)), "the extent has failed");
    let records = store.eviction_records(&[id(0), id(1)]);
    assert!(
        records.iter().flatten().all(|record| record.reason == EvictionReason::ExtentFailed),
        "{records:?}"
    );
    assert_eq!(records.iter().flatten().count(), 2);
    assert!(matches!(get(&store, BLOCKS_PER_EXTENT).await, GetOutcome::Hit(_)), "another extent");
    let stats = store.stats();
    assert_eq!((stats.io_errors, stats.failed_extents, stats.nvme_used_bytes), (1, 1, 16_384), "{stats:?}");
}

#[tokio::test]
async fn conflicting_entries_resolve_to_the_later_put() {
    let dir = tempdir().unwrap();
    let (store, _) = open(&dir, 1, 4);
    put(&store, 1, AckLevel::Durable, soon()).await.unwrap();
    let right = put(&store, 2, AckLevel::Durable, soon()).await.unwrap();
    store.close().await;
    drop(store);
    {
        let mut disk_index = RocksDiskIndex::open(dir.path(), CREATE_OPTIONS).unwrap();
        let mut entries = Vec::new();
        disk_index.blocks(&mut |entry| entries.push(entry)).unwrap();
        let second = *entries.iter().find(|entry| entry.generation == right.generation).unwrap();
        let mut changes = DiskIndexChanges::default();
        let older = Generation(second.generation.0 - 1);
        // In the slot of the second block; in the middle of it; beyond the file; with a future generation; too long.
        changes.put_block(BlockEntry { id: id(3), generation: older, ..second });
        changes.put_block(BlockEntry { id: id(4), sector: second.sector + 1, generation: older, ..second });
        changes.put_block(BlockEntry { id: id(5), sector: 1_000_000, ..second });
        changes.put_block(BlockEntry { id: id(6), sector: 128, generation: Generation(u64::MAX), ..second });
        changes.put_block(BlockEntry { id: id(7), sector: 0, payload_len: u32::MAX, ..second });
        disk_index.commit(&changes).unwrap();
    }
    let config = config(&dir, 1, 4);
    for (dropped, opening) in [(5, "first"), (0, "second")] {
        let (store, report) = Store::open(config.clone()).unwrap();
        assert_eq!((report.blocks, report.dropped), (2, dropped), "{opening} opening");
        for n in 1..=2 {
            assert!(
                matches!(get(&store, n).await, GetOutcome::Hit(lease) if *lease == *bytes(n)),
                "block {n}"
            );
        }
        store.close().await;
    }
}

#[tokio::test]
async fn a_full_file_system_stops_slab_growth() {
    let dir = tempdir().unwrap();
    let (store, device, _) = open_on_simulated_time(&dir, 100);
    device.limit_bytes(SLAB_DATA_OFFSET_BYTES + 2 * EXTENT_BYTES);
    for n in 0..BLOCKS_PER_EXTENT * 4 {
        put(&store, n, AckLevel::Durable, soon()).await.unwrap();
    }
    let stats = store.stats();
    assert_eq!(stats.nvme_blocks, BLOCKS_PER_EXTENT * 2);
    assert_eq!((stats.growth_failures, stats.evicted_nvme), (1, BLOCKS_PER_EXTENT * 2), "{stats:?}");
    assert!(matches!(get(&store, BLOCKS_PER_EXTENT * 4 - 1).await, GetOutcome::Hit(_)));
}

#[tokio::test]
async fn slab_growth_leaves_space_for_metadata() {
    let dir = tempdir().unwrap();
    let (store, device, time) = open_on_simulated_time(&dir, 100);
    let total_bytes = 1 << 30;
    let reserve_bytes = reserve_bytes(total_bytes);
    // One byte less than the third extent needs.
    device.pretend_space(total_bytes, reserve_bytes + SLAB_DATA_OFFSET_BYTES + 3 * EXTENT_BYTES - 1);
    for n in 0..BLOCKS_PER_EXTENT * 4 {
        put(&store, n, AckLevel::Durable, soon()).await.unwrap();
    }
    let stats = store.stats();
    assert_eq!(device.len_bytes(), SLAB_DATA_OFFSET_BYTES + 2 * EXTENT_BYTES);
    assert_eq!((stats.nvme_blocks, stats.evicted_nvme), (BLOCKS_PER_EXTENT * 2, BLOCKS_PER_EXTENT * 2));
    // The file system was asked once, whatever the number of puts.
    assert_eq!(stats.growth_failures, 1);
    device.pretend_space(total_bytes, reserve_bytes + SLAB_DATA_OFFSET_BYTES + 3 * EXTENT_BYTES);
    put(&store, 1_000, AckLevel::Durable, soon()).await.unwrap();
    assert_eq!(
        device.len_bytes(),
        SLAB_DATA_OFFSET_BYTES + 2 * EXTENT_BYTES,
        "growth pauses after a refusal"
    );
    time.advance_to(GROWTH_RETRY_MS * 1_000);
    for n in 1_001..1_001 + BLOCKS_PER_EXTENT {
        put(&store, n, AckLevel::Durable, soon()).await.unwrap();
    }
    assert_eq!(device.len_bytes(), SLAB_DATA_OFFSET_BYTES + 3 * EXTENT_BYTES);
    assert_eq!(store.stats().nvme_blocks, BLOCKS_PER_EXTENT * 3);
    for n in 1_000..1_001 + BLOCKS_PER_EXTENT {
        assert!(matches!(get(&store, n).await, GetOutcome::Hit(lease) if *lease == *bytes(n)), "block {n}");
    }
}

#[tokio::test]
async fn a_failing_index_refuses_durable_puts() {
    let dir = tempdir().unwrap();
    let (store, device) = open(&dir, 1, 4);
    put(&store, 1, AckLevel::Durable, soon()).await.unwrap();
    device.refuse_commits(u32::MAX);
    assert_eq!(put(&store, 2, AckLevel::Durable, soon()).await, Err(PutError::NotDurable));
    assert_eq!(store.contains(&id(2)), Tiers { host: true, nvme: false });
    for n in 100..100 + BLOCKS_PER_EXTENT * 2 {
        put(&store, n, AckLevel::Host, soon()).await.unwrap();
    }
    store.flush().await;
    assert!(store.remove(&id(1)).await, "removing works without the index");
    device.refuse_commits(0);
    put(&store, 3, AckLevel::Durable, soon()).await.unwrap();
    store.flush().await;
    store.close().await;
    drop(store);
    let (store, report) = Store::open(config(&dir, 1, 4)).unwrap();
    assert_eq!((report.blocks, report.dropped), (1, 0), "blocks removed meanwhile stay removed");
    assert!(matches!(get(&store, 3).await, GetOutcome::Hit(lease) if *lease == *bytes(3)));
}

#[tokio::test]
async fn close_returns_although_the_index_fails() {
    let dir = tempdir().unwrap();
    let (store, device) = open(&dir, 2, 4);
    put(&store, 1, AckLevel::Durable, soon()).await.unwrap();
    device.refuse_commits(u32::MAX);
    device.fail_writes(1);
    put(&store, 2, AckLevel::Host, soon()).await.unwrap();
    store.remove(&id(1)).await;
    let closed = tokio::time::timeout_at(soon().into(), store.close()).await;
    assert!(closed.is_ok(), "closing does not wait for the index");
}

/// The class of an extent is committed with its first block. If the index refuses that commit, the entries of
/// later blocks must still match the entry of the extent (INV-ACK).
#[tokio::test]
async fn a_refused_size_class_change_is_retried() {
    let dir = tempdir().unwrap();
    let (store, device) = open(&dir, 2, 1);
    let large = store.reserve(500_000, soon()).await.unwrap();
    let meta = PutMeta {
        crc32: crc32fast::hash(&large),
        retention: Retention::default(),
        depth: 0,
        kind: BlockKind::Segment,
    };
    store.put(id(9), large, meta, AckLevel::Durable, soon()).await.unwrap();
    assert!(store.remove(&id(9)).await);
    // The only extent now serves another class. While its first block is refused, a second one is being
    // written, so that the extent does not become empty in between.
    device.hold();
    let first = tokio::spawn({
        let store = store.clone();
        async move { put(&store, 1, AckLevel::Durable, soon()).await }
    });
    device.wait_until_held(1).await;
    put(&store, 2, AckLevel::Host, soon()).await.unwrap();
    device.wait_until_held(2).await;
    device.refuse_commits(1);
    device.release_one();
    assert_eq!(first.await.unwrap(), Err(PutError::NotDurable));
    device.release();
    store.flush().await;
    assert_eq!(store.contains(&id(1)), Tiers { host: true, nvme: false });
    assert_eq!(store.contains(&id(2)), Tiers { host: true, nvme: true });
    store.close().await;
    drop(store);
    let (store, report) = Store::open(config(&dir, 2, 1)).unwrap();
    assert_eq!((report.blocks, report.dropped), (1, 0));
    assert!(matches!(get(&store, 2).await, GetOutcome::Hit(lease) if *lease == *bytes(2)));
}

#[tokio::test]
async fn an_extent_failure_is_persisted_after_a_refusal() {
    let dir = tempdir().unwrap();
    let (store, device) = open(&dir, 2, 4);
    device.refuse_commits(1);
    device.fail_writes(1);
    // The refused commit may contain the entry of the block too.
    let _ = put(&store, 1, AckLevel::Durable, soon()).await;
    put(&store, 2, AckLevel::Durable, soon()).await.unwrap();
    store.close().await;
    drop(store);
    let (store, _) = open(&dir, 2, 4);
    assert_eq!(store.stats().failed_extents, 1, "INV-EIO");
}

#[tokio::test]
async fn a_full_device_refuses_durable_puts() {
    let dir = tempdir().unwrap();
    let (store, device) = open(&dir, 1, 100);
    device.limit_bytes(0);
    assert_eq!(put(&store, 1, AckLevel::Durable, soon()).await, Err(PutError::NotDurable));
    for n in 0..BLOCKS_PER_EXTENT * 2 {
        put(&store, n, AckLevel::Host, soon()).await.unwrap();
    }
    assert_eq!(store.stats().nvme_blocks, 0);
}

#[tokio::test]
async fn blocks_that_are_being_written_are_not_evicted() {
    let dir = tempdir().unwrap();
    let (store, device) = open(&dir, 1, 4);
    device.hold();
    for n in 0..BLOCKS_PER_EXTENT {
        put(&store, n, AckLevel::Host, soon()).await.unwrap();
    }
    // A quarter of the arena is being written; the other blocks wait.
    let written = BLOCKS_PER_EXTENT / 4;
    let mut slots = Vec::new();
    for _ in written..BLOCKS_PER_EXTENT {
        slots.push(store.reserve(BLOCK_BYTES, soon()).await.unwrap());
    }
    let refused = store.reserve(BLOCK_BYTES, shortly()).await.is_err();
    device.release();
    assert!(refused, "the other slots are being written");
    slots.push(store.reserve(BLOCK_BYTES, soon()).await.unwrap());
    store.flush().await;
    assert_eq!(store.stats().nvme_blocks, written);
}

#[tokio::test]
async fn durable_puts_wait_for_the_sync() {
    let dir = tempdir().unwrap();
    let (store, device) = open(&dir, 1, 4);
    device.hold();
    assert_eq!(put(&store, 1, AckLevel::Durable, shortly()).await, Err(PutError::UnknownDurability));
    assert_eq!(put(&store, 1, AckLevel::Durable, shortly()).await, Err(PutError::UnknownDurability));
    assert_eq!(store.contains(&id(1)), Tiers { host: true, nvme: false });
    device.release();
    assert!(put(&store, 1, AckLevel::Durable, soon()).await.unwrap().existed);
    assert_eq!(store.contains(&id(1)), Tiers { host: true, nvme: true });
}

#[tokio::test]
async fn a_block_removed_while_it_is_written_stays_removed() {
    let dir = tempdir().unwrap();
    let (store, device) = open(&dir, 1, 4);
    device.hold();
    let durable = tokio::spawn({
        let store = store.clone();
        async move { put(&store, 1, AckLevel::Durable, soon()).await }
    });
    device.wait_until_held(1).await;
    let removed = tokio::spawn({
        let store = store.clone();
        async move { store.remove(&id(1)).await }
    });
    assert_eq!(durable.await.unwrap(), Err(PutError::Removed));
    device.release();
    assert!(removed.await.unwrap());
    store.flush().await;
    assert_eq!((store.stats().nvme_used_bytes, store.stats().host_used_bytes), (0, 0), "INV-LEAK");
    store.close().await;
    drop(store);
    let (store, _) = open(&dir, 1, 4);
    assert!(!store.contains(&id(1)).any());
}

#[tokio::test]
async fn an_abandoned_read_keeps_its_memory_until_it_ends() {
    let dir = tempdir().unwrap();
    let (store, _) = open(&dir, 1, 4);
    put(&store, 1, AckLevel::Durable, soon()).await.unwrap();
    store.close().await;
    drop(store);
    let (store, device) = open(&dir, 1, 4);
    device.hold();
    assert_eq!(store.get(&id(1), shortly()).await.unwrap_err(), GetError::Deadline);
    assert_eq!(store.stats().host_used_bytes, 16_384, "the kernel may still write there");
    device.release();
    // A second get of the block must not wait for the abandoned read.
    assert!(matches!(get(&store, 1).await, GetOutcome::Hit(lease) if *lease == *bytes(1)));
    store.remove(&id(1)).await;
    store.close().await;
    assert_eq!(store.stats().host_used_bytes, 0, "INV-LEAK");
}
