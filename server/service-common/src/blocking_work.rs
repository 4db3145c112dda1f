//! Concurrency limit for long computations triggered by requests (INV-BOUND).

use std::sync::LazyLock;

use tokio::sync::Semaphore;

/// Permits of a small host, on which a few long computations would otherwise hold back all short ones.
const COMPUTATIONS_MIN: usize = 4;

/// The permits for computations. A quarter of the cores remains free for KV events, block transfers and Raft.
static COMPUTATIONS: LazyLock<Semaphore> = LazyLock::new(|| {
    let core_count = std::thread::available_parallelism().map_or(1, usize::from);
    Semaphore::new(COMPUTATIONS_MIN.max(core_count - core_count / 4))
});

/// Runs `work` on a blocking thread, so that it does not delay other requests.
///
/// *Cancel safety*: work that has not started is dropped, so requests from closed connections do not accumulate.
pub async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let permit = COMPUTATIONS.acquire().await;
    let task = tokio::task::spawn_blocking(move || {
        // The work continues if the caller is cancelled, so it keeps the permit until it finishes.
        let _permit = permit;
        work()
    });
    match task.await {
        Ok(result) => result,
        Err(join_error) => std::panic::resume_unwind(join_error.into_panic()),
    }
}
