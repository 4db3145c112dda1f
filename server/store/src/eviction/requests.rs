//! The start of each recent request.
//!
//! A block is useless without those before it in its chain, but the end of a prompt is read and stored last. Therefore
//! all blocks of a request count as used when the request began, and the deepest is evicted first. Clients name the
//! request of each call by its trace.

use std::sync::atomic::{AtomicU64, Ordering};

use super::Tick;

/// Number of remembered requests, 8 bytes each: far more than a host serves at once.
const REQUESTS: usize = 1 << 16;
/// Time after which a request begins again. It covers the prefill of a long prompt. Without a limit, the blocks of a
/// client with one trace for all its calls would never count as used again.
const REQUEST_US_MAX: u64 = 60_000_000;

/// When each recent request made its first call to this store. A request replaces the earlier one with the same index.
pub(crate) struct RecentRequests {
    /// The upper half of a word is that of the request's hash, and the lower half is the start.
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
