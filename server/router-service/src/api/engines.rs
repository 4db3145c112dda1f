//! The `Engines` service: the reports of engines, and the list of served models.
//!
//! The node that receives a report registers its layout, which it has to do only for a new layout and for a renewal.
//! It then passes the report to the router, together with the caller's namespace.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_cluster::{Cluster, CommandError};
use hearth_proto::limits::{LAYOUT_LIFETIME_MS, PARTITION_NAME_BYTES_MAX, ROUTER_MEASURES_MAX};
use hearth_proto::router::engines_client::EnginesClient;
use hearth_proto::router::engines_server::Engines;
use hearth_proto::router::{
    EngineLayout, ListLayoutsRequest, ListLayoutsResponse, ListModelsRequest, ListModelsResponse,
    ReportEngineRequest, ReportEngineResponse, ServedModel,
};
use hearth_proto::{NamespaceId, v1};
use hearth_router::catalog::WorkerKey;
use hearth_router::stored::{LayoutError, StoredLayout};
use hearth_router::workers::WorkerReport;
use hearth_service_common::grpc::request::{deadline_of, namespace_of};
use hearth_service_common::grpc::status::status_of;
use prost::Message;
use tonic::{Request, Response, Status};

use super::report::{default_family, prefill_report};
use crate::error::ApiError;
use crate::forwarding::{Destination, RouterUnavailable};
use crate::ingest::{REPORT_INTERVAL_MS_MIN, RegistrationId};
use crate::partition_names::DEFAULT_TENANT;
use crate::{Routing, unix_ms};

/// Age at which the registration of a layout in use is renewed. Each renewal is a commit, so most reports skip it.
const LAYOUT_RENEWAL_MS: u64 = 300_000;
/// Age up to which a layout counts as in use. It allows for different clocks, and for renewals that fail.
const LAYOUT_IN_USE_MS: u64 = 3 * LAYOUT_RENEWAL_MS;
const _: () = assert!(LAYOUT_IN_USE_MS < LAYOUT_LIFETIME_MS, "a layout in use must not expire");
/// Limit of the served names of an engine.
const SERVED_NAMES_MAX: usize = 16;
/// Limit of the encoded layout, which every lookup of its model decodes.
const LAYOUT_BYTES_MAX: usize = 8 << 10;
/// Limit of the encoded adapters of an engine.
const ADAPTERS_BYTES_MAX: usize = 128 << 10;
/// Limit of the other layouts with which an engine is compared.
const COMPARED_LAYOUTS_MAX: usize = 4;
/// Longest wait for the router to answer a forwarded report. The commit of a new layout precedes this wait.
const REPORT_FORWARD_TIMEOUT: Duration = Duration::from_millis(500);
/// The worker to which the prefills of engines without a name are attributed. It gets no requests, but the workers that a
/// new gateway names begin with the speed of their model.
const UNNAMED_INSTANCE: &str = "(unnamed)";
/// The label of all models of tenants in metrics. With their own names, one tenant could use up the values of the label.
const TENANTS_LABEL: &str = "(tenants)";

/// The gRPC service.
pub(crate) struct EnginesApi {
    pub(crate) routing: Routing,
}

#[tonic::async_trait]
impl Engines for EnginesApi {
    /// Handles the periodic report of an engine: registers its layout in the cluster, and passes the report to the
    /// router.
    async fn report_engine(
        &self,
        request: Request<ReportEngineRequest>,
    ) -> Result<Response<ReportEngineResponse>, Status> {
        let namespace = namespace_of(&request);
        let deadline = deadline_of(request.metadata());
        let mut report = request.into_inner();
        check_report(&report)?;
        let cluster = self.routing.cluster().ok_or(RouterUnavailable::Starting)?;

        // The traits are the engine's settings that determine the bytes of its blocks. An engine that sends its own
        // receives those of related layouts for comparison.
        let traits = std::mem::take(&mut report.traits);
        let mut other_traits = Vec::new();
        let mut registration_result = Ok(());
        if let Some(layout) = &report.layout {
            let has_traits = !traits.is_empty();
            registration_result = register_layout(cluster, namespace, layout, traits, deadline).await;
            if has_traits {
                other_traits = traits_of_related_layouts(cluster, namespace, layout);
            }
        }

        // The router also works while the cluster cannot commit, so it gets the report even if the registration has
        // failed.
        let interval_ms = self.routing.deliver_report(namespace, report, deadline).await?;
        registration_result.map_err(|error| status_of(&error))?;
        Ok(Response::new(ReportEngineResponse { interval_ms, other_traits }))
    }

    async fn list_layouts(
        &self,
        request: Request<ListLayoutsRequest>,
    ) -> Result<Response<ListLayoutsResponse>, Status> {
        let cluster = self.routing.cluster().ok_or(RouterUnavailable::Starting)?;
        let records = layouts_of_model(cluster, namespace_of(&request), &request.get_ref().model);
        Ok(Response::new(ListLayoutsResponse {
            layouts: records.iter().filter_map(|record| decode_layout(record)).collect(),
        }))
    }

    async fn list_models(
        &self,
        request: Request<ListModelsRequest>,
    ) -> Result<Response<ListModelsResponse>, Status> {
        if let Destination::Router(router) = self.routing.grpc_destination(request.metadata()).await? {
            return router
                .forward_call(request, |channel, request| async move {
                    EnginesClient::new(channel).list_models(request).await
                })
                .await;
        }
        Ok(Response::new(ListModelsResponse { models: self.routing.served_models() }))
    }
}

impl Routing {
    /// Passes the report of an engine to the router, on this node or another one. Returns the interval in milliseconds
    /// until the engine's next report. An unavailable router causes no error, because the next report repeats the
    /// engine's whole state.
    async fn deliver_report(
        &self,
        namespace: NamespaceId,
        report: ReportEngineRequest,
        deadline: Instant,
    ) -> Result<u32, Status> {
        let timeout = deadline.saturating_duration_since(Instant::now()).min(REPORT_FORWARD_TIMEOUT);
        let response = match self.destination().await {
            Ok(Destination::ThisNode) => Some(self.record_report(namespace, &report)?),
            Ok(Destination::Router(router)) => router.forward_report(namespace, report, timeout).await?,
            Err(_) => None,
        };
        Ok(response.map_or(REPORT_INTERVAL_MS_MIN, |response| response.interval_ms))
    }

    /// Records the report of an engine in this router's table of engines, counts its prompt tokens in the metrics, and
    /// learns from its measured prefills.
    pub(crate) fn record_report(
        &self,
        namespace: NamespaceId,
        report: &ReportEngineRequest,
    ) -> Result<ReportEngineResponse, ApiError> {
        check_report(report)?;
        let layout = report.layout.as_ref().map(registration_id);
        let recorded = self.engines().record(namespace, report, layout, self.now_ms())?;

        let label = if namespace == NamespaceId::DEFAULT { &report.models[0] } else { TENANTS_LABEL };
        self.metrics().count_prompt_tokens(label, &recorded.recent_tokens);
        if namespace == NamespaceId::DEFAULT && !report.prefills.is_empty() {
            let worker = match &recorded.engine.worker {
                Some(worker) => worker.clone(),
                None => WorkerKey::new(UNNAMED_INSTANCE, 0)?,
            };
            self.record_prefills(&worker, report);
        }
        Ok(ReportEngineResponse { interval_ms: recorded.interval_ms, other_traits: Vec::new() })
    }

    /// Lets the fleet learn the speed of a worker from the prefills in its report. An engine is a separate worker for
    /// each model name that it serves, so each of these workers receives the prefills.
    fn record_prefills(&self, worker: &WorkerKey, report: &ReportEngineRequest) {
        let prefills = report.prefills.iter().map(prefill_report).collect();
        let measurements = WorkerReport { prefills, ..WorkerReport::default() };
        for family in report.models.iter().filter_map(|model| default_family(model)) {
            self.fleet().apply_report(family.worker(worker), &measurements, unix_ms());
        }
    }

    /// Forgets the engines that have not reported for a long time. The fleet also forgets their learned speeds, unless
    /// the router still follows their KV events.
    pub(crate) fn expire_engines(&self) {
        let expired = self.engines().expire(self.now_ms());
        for engine in &expired {
            let Some(worker) = &engine.worker else { continue };
            // An engine is a separate worker for each of its served names.
            for model in &engine.models {
                let Some(family) = default_family(model) else { continue };
                let is_followed = self.find_family(model, DEFAULT_TENANT, worker).is_some();
                if !is_followed {
                    self.fleet().remove_worker(family.worker(worker).id);
                }
            }
        }
    }

    /// Returns the served models of all namespaces. The numbers of engines and tokens are filled only on the router,
    /// because only the router records the reports of engines.
    pub fn served_models(&self) -> Vec<ServedModel> {
        let Some(cluster) = self.cluster() else { return Vec::new() };
        let mut namespaces = BTreeMap::from([(NamespaceId::DEFAULT, DEFAULT_TENANT.to_owned())]);
        for spec in cluster.namespaces().into_iter().filter_map(|usage| usage.spec) {
            namespaces.insert(NamespaceId(spec.namespace_id), spec.name);
        }

        let mut models = Vec::new();
        for (id, namespace) in namespaces {
            for (name, model) in self.models_of(cluster, id) {
                models.push(ServedModel { name, namespace: namespace.clone(), ..model });
            }
        }
        models
    }

    /// Returns the models of a namespace by their served names. The fields `name` and `namespace` are left empty.
    fn models_of(&self, cluster: &Cluster, namespace: NamespaceId) -> BTreeMap<String, ServedModel> {
        let mut models = BTreeMap::<String, ServedModel>::new();
        // A name is an alias unless it is the first served name of some layout or engine.
        let mut first_names = BTreeSet::new();
        for layout in cluster.layouts(namespace).iter().filter_map(|record| decode_layout(record)) {
            first_names.extend(layout.models.first().cloned());
            for name in layout.models {
                let tags = &mut models.entry(name).or_default().purge_tags;
                if !tags.contains(&layout.purge_tag) {
                    tags.push(layout.purge_tag.clone());
                }
            }
        }

        let table = self.engines();
        for (name, tokens) in table.totals(namespace) {
            first_names.insert(name.clone());
            models.entry(name).or_default().tokens = Some(tokens);
        }
        for engine in table.engines(namespace).filter(|engine| engine.is_running(self.now_ms())) {
            models.entry(engine.models[0].clone()).or_default().engines += 1;
        }

        for (name, model) in &mut models {
            model.is_alias = !first_names.contains(name);
        }
        models
    }

    /// Returns a message for each model whose running engines hash prompts in a way that the router cannot repeat. The
    /// router cannot find the stored blocks of such a model. Each message names the model and the problem that the
    /// engine has reported.
    pub fn models_with_unknown_hashes(&self) -> Vec<String> {
        let Some(cluster) = self.cluster() else { return Vec::new() };
        let now_ms = self.now_ms();
        let mut layouts_in_use = BTreeSet::new();
        for engine in self.engines().engines(NamespaceId::DEFAULT) {
            if let Some(id) = engine.layout
                && engine.is_running(now_ms)
            {
                layouts_in_use.insert(id);
            }
        }

        let mut problems = BTreeSet::new();
        for id in &layouts_in_use {
            let Some(record) = cluster.layout(NamespaceId::DEFAULT, id) else { continue };
            let Some(layout) = decode_layout(&record) else { continue };
            if !layout.hashing_problem.is_empty() {
                problems.insert(format!("model {}: {}", layout.models.join(", "), layout.hashing_problem));
            }
        }
        problems.into_iter().collect()
    }
}

/// Returns the registered layouts of a served model, the most recently used one first.
pub(super) fn layouts_of_model(
    cluster: &Cluster,
    namespace: NamespaceId,
    model: &str,
) -> Vec<Arc<v1::LayoutRecord>> {
    let mut records = cluster.layouts(namespace);
    records.retain(|record| record.models.iter().any(|name| name == model));
    records.sort_by_key(|record| Reverse(record.used_at_ms));
    records
}

/// Returns the layout of a record; `None` if this build cannot read it.
pub(super) fn decode_layout(record: &v1::LayoutRecord) -> Option<EngineLayout> {
    EngineLayout::decode(record.description.clone()).ok()
}

/// Checks that a report has its required fields, and is within the limits.
fn check_report(report: &ReportEngineRequest) -> Result<(), ApiError> {
    if report.process.is_empty() {
        return Err(ApiError::Missing("`process`"));
    }
    check_served_names(&report.models)?;
    let names = [&report.process, &report.engine_id, &report.instance];
    if names.iter().any(|name| name.len() > PARTITION_NAME_BYTES_MAX) {
        return Err(ApiError::TooLarge {
            what: "the name or the id of an engine",
            bytes_max: PARTITION_NAME_BYTES_MAX,
        });
    }
    let adapters_bytes: usize = report.adapters.iter().map(Message::encoded_len).sum();
    if adapters_bytes > ADAPTERS_BYTES_MAX {
        return Err(ApiError::TooLarge { what: "the list of adapters", bytes_max: ADAPTERS_BYTES_MAX });
    }
    if report.prefills.len() > ROUTER_MEASURES_MAX {
        return Err(ApiError::TooManyMeasurements);
    }
    if let Some(layout) = &report.layout {
        check_layout(layout)?;
    }
    Ok(())
}

/// Checks that a layout is valid, and within the limits. A layout whose hashes the router cannot compute is valid too.
fn check_layout(layout: &EngineLayout) -> Result<(), ApiError> {
    check_served_names(&layout.models)?;
    if layout.encoded_len() > LAYOUT_BYTES_MAX {
        return Err(ApiError::TooLarge { what: "a layout", bytes_max: LAYOUT_BYTES_MAX });
    }
    if ![4, 8].contains(&layout.purge_tag.len()) {
        return Err(LayoutError::Invalid("purge tag").into());
    }
    match StoredLayout::parse(layout) {
        Ok(_) | Err(LayoutError::UnknownHashes) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

fn check_served_names(models: &[String]) -> Result<(), ApiError> {
    let has_valid_count = (1..=SERVED_NAMES_MAX).contains(&models.len());
    let has_valid_lengths = models.iter().all(|name| (1..=PARTITION_NAME_BYTES_MAX).contains(&name.len()));
    if !has_valid_count || !has_valid_lengths {
        return Err(ApiError::ServedNames { names_max: SERVED_NAMES_MAX });
    }
    Ok(())
}

/// Returns the id under which a layout is registered: a digest of its whole description.
fn registration_id(layout: &EngineLayout) -> RegistrationId {
    let digest = blake3::hash(&layout.encode_to_vec());
    *digest.as_bytes().first_chunk().expect("a digest has 32 bytes")
}

/// Commits a layout to the cluster's metadata, which also renews its time of last use. The commit is skipped if this
/// node's copy of the metadata has a recent registration, unless that registration lacks `traits`, the engine's
/// settings.
async fn register_layout(
    cluster: &Cluster,
    namespace: NamespaceId,
    layout: &EngineLayout,
    traits: String,
    deadline: Instant,
) -> Result<(), CommandError> {
    let id = registration_id(layout);
    if let Some(registered) = cluster.layout(namespace, &id) {
        let is_recent = unix_ms() < registered.used_at_ms.saturating_add(LAYOUT_RENEWAL_MS);
        let adds_traits = registered.traits.is_empty() && !traits.is_empty();
        if is_recent && !adds_traits {
            return Ok(());
        }
    }

    let record = v1::LayoutRecord {
        namespace_id: namespace.0,
        id: id.to_vec().into(),
        models: layout.models.clone(),
        description: layout.encode_to_vec().into(),
        traits,
        // The cluster sets the time when it applies the command.
        used_at_ms: 0,
    };
    // The commit may take half of the remaining time, because the caller passes the report to the router afterwards.
    let now = Instant::now();
    let commit_deadline = now + deadline.saturating_duration_since(now) / 2;
    cluster.put_layout(record, commit_deadline).await
}

/// Returns the traits of other layouts in use that share a served name or the weights with `layout`, the most recently
/// used first. Traits are the settings that determine the bytes of blocks, and the reporting engine compares them with
/// its own.
///
/// Of two engines that start together, the one whose registration is committed later finds the other.
fn traits_of_related_layouts(
    cluster: &Cluster,
    namespace: NamespaceId,
    layout: &EngineLayout,
) -> Vec<String> {
    let own_id = registration_id(layout);
    let mut records = cluster.layouts(namespace);
    records.retain(|record| record.id[..] != own_id && !record.traits.is_empty());
    records.retain(|record| unix_ms() < record.used_at_ms.saturating_add(LAYOUT_IN_USE_MS));
    records.retain(|record| decode_layout(record).is_some_and(|other| are_related(layout, &other)));
    records.sort_by_key(|record| Reverse(record.used_at_ms));
    records.iter().take(COMPARED_LAYOUTS_MAX).map(|record| record.traits.clone()).collect()
}

/// Whether two layouts are of one kind, and have the weights or a served name in common.
fn are_related(layout: &EngineLayout, other: &EngineLayout) -> bool {
    let has_same_weights = !layout.weights.is_empty() && other.weights == layout.weights;
    let has_common_name = other.models.iter().any(|name| layout.models.contains(name));
    other.kind == layout.kind && (has_same_weights || has_common_name)
}
