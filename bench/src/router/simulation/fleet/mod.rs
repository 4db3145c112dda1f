//! Event loop of the simulation: requests arrive, a router chooses workers, and the workers run in virtual
//! time.

mod cache;
mod state;
mod store;
#[cfg(test)]
mod tests;
mod worker;

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap, VecDeque};

use hearth_proto::Urgency;
use hearth_router::admission::{QUEUE_POLL_MS, ServedTurn, SessionAdmission, is_cold};
use hearth_router::placement::PrefillWork;

use self::state::{FleetState, ScheduledEvent};
use self::store::SimulatedStore;
use self::worker::SimulatedWorker;
use super::arrivals::{ArrivalModel, Arrivals, ns, seconds};
use super::hardware::Hardware;
use super::notification::FleetNotification;
use super::routers::{IncomingRequest, RequestRouter, RouterKind};

/// Seconds between the starts of the first concurrent sessions.
const SESSION_INTERVAL_S: f64 = 2.0;
const NS_PER_MS: u64 = 1_000_000;
/// The gateway's default limit of a wait. The client then repeats its request.
const WAIT_LIMIT_NS: u64 = 60_000 * NS_PER_MS;

/// A fleet and its router.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fleet {
    pub(super) workers: usize,
    pub(super) router: RouterKind,
    /// Whether router and workers give priority to tagged sessions.
    pub(super) priorities: bool,
    pub(super) seed: u64,
}

/// Result of one request.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct ServedRequest {
    pub(super) is_tagged: bool,
    pub(super) worker: usize,
    /// Time in the gateway's queue. The other times include it.
    pub(super) wait_ns: u64,
    pub(super) ttft_ns: u64,
    /// Time until the last token.
    pub(super) answer_ns: u64,
    pub(super) prompt_tokens: u32,
    pub(super) resident_tokens: u32,
    pub(super) loaded_tokens: u32,
    /// Whether admission has held it.
    is_cold: bool,
    /// How many times it ended. Must be 1.
    end_count: u32,
    /// Whether it arrived before [`Arrivals::answers_max`] answers.
    is_measured: bool,
}

/// Results of all requests.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct FleetOutcome {
    pub(super) served: Vec<ServedRequest>,
    pub(super) busy_ns: Vec<u64>,
    pub(super) elapsed_ns: u64,
    /// Tokens of prompts and answers per second, while sessions sent requests.
    pub(super) tokens_per_second: f64,
    /// Number of violated invariants: requests that did not end exactly once, that ended earlier than
    /// possible or used more cached tokens than there were, and memories above their capacity.
    pub(super) wrong: u64,
    pub(super) details: serde_json::Value,
}

/// A running simulation.
struct FleetRun<'a> {
    fleet: &'a Fleet,
    state: FleetState<'a>,
    workers: Vec<SimulatedWorker>,
    router: Box<dyn RequestRouter>,
    /// The admission of Hearth's gateway. Requests of other routers go directly to the workers.
    admission: Option<SessionAdmission>,
    /// The cold requests that wait in the gateway, the oldest first.
    held: VecDeque<HeldRequest>,
    /// The sessions whose last request was not held, and has lost its blocks.
    evicted_in_queue: BTreeSet<u32>,
    is_poll_scheduled: bool,
    /// The answers up to [`Arrivals::answers_max`]: their number, their tokens, and the time of the last one.
    answers: usize,
    answered_tokens: u64,
    answered_ns: u64,
    /// Measured requests that have not ended. The load continues for them, so that no wait is cut short.
    unfinished_count: usize,
    served: Vec<ServedRequest>,
    arrived_ns: Vec<u64>,
    /// Future events by time. Events at the same time are processed in the order in which they were
    /// scheduled.
    next: BinaryHeap<Reverse<(u64, u64, ScheduledEvent)>>,
    scheduled_count: u64,
    started_sessions: usize,
    wrong: u64,
}

/// A cold request in the gateway.
struct HeldRequest {
    job: u32,
    since_ns: u64,
    compute_s: f64,
}

impl Fleet {
    /// Runs the simulation until the last answer. Equal arguments give equal results.
    pub(super) fn run(&self, arrivals: &Arrivals, hardware: &Hardware) -> anyhow::Result<FleetOutcome> {
        let store = SimulatedStore::new(hardware, self.workers, arrivals.block_tokens, arrivals.blocks_end());
        let state =
            FleetState { arrivals, hardware, store, scheduled: Vec::new(), notifications: Vec::new() };
        let workers: anyhow::Result<Vec<SimulatedWorker>> =
            (0..self.workers).map(|number| SimulatedWorker::new(number, &state, self.seed)).collect();
        let mut run = FleetRun {
            fleet: self,
            workers: workers?,
            router: self.router.start(self.workers, hardware, arrivals.block_tokens),
            admission: (self.router == RouterKind::Hearth).then(SessionAdmission::default),
            held: VecDeque::new(),
            evicted_in_queue: BTreeSet::new(),
            is_poll_scheduled: false,
            answers: 0,
            answered_tokens: 0,
            answered_ns: 0,
            unfinished_count: 0,
            served: vec![ServedRequest::default(); arrivals.jobs.len()],
            arrived_ns: vec![0; arrivals.jobs.len()],
            next: BinaryHeap::new(),
            scheduled_count: 0,
            started_sessions: 0,
            wrong: 0,
            state,
        };
        run.schedule_first_requests();
        let mut now_ns = 0;
        while let Some(Reverse((at_ns, _, event))) = run.next.pop() {
            now_ns = at_ns;
            run.handle_event(event, now_ns);
        }
        Ok(run.outcome(now_ns))
    }
}

impl FleetRun<'_> {
    fn schedule(&mut self, at_ns: u64, event: ScheduledEvent) {
        self.scheduled_count += 1;
        self.next.push(Reverse((at_ns, self.scheduled_count, event)));
    }

    fn schedule_first_requests(&mut self) {
        match self.state.arrivals.arrival_model {
            ArrivalModel::Open { .. } => {
                for (job, asked) in (0..).zip(&self.state.arrivals.jobs) {
                    self.schedule(asked.after_ns, ScheduledEvent::Arrival(job));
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
            ScheduledEvent::QueuePoll => self.poll_queues(now_ns),
            ScheduledEvent::Loaded { worker, job } => {
                self.workers[worker].finish_load(job, now_ns, &mut self.state);
            }
            ScheduledEvent::StepDone { worker, step } => {
                self.workers[worker].finish_step(step, now_ns, &mut self.state);
            }
        }
        self.handle_effects(now_ns);
        while let Some(admission) = &mut self.admission
            && admission.admits_cold_request()
            && let Some(held) = self.held.pop_front()
        {
            admission.record_cold_start(held.compute_s);
            self.place(held.job, now_ns);
            self.handle_effects(now_ns);
        }
        let needs_poll = !self.held.is_empty() || self.unfinished_count > 0 && self.is_thrashing(now_ns);
        if needs_poll && !self.is_poll_scheduled {
            self.is_poll_scheduled = true;
            self.schedule(now_ns + QUEUE_POLL_MS * NS_PER_MS, ScheduledEvent::QueuePoll);
        }
    }

    fn is_thrashing(&self, now_ns: u64) -> bool {
        self.admission.as_ref().is_some_and(|admission| admission.is_thrashing(now_ns / NS_PER_MS))
    }

    /// Reports the workers' queues to the admission. Clients repeat the requests that have reached the limit.
    fn poll_queues(&mut self, now_ns: u64) {
        self.is_poll_scheduled = false;
        let count = self.workers.iter().filter(|worker| !worker.has_queue()).count();
        self.admission.as_mut().expect("only admission schedules a poll").record_ranks_without_queue(count);
        while self.held.front().is_some_and(|oldest| now_ns >= oldest.since_ns + WAIT_LIMIT_NS) {
            let refused = self.held.pop_front().expect("there is an oldest one");
            self.held.push_back(HeldRequest { since_ns: now_ns, ..refused });
        }
    }

    /// Processes the events and notifications that workers have created.
    fn handle_effects(&mut self, now_ns: u64) {
        self.wrong += self.workers.iter().filter(|worker| worker.exceeds_capacity()).count() as u64;
        for (at_ns, event) in std::mem::take(&mut self.state.scheduled) {
            self.schedule(at_ns, event);
        }
        for notification in std::mem::take(&mut self.state.notifications) {
            self.router.observe(&notification, self.state.arrivals, now_ns);
            self.record(&notification, now_ns);
        }
    }

    fn handle_arrival(&mut self, number: u32, now_ns: u64) {
        let arrivals = self.state.arrivals;
        let is_measured = self.answers < arrivals.answers_max;
        self.unfinished_count += usize::from(is_measured);
        if self.unfinished_count == 0 {
            return;
        }
        let job = &arrivals.jobs[number as usize];
        self.arrived_ns[number as usize] = now_ns;
        self.served[number as usize] = ServedRequest {
            is_tagged: job.is_tagged,
            prompt_tokens: job.input_tokens,
            is_measured,
            ..ServedRequest::default()
        };
        let is_urgent = job.is_tagged && self.fleet.priorities;
        if !is_urgent && self.is_thrashing(now_ns) {
            let mut cached_tokens = 0;
            if !self.evicted_in_queue.contains(&job.session) {
                cached_tokens = self.router.count_cached_tokens(&arrivals.chain(job), arrivals);
            }
            if is_cold(job.input_tokens.into(), cached_tokens.into()) {
                let work = PrefillWork::new(job.input_tokens - cached_tokens, cached_tokens);
                let compute_s = work.map_or(0.0, |work| self.state.hardware.least_prefill_s(work));
                self.served[number as usize].is_cold = true;
                self.held.push_back(HeldRequest { job: number, since_ns: now_ns, compute_s });
                return;
            }
        }
        self.place(number, now_ns);
    }

    fn place(&mut self, number: u32, now_ns: u64) {
        let arrivals = self.state.arrivals;
        let job = &arrivals.jobs[number as usize];
        let is_urgent = job.is_tagged && self.fleet.priorities;
        let urgency = if is_urgent { Urgency::Urgent } else { Urgency::Normal };
        let queued_tokens: Vec<u64> = self.workers.iter().map(SimulatedWorker::queued_tokens).collect();
        let chain = arrivals.chain(job);
        let incoming =
            IncomingRequest { number, job, chain: &chain, urgency, queued_tokens: &queued_tokens, now_ns };
        let worker = self.router.choose_worker(&incoming, arrivals);
        let served = &mut self.served[number as usize];
        (served.worker, served.wait_ns) = (worker, now_ns - self.arrived_ns[number as usize]);
        self.workers[worker].add_request(number, urgency, now_ns, &mut self.state);
    }

    /// Updates the results with a notification.
    fn record(&mut self, notification: &FleetNotification, now_ns: u64) {
        match notification {
            FleetNotification::Prefilled { job, report, resident_tokens, loaded_tokens, .. } => {
                let ttft_ns = now_ns - self.arrived_ns[*job as usize];
                let served = &mut self.served[*job as usize];
                served.ttft_ns = ttft_ns;
                served.resident_tokens = *resident_tokens;
                served.loaded_tokens = *loaded_tokens;
                let work = PrefillWork::new(report.new_tokens, report.cached_tokens);
                let least_s = work.map_or(f64::INFINITY, |work| self.state.hardware.least_prefill_s(work));
                let found = resident_tokens + loaded_tokens;
                let is_right =
                    found + report.new_tokens == served.prompt_tokens && seconds(ttft_ns) >= least_s - 1e-6;
                self.wrong += u64::from(!is_right);
            }
            FleetNotification::Ended { job } => {
                let served = &mut self.served[*job as usize];
                served.end_count += 1;
                self.unfinished_count -= usize::from(served.is_measured);
                served.answer_ns = now_ns - self.arrived_ns[*job as usize];
                if let Some(admission) = &mut self.admission {
                    let turn = ServedTurn {
                        prompt_tokens: served.prompt_tokens.into(),
                        cached_tokens: (served.resident_tokens + served.loaded_tokens).into(),
                        previous_tokens: previous_tokens(self.state.arrivals, *job).into(),
                    };
                    admission.record_turn(turn, now_ns / NS_PER_MS);
                    let session = self.state.arrivals.jobs[*job as usize].session;
                    if turn.is_loss() && !served.is_cold {
                        self.evicted_in_queue.insert(session);
                    } else {
                        self.evicted_in_queue.remove(&session);
                    }
                }
                if self.answers < self.state.arrivals.answers_max {
                    let job = &self.state.arrivals.jobs[*job as usize];
                    self.answered_tokens += u64::from(job.input_tokens + job.output_tokens);
                    (self.answers, self.answered_ns) = (self.answers + 1, now_ns);
                }
                self.schedule_next_request(*job, now_ns);
            }
            _ => {}
        }
    }

    /// Schedules the next request after an answer, unless requests have recorded times.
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

    fn outcome(mut self, elapsed_ns: u64) -> FleetOutcome {
        if self.answers == self.state.arrivals.answers_max {
            self.served.retain(|served| served.is_measured);
        }
        let invalid = self.served.iter().filter(|served| served.end_count != 1).count() as u64;
        let left: usize = self.workers.iter().map(SimulatedWorker::len).sum();
        FleetOutcome {
            busy_ns: self.workers.iter().map(SimulatedWorker::busy_ns).collect(),
            elapsed_ns,
            tokens_per_second: self.answered_tokens as f64 / seconds(self.answered_ns),
            wrong: self.wrong + invalid + left as u64,
            details: self.router.to_json(),
            served: self.served,
        }
    }
}

/// Returns the length of the session's previous prompt if a request continues it, and otherwise 0.
fn previous_tokens(arrivals: &Arrivals, number: u32) -> u32 {
    let job = &arrivals.jobs[number as usize];
    if arrivals.sessions[job.session as usize].start == number {
        return 0;
    }
    let previous = &arrivals.jobs[number as usize - 1];
    if arrivals.chain(job).starts_with(&arrivals.chain(previous)) { previous.input_tokens } else { 0 }
}
