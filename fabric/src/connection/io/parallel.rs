//! Work that a connection hands to other tasks, so that one connection can use all its runtime's threads.

use futures::future::{Either, ready};
use tokio_util::task::AbortOnDropHandle;

/// Length from which a block is copied or checksummed in a task of its own. Waking a thread takes about as long as a shorter one.
pub(crate) const PARALLEL_BYTES_MIN: usize = 512 << 10;

/// Starts `work`, which copies or checksums `len` bytes, and returns a future for its result. Short work is done inline.
pub(crate) fn process_bytes<T: Send + 'static>(
    len: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = T> + Send {
    if len < PARALLEL_BYTES_MIN {
        return Either::Left(ready(work()));
    }
    Either::Right(in_own_task(async move { work() }))
}

/// Spawns a future as a separate task, which is cancelled if the returned future is dropped.
pub(crate) fn in_own_task<T: Send + 'static>(
    future: impl Future<Output = T> + Send + 'static,
) -> impl Future<Output = T> + Send {
    let task = AbortOnDropHandle::new(tokio::spawn(future));
    async move {
        match task.await {
            Ok(output) => output,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // The runtime is shutting down, and will drop the connection too.
            Err(_) => std::future::pending().await,
        }
    }
}
