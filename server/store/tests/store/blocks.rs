//! Tests of the public API: puts, gets, tiers, eviction, retention and pins.

use std::path::Path;
use std::time::{Duration, Instant};

use hearth_proto::{AckLevel, BlockDelta, BlockKind, Retention, Tier};
use hearth_store::{
    Compression, DeltaStatus, GetError, MissReason, PinError, PutError, PutMeta, ReserveError, Store, Tiers,
};
use tempfile::tempdir;

use crate::common::*;

/// 16,000 bytes and a footer take four sectors; an extent of 1 MiB has 64 such slots.
const BLOCKS_PER_EXTENT: u64 = 64;

#[tokio::test]
async fn blocks_round_trip() {
    let dir = tempdir().unwrap();
    let (store, report) = open(Some(dir.path()), 4, 4);
    assert_eq!((report.blocks, report.dropped), (0, 0));
    for (n, len) in [(2, 1), (3, 4_000), (4, 16_384), (5, 1_000_000)] {
        let outcome = put_with(&store, n, len, Retention::default(), AckLevel::Durable).await.unwrap();
        assert!(!outcome.existed);
        let lease = store.get_host(&id(n)).expect("a block that was just put is in the arena");
        assert_eq!((lease.len(), lease.generation(), lease.tier()), (len, outcome.generation, Tier::Host));
        assert_bytes(&lease, n);
        assert_eq!(store.contains(&id(n)), Tiers { host: true, nvme: true });
    }
    assert_eq!(miss(&store, 99).await, MissReason::NotStored);
    assert!(!store.contains(&id(99)).any());
    store.close().await;
}

#[tokio::test]
async fn a_durable_block_survives_reopening() {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 4, 8);
    let mut generations = Vec::new();
    for n in 0..100 {
        generations.push(put(&store, n, AckLevel::Durable).await.generation);
    }
    store.close().await;
    drop(store);
    let (store, report) = open(Some(dir.path()), 4, 8);
    assert_eq!((report.blocks, report.bytes, report.dropped), (100, 100 * BLOCK_BYTES as u64, 0));
    assert_eq!(store.inventory().len(), 100);
    for n in 0..100 {
        assert_eq!(store.contains(&id(n)), Tiers { host: false, nvme: true });
        let lease = hit(&store, n).await;
        assert_bytes(&lease, n);
        assert_eq!((lease.tier(), lease.generation()), (Tier::Nvme, generations[n as usize]));
    }
    let newer = put(&store, 1_000, AckLevel::Durable).await.generation;
    assert!(generations.iter().all(|old| *old < newer), "generations are never used twice");
}

#[tokio::test]
async fn host_puts_are_written_to_nvme() {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 4, 8);
    for n in 0..50 {
        put(&store, n, AckLevel::Host).await;
    }
    store.flush().await;
    assert!((0..50).all(|n| store.contains(&id(n)).nvme));
    assert_eq!(store.stats().pending_writes, 0);
}

#[tokio::test]
async fn blocks_evicted_from_the_arena_are_read_from_nvme() {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 2, 16);
    let count = BLOCKS_PER_EXTENT * 8;
    for n in 0..count {
        put(&store, n, AckLevel::Host).await;
        // Blocks are evicted unwritten if the disk is too slow.
        if n % BLOCKS_PER_EXTENT == 0 {
            store.flush().await;
        }
    }
    store.flush().await;
    assert!(store.stats().evicted_host >= BLOCKS_PER_EXTENT * 6);
    for n in 0..count {
        assert_bytes(&hit(&store, n).await, n);
    }
    let stats = store.stats();
    assert_eq!((stats.nvme_blocks, stats.gets_missed, stats.corrupt_blocks), (count, 0, 0));
    assert!(stats.gets_nvme >= BLOCKS_PER_EXTENT * 6, "{stats:?}");
    assert_eq!(hit(&store, count - 1).await.tier(), Tier::Host, "a read promotes");
}

#[tokio::test]
async fn concurrent_gets_share_one_read() {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 2, 4);
    put(&store, 1, AckLevel::Durable).await;
    store.close().await;
    drop(store);
    let (store, _) = open(Some(dir.path()), 2, 4);
    let gets: Vec<_> = (0..100)
        .map(|_| {
            let store = store.clone();
            tokio::spawn(async move { assert_bytes(&hit(&store, 1).await, 1) })
        })
        .collect();
    for get in gets {
        get.await.unwrap();
    }
    assert_eq!(store.stats().host_used_bytes, 16_384, "one slot was filled for all of them");
}

#[tokio::test]
async fn repeated_puts_are_idempotent() {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 2, 4);
    let first = put(&store, 1, AckLevel::Host).await;
    let again = put(&store, 1, AckLevel::Durable).await;
    assert!(again.existed && again.generation == first.generation);
    assert!(store.contains(&id(1)).nvme, "the put returned after the block was durable");
    assert_eq!((store.stats().puts, store.stats().host_used_bytes), (1, 16_384));
}

#[tokio::test]
async fn a_wrong_checksum_is_refused() {
    let (store, _) = open(None, 2, 0);
    // A wrong checksum, one that the caller has set, and one that a later write made invalid.
    for (noted, is_written_after) in [(false, false), (true, false), (true, true)] {
        let mut slot = store.reserve(100, soon()).await.unwrap();
        slot.fill(1);
        let right = crc32fast::hash(&slot);
        if noted {
            slot.set_crc32(right);
        }
        if is_written_after {
            slot.fill(2);
        }
        let crc32 = if is_written_after { right } else { !right };
        let meta = PutMeta { crc32, retention: Retention::default(), depth: 0, kind: BlockKind::Segment };
        let error = store.put(id(1), slot, meta, AckLevel::Host, soon()).await.unwrap_err();
        assert!(matches!(error, PutError::ChecksumMismatch { .. }));
    }
    assert!(!store.contains(&id(1)).any());
    assert_eq!(store.stats().host_used_bytes, 0);
}

#[tokio::test]
async fn invalid_requests_have_typed_errors() {
    let (store, _) = open(None, 1, 0);
    let error = store.reserve(EXTENT_BYTES, soon()).await.unwrap_err();
    assert!(matches!(error, ReserveError::TooLarge { limit, .. } if limit == EXTENT_BYTES - 128), "{error}");
    assert_eq!(store.reserve(0, soon()).await.unwrap_err(), ReserveError::Empty);
    let (other, _) = open(None, 1, 0);
    let slot = other.reserve(10, soon()).await.unwrap();
    let meta = PutMeta {
        crc32: crc32fast::hash(&slot),
        retention: Retention::default(),
        depth: 0,
        kind: BlockKind::Segment,
    };
    assert_eq!(store.put(id(1), slot, meta, AckLevel::Host, soon()).await, Err(PutError::ForeignSlot));
    let durable = put_with(&store, 1, 10, Retention::default(), AckLevel::Durable).await;
    assert_eq!(durable, Err(PutError::NoNvme));
}

#[tokio::test]
async fn a_put_with_other_bytes_is_refused() {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 2, 4);
    put(&store, 1, AckLevel::Durable).await;
    let other = |len: usize| {
        let store = store.clone();
        async move {
            let mut slot = store.reserve(len, soon()).await.unwrap();
            slot.fill(7);
            let meta = PutMeta {
                crc32: crc32fast::hash(&slot),
                retention: Retention::default(),
                depth: 0,
                kind: BlockKind::Segment,
            };
            store.put(id(1), slot, meta, AckLevel::Host, soon()).await
        }
    };
    for len in [BLOCK_BYTES, 5] {
        assert!(matches!(other(len).await, Err(PutError::Conflict { .. })), "{len} bytes");
    }
    assert_bytes(&hit(&store, 1).await, 1);
    assert_eq!(store.stats().conflicts, 2);
    store.close().await;
    drop(store);
    // The same applies to blocks of a previous run.
    let (store, _) = open(Some(dir.path()), 2, 4);
    let mut slot = store.reserve(5, soon()).await.unwrap();
    slot.fill(7);
    let meta = PutMeta {
        crc32: crc32fast::hash(&slot),
        retention: Retention::default(),
        depth: 0,
        kind: BlockKind::Segment,
    };
    let outcome = store.put(id(1), slot, meta, AckLevel::Host, soon()).await;
    assert!(matches!(outcome, Err(PutError::Conflict { .. })));
    assert_bytes(&hit(&store, 1).await, 1);
}

#[tokio::test]
async fn low_priority_blocks_are_not_written_to_nvme() {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 2, 4);
    put_with(&store, 1, BLOCK_BYTES, retention(0), AckLevel::Host).await.unwrap();
    put_with(&store, 2, BLOCK_BYTES, retention(0), AckLevel::Durable).await.unwrap();
    store.flush().await;
    assert_eq!(store.contains(&id(1)), Tiers { host: true, nvme: false });
    assert_eq!(store.contains(&id(2)), Tiers { host: true, nvme: true });
    assert_eq!(store.stats().nvme_rejected_blocks, 1);
    // A later put that requires durability writes it.
    assert!(put_with(&store, 1, BLOCK_BYTES, retention(0), AckLevel::Durable).await.unwrap().existed);
    assert_eq!(store.contains(&id(1)), Tiers { host: true, nvme: true });
}

/// A payload whose first half depends on `n` and whose second half is zero.
fn half_empty(n: u64, len: usize) -> Vec<u8> {
    let mut bytes = payload(n, len / 2);
    bytes.resize(len, 0);
    bytes
}

fn open_with_compression(dir: &Path, compression: Compression) -> Store {
    let mut config = config(Some(dir), 4, 8);
    config.nvme.as_mut().unwrap().compression = compression;
    Store::open(config).unwrap().0
}

async fn put_bytes(store: &Store, n: u64, bytes: &[u8]) {
    let mut slot = store.reserve(bytes.len(), soon()).await.unwrap();
    slot.copy_from_slice(bytes);
    let meta = PutMeta {
        crc32: crc32fast::hash(bytes),
        retention: Retention::default(),
        depth: 0,
        kind: BlockKind::Segment,
    };
    store.put(id(n), slot, meta, AckLevel::Durable, soon()).await.unwrap();
}

#[tokio::test]
async fn compressed_blocks_round_trip_in_less_space() {
    const LEN: usize = 64_000;
    let dir = tempdir().unwrap();
    let store = open_with_compression(dir.path(), Compression::Lz4);
    for n in 0..40 {
        put_bytes(&store, n, &half_empty(n, LEN)).await;
        put(&store, 1_000 + n, AckLevel::Durable).await;
    }
    let stats = store.stats();
    let raw_bytes = 40 * (16 + 4) * 4_096;
    assert!(stats.nvme_used_bytes < raw_bytes * 7 / 10, "{stats:?}");
    assert_eq!(stats.nvme_payload_bytes, 40 * (LEN + BLOCK_BYTES) as u64);
    store.close().await;
    drop(store);
    // A store without compression reads compressed blocks.
    let (store, report) = open(Some(dir.path()), 4, 8);
    assert_eq!((report.blocks, report.dropped), (80, 0));
    for n in 0..40 {
        assert_eq!(*hit(&store, n).await, *half_empty(n, LEN), "block {n}");
        assert_bytes(&hit(&store, 1_000 + n).await, 1_000 + n);
    }
    // Decompressed blocks can be put and written again.
    assert!(store.remove(&id(5)).await);
    put_bytes(&store, 5, &half_empty(5, LEN)).await;
    assert_eq!(*hit(&store, 5).await, *half_empty(5, LEN));
    for n in 0..40 {
        store.remove(&id(n)).await;
        store.remove(&id(1_000 + n)).await;
    }
    let stats = store.stats();
    assert_eq!(
        (stats.host_used_bytes, stats.nvme_used_bytes, stats.nvme_payload_bytes),
        (0, 0, 0),
        "INV-LEAK"
    );
}

#[tokio::test]
async fn uncompressed_blocks_cost_footer_and_padding() {
    const LEN: usize = 65_536 - 128;
    type Payload = fn(u64, usize) -> Vec<u8>;
    // Random bytes do not shrink.
    let cases: [(Compression, Payload); 2] = [(Compression::Off, half_empty), (Compression::Lz4, payload)];
    for (compression, bytes) in cases {
        let dir = tempdir().unwrap();
        let store = open_with_compression(dir.path(), compression);
        for n in 0..100 {
            put_bytes(&store, n, &bytes(n, LEN)).await;
        }
        let stats = store.stats();
        assert_eq!(stats.nvme_written_bytes, 100 * 65_536, "every block is written once: {compression:?}");
        assert_eq!(stats.nvme_written_payload_bytes, 100 * LEN as u64);
    }
}

#[tokio::test]
async fn a_pinned_block_stays_until_the_pin_ends() {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 1, 1);
    for n in 0..BLOCKS_PER_EXTENT {
        put_with(&store, n, BLOCK_BYTES, retention(10), AckLevel::Durable).await.unwrap();
    }
    for n in 0..8 {
        store.pin(&id(n), Duration::from_secs(3_600), u64::MAX).unwrap();
    }
    assert_eq!(store.stats().pinned_bytes, 8 * BLOCK_BYTES as u64);
    assert_eq!(store.pinned().len(), 8);
    for n in 0..BLOCKS_PER_EXTENT * 2 {
        put_with(&store, 1_000 + n, BLOCK_BYTES, retention(90), AckLevel::Durable).await.unwrap();
    }
    for n in 0..BLOCKS_PER_EXTENT {
        assert_eq!(store.contains(&id(n)).nvme, n < 8, "block {n}");
    }
    assert_bytes(&hit(&store, 7).await, 7);
    // One pin is removed, one expires, and one block is removed.
    assert!(store.unpin(&id(0)) && !store.unpin(&id(0)));
    store.pin(&id(1), Duration::ZERO, u64::MAX).unwrap();
    assert!(store.remove(&id(2)).await);
    for n in 0..2 {
        put_with(&store, 2_000 + n, BLOCK_BYTES, retention(95), AckLevel::Durable).await.unwrap();
    }
    let held: Vec<_> = (0..8).filter(|n| store.contains(&id(*n)).nvme).collect();
    assert!(held.len() == 6 && held[1..] == [3, 4, 5, 6, 7] || held == [3, 4, 5, 6, 7], "{held:?}");
    assert_eq!(store.stats().pinned_bytes, 5 * BLOCK_BYTES as u64);
}

#[tokio::test]
async fn pins_are_bounded_and_end_with_their_block() {
    let (store, _) = open(None, 1, 0);
    assert_eq!(store.pin(&id(1), Duration::from_secs(1), u64::MAX), Err(PinError::NotStored));
    let mut pinned = 0;
    for n in 0..BLOCKS_PER_EXTENT {
        put(&store, n, AckLevel::Host).await;
        match store.pin(&id(n), Duration::from_secs(60), u64::MAX) {
            Ok(()) => pinned += 1,
            Err(error) => assert!(matches!(error, PinError::LimitReached { .. }), "{error}"),
        }
    }
    assert!((20..=BLOCKS_PER_EXTENT / 2 + 1).contains(&pinned), "{pinned}");
    // The rest of the arena is still available.
    for n in 0..BLOCKS_PER_EXTENT {
        put(&store, 1_000 + n, AckLevel::Host).await;
    }
    assert!((0..pinned).all(|n| store.contains(&id(n)).host));
    for n in 0..pinned {
        store.remove(&id(n)).await;
    }
    assert_eq!(store.stats().pinned_bytes, 0);
}

#[tokio::test]
async fn changed_retention_survives_a_restart() {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 4, 1);
    for n in 0..BLOCKS_PER_EXTENT {
        put_with(&store, n, BLOCK_BYTES, retention(50), AckLevel::Durable).await.unwrap();
    }
    for n in 0..10 {
        put_with(&store, n, BLOCK_BYTES, retention(10), AckLevel::Host).await.unwrap();
    }
    store.close().await;
    drop(store);
    let (store, _) = open(Some(dir.path()), 4, 1);
    for n in 0..10 {
        put_with(&store, 1_000 + n, BLOCK_BYTES, retention(60), AckLevel::Durable).await.unwrap();
    }
    for n in 0..BLOCKS_PER_EXTENT {
        assert_eq!(store.contains(&id(n)).nvme, n >= 10, "block {n}");
    }
}

#[tokio::test]
async fn removed_blocks_stay_removed_from_every_tier() {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 2, 4);
    put(&store, 1, AckLevel::Durable).await;
    put(&store, 2, AckLevel::Durable).await;
    let lease = hit(&store, 1).await;
    assert!(store.remove(&id(1)).await);
    assert!(!store.remove(&id(1)).await);
    assert_eq!(miss(&store, 1).await, MissReason::NotStored);
    assert_bytes(&lease, 1);
    drop(lease);
    store.close().await;
    drop(store);
    let (store, report) = open(Some(dir.path()), 2, 4);
    assert_eq!(report.blocks, 1);
    assert!(!store.contains(&id(1)).any() && store.contains(&id(2)).nvme);
    put(&store, 1, AckLevel::Durable).await;
    assert_bytes(&hit(&store, 1).await, 1);
}

#[tokio::test]
async fn low_priority_blocks_leave_the_arena_first() {
    let (store, _) = open(None, 1, 0);
    for n in 0..BLOCKS_PER_EXTENT {
        let priority = if n % 2 == 0 { 90 } else { 10 };
        put_with(&store, n, BLOCK_BYTES, retention(priority), AckLevel::Host).await.unwrap();
    }
    for n in 0..BLOCKS_PER_EXTENT / 2 {
        put_with(&store, 1_000 + n, BLOCK_BYTES, retention(50), AckLevel::Host).await.unwrap();
    }
    for n in 0..BLOCKS_PER_EXTENT {
        assert_eq!(store.contains(&id(n)).host, n % 2 == 0, "block {n}");
    }
    assert_eq!(store.stats().evicted_host, BLOCKS_PER_EXTENT / 2);
}

#[tokio::test]
async fn retain_changes_eviction_and_survives_restarts() {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 1, 1);
    for n in 0..BLOCKS_PER_EXTENT {
        put_with(&store, n, BLOCK_BYTES, retention(60), AckLevel::Durable).await.unwrap();
    }
    for n in 0..8 {
        assert!(store.retain(&id(n), retention(90)));
        assert!(store.retain(&id(n), retention(90)), "INV-IDEMPOTENT");
    }
    assert!(!store.retain(&id(9_999), retention(90)));
    assert_eq!(store.payload_len(&id(1)), Some(BLOCK_BYTES as u32));
    assert_eq!(store.payload_len(&id(9_999)), None);
    store.close().await;
    drop(store);
    let (store, _) = open(Some(dir.path()), 1, 1);
    for n in 0..BLOCKS_PER_EXTENT {
        put_with(&store, 1_000 + n, BLOCK_BYTES, retention(80), AckLevel::Durable).await.unwrap();
    }
    for n in 0..BLOCKS_PER_EXTENT {
        assert_eq!(store.contains(&id(n)).nvme, n < 8, "block {n}");
    }
    assert_bytes(&hit(&store, 7).await, 7);
}

#[tokio::test]
async fn neither_a_shorter_retention_nor_a_repeated_put_ends_a_retention() {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 1, 1);
    put(&store, 0, AckLevel::Durable).await;
    assert!(store.retain(&id(0), Retention { duration_ms: Some(3_600_000), ..retention(90) }));
    assert!(store.retain(&id(0), Retention { duration_ms: Some(0), ..retention(90) }));
    put(&store, 0, AckLevel::Durable).await;
    for n in 1..=2 * BLOCKS_PER_EXTENT {
        put_with(&store, n, BLOCK_BYTES, retention(80), AckLevel::Durable).await.unwrap();
    }
    assert!(store.contains(&id(0)).nvme);
}

#[tokio::test]
async fn low_priority_blocks_leave_nvme_first() {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 4, 1);
    for n in 0..BLOCKS_PER_EXTENT {
        let priority = if n < 10 { 10 } else { 90 };
        put_with(&store, n, BLOCK_BYTES, retention(priority), AckLevel::Durable).await.unwrap();
    }
    for n in 0..10 {
        put_with(&store, 1_000 + n, BLOCK_BYTES, retention(50), AckLevel::Durable).await.unwrap();
    }
    for n in 0..BLOCKS_PER_EXTENT {
        assert_eq!(store.contains(&id(n)), Tiers { host: true, nvme: n >= 10 }, "block {n}");
    }
    let stats = store.stats();
    assert_eq!((stats.evicted_nvme, stats.evicted_host, stats.nvme_blocks), (10, 0, BLOCKS_PER_EXTENT));
    // A durable put writes a block again if only the arena has it.
    assert!(put_with(&store, 3, BLOCK_BYTES, retention(95), AckLevel::Durable).await.unwrap().existed);
    assert_eq!(store.contains(&id(3)), Tiers { host: true, nvme: true });
}

#[tokio::test]
async fn record_sizes_compete_for_space() {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 4, 4);
    for n in 0..BLOCKS_PER_EXTENT * 4 {
        put(&store, n, AckLevel::Durable).await;
    }
    for n in 0..8 {
        put_with(&store, 5_000 + n, 200_000, Retention::default(), AckLevel::Durable).await.unwrap();
    }
    for n in 0..8 {
        assert_bytes(&hit(&store, 5_000 + n).await, 5_000 + n);
    }
    let small = (0..BLOCKS_PER_EXTENT * 4).filter(|n| store.contains(&id(*n)).nvme).count() as u64;
    // The large ones take as much space as 100 small ones, and a twelfth of the tier may be free.
    assert!(
        (BLOCKS_PER_EXTENT * 3 / 2..BLOCKS_PER_EXTENT * 4).contains(&small),
        "{small} small blocks are left"
    );
}

#[tokio::test]
async fn a_long_block_replaces_the_least_valuable() {
    let (store, _) = open(None, 2, 0);
    for n in 0..BLOCKS_PER_EXTENT * 2 {
        let priority = if n < BLOCKS_PER_EXTENT { 90 } else { 10 };
        put_with(&store, n, BLOCK_BYTES, retention(priority), AckLevel::Host).await.unwrap();
    }
    put_with(&store, 1_000, 200_000, retention(50), AckLevel::Host).await.unwrap();
    assert!((0..BLOCKS_PER_EXTENT).all(|n| store.contains(&id(n)).host));
    let stored = (BLOCKS_PER_EXTENT..BLOCKS_PER_EXTENT * 2).filter(|n| store.contains(&id(*n)).host).count();
    assert!(
        stored as u64 > BLOCKS_PER_EXTENT / 2,
        "{stored} blocks are left, although 13 take as much space"
    );
}

#[tokio::test]
async fn demoted_blocks_are_evicted_first_unless_they_are_used_again() {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 1, 1);
    for n in 0..BLOCKS_PER_EXTENT {
        put(&store, n, AckLevel::Durable).await;
    }
    let demoted = BLOCKS_PER_EXTENT - 12..BLOCKS_PER_EXTENT;
    assert!(demoted.clone().all(|n| store.demote(&id(n))) && !store.demote(&id(9_999)));
    hit(&store, BLOCKS_PER_EXTENT - 1).await;
    for n in 0..8 {
        put(&store, 1_000 + n, AckLevel::Durable).await;
    }
    let gone: Vec<_> = (0..BLOCKS_PER_EXTENT).filter(|n| !store.contains(&id(*n)).any()).collect();
    assert!(
        gone.len() >= 8 && gone.iter().all(|n| demoted.contains(n) && *n < BLOCKS_PER_EXTENT - 1),
        "{gone:?}"
    );
}

#[tokio::test]
async fn a_lease_keeps_its_bytes_during_eviction() {
    let (store, _) = open(None, 1, 0);
    put(&store, 1, AckLevel::Host).await;
    let lease = hit(&store, 1).await;
    for n in 0..BLOCKS_PER_EXTENT * 5 {
        put(&store, 100 + n, AckLevel::Host).await;
        assert_bytes(&lease, 1);
    }
    assert!(store.contains(&id(1)).host, "a leased block is not evicted");
    store.remove(&id(1)).await;
    for n in 0..BLOCKS_PER_EXTENT * 2 {
        put(&store, 1_000 + n, AckLevel::Host).await;
    }
    assert_bytes(&lease, 1);
    store.close().await;
    drop(store);
    assert_bytes(&lease, 1);
}

#[tokio::test]
async fn reserve_waits_for_a_lease_until_its_deadline() {
    let (store, _) = open(None, 1, 0);
    let mut leases = Vec::new();
    for n in 0..BLOCKS_PER_EXTENT {
        put(&store, n, AckLevel::Host).await;
        leases.push(hit(&store, n).await);
    }
    let began = Instant::now();
    let refused = store.reserve(BLOCK_BYTES, began + Duration::from_millis(30)).await;
    assert_eq!(refused.unwrap_err(), ReserveError::Deadline);
    assert!(began.elapsed() < Duration::from_secs(5), "INV-DEADLINE");
    let waiting: Vec<_> = (0..2)
        .map(|_| {
            let store = store.clone();
            tokio::spawn(async move { store.reserve(BLOCK_BYTES, soon()).await.map(drop) })
        })
        .collect();
    tokio::task::yield_now().await;
    leases.truncate(10);
    for task in waiting {
        task.await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn deltas_and_inventory_list_the_replicas() {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 2, 4);
    put(&store, 1, AckLevel::Durable).await;
    store.remove(&id(1)).await;
    store.deltas_ready().await;
    let mut deltas = Vec::new();
    assert_eq!(store.take_deltas(3, &mut deltas), DeltaStatus::More);
    assert_eq!(store.take_deltas(9, &mut deltas), DeltaStatus::Complete);
    let delta = |tier, added| BlockDelta { id: id(1), tier, added, payload_len: BLOCK_BYTES as u32 };
    let expected = [
        delta(Tier::Host, true),
        delta(Tier::Nvme, true),
        delta(Tier::Host, false),
        delta(Tier::Nvme, false),
    ];
    assert_eq!(deltas, expected);
    put(&store, 2, AckLevel::Durable).await;
    assert_eq!(store.inventory().len(), 2);
}

#[tokio::test]
async fn nothing_leaks() {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 2, 4);
    let abandoned = store.reserve(BLOCK_BYTES, soon()).await.unwrap();
    for n in 0..200 {
        put(&store, n, AckLevel::Host).await;
    }
    let leases = vec![hit(&store, 199).await, hit(&store, 0).await];
    store.flush().await;
    for n in 0..200 {
        store.remove(&id(n)).await;
    }
    drop((leases, abandoned));
    let stats = store.stats();
    assert_eq!((stats.host_used_bytes, stats.nvme_used_bytes, stats.pending_writes), (0, 0, 0), "INV-LEAK");
    assert_eq!((stats.host_blocks, stats.nvme_blocks), (0, 0));
    assert!(store.inventory().is_empty());
}

#[tokio::test]
async fn a_closed_store_refuses_calls_and_can_be_reopened() {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 2, 4);
    let slot = store.reserve(10, soon()).await.unwrap();
    put(&store, 1, AckLevel::Host).await;
    store.close().await;
    assert_eq!(store.reserve(10, soon()).await.unwrap_err(), ReserveError::Closed);
    assert_eq!(store.get(&id(1), soon()).await.unwrap_err(), GetError::Closed);
    let meta = PutMeta {
        crc32: crc32fast::hash(&slot),
        retention: Retention::default(),
        depth: 0,
        kind: BlockKind::Segment,
    };
    assert_eq!(store.put(id(2), slot, meta, AckLevel::Host, soon()).await, Err(PutError::Closed));
    store.flush().await;
    let (again, report) = open(Some(dir.path()), 2, 4);
    assert_eq!(report.blocks, 1, "closing writes earlier puts to NVMe");
    assert_bytes(&hit(&again, 1).await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_tasks_never_read_wrong_bytes() {
    const TASKS: u64 = 8;
    const KEYS: u64 = 300;
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 2, 3);
    let tasks: Vec<_> = (0..TASKS).map(|task| tokio::spawn(churn(store.clone(), task, KEYS))).collect();
    let mut hits = 0;
    for task in tasks {
        hits += task.await.unwrap();
    }
    store.flush().await;
    let stats = store.stats();
    assert_eq!((stats.corrupt_blocks, stats.stale_blocks, stats.io_errors), (0, 0, 0), "{stats:?}");
    assert!(hits > 100 && stats.evicted_host > 100 && stats.evicted_nvme > 100, "too few events: {stats:?}");
    for n in 0..KEYS {
        store.remove(&id(n)).await;
    }
    let stats = store.stats();
    assert_eq!((stats.host_used_bytes, stats.nvme_used_bytes), (0, 0), "INV-LEAK");
}

/// Puts, gets and removes random blocks of three sizes; returns the number of hits.
async fn churn(store: Store, seed: u64, keys: u64) -> u64 {
    use rand::{Rng, SeedableRng};
    let mut rng = rand_chacha::ChaCha8Rng::seed_from_u64(seed);
    let mut hits = 0;
    for _ in 0..600 {
        let n = rng.random_range(0..keys);
        let len = [BLOCK_BYTES, 7_000, 50_000][(n % 3) as usize];
        match rng.random_range(0..10) {
            0 => drop(store.remove(&id(n)).await),
            1..5 => {
                let ack = if rng.random_bool(0.3) { AckLevel::Durable } else { AckLevel::Host };
                match put_with(&store, n, len, retention(rng.random_range(0..=100)), ack).await {
                    Ok(_) | Err(PutError::Removed) => {}
                    Err(error) => panic!("seed {seed}, block {n}: {error}"),
                }
            }
            _ => {
                if let hearth_store::GetOutcome::Hit(lease) = store.get(&id(n), soon()).await.unwrap() {
                    assert_eq!(lease.len(), len);
                    assert_bytes(&lease, n);
                    hits += 1;
                }
            }
        }
    }
    hits
}
