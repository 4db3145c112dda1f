//! Scrubs beside puts and absent drives. The tests of the erased bytes are in `tests/store/slabs/erasure.rs`.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use hearth_proto::Tier;

use super::*;
use crate::EraseError;

#[tokio::test]
async fn no_put_fails_because_a_scrub_holds_the_only_free_space() {
    let dir = tempdir().unwrap();
    // One step of a scrub takes this whole tier.
    let (store, _) = Store::open(config(&dir, 2, 1)).unwrap();
    let is_done = Arc::new(AtomicBool::new(false));
    let scrubs = std::thread::spawn({
        let (store, is_done) = (store.clone(), Arc::clone(&is_done));
        move || {
            while !is_done.load(Ordering::Relaxed) {
                let result = store.begin_scrub(Tier::Nvme).run(&AtomicU64::new(0));
                assert!(matches!(result, Ok(()) | Err(EraseError::InUse(_))), "{result:?}");
            }
        }
    });
    for n in 0..40 {
        put(&store, n, AckLevel::Durable, soon()).await.unwrap();
        assert!(store.remove(&id(n)).await);
    }
    is_done.store(true, Ordering::Relaxed);
    scrubs.join().unwrap();
}

#[tokio::test]
async fn an_absent_drive_returns_without_zeros_and_only_its_own_scrub_waits_for_it() {
    let dir = tempdir().unwrap();
    let (path, unmounted) = (dir.path().join("drive"), dir.path().join("unmounted"));
    let open_with_extents = |count| {
        let mut config = config(&dir, 2, count);
        config.nvme.as_mut().unwrap().slabs[0].path = path.join("slab");
        Store::open(config).unwrap().0
    };
    let has_records = || {
        let slab = std::fs::read(path.join("slab")).unwrap();
        slab[SLAB_DATA_OFFSET_BYTES as usize..].iter().any(|byte| *byte != 0)
    };
    std::fs::create_dir(&path).unwrap();
    let store = open_with_extents(2);
    for n in 0..=BLOCKS_PER_EXTENT {
        put(&store, n, AckLevel::Durable, soon()).await.unwrap();
    }
    store.close().await;
    std::fs::rename(&path, &unmounted).unwrap();

    // The second extent is now beyond the capacity.
    let store = open_with_extents(1);
    let left_bytes = AtomicU64::new(0);
    std::thread::scope(|scope| scope.spawn(|| store.remove_all(|_| true).unwrap()).join().unwrap());
    let mut scrub = store.begin_scrub(Tier::Nvme);
    assert!(matches!(scrub.run(&left_bytes), Err(EraseError::Drive(_))));
    store.begin_scrub(Tier::Host).run(&left_bytes).unwrap();

    std::fs::rename(&unmounted, &path).unwrap();
    let deadline = soon();
    while store.stats().nvme_capacity_bytes == 0 {
        assert!(Instant::now() < deadline, "INV-RECOVER");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert!(has_records());
    scrub.run(&left_bytes).unwrap();
    assert!(!has_records());

    for n in 0..=BLOCKS_PER_EXTENT {
        put(&store, n, AckLevel::Durable, soon()).await.unwrap();
    }
    store.close().await;
    assert_eq!(open_with_extents(1).stats().nvme_blocks, BLOCKS_PER_EXTENT);
}
