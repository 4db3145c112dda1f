//! Tests of a store with several namespaces: their shares of both tiers, and their counters.

use std::ops::Range;

use super::*;
use crate::NamespaceStats;

const QUIET: NamespaceId = NamespaceId(1);
const FLOOD: NamespaceId = NamespaceId(2);

fn id_in(namespace: NamespaceId, n: u64) -> BlockId {
    BlockId { namespace, ..id(n) }
}

/// Puts blocks of `len` bytes, and waits for the write of each.
async fn put_in(store: &Store, namespace: NamespaceId, blocks: Range<u64>, len: usize) {
    for n in blocks {
        let slot = store.reserve(len, soon()).await.unwrap();
        let crc32 = crc32fast::hash(&slot);
        let meta = PutMeta { crc32, retention: Retention::default(), depth: 0, kind: BlockKind::Segment };
        store.put(id_in(namespace, n), slot, meta, AckLevel::Host, soon()).await.unwrap();
        store.flush().await;
    }
}

fn count(store: &Store, namespace: NamespaceId, blocks: Range<u64>, is_counted: fn(Tiers) -> bool) -> usize {
    blocks.filter(|n| is_counted(store.contains(&id_in(namespace, *n)))).count()
}

/// Opens a store without a disk, which holds 256 blocks.
fn open_in_memory() -> Store {
    let config =
        StoreConfig { extent_bytes: EXTENT_BYTES as usize, ..StoreConfig::in_memory(4 * EXTENT_BYTES) };
    Store::open(config).unwrap().0
}

#[tokio::test]
async fn a_quiet_namespace_keeps_its_share_of_both_tiers() {
    let dir = tempdir().unwrap();
    let (store, _) = open(&dir, 1, 4);
    put_in(&store, QUIET, 0..60, BLOCK_BYTES).await;
    put_in(&store, FLOOD, 0..512, BLOCK_BYTES).await;
    assert_eq!(count(&store, QUIET, 0..60, |tiers| tiers.nvme), 60, "INV-TENANT");
    let in_memory = count(&store, QUIET, 0..60, |tiers| tiers.host);
    assert!((28..=32).contains(&in_memory), "{in_memory} of the 64 blocks in memory");
}

#[tokio::test]
async fn a_flood_of_growing_blocks_takes_its_space_from_its_own() {
    let store = open_in_memory();
    put_in(&store, QUIET, 0..64, BLOCK_BYTES).await;
    put_in(&store, FLOOD, 0..192, BLOCK_BYTES).await;
    // These removals scatter the free space, so that a long block needs a window.
    for n in (0..192).step_by(2) {
        store.remove(&id_in(FLOOD, n)).await;
    }
    put_in(&store, FLOOD, 1_000..1_100, 8 * BLOCK_BYTES).await;
    assert_eq!(count(&store, QUIET, 0..64, Tiers::any), 64, "INV-TENANT");
}

#[tokio::test]
async fn pins_hold_in_a_namespace_that_exceeds_its_share() {
    let store = open_in_memory();
    put_in(&store, FLOOD, 0..16, BLOCK_BYTES).await;
    for n in 0..16 {
        store.pin(&id_in(FLOOD, n), Duration::from_secs(600), u64::MAX).unwrap();
    }
    put_in(&store, QUIET, 0..64, BLOCK_BYTES).await;
    put_in(&store, FLOOD, 16..1_000, BLOCK_BYTES).await;
    assert_eq!([count(&store, FLOOD, 0..16, Tiers::any), count(&store, QUIET, 0..64, Tiers::any)], [16, 64]);
}

#[tokio::test]
async fn the_counters_name_the_namespace_that_displaces_another() {
    const BYTES: u64 = BLOCK_BYTES as u64;
    let dir = tempdir().unwrap();
    let (store, _) = open(&dir, 1, 4);
    put_in(&store, QUIET, 0..256, BLOCK_BYTES).await;
    put_in(&store, FLOOD, 0..64, BLOCK_BYTES).await;
    let stats = store.namespace_stats();
    let quiet = NamespaceStats {
        nvme_bytes: 192 * BYTES,
        put_blocks: 256,
        put_bytes: 256 * BYTES,
        evicted_blocks: 64,
        evicted_bytes: 64 * BYTES,
        ..NamespaceStats::default()
    };
    assert_eq!(NamespaceStats { host_bytes: 0, ..stats[&QUIET] }, quiet);
    assert_eq!(stats[&QUIET].host_bytes + stats[&FLOOD].host_bytes, 64 * BYTES);
    assert_eq!((stats[&FLOOD].evicted_bytes, stats[&FLOOD].displaced_bytes), (0, 64 * BYTES));

    // One block is in memory, and the other only on the disk.
    for n in [63, 0] {
        store.get(&id_in(FLOOD, n), soon()).await.unwrap();
    }
    let flood = store.namespace_stats()[&FLOOD];
    assert_eq!((flood.hit_blocks, flood.hit_bytes), (2, 2 * BYTES));
}

#[tokio::test]
async fn a_namespace_that_is_deleted_during_a_flood_leaves_neither_a_share_nor_counters() {
    let store = open_in_memory();
    put_in(&store, QUIET, 0..64, BLOCK_BYTES).await;
    put_in(&store, FLOOD, 0..300, BLOCK_BYTES).await;
    // The node may learn of the deletion before it has removed the blocks.
    store.retain_namespace_stats(|id| id == FLOOD);
    for n in 0..64 {
        assert!(store.remove(&id_in(QUIET, n)).await);
        put_in(&store, FLOOD, 300 + n..301 + n, BLOCK_BYTES).await;
    }
    store.retain_namespace_stats(|id| id == FLOOD);
    assert_eq!(count(&store, FLOOD, 0..364, Tiers::any), 256);
    assert_eq!(Vec::from_iter(store.namespace_stats().into_keys()), [FLOOD]);
    assert!(store.namespaces_below_share().is_empty());
}
