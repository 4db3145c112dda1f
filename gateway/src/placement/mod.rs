//! Chooses an engine for each request.
//!
//! Hearth's router knows which engines and nodes have which blocks, and estimates the cost of the request on each engine. If the
//! router does not answer in time, a conversation stays on its last engine. A new session then begins on the engine of its
//! parent, or on an engine that a hash of its name selects. A request leaves that rank if it is much busier than another one.

mod candidates;
mod filter;
mod hints;
mod last_turns;
mod prefills;
mod queue;
mod reservation;
mod waiting;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use hearth_client::{Client, RouteError};
use hearth_proto::router::{self, Stage};
use parking_lot::RwLock;

use crate::engines::{Engine, EngineRank};
use crate::protocols::hints::RequestHints;
use candidates::{are_available, prefer_capacity, rank_with_capacity};
pub use filter::EngineFilter;
use last_turns::{LastTurn, LastTurns, TurnKeys};
use prefills::{PLAN_TIME, PLAN_TIME_PER_TOKEN, PrefillPlan, Prefills};
pub use prefills::{Prefill, SharedPrefix};
pub use queue::QueueSlot;
use queue::SharedQueue;
use reservation::Reservation;
pub use waiting::RankSettings;
use waiting::WaitingCalls;

/// Timeout of the router's answer. It is short, because the request is then placed without the router (INV-HARMLESS).
const PLACE_TIMEOUT: Duration = Duration::from_millis(20);
/// While requests wait, the timeout is this many times as long. The engines then have work, and a request whose uncached
/// tokens are unknown delays all others.
const BACKLOG_TIMEOUT_FACTOR: u32 = 5;
const _: () = assert!(
    PLACE_TIMEOUT.as_millis() * (BACKLOG_TIMEOUT_FACTOR as u128) < PLAN_TIME.as_millis(),
    "a prompt has a plan only after the router's answer or timeout"
);
/// Largest `max_tokens` that counts as the expected length of an answer. Agents set limits of a hundred times their
/// usual answers. With such a length, the expected time to decode would outweigh every cached prefix.
const SHORT_ANSWER_TOKENS: u32 = 256;
/// Time in which a GPU typically computes a token of a prompt. It applies if the router has no estimate.
const TOKEN_TIME: Duration = Duration::from_micros(100);
/// Without the router, a request leaves its rank if that has 1.5 times the requests of the least busy rank, plus this number.
/// A smaller difference is not worth the session's cached blocks.
const IMBALANCE_REQUESTS: usize = 8;

/// Places the requests for one model.
pub struct Placement {
    /// The name of the model, or of the base model of an adapter.
    model: String,
    /// The name of the model's LoRA adapter; empty for the base model.
    adapter: String,
    engines: RwLock<Vec<Arc<Engine>>>,
    /// Requests that a rank should serve at a time.
    rank_requests: AtomicUsize,
    /// Number of requests that wait outside of the queue for an engine that works.
    without_engine: AtomicUsize,
    hearth: Option<Client>,
    router_timeout: RwLock<Duration>,
    /// Whether the router is expected to place the next request. It is true after a placement, and false after the router
    /// has answered that it knows no engine of the model or that none accepts requests. Other failures do not change it.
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
    /// Whether `tokens` only stand for the bytes of the prompt, so that the router knows none of their blocks.
    pub is_estimate: bool,
    /// Whether the engine is expected to count exactly these tokens.
    pub is_exact: bool,
    /// A digest of the tools, and one of each item of the conversation.
    pub digests: &'a [u64],
    /// The name of the request's session.
    pub session: &'a str,
    /// The name of the session that has started this session as a subagent.
    pub parent: Option<&'a str>,
    /// Whether the conversation has no answer of a model yet.
    pub is_first_turn: bool,
    /// What the client reports about the request, such as its priority.
    pub hints: &'a RequestHints,
    /// The number of answers that the engine generates.
    pub choices: usize,
    /// Limit of the answer in tokens.
    pub output_tokens: Option<u32>,
    /// The tokens by which the system prompt alone exceeds the tenant's retention budget.
    pub tokens_over_retention_budget: usize,
}

/// The rank that was chosen for a request. Dropping the value reports the end of the request to the router.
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

/// What has decided the rank of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlacedBy {
    /// The router's estimate of the cost.
    Router,
    /// The session, because the router has not answered.
    Session,
    /// The load, because the router has not answered and the session's rank is too busy.
    Load,
}

/// Counts a request as waiting until this is dropped.
pub struct WaitForEngine<'a>(&'a AtomicUsize);

/// The router's answer to a placement.
struct RouterChoice {
    rank: EngineRank,
    response: router::PlacePromptResponse,
    reservation: Reservation,
}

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

    /// Changes how long a request waits for the router. Tests lengthen it, so that a busy machine changes no placement.
    #[doc(hidden)]
    pub fn set_router_timeout(&self, timeout: Duration) {
        *self.router_timeout.write() = timeout;
    }

    /// Returns how long a request waits for the router's answer. The time grows with the prompt, because the router has
    /// to receive and hash its tokens.
    fn router_timeout(&self, request: &PlacementRequest<'_>) -> Duration {
        let token_count = if request.is_estimate { 0 } else { request.tokens.len() as u32 };
        let has_backlog = self.queue.read().read(|requests| requests.counts().1 > 0);
        let factor = if has_backlog { BACKLOG_TIMEOUT_FACTOR } else { 1 };
        *self.router_timeout.read() * factor + PLAN_TIME_PER_TOKEN * token_count
    }

    /// Returns the engines that serve the model.
    pub fn engines(&self) -> Vec<Arc<Engine>> {
        self.engines.read().clone()
    }

    /// Whether an engine that works could take a request.
    pub fn has_available_engine(&self, filter: &EngineFilter) -> bool {
        self.engines.read().iter().any(|engine| engine.is_available() && filter.allows(engine))
    }

    /// Whether [`place`](Self::place) would find an engine.
    pub fn has_usable_engine(&self, filter: &EngineFilter) -> bool {
        self.engines.read().iter().any(|engine| engine.is_usable() && filter.allows(engine))
    }

    /// The numbers of running and of waiting requests in the model's own queue, which other models may use too.
    pub fn request_counts(&self) -> (usize, usize) {
        self.own_queue.read(|requests| requests.counts())
    }

    /// The number of this model's requests that wait outside of the queue for an engine that works.
    pub fn without_engine_count(&self) -> usize {
        self.without_engine.load(Ordering::Relaxed)
    }

    /// Counts a request in [`without_engine_count`](Self::without_engine_count) until the returned guard is dropped.
    pub fn count_wait_for_engine(&self) -> WaitForEngine<'_> {
        self.without_engine.fetch_add(1, Ordering::Relaxed);
        WaitForEngine(&self.without_engine)
    }

    /// Whether the gateway has addresses of Hearth's nodes, and can therefore ask their router.
    pub const fn has_router(&self) -> bool {
        self.hearth.is_some()
    }

    /// Returns the prompt of a request for [`register_prefill`](Self::register_prefill).
    pub fn open_prefill(&self, request: &PlacementRequest<'_>) -> Prefill {
        self.prefills.open(request.tokens, request.hints.cache_salt.as_deref(), request.is_first_turn)
    }

    /// Registers the prompt of a request as being computed, so that later requests with the same new prefix wait for it.
    /// A later turn of a conversation neither waits nor is registered while the router places no requests for this model.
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
    /// The router chooses among the most suitable engines. If it does not answer in time, the session and the load
    /// decide. A request that has waited for a shared prefix prefers the rank that computed the prefix. The choice and
    /// the expected time are recorded in `prefill`, for the requests that wait for this prompt, and in the request's
    /// `turn`.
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

    /// Chooses the rank of the request's session, unless another one is much less busy.
    fn place_without_router(
        &self,
        request: &PlacementRequest<'_>,
        prefill: &Prefill,
        candidates: &[&Arc<Engine>],
    ) -> (EngineRank, PlacedBy) {
        let session_rank = self.rank_of_session(request, prefill, candidates);
        match find_less_busy(&session_rank, candidates) {
            Some(less_busy) => (less_busy, PlacedBy::Load),
            None => (session_rank, PlacedBy::Session),
        }
    }

    /// Returns the rank among the `candidates` that probably has the blocks of a request, without asking the router.
    ///
    /// The first choice is the rank of the prompt for which the request has waited, then that of the prompt that it continues,
    /// and then the last rank of a new subagent's parent. If none of these is a candidate, a hash of the session's name
    /// decides.
    fn rank_of_session(
        &self,
        request: &PlacementRequest<'_>,
        prefill: &Prefill,
        candidates: &[&Arc<Engine>],
    ) -> EngineRank {
        // A new subagent begins on the engine of its parent, because their prompts may share blocks.
        let parent = self.parent_of_new_session(request);
        let parent_rank = parent.and_then(|parent| self.last_turns.of_session(parent)).map(|turn| turn.rank);

        let preferred_ranks = [prefill.followed.clone(), self.previous_rank(request), parent_rank];
        for rank in preferred_ranks.into_iter().flatten() {
            if is_on_candidate(&rank, candidates) {
                return rank;
            }
        }
        rank_by_name(parent.unwrap_or(request.session), candidates)
    }

    /// Returns the parent of a subagent that no engine has served yet.
    fn parent_of_new_session<'a>(&self, request: &PlacementRequest<'a>) -> Option<&'a str> {
        let parent = request.parent?;
        self.last_turns.of_session(request.session).is_none().then_some(parent)
    }

    /// Records that no request will continue these `prompts` of a session. The next request to the session's last rank
    /// carries a hint that demotes their blocks. Does nothing if that rank is unknown.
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

    /// Records that the engine has computed the prompt of a request. The router is notified in the background, the
    /// conversation remembers its rank, and the requests that wait for this prompt continue. `stage` states whether the
    /// first token was received, or is only expected by now.
    pub fn report_first_token(&self, placed: &PlacedRequest, prefill: Prefill, stage: Stage) {
        if let Some(reservation) = &placed.reservation {
            reservation.report(stage);
        }
        self.record_turn(placed);
        prefill.complete();
    }

    /// Records the rank that has the blocks of a conversation.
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

    /// Returns the call that places a request among the `candidates`, without a request id.
    fn router_request(
        &self,
        request: &PlacementRequest<'_>,
        candidates: &[&Arc<Engine>],
    ) -> router::PlacePromptRequest {
        // Estimated tokens are left out, because they match no stored block.
        let tokens: &[u32] = if request.is_estimate { &[] } else { request.tokens };
        router::PlacePromptRequest {
            chain: Some(self.chain(tokens, request.hints.cache_salt.as_deref())),
            instances: candidates.iter().flat_map(|engine| engine.router_names()).collect(),
            instances_are_healthy: are_available(candidates),
            previous: self.last_turns.continued_by(request).map(LastTurn::into_previous),
            ..request.to_router_request()
        }
    }

    /// Lets the router choose a rank among the `candidates`, and returns the choice with the reservation that counts the
    /// request as load of that rank. Also records in `is_routed` whether the router currently places requests for this
    /// model.
    ///
    /// Returns `None` if the gateway has no router, if the router chooses no candidate in time, or if a running session
    /// has only estimated tokens.
    async fn ask_router(
        &self,
        request: &PlacementRequest<'_>,
        candidates: &[&Arc<Engine>],
    ) -> Option<RouterChoice> {
        let hearth = self.hearth.as_ref()?;
        // Without the blocks of a prompt, the router knows only the load of the engines, and would move running sessions.
        if request.is_estimate && self.last_turns.continued_by(request).is_some() {
            return None;
        }

        let deadline = Instant::now() + self.router_timeout(request);
        // The reservation is created before the call, because the router may reserve an engine even if its answer
        // arrives too late.
        let reservation =
            Reservation { hearth: hearth.clone(), request_id: uuid::Uuid::new_v4().simple().to_string() };
        let mut router_request = router::PlacePromptRequest {
            request_id: reservation.request_id.clone(),
            ..self.router_request(request, candidates)
        };

        let routing = hearth.routing();
        if let Some(parent) = self.parent_of_new_session(request) {
            // A new subagent is placed as its parent would be. The call is a dry run, so that it does not change the
            // parent's affinity.
            let trial = router::PlacePromptRequest {
                session: parent.to_owned(),
                previous: self.last_turns.of_session(parent).map(LastTurn::into_previous),
                dry_run: true,
                ..router_request.clone()
            };
            if let Ok(chosen) = routing.place(trial, Some(time_until(deadline))).await {
                router_request.instances = vec![chosen.instance];
            }
        }

        match routing.place(router_request, Some(time_until(deadline))).await {
            Ok(response) => {
                self.is_routed.store(true, Ordering::Relaxed);
                let rank = find_rank(candidates, &response.instance, response.dp_rank)?;
                Some(RouterChoice { rank, response, reservation })
            }
            Err(error) => {
                log_fallback(&error);
                // The router knows no engine of the model, or none that accepts requests. Later requests then expect no
                // placement from it either. A timeout or an invalid request allows no such conclusion.
                if matches!(error, RouteError::Unknown { .. } | RouteError::Full { .. }) {
                    self.is_routed.store(false, Ordering::Relaxed);
                }
                None
            }
        }
    }

    /// Describes the prompt for the router, which computes the keys of its blocks from the tokens and the cache salt.
    fn chain(&self, tokens: &[u32], cache_salt: Option<&str>) -> router::Chain {
        let first_name = Engine::common_first_name(&self.engines.read(), &self.model);
        let mut chain = router::Chain {
            model: first_name.unwrap_or_else(|| self.model.clone()),
            lora: self.adapter.clone(),
            ..router::Chain::default()
        };
        if !tokens.is_empty() {
            chain.token_ids = tokens.to_vec();
            chain.cache_salt = cache_salt.unwrap_or_default().to_owned();
        }
        chain
    }
}

fn time_until(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}

/// Extracts from the router's answer how many tokens of the prompt are cached, and how long the engine needs until the
/// first token; `None` if the answer has no valid estimate.
///
/// At least `prefix_tokens` count as cached. Another request has just computed them, and the router may not have received
/// their KV events yet.
fn routed_plan(response: &router::PlacePromptResponse, prefix_tokens: usize) -> Option<PrefillPlan> {
    let plan = response.plan.as_ref()?;
    let terms = response.terms.as_ref()?;
    let compute_time = Duration::try_from_secs_f64(terms.queue_s + terms.compute_s).ok()?;
    let cached_tokens = prefix_tokens.max(plan.cached_tokens as usize);
    Some(PrefillPlan { cached_tokens, compute_time, is_routed: true })
}

/// Logs why the router has not placed a request.
fn log_fallback(error: &RouteError) {
    match error {
        // Engines need not use Hearth, and full ones are no fault.
        RouteError::Unknown { .. } | RouteError::Full { .. } => {
            tracing::debug!(%error, "placed by the session instead");
        }
        RouteError::Refused { .. } | RouteError::Unanswered(_) => {
            tracing::warn!(%error, "placed by the session instead");
        }
    }
}

impl PlacementRequest<'_> {
    /// Returns the request for the router, without the chain and the candidate engines.
    fn to_router_request(&self) -> router::PlacePromptRequest {
        let short_limit = self.output_tokens.filter(|limit| *limit <= SHORT_ANSWER_TOKENS);
        router::PlacePromptRequest {
            prompt_tokens: u32::try_from(self.tokens.len()).unwrap_or(u32::MAX),
            output_tokens: self.hints.output_tokens.or(short_limit),
            urgency: self.hints.urgency().into(),
            session: self.session.to_owned(),
            has_priority: self.hints.precedence.priority != 0,
            tokens_over_retention_budget: u32::try_from(self.tokens_over_retention_budget)
                .unwrap_or(u32::MAX),
            ..router::PlacePromptRequest::default()
        }
    }
}

/// Returns the rank of the `candidates` that has this name in the router's answers.
fn find_rank(candidates: &[&Arc<Engine>], instance: &str, dp_rank: u32) -> Option<EngineRank> {
    candidates.iter().find_map(|engine| EngineRank::by_router_name(engine, instance, dp_rank))
}

fn is_on_candidate(rank: &EngineRank, candidates: &[&Arc<Engine>]) -> bool {
    candidates.iter().any(|engine| Arc::ptr_eq(engine, &rank.engine))
}

/// Returns the least busy rank of the `candidates` if a request should move there from `session_rank`; otherwise `None`.
/// Only a large difference in load (see [`IMBALANCE_REQUESTS`]) is worth the loss of the session's cached blocks.
fn find_less_busy(session_rank: &EngineRank, candidates: &[&Arc<Engine>]) -> Option<EngineRank> {
    let ranks = candidates.iter().flat_map(|engine| EngineRank::all(engine));
    let least_busy = ranks.min_by_key(EngineRank::request_count)?;
    let least_count = least_busy.request_count();
    let too_busy_count = least_count + least_count / 2 + IMBALANCE_REQUESTS;
    if session_rank.request_count() >= too_busy_count { Some(least_busy) } else { None }
}

/// Chooses a rank by rendezvous hashing, so that a session keeps its rank when other engines are added or removed.
/// `candidates` must not be empty.
fn rank_by_name(session: &str, candidates: &[&Arc<Engine>]) -> EngineRank {
    let engine = candidates
        .iter()
        .max_by_key(|engine| rendezvous_hash(session, engine))
        .expect("there is a candidate");
    // The rank depends on the last bytes of the hash. The first bytes are biased, because the engine with the largest
    // hash was chosen.
    let [.., low, high] = rendezvous_hash(session, engine);
    EngineRank::by_hash(engine, u16::from_le_bytes([low, high]))
}

fn rendezvous_hash(session: &str, engine: &Engine) -> [u8; blake3::OUT_LEN] {
    let key = format!("{session}\0{}", engine.name);
    blake3::hash(key.as_bytes()).into()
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

#[cfg(test)]
mod tests {
    use hearth_client::ClientConfig;
    use hearth_daemon::http::{HttpServer, ServedProtocol};
    use tokio_util::sync::CancellationToken;

    use super::*;

    pub(super) fn request<'a>(tokens: &'a Arc<[u32]>, hints: &'a RequestHints) -> PlacementRequest<'a> {
        PlacementRequest {
            tokens,
            is_estimate: false,
            is_exact: true,
            digests: &[],
            session: "s",
            parent: None,
            is_first_turn: true,
            hints,
            choices: 1,
            output_tokens: None,
            tokens_over_retention_budget: 0,
        }
    }

    #[test]
    fn the_router_receives_hints_but_no_generous_limit_of_the_answer() {
        let tokens = (0..40).collect();
        let sent = |hints: &RequestHints, limit| {
            let sent = PlacementRequest { output_tokens: Some(limit), ..request(&tokens, hints) }
                .to_router_request();
            (sent.output_tokens, sent.urgency())
        };
        let mut hints = RequestHints::default();
        assert_eq!(sent(&hints, 32_000), (None, router::Urgency::Normal));
        assert_eq!(sent(&hints, 1).0, Some(1));
        (hints.output_tokens, hints.precedence.priority) = (Some(900), 5);
        assert_eq!(sent(&hints, 32_000), (Some(900), router::Urgency::Urgent));
    }

    /// Asks a router that gives no plan, and returns whether later turns still expect its plans.
    async fn stays_routed(hearth: &Client, timeout: Duration) -> bool {
        let placement = Placement::new("m".into(), None, Some(hearth.clone()));
        placement.set_router_timeout(timeout);
        placement.is_routed.store(true, Ordering::Relaxed);
        let (tokens, hints) = ((0..40).collect(), RequestHints::default());
        assert!(placement.ask_router(&request(&tokens, &hints), &[]).await.is_none());
        placement.is_routed.load(Ordering::Relaxed)
    }

    #[tokio::test]
    async fn plans_are_expected_after_a_timeout_but_not_from_a_router_without_engines() {
        let connect =
            |address: String| Client::new(ClientConfig::new([address].as_slice())).expect("an address");
        assert!(stays_routed(&connect("127.0.0.1:9".into()), PLACE_TIMEOUT).await);
        let hearth = connect(start_router_without_engines().await);
        assert!(!stays_routed(&hearth, Duration::from_secs(60)).await);
    }

    /// Starts a fake router that answers `NOT_FOUND`, as a node does for a model without engines. Returns its address.
    async fn start_router_without_engines() -> String {
        let not_found =
            async |_: axum::body::Bytes| [("content-type", "application/grpc"), ("grpc-status", "5")];
        let routes =
            axum::Router::new().route("/hearth.router.v1.Router/PlacePrompt", axum::routing::post(not_found));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("a bound socket");
        let server = HttpServer {
            service: "router",
            tls: None,
            public_tls: None,
            protocol: ServedProtocol::Grpc { is_node_call: |_| false },
            connections_max: 16,
            request_bytes_max: usize::MAX,
            limits_read_bodies: false,
        };
        tokio::spawn(server.serve(listener, routes, CancellationToken::new()));
        address.to_string()
    }
}
