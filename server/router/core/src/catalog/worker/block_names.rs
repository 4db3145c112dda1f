//! One worker's block names: the hashes that its engine uses for them.
//!
//! An engine uses its own hashes when it removes blocks or appends others to them. Names are scoped to a worker, so two
//! engines may use one hash for different blocks, by accident or because one of them is faulty, without affecting each other.

use hearth_proto::Tier;

use super::hash_table::{LinearHashTable, TableValue};
use super::tiers::Tiers;

/// Flag beside the tiers of a name: the block is identified by its tokens.
const TOKEN_HASH: u8 = 1;
/// The flags stored with a seed or a copy count. They have no meaning, but the table treats zero as an empty slot.
const SEED_FLAGS: u8 = 1;

/// Names prefetched together: about as many memory accesses as a CPU handles concurrently.
const PREFETCHED: usize = 32;

/// What the catalog records for one of the engine's hashes: the block in the index that it stands for, and its tiers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::catalog) struct BlockName {
    /// The block's hash in the index.
    pub(in crate::catalog) block: u64,
    /// The tiers in which the worker holds the block. Never empty.
    pub(in crate::catalog) tiers: Tiers,
    /// True if the block is identified by its tokens, false if it is identified by the engine's hash.
    pub(in crate::catalog) is_token_hash: bool,
}

/// A block from which a tier was removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::catalog) struct DroppedBlock {
    /// The block's hash in the index.
    pub(in crate::catalog) block: u64,
    /// The tiers in which the worker still holds the block.
    pub(in crate::catalog) remaining_tiers: Tiers,
}

/// The result of adding a block to a tier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::catalog) enum NameUpdate {
    /// The name or the tier is new.
    Added,
    /// The engine's hash already stood for this block in this tier.
    Unchanged,
    /// The block was identified by the engine's hash, and is now identified by its tokens, in all of its tiers.
    Resolved {
        /// The previous hash in the index.
        old_block: u64,
        /// All tiers of the block.
        tiers: Tiers,
    },
    /// The engine's hash stood for another block. The latest report counts.
    Replaced {
        /// The previous hash in the index.
        old_block: u64,
    },
}

/// The names of a worker's blocks.
#[derive(Debug)]
pub(in crate::catalog) struct BlockNames {
    by_hash: LinearHashTable,
    /// The seeds for blocks of chains with a salt, by the worker's hash.
    seeds: LinearHashTable,
    /// The number of extra copies in GPU memory, keyed by the worker's hash. vLLM keeps a copy for each request that computed
    /// a block, and reports each removal.
    gpu_copies: LinearHashTable,
}

impl BlockName {
    #[inline]
    fn from_value(value: TableValue) -> Self {
        let TableValue { word: block, flags } = value;
        Self { block, tiers: Tiers::from_bits(flags & !TOKEN_HASH), is_token_hash: flags & TOKEN_HASH != 0 }
    }

    #[inline]
    fn to_value(self) -> TableValue {
        let token_hash_flag = if self.is_token_hash { TOKEN_HASH } else { 0 };
        TableValue { word: self.block, flags: self.tiers.bits() | token_hash_flag }
    }

    /// Returns the name without a tier, or `None` if that was its only tier.
    #[inline]
    fn without_tier(self, tier: Tier) -> Option<Self> {
        let tiers = self.tiers.without(tier);
        if tiers.is_empty() { None } else { Some(Self { tiers, ..self }) }
    }

    /// Merges a new report of an engine's hash into `self`, the record of that hash so far. `reported` has the block that
    /// the hash stands for in the new report, and `tier` is the tier of that report. Returns the merged record, and the
    /// change by which the caller updates the index.
    #[inline]
    fn updated(self, reported: Self, tier: Tier) -> (Self, NameUpdate) {
        let is_token_hash = self.is_token_hash || reported.is_token_hash;
        let name = Self { block: reported.block, tiers: self.tiers.with(tier), is_token_hash };
        if self.block == reported.block {
            let update = if self.tiers.has(tier) { NameUpdate::Unchanged } else { NameUpdate::Added };
            return (name, update);
        }
        if !self.is_token_hash {
            // The earlier reports had no tokens, so the index knew the block only by the engine's hash. It is still the
            // same block, and keeps its tiers under the hash of its tokens.
            return (name, NameUpdate::Resolved { old_block: self.block, tiers: name.tiers });
        }
        // The engine now uses the hash for a different block. The earlier tiers held the previous block, so they are
        // dropped.
        (Self { tiers: reported.tiers, ..name }, NameUpdate::Replaced { old_block: self.block })
    }
}

impl BlockNames {
    pub(in crate::catalog) fn new(keys: [u64; 2]) -> Self {
        Self {
            by_hash: LinearHashTable::new(keys),
            seeds: LinearHashTable::new(keys),
            gpu_copies: LinearHashTable::new(keys),
        }
    }

    #[inline]
    pub(in crate::catalog) fn get(&self, hash: u64) -> Option<BlockName> {
        self.by_hash.get(hash).map(BlockName::from_value)
    }

    /// Translates one of the engine's hashes to the block's hash in the index. A hash that the worker has not reported
    /// before is returned unchanged.
    #[inline]
    pub(in crate::catalog) fn block_or_hash(&self, hash: u64) -> u64 {
        self.get(hash).map_or(hash, |name| name.block)
    }

    pub(in crate::catalog) fn len(&self) -> usize {
        self.by_hash.len()
    }

    /// Returns the memory in bytes.
    pub(in crate::catalog) fn bytes(&self) -> usize {
        self.by_hash.bytes() + self.seeds.bytes() + self.gpu_copies.bytes()
    }

    /// Returns all names, in no particular order.
    pub(in crate::catalog) fn iter(&self) -> impl Iterator<Item = BlockName> {
        self.by_hash.iter().map(|(_, value)| BlockName::from_value(value))
    }

    /// Returns the seed with which the tokens of the block with this engine hash were hashed, or `None` if the block's
    /// chain has no salt. The block's successors inherit the seed.
    #[inline]
    pub(in crate::catalog) fn seed(&self, hash: u64) -> Option<u64> {
        self.seeds.get(hash).map(|value| value.word)
    }

    /// Records the seed of a salted chain for the blocks with these engine hashes, or removes their seeds if `seed` is
    /// `None`. The blocks must have names, because a seed is freed only with its name.
    pub(in crate::catalog) fn set_seed(&mut self, hashes: &[u64], seed: Option<u64>) {
        // A worker without salts has no seed to set or to remove.
        if seed.is_none() && self.seeds.len() == 0 {
            return;
        }
        let value = seed.map(|word| TableValue { word, flags: SEED_FLAGS });
        for hash in hashes {
            self.seeds.set(*hash, value);
        }
    }

    /// Prefetches the table slots of the first `PREFETCHED` hashes into the processor's cache. The caller then visits
    /// all `hashes` in order, and calls [`prefetch_next`](Self::prefetch_next) for each.
    #[inline]
    pub(in crate::catalog) fn prefetch_first(&self, hashes: &[u64]) {
        self.by_hash.prefetch(&hashes[..hashes.len().min(PREFETCHED)]);
    }

    /// Keeps the prefetching one group of `PREFETCHED` hashes ahead of a caller that is visiting `hashes[at]`. The call
    /// does nothing unless `at` is the start of a group.
    #[inline]
    pub(in crate::catalog) fn prefetch_next(&self, hashes: &[u64], at: usize) {
        if at.is_multiple_of(PREFETCHED) {
            let next = hashes.get(at + PREFETCHED..).unwrap_or_default();
            self.prefetch_first(next);
        }
    }

    /// Records that the worker holds the block with the engine's `hash` in `tier`, and returns what has changed.
    /// `block` is the block's hash in the index, and `is_token_hash` states whether that hash was computed from tokens.
    #[inline]
    pub(in crate::catalog) fn add_tier(
        &mut self,
        hash: u64,
        block: u64,
        is_token_hash: bool,
        tier: Tier,
    ) -> NameUpdate {
        let reported = BlockName { block, tiers: Tiers::NONE.with(tier), is_token_hash };
        self.by_hash.update(hash, |value| {
            let (name, update) = match value {
                Some(old) => BlockName::from_value(old).updated(reported, tier),
                None => (reported, NameUpdate::Added),
            };
            (Some(name.to_value()), update)
        })
    }

    /// Records a further copy of a block that is in GPU memory already.
    pub(in crate::catalog) fn add_gpu_copy(&mut self, hash: u64) {
        let count = self.gpu_copies.get(hash).map_or(0, |value| value.word);
        self.gpu_copies.set(hash, Some(TableValue { word: count + 1, flags: SEED_FLAGS }));
    }

    /// Removes a further copy of a block from GPU memory. Returns false if the block has none.
    pub(in crate::catalog) fn remove_gpu_copy(&mut self, hash: u64) -> bool {
        if self.gpu_copies.len() == 0 {
            return false;
        }
        let Some(value) = self.gpu_copies.get(hash) else { return false };
        self.gpu_copies.set(hash, (value.word > 1).then(|| TableValue { word: value.word - 1, ..value }));
        true
    }

    /// Records that the block with the engine's `hash` has left `tier`. If no tier is left, the block's name is
    /// removed. Returns `None` if the block was not known to be in the tier.
    pub(in crate::catalog) fn drop_tier(&mut self, hash: u64, tier: Tier) -> Option<DroppedBlock> {
        let old_name = self.by_hash.update(hash, |value| match value.map(BlockName::from_value) {
            Some(name) if name.tiers.has(tier) => {
                (name.without_tier(tier).map(BlockName::to_value), Some(name))
            }
            _ => (value, None),
        })?;

        let remaining_tiers = old_name.tiers.without(tier);
        if remaining_tiers.is_empty() && self.seeds.len() > 0 {
            self.seeds.set(hash, None);
        }
        Some(DroppedBlock { block: old_name.block, remaining_tiers })
    }

    /// Removes a tier from all blocks. Returns the blocks that were in the tier.
    pub(in crate::catalog) fn clear_tier(&mut self, tier: Tier) -> Vec<DroppedBlock> {
        let mut dropped = Vec::new();
        // `update_all` rebuilds the whole table, even if nothing changes.
        if !self.iter().any(|name| name.tiers.has(tier)) {
            return dropped;
        }
        self.by_hash.update_all(|_, value| {
            let name = BlockName::from_value(value);
            if name.tiers.has(tier) {
                dropped.push(DroppedBlock { block: name.block, remaining_tiers: name.tiers.without(tier) });
            }
            name.without_tier(tier).map(BlockName::to_value)
        });
        self.forget_stale_values();
        dropped
    }

    /// Removes the names of the blocks that `is_forgotten` selects by their hashes in the index, and returns those
    /// hashes.
    pub(in crate::catalog) fn forget(&mut self, is_forgotten: impl Fn(u64) -> bool) -> Vec<u64> {
        self.forget_at_most(usize::MAX, is_forgotten)
    }

    /// Removes the names of at most `count_max` blocks that `is_forgotten` selects by their hashes in the index, and
    /// returns those hashes. The call rebuilds the whole table.
    pub(in crate::catalog) fn forget_at_most(
        &mut self,
        count_max: usize,
        is_forgotten: impl Fn(u64) -> bool,
    ) -> Vec<u64> {
        let mut forgotten = Vec::new();
        self.by_hash.update_all(|_, value| {
            let block = BlockName::from_value(value).block;
            if forgotten.len() < count_max && is_forgotten(block) {
                forgotten.push(block);
                return None;
            }
            Some(value)
        });
        self.forget_stale_values();
        forgotten
    }

    /// Removes all names.
    pub(in crate::catalog) fn clear(&mut self) {
        self.by_hash.clear();
        self.seeds.clear();
        self.gpu_copies.clear();
    }

    /// Removes the seeds for blocks that no longer have names, and the copy counts for blocks that have left GPU memory.
    fn forget_stale_values(&mut self) {
        let Self { by_hash, seeds, gpu_copies } = self;
        let is_in_gpu =
            |hash| by_hash.get(hash).is_some_and(|value| BlockName::from_value(value).tiers.has(Tier::Gpu));
        gpu_copies.update_all(|hash, count| is_in_gpu(hash).then_some(count));
        seeds.update_all(|hash, seed| if by_hash.get(hash).is_some() { Some(seed) } else { None });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEYS: [u64; 2] = [0x1234_5678_9abc_def1, 0xfedc_ba98_7654_3217];

    #[test]
    fn a_seed_is_removed_with_its_name() {
        let mut names = BlockNames::new(KEYS);
        for hash in 0..10_000_u64 {
            names.add_tier(hash, !hash, true, Tier::Gpu);
            names.set_seed(&[hash], (hash % 2 == 0).then_some(hash));
        }
        assert_eq!(names.forget(|block| !block < 5_000).len(), 5_000);
        assert_eq!((names.len(), names.seeds.len()), (5_000, 2_500));
        assert_eq!([names.seed(9_998), names.seed(9_999), names.seed(0)], [Some(9_998), None, None]);
        names.drop_tier(9_998, Tier::Gpu);
        assert_eq!(names.seed(9_998), None);
        names.set_seed(&[9_996], None);
        assert_eq!([names.seed(9_996), names.seed(9_994)], [None, Some(9_994)]);
        assert_eq!(names.clear_tier(Tier::Gpu).len(), 4_999);
        assert_eq!((names.len(), names.seeds.len()), (0, 0));
    }

    #[test]
    fn the_last_report_of_a_name_replaces_the_earlier_one() {
        let mut names = BlockNames::new(KEYS);
        let tiers = |tiers: &[Tier]| tiers.iter().fold(Tiers::NONE, |all, tier| all.with(*tier));
        assert_eq!(names.add_tier(1, 1, false, Tier::Host), NameUpdate::Added);
        assert_eq!(names.add_tier(1, 1, false, Tier::Nvme), NameUpdate::Added);
        assert_eq!(names.add_tier(1, 1, false, Tier::Nvme), NameUpdate::Unchanged);
        let all = tiers(&[Tier::Host, Tier::Nvme, Tier::Gpu]);
        assert_eq!(names.add_tier(1, 10, true, Tier::Gpu), NameUpdate::Resolved { old_block: 1, tiers: all });
        assert_eq!(names.add_tier(1, 10, false, Tier::Gpu), NameUpdate::Unchanged);
        assert_eq!(names.get(1), Some(BlockName { block: 10, tiers: all, is_token_hash: true }));
        assert_eq!(names.add_tier(1, 20, true, Tier::Gpu), NameUpdate::Replaced { old_block: 10 });
        assert_eq!(names.drop_tier(1, Tier::Host), None, "the tiers of the previous block do not count");
        assert_eq!(
            names.drop_tier(1, Tier::Gpu),
            Some(DroppedBlock { block: 20, remaining_tiers: Tiers::NONE })
        );
        assert_eq!((names.drop_tier(1, Tier::Gpu), names.len()), (None, 0));
    }
}
