//! Eviction of the parts of segments.

use hearth_proto::{AckLevel, BlockId, BlockKind, Retention};

use super::{BLOCK_BYTES, BLOCKS_PER_EXTENT, EXTENT_BYTES, id, put, soon};
use crate::{PutMeta, Store, StoreConfig};

#[tokio::test]
async fn the_parts_of_a_segment_leave_together() {
    const PARTS: u16 = 4;
    let config =
        StoreConfig { extent_bytes: EXTENT_BYTES as usize, ..StoreConfig::in_memory(2 * EXTENT_BYTES) };
    let (store, _) = Store::open(config).unwrap();
    let part = |n: u64, index: u16| BlockId { key: id(n).key.part(index, PARTS), ..id(n) };
    let segments = 2 * BLOCKS_PER_EXTENT / u64::from(PARTS);
    // One rank stores its parts after the other, so the order of eviction alone would break every segment.
    for index in 0..PARTS {
        for n in 0..segments {
            let slot = store.reserve(BLOCK_BYTES, soon()).await.unwrap();
            let meta = PutMeta {
                crc32: crc32fast::hash(&slot),
                retention: Retention::default(),
                depth: 0,
                kind: BlockKind::Segment,
            };
            store.put(part(n, index), slot, meta, AckLevel::Host, soon()).await.unwrap();
        }
    }
    for n in 0..8 * u64::from(PARTS) {
        put(&store, 1_000 + n, AckLevel::Host, soon()).await.unwrap();
    }
    let stored_parts = |n: u64| (0..PARTS).filter(|index| store.contains(&part(n, *index)).host).count();
    let counts: Vec<usize> = (0..segments).map(stored_parts).collect();
    assert!(counts.contains(&0), "{counts:?}");
    assert!(counts.iter().filter(|count| (1..usize::from(PARTS)).contains(count)).count() <= 1, "{counts:?}");
}
