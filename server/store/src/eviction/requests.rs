//! Start times of recent requests.
//!
//! A block is useless without its predecessors in the chain, but a prompt's tail is read and stored last. All blocks in a
//! request therefore count as used at the request's start time, and the deepest block is evicted first. Clients identify each
//! call's request by its trace.

use std::sync::atomic::{AtomicU64, Ordering};

use super::Tick;

/// Number of remembered requests, 8 bytes each: far more than a host serves concurrently.
const REQUESTS: usize = 1 << 16;
/// Time after which a request's start time is reset. It is long enough to prefill a long prompt. Without a limit, a client
/// that uses one trace for all calls would never refresh its blocks' access times.
const REQUEST_US_MAX: u64 = 60_000_000;

/// When each recent request made its first call to this store. A request replaces the earlier one with the same index.
pub(crate) struct RecentRequests {
    /// Each word holds the request hash's upper 32 bits in its upper half, and the start time in its lower half.
    words: Box<[AtomicU64]>,
}

impl Default for RecentRequests {
    fn default() -> Self {
        Self { words: (0..REQUESTS).map(|_| AtomicU64::new(0)).collect() }
    }
}

impl RecentRequests {
    /// Returns the start of the request with this hash. An unknown request starts `now`.
    pub(crate) fn start_of(&self, hash: u64, now: Tick) -> Tick {
        let word = &self.words[hash as usize % REQUESTS];
        let tag = hash >> 32;
        let known = word.load(Ordering::Relaxed);
        let began_at = Tick(known as u32);
        if known >> 32 == tag && now.begin_us() < began_at.begin_us() + REQUEST_US_MAX {
            return began_at;
        }
        word.store(tag << 32 | u64::from(now.0), Ordering::Relaxed);
        now
    }
}
