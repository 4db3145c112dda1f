//! Handlers for what engines send to the router: periodic reports, forwarded KV events, and worker measurements and
//! utilization.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use hearth_cluster::Cluster;
use hearth_proto::limits::{BLOCK_BYTES_MAX, CHAIN_BLOCKS_MAX, ROUTER_MEASURES_MAX};
use hearth_proto::router::{
    self, EventBatches, ReportEngineRequest, ReportEngineResponse, ReportMeasurementsRequest,
    ReportMeasurementsResponse, ServedModel, SharingState,
};
use hearth_proto::{NamespaceId, NodeId, Tier};
use hearth_router::catalog::{Catalog, WorkerKey};
use hearth_router::placement::{Origin, PrefillReport, TransferReport};
use hearth_router::workers::{FamilyId, ReportedUtilization, SourceTier, WorkerReport};
use metrics::counter;
use parking_lot::Mutex;

use super::engines::{AnnouncedPublisher, EngineTable, ModelEngines, ReportingEngine};
use super::registration::engine_partition;
use super::report_format::{RegistrationId, check_report, decode_layout, registration_id};
use super::sharing::{self, RunningEngine};
use super::sources::EventInboxes;
use crate::error::ApiError;
use crate::metrics::RouterMetrics;
use crate::node::LocalNode;
use crate::tenancy::Fleets;
use crate::tenancy::partition_names::{DEFAULT_TENANT, model_with_salt, tenant_or_default};
use crate::unix_ms;

/// Owns the table of the engines that use Hearth, and passes their measurements to the fleet.
pub(crate) struct EngineReports {
    table: Mutex<EngineTable>,
    /// The registry opens an inbox for each engine whose forwarded events it follows.
    pub(super) inboxes: Arc<EventInboxes>,
    node: Arc<LocalNode>,
    catalog: Arc<Catalog>,
    fleets: Arc<Fleets>,
    metrics: Arc<RouterMetrics>,
}

impl EngineReports {
    pub(crate) fn new(
        node: Arc<LocalNode>,
        catalog: Arc<Catalog>,
        fleets: Arc<Fleets>,
        metrics: Arc<RouterMetrics>,
    ) -> Self {
        Self {
            table: Mutex::default(),
            inboxes: Arc::new(EventInboxes::new()),
            node,
            catalog,
            fleets,
            metrics,
        }
    }

    /// Forgets all engines and their token counts.
    pub(crate) fn clear(&self) {
        *self.table.lock() = EngineTable::default();
    }

    /// Handles a `ReportEngine` request on the router: records a periodic report, or applies forwarded KV events.
    /// `sender_host` is the host from which the request has come.
    pub(crate) async fn receive(
        &self,
        namespace: NamespaceId,
        mut report: ReportEngineRequest,
        sender_host: &str,
    ) -> Result<ReportEngineResponse, ApiError> {
        check_report(&report)?;
        let (batches, interval_ms) = match report.event_batches.take() {
            Some(batches) => (batches, self.table.lock().event_pause_ms(namespace)),
            None => (EventBatches::default(), self.record_report(namespace, &report, sender_host)?),
        };
        let next_event_seq = self.inboxes.deliver(namespace, &report.process, batches).await;
        Ok(ReportEngineResponse { interval_ms, other_traits: Vec::new(), next_event_seq })
    }

    /// Records an engine's report in this router's engine table, counts its prompt tokens in the metrics, and passes its
    /// utilization and its measured prefills to the fleet. Returns the milliseconds until the next report.
    fn record_report(
        &self,
        namespace: NamespaceId,
        report: &ReportEngineRequest,
        sender_host: &str,
    ) -> Result<u32, ApiError> {
        let layout = report.layout.as_ref().map(registration_id);
        let recorded =
            self.table.lock().record(namespace, report, layout, sender_host, self.node.clock.now_ms())?;

        self.metrics.count_prompt_tokens(namespace, &report.models[0], &recorded.new_tokens);
        if let Some(worker) = &recorded.engine.worker {
            self.pass_to_fleet(namespace, worker, report);
            self.remove_from_fleet(namespace, worker, &recorded.dropped_models);
        }
        Ok(recorded.interval_ms)
    }

    /// Passes the load and the prefills in a report to the fleet. An engine is a separate worker for each model name that
    /// it serves, so each of these workers receives them.
    fn pass_to_fleet(&self, namespace: NamespaceId, worker: &WorkerKey, report: &ReportEngineRequest) {
        let measurements = WorkerReport {
            prefills: report.prefills.iter().map(prefill_report).collect(),
            load: report.load.as_ref().map(reported_load),
            ..WorkerReport::default()
        };
        for family in report.models.iter().filter_map(|model| engine_family(namespace, model)) {
            self.fleets.of(namespace).lock().apply_report(family.worker(worker), &measurements, unix_ms());
        }
    }

    /// Forgets the engines that have not reported for a long time, and those of deleted namespaces. The fleet also forgets
    /// their learned speeds, unless the router still follows their KV events.
    pub(crate) fn expire_engines(&self) {
        self.table.lock().retain_namespaces(|namespace| self.node.has_namespace(namespace));
        let expired = self.table.lock().expire(self.node.clock.now_ms());
        for (namespace, engine) in expired {
            if let Some(worker) = &engine.worker {
                self.remove_from_fleet(namespace, worker, &engine.models);
            }
        }
    }

    /// Removes the workers that an engine is under these served names, except those whose KV events the router follows.
    fn remove_from_fleet(&self, namespace: NamespaceId, worker: &WorkerKey, models: &[String]) {
        for model in models {
            let Some(family) = engine_family(namespace, model) else { continue };
            let is_followed = self.find_family(namespace, model, DEFAULT_TENANT, worker).is_some();
            if !is_followed {
                self.fleets.of(namespace).lock().remove_worker(family.worker(worker).id);
            }
        }
    }

    /// Returns the served models in all namespaces. The engine and token counts are filled in only on the router, because
    /// only the router records engine reports.
    pub(crate) fn served_models(&self) -> Vec<ServedModel> {
        let Some(cluster) = self.node.cluster() else { return Vec::new() };
        namespace_names(cluster).into_keys().flat_map(|namespace| self.served_models_in(namespace)).collect()
    }

    /// Returns the served models of one namespace.
    pub(crate) fn served_models_in(&self, namespace: NamespaceId) -> Vec<ServedModel> {
        let Some(cluster) = self.node.cluster() else { return Vec::new() };
        let Some(namespace_name) = cluster.namespace_name(namespace) else { return Vec::new() };
        let models = self.models_of(cluster, namespace, &namespace_name).into_iter();
        models.map(|(name, model)| ServedModel { name, namespace: namespace_name.clone(), ..model }).collect()
    }

    /// Returns the running engines of all namespaces. Only the router knows any.
    pub(crate) fn running_engines(&self) -> Vec<RunningEngine> {
        let Some(cluster) = self.node.cluster() else { return Vec::new() };
        namespace_names(cluster)
            .into_iter()
            .flat_map(|(id, name)| self.engines_of(cluster, id, &name))
            .collect()
    }

    /// Returns the running engines in the named namespace.
    pub(crate) fn running_engines_in(&self, namespace_name: &str) -> Vec<RunningEngine> {
        let Some(cluster) = self.node.cluster() else { return Vec::new() };
        let Some(namespace) = cluster.find_namespace(namespace_name) else { return Vec::new() };
        self.engines_of(cluster, namespace, namespace_name)
    }

    /// Returns the running engines of a namespace.
    fn engines_of(
        &self,
        cluster: &Cluster,
        namespace: NamespaceId,
        namespace_name: &str,
    ) -> Vec<RunningEngine> {
        let now_ms = self.node.clock.now_ms();
        let processes = self
            .table
            .lock()
            .engines(namespace)
            .filter(|engine| engine.is_running(now_ms))
            .cloned()
            .collect();
        let traits_of =
            |id: &RegistrationId| cluster.layout(namespace, id).map(|record| record.traits.clone());
        sharing::running_engines(
            namespace_name,
            processes,
            traits_of,
            &cluster.purge_epochs(namespace),
            now_ms,
        )
    }

    /// Returns the models of a namespace by their served names. The fields `name` and `namespace` are left empty.
    fn models_of(
        &self,
        cluster: &Cluster,
        namespace: NamespaceId,
        namespace_name: &str,
    ) -> BTreeMap<String, ServedModel> {
        let mut models = BTreeMap::<String, ServedModel>::new();
        // A name is an alias unless it is the first served name of some layout or engine.
        let mut first_names = BTreeSet::new();
        for layout in cluster.layouts(namespace).iter().filter_map(|record| decode_layout(record)) {
            first_names.extend(layout.models.first().cloned());
            for name in layout.models {
                models.entry(name).or_default().layouts += 1;
            }
        }

        let epochs = cluster.purge_epochs(namespace);
        let now_ms = self.node.clock.now_ms();
        for engine in self.table.lock().engines(namespace).filter(|engine| engine.must_be_emptied(&epochs)) {
            let remark = if engine.is_running(now_ms) { "" } else { " (silent)" };
            let model = models.entry(engine.models[0].clone()).or_default();
            model.engines_to_empty.push(engine.name() + remark);
        }

        let totals = self.table.lock().totals(namespace);
        let counted_since_ms = self.table.lock().counted_since_ms(namespace);
        for (name, tokens) in totals {
            first_names.insert(name.clone());
            let model = models.entry(name).or_default();
            model.tokens = Some(tokens);
            model.counted_for_ms = counted_since_ms.map(|since_ms| now_ms.saturating_sub(since_ms));
        }
        for engine in self.engines_of(cluster, namespace, namespace_name) {
            let model = models.entry(engine.model.clone()).or_default();
            model.engines += 1;
            match engine.state() {
                SharingState::Sharing => {}
                SharingState::Alone => model.alone_engines += 1,
                SharingState::Off => model.off_engines += 1,
            }
        }

        for (name, model) in &mut models {
            model.is_alias = !first_names.contains(name);
        }
        models
    }

    /// Returns a message for each model whose running engines hash prompts in a way that the router cannot repeat. The
    /// router cannot find the stored blocks of such a model. Each message names the model and the problem that the
    /// engine has reported.
    pub(crate) fn models_with_unknown_hashes(&self) -> Vec<String> {
        let Some(cluster) = self.node.cluster() else { return Vec::new() };
        let now_ms = self.node.clock.now_ms();
        let mut layouts_in_use = BTreeSet::new();
        for namespace in namespace_names(cluster).into_keys() {
            for engine in self.table.lock().engines(namespace) {
                if let Some(id) = engine.layout
                    && engine.is_running(now_ms)
                {
                    layouts_in_use.insert((namespace, id));
                }
            }
        }

        let mut problems = BTreeSet::new();
        for (namespace, id) in layouts_in_use {
            let Some(record) = cluster.layout(namespace, &id) else { continue };
            let Some(layout) = decode_layout(&record) else { continue };
            if !layout.hashing_problem.is_empty() {
                let models = self.node.display_name(namespace, &layout.models.join(", "));
                problems.insert(format!("model {models}: {}", layout.hashing_problem));
            }
        }
        problems.into_iter().collect()
    }

    /// Records that a request with a priority was placed on a worker, which is a finding if its engine ignores priorities.
    pub(crate) fn record_priority(&self, namespace: NamespaceId, model: &str, instance: &str, dp_rank: u32) {
        if let Ok(worker) = WorkerKey::new(instance, dp_rank) {
            self.table.lock().record_priority(namespace, model, &worker, self.node.clock.now_ms());
        }
    }

    /// Returns the remembered engines of a namespace that serve a model, whether they run or not.
    pub(crate) fn engines_serving(&self, namespace: NamespaceId, model: &str) -> ModelEngines {
        self.table.lock().engines_serving(namespace, model)
    }

    /// Returns the milliseconds since the start of the engine with this name, if it reports them.
    pub(crate) fn uptime_ms(&self, namespace: NamespaceId, model: &str, worker: &WorkerKey) -> Option<u64> {
        self.table.lock().find_by_name(namespace, model, worker)?.uptime_ms(self.node.clock.now_ms())
    }

    /// Returns a number that changes whenever an engine announces a KV event publisher or exits.
    pub(super) fn publishers_revision(&self) -> u64 {
        self.table.lock().revision()
    }

    /// Returns the publishers of KV events that the running engines have announced.
    pub(super) fn publishers(&self) -> Vec<AnnouncedPublisher> {
        self.table.lock().publishers()
    }

    /// Handles `ReportMeasurements`: passes a worker's measured prefills and transfers, utilization and capacity to the
    /// fleet, which uses them for placements. Out-of-range values are listed in the response, and do not fail the call.
    pub(crate) fn record_measurements(
        &self,
        namespace: NamespaceId,
        request: &ReportMeasurementsRequest,
    ) -> Result<ReportMeasurementsResponse, ApiError> {
        if request.prefills.len().max(request.transfers.len()) > ROUTER_MEASURES_MAX {
            return Err(ApiError::TooManyMeasurements);
        }

        let engine = self.find_reporting_engine(namespace, request);
        let worker = if let Some(engine) = &engine {
            let Some(worker) = &engine.worker else {
                // The router places no requests on an engine without a name.
                count_loads(&request.transfers);
                return Ok(ReportMeasurementsResponse::default());
            };
            worker.clone()
        } else {
            WorkerKey::new(&request.instance, request.dp_rank)?
        };

        let model = model_with_salt(&request.model, &request.additional_salt);
        let mut family = self.find_family(namespace, &model, tenant_or_default(&request.tenant), &worker);
        // An engine that uses Hearth is a worker even if its events are not followed.
        if family.is_none() && engine.is_some() {
            family = engine_family(namespace, &model);
        }
        let family = family.ok_or(ApiError::UnknownWorker)?;

        let mut report = parse_report(request, engine.as_ref().and_then(|engine| engine.node))?;
        if engine.is_some_and(|engine| engine.reports_load) {
            report.load = None;
        }
        let outcome =
            self.fleets.of(namespace).lock().apply_report(family.worker(&worker), &report, unix_ms());
        count_loads(&request.transfers);
        Ok(ReportMeasurementsResponse {
            accepted: outcome.accepted,
            rejected: outcome.rejected.iter().map(ToString::to_string).collect(),
            instance: worker.instance().to_owned(),
        })
    }

    /// Returns the engine that measurements belong to, if that engine uses Hearth: the one with their id, or else the one
    /// with their name. Such engines are always in the default routing group, so any other `request.tenant` gives `None`.
    fn find_reporting_engine(
        &self,
        namespace: NamespaceId,
        request: &ReportMeasurementsRequest,
    ) -> Option<Arc<ReportingEngine>> {
        if tenant_or_default(&request.tenant) != DEFAULT_TENANT {
            return None;
        }
        let now_ms = self.node.clock.now_ms();
        let table = self.table.lock();
        if let Some(engine) = table.find_by_id(namespace, &request.engine_id, request.dp_rank, now_ms) {
            return Some(engine);
        }
        let worker = WorkerKey::new(&request.instance, request.dp_rank).ok()?;
        table.find_by_name(namespace, &request.model, &worker)
    }

    /// Returns the family of a worker, which stands for its model and tenant, and records that the worker was active.
    /// Returns `None` if the router does not follow the worker's events.
    fn find_family(
        &self,
        namespace: NamespaceId,
        model: &str,
        tenant: &str,
        worker: &WorkerKey,
    ) -> Option<FamilyId> {
        let now_ms = self.node.clock.now_ms();
        let mut family = None;
        for partition in self.catalog.partitions() {
            let key = partition.key();
            if key.namespace() != namespace || key.model() != model || key.tenant() != tenant {
                continue;
            }
            // The call fails if the worker does not belong to this partition.
            let marked = partition.mark_seen(worker, now_ms);
            if marked.is_ok() {
                family = Some(FamilyId::of(key));
            }
        }
        family
    }
}

/// Returns the names of all namespaces by their ids.
fn namespace_names(cluster: &Cluster) -> BTreeMap<NamespaceId, String> {
    let mut names = BTreeMap::from([(NamespaceId::DEFAULT, DEFAULT_TENANT.to_owned())]);
    for spec in cluster.namespaces().into_iter().filter_map(|usage| usage.spec) {
        names.insert(NamespaceId(spec.namespace_id), spec.name);
    }
    names
}

/// Counts the bytes that a worker loaded. Ignores a transfer that is larger than the longest chain of the largest blocks.
fn count_loads(transfers: &[router::TransferMeasure]) {
    let bytes_max = CHAIN_BLOCKS_MAX as u64 * BLOCK_BYTES_MAX as u64;
    for transfer in transfers.iter().filter(|transfer| transfer.bytes <= bytes_max) {
        let transport = match transfer.transport() {
            router::Transport::Unspecified => "unknown",
            router::Transport::Shm => "shm",
            router::Transport::Rdma => "rdma",
            router::Transport::Tcp => "tcp",
        };
        counter!("hearth_router_loaded_bytes_total", "transport" => transport).increment(transfer.bytes);
    }
}

/// Returns the id that the reporting engines of a model share, or `None` if the model's name is invalid.
fn engine_family(namespace: NamespaceId, model: &str) -> Option<FamilyId> {
    // A family does not depend on the block size.
    Some(FamilyId::of(&engine_partition(namespace, model, 1)?))
}

fn prefill_report(measure: &router::PrefillMeasure) -> PrefillReport {
    PrefillReport {
        new_tokens: measure.new_tokens,
        cached_tokens: measure.cached_tokens,
        seconds: measure.seconds,
    }
}

/// Converts a report from the wire format. `node` is the storage node on the worker's host, if it is known. Fails if a
/// transfer has no valid tier.
fn parse_report(request: &ReportMeasurementsRequest, node: Option<NodeId>) -> Result<WorkerReport, ApiError> {
    let mut transfers = Vec::new();
    for measure in &request.transfers {
        let router::TransferMeasure { bytes, ahead_bytes, seconds, .. } = *measure;
        transfers.push((source_of(measure)?, TransferReport { bytes, ahead_bytes, seconds }));
    }
    Ok(WorkerReport {
        prefills: request.prefills.iter().map(prefill_report).collect(),
        node,
        transfers,
        load: request.load.as_ref().map(reported_load),
        blocks_max: request.blocks_max,
        block_bytes: request.block_bytes,
    })
}

/// Returns the place from which a worker has loaded blocks.
fn source_of(measure: &router::TransferMeasure) -> Result<SourceTier, ApiError> {
    let tier = match router::Tier::try_from(measure.tier) {
        Ok(router::Tier::Host) => Tier::Host,
        Ok(router::Tier::Nvme) => Tier::Nvme,
        Ok(router::Tier::Remote) => Tier::Remote,
        Ok(router::Tier::Gpu | router::Tier::Unspecified) | Err(_) => {
            return Err(ApiError::UnknownKind("`tier` of a transfer (host, nvme or remote)"));
        }
    };
    // A local load has a transport if it came from the node on the worker's host, and none if it came from the engine's
    // own tiers.
    let origin = if !measure.is_local {
        Origin::Cluster
    } else if measure.transport() == router::Transport::Unspecified {
        Origin::Worker
    } else {
        Origin::LocalNode
    };
    Ok(SourceTier { origin, tier })
}

fn reported_load(load: &router::WorkerLoad) -> ReportedUtilization {
    let router::WorkerLoad { waiting_requests, waiting_tokens, running_sequences, blocks } = *load;
    ReportedUtilization { waiting_requests, waiting_tokens, running_sequences, blocks }
}
