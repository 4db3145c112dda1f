//! The memory budget for parsing, rendering and tokenizing, which need many times the prompt's size.
//!
//! A job waits for its bytes without a thread, and starts in one of two lanes:
//!
//! - The *oldest* lane has most of the budget. It starts each tenant's jobs in arrival order, so none starves.
//! - The *shortest* lane starts each tenant's smallest job first, and only if that job leaves as many bytes free as it takes.
//!   A short prompt therefore waits at most for the jobs that already run in this lane.
//!
//! Each lane divides its bytes among the waiting tenants by their weights.
//!
//! *Source*: Goyal, Vin and Cheng, "Start-time Fair Queuing", SIGCOMM 1996.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::protocols::{ApiError, ErrorKind};

/// The bytes that each job is charged in addition to its own. This also bounds the number of threads.
pub const JOB_BYTES: usize = 4 << 20;
/// The shortest lane has the budget divided by this.
const SHORTEST_LANE_DIVISOR: usize = 5;

/// The running and the waiting jobs of all tenants.
pub struct PreparationBudget {
    state: Arc<Mutex<BudgetState>>,
}

/// A job's place in the queue, and then its reserved bytes. Dropping it lets the next jobs start.
pub struct PreparationPermit {
    state: Arc<Mutex<BudgetState>>,
    ticket: JobTicket,
    started: oneshot::Receiver<()>,
}

/// Identifies a job. Later jobs have greater tickets.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct JobTicket(u64);

struct BudgetState {
    oldest: Lane,
    shortest: Lane,
    jobs: HashMap<JobTicket, Job>,
    /// The tenants that have waiting jobs.
    lines: HashMap<Arc<str>, JobLine>,
    last_ticket: JobTicket,
}

struct Job {
    tenant: Arc<str>,
    weight: f64,
    size_bytes: usize,
    stage: JobStage,
}

enum JobStage {
    /// The sender reports the start.
    Waiting(oneshot::Sender<()>),
    Running(LaneKind),
}

#[derive(Clone, Copy)]
enum LaneKind {
    Oldest,
    Shortest,
}

/// The waiting jobs of one tenant.
#[derive(Default)]
struct JobLine {
    by_arrival: BTreeSet<JobTicket>,
    by_size: BTreeSet<(usize, JobTicket)>,
}

struct Lane {
    capacity_bytes: usize,
    free_bytes: usize,
    /// The last job's start tag, in bytes per unit of weight.
    virtual_time: f64,
    /// Finish tags for the tenants that are ahead of `virtual_time`.
    finish_tags: HashMap<Arc<str>, f64>,
}

impl PreparationBudget {
    pub(super) fn new(capacity_bytes: usize) -> Self {
        let shortest_bytes = capacity_bytes / SHORTEST_LANE_DIVISOR;
        let state = BudgetState {
            oldest: Lane::new(capacity_bytes - shortest_bytes),
            shortest: Lane::new(shortest_bytes),
            jobs: HashMap::new(),
            lines: HashMap::new(),
            last_ticket: JobTicket(0),
        };
        Self { state: Arc::new(Mutex::new(state)) }
    }

    /// Returns the most bytes that one job is charged. A larger job has the oldest lane to itself.
    pub fn job_bytes_max(&self) -> usize {
        self.state.lock().oldest.capacity_bytes
    }

    /// Queues a job that needs `size_bytes` of memory. It may start immediately.
    pub fn enter(&self, tenant: &str, weight: f64, size_bytes: usize) -> PreparationPermit {
        let mut state = self.state.lock();
        let size_bytes = size_bytes.saturating_add(JOB_BYTES).min(state.oldest.capacity_bytes);
        state.last_ticket.0 += 1;
        let ticket = state.last_ticket;
        let tenant: Arc<str> = tenant.into();

        let line = state.lines.entry(Arc::clone(&tenant)).or_default();
        line.by_arrival.insert(ticket);
        line.by_size.insert((size_bytes, ticket));
        let (sender, started) = oneshot::channel();
        state.jobs.insert(ticket, Job { tenant, weight, size_bytes, stage: JobStage::Waiting(sender) });
        state.start_jobs();
        PreparationPermit { state: Arc::clone(&self.state), ticket, started }
    }

    /// Returns the number of jobs that have not started.
    pub fn waiting_count(&self) -> usize {
        self.state.lock().lines.values().map(|line| line.by_arrival.len()).sum()
    }
}

impl PreparationPermit {
    /// Whether the job has its bytes.
    pub fn is_started(&self) -> bool {
        matches!(self.state.lock().jobs[&self.ticket].stage, JobStage::Running(_))
    }

    /// Waits for the job's bytes, and then runs `work` on a thread that may block.
    ///
    /// *Cancel safety*: a waiting job leaves the queue. A running one keeps its bytes until `work` has returned.
    ///
    /// # Errors
    /// As [`run_blocking`].
    pub async fn run<T: Send + 'static>(
        mut self,
        work: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
    ) -> Result<T, ApiError> {
        let began = Instant::now();
        (&mut self.started).await.expect("a job is removed only by its turn");
        metrics::histogram!("hearth_gateway_stage_seconds", "stage" => "budget").record(began.elapsed());
        run_blocking(self, work).await
    }
}

impl Drop for PreparationPermit {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        let job = state.jobs.remove(&self.ticket).expect("a job is removed only by its turn");
        match job.stage {
            JobStage::Waiting(_) => state.leave_line(self.ticket, &job),
            JobStage::Running(lane) => state.lane(lane).free_bytes += job.size_bytes,
        }
        state.start_jobs();
    }
}

impl BudgetState {
    fn start_jobs(&mut self) {
        while let Some((ticket, lane)) = self.next_job() {
            let mut job = self.jobs.remove(&ticket).expect("a line has only existing jobs");
            self.leave_line(ticket, &job);
            self.lane(lane).charge(&job);
            if let JobStage::Waiting(sender) = std::mem::replace(&mut job.stage, JobStage::Running(lane)) {
                sender.send(()).expect("the turn of a job has the receiver");
            }
            self.jobs.insert(ticket, job);
        }
    }

    /// Returns a waiting job that may start, and its lane.
    fn next_job(&self) -> Option<(JobTicket, LaneKind)> {
        let oldest_jobs = self.lines.values().filter_map(|line| line.by_arrival.first().copied());
        let oldest = self.fairest(&self.oldest, oldest_jobs)?;
        if self.jobs[&oldest].size_bytes <= self.oldest.free_bytes {
            return Some((oldest, LaneKind::Oldest));
        }

        let shortest_jobs = self.lines.values().filter_map(|line| line.by_size.first());
        let fitting_jobs = shortest_jobs.filter(|(size_bytes, _)| 2 * size_bytes <= self.shortest.free_bytes);
        let shortest = self.fairest(&self.shortest, fitting_jobs.map(|(_, ticket)| *ticket))?;
        Some((shortest, LaneKind::Shortest))
    }

    /// Returns the candidate whose tenant has had the least of a lane, and among equals the oldest.
    fn fairest(&self, lane: &Lane, candidates: impl Iterator<Item = JobTicket>) -> Option<JobTicket> {
        let tagged = candidates.map(|ticket| (lane.start_tag(&self.jobs[&ticket].tenant), ticket));
        let (_, ticket) = tagged.min_by(|one, other| one.0.total_cmp(&other.0).then(one.1.cmp(&other.1)))?;
        Some(ticket)
    }

    fn leave_line(&mut self, ticket: JobTicket, job: &Job) {
        let line = self.lines.get_mut(&job.tenant).expect("a waiting job is in a line");
        line.by_arrival.remove(&ticket);
        line.by_size.remove(&(job.size_bytes, ticket));
        if line.by_arrival.is_empty() {
            self.lines.remove(&job.tenant);
        }
    }

    const fn lane(&mut self, kind: LaneKind) -> &mut Lane {
        match kind {
            LaneKind::Oldest => &mut self.oldest,
            LaneKind::Shortest => &mut self.shortest,
        }
    }
}

impl Lane {
    fn new(capacity_bytes: usize) -> Self {
        Self { capacity_bytes, free_bytes: capacity_bytes, virtual_time: 0.0, finish_tags: HashMap::new() }
    }

    fn start_tag(&self, tenant: &str) -> f64 {
        self.finish_tags.get(tenant).copied().unwrap_or(self.virtual_time)
    }

    fn charge(&mut self, job: &Job) {
        self.free_bytes -= job.size_bytes;
        let start_tag = self.start_tag(&job.tenant);
        self.virtual_time = start_tag;
        self.finish_tags.retain(|_, finish_tag| *finish_tag > start_tag);
        self.finish_tags.insert(Arc::clone(&job.tenant), start_tag + job.size_bytes as f64 / job.weight);
    }
}

/// Runs `work` on a thread that may block. The thread owns `permit`, because it continues if the caller is cancelled.
///
/// # Errors
/// The error of `work`, or [`ErrorKind::EngineFailed`] if it has panicked.
pub async fn run_blocking<T: Send + 'static>(
    permit: impl Send + 'static,
    work: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
) -> Result<T, ApiError> {
    let working = tokio::task::spawn_blocking(move || {
        let result = work();
        drop(permit);
        result
    });
    working.await.map_err(|error| ApiError {
        message: format!("the request could not be processed: {error}"),
        kind: ErrorKind::EngineFailed,
    })?
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MIB: usize = 1 << 20;
    /// The budget of a gateway with the default memory.
    const CAPACITY_BYTES: usize = 320 * MIB;
    /// The memory in which a document of 131,000 tokens is tokenized.
    const DOCUMENT_BYTES: usize = 75 * MIB;

    fn count_started(turns: &[PreparationPermit]) -> usize {
        turns.iter().filter(|turn| turn.is_started()).count()
    }

    fn enter_many(budget: &PreparationBudget, count: usize, size_bytes: usize) -> Vec<PreparationPermit> {
        (0..count).map(|_| budget.enter("a", 1.0, size_bytes)).collect()
    }

    #[test]
    fn documents_take_turns_and_a_short_prompt_passes_all_of_them() {
        let budget = PreparationBudget::new(CAPACITY_BYTES);
        let documents = enter_many(&budget, 480, DOCUMENT_BYTES);
        assert_eq!((count_started(&documents), budget.waiting_count()), (3, 477));
        assert!(budget.enter("a", 1.0, MIB).is_started());
    }

    #[test]
    fn a_short_prompt_waits_only_for_running_jobs_whatever_their_size() {
        for size_mib in 1..300 {
            let budget = PreparationBudget::new(CAPACITY_BYTES);
            let mut longer = enter_many(&budget, 100, size_mib * MIB);
            let short = budget.enter("a", 1.0, 0);
            let running: Vec<_> = longer.extract_if(.., |turn| turn.is_started()).collect();
            drop(running);
            assert!(short.is_started(), "{size_mib} MiB");
        }
    }

    #[test]
    fn later_short_prompts_do_not_delay_the_longest_one() {
        let budget = PreparationBudget::new(CAPACITY_BYTES);
        let earlier = budget.enter("a", 1.0, MIB);
        let longest = budget.enter("a", 1.0, usize::MAX);
        let later = enter_many(&budget, 100, MIB);
        assert!(!longest.is_started() && later[0].is_started());
        drop(earlier);
        assert!(longest.is_started());
    }

    #[test]
    fn waiting_tenants_get_bytes_by_their_weights_and_not_by_their_number_of_jobs() {
        let budget = PreparationBudget::new(CAPACITY_BYTES);
        let mut light = enter_many(&budget, 400, 130 * MIB - JOB_BYTES);
        let mut heavy: Vec<_> = (0..100).map(|_| budget.enter("b", 3.0, 195 * MIB - JOB_BYTES)).collect();
        for _ in 0..60 {
            let line = if light[0].is_started() { &mut light } else { &mut heavy };
            assert!(line.remove(0).is_started());
        }
        // 40 × 195 MiB are three times 20 × 130 MiB.
        assert_eq!((400 - light.len(), 100 - heavy.len()), (20, 40));
    }

    proptest! {
        #[test]
        fn any_mix_stays_within_the_budget_and_completes(
            jobs in prop::collection::vec((0..4_usize, 0..9_usize, any::<bool>()), 1..200),
        ) {
            let budget = PreparationBudget::new(CAPACITY_BYTES);
            let mut turns = Vec::new();
            for (tenant, size_log, is_cancelled) in jobs {
                let turn = budget.enter(&tenant.to_string(), 1.0, MIB << size_log);
                if !is_cancelled {
                    turns.push((turn, (MIB << size_log).min(budget.job_bytes_max())));
                }
            }
            while !turns.is_empty() {
                let running = turns.iter().filter(|(turn, _)| turn.is_started());
                prop_assert!(running.map(|(_, size_bytes)| size_bytes).sum::<usize>() <= CAPACITY_BYTES);
                let first = turns.iter().position(|(turn, _)| turn.is_started());
                turns.remove(first.expect("a job runs while others wait"));
            }
            let state = budget.state.lock();
            prop_assert_eq!(state.oldest.free_bytes + state.shortest.free_bytes, CAPACITY_BYTES);
        }
    }
}
