//! Admission by session: the order in which requests reach engines that are busy.
//!
//! If more sessions take turns than the caches hold, each one evicts the blocks of the next, and every request computes
//! its whole prompt. [`AdmissionQueue`] therefore prefers the sessions that still have their blocks:
//!
//! 1. Requests start at once while their prompts fit into the engines' memory.
//! 2. Otherwise the tenant with the smallest share of the engines for its weight is next. Within a tenant, the highest
//!    precedence comes first, then the cached sessions if the caches are scarce, then the earliest arrival.
//! 3. While sessions lose their blocks between turns, uncached ones must also leave memory free for the cached ones.
//! 4. After [`OVERTAKES_MAX`] other requests, the oldest one of a tenant starts, so that none starves. Tenants take turns.
//!
//! *Source*: load control in Denning, "Thrashing: its causes and prevention", 1968; ThunderAgent in Dynamo.

mod footprint;
mod session_cache;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use footprint::FootprintSet;
pub use footprint::{CHUNK_TOKENS, Footprint};
use session_cache::{SESSIONS_MAX, SessionCache};

/// Requests that may start between two overdue ones. Computing an agent's prompt again costs about as much as seven of
/// its turns, so overdue requests take up to a fifth of the engines' time.
pub const OVERTAKES_MAX: u64 = 32;
/// Requests for each engine that start whatever their size. An engine then has its next request when one ends.
const ENGINE_REQUESTS_MIN: usize = 2;
/// Share of the engines' memory for running prompts. The rest is for answers, and for urgent and overdue requests.
const RUNNING_PERCENT: u64 = 90;
/// Shares of the engines' memory, and of all caches, below which an uncached session starts in any case. They are results
/// of `hearth-bench router-simulation --sweep`.
const UNCACHED_ENGINE_PERCENT: u64 = 60;
const UNCACHED_CACHE_PERCENT: u64 = 40;

/// What the engines of a model can run and cache together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EngineCapacity {
    /// Number of engines, or of data-parallel ranks.
    pub engines: usize,
    /// Limit of running requests.
    pub requests: usize,
    /// Tokens in the KV caches of all engines. With `None`, no request waits for memory.
    pub engine_tokens: Option<u64>,
    /// Tokens that fit into the store, which also has a copy of the engines' blocks.
    pub store_tokens: u64,
}

/// What a tenant may use of the engines.
#[derive(Debug, Clone, Copy)]
pub struct TenantShare {
    /// The tenant's share of the engines while requests wait, relative to the weights of the other tenants.
    pub weight: f64,
    /// Limit of requests at a time.
    pub running_max: usize,
}

/// A request for the engines.
#[derive(Clone, Debug)]
pub struct AdmissionRequest<P> {
    /// A hash of the tenant's name.
    pub tenant: u64,
    /// The tenant's current settings.
    pub share: TenantShare,
    /// The greatest value starts first among the requests of the tenant.
    pub precedence: P,
    /// Whether the request may use all of the engines' memory, and is never held back for other sessions.
    pub is_urgent: bool,
    /// Whether the session's next turn does not continue this prompt, as with a request for a title.
    pub is_auxiliary: bool,
    /// A hash of the names of the tenant and the session.
    pub session: u64,
    /// The memory that the request needs.
    pub prompt: Footprint,
}

/// The running and the waiting requests for one set of engines.
///
/// After each change, call [`start_next`](Self::start_next) until it returns `None`. No timer is needed, because requests
/// wait only while others run. The caller limits the number of waiting requests.
///
/// *Units*: times are in milliseconds of a monotonic clock.
#[derive(Debug, Default)]
pub struct AdmissionQueue<P> {
    capacity: EngineCapacity,
    tenants: BTreeMap<u64, TenantQueue<P>>,
    waiting: BTreeMap<u64, (AdmissionRequest<P>, QueuePosition<P>)>,
    running: BTreeMap<u64, AdmissionRequest<P>>,
    running_prompts: FootprintSet,
    sessions: SessionCache,
    /// The arrival of each session whose client has stopped waiting. Its retry takes the same place.
    abandoned: BTreeMap<u64, Arrival>,
    arrival_count: u64,
    start_count: u64,
    /// The value of `start_count` after the last overdue request.
    overdue_start_count: u64,
}

#[derive(Debug)]
struct TenantQueue<P> {
    share: TenantShare,
    running: usize,
    running_prompts: FootprintSet,
    /// The queue's `start_count` at the tenant's first request, or after its last overdue one.
    overdue_start_count: u64,
    by_position: BTreeSet<QueuePosition<P>>,
    by_arrival: BTreeMap<Arrival, QueuePosition<P>>,
}

/// The order of the waiting requests of a tenant: the least one starts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct QueuePosition<P> {
    precedence: Reverse<P>,
    is_uncached: bool,
    arrival: Arrival,
    id: u64,
}

/// The numbers of requests that had arrived and started before one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Arrival {
    number: u64,
    start_count: u64,
}

impl<P: Copy + Default + Ord> AdmissionQueue<P> {
    /// Returns an empty queue.
    pub fn new(capacity: EngineCapacity) -> Self {
        Self { capacity, ..Self::default() }
    }

    /// Changes the capacity. Running requests continue.
    pub const fn set_capacity(&mut self, capacity: EngineCapacity) {
        self.capacity = capacity;
    }

    /// Returns the numbers of running and of waiting requests.
    pub fn counts(&self) -> (usize, usize) {
        (self.running.len(), self.waiting.len())
    }

    /// Returns the number of a tenant's waiting requests.
    pub fn waiting_count(&self, tenant: u64) -> usize {
        self.tenants.get(&tenant).map_or(0, |queue| queue.by_arrival.len())
    }

    /// Adds a waiting request. It replaces an earlier one with the same `id`.
    pub fn add(&mut self, id: u64, mut request: AdmissionRequest<P>, now_ms: u64) {
        self.remove(id, now_ms);
        // An engine refuses a prompt that exceeds its memory. Making space for it would only delay the others.
        if self.capacity.engine_tokens.is_none_or(|tokens| request.prompt.tokens() > tokens) {
            request.prompt = Footprint::default();
        }
        self.arrival_count += 1;
        let arrival = Arrival { number: self.arrival_count, start_count: self.start_count };
        let position = QueuePosition {
            precedence: Reverse(request.precedence),
            is_uncached: request.prompt.tokens() > 0
                && !self.sessions.record_arrival(request.session, now_ms)
                && self.sessions.is_scarce(now_ms),
            arrival: self.abandoned.remove(&request.session).unwrap_or(arrival),
            id,
        };
        let queue = self.tenants.entry(request.tenant).or_insert_with(|| TenantQueue {
            share: request.share,
            running: 0,
            running_prompts: FootprintSet::default(),
            overdue_start_count: self.start_count,
            by_position: BTreeSet::new(),
            by_arrival: BTreeMap::new(),
        });
        queue.share = request.share;
        queue.by_position.insert(position);
        queue.by_arrival.insert(position.arrival, position);
        self.waiting.insert(id, (request, position));
    }

    /// Removes a request that has ended, or whose client no longer waits. Unknown ids are ignored.
    pub fn remove(&mut self, id: u64, now_ms: u64) {
        let tenant = if let Some(request) = self.running.remove(&id) {
            self.running_prompts.remove(&request.prompt);
            let queue = self.tenant_mut(request.tenant);
            queue.running -= 1;
            queue.running_prompts.remove(&request.prompt);
            if !request.is_auxiliary {
                self.sessions.record_use(request.session, request.prompt, true, now_ms);
            }
            request.tenant
        } else if let Some((request, arrival)) = self.take_waiting(id) {
            if self.abandoned.len() >= SESSIONS_MAX {
                self.abandoned.pop_first();
            }
            self.abandoned.insert(request.session, arrival);
            request.tenant
        } else {
            return;
        };
        if self.tenants[&tenant].running == 0 && self.waiting_count(tenant) == 0 {
            self.tenants.remove(&tenant);
        }
    }

    /// Returns the id of a request that may start, and counts it as running.
    pub fn start_next(&mut self, now_ms: u64) -> Option<u64> {
        self.sessions.shrink_to(self.cache_tokens(), now_ms);
        if self.running.len() >= self.capacity.requests {
            return None;
        }
        self.demote_evicted(now_ms);
        let overdue = self.find_overdue();
        let id = match overdue {
            Some(id) => self.fits(id, self.engine_tokens()).then_some(id)?,
            None => self.choose_next(now_ms)?,
        };
        let (request, _) = self.take_waiting(id)?;
        self.start_count += 1;
        if overdue.is_some() {
            self.overdue_start_count = self.start_count;
            self.tenant_mut(request.tenant).overdue_start_count = self.start_count;
        }
        let queue = self.tenant_mut(request.tenant);
        queue.running += 1;
        queue.running_prompts.add(&request.prompt);
        self.running_prompts.add(&request.prompt);
        if !request.is_auxiliary {
            self.sessions.record_use(request.session, request.prompt.clone(), false, now_ms);
        }
        self.running.insert(id, request);
        Some(id)
    }

    /// Moves each tenant's next uncached requests behind the cached ones, if the caches have become scarce or have
    /// evicted their sessions while they waited.
    fn demote_evicted(&mut self, now_ms: u64) {
        for queue in self.tenants.values_mut() {
            while let Some(first) = queue.by_position.first()
                && !first.is_uncached
                && let Some((request, position)) = self.waiting.get_mut(&first.id)
                && request.prompt.tokens() > 0
                && self.sessions.is_scarce(now_ms)
                && !self.sessions.record_arrival(request.session, now_ms)
            {
                queue.by_position.remove(position);
                position.is_uncached = true;
                queue.by_position.insert(*position);
                queue.by_arrival.insert(position.arrival, *position);
            }
        }
    }

    /// Returns the request that must start next, because too many others have overtaken it.
    fn find_overdue(&self) -> Option<u64> {
        let overdue = self.open_tenants().filter_map(|queue| {
            let oldest = queue.by_arrival.values().next()?;
            let overtakes = self.start_count - oldest.arrival.start_count.max(self.overdue_start_count);
            (overtakes >= OVERTAKES_MAX).then_some((queue.overdue_start_count, oldest.arrival, oldest.id))
        });
        overdue.min().map(|(.., id)| id)
    }

    fn choose_next(&self, now_ms: u64) -> Option<u64> {
        let engine_tokens = self.engine_tokens();
        let running_tokens = engine_tokens / 100 * RUNNING_PERCENT;
        let least_tokens = (engine_tokens / 100 * UNCACHED_ENGINE_PERCENT)
            .min(self.cache_tokens() / 100 * UNCACHED_CACHE_PERCENT);
        let uncached_tokens =
            running_tokens.saturating_sub(self.sessions.endangered_tokens(now_ms)).max(least_tokens);
        let total_weight: f64 = self.tenants.values().map(|queue| queue.share.weight).sum();
        let candidates = self.open_tenants().filter_map(|queue| {
            let first = queue.by_position.first()?;
            let request = &self.waiting[&first.id].0;
            // A held session blocks no other tenant, and the sessions of others hold back no tenant below its share.
            let share_tokens = uncached_tokens as f64 * queue.share.weight / total_weight;
            let is_held = first.is_uncached
                && !request.is_urgent
                && uncached_tokens < running_tokens
                && !self.fits(first.id, uncached_tokens)
                && queue.running_prompts.tokens_with(&request.prompt) as f64 > share_tokens;
            (!is_held).then(|| (self.dominant_share(queue) / queue.share.weight, first, request.is_urgent))
        });
        let (_, next, is_urgent) =
            candidates.min_by(|a, b| a.0.total_cmp(&b.0).then(a.1.arrival.cmp(&b.1.arrival)))?;
        self.fits(next.id, if is_urgent { engine_tokens } else { running_tokens }).then_some(next.id)
    }

    /// Returns whether a waiting request and the running ones need at most `tokens_max`, or an engine lacks work.
    fn fits(&self, id: u64, tokens_max: u64) -> bool {
        let prompt = &self.waiting[&id].0.prompt;
        self.running.len() < ENGINE_REQUESTS_MIN * self.capacity.engines
            || prompt.tokens() == 0
            || self.running_prompts.tokens_with(prompt) <= tokens_max
    }

    /// Returns the larger of a tenant's shares of the engines' requests and of their memory.
    ///
    /// *Source*: Ghodsi et al., "Dominant Resource Fairness", NSDI 2011.
    fn dominant_share(&self, queue: &TenantQueue<P>) -> f64 {
        let memory = queue.running_prompts.tokens() as f64 / self.engine_tokens() as f64;
        memory.max(queue.running as f64 / self.capacity.requests as f64)
    }

    /// Returns the tenants that are below their limits of running requests.
    fn open_tenants(&self) -> impl Iterator<Item = &TenantQueue<P>> {
        self.tenants.values().filter(|queue| queue.running < queue.share.running_max)
    }

    fn take_waiting(&mut self, id: u64) -> Option<(AdmissionRequest<P>, Arrival)> {
        let (request, position) = self.waiting.remove(&id)?;
        let queue = self.tenant_mut(request.tenant);
        queue.by_position.remove(&position);
        queue.by_arrival.remove(&position.arrival);
        Some((request, position.arrival))
    }

    fn tenant_mut(&mut self, tenant: u64) -> &mut TenantQueue<P> {
        self.tenants.get_mut(&tenant).expect("a tenant is listed while it has requests")
    }

    fn cache_tokens(&self) -> u64 {
        self.engine_tokens().max(self.capacity.store_tokens)
    }

    fn engine_tokens(&self) -> u64 {
        self.capacity.engine_tokens.unwrap_or(u64::MAX)
    }
}
