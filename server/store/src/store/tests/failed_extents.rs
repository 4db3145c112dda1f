//! Tests of failed extents that return to service.

use hearth_proto::AckLevel;
use tempfile::{TempDir, tempdir};

use super::devices::queued::QueuedDevice;
use super::{BLOCK_BYTES, BLOCKS_PER_EXTENT, CREATE_OPTIONS, bytes, config, get, id, open, put, soon};
use crate::nvme::disk_index::{DiskIndex, DiskIndexChanges, RocksDiskIndex};
use crate::nvme::format::{BlockEntry, ExtentEntry};
use crate::{GetError, GetOutcome, MissReason, RecoveryReport, Store};

/// Opens the store on real devices.
fn open_plainly(dir: &TempDir, reuse_failed_extents: bool) -> (Store, RecoveryReport) {
    let mut config = config(dir, 2, 4);
    config.nvme.as_mut().unwrap().reuse_failed_extents = reuse_failed_extents;
    Store::open(config).unwrap()
}

async fn end(store: Store) {
    store.close().await;
    drop(store);
}

#[tokio::test]
async fn reusing_failed_extents_restores_the_slab() {
    let dir = tempdir().unwrap();
    let (store, device) = open(&dir, 2, 4);
    for n in 0..BLOCKS_PER_EXTENT * 3 {
        put(&store, n, AckLevel::Durable, soon()).await.unwrap();
    }
    device.fail_writes(u32::MAX);
    for n in 1_000..1_010 {
        put(&store, n, AckLevel::Durable, soon()).await.unwrap_err();
    }
    end(store).await;
    let (store, report) = open_plainly(&dir, false);
    assert!(report.failed_extents > 0 && report.reused_extents == 0, "{report:?}");
    let (failed, blocks) = (report.failed_extents, report.blocks);
    assert_eq!(store.stats().failed_extents, failed);
    end(store).await;
    let (store, report) = open_plainly(&dir, true);
    assert_eq!((report.failed_extents, report.reused_extents, report.blocks), (0, failed, blocks));
    end(store).await;
    // Extents that returned to service stay there.
    let (store, report) = open_plainly(&dir, false);
    assert_eq!((report.failed_extents, report.reused_extents, report.dropped), (0, 0, 0));
    for n in 2_000..2_000 + BLOCKS_PER_EXTENT * 4 {
        put(&store, n, AckLevel::Durable, soon()).await.unwrap();
    }
    let stats = store.stats();
    assert_eq!((stats.nvme_blocks, stats.failed_extents), (BLOCKS_PER_EXTENT * 4, 0), "the tier is full");
    assert_eq!(stats.nvme_used_bytes, stats.nvme_blocks * (BLOCK_BYTES as u64).next_multiple_of(4_096));
    end(store).await;
    let (store, report) = open_plainly(&dir, false);
    assert_eq!((report.blocks, report.dropped), (BLOCKS_PER_EXTENT * 4, 0));
    assert!(matches!(get(&store, 2_000).await, GetOutcome::Hit(lease) if *lease == *bytes(2_000)));
}

/// After a crash, the index may list blocks in an extent that has failed.
#[tokio::test]
async fn reused_extents_contain_no_blocks() {
    let dir = tempdir().unwrap();
    let (store, _) = open(&dir, 2, 4);
    for n in 0..10 {
        put(&store, n, AckLevel::Durable, soon()).await.unwrap();
    }
    end(store).await;
    {
        let mut disk_index = RocksDiskIndex::open(dir.path(), CREATE_OPTIONS).unwrap();
        let mut changes = DiskIndexChanges::default();
        for entry in disk_index.metadata().unwrap().extents {
            changes.put_extent(ExtentEntry { failed: true, ..entry });
        }
        disk_index.commit(&changes).unwrap();
    }
    let (store, report) = open_plainly(&dir, true);
    assert_eq!((report.blocks, report.dropped, report.reused_extents), (0, 10, 1));
    for n in 0..10 {
        assert!(matches!(get(&store, n).await, GetOutcome::Miss(MissReason::NotStored)), "INV-EIO: {n}");
    }
    put(&store, 100, AckLevel::Durable, soon()).await.unwrap();
    end(store).await;
    let mut names = Vec::new();
    let disk_index = RocksDiskIndex::open(dir.path(), CREATE_OPTIONS).unwrap();
    disk_index.blocks(&mut |entry: BlockEntry| names.push(entry.id)).unwrap();
    assert_eq!(names, [id(100)]);
}

/// After closing, the failure of an extent could not be recorded. So the extent stays in service, and the
/// next run verifies its records.
#[tokio::test]
async fn a_failed_read_after_close_fails_no_extent() {
    let dir = tempdir().unwrap();
    let (store, device) = QueuedDevice::open(&dir, 1).await;
    let got = tokio::spawn({
        let store = store.clone();
        async move { store.get(&id(0), soon()).await }
    });
    device.urgencies(1).await;
    store.close().await;
    device.fail_next();
    assert_eq!(got.await.unwrap().unwrap_err(), GetError::Closed);
    assert_eq!((store.stats().failed_extents, store.stats().nvme_blocks), (0, 1));
    assert_eq!(store.stats().host_used_bytes, 0, "INV-LEAK");
    drop(store);
    let (store, report) = open_plainly(&dir, false);
    assert_eq!((report.blocks, report.failed_extents), (1, 0));
    assert!(matches!(get(&store, 0).await, GetOutcome::Hit(lease) if *lease == *bytes(0)));
}
