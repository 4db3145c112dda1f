//! The `LookupPrefix` call: the prefix of a chain that each worker and each node holds.

use std::cell::RefCell;
use std::sync::Arc;

use hearth_cluster::ChainReplicas;
use hearth_proto::router::{LookupPrefixRequest, LookupPrefixResponse, WorkerMatch};
use hearth_proto::{BlockKey, NamespaceId};
use hearth_router::catalog::{Partition, QueryResult};

use super::chain::ChainQuery;
use super::holdings::ClusterHoldings;
use crate::Routing;
use crate::error::ApiError;

thread_local! {
    /// Buffer for query results, reused by all lookups of a thread.
    static RESULT: RefCell<QueryResult> = RefCell::new(QueryResult::new());
}

pub(super) struct LookupResult<'a> {
    pub(super) partition: &'a Arc<Partition>,
    pub(super) result: &'a QueryResult,
    pub(super) holdings: Option<ClusterHoldings>,
    pub(super) replicas: Option<ChainReplicas>,
    /// Keys of the stored blocks; empty if the request does not ask for nodes.
    pub(super) keys: Vec<BlockKey>,
}

impl Routing {
    /// Looks up a chain and calls `then` with the result, which borrows the buffer of this thread. The stored blocks are
    /// looked up in this node's copy of the directory.
    pub(super) fn lookup_chain<T>(
        &self,
        chain_query: &ChainQuery<'_>,
        then: impl FnOnce(LookupResult<'_>) -> Result<T, ApiError>,
    ) -> Result<T, ApiError> {
        let partition = self.catalog().select(&chain_query.partition_selector())?;
        RESULT.with_borrow_mut(|result| {
            partition.query(chain_query.partition_query(), result)?;
            let keys = chain_query.stored_keys(result.blocks())?;
            let keys_and_cluster = keys.as_ref().zip(self.cluster());
            let stored = keys_and_cluster.map(|(keys, cluster)| cluster.lookup(NamespaceId::DEFAULT, keys));
            let holdings = stored.as_ref().map(ClusterHoldings::of);
            let (replicas, keys) = (stored.map(|stored| stored.replicas), keys.unwrap_or_default());
            then(LookupResult { partition: &partition, result, holdings, replicas, keys })
        })
    }

    /// Answers `LookupPrefix`.
    pub(crate) fn lookup(&self, request: &LookupPrefixRequest) -> Result<LookupPrefixResponse, ApiError> {
        let _timer = self.metrics().time_lookup();
        let chain_query = ChainQuery::parse(request.chain.as_ref())?;
        self.lookup_chain(&chain_query, |found| {
            let response = self.lookup_response(&chain_query, &found);
            self.metrics().count_miss(found.partition.key(), response.miss.as_ref());
            self.record_chain_usage(request.chain.as_ref(), found.partition.key(), response.miss.as_ref());
            Ok(response)
        })
    }

    pub(super) fn lookup_response(
        &self,
        chain_query: &ChainQuery<'_>,
        found: &LookupResult<'_>,
    ) -> LookupPrefixResponse {
        let LookupResult { result, holdings, .. } = found;
        let worker = |found: hearth_router::catalog::WorkerMatch<'_>| WorkerMatch {
            instance: found.worker.instance().to_owned(),
            dp_rank: found.worker.dp_rank(),
            gpu_blocks: found.prefix.gpu_blocks,
            host_blocks: found.prefix.host_blocks,
            disk_blocks: found.prefix.disk_blocks,
        };
        let nodes = holdings.as_ref().zip(self.cluster());
        LookupPrefixResponse {
            blocks: result.blocks() as u32,
            block_size: result.block_size(),
            workers: result.workers().map(worker).collect(),
            nodes: nodes.map(|(holdings, cluster)| holdings.node_matches(cluster)).unwrap_or_default(),
            cluster: holdings.as_ref().map(ClusterHoldings::cluster_match),
            staleness_ms: holdings
                .as_ref()
                .and_then(|holdings| holdings.staleness)
                .map(|staleness| staleness.as_millis() as u64),
            miss: self.explain_miss(chain_query, found),
        }
    }
}
