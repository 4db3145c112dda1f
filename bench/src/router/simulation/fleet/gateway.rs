//! Model of Hearth's gateway in front of the simulated workers. The queue is the real one.

use std::collections::BTreeMap;

use hearth_proto::Urgency;
use hearth_router::queue::{QueuedRequest, RankId, RankLimits, RequestQueue, TenantShare, Ticket};

use super::worker::SimulatedWorker;
use crate::router::simulation::hardware::Hardware;
use crate::router::simulation::notification::FleetNotification;

/// The default of `--engine-requests`.
const ENGINE_REQUESTS: usize = 256;
/// Interval at which the gateway reads the queues of busy engines.
const REPORT_INTERVAL_MS: u64 = 1_000;

/// The requests of one tenant, from their arrival to their end.
pub(super) struct SimulatedGateway {
    queue: RequestQueue<Urgency>,
    ranks: Vec<RankId>,
    tickets: BTreeMap<u32, Ticket>,
    waiting_jobs: BTreeMap<Ticket, u32>,
    next_reports_ms: u64,
}

impl SimulatedGateway {
    pub(super) fn new(workers: usize, hardware: &Hardware) -> Self {
        let ranks: Vec<_> = (0..workers).map(|index| RankId { engine: "engine".into(), index }).collect();
        let limits = RankLimits {
            is_available: true,
            requests_max: ENGINE_REQUESTS,
            step_tokens: hardware.chunk_tokens,
            step_requests: hardware.sequences_max,
            prompt_step_tokens: u32::MAX,
        };
        let mut queue = RequestQueue::default();
        queue.set_ranks(ranks.iter().map(|rank| (rank.clone(), limits)));
        Self { queue, ranks, tickets: BTreeMap::new(), waiting_jobs: BTreeMap::new(), next_reports_ms: 0 }
    }

    /// Queues the request `job`. Returns false if the queue is full.
    pub(super) fn add(
        &mut self,
        job: u32,
        precedence: Urgency,
        uncached_tokens: u32,
        new_tokens: u32,
    ) -> bool {
        let share = TenantShare { weight: 1.0, running_max: usize::MAX };
        let request = QueuedRequest {
            tenant: "".into(),
            share,
            precedence,
            engines: None,
            choices: 1,
            uncached_tokens,
            new_tokens,
        };
        let Ok(ticket) = self.queue.add(request) else { return false };
        self.tickets.insert(job, ticket);
        self.waiting_jobs.insert(ticket, job);
        true
    }

    /// Returns the next request to be placed, if one may start.
    pub(super) fn start_next(&mut self, workers: &[SimulatedWorker], now_ns: u64) -> Option<u32> {
        let now_ms = now_ns / 1_000_000;
        if now_ms >= self.next_reports_ms {
            self.next_reports_ms = now_ms + REPORT_INTERVAL_MS;
            for (rank, worker) in self.ranks.iter().zip(workers) {
                self.queue.report_waiting(rank, worker.waiting_count());
            }
        }
        self.waiting_jobs.remove(&self.queue.start_next(now_ms)?)
    }

    /// Returns a started request to the line if it has lost its blocks, and returns whether it has.
    pub(super) fn defer_if_evicted(&mut self, job: u32, uncached_tokens: u32, now_ns: u64) -> bool {
        let ticket = self.tickets[&job];
        let is_deferred = self.queue.defer_if_evicted(ticket, uncached_tokens, now_ns / 1_000_000);
        if is_deferred {
            self.queue.resume(ticket);
            self.waiting_jobs.insert(ticket, job);
        }
        is_deferred
    }

    /// Returns the workers that have capacity for a started request; `None` if its placement is free.
    pub(super) fn contested_workers(&self, job: u32) -> Option<Vec<usize>> {
        let ranks = self.queue.contested_ranks(*self.tickets.get(&job)?)?;
        Some(ranks.iter().map(|rank| rank.index).collect())
    }

    pub(super) fn place(&mut self, job: u32, worker: usize, uncached_tokens: u32) {
        self.queue.place(self.tickets[&job], self.ranks[worker].clone(), uncached_tokens);
    }

    /// Processes the first token or the end of a request, and ignores other notifications.
    pub(super) fn observe(&mut self, notification: &FleetNotification, now_ns: u64) {
        match notification {
            FleetNotification::Prefilled { job, .. } => self.queue.record_output(self.tickets[job]),
            FleetNotification::Ended { job } => {
                let ticket = self.tickets.remove(job).expect("a request ends once");
                self.queue.remove(ticket, now_ns / 1_000_000);
            }
            _ => {}
        }
    }
}
