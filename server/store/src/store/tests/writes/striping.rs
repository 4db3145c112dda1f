//! Tests of the distribution of blocks over slabs.

use tempfile::{TempDir, tempdir};

use crate::index::NvmeReplica;
use crate::store::tests::{BLOCKS_PER_EXTENT, EXTENT_BYTES, config, id, put, soon};
use crate::{SlabConfig, Store, StoreConfig};

/// Blocks that go to one slab in a row: a quarter of these small extents.
const STRIPE_UNIT_BLOCKS: u64 = BLOCKS_PER_EXTENT / 4;

fn striped(dir: &TempDir, extents: &[u64]) -> StoreConfig {
    let mut config = config(dir, 2, 1);
    let slab = |(n, extents): (usize, &u64)| SlabConfig {
        path: dir.path().join(format!("{n}.slab")),
        capacity_bytes: extents * EXTENT_BYTES,
    };
    if let Some(nvme) = &mut config.nvme {
        nvme.slabs = extents.iter().enumerate().map(slab).collect();
    }
    config
}

/// The slab of a durable block, and the offset there.
fn location(store: &Store, n: u64) -> (usize, u64) {
    let core = store.core();
    let shard = core.index.shard(&id(n));
    let Some(NvmeReplica::Stored(sector)) = shard.get(&id(n)).map(|entry| entry.nvme()) else {
        panic!("block {n} is not durable");
    };
    let place = core.nvme.as_ref().unwrap().volume.locate(sector);
    (place.slab, place.offset)
}

async fn put_all(store: &Store, blocks: std::ops::Range<u64>) -> Vec<(usize, u64)> {
    let mut locations = Vec::new();
    for n in blocks {
        put(store, n, hearth_proto::AckLevel::Durable, soon()).await.unwrap();
        locations.push(location(store, n));
    }
    locations
}

/// Asserts at every step that no slab has more than one stripe unit more than another.
fn assert_even(locations: &[(usize, u64)], slabs: usize) {
    let mut counts = vec![0; slabs];
    for (slab, _) in locations {
        counts[*slab] += 1;
        let (least, most) = (counts.iter().min().unwrap(), counts.iter().max().unwrap());
        assert!(most - least <= STRIPE_UNIT_BLOCKS, "{counts:?}");
    }
}

#[tokio::test]
async fn slabs_fill_evenly() {
    let dir = tempdir().unwrap();
    let config = striped(&dir, &[4, 4, 4]);
    let (store, _) = Store::open(config.clone()).unwrap();
    let locations = put_all(&store, 0..BLOCKS_PER_EXTENT * 9).await;
    assert_even(&locations, 3);
    for unit in locations.chunks(STRIPE_UNIT_BLOCKS as usize) {
        assert!(unit.windows(2).all(|pair| pair[0].0 == pair[1].0 && pair[1].1 - pair[0].1 == 16_384));
    }
    store.close().await;
    drop(store);
    let (store, _) = Store::open(config).unwrap();
    let locations = put_all(&store, 1_000..1_000 + BLOCKS_PER_EXTENT * 2).await;
    assert_even(&locations, 3);
}

#[tokio::test]
async fn a_full_slab_is_skipped() {
    let dir = tempdir().unwrap();
    let (store, _) = Store::open(striped(&dir, &[1, 4])).unwrap();
    let locations = put_all(&store, 0..BLOCKS_PER_EXTENT * 5).await;
    assert_even(&locations[..BLOCKS_PER_EXTENT as usize * 2], 2);
    assert_eq!(locations.iter().filter(|(slab, _)| *slab == 0).count() as u64, BLOCKS_PER_EXTENT);
    assert_eq!(store.stats().evicted_nvme, 0);
}
