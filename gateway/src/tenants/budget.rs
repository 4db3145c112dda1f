//! The budgets of tenants for retained tokens, whose blocks are evicted after all others.
//!
//! Prefixes are counted by their content, as the store keeps them. A prefix that several prompts share counts once, and
//! a client cannot free any budget by reusing or changing the name of a session.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hash, RandomState};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustc_hash::FxHashMap;

/// Tokens are counted in chunks of this size, which limits the entries.
const CHUNK_TOKENS: usize = 64;
/// The pause after a search for expired chunks, as a multiple of the duration of that search.
const SWEEP_PAUSE_FACTOR: u32 = 20;

/// The retained chunks of all tenants.
#[derive(Default)]
pub struct RetentionBudgets {
    table: Mutex<ChunkTable>,
    hasher: RandomState,
}

#[derive(Default)]
struct ChunkTable {
    /// The chunks by the digest of all tokens up to their end.
    chunks: FxHashMap<u64, RetainedChunk>,
    /// The accounts by tenant and model.
    accounts: HashMap<String, HashMap<String, Account>>,
    next_sweep: Option<Instant>,
}

struct RetainedChunk {
    until: Instant,
    counter: ChunkCounter,
}

/// Counts the chunks that hold a clone of it.
type ChunkCounter = Arc<()>;

#[derive(Clone, Default)]
struct Account {
    marked: ChunkCounter,
    unmarked: ChunkCounter,
}

/// A prefix of a prompt that should be retained.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetainedPrefix {
    /// Number of tokens in the prefix.
    pub tokens: usize,
    /// How long the prefix is retained after the answer.
    pub duration: Duration,
    /// Whether the client has asked for it. Such prefixes are admitted even if the gateway's own ones fill the budget.
    pub is_marked: bool,
}

/// The part of a prompt that a budget has admitted.
#[derive(Debug, Default)]
pub struct Retention {
    /// The admitted prefixes, from the shortest to the longest.
    pub prefixes: Vec<RetainedPrefix>,
    digests: Vec<u64>,
}

impl RetentionBudgets {
    /// Admits the `prefixes` of the `tokens` of a prompt that fit into the budget of a tenant, which is `tokens_max` of this model. The models
    /// that the tenant uses share it equally. `scope` is whatever else distinguishes the blocks of the prompt.
    pub fn admit(
        &self,
        [tenant, model]: [&str; 2],
        tokens_max: usize,
        scope: impl Hash,
        tokens: &[u32],
        mut prefixes: Vec<RetainedPrefix>,
    ) -> Retention {
        prefixes.sort_by_key(|prefix| (!prefix.is_marked, prefix.tokens));
        let longest = prefixes.iter().map(|prefix| prefix.tokens).max().unwrap_or_default();
        let chain = tokens.chunks(CHUNK_TOKENS).scan(self.hasher.hash_one(scope), |digest, chunk| {
            *digest = self.hasher.hash_one((*digest, chunk));
            Some(*digest)
        });
        let digests: Vec<u64> = chain.take(longest.div_ceil(CHUNK_TOKENS)).collect();
        let mut table = self.table.lock();
        let now = Instant::now();
        if table.chunks.len() + digests.len() > table.chunks.capacity() {
            table.sweep(now);
        }
        let models = table.accounts.entry(tenant.to_owned()).or_default();
        models.retain(|_, account| count(&account.marked) + count(&account.unmarked) > 0);
        let account = models.entry(model.to_owned()).or_default().clone();
        let chunks_max = tokens_max.div_ceil(CHUNK_TOKENS) / models.len();
        prefixes.retain(|prefix| {
            let digests = &digests[..prefix.tokens.div_ceil(CHUNK_TOKENS)];
            let is_admitted = table.add(&account, chunks_max, digests, prefix, now) || {
                table.sweep(now);
                table.add(&account, chunks_max, digests, prefix, now)
            };
            let result = if is_admitted { "retained" } else { "over_budget" };
            let kind = if prefix.is_marked { "marked" } else { "unmarked" };
            metrics::counter!("hearth_gateway_retentions_total", "kind" => kind, "result" => result)
                .increment(1);
            is_admitted
        });
        prefixes.sort_by_key(|prefix| prefix.tokens);
        Retention { prefixes, digests }
    }

    /// Restarts the durations of a prompt at the end of its answer, as the engine does in the store.
    pub fn renew(&self, retention: &Retention) {
        let mut table = self.table.lock();
        let now = Instant::now();
        for prefix in &retention.prefixes {
            for digest in &retention.digests[..prefix.tokens.div_ceil(CHUNK_TOKENS)] {
                table
                    .chunks
                    .entry(*digest)
                    .and_modify(|chunk| chunk.until = chunk.until.max(now + prefix.duration));
            }
        }
    }
}

/// Returns the number of chunks with a counter of an account in the table.
fn count(counter: &ChunkCounter) -> usize {
    Arc::strong_count(counter) - 1
}

impl ChunkTable {
    /// Retains the chunks of a prefix, unless that exceeds the limit. `account` is a clone of the one in the table.
    fn add(
        &mut self,
        account: &Account,
        chunks_max: usize,
        digests: &[u64],
        prefix: &RetainedPrefix,
        now: Instant,
    ) -> bool {
        let (until, counter) =
            (now + prefix.duration, if prefix.is_marked { &account.marked } else { &account.unmarked });
        // Tenants with the same salt share chunks. The tenant that has asked for the latest end pays for them.
        let is_paid = |chunk: &RetainedChunk| {
            chunk.until >= until
                || Arc::ptr_eq(&chunk.counter, counter)
                || Arc::ptr_eq(&chunk.counter, &account.marked)
        };
        let new = digests.iter().filter(|digest| !self.chunks.get(digest).is_some_and(is_paid)).count();
        let used =
            count(&account.marked) - 1 + if prefix.is_marked { 0 } else { count(&account.unmarked) - 1 };
        if new > 0 && used + new > chunks_max {
            return false;
        }
        for digest in digests {
            match self.chunks.get_mut(digest).filter(|chunk| is_paid(chunk)) {
                Some(chunk) => chunk.until = chunk.until.max(until),
                None => {
                    drop(self.chunks.insert(*digest, RetainedChunk { until, counter: Arc::clone(counter) }));
                }
            }
        }
        true
    }

    /// Removes the expired chunks, unless that was done a moment ago.
    fn sweep(&mut self, now: Instant) {
        if self.next_sweep.is_none_or(|next| next <= now) {
            self.chunks.retain(|_, chunk| chunk.until > now);
            self.next_sweep = Some(now + SWEEP_PAUSE_FACTOR * now.elapsed());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_prefixes_count_once_until_they_expire() {
        let budgets = RetentionBudgets::default();
        for (tenant, chunks, seconds, is_marked, is_admitted, reason) in [
            ("a", &[9; 5][..], 0, true, true, "the budget is empty"),
            ("a", &[1, 2, 3], 600, true, true, "the first prompt has expired"),
            ("a", &[7, 2, 3], 600, true, false, "it has no chunk in common"),
            ("a", &[1, 2, 3, 4, 5], 600, true, true, "only two chunks are new"),
            ("a", &[1, 2, 3, 4], 0, true, true, "no chunk is new"),
            ("a", &[6], 600, true, false, "a shorter duration releases nothing"),
            ("b", &[6; 5], 600, false, true, "each tenant has its own budget"),
            ("b", &[7], 600, false, false, "the budget is full"),
            ("b", &[8; 5], 600, true, true, "unmarked prefixes do not displace marked ones"),
        ] {
            let tokens: Vec<u32> = chunks.iter().flat_map(|token| [*token; CHUNK_TOKENS]).collect();
            let prefix =
                RetainedPrefix { tokens: tokens.len(), duration: Duration::from_secs(seconds), is_marked };
            budgets.table.lock().next_sweep = None;
            let admitted = budgets.admit([tenant, "m"], 5 * CHUNK_TOKENS, "", &tokens, vec![prefix]).prefixes;
            assert_eq!(!admitted.is_empty(), is_admitted, "{reason}");
        }
    }
}
