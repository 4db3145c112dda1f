//! Per-tenant tables in the gateway. They are separate, so no tenant can displace another's sessions (INV-TENANT).

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use moka::policy::EvictionPolicy;
use moka::sync::Cache;
use tokio::sync::Semaphore;
use uuid::Uuid;

use crate::memory::{GatewayMemory, MemoryUse, PromptCache};
use crate::sessions::{GeneratedCalls, Sessions, StoredResponses};

/// Limit of the prefixes whose length is remembered. Their entries have a fixed size.
const PREFIXES_MAX: u64 = 1 << 16;
/// Limit of a tenant's prompts that engines tokenize at the same time. Each occupies a thread.
const TOKENIZING_MAX: usize = 64;

/// What the gateway keeps for a tenant.
pub struct TenantMemory {
    /// The tenant's sessions.
    pub sessions: Sessions,
    /// The arguments of the tenant's tool calls, as the model generated them.
    pub calls: GeneratedCalls,
    /// The tenant's responses that can be continued by their id.
    pub stored: StoredResponses,
    /// One permit for each prompt that an engine may tokenize.
    pub tokenizing: Arc<Semaphore>,
    /// Token counts for the leading items in conversations, by digest.
    pub prefix_tokens: Cache<u64, usize>,
    /// The prompts whose blocks the router demotes if a later request does not continue them, by their ids.
    pub served_prompts: PromptCache<Uuid, Arc<ServedPrompt>>,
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
    /// Creates one tenant's tables on a gateway with `tenants` tenants. Each budget in `memory` is divided equally.
    pub(super) fn new(memory: &GatewayMemory, tenants: usize) -> Self {
        let shares = tenants.max(1);
        let share_of = |purpose| memory.bytes_for(purpose) / shares;
        let rules = &memory.erasure;
        Self {
            sessions: Sessions::new(share_of(MemoryUse::Sessions) as u64),
            calls: GeneratedCalls::new(share_of(MemoryUse::Calls), rules),
            stored: StoredResponses::new(share_of(MemoryUse::Responses), share_of(MemoryUse::Items), rules),
            tokenizing: Arc::new(Semaphore::new(TOKENIZING_MAX)),
            prefix_tokens: Cache::builder()
                .max_capacity(PREFIXES_MAX / shares as u64)
                .eviction_policy(EvictionPolicy::lru())
                .build(),
            served_prompts: PromptCache::new(
                share_of(MemoryUse::ServedPrompts),
                |_, prompt: &Arc<ServedPrompt>| size_of_val(&*prompt.tokens),
                rules,
            ),
            prefetched_tokens: AtomicUsize::new(0),
        }
    }

    /// Removes the revoked prompts and responses, and returns the number of entries removed. The other tables have only
    /// digests.
    pub(super) fn erase_revoked(&self) -> usize {
        self.stored.erase_revoked() + self.calls.erase_revoked() + self.served_prompts.erase_revoked()
    }

    /// Charges the `tokens` of a prefetch; `None` if the tenant's other prefetches have reached `tokens_max`.
    pub fn charge_prefetch(&self, tokens: usize, tokens_max: usize) -> Option<PrefetchCharge<'_>> {
        let earlier_tokens = self.prefetched_tokens.fetch_add(tokens, Ordering::Relaxed);
        let charge = PrefetchCharge { total: &self.prefetched_tokens, tokens };
        if earlier_tokens < tokens_max { Some(charge) } else { None }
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
        Self::new(&GatewayMemory::default(), 1)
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
}
