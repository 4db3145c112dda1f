//! The `Engines` service: engine reports, and the list of served models.
//!
//! The node that receives a report registers its layout, which it has to do only for a new layout and for a renewal. It then
//! forwards the report to the router, together with the caller's namespace.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_cluster::{Cluster, CommandError};
use hearth_proto::limits::LAYOUT_LIFETIME_MS;
use hearth_proto::router::engines_client::EnginesClient;
use hearth_proto::router::engines_server::Engines;
use hearth_proto::router::{
    EngineLayout, Epochs, GetEpochsRequest, GetEpochsResponse, ListLayoutsRequest, ListLayoutsResponse,
    ListModelsRequest, ListModelsResponse, ReportEngineRequest, ReportEngineResponse, SparedModel, TagEpoch,
};
use hearth_proto::{NamespaceId, v1};
use hearth_service_common::grpc::request::{AllNamespaces, CallerAddress, deadline_of, namespace_of};
use hearth_service_common::grpc::status::status_of;
use prost::Message;
use tonic::{Request, Response, Status};

use crate::forwarding::{Destination, Forwarder, RouterUnavailable};
use crate::ingest::{
    EngineReports, REPORT_INTERVAL_MS_MIN, check_report, decode_layout, model_tag_of, registration_id,
    sender_host,
};
use crate::node::LocalNode;
use crate::unix_ms;

/// Age at which the registration of a layout in use is renewed. Each renewal is a commit, so most reports skip it.
const LAYOUT_RENEWAL_MS: u64 = 300_000;
/// Age up to which a layout counts as in use. It allows for different clocks, and for renewals that fail.
const LAYOUT_IN_USE_MS: u64 = 3 * LAYOUT_RENEWAL_MS;
const _: () = assert!(LAYOUT_IN_USE_MS < LAYOUT_LIFETIME_MS, "a layout in use must not expire");
/// Limit of the other layouts with which an engine is compared.
const COMPARED_LAYOUTS_MAX: usize = 4;
/// Timeout for the router's response to a forwarded report. A new layout is committed before this wait starts.
const REPORT_FORWARD_TIMEOUT: Duration = Duration::from_millis(500);

/// The gRPC service.
pub(crate) struct EnginesApi {
    pub(crate) node: Arc<LocalNode>,
    pub(crate) forwarder: Arc<Forwarder>,
    pub(crate) reports: Arc<EngineReports>,
}

impl Engines for EnginesApi {
    /// Handles the periodic report of an engine: registers its layout in the cluster, and passes the report to the
    /// router. A request with KV events takes the same path.
    async fn report_engine(
        &self,
        request: Request<ReportEngineRequest>,
    ) -> Result<Response<ReportEngineResponse>, Status> {
        let namespace = namespace_of(&request);
        let deadline = deadline_of(request.metadata());
        let sender = request.extensions().get::<CallerAddress>().copied();
        let mut report = request.into_inner();
        check_report(&report)?;
        if let Some(batches) = report.event_batches.take() {
            // `check_report` has not checked the other fields.
            report = ReportEngineRequest {
                process: report.process,
                event_batches: Some(batches),
                ..Default::default()
            };
        }
        let cluster = self.node.cluster().ok_or(RouterUnavailable::Starting)?;

        // Traits are the engine settings that determine its block contents. An engine that sends its traits receives the
        // related layouts' traits for comparison.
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
        let local_node = cluster.node(cluster.node_id()).ok_or(RouterUnavailable::Starting)?;
        let host =
            sender.map(|sender| sender_host(sender.0, &local_node.control_address)).unwrap_or_default();
        let response = self.deliver_report(namespace, report, host, deadline).await?;
        registration_result.map_err(|error| status_of(&error))?;
        Ok(Response::new(ReportEngineResponse { other_traits, ..response }))
    }

    async fn get_epochs(
        &self,
        request: Request<GetEpochsRequest>,
    ) -> Result<Response<GetEpochsResponse>, Status> {
        let cluster = self.node.cluster().ok_or(RouterUnavailable::Starting)?;
        let cluster_formed_at_ms = cluster.formed_at_ms();
        let namespace = namespace_of(&request);
        let epochs = cluster.purge_epochs(namespace);
        let mut response = GetEpochsResponse {
            namespace_id: namespace.0,
            max_age_ms: cluster.max_age_ms(namespace).unwrap_or_default(),
            ..GetEpochsResponse::default()
        };
        // A node that lags must not take an engine back to a revoked epoch.
        let known = request.get_ref();
        if known.cluster_formed_at_ms == cluster_formed_at_ms && known.latest >= epochs.latest {
            return Ok(Response::new(response));
        }

        let spared = epochs
            .spared
            .iter()
            .map(|(tag, epoch)| TagEpoch { model_tag: tag.to_vec().into(), epoch: *epoch });
        response.epochs = Some(Epochs {
            cluster_formed_at_ms,
            latest: epochs.latest,
            spared: spared.collect(),
            now_ms: cluster.time_ms(),
        });

        let mut model_epochs: BTreeMap<String, u32> = BTreeMap::new();
        for layout in cluster.layouts(namespace) {
            for name in &layout.models {
                let epoch = model_epochs.entry(name.clone()).or_default();
                *epoch = epochs.of(layout.model_tag.to_be_bytes()).max(*epoch);
            }
        }
        let spared_models = model_epochs.into_iter().filter(|(_, epoch)| *epoch < epochs.latest);
        response.spared_models = spared_models.map(|(name, epoch)| SparedModel { name, epoch }).collect();
        Ok(Response::new(response))
    }

    async fn list_layouts(
        &self,
        request: Request<ListLayoutsRequest>,
    ) -> Result<Response<ListLayoutsResponse>, Status> {
        let cluster = self.node.cluster().ok_or(RouterUnavailable::Starting)?;
        let records = layouts_of_model(cluster, namespace_of(&request), &request.get_ref().model);
        Ok(Response::new(ListLayoutsResponse {
            layouts: records.iter().filter_map(|record| decode_layout(record)).collect(),
        }))
    }

    async fn list_models(
        &self,
        request: Request<ListModelsRequest>,
    ) -> Result<Response<ListModelsResponse>, Status> {
        let namespace = namespace_of(&request);
        let covers_all = request.extensions().get::<AllNamespaces>().is_some();
        let mut models = match self.forwarder.grpc_destination(&request).await? {
            Destination::Router(router) => {
                let call = async |channel, request| EnginesClient::new(channel).list_models(request).await;
                router.forward_call(request, call).await?.into_inner().models
            }
            Destination::ThisNode if covers_all => self.reports.served_models(),
            Destination::ThisNode => self.reports.served_models_in(namespace),
        };
        // A forwarded call in the default namespace names none, so the router has listed all.
        if !covers_all && namespace == NamespaceId::DEFAULT {
            models.retain(|model| model.namespace == NamespaceId::DEFAULT_NAME);
        }
        Ok(Response::new(ListModelsResponse { models }))
    }
}

impl EnginesApi {
    /// Passes the report of an engine to the router, on this node or another one. Returns the router's response.
    /// An unavailable router causes no error, because the next report repeats the engine's whole state.
    async fn deliver_report(
        &self,
        namespace: NamespaceId,
        report: ReportEngineRequest,
        sender_host: String,
        deadline: Instant,
    ) -> Result<ReportEngineResponse, Status> {
        let timeout = deadline.saturating_duration_since(Instant::now()).min(REPORT_FORWARD_TIMEOUT);
        let response = match self.forwarder.destination().await {
            Ok(Destination::ThisNode) => Some(self.reports.receive(namespace, report, &sender_host).await?),
            Ok(Destination::Router(router)) => {
                router.forward_report(namespace, report, sender_host, timeout).await?
            }
            Err(_) => None,
        };
        Ok(response
            .unwrap_or(ReportEngineResponse { interval_ms: REPORT_INTERVAL_MS_MIN, ..Default::default() }))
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

/// Commits a layout to the cluster's metadata, which also renews its last-used time. The commit is skipped if this node's
/// copy of the metadata has a recent registration, unless that registration is missing `traits`, the engine's settings.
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
        model_tag: u32::from_be_bytes(model_tag_of(layout)),
    };
    // The commit may take half of the remaining time, because the caller passes the report to the router afterwards.
    let now = Instant::now();
    let commit_deadline = now + deadline.saturating_duration_since(now) / 2;
    cluster.put_layout(record, commit_deadline).await
}

/// Returns the traits of other layouts in use that share a served name or the weights with `layout`, the most recently used
/// first. Traits are the settings that determine block contents, and the reporting engine compares them with its own.
///
/// When two engines start together, the one whose registration is committed later finds the other.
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
