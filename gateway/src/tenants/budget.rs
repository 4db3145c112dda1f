//! Per-tenant budgets for retained tokens, whose blocks are evicted after all others.
//!
//! Prefixes are counted by their content, as the store keeps them. A prefix that several prompts share counts once, and a
//! client cannot free any budget by reusing or changing a session name.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::hash::{BuildHasher, Hash, RandomState};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustc_hash::FxHashMap;

/// Tokens are counted in chunks of this size, which limits the entries.
const CHUNK_TOKENS: usize = 64;
/// The pause after a sweep for expired chunks, as a multiple of that sweep's duration.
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
    /// The time for which each use extends `until`, as in the store.
    duration: Duration,
    /// The counter of the account that pays for the chunk.
    counter: ChunkCounter,
}

/// Counts chunks by its reference count. Each chunk holds a clone, so removing a chunk frees its part of the budget.
type ChunkCounter = Arc<()>;

/// The retained chunks of one tenant and model.
#[derive(Clone, Default)]
struct Account {
    /// The chunks that clients have asked to retain.
    marked: ChunkCounter,
    /// The chunks that the gateway retains on its own.
    unmarked: ChunkCounter,
}

/// A prompt prefix that should be retained.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetainedPrefix {
    /// Number of tokens in the prefix.
    pub tokens: usize,
    /// How long the prefix is retained after the response.
    pub duration: Duration,
    /// Whether the client has asked for it. Such prefixes are admitted even if the gateway's own ones fill the budget.
    pub is_marked: bool,
}

/// The part of a prompt that a budget has admitted.
#[derive(Debug, Default)]
pub struct Retention {
    /// The admitted prefixes, from the shortest to the longest.
    pub prefixes: Vec<RetainedPrefix>,
    /// The tokens by which the system prompt exceeds the whole budget. Zero if retention is switched off.
    pub excess_tokens: usize,
    /// The digests of the prompt's chunks.
    digests: Vec<u64>,
}

impl RetentionBudgets {
    /// Charges the `prefixes` of a prompt with these `tokens` to the retention budget for `tenant`, and returns those that
    /// fit. A prefix is admitted completely or not at all, and counts until its duration has passed. The prompt's retained
    /// chunks restart their duration, with or without `prefixes`, because a use does that in the store.
    ///
    /// `tokens_max` is the tenant's whole budget in tokens for this `model`. It is divided equally among the models for which
    /// the tenant retains tokens. `scope` is whatever else distinguishes the prompt's blocks, such as its cache salt.
    pub fn admit(
        &self,
        tenant: &str,
        model: &str,
        tokens_max: usize,
        scope: impl Hash,
        tokens: &[u32],
        mut prefixes: Vec<RetainedPrefix>,
    ) -> Retention {
        // Marked prefixes get the budget first, and shorter ones before longer ones.
        prefixes.sort_by_key(|prefix| (Reverse(prefix.is_marked), prefix.tokens));
        let chunk_count = prefixes.iter().map(RetainedPrefix::chunk_count).max().unwrap_or_default();
        let digests = self.chunk_digests(scope, tokens);
        debug_assert!(chunk_count <= digests.len(), "no prefix is longer than its prompt");

        let mut table = self.table.lock();
        let now = Instant::now();
        table.record_use(&digests, now);
        // The table grows only if the removal of expired chunks does not free enough space.
        if table.chunks.len() + chunk_count > table.chunks.capacity() {
            table.sweep(now);
        }
        let accounts = table.accounts.entry(tenant.to_owned()).or_default();
        // A model without retained chunks gets no share of the budget.
        accounts.retain(|_, account| count_clones(&account.marked) + count_clones(&account.unmarked) > 0);
        let account = accounts.entry(model.to_owned()).or_default().clone();
        let chunks_max = tokens_max.div_ceil(CHUNK_TOKENS) / accounts.len();

        let system_chunks =
            prefixes.iter().find(|prefix| !prefix.is_marked).map_or(0, RetainedPrefix::chunk_count);
        let excess_chunks = if tokens_max == 0 { 0 } else { system_chunks.saturating_sub(chunks_max) };

        let mut admitted = Vec::new();
        for prefix in prefixes {
            let prefix_digests = &digests[..prefix.chunk_count()];
            let mut is_admitted = table.add(&account, chunks_max, prefix_digests, &prefix, now);
            if !is_admitted {
                // Expired chunks count until they are removed.
                table.sweep(now);
                is_admitted = table.add(&account, chunks_max, prefix_digests, &prefix, now);
            }

            let kind = if prefix.is_marked { "marked" } else { "unmarked" };
            let result = if is_admitted { "retained" } else { "over_budget" };
            metrics::counter!("hearth_gateway_retentions_total", "kind" => kind, "result" => result)
                .increment(1);
            if is_admitted {
                admitted.push(prefix);
            }
        }
        admitted.sort_by_key(|prefix| prefix.tokens);
        Retention { prefixes: admitted, excess_tokens: excess_chunks * CHUNK_TOKENS, digests }
    }

    /// Returns a prompt's chunk digests. Each covers the `scope` and all tokens up to the chunk's end.
    fn chunk_digests(&self, scope: impl Hash, tokens: &[u32]) -> Vec<u64> {
        let mut digests = Vec::with_capacity(tokens.len().div_ceil(CHUNK_TOKENS));
        let mut digest = self.hasher.hash_one(scope);
        for chunk in tokens.chunks(CHUNK_TOKENS) {
            digest = self.hasher.hash_one((digest, chunk));
            digests.push(digest);
        }
        digests
    }

    /// Restarts the duration for which each admitted prefix counts against its budget. Call it when the response ends,
    /// because the engine restarts the retention in the store at that time. The chunks from the token `demoted_from` on no
    /// longer count, because a demotion ends their retention.
    pub fn renew(&self, retention: &Retention, demoted_from: Option<usize>) {
        let mut table = self.table.lock();
        let now = Instant::now();
        for prefix in &retention.prefixes {
            let until = now + prefix.duration;
            for digest in &retention.digests[..prefix.chunk_count()] {
                if let Some(chunk) = table.chunks.get_mut(digest) {
                    chunk.until = chunk.until.max(until);
                }
            }
        }
        if let Some(first_token) = demoted_from {
            for digest in retention.digests.iter().skip(first_token.div_ceil(CHUNK_TOKENS)) {
                table.chunks.remove(digest);
            }
        }
    }
}

/// Returns the number of references to a counter besides the one from its account in the table: one per chunk that the
/// account pays for, and one per account clone.
fn count_clones(counter: &ChunkCounter) -> usize {
    Arc::strong_count(counter) - 1
}

impl RetainedPrefix {
    fn chunk_count(&self) -> usize {
        self.tokens.div_ceil(CHUNK_TOKENS)
    }
}

impl Account {
    /// Returns the counter to which the new chunks of a prefix are added.
    fn counter_for(&self, prefix: &RetainedPrefix) -> &ChunkCounter {
        if prefix.is_marked { &self.marked } else { &self.unmarked }
    }
}

impl RetainedChunk {
    /// Whether this chunk can be retained for a `prefix` up to the time `until` without a new charge to the `account`.
    /// That is the case if the chunk is retained that long anyway, or if the account pays for it already. An unmarked
    /// chunk is charged again when a client marks it.
    fn is_paid(&self, account: &Account, prefix: &RetainedPrefix, until: Instant) -> bool {
        // Tenants with the same salt share chunks. The tenant that has asked for the latest expiry pays for them.
        self.until >= until
            || Arc::ptr_eq(&self.counter, account.counter_for(prefix))
            || Arc::ptr_eq(&self.counter, &account.marked)
    }
}

impl ChunkTable {
    /// Charges the chunks of a `prefix`, which have these `digests`, to an `account`, and extends their retention.
    /// Returns `false` and changes nothing if the account would then have more than `chunks_max` chunks.
    ///
    /// `account` must be the only clone of the account in the table, because chunks are counted by reference counts.
    fn add(
        &mut self,
        account: &Account,
        chunks_max: usize,
        digests: &[u64],
        prefix: &RetainedPrefix,
        now: Instant,
    ) -> bool {
        let until = now + prefix.duration;
        let existing_chunks = digests.iter().filter_map(|digest| self.chunks.get(digest));
        let paid_count = existing_chunks.filter(|chunk| chunk.is_paid(account, prefix, until)).count();
        let new_count = digests.len() - paid_count;

        // One clone of each counter belongs to `account`, and the others to chunks.
        let marked_count = count_clones(&account.marked) - 1;
        let unmarked_count = count_clones(&account.unmarked) - 1;
        // Unmarked chunks do not keep a marked prefix out.
        let used_count = if prefix.is_marked { marked_count } else { marked_count + unmarked_count };
        if new_count > 0 && used_count + new_count > chunks_max {
            return false;
        }

        for digest in digests {
            if let Some(chunk) = self.chunks.get_mut(digest)
                && chunk.is_paid(account, prefix, until)
            {
                chunk.until = chunk.until.max(until);
                chunk.duration = chunk.duration.max(prefix.duration);
            } else {
                let counter = Arc::clone(account.counter_for(prefix));
                self.chunks.insert(*digest, RetainedChunk { until, duration: prefix.duration, counter });
            }
        }
        true
    }

    /// Restarts the duration of a prompt's leading retained chunks.
    fn record_use(&mut self, digests: &[u64], now: Instant) {
        for digest in digests {
            let Some(chunk) = self.chunks.get_mut(digest).filter(|chunk| chunk.until > now) else { return };
            chunk.until = chunk.until.max(now + chunk.duration);
        }
    }

    /// Removes the expired chunks, which frees their part of the budgets. Does nothing during the pause after the
    /// previous sweep.
    fn sweep(&mut self, now: Instant) {
        if self.next_sweep.is_some_and(|next_sweep| now < next_sweep) {
            return;
        }
        self.chunks.retain(|_, chunk| chunk.until > now);
        // A sweep holds the lock that all tenants share, so the pause limits its time share.
        let sweep_time = now.elapsed();
        self.next_sweep = Some(now + SWEEP_PAUSE_FACTOR * sweep_time);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_use_without_a_marker_extends_the_charge_and_a_demotion_ends_it() {
        let budgets = RetentionBudgets::default();
        let duration = Duration::from_secs(600);
        let prefix = RetainedPrefix { tokens: 2 * CHUNK_TOKENS, duration, is_marked: true };
        let admit = |token, prefixes| {
            budgets.admit("a", "m", prefix.tokens, "", &[token; 2 * CHUNK_TOKENS], prefixes)
        };
        admit(1, vec![prefix]);
        let used_at = Instant::now();
        let retention = admit(1, Vec::new());
        assert!(budgets.table.lock().chunks.values().all(|chunk| chunk.until >= used_at + duration));

        assert!(admit(2, vec![prefix]).prefixes.is_empty());
        budgets.renew(&retention, Some(0));
        assert_eq!(admit(2, vec![prefix]).prefixes, [prefix]);
    }

    #[test]
    fn a_system_prompt_larger_than_the_whole_budget_is_reported() {
        let excess_chunks = |chunks_max: usize| {
            let tokens = [1; 3 * CHUNK_TOKENS];
            let duration = Duration::from_secs(600);
            let prefix = RetainedPrefix { tokens: tokens.len(), duration, is_marked: false };
            let budgets = RetentionBudgets::default();
            budgets.admit("a", "m", chunks_max * CHUNK_TOKENS, "", &tokens, vec![prefix]).excess_tokens
                / CHUNK_TOKENS
        };
        assert_eq!([0, 1, 2, 3].map(excess_chunks), [0, 2, 1, 0]);
    }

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
            let admitted = budgets.admit(tenant, "m", 5 * CHUNK_TOKENS, "", &tokens, vec![prefix]).prefixes;
            assert_eq!(!admitted.is_empty(), is_admitted, "{reason}");
        }
    }
}
