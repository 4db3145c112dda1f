//! A cache for values from which prompts or responses can be recovered. It obeys the gateway's
//! [`ErasureRules`](super::ErasureRules).

use std::borrow::Borrow;
use std::hash::Hash;
use std::sync::Arc;
use std::time::{Duration, Instant};

use moka::policy::EvictionPolicy;
use moka::sync::Cache;

use super::{Provenance, SharedErasureRules};

/// Per-entry memory overhead, excluding the value's content.
const ENTRY_BYTES: usize = 384;
/// Time without a use after which an entry is removed. `docs/reference/gateway.md` promises clients a day.
const IDLE: Duration = Duration::from_secs(24 * 3_600);

/// An LRU cache with a byte limit, which neither accepts nor returns a revoked value.
pub struct PromptCache<K, V> {
    entries: Cache<K, CachedPrompt<V>>,
    rules: SharedErasureRules,
}

/// An entry of a [`PromptCache`].
#[derive(Clone)]
pub struct CachedPrompt<V> {
    /// The cached value.
    pub value: V,
    /// Decides when the value is erased.
    pub provenance: Provenance,
}

impl<K, V> PromptCache<K, V>
where
    K: Hash + Eq + Clone + Send + Sync + 'static,
    V: Clone + Send + Sync + 'static,
{
    /// Returns an empty cache of at most `bytes_max`. `size_bytes` returns the memory that an entry's content uses.
    pub fn new(bytes_max: usize, size_bytes: fn(&K, &V) -> usize, rules: &SharedErasureRules) -> Self {
        let entries = Cache::builder()
            .max_capacity(bytes_max as u64)
            .time_to_idle(IDLE)
            .weigher(move |key: &K, entry: &CachedPrompt<V>| {
                u32::try_from(ENTRY_BYTES + size_bytes(key, &entry.value)).unwrap_or(u32::MAX)
            })
            // LRU, because the library's default policy may refuse new entries when the cache is full.
            .eviction_policy(EvictionPolicy::lru())
            .build();
        Self { entries, rules: Arc::clone(rules) }
    }

    /// Returns an entry, and counts that as its use.
    pub fn get<Q: Hash + Eq + ?Sized>(&self, key: &Q) -> Option<CachedPrompt<V>>
    where
        K: Borrow<Q>,
    {
        self.entries.get(key).filter(|entry| !self.is_revoked(&entry.provenance))
    }

    /// Removes an entry, and returns its value.
    pub fn remove<Q: Hash + Eq + ?Sized>(&self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let entry = self.entries.remove(key).filter(|entry| !self.is_revoked(&entry.provenance))?;
        Some(entry.value)
    }

    /// Stores a value, unless it is already revoked, such as the response to a request that started before a purge.
    pub fn insert(&self, key: K, value: V, provenance: &Provenance) {
        // The lock keeps the rules until the entry exists, so that the erasure after their next change finds it.
        let rules = self.rules.read();
        if !rules.revokes(provenance, Instant::now()) {
            self.entries.insert(key, CachedPrompt { value, provenance: provenance.clone() });
        }
    }

    /// Removes the revoked entries, and returns their number. The call reads all entries.
    pub fn erase_revoked(&self) -> usize {
        let mut erased_count = 0;
        for (key, entry) in &self.entries {
            if self.is_revoked(&entry.provenance) {
                self.entries.invalidate(&*key);
                erased_count += 1;
            }
        }
        self.entries.run_pending_tasks();
        erased_count
    }

    fn is_revoked(&self, provenance: &Provenance) -> bool {
        self.rules.read().revokes(provenance, Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revoked_value_is_not_returned_not_kept_and_not_stored_again() {
        let rules = SharedErasureRules::default();
        let cache: PromptCache<u8, ()> = PromptCache::new(1 << 20, |_, ()| 0, &rules);
        let deleted_at = Instant::now();
        let before = Provenance::new(deleted_at);
        cache.insert(1, (), &before);
        cache.insert(2, (), &Provenance::new(deleted_at + Duration::from_secs(1)));

        rules.write().deleted_at = Some(deleted_at);
        assert!(cache.get(&1).is_none());
        assert_eq!(cache.erase_revoked(), 1);
        cache.insert(3, (), &before);

        let keys: Vec<u8> = cache.entries.iter().map(|(key, _)| *key).collect();
        assert_eq!(keys, [2]);
    }
}
