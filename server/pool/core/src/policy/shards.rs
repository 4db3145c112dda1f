//! SHARDS: the hit rate of an LRU cache at every capacity, estimated from sampled keys.
//!
//! A block is in the sample if its key hash is below a threshold. The sampled blocks form an LRU stack. The depth at which a
//! lookup finds its block, divided by the sampling rate, is the smallest capacity with which the lookup hits. The caller
//! hashes the keys and decides when old lookups decay.
//!
//! *Source*: Waldspurger et al., *Efficient MRC Construction with SHARDS*, FAST 2015: the fixed-size variant, with the
//! adjustment for the true reference count (SHARDS_adj).

use std::collections::BTreeMap;

/// The threshold at the start, which samples one key in 64. A higher rate would cost CPU time in every lookup.
pub(crate) const THRESHOLD_MAX: u64 = u64::MAX / 64;
/// Maximum number of sampled blocks (INV-BOUND). The paper finds errors below one percentage point at this sample size.
const BLOCKS_MAX: usize = 8_192;
/// Each use of a block takes the next position. The spare positions determine how often the blocks are renumbered.
const POSITION_COUNT: usize = 2 * BLOCKS_MAX;
/// Resolution of the histogram: the depths in one bucket differ by at most 2.2%.
const BUCKETS_PER_DOUBLING: usize = 32;
/// The histogram covers all depths that fit into 64 bits.
const BUCKET_COUNT: usize = 64 * BUCKETS_PER_DOUBLING + 1;

/// The sampled blocks in last-use order, and the depths at which lookups found them.
#[derive(Debug)]
pub(crate) struct Shards {
    threshold: u64,
    /// The sampled blocks by their hashes, which are all below `threshold`.
    blocks: BTreeMap<u64, SampledBlock>,
    /// The hashes of the sampled blocks by their positions. The last one was used last.
    stack: BTreeMap<usize, u64>,
    /// The size of the block at each position.
    sizes: FenwickTree,
    next_position: usize,
    /// The estimated lookup count in each depth bucket.
    histogram: Vec<f64>,
    /// The estimated number of lookups that miss at every capacity.
    cold_misses: f64,
    /// The true lookup count, including lookups for blocks outside the sample.
    lookups: f64,
}

#[derive(Clone, Copy, Debug)]
struct SampledBlock {
    position: usize,
    size_bytes: u64,
}

impl Default for Shards {
    fn default() -> Self {
        Self {
            threshold: THRESHOLD_MAX,
            blocks: BTreeMap::new(),
            stack: BTreeMap::new(),
            sizes: FenwickTree::new(),
            next_position: 0,
            histogram: vec![0.0; BUCKET_COUNT],
            cold_misses: 0.0,
            lookups: 0.0,
        }
    }
}

impl Shards {
    /// The sample consists of the blocks whose hashes are below this value.
    pub(crate) fn threshold(&self) -> u64 {
        self.threshold
    }

    /// The number of blocks in the sample.
    pub(crate) fn sampled_blocks(&self) -> usize {
        self.blocks.len()
    }

    /// The number of lookups, in which faded ones count less.
    pub(crate) fn lookups(&self) -> f64 {
        self.lookups
    }

    /// The estimated size of all blocks for which the sample stands.
    pub(crate) fn tracked_bytes(&self) -> u64 {
        self.scale(self.sizes.sum_before(POSITION_COUNT))
    }

    /// Counts lookups for any blocks, sampled or not. Lookups for sampled blocks also need [`Self::record_lookup`].
    pub(crate) fn count_lookups(&mut self, count: u64) {
        self.lookups += count as f64;
    }

    /// Records a block lookup, unless the block is outside the sample. `is_stored` is the real cache's result.
    pub(crate) fn record_lookup(&mut self, hash: u64, is_stored: bool) {
        if hash >= self.threshold {
            return;
        }
        let total_bytes = self.sizes.sum_before(POSITION_COUNT);
        if let Some(&block) = self.blocks.get(&hash) {
            let depth_bytes = self.scale(total_bytes - self.sizes.sum_before(block.position));
            let weight = self.weight();
            self.histogram[bucket_of(depth_bytes)] += weight;
            self.move_to_top(hash, block.size_bytes);
        } else if !is_stored {
            // The block enters the stack only with its put, because the engine may never store it.
            self.cold_misses += self.weight();
        } else if let Some(mean_bytes) = total_bytes.checked_div(self.blocks.len() as u64) {
            // The block is older than the sample, and no put will follow. Its depth is unknown, so it counts as a hit.
            self.move_to_top(hash, mean_bytes);
        }
    }

    /// Records the put of a block, unless it is outside the sample. A put is a use, but neither a hit nor a miss.
    pub(crate) fn record_put(&mut self, hash: u64, size_bytes: u32) {
        if hash < self.threshold {
            self.move_to_top(hash, size_bytes.into());
        }
    }

    /// Forgets the blocks that a cache of `capacity_bytes` would have evicted. Without this, blocks that are never used
    /// again would fill the sample, and the threshold would fall for ever.
    pub(crate) fn truncate(&mut self, capacity_bytes: u64) {
        if self.tracked_bytes() <= capacity_bytes {
            return;
        }
        while self.tracked_bytes() > capacity_bytes {
            let (_, &oldest_hash) = self.stack.first_key_value().expect("an empty stack has no bytes");
            self.remove(oldest_hash);
        }

        // Much larger blocks or a much smaller cache have left few blocks in the sample. The threshold cannot rise,
        // because the history of the additional blocks is unknown, so the estimate restarts.
        if self.threshold < THRESHOLD_MAX && self.blocks.len() < BLOCKS_MAX / 8 {
            *self = Self::default();
        }
    }

    /// Multiplies the weight of all earlier lookups by `factor`, which is between 0 and 1.
    pub(crate) fn fade(&mut self, factor: f64) {
        for count in &mut self.histogram {
            *count *= factor;
        }
        self.cold_misses *= factor;
        self.lookups *= factor;
    }

    /// Returns the fraction of lookups, from 0 to 1, that would hit in a cache with `capacity_bytes`. Returns 0 if there were
    /// no lookups.
    pub(crate) fn hit_rate(&self, capacity_bytes: u64) -> f64 {
        if self.lookups == 0.0 {
            return 0.0;
        }
        // Only the misses are estimated. A few blocks, such as a system prompt's, account for many hits, so a hit estimate
        // would depend on whether these blocks are in the sample.
        let deeper_lookups: f64 = self.histogram[bucket_of(capacity_bytes) + 1..].iter().sum();
        let miss_rate = (self.cold_misses + deeper_lookups) / self.lookups;
        (1.0 - miss_rate).max(0.0)
    }

    /// Makes a block the most recently used one. Lowers the threshold if the sample then has too many blocks.
    fn move_to_top(&mut self, hash: u64, size_bytes: u64) {
        self.remove(hash);
        if self.next_position == POSITION_COUNT {
            self.renumber();
        }
        self.push(hash, size_bytes);

        if self.blocks.len() > BLOCKS_MAX {
            let (&largest_hash, _) = self.blocks.last_key_value().expect("the sample is full");
            self.remove(largest_hash);
            self.threshold = largest_hash;
        }
    }

    /// Gives the blocks the first positions, in their present order.
    fn renumber(&mut self) {
        let stack = std::mem::take(&mut self.stack);
        self.sizes = FenwickTree::new();
        self.next_position = 0;
        for hash in stack.into_values() {
            let size_bytes = self.blocks[&hash].size_bytes;
            self.push(hash, size_bytes);
        }
    }

    fn push(&mut self, hash: u64, size_bytes: u64) {
        let position = self.next_position;
        assert!(position < POSITION_COUNT);
        self.next_position += 1;
        self.blocks.insert(hash, SampledBlock { position, size_bytes });
        self.stack.insert(position, hash);
        self.sizes.add(position, size_bytes as i64);
    }

    fn remove(&mut self, hash: u64) {
        if let Some(block) = self.blocks.remove(&hash) {
            self.stack.remove(&block.position);
            self.sizes.add(block.position, -(block.size_bytes as i64));
        }
    }

    /// The number of blocks for which one sampled block stands.
    fn weight(&self) -> f64 {
        u64::MAX as f64 / self.threshold as f64
    }

    /// Converts a size in the sample to a size in the whole cache.
    fn scale(&self, sampled_bytes: u64) -> u64 {
        (sampled_bytes as f64 * self.weight()) as u64
    }
}

/// Returns the index of a depth in the histogram.
fn bucket_of(depth_bytes: u64) -> usize {
    let doublings = (depth_bytes.max(1) as f64).log2();
    (doublings * BUCKETS_PER_DOUBLING as f64) as usize
}

/// A number at each of [`POSITION_COUNT`] positions. Updates and prefix sums both take logarithmic time.
///
/// *Source*: Fenwick, *A New Data Structure for Cumulative Frequency Tables*, 1994.
#[derive(Debug)]
struct FenwickTree {
    /// Element `i` is the sum of the `n` positions before position `i`, where `n` is the lowest set bit of `i`.
    sums: Vec<u64>,
}

impl FenwickTree {
    fn new() -> Self {
        Self { sums: vec![0; POSITION_COUNT + 1] }
    }

    fn add(&mut self, position: usize, difference: i64) {
        let mut index = position + 1;
        while index < self.sums.len() {
            self.sums[index] = self.sums[index].strict_add_signed(difference);
            index += 1 << index.trailing_zeros();
        }
    }

    fn sum_before(&self, position: usize) -> u64 {
        let mut sum = 0;
        let mut index = position;
        while index > 0 {
            sum += self.sums[index];
            index -= 1 << index.trailing_zeros();
        }
        sum
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

    use super::*;

    const BLOCK_BYTES: u32 = 1 << 20;

    fn hash_of(value: impl std::hash::Hash) -> u64 {
        BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
    }

    /// Looks a block up and then puts it, as an engine does after a miss.
    fn use_block(shards: &mut Shards, hash: u64, size_bytes: u32) {
        shards.count_lookups(1);
        shards.record_lookup(hash, false);
        shards.record_put(hash, size_bytes);
    }

    /// Uses `count` blocks in turn, `rounds` times. All of them are in the first sample, so they stand for 64 times as many.
    fn cycle(shards: &mut Shards, seed: u64, count: u64, rounds: usize) {
        for _ in 0..rounds {
            for key in 0..count {
                shards.count_lookups(63);
                use_block(shards, hash_of((seed, key)) / 64, BLOCK_BYTES);
            }
        }
    }

    /// Returns the hit rate of a real LRU cache for these uses, each of which is a hash and a size.
    fn exact_hit_rate(uses: &[(u64, u32)], capacity_bytes: u64) -> f64 {
        let mut last_uses = HashMap::new();
        let mut used_bytes = 0;
        let mut oldest = 0;
        let mut hits = 0;
        for (time, &(hash, size_bytes)) in uses.iter().enumerate() {
            match last_uses.insert(hash, time) {
                Some(_) => hits += 1,
                None => used_bytes += u64::from(size_bytes),
            }
            while used_bytes > capacity_bytes {
                let (victim, victim_bytes) = uses[oldest];
                if last_uses.get(&victim) == Some(&oldest) {
                    last_uses.remove(&victim);
                    used_bytes -= u64::from(victim_bytes);
                }
                oldest += 1;
            }
        }
        f64::from(hits) / uses.len() as f64
    }

    /// Returns uses of blocks of 1 to 8 MiB, among which the blocks with low numbers are popular.
    fn skewed_uses(seed: u64, block_count: u64, use_count: u64) -> Vec<(u64, u32)> {
        let mut uses = Vec::new();
        for time in 0..use_count {
            let uniform = hash_of((seed, time, "use")) as f64 / u64::MAX as f64;
            let key = (uniform.powi(3) * block_count as f64) as u64;
            uses.push((hash_of((seed, key)), BLOCK_BYTES << (key % 4)));
        }
        uses
    }

    #[test]
    fn a_sample_with_all_blocks_has_the_hit_rates_of_an_exact_lru() {
        for seed in 0..4 {
            // The positions run out several times.
            let uses = skewed_uses(seed, 2_000, 20_000);
            let mut shards = Shards::default();
            for &(hash, size_bytes) in &uses {
                shards.count_lookups(63);
                use_block(&mut shards, hash / 64, size_bytes);
            }
            for capacity_bytes in [1 << 28, 1 << 30, 1 << 32, 1 << 34] {
                // The bucket that begins at a power of two ends 2.2% above it.
                let estimate = shards.hit_rate(64 * capacity_bytes);
                let lowest = exact_hit_rate(&uses, capacity_bytes) - 1e-9;
                let highest = exact_hit_rate(&uses, capacity_bytes + capacity_bytes / 45) + 1e-9;
                assert!((lowest..=highest).contains(&estimate), "seed {seed}: {lowest} {estimate} {highest}");
            }
        }
    }

    #[test]
    fn one_key_in_64_is_close_to_an_exact_lru() {
        for seed in 0..2 {
            let uses = skewed_uses(seed, 150_000, 500_000);
            let mut shards = Shards::default();
            for &(hash, size_bytes) in &uses {
                use_block(&mut shards, hash, size_bytes);
            }
            // The limits are three standard deviations of twelve seeds. The error shrinks with the share of misses.
            for (capacity_bytes, error_max) in [(1 << 35, 0.1), (1 << 37, 0.07), (1 << 39, 0.02)] {
                let error = shards.hit_rate(capacity_bytes) - exact_hit_rate(&uses, capacity_bytes);
                assert!(error.abs() < error_max, "seed {seed}, {capacity_bytes} bytes: {error}");
            }
        }
    }

    #[test]
    fn a_full_sample_lowers_the_threshold_and_keeps_its_estimate() {
        let mut shards = Shards::default();
        cycle(&mut shards, 0, 40_000, 4);
        assert_eq!((shards.blocks.len(), shards.stack.len()), (BLOCKS_MAX, BLOCKS_MAX), "INV-BOUND");

        // The first of the four rounds misses at every capacity.
        let cycle_bytes = 64 * 40_000 * u64::from(BLOCK_BYTES);
        assert!(shards.hit_rate(cycle_bytes / 10 * 9) < 0.03);
        assert!((shards.hit_rate(cycle_bytes / 10 * 11) - 0.75).abs() < 0.03);
    }

    #[test]
    fn endless_new_blocks_do_not_thin_out_the_sample() {
        let mut shards = Shards::default();
        let capacity_bytes = 64 * 16_000 * u64::from(BLOCK_BYTES);
        for seed in 0..200 {
            cycle(&mut shards, seed, 500, 1);
            shards.truncate(capacity_bytes);
        }
        assert!(shards.threshold() > THRESHOLD_MAX / 3);
        assert!(shards.sampled_blocks() > BLOCKS_MAX * 3 / 4);

        shards.truncate(capacity_bytes / 16);
        assert_eq!(
            (shards.threshold(), shards.sampled_blocks()),
            (THRESHOLD_MAX, 0),
            "the estimate restarts"
        );
    }

    #[test]
    fn new_traffic_replaces_faded_traffic() {
        let mut shards = Shards::default();
        cycle(&mut shards, 0, 1_000, 1);
        shards.fade(0.001);
        cycle(&mut shards, 1, 100, 10);
        assert!((shards.hit_rate(u64::MAX) - 0.9).abs() < 0.01);
    }

    #[test]
    fn a_block_that_is_older_than_the_sample_is_a_hit_and_takes_space() {
        let mut shards = Shards::default();
        shards.record_put(1, BLOCK_BYTES);
        shards.count_lookups(64);
        shards.record_lookup(2, true);
        assert_eq!(shards.hit_rate(1), 1.0);
        assert_eq!(shards.tracked_bytes(), 2 * 64 * u64::from(BLOCK_BYTES));
    }
}
