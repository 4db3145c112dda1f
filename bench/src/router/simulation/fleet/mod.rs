//! The simulation's event loop: requests arrive, a router chooses workers, and the workers run in virtual time.

mod cache;
mod gateway;
mod state;
mod store;
#[cfg(test)]
mod tests;
mod worker;

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::Range;
use std::time::Duration;

use hearth_proto::Urgency;
use hearth_router::placement::{PrefillReport, PrefillWork};
use hearth_router::queue::refresh_pause;

use self::cache::BlockRetention;
use self::gateway::SimulatedGateway;
use self::state::{FleetState, ScheduledEvent};
use self::store::SimulatedStore;
use self::worker::SimulatedWorker;
use super::arrivals::{ArrivalModel, Arrivals, ns, seconds};
use super::hardware::Hardware;
use super::notification::{BlockLocation, FleetNotification};
use super::routers::{IncomingRequest, RequestRouter, RouterKind};

/// Seconds between the starts of the first concurrent sessions.
const SESSION_INTERVAL_S: f64 = 2.0;
/// Seconds after which a client repeats a request that the gateway has refused.
const RETRY_S: f64 = 5.0;
/// A prefill may be this much faster than the hardware, because the time of each step is rounded to nanoseconds.
const ROUNDING_TOLERANCE_S: f64 = 1e-6;

/// A fleet and its router.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fleet {
    pub(super) workers: usize,
    pub(super) router: RouterKind,
    /// Whether router and workers give priority to tagged sessions.
    pub(super) priorities: bool,
    /// Whether the stored blocks of waiting requests are marked as used. Otherwise the store is a plain LRU cache.
    pub(super) refreshes_waiting: bool,
    pub(super) seed: u64,
}

/// Result of one request.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct ServedRequest {
    pub(super) is_tagged: bool,
    pub(super) worker: usize,
    /// Time until the first token.
    pub(super) ttft_ns: u64,
    /// Time until the last token.
    pub(super) answer_ns: u64,
    pub(super) prompt_tokens: u32,
    /// Tokens of the prompt that were in GPU memory.
    pub(super) resident_tokens: u32,
    /// Tokens of the prompt that were loaded from host memory or from the store.
    pub(super) loaded_tokens: u32,
    /// How many times the request has ended. Anything but 1 is a violated invariant.
    end_count: u32,
    /// Whether the request arrived while the fleet gave its [`Arrivals::measured_answers`].
    is_measured: bool,
}

/// Results of all requests.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct FleetOutcome {
    pub(super) served: Vec<ServedRequest>,
    /// Computation time of each worker.
    pub(super) busy_ns: Vec<u64>,
    pub(super) elapsed_ns: u64,
    /// Output tokens per second during the measurement.
    pub(super) tokens_per_second: f64,
    /// Number of violated invariants: requests that did not end exactly once, that ended earlier than
    /// possible or used more cached tokens than there were, and memories above their capacity.
    pub(super) wrong: u64,
    pub(super) details: serde_json::Value,
}

/// An event in the queue. Events at the same time are ordered by the number that they got when they were scheduled.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct QueuedEvent {
    at_ns: u64,
    number: u64,
    event: ScheduledEvent,
}

/// A running simulation.
struct FleetRun<'a> {
    fleet: &'a Fleet,
    state: FleetState<'a>,
    workers: Vec<SimulatedWorker>,
    router: Box<dyn RequestRouter>,
    /// `None` if the router places each request at its arrival.
    gateway: Option<SimulatedGateway>,
    /// The number of responses so far.
    answers: usize,
    /// The output tokens in the measured responses, and the times before the first and after the last one.
    answered_tokens: u64,
    measured_ns: Range<u64>,
    /// Measured requests that have not ended. The load continues for them, so that no wait is cut short.
    unfinished_count: usize,
    served: Vec<ServedRequest>,
    /// The first arrival of each request; `None` before it.
    arrived_ns: Vec<Option<u64>>,
    /// Future events, the earliest first.
    events: BinaryHeap<Reverse<QueuedEvent>>,
    scheduled_count: u64,
    started_sessions: usize,
    wrong: u64,
}

impl ServedRequest {
    /// Checks an invariant of the simulation. Returns whether the resident, loaded and computed tokens add up to the
    /// prompt, and whether `hardware` can compute `prefill` within the request's time to the first token.
    fn is_possible(&self, prefill: &PrefillReport, hardware: &Hardware) -> bool {
        if self.resident_tokens + self.loaded_tokens + prefill.new_tokens != self.prompt_tokens {
            return false;
        }
        let Ok(work) = PrefillWork::new(prefill.new_tokens, prefill.cached_tokens) else { return false };
        seconds(self.ttft_ns) >= hardware.least_prefill_s(work) - ROUNDING_TOLERANCE_S
    }
}

impl Fleet {
    /// Runs the simulation until the last response. Equal arguments give equal results.
    pub(super) fn run(&self, arrivals: &Arrivals, hardware: &Hardware) -> anyhow::Result<FleetOutcome> {
        let store = SimulatedStore::new(hardware, self.workers, arrivals.block_tokens, arrivals.blocks_end());
        let state =
            FleetState { arrivals, hardware, store, scheduled: Vec::new(), notifications: Vec::new() };
        let mut workers = Vec::new();
        for number in 0..self.workers {
            workers.push(SimulatedWorker::new(number, &state, self.seed)?);
        }
        let mut run = FleetRun {
            fleet: self,
            workers,
            router: self.router.start(self.workers, hardware, arrivals.block_tokens),
            gateway: self.router.has_queue().then(|| SimulatedGateway::new(self.workers, hardware)),
            answers: 0,
            answered_tokens: 0,
            measured_ns: 0..0,
            unfinished_count: 0,
            served: vec![ServedRequest::default(); arrivals.jobs.len()],
            arrived_ns: vec![None; arrivals.jobs.len()],
            events: BinaryHeap::new(),
            scheduled_count: 0,
            started_sessions: 0,
            wrong: 0,
            state,
        };

        run.store_earlier_prompts();
        run.schedule_first_requests();
        let mut now_ns = 0;
        while let Some(Reverse(QueuedEvent { at_ns, event, .. })) = run.events.pop() {
            now_ns = at_ns;
            run.handle_event(event, now_ns);
        }
        Ok(run.outcome(now_ns))
    }
}

impl FleetRun<'_> {
    fn schedule(&mut self, at_ns: u64, event: ScheduledEvent) {
        self.scheduled_count += 1;
        self.events.push(Reverse(QueuedEvent { at_ns, number: self.scheduled_count, event }));
    }

    /// Stores the prompts that sessions have sent before the simulation starts.
    fn store_earlier_prompts(&mut self) {
        let arrivals = self.state.arrivals;
        for job in &arrivals.earlier_jobs {
            let changes = self.state.store.put(&arrivals.chain(job), 0, BlockRetention::Default, 0);
            self.state.notify_changes(BlockLocation::Store, changes);
        }
        self.handle_effects(0);
    }

    /// Schedules the arrivals with which the simulation starts. If requests have recorded times, these are all arrivals.
    /// Otherwise they are the first request of each concurrent session, [`SESSION_INTERVAL_S`] apart.
    fn schedule_first_requests(&mut self) {
        match self.state.arrivals.arrival_model {
            ArrivalModel::Open { .. } => {
                for (number, job) in (0..).zip(&self.state.arrivals.jobs) {
                    self.schedule(job.after_ns, ScheduledEvent::Arrival(number));
                }
            }
            ArrivalModel::Closed { sessions } => {
                for number in 0..sessions {
                    self.start_next_session(ns(number as f64 * SESSION_INTERVAL_S));
                }
            }
        }
    }

    /// Schedules the first request of the next session, if there is one.
    fn start_next_session(&mut self, now_ns: u64) {
        if let Some(jobs) = self.state.arrivals.sessions.get(self.started_sessions) {
            self.started_sessions += 1;
            self.schedule(now_ns, ScheduledEvent::Arrival(jobs.start));
        }
    }

    fn handle_event(&mut self, event: ScheduledEvent, now_ns: u64) {
        match event {
            ScheduledEvent::Arrival(job) => self.handle_arrival(job, now_ns),
            ScheduledEvent::Refresh(job) => self.refresh(job, now_ns),
            ScheduledEvent::Loaded { worker, job } => {
                self.workers[worker].finish_load(job, now_ns, &mut self.state);
            }
            ScheduledEvent::StepDone { worker, step } => {
                self.workers[worker].finish_step(step, now_ns, &mut self.state);
            }
        }
        self.handle_effects(now_ns);

        while let Some(gateway) = &mut self.gateway
            && let Some(job) = gateway.start_next(&self.workers, now_ns)
        {
            if let Some(tokens) =
                self.router.find_unstored_tokens(&self.describe(job, now_ns), self.state.arrivals)
                && self.gateway.as_mut().is_some_and(|gateway| gateway.defer_if_evicted(job, tokens, now_ns))
            {
                continue;
            }
            self.place(job, now_ns);
            self.handle_effects(now_ns);
        }
    }

    /// Finishes the handling of an event: moves the events that workers have scheduled into the queue, and passes their
    /// notifications to the router and to the results. Also counts each worker whose memory exceeds its capacity as a
    /// violation.
    fn handle_effects(&mut self, now_ns: u64) {
        self.wrong += self.workers.iter().filter(|worker| worker.exceeds_capacity()).count() as u64;
        for (at_ns, event) in std::mem::take(&mut self.state.scheduled) {
            self.schedule(at_ns, event);
        }
        for notification in std::mem::take(&mut self.state.notifications) {
            self.router.observe(&notification, self.state.arrivals, now_ns);
            if let Some(gateway) = &mut self.gateway {
                gateway.observe(&notification, now_ns);
            }
            self.record(&notification, now_ns);
        }
    }

    /// Passes the request `number` to the gateway, or else to a worker. A request after the end of the measurement only keeps
    /// up the load, and is dropped once all measured requests have ended.
    fn handle_arrival(&mut self, number: u32, now_ns: u64) {
        if self.has_measured_all() {
            return;
        }
        if self.arrived_ns[number as usize].is_none() {
            self.record_arrival(number, now_ns);
        }

        let incoming = self.describe(number, now_ns);
        let Some(gateway) = &mut self.gateway else { return self.place(number, now_ns) };
        let uncached_tokens = self.router.estimate_uncached_tokens(&incoming, self.state.arrivals);
        let new_tokens = self.state.arrivals.new_tokens(number, &incoming.chain);
        let is_queued = gateway.add(number, incoming.urgency, uncached_tokens, new_tokens);
        if !is_queued {
            self.schedule(now_ns + ns(RETRY_S), ScheduledEvent::Arrival(number));
        }
    }

    fn has_measured_all(&self) -> bool {
        self.answers >= self.state.arrivals.measured_answers.end && self.unfinished_count == 0
    }

    fn record_arrival(&mut self, number: u32, now_ns: u64) {
        let arrivals = self.state.arrivals;
        let is_measured = arrivals.measured_answers.contains(&self.answers);
        if is_measured {
            self.unfinished_count += 1;
        }
        let job = &arrivals.jobs[number as usize];
        self.arrived_ns[number as usize] = Some(now_ns);
        self.served[number as usize] = ServedRequest {
            is_tagged: job.is_tagged,
            prompt_tokens: job.input_tokens,
            is_measured,
            ..ServedRequest::default()
        };
        if self.fleet.refreshes_waiting {
            self.schedule_refresh(number, now_ns);
        }
    }

    /// Returns the nanoseconds since the first arrival of a request.
    fn waited_ns(&self, number: u32, now_ns: u64) -> u64 {
        now_ns - self.arrived_ns[number as usize].expect("the request has arrived")
    }

    fn schedule_refresh(&mut self, number: u32, now_ns: u64) {
        let pause = refresh_pause(Duration::from_nanos(self.waited_ns(number, now_ns)));
        self.schedule(now_ns + pause.as_nanos() as u64, ScheduledEvent::Refresh(number));
    }

    /// Marks the stored blocks of a request as used, if it still waits in the gateway or in its worker.
    fn refresh(&mut self, number: u32, now_ns: u64) {
        let served = &self.served[number as usize];
        // A refused request that is not repeated any more has no end.
        let is_over = served.end_count > 0 || self.has_measured_all();
        if is_over || self.workers[served.worker].has_admitted(number) {
            return;
        }
        let chain = self.state.arrivals.chain(&self.state.arrivals.jobs[number as usize]);
        self.state.store.put(&chain, chain.len(), BlockRetention::Default, now_ns);
        self.schedule_refresh(number, now_ns);
    }

    /// Returns what a router knows about the request `number`.
    fn describe(&self, number: u32, now_ns: u64) -> IncomingRequest {
        let arrivals = self.state.arrivals;
        let job = arrivals.jobs[number as usize];
        let is_urgent = job.is_tagged && self.fleet.priorities;
        IncomingRequest {
            number,
            job,
            chain: arrivals.chain(&job),
            urgency: if is_urgent { Urgency::Urgent } else { Urgency::Normal },
            queued_tokens: self.workers.iter().map(SimulatedWorker::queued_tokens).collect(),
            request_counts: self.workers.iter().map(SimulatedWorker::len).collect(),
            now_ns,
            contested_workers: self.gateway.as_ref().and_then(|gateway| gateway.contested_workers(number)),
        }
    }

    /// Lets the router choose a worker for the request `number`, and queues the request on that worker.
    fn place(&mut self, number: u32, now_ns: u64) {
        let arrivals = self.state.arrivals;
        let incoming = self.describe(number, now_ns);
        let worker = self.router.choose_worker(&incoming, arrivals);
        if let Some(gateway) = &mut self.gateway {
            gateway.place(number, worker, self.router.placed_tokens());
        }
        self.served[number as usize].worker = worker;
        self.workers[worker].add_request(number, incoming.urgency, now_ns, &mut self.state);
    }

    /// Records the first token or the end of a request in its result, and ignores other notifications. The end of a
    /// request also schedules the request that follows it.
    fn record(&mut self, notification: &FleetNotification, now_ns: u64) {
        match notification {
            FleetNotification::Prefilled { job, report, resident_tokens, loaded_tokens, .. } => {
                let ttft_ns = self.waited_ns(*job, now_ns);
                let served = &mut self.served[*job as usize];
                served.ttft_ns = ttft_ns;
                served.resident_tokens = *resident_tokens;
                served.loaded_tokens = *loaded_tokens;
                if !served.is_possible(report, self.state.hardware) {
                    self.wrong += 1;
                }
            }
            FleetNotification::Ended { job } => {
                self.record_answer(*job, now_ns);
                self.schedule_next_request(*job, now_ns);
            }
            _ => {}
        }
    }

    /// Records the end of a request, and counts it for the throughput while the measurement lasts.
    fn record_answer(&mut self, number: u32, now_ns: u64) {
        let answer_ns = self.waited_ns(number, now_ns);
        let served = &mut self.served[number as usize];
        served.end_count += 1;
        served.answer_ns = answer_ns;
        if served.is_measured {
            self.unfinished_count -= 1;
        }

        let arrivals = self.state.arrivals;
        if self.answers < arrivals.measured_answers.start {
            self.measured_ns.start = now_ns;
        } else if self.answers < arrivals.measured_answers.end {
            self.answered_tokens += u64::from(arrivals.jobs[number as usize].output_tokens);
            self.measured_ns.end = now_ns;
        }
        self.answers += 1;
    }

    /// Schedules the request that follows the response to `ended`: the next one of its session after the think time, or else
    /// the first one of a new session. Does nothing if requests have recorded times, because all of those are scheduled at
    /// the start.
    fn schedule_next_request(&mut self, ended: u32, now_ns: u64) {
        let arrivals = self.state.arrivals;
        if matches!(arrivals.arrival_model, ArrivalModel::Open { .. }) {
            return;
        }
        let session = arrivals.jobs[ended as usize].session;
        let next = ended + 1;
        if arrivals.sessions[session as usize].contains(&next) {
            let at_ns = now_ns + arrivals.jobs[next as usize].after_ns;
            self.schedule(at_ns, ScheduledEvent::Arrival(next));
        } else {
            self.start_next_session(now_ns);
        }
    }

    /// Returns the results of the measured requests, and counts the requests that did not end exactly once as violations.
    /// The caller must have handled all events.
    fn outcome(mut self, elapsed_ns: u64) -> FleetOutcome {
        if self.answers >= self.state.arrivals.measured_answers.end {
            self.served.retain(|served| served.is_measured);
        }
        let not_ended_once = self.served.iter().filter(|served| served.end_count != 1).count() as u64;
        let still_on_workers: usize = self.workers.iter().map(SimulatedWorker::len).sum();
        FleetOutcome {
            busy_ns: self.workers.iter().map(SimulatedWorker::busy_ns).collect(),
            elapsed_ns,
            tokens_per_second: self.answered_tokens as f64
                / seconds(self.measured_ns.end - self.measured_ns.start),
            wrong: self.wrong + not_ended_once + still_on_workers as u64,
            details: self.router.to_json(),
            served: self.served,
        }
    }
}
