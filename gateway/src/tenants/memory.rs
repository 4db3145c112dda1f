//! The memory of a tenant in the gateway. Each tenant has its own, so none can displace the sessions of another or make its
//! requests fail (INV-TENANT).

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use moka::policy::EvictionPolicy;
use moka::sync::Cache;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use uuid::Uuid;

use crate::protocols::{ApiError, ErrorKind};
use crate::sessions::{GeneratedCalls, Sessions, StoredResponses};

/// Memory for the bodies that arrive, in kilobytes.
const BODIES_KB_MAX: usize = 512 << 10;
/// Size of the requests that wait for engines, in kilobytes: about 2,000 prompts of 128,000 tokens (INV-BOUND).
const WAITING_KB_MAX: usize = 1 << 20;
/// Size of the conversations and prompts that wait for a speculative prefill, a prefetch or the router, in kilobytes.
const HINTS_KB_MAX: usize = 1 << 20;
/// Memory for the prompts that may be demoted through the router: 1,000 of 128,000 tokens.
const SERVED_PROMPTS_BYTES_MAX: u64 = 512 << 20;
/// Memory of a waiting task or a remembered prompt without its text and tokens.
const ENTRY_KB: usize = 4;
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
    /// The prompts whose blocks the router demotes if a later request does not continue them, by their ids.
    pub served_prompts: Cache<Uuid, Arc<ServedPrompt>>,
    /// One permit for each kilobyte of the requests that wait for engines.
    waiting: Semaphore,
    /// One permit for each kilobyte that the tasks of hints hold.
    hints: Semaphore,
    /// The tokens that were recently prefetched.
    prefetched_tokens: AtomicUsize,
}

/// A prompt that an engine has stored, and to which hints can refer only by its tokens.
pub struct ServedPrompt {
    /// The served name of the model.
    pub model: String,
    /// The salt of the prompt's blocks.
    pub cache_salt: Option<String>,
    /// The predicted tokens of the prompt.
    pub tokens: Arc<[u32]>,
    /// The start of the tokens that no other session uses.
    pub own_from: usize,
}

/// Tokens that count against a tenant's budget for prefetch, until this is dropped.
pub struct PrefetchCharge<'a> {
    total: &'a AtomicUsize,
    tokens: usize,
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
            served_prompts: Cache::builder()
                .max_capacity(SERVED_PROMPTS_BYTES_MAX / shares as u64)
                .eviction_policy(EvictionPolicy::lru())
                .weigher(|_, prompt: &Arc<ServedPrompt>| {
                    u32::try_from((ENTRY_KB << 10) + size_of_val(&*prompt.tokens)).unwrap_or(u32::MAX)
                })
                .build(),
            waiting: Semaphore::new(WAITING_KB_MAX / shares),
            hints: Semaphore::new(HINTS_KB_MAX / shares),
            prefetched_tokens: AtomicUsize::new(0),
        }
    }

    /// Reserves the memory of a task that carries out a hint; `None` if the tenant's other such tasks have used up its share.
    pub fn reserve_for_hint(&self, size_bytes: usize) -> Option<SemaphorePermit<'_>> {
        let size_kb = u32::try_from(ENTRY_KB + size_bytes / 1_024).unwrap_or(u32::MAX);
        self.hints.try_acquire_many(size_kb).ok()
    }

    /// Charges the `tokens` of a prefetch; `None` if the tenant's other prefetches have reached `tokens_max`.
    pub fn charge_prefetch(&self, tokens: usize, tokens_max: usize) -> Option<PrefetchCharge<'_>> {
        let earlier_tokens = self.prefetched_tokens.fetch_add(tokens, Ordering::Relaxed);
        let charge = PrefetchCharge { total: &self.prefetched_tokens, tokens };
        if earlier_tokens < tokens_max { Some(charge) } else { None }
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

impl PrefetchCharge<'_> {
    /// Returns all but `tokens` of the charge to the budget.
    pub fn reduce_to(&mut self, tokens: usize) {
        let returned_tokens = self.tokens.saturating_sub(tokens);
        self.total.fetch_sub(returned_tokens, Ordering::Relaxed);
        self.tokens -= returned_tokens;
    }
}

impl Drop for PrefetchCharge<'_> {
    fn drop(&mut self) {
        self.reduce_to(0);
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
    fn prefetches_are_limited_by_the_tokens_that_they_have_moved() {
        let memory = TenantMemory::default();
        let mut first = memory.charge_prefetch(150, 100).expect("the budget is unused");
        assert!(memory.charge_prefetch(1, 100).is_none());
        first.reduce_to(60);
        let second = memory.charge_prefetch(40, 100).expect("the first prefetch was smaller");
        assert!(memory.charge_prefetch(1, 100).is_none());
        drop(second);
        assert!(memory.charge_prefetch(1, 100).is_some());
    }

    #[test]
    fn waiting_requests_are_limited_by_their_bytes() {
        let memory = TenantMemory::new(SHARES_MAX);
        let mut waiting: Vec<_> = (0..100).filter_map(|_| memory.reserve_waiting(64 << 20).ok()).collect();
        assert_eq!(waiting.len(), 4);
        waiting.pop();
        assert!(memory.reserve_waiting(64 << 20).is_ok());
    }
}
