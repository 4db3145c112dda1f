//! Directory lookups for a prompt, one per layout in which the model's engines store blocks.
//!
//! The router reads its local copy of the directory, so a lookup never waits. It reads only the caller's namespace
//! (INV-TENANT).

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hearth_cluster::{ChainReplicas, Cluster, ReplicaLocation};
use hearth_proto::router::{EngineAdapter, EngineLayout};
use hearth_proto::{BlockKey, NamespaceId, NodeId, v1};
use hearth_router::catalog::{Partition, StoredBlocks, WorkerKey};
use hearth_router::stored::{HashedPrompt, PromptKeys, StoredLayout, StoredPrefix};

use super::engines::layouts_of_model;
use crate::ingest::{EngineReports, ModelEngines, ReportingEngine, ServingEngines, decode_layout};
use crate::node::LocalNode;
use crate::tenancy::partition_names::DEFAULT_TENANT;

/// Limit of the layouts that one request is looked up in, because each one hashes the prompt.
const SEARCHED_LAYOUTS_MAX: usize = 4;

/// A prompt to look up in the store.
pub(crate) struct StoreQuery<'a> {
    pub(crate) namespace: NamespaceId,
    /// The served name, without an additional salt.
    pub(crate) model: &'a str,
    /// Whether the request selects the workers that were registered with an additional salt.
    pub(crate) has_additional_salt: bool,
    pub(crate) tenant: &'a str,
    pub(crate) lora: Option<&'a str>,
    /// Empty if the request has only hashes.
    pub(crate) tokens: &'a [u32],
    pub(crate) salt: Option<&'a str>,
    /// Whether to search layouts that no running engine uses, although others are in use.
    pub(crate) includes_unused: bool,
}

/// What the store has of a prompt.
#[derive(Default)]
pub(crate) struct StoreMatches {
    pub(super) layouts: Vec<LayoutLookup>,
    engines: ModelEngines,
    /// The running engines that have a name, ordered by that name and their rank.
    named: Vec<NamedEngine>,
    /// Position of an unnamed engine's layout. Any worker that is not in `named` may be that engine.
    unnamed_layout: Option<usize>,
    /// Whether only workers with KV events may serve the request. That is the case if it has an additional salt,
    /// because only the registrations of such workers name one.
    needs_events: bool,
}

/// A running engine that has a name.
struct NamedEngine {
    /// Its position in [`StoreMatches::engines`].
    position: usize,
    /// The node on its host.
    node: Option<NodeId>,
    /// Position of its layout in [`StoreMatches::layouts`]; `None` if that layout was not searched.
    layout: Option<usize>,
}

/// The result for one layout and adapter.
pub(super) struct LayoutLookup {
    pub(super) layout_id: Bytes,
    pub(super) block_tokens: u32,
    /// Stored bytes of a token; 0 if unknown.
    pub(super) token_bytes: u64,
    pub(super) is_in_use: bool,
    /// Whether its keys follow from tokens.
    has_known_hashes: bool,
    /// The error states why the keys are unknown.
    pub(super) segments: Result<StoredSegments, String>,
}

/// The segments of a prompt in one layout.
pub(super) struct StoredSegments {
    pub(super) prefix: StoredPrefix,
    pub(super) keys: Vec<BlockKey>,
    /// All the prompt's block keys; `None` if the request specified the segment keys.
    pub(super) prompt_keys: Option<PromptKeys>,
    pub(super) replicas: ChainReplicas,
    /// Upper bound for the age of the directory copy. `None` if it is unknown.
    pub(super) staleness: Option<Duration>,
}

/// What one worker can load.
#[derive(Clone, Copy, Default)]
pub(crate) struct WorkerStore<'a> {
    /// The node on its host.
    pub(crate) node: Option<NodeId>,
    pub(crate) prefix: Option<&'a StoredPrefix>,
}

/// A layout with the adapter of the request. Engines with equal values have the same keys for a prompt.
#[derive(Clone, Copy, PartialEq)]
struct KeySpace<'a> {
    /// Position among the registered layouts of the model.
    record: usize,
    adapter: Option<&'a EngineAdapter>,
}

/// Finds the blocks of a prompt that the nodes store.
pub(crate) struct StoreLookup {
    pub(crate) node: Arc<LocalNode>,
    pub(crate) reports: Arc<EngineReports>,
}

impl StoreLookup {
    /// Looks up a prompt in the directory, once for each combination of layout and adapter that the model's running engines
    /// use. The result also maps each engine to its layout, so that the caller can determine what a worker can load.
    ///
    /// Layouts without a running engine are searched only if the query asks for them, or if no layout is in use. The
    /// result is empty for any routing group but the default one, because only registered workers have another.
    pub(crate) fn find(&self, query: &StoreQuery<'_>) -> StoreMatches {
        let Some(cluster) = self.node.cluster() else { return StoreMatches::default() };
        if query.tenant != DEFAULT_TENANT {
            return StoreMatches::default();
        }
        let records = layouts_of_model(cluster, query.namespace, query.model);
        if records.is_empty() {
            return StoreMatches::default();
        }
        let engines = self.reports.engines_serving(query.namespace, query.model);

        // An engine reports an adapter only after loading it. Until then, it probably has the same one as the other
        // engines.
        let common_adapter = engines.iter().find_map(|engine| adapter_of(engine, query));
        let mut matches = StoreMatches {
            engines: Arc::clone(&engines),
            needs_events: query.has_additional_salt,
            ..StoreMatches::default()
        };
        let mut spaces = Vec::new();
        for (position, engine) in engines.iter().enumerate().filter(|(_, engine)| engine.is_listed) {
            let adapter = adapter_of(engine, query).or(common_adapter);
            let layout = match record_of(engine, &records) {
                Some(record) => find_or_add(&mut spaces, KeySpace { record, adapter }),
                None => None,
            };
            if engine.worker.is_some() {
                matches.named.push(NamedEngine { position, node: engine.node, layout });
            } else if matches.unnamed_layout.is_none() {
                matches.unnamed_layout = layout;
            }
        }

        // The layouts that no running engine uses follow those in use.
        let in_use_count = spaces.len();
        if in_use_count == 0 || query.includes_unused {
            for record in 0..records.len().min(SEARCHED_LAYOUTS_MAX) {
                find_or_add(&mut spaces, KeySpace { record, adapter: common_adapter });
            }
        }

        for (position, space) in spaces.iter().enumerate() {
            let layout = decode_layout(&records[space.record]).unwrap_or_default();
            let is_in_use = position < in_use_count;
            matches.layouts.push(LayoutLookup::of(cluster, &layout, space.adapter, query, is_in_use));
        }
        matches
    }

    /// Returns the reporting engines that serve the model of a query. Those have no tenant and no additional salt.
    pub(crate) fn serving_engines(&self, query: &StoreQuery<'_>) -> ServingEngines {
        if query.tenant != DEFAULT_TENANT || query.has_additional_salt {
            return ServingEngines::default();
        }
        ServingEngines(self.reports.engines_serving(query.namespace, query.model))
    }

    /// Returns the served names of a namespace.
    pub(crate) fn served_names(&self, namespace: NamespaceId) -> Vec<String> {
        let Some(cluster) = self.node.cluster() else { return Vec::new() };
        let records = cluster.layouts(namespace);
        let mut names: Vec<String> = records.iter().flat_map(|record| record.models.clone()).collect();
        names.sort_unstable();
        names.dedup();
        names
    }
}

impl StoreMatches {
    /// Looks up keys that the request itself has stated, one for each block. The result assumes that every worker can
    /// load these blocks.
    pub(super) fn of_keys(
        cluster: &Cluster,
        namespace: NamespaceId,
        layout_id: Bytes,
        keys: Vec<BlockKey>,
        block_tokens: u32,
    ) -> Self {
        let in_directory = cluster.lookup(namespace, &keys);
        let replicas = in_directory.replicas;
        let prefix_blocks = replicas.iter().take_while(|replicas| !replicas.is_empty()).count() as u32;
        let prefix = stored_prefix(prefix_blocks * block_tokens, block_tokens, replicas.iter());
        let lookup = LayoutLookup {
            layout_id,
            block_tokens,
            token_bytes: 0,
            is_in_use: true,
            has_known_hashes: true,
            segments: Ok(StoredSegments {
                prefix,
                keys,
                prompt_keys: None,
                replicas,
                staleness: in_directory.staleness,
            }),
        };
        Self { layouts: vec![lookup], unnamed_layout: Some(0), ..Self::default() }
    }

    /// Returns the block size in tokens that the model's engines use, for requests that are served from the store alone.
    /// Returns `None` if no layout specifies a size, or if only workers with KV events may serve the request.
    pub(crate) fn block_tokens(&self) -> Option<u32> {
        if self.needs_events {
            return None;
        }
        self.layouts.iter().map(|layout| layout.block_tokens).find(|tokens| *tokens > 0)
    }

    /// Returns the stored segments in the layout that has the longest prefix of the prompt. If running engines use any
    /// of the layouts, only those layouts are compared.
    pub(super) fn best(&self) -> Option<&StoredSegments> {
        let has_engines = self.layouts.iter().any(|layout| layout.is_in_use);
        let usable = self.layouts.iter().filter(|layout| layout.is_in_use || !has_engines);
        let results = usable.filter_map(|layout| layout.segments.as_ref().ok());
        // Among equally long prefixes, this selects the first. `max_by_key` would select the last.
        results.min_by_key(|stored| Reverse(stored.prefix.tokens()))
    }

    /// Lets a partition identify the blocks of the `query` that workers have stored before the router followed their events.
    /// That needs the engines' own hashes, which the lookup in the store has computed already.
    pub(crate) fn resolve_orphans(&self, partition: &Partition, query: &StoreQuery<'_>, now_ms: u64) {
        let block_tokens = partition.key().block_size();
        for layout in self.layouts.iter().filter(|layout| layout.is_in_use) {
            let Ok(StoredSegments { prompt_keys: Some(keys), .. }) = &layout.segments else { continue };
            let hashes = keys.event_hashes(block_tokens);
            let tokens = &query.tokens[..hashes.len() * block_tokens as usize];
            partition.resolve_orphans(
                &StoredBlocks { parent: None, hashes: &hashes, tokens, salt: query.salt },
                now_ms,
            );
        }
    }

    /// Returns the stored prefix that a worker can load, and the node on the worker's host. If no engine has reported
    /// this instance and rank, the worker is assumed to be [another engine](Self::of_unknown_worker).
    pub(crate) fn of_worker(&self, instance: &str, dp_rank: u32) -> WorkerStore<'_> {
        let (node, layout) = self.layout_of_worker(instance, dp_rank);
        WorkerStore::new(node, layout)
    }

    /// Returns what a worker can load that is known only by its KV events or to the caller. It may be an engine whose
    /// reports have no name or another one, or it may not use Hearth.
    pub(super) fn of_unknown_worker(&self) -> WorkerStore<'_> {
        WorkerStore::new(None, self.layout_at(self.unnamed_layout))
    }

    /// Returns the node on a worker's host and the result for its layout, as far as they are known.
    pub(super) fn layout_of_worker(
        &self,
        instance: &str,
        dp_rank: u32,
    ) -> (Option<NodeId>, Option<&LayoutLookup>) {
        let name_of = |engine: &NamedEngine| {
            let worker = self.name_of(engine);
            (worker.instance(), worker.dp_rank())
        };
        match self.named.binary_search_by_key(&(instance, dp_rank), name_of) {
            Ok(index) => (self.named[index].node, self.layout_at(self.named[index].layout)),
            Err(_) => (None, self.layout_at(self.unnamed_layout)),
        }
    }

    /// Returns the running engines with what each can load, ordered by name.
    pub(crate) fn running_workers(&self) -> impl Iterator<Item = (&WorkerKey, WorkerStore<'_>)> {
        self.named.iter().map(|engine| {
            (self.name_of(engine), WorkerStore::new(engine.node, self.layout_at(engine.layout)))
        })
    }

    /// Returns whether a request can be placed on the [running engines](Self::running_workers) without KV events.
    ///
    /// That is the case if the router can compute the block keys of at least one. If only the engines with computable
    /// keys counted, the first one that an upgrade has given such keys would get all requests.
    pub(crate) fn can_place_without_events(&self) -> bool {
        let mut layouts = self.named.iter().filter_map(|engine| engine.layout);
        !self.needs_events && layouts.any(|position| self.layouts[position].has_known_hashes)
    }

    fn name_of(&self, engine: &NamedEngine) -> &WorkerKey {
        self.engines[engine.position].worker.as_ref().expect("only engines with a name are listed")
    }

    fn layout_at(&self, position: Option<usize>) -> Option<&LayoutLookup> {
        position.map(|position| &self.layouts[position])
    }
}

impl<'a> WorkerStore<'a> {
    fn new(node: Option<NodeId>, layout: Option<&'a LayoutLookup>) -> Self {
        let stored = layout.and_then(|layout| layout.segments.as_ref().ok());
        Self { node, prefix: stored.map(|stored| &stored.prefix) }
    }
}

impl LayoutLookup {
    /// Looks up the prompt of a query in one layout, or records why its keys are unknown there.
    fn of(
        cluster: &Cluster,
        layout: &EngineLayout,
        adapter: Option<&EngineAdapter>,
        query: &StoreQuery<'_>,
        is_in_use: bool,
    ) -> Self {
        let parsed = StoredLayout::parse(layout);
        let segments = match &parsed {
            Err(_) if !layout.hashing_problem.is_empty() => Err(layout.hashing_problem.clone()),
            Err(error) => Err(error.to_string()),
            Ok(_) if query.tokens.is_empty() => Err("the keys of stored blocks need `token_ids`".to_owned()),
            Ok(_) if query.lora.is_some() && adapter.is_none() => {
                Err("no engine has reported this adapter".to_owned())
            }
            Ok(parsed) => {
                let prompt = HashedPrompt { tokens: query.tokens, salt: query.salt, adapter };
                Ok(StoredSegments::find(cluster, query.namespace, parsed, &prompt))
            }
        };
        Self {
            layout_id: layout.series.first().map(|series| series.layout_id.clone()).unwrap_or_default(),
            block_tokens: layout.block_tokens,
            token_bytes: layout.token_bytes,
            is_in_use,
            has_known_hashes: parsed.is_ok(),
            segments,
        }
    }
}

impl StoredSegments {
    /// Computes the keys of a prompt, and looks them up in the directory.
    fn find(
        cluster: &Cluster,
        namespace: NamespaceId,
        layout: &StoredLayout,
        prompt: &HashedPrompt<'_>,
    ) -> Self {
        let prompt_keys = layout.keys(prompt);
        let keys = prompt_keys.segments();
        let mut segments = cluster.lookup(namespace, &keys);
        let look_up = |keys: &[BlockKey]| are_stored(&cluster.lookup(namespace, keys).replicas);
        let loadable_tokens = prompt_keys.loadable_tokens(&are_stored(&segments.replicas), look_up);

        let mut tail = cluster.lookup(namespace, prompt_keys.tail(loadable_tokens).as_slice());
        for lookup in [&mut segments, &mut tail] {
            lookup.replicas.mark_remote(|id| cluster.node(id).is_some_and(|node| node.is_cold));
        }
        let complete_segments = (loadable_tokens / layout.segment_tokens()) as usize;
        let loaded = segments.replicas.iter().take(complete_segments).chain(tail.replicas.iter());
        let prefix = stored_prefix(loadable_tokens, layout.segment_tokens(), loaded);
        Self {
            prefix,
            keys,
            prompt_keys: Some(prompt_keys),
            replicas: segments.replicas,
            staleness: segments.staleness,
        }
    }
}

/// Returns for each block whether a node has it.
fn are_stored(blocks: &ChainReplicas) -> Vec<bool> {
    blocks.iter().map(|replicas| !replicas.is_empty()).collect()
}

/// Returns a prefix of `tokens` with the nodes and tiers that hold its segments.
fn stored_prefix<'a>(
    tokens: u32,
    segment_tokens: u32,
    segments: impl Iterator<Item = &'a [ReplicaLocation]>,
) -> StoredPrefix {
    let locations = segments.map(|replicas| replicas.iter().map(|replica| (replica.node, replica.tier)));
    StoredPrefix::new(tokens, segment_tokens, locations)
}

/// Returns the position of an engine's layout among `records`. An engine learns its layout with its first request. Until then
/// it probably has the same layout as the other engines, so it gets the first record, which is the most recently used.
fn record_of(engine: &ReportingEngine, records: &[Arc<v1::LayoutRecord>]) -> Option<usize> {
    match &engine.layout {
        Some(id) => records.iter().position(|record| record.id[..] == id[..]),
        None => Some(0),
    }
}

/// Returns the adapter that a query names, if the engine has reported it.
fn adapter_of<'a>(engine: &'a ReportingEngine, query: &StoreQuery<'_>) -> Option<&'a EngineAdapter> {
    let name = query.lora?;
    engine.adapters.iter().find(|adapter| adapter.name == name)
}

/// Returns the position in `spaces` of a combination of layout and adapter, and appends the combination if it is new.
/// Returns `None` if it is new and `spaces` already has `SEARCHED_LAYOUTS_MAX` entries.
fn find_or_add<'a>(spaces: &mut Vec<KeySpace<'a>>, space: KeySpace<'a>) -> Option<usize> {
    if let Some(position) = spaces.iter().position(|other| *other == space) {
        return Some(position);
    }
    if spaces.len() >= SEARCHED_LAYOUTS_MAX {
        return None;
    }
    spaces.push(space);
    Some(spaces.len() - 1)
}
