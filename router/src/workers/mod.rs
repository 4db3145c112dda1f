//! State of the workers, and the entry point for placements.
//!
//! The module owns the speeds that are learned from reports, the load that workers report and that placements add,
//! the last worker of each session, the working sets, and the transfers in flight. It does not know which worker holds which blocks;
//! the caller passes this with the candidates.
//!
//! It has no clock and no connections. The caller passes in the time in milliseconds since 1970.

mod ids;
mod load_speeds;
mod loads_in_flight;
mod request;
mod sessions;
#[cfg(test)]
mod tests;
mod worker_state;
mod working_sets;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use hearth_proto::{NodeId, Tier, hex};
use smallvec::SmallVec;

pub use self::ids::{FamilyId, WorkerRef, session_id};
use self::load_speeds::LoadPaths;
pub use self::load_speeds::SourceTier;
use self::loads_in_flight::{LoadsInFlight, RequestLoads};
pub use self::request::{RoutingDecision, RoutingError, RoutingRequest, WorkerCandidate};
use self::sessions::Sessions;
use self::worker_state::WorkerState;
pub use self::worker_state::{ReportOutcome, ReportedLoad, WorkerReport};
use self::working_sets::WorkingSets;
use crate::placement::{
    Candidate, ChangeOutcome, DecodeSpeed, Explanation, LOAD_SOURCES_MAX, LoadPlan, LoadSource, Origin,
    PLACEMENT_BLOCK_BYTES_MAX, Placement, PlacementRequest, PlacementSettings, PrefillCurve, PrefillModel,
    Prompt, RequestId, Reservation, ReservationTable, Worker, WorkerId, WorkerPrefix, explain, place,
};

/// Workers whose speed and load the router remembers.
const ROUTER_WORKERS_MAX: usize = 65_536;
/// Size of a block until a worker or a request states it.
const BLOCK_BYTES_DEFAULT: u64 = 2 << 20;
/// Capacity in blocks that is assumed for a worker that has reported none. It is large enough for every request.
const BLOCKS_MAX_UNKNOWN: u64 = u32::MAX as u64;

const _: () = assert!(BLOCK_BYTES_DEFAULT <= PLACEMENT_BLOCK_BYTES_MAX);

/// The state of all workers of a router.
#[derive(Clone, Debug)]
pub struct Fleet {
    settings: PlacementSettings,
    workers: BTreeMap<WorkerId, WorkerState>,
    /// The speed of prefills for new workers of each family.
    families: BTreeMap<FamilyId, PrefillModel>,
    load_paths: LoadPaths,
    reservations: ReservationTable,
    sessions: Sessions,
    working_sets: WorkingSets,
    loads_in_flight: LoadsInFlight,
}

impl Fleet {
    /// Creates a fleet without workers.
    pub fn new(settings: PlacementSettings) -> Self {
        Self {
            settings,
            workers: BTreeMap::new(),
            families: BTreeMap::new(),
            load_paths: LoadPaths::default(),
            reservations: ReservationTable::default(),
            sessions: Sessions::default(),
            working_sets: WorkingSets::default(),
            loads_in_flight: LoadsInFlight::default(),
        }
    }

    /// Applies the report of a worker. Beyond `ROUTER_WORKERS_MAX` workers, it only updates the model of the
    /// worker's family.
    pub fn apply_report(&mut self, worker: WorkerRef, report: &WorkerReport, now_ms: u64) -> ReportOutcome {
        let mut report_outcome = ReportOutcome::default();
        let family = self.families.entry(worker.family).or_insert(PrefillModel::new(PrefillCurve::PRIOR));
        let mut spare = WorkerState::new(*family);
        let own = find_or_add(&mut self.workers, worker, family.curve()).unwrap_or(&mut spare);
        for prefill in &report.prefills {
            let outcome = family.report(*prefill);
            report_outcome.count(outcome.and_then(|()| own.prefill.report(*prefill)));
        }
        for (source_tier, transfer) in &report.transfers {
            let link = source_tier.link(worker.id, report.node);
            report_outcome.count(self.load_paths.report(*source_tier, link, *transfer));
        }
        own.update(report, now_ms, &mut report_outcome);
        report_outcome
    }

    /// Sets whether a worker is offline. An offline worker gets no requests.
    pub fn set_offline(&mut self, worker: WorkerRef, is_offline: bool) {
        let family = self.family_curve(worker.family);
        if let Some(own) = find_or_add(&mut self.workers, worker, family) {
            own.is_offline = is_offline;
        }
    }

    fn family_curve(&self, family: FamilyId) -> PrefillCurve {
        self.families.get(&family).map_or(PrefillCurve::PRIOR, PrefillModel::curve)
    }

    /// Removes a worker. Its reservations stay until they are complete or expire.
    pub fn remove_worker(&mut self, worker: WorkerId) {
        self.workers.remove(&worker);
        self.load_paths.remove_worker(worker);
        self.working_sets.remove_worker(worker);
    }

    /// Removes a worker that restarted, and its reservations.
    pub fn reset_worker(&mut self, worker: WorkerId) {
        self.remove_worker(worker);
        self.reservations.withdraw_all(worker);
    }

    /// Removes the model of a family, after its last worker was removed.
    pub fn remove_family(&mut self, family: FamilyId) {
        self.families.remove(&family);
    }

    /// Chooses a worker, and reserves it unless the request is a dry run.
    ///
    /// # Errors
    /// [`RoutingError`]; its kind states whether a retry can succeed.
    pub fn place(
        &mut self,
        routing_request: &RoutingRequest,
        worker_candidates: &[WorkerCandidate],
        now_ms: u64,
    ) -> Result<RoutingDecision, RoutingError> {
        self.replace_reservation(routing_request, now_ms, |fleet, preferred| {
            let (request, settings, workers) =
                fleet.prepare(routing_request, preferred, worker_candidates, now_ms)?;
            let candidates = fleet.candidates(&workers, worker_candidates);
            let placement = place(&request, &candidates, &settings)?;
            let node = worker_candidates[placement.candidate_index].stored.node;
            Ok(fleet.record_placement(routing_request, &request, placement, node, now_ms))
        })
    }

    /// Chooses and reserves like [`place`](Self::place), and returns the evaluation of every candidate.
    ///
    /// # Errors
    /// [`RoutingError`]; its kind states whether a retry can succeed.
    pub fn explain(
        &mut self,
        routing_request: &RoutingRequest,
        worker_candidates: &[WorkerCandidate],
        now_ms: u64,
    ) -> Result<(RoutingDecision, Explanation), RoutingError> {
        self.replace_reservation(routing_request, now_ms, |fleet, preferred| {
            let (request, settings, workers) =
                fleet.prepare(routing_request, preferred, worker_candidates, now_ms)?;
            let candidates = fleet.candidates(&workers, worker_candidates);
            let explanation = explain(&request, &candidates, &settings);
            let placement = explanation.placement.clone()?;
            let node = worker_candidates[placement.candidate_index].stored.node;
            Ok((fleet.record_placement(routing_request, &request, placement, node, now_ms), explanation))
        })
    }

    /// Records that the prompt of a request is computed.
    pub fn prefill_done(&mut self, request: RequestId, now_ms: u64) -> ChangeOutcome {
        self.expire(now_ms);
        self.loads_in_flight.end(request, &mut self.load_paths);
        self.reservations.prefill_done(request, now_ms)
    }

    /// Records that a request is complete, successfully or not.
    pub fn complete(&mut self, request: RequestId, now_ms: u64) -> ChangeOutcome {
        self.expire(now_ms);
        self.loads_in_flight.end(request, &mut self.load_paths);
        self.working_sets.complete(request, now_ms);
        self.reservations.complete(request, now_ms)
    }

    /// Returns the number of live reservations.
    pub fn reservation_count(&self) -> usize {
        self.reservations.len()
    }

    /// Returns the state of a worker for placements.
    pub fn worker(&self, worker: WorkerRef, now_ms: u64) -> Worker {
        let expected = self.reservations.load(worker.id);
        let working_set_tokens = self.working_sets.tokens(worker.id);
        let Some(state) = self.workers.get(&worker.id) else {
            return Worker {
                id: worker.id,
                prefill: self.family_curve(worker.family),
                decode: DecodeSpeed::PRIOR,
                load: expected,
                working_set_tokens,
                blocks_max: BLOCKS_MAX_UNKNOWN,
                is_draining: false,
                is_offline: false,
            };
        };
        Worker {
            id: worker.id,
            prefill: state.prefill.curve(),
            decode: DecodeSpeed::PRIOR,
            load: state.load(expected, now_ms),
            working_set_tokens,
            blocks_max: state.blocks_max.unwrap_or(BLOCKS_MAX_UNKNOWN),
            is_draining: state.is_draining,
            is_offline: state.is_offline,
        }
    }

    fn expire(&mut self, now_ms: u64) {
        self.reservations.expire(now_ms);
        self.working_sets.expire(now_ms);
        self.loads_in_flight.expire(&mut self.load_paths, now_ms);
    }

    /// Places a request that may have been placed before. Its earlier reservation does not count as load, and its
    /// earlier worker is preferred. If it cannot be placed again, the earlier reservation is restored.
    fn replace_reservation<T>(
        &mut self,
        routing_request: &RoutingRequest,
        now_ms: u64,
        place: impl FnOnce(&mut Self, Option<WorkerId>) -> Result<T, RoutingError>,
    ) -> Result<T, RoutingError> {
        self.expire(now_ms);
        let before = if routing_request.is_dry_run {
            None
        } else {
            self.reservations.withdraw(routing_request.request)
        };
        let placed = place(self, before.map(|(reservation, _)| reservation.worker));
        if let (Err(_), Some((reservation, is_prefilled))) = (&placed, before) {
            // This cannot fail, because the reservation was removed just now.
            let _ = self.reservations.reserve(reservation, now_ms);
            if is_prefilled {
                self.reservations.prefill_done(reservation.request, now_ms);
            }
        }
        placed
    }

    fn prepare(
        &self,
        routing_request: &RoutingRequest,
        preferred: Option<WorkerId>,
        worker_candidates: &[WorkerCandidate],
        now_ms: u64,
    ) -> Result<(PlacementRequest, PlacementSettings, Vec<Worker>), RoutingError> {
        let known =
            |worker_candidate: &WorkerCandidate| self.workers.get(&worker_candidate.worker.id)?.block_bytes;
        let block_bytes = routing_request.block_bytes.or_else(|| worker_candidates.iter().find_map(known));
        let prompt = Prompt::new(
            routing_request.prompt_tokens,
            routing_request.block_tokens,
            block_bytes.unwrap_or(BLOCK_BYTES_DEFAULT),
        )?;
        let workers: Vec<_> = worker_candidates
            .iter()
            .map(|worker_candidate| self.worker(worker_candidate.worker, now_ms))
            .collect();
        let mut settings = routing_request.settings(self.settings);
        // A worker of unknown size would appear empty, and receive all new sessions.
        let mut available = workers.iter().filter(|worker| !worker.is_offline && !worker.is_draining);
        if available.any(|worker| worker.blocks_max == BLOCKS_MAX_UNKNOWN) {
            settings.eviction_percent = 0;
        }

        let mut preferred =
            preferred.or_else(|| routing_request.session.and_then(|session| self.sessions.worker(session)));
        if preferred.is_none()
            && let Some(worker) = worker_on_storing_host(prompt, &workers, worker_candidates)
        {
            preferred = Some(worker);
            // The session adds nothing to the working set that this host had before. Only a queue sends it elsewhere.
            settings.eviction_percent = 0;
        }
        let request = PlacementRequest {
            prompt,
            urgency: routing_request.urgency,
            output_tokens: routing_request.output_tokens,
            preferred,
            tie_break: routing_request.session.unwrap_or(routing_request.first_block),
        };
        Ok((request, settings, workers))
    }

    fn candidates<'a>(
        &self,
        workers: &'a [Worker],
        worker_candidates: &[WorkerCandidate],
    ) -> Vec<Candidate<'a>> {
        let both = workers.iter().zip(worker_candidates);
        both.map(|(worker, worker_candidate)| Candidate {
            worker,
            prefix: self.worker_prefix(worker_candidate),
        })
        .collect()
    }

    /// Returns the blocks that a worker has and can load. An engine uses its own host memory first, and then either its
    /// own disks or the nodes.
    fn worker_prefix(&self, candidate: &WorkerCandidate) -> WorkerPrefix {
        let WorkerCandidate { worker, prefix, stored } = candidate;
        let source = |origin, tier, prefix_blocks| {
            let source_tier = SourceTier { origin, tier };
            let speed = self.load_paths.speed(source_tier, source_tier.link(worker.id, stored.node));
            LoadSource { tier, origin, prefix_blocks, speed }
        };
        let mut sources = SmallVec::<[LoadSource; LOAD_SOURCES_MAX]>::new();
        if prefix.host_blocks > prefix.gpu_blocks {
            sources.push(source(Origin::Worker, Tier::Host, prefix.host_blocks));
        }
        if prefix.disk_blocks > prefix.host_blocks + stored.blocks() {
            sources.push(source(Origin::Worker, Tier::Nvme, prefix.disk_blocks));
        } else {
            // The segments of a prompt alternate between nodes in any order. With the slowest first, no plan assumes
            // that the worker can load the fast ones without the others.
            let mut end = prefix.host_blocks;
            for (origin, tier, blocks) in stored.slowest_first() {
                end += blocks;
                sources.push(source(origin, tier, end));
            }
        }
        let mut worker_prefix = WorkerPrefix::resident(prefix.gpu_blocks);
        for source in sources {
            worker_prefix.add(source).expect("the number of sources is within the limit");
        }
        worker_prefix
    }

    /// Reserves the chosen worker, whose host has `node`, unless the request is a dry run.
    fn record_placement(
        &mut self,
        routing_request: &RoutingRequest,
        request: &PlacementRequest,
        placement: Placement,
        node: Option<NodeId>,
        now_ms: u64,
    ) -> RoutingDecision {
        if routing_request.is_dry_run {
            return RoutingDecision { placement, reservation: None };
        }
        let expires_ms = now_ms.saturating_add(routing_request.expires_in_ms);
        let reservation = Reservation::of(request, &placement, routing_request.request, expires_ms);
        let reserved = self.reservations.reserve(reservation, now_ms);
        // A request that is complete is not reserved again.
        let is_reserved = matches!(reserved, Ok(ChangeOutcome::Changed | ChangeOutcome::Known));
        if is_reserved {
            let loads =
                self.request_loads(placement.worker, node, &placement.plan, request.prompt.block_bytes());
            self.loads_in_flight.end(routing_request.request, &mut self.load_paths);
            self.loads_in_flight.begin(routing_request.request, loads, &mut self.load_paths, now_ms);
        }
        if let Some(session) = routing_request.session {
            self.record_session(session, &reservation, now_ms);
        }
        RoutingDecision { placement, reservation: is_reserved.then_some(reservation) }
    }

    fn record_session(&mut self, session: u64, reservation: &Reservation, now_ms: u64) {
        self.sessions.record(session, reservation.worker);
        self.working_sets.record(session, reservation, now_ms);
        // The completion of a request can arrive before its placement.
        if self.reservations.is_over(reservation.request) {
            self.working_sets.complete(reservation.request, now_ms);
        }
    }

    fn request_loads(
        &mut self,
        worker: WorkerId,
        node: Option<NodeId>,
        plan: &LoadPlan,
        block_bytes: u64,
    ) -> RequestLoads {
        let mut loads = RequestLoads::new();
        for step in &plan.loads {
            let source_tier = SourceTier { origin: step.origin, tier: step.tier };
            let link = source_tier.link(worker, node);
            self.load_paths.add_link(source_tier, link);
            loads.push((link, u64::from(step.blocks) * block_bytes));
        }
        loads
    }
}

/// Returns the least loaded worker of the host whose node has most of a prompt, unless an engine has as much itself.
///
/// That host has served the session before the router started. On any other host, its blocks would cross the network each
/// time that the engine has evicted them, which the cost of one request does not show.
fn worker_on_storing_host(
    prompt: Prompt,
    workers: &[Worker],
    candidates: &[WorkerCandidate],
) -> Option<WorkerId> {
    let available =
        workers.iter().zip(candidates).filter(|(worker, _)| !worker.is_offline && !worker.is_draining);
    let (worker, candidate) = available.min_by_key(|(worker, WorkerCandidate { prefix, stored, .. })| {
        let on_host = prefix.host_blocks + stored.own_blocks();
        let load = (worker.load.queue.total().tokens(), worker.working_set_tokens);
        (Reverse(on_host), Reverse(prefix.host_blocks), load, worker.id)
    })?;
    let lacking = prompt.useful_blocks().saturating_sub(candidate.prefix.host_blocks);
    (candidate.stored.own_blocks() > lacking / 2).then_some(worker.id)
}

/// Returns the state of a worker. A new worker starts with the curve of its family. Returns `None` if the limit of
/// workers is reached.
fn find_or_add(
    workers: &mut BTreeMap<WorkerId, WorkerState>,
    worker: WorkerRef,
    family: PrefillCurve,
) -> Option<&mut WorkerState> {
    let known = workers.len();
    match workers.entry(worker.id) {
        Entry::Occupied(own) => Some(own.into_mut()),
        Entry::Vacant(_) if known >= ROUTER_WORKERS_MAX => None,
        Entry::Vacant(own) => Some(own.insert(WorkerState::new(PrefillModel::new(family)))),
    }
}

/// Parses a request id of 32 hexadecimal digits.
pub fn parse_request_id(text: &str) -> Option<RequestId> {
    hex::decode_array(text).map(u128::from_be_bytes).map(RequestId)
}
