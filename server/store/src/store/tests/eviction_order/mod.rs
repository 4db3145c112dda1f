//! Tests of raised priorities and of requests, with memory and disk in the ratio of real hosts.

mod namespaces;

use std::collections::BTreeMap;
use std::ops::Range;

use hearth_proto::limits::RAISED_PRIORITY_MS_MAX;
use hearth_proto::{BlockKind, Priority, TraceId, TraceParent, Urgency};

use super::*;
use crate::PutOrigin;

/// The memory holds 8 such blocks, and the disk 256.
const LARGE_BLOCK_BYTES: usize = 260_000;
const DISK_EXTENTS: u64 = 64;
const DISK_BLOCKS: u64 = 256;
/// Blocks from this number on belong to a second namespace.
const OTHER_TENANT: u64 = 10_000;

struct TimedStore {
    store: Store,
    time: Arc<SimulatedTime>,
    _dir: TempDir,
}

impl TimedStore {
    fn open() -> Self {
        let dir = tempdir().unwrap();
        let (store, _, time) = open_on_simulated_time(&dir, DISK_EXTENTS);
        Self { store, time, _dir: dir }
    }

    fn pass(&self, seconds: u64) {
        self.time.advance_to(self.time.now_us() + seconds * 1_000_000);
    }

    fn deadline(&self) -> Instant {
        self.store.core().clock.now() + Duration::from_secs(60)
    }

    /// Puts a chain, one block per second.
    async fn put(&self, blocks: Range<u64>, retention: Retention, request: Option<TraceParent>) {
        for (depth, n) in (0..).zip(blocks) {
            self.pass(1);
            let slot = self.store.reserve(LARGE_BLOCK_BYTES, self.deadline()).await.unwrap();
            let meta = PutMeta { crc32: crc32fast::hash(&slot), retention, depth, kind: BlockKind::Segment };
            let origin = PutOrigin::Client(request);
            self.store
                .put_with(tenant_id(n), slot, meta, AckLevel::Durable, origin, self.deadline())
                .await
                .unwrap();
        }
    }

    fn count(&self, blocks: Range<u64>, is_counted: fn(Tiers) -> bool) -> usize {
        blocks.filter(|n| is_counted(self.store.contains(&tenant_id(*n)))).count()
    }

    /// Asserts that the disk would evict its blocks in this order.
    #[track_caller]
    fn assert_order(&self, blocks: &[u64]) {
        let order: Vec<u64> =
            self.store.coldest(u64::MAX, |_| false).iter().map(|block| block.id.key.0[0].into()).collect();
        assert_eq!(order, blocks);
    }
}

fn tenant_id(n: u64) -> BlockId {
    if n < OTHER_TENANT { id(n) } else { BlockId { namespace: NamespaceId(2), ..id(n) } }
}

fn retention(priority: u8, seconds: Option<u64>) -> Retention {
    Retention {
        priority: Priority::new(priority).unwrap(),
        duration_ms: seconds.map(|seconds| seconds * 1_000),
    }
}

fn request(number: u8) -> TraceParent {
    TraceParent::without_span(TraceId([number; 16]))
}

#[tokio::test]
async fn idle_retained_blocks_stay_on_disk_and_leave_the_memory_to_those_in_use() {
    let timed = TimedStore::open();
    timed.put(0..12, retention(90, Some(3_600)), None).await;
    timed.put(100..400, Retention::default(), None).await;
    assert_eq!(timed.count(0..12, |tiers| tiers.nvme), 12);
    assert_eq!(timed.count(100..112, Tiers::any), 0, "younger blocks without a retention are gone");
    assert_eq!(timed.count(392..400, |tiers| tiers.host), 8);
}

#[tokio::test]
async fn a_flood_of_raised_priorities_leaves_half_of_the_disk_and_the_retentions_of_other_tenants() {
    let timed = TimedStore::open();
    let others = OTHER_TENANT..OTHER_TENANT + 20;
    timed.put(others.clone(), retention(36, None), None).await;
    timed.put(0..DISK_BLOCKS, retention(100, None), None).await;
    timed.put(1_000..1_120, Retention::default(), None).await;
    assert_eq!(timed.count(1_000..1_120, |tiers| tiers.nvme), 120);
    assert_eq!(timed.count(others, |tiers| tiers.nvme), 20, "INV-TENANT");
    assert!(timed.store.stats().retentions_over_budget >= DISK_BLOCKS / 2);
}

#[tokio::test]
async fn raised_priorities_leave_half_of_a_quota() {
    let timed = TimedStore::open();
    timed.store.set_quotas(&BTreeMap::from([(id(0).namespace, 20 * LARGE_BLOCK_BYTES as u64)]));
    timed.put(0..20, retention(36, None), None).await;
    timed.put(100..130, Retention::default(), None).await;
    timed.store.flush().await;
    assert_eq!([10..20, 120..130].map(|blocks| timed.count(blocks, |tiers| tiers.nvme)), [10, 10]);
}

#[tokio::test]
async fn a_use_restarts_the_duration_of_a_raised_priority() {
    let timed = TimedStore::open();
    timed.put(0..3, Retention::default(), None).await;
    timed.pass(1_000);
    for n in [0, 1] {
        timed.store.retain(&id(n), retention(90, Some(100)));
    }
    for _ in 0..5 {
        timed.store.mark_used(&id(0), None);
        timed.pass(99);
        timed.store.next_victim();
    }
    timed.store.mark_used(&id(2), None);
    timed.assert_order(&[1, 2, 0]);
    timed.pass(2);
    timed.assert_order(&[1, 0, 2]);
    timed.store.mark_used(&id(0), None);
    assert_eq!(
        timed.store.ranked(&id(0)).unwrap().rank.retention(),
        Retention::default(),
        "the end is final"
    );
}

#[tokio::test]
async fn every_raised_priority_ends() {
    let timed = TimedStore::open();
    timed.put(0..1, retention(36, None), None).await;
    timed.put(1..2, retention(90, Some(365 * 86_400)), None).await;
    timed.put(2..3, Retention::default(), None).await;
    timed.assert_order(&[2, 0, 1]);
    timed.pass(RAISED_PRIORITY_MS_MAX / 1_000);
    timed.assert_order(&[0, 1, 2]);
}

#[tokio::test]
async fn a_block_whose_time_at_the_default_priority_is_over_is_demoted() {
    let timed = TimedStore::open();
    for (n, seconds) in [(0, None), (1, Some(50)), (2, Some(70))] {
        timed.put(n..n + 1, retention(35, seconds), None).await;
    }
    timed.pass(60);
    timed.assert_order(&[1, 0, 2]);
}

#[tokio::test]
async fn a_demotion_ends_a_retention_and_any_use_cancels_the_demotion() {
    let timed = TimedStore::open();
    timed.put(0..1, Retention::default(), None).await;
    timed.put(1..3, retention(90, Some(3_600)), Some(request(1))).await;
    let earlier_rank = timed.store.ranked(&id(1)).unwrap().rank;
    timed.store.demote(&id(1));
    timed.store.update_rank(&id(1), &earlier_rank, hearth_proto::v1::RankSource::Copy);
    timed.assert_order(&[1, 0, 2]);
    timed.store.mark_used(&id(1), Some(request(1)));
    timed.assert_order(&[0, 1, 2]);
}

#[tokio::test]
async fn a_chain_is_evicted_from_its_end_however_slowly_its_request_puts_and_reads() {
    let timed = TimedStore::open();
    timed.put(0..3, Retention::default(), Some(request(1))).await;
    timed.put(10..13, Retention::default(), Some(request(2))).await;
    timed.assert_order(&[2, 1, 0, 12, 11, 10]);
    for n in 0..3 {
        timed.pass(15);
        timed.store.get_with(&id(n), Urgency::Normal, Some(request(3)), timed.deadline()).await.unwrap();
    }
    timed.assert_order(&[12, 11, 10, 2, 1, 0]);
}

#[tokio::test]
async fn the_eviction_age_includes_demoted_blocks_and_low_priorities() {
    for (priority, is_demoted) in [(20, false), (35, true)] {
        let TimedStore { store, time, _dir } = TimedStore::open();
        put_shaped(&store, 0, BLOCK_BYTES, BlockKind::Segment, 0).await;
        store.flush().await;
        store.retain(&id(0), Retention { priority: Priority::new(priority).unwrap(), duration_ms: None });
        if is_demoted {
            store.demote(&id(0));
        }
        time.advance(Duration::from_secs(100));
        assert_eq!(store.eviction_age().as_secs(), 100);
    }
}
