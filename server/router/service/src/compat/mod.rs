//! HTTP routes compatible with Mooncake's conductor and Dynamo's indexer: `/register /unregister /workers
//! /query /query_by_hash /dump`.

pub(super) mod dump;
pub(super) mod requests;
pub(super) mod responses;

use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::{Query as Parameters, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use hearth_cluster::CommandError;
use hearth_proto::NamespaceId;
use hearth_proto::v1::RefusalReason;
use hearth_router::catalog::{
    Catalog, Partition, PartitionSelector, Query, QueryError, QueryResult, SelectError, hashes,
};
use hearth_service_common::grpc::request::CallerNamespace;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use utoipa::IntoParams;

use self::requests::{
    PrefixQuery, QueriedChain, QueryRequest, RegisterRequest, RequestError, UnregisterRequest,
};
use self::responses::InstanceMatches;
use crate::api::PrefixLookup;
use crate::error::{FollowError, UNKNOWN_GROUP};
use crate::ingest::Registry;
use crate::json::{ErrorResponse, JsonError, parse_json};
use crate::run_request;
use crate::tenancy::partition_names::{DEFAULT_TENANT, served_name};

/// Nesting depth of the `token_ids` field in a query. The parser exempts that list from its JSON value limit.
const TOKENS_DEPTH: Option<usize> = Some(1);

/// Returns the compatible routes.
pub(super) fn routes(registry: Arc<Registry>, lookup: Arc<PrefixLookup>, dumps: dump::Dumps) -> Router {
    Router::new()
        .route("/register", post(register))
        .route("/unregister", post(unregister))
        .route("/workers", get(workers))
        .with_state(registry)
        .route("/query", post(query))
        .route("/query_by_hash", post(query_by_hash))
        .with_state(lookup)
        .route("/dump", get(dump::dump))
        .with_state(dumps)
}

/// Reason why a request failed. Each message names the fix.
#[derive(Debug, thiserror::Error)]
enum CompatError {
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error(transparent)]
    Follow(#[from] FollowError),
    #[error("no worker of this name is registered for this model; see /workers")]
    UnknownWorker,
    #[error(
        "{}; engines have stored blocks under these served names: {served_names:?}",
        SelectError::UnknownPartition
    )]
    UnknownModel { served_names: Vec<String> },
    #[error("{UNKNOWN_GROUP}")]
    UnknownGroup,
    #[error(transparent)]
    Select(#[from] SelectError),
    #[error(transparent)]
    Query(#[from] QueryError),
}

impl CompatError {
    fn http_status(&self) -> StatusCode {
        match self {
            Self::Query(QueryError::TooManyBlocks { .. })
            | Self::Request(RequestError::Json(JsonError::TooManyValues)) => StatusCode::PAYLOAD_TOO_LARGE,
            Self::Request(_) => StatusCode::BAD_REQUEST,
            Self::Follow(FollowError::Stopping | FollowError::Starting) => StatusCode::SERVICE_UNAVAILABLE,
            Self::Follow(FollowError::Cluster(
                CommandError::Uncommitted(_) | CommandError::Refused { reason: RefusalReason::Version, .. },
            )) => StatusCode::SERVICE_UNAVAILABLE,
            // A limit of publishers, partitions or workers is reached, or the cluster has refused the change.
            Self::Follow(_) => StatusCode::TOO_MANY_REQUESTS,
            Self::UnknownWorker
            | Self::UnknownModel { .. }
            | Self::UnknownGroup
            | Self::Select(SelectError::UnknownPartition) => StatusCode::NOT_FOUND,
            Self::Select(SelectError::Ambiguous { .. }) => StatusCode::BAD_REQUEST,
        }
    }
}

impl IntoResponse for CompatError {
    fn into_response(self) -> Response {
        (self.http_status(), Json(ErrorResponse { error: self.to_string() })).into_response()
    }
}

fn parse_body<T: DeserializeOwned>(body: &[u8]) -> Result<T, RequestError> {
    Ok(parse_json(body, None)?)
}

/// Handles `/register`: commits the registration of an engine's KV events, which the router then follows. The response
/// does not wait for the connection to the engine.
async fn register(
    State(registry): State<Arc<Registry>>,
    Extension(CallerNamespace(namespace)): Extension<CallerNamespace>,
    body: Bytes,
) -> Result<Response, CompatError> {
    let registration = parse_body::<RegisterRequest>(&body)?.validate(namespace)?;
    let response = responses::register_response(&registration);
    registry.register(registration).await?;
    Ok((StatusCode::CREATED, Json(response)).into_response())
}

/// Handles `/unregister`: removes all registrations that match the request. It is an error if none matches.
async fn unregister(
    State(registry): State<Arc<Registry>>,
    Extension(CallerNamespace(namespace)): Extension<CallerNamespace>,
    body: Bytes,
) -> Result<Response, CompatError> {
    let selector = parse_body::<UnregisterRequest>(&body)?.validate()?;
    let task_selector = selector.clone();
    let removed = registry
        .unregister(move |key| {
            key.partition.namespace() == namespace && task_selector.matches(&key.partition, &key.worker)
        })
        .await?;
    if removed.is_empty() {
        return Err(CompatError::UnknownWorker);
    }
    Ok(Json(responses::unregister_response(&selector, &removed)).into_response())
}

/// Selection of workers. An omitted parameter matches all workers.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct WorkerFilter {
    model_name: Option<String>,
    tenant_id: Option<String>,
    /// Dynamo's name for the tenant. It takes precedence over `tenant_id`.
    routing_group: Option<String>,
}

/// Handles `/workers`: lists the engines whose KV events the router follows, with the state of their connections.
async fn workers(
    State(registry): State<Arc<Registry>>,
    Extension(CallerNamespace(namespace)): Extension<CallerNamespace>,
    Parameters(filter): Parameters<WorkerFilter>,
) -> Response {
    let mut workers = registry.workers().await;
    workers.retain(|view| view.partition.namespace() == namespace);
    if let Some(model) = filter.model_name {
        workers.retain(|view| served_name(&view.partition) == model);
    }
    if let Some(tenant) = filter.routing_group.or(filter.tenant_id) {
        workers.retain(|view| view.partition.tenant() == tenant);
    }
    Json(responses::instance_views(&workers)).into_response()
}

async fn query(
    State(lookup): State<Arc<PrefixLookup>>,
    Extension(CallerNamespace(namespace)): Extension<CallerNamespace>,
    body: Bytes,
) -> Result<Response, CompatError> {
    answer_query(lookup, namespace, body, QueryRequest::by_tokens).await
}

async fn query_by_hash(
    State(lookup): State<Arc<PrefixLookup>>,
    Extension(CallerNamespace(namespace)): Extension<CallerNamespace>,
    body: Bytes,
) -> Result<Response, CompatError> {
    answer_query(lookup, namespace, body, QueryRequest::by_hash).await
}

/// Parses and serves a query. A large query runs on a blocking thread, so that it does not delay other requests.
async fn answer_query(
    lookup: Arc<PrefixLookup>,
    namespace: NamespaceId,
    body: Bytes,
    validate: fn(QueryRequest) -> Result<PrefixQuery, RequestError>,
) -> Result<Response, CompatError> {
    run_request(body.len(), move || {
        let request = parse_json(&body, TOKENS_DEPTH).map_err(RequestError::from)?;
        let prefix_query = validate(request)?;
        let matches = find_matches(&lookup, namespace, &prefix_query)?;
        Ok(Json(matches).into_response())
    })
    .await
}

/// Returns how many tokens of a chain each instance holds or can load from the nodes, in the query's format.
fn find_matches(
    lookup: &PrefixLookup,
    namespace: NamespaceId,
    prefix_query: &PrefixQuery,
) -> Result<InstanceMatches, CompatError> {
    let _timer = lookup.metrics.time_lookup();
    let store_query = prefix_query.store_query(namespace);
    let store = lookup.store.find(&store_query);
    let selector = prefix_query.partition_selector(namespace);
    let engines = lookup.store.serving_engines(&store_query);
    let mut first_name_partitions = Vec::new();
    for model in engines.first_names().into_iter().filter(|&name| name != selector.model) {
        let other = PartitionSelector { model, ..selector };
        first_name_partitions.extend(partitions(&lookup.catalog, &other, prefix_query).unwrap_or_default());
    }
    let partitions = match partitions(&lookup.catalog, &selector, prefix_query) {
        Ok(partitions) => partitions,
        // No engine of the model publishes events, but the store may have blocks.
        Err(SelectError::UnknownPartition) if store.block_tokens().is_some() => Vec::new(),
        Err(SelectError::UnknownPartition) if selector.tenant != DEFAULT_TENANT => {
            return Err(CompatError::UnknownGroup);
        }
        Err(SelectError::UnknownPartition) => {
            return Err(CompatError::UnknownModel { served_names: lookup.store.served_names(namespace) });
        }
        Err(error) => return Err(error.into()),
    };

    let sequence_hashes;
    let partition_query = match &prefix_query.chain {
        QueriedChain::Tokens(tokens) => Query::Tokens { tokens, salt: prefix_query.salt.as_deref() },
        QueriedChain::Sequence(hashes) => Query::SequenceHashes(hashes),
        // Sequence hashes are the same in all partitions, so compute them once.
        QueriedChain::Local(locals) if partitions.len() > 1 => {
            sequence_hashes = hashes::sequence_hashes(locals);
            Query::SequenceHashes(&sequence_hashes)
        }
        QueriedChain::Local(locals) => Query::LocalHashes(locals),
    };

    let mut results = Vec::new();
    for partition in partitions.iter().chain(&first_name_partitions) {
        // The engines' hashes are those for the adapter of the query.
        if partition.key().lora() == store_query.lora {
            store.resolve_orphans(partition, &store_query, lookup.node.clock.now_ms());
        }
        let mut result = QueryResult::new();
        partition.query(partition_query, &mut result)?;
        results.push(result);
    }

    let (own_results, first_name_results) = results.split_at(partitions.len());
    let own_matches = own_results.iter().flat_map(QueryResult::instances);
    let other_matches = first_name_results.iter().flat_map(QueryResult::instances);
    let other_matches = other_matches.filter(|matched| engines.has_instance(matched.instance));
    Ok(responses::matches(prefix_query, own_matches.chain(other_matches), &store))
}

/// Returns the partitions that a query searches: those of all adapters if the query matches any adapter, and otherwise
/// at most one.
fn partitions(
    catalog: &Catalog,
    selector: &PartitionSelector<'_>,
    prefix_query: &PrefixQuery,
) -> Result<Vec<Arc<Partition>>, SelectError> {
    if prefix_query.matches_any_adapter() {
        return catalog.select_all(selector);
    }
    match catalog.select(selector) {
        Ok(partition) => Ok(vec![partition]),
        // The adapter has no partition until an engine uses it. The result is then empty, and it is only an error if the
        // model has no partition for any adapter.
        Err(SelectError::UnknownPartition) if selector.lora.is_some() => {
            catalog.select_all(selector)?;
            Ok(Vec::new())
        }
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use hearth_proto::Tier;
    use hearth_router::catalog::{PartitionKey, StoredBlocks, WorkerKey};
    use serde_json::{Value, json};

    use super::*;
    use crate::Routing;

    const TOKENS: [u32; 4] = [1, 2, 3, 4];

    /// Creates a router with the instances 1 and 2 of two ranks each, and blocks of two tokens. Rank
    /// 0 of instance 1 holds both blocks. Rank 0 of instance 2 holds one block for an adapter, and
    /// one in host memory.
    fn routing() -> Routing {
        let routing = Routing::standalone();
        let hold = |instance, lora, tier, blocks: usize| {
            let key = PartitionKey::new("m", "default", lora, 2).unwrap();
            for rank in [0, 1] {
                routing.catalog.register(&key, &WorkerKey::new(instance, rank).unwrap(), 0).unwrap();
            }
            let (hashes, tokens) = (&[10, 20][..blocks], &TOKENS[..2 * blocks]);
            let blocks = StoredBlocks { hashes, tokens, ..StoredBlocks::default() };
            let partition = routing.catalog.partition(&key).unwrap();
            partition.add_blocks(&WorkerKey::new(instance, 0).unwrap(), tier, &blocks, 0).unwrap();
        };
        hold("1", None, Tier::Gpu, 2);
        hold("2", Some("sql"), Tier::Gpu, 1);
        hold("2", None, Tier::Host, 1);
        routing
    }

    fn ask(
        request: Value,
        validate: fn(QueryRequest) -> Result<PrefixQuery, RequestError>,
    ) -> Result<Value, CompatError> {
        let ask = serde_json::from_value(request).expect("a valid request");
        let answer = find_matches(
            &routing().api.lookup,
            NamespaceId::DEFAULT,
            &validate(ask).expect("a valid query"),
        )?;
        Ok(serde_json::to_value(answer).expect("the response can be encoded"))
    }

    fn held(gpu: u32, cpu: u32) -> Value {
        let longest = gpu.max(cpu);
        json!({ "longest_matched": longest, "gpu": gpu, "dp": { "0": gpu }, "cpu": longest, "disk": longest })
    }

    #[test]
    fn dynamo_format_lists_only_matching_instances() {
        let answer = ask(json!({ "model_name": "m", "token_ids": TOKENS }), QueryRequest::by_tokens).unwrap();
        let instances = json!({ "1": held(4, 0), "2": held(0, 2) });
        let expected = json!({ "scores": { "1": { "0": 4 } }, "frequencies": [], "instances": instances });
        assert_eq!(answer, expected);
        let answer = ask(json!({ "model_name": "m", "token_ids": [9, 9] }), QueryRequest::by_tokens).unwrap();
        assert_eq!(answer, json!({ "scores": {}, "frequencies": [], "instances": {} }));
        let answer = ask(json!({ "model": "m", "token_ids": [9, 9] }), QueryRequest::by_tokens).unwrap();
        let nothing =
            json!({ "longest_matched": 0, "GPU": 0, "DP": { "0": 0, "1": 0 }, "CPU": 0, "DISK": 0 });
        assert_eq!(answer, json!({ "default": { "1": nothing, "2": nothing } }));
    }

    #[test]
    fn block_hashes_match_any_adapter() {
        let locals = hashes::local_hashes(&TOKENS, 2, Some("sql"), None);
        let answer =
            ask(json!({ "model_name": "m", "block_hashes": locals }), QueryRequest::by_hash).unwrap();
        assert_eq!(answer["instances"], json!({ "2": held(2, 0) }));
        let named = json!({ "model_name": "m", "block_hashes": locals, "lora_name": "sql" });
        assert_eq!(ask(named, QueryRequest::by_hash).unwrap(), answer);
    }

    #[test]
    fn unused_adapter_has_no_matches() {
        let of = |model, lora| json!({ "model_name": model, "token_ids": TOKENS, "lora_name": lora });
        let answer = ask(of("m", "sql"), QueryRequest::by_tokens).unwrap();
        assert_eq!(answer["instances"], json!({ "2": held(2, 0) }));
        let answer = ask(of("m", "new"), QueryRequest::by_tokens).unwrap();
        assert_eq!(answer, json!({ "scores": {}, "frequencies": [], "instances": {} }));
        let error = ask(of("n", "new"), QueryRequest::by_tokens).unwrap_err();
        assert_eq!(error.http_status(), StatusCode::NOT_FOUND);
        let sized = json!({ "model_name": "m", "token_ids": TOKENS, "lora_name": "new", "block_size": 16 });
        assert_eq!(ask(sized, QueryRequest::by_tokens).unwrap_err().http_status(), StatusCode::NOT_FOUND);
    }
}
