//! End-of-prompt snapshots, which reach the drive only if they last.

use std::time::Duration;

use hearth_proto::{AckLevel, BlockKind, Retention};
use tempfile::tempdir;

use crate::store::tests::{
    BLOCK_BYTES, BLOCKS_PER_EXTENT, config, id, open, open_on_simulated_time, put_shaped, soon,
};
use crate::{PutOrigin, RepeatedPut, Store};

const MINUTE: Duration = Duration::from_secs(60);

async fn put_snapshot(store: &Store, n: u64) {
    put_shaped(store, n, BLOCK_BYTES, BlockKind::TransientSnapshot, 9).await;
}

/// Returns the blocks below `count` that are on the drive once all writes that are due have ended.
async fn written(store: &Store, count: u64) -> Vec<u64> {
    store.write_deferred();
    store.flush().await;
    (0..count).filter(|n| store.contains(&id(*n)).nvme).collect()
}

#[tokio::test]
async fn a_snapshot_is_written_after_fifteen_idle_minutes_unless_it_is_superseded() {
    let dir = tempdir().unwrap();
    let (store, _, time) = open_on_simulated_time(&dir, 4);
    for n in 0..3 {
        put_snapshot(&store, n).await;
    }
    time.advance(14 * MINUTE);
    assert!(written(&store, 3).await.is_empty());
    assert!(store.get_host(&id(1)).is_some());
    store.demote(&id(2));

    time.advance(2 * MINUTE);
    assert_eq!(written(&store, 3).await, [0]);
    time.advance(60 * MINUTE);
    assert_eq!(written(&store, 3).await, [0, 1]);
    assert_eq!(store.stats().held_snapshot_bytes, 0, "INV-LEAK");
}

#[tokio::test]
async fn a_snapshot_is_written_when_memory_needs_its_space_and_a_superseded_one_is_not() {
    let dir = tempdir().unwrap();
    let (store, _) = open(&dir, 2, 16);
    put_snapshot(&store, 0).await;
    put_snapshot(&store, 1).await;
    store.demote(&id(1));
    for n in 100..100 + 4 * BLOCKS_PER_EXTENT {
        put_shaped(&store, n, BLOCK_BYTES, BlockKind::Segment, 0).await;
        store.flush().await;
    }
    assert_eq!(written(&store, 2).await, [0]);
    assert!(!store.contains(&id(0)).host && !store.contains(&id(1)).host);
}

#[tokio::test]
async fn snapshots_beyond_half_of_the_memory_are_written_and_none_is_lost() {
    let dir = tempdir().unwrap();
    let (store, _) = open(&dir, 2, 16);
    let count = 6 * BLOCKS_PER_EXTENT;
    for n in 0..count {
        put_snapshot(&store, n).await;
        store.flush().await;
    }
    assert!((0..count).all(|n| store.contains(&id(n)).any()));
    let stats = store.stats();
    assert_eq!(stats.held_snapshot_bytes, (count - stats.nvme_blocks) * BLOCK_BYTES as u64);
    assert!((0..=BLOCK_BYTES as u64).contains(&(stats.host_capacity_bytes / 2 - stats.held_snapshot_bytes)));
}

#[tokio::test]
async fn a_shutdown_a_pin_and_a_durable_put_write_a_snapshot() {
    let dir = tempdir().unwrap();
    let (store, _) = open(&dir, 2, 4);
    for n in 0..4 {
        put_snapshot(&store, n).await;
    }
    store.pin(&id(0), MINUTE, u64::MAX).unwrap();
    let durable = RepeatedPut {
        payload_len: BLOCK_BYTES as u32,
        retention: Retention::default(),
        depth: 9,
        ack: AckLevel::Durable,
        origin: PutOrigin::Client(None),
    };
    store.put_stored(id(1), durable, soon()).await.unwrap();
    store.demote(&id(3));
    assert_eq!(written(&store, 4).await, [0, 1]);

    store.close_by(soon()).await;
    drop(store);
    let (store, _) = Store::open(config(&dir, 2, 4)).unwrap();
    assert_eq!(written(&store, 4).await, [0, 1, 2]);
}
