//! The `ReportMeasurements` call: measurements and load of workers.

use hearth_proto::Tier;
use hearth_proto::limits::ROUTER_MEASURES_MAX;
use hearth_proto::router::{self, ReportMeasurementsRequest, ReportMeasurementsResponse};
use hearth_router::catalog::WorkerKey;
use hearth_router::placement::{DecodeReport, PrefillReport, TransferReport};
use hearth_router::workers::{FamilyId, ReportedLoad, SourceTier, WorkerReport};
use metrics::counter;

use crate::error::ApiError;
use crate::partition_names::{model_with_salt, tenant_or_default};
use crate::{Routing, unix_ms};

impl Routing {
    /// Answers `ReportMeasurements`.
    pub(crate) fn report(
        &self,
        request: &ReportMeasurementsRequest,
    ) -> Result<ReportMeasurementsResponse, ApiError> {
        let lengths = [request.prefills.len(), request.decodes.len(), request.transfers.len()];
        if lengths.into_iter().any(|len| len > ROUTER_MEASURES_MAX) {
            return Err(ApiError::TooManyMeasurements);
        }
        let model = model_with_salt(&request.model, &request.additional_salt);
        let worker = WorkerKey::new(&request.instance, request.dp_rank)?;
        let family = self
            .find_family(&model, tenant_or_default(&request.tenant), &worker)
            .ok_or(ApiError::UnknownWorker)?;
        let report = parse_report(request)?;
        let outcome = self.fleet().apply_report(family.worker(&worker), &report, unix_ms());
        count_loads(&request.transfers);
        Ok(ReportMeasurementsResponse {
            accepted: outcome.accepted,
            rejected: outcome.rejected.iter().map(ToString::to_string).collect(),
        })
    }

    /// Returns the family of a registered worker and records that the worker was active.
    fn find_family(&self, model: &str, tenant: &str, worker: &WorkerKey) -> Option<FamilyId> {
        let now_ms = self.now_ms();
        let mut family = None;
        for partition in self.catalog().partitions() {
            let key = partition.key();
            if key.model() == model && key.tenant() == tenant && partition.mark_seen(worker, now_ms).is_ok() {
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

fn parse_report(request: &ReportMeasurementsRequest) -> Result<WorkerReport, ApiError> {
    let prefill = |measure: &router::PrefillMeasure| PrefillReport {
        new_tokens: measure.new_tokens,
        cached_tokens: measure.cached_tokens,
        seconds: measure.seconds,
    };
    let decode = |measure: &router::DecodeMeasure| DecodeReport {
        sequences: measure.sequences,
        blocks: measure.blocks,
        seconds: measure.seconds,
    };
    let transfer = |measure: &router::TransferMeasure| {
        let tier = match router::Tier::try_from(measure.tier) {
            Ok(router::Tier::Host) => Tier::Host,
            Ok(router::Tier::Nvme | router::Tier::Remote) => Tier::Nvme,
            Ok(router::Tier::Gpu | router::Tier::Unspecified) | Err(_) => {
                return Err(ApiError::UnknownKind("`tier` of a transfer (host, nvme or remote)"));
            }
        };
        let source_tier = SourceTier { is_local: measure.is_local, tier };
        let router::TransferMeasure { bytes, ahead_bytes, seconds, .. } = *measure;
        Ok((source_tier, TransferReport { bytes, ahead_bytes, seconds }))
    };
    let load = |load: &router::WorkerLoad| ReportedLoad {
        waiting_requests: load.waiting_requests,
        waiting_tokens: load.waiting_tokens,
        running_sequences: load.running_sequences,
        blocks: load.blocks,
    };
    Ok(WorkerReport {
        prefills: request.prefills.iter().map(prefill).collect(),
        decodes: request.decodes.iter().map(decode).collect(),
        transfers: request.transfers.iter().map(transfer).collect::<Result<_, _>>()?,
        load: request.load.as_ref().map(load),
        blocks_max: request.blocks_max,
        block_bytes: request.block_bytes,
        is_draining: request.is_draining,
    })
}
