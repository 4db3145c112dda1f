//! Ideal caches: exact LRU on one node, without delays, for one request at a time.

use std::collections::{BTreeMap, HashMap, HashSet};

use hearth_pool::simulation::{RequestOutcome, SimulatedRequest};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::sessions::BlockSizes;

/// A cache that keeps every block in memory, and writes a random share of the new blocks to its disk.
pub(super) struct IdealCache {
    pub(super) memory_blocks: usize,
    pub(super) disk_blocks: usize,
    /// Probability that a new block is written to the disk.
    pub(super) written_share: f64,
}

impl IdealCache {
    /// Returns a cache with one tier of `capacity_blocks`.
    pub(super) fn lru(capacity_blocks: usize) -> Self {
        Self { memory_blocks: 0, disk_blocks: capacity_blocks, written_share: 1.0 }
    }

    /// Serves `requests` in order, starting with an empty cache, and returns the hits, orphans and puts of each. `seed`
    /// decides which new blocks are written to the disk.
    pub(super) fn replay(
        &self,
        requests: &[SimulatedRequest],
        sizes: &BlockSizes,
        seed: u64,
    ) -> Vec<RequestOutcome> {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut memory = IdealTier::default();
        let mut disk = IdealTier::default();
        let mut outcomes = Vec::new();
        for request in requests {
            let mut outcome =
                RequestOutcome { requested_blocks: request.blocks.len() as u64, ..Default::default() };
            // The chain is visited from its end, so that its last block is the least recently used, and is evicted first.
            for &block in request.blocks.iter().rev() {
                let is_new = !memory.contains(block) && !disk.contains(block);
                if is_new {
                    outcome.put_blocks += 1;
                    // The blocks found so far come after this missing one in the chain, so they are orphans and no hits.
                    outcome.orphan_blocks += outcome.hit_blocks;
                    outcome.hit_blocks = 0;
                } else {
                    outcome.hit_blocks += 1;
                }
                memory.record_use(block, sizes);
                let is_on_disk =
                    if is_new { rng.random_bool(self.written_share) } else { disk.contains(block) };
                if is_on_disk {
                    disk.record_use(block, sizes);
                }
            }
            memory.evict_down_to(self.memory_blocks, sizes);
            disk.evict_down_to(self.disk_blocks, sizes);
            outcomes.push(outcome);
        }
        outcomes
    }
}

/// Returns how many requests, from the start of `requests`, are needed to use `block_count` different blocks. Returns
/// `None` if all requests together use fewer.
///
/// After that many requests, an LRU cache of `block_count` blocks is full, and has evicted every block that they did not
/// use.
pub(super) fn count_requests_using<'a>(
    requests: impl Iterator<Item = &'a SimulatedRequest>,
    block_count: usize,
) -> Option<usize> {
    let mut used: HashSet<u32> = HashSet::new();
    for (index, request) in requests.enumerate() {
        used.extend(&request.blocks);
        if used.len() >= block_count {
            return Some(index + 1);
        }
    }
    None
}

/// Blocks in the order of their last uses, which are numbered.
#[derive(Default)]
pub(super) struct IdealTier {
    last_uses: HashMap<u32, u64>,
    blocks_by_use: BTreeMap<u64, u32>,
    use_count: u64,
    /// The size of all blocks, as a multiple of the mean.
    size: f64,
}

impl IdealTier {
    pub(super) fn contains(&self, block: u32) -> bool {
        self.last_uses.contains_key(&block)
    }

    /// Makes `block` the most recently used block, and inserts it if it is missing. Nothing is evicted.
    pub(super) fn record_use(&mut self, block: u32, sizes: &BlockSizes) {
        self.use_count += 1;
        if let Some(previous_use) = self.last_uses.insert(block, self.use_count) {
            self.blocks_by_use.remove(&previous_use);
        } else {
            self.size += sizes.of(block);
        }
        self.blocks_by_use.insert(self.use_count, block);
    }

    pub(super) fn evict_down_to(&mut self, capacity_blocks: usize, sizes: &BlockSizes) {
        while self.size > capacity_blocks as f64 {
            let (_, block) = self.blocks_by_use.pop_first().expect("the tier exceeds its capacity");
            self.last_uses.remove(&block);
            self.size -= sizes.of(block);
        }
    }
}
