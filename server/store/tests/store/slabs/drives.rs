//! Drives that fail one at a time, and their replacements.

use std::collections::BTreeMap;
use std::fs::{File, create_dir, remove_dir_all, rename};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use hearth_proto::{AckLevel, Retention, Tier};
use hearth_store::{PutError, SlabConfig, Store, StoreConfig};
use tempfile::tempdir;

use crate::common::{BLOCK_BYTES, EXTENT_BYTES, assert_bytes, config, hit, id, put, put_with, soon};

const DRIVE_BYTES: u64 = 8 * EXTENT_BYTES as u64;

/// A store with the slabs `a/slab` and `b/slab`, which hold the blocks 0 to 127.
async fn fill_two_drives(dir: &Path) -> (Store, StoreConfig) {
    let mut config = config(Some(dir), 2, 1);
    let slab = |name| {
        create_dir(dir.join(name)).unwrap();
        SlabConfig { path: dir.join(name).join("slab"), capacity_bytes: DRIVE_BYTES }
    };
    config.nvme.as_mut().unwrap().slabs = ["a", "b"].map(slab).into();
    let (store, _) = Store::open(config.clone()).unwrap();
    put_and_read(&store, 0..128).await;
    (store, config)
}

async fn put_and_read(store: &Store, blocks: Range<u64>) {
    for n in blocks {
        put(store, n, AckLevel::Durable).await;
        store.evict_from_arena(&id(n));
        assert_bytes(&hit(store, n).await, n);
    }
}

async fn wait_until(mut condition: impl AsyncFnMut() -> bool) {
    let deadline = soon();
    while !condition().await {
        assert!(Instant::now() < deadline, "the drives did not reach the expected state");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

fn has_fault(store: &Store, cause: &str) -> bool {
    matches!(&store.drive_faults()[..], [fault] if fault.path.ends_with("b/slab") && fault.cause.contains(cause))
}

/// Checks that the store works with one drive, then with the replacement of `b`, and after a restart.
async fn check_replacement(store: Store, config: StoreConfig, replace: impl FnOnce()) {
    let kept: Vec<u64> = (0..128).filter(|n| store.contains(&id(*n)).nvme).collect();
    assert!((32..=96).contains(&kept.len()), "the blocks of one drive remain: {kept:?}");
    put_and_read(&store, 200..264).await;
    replace();
    File::create(&config.nvme.as_ref().unwrap().slabs[1].path).unwrap();
    wait_until(async || store.stats().nvme_capacity_bytes == 2 * DRIVE_BYTES).await;
    // More than one drive can hold.
    put_and_read(&store, 264..800).await;
    store.close().await;
    let (store, _) = Store::open(config).unwrap();
    assert_eq!(store.drive_faults(), []);
    for n in kept.into_iter().chain(200..800) {
        assert_bytes(&hit(&store, n).await, n);
    }
}

#[tokio::test]
async fn a_store_starts_without_a_drive_and_takes_its_replacement() {
    let dir = tempdir().unwrap();
    let (store, config) = fill_two_drives(dir.path()).await;
    store.close().await;
    remove_dir_all(dir.path().join("b")).unwrap();
    let (store, _) = Store::open(config.clone()).unwrap();
    assert!(has_fault(&store, "does not exist") && store.stats().nvme_capacity_bytes == DRIVE_BYTES);
    check_replacement(store, config, || create_dir(dir.path().join("b")).unwrap()).await;
}

#[tokio::test]
async fn a_drive_that_shrinks_leaves_service_and_that_of_another_store_is_refused() {
    let [dir, other] = [(); 2].map(|()| tempdir().unwrap());
    fill_two_drives(other.path()).await.0.close().await;
    let ((store, config), path) = (fill_two_drives(dir.path()).await, dir.path().join("b/slab"));
    let foreign = std::fs::read(other.path().join("b/slab")).unwrap();
    File::create(&path).unwrap();
    wait_until(async || has_fault(&store, "shrunk")).await;
    std::fs::rename(other.path().join("b/slab"), &path).unwrap();
    wait_until(async || has_fault(&store, "another store")).await;
    store.close().await;
    drop(store);
    let (store, _) = Store::open(config.clone()).unwrap();
    assert!(has_fault(&store, "another store"), "the node starts with its other drive");
    assert!(std::fs::read(&path).unwrap() == foreign);
    check_replacement(store, config, || std::fs::remove_file(&path).unwrap()).await;
}

#[tokio::test]
async fn a_drive_that_returns_wrong_bytes_leaves_service() {
    let dir = tempdir().unwrap();
    let ((store, config), path) = (fill_two_drives(dir.path()).await, dir.path().join("b/slab"));
    let file = File::options().write(true).open(&path).unwrap();
    file.write_all_at(&vec![1; file.metadata().unwrap().len() as usize - 4_096], 4_096).unwrap();
    let mut blocks = (0..128).cycle();
    wait_until(async || {
        let block = id(blocks.next().unwrap());
        store.evict_from_arena(&block);
        store.get(&block, soon()).await.unwrap();
        has_fault(&store, "damaged data")
    })
    .await;
    check_replacement(store, config, || std::fs::remove_file(&path).unwrap()).await;
}

#[tokio::test]
async fn a_store_without_any_drive_serves_from_memory() {
    let dir = tempdir().unwrap();
    let (store, _) = fill_two_drives(dir.path()).await;
    for name in ["a", "b"] {
        remove_dir_all(dir.path().join(name)).unwrap();
    }
    wait_until(async || store.drive_faults().len() == 2).await;
    let refused = put_with(&store, 200, BLOCK_BYTES, Retention::default(), AckLevel::Durable).await;
    assert_eq!((refused, store.last_tier().free_bytes), (Err(PutError::NotDurable), 0));
    for n in 300..600 {
        put(&store, n, AckLevel::Host).await;
        assert_bytes(&hit(&store, n).await, n);
    }
}

/// Replaces the directory of drive `b` by an empty one, as a lost mount does.
fn unmount(dir: &Path) {
    rename(dir.join("b"), dir.join("away")).unwrap();
    create_dir(dir.join("b")).unwrap();
}

/// Returns the directory of drive `b`, whose mount point must still be empty, and waits until the store uses it.
async fn mount(store: &Store, dir: &Path) {
    rename(dir.join("away"), dir.join("b")).unwrap();
    wait_until(async || store.stats().nvme_capacity_bytes == 2 * DRIVE_BYTES).await;
}

fn missing_blocks(store: &Store) -> Vec<u64> {
    (0..128).filter(|n| !store.contains(&id(*n)).any()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_blocks_of_an_interrupted_drive_are_hidden_and_return_with_it() {
    // A store of 0.1.0 has no register of its slabs.
    for (restarts, has_register) in [(false, true), (true, true), (true, false)] {
        let dir = tempdir().unwrap();
        let (mut store, config) = fill_two_drives(dir.path()).await;
        for n in 0..128 {
            store.evict_from_arena(&id(n));
        }
        unmount(dir.path());
        wait_until(async || has_fault(&store, "")).await;
        if restarts {
            store.close().await;
            drop(store);
            if !has_register {
                remove_dir_all(config.nvme.as_ref().unwrap().dir.join("slabs")).unwrap();
            }
            store = Store::open(config.clone()).unwrap().0;
        }

        let hidden = missing_blocks(&store);
        assert_eq!((hidden.len(), store.stats().hidden_blocks), (64, 64));
        assert_eq!(store.inventory().len(), 64);
        // One block is put again, and one is purged. New blocks fill the other drive, and displace no hidden ones.
        put_and_read(&store, hidden[0]..hidden[0] + 1).await;
        tokio::task::block_in_place(|| store.remove_all(|block| *block == id(hidden[1]))).unwrap();
        let mut scrub = store.begin_scrub(Tier::Nvme);
        assert!(scrub.run(&AtomicU64::new(0)).is_err());
        for n in 200..800 {
            put(&store, n, AckLevel::Host).await;
        }
        store.flush().await;

        mount(&store, dir.path()).await;
        wait_until(async || scrub.run(&AtomicU64::new(0)).is_ok()).await;
        drop(scrub);
        assert_eq!((store.stats().hidden_blocks, store.stats().lost_blocks), (0, 0));
        store.close().await;
        drop(store);
        let (store, _) = Store::open(config).unwrap();
        assert!(!store.contains(&id(hidden[1])).any());
        for n in &hidden[2..] {
            assert_bytes(&hit(&store, *n).await, *n);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn puts_that_cannot_be_written_leave_a_hidden_record() {
    let dir = tempdir().unwrap();
    let (store, _) = fill_two_drives(dir.path()).await;
    rename(dir.path().join("a"), dir.path().join("a-away")).unwrap();
    unmount(dir.path());
    wait_until(async || store.drive_faults().len() == 2).await;
    assert!(put_with(&store, 126, BLOCK_BYTES, Retention::default(), AckLevel::Host).await.unwrap().existed);
    store.evict_from_arena(&id(125));
    for n in [125, 127] {
        assert!(put_with(&store, n, BLOCK_BYTES, Retention::default(), AckLevel::Durable).await.is_err());
    }

    rename(dir.path().join("a-away"), dir.path().join("a")).unwrap();
    mount(&store, dir.path()).await;
    wait_until(async || store.stats().hidden_blocks == 0).await;
    assert!((0..128).all(|n| store.contains(&id(n)).nvme));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_maximum_age_removes_hidden_blocks() {
    let dir = tempdir().unwrap();
    let (store, _) = fill_two_drives(dir.path()).await;
    unmount(dir.path());
    wait_until(async || has_fault(&store, "")).await;
    let ages = BTreeMap::from([(id(0).namespace, Duration::ZERO)]);
    tokio::task::block_in_place(|| store.remove_older_than(&ages)).unwrap();
    mount(&store, dir.path()).await;
    assert_eq!((missing_blocks(&store).len(), store.stats().nvme_used_bytes), (128, 0));
}

#[tokio::test]
async fn a_slab_that_returns_shorter_keeps_the_blocks_that_it_still_has() {
    let dir = tempdir().unwrap();
    let (store, _) = fill_two_drives(dir.path()).await;
    put_and_read(&store, 128..256).await;
    let file = File::options().write(true).open(dir.path().join("b/slab")).unwrap();
    file.set_len(file.metadata().unwrap().len() - EXTENT_BYTES as u64).unwrap();
    wait_until(async || {
        store.stats().lost_blocks > 0 && store.stats().nvme_capacity_bytes == 2 * DRIVE_BYTES
    })
    .await;
    assert_eq!((store.stats().lost_blocks, store.stats().nvme_blocks), (64, 192));
}
