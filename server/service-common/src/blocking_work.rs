//! Limit for the long computations that requests cause (INV-BOUND).

use tokio::sync::Semaphore;

/// Maximum number of blocking computations that run concurrently, so that the other cores remain free for block
/// transfers and Raft.
const COMPUTATIONS_MAX: usize = 4;

static COMPUTATIONS: Semaphore = Semaphore::const_new(COMPUTATIONS_MAX);

/// Runs `work` on a thread for blocking work, so that it does not delay other requests.
///
/// *Cancel safety*: work that has not started is dropped, so requests of closed connections do not accumulate.
pub async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let permit = COMPUTATIONS.acquire().await;
    let task = tokio::task::spawn_blocking(move || {
        // The work continues if the caller is cancelled, so it keeps the permit until it ends.
        let _permit = permit;
        work()
    });
    match task.await {
        Ok(result) => result,
        Err(join_error) => std::panic::resume_unwind(join_error.into_panic()),
    }
}
