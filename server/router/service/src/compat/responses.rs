//! Mooncake and Dynamo response formats. The OpenAPI document is generated from these types.

use std::collections::BTreeMap;

use hearth_router::catalog::InstanceMatch;
use hearth_router::events::StreamStats;
use serde::Serialize;
use utoipa::ToSchema;

use super::requests::{InstanceName, PrefixQuery, WorkerSelector};
use crate::api::{StoreMatches, WorkerStore};
use crate::ingest::{EngineKey, Registration, WorkerView};
use crate::tenancy::partition_names::model_and_salt;

/// The chain tokens that an instance holds. Each level reports the instance's best rank; `ranks` has the tokens in each
/// rank's accelerator memory.
///
/// *Units*: tokens.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct InstanceSummary {
    gpu: u64,
    host: u64,
    disk: u64,
    ranks: BTreeMap<u32, u64>,
}

/// The chain tokens that each instance holds, in the request's format.
#[derive(Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(untagged)]
pub(crate) enum InstanceMatches {
    Dynamo(DynamoMatches),
    /// Instances by tenant. This is the format for requests with the field `model`.
    Mooncake(BTreeMap<String, BTreeMap<String, MooncakeMatch>>),
}

/// Response in the `dynamo.indexer` format, for requests with the `model_name` field. It lists only instances that hold part
/// of the chain.
#[derive(Debug, PartialEq, Eq, Serialize, ToSchema)]
pub(crate) struct DynamoMatches {
    /// Tokens in the accelerator memory, by instance and rank.
    scores: BTreeMap<String, BTreeMap<String, u64>>,
    /// Always empty; present for compatibility.
    frequencies: Vec<u64>,
    instances: BTreeMap<String, DynamoMatch>,
}

/// Tokens that an instance holds, in Dynamo's format.
#[derive(Debug, PartialEq, Eq, Serialize, ToSchema)]
pub(super) struct DynamoMatch {
    longest_matched: u64,
    /// In the accelerator memory.
    gpu: u64,
    /// In the accelerator memory, by rank.
    dp: BTreeMap<String, u64>,
    /// In the accelerator memory or the host memory, which includes that of the Hearth node on the instance's host.
    cpu: u64,
    /// In any tier, or on any Hearth node.
    disk: u64,
}

/// Tokens that an instance holds, in the format of Mooncake's RFC.
#[derive(Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "UPPERCASE")]
pub(crate) struct MooncakeMatch {
    #[serde(rename = "longest_matched")]
    longest_matched: u64,
    /// In the accelerator memory.
    gpu: u64,
    /// In the accelerator memory, by rank.
    dp: BTreeMap<String, u64>,
    /// In the accelerator memory or the host memory, which includes that of the Hearth node on the instance's host.
    cpu: u64,
    /// In any tier, or on any Hearth node.
    disk: u64,
}

impl InstanceSummary {
    /// Adds the instance's match in one partition. For each tier and rank, the longest match across partitions wins.
    fn add(&mut self, instance: &InstanceMatch<'_>, query: &PrefixQuery) {
        self.gpu = self.gpu.max(instance.gpu_tokens);
        self.host = self.host.max(instance.host_tokens);
        self.disk = self.disk.max(instance.disk_tokens);
        for rank in instance.ranks().filter(|rank| is_listed(rank.longest_tokens, query)) {
            let tokens = self.ranks.entry(rank.dp_rank).or_default();
            *tokens = (*tokens).max(rank.gpu_tokens);
        }
    }

    /// Adds what one rank can load from the nodes after the `engine_tokens` in its own memory. The local node's memory counts
    /// as its host memory, and everything else as its disk.
    ///
    /// As in a placement, that memory also counts after a gap. A session's system prompt is often on another node.
    fn add_stored(&mut self, worker: WorkerStore<'_>, engine_tokens: u64) {
        let Some(prefix) = worker.prefix else { return };
        let first_token = u32::try_from(engine_tokens).unwrap_or(u32::MAX);
        let in_own_memory = prefix.sources(worker.node, first_token, 1).own_memory_blocks;
        self.host = self.host.max(engine_tokens + u64::from(in_own_memory));
        self.disk = self.disk.max(prefix.tokens().into());
    }

    fn longest(&self) -> u64 {
        self.gpu.max(self.host).max(self.disk)
    }
}

impl From<InstanceSummary> for DynamoMatch {
    fn from(held: InstanceSummary) -> Self {
        let longest_matched = held.longest();
        let InstanceSummary { gpu, host: cpu, disk, ranks } = held;
        Self { longest_matched, gpu, dp: by_rank(ranks), cpu, disk }
    }
}

impl From<InstanceSummary> for MooncakeMatch {
    fn from(held: InstanceSummary) -> Self {
        let DynamoMatch { longest_matched, gpu, dp, cpu, disk } = DynamoMatch::from(held);
        Self { longest_matched, gpu, dp, cpu, disk }
    }
}

/// Builds the response to a query from the matches in all its partitions, and from the store.
pub(super) fn matches<'a>(
    query: &PrefixQuery,
    event_matches: impl Iterator<Item = InstanceMatch<'a>>,
    store: &StoreMatches,
) -> InstanceMatches {
    let mut instances = BTreeMap::<&str, InstanceSummary>::new();
    for matched in event_matches {
        let summary = instances.entry(matched.instance).or_default();
        summary.add(&matched, query);
        for rank in matched.ranks() {
            summary.add_stored(store.of_worker(matched.instance, rank.dp_rank), matched.host_tokens);
        }
    }
    // Engines that publish no events can load from the store too.
    if store.can_place_without_events() {
        for (worker, worker_store) in store.running_workers() {
            instances.entry(worker.instance()).or_default().add_stored(worker_store, 0);
        }
    }

    instances.retain(|_, summary| is_listed(summary.longest(), query));
    if let Some(wanted) = &query.instance {
        instances.retain(|name, _| name == wanted);
    }

    if query.uses_dynamo_format {
        InstanceMatches::Dynamo(dynamo_matches(instances))
    } else {
        InstanceMatches::Mooncake(BTreeMap::from([(query.tenant.clone(), by_instance(instances))]))
    }
}

/// Whether the response lists an instance or a rank that holds `tokens`. Dynamo's format omits those that hold nothing.
fn is_listed(tokens: u64, query: &PrefixQuery) -> bool {
    tokens > 0 || !query.uses_dynamo_format
}

/// Builds a response in Dynamo's format. Its field `scores` repeats the tokens that each rank has in GPU memory,
/// without the ranks that have none. The field `frequencies` is not supported, and stays empty.
fn dynamo_matches(instances: BTreeMap<&str, InstanceSummary>) -> DynamoMatches {
    let mut scores = BTreeMap::new();
    for (instance, summary) in &instances {
        let ranks = summary.ranks.iter().map(|(&rank, &tokens)| (rank, tokens));
        let gpu_tokens = by_rank(ranks.filter(|&(_, tokens)| tokens > 0));
        if !gpu_tokens.is_empty() {
            scores.insert((*instance).to_owned(), gpu_tokens);
        }
    }
    DynamoMatches { scores, frequencies: Vec::new(), instances: by_instance(instances) }
}

/// Converts the summary of each instance to the format `T`.
fn by_instance<T: From<InstanceSummary>>(instances: BTreeMap<&str, InstanceSummary>) -> BTreeMap<String, T> {
    instances.into_iter().map(|(instance, summary)| (instance.to_owned(), summary.into())).collect()
}

/// Returns a JSON object whose keys are the ranks as text.
fn by_rank<T>(ranks: impl IntoIterator<Item = (u32, T)>) -> BTreeMap<String, T> {
    ranks.into_iter().map(|(rank, value)| (rank.to_string(), value)).collect()
}

/// Confirmation of a registration.
#[derive(Serialize, ToSchema)]
pub(crate) struct RegisterResponse {
    status: &'static str,
    /// Absent in Dynamo's format.
    #[serde(skip_serializing_if = "Option::is_none")]
    instance_id: Option<String>,
}

pub(super) fn register_response(registration: &Registration) -> RegisterResponse {
    if registration.uses_dynamo_format {
        return RegisterResponse { status: "ok", instance_id: None };
    }
    let instance_id = Some(registration.worker.instance().to_owned());
    RegisterResponse { status: "registered successfully", instance_id }
}

/// Confirmation that engines were unregistered.
#[derive(Serialize, ToSchema)]
pub(crate) struct UnregisterResponse {
    status: &'static str,
    /// Each as `instance|tenant|rank`. Absent in Dynamo's format.
    #[serde(skip_serializing_if = "Option::is_none")]
    removed_instances: Option<Vec<String>>,
}

pub(super) fn unregister_response(selector: &WorkerSelector, removed: &[EngineKey]) -> UnregisterResponse {
    if selector.uses_dynamo_format {
        return UnregisterResponse { status: "ok", removed_instances: None };
    }
    let mut names = Vec::new();
    for EngineKey { partition, worker } in removed {
        names.push(format!("{}|{}|{}", worker.instance(), partition.tenant(), worker.dp_rank()));
    }
    UnregisterResponse { status: "unregistered successfully", removed_instances: Some(names) }
}

/// A registered engine, in the format of `dynamo.indexer` with additional fields.
#[derive(Serialize, ToSchema)]
pub(crate) struct InstanceView {
    instance_id: InstanceName,
    /// Transport of the events: `zmq`, or `adapter` if Hearth's adapter forwards them.
    source: &'static str,
    /// `active`, or `pending` while one of its ranks is not connected.
    status: &'static str,
    model_name: String,
    additional_salt: Option<String>,
    routing_group: String,
    tenant_id: String,
    lora_name: Option<String>,
    /// Tokens in a block.
    block_size: u32,
    /// Each rank's publisher address. It is empty if Hearth's adapter forwards the events.
    endpoints: BTreeMap<String, String>,
    listeners: BTreeMap<String, ListenerView>,
}

/// State of the connection to one rank.
#[derive(Serialize, ToSchema)]
struct ListenerView {
    endpoint: String,
    replay_endpoint: Option<String>,
    status: &'static str,
    /// Reason for the last loss of the connection.
    last_error: Option<String>,
    /// Whether the router has yet to receive or apply batches that exist.
    is_behind: bool,
    batches: BatchCounts,
}

/// Numbers of event batches by result.
#[derive(Serialize, ToSchema)]
struct BatchCounts {
    applied: u64,
    ignored: u64,
    replays: u64,
    losses: u64,
}

/// Converts the registered workers to one entry for each instance of a partition.
pub(super) fn instance_views(workers: &[WorkerView]) -> Vec<InstanceView> {
    // The workers are sorted by name, so the ranks of an instance are adjacent.
    workers.chunk_by(is_same_instance).map(instance_view).collect()
}

fn is_same_instance(view: &WorkerView, other: &WorkerView) -> bool {
    view.partition == other.partition && view.worker.instance() == other.worker.instance()
}

/// Converts the ranks of one instance. There must be at least one.
fn instance_view(ranks: &[WorkerView]) -> InstanceView {
    let first = &ranks[0];
    let (model, salt) = model_and_salt(&first.partition);
    let is_connected = ranks.iter().all(|view| view.status.is_connected);
    InstanceView {
        instance_id: InstanceName::new(first.worker.instance(), first.has_numeric_name),
        source: if first.endpoint.is_some() { "zmq" } else { "adapter" },
        status: status_label(is_connected),
        model_name: model.to_owned(),
        additional_salt: salt.map(str::to_owned),
        routing_group: first.partition.tenant().to_owned(),
        tenant_id: first.partition.tenant().to_owned(),
        lora_name: first.partition.lora().map(str::to_owned),
        block_size: first.partition.block_size(),
        endpoints: by_rank(
            ranks.iter().map(|view| (view.worker.dp_rank(), view.endpoint.clone().unwrap_or_default())),
        ),
        listeners: by_rank(ranks.iter().map(|view| (view.worker.dp_rank(), listener_view(view)))),
    }
}

fn listener_view(view: &WorkerView) -> ListenerView {
    let StreamStats { applied, ignored, replays, losses, .. } = view.status.stats;
    ListenerView {
        endpoint: view.endpoint.clone().unwrap_or_default(),
        replay_endpoint: view.replay.clone(),
        status: status_label(view.status.is_connected),
        last_error: view.status.last_error.clone(),
        is_behind: view.status.is_behind,
        batches: BatchCounts { applied, ignored, replays, losses },
    }
}

const fn status_label(is_connected: bool) -> &'static str {
    if is_connected { "active" } else { "pending" }
}
