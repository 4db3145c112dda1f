//! A cache that never evicts. Its hit rate is the upper bound for every store.
//!
//! The total number of hits does not depend on request order, because each block is missed exactly once, by the first request
//! for it. The order only affects the hit rate over time.

use crate::sessions::{BlockTree, ChainTip};

/// An infinite cache for the blocks of one workload.
///
/// It has a block as soon as the first request for the block is sent. A store has the block only after that
/// request has put it. Therefore, concurrent requests for a new block get fewer hits from a store than from
/// this cache.
#[derive(Clone, Debug)]
pub struct InfiniteCache {
    /// One bit for each block. The ancestors of a cached block are cached, too.
    cached_bits: Vec<u64>,
}

impl InfiniteCache {
    /// Creates an empty cache for the blocks of `tree`.
    pub fn new(tree: &BlockTree) -> Self {
        let bit_count = tree.block_count() + 1;
        let mut cache = Self { cached_bits: vec![0; bit_count.div_ceil(64)] };
        // The root is always cached, so that walks from a block to the root end.
        cache.insert(ChainTip::ROOT);
        cache
    }

    /// Serves a request: returns how many blocks of `prompt` are cached, contiguous from its start, and then caches the whole
    /// chain `output`. That chain is the prompt with its output, so it must be `prompt` or a descendant of it.
    pub fn observe(&mut self, tree: &BlockTree, prompt: ChainTip, output: ChainTip) -> usize {
        let hit_blocks = self.held_prefix(tree, prompt);
        let mut block = output;
        while !self.contains(block) {
            self.insert(block);
            block = tree.parent(block);
        }
        hit_blocks
    }

    /// Returns how many blocks of the prompt are cached, contiguous from its start.
    pub fn held_prefix(&self, tree: &BlockTree, prompt: ChainTip) -> usize {
        let mut block = prompt;
        while !self.contains(block) {
            block = tree.parent(block);
        }
        tree.depth(block)
    }

    fn contains(&self, block: ChainTip) -> bool {
        let mask = 1 << (block.index() % 64);
        self.cached_bits[block.index() / 64] & mask != 0
    }

    fn insert(&mut self, block: ChainTip) {
        let mask = 1 << (block.index() % 64);
        self.cached_bits[block.index() / 64] |= mask;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sessions::IdScope;
    use proptest::prelude::*;
    use std::collections::HashSet;

    proptest! {
        /// Compares the cache with its definition, a set of all blocks of all earlier chains.
        #[test]
        fn hits_equal_those_of_a_set_of_all_earlier_blocks(
            parents in prop::collection::vec(any::<prop::sample::Index>(), 1..200),
            requests in prop::collection::vec((any::<prop::sample::Index>(), 0usize..4), 1..60),
        ) {
            let scope = IdScope::new(&[b"oracle"]);
            let mut tree = BlockTree::new();
            let mut tips = vec![ChainTip::ROOT];
            for (id, parent) in parents.iter().enumerate() {
                let parent = tips[parent.index(tips.len())];
                tips.push(tree.push(parent, &scope, id as u64).unwrap());
            }
            let mut infinite_cache = InfiniteCache::new(&tree);
            let mut seen = HashSet::new();
            let (mut chain, mut total, mut hits) = (vec![], 0, 0);
            for (tip, answered) in requests {
                let output = tips[tip.index(tips.len())];
                let prompt = tree.truncated(output, tree.depth(output).saturating_sub(answered));
                tree.chain_into(prompt, &mut chain);
                let want = chain.iter().take_while(|block| seen.contains(*block)).count();
                prop_assert_eq!(infinite_cache.observe(&tree, prompt, output), want);
                total += chain.len();
                hits += want;
                tree.chain_into(output, &mut chain);
                seen.extend(chain.iter().copied());
            }
            prop_assert!(total - hits <= seen.len());
        }
    }
}
