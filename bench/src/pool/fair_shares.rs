//! Tests of what fair shares cost tenants that behave well, on generated agent sessions.

use std::time::Duration;

use hearth_proto::{NamespaceId, Retention};
use hearth_store::model::TierModel;
use hearth_workload::sessions::agents::{AgentParams, generate};

use super::ideal::IdealTier;
use super::sessions::BlockSizes;
use super::trace::{BlockTrace, CacheRequest};

/// One of this number of sessions belongs to the small tenant, so the tenants have the sizes 10:1.
const SESSIONS_PER_SMALL: u32 = 11;
const SESSIONS: usize = 220;
/// Sizes of the cache, in percent of the different blocks. In a smaller cache the active sessions of the large tenant do
/// not fit, so it floods the cache, and the shares favour the small tenant at the cost of the total.
const SIZES_PERCENT: [usize; 3] = [5, 10, 20];

/// A cache with blocks of equal size.
trait SimulatedCache {
    fn holds(&self, block: u32) -> bool;
    /// Serves a request: uses the cached blocks, and inserts the others.
    fn serve(&mut self, request: &CacheRequest, chain: &[u32]);
}

/// One LRU cache for both tenants.
struct SharedLru {
    tier: IdealTier,
    capacity_blocks: usize,
}

impl SimulatedCache for SharedLru {
    fn holds(&self, block: u32) -> bool {
        self.tier.contains(block)
    }

    fn serve(&mut self, _request: &CacheRequest, chain: &[u32]) {
        let equal_sizes = BlockSizes::default();
        // The deepest block is used first, so that it is evicted before the start of its chain.
        for &block in chain.iter().rev() {
            self.tier.record_use(block, &equal_sizes);
        }
        self.tier.evict_down_to(self.capacity_blocks, &equal_sizes);
    }
}

/// A tier in which the lowest bit of a block's number is its namespace.
struct TwoTenants(TierModel);

impl SimulatedCache for TwoTenants {
    fn holds(&self, block: u32) -> bool {
        self.0.contains(block)
    }

    fn serve(&mut self, request: &CacheRequest, chain: &[u32]) {
        for (depth, &block) in (0..).zip(chain) {
            if self.0.contains(block) {
                self.0.used(block, request.at_us);
            } else {
                self.0.insert_in(NamespaceId(block % 2), block, depth, Retention::default(), request.at_us);
            }
        }
    }
}

/// Replays the sessions of both tenants, which share no blocks, and returns their total hit rate in percent.
fn total_hit_percent(trace: &BlockTrace, cache: &mut dyn SimulatedCache) -> f64 {
    let mut hit_blocks = 0;
    let mut requested_blocks = 0;
    let mut chain = Vec::new();
    for request in &trace.requests {
        trace.chain_into(request, &mut chain);
        let tenant = u32::from(request.session.is_multiple_of(SESSIONS_PER_SMALL));
        for block in &mut chain {
            *block = 2 * *block + tenant;
        }
        requested_blocks += chain.len();
        hit_blocks += chain.iter().take_while(|block| cache.holds(**block)).count();
        cache.serve(request, &chain);
    }
    100.0 * hit_blocks as f64 / requested_blocks as f64
}

#[test]
fn tenants_of_sizes_ten_to_one_have_the_hit_rate_of_one_lru() {
    // Long blocks keep the test short.
    let params = AgentParams { block_tokens: 4_096, ..AgentParams::default() };
    let mut loss_max: f64 = 0.0;
    for seed in 1..=2 {
        let workload = generate(&params, SESSIONS, seed).unwrap();
        let trace = BlockTrace::new(&workload, Duration::from_secs(60));
        for size_percent in SIZES_PERCENT {
            let capacity = trace.block_count() * size_percent / 100;
            let mut lru = SharedLru { tier: IdealTier::default(), capacity_blocks: capacity };
            let lru_rate = total_hit_percent(&trace, &mut lru);
            let rate = total_hit_percent(&trace, &mut TwoTenants(TierModel::new(capacity as u32)));
            println!("seed {seed}, cache {size_percent}%: {rate:.2}%, and {lru_rate:.2}% with LRU");
            loss_max = loss_max.max(lru_rate - rate);
        }
    }
    assert!(loss_max <= 1.0, "the shares cost up to {loss_max:.2} points");
}
