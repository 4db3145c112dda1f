//! The gateway's queue, which decides when a request is sent to an engine, and which one is next.
//!
//! Engines serve their own queues in arrival order. Under overload, each waiting request then loses its stored blocks to the
//! requests ahead of it, and a tenant with many requests delays all others. A rank therefore receives only enough requests to
//! stay busy ([`RankLimits`]), and the others wait here. The next request is chosen by:
//!
//! 1. its tenant: the one that has had the fewest running requests relative to its weight goes first;
//! 2. its precedence among that tenant's requests;
//! 3. its uncached tokens, especially evicted ones, minus a credit for waiting.
//!
//! The queue leaves rank selection to placement. A request passes through these calls:
//!
//! ```text
//! add ──► start_next ──► place ──► record_output ──► remove
//!              ▲    │
//!         resume ◄── suspend, defer_if_evicted
//! ```
//!
//! Every change may allow further requests to start, so the caller then repeats [`RequestQueue::start_next`].

mod ranks;
mod tenant;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub use self::ranks::{EngineNames, QUEUED_REQUESTS_MIN, RankId, RankLimits};
use self::ranks::{RankCharge, Ranks};
pub use self::tenant::TenantShare;
use self::tenant::{QueuePosition, TenantQueue};

/// Maximum waiting requests across all tenants, beyond those that the engines' request limits would allow to run.
const WAITING_MAX: usize = 8_192;
/// The per-tenant counterpart of `WAITING_MAX`.
const TENANT_WAITING_MAX: usize = 1_024;
/// The waiting requests together gain this credit for each uncached token that is placed. Evicted prompts that start because
/// of their age therefore take at most this share of the prefills, however many wait. A credit for each second of waiting
/// would degrade to arrival order when the queue is long.
const CREDIT_SHARE: f64 = 0.5;
/// A new token counts this many times less than an evicted one. It has to be computed in any order, whereas the tokens of
/// evicted prompts displace stored ones. While the store keeps all sessions, the order is therefore close to arrival order.
const NEW_TOKEN_DIVISOR: u32 = 16;
/// A started request returns to the line if its uncached tokens exceed twice their estimate by this number.
const LOST_TOKENS_MIN: u32 = 256;
/// Shortest wait after which the stored blocks of a prompt are marked as used.
const REFRESH_PAUSE_MIN: Duration = Duration::from_millis(500);
/// Longest pause between two such refreshes. A full store still keeps its blocks for several times as long.
const REFRESH_PAUSE_MAX: Duration = Duration::from_secs(16);

/// The waiting and running requests for one set of engines. Within a tenant, the request with the highest `Precedence` starts
/// first.
///
/// *Units*: times are in milliseconds of a monotonic clock.
#[derive(Debug)]
pub struct RequestQueue<Precedence> {
    ranks: Ranks,
    /// The tenants that have requests.
    tenants: BTreeMap<Arc<str>, TenantQueue<Precedence>>,
    requests: BTreeMap<Ticket, QueueEntry<Precedence>>,
    last_ticket: Ticket,
    running_count: usize,
    /// The credit of a request that has always waited. This is the clock by which requests age.
    credit_tokens: f64,
}

/// Identifies a request in its queue. Later requests have greater tickets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(u64);

/// A request that enters the queue.
#[derive(Clone, Debug)]
pub struct QueuedRequest<Precedence> {
    /// The name of its tenant.
    pub tenant: Arc<str>,
    /// The current settings of that tenant.
    pub share: TenantShare,
    /// Its importance among the requests of the tenant.
    pub precedence: Precedence,
    /// The engines that may serve it.
    pub engines: EngineNames,
    /// The number of outputs that the request generates; at least 1. Each counts as a running request for its tenant and its
    /// rank.
    pub choices: usize,
    /// An estimate of the prompt tokens that an engine has to compute.
    pub uncached_tokens: u32,
    /// The tokens that no earlier prompt of its conversation had. Further uncached tokens have been evicted.
    pub new_tokens: u32,
}

/// Too many requests are waiting. The client retries later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{tenant_waiting} requests are waiting for engines; retry later")]
pub struct QueueFull {
    tenant_waiting: usize,
}

#[derive(Debug)]
struct QueueEntry<Precedence> {
    request: QueuedRequest<Precedence>,
    /// The value of [`RequestQueue::credit_tokens`] at its arrival.
    arrived_at_tokens: f64,
    stage: RequestStage,
    /// Whether it has returned to the line because its estimate was wrong.
    was_deferred: bool,
    /// Whether an estimate has replaced the guess of its uncached tokens.
    is_estimated: bool,
}

#[derive(Debug)]
enum RequestStage {
    Waiting,
    /// It waits for something else, and keeps its age.
    Suspended,
    Running(RankCharge),
}

impl<Precedence> Default for RequestQueue<Precedence> {
    fn default() -> Self {
        Self {
            ranks: Ranks::default(),
            tenants: BTreeMap::new(),
            requests: BTreeMap::new(),
            last_ticket: Ticket(0),
            running_count: 0,
            credit_tokens: 0.0,
        }
    }
}

impl<Precedence: Copy + Ord> RequestQueue<Precedence> {
    /// Replaces the set of engine ranks. Lowering a limit does not cancel running requests.
    pub fn set_ranks(&mut self, ranks: impl IntoIterator<Item = (RankId, RankLimits)>) {
        self.ranks.replace(ranks);
    }

    /// Corrects a rank's budget with the number of waiting requests that its engine reports. Reports are expected once a
    /// second.
    pub fn report_waiting(&mut self, rank: &RankId, waiting_requests: usize) {
        let has_backlog = self.counts().1 > 0;
        self.ranks.report(rank, waiting_requests, has_backlog);
    }

    /// Returns the number of available ranks.
    pub fn available_rank_count(&self) -> usize {
        self.ranks.available_count()
    }

    /// Returns whether no request is waiting and the rank has no prefill from this queue in progress.
    pub fn is_idle(&self, rank: &RankId) -> bool {
        self.counts().1 == 0 && self.ranks.is_idle(rank)
    }

    /// Returns the number of running requests, and the number of all other requests.
    pub fn counts(&self) -> (usize, usize) {
        (self.running_count, self.requests.len() - self.running_count)
    }

    /// Adds a waiting request.
    ///
    /// # Errors
    /// [`QueueFull`]; nothing is changed.
    pub fn add(&mut self, request: QueuedRequest<Precedence>) -> Result<Ticket, QueueFull> {
        let tenant_waiting = self.tenant_waiting(&request.tenant);
        let tenant_excess = tenant_waiting.saturating_sub(self.free_places(&request.tenant, request.share));
        let total_excess = self.requests.len().saturating_sub(self.ranks.requests_max());
        if total_excess >= WAITING_MAX || tenant_excess >= TENANT_WAITING_MAX {
            return Err(QueueFull { tenant_waiting });
        }

        self.last_ticket.0 += 1;
        let tenant = self.tenants.entry(Arc::clone(&request.tenant));
        let tenant = tenant.or_insert_with(|| TenantQueue::new(request.share));
        tenant.share = request.share;
        tenant.request_count += 1;
        let entry = QueueEntry {
            request,
            arrived_at_tokens: self.credit_tokens,
            stage: RequestStage::Suspended,
            was_deferred: false,
            is_estimated: false,
        };
        self.requests.insert(self.last_ticket, entry);
        self.resume(self.last_ticket);
        Ok(self.last_ticket)
    }

    /// Returns a request's estimated uncached token count.
    pub fn uncached_tokens(&self, ticket: Ticket) -> u32 {
        self.requests[&ticket].request.uncached_tokens
    }

    /// Updates a waiting request's estimated uncached token count.
    pub fn set_uncached_tokens(&mut self, ticket: Ticket, uncached_tokens: u32) {
        let (entry, _) = find(&mut self.requests, &mut self.tenants, ticket);
        entry.is_estimated |= !matches!(entry.stage, RequestStage::Running(_));
        self.change_waiting(ticket, |request| request.uncached_tokens = uncached_tokens);
    }

    /// Returns whether a request's uncached tokens were estimated while it waited.
    pub fn is_estimated(&self, ticket: Ticket) -> bool {
        self.requests[&ticket].is_estimated
    }

    /// Replaces the engines that may serve a waiting or a suspended request.
    pub fn set_engines(&mut self, ticket: Ticket, engines: EngineNames) {
        self.change_waiting(ticket, |request| request.engines = engines);
    }

    /// Starts the next request and returns it; `None` if no waiting request may start. Until [`place`](Self::place), the
    /// request counts against one of the ranks that have capacity.
    pub fn start_next(&mut self, now_ms: u64) -> Option<Ticket> {
        if self.counts().1 == 0 {
            return None;
        }
        let is_any_free = self.ranks.have_capacity(&None);
        let have_capacity = |engines: &EngineNames| match engines {
            None => is_any_free,
            Some(_) => self.ranks.have_capacity(engines),
        };
        let candidates = self.tenants.values().filter_map(|tenant| {
            let ticket = tenant.next(have_capacity)?;
            Some((tenant.usage(now_ms), ticket))
        });
        let (_, ticket) =
            candidates.min_by(|one, other| one.0.total_cmp(&other.0).then(one.1.cmp(&other.1)))?;

        self.start(ticket, now_ms);
        Some(ticket)
    }

    /// Starts a request that needs no prefill, regardless of the rank budgets. Returns whether it is running; only the limits
    /// on running requests can prevent that.
    pub fn start_without_budget(&mut self, ticket: Ticket, now_ms: u64) -> bool {
        let QueueEntry { request, stage, .. } = &self.requests[&ticket];
        if matches!(stage, RequestStage::Running(_)) {
            return true;
        }
        if self.free_places(&request.tenant, request.share) == 0 {
            return false;
        }
        self.set_uncached_tokens(ticket, 0);
        self.start(ticket, now_ms);
        true
    }

    /// Returns whether a request is among the first `count` that its tenant has waiting for the same engines.
    pub fn is_among_next(&self, ticket: Ticket, count: usize) -> bool {
        let request = &self.requests[&ticket].request;
        self.tenants[&request.tenant].is_among_next(&request.engines, ticket, count)
    }

    /// Returns the ranks that have capacity for a started request, which should be placed on one of them. Returns `None` if
    /// no request is waiting: placement is then unrestricted, because a busy rank may have the prompt cached.
    pub fn contested_ranks(&self, ticket: Ticket) -> Option<Vec<RankId>> {
        let QueueEntry { request, stage: RequestStage::Running(charge), .. } = &self.requests[&ticket] else {
            return None;
        };
        (self.counts().1 > 0).then(|| self.ranks.with_capacity(&request.engines, charge))
    }

    /// Suspends a started request if it has lost many blocks since its estimate while others wait, and returns whether it was
    /// suspended. Otherwise the requests behind it would lose theirs too, and all would start in arrival order.
    pub fn defer_if_evicted(&mut self, ticket: Ticket, uncached_tokens: u32, now_ms: u64) -> bool {
        let has_backlog = self.counts().1 > 0;
        let (entry, _) = find(&mut self.requests, &mut self.tenants, ticket);
        let expected_max = entry.request.uncached_tokens.saturating_mul(2).saturating_add(LOST_TOKENS_MIN);
        if !has_backlog || entry.was_deferred || uncached_tokens <= expected_max {
            return false;
        }
        entry.was_deferred = true;
        self.suspend(ticket, now_ms);
        self.set_uncached_tokens(ticket, uncached_tokens);
        true
    }

    /// Records the rank to which a started request is sent, and the tokens that this rank has to compute. A request that
    /// is sent again is placed again.
    pub fn place(&mut self, ticket: Ticket, rank: RankId, uncached_tokens: u32) {
        let (entry, _) = find(&mut self.requests, &mut self.tenants, ticket);
        let RequestStage::Running(charge) = &mut entry.stage else { return };
        self.ranks.release(charge);
        *charge = self.ranks.charge(Some(rank), uncached_tokens, entry.request.choices);
        let waiting_count = self.counts().1.max(1);
        self.credit_tokens += CREDIT_SHARE * f64::from(uncached_tokens) / waiting_count as f64;
    }

    /// Releases the tokens of a request whose prompt is probably computed, although its engine has sent no output yet.
    pub fn release_tokens(&mut self, ticket: Ticket) {
        if let Some(QueueEntry { stage: RequestStage::Running(charge), .. }) = self.requests.get_mut(&ticket)
        {
            self.ranks.release_tokens(charge);
        }
    }

    /// Records a request's first output, which releases its share of the rank's budget.
    pub fn record_output(&mut self, ticket: Ticket) {
        if let Some(QueueEntry { stage: RequestStage::Running(charge), .. }) = self.requests.get_mut(&ticket)
        {
            self.ranks.record_output(charge);
        }
    }

    /// Takes a waiting request out of the queue, or releases everything that a started request holds. The request keeps its
    /// age for [`resume`](Self::resume).
    pub fn suspend(&mut self, ticket: Ticket, now_ms: u64) {
        let (entry, tenant) = find(&mut self.requests, &mut self.tenants, ticket);
        match std::mem::replace(&mut entry.stage, RequestStage::Suspended) {
            RequestStage::Waiting => tenant.remove(&entry.request.engines, entry.position(ticket)),
            RequestStage::Suspended => {}
            RequestStage::Running(mut charge) => {
                self.ranks.release(&mut charge);
                tenant.record_end(entry.request.choices, now_ms);
                self.running_count -= 1;
            }
        }
    }

    /// Returns a suspended request to the queue.
    pub fn resume(&mut self, ticket: Ticket) {
        let (entry, tenant) = find(&mut self.requests, &mut self.tenants, ticket);
        if matches!(entry.stage, RequestStage::Suspended) {
            entry.stage = RequestStage::Waiting;
            tenant.insert(&entry.request.engines, entry.position(ticket));
        }
    }

    /// Removes a request in any stage.
    pub fn remove(&mut self, ticket: Ticket, now_ms: u64) {
        self.suspend(ticket, now_ms);
        let (entry, tenant) = find(&mut self.requests, &mut self.tenants, ticket);
        tenant.request_count -= 1;
        if tenant.request_count == 0 {
            let name = Arc::clone(&entry.request.tenant);
            self.tenants.remove(&name);
        }
        self.requests.remove(&ticket);
    }

    fn start(&mut self, ticket: Ticket, now_ms: u64) {
        self.suspend(ticket, now_ms);
        let (entry, tenant) = find(&mut self.requests, &mut self.tenants, ticket);
        tenant.record_start(ticket, entry.request.precedence, entry.request.choices, now_ms);
        let rank = self.ranks.least_busy(&entry.request.engines);
        let charge = self.ranks.charge(rank, entry.request.uncached_tokens, entry.request.choices);
        entry.stage = RequestStage::Running(charge);
        self.running_count += 1;
    }

    fn change_waiting(&mut self, ticket: Ticket, change: impl FnOnce(&mut QueuedRequest<Precedence>)) {
        let (entry, tenant) = find(&mut self.requests, &mut self.tenants, ticket);
        match entry.stage {
            RequestStage::Waiting => {
                tenant.remove(&entry.request.engines, entry.position(ticket));
                change(&mut entry.request);
                tenant.insert(&entry.request.engines, entry.position(ticket));
            }
            RequestStage::Suspended => change(&mut entry.request),
            RequestStage::Running(_) => {}
        }
    }

    fn tenant_waiting(&self, tenant: &str) -> usize {
        self.tenants.get(tenant).map_or(0, |tenant| tenant.request_count - tenant.running_count())
    }

    /// Returns how many more requests a tenant may start under the limits on running requests.
    fn free_places(&self, tenant: &str, share: TenantShare) -> usize {
        let tenant_running = self.tenants.get(tenant).map_or(0, TenantQueue::running_choices);
        let engine_places = self.ranks.requests_max().saturating_sub(self.running_count);
        engine_places.min(share.running_max.saturating_sub(tenant_running))
    }
}

impl<Precedence: Copy> QueueEntry<Precedence> {
    fn position(&self, ticket: Ticket) -> QueuePosition<Precedence> {
        let QueuedRequest { uncached_tokens, new_tokens, .. } = self.request;
        let evicted_tokens = uncached_tokens.saturating_sub(new_tokens);
        let cost_tokens = evicted_tokens + (uncached_tokens - evicted_tokens) / NEW_TOKEN_DIVISOR;
        // All requests gain credit equally, so a later arrival is charged instead, and no position ever changes.
        let tokens = u64::from(cost_tokens) + self.arrived_at_tokens as u64;
        QueuePosition::new(self.request.precedence, tokens, ticket)
    }
}

/// Returns a request and its tenant.
fn find<'a, Precedence>(
    requests: &'a mut BTreeMap<Ticket, QueueEntry<Precedence>>,
    tenants: &'a mut BTreeMap<Arc<str>, TenantQueue<Precedence>>,
    ticket: Ticket,
) -> (&'a mut QueueEntry<Precedence>, &'a mut TenantQueue<Precedence>) {
    let entry = requests.get_mut(&ticket).expect("a ticket is not used after its removal");
    let tenant = tenants.get_mut(&entry.request.tenant).expect("a tenant is listed while it has requests");
    (entry, tenant)
}

/// Returns the delay before a prompt's stored blocks are marked as used again, given how long it has `waited`. The delay
/// doubles, so short waits cost no calls and long waits only a few.
pub fn refresh_pause(waited: Duration) -> Duration {
    waited.clamp(REFRESH_PAUSE_MIN, REFRESH_PAUSE_MAX)
}
