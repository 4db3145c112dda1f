//! LIRS and LRU, simulated on a sample of the blocks.

use super::{PROBATION_DIVISOR, Segment, Tick};

/// Maximum number of blocks of the tier that are in the sample. Uses of them take about a microsecond more.
const SAMPLE_MAX: usize = 512;
/// The policy changes when one simulated cache leads the other by 1/N of the simulated capacity, where N is this value.
const LEAD_DIVISOR: usize = 2;

/// Two caches, each as large as the sampled part of the tier.
#[derive(Default)]
pub(super) struct MiniatureCaches {
    /// The blocks of both caches, and as many that were used before, in the order of their last use.
    blocks: Vec<SampledBlock>,
    /// Sampled blocks in the tier, by the number of zeros at the end of their hashes.
    held: Vec<u32>,
    sampled_zeros: u32,
    /// True once a block has left the tier. Before, both caches have space for all blocks.
    was_full: bool,
    /// Blocks that LRU found and LIRS did not, less the opposite.
    lru_lead: i64,
}

#[derive(Clone, Copy)]
struct SampledBlock {
    hash: u64,
    last_use: LastUse,
    /// The block's segment under LIRS; `None` if it was evicted.
    segment: Option<Segment>,
}

/// The time, and the inverted depth.
type LastUse = (Tick, u16);

impl MiniatureCaches {
    /// A block is in the sample if its hash ends with this number of zeros.
    pub(super) fn sampled_zeros(&self) -> u32 {
        self.sampled_zeros
    }

    /// The better policy, or `None` while neither has a clear lead.
    pub(super) fn is_lru_ahead(&self) -> Option<bool> {
        (self.lru_lead.abs() >= self.lead_max()).then_some(self.lru_lead > 0)
    }

    /// Records that a block entered the tier. Returns true if the sample has become smaller.
    pub(super) fn record_insertion(&mut self, hash: u64) -> bool {
        self.held.resize(u64::BITS as usize + 1, 0);
        self.held[hash.trailing_zeros() as usize] += 1;
        let is_too_large = self.capacity() > SAMPLE_MAX && self.sampled_zeros < u64::BITS;
        if is_too_large {
            self.held[self.sampled_zeros as usize] = 0;
            self.sampled_zeros += 1;
            self.blocks.retain(|block| block.hash.trailing_zeros() >= self.sampled_zeros);
        }
        is_too_large
    }

    pub(super) fn record_removal(&mut self, hash: u64) {
        if let Some(held) = self.held.get_mut(hash.trailing_zeros() as usize) {
            *held = held.saturating_sub(1);
        }
        self.was_full = true;
    }

    /// Makes a block the next victim of both caches.
    pub(super) fn record_demotion(&mut self, hash: u64) {
        let Some(at) = self.blocks.iter().position(|block| block.hash == hash) else { return };
        let block = self.blocks.remove(at);
        let segment = block.segment.and(Some(Segment::Probation));
        self.blocks.insert(0, SampledBlock { last_use: (Tick(0), 0), segment, ..block });
    }

    /// Uses a block in both caches, and inserts it where it is missing.
    pub(super) fn record_use(&mut self, hash: u64, used_at: Tick, depth: u16) {
        let capacity = self.capacity();
        let known = self.blocks.iter().rposition(|block| block.hash == hash);
        // LRU holds the blocks that were used last.
        let is_lru_hit = known.is_some_and(|at| self.blocks.len() - at <= capacity);
        let before = known.map(|at| self.blocks.remove(at));
        let is_lirs_hit = before.is_some_and(|block| block.segment.is_some());
        let lead = self.lru_lead + i64::from(is_lru_hit) - i64::from(is_lirs_hit);
        self.lru_lead = lead.clamp(-self.lead_max(), self.lead_max());

        let segment = match is_lirs_hit || !self.was_full {
            true => Segment::Protected,
            false => self.admit(capacity, before.map(|block| block.last_use)),
        };
        let last_use = (used_at, u16::MAX - depth);
        let at = self.blocks.partition_point(|block| block.last_use <= last_use);
        self.blocks.insert(at, SampledBlock { hash, last_use, segment: Some(segment) });
        if self.blocks.len() > 2 * capacity + 1 {
            // Without an evicted block, some of the blocks never entered the tier.
            let forgotten = self.oldest(None).unwrap_or(0);
            self.blocks.remove(forgotten);
        }
    }

    /// Makes space under LIRS for a block that it did not find, and returns the segment of the block.
    fn admit(&mut self, capacity: usize, last_use: Option<LastUse>) -> Segment {
        let count = |segment| self.blocks.iter().filter(|block| block.segment == Some(segment)).count();
        let (mut probation, mut protected) = (count(Segment::Probation), count(Segment::Protected));
        let oldest = self.oldest(Some(Segment::Protected)).map(|at| self.blocks[at].last_use);
        while probation + protected >= capacity.max(1) {
            let is_probation_full = probation > protected / PROBATION_DIVISOR;
            let (segment, len) = match is_probation_full {
                true => (Segment::Probation, &mut probation),
                false => (Segment::Protected, &mut protected),
            };
            *len -= 1;
            let victim = self.oldest(Some(segment)).expect("a block of this segment was counted");
            self.blocks[victim].segment = None;
        }
        if last_use > oldest { Segment::Protected } else { Segment::Probation }
    }

    fn oldest(&self, segment: Option<Segment>) -> Option<usize> {
        self.blocks.iter().position(|block| block.segment == segment)
    }

    fn capacity(&self) -> usize {
        self.held.iter().sum::<u32>() as usize
    }

    fn lead_max(&self) -> i64 {
        (self.capacity() / LEAD_DIVISOR + 1) as i64
    }
}
