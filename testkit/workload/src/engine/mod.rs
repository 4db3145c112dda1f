//! Workload replay: serves each request as an inference engine would.
//!
//! For each request, a worker looks up the chain, gets the cached blocks, verifies every byte, computes the missing blocks
//! and puts them. Sessions run concurrently, up to a limit. A session's requests run in order, each on the next worker, so
//! that a worker reads what another one wrote. A failed call is counted and treated as a miss, as an engine would treat it
//! (INV-HARMLESS), and the replay continues.

mod metrics;
mod request_handler;
mod store;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use hearth_proto::limits::CHAIN_BLOCKS_MAX;
use hearth_proto::{BlockKey, LayoutId};
use parking_lot::Mutex;
use tokio::task::JoinSet;

use crate::infinite_cache::InfiniteCache;
use crate::progress::{Progress, ProgressSnapshot};
use crate::sessions::{Request, Session, Workload};

pub(crate) use metrics::{BusyClock, LATENCY_UNIT_NS, LatencyHistogram, SecondCounts, WorkerMetrics};
use request_handler::RequestHandler;
pub use store::{BlockStore, HeldPrefix, PutBlock, PutOutcome, ReadBlock, StoreErrorKind, WrittenBlock};

/// Maximum payload of one call, unless a single block is larger.
const REPLAY_BATCH_BYTES_MAX: usize = 32 << 20;

/// How a workload is replayed.
#[derive(Clone, Copy, Debug)]
pub struct ReplaySettings {
    /// Size of every block.
    pub block_bytes: usize,
    /// The layout in which block keys are derived.
    pub layout: LayoutId,
    /// Sessions that run at the same time.
    pub concurrency: usize,
    /// How many times faster than recorded the requests are sent. `None` sends each request as soon as the
    /// previous one of its session is done.
    pub speed: Option<f64>,
    /// Deadline of each call to the store.
    pub deadline: Duration,
    /// Time after which no further request is sent.
    pub time_limit: Option<Duration>,
}

impl ReplaySettings {
    /// Returns the maximum number of blocks in one get or put, which keeps its payload within [`REPLAY_BATCH_BYTES_MAX`]
    /// unless a single block is larger.
    fn batch_blocks(&self) -> usize {
        let fitting_blocks = REPLAY_BATCH_BYTES_MAX / self.block_bytes.max(1);
        fitting_blocks.clamp(1, CHAIN_BLOCKS_MAX)
    }
}

/// Measurements of a replay, from which the report is made.
pub(crate) struct ReplayOutcome {
    pub(crate) workers: Vec<WorkerMetrics>,
    /// Time during which at least one get was in flight.
    pub(crate) get_busy: Duration,
    /// Time during which at least one put was in flight.
    pub(crate) put_busy: Duration,
    pub(crate) elapsed: Duration,
    /// True if the time limit ended the replay before all requests were sent.
    pub(crate) truncated: bool,
}

/// State that all sessions of a replay share.
struct ReplayState<S> {
    workload: Arc<Workload>,
    /// The key of every block, by its index in the workload's tree.
    keys: Vec<BlockKey>,
    /// The store of each worker.
    stores: Vec<Arc<S>>,
    settings: ReplaySettings,
    /// The blocks from all requests sent so far. Its hits are the upper bound for a store's hits.
    infinite_cache: Mutex<InfiniteCache>,
    /// The blocks of all requests that are done, which a store that loses nothing has.
    completed_cache: Mutex<InfiniteCache>,
    worker_metrics: Vec<Mutex<WorkerMetrics>>,
    get_clock: Mutex<BusyClock>,
    put_clock: Mutex<BusyClock>,
    /// Index of the first session that no task has taken yet.
    next_session: AtomicUsize,
    truncated: AtomicBool,
    counters: ProgressCounters,
    started: Instant,
}

/// Counters that the progress display reads while the replay runs.
#[derive(Default)]
struct ProgressCounters {
    requests: AtomicU64,
    blocks: AtomicU64,
    hit_blocks: AtomicU64,
    bound_blocks: AtomicU64,
    bytes: AtomicU64,
    wrong_blocks: AtomicU64,
}

/// Replays `workload`, with one worker for each of `stores`.
///
/// *Cancel safety*: dropping the future aborts all sessions. No task outlives it.
pub(crate) async fn replay<S: BlockStore>(
    workload: Arc<Workload>,
    stores: Vec<Arc<S>>,
    settings: ReplaySettings,
    progress: &mut Progress,
) -> ReplayOutcome {
    let keys = workload.tree.keys(settings.layout);
    let shared = Arc::new(ReplayState {
        infinite_cache: Mutex::new(InfiniteCache::new(&workload.tree)),
        completed_cache: Mutex::new(InfiniteCache::new(&workload.tree)),
        worker_metrics: stores.iter().map(|_| Mutex::new(WorkerMetrics::new())).collect(),
        get_clock: Mutex::default(),
        put_clock: Mutex::default(),
        next_session: AtomicUsize::new(0),
        truncated: AtomicBool::new(false),
        counters: ProgressCounters::default(),
        started: Instant::now(),
        keys,
        stores,
        settings,
        workload,
    });

    let session_count = shared.workload.sessions.len();
    let task_count = settings.concurrency.min(session_count).max(1);
    let mut tasks = JoinSet::new();
    for _ in 0..task_count {
        tasks.spawn(run_sessions(shared.clone()));
    }

    progress.begin(shared.workload.request_count() as u64);
    let first_tick = tokio::time::Instant::now() + progress.interval();
    let mut ticks = tokio::time::interval_at(first_tick, progress.interval());
    loop {
        tokio::select! {
            joined = tasks.join_next() => match joined {
                None => break,
                Some(Ok(())) => {}
                Some(Err(failure)) => std::panic::resume_unwind(failure.into_panic()),
            },
            _ = ticks.tick() => progress.update(&shared.snapshot()),
        }
    }

    let elapsed = shared.started.elapsed();
    progress.end(&shared.snapshot());
    ReplayOutcome {
        workers: shared.worker_metrics.iter().map(|metrics| metrics.lock().clone()).collect(),
        get_busy: shared.get_clock.lock().busy(),
        put_busy: shared.put_clock.lock().busy(),
        elapsed,
        truncated: shared.truncated.load(Ordering::Relaxed),
    }
}

/// Runs one task of the replay: takes the next session that no task has taken, serves its requests in order, and repeats
/// that. Returns when no session is left, or when the time limit is reached.
async fn run_sessions<S: BlockStore>(shared: Arc<ReplayState<S>>) {
    let mut handler = RequestHandler::new(shared.clone());
    loop {
        let session_index = shared.next_session.fetch_add(1, Ordering::Relaxed);
        let Some(session) = shared.workload.sessions.get(session_index) else { return };
        let session_start = shared.session_start(session);
        for (turn, request) in session.requests.iter().enumerate() {
            let Some(due) = shared.wait_until_due(session_start, request).await else { return };
            // Each request goes to the next worker, so that a worker reads what another one wrote.
            let worker = (session_index + turn) % shared.stores.len();
            handler.serve(worker, request, due).await;
        }
    }
}

impl<S> ReplayState<S> {
    /// Returns when `session` starts in the replay: at its recorded time, scaled by the speed. It starts now if it has
    /// no recorded time, or if the replay runs without pauses.
    fn session_start(&self, session: &Session) -> Instant {
        match (session.start, self.settings.speed) {
            (Some(start), Some(speed)) => self.started + start.div_f64(speed),
            _ => Instant::now(),
        }
    }

    /// Sleeps until `request` is due in a session that started at `session_start`, and returns the time at which it was due.
    /// If the replay's time limit is reached first, marks the replay as truncated and returns `None`.
    async fn wait_until_due(&self, session_start: Instant, request: &Request) -> Option<Instant> {
        let due = match self.settings.speed {
            Some(speed) => session_start + request.at.div_f64(speed),
            None => Instant::now(),
        };
        let replay_end = self.settings.time_limit.map(|limit| self.started + limit);
        let wake_at = match replay_end {
            Some(replay_end) => due.min(replay_end),
            None => due,
        };
        if wake_at > Instant::now() {
            tokio::time::sleep_until(wake_at.into()).await;
        }

        if replay_end.is_some_and(|replay_end| Instant::now() >= replay_end) {
            self.truncated.store(true, Ordering::Relaxed);
            return None;
        }
        Some(due)
    }

    fn snapshot(&self) -> ProgressSnapshot {
        let counters = &self.counters;
        ProgressSnapshot {
            requests: counters.requests.load(Ordering::Relaxed),
            blocks: counters.blocks.load(Ordering::Relaxed),
            hit_blocks: counters.hit_blocks.load(Ordering::Relaxed),
            bound_blocks: counters.bound_blocks.load(Ordering::Relaxed),
            bytes: counters.bytes.load(Ordering::Relaxed),
            wrong_blocks: counters.wrong_blocks.load(Ordering::Relaxed),
            elapsed: self.started.elapsed(),
        }
    }
}

#[cfg(test)]
mod tests;
