//! Worker state, and the entry point for placements.
//!
//! The module owns the speeds learned from reports, the utilization that workers report and that placements add, each
//! session's last worker, the working sets, and the transfers in flight. It does not know which worker holds which blocks;
//! the caller passes this with the candidates.
//!
//! It has no clock and no connections. The caller passes in the time in milliseconds since 1970.

mod ids;
mod load_speeds;
mod loads_in_flight;
mod prompt_samples;
mod request;
mod sessions;
mod shortlist;
#[cfg(test)]
mod tests;
mod worker_state;
mod working_sets;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use hearth_proto::{NodeId, Tier, hex};

pub use self::ids::{FamilyId, WorkerRef, session_id};
use self::load_speeds::LoadSpeeds;
pub use self::load_speeds::SourceTier;
use self::loads_in_flight::{LinkLoad, LoadsInFlight, RequestLoads};
pub use self::prompt_samples::PromptSamples;
pub use self::request::{RoutingDecision, RoutingError, RoutingRequest, WorkerCandidate};
use self::sessions::Sessions;
pub use self::sessions::{Conversation, NewPrompt, ROUTER_SESSIONS_MAX, SessionTurn};
pub use self::shortlist::shortlist;
use self::worker_state::WorkerState;
pub use self::worker_state::{ReportOutcome, ReportedUtilization, WorkerReport};
use self::working_sets::WorkingSets;
use crate::placement::{
    Candidate, ChangeOutcome, DecodeSpeed, Explanation, LoadPlan, LoadSource, Origin,
    PLACEMENT_BLOCK_BYTES_MAX, Placement, PlacementRequest, PlacementSettings, PrefillCurve, PrefillModel,
    Prompt, RequestId, Reservation, ReservationTable, WithdrawnReservation, Worker, WorkerId, WorkerPrefix,
    explain, place,
};

/// Workers whose speed and load the router remembers.
const ROUTER_WORKERS_MAX: usize = 65_536;
/// Size of a block until a worker or a request states it.
const BLOCK_BYTES_DEFAULT: u64 = 2 << 20;
/// Capacity in blocks that is assumed for a worker that has reported none. It is large enough for every request.
const BLOCKS_MAX_UNKNOWN: u64 = u32::MAX as u64;
/// Time allowed for a placed request to reach its engine's scheduler. The engine has to tokenize the request and fetch its
/// images first. The time includes the age of a utilization report.
const ARRIVAL_MS: u64 = 5_000;

const _: () = assert!(BLOCK_BYTES_DEFAULT <= PLACEMENT_BLOCK_BYTES_MAX);

/// The state of all workers known to a router.
#[derive(Clone, Debug)]
pub struct Fleet {
    settings: PlacementSettings,
    workers: BTreeMap<WorkerId, WorkerState>,
    /// The initial prefill speed for new workers in each family.
    families: BTreeMap<FamilyId, PrefillModel>,
    load_speeds: LoadSpeeds,
    reservations: ReservationTable,
    sessions: Sessions,
    working_sets: WorkingSets,
    loads_in_flight: LoadsInFlight,
    /// Whether the fleet adds no further workers, families and reservations.
    is_full: bool,
}

/// The inputs to worker selection.
struct PreparedRequest {
    request: PlacementRequest,
    /// The fleet's settings, adjusted for this request.
    settings: PlacementSettings,
    /// Each candidate's state, in candidate order.
    workers: Vec<Worker>,
}

impl Fleet {
    /// Creates a fleet without workers.
    pub fn new(settings: PlacementSettings) -> Self {
        Self {
            settings,
            workers: BTreeMap::new(),
            families: BTreeMap::new(),
            load_speeds: LoadSpeeds::default(),
            reservations: ReservationTable::default(),
            sessions: Sessions::default(),
            working_sets: WorkingSets::default(),
            loads_in_flight: LoadsInFlight::default(),
            is_full: false,
        }
    }

    /// Learns speeds from the measurements in a worker's report, and records the worker's utilization and capacity. Returns
    /// which values were accepted. A worker beyond `ROUTER_WORKERS_MAX` gets no state, but its measurements still count for
    /// its family and its links. The number of families has the same limit.
    ///
    /// Reservations in excess of the reported utilization are released, because their caller may have failed before reporting
    /// completion.
    pub fn apply_report(&mut self, worker: WorkerRef, report: &WorkerReport, now_ms: u64) -> ReportOutcome {
        if let Some(load) = report.load.filter(|load| load.check().is_ok()) {
            let arrived_ms = now_ms.saturating_sub(ARRIVAL_MS);
            for request in self.reservations.find_lost(worker.id, load.request_count(), arrived_ms) {
                self.complete(request, now_ms);
            }
            self.reservations.correct_guesses(worker.id, load.waiting_requests);
        }

        let mut prior_model = PrefillModel::new(PrefillCurve::PRIOR);
        let is_full = self.is_full || self.families.len() >= ROUTER_WORKERS_MAX;
        let family_model = match self.families.entry(worker.family) {
            Entry::Occupied(entry) => entry.into_mut(),
            // Engines choose the names of their models, and each name is a family.
            Entry::Vacant(_) if is_full => &mut prior_model,
            Entry::Vacant(entry) => entry.insert(prior_model),
        };
        // The report of a worker beyond the limit is checked and counted like any other, on a state that is not kept.
        let mut temporary_state = WorkerState::new(*family_model);
        let kept_state = find_or_add(&mut self.workers, self.is_full, worker, family_model.curve());
        let state = kept_state.unwrap_or(&mut temporary_state);

        let mut report_outcome = ReportOutcome::default();
        // Each prefill trains two models: the family's, with which new workers start, and the worker's own.
        for prefill in &report.prefills {
            if let Err(error) = family_model.report(*prefill) {
                report_outcome.count(Err(error));
                continue;
            }
            report_outcome.count(state.prefill.report(*prefill));
            state.has_measured_prefill = true;
        }
        for (source_tier, transfer) in &report.transfers {
            let link = source_tier.link(worker.id, report.node);
            report_outcome.count(self.load_speeds.report(*source_tier, link, *transfer));
        }
        state.update(report, self.reservations.load(worker.id), now_ms, &mut report_outcome);
        report_outcome
    }

    /// Sets whether a worker's event source is unresponsive. If so, the worker counts as offline and gets no requests, unless
    /// it still sends reports.
    pub fn set_events_lost(&mut self, worker: WorkerRef, has_lost_events: bool) {
        let family_curve = self.family_curve(worker.family);
        if let Some(state) = find_or_add(&mut self.workers, self.is_full, worker, family_curve) {
            state.set_events_lost(has_lost_events);
        }
    }

    /// Returns the initial prefill speed for a new worker in a family: the speed learned from workers with that model and
    /// tenant, or else a default.
    fn family_curve(&self, family: FamilyId) -> PrefillCurve {
        self.families.get(&family).map_or(PrefillCurve::PRIOR, PrefillModel::curve)
    }

    /// Removes a worker. Its reservations stay until they are complete or expire.
    pub fn remove_worker(&mut self, worker: WorkerId) {
        self.workers.remove(&worker);
        self.load_speeds.remove_worker(worker);
        self.working_sets.remove_worker(worker);
    }

    /// Removes a worker that restarted, and its reservations.
    pub fn reset_worker(&mut self, worker: WorkerId) {
        self.remove_worker(worker);
        self.reservations.withdraw_all(worker);
    }

    /// Forgets the prefill speed that was learned for a family, which is the workers of one model and tenant. The
    /// caller does this after removing the family's last worker.
    pub fn remove_family(&mut self, family: FamilyId) {
        self.families.remove(&family);
    }

    /// Chooses the candidate with the lowest expected cost. Unless the request is a dry run, the call also reserves capacity
    /// for the request on that worker, until [`Self::complete`] or the reservation's expiry.
    ///
    /// # Errors
    /// [`RoutingError`]; its kind indicates whether a retry can succeed.
    pub fn place(
        &mut self,
        routing_request: &RoutingRequest,
        worker_candidates: &[WorkerCandidate],
        now_ms: u64,
    ) -> Result<RoutingDecision, RoutingError> {
        self.replace_reservation(routing_request, now_ms, |fleet, earlier_worker| {
            let PreparedRequest { request, settings, workers } =
                fleet.prepare(routing_request, earlier_worker, worker_candidates, now_ms)?;
            let candidates = fleet.candidates(&workers, worker_candidates);
            let placement = place(&request, &candidates, &settings)?;
            let node = worker_candidates[placement.candidate_index].stored.node;
            Ok(fleet.record_placement(routing_request, &request, placement, node, now_ms))
        })
    }

    /// Chooses and reserves like [`place`](Self::place), and returns every candidate's evaluation.
    ///
    /// # Errors
    /// [`RoutingError`]; its kind indicates whether a retry can succeed.
    pub fn explain(
        &mut self,
        routing_request: &RoutingRequest,
        worker_candidates: &[WorkerCandidate],
        now_ms: u64,
    ) -> Result<(RoutingDecision, Explanation), RoutingError> {
        self.replace_reservation(routing_request, now_ms, |fleet, earlier_worker| {
            let PreparedRequest { request, settings, workers } =
                fleet.prepare(routing_request, earlier_worker, worker_candidates, now_ms)?;
            let candidates = fleet.candidates(&workers, worker_candidates);
            let explanation = explain(&request, &candidates, &settings);
            let placement = explanation.placement.clone()?;
            let node = worker_candidates[placement.candidate_index].stored.node;
            let decision = fleet.record_placement(routing_request, &request, placement, node, now_ms);
            Ok((decision, explanation))
        })
    }

    /// Returns the conversation within a session that a prompt continues, or else a new one. `stated` is the previous turn if
    /// the caller knows it.
    pub fn find_conversation(
        &self,
        session: u64,
        prompt: &NewPrompt<'_>,
        stated: Option<SessionTurn>,
    ) -> Conversation {
        self.sessions.find_conversation(session, prompt, stated)
    }

    /// Replaces the last turn of a conversation.
    pub fn record_turn(&mut self, conversation: u64, turn: SessionTurn) {
        self.sessions.record(conversation, turn);
    }

    /// Returns the number of workers, families and live reservations. Removes the expired reservations first.
    pub fn count_entries(&mut self, now_ms: u64) -> usize {
        self.expire(now_ms);
        self.workers.len() + self.families.len() + self.reservations.len()
    }

    /// Sets whether the fleet has used up its part of a limit that it shares with others. A full fleet still places
    /// requests, but reserves nothing and learns nothing about new workers.
    pub fn set_full(&mut self, is_full: bool) {
        self.is_full = is_full;
    }

    /// Returns the number of tracked conversations.
    pub fn session_count(&self) -> usize {
        self.sessions.len()
    }

    /// Drops the least recently recorded conversation.
    pub fn forget_oldest_session(&mut self) {
        self.sessions.forget_oldest();
    }

    /// Records that a request's prompt is computed, so that its prefill and its transfers no longer count as a delay for
    /// other requests.
    pub fn prefill_done(&mut self, request: RequestId, now_ms: u64) -> ChangeOutcome {
        self.expire(now_ms);
        self.loads_in_flight.end(request, &mut self.load_speeds);
        self.reservations.prefill_done(request, now_ms)
    }

    /// Records a caller's guess that a request's prefill is done. The worker's reports override the guess.
    pub fn prefill_expected(&mut self, request: RequestId, now_ms: u64) -> ChangeOutcome {
        self.expire(now_ms);
        self.loads_in_flight.end(request, &mut self.load_speeds);
        self.reservations.prefill_expected(request, now_ms)
    }

    /// Records that a request is complete, successfully or not.
    pub fn complete(&mut self, request: RequestId, now_ms: u64) -> ChangeOutcome {
        self.expire(now_ms);
        self.loads_in_flight.end(request, &mut self.load_speeds);
        self.working_sets.complete(request, now_ms);
        self.reservations.complete(request, now_ms)
    }

    /// Returns the number of live reservations.
    pub fn reservation_count(&self) -> usize {
        self.reservations.len()
    }

    /// Returns the speed, utilization and capacity that placements assume for a worker. A worker that has never reported gets
    /// its family's speed, the utilization from its reservations, and a capacity that fits every request.
    pub fn worker(&self, worker: WorkerRef, now_ms: u64) -> Worker {
        let reserved_load = self.reservations.load(worker.id);
        let working_set_tokens = self.working_sets.tokens(worker.id);
        let Some(state) = self.workers.get(&worker.id) else {
            return Worker {
                id: worker.id,
                prefill: self.family_curve(worker.family),
                decode: DecodeSpeed::PRIOR,
                load: reserved_load,
                working_set_tokens,
                blocks_max: BLOCKS_MAX_UNKNOWN,
                is_offline: false,
            };
        };
        // A worker without measurements follows its family. With the speed that the family had when the worker appeared,
        // it could seem faster than the others, and get the requests whose prompts they hold.
        let prefill =
            if state.has_measured_prefill { state.prefill.curve() } else { self.family_curve(worker.family) };
        Worker {
            id: worker.id,
            prefill,
            decode: DecodeSpeed::PRIOR,
            load: state.load(reserved_load, now_ms),
            working_set_tokens,
            blocks_max: state.blocks_max.unwrap_or(BLOCKS_MAX_UNKNOWN),
            is_offline: state.is_offline(now_ms),
        }
    }

    /// Removes expired reservations, idle sessions and transfers, so that they no longer count toward utilization.
    fn expire(&mut self, now_ms: u64) {
        self.reservations.expire(now_ms);
        self.working_sets.expire(now_ms);
        self.loads_in_flight.expire(&mut self.load_speeds, now_ms);
    }

    /// Calls `place` for a request that may have been placed before, for example by a retry. The earlier reservation is
    /// withdrawn first, so that it does not count as load, and `place` receives its worker. If `place` fails, the
    /// earlier reservation is restored. A dry run leaves the reservation alone.
    fn replace_reservation<T>(
        &mut self,
        routing_request: &RoutingRequest,
        now_ms: u64,
        place: impl FnOnce(&mut Self, Option<WorkerId>) -> Result<T, RoutingError>,
    ) -> Result<T, RoutingError> {
        self.expire(now_ms);
        if routing_request.is_dry_run {
            return place(self, None);
        }

        let earlier = self.reservations.withdraw(routing_request.request);
        let placed = place(self, earlier.map(|earlier| earlier.reservation.worker));
        if placed.is_err()
            && let Some(WithdrawnReservation { reservation, is_prefilled }) = earlier
        {
            // This cannot fail, because the reservation was removed just now.
            let _ = self.reservations.reserve(reservation, now_ms);
            if is_prefilled {
                self.reservations.prefill_done(reservation.request, now_ms);
            }
        }
        placed
    }

    /// Collects the inputs for worker selection: the request, the settings, and each candidate's state.
    ///
    /// The preferred worker is `earlier_worker`, on which this request was placed before. Without one, it is the previous
    /// turn's worker, or else a worker whose host stores much of the prompt.
    fn prepare(
        &self,
        routing_request: &RoutingRequest,
        earlier_worker: Option<WorkerId>,
        worker_candidates: &[WorkerCandidate],
        now_ms: u64,
    ) -> Result<PreparedRequest, RoutingError> {
        let block_bytes = self.block_bytes(routing_request, worker_candidates);
        let prompt = Prompt::new(routing_request.prompt_tokens, routing_request.block_tokens, block_bytes)?;
        let mut workers: Vec<_> =
            worker_candidates.iter().map(|candidate| self.worker(candidate.worker, now_ms)).collect();
        if routing_request.are_candidates_healthy {
            for worker in &mut workers {
                worker.is_offline = false;
            }
        }

        let mut settings = routing_request.settings(self.settings);
        // The cost of eviction is ignored if any worker's capacity is unknown. That worker would appear empty, and
        // receive all new sessions.
        if workers.iter().any(|worker| !worker.is_offline && worker.blocks_max == BLOCKS_MAX_UNKNOWN) {
            settings.eviction_percent = 0;
        }

        let mut preferred = earlier_worker.or(routing_request.previous_worker);
        if preferred.is_none()
            && let Some(worker) = worker_on_storing_host(prompt, &workers, worker_candidates)
        {
            preferred = Some(worker);
            // This host has served the session before, so the session adds nothing to its working set, and evictions do
            // not count. Only a long queue can make another worker better.
            settings.eviction_percent = 0;
        }

        let is_previous = preferred == routing_request.previous_worker;
        let request = PlacementRequest {
            prompt,
            urgency: routing_request.urgency,
            output_tokens: routing_request.output_tokens,
            preferred,
            assumed_tokens: if is_previous { routing_request.assumed_tokens } else { 0 },
            tie_break: routing_request.session.unwrap_or(routing_request.first_block),
        };
        Ok(PreparedRequest { request, settings, workers })
    }

    /// Returns the size of a block in bytes: the size that the request states, or else the first size that a candidate
    /// has reported, or else a default.
    fn block_bytes(&self, routing_request: &RoutingRequest, worker_candidates: &[WorkerCandidate]) -> u64 {
        if let Some(block_bytes) = routing_request.block_bytes {
            return block_bytes;
        }
        let mut states =
            worker_candidates.iter().filter_map(|candidate| self.workers.get(&candidate.worker.id));
        states.find_map(|state| state.block_bytes).unwrap_or(BLOCK_BYTES_DEFAULT)
    }

    /// Combines the state of each candidate with the blocks that it has and can load.
    fn candidates<'a>(
        &self,
        workers: &'a [Worker],
        worker_candidates: &[WorkerCandidate],
    ) -> Vec<Candidate<'a>> {
        let prefixes = worker_candidates.iter().map(|candidate| self.worker_prefix(candidate));
        workers.iter().zip(prefixes).map(|(worker, prefix)| Candidate { worker, prefix }).collect()
    }

    /// Returns the blocks that a worker has and can load. An engine uses its own host memory first, and then either its
    /// own disks or the nodes.
    fn worker_prefix(&self, candidate: &WorkerCandidate) -> WorkerPrefix {
        let WorkerCandidate { prefix, stored, .. } = candidate;
        let mut worker_prefix = WorkerPrefix::resident(prefix.gpu_blocks);
        if prefix.host_blocks > prefix.gpu_blocks {
            let memory = SourceTier { origin: Origin::Worker, tier: Tier::Host };
            self.add_source(&mut worker_prefix, candidate, memory, prefix.host_blocks);
        }

        if prefix.disk_blocks > prefix.host_blocks + stored.blocks() {
            let disks = SourceTier { origin: Origin::Worker, tier: Tier::Nvme };
            self.add_source(&mut worker_prefix, candidate, disks, prefix.disk_blocks);
        } else {
            // The segments of a prompt are spread over the sources in any order. The slowest source is listed first, so
            // that no plan assumes that the worker can load a prefix from the fast sources alone.
            let mut prefix_blocks = prefix.host_blocks;
            for (origin, tier, blocks) in stored.slowest_first() {
                prefix_blocks += blocks;
                self.add_source(&mut worker_prefix, candidate, SourceTier { origin, tier }, prefix_blocks);
            }
        }
        worker_prefix
    }

    /// Adds a source that extends a candidate's prefix to `prefix_blocks`, with the current speed of its link.
    fn add_source(
        &self,
        worker_prefix: &mut WorkerPrefix,
        candidate: &WorkerCandidate,
        source_tier: SourceTier,
        prefix_blocks: u32,
    ) {
        let link = source_tier.link(candidate.worker.id, candidate.stored.node);
        let speed = self.load_speeds.speed(source_tier, link);
        let source = LoadSource { tier: source_tier.tier, origin: source_tier.origin, prefix_blocks, speed };
        worker_prefix.add(source).expect("the number of sources is within the limit");
    }

    /// Records the effects of a placement, unless the request is a dry run: reserves the chosen worker, counts the
    /// planned loads as bytes in flight, and adds the conversation to the worker's working set. `node` is the storage node on that
    /// worker's host.
    fn record_placement(
        &mut self,
        routing_request: &RoutingRequest,
        request: &PlacementRequest,
        placement: Placement,
        node: Option<NodeId>,
        now_ms: u64,
    ) -> RoutingDecision {
        if routing_request.is_dry_run || self.is_full {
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
            // These transfers replace any from the request's earlier placement.
            self.loads_in_flight.end(routing_request.request, &mut self.load_speeds);
            self.loads_in_flight.begin(routing_request.request, loads, &mut self.load_speeds, now_ms);
        }

        if let Some(session) = routing_request.session {
            self.record_session(session, &reservation, now_ms);
        }
        RoutingDecision { placement, reservation: is_reserved.then_some(reservation) }
    }

    /// Adds the request of a conversation to its worker's working set.
    fn record_session(&mut self, session: u64, reservation: &Reservation, now_ms: u64) {
        self.working_sets.record(session, reservation, now_ms);
        // The completion of a request can arrive before its placement.
        if self.reservations.is_over(reservation.request) {
            self.working_sets.complete(reservation.request, now_ms);
        }
    }

    /// Returns the bytes that a plan loads over each link from a source to `worker`, whose host has the storage node
    /// `node`. Also starts tracking the links that are new, so that their bytes in flight can be counted.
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
            self.load_speeds.add_link(source_tier, link);
            loads.push(LinkLoad { link, bytes: u64::from(step.blocks) * block_bytes });
        }
        loads
    }
}

/// Returns the worker to prefer because its local node has much of a prompt.
///
/// The function selects the worker whose engine and node together have the most blocks. It returns that worker only if the
/// node has more than half of the blocks that the engine is missing.
///
/// Such a host served the session before the router started. On any other host, the blocks would cross the network every time
/// the engine evicts them, which a single request's cost does not show.
fn worker_on_storing_host(
    prompt: Prompt,
    workers: &[Worker],
    candidates: &[WorkerCandidate],
) -> Option<WorkerId> {
    let available = workers.iter().zip(candidates).filter(|(worker, _)| !worker.is_offline);
    let (worker, candidate) = available.min_by_key(|(worker, candidate)| {
        let blocks_in_engine = candidate.prefix.host_blocks;
        let blocks_in_engine_or_node = blocks_in_engine + candidate.stored.own_blocks();
        let queued_tokens = worker.load.queue.total().tokens();
        // The most blocks win, then the most blocks in the engine, then the least load.
        (
            Reverse(blocks_in_engine_or_node),
            Reverse(blocks_in_engine),
            queued_tokens,
            worker.working_set_tokens,
            worker.id,
        )
    })?;

    let blocks_in_engine = candidate.prefix.host_blocks;
    let blocks_in_node = candidate.stored.own_blocks();
    let lacking_blocks = prompt.useful_blocks().saturating_sub(blocks_in_engine);
    if blocks_in_node > lacking_blocks / 2 { Some(worker.id) } else { None }
}

/// Returns a worker's state, and adds the worker with the prefill speed `family_curve` if it is unknown. Returns `None` if
/// the worker is unknown and the worker limit is reached.
fn find_or_add(
    workers: &mut BTreeMap<WorkerId, WorkerState>,
    is_fleet_full: bool,
    worker: WorkerRef,
    family_curve: PrefillCurve,
) -> Option<&mut WorkerState> {
    let is_full = is_fleet_full || workers.len() >= ROUTER_WORKERS_MAX;
    match workers.entry(worker.id) {
        Entry::Occupied(entry) => Some(entry.into_mut()),
        Entry::Vacant(_) if is_full => None,
        Entry::Vacant(entry) => Some(entry.insert(WorkerState::new(PrefillModel::new(family_curve)))),
    }
}

/// Parses a request id of 32 hexadecimal digits.
pub fn parse_request_id(text: &str) -> Option<RequestId> {
    hex::decode_array(text).map(u128::from_be_bytes).map(RequestId)
}
