//! Numbered test blocks: their generation, the stores that contain them, and the verification of every byte.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use hearth_proto::limits::EXTENT_BYTES;
use hearth_proto::{AckLevel, BlockId, BlockKey, BlockKind, LayoutId, NamespaceId, PrefixHash, Retention};
use hearth_store::{GetOutcome, Lease, NvmeConfig, PutMeta, SlotMut, Store, StoreConfig};
use hearth_workload::content;
use rand::SeedableRng;
use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;
use tokio::task::JoinSet;

/// Timeout of a single call to a store. It is long, because a slow disk is not an error here.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Number of concurrent operations where throughput is not measured.
const CONCURRENCY: usize = 16;

/// Returns a deadline that is only exceeded if the store hangs.
pub(crate) fn deadline() -> Instant {
    Instant::now() + TIMEOUT
}

/// A block id with a summary of its contents, for comparisons without reading all bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NumberedBlock {
    pub(crate) id: BlockId,
    first_word: u64,
    last_word: u64,
    crc32: u32,
}

impl NumberedBlock {
    /// Generates block `number`, whose key is unique, and writes its contents to `payload`.
    pub(crate) fn generate(number: u64, payload: &mut [u8]) -> Self {
        let id = block_id(number);
        content::fill(&id.key, payload);
        Self {
            id,
            first_word: first_word(payload),
            last_word: last_word(payload),
            crc32: crc32fast::hash(payload),
        }
    }

    pub(crate) fn meta(&self) -> PutMeta {
        PutMeta { crc32: self.crc32, retention: Retention::default(), depth: 0, kind: BlockKind::Segment }
    }

    /// Returns whether length, checksum, first word and last word of `lease` match this block. This is fast
    /// enough for timed code. [`read_back`] checks every byte.
    pub(crate) fn matches_lease(&self, len: usize, lease: &Lease) -> bool {
        let has_same_ends = first_word(lease) == self.first_word && last_word(lease) == self.last_word;
        lease.len() == len && lease.crc32() == self.crc32 && has_same_ends
    }
}

/// Returns the id of block `number`.
pub(crate) fn block_id(number: u64) -> BlockId {
    let prefix = PrefixHash::new(&number.to_le_bytes()).expect("eight bytes are a prefix hash");
    BlockId { namespace: NamespaceId(1), key: BlockKey::derive(LayoutId([0xbe; 32]), &prefix) }
}

fn first_word(bytes: &[u8]) -> u64 {
    bytes.first_chunk().map_or(0, |word| u64::from_le_bytes(*word))
}

fn last_word(bytes: &[u8]) -> u64 {
    bytes.last_chunk().map_or(0, |word| u64::from_le_bytes(*word))
}

/// Opens a store with the NVMe tier `nvme` and an arena of at least `arena_bytes`. Opening takes long, so it runs on a
/// blocking thread.
pub(crate) async fn open(arena_bytes: u64, nvme: NvmeConfig) -> anyhow::Result<Store> {
    let config = StoreConfig { nvme: Some(nvme), ..StoreConfig::in_memory(whole_extents(arena_bytes)) };
    let opened = tokio::task::spawn_blocking(move || Store::open(config)).await?;
    let (store, _) = opened.context("cannot open the store")?;
    Ok(store)
}

/// Rounds a size up to a multiple of an extent.
fn whole_extents(bytes: u64) -> u64 {
    bytes.next_multiple_of(EXTENT_BYTES as u64)
}

/// Reserves a slot of `len` bytes in the store's arena, and fills it with block `number`. Returns the block and the slot,
/// which the caller then puts.
pub(crate) async fn prepare(
    store: &Store,
    number: u64,
    len: usize,
) -> anyhow::Result<(NumberedBlock, SlotMut)> {
    let mut slot = store.reserve(len, deadline()).await.context("cannot reserve a slot")?;
    let block = NumberedBlock::generate(number, &mut slot);
    Ok((block, slot))
}

/// Puts the blocks `numbers` durably, with `concurrency` concurrent puts.
pub(crate) async fn put_all(
    store: &Store,
    numbers: Range<u64>,
    len: usize,
    concurrency: usize,
) -> anyhow::Result<()> {
    let next = Arc::new(AtomicU64::new(numbers.start));
    let mut tasks = JoinSet::new();
    for _ in 0..concurrency {
        let store = store.clone();
        let next = Arc::clone(&next);
        let end = numbers.end;
        tasks.spawn(async move {
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= end {
                    return anyhow::Ok(());
                }
                let (block, slot) = prepare(&store, number, len).await?;
                store.put(block.id, slot, block.meta(), AckLevel::Durable, deadline()).await?;
            }
        });
    }
    while let Some(done) = tasks.join_next().await {
        done??;
    }
    Ok(())
}

/// Blocks in a random order that repeats endlessly, so that gets read the slab at random positions.
pub(crate) struct ShuffledBlocks {
    blocks: Vec<NumberedBlock>,
    next: AtomicUsize,
}

impl ShuffledBlocks {
    pub(crate) fn shuffled(mut blocks: Vec<NumberedBlock>) -> Self {
        blocks.shuffle(&mut ChaCha8Rng::seed_from_u64(1));
        Self { blocks, next: AtomicUsize::new(0) }
    }

    /// Returns the next block that is not in the arena of `store`, so that a get must read it from the device. If all
    /// blocks are in the arena, returns one of them anyway.
    pub(crate) fn next_on_nvme(&self, store: &Store) -> &NumberedBlock {
        let mut block = self.next_block();
        for _ in 0..self.blocks.len() {
            if !store.contains(&block.id).host {
                break;
            }
            block = self.next_block();
        }
        block
    }

    fn next_block(&self) -> &NumberedBlock {
        let position = self.next.fetch_add(1, Ordering::Relaxed);
        &self.blocks[position % self.blocks.len()]
    }
}

/// Results of a verification of all bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReadBackCounts {
    pub(crate) correct: u64,
    pub(crate) missing: u64,
    pub(crate) wrong: u64,
}

/// Gets the blocks `ids` concurrently, and verifies that each has `len` correct bytes. Returns how many blocks were
/// correct, missing and wrong.
pub(crate) async fn read_back(
    store: &Store,
    ids: Vec<BlockId>,
    len: usize,
) -> anyhow::Result<ReadBackCounts> {
    let ids = Arc::new(ids);
    let next = Arc::new(AtomicUsize::new(0));
    let mut tasks = JoinSet::new();
    for _ in 0..CONCURRENCY {
        let store = store.clone();
        let ids = Arc::clone(&ids);
        let next = Arc::clone(&next);
        tasks.spawn(async move {
            let mut counts = ReadBackCounts::default();
            while let Some(id) = ids.get(next.fetch_add(1, Ordering::Relaxed)) {
                match store.get(id, deadline()).await? {
                    GetOutcome::Miss(_) => counts.missing += 1,
                    GetOutcome::Hit(lease) => match content::verify(&id.key, len, &lease) {
                        Ok(()) => counts.correct += 1,
                        Err(_) => counts.wrong += 1,
                    },
                }
            }
            anyhow::Ok(counts)
        });
    }

    let mut all = ReadBackCounts::default();
    while let Some(part) = tasks.join_next().await {
        let part = part??;
        all.correct += part.correct;
        all.missing += part.missing;
        all.wrong += part.wrong;
    }
    Ok(all)
}

/// Returns the slab's path and size in the store directory `dir`. The slab is the largest file there.
pub(crate) fn find_slab(dir: &Path) -> anyhow::Result<(PathBuf, u64)> {
    let mut largest = None;
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let meta = entry.metadata()?;
        if meta.is_file() && largest.as_ref().is_none_or(|(_, len)| meta.len() > *len) {
            largest = Some((entry.path(), meta.len()));
        }
    }
    largest.context("the folder of the store has no files")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn stored_blocks_are_read_back_and_others_are_missing() {
        let dir = tempfile::tempdir().unwrap();
        let extent = EXTENT_BYTES as u64;
        let store = open(extent, NvmeConfig::one_file(dir.path(), extent)).await.unwrap();
        put_all(&store, 0..40, 10_000, 4).await.unwrap();
        let ids = (0..50).map(block_id).collect();
        let counts = read_back(&store, ids, 10_000).await.unwrap();
        assert_eq!(counts, ReadBackCounts { correct: 40, missing: 10, wrong: 0 });
        assert!(find_slab(dir.path()).unwrap().1 >= extent, "the slab is the largest file");
        store.close().await;
    }

    #[tokio::test]
    async fn a_lease_matches_only_its_own_block() {
        let (store, _) = Store::open(StoreConfig::in_memory(whole_extents(1))).unwrap();
        let (block, slot) = prepare(&store, 7, 5_000).await.unwrap();
        let other = NumberedBlock::generate(8, &mut vec![0; 5_000]);
        store.put(block.id, slot, block.meta(), AckLevel::Host, deadline()).await.unwrap();
        let lease = store.get_host(&block.id).unwrap();
        assert!(block.matches_lease(5_000, &lease));
        assert!(!block.matches_lease(5_001, &lease) && !other.matches_lease(5_000, &lease));
        let counts = read_back(&store, vec![block.id], 4_999).await.unwrap();
        assert_eq!(counts, ReadBackCounts { correct: 0, missing: 0, wrong: 1 });
    }

    #[tokio::test]
    async fn shuffled_blocks_skip_those_in_the_arena() {
        let dir = tempfile::tempdir().unwrap();
        let extent = EXTENT_BYTES as u64;
        let mut blocks: Vec<NumberedBlock> =
            (0..4).map(|n| NumberedBlock::generate(n, &mut [0; 4_096])).collect();
        let store = open(extent, NvmeConfig::one_file(dir.path(), extent)).await.unwrap();
        put_all(&store, 0..4, 4_096, 1).await.unwrap();
        store.close().await;
        let store = open(extent, NvmeConfig::one_file(dir.path(), extent)).await.unwrap();
        let held = blocks.pop().unwrap();
        blocks.push(held);
        assert_eq!(read_back(&store, vec![held.id], 4_096).await.unwrap().correct, 1);
        let shuffled_blocks = ShuffledBlocks::shuffled(blocks);
        for _ in 0..12 {
            assert_ne!(shuffled_blocks.next_on_nvme(&store).id, held.id);
        }
        store.close().await;
    }
}
