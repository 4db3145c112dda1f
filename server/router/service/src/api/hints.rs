//! The `HintPrompt` call: retention, demotion, refresh and prefetch of a prompt's blocks, without its engine.
//!
//! The router computes the keys, and responds immediately. A task then passes the hint to the nodes that store the blocks.
//! Hints are optional, so any that the router has not yet applied are lost when it stops.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use hearth_cluster::{Cluster, ReplicaLocation};
use hearth_proto::limits::RAISED_PRIORITY_MS_MAX;
use hearth_proto::router::{
    HintPromptRequest, HintPromptResponse, PrefetchHint, RetainedPrefix, WaitingHint,
};
use hearth_proto::v1::PrefetchOutcome;
use hearth_proto::{BlockKey, NamespaceId, NodeId, Priority, Retention, Tier, TraceId, TraceParent};
use hearth_router::stored::{PromptKeys, SeriesBlocks};
use metrics::counter;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::Placer;
use super::chain::ChainQuery;
use super::lookup_result::LookupResult;
use super::stored::LayoutLookup;
use crate::error::ApiError;
use crate::node::{HintTarget, LocalNode, PrefetchCall, block_ids};
use crate::tenancy::NamespaceBudget;

/// Time for which a hint waits for its blocks, or a prefetch runs. An engine saves a prompt within seconds.
const HINT_TIMEOUT: Duration = Duration::from_secs(60);
/// First pause of a hint that waits for its blocks. Each further pause is twice as long.
const FIRST_PAUSE: Duration = Duration::from_millis(100);
/// Time after the last segment of a prompt by which its snapshots are stored too.
const LAST_PAUSE: Duration = Duration::from_secs(1);
/// Memory limit for the keys in pending hints: enough for 4,000 prompts of 128,000 tokens (INV-BOUND).
const KEYS_BYTES_MAX: usize = 256 << 20;
/// Memory of a hint's task without its keys.
const TASK_BYTES: usize = 4 << 10;
/// Limit of the retained prefixes in a request, as in the hints that engines read.
const PREFIXES_MAX: usize = 64;

/// Handles `HintPrompt`, and owns the tasks that apply hints.
pub(crate) struct Hinter {
    node: Arc<LocalNode>,
    placer: Arc<Placer>,
    memory: NamespaceBudget,
    threads: Handle,
    stop: CancellationToken,
}

/// A retention or a demotion of blocks.
struct RetentionChange {
    namespace: NamespaceId,
    blocks: SeriesBlocks,
    /// `None` for a demotion.
    retention: Option<Retention>,
}

/// The blocks of a prefetch.
struct Prefetch {
    namespace: NamespaceId,
    series: Vec<SeriesBlocks>,
    /// The worker's local node. If it is unknown, each block is loaded into memory on a node that has it.
    destination: Option<NodeId>,
}

impl Hinter {
    /// Creates a hinter whose tasks run on `threads` until `stop` is cancelled.
    pub(crate) fn new(
        node: Arc<LocalNode>,
        placer: Arc<Placer>,
        threads: Handle,
        stop: CancellationToken,
    ) -> Self {
        Self { node, placer, memory: NamespaceBudget::new(KEYS_BYTES_MAX), threads, stop }
    }

    /// Handles `HintPrompt`. A rejected request has no effect on any block.
    pub(crate) fn hint(
        &self,
        namespace: NamespaceId,
        request: &HintPromptRequest,
    ) -> Result<HintPromptResponse, ApiError> {
        let answer = self.start(namespace, request);
        let result = match &answer {
            Ok(_) => "accepted",
            Err(ApiError::TooManyHints) => "over_budget",
            Err(_) => "refused",
        };
        counter!("hearth_router_hints_total", "result" => result).increment(1);
        answer
    }

    fn start(
        &self,
        namespace: NamespaceId,
        request: &HintPromptRequest,
    ) -> Result<HintPromptResponse, ApiError> {
        let chain_query = ChainQuery::parse(namespace, request.chain.as_ref())?;
        if chain_query.prompt_tokens().is_none() {
            return Err(ApiError::Missing("`chain.token_ids`"));
        }
        let retentions = parse_retentions(&request.retain)?;

        self.placer.lookup.with_result(&chain_query, |lookup| {
            let stored_tokens = lookup.store.best().map_or(0, |stored| stored.prefix.tokens());
            let mut response = HintPromptResponse { stored_tokens, ..HintPromptResponse::default() };

            let mut changes = Vec::new();
            for keys in keys_in_all_layouts(&lookup)? {
                changes.extend(rank_changes(namespace, keys, &retentions, request.demote_from));
            }
            let mut prefetch = None;
            if let Some(hint) = &request.prefetch {
                prefetch = self.plan_prefetch(hint, &chain_query, &lookup, &mut response)?;
            }
            let mut used = Vec::new();
            if let Some(WaitingHint { is_next }) = request.waiting {
                used = loadable_blocks(&lookup);
                if is_next {
                    prefetch.get_or_insert_with(|| Prefetch {
                        namespace,
                        series: loadable_blocks(&lookup),
                        destination: None,
                    });
                }
            }
            self.spawn(namespace, changes, used, prefetch)?;
            Ok(response)
        })
    }

    /// Chooses the worker for a prefetch, and writes it into the `response`. Returns `None` if the keys of that worker's
    /// layout are unknown.
    fn plan_prefetch(
        &self,
        hint: &PrefetchHint,
        chain_query: &ChainQuery<'_>,
        lookup: &LookupResult<'_>,
        response: &mut HintPromptResponse,
    ) -> Result<Option<Prefetch>, ApiError> {
        let worker = self.placer.expect_request(hint, chain_query, lookup)?;
        worker.instance().clone_into(&mut response.instance);
        response.dp_rank = worker.dp_rank();

        let (destination, layout) = lookup.store.layout_of_worker(worker.instance(), worker.dp_rank());
        let Some(LayoutLookup { segments: Ok(stored), token_bytes, .. }) = layout else { return Ok(None) };
        let Some(keys) = &stored.prompt_keys else { return Ok(None) };

        // A longer prefetch would evict the blocks that it has just loaded. Each node checks only its own part.
        let mut tokens = stored.prefix.tokens();
        let record = destination.and_then(|id| self.node.cluster()?.node(id));
        if let Some(record) = record
            && let Some(fitting_tokens) = (record.host_capacity_bytes / 2).checked_div(*token_bytes)
        {
            tokens = tokens.min(u32::try_from(fitting_tokens).unwrap_or(u32::MAX));
        }

        let segment_tokens = stored.prefix.segment_tokens();
        let segments = stored.replicas.iter().take((tokens / segment_tokens) as usize);
        let absent_count = segments.filter(|replicas| !is_in_memory(replicas, destination)).count();
        response.prefetched_tokens = absent_count as u32 * segment_tokens;
        Ok(Some(Prefetch { namespace: chain_query.namespace, series: keys.loaded_for(tokens), destination }))
    }

    /// Starts the task that applies one request's hints, and marks the blocks in `used` as used. Fails if too many hints are
    /// in progress.
    fn spawn(
        &self,
        namespace: NamespaceId,
        changes: Vec<RetentionChange>,
        used: Vec<SeriesBlocks>,
        prefetch: Option<Prefetch>,
    ) -> Result<(), ApiError> {
        let changed = changes.iter().map(|change| &change.blocks);
        let prefetched = prefetch.iter().flat_map(|prefetch| &prefetch.series);
        let key_count: usize =
            changed.chain(&used).chain(prefetched).map(|blocks| blocks.keys.capacity()).sum();
        let size_bytes = TASK_BYTES + key_count * size_of::<BlockKey>();
        let memory = self.memory.try_acquire(namespace, size_bytes).ok_or(ApiError::TooManyHints)?;

        let node = Arc::clone(&self.node);
        self.threads.spawn(self.stop.clone().run_until_cancelled_owned(async move {
            let _memory = memory;
            let (Some(cluster), Some(target)) = (node.cluster(), node.hint_target()) else { return };
            let deadline = Instant::now() + HINT_TIMEOUT;
            let trace_id = TraceId(uuid::Uuid::new_v4().into_bytes());
            let trace = TraceParent { trace_id, span_id: TraceParent::NO_SPAN, is_sampled: false };
            for blocks in &used {
                for batch in blocks.keys.chunks(blocks.batch_len()) {
                    target.mark_used(block_ids(namespace, &blocks.parts_of(batch)), trace);
                }
            }
            let prefetching = async {
                if let Some(prefetch) = &prefetch {
                    prefetch.run(cluster, target, trace, deadline).await;
                }
            };
            let changing = change_ranks(changes, cluster, target);
            let work = futures::future::join(prefetching, changing);
            let _may_be_late = tokio::time::timeout_at(deadline, work).await;
        }));
        Ok(())
    }
}

/// Validates a request's retained prefixes, and returns each one's end position and retention.
fn parse_retentions(prefixes: &[RetainedPrefix]) -> Result<Vec<(u32, Retention)>, ApiError> {
    if prefixes.len() > PREFIXES_MAX {
        let given = prefixes.len() as u64;
        return Err(ApiError::OutOfRange { what: "the length of `retain`", given, max: PREFIXES_MAX as u64 });
    }
    if !prefixes.is_sorted_by_key(|prefix| prefix.tokens) {
        return Err(ApiError::UnorderedPrefixes);
    }

    let mut retentions = Vec::new();
    for prefix in prefixes {
        if prefix.priority == 0 {
            return Err(ApiError::Missing("`priority` of a retained prefix"));
        }
        let priority = Priority::new(u8::try_from(prefix.priority).unwrap_or(u8::MAX))?;
        let duration_ms = match prefix.duration_ms {
            0 => RAISED_PRIORITY_MS_MAX,
            duration_ms => duration_ms.min(RAISED_PRIORITY_MS_MAX),
        };
        retentions.push((prefix.tokens, Retention { priority, duration_ms: Some(duration_ms) }));
    }
    Ok(retentions)
}

/// Returns the keys of a prompt in each searched layout. Fails with the cause if they are known in none.
fn keys_in_all_layouts<'a>(lookup: &LookupResult<'a>) -> Result<Vec<&'a PromptKeys>, ApiError> {
    let mut all_keys = Vec::new();
    let mut problem = "no engine of this model has used Hearth yet";
    for layout in &lookup.store.layouts {
        match &layout.segments {
            Ok(stored) => all_keys.extend(&stored.prompt_keys),
            Err(cause) => problem = cause,
        }
    }
    if all_keys.is_empty() {
        return Err(ApiError::UnknownKeys(problem.to_owned()));
    }
    Ok(all_keys)
}

/// Returns the blocks that an engine would load for a prompt, in the layout that has most of it.
fn loadable_blocks(lookup: &LookupResult<'_>) -> Vec<SeriesBlocks> {
    let Some(stored) = lookup.store.best() else { return Vec::new() };
    stored.prompt_keys.as_ref().map(|keys| keys.loaded_for(stored.prefix.tokens())).unwrap_or_default()
}

/// Returns the eviction rank changes for a prompt in one layout. `retentions` lists the prefix ends in ascending order.
fn rank_changes(
    namespace: NamespaceId,
    keys: &PromptKeys,
    retentions: &[(u32, Retention)],
    demote_from: Option<u32>,
) -> Vec<RetentionChange> {
    let mut changes = Vec::new();
    let mut start = 0;
    for &(end, retention) in retentions {
        let end = end.min(demote_from.unwrap_or(u32::MAX));
        for blocks in keys.ending_in(&(start..end)) {
            changes.push(RetentionChange { namespace, blocks, retention: Some(retention) });
        }
        start = end;
    }
    if let Some(first_token) = demote_from {
        for blocks in keys.beginning_from(first_token) {
            changes.push(RetentionChange { namespace, blocks, retention: None });
        }
    }
    changes.retain(|change| !change.blocks.keys.is_empty());
    changes
}

/// Applies changes to their blocks as these appear in the directory, until all segments have appeared.
async fn change_ranks(changes: Vec<RetentionChange>, cluster: &Cluster, target: &dyn HintTarget) {
    let mut pause = FIRST_PAUSE;
    let mut changed_count = 0;
    let mut is_last_round = false;
    loop {
        let stored: Vec<Vec<BlockKey>> = changes.iter().map(|change| change.stored_keys(cluster)).collect();
        let stored_count = stored.iter().map(Vec::len).sum();
        if stored_count != changed_count {
            // A retention counts as a use. The start of a prompt must not become older than its end, so it is changed
            // last, and again whenever later blocks have appeared.
            for (change, keys) in changes.iter().zip(&stored).rev() {
                change.apply(keys, target).await;
            }
            changed_count = stored_count;
        }

        let mut lacks_segments = false;
        let mut lacks_snapshots = false;
        for (change, keys) in changes.iter().zip(stored) {
            let is_incomplete = keys.len() < change.blocks.keys.len();
            lacks_segments |= is_incomplete && !change.blocks.is_checkpoint;
            lacks_snapshots |= is_incomplete && change.blocks.is_checkpoint;
        }
        if is_last_round || !(lacks_segments || lacks_snapshots) {
            return;
        }
        // Most snapshots are never stored. The others follow their segments closely, so they get one more round.
        is_last_round = !lacks_segments;
        tokio::time::sleep(if is_last_round { LAST_PAUSE } else { pause }).await;
        pause *= 2;
    }
}

impl RetentionChange {
    /// Returns the keys of the blocks whose parts are all stored, from the end of the prompt to its start.
    ///
    /// An engine's ranks save at different times. A part that arrived after the change would keep its old eviction rank, and
    /// its eviction would remove the whole block.
    fn stored_keys(&self, cluster: &Cluster) -> Vec<BlockKey> {
        let are_stored = |parts: &[BlockKey]| -> Vec<bool> {
            let replicas = cluster.lookup(self.namespace, parts).replicas;
            replicas.iter().map(|replicas| !replicas.is_empty()).collect()
        };
        // Most snapshots are never stored, which their first part shows already.
        let begun = self.blocks.keys.iter().zip(are_stored(&self.blocks.first_parts()));
        let mut keys: Vec<BlockKey> =
            begun.filter(|(_, is_stored)| *is_stored).map(|(key, _)| *key).collect();
        keys.retain(|key| !are_stored(&self.blocks.parts_of(&[*key])).contains(&false));
        keys.reverse();
        keys
    }

    /// Applies the change to all parts of the blocks in `keys`.
    async fn apply(&self, keys: &[BlockKey], target: &dyn HintTarget) {
        for batch in keys.chunks(self.blocks.batch_len()) {
            let parts = block_ids(self.namespace, &self.blocks.parts_of(batch));
            match self.retention {
                Some(retention) => target.retain(parts, retention).await,
                None => target.demote(parts).await,
            }
        }
    }
}

impl Prefetch {
    /// Asks the nodes with the blocks to bring them into memory, in the order of the prompt.
    async fn run(&self, cluster: &Cluster, target: &dyn HintTarget, trace: TraceParent, deadline: Instant) {
        for blocks in &self.series {
            for batch in blocks.keys.chunks(blocks.batch_len()) {
                let mut calls = Vec::new();
                for (source, keys) in self.group_by_source(cluster, &blocks.parts_of(batch)) {
                    let destination = self.destination.unwrap_or(source);
                    let call = PrefetchCall {
                        namespace: self.namespace,
                        source,
                        keys,
                        destination,
                        trace,
                        deadline,
                    };
                    calls.push(target.prefetch(call));
                }
                for outcomes in join_all(calls).await {
                    count_outcomes(&outcomes);
                }
            }
        }
    }

    /// Returns the stored blocks among `keys` by the node from which they are cheapest: the destination if possible, and
    /// otherwise a node with the fastest tier.
    fn group_by_source(&self, cluster: &Cluster, keys: &[BlockKey]) -> BTreeMap<NodeId, Vec<BlockKey>> {
        let mut replicas = cluster.lookup(self.namespace, keys).replicas;
        replicas.mark_remote(|id| cluster.node(id).is_some_and(|node| node.is_cold));
        let mut by_source: BTreeMap<NodeId, Vec<BlockKey>> = BTreeMap::new();
        for (&key, replicas) in keys.iter().zip(replicas.iter()) {
            let cost = |replica: &&ReplicaLocation| (Some(replica.node) != self.destination, replica.tier);
            if let Some(source) = replicas.iter().min_by_key(cost) {
                by_source.entry(source.node).or_default().push(key);
            }
        }
        by_source
    }
}

/// Returns whether a block is in memory on `node`, or on any node if `node` is `None`.
fn is_in_memory(replicas: &[ReplicaLocation], node: Option<NodeId>) -> bool {
    replicas.iter().any(|replica| replica.tier == Tier::Host && node.is_none_or(|node| node == replica.node))
}

fn count_outcomes(outcomes: &[PrefetchOutcome]) {
    for outcome in outcomes {
        let result = match outcome {
            PrefetchOutcome::Ready => "ready",
            PrefetchOutcome::NotStored => "not_stored",
            PrefetchOutcome::Full => "full",
            PrefetchOutcome::Failed | PrefetchOutcome::Unspecified => "failed",
        };
        counter!("hearth_router_prefetched_blocks_total", "result" => result).increment(1);
    }
}
