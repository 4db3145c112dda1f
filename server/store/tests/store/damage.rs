//! Tests of damaged disks: flipped bytes, torn records, truncated files. No read returns wrong bytes.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::Path;

use hearth_proto::{AckLevel, Tier};
use hearth_store::{DeviceError, EvictionReason, MissReason, OpenError, SlabConfig, Store};
use tempfile::{TempDir, tempdir};

use crate::common::*;

/// A block of 16,000 bytes and its footer take four sectors of 4 KiB.
const RECORD_BYTES: u64 = 16_384;
/// Offset of the first extent in a slab.
const DATA_OFFSET: u64 = 1 << 20;

/// Creates a store of `count` blocks, in order from the start of the slab, and closes it.
async fn create_store(count: u64) -> TempDir {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 2, 4);
    for n in 0..count {
        put(&store, n, AckLevel::Durable).await;
    }
    store.close().await;
    dir
}

fn change(dir: &Path, offset: u64, len: usize, change: impl Fn(&mut [u8])) {
    let file = OpenOptions::new().read(true).write(true).open(dir.join("blocks.slab")).unwrap();
    let mut bytes = vec![0; len];
    file.read_exact_at(&mut bytes, DATA_OFFSET + offset).unwrap();
    change(&mut bytes);
    file.write_all_at(&bytes, DATA_OFFSET + offset).unwrap();
    file.sync_all().unwrap();
}

#[tokio::test]
async fn a_flipped_byte_is_a_counted_miss() {
    let dir = create_store(5).await;
    // In the payload, at its end, and in the magic, the key and the checksum of the footer.
    for (n, at) in [(0, 5), (1, 15_999), (2, 16_384 - 128), (3, 16_384 - 100), (4, 16_383)] {
        change(dir.path(), n * RECORD_BYTES + at, 1, |bytes| bytes[0] ^= 0x10);
    }
    let (store, _) = open(Some(dir.path()), 2, 4);
    for n in 0..5 {
        assert_eq!(miss(&store, n).await, MissReason::Corrupt, "block {n}");
        assert_eq!(miss(&store, n).await, MissReason::NotStored, "the entry of block {n} was removed");
        let record = store.eviction_records(&[id(n)])[0].unwrap();
        assert_eq!((record.tier, record.reason), (Tier::Nvme, EvictionReason::Corrupt), "block {n}");
    }
    let stats = store.stats();
    assert_eq!((stats.corrupt_blocks, stats.nvme_blocks, stats.nvme_used_bytes), (5, 0, 0));
    for n in 0..5 {
        assert!(!put(&store, n, AckLevel::Durable).await.existed);
    }
    store.close().await;
    drop(store);
    let (store, report) = open(Some(dir.path()), 2, 4);
    assert_eq!(report.blocks, 5);
    for n in 0..5 {
        assert_bytes(&hit(&store, n).await, n);
    }
}

#[tokio::test]
async fn a_torn_record_is_a_miss() {
    let dir = create_store(2).await;
    change(dir.path(), 4_096, 4_096, |bytes| bytes.fill(0));
    change(dir.path(), RECORD_BYTES + 3 * 4_096, 4_096, |bytes| bytes.fill(0));
    let (store, _) = open(Some(dir.path()), 2, 4);
    assert_eq!(miss(&store, 0).await, MissReason::Corrupt);
    assert_eq!(miss(&store, 1).await, MissReason::Corrupt);
}

#[tokio::test]
async fn a_slot_that_holds_another_block_is_a_miss() {
    let dir = create_store(2).await;
    let file = OpenOptions::new().read(true).write(true).open(dir.path().join("blocks.slab")).unwrap();
    let mut record = vec![0; RECORD_BYTES as usize];
    file.read_exact_at(&mut record, DATA_OFFSET + RECORD_BYTES).unwrap();
    file.write_all_at(&record, DATA_OFFSET).unwrap();
    file.sync_all().unwrap();
    let (store, _) = open(Some(dir.path()), 2, 4);
    assert_eq!(miss(&store, 0).await, MissReason::Stale);
    assert_eq!(store.eviction_records(&[id(0)])[0].unwrap().reason, EvictionReason::Overwritten);
    assert_bytes(&hit(&store, 1).await, 1);
    assert_eq!((store.stats().stale_blocks, store.stats().corrupt_blocks), (1, 0));
}

/// After a crash the index may name a reused slot. A put must not mistake its record for the block (INV-ACK).
#[tokio::test]
async fn a_put_verifies_recovered_replicas() {
    let dir = create_store(2).await;
    change(dir.path(), 0, 4_096, |bytes| bytes.fill(7));
    let (store, _) = open(Some(dir.path()), 2, 4);
    assert!(!put(&store, 0, AckLevel::Durable).await.existed);
    assert_bytes(&hit(&store, 1).await, 1);
    assert!(put(&store, 1, AckLevel::Durable).await.existed, "a verified replica counts as stored");
    let stats = store.stats();
    assert_eq!((stats.corrupt_blocks, stats.nvme_blocks), (1, 2), "the put read the damaged record first");
    assert_eq!(stats.nvme_used_bytes, 2 * RECORD_BYTES, "INV-LEAK");
    store.close().await;
    drop(store);
    let (store, _) = open(Some(dir.path()), 2, 4);
    assert_bytes(&hit(&store, 0).await, 0);
}

#[tokio::test]
async fn a_truncated_file_loses_only_its_tail() {
    let dir = create_store(100).await;
    let file = OpenOptions::new().write(true).open(dir.path().join("blocks.slab")).unwrap();
    assert_eq!(file.metadata().unwrap().len(), DATA_OFFSET + 2 * EXTENT_BYTES as u64);
    file.set_len(DATA_OFFSET + EXTENT_BYTES as u64).unwrap();
    let (store, report) = open(Some(dir.path()), 2, 4);
    assert_eq!((report.blocks, report.dropped), (64, 36));
    for n in 0..64 {
        assert_bytes(&hit(&store, n).await, n);
    }
    for n in 64..100 {
        assert_eq!(miss(&store, n).await, MissReason::NotStored);
    }
}

#[tokio::test]
async fn truncating_an_open_file_causes_misses() {
    let dir = create_store(2).await;
    let (store, _) = open(Some(dir.path()), 2, 4);
    let file = OpenOptions::new().write(true).open(dir.path().join("blocks.slab")).unwrap();
    file.set_len(DATA_OFFSET + RECORD_BYTES).unwrap();
    assert_eq!(miss(&store, 1).await, MissReason::Corrupt);
    assert_bytes(&hit(&store, 0).await, 0);
}

#[tokio::test]
async fn a_folder_in_use_is_refused() {
    let dir = create_store(1).await;
    let (_store, _) = open(Some(dir.path()), 2, 4);
    let error = Store::open(config(Some(dir.path()), 2, 4)).err().expect("the folder is in use");
    assert!(matches!(error, OpenError::InUse { .. }), "{error}");
    assert!(error.to_string().contains("in use by another process"), "{error}");
}

#[test]
fn contradictory_configurations_are_refused() {
    let mut bad = config(None, 1, 0);
    bad.extent_bytes = 5_000;
    assert!(matches!(Store::open(bad), Err(OpenError::Config { .. })));
    let mut bad = config(None, 1, 0);
    bad.arena_bytes = 4_096;
    assert!(matches!(Store::open(bad), Err(OpenError::Config { .. })));
}

fn overwrite(path: &Path, offset: u64, bytes: &[u8]) {
    let file = OpenOptions::new().write(true).open(path).unwrap();
    file.write_all_at(bytes, offset).unwrap();
    file.sync_all().unwrap();
}

/// The error that a folder is refused with. Asserts that the slab did not change.
fn refusal(dir: &Path) -> OpenError {
    let slab = dir.join("blocks.slab");
    let before = std::fs::read(&slab).ok();
    let error = Store::open(config(Some(dir), 2, 4)).err().expect("the store is refused");
    assert_eq!(std::fs::read(&slab).ok(), before);
    error
}

#[tokio::test]
async fn a_damaged_superblock_loses_only_its_slab() {
    let dir = create_store(5).await;
    change_superblock(dir.path(), |bytes| bytes[20] ^= 1);
    let (store, report) = open(Some(dir.path()), 2, 4);
    assert_eq!((report.blocks, report.dropped, report.slabs_set_aside.len()), (0, 5, 1), "{report:?}");
    let aside = &report.slabs_set_aside[0];
    assert!(aside.exists() && aside.to_string_lossy().contains("blocks.slab.damaged-"), "{aside:?}");
    assert_eq!(miss(&store, 0).await, MissReason::NotStored);
    put(&store, 0, AckLevel::Durable).await;
    store.close().await;
    drop(store);
    let (store, report) = open(Some(dir.path()), 2, 4);
    assert_eq!((report.blocks, report.slabs_set_aside.len()), (1, 0));
    assert_bytes(&hit(&store, 0).await, 0);
}

fn change_superblock(dir: &Path, change: impl Fn(&mut [u8])) {
    let slab = dir.join("blocks.slab");
    let mut bytes = std::fs::read(&slab).unwrap()[..4_096].to_vec();
    change(&mut bytes);
    overwrite(&slab, 0, &bytes);
}

#[tokio::test]
async fn a_slab_of_a_newer_version_is_refused() {
    let dir = create_store(1).await;
    change_superblock(dir.path(), |bytes| {
        bytes[8] = 2;
        let crc = crc32fast::hash(&bytes[..4_092]);
        bytes[4_092..].copy_from_slice(&crc.to_le_bytes());
    });
    let error = refusal(dir.path());
    assert!(matches!(error, OpenError::NewerFormat { found: 2, supported: 1, .. }), "{error}");
}

#[tokio::test]
async fn only_the_folder_of_a_slab_continues_with_it() {
    let (dir, other) = (create_store(3).await, tempdir().unwrap());
    let mut elsewhere = config(Some(other.path()), 1, 4);
    elsewhere.nvme.as_mut().unwrap().slabs[0].path = dir.path().join("blocks.slab");
    let error = Store::open(elsewhere).err().expect("its store may only be stopped");
    assert!(matches!(error, OpenError::ForeignSlab { .. }), "{error}");
    let (store, report) = open(Some(dir.path()), 1, 4);
    assert_eq!(report.blocks, 3);
    store.close().await;
    drop(store);
    std::fs::remove_dir_all(dir.path().join("index.db")).unwrap();
    assert_eq!(open(Some(dir.path()), 1, 4).1.blocks, 0, "without its index, the store starts empty");
}

#[tokio::test]
async fn foreign_files_are_left_unchanged() {
    let dir = create_store(1).await;
    let other = create_store(1).await;
    std::fs::copy(other.path().join("blocks.slab"), dir.path().join("blocks.slab")).unwrap();
    assert!(matches!(refusal(dir.path()), OpenError::ForeignSlab { .. }));
    std::fs::write(dir.path().join("blocks.slab"), vec![b'x'; 10_000]).unwrap();
    assert!(matches!(refusal(dir.path()), OpenError::NotASlab { .. }));
}

#[tokio::test]
async fn a_damaged_index_is_set_aside() {
    let dir = create_store(3).await;
    std::fs::write(dir.path().join("index.db/CURRENT"), b"nonsense\n").unwrap();
    let (store, report) = open(Some(dir.path()), 2, 4);
    let aside = report.index_set_aside.expect("the report has the new path of the index");
    assert!(aside.join("CURRENT").exists());
    assert_eq!(miss(&store, 0).await, MissReason::NotStored);
    for n in 0..3 {
        assert!(!put(&store, n, AckLevel::Durable).await.existed);
    }
    store.close().await;
    drop(store);
    let (store, report) = open(Some(dir.path()), 2, 4);
    assert_eq!((report.blocks, report.index_set_aside), (3, None));
    assert_bytes(&hit(&store, 2).await, 2);
}

#[tokio::test]
async fn damage_in_the_log_of_the_index_is_reported_and_keeps_the_earlier_blocks() {
    let dir = tempdir().unwrap();
    let (store, report) = open(Some(dir.path()), 2, 4);
    assert!(!report.has_lost_changes);
    for n in 0..6 {
        put(&store, n, AckLevel::Durable).await;
    }
    store.close().await;
    drop(store);

    let mut files =
        std::fs::read_dir(dir.path().join("index.db")).unwrap().map(|entry| entry.unwrap().path());
    let log = files.find(|path| path.extension() == Some("log".as_ref())).unwrap();
    let mut bytes = std::fs::read(&log).unwrap();
    let last_key = bytes.windows(32).position(|window| window == id(4).key.0).unwrap();
    bytes[last_key] ^= 1;
    std::fs::write(log, bytes).unwrap();

    let (store, report) = open(Some(dir.path()), 2, 4);
    assert!(report.has_lost_changes);
    assert_eq!((report.blocks, report.index_set_aside), (4, None));
    assert_bytes(&hit(&store, 3).await, 3);
}

#[tokio::test]
async fn a_moved_store_starts_without_its_index() {
    let dir = create_store(3).await;
    let parent = tempdir().unwrap();
    let moved = parent.path().join("moved");
    std::fs::rename(dir.path(), &moved).unwrap();
    std::fs::remove_dir_all(moved.join("index.db")).unwrap();
    let (store, report) = open(Some(&moved), 2, 4);
    assert!(report.is_index_lost);
    assert!(!put(&store, 0, AckLevel::Durable).await.existed);
}

/// Two slabs in the folder of the index.
fn striped(dir: &Path) -> hearth_store::StoreConfig {
    let mut config = config(Some(dir), 2, 4);
    let capacity_bytes = 2 * EXTENT_BYTES as u64;
    let slabs = ["a.slab", "b.slab"].map(|name| SlabConfig { path: dir.join(name), capacity_bytes });
    config.nvme.as_mut().unwrap().slabs = slabs.into();
    config
}

#[tokio::test]
async fn slabs_can_be_added_and_removed() {
    let dir = tempdir().unwrap();
    let both = striped(dir.path());
    let mut one = both.clone();
    one.nvme.as_mut().unwrap().slabs.truncate(1);
    let (store, _) = Store::open(one.clone()).unwrap();
    put(&store, 0, AckLevel::Durable).await;
    store.close().await;
    drop(store);
    // The second slab is added to a store that holds blocks.
    let (store, _) = Store::open(both.clone()).unwrap();
    assert_eq!(store.stats().nvme_capacity_bytes, 4 * EXTENT_BYTES as u64);
    for n in 1..200 {
        put(&store, n, AckLevel::Durable).await;
    }
    store.close().await;
    drop(store);
    for name in ["a.slab", "b.slab"] {
        let len = std::fs::metadata(dir.path().join(name)).unwrap().len();
        assert_eq!(len, DATA_OFFSET + 2 * EXTENT_BYTES as u64, "{name}");
    }
    let (store, report) = Store::open(both.clone()).unwrap();
    assert_eq!((report.blocks, report.dropped), (200, 0));
    for n in 0..200 {
        assert_bytes(&hit(&store, n).await, n);
    }
    store.close().await;
    drop(store);
    // A slab that is no longer configured costs only its own blocks.
    let (store, report) = Store::open(one).unwrap();
    assert!(report.blocks >= 64 && report.blocks + report.dropped == 200, "{report:?}");
    let held = (0..200).filter(|n| store.contains(&id(*n)).nvme).count() as u64;
    assert_eq!(held, report.blocks);
    store.close().await;
    // A copy cannot replace another slab.
    std::fs::copy(dir.path().join("a.slab"), dir.path().join("b.slab")).unwrap();
    assert!(matches!(Store::open(both), Err(OpenError::SameSlab { .. })));
}

#[tokio::test]
async fn two_stores_cannot_share_a_slab() {
    let [first, second] = [tempdir().unwrap(), tempdir().unwrap()];
    let (store, _) = open(Some(first.path()), 2, 4);
    put(&store, 1, AckLevel::Durable).await;
    let mut other = config(Some(second.path()), 2, 4);
    other.nvme.as_mut().unwrap().slabs[0].path = first.path().join("blocks.slab");
    let refused = Store::open(other.clone()).map(drop).unwrap_err();
    assert!(matches!(refused, OpenError::Device(DeviceError::InUse { .. })), "{refused}");
    assert_bytes(&hit(&store, 1).await, 1);
    store.close().await;
    let reopened = Store::open(other).map(drop);
    assert!(!matches!(reopened, Err(OpenError::Device(DeviceError::InUse { .. }))), "{reopened:?}");
}
