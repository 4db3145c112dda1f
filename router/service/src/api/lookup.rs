//! The `LookupPrefix` call: the prefix of a chain that each worker and each node holds.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Instant;

use hearth_cluster::{ChainReplicas, LookupResult as DirectoryAnswer};
use hearth_proto::router::{Chain, LookupPrefixRequest, LookupPrefixResponse, WorkerMatch};
use hearth_proto::{BlockKey, NamespaceId};
use hearth_router::catalog::{Partition, QueryResult};

use super::chain::ChainQuery;
use super::holdings::ClusterHoldings;
use crate::error::ApiError;
use crate::{Routing, run_request};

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
    /// Parses a request with `read`, and passes it to `answer`. Between both steps, a storage node asks a directory node
    /// for the stored blocks of the chain, so that no thread waits for the network.
    pub(super) async fn answer_chain<Q: Send + 'static, A: Send + 'static>(
        &self,
        is_long: bool,
        deadline: Instant,
        read: impl FnOnce() -> Result<Q, ApiError> + Send + 'static,
        chain_of: fn(&Q) -> Option<&Chain>,
        answer: fn(&Routing, &Q, Option<DirectoryAnswer>) -> Result<A, ApiError>,
    ) -> Result<A, ApiError> {
        let routing = self.clone();
        let Some(cluster) = self.cluster().filter(|cluster| !cluster.holds_directory()) else {
            return run_request(is_long, move || answer(&routing, &read()?, None)).await;
        };
        let read_keys = move || {
            let request = read()?;
            let keys = ChainQuery::parse(chain_of(&request))?.unchecked_stored_keys();
            Ok::<_, ApiError>((request, keys))
        };
        let (request, keys) = run_request(is_long, read_keys).await?;
        self.activate().await;
        let fetched = match keys {
            Some(keys) => Some(cluster.lookup_or_miss(NamespaceId::DEFAULT, &keys, deadline).await),
            None => None,
        };
        run_request(is_long, move || answer(&routing, &request, fetched)).await
    }

    /// Looks up a chain and calls `then` with the result, which borrows the buffer of this thread. Without
    /// `fetched`, the stored blocks are looked up in this node's copy of the directory.
    pub(super) fn lookup_chain<T>(
        &self,
        chain_query: &ChainQuery<'_>,
        fetched: Option<DirectoryAnswer>,
        then: impl FnOnce(LookupResult<'_>) -> Result<T, ApiError>,
    ) -> Result<T, ApiError> {
        let partition = self.catalog().select(&chain_query.partition_selector())?;
        RESULT.with_borrow_mut(|result| {
            partition.query(chain_query.partition_query(), result)?;
            let keys = chain_query.stored_keys(result.blocks())?;
            let keys_and_cluster = keys.as_ref().zip(self.cluster());
            let stored = keys_and_cluster
                .map(|(keys, cluster)| fetched.unwrap_or_else(|| cluster.lookup(NamespaceId::DEFAULT, keys)));
            let holdings = stored.as_ref().map(ClusterHoldings::of);
            let (replicas, keys) = (stored.map(|stored| stored.replicas), keys.unwrap_or_default());
            then(LookupResult { partition: &partition, result, holdings, replicas, keys })
        })
    }

    /// Answers `LookupPrefix`.
    pub(crate) fn lookup(
        &self,
        request: &LookupPrefixRequest,
        fetched: Option<DirectoryAnswer>,
    ) -> Result<LookupPrefixResponse, ApiError> {
        let _timer = self.metrics().time_lookup();
        let chain_query = ChainQuery::parse(request.chain.as_ref())?;
        self.lookup_chain(&chain_query, fetched, |found| {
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
