//! The memory of a tenant in the gateway. Each tenant has its own, so none can displace the sessions of another or make its
//! requests fail (INV-TENANT).

use std::sync::Arc;

use moka::policy::EvictionPolicy;
use moka::sync::Cache;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::protocols::{ApiError, ErrorKind};
use crate::sessions::{GeneratedCalls, Sessions, StoredResponses};

/// Memory for the bodies that arrive, in kilobytes.
const BODIES_KB_MAX: usize = 512 << 10;
/// Size of the requests that wait for engines, in kilobytes: about 2,000 prompts of 128,000 tokens (INV-BOUND).
const WAITING_KB_MAX: usize = 1 << 20;
/// Largest number of parts into which the memory is divided. One part must hold the largest body.
const SHARES_MAX: usize = 4;
/// Limit of the prefixes whose length is remembered.
const PREFIXES_MAX: u64 = 1 << 16;
/// Limit of a tenant's prompts that engines tokenize at the same time.
const TOKENIZING_MAX: usize = 64;

/// What the gateway keeps for a tenant.
pub struct TenantMemory {
    /// The tenant's sessions.
    pub sessions: Sessions,
    /// The arguments of the tenant's tool calls, as the model generated them.
    pub calls: GeneratedCalls,
    /// The tenant's answers that can be continued by their id.
    pub stored: StoredResponses,
    /// The tenant's memory for request bodies, with one permit for each kilobyte.
    pub bodies: Arc<Semaphore>,
    /// One permit, so that the tenant's long bodies are parsed one at a time. The others wait without occupying a
    /// thread, and end when their client disconnects.
    pub long_body: Arc<Semaphore>,
    /// Locked while a long prompt is tokenized. A short body can have a long prompt too, for example if it continues a
    /// stored answer.
    pub long_prompt: Mutex<()>,
    /// One permit for each prompt that an engine may tokenize.
    pub tokenizing: Semaphore,
    /// The number of tokens in the first items of conversations, by their digest.
    pub prefix_tokens: Cache<u64, usize>,
    /// One permit for each kilobyte of the requests that wait for engines.
    waiting: Semaphore,
}

impl TenantMemory {
    /// Creates the tables and limits of one tenant on a gateway with `tenants` tenants. Each memory limit is divided by
    /// the number of tenants, but by at most [`SHARES_MAX`].
    pub(super) fn new(tenants: usize) -> Self {
        let shares = tenants.clamp(1, SHARES_MAX);
        Self {
            sessions: Sessions::new(shares as u64),
            calls: GeneratedCalls::new(shares as u64),
            stored: StoredResponses::new(shares as u64),
            bodies: Arc::new(Semaphore::new(BODIES_KB_MAX / shares)),
            long_body: Arc::new(Semaphore::new(1)),
            long_prompt: Mutex::new(()),
            tokenizing: Semaphore::new(TOKENIZING_MAX),
            prefix_tokens: Cache::builder()
                .max_capacity(PREFIXES_MAX / shares as u64)
                .eviction_policy(EvictionPolicy::lru())
                .build(),
            waiting: Semaphore::new(WAITING_KB_MAX / shares),
        }
    }

    /// Reserves the memory of a request while it waits for engines.
    ///
    /// # Errors
    /// [`ErrorKind::Overloaded`]: the tenant's other waiting requests have used up its share.
    pub fn reserve_waiting(&self, size_bytes: usize) -> Result<SemaphorePermit<'_>, ApiError> {
        let size_kb = u32::try_from(size_bytes / 1_024).unwrap_or(u32::MAX);
        self.waiting.try_acquire_many(size_kb).map_err(|_| ApiError {
            message: "too many large requests are waiting for engines; retry later".into(),
            kind: ErrorKind::Overloaded,
        })
    }
}

impl Default for TenantMemory {
    fn default() -> Self {
        Self::new(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_requests_are_limited_by_their_bytes() {
        let memory = TenantMemory::new(SHARES_MAX);
        let mut waiting: Vec<_> = (0..100).filter_map(|_| memory.reserve_waiting(64 << 20).ok()).collect();
        assert_eq!(waiting.len(), 4);
        waiting.pop();
        assert!(memory.reserve_waiting(64 << 20).is_ok());
    }
}
