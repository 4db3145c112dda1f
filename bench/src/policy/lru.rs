//! LRU, the policy that the store's own is compared with.

use super::cache::SimulatedCache;
use super::trace::CacheRequest;

/// A cache that evicts the least recently used block.
///
/// The cached blocks form a circular list. Block 0 does not exist and joins the ends of the list.
pub(super) struct Lru {
    capacity: usize,
    len: usize,
    held: Vec<bool>,
    /// The next newer block of each block. That of block 0 is the oldest.
    newer: Vec<u32>,
    /// The next older block of each block. That of block 0 is the newest.
    older: Vec<u32>,
}

impl Lru {
    /// Creates an empty cache for `capacity` blocks, which must be at least one. All block numbers must be below
    /// `blocks`.
    pub(super) fn new(blocks: usize, capacity: usize) -> Self {
        Self { capacity, len: 0, held: vec![false; blocks], newer: vec![0; blocks], older: vec![0; blocks] }
    }

    /// Makes `block` the most recently used block. If it is not cached and the cache is full, evicts the least recently
    /// used block first.
    fn access(&mut self, block: u32) {
        if self.holds(block) {
            self.remove(block);
        } else if self.len == self.capacity {
            let oldest = self.newer[0];
            self.remove(oldest);
        }

        let newest = self.older[0];
        self.older[block as usize] = newest;
        self.newer[block as usize] = 0;
        self.newer[newest as usize] = block;
        self.older[0] = block;
        self.held[block as usize] = true;
        self.len += 1;
    }

    fn remove(&mut self, block: u32) {
        let newer = self.newer[block as usize];
        let older = self.older[block as usize];
        self.older[newer as usize] = older;
        self.newer[older as usize] = newer;
        self.held[block as usize] = false;
        self.len -= 1;
    }
}

impl SimulatedCache for Lru {
    fn holds(&self, block: u32) -> bool {
        self.held[block as usize]
    }

    /// Uses the deepest block first, so that it counts as the oldest. In the opposite order, LRU would evict the
    /// starts of chains first and have a lower hit rate.
    fn serve(&mut self, _request: &CacheRequest, chain: &[u32]) {
        for &block in chain.iter().rev() {
            self.access(block);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::cache::{bound_percent, hit_percent};
    use crate::policy::trace::BlockTrace;

    #[test]
    fn lru_evicts_the_least_recently_used_block() {
        let (mut lru, mut outcome) = (Lru::new(9, 2), String::new());
        for block in [1, 2, 1, 3, 2, 1, 2] {
            outcome.push(if lru.holds(block) { 'h' } else { '.' });
            lru.access(block);
        }
        assert_eq!(outcome, "..h...h");
    }

    #[test]
    fn the_start_of_a_chain_outlives_its_end() {
        // The chains 1-2, 1-3 and 1-4, twice. A cache of two blocks finds only block 1.
        let trace = BlockTrace::from_chains(vec![0, 0, 1, 1, 1], &[2, 3, 4, 2, 3, 4]);
        assert_eq!(hit_percent(&trace, &mut Lru::new(5, 2)), 100.0 * 5.0 / 12.0);
        assert_eq!(bound_percent(&trace), 100.0 * 8.0 / 12.0);
    }
}
