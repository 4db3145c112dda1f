//! The order of writes, which is the same whether the drive or the write budget is the limit.

use std::time::Duration;

use hearth_proto::BlockKind;
use tempfile::tempdir;

use crate::Store;
use crate::index::NvmeReplica;
use crate::store::tests::{BLOCK_BYTES, BLOCKS_PER_EXTENT, id, open, open_on_simulated_time, put_shaped};

const CHAIN_BLOCKS: u64 = 16;

fn sector_of(store: &Store, n: u64) -> u64 {
    let shard = store.core().index.shard(&id(n));
    let Some(NvmeReplica::Stored(sector)) = shard.get(&id(n)).map(|entry| entry.nvme()) else {
        panic!("block {n} is not on NVMe")
    };
    sector
}

/// Puts a chain from its end, a snapshot, and a first block of a chain that is then demoted. Returns their expected order.
async fn put_mixed(store: &Store) -> [u64; 5] {
    for n in [2, 1, 0] {
        put_shaped(store, n, BLOCK_BYTES, BlockKind::Segment, n as u32).await;
    }
    put_shaped(store, 3, BLOCK_BYTES, BlockKind::Segment, 0).await;
    put_shaped(store, 4, BLOCK_BYTES, BlockKind::DueSnapshot, 2).await;
    store.demote(&id(3));
    [4, 0, 1, 2, 3]
}

#[tokio::test]
async fn blocks_that_wait_for_the_drive_are_written_by_priority_kind_and_depth() {
    let dir = tempdir().unwrap();
    let (store, device) = open(&dir, 4, 16);
    device.hold();
    // These take the bytes that may be in flight.
    for n in 100..100 + BLOCKS_PER_EXTENT {
        put_shaped(&store, n, BLOCK_BYTES, BlockKind::Segment, 0).await;
    }
    let expected = put_mixed(&store).await;
    device.release();
    store.flush().await;
    assert!(expected.map(|n| sector_of(&store, n)).is_sorted());
}

#[tokio::test]
async fn blocks_that_wait_for_the_budget_have_the_same_order() {
    let dir = tempdir().unwrap();
    let (store, _) = open(&dir, 4, 16);
    store.set_write_budget(0);
    let expected = put_mixed(&store).await;
    let waiting: Vec<_> = store.deferred(u64::MAX, |_| false).iter().map(|block| block.id).collect();
    assert_eq!(waiting, expected.map(id));
}

#[tokio::test]
async fn a_drive_that_is_behind_leaves_no_block_behind_a_hole() {
    let dir = tempdir().unwrap();
    let (store, device, time) = open_on_simulated_time(&dir, 64);
    let chain_count = 16 * BLOCKS_PER_EXTENT / CHAIN_BLOCKS;
    device.hold();
    for chain in 0..chain_count {
        time.advance(Duration::from_secs(1));
        for depth in 0..CHAIN_BLOCKS {
            put_shaped(&store, chain * CHAIN_BLOCKS + depth, BLOCK_BYTES, BlockKind::Segment, depth as u32)
                .await;
        }
        // The drive completes what is in flight for every four chains, which have twice as many blocks.
        if chain % 4 == 3 {
            device.release();
            device.hold();
        }
    }
    device.release();
    store.flush().await;

    assert!(store.stats().nvme_dropped_writes > 0);
    for chain in 0..chain_count {
        let stored: Vec<bool> =
            (0..CHAIN_BLOCKS).map(|depth| store.contains(&id(chain * CHAIN_BLOCKS + depth)).any()).collect();
        assert!(stored.iter().rev().is_sorted(), "chain {chain}: {stored:?}");
    }
}

#[tokio::test]
async fn a_pinned_block_overtakes_the_other_waiting_ones() {
    let dir = tempdir().unwrap();
    let (store, device) = open(&dir, 4, 16);
    device.hold();
    for n in 100..100 + BLOCKS_PER_EXTENT {
        put_shaped(&store, n, BLOCK_BYTES, BlockKind::Segment, 0).await;
    }
    put_mixed(&store).await;
    store.pin(&id(2), Duration::from_secs(60), u64::MAX).unwrap();
    device.release();
    store.flush().await;
    assert!([2, 4, 0, 1, 3].map(|n| sector_of(&store, n)).is_sorted());
}

#[tokio::test]
async fn a_superseded_snapshot_stops_waiting_for_the_budget() {
    let dir = tempdir().unwrap();
    let (store, _) = open(&dir, 4, 16);
    store.set_write_budget(0);
    put_mixed(&store).await;
    store.demote(&id(4));
    assert!(store.deferred(u64::MAX, |_| false).iter().all(|block| block.id != id(4)));
}
