//! The ages of blocks, which nothing lowers.

use std::collections::BTreeMap;

use hearth_proto::{BlockKind, CopyPurpose, v1};

use super::*;
use crate::PutOrigin;

const HOUR_MS: u64 = 3_600_000;
const HOUR_US: u64 = 1_000 * HOUR_MS;

fn age_ms(store: &Store, n: u64) -> u64 {
    store.ranked(&id(n)).unwrap().rank.age_ms
}

fn sweep(store: &Store, namespace: NamespaceId, hours: u64) {
    let ages = BTreeMap::from([(namespace, Duration::from_millis(hours * HOUR_MS))]);
    tokio::task::block_in_place(|| store.remove_older_than(&ages)).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn no_use_keeps_a_block_beyond_the_age_of_its_namespace() {
    let dir = tempdir().unwrap();
    let (store, _, time) = open_on_simulated_time(&dir, 2);
    put(&store, 0, AckLevel::Durable, soon()).await.unwrap();
    time.advance_to(HOUR_US);
    let deadline = time.now() + Duration::from_secs(60);
    for n in [0, 1] {
        put(&store, n, AckLevel::Durable, deadline).await.unwrap();
        assert!(store.evict_from_arena(&id(n)));
        store.prefetch(&id(n), None, deadline).await.unwrap();
        store.pin(&id(n), Duration::from_secs(60), u64::MAX).unwrap();
    }

    sweep(&store, NamespaceId::DEFAULT, 1);
    sweep(&store, id(0).namespace, 2);
    assert!(store.contains(&id(0)).any());
    sweep(&store, id(0).namespace, 1);
    assert_eq!(store.eviction_records(&[id(0)])[0].unwrap().reason, EvictionReason::MaximumAge);
    assert!(store.contains(&id(1)).any());
}

#[tokio::test]
async fn a_block_has_the_age_of_its_oldest_copy() {
    let dir = tempdir().unwrap();
    let (store, ..) = open_on_simulated_time(&dir, 2);
    for (hours, expected_hours) in [(2, 2), (1, 2), (3, 3)] {
        let mut slot = store.reserve(BLOCK_BYTES, soon()).await.unwrap();
        slot.copy_from_slice(&bytes(0));
        let meta = PutMeta {
            crc32: crc32fast::hash(&slot),
            retention: Retention::default(),
            depth: 0,
            kind: BlockKind::Segment,
        };
        let origin = PutOrigin::Copy(
            CopyPurpose::Move,
            v1::BlockRank { age_ms: hours * HOUR_MS, ..Default::default() },
        );
        store.put_with(id(0), slot, meta, AckLevel::Durable, origin, soon()).await.unwrap();
        assert_eq!(age_ms(&store, 0) / HOUR_MS, expected_hours);
    }

    let before_ms = age_ms(&store, 0);
    let rounded = v1::BlockRank { age_ms: before_ms + 999, ..Default::default() };
    store.update_rank(&id(0), &rounded, v1::RankSource::Copy);
    assert_eq!(age_ms(&store, 0), before_ms, "the rounding of another node is no higher age");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_makes_no_block_younger_whatever_the_wall_clock_does() {
    // Each simulated clock begins at the same time of day, so the wall clock of the second run is 5 hours behind.
    for (jump_hours, expected_hours) in [(0, 5), (7, 7), (10_000, 5 + 30 * 24)] {
        let dir = tempdir().unwrap();
        let (store, _, time) = open_on_simulated_time(&dir, 2);
        put(&store, 0, AckLevel::Durable, soon()).await.unwrap();
        time.advance_to(5 * HOUR_US);
        sweep(&store, id(0).namespace, 6);
        store.close().await;

        // A saved time of day that is earlier has the effect of a wall clock that is later.
        let mut disk_index = RocksDiskIndex::open(dir.path(), CREATE_OPTIONS).unwrap();
        let mut clock = disk_index.metadata().unwrap().clock.unwrap();
        clock.unix_ms -= jump_hours * HOUR_MS;
        disk_index.commit(&DiskIndexChanges { clock: Some(clock), list: Vec::new() }).unwrap();
        drop(disk_index);

        let (store, ..) = open_on_simulated_time(&dir, 2);
        assert_eq!(age_ms(&store, 0) / HOUR_MS, expected_hours);
    }
}
