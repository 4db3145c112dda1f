//! A request in the queue: its entry, the estimate by which it is ordered, and the hints that keep its stored blocks.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use hearth_proto::limits::PEER_CALL_TIMEOUT;
use hearth_proto::router::{HintPromptRequest, LoadPlan, PlacePromptRequest, WaitingHint};
use hearth_router::queue::{EngineNames, QueuedRequest, RankLimits, refresh_pause};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use super::candidates::{are_available, prefer_capacity};
use super::{EngineFilter, PlacedRequest, Placement, PlacementRequest, QueueSlot};
use crate::engines::{Engine, EngineRank};
use crate::protocols::ApiError;
use crate::protocols::hints::Precedence;
use crate::tenants::Tenant;

/// Tokens per step for an engine that does not report them. No vLLM or SGLang default is higher.
const STEP_TOKENS_DEFAULT: u32 = 16_384;
/// Interval at which a waiting request checks its place in line and its engines.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The number of a tenant's next requests whose blocks come into memory. More would evict each other there.
const PREFETCHED_REQUESTS: usize = 4;
/// Maximum estimates in flight, so that a burst of waiting requests delays no placement.
const ESTIMATES_MAX: usize = 4;
/// After each refresh, the next one waits for this many times its duration. This bounds the load of the router.
const REFRESH_PAUSE_FACTOR: u32 = 3;
/// A first token is late after this many times its expected time, plus [`LATE_TOKEN_MARGIN`]. Its request then probably waits
/// for something other than the GPU, such as an image, a grammar or the blocks of another engine.
const LATE_TOKEN_FACTOR: u32 = 3;
/// It is long, because the whole queue moves into an engine that is merely slower than expected.
const LATE_TOKEN_MARGIN: Duration = Duration::from_secs(10);

/// The operator's limits for each rank.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RankSettings {
    /// The requests that a rank serves at a time.
    pub requests_max: usize,
    /// Replaces the tokens in a step that the engine reports.
    pub step_tokens: Option<u32>,
}

/// The limits of the calls to the router for waiting requests.
pub(super) struct WaitingCalls {
    estimates: Semaphore,
    refreshes: Semaphore,
}

impl Default for WaitingCalls {
    fn default() -> Self {
        Self { estimates: Semaphore::new(ESTIMATES_MAX), refreshes: Semaphore::new(1) }
    }
}

impl PlacedRequest {
    /// Returns how long a request without output counts against its rank's budget. A time that is too short only lets
    /// requests wait in the engine, whereas one that is too long leaves the engine idle.
    pub fn budget_time(&self, is_streamed: bool) -> Duration {
        if is_streamed {
            self.first_token_after.saturating_mul(LATE_TOKEN_FACTOR).saturating_add(LATE_TOKEN_MARGIN)
        } else if self.may_be_cached {
            Duration::ZERO
        } else {
            self.first_token_after
        }
    }
}

impl Placement {
    /// Replaces the model's engines, and its queue's ranks.
    pub fn set_engines(&self, engines: Vec<Arc<Engine>>, settings: RankSettings) {
        self.rank_requests.store(settings.requests_max, Ordering::Relaxed);
        let mut ranks = Vec::new();
        for engine in &engines {
            let step = engine.traits().step;
            let limits = RankLimits {
                is_available: engine.is_available(),
                requests_max: settings.requests_max,
                step_tokens: settings.step_tokens.or(step.tokens).unwrap_or(STEP_TOKENS_DEFAULT),
                step_requests: step.requests.map_or(usize::MAX, |requests| requests as usize),
                prompt_step_tokens: step.prompt_tokens.unwrap_or(u32::MAX),
            };
            ranks.extend(EngineRank::all(engine).map(|rank| (rank.id(), limits)));
        }
        *self.engines.write() = engines;
        self.own_queue.change(|requests| requests.set_ranks(ranks));
    }

    /// Reports to the model's own queue how many requests wait on each engine rank.
    pub fn report_engine_queues(&self, queues: &[(EngineRank, usize)]) {
        self.own_queue.change(|requests| {
            for (rank, waiting_requests) in queues {
                requests.report_waiting(&rank.id(), *waiting_requests);
            }
        });
    }

    /// Adds a request to the model's queue. The request counts as running from when its slot starts until the slot is
    /// dropped.
    ///
    /// # Errors
    /// [`Overloaded`](crate::protocols::ErrorKind::Overloaded): too many requests wait.
    pub fn enter(
        &self,
        tenant: &Tenant,
        request: &PlacementRequest<'_>,
        filter: &EngineFilter,
    ) -> Result<QueueSlot, ApiError> {
        let new_tokens = u32::try_from(self.guess_uncached_tokens(request)).unwrap_or(u32::MAX);
        let mut queued = QueuedRequest {
            tenant: tenant.name.as_str().into(),
            share: tenant.share(),
            precedence: request.hints.precedence,
            engines: self.suitable_engines(request, filter),
            choices: request.choices,
            uncached_tokens: new_tokens,
            new_tokens,
        };
        // An engine refuses such a prompt without work, and agents need that refusal as a status to shorten their context.
        if self.seems_too_long(request) {
            queued.precedence = Precedence { tier: u32::MAX, ..queued.precedence };
        }
        self.queue.read().enter(queued)
    }

    /// Waits until a request may run, or no engine is usable for it any more. Meanwhile, the router estimates its uncached
    /// tokens, and keeps its stored blocks. A suspended request returns to the queue, and so does one that has lost its
    /// blocks.
    pub async fn wait_for_turn(
        &self,
        turn: &QueueSlot,
        request: &PlacementRequest<'_>,
        filter: &EngineFilter,
    ) {
        // A prompt that only seems too long may be computed after all, and must not overtake other tenants.
        if self.is_too_long(request) {
            turn.start_without_budget();
        }
        if turn.is_started() {
            return;
        }
        let began = Instant::now();
        self.wait_in_line(turn, request, filter).await;
        if began.elapsed() >= CHECK_INTERVAL
            && let Some(tokens) = self.find_unstored_tokens(turn, request, filter).await
            && turn.defer_if_evicted(tokens)
        {
            self.wait_in_line(turn, request, filter).await;
        }
    }

    async fn wait_in_line(&self, turn: &QueueSlot, request: &PlacementRequest<'_>, filter: &EngineFilter) {
        let engines = self.suitable_engines(request, filter);
        turn.set_engines(engines.clone());
        turn.resume();

        let attending = async {
            // Estimated tokens match no stored block.
            if !request.is_estimate && self.has_router() {
                self.estimate_uncached_tokens(turn, request, filter).await;
                tokio::join!(self.refresh_blocks(request), self.prefetch_blocks(turn, request));
            }
            std::future::pending::<()>().await;
        };
        tokio::select! {
            biased;
            () = turn.started() => {}
            () = self.follow_engines(turn, request, filter, engines) => {}
            () = attending => {}
        }
    }

    /// Returns when one of the engines that the `filter` allows last showed progress.
    pub fn last_progress(&self, filter: &EngineFilter) -> Option<Instant> {
        let engines = self.engines.read();
        engines.iter().filter(|engine| filter.allows_later(engine)).map(|engine| engine.silent_since()).max()
    }

    /// Returns the tokens by which a prompt extends the one that it continues. This needs no call to the router.
    fn guess_uncached_tokens(&self, request: &PlacementRequest<'_>) -> usize {
        let previous_tokens = self.last_turns.continued_by(request).map_or(0, |turn| turn.prompt_tokens);
        request.tokens.len().saturating_sub(previous_tokens)
    }

    /// Returns the engines for whose capacity a request waits; `None` if these are all working engines of its queue.
    fn suitable_engines(&self, request: &PlacementRequest<'_>, filter: &EngineFilter) -> EngineNames {
        let available_count = self.queue.read().read(|requests| requests.available_rank_count());
        let engines = self.engines.read();
        let suitable = self.find_suitable(&engines, request, filter);
        let rank_count: usize = suitable.iter().map(|engine| engine.rank_count()).sum();
        if rank_count >= available_count && are_available(&suitable) {
            return None;
        }
        let mut names: Vec<_> = suitable.iter().map(|engine| Arc::from(engine.name.as_str())).collect();
        names.sort_unstable();
        Some(names.into())
    }

    /// Updates the `engines` of a waiting request, because engines come and go. Returns when none is usable.
    async fn follow_engines(
        &self,
        turn: &QueueSlot,
        request: &PlacementRequest<'_>,
        filter: &EngineFilter,
        mut engines: EngineNames,
    ) {
        while self.has_usable_engine(filter) {
            sleep(CHECK_INTERVAL).await;
            let current = self.suitable_engines(request, filter);
            if current != engines {
                turn.set_engines(current.clone());
                engines = current;
            }
        }
    }

    /// Replaces a request's guessed uncached token count with a dry-run result, if the router responds.
    async fn estimate_uncached_tokens(
        &self,
        turn: &QueueSlot,
        request: &PlacementRequest<'_>,
        filter: &EngineFilter,
    ) {
        let _permit = self.waiting_calls.estimates.acquire().await;
        let engines = self.engines();
        let candidates = self.find_candidates(&engines, request, filter);
        if let Some(plan) = self.plan_dry_run(request, &candidates, PEER_CALL_TIMEOUT).await {
            turn.set_uncached_tokens(plan.new_tokens);
        }
    }

    /// Returns the tokens that a started request needs now, if others wait and none of these tokens is stored. Stored blocks
    /// that are computed because their drives are busy do not show an eviction.
    async fn find_unstored_tokens(
        &self,
        turn: &QueueSlot,
        request: &PlacementRequest<'_>,
        filter: &EngineFilter,
    ) -> Option<u32> {
        let free_ranks = turn.contested_ranks()?;
        let engines = self.engines();
        let mut candidates = self.find_candidates(&engines, request, filter);
        prefer_capacity(&mut candidates, &free_ranks, self.previous_rank(request).as_ref());
        let plan = self.plan_dry_run(request, &candidates, self.router_timeout(request)).await?;
        (plan.not_worth_loading_blocks == 0).then_some(plan.new_tokens)
    }

    /// Returns the router's plan for a request among the `candidates`; `None` if it has none in time, or if the engine probably
    /// has blocks that the router cannot see.
    async fn plan_dry_run(
        &self,
        request: &PlacementRequest<'_>,
        candidates: &[&Arc<Engine>],
        timeout: Duration,
    ) -> Option<LoadPlan> {
        let hearth = self.hearth.as_ref()?;
        if request.is_estimate {
            return None;
        }
        let dry_run = PlacePromptRequest { dry_run: true, ..self.router_request(request, candidates) };
        let response = hearth.routing().place(dry_run, Some(timeout)).await.ok()?;
        if response.has_unknown_blocks { None } else { response.plan }
    }

    /// Marks the stored blocks of a prompt as used again and again, so that idle blocks are evicted first. Returns when the
    /// store has none.
    async fn refresh_blocks(&self, request: &PlacementRequest<'_>) {
        let began = Instant::now();
        loop {
            sleep(refresh_pause(began.elapsed())).await;
            let _permit = self.waiting_calls.refreshes.acquire().await;
            let called_at = Instant::now();
            let stored_tokens = self.report_waiting(request, WaitingHint { is_next: false }).await;
            sleep(called_at.elapsed() * REFRESH_PAUSE_FACTOR).await;
            if stored_tokens == Some(0) {
                return;
            }
        }
    }

    /// Brings a prompt's stored blocks into memory on their nodes shortly before the request starts.
    async fn prefetch_blocks(&self, turn: &QueueSlot, request: &PlacementRequest<'_>) {
        sleep(CHECK_INTERVAL).await;
        while !turn.is_among_next(PREFETCHED_REQUESTS) {
            sleep(CHECK_INTERVAL).await;
        }
        self.report_waiting(request, WaitingHint { is_next: true }).await;
    }

    /// Reports to the router that a prompt waits. Returns its stored tokens; `None` after an error.
    async fn report_waiting(&self, request: &PlacementRequest<'_>, waiting: WaitingHint) -> Option<u32> {
        let hint = HintPromptRequest {
            chain: Some(self.chain(request.tokens, request.hints.cache_salt.as_deref())),
            waiting: Some(waiting),
            ..HintPromptRequest::default()
        };
        Some(self.call_hint(hint).await?.stored_tokens)
    }
}
