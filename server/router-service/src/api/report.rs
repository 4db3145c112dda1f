//! The `ReportMeasurements` call: measurements and load of workers.

use std::sync::Arc;

use hearth_proto::limits::ROUTER_MEASURES_MAX;
use hearth_proto::router::{self, ReportMeasurementsRequest, ReportMeasurementsResponse};
use hearth_proto::{NamespaceId, NodeId, Tier};
use hearth_router::catalog::{PartitionKey, WorkerKey};
use hearth_router::placement::{Origin, PrefillReport, TransferReport};
use hearth_router::workers::{FamilyId, ReportedLoad, SourceTier, WorkerReport};
use metrics::counter;

use crate::error::ApiError;
use crate::ingest::ReportingEngine;
use crate::partition_names::{DEFAULT_TENANT, model_with_salt, tenant_or_default};
use crate::{Routing, unix_ms};

impl Routing {
    /// Answers `ReportMeasurements`: passes the measured prefills and transfers of a worker, its load and its capacity
    /// to the fleet, which uses them for placements. Values that are out of range are listed in the response, and do
    /// not fail the call.
    pub(crate) fn report(
        &self,
        request: &ReportMeasurementsRequest,
    ) -> Result<ReportMeasurementsResponse, ApiError> {
        if request.prefills.len().max(request.transfers.len()) > ROUTER_MEASURES_MAX {
            return Err(ApiError::TooManyMeasurements);
        }

        let engine = self.find_reporting_engine(request);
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
        let mut family = self.find_family(&model, tenant_or_default(&request.tenant), &worker);
        // An engine that uses Hearth is a worker even if its events are not followed.
        if family.is_none() && engine.is_some() {
            family = default_family(&model);
        }
        let family = family.ok_or(ApiError::UnknownWorker)?;

        let report = parse_report(request, engine.and_then(|engine| engine.node))?;
        let outcome = self.fleet().apply_report(family.worker(&worker), &report, unix_ms());
        count_loads(&request.transfers);
        Ok(ReportMeasurementsResponse {
            accepted: outcome.accepted,
            rejected: outcome.rejected.iter().map(ToString::to_string).collect(),
        })
    }

    /// Returns the engine that has sent a report, if that engine uses Hearth. If the report has both an engine id and
    /// an instance, the call also records the instance as that engine's name.
    fn find_reporting_engine(&self, request: &ReportMeasurementsRequest) -> Option<Arc<ReportingEngine>> {
        if tenant_or_default(&request.tenant) != DEFAULT_TENANT {
            return None;
        }
        let now_ms = self.now_ms();
        let mut table = self.engines();
        let Ok(worker) = WorkerKey::new(&request.instance, request.dp_rank) else {
            // Without a valid instance, only the id identifies the engine.
            return table.find_by_id(&request.engine_id, request.dp_rank, now_ms);
        };
        table.name_engine(&request.engine_id, &worker, now_ms);
        let mut engines = table.engines(NamespaceId::DEFAULT);
        engines
            .find(|engine| engine.worker.as_ref() == Some(&worker) && engine.serves(&request.model))
            .cloned()
    }

    /// Returns the family of a worker, which stands for its model and tenant, and records that the worker was active.
    /// Returns `None` if the router does not follow the worker's events.
    pub(super) fn find_family(&self, model: &str, tenant: &str, worker: &WorkerKey) -> Option<FamilyId> {
        let now_ms = self.now_ms();
        let mut family = None;
        for partition in self.catalog().partitions() {
            let key = partition.key();
            if key.model() != model || key.tenant() != tenant {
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

/// Counts the bytes that a worker loaded.
fn count_loads(transfers: &[router::TransferMeasure]) {
    for transfer in transfers {
        let transport = match transfer.transport() {
            router::Transport::Unspecified => "unknown",
            router::Transport::Shm => "shm",
            router::Transport::Rdma => "rdma",
            router::Transport::Tcp => "tcp",
        };
        counter!("hearth_router_loaded_bytes_total", "transport" => transport).increment(transfer.bytes);
    }
}

/// Returns the id that the workers of a model share in the default tenant, or `None` if the model's name is invalid.
pub(super) fn default_family(model: &str) -> Option<FamilyId> {
    // A family depends only on the model and the tenant, so any adapter and block size give the same one.
    let key = PartitionKey::new(model, DEFAULT_TENANT, None, 1).ok()?;
    Some(FamilyId::of(&key))
}

pub(super) fn prefill_report(measure: &router::PrefillMeasure) -> PrefillReport {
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
        is_draining: request.is_draining,
    })
}

/// Returns the place from which a worker has loaded blocks.
fn source_of(measure: &router::TransferMeasure) -> Result<SourceTier, ApiError> {
    let tier = match router::Tier::try_from(measure.tier) {
        Ok(router::Tier::Host) => Tier::Host,
        Ok(router::Tier::Nvme | router::Tier::Remote) => Tier::Nvme,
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
        Origin::OwnNode
    };
    Ok(SourceTier { origin, tier })
}

fn reported_load(load: &router::WorkerLoad) -> ReportedLoad {
    let router::WorkerLoad { waiting_requests, waiting_tokens, running_sequences, blocks } = *load;
    ReportedLoad { waiting_requests, waiting_tokens, running_sequences, blocks }
}
