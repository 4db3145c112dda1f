//! Thread pools that isolate one kind of work, so that other work never waits behind it.

use std::io;
use std::time::Duration;

use hearth_store::NumaNode;
use tokio::runtime::{Builder, Handle, Runtime};

/// Maximum time for the threads to exit after their work has drained. It keeps a blocked thread from delaying the rest of the
/// shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// A separate tokio runtime.
pub(crate) struct ThreadPool {
    /// `None` after [`Self::stop`].
    runtime: Option<Runtime>,
}

impl ThreadPool {
    /// Starts `count` threads, or one for each core.
    pub(crate) fn start(name: &str, count: Option<usize>) -> io::Result<Self> {
        let mut builder = Builder::new_multi_thread();
        if let Some(count) = count {
            builder.worker_threads(count);
        }
        let runtime = builder.enable_all().thread_name(name).build()?;
        Ok(Self { runtime: Some(runtime) })
    }

    /// Starts one thread per processor in a NUMA node, up to the process CPU quota. The threads are pinned to that NUMA
    /// node's processors.
    pub(crate) fn start_on(name: &str, node: NumaNode) -> io::Result<Self> {
        let allowed_cores = std::thread::available_parallelism()?.get();
        let runtime = Builder::new_multi_thread()
            .worker_threads(node.cpus.len().min(allowed_cores))
            .on_thread_start(move || node.pin_thread())
            .enable_all()
            .thread_name(name)
            .build()?;
        Ok(Self { runtime: Some(runtime) })
    }

    /// The handle with which to spawn work.
    pub(crate) fn handle(&self) -> &Handle {
        self.runtime.as_ref().expect("the runtime exists until `stop`").handle()
    }

    /// Waits until the threads have exited and everything that they own is dropped.
    pub(crate) async fn stop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            let ended = tokio::task::spawn_blocking(move || runtime.shutdown_timeout(STOP_TIMEOUT)).await;
            ended.expect("stopping a runtime does not panic");
        }
    }
}

impl Drop for ThreadPool {
    /// Stops the threads after a start that failed or was cancelled. Everything that they own must be dropped
    /// when this returns. The wait happens on a new thread, because tokio does not allow it on a thread of
    /// another runtime.
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            let ended = std::thread::spawn(move || runtime.shutdown_timeout(STOP_TIMEOUT)).join();
            ended.expect("stopping a runtime does not panic");
        }
    }
}
