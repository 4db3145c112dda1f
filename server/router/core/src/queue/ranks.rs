//! Per-rank budgets, which determine whether a rank needs another request to stay busy.
//!
//! A budget counts only this queue's requests, and their outputs release it. Other callers and late reports therefore cannot
//! leave an engine idle.

use std::collections::BTreeMap;
use std::sync::Arc;

/// The budget of a rank in steps: one that it computes, and one that is ready afterwards.
const BUDGET_STEPS: u64 = 2;
/// The number of requests without output that a rank may always have, regardless of what its engine reports.
pub const QUEUED_REQUESTS_MIN: usize = 4;

/// The sorted names of the engines that may serve a request; `None` for all engines.
pub type EngineNames = Option<Arc<[Arc<str>]>>;

/// One data-parallel rank of an engine.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RankId {
    /// The name of the engine.
    pub engine: Arc<str>,
    /// The position among the engine's ranks.
    pub index: usize,
}

/// Limits on how much work a rank accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RankLimits {
    /// Whether the rank works. Other ranks count only for a request that has no available one.
    pub is_available: bool,
    /// The limit of its requests in any phase.
    pub requests_max: usize,
    /// The prompt tokens that it computes in one step.
    pub step_tokens: u32,
    /// The requests that it runs in one step.
    pub step_requests: usize,
    /// The tokens of one prompt in a step, if the engine limits them so that short prompts pass long ones. A prompt is charged
    /// no more than these.
    pub prompt_step_tokens: u32,
}

/// What a running request holds of its rank.
#[derive(Debug)]
pub(super) struct RankCharge {
    /// `None` after the release, and for a request whose engines the queue does not know.
    pub(super) rank: Option<RankId>,
    /// The number of the rank's requests for which it counts.
    places: usize,
    tokens: u64,
    pub(super) has_output: bool,
}

/// The ranks of one queue.
#[derive(Debug, Default)]
pub(super) struct Ranks {
    limits: BTreeMap<RankId, RankLimits>,
    /// The ranks that have requests, including those that have been removed since.
    loads: BTreeMap<RankId, RankUtilization>,
    available_count: usize,
    requests_max: usize,
}

#[derive(Clone, Copy, Debug, Default)]
struct RankUtilization {
    requests: usize,
    /// The charged tokens of the prompts that are not computed yet.
    prefill_tokens: u64,
    /// Requests with no output yet. A non-streaming response has none until it completes.
    silent_requests: usize,
    /// How many of these probably wait in the engine.
    queued_requests: usize,
    /// The limit on `queued_requests` after the engine has reported a queue. The token budget alone would let hundreds of
    /// short prompts wait in an engine whose batch or memory is full.
    queued_max: Option<usize>,
    outputs_since_report: usize,
}

impl Ranks {
    pub(super) fn replace(&mut self, ranks: impl IntoIterator<Item = (RankId, RankLimits)>) {
        self.limits = ranks.into_iter().collect();
        self.available_count = self.limits.values().filter(|limits| limits.is_available).count();
        let places = self.candidates(&None).map(|(_, limits)| limits.requests_max);
        self.requests_max = places.fold(0, usize::saturating_add);
    }

    pub(super) fn available_count(&self) -> usize {
        self.available_count
    }

    /// Returns the sum of the ranks' request limits.
    pub(super) fn requests_max(&self) -> usize {
        self.requests_max
    }

    /// Returns whether a request for `engines` may start. It also may if all of them are gone, because it then has to wait for
    /// an engine, and not for capacity.
    pub(super) fn have_capacity(&self, engines: &EngineNames) -> bool {
        let mut requests = 0;
        let mut requests_max = 0_usize;
        let mut is_any_below = false;
        for (rank, limits) in self.candidates(engines) {
            let load = self.load(rank);
            requests += load.requests;
            requests_max = requests_max.saturating_add(limits.requests_max);
            is_any_below |= load.is_below(limits);
        }
        // The placement may exceed the limit of one rank, which must not raise the total.
        (is_any_below && requests < requests_max) || self.candidates(engines).next().is_none()
    }

    /// Returns the rank of `engines` that has capacity and the least work.
    pub(super) fn least_busy(&self, engines: &EngineNames) -> Option<RankId> {
        let loads = self.candidates(engines).map(|(rank, limits)| (rank, limits, self.load(rank)));
        let with_capacity = loads.filter(|(_, limits, load)| load.is_below(limits));
        let (rank, ..) = with_capacity.min_by_key(|(_, _, load)| (load.prefill_tokens, load.requests))?;
        Some(rank.clone())
    }

    /// Returns the ranks of `engines` that have capacity, and the rank whose capacity `charge` has taken.
    pub(super) fn with_capacity(&self, engines: &EngineNames, charge: &RankCharge) -> Vec<RankId> {
        let with_capacity =
            self.candidates(engines).filter(|(rank, limits)| self.load(rank).is_below(limits));
        with_capacity.map(|(rank, _)| rank).chain(&charge.rank).cloned().collect()
    }

    pub(super) fn is_idle(&self, rank: &RankId) -> bool {
        let load = self.load(rank);
        load.prefill_tokens == 0 && load.queued_max.is_none()
    }

    /// Counts a request with `uncached_tokens` against a rank, once for each of its `choices`.
    pub(super) fn charge(
        &mut self,
        rank: Option<RankId>,
        uncached_tokens: u32,
        choices: usize,
    ) -> RankCharge {
        let mut charge = RankCharge { rank, places: 1, tokens: 0, has_output: false };
        let Some(rank) = &charge.rank else { return charge };
        let tokens_max = self.limits.get(rank).map_or(0, |limits| limits.prompt_step_tokens);
        charge.tokens = uncached_tokens.min(tokens_max).into();
        // A request can fill only its own rank, so its further choices must not take the places of other ranks.
        let places_max = self.limits.get(rank).map_or(1, |limits| limits.requests_max);
        charge.places = choices.min(places_max).max(1);

        let load = self.loads.entry(rank.clone()).or_default();
        load.requests += charge.places;
        load.prefill_tokens += charge.tokens;
        load.silent_requests += 1;
        load.queued_requests += 1;
        charge
    }

    pub(super) fn release_tokens(&mut self, charge: &mut RankCharge) {
        if let Some(load) = self.load_of(charge) {
            load.prefill_tokens -= std::mem::take(&mut charge.tokens);
        }
    }

    pub(super) fn record_output(&mut self, charge: &mut RankCharge) {
        if !charge.has_output
            && let Some(load) = self.load_of(charge)
        {
            load.outputs_since_report += 1;
        }
        self.release_budget(charge);
    }

    /// Releases all that a request holds.
    pub(super) fn release(&mut self, charge: &mut RankCharge) {
        self.release_budget(charge);
        let Some(rank) = charge.rank.take() else { return };
        let load = self.loads.get_mut(&rank).expect("a rank is listed while it has requests");
        load.requests -= charge.places;
        if load.requests == 0 {
            self.loads.remove(&rank);
        }
    }

    /// Applies an engine's report that `waiting_requests` wait for the capacity of a rank. `has_backlog` is whether requests
    /// wait in the gateway.
    pub(super) fn report(&mut self, rank: &RankId, waiting_requests: usize, has_backlog: bool) {
        let Some(load) = self.loads.get_mut(rank) else { return };
        let outputs = std::mem::take(&mut load.outputs_since_report);
        load.queued_requests = waiting_requests.min(load.silent_requests);
        load.queued_max = if waiting_requests > 0 {
            // The requests of half a second suffice until the next ones have reached the engine.
            Some(QUEUED_REQUESTS_MIN.max(outputs / 2))
        } else if has_backlog {
            // Without any limit, the whole backlog would move into the engine's queue.
            load.queued_max.map(|queued_max| queued_max.saturating_mul(2).max(outputs))
        } else {
            None
        };
    }

    fn release_budget(&mut self, charge: &mut RankCharge) {
        self.release_tokens(charge);
        if !charge.has_output
            && let Some(load) = self.load_of(charge)
        {
            load.silent_requests -= 1;
            load.queued_requests = load.queued_requests.saturating_sub(1);
        }
        charge.has_output = true;
    }

    /// Returns the available ranks of `engines`, or all of their ranks if none is available.
    fn candidates(&self, engines: &EngineNames) -> impl Iterator<Item = (&RankId, &RankLimits)> {
        let is_allowed = move |rank: &RankId| {
            engines.as_ref().is_none_or(|names| names.binary_search(&rank.engine).is_ok())
        };
        let allowed = self.limits.iter().filter(move |(rank, _)| is_allowed(rank));
        let has_available = allowed.clone().any(|(_, limits)| limits.is_available);
        allowed.filter(move |(_, limits)| limits.is_available == has_available)
    }

    fn load(&self, rank: &RankId) -> RankUtilization {
        self.loads.get(rank).copied().unwrap_or_default()
    }

    fn load_of(&mut self, charge: &RankCharge) -> Option<&mut RankUtilization> {
        self.loads.get_mut(charge.rank.as_ref()?)
    }
}

impl RankUtilization {
    fn is_below(&self, limits: &RankLimits) -> bool {
        let queued_max = limits.step_requests.min(self.queued_max.unwrap_or(usize::MAX));
        self.requests < limits.requests_max
            && self.prefill_tokens < BUDGET_STEPS * u64::from(limits.step_tokens)
            && self.queued_requests < queued_max.max(QUEUED_REQUESTS_MIN)
    }
}
