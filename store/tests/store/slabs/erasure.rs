//! Erasure of removed and evicted blocks, in the arena and in the slab.

use std::collections::HashSet;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::Instant;

use hearth_proto::AckLevel;
use hearth_store::{EraseError, Store};
use tempfile::tempdir;

use crate::common::{BLOCK_BYTES, assert_bytes, hit, id, open, payload, put, soon};

/// The blocks below 200 of which any sector is in the arena or in the slab.
fn traces(store: &Store, dir: &Path) -> Vec<u64> {
    let arena = std::fs::read(format!("/proc/self/fd/{}", store.arena().0.as_raw_fd())).unwrap();
    let bytes = [arena, std::fs::read(dir.join("blocks.slab")).unwrap()].concat();
    let starts: HashSet<&[u8]> = bytes.chunks(4_096).map(|sector| &sector[..16]).collect();
    (0..200)
        .filter(|n| payload(*n, BLOCK_BYTES).chunks(4_096).any(|sector| starts.contains(&sector[..16])))
        .collect()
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
    let (mut scrub, deadline) = (store.begin_scrub(), soon());
    let scrubbing = tokio::task::spawn_blocking(move || {
        assert!(matches!(scrub.run(drop), Err(EraseError::InUse(_))));
        assert_bytes(&lease, 3);
        drop(lease);
        while let Err(error) = scrub.run(drop) {
            assert!(Instant::now() < deadline, "{error}");
        }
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
