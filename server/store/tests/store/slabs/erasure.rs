//! Erasure of removed and evicted blocks, in the arena, in the slab, and on the device beneath the file system.

use std::collections::HashSet;
use std::fs::File;
use std::io::Read;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use hearth_proto::limits::SLAB_DATA_OFFSET_BYTES;
use hearth_proto::{AckLevel, Retention, Tier};
use hearth_store::{EraseError, Scrub, SlabConfig, Store};
use tempfile::{TempDir, tempdir};

use crate::common::{BLOCK_BYTES, assert_bytes, config, hit, id, open, payload, put, put_with, soon};

/// Bytes of the record of a block.
const RECORD_BYTES: u64 = 16_384;
/// Unit in which a write can be torn.
const ATOM_BYTES: usize = 512;

/// A file system in an image, whose bytes are those that a drive would have.
struct MountedImage {
    folder: TempDir,
}

impl MountedImage {
    /// Returns `None`, and reports the skip, where the file system cannot be created or mounted.
    fn new(file_system: &str, len_mib: u64) -> Option<Self> {
        let folder = tempdir().unwrap();
        File::create(folder.path().join("image")).unwrap().set_len(len_mib << 20).unwrap();
        let script =
            format!("mkdir root && mkfs.{file_system} -q image && mount -o loop,nodiscard image root");
        let output = Command::new("sh").args(["-c", &script]).current_dir(&folder).output().unwrap();
        if !output.status.success() {
            let error = String::from_utf8_lossy(&output.stderr);
            hearth_seeds::report_skip(&format!(
                "mounting {file_system} needs root and its mkfs: {}",
                error.trim()
            ));
            return None;
        }
        Some(Self { folder })
    }

    /// Mounts ext4 and then XFS, which has at least 300 MiB.
    fn each() -> impl Iterator<Item = Self> {
        [("ext4", 128), ("xfs", 300)]
            .into_iter()
            .filter_map(|(file_system, len_mib)| Self::new(file_system, len_mib))
    }

    fn root(&self) -> PathBuf {
        self.folder.path().join("root")
    }

    fn traces(&self) -> Vec<u64> {
        traces_in(&[self.folder.path().join("image")])
    }
}

impl Drop for MountedImage {
    fn drop(&mut self) {
        let unmounted = Command::new("umount").arg("--lazy").arg(self.root()).status().unwrap();
        assert!(unmounted.success() || std::thread::panicking());
    }
}

/// The blocks below 200 of which any part is in one of the files.
fn traces_in(paths: &[PathBuf]) -> Vec<u64> {
    let mut starts = HashSet::new();
    let mut sector = [0; 4_096];
    for path in paths {
        let mut file = File::open(path).unwrap();
        while file.read_exact(&mut sector).is_ok() {
            if sector != [0; 4_096] {
                starts.extend(sector.chunks(ATOM_BYTES).map(|atom| atom[..16].to_vec()));
            }
        }
    }
    (0..200)
        .filter(|n| payload(*n, BLOCK_BYTES).chunks(ATOM_BYTES).any(|atom| starts.contains(&atom[..16])))
        .collect()
}

/// The blocks below 200 of which any part is in the arena or in the slab.
fn traces(store: &Store, dir: &Path) -> Vec<u64> {
    traces_in(&[format!("/proc/self/fd/{}", store.arena().0.as_raw_fd()).into(), dir.join("blocks.slab")])
}

/// Opens a store with the blocks below 200.
async fn filled(dir: &Path) -> Store {
    let (store, _) = open(Some(dir), 16, 32);
    for n in 0..200 {
        put(&store, n, AckLevel::Host).await;
    }
    store.flush().await;
    store
}

fn scrub(store: &Store) {
    finish(store.begin_scrub(Tier::Host));
    finish(store.begin_scrub(Tier::Nvme));
}

fn finish(mut scrub: Scrub) {
    let deadline = soon();
    while let Err(error) = scrub.run(&AtomicU64::new(0)) {
        assert!(Instant::now() < deadline, "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn zeros_reach_the_device_once_and_only_where_records_were() {
    for image in MountedImage::each() {
        let store = filled(&image.root()).await;
        // Whole extents become free, long before the erasure.
        tokio::task::block_in_place(|| store.remove_all(|id| id.key.0[0] >= 10)).unwrap();
        store.close().await;
        assert_eq!(image.traces().len(), 200);

        for expected_bytes in [190 * RECORD_BYTES, 0] {
            let (store, _) = open(Some(&image.root()), 16, 32);
            scrub(&store);
            assert_eq!(image.traces(), Vec::from_iter(0..10));
            assert_eq!(store.zeroed_bytes(), expected_bytes);
            store.close().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn space_that_returns_to_the_file_system_has_no_blocks() {
    for image in MountedImage::each() {
        filled(&image.root()).await.close().await;
        let (store, _) = open(Some(&image.root()), 16, 1);
        store.apply_capacity().unwrap();
        assert_eq!(image.traces().len(), 200);
        store.return_withdrawn_space().unwrap();
        let kept: Vec<u64> = (0..200).filter(|n| store.contains(&id(*n)).nvme).collect();
        assert!((1..=64).contains(&kept.len()));
        assert_eq!(image.traces(), kept);
        store.close().await;

        // The store replaces a slab whose superblock is damaged.
        let slab = File::options().write(true).open(image.root().join("blocks.slab")).unwrap();
        slab.write_all_at(&[1], 100).unwrap();
        let (store, report) = open(Some(&image.root()), 16, 1);
        scrub(&store);
        assert!(!report.slabs_set_aside[0].exists());
        assert!(image.traces().is_empty());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_erasure_is_incomplete_while_a_former_slab_may_have_blocks() {
    let dir = tempdir().unwrap();
    let first = dir.path().join("blocks.slab");
    let second = dir.path().join("second");
    let moved = dir.path().join("moved");
    let open_with = |paths: &[&PathBuf]| {
        let mut config = config(Some(dir.path()), 16, 32);
        let slab = |path: &&PathBuf| SlabConfig { path: path.into(), capacity_bytes: 32 << 20 };
        config.nvme.as_mut().unwrap().slabs = paths.iter().map(slab).collect();
        Store::open(config).unwrap().0
    };
    let awaited_slab = |store: &Store| match store.begin_scrub(Tier::Nvme).run(&AtomicU64::new(0)) {
        Err(EraseError::FormerSlab(former)) => former,
        other => panic!("{other:?}"),
    };
    filled(dir.path()).await.close().await;

    for _ in 0..2 {
        let store = open_with(&[&second]);
        assert_eq!(awaited_slab(&store).path, first);
        store.close().await;
    }

    // The slab returns, and another one is only moved.
    std::fs::rename(&second, &moved).unwrap();
    let store = open_with(&[&moved, &first]);
    scrub(&store);
    assert!(traces(&store, dir.path()).is_empty());
    store.close().await;

    let store = open_with(&[&first]);
    let former = awaited_slab(&store);
    assert_eq!(former.path, moved);
    std::fs::remove_file(former.entry).unwrap();
    scrub(&store);
    store.close().await;

    // A path with the data of others never becomes a slab.
    let foreign = dir.path().join("foreign");
    std::fs::write(&foreign, "the data of others").unwrap();
    open_with(&[&first, &moved, &foreign]).close().await;
    let store = open_with(&[&first, &moved]);
    scrub(&store);
    store.close().await;

    // A drive is pulled, and the other one gets its name.
    std::fs::rename(&moved, &first).unwrap();
    let store = open_with(&[&first]);
    std::fs::remove_file(awaited_slab(&store).entry).unwrap();
    scrub(&store);

    // A drive is replaced while the store runs.
    let deadline = soon();
    std::fs::rename(&first, &moved).unwrap();
    let former = loop {
        match store.begin_scrub(Tier::Nvme).run(&AtomicU64::new(0)) {
            Err(EraseError::FormerSlab(former)) => break former,
            _ => assert!(Instant::now() < deadline, "the new slab is not in service"),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    };
    std::fs::remove_file(former.entry).unwrap();
    scrub(&store);
}

/// A crash between the write of a record and the next commit leaves the evicted block in the index.
#[tokio::test(flavor = "multi_thread")]
async fn a_block_that_was_written_over_an_indexed_record_is_erased() {
    // The old record has 15,000 bytes of payload. The write has reached its start, only its padding, or all of it.
    for written in [0..4_096, 15_360..15_872, 0..RECORD_BYTES as usize] {
        let dir = tempdir().unwrap();
        let (store, _) = open(Some(dir.path()), 1, 1);
        put_with(&store, 0, 15_000, Retention::default(), AckLevel::Durable).await.unwrap();
        put(&store, 1, AckLevel::Durable).await;
        put(&store, 2, AckLevel::Durable).await;
        store.remove(&id(2)).await;
        store.close().await;
        let slab = File::options().read(true).write(true).open(dir.path().join("blocks.slab")).unwrap();
        let offset = SLAB_DATA_OFFSET_BYTES + written.start as u64;
        let mut bytes = vec![0; written.len()];
        slab.read_exact_at(&mut bytes, offset + 2 * RECORD_BYTES).unwrap();
        slab.write_all_at(&bytes, offset).unwrap();

        let (store, _) = open(Some(dir.path()), 1, 1);
        scrub(&store);
        assert!(traces(&store, dir.path()).contains(&2), "a scrub alone trusts the index");
        for shard in 0..Store::SHARDS {
            store.verify_recovered_blocks(shard).await.unwrap();
        }
        scrub(&store);
        assert_eq!(traces(&store, dir.path()), [1], "{written:?}");
        assert_bytes(&hit(&store, 1).await, 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_bytes_of_stored_blocks_remain_while_puts_continue() {
    let dir = tempdir().unwrap();
    let (store, _) = open(Some(dir.path()), 16, 32);
    for n in 0..200 {
        put(&store, n, AckLevel::Durable).await;
    }
    let damaged = dir.path().join("blocks.slab.damaged-1");
    std::fs::write(&damaged, payload(1, BLOCK_BYTES)).unwrap();
    // One block has left the store before, and a client still reads another one.
    assert!(store.remove(&id(1)).await);
    let lease = hit(&store, 3).await;
    assert_eq!(traces(&store, dir.path()).len(), 200);
    tokio::task::block_in_place(|| store.remove_all(|id| id.key.0[0] % 2 == 1)).unwrap();
    let (mut of_arena, of_drives) = (store.begin_scrub(Tier::Host), store.begin_scrub(Tier::Nvme));
    let scrubbing = tokio::task::spawn_blocking(move || {
        assert!(matches!(of_arena.run(&AtomicU64::new(0)), Err(EraseError::InUse(_))));
        assert_bytes(&lease, 3);
        drop(lease);
        finish(of_arena);
        finish(of_drives);
    });
    for n in 200..240 {
        put(&store, n, AckLevel::Durable).await;
    }
    scrubbing.await.unwrap();
    assert!(!damaged.exists());
    assert_eq!(traces(&store, dir.path()), (0..200).step_by(2).collect::<Vec<_>>());
    store.close().await;
    let (store, report) = open(Some(dir.path()), 16, 32);
    assert_eq!(report.blocks, 140);
    for n in (0..200).step_by(2).chain(200..240) {
        assert_bytes(&hit(&store, n).await, n);
    }
}
