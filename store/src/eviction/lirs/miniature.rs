//! LIRS and LRU, simulated on a sample of the blocks.

use super::recency::Recency;
use super::{PROBATION_DIVISOR, Segment, Tick};

/// Maximum number of blocks of the tier that are in the sample. Their uses take about a microsecond more.
const SAMPLE_MAX: usize = 512;
/// The policy changes when one simulated cache leads the other by 1/N of the simulated capacity, where N is this value.
const LEAD_DIVISOR: usize = 2;

/// Two caches, each as large as the sampled part of the tier.
#[derive(Default)]
pub(super) struct MiniatureCaches {
    /// The blocks of both caches in the order of their last use, the oldest first. Evicted blocks are remembered too,
    /// up to about twice the capacity in total.
    blocks: Vec<SampledBlock>,
    /// The number of sampled blocks in the tier, by the number of zeros at the end of their hashes.
    counts_by_zeros: Vec<u32>,
    sampled_zeros: u32,
    /// True once a block has left the tier. Before, both caches have space for all blocks.
    was_full: bool,
    /// The hits of LRU less those of LIRS. It is limited in both directions, so that the other policy can catch up.
    lru_lead: i64,
}

#[derive(Clone, Copy)]
struct SampledBlock {
    hash: u64,
    last_use: Recency,
    /// The block's segment under LIRS; `None` if it was evicted.
    segment: Option<Segment>,
}

/// One of the two simulated policies.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SimulatedPolicy {
    Lru,
    Lirs,
}

impl MiniatureCaches {
    /// A block is in the sample if its hash ends with this number of zeros.
    pub(super) fn sampled_zeros(&self) -> u32 {
        self.sampled_zeros
    }

    /// Returns the simulated policy that has had clearly more hits, or `None` while neither has a clear lead.
    pub(super) fn leader(&self) -> Option<SimulatedPolicy> {
        if self.lru_lead >= self.lead_max() {
            Some(SimulatedPolicy::Lru)
        } else if self.lru_lead <= -self.lead_max() {
            Some(SimulatedPolicy::Lirs)
        } else {
            None
        }
    }

    /// Records that a sampled block entered the real tier, which enlarges both simulated caches by one block. If the
    /// sample then exceeds [`SAMPLE_MAX`], it is halved and the result is true. The caller must then read `sampled_zeros`
    /// again.
    pub(super) fn record_insertion(&mut self, hash: u64) -> bool {
        self.counts_by_zeros.resize(u64::BITS as usize + 1, 0);
        self.counts_by_zeros[hash.trailing_zeros() as usize] += 1;

        let is_too_large = self.capacity() > SAMPLE_MAX && self.sampled_zeros < u64::BITS;
        if is_too_large {
            // Requiring one more zero halves the sample.
            self.counts_by_zeros[self.sampled_zeros as usize] = 0;
            self.sampled_zeros += 1;
            self.blocks.retain(|block| block.hash.trailing_zeros() >= self.sampled_zeros);
        }
        is_too_large
    }

    /// Records that a sampled block left the real tier, which shrinks both simulated caches by one block. From the first
    /// removal on, the tier counts as full, and the simulated LIRS cache evicts blocks.
    pub(super) fn record_removal(&mut self, hash: u64) {
        if let Some(count) = self.counts_by_zeros.get_mut(hash.trailing_zeros() as usize) {
            *count = count.saturating_sub(1);
        }
        self.was_full = true;
    }

    /// Makes a block the next victim of both caches.
    pub(super) fn record_demotion(&mut self, hash: u64) {
        let Some(index) = self.blocks.iter().position(|block| block.hash == hash) else { return };
        let mut block = self.blocks.remove(index);
        block.last_use = Recency::LEAST;
        if block.segment.is_some() {
            block.segment = Some(Segment::Probation);
        }
        self.blocks.insert(0, block);
    }

    /// Simulates an access to a sampled block in the LRU cache and in the LIRS cache, and updates which of them leads in
    /// hits. A cache that misses the block inserts it.
    pub(super) fn record_use(&mut self, hash: u64, used_at: Tick, depth: u16) {
        let capacity = self.capacity();
        let mut is_lru_hit = false;
        let mut is_lirs_hit = false;
        let mut previous_use = None;
        if let Some(index) = self.blocks.iter().rposition(|block| block.hash == hash) {
            // LRU holds the blocks that were used last.
            is_lru_hit = self.blocks.len() - index <= capacity;
            let block = self.blocks.remove(index);
            is_lirs_hit = block.segment.is_some();
            previous_use = Some(block.last_use);
        }

        if is_lru_hit {
            self.lru_lead += 1;
        }
        if is_lirs_hit {
            self.lru_lead -= 1;
        }
        self.lru_lead = self.lru_lead.clamp(-self.lead_max(), self.lead_max());

        let segment = if is_lirs_hit || !self.was_full {
            Segment::Protected
        } else {
            self.admit(capacity, previous_use)
        };
        let last_use = Recency::new(used_at, depth);
        let index = self.blocks.partition_point(|block| block.last_use <= last_use);
        self.blocks.insert(index, SampledBlock { hash, last_use, segment: Some(segment) });

        if self.blocks.len() > 2 * capacity + 1 {
            // The oldest evicted block is forgotten. There may be none, if some sampled blocks never entered the tier.
            let oldest_evicted = self.blocks.iter().position(|block| block.segment.is_none());
            self.blocks.remove(oldest_evicted.unwrap_or(0));
        }
    }

    /// Makes space in the simulated LIRS cache after a miss, and returns the segment for the missed block. The block is
    /// protected if its `previous_use` is more recent than the last use of the oldest protected block.
    fn admit(&mut self, capacity: usize, previous_use: Option<Recency>) -> Segment {
        let oldest_protected_use =
            self.oldest_in(Segment::Protected).map(|index| self.blocks[index].last_use);

        let mut probation_len = self.count_in(Segment::Probation);
        let mut protected_len = self.count_in(Segment::Protected);
        while probation_len + protected_len >= capacity.max(1) {
            let is_probation_full = probation_len > protected_len / PROBATION_DIVISOR;
            if is_probation_full {
                self.evict_oldest(Segment::Probation);
                probation_len -= 1;
            } else {
                self.evict_oldest(Segment::Protected);
                protected_len -= 1;
            }
        }

        let Some(previous_use) = previous_use else { return Segment::Probation };
        let returns_soon = oldest_protected_use.is_none_or(|oldest_use| previous_use > oldest_use);
        if returns_soon { Segment::Protected } else { Segment::Probation }
    }

    /// Evicts the oldest block of a segment under LIRS. Its last use stays known.
    fn evict_oldest(&mut self, segment: Segment) {
        let index = self.oldest_in(segment).expect("a block of this segment was counted");
        self.blocks[index].segment = None;
    }

    /// The index of the oldest block of a segment.
    fn oldest_in(&self, segment: Segment) -> Option<usize> {
        self.blocks.iter().position(|block| block.segment == Some(segment))
    }

    fn count_in(&self, segment: Segment) -> usize {
        self.blocks.iter().filter(|block| block.segment == Some(segment)).count()
    }

    /// The number of blocks that each simulated cache holds: as many as the tier has in the sample.
    fn capacity(&self) -> usize {
        self.counts_by_zeros.iter().sum::<u32>() as usize
    }

    /// The lead in hits at which the policy changes.
    fn lead_max(&self) -> i64 {
        (self.capacity() / LEAD_DIVISOR + 1) as i64
    }
}
