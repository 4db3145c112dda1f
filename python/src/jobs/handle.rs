//! Jobs: their outcomes so far, the caller's memory that they use, and completion queues.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use hearth_client::{BlockBuf, EngineBuf, Gpu, Hit, TraceId};
use hearth_proto::Tier;
use parking_lot::{Condvar, Mutex};
use rustix::event::{EventfdFlags, eventfd};
use tokio::runtime::Runtime;
use tokio::task::AbortHandle;

use super::memory::{BlockMemory, gpus_of};

/// One block's outcome. Success is the block's tier, or `stored`, `existed`, `removed`, `demoted`, `retained`, `pinned` or
/// `claimed`. A failure is the reason, such as `not_stored`, `unknown`, `deadline`, `unreachable`, `overloaded`, `full`,
/// `corrupt`, `refused`, `claimed_by_other` or [`WRONG_SIZE`].
pub(crate) type BlockOutcome = Result<&'static str, &'static str>;

/// Outcome reported for a block whose length differs from the length of the caller's memory.
pub(super) const WRONG_SIZE: &str = "wrong_size";

static NEXT_ID: AtomicU64 = AtomicU64::new(1);

/// A job, shared by its caller and the threads that execute it.
///
/// *Invariants*: nothing is written to the caller's memory once the job has finished (INV-HARMLESS). Before its completion
/// becomes visible, the job revokes access to the memory, which waits for copies in progress. A GPU that hangs therefore
/// keeps its jobs from finishing.
pub(crate) struct JobHandle {
    id: u64,
    trace_id: TraceId,
    deadline: Instant,
    /// Number of consecutive outcomes per caller key.
    parts: usize,
    block_state: Mutex<BlockState>,
    status: Mutex<JobStatus>,
    ended: Condvar,
}

struct BlockState {
    /// True once the job starts finishing. The outcomes are then final.
    is_closed: bool,
    outcomes: Vec<BlockOutcome>,
    /// Write access to `memory`. Declared before `memory`, so that it is dropped and thereby revoked first.
    bufs: Arc<[EngineBuf]>,
    /// Each block's destination in a get. Empty for other jobs, and after the caller has taken it back.
    memory: Vec<BlockMemory>,
}

struct JobStatus {
    has_ended: bool,
    /// Queues to notify when the job finishes.
    queues: Vec<Arc<CompletedJobs>>,
    /// The task that executes the job.
    task: Option<AbortHandle>,
}

impl JobHandle {
    /// Creates a job for `keys` keys with `parts` blocks each. Every block has `outcome` until the job records another one.
    /// `memory` holds each block's destination for a get, and is empty for other jobs.
    pub(super) fn new(
        keys: usize,
        parts: usize,
        outcome: BlockOutcome,
        memory: Vec<BlockMemory>,
        deadline: Instant,
        trace_id: TraceId,
    ) -> Arc<Self> {
        Arc::new(Self {
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
            trace_id,
            deadline,
            parts,
            block_state: Mutex::new(BlockState {
                is_closed: false,
                outcomes: vec![outcome; keys * parts],
                bufs: Arc::default(),
                memory,
            }),
            status: Mutex::new(JobStatus { has_ended: false, queues: Vec::new(), task: None }),
            ended: Condvar::new(),
        })
    }

    /// An id that is unique in this process.
    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    /// The id of the job's request in logs and traces.
    pub(crate) fn trace_id(&self) -> TraceId {
        self.trace_id
    }

    /// The deadline. The job may finish slightly later.
    pub(crate) fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Whether the job has finished and the caller may use the memory again. Never blocks.
    pub(crate) fn has_ended(&self) -> bool {
        self.status.lock().has_ended
    }

    /// The outcome of each key so far. With several parts it is the first failure, or else the slowest tier.
    pub(crate) fn outcomes(&self) -> Vec<BlockOutcome> {
        let block_state = self.block_state.lock();
        block_state.outcomes.chunks(self.parts).map(combine_parts).collect()
    }

    /// Returns a get's memory after the job has finished.
    pub(crate) fn take_memory(&self) -> Vec<BlockMemory> {
        std::mem::take(&mut self.block_state.lock().memory)
    }

    /// Waits until the job finishes or `until` passes. Returns whether it has finished.
    pub(crate) fn wait_until(&self, until: Instant) -> bool {
        let mut status = self.status.lock();
        self.ended.wait_while_until(&mut status, |status| !status.has_ended, until);
        status.has_ended
    }

    /// Cancels the job immediately. Later outcomes are ignored, and nothing more is written to the memory.
    pub(crate) fn cancel(self: &Arc<Self>) {
        self.end();
        let task = self.status.lock().task.take();
        if let Some(task) = task {
            task.abort();
        }
    }

    /// Adds the job to `queue` when it finishes, or immediately if it has already finished.
    pub(crate) fn notify(self: &Arc<Self>, queue: &Arc<CompletedJobs>) {
        let mut status = self.status.lock();
        if status.has_ended {
            drop(status);
            queue.push(Arc::clone(self));
        } else {
            status.queues.push(Arc::clone(queue));
        }
    }

    /// Records the outcome of one block.
    pub(super) fn set_outcome(&self, index: usize, outcome: BlockOutcome) {
        let mut block_state = self.block_state.lock();
        if !block_state.is_closed {
            block_state.outcomes[index] = outcome;
        }
    }

    /// Makes the outcomes final, revokes access to the memory, and only then reports completion. It may be called repeatedly.
    pub(super) fn end(self: &Arc<Self>) {
        let mut block_state = self.block_state.lock();
        block_state.is_closed = true;
        let bufs = Arc::clone(&block_state.bufs);
        drop(block_state);

        // Outside the lock: a concurrent call also waits here for copies in progress.
        for buf in bufs.iter() {
            buf.revoke();
        }

        let mut status = self.status.lock();
        status.has_ended = true;
        let queues = std::mem::take(&mut status.queues);
        drop(status);

        self.ended.notify_all();
        for queue in queues {
            queue.push(Arc::clone(self));
        }
    }

    /// The GPUs with memory of this job.
    pub(super) fn gpus(&self) -> Vec<Gpu> {
        gpus_of(&self.block_state.lock().memory)
    }

    /// Returns buffers for the blocks at `indices` that write directly to the caller's memory. Empty if the job has finished.
    pub(super) fn buffers(&self, indices: impl Iterator<Item = usize>) -> Vec<(usize, BlockBuf)> {
        let mut block_state = self.block_state.lock();
        if block_state.is_closed {
            return Vec::new();
        }

        let mut blocks = Vec::new();
        let mut leased = Vec::new();
        for index in indices {
            let buf = block_state.memory[index].lease();
            blocks.push((index, BlockBuf::of_engine(&buf)));
            leased.push(buf);
        }
        debug_assert!(
            block_state.bufs.is_empty(),
            "a job leases its memory once, so that `end` revokes all leases"
        );
        block_state.bufs = leased.into();
        blocks
    }

    /// Records that a block has arrived in the caller's memory, unless the job has finished.
    pub(super) fn record_hit(&self, index: usize, hit: &Hit) {
        let mut block_state = self.block_state.lock();
        if block_state.is_closed {
            return;
        }
        let is_whole = hit.buffer.len() == block_state.memory[index].block_bytes();
        block_state.outcomes[index] = if is_whole { Ok(hit.tier.as_str()) } else { Err(WRONG_SIZE) };
    }

    /// Runs `future` on `runtime`. The job finishes with the future, even if the future panics or is aborted.
    pub(super) fn spawn(
        self: &Arc<Self>,
        runtime: &Runtime,
        future: impl Future<Output = ()> + Send + 'static,
    ) {
        let end = EndOnDrop { job: Arc::clone(self) };
        let task = runtime.spawn(async move {
            let _end = end;
            future.await;
        });
        self.status.lock().task = Some(task.abort_handle());
    }
}

/// Combines the outcomes of a key's parts, which must not be empty. The key gets the worst outcome: the first failure, or
/// else the slowest tier, or else the first part's outcome.
fn combine_parts(parts: &[BlockOutcome]) -> BlockOutcome {
    if let Some(first_failure) = parts.iter().find(|outcome| outcome.is_err()) {
        return *first_failure;
    }
    for tier in [Tier::Remote, Tier::Nvme] {
        if parts.contains(&Ok(tier.as_str())) {
            return Ok(tier.as_str());
        }
    }
    parts[0]
}

/// Finishes a job when its task exits for any reason.
struct EndOnDrop {
    job: Arc<JobHandle>,
}

impl Drop for EndOnDrop {
    fn drop(&mut self) {
        self.job.end();
    }
}

/// Queue of completed jobs. Its eventfd is readable while the queue is not empty.
pub(crate) struct CompletedJobs {
    ended: Mutex<Vec<Arc<JobHandle>>>,
    event: File,
}

impl CompletedJobs {
    /// Creates an empty queue.
    ///
    /// # Errors
    /// The error of the system call: the process has too many open files.
    pub(crate) fn new() -> io::Result<Self> {
        let event = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        Ok(Self { ended: Mutex::default(), event: event.into() })
    }

    /// Adds a finished job, and makes the eventfd readable.
    pub(super) fn push(&self, job: Arc<JobHandle>) {
        let mut ended = self.ended.lock();
        ended.push(job);
        if ended.len() == 1 {
            // Cannot fail: the counter is at most one, far from overflow.
            let _counted = (&self.event).write_all(&1_u64.to_ne_bytes());
        }
    }

    /// Returns the jobs that have finished since the last call, in completion order. Never blocks.
    pub(crate) fn drain(&self) -> Vec<Arc<JobHandle>> {
        let mut ended = self.ended.lock();
        // Fails if the caller has read the eventfd itself, which is harmless.
        let _count = (&self.event).read(&mut [0; 8]);
        std::mem::take(&mut *ended)
    }
}

impl AsFd for CompletedJobs {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.event.as_fd()
    }
}
