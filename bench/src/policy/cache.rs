//! Interface of simulated caches, and the measurement of their hit rates.

use super::trace::{BlockTrace, CacheRequest};

/// A cache of blocks of equal size under one policy.
pub(super) trait SimulatedCache {
    fn holds(&self, block: u32) -> bool;
    /// Serves a request: uses the blocks that are cached, and inserts the others.
    fn serve(&mut self, request: &CacheRequest, chain: &[u32]);
}

/// Replays `trace` through `cache`, and returns the hit rate in percent. A block is a hit if it is cached together with
/// all blocks before it in its chain.
pub(super) fn hit_percent(trace: &BlockTrace, cache: &mut dyn SimulatedCache) -> f64 {
    segment_hit_percent(trace, cache, 1)
}

/// Replays `trace` through `cache` as an engine that stores and loads only complete segments of `segment_blocks` blocks.
/// Returns the hit blocks in percent of all requested blocks, including those of incomplete segments.
pub(super) fn segment_hit_percent(
    trace: &BlockTrace,
    cache: &mut dyn SimulatedCache,
    segment_blocks: usize,
) -> f64 {
    let mut hit_blocks = 0;
    let mut requested_blocks = 0;
    let mut chain = Vec::new();
    for request in &trace.requests {
        trace.chain_into(request, &mut chain);
        requested_blocks += chain.len();

        let cached_blocks = chain.iter().take_while(|block| cache.holds(**block)).count();
        let cached_segments = cached_blocks / segment_blocks;
        hit_blocks += cached_segments * segment_blocks;

        let complete_segments = chain.len() / segment_blocks;
        cache.serve(request, &chain[..complete_segments * segment_blocks]);
    }
    100.0 * hit_blocks as f64 / requested_blocks.max(1) as f64
}

/// Returns the hit rate of an infinite cache in percent, which is the upper bound for every policy.
pub(super) fn bound_percent(trace: &BlockTrace) -> f64 {
    hit_percent(trace, &mut InfiniteCache { is_held: vec![false; trace.parents.len()] })
}

/// A cache that never evicts.
struct InfiniteCache {
    /// Indexed by block number.
    is_held: Vec<bool>,
}

impl SimulatedCache for InfiniteCache {
    fn holds(&self, block: u32) -> bool {
        self.is_held[block as usize]
    }

    fn serve(&mut self, _request: &CacheRequest, chain: &[u32]) {
        for &block in chain {
            self.is_held[block as usize] = true;
        }
    }
}
