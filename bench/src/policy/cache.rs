//! Interface of simulated caches, and the measurement of their hit rates.

use super::trace::{BlockTrace, CacheRequest};

/// A cache of blocks of equal size under one policy.
pub(super) trait SimulatedCache {
    fn holds(&self, block: u32) -> bool;
    /// Serves a request: uses the blocks that are cached, and inserts the others.
    fn serve(&mut self, request: &CacheRequest, chain: &[u32]);
}

/// Returns the hit rate in percent. A block is a hit if it is cached together with all blocks before it in
/// its chain.
pub(super) fn hit_percent(trace: &BlockTrace, cache: &mut dyn SimulatedCache) -> f64 {
    segment_hit_percent(trace, cache, 1)
}

/// Returns the hit rate in percent if only complete segments of `segment_blocks` blocks are stored and loaded.
pub(super) fn segment_hit_percent(
    trace: &BlockTrace,
    cache: &mut dyn SimulatedCache,
    segment_blocks: usize,
) -> f64 {
    let (mut hits, mut total, mut chain) = (0, 0, Vec::new());
    for request in &trace.requests {
        trace.chain_into(request, &mut chain);
        hits +=
            chain.iter().take_while(|block| cache.holds(**block)).count() / segment_blocks * segment_blocks;
        cache.serve(request, &chain[..chain.len() / segment_blocks * segment_blocks]);
        total += chain.len();
    }
    100.0 * hits as f64 / total.max(1) as f64
}

/// Returns the hit rate of an infinite cache in percent.
pub(super) fn bound_percent(trace: &BlockTrace) -> f64 {
    struct Infinite(Vec<bool>);
    impl SimulatedCache for Infinite {
        fn holds(&self, block: u32) -> bool {
            self.0[block as usize]
        }
        fn serve(&mut self, _request: &CacheRequest, chain: &[u32]) {
            chain.iter().for_each(|block| self.0[*block as usize] = true);
        }
    }
    hit_percent(trace, &mut Infinite(vec![false; trace.parents.len()]))
}
