//! Request placement: chooses an engine for each request.
//!
//! Hearth's router knows which engines and nodes have which blocks, and estimates the request's cost on each engine. If the
//! router does not respond in time, a conversation stays on its last engine. A new session then starts on its parent's
//! engine, or on an engine that a hash of its name selects. A request leaves that rank if it is much busier than another one.

mod candidates;
mod fallback;
mod filter;
mod hints;
mod last_turns;
mod prefills;
mod queue;
mod reservation;
mod router_call;
mod waiting;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use hearth_client::Client;
use hearth_proto::router::Stage;
use parking_lot::RwLock;

use crate::engines::{Engine, EngineRank};
use crate::protocols::hints::RequestHints;
use candidates::{prefer_capacity, rank_with_capacity};
pub use filter::EngineFilter;
use last_turns::{LastTurn, LastTurns, TurnKeys};
use prefills::Prefills;
pub use prefills::{Prefill, SharedPrefix};
pub use queue::QueueSlot;
use queue::SharedQueue;
use reservation::Reservation;
use router_call::{PLACE_TIMEOUT, routed_plan};
pub use waiting::RankSettings;
use waiting::WaitingCalls;

/// Time in which a GPU typically computes a token of a prompt. It applies if the router has no estimate.
const TOKEN_TIME: Duration = Duration::from_micros(100);

/// Places the requests for one model.
pub struct Placement {
    /// The model name, or the base model name for an adapter.
    model: String,
    /// The name of the model's LoRA adapter; empty for the base model.
    adapter: String,
    engines: RwLock<Vec<Arc<Engine>>>,
    /// Requests that a rank should serve at a time.
    rank_requests: AtomicUsize,
    /// Number of requests that wait outside the queue for a working engine.
    without_engine: AtomicUsize,
    hearth: Option<Client>,
    router_timeout: RwLock<Duration>,
    /// Whether the router is expected to place the next request. It is true after a placement, and false after the router has
    /// reported that it knows no engine for the model or that none accepts requests. Other failures do not change it.
    is_routed: AtomicBool,
    last_turns: LastTurns,
    prefills: Prefills,
    own_queue: SharedQueue,
    /// The queue for new requests: `own_queue`, or that of another model on its engines.
    queue: RwLock<SharedQueue>,
    waiting_calls: WaitingCalls,
}

/// What a placement needs to know about a request.
pub struct PlacementRequest<'a> {
    /// The tokens of the prompt.
    pub tokens: &'a Arc<[u32]>,
    /// Whether `tokens` are only an estimate from the prompt bytes, so that the router knows none of their blocks.
    pub is_estimate: bool,
    /// Whether the engine is expected to count exactly these tokens.
    pub is_exact: bool,
    /// One digest for the tools, and one for each conversation item.
    pub digests: &'a [u64],
    /// The name of the request's session.
    pub session: &'a str,
    /// The name of the session that has started this session as a subagent.
    pub parent: Option<&'a str>,
    /// Whether the conversation has no model response yet.
    pub is_first_turn: bool,
    /// What the client reports about the request, such as its priority.
    pub hints: &'a RequestHints,
    /// The number of choices that the engine generates.
    pub choices: usize,
    /// Output limit in tokens.
    pub output_tokens: Option<u32>,
    /// The tokens by which the system prompt alone exceeds the tenant's retention budget.
    pub tokens_over_retention_budget: usize,
}

/// The rank that was chosen for a request. Dropping the value reports the request's completion to the router.
pub struct PlacedRequest {
    /// The engine and its rank.
    pub rank: EngineRank,
    /// What has decided the rank.
    pub by: PlacedBy,
    /// Tokens of the prompt that the engine has to compute, if the router knows it.
    pub computed_tokens: Option<usize>,
    /// The expected time until the first token.
    pub first_token_after: Duration,
    /// Whether nothing is known about the cached tokens, so that `first_token_after` is only an upper bound.
    may_be_cached: bool,
    /// Whether the rank probably has blocks of the prompt that its KV events have not shown to the router.
    pub has_unknown_blocks: bool,
    /// What later requests need to stay on this rank.
    turn: LastTurn,
    turn_keys: TurnKeys,
    reservation: Option<Reservation>,
}

/// What determined a request's rank.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlacedBy {
    /// The router's estimate of the cost.
    Router,
    /// Session affinity, because the router did not respond.
    Session,
    /// Utilization, because the router did not respond and the session's rank is too busy.
    Load,
}

/// Counts a request as waiting until this is dropped.
pub struct WaitForEngine<'a>(&'a AtomicUsize);

impl Placement {
    /// Returns the placement for a model, or one of its LoRA adapters. It has no engines yet.
    pub fn new(model: String, adapter: Option<String>, hearth: Option<Client>) -> Self {
        let adapter = adapter.unwrap_or_default();
        let queue = SharedQueue::new();
        Self {
            model,
            adapter,
            engines: RwLock::default(),
            rank_requests: AtomicUsize::new(usize::MAX),
            without_engine: AtomicUsize::new(0),
            hearth,
            router_timeout: RwLock::new(PLACE_TIMEOUT),
            is_routed: AtomicBool::new(false),
            last_turns: LastTurns::default(),
            prefills: Prefills::default(),
            own_queue: queue.clone(),
            queue: RwLock::new(queue),
            waiting_calls: WaitingCalls::default(),
        }
    }

    /// Lets new requests wait in the queue of `owner`. Earlier ones stay in their queue.
    pub fn use_queue_of(&self, owner: &Self) {
        *self.queue.write() = owner.own_queue.clone();
    }

    /// Returns the engines that serve the model.
    pub fn engines(&self) -> Vec<Arc<Engine>> {
        self.engines.read().clone()
    }

    /// Whether a working engine could take a request.
    pub fn has_available_engine(&self, filter: &EngineFilter) -> bool {
        self.engines.read().iter().any(|engine| engine.is_available() && filter.allows(engine))
    }

    /// Whether [`place`](Self::place) would find an engine.
    pub fn has_usable_engine(&self, filter: &EngineFilter) -> bool {
        self.engines.read().iter().any(|engine| engine.is_usable() && filter.allows(engine))
    }

    /// The running and waiting request counts in the model's own queue, which other models may use too.
    pub fn request_counts(&self) -> (usize, usize) {
        self.own_queue.read(|requests| requests.counts())
    }

    /// The number of this model's requests that wait outside the queue for a working engine.
    pub fn without_engine_count(&self) -> usize {
        self.without_engine.load(Ordering::Relaxed)
    }

    /// Counts a request in [`without_engine_count`](Self::without_engine_count) until the returned guard is dropped.
    pub fn count_wait_for_engine(&self) -> WaitForEngine<'_> {
        self.without_engine.fetch_add(1, Ordering::Relaxed);
        WaitForEngine(&self.without_engine)
    }

    /// Whether the gateway has Hearth node addresses, and can therefore query their router.
    pub const fn has_router(&self) -> bool {
        self.hearth.is_some()
    }

    /// Returns a request's prompt for [`register_prefill`](Self::register_prefill).
    pub fn open_prefill(&self, request: &PlacementRequest<'_>) -> Prefill {
        self.prefills.open(request.tokens, request.hints.cache_salt.as_deref(), request.is_first_turn)
    }

    /// Registers a request's prompt as being computed, so that later requests with the same new prefix wait for it. A later
    /// conversation turn neither waits nor is registered while the router places no requests for this model.
    ///
    /// # Errors
    /// Another request is computing a prefix of this prompt. The caller waits for that prefix, and then repeats the call.
    pub async fn register_prefill(
        &self,
        request: &PlacementRequest<'_>,
        prefill: &Prefill,
    ) -> Result<(), SharedPrefix> {
        // In a later turn, only the router knows which part of the prompt is new.
        let is_routed = self.is_routed.load(Ordering::Relaxed);
        if request.is_first_turn || is_routed { prefill.register().await } else { Ok(()) }
    }

    /// Chooses the engine and the rank for a request; `None` if the `filter` allows no usable engine now.
    ///
    /// The router chooses among the most suitable engines. If it does not respond in time, session affinity and utilization
    /// decide. A request that has waited for a shared prefix prefers the rank that computed the prefix. The choice and the
    /// expected time are recorded in `prefill`, for the requests that wait for this prompt, and in the request's `turn`.
    pub async fn place(
        &self,
        request: &PlacementRequest<'_>,
        filter: &EngineFilter,
        prefill: &Prefill,
        turn: &QueueSlot,
    ) -> Option<PlacedRequest> {
        let engines = self.engines();
        let mut candidates = self.find_candidates(&engines, request, filter);
        if candidates.is_empty() {
            return None;
        }

        // The router receives the KV events for a prefix that was just computed only some time later, so the gateway
        // remembers the rank itself.
        let prefix_rank = prefill.computed_on().filter(|rank| is_on_candidate(rank, &candidates));
        let mut prefix_tokens = 0;
        if let Some(rank) = prefix_rank {
            candidates.retain(|engine| Arc::ptr_eq(engine, &rank.engine));
            prefix_tokens = prefill.followed_tokens;
        }
        let previous = self.last_turns.continued_by(request);
        let previous_rank = previous.as_ref().map(|turn| turn.rank.clone());
        // While requests wait, only these ranks have capacity.
        let free_ranks = turn.contested_ranks().unwrap_or_default();
        prefer_capacity(&mut candidates, &free_ranks, previous_rank.as_ref());

        let mut plan = None;
        let mut reservation = None;
        let mut has_unknown_blocks = false;
        let mut prompt = previous.and_then(|turn| turn.prompt);
        let (mut rank, by) = match self.ask_router(request, &candidates).await {
            Some(choice) => {
                plan = routed_plan(&choice.response, prefix_tokens);
                reservation = Some(choice.reservation);
                has_unknown_blocks = choice.response.has_unknown_blocks;
                prompt = choice.response.turn;
                let mut rank = prefix_rank.cloned().unwrap_or(choice.rank);
                if !rank.engine.is_known_to_router() {
                    // The router has chosen only the engine.
                    (rank, _) = self.place_without_router(request, prefill, &[&rank.engine]);
                }
                (rank, PlacedBy::Router)
            }
            None => self.place_without_router(request, prefill, &candidates),
        };
        // A plan has weighed the queue of its rank against the cached blocks.
        if plan.is_none() && prefix_rank.is_none() && previous_rank.as_ref() != Some(&rank) {
            rank = rank_with_capacity(rank, &free_ranks);
        }
        if let Some(number) = request.hints.engines.dp_rank
            && let Some(requested_rank) = EngineRank::by_number(&rank.engine, number)
        {
            rank = requested_rank;
        }
        prefill.set_rank(&rank);
        prefill.set_plan(plan);

        let prompt_tokens = request.tokens.len();
        let computed_tokens = plan.map(|plan| prompt_tokens.saturating_sub(plan.cached_tokens));
        let uncached_tokens = match computed_tokens {
            _ if self.is_too_long(request) => 0,
            Some(tokens) if !has_unknown_blocks => tokens,
            _ => turn.uncached_tokens().min(prompt_tokens.saturating_sub(prefix_tokens)),
        };
        turn.place(rank.id(), uncached_tokens);
        let first_token_after = match plan {
            Some(plan) => plan.compute_time,
            None => TOKEN_TIME * uncached_tokens as u32,
        };
        Some(PlacedRequest {
            turn: LastTurn { rank: rank.clone(), prompt, prompt_tokens },
            turn_keys: self.last_turns.keys(request),
            rank,
            by,
            computed_tokens,
            first_token_after,
            may_be_cached: plan.is_none() && previous_rank.is_none() && !turn.is_estimated(),
            has_unknown_blocks,
            reservation,
        })
    }

    /// Records that no request will continue a session's `prompts`. The next request to the session's last rank carries a
    /// hint that demotes their blocks. Does nothing if that rank is unknown.
    pub fn end_prompts(&self, session: &str, prompts: &[uuid::Uuid]) {
        // Without nodes, the engines have no connector that uses the report.
        if prompts.is_empty() || !self.has_router() {
            return;
        }
        let Some(LastTurn { rank, .. }) = self.last_turns.of_session(session) else { return };
        for prompt in prompts {
            rank.record_ended_prompt(*prompt);
        }
    }

    /// Records that the engine has computed a request's prompt. The router is notified in the background, the conversation
    /// remembers its rank, and the requests that wait for this prompt continue. `stage` states whether the first token was
    /// received, or is only expected by now.
    pub fn report_first_token(&self, placed: &PlacedRequest, prefill: Prefill, stage: Stage) {
        if let Some(reservation) = &placed.reservation {
            reservation.report(stage);
        }
        self.record_turn(placed);
        prefill.complete();
    }

    /// Records the rank that has a conversation's blocks.
    pub fn record_turn(&self, placed: &PlacedRequest) {
        self.last_turns.record(&placed.turn_keys, &placed.turn);
    }

    /// Records the rank that is expected to get the request that continues `request`.
    fn expect_next_turn_on(&self, request: &PlacementRequest<'_>, rank: EngineRank) {
        if self.previous_rank(request).is_none_or(|previous_rank| previous_rank != rank) {
            let turn = LastTurn { rank, prompt: None, prompt_tokens: request.tokens.len() };
            self.last_turns.record(&self.last_turns.keys(request), &turn);
        }
    }

    /// Returns the rank of the prompt that a request continues.
    fn previous_rank(&self, request: &PlacementRequest<'_>) -> Option<EngineRank> {
        self.last_turns.continued_by(request).map(|turn| turn.rank)
    }
}

fn is_on_candidate(rank: &EngineRank, candidates: &[&Arc<Engine>]) -> bool {
    candidates.iter().any(|engine| Arc::ptr_eq(engine, &rank.engine))
}

impl PlacedBy {
    /// Returns the name in metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Router => "router",
            Self::Session => "session",
            Self::Load => "load",
        }
    }
}

impl Drop for WaitForEngine<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
