//! The Python classes `Job` and `CompletionQueue`.

use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_proto::limits::DEADLINE_GRACE_MS;
use pyo3::prelude::*;

use crate::block_results::BlockResults;
use crate::jobs::{CompletedJobs, JobHandle};

/// Interval at which a waiting thread checks for signals, such as Ctrl+C. Python handles no signal while the thread waits.
const SIGNAL_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Time after its deadline at which a waiting thread cancels a job (INV-DEADLINE).
const DEADLINE_GRACE: Duration = Duration::from_millis(DEADLINE_GRACE_MS);

/// A running or completed operation on blocks. `result()` waits for it to finish, `await` does so in asyncio, and `done()`
/// returns immediately.
///
/// The job owns the buffers and keeps them allocated until it finishes. A get may write to them at any time, and a block that
/// changes during its put is rejected. A finished job does not access them.
#[pyclass(frozen, eq, hash, module = "hearth")]
pub(crate) struct Job {
    handle: Arc<JobHandle>,
}

impl PartialEq for Job {
    fn eq(&self, other: &Self) -> bool {
        self.handle.id() == other.handle.id()
    }
}

impl std::hash::Hash for Job {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        self.handle.id().hash(state);
    }
}

impl Job {
    pub(crate) fn new(handle: Arc<JobHandle>) -> Self {
        Self { handle }
    }

    /// Drops the references to the caller's buffers, after the job has finished. Dropping them requires the GIL, which the
    /// threads that execute jobs never take.
    fn release_buffers(&self, _py: Python<'_>) {
        drop(self.handle.take_memory());
    }

    /// The time at which a waiting thread cancels the job if it has not finished.
    fn cancel_at(&self) -> Instant {
        self.handle.deadline() + DEADLINE_GRACE
    }

    /// Waits until the job finishes or `until` passes, and returns whether it has finished. Cancels an overdue job.
    fn wait_until(&self, py: Python<'_>, until: Instant) -> PyResult<bool> {
        let cancel_at = self.cancel_at();
        loop {
            let next_signal_check = Instant::now() + SIGNAL_CHECK_INTERVAL;
            let wake_at = until.min(cancel_at).min(next_signal_check);
            let has_ended = py.detach(|| self.handle.wait_until(wake_at));
            if has_ended {
                return Ok(true);
            }

            let now = Instant::now();
            if now >= cancel_at {
                // The job is not executed: the machine is overloaded, or this process was forked from the one
                // with the job's threads.
                self.cancel(py);
                return Ok(true);
            }
            if now >= until {
                return Ok(false);
            }
            if let Err(interrupt) = py.check_signals() {
                self.cancel(py);
                return Err(interrupt);
            }
        }
    }
}

#[pymethods]
impl Job {
    /// An id that is unique in this process.
    #[getter]
    fn id(&self) -> u64 {
        self.handle.id()
    }

    /// The id of the job's request in node logs and traces.
    #[getter]
    fn trace_id(&self) -> String {
        self.handle.trace_id().to_string()
    }

    /// Returns whether the job has finished. If it has, the buffers belong to the caller again. Never blocks.
    fn done(&self, py: Python<'_>) -> bool {
        let has_ended = self.handle.has_ended();
        if has_ended {
            self.release_buffers(py);
        }
        has_ended
    }

    /// Waits at most `timeout` seconds for the job to finish. Returns whether it has finished.
    #[pyo3(signature = (timeout=None))]
    fn wait(&self, py: Python<'_>, timeout: Option<f64>) -> PyResult<bool> {
        // Without a timeout, or with one that is too long to represent, the wait lasts as long as the job.
        let until = timeout.and_then(instant_after).unwrap_or(self.cancel_at());
        self.wait_until(py, until)
    }

    /// Waits until the job finishes, which happens by its deadline, and returns each block's outcome.
    fn result(&self, py: Python<'_>) -> PyResult<BlockResults> {
        self.wait(py, None)?;
        self.release_buffers(py);
        Ok(BlockResults::new(self.handle.outcomes()))
    }

    /// Cancels the job immediately. Blocks that have not arrived are misses, and the buffers belong to the caller again.
    fn cancel(&self, py: Python<'_>) {
        py.detach(|| self.handle.cancel());
        self.release_buffers(py);
    }

    /// Adds the job to a queue when it finishes, or immediately if it has already finished.
    fn notify(&self, queue: &CompletionQueue) {
        self.handle.notify(&queue.completed);
    }

    fn __await__<'py>(slf: Bound<'py, Self>) -> PyResult<Bound<'py, PyAny>> {
        let async_jobs = slf.py().import("hearth.async_jobs")?;
        let coroutine = async_jobs.call_method1("wait_for_job", (slf,))?;
        coroutine.call_method0("__await__")
    }

    fn __repr__(&self) -> String {
        let state = if self.handle.has_ended() { "ended" } else { "running" };
        format!("<hearth.Job {}: {state}>", self.handle.id())
    }
}

/// Returns the time `seconds` from now; `None` if it is too far away to represent. A negative number counts as zero.
fn instant_after(seconds: f64) -> Option<Instant> {
    let duration = Duration::try_from_secs_f64(seconds.max(0.0)).ok()?;
    Instant::now().checked_add(duration)
}

/// A queue of completed jobs, for a thread that must not wait for a single job.
///
/// Pass it to `submit_*`. `drain()` never blocks. `fileno()` is an eventfd for `select`, `poll` and `epoll`.
#[pyclass(frozen, module = "hearth")]
pub(crate) struct CompletionQueue {
    completed: Arc<CompletedJobs>,
}

#[pymethods]
impl CompletionQueue {
    #[new]
    fn new() -> io::Result<Self> {
        Ok(Self { completed: Arc::new(CompletedJobs::new()?) })
    }

    /// Returns the eventfd, which is readable while the queue has jobs. It is closed with the queue.
    fn fileno(&self) -> i32 {
        self.completed.as_fd().as_raw_fd()
    }

    /// Returns the jobs that have finished since the last call, in completion order. Never blocks.
    fn drain(&self) -> Vec<Job> {
        self.completed.drain().into_iter().map(Job::new).collect()
    }
}
