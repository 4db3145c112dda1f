//! The `LookupPrefix` call: the prefix of a chain that each worker and each node holds.

use std::cell::RefCell;
use std::cmp::Ordering;
use std::sync::Arc;

use hearth_proto::NamespaceId;
use hearth_proto::router::{
    ClusterMatch, LayoutMatch, LookupPrefixRequest, LookupPrefixResponse, NodeMatch, WorkerMatch,
};
use hearth_router::catalog::{
    Catalog, PartitionKey, PartitionSelector, QueryResult, SelectError, TierPrefix, WorkerKey,
};
use hearth_router::stored::StoredPrefix;

use super::causes::MissCauses;
use super::chain::ChainQuery;
use super::lookup_result::{LookupResult, WorkerHoldings};
use super::stored::{LayoutLookup, StoreLookup, StoreMatches};
use crate::error::ApiError;
use crate::metrics::RouterMetrics;
use crate::node::LocalNode;
use crate::tenancy::partition_names::DEFAULT_TENANT;
use crate::usage::RecentUsage;

thread_local! {
    /// Buffer for query results, reused by all lookups of a thread.
    static RESULT: RefCell<QueryResult> = RefCell::new(QueryResult::new());
}

/// Combines a chain's matches on the workers with its stored prefix on the nodes.
pub(crate) struct PrefixLookup {
    pub(crate) node: Arc<LocalNode>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) store: StoreLookup,
    pub(crate) causes: MissCauses,
    pub(crate) metrics: Arc<RouterMetrics>,
    pub(crate) usage: Arc<RecentUsage>,
}

impl PrefixLookup {
    /// Finds the blocks of a chain that workers hold, according to their KV events, and those that are stored on the
    /// nodes. The result is passed to `then` instead of being returned, because it borrows a buffer that this thread
    /// reuses.
    pub(super) fn with_result<T>(
        &self,
        chain_query: &ChainQuery<'_>,
        then: impl FnOnce(LookupResult<'_>) -> Result<T, ApiError>,
    ) -> Result<T, ApiError> {
        let requested = chain_query.partition_selector();
        let engines = self.store.serving_engines(&chain_query.store_query());
        let first_names = engines.first_names();
        // A further name stands for the first name of its engines if they agree on one. Requests under both names then
        // share their reservations and sessions.
        let model = match first_names.first() {
            Some(&name)
                if first_names.len() == 1 && name != requested.model && !self.has_events(&requested) =>
            {
                name
            }
            _ => requested.model,
        };
        let selector = PartitionSelector { model, ..requested };
        let partition = match self.catalog.select(&selector) {
            Ok(partition) => Some(partition),
            Err(SelectError::UnknownPartition) => None,
            // Tokens work with any block size. While engines differ, as during an upgrade, use the events from the majority.
            Err(SelectError::Ambiguous { block_sizes }) if chain_query.tokens().is_some() => {
                let of_size = |size| {
                    self.catalog.select(&PartitionSelector { block_size: Some(size), ..selector }).ok()
                };
                block_sizes.into_iter().filter_map(of_size).max_by_key(|partition| partition.worker_count())
            }
            Err(error) => return Err(error.into()),
        };
        let block_size = partition.as_ref().map(|partition| partition.key().block_size());
        let store = self.lookup_store(chain_query, block_size)?;

        // Without a partition, no engine of the model publishes events, and only the store can have blocks.
        let key = match (&partition, store.block_tokens()) {
            (Some(partition), _) => partition.key().clone(),
            (None, Some(block_tokens)) => {
                let block_size = selector.block_size.unwrap_or(block_tokens);
                PartitionKey::new(selector.model, selector.tenant, selector.lora, block_size)?
                    .in_namespace(selector.namespace)
            }
            (None, None) if selector.tenant != DEFAULT_TENANT => return Err(ApiError::UnknownGroup),
            (None, None) => {
                return Err(ApiError::UnknownModel {
                    served_names: self.store.served_names(selector.namespace),
                });
            }
        };

        RESULT.with_borrow_mut(|result| {
            if let Some(partition) = &partition {
                store.resolve_orphans(partition, &chain_query.store_query(), self.node.clock.now_ms());
                partition.query(chain_query.partition_query(), result)?;
            }
            let events = partition.as_deref().map(|partition| (partition, &*result));
            let mut workers = list_workers(events.map(|(_, result)| result), &store);
            if model != requested.model {
                workers.retain(|holdings| engines.has_instance(holdings.worker.instance()));
            }
            for &other_name in first_names.iter().filter(|&&name| name != model) {
                let block_size = Some(key.block_size());
                let other = PartitionSelector { model: other_name, block_size, ..requested };
                self.add_prefixes(&other, chain_query, &store, &mut workers)?;
            }
            let blocks = chain_query.blocks(key.block_size());
            then(LookupResult { key: &key, blocks, events, store: &store, workers })
        })
    }

    /// Whether the router follows any KV events under the model name of a selector.
    fn has_events(&self, selector: &PartitionSelector<'_>) -> bool {
        !matches!(self.catalog.select_all(selector), Err(SelectError::UnknownPartition))
    }

    /// Adds the blocks that the `workers` hold according to a further partition, if that partition exists.
    fn add_prefixes(
        &self,
        selector: &PartitionSelector<'_>,
        chain_query: &ChainQuery<'_>,
        store: &StoreMatches,
        workers: &mut [WorkerHoldings<'_>],
    ) -> Result<(), ApiError> {
        let Ok(partition) = self.catalog.select(selector) else { return Ok(()) };
        store.resolve_orphans(&partition, &chain_query.store_query(), self.node.clock.now_ms());
        let mut result = QueryResult::new();
        partition.query(chain_query.partition_query(), &mut result)?;

        for publisher in result.workers() {
            let name = (publisher.worker.instance(), publisher.worker.dp_rank());
            let position = workers.binary_search_by(|holdings| {
                (holdings.worker.instance(), holdings.worker.dp_rank()).cmp(&name)
            });
            if let Ok(position) = position {
                workers[position].prefix = workers[position].prefix.max(publisher.prefix);
            }
        }
        Ok(())
    }

    /// Looks up a chain in the block directory. If the request specifies its block keys, those are used. Otherwise the keys
    /// are computed for the layouts that the model's engines have registered. `block_size` is the partition's block size;
    /// without a partition, specified keys are ignored.
    fn lookup_store(
        &self,
        chain_query: &ChainQuery<'_>,
        block_size: Option<u32>,
    ) -> Result<StoreMatches, ApiError> {
        if let Some(block_size) = block_size
            && let Some((layout_id, keys)) = chain_query.stored_keys(chain_query.blocks(block_size))?
            && let Some(cluster) = self.node.cluster()
        {
            let layout_id = layout_id.0.to_vec().into();
            return Ok(StoreMatches::of_keys(cluster, chain_query.namespace, layout_id, keys, block_size));
        }
        Ok(self.store.find(&chain_query.store_query()))
    }

    /// Handles `LookupPrefix`: returns the chain prefix that each worker and each node holds. Also records the lookup in the
    /// metrics and the usage tables.
    pub(crate) fn answer(
        &self,
        namespace: NamespaceId,
        request: &LookupPrefixRequest,
    ) -> Result<LookupPrefixResponse, ApiError> {
        let _timer = self.metrics.time_lookup();
        let chain_query = ChainQuery::parse(namespace, request.chain.as_ref())?;
        self.with_result(&chain_query, |lookup| {
            let response = self.response(&chain_query, &lookup);
            self.metrics.count_miss(lookup.key, response.miss.as_ref());
            self.usage.record_chain(request.chain.as_ref(), lookup.key, response.miss.as_ref());
            Ok(response)
        })
    }

    /// Converts a lookup result to the wire format, and adds the cause of the first missing block.
    pub(super) fn response(
        &self,
        chain_query: &ChainQuery<'_>,
        lookup: &LookupResult<'_>,
    ) -> LookupPrefixResponse {
        let block_size = lookup.key.block_size();
        let best = lookup.store.best();
        LookupPrefixResponse {
            blocks: lookup.blocks as u32,
            block_size,
            workers: lookup.workers.iter().map(|worker| worker_match(worker, block_size)).collect(),
            nodes: best.map(|best| self.node_matches(&best.prefix, block_size)).unwrap_or_default(),
            cluster: best.map(|best| cluster_match(&best.prefix, block_size)),
            staleness_ms: best.and_then(|best| best.staleness).map(|staleness| staleness.as_millis() as u64),
            miss: self.causes.explain_miss(chain_query, lookup),
            layouts: lookup.store.layouts.iter().map(|layout| layout_match(layout, block_size)).collect(),
        }
    }

    /// Returns how many blocks of the prefix each node holds.
    fn node_matches(&self, prefix: &StoredPrefix, block_size: u32) -> Vec<NodeMatch> {
        let mut matches = Vec::new();
        for id in prefix.nodes() {
            let held = prefix.on_node(id);
            let node = self.node.cluster().and_then(|cluster| cluster.node(id));
            matches.push(NodeMatch {
                node_id: id.0,
                name: node.map(|node| node.name).unwrap_or_default(),
                host_blocks: held.memory_prefix / block_size,
                disk_blocks: held.prefix / block_size,
                total_blocks: held.total / block_size,
            });
        }
        matches
    }
}

/// Returns the workers of a lookup, ordered by name: those that publish KV events, and the running engines that publish
/// none. Both lists are ordered, so one pass merges them.
fn list_workers<'a>(events: Option<&'a QueryResult>, store: &'a StoreMatches) -> Vec<WorkerHoldings<'a>> {
    let name_of = |worker: &'a WorkerKey| (worker.instance(), worker.dp_rank());
    let needs_events = !store.can_place_without_events();
    let mut publishers = events.into_iter().flat_map(QueryResult::workers).peekable();
    let mut engines = store.running_workers().peekable();
    let mut workers = Vec::with_capacity(engines.size_hint().0);
    loop {
        let order = match (publishers.peek(), engines.peek()) {
            (None, None) => return workers,
            (Some(publisher), Some((engine, _))) => name_of(publisher.worker).cmp(&name_of(engine)),
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
        };
        let holdings = match (publishers.next_if(|_| order.is_le()), engines.next_if(|_| order.is_ge())) {
            (Some(publisher), Some((_, store))) => {
                WorkerHoldings { worker: publisher.worker, prefix: publisher.prefix, store }
            }
            (Some(publisher), None) => WorkerHoldings {
                worker: publisher.worker,
                prefix: publisher.prefix,
                store: store.of_unknown_worker(),
            },
            (None, Some((worker, store))) if !needs_events => {
                WorkerHoldings { worker, prefix: TierPrefix::default(), store }
            }
            (None, _) => continue,
        };
        workers.push(holdings);
    }
}

fn worker_match(holdings: &WorkerHoldings<'_>, block_size: u32) -> WorkerMatch {
    WorkerMatch {
        instance: holdings.worker.instance().to_owned(),
        dp_rank: holdings.worker.dp_rank(),
        gpu_blocks: holdings.prefix.gpu_blocks,
        host_blocks: holdings.prefix.host_blocks,
        disk_blocks: holdings.prefix.disk_blocks,
        stored_blocks: holdings.store.prefix.map_or(0, |prefix| prefix.tokens() / block_size),
        node_id: holdings.store.node.map_or(0, |node| node.0),
    }
}

fn layout_match(layout: &LayoutLookup, block_size: u32) -> LayoutMatch {
    let layout_id = layout.layout_id.clone();
    match &layout.segments {
        Ok(stored) => LayoutMatch {
            layout_id,
            cluster: Some(cluster_match(&stored.prefix, block_size)),
            problem: String::new(),
            segment_tokens: stored.prefix.segment_tokens(),
        },
        Err(problem) => LayoutMatch { layout_id, cluster: None, problem: problem.clone(), segment_tokens: 0 },
    }
}

fn cluster_match(prefix: &StoredPrefix, block_size: u32) -> ClusterMatch {
    let held = prefix.in_cluster();
    ClusterMatch { host_blocks: held.memory_prefix / block_size, disk_blocks: held.prefix / block_size }
}
