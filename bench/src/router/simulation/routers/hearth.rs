//! Hearth's router, with the inputs that it has on a node.
//!
//! It receives the engines' events, the complete segments in the store, the gateway's calls, and reports from Hearth's
//! integrations. Of those, only the connector times its prefills, and an engine with a cache in host memory uses the tier
//! instead. No component reports decode speed or host memory load speed.

use std::collections::BTreeMap;

use hearth_proto::{NodeId, Tier};
use hearth_router::catalog::TierPrefix;
use hearth_router::placement::{Origin, Placement, PlacementSettings, RequestId, WorkerId};
use hearth_router::stored::StoreSources;
use hearth_router::workers::{
    FamilyId, Fleet, RoutingRequest, SourceTier, WorkerCandidate, WorkerRef, WorkerReport,
};

use super::prefix_index::FleetIndex;
use super::{IncomingRequest, RequestRouter};
use crate::measure::workloads::SEGMENT_TOKENS;
use crate::router::simulation::arrivals::Arrivals;
use crate::router::simulation::hardware::Hardware;
use crate::router::simulation::notification::{BlockLocation, FleetNotification};

/// Interval of the engines' reports: the shortest one that a node asks for.
const REPORT_INTERVAL_MS: u64 = 1_000;

/// Hearth's router.
pub(crate) struct HearthRouter {
    fleet: Fleet,
    blocks: FleetIndex,
    /// The next report of each worker.
    reports: Vec<WorkerReport>,
    next_reports_ms: u64,
    are_prefills_reported: bool,
    /// Number of requests that were placed on an overloaded worker.
    crowded_requests: u64,
    /// The uncached tokens of the request that was placed last.
    placed_tokens: u32,
    /// The worker of each session's last request, which the gateway remembers.
    previous_workers: BTreeMap<u32, WorkerId>,
}

impl HearthRouter {
    pub(crate) fn new(workers: usize, hardware: &Hardware, block_tokens: u32) -> Self {
        // The gateway reports the sizes.
        let sizes = WorkerReport {
            blocks_max: Some(hardware.gpu_tokens / u64::from(block_tokens)),
            block_bytes: Some(hardware.token_bytes * u64::from(block_tokens)),
            ..WorkerReport::default()
        };
        Self {
            fleet: Fleet::new(PlacementSettings::default()),
            blocks: FleetIndex::new(workers),
            reports: vec![sizes; workers],
            next_reports_ms: 0,
            are_prefills_reported: hardware.host_tokens == 0,
            crowded_requests: 0,
            placed_tokens: 0,
            previous_workers: BTreeMap::new(),
        }
    }

    /// Passes the collected report of each worker to the router and starts a new one, if the reports are due. They are
    /// due once in each [`REPORT_INTERVAL_MS`].
    fn receive_reports(&mut self, now_ms: u64) {
        if now_ms < self.next_reports_ms {
            return;
        }
        self.next_reports_ms = (now_ms + 1).next_multiple_of(REPORT_INTERVAL_MS);
        for (number, report) in self.reports.iter_mut().enumerate() {
            let report = WorkerReport { node: Some(node_of(number)), ..std::mem::take(report) };
            self.fleet.apply_report(worker_of(number), &report, now_ms);
        }
    }

    /// Describes worker `number` as a candidate for a placement: how much of the chain that was looked up last is in its
    /// GPU memory, in its host memory and in the store. The store counts as the disks of other hosts, and only with
    /// complete segments.
    fn candidate(&self, number: usize, block_tokens: u32) -> WorkerCandidate {
        let gpu_blocks = self.blocks.held_prefix(BlockLocation::Gpu(number));
        let host_blocks = self.blocks.held_prefix(BlockLocation::Host(number)).max(gpu_blocks);
        let segment_blocks = (SEGMENT_TOKENS / block_tokens).max(1);
        let stored_segments = self.blocks.held_prefix(BlockLocation::Store) / segment_blocks;
        let stored_blocks = stored_segments * segment_blocks;
        WorkerCandidate {
            worker: worker_of(number),
            prefix: TierPrefix { gpu_blocks, host_blocks, disk_blocks: host_blocks },
            stored: StoreSources {
                node: Some(node_of(number)),
                other_disk_blocks: stored_blocks.saturating_sub(host_blocks),
                ..StoreSources::default()
            },
        }
    }

    /// Returns the best worker for a request, and reserves it unless this `is_dry_run`.
    fn place(&mut self, incoming: &IncomingRequest, arrivals: &Arrivals, is_dry_run: bool) -> Placement {
        let now_ms = incoming.now_ns / 1_000_000;
        self.receive_reports(now_ms);
        self.blocks.find(&arrivals.hashes(&incoming.chain));
        let previous_worker = self.previous_workers.get(&incoming.job.session).copied();
        let is_candidate = |number: &usize| {
            let has_capacity =
                incoming.contested_workers.as_ref().is_none_or(|workers| workers.contains(number));
            has_capacity || previous_worker == Some(worker_of(*number).id)
        };
        let numbers = (0..self.reports.len()).filter(is_candidate);
        let candidates: Vec<_> =
            numbers.map(|number| self.candidate(number, arrivals.block_tokens)).collect();

        let id = RequestId(incoming.number.into());
        let request = RoutingRequest {
            urgency: incoming.urgency,
            session: Some(u64::from(incoming.job.session)),
            previous_worker,
            is_dry_run,
            ..RoutingRequest::new(id, incoming.job.input_tokens, arrivals.block_tokens)
        };
        let placed = self.fleet.place(&request, &candidates, now_ms);
        placed.expect("placement also works when all workers are full, and no worker is too small").placement
    }
}

impl RequestRouter for HearthRouter {
    fn choose_worker(&mut self, incoming: &IncomingRequest, arrivals: &Arrivals) -> usize {
        let placement = self.place(incoming, arrivals, false);
        if placement.is_overloaded {
            self.crowded_requests += 1;
        }
        self.placed_tokens = placement.plan.new_tokens;
        self.previous_workers.insert(incoming.job.session, placement.worker);
        placement.worker.0 as usize
    }

    fn estimate_uncached_tokens(&mut self, incoming: &IncomingRequest, arrivals: &Arrivals) -> u32 {
        self.place(incoming, arrivals, true).plan.new_tokens
    }

    fn find_unstored_tokens(&mut self, incoming: &IncomingRequest, arrivals: &Arrivals) -> Option<u32> {
        let plan = self.place(incoming, arrivals, true).plan;
        (plan.not_worth_loading_blocks == 0).then_some(plan.new_tokens)
    }

    fn placed_tokens(&self) -> u32 {
        self.placed_tokens
    }

    fn observe(&mut self, notification: &FleetNotification, arrivals: &Arrivals, now_ns: u64) {
        let now_ms = now_ns / 1_000_000;
        self.receive_reports(now_ms);
        self.blocks.observe(notification, arrivals);
        match *notification {
            FleetNotification::Moved { worker, tier: Tier::Nvme, transfer } => {
                let source = SourceTier { origin: Origin::Cluster, tier: Tier::Nvme };
                self.reports[worker].transfers.push((source, transfer));
            }
            FleetNotification::Prefilled { worker, job, report, .. } => {
                if self.are_prefills_reported {
                    self.reports[worker].prefills.push(report);
                }
                self.fleet.prefill_done(RequestId(job.into()), now_ms);
            }
            FleetNotification::Ended { job } => {
                self.fleet.complete(RequestId(job.into()), now_ms);
            }
            FleetNotification::Moved { .. }
            | FleetNotification::Stored { .. }
            | FleetNotification::Removed { .. } => {}
        }
    }

    fn to_json(&self) -> serde_json::Value {
        let settings = PlacementSettings::default();
        let first_worker = self.fleet.worker(worker_of(0), 0);
        serde_json::json!({
            "affinity_s": settings.affinity_s,
            "eviction_percent": settings.eviction_percent,
            "memory_percent": settings.memory_percent,
            "blocks_max": first_worker.blocks_max,
            "requests_on_overloaded_workers": self.crowded_requests,
            "learned_prefill_s": first_worker.prefill.coefficients(),
        })
    }
}

fn worker_of(number: usize) -> WorkerRef {
    WorkerRef { id: WorkerId(number as u64), family: FamilyId(0) }
}

/// Returns a worker's local node. Each worker has its own host.
fn node_of(worker: usize) -> NodeId {
    NodeId(worker as u64 + 1)
}
