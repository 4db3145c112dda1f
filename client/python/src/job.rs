//! The Python classes `Job` and `CompletionQueue`.

use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_proto::limits::DEADLINE_GRACE_MS;
use pyo3::prelude::*;

use crate::block_results::BlockResults;
use crate::jobs::{CompletedJobs, JobHandle};

/// Interval at which a waiting thread checks for signals, such as Ctrl+C.
const SIGNALS_EVERY: Duration = Duration::from_millis(100);

/// A running or completed operation on blocks. `result()` waits for its end, `await` does so in asyncio, and
/// `done()` returns at once.
///
/// The buffers belong to the job until it ends, and stay allocated. A get may write to them at any time, and
/// a block that changes during its put is rejected. The job does not access them after its end.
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

    /// Releases the caller's memory, which requires the interpreter's lock.
    fn release(&self, _py: Python<'_>) {
        drop(self.handle.take_memory());
    }

    /// Waits until `until`, or until the deadline of the job if that is earlier.
    fn wait_until(&self, py: Python<'_>, until: Instant) -> PyResult<bool> {
        let last = self.handle.deadline() + Duration::from_millis(DEADLINE_GRACE_MS);
        loop {
            let now = Instant::now();
            let next = until.min(last).min(now + SIGNALS_EVERY);
            if py.detach(|| self.handle.wait_until(next)) {
                return Ok(true);
            }
            if Instant::now() >= last {
                // The job is not executed: the machine is overloaded, or this process was forked from the one
                // with the job's threads.
                self.cancel(py);
                return Ok(true);
            }
            if Instant::now() >= until {
                return Ok(false);
            }
            py.check_signals().inspect_err(|_| self.cancel(py))?;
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

    /// The id of the job's request in the logs and traces of nodes.
    #[getter]
    fn trace_id(&self) -> String {
        self.handle.trace_id().to_string()
    }

    /// Returns whether the job has ended. Never blocks.
    fn done(&self, py: Python<'_>) -> bool {
        let has_ended = self.handle.has_ended();
        if has_ended {
            self.release(py);
        }
        has_ended
    }

    /// Waits until the job ends, for at most `timeout` seconds. Returns whether it has ended.
    #[pyo3(signature = (timeout=None))]
    fn wait(&self, py: Python<'_>, timeout: Option<f64>) -> PyResult<bool> {
        let longest = self.handle.deadline() + Duration::from_secs(1);
        let timeout = timeout.map(|seconds| Duration::try_from_secs_f64(seconds.max(0.0)));
        let until = match timeout {
            Some(Ok(timeout)) => {
                Instant::now().checked_add(timeout).map_or(longest, |until| until.min(longest))
            }
            Some(Err(_)) | None => longest,
        };
        self.wait_until(py, until)
    }

    /// Waits until the job ends, which happens by its deadline, and returns the outcome of each block.
    fn result(&self, py: Python<'_>) -> PyResult<BlockResults> {
        self.wait(py, None)?;
        self.release(py);
        Ok(BlockResults::new(self.handle.outcomes()))
    }

    /// Ends the job now. Blocks that have not arrived are misses, and the buffers belong to the caller again.
    fn cancel(&self, py: Python<'_>) {
        py.detach(|| self.handle.cancel());
        self.release(py);
    }

    /// Adds the job to a queue when it ends, or at once if it has ended.
    fn notify(&self, queue: &CompletionQueue) {
        self.handle.notify(&queue.completed);
    }

    fn __await__<'py>(slf: Bound<'py, Self>) -> PyResult<Bound<'py, PyAny>> {
        let waiting = slf.py().import("hearth.async_jobs")?.call_method1("wait_for_job", (slf,))?;
        waiting.call_method0("__await__")
    }

    fn __repr__(&self) -> String {
        let state = if self.handle.has_ended() { "ended" } else { "running" };
        format!("<hearth.Job {}: {state}>", self.handle.id())
    }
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

    /// Returns the jobs that have ended since the last call, in the order of their ends. Never blocks.
    fn drain(&self) -> Vec<Job> {
        self.completed.drain().into_iter().map(Job::new).collect()
    }
}
