//! Model of Hearth's store, which all workers share.
//!
//! Computed blocks are available immediately. Writes use no bandwidth, because a prompt is read many times. Each worker has
//! its own connection for reads, and all of them share the store's total bandwidth.

use hearth_router::placement::LinkSpeed;

use super::cache::{BlockCache, BlockRetention};
use crate::router::simulation::arrivals::{BlockNumber, ns, seconds};
use crate::router::simulation::hardware::{Hardware, LinkParameters};

/// Longest time until the start of a transfer that a [`LinkSpeed`] accepts.
const START_S_MAX: f64 = 3_600.0;

/// The effects of a put on a cache.
pub(super) struct CacheChanges {
    /// The inserted blocks, in the order of their chain.
    pub(super) new: Vec<BlockNumber>,
    pub(super) evicted: Vec<BlockNumber>,
}

/// A connection that serves one transfer after another.
#[derive(Clone, Copy, Debug)]
pub(super) struct SimulatedLink {
    latency_s: f64,
    bytes_per_second: f64,
    /// The time at which all started transfers have sent their bytes.
    free_ns: u64,
}

impl SimulatedLink {
    pub(super) fn new(parameters: LinkParameters) -> Self {
        let LinkParameters { latency_s, bytes_per_second } = parameters;
        Self { latency_s, bytes_per_second, free_ns: 0 }
    }

    /// Returns the seconds for which a transfer that starts at `now_ns` waits for the earlier transfers of this link.
    pub(super) fn wait_s(&self, now_ns: u64) -> f64 {
        seconds(self.free_ns.saturating_sub(now_ns))
    }

    /// Returns the delay and the bandwidth that an engine expects of its next transfer on this link. `wait_s_min` is the
    /// wait for another link that the transfer also passes.
    pub(super) fn expected_speed(&self, wait_s_min: f64, now_ns: u64) -> LinkSpeed {
        let wait_s = self.wait_s(now_ns).max(wait_s_min);
        let start_s = (self.latency_s + wait_s).min(START_S_MAX);
        LinkSpeed::new(start_s, self.bytes_per_second).expect("the speeds of a fleet are valid")
    }

    /// Returns the number of bytes that are not transferred yet.
    pub(super) fn in_flight_bytes(&self, now_ns: u64) -> u64 {
        (self.wait_s(now_ns) * self.bytes_per_second) as u64
    }

    /// Queues a transfer of `bytes` behind the earlier ones. Returns the time at which its last byte arrives, in
    /// nanoseconds.
    pub(super) fn transfer(&mut self, bytes: u64, now_ns: u64) -> u64 {
        let start_ns = self.free_ns.max(now_ns);
        self.free_ns = start_ns + ns(bytes as f64 / self.bytes_per_second);
        self.free_ns + ns(self.latency_s)
    }
}

/// The shared store: its blocks and its total bandwidth.
#[derive(Clone, Debug)]
pub(super) struct SimulatedStore {
    cache: BlockCache,
    shared_link: SimulatedLink,
}

impl SimulatedStore {
    /// Creates an empty store for a fleet.
    pub(super) fn new(hardware: &Hardware, workers: usize, block_tokens: u32, blocks: usize) -> Self {
        let capacity = hardware.store_tokens * workers as u64 / u64::from(block_tokens);
        let bytes_per_second = hardware.store_bytes_per_second * workers as f64;
        // A capacity above the number of blocks would only waste memory.
        Self {
            cache: BlockCache::new((capacity as usize).min(blocks), blocks),
            shared_link: SimulatedLink::new(LinkParameters { latency_s: 0.0, bytes_per_second }),
        }
    }

    pub(super) fn cache(&self) -> &BlockCache {
        &self.cache
    }

    /// Returns the connection that models the total bandwidth.
    pub(super) fn shared_link(&mut self) -> &mut SimulatedLink {
        &mut self.shared_link
    }

    /// Stores the blocks `chain[from..]`, and records a use of the earlier blocks that the store has. Returns the
    /// inserted and the evicted blocks.
    pub(super) fn put(
        &mut self,
        chain: &[BlockNumber],
        from: usize,
        retention: BlockRetention,
        now_ns: u64,
    ) -> CacheChanges {
        put(&mut self.cache, chain, from, retention, now_ns)
    }
}

/// Inserts the blocks `chain[from..]` into `cache`, and records a use of the earlier blocks that it has. Returns the
/// inserted and the evicted blocks, of which the caller notifies the routers.
pub(super) fn put(
    cache: &mut BlockCache,
    chain: &[BlockNumber],
    from: usize,
    retention: BlockRetention,
    now_ns: u64,
) -> CacheChanges {
    // The chain is cut to the capacity, because a longer chain would evict its own blocks.
    let chain = &chain[..chain.len().min(cache.capacity())];
    let from = from.min(chain.len());

    // The blocks are used from the deepest to the first, so that the deepest is evicted first.
    let mut new = Vec::new();
    for block in chain[from..].iter().rev() {
        if cache.put(*block, retention, now_ns) {
            new.push(*block);
        }
    }
    for block in chain[..from].iter().rev() {
        cache.touch(*block, retention);
    }

    new.reverse();
    let evicted = cache.take_evicted();
    // Omit blocks that were inserted and evicted again.
    new.retain(|block| cache.contains(*block));
    CacheChanges { new, evicted }
}
