//! Tests of copies between nodes: they do not change eviction ranks and do not stay in memory.

use std::time::Duration;

use hearth_proto::{AckLevel, BlockId, BlockKind, CopyPurpose, Priority, Retention, Tier, v1};
use hearth_store::{PutMeta, PutOrigin, RepeatedPut, Store, Tiers};
use tempfile::tempdir;

use crate::common::*;

const HOST: Tiers = Tiers { host: true, nvme: false };
const NVME: Tiers = Tiers { host: false, nvme: true };
const BOTH: Tiers = Tiers { host: true, nvme: true };

#[tokio::test]
async fn a_copy_has_the_bytes_and_remaining_retention() {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 2, 4);
    let kept = Retention { priority: Priority::MAX, duration_ms: Some(3_600_000) };
    put_with(&store, 1, BLOCK_BYTES, kept, AckLevel::Durable).await.unwrap();
    put_with(&store, 2, BLOCK_BYTES, retention(0), AckLevel::Host).await.unwrap();
    let copy = store.read_copy(&id(1), soon()).await.unwrap().expect("the block is stored");
    assert_bytes(&copy.lease, 1);
    let retained = copy.block.rank.retention();
    let left_ms = retained.duration_ms.expect("the retention has an end");
    assert!(retained.priority == Priority::MAX && left_ms <= 3_600_100, "{left_ms}");
    let volatile = store.read_copy(&id(2), soon()).await.unwrap().expect("the block is stored");
    assert_eq!(volatile.block.rank.retention(), retention(0));
    assert!(store.read_copy(&id(3), soon()).await.unwrap().is_none());
    store.close().await;
}

#[tokio::test]
async fn reading_a_copy_neither_uses_nor_promotes_a_block() {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 2, 4);
    put(&store, 1, AckLevel::Durable).await;
    store.close().await;
    drop(store);
    let (store, _) = open(Some(dir.path()), 2, 4);
    let before = (store.ranked(&id(1)).unwrap(), store.stats());
    let copy = store.read_copy(&id(1), soon()).await.unwrap().expect("the block is stored");
    assert_bytes(&copy.lease, 1);
    assert_eq!(copy.lease.tier(), Tier::Nvme);
    assert_eq!(store.contains(&id(1)), NVME);
    drop(copy);
    let after = store.stats();
    assert!(before.0.is_unchanged_in(&store.ranked(&id(1)).unwrap()));
    assert_eq!(after.gets_nvme, before.1.gets_nvme);
    assert_eq!(after.host_used_bytes, before.1.host_used_bytes, "the slot is free again (INV-LEAK)");
    store.close().await;
}

#[tokio::test]
async fn a_long_read_displaces_nothing_until_its_blocks_are_read_again() {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 2, 16);
    // The chain is four times as long as the arena, and its first extent's worth of blocks is its start.
    let (start_len, len) = (EXTENT_BYTES.div_ceil(BLOCK_BYTES) as u64, 512);
    for n in 0..len {
        let mut slot = store.reserve(BLOCK_BYTES, soon()).await.unwrap();
        slot.copy_from_slice(&payload(n, BLOCK_BYTES));
        let (crc32, retention) = (crc32fast::hash(&slot), Retention::default());
        let meta = hearth_store::PutMeta { crc32, retention, depth: n as u32, kind: BlockKind::Segment };
        store.put(id(n), slot, meta, AckLevel::Durable, soon()).await.unwrap();
    }
    store.close().await;
    drop(store);
    let (store, _) = open(Some(dir.path()), 2, 16);
    for n in 0..len {
        assert_bytes(&hit(&store, n).await, n);
    }
    let (mut deltas, stats) = (Vec::new(), store.stats());
    store.take_deltas(usize::MAX, &mut deltas);
    assert_eq!((deltas.len() as u64, stats.host_blocks, stats.evicted_host), (start_len, start_len, 0));

    drop(hit(&store, 100).await);
    assert_eq!(store.contains(&id(100)), BOTH, "the second read promotes");
    assert!(store.evict_from_arena(&id(100)));
    drop(hit(&store, 100).await);
    assert_eq!(store.contains(&id(100)), NVME, "after an eviction the count begins again");

    drop(hit(&store, 101).await);
    assert!(store.evict_from_arena(&id(101)));
    drop(store.prefetch(&id(101), None, soon()).await.unwrap());
    assert_eq!(store.contains(&id(101)), BOTH, "a prefetch always promotes");
    store.close().await;
}

#[tokio::test]
async fn a_get_shares_the_read_of_a_copy() {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 2, 4);
    put(&store, 1, AckLevel::Durable).await;
    store.close().await;
    drop(store);
    let (store, _) = open(Some(dir.path()), 2, 4);
    let name = id(1);
    // Polled in this order: the copy starts the read, and the get joins it.
    let (copy, lease) = tokio::join!(biased; store.read_copy(&name, soon()), hit(&store, 1));
    assert_bytes(&copy.unwrap().expect("the block is stored").lease, 1);
    assert_bytes(&lease, 1);
    assert_eq!(store.contains(&name), BOTH, "one read served both");
    assert_eq!(store.stats().gets_nvme, 1);
    drop(lease);
    store.close().await;
}

#[tokio::test]
async fn durable_copies_can_leave_the_arena() {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 2, 4);
    put(&store, 1, AckLevel::Durable).await;
    put_with(&store, 2, BLOCK_BYTES, retention(0), AckLevel::Host).await.unwrap();
    let lease = hit(&store, 1).await;
    assert!(!store.evict_from_arena(&id(1)), "the block is leased");
    drop(lease);
    assert!(store.evict_from_arena(&id(1)));
    assert_eq!(store.contains(&id(1)), NVME);
    assert!(
        !store.evict_from_arena(&id(1)) && !store.evict_from_arena(&id(2)) && !store.evict_from_arena(&id(3))
    );
    assert_eq!(store.contains(&id(2)), HOST, "the only copy stays");
    assert_bytes(&hit(&store, 1).await, 1);
    // A slot that was released twice, or never, causes an error when all slots are in use.
    for n in 10..210 {
        put(&store, n, AckLevel::Durable).await;
        assert!(n % 2 == 0 || store.evict_from_arena(&id(n)));
    }
    for n in 10..200 {
        assert_bytes(&hit(&store, n).await, n);
    }
    store.close().await;
}

/// Longer than a tick of the eviction policy.
const TICK: Duration = Duration::from_millis(70);

fn coldest(store: &Store) -> Vec<BlockId> {
    store.coldest(u64::MAX, |_| false).iter().map(|block| block.id).collect()
}

#[tokio::test]
async fn only_blocks_that_are_unchanged_since_their_choice_are_released() {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 2, 4);
    for n in 1..=4 {
        put(&store, n, AckLevel::Durable).await;
        tokio::time::sleep(TICK).await;
    }
    let chosen = store.coldest(u64::MAX, |_| false);
    assert_eq!(coldest(&store), [1, 2, 3, 4].map(id), "listing the blocks does not change their order");
    assert_eq!(store.coldest(BLOCK_BYTES as u64 + 1, |_| false).len(), 2);
    drop(hit(&store, 2).await);
    store.pin(&id(3), Duration::from_secs(600), u64::MAX).unwrap();
    store.remove(&id(4)).await;
    put(&store, 4, AckLevel::Durable).await;
    assert_eq!(
        chosen.iter().map(|block| store.release_moved(block)).collect::<Vec<_>>(),
        [true, false, false, false]
    );
    assert!(!store.contains(&id(1)).any() && !coldest(&store).contains(&id(3)));
    store.close().await;
}

#[tokio::test]
async fn a_moved_block_keeps_its_rank_and_a_popular_copy_stays_in_memory() {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 2, 4);
    put(&store, 1, AckLevel::Durable).await;
    let rank = v1::BlockRank { priority: 35, idle_ms: 3_600_000, ..Default::default() };
    for (n, origin, ack) in [
        (2, PutOrigin::Copy(CopyPurpose::Move, rank), AckLevel::Durable),
        (3, PutOrigin::Copy(CopyPurpose::Popular, rank), AckLevel::Host),
    ] {
        let mut slot = store.reserve(BLOCK_BYTES, soon()).await.unwrap();
        slot.copy_from_slice(&payload(n, BLOCK_BYTES));
        let meta = PutMeta {
            crc32: crc32fast::hash(&slot),
            retention: Retention::default(),
            depth: 0,
            kind: BlockKind::Segment,
        };
        store.put_with(id(n), slot, meta, ack, origin, soon()).await.unwrap();
    }
    store.flush().await;
    assert_eq!(coldest(&store), [2, 1].map(id));
    assert!(store.next_victim().unwrap().rank.idle_ms >= rank.idle_ms);
    assert_eq!((store.contains(&id(3)), store.last_tier().put_bytes), (HOST, BLOCK_BYTES as u64));
    for n in [1, 3] {
        store.release_popular_copy(&id(n));
    }
    assert_eq!([1, 3].map(|n| store.contains(&id(n))), [BOTH, Tiers::default()]);
    store.close().await;
}

async fn put_in_turn(store: &Store, numbers: std::ops::RangeInclusive<u64>) {
    for n in numbers {
        put(store, n, AckLevel::Durable).await;
        // Two ticks, because a restart rounds the times again.
        tokio::time::sleep(2 * TICK).await;
    }
}

fn take_changed_ranks(store: &Store) -> Vec<BlockId> {
    (0..Store::SHARDS).flat_map(|shard| store.take_changed_ranks(shard)).collect()
}

/// INV-RANK.
#[tokio::test]
async fn uses_and_demotions_survive_restarts() {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 2, 4);
    put_in_turn(&store, 1..=4).await;
    drop(hit(&store, 1).await);
    store.demote(&id(3));
    store.close().await;
    drop(store);
    for _ in 0..2 {
        let (store, _) = open(Some(dir.path()), 2, 4);
        assert_eq!(coldest(&store), [3, 2, 4, 1].map(id));
        store.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_rank_from_another_copy_applies_only_if_it_is_newer_and_is_not_passed_on() {
    let (store, _) = open(None, 2, 0);
    for n in 1..=3 {
        put(&store, n, AckLevel::Host).await;
        tokio::time::sleep(2 * TICK).await;
    }
    let rank = |idle_ms| v1::BlockRank::new(Retention::default(), v1::EvictionQueue::Normal, idle_ms);
    assert!(store.update_rank(&id(1), &rank(0), v1::RankSource::Copy));
    assert!(store.update_rank(&id(3), &rank(u64::MAX), v1::RankSource::Copy));
    assert!(!store.update_rank(&id(4), &rank(0), v1::RankSource::Copy));
    assert_eq!(coldest(&store), [2, 3, 1].map(id));
    assert_eq!(take_changed_ranks(&store), []);

    store.demote(&id(3));
    store.update_rank(&id(3), &rank(TICK.as_millis() as u64), v1::RankSource::Copy);
    assert_eq!(coldest(&store)[0], id(3), "the use was before the demotion");

    store.mark_used(&id(2), None);
    assert_eq!(take_changed_ranks(&store), [id(2)]);
    assert_eq!(take_changed_ranks(&store), []);
}

#[tokio::test]
async fn only_a_client_weakens_a_retention() {
    let (store, _) = open(None, 2, 0);
    put_with(&store, 1, BLOCK_BYTES, retention(50), AckLevel::Host).await.unwrap();
    for (priority, source, expected) in [
        (20, v1::RankSource::Copy, 50),
        (90, v1::RankSource::Lookup, 50),
        (90, v1::RankSource::Copy, 90),
        (20, v1::RankSource::Retention, 20),
    ] {
        let rank = v1::BlockRank::new(retention(priority), v1::EvictionQueue::Normal, 0);
        store.update_rank(&id(1), &rank, source);
        assert_eq!(store.ranked(&id(1)).unwrap().rank.priority, expected, "{priority} from {source:?}");
    }
}

#[tokio::test]
async fn a_put_without_bytes_makes_a_stored_block_durable_and_reads_nothing() {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 2, 4);
    put_with(&store, 1, BLOCK_BYTES, retention(0), AckLevel::Host).await.unwrap();
    let again = RepeatedPut {
        payload_len: BLOCK_BYTES as u32,
        retention: retention(0),
        depth: 0,
        ack: AckLevel::Durable,
        origin: PutOrigin::Client(None),
    };
    assert!(store.put_stored(id(1), again, soon()).await.unwrap().unwrap().existed);
    assert_eq!(store.contains(&id(1)), BOTH);
    assert_eq!(store.put_stored(id(2), again, soon()).await.unwrap(), None);
    assert!(store.put_stored(id(1), RepeatedPut { payload_len: 1, ..again }, soon()).await.is_err());
    assert_eq!(store.stats().gets_host + store.stats().gets_nvme, 0);
    store.close().await;
}

#[tokio::test]
async fn the_blocks_of_a_drain_do_not_wait_for_the_budget() {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 2, 4);
    store.set_write_budget(0);
    let mut slot = store.reserve(BLOCK_BYTES, soon()).await.unwrap();
    slot.copy_from_slice(&payload(1, BLOCK_BYTES));
    let meta = PutMeta {
        crc32: crc32fast::hash(&slot),
        retention: Retention::default(),
        depth: 0,
        kind: BlockKind::Segment,
    };
    let origin = PutOrigin::Copy(CopyPurpose::Drain, v1::BlockRank { priority: 35, ..Default::default() });
    store.put_with(id(1), slot, meta, AckLevel::Host, origin, soon()).await.unwrap();
    store.flush().await;
    assert_eq!(store.contains(&id(1)), BOTH);
    store.close().await;
}

#[tokio::test]
async fn a_budget_of_zero_writes_only_durable_puts_and_pins() {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 2, 4);
    store.set_write_budget(0);
    for (n, ack) in [(1, AckLevel::Host), (2, AckLevel::Durable), (3, AckLevel::Host)] {
        put(&store, n, ack).await;
    }
    store.pin(&id(3), Duration::from_secs(600), u64::MAX).unwrap();
    store.flush().await;
    assert_eq!([1, 2, 3].map(|n| store.contains(&id(n))), [HOST, BOTH, BOTH]);
    assert_eq!(store.stats().deferred_blocks, 1);
    let count = 3 * (EXTENT_BYTES / BLOCK_BYTES) as u64;
    for n in 10..10 + count {
        put(&store, n, AckLevel::Host).await;
    }
    let stats = store.stats();
    assert_eq!(stats.nvme_blocks, 2);
    assert_eq!(stats.deferred_blocks + stats.unwritten_blocks, 1 + count, "INV-LEAK");
    assert!(stats.unwritten_blocks > 0);
    store.close().await;
}
