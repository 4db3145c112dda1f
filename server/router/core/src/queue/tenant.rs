//! One tenant's ordered waiting requests, and its engine usage.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::{EngineNames, Ticket};

/// Time constant for averaging a tenant's running requests. The current count alone is too coarse to apply weights on engines
/// that run few requests.
const AVERAGE_MS: f64 = 10_000.0;
/// Weight given to the current running request count, in addition to the average. It makes tenants alternate within a burst
/// of starts.
const CURRENT_WEIGHT: f64 = 0.05;
/// After this many starts have overtaken the oldest request, it starts. Cached prompts give the others almost no credit.
const OVERTAKES_MAX: usize = 256;
/// A start that overtakes a lower precedence counts this many times, because no credit helps against it.
const PRECEDENCE_OVERTAKES: usize = 4;

/// A tenant's share of the engines.
#[derive(Clone, Copy, Debug)]
pub struct TenantShare {
    /// Its running requests relative to those of other tenants, while all have waiting ones. It is positive.
    pub weight: f64,
    /// The number of running choices at which its further requests wait.
    pub running_max: usize,
}

/// The order of a tenant's waiting requests: the least one starts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct QueuePosition<Precedence> {
    precedence: Reverse<Precedence>,
    tokens: u64,
    ticket: Ticket,
}

#[derive(Debug)]
pub(super) struct TenantQueue<Precedence> {
    pub(super) share: TenantShare,
    /// Its requests in any stage.
    pub(super) request_count: usize,
    running_count: usize,
    /// The choices of the running requests.
    running_choices: usize,
    /// The moving average of `running_choices` at `averaged_ms`.
    running_average: f64,
    averaged_ms: u64,
    /// The waiting requests by their engines, so that those for full engines do not delay the others.
    lines: BTreeMap<EngineNames, WaitingLine<Precedence>>,
    overtakes: usize,
}

/// Waiting requests for the same engines; at least one.
#[derive(Debug)]
struct WaitingLine<Precedence> {
    in_order: BTreeSet<QueuePosition<Precedence>>,
    by_arrival: BTreeSet<Ticket>,
}

impl<Precedence> QueuePosition<Precedence> {
    pub(super) fn new(precedence: Precedence, tokens: u64, ticket: Ticket) -> Self {
        Self { precedence: Reverse(precedence), tokens, ticket }
    }
}

impl<Precedence: Copy + Ord> TenantQueue<Precedence> {
    pub(super) fn new(share: TenantShare) -> Self {
        Self {
            share,
            request_count: 0,
            running_count: 0,
            running_choices: 0,
            running_average: 0.0,
            averaged_ms: 0,
            lines: BTreeMap::new(),
            overtakes: 0,
        }
    }

    pub(super) fn running_count(&self) -> usize {
        self.running_count
    }

    pub(super) fn running_choices(&self) -> usize {
        self.running_choices
    }

    /// Returns the recent running choices for each unit of the tenant's weight.
    pub(super) fn usage(&self, now_ms: u64) -> f64 {
        (self.average_at(now_ms) + CURRENT_WEIGHT * self.running_choices as f64) / self.share.weight
    }

    pub(super) fn insert(&mut self, engines: &EngineNames, position: QueuePosition<Precedence>) {
        let line = self.lines.entry(engines.clone());
        let line =
            line.or_insert_with(|| WaitingLine { in_order: BTreeSet::new(), by_arrival: BTreeSet::new() });
        line.in_order.insert(position);
        line.by_arrival.insert(position.ticket);
    }

    pub(super) fn remove(&mut self, engines: &EngineNames, position: QueuePosition<Precedence>) {
        let line = self.lines.get_mut(engines).expect("a waiting request is in a line");
        line.in_order.remove(&position);
        line.by_arrival.remove(&position.ticket);
        if line.in_order.is_empty() {
            self.lines.remove(engines);
        }
    }

    /// Returns the request that starts next among those whose engines `have_capacity`; `None` at the tenant's own limit.
    pub(super) fn next(&self, have_capacity: impl Fn(&EngineNames) -> bool) -> Option<Ticket> {
        if self.running_choices >= self.share.running_max {
            return None;
        }
        let lines = self.lines.iter().filter(|(engines, _)| have_capacity(engines)).map(|(_, line)| line);
        if self.overtakes >= OVERTAKES_MAX {
            return lines.filter_map(|line| line.by_arrival.first()).min().copied();
        }
        lines.filter_map(|line| line.in_order.first()).min().map(|position| position.ticket)
    }

    pub(super) fn is_among_next(&self, engines: &EngineNames, ticket: Ticket, count: usize) -> bool {
        let Some(line) = self.lines.get(engines) else { return false };
        line.in_order.iter().take(count).any(|position| position.ticket == ticket)
    }

    /// Records the start of a request with `precedence`, which has left its line.
    pub(super) fn record_start(
        &mut self,
        ticket: Ticket,
        precedence: Precedence,
        choices: usize,
        now_ms: u64,
    ) {
        let mut oldest_tickets = self.lines.values().filter_map(|line| line.by_arrival.first());
        let mut last_positions = self.lines.values().filter_map(|line| line.in_order.last());
        if self.overtakes >= OVERTAKES_MAX || oldest_tickets.all(|oldest| ticket < *oldest) {
            self.overtakes = 0;
        } else if last_positions.any(|position| position.precedence.0 < precedence) {
            self.overtakes += PRECEDENCE_OVERTAKES;
        } else {
            self.overtakes += 1;
        }
        self.running_count += 1;
        self.set_running_choices(self.running_choices + choices, now_ms);
    }

    pub(super) fn record_end(&mut self, choices: usize, now_ms: u64) {
        self.running_count -= 1;
        self.set_running_choices(self.running_choices - choices, now_ms);
    }

    fn set_running_choices(&mut self, running_choices: usize, now_ms: u64) {
        self.running_average = self.average_at(now_ms);
        self.averaged_ms = now_ms;
        self.running_choices = running_choices;
    }

    fn average_at(&self, now_ms: u64) -> f64 {
        let remaining_share = (-(now_ms.saturating_sub(self.averaged_ms) as f64) / AVERAGE_MS).exp();
        remaining_share * self.running_average + (1.0 - remaining_share) * self.running_choices as f64
    }
}
