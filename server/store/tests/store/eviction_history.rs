//! Tests of the history of evicted and removed blocks.

use std::time::{SystemTime, UNIX_EPOCH};

use hearth_proto::{AckLevel, Priority, Retention, Tier};
use hearth_store::{EvictionReason, EvictionRecord, Store};
use tempfile::tempdir;

use crate::common::*;

/// Blocks that fit into an extent.
const BLOCKS_PER_EXTENT: u64 = 64;

fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
}

fn eviction_record(store: &Store, n: u64) -> Option<EvictionRecord> {
    store.eviction_records(&[id(n)])[0]
}

fn reason(store: &Store, n: u64) -> (Tier, EvictionReason) {
    let record = eviction_record(store, n).expect("the block has a record");
    (record.tier, record.reason)
}

async fn fill(store: &Store, blocks: std::ops::Range<u64>) {
    for n in blocks {
        put(store, n, AckLevel::Host).await;
    }
}

/// Puts blocks until the store has evicted block `n`.
async fn evict(store: &Store, n: u64) {
    let mut next = 1_000;
    while store.contains(&id(n)).any() {
        fill(store, next..next + 1).await;
        next += 1;
    }
}

#[tokio::test]
async fn evictions_are_recorded_until_the_block_returns() {
    let (store, _) = open(None, 1, 0);
    fill(&store, 0..BLOCKS_PER_EXTENT).await;
    assert_eq!(eviction_record(&store, 0), None, "the block is stored");
    let before_ms = unix_ms();
    fill(&store, 100..101).await;
    let gone: Vec<u64> = (0..BLOCKS_PER_EXTENT).filter(|n| !store.contains(&id(*n)).any()).collect();
    assert_eq!(gone.len(), 1);
    let record = eviction_record(&store, gone[0]).unwrap();
    assert_eq!((record.tier, record.reason), (Tier::Host, EvictionReason::LowestRank(Priority::DEFAULT)));
    assert!((before_ms..=unix_ms() + 1).contains(&record.at_ms), "{} {record:?}", unix_ms());
    let asked = [id(gone[0]), id(101), id(100)];
    assert_eq!(store.eviction_records(&asked), [Some(record), None, None], "evicted, never stored, stored");
    fill(&store, gone[0]..gone[0] + 1).await;
    assert_eq!(eviction_record(&store, gone[0]), None, "the block is stored again");
    evict(&store, gone[0]).await;
    assert!(eviction_record(&store, gone[0]).unwrap().at_ms >= record.at_ms);
}

/// Retention protects a block until it expires. Then the block is evicted like any other.
#[tokio::test]
async fn expired_retention_is_recorded() {
    let (store, _) = open(None, 1, 0);
    fill(&store, 1..BLOCKS_PER_EXTENT + 1).await;
    let retention = Retention { priority: Priority::MAX, duration_ms: Some(150) };
    put_with(&store, 0, BLOCK_BYTES, retention, AckLevel::Host).await.unwrap();
    let evicted =
        (1..=BLOCKS_PER_EXTENT).find(|n| !store.contains(&id(*n)).any()).expect("the arena was full");
    assert_eq!(reason(&store, evicted), (Tier::Host, EvictionReason::LowestRank(Priority::DEFAULT)));
    evict(&store, 0).await;
    assert_eq!(reason(&store, 0), (Tier::Host, EvictionReason::RetentionExpired));
}

#[tokio::test]
async fn the_record_names_the_last_tier() {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 1, 2);
    let low = retention(5);
    put_with(&store, 1_000, BLOCK_BYTES, low, AckLevel::Host).await.unwrap();
    for n in 0..BLOCKS_PER_EXTENT {
        put(&store, n, AckLevel::Durable).await;
    }
    assert_eq!(reason(&store, 1_000), (Tier::Host, EvictionReason::NotWritten(low.priority)));
    fill(&store, 100..100 + BLOCKS_PER_EXTENT / 2).await;
    store.flush().await;
    let in_arena_no_more = (0..BLOCKS_PER_EXTENT).filter(|n| !store.contains(&id(*n)).host);
    assert!(in_arena_no_more.clone().count() > 0);
    assert!(in_arena_no_more.clone().all(|n| eviction_record(&store, n).is_none()), "they are still on NVMe");
    for n in 200..200 + 2 * BLOCKS_PER_EXTENT {
        put(&store, n, AckLevel::Durable).await;
    }
    let gone: Vec<u64> = (0..BLOCKS_PER_EXTENT).filter(|n| !store.contains(&id(*n)).any()).collect();
    assert!(!gone.is_empty());
    assert!(
        gone.iter()
            .all(|n| reason(&store, *n) == (Tier::Nvme, EvictionReason::LowestRank(Priority::DEFAULT)))
    );
}

#[tokio::test]
async fn removals_and_adjacent_evictions_are_recorded() {
    let (store, _) = open(None, 1, 0);
    fill(&store, 0..BLOCKS_PER_EXTENT).await;
    // Frees more than a twelfth of the arena, but nowhere enough for a longer block.
    for n in (0..20).step_by(2) {
        assert!(store.remove(&id(n)).await);
        assert_eq!(reason(&store, n), (Tier::Host, EvictionReason::Removed));
    }
    assert!(!store.remove(&id(4_000)).await);
    assert_eq!(eviction_record(&store, 4_000), None);
    put_with(&store, 100, 20_000, Retention::default(), AckLevel::Host).await.unwrap();
    let evicted: Vec<_> =
        (1..BLOCKS_PER_EXTENT).filter(|n| !store.contains(&id(*n)).any() && n % 2 == 1).collect();
    assert_eq!(evicted.len(), 1, "{evicted:?}");
    assert_eq!(reason(&store, evicted[0]), (Tier::Host, EvictionReason::LongerBlock(Priority::DEFAULT)));
}

#[test]
fn eviction_reasons_have_descriptions() {
    let priority = Priority::new(35).unwrap();
    let descriptions = [
        (EvictionReason::LowestRank(priority), "lowest rank within priority 35, the lowest priority stored"),
        (
            EvictionReason::NotWritten(priority),
            "lowest rank in memory, and priority 35 is not written to disk",
        ),
        (EvictionReason::RetentionExpired, "retention ended, and space was needed"),
    ];
    for (reason, description) in descriptions {
        assert_eq!(reason.to_string(), description);
    }
}
