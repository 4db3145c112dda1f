//! The tokio runtime that executes jobs, shared by all clients in a process.

use std::io;

use parking_lot::Mutex;
use tokio::runtime::{Builder, Runtime};

/// Threads on a small host. They copy and checksum blocks, and four can handle two or three fast network links.
const SMALL_HOST_THREADS_MAX: usize = 4;
/// On a large host, a process takes 1/N of the processors, where N is this value. With eight GPUs and one process each, half
/// the processors remain for the engine and the node.
const LARGE_HOST_DIVISOR: usize = 16;

/// The runtime that was started last. A forked process needs a new one, because threads do not survive a fork.
static PROCESS_RUNTIME: Mutex<Option<ProcessRuntime>> = Mutex::new(None);

/// A runtime, and the process that has its threads.
struct ProcessRuntime {
    process_id: u32,
    runtime: &'static Runtime,
}

/// Returns this process's runtime, which lives until the process exits.
///
/// The lock cannot be held by another thread during a fork: Python code calls this function while it holds the GIL, and also
/// holds the GIL when it forks.
pub(super) fn runtime() -> io::Result<&'static Runtime> {
    let mut current = PROCESS_RUNTIME.lock();
    let process_id = std::process::id();
    if let Some(existing) = &*current
        && existing.process_id == process_id
    {
        return Ok(existing.runtime);
    }

    let cpu_count = std::thread::available_parallelism().map_or(1, usize::from);
    let threads = cpu_count.clamp(2, SMALL_HOST_THREADS_MAX).max(cpu_count / LARGE_HOST_DIVISOR);
    let runtime =
        Builder::new_multi_thread().worker_threads(threads).thread_name("hearth").enable_all().build()?;
    let runtime: &'static Runtime = Box::leak(Box::new(runtime));
    *current = Some(ProcessRuntime { process_id, runtime });
    Ok(runtime)
}
