//! Recent router usage, for the console: prefixes, sessions, and the latest miss for each reason.
//!
//! Prefixes and sessions have too many distinct names to be metric labels. The tables are bounded, and are cleared when
//! another node becomes the router.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use hearth_proto::NamespaceId;
use hearth_proto::router::{Chain, Miss, MissReason, PlacePromptRequest, PlacePromptResponse};
use hearth_router::catalog::PartitionKey;
use hearth_router::catalog::hashes::{local_hashes, sequence_hashes};
use hearth_router::workers::session_id;
use parking_lot::Mutex;
use prost::Message;
use serde::Serialize;

use crate::node::LocalNode;
use crate::tenancy::partition_names::served_name;

/// Maximum number of rows in a usage table. The limit is small because each request searches all rows.
const ROWS_MAX: usize = 256;
/// Maximum rows that a report includes from each usage table.
const REPORTED_ROWS_MAX: usize = 20;
/// Time without a request after which a row expires, so that the tables show recent use. It also limits how long the
/// prompt of an example stays in memory.
const ROW_LIFETIME_MS: u64 = 600_000;
/// Session names are truncated to this many characters.
const SESSION_CHARS_MAX: usize = 128;
/// Maximum average number of tokens per request that are hashed again for the usage tables. Hashing this many takes
/// about ten microseconds.
const HASHED_TOKENS_MEAN_MAX: usize = 8_192;
/// Shortest time between two examples of one reason, because each one copies a chain.
const EXAMPLE_INTERVAL_MS: u64 = 1_000;
/// Largest encoded chain of an example: about 300,000 tokens.
const EXAMPLE_BYTES_MAX: usize = 1 << 20;

/// Owns the usage tables, and records served lookups and placements in them.
pub(crate) struct RecentUsage {
    tables: Mutex<UsageTables>,
    node: Arc<LocalNode>,
}

/// The tables of a router.
#[derive(Default)]
struct UsageTables {
    prefixes: TopTable<PrefixUsage>,
    sessions: TopTable<SessionUsage>,
    examples: BTreeMap<MissReason, MissExample>,
    unretained: Option<UnretainedPrompt>,
}

/// A system prompt that exceeds the retention budget of a gateway.
struct UnretainedPrompt {
    model: String,
    excess_tokens: u32,
    at_ms: u64,
}

/// The usage tables' contents and the engines' state. Times are on the router's clock.
#[derive(Serialize)]
pub struct UsageReport {
    now_ms: u64,
    prefixes: Vec<UsageRow<PrefixUsage>>,
    sessions: Vec<UsageRow<SessionUsage>>,
    misses: Vec<MissExample>,
    /// Registered workers of each model.
    workers: BTreeMap<String, usize>,
}

/// The longest cached prefix that requests have found.
#[derive(Clone, Serialize)]
struct PrefixUsage {
    model: String,
    /// Sequence hash of the last block. It is text, because JavaScript rounds large numbers.
    hash: String,
    tokens: u64,
}

#[derive(Clone, Default, Serialize)]
struct SessionUsage {
    name: String,
    model: String,
    /// The instance of the latest request.
    instance: String,
    cached_tokens: u64,
    new_tokens: u64,
}

#[derive(Clone, Serialize)]
struct MissExample {
    model: String,
    at_ms: u64,
    miss: Miss,
    /// The chain may contain a prompt, so it never leaves the node.
    #[serde(skip)]
    chain: Option<Arc<Chain>>,
    #[serde(skip)]
    namespace: NamespaceId,
}

impl SessionUsage {
    fn new(session: &str, model: String) -> Self {
        Self { name: session.chars().take(SESSION_CHARS_MAX).collect(), model, ..Self::default() }
    }
}

impl UsageTables {
    /// Keeps a miss and its chain as the console's example for this reason of misses, unless the current example is
    /// younger than `EXAMPLE_INTERVAL_MS`. A chain that is too large is left out.
    fn record_miss(
        &mut self,
        miss: &Miss,
        chain: &Chain,
        namespace: NamespaceId,
        model: String,
        now_ms: u64,
    ) {
        if let Some(current) = self.examples.get(&miss.reason())
            && now_ms < current.at_ms + EXAMPLE_INTERVAL_MS
        {
            return;
        }
        let chain =
            if chain.encoded_len() <= EXAMPLE_BYTES_MAX { Some(Arc::new(chain.clone())) } else { None };
        let example = MissExample { model, at_ms: now_ms, miss: miss.clone(), chain, namespace };
        self.examples.insert(miss.reason(), example);
    }
}

impl RecentUsage {
    pub(crate) fn new(node: Arc<LocalNode>) -> Self {
        Self { tables: Mutex::default(), node }
    }

    pub(crate) fn clear(&self) {
        *self.tables.lock() = UsageTables::default();
    }

    /// Describes the latest system prompt that has exceeded a retention budget, unless it has expired like a row.
    pub(crate) fn unretained_prompt(&self) -> Option<String> {
        let tables = self.tables.lock();
        let UnretainedPrompt { model, excess_tokens, at_ms } = tables.unretained.as_ref()?;
        let is_recent = self.node.clock.now_ms() < at_ms + ROW_LIFETIME_MS;
        is_recent.then(|| format!("one of {model:?} exceeds the budget by {excess_tokens} tokens"))
    }

    /// Adds a completed placement to the tables that the console shows: its cached prefix, its miss, and its session's
    /// tokens. A dry run is ignored.
    pub(crate) fn record_placement(
        &self,
        request: &PlacePromptRequest,
        partition: &PartitionKey,
        placed: &PlacePromptResponse,
    ) {
        if request.dry_run {
            return;
        }
        self.record_chain(request.chain.as_ref(), partition, placed.miss.as_ref());
        let excess_tokens = request.tokens_over_retention_budget;
        if excess_tokens > 0 {
            let model = self.model_of(partition);
            self.tables.lock().unretained =
                Some(UnretainedPrompt { model, excess_tokens, at_ms: self.node.clock.now_ms() });
        }

        let Some(plan) = &placed.plan else { return };
        if request.session.is_empty() {
            return;
        }
        let key = session_id(partition, &request.session);
        let now_ms = self.node.clock.now_ms();
        let mut tables = self.tables.lock();
        let row = tables
            .sessions
            .count(key, 1, now_ms, || SessionUsage::new(&request.session, self.model_of(partition)));
        // The least recently used session is replaced first.
        row.rank = now_ms;
        row.value.instance.clone_from(&placed.instance);
        row.value.cached_tokens += u64::from(plan.cached_tokens);
        row.value.new_tokens += u64::from(plan.new_tokens);
    }

    /// Adds a completed lookup or placement to the tables that the console shows. Counts a use of the chain's cached prefix,
    /// which ends at `miss`, and keeps the miss as an example.
    pub(crate) fn record_chain(&self, chain: Option<&Chain>, partition: &PartitionKey, miss: Option<&Miss>) {
        let Some(chain) = chain else { return };
        let model = self.model_of(partition);
        let now_ms = self.node.clock.now_ms();

        // Hashing a long prompt again is expensive. Such a prompt is therefore hashed only with a probability of 1 in
        // `weight`, and then counts as `weight` requests.
        let weight = chain.token_ids.len().div_ceil(HASHED_TOKENS_MEAN_MAX).max(1) as u64;
        let random_number = RandomState::new().hash_one(now_ms);
        let is_sampled = random_number.is_multiple_of(weight);
        let cached_blocks_max = miss.map_or(usize::MAX, |miss| miss.block as usize);
        let cached_prefix = if is_sampled { last_block(chain, partition, cached_blocks_max) } else { None };

        let mut tables = self.tables.lock();
        if let Some((hash, blocks)) = cached_prefix {
            // Equal tokens have equal hashes in all models, so the key also contains a hash of the model and the tenant.
            let key = hash ^ session_id(partition, "");
            let tokens = blocks as u64 * u64::from(partition.block_size());
            tables.prefixes.count(key, weight, now_ms, || PrefixUsage {
                model: model.clone(),
                hash: format!("{hash:#018x}"),
                tokens,
            });
        }
        if let Some(miss) = miss {
            tables.record_miss(miss, chain, partition.namespace(), model, now_ms);
        }
    }

    /// Returns the most used prefixes, the latest sessions and misses, and the number of workers. `partitions` has the
    /// partition of each registered worker.
    pub(crate) fn report(&self, partitions: impl Iterator<Item = PartitionKey>) -> UsageReport {
        let mut workers = BTreeMap::new();
        for partition in partitions {
            *workers.entry(self.model_of(&partition)).or_default() += 1;
        }
        let now_ms = self.node.clock.now_ms();
        let tables = self.tables.lock();
        UsageReport {
            now_ms,
            prefixes: tables.prefixes.top(now_ms, |row| row.requests),
            sessions: tables.sessions.top(now_ms, |row| row.last_ms),
            misses: tables.examples.values().cloned().collect(),
            workers,
        }
    }

    /// Returns the namespace and the chain of the latest miss with this reason; `None` if the chain has expired or was too
    /// large to keep.
    pub(crate) fn latest_miss(&self, reason: MissReason) -> Option<(NamespaceId, Arc<Chain>)> {
        let tables = self.tables.lock();
        let example = tables.examples.get(&reason)?;
        Some((example.namespace, example.chain.clone()?))
    }

    /// Drops the examples that have expired or whose namespace is deleted, so that no prompt stays in memory for long.
    pub(crate) fn expire_miss_examples(&self) {
        let now_ms = self.node.clock.now_ms();
        self.tables.lock().examples.retain(|_, example| {
            now_ms < example.at_ms + ROW_LIFETIME_MS && self.node.has_namespace(example.namespace)
        });
    }

    /// Returns the name under which the console shows the model of a partition.
    fn model_of(&self, partition: &PartitionKey) -> String {
        self.node.display_name(partition.namespace(), served_name(partition))
    }
}

/// Returns the sequence hash of the last block among the first `blocks_max` blocks of a chain, and the block count up to that
/// point. That hash identifies the whole prefix. Returns `None` if the prefix has no complete block.
fn last_block(chain: &Chain, partition: &PartitionKey, blocks_max: usize) -> Option<(u64, usize)> {
    let block_size = partition.block_size();
    let computed_hashes;
    let hashes = if !chain.seq_hashes.is_empty() {
        truncated(&chain.seq_hashes, blocks_max)
    } else if !chain.block_hashes.is_empty() {
        computed_hashes = sequence_hashes(truncated(&chain.block_hashes, blocks_max));
        &computed_hashes
    } else {
        let tokens = truncated(&chain.token_ids, blocks_max.saturating_mul(block_size as usize));
        let block_hashes = local_hashes(tokens, block_size, partition.lora(), Some(&chain.cache_salt));
        computed_hashes = sequence_hashes(&block_hashes);
        &computed_hashes
    };
    let last_hash = *hashes.last()?;
    Some((last_hash, hashes.len()))
}

/// Returns the first `len_max` values, or all if there are fewer.
fn truncated<T>(values: &[T], len_max: usize) -> &[T] {
    &values[..values.len().min(len_max)]
}

/// A bounded table in which a new row replaces an expired one, or else the one with the lowest rank.
///
/// The new row inherits that rank, so a key that becomes frequent stays among keys that were frequent before.
///
/// *Source*: Space-Saving; Metwally, Agrawal and El Abbadi, ICDT 2005.
struct TopTable<T>(Vec<UsageRow<T>>);

#[derive(Clone, Serialize)]
struct UsageRow<T> {
    #[serde(skip)]
    key: u64,
    #[serde(skip)]
    rank: u64,
    /// Requests since the row entered the table.
    requests: u64,
    last_ms: u64,
    #[serde(flatten)]
    value: T,
}

impl<T: Clone> TopTable<T> {
    /// Adds `weight` requests to the row of `key`, and returns that row. If the key has no row, `new_value` creates its
    /// value, and the new row may replace another one.
    fn count(
        &mut self,
        key: u64,
        weight: u64,
        now_ms: u64,
        new_value: impl FnOnce() -> T,
    ) -> &mut UsageRow<T> {
        let index = match self.0.iter().position(|row| row.key == key) {
            Some(index) => index,
            None => {
                let rank = self.make_space(now_ms);
                self.0.push(UsageRow { key, rank, requests: 0, last_ms: now_ms, value: new_value() });
                self.0.len() - 1
            }
        };

        let row = &mut self.0[index];
        row.rank += weight;
        row.requests += weight;
        row.last_ms = now_ms;
        row
    }

    /// If the table is full, removes an expired row, or else the row with the lowest rank. Returns the rank that the
    /// new row inherits, which is zero unless a current row was removed.
    fn make_space(&mut self, now_ms: u64) -> u64 {
        if self.0.len() < ROWS_MAX {
            return 0;
        }
        let ranks = self.0.iter().map(|row| if row.is_current(now_ms) { row.rank } else { 0 });
        let (index, lowest_rank) =
            ranks.enumerate().min_by_key(|(_, rank)| *rank).expect("the table is full");
        self.0.swap_remove(index);
        lowest_rank
    }

    /// Returns up to `REPORTED_ROWS_MAX` rows that have not expired, in descending order of the value that `order`
    /// returns.
    fn top(&self, now_ms: u64, order: impl Fn(&UsageRow<T>) -> u64) -> Vec<UsageRow<T>> {
        let mut rows: Vec<&UsageRow<T>> = self.0.iter().filter(|row| row.is_current(now_ms)).collect();
        rows.sort_by_key(|row| std::cmp::Reverse((order(row), row.last_ms)));
        rows.into_iter().take(REPORTED_ROWS_MAX).cloned().collect()
    }
}

impl<T> Default for TopTable<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T> UsageRow<T> {
    fn is_current(&self, now_ms: u64) -> bool {
        now_ms < self.last_ms + ROW_LIFETIME_MS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frequent_key_enters_a_full_table_among_unique_keys() {
        let mut table = TopTable::default();
        for key in (0..ROWS_MAX as u64).cycle().take(3 * ROWS_MAX) {
            table.count(key, 1, 0, || ());
        }
        for unique in 1_000..11_000 {
            table.count(unique, 1, 1, || ());
            if unique % 10 == 0 {
                table.count(u64::MAX, 1, 1, || ());
            }
        }
        assert_eq!(table.0.len(), ROWS_MAX);
        let top = table.top(1, |row| row.requests);
        assert_eq!((top.len(), top[0].key, top[0].requests), (REPORTED_ROWS_MAX, u64::MAX, 1_000));
        assert!(table.top(1 + ROW_LIFETIME_MS, |row| row.requests).is_empty());
    }

    #[test]
    fn prefix_has_one_hash_however_the_chain_is_named() {
        let partition = PartitionKey::new("m", "default", None, 4).expect("a key");
        let token_ids: Vec<u32> = (1..=14).collect();
        let block_hashes = local_hashes(&token_ids, 4, None, None);
        let seq_hashes = sequence_hashes(&block_hashes);
        let expected = [None, Some((seq_hashes[1], 2)), Some((seq_hashes[2], 3))];
        for chain in [
            Chain { token_ids, ..Chain::default() },
            Chain { block_hashes, ..Chain::default() },
            Chain { seq_hashes, ..Chain::default() },
        ] {
            assert_eq!([0, 2, usize::MAX].map(|blocks| last_block(&chain, &partition, blocks)), expected);
        }
    }
}
