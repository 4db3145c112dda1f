//! Admission control for client calls on the threads that also run Raft.
//!
//! The scheduler runs tasks in the order in which they become ready. A heartbeat would wait behind thousands of calls when
//! their clients reconnect, and the node would lose its leadership. These calls wait in a separate queue instead.

use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use tokio::sync::Semaphore;

use super::is_node_call;

/// Limits how many calls are ready to run. A call that waits for something else does not count.
#[derive(Debug)]
pub(crate) struct CallPermits {
    turns: Semaphore,
}

impl CallPermits {
    /// Allows two calls for each thread of the current runtime, which keeps all threads busy.
    pub(crate) fn new() -> Self {
        let thread_count = tokio::runtime::Handle::current().metrics().num_workers();
        Self { turns: Semaphore::new(2 * thread_count) }
    }

    /// Runs a client call to completion, without letting many such calls delay Raft's tasks on the same threads. Before each
    /// poll, the call waits for one of the few permits, and then lets all other ready tasks run first. A call that is pending
    /// holds no permit.
    async fn run<T>(&self, call: impl Future<Output = T>) -> T {
        let mut call = pin!(call);
        loop {
            // The semaphore is never closed, so the result is a permit.
            let turn = self.turns.acquire().await;
            tokio::task::yield_now().await;
            if let Poll::Ready(output) = futures::poll!(&mut call) {
                return output;
            }
            drop(turn);
            // The call wakes this task when it can continue.
            futures::pending!();
        }
    }
}

/// Middleware that runs client calls through [`CallPermits`], which limits how many are runnable. Calls from other nodes
/// bypass the limit, so that Raft messages do not wait behind clients.
pub(crate) async fn take_turns(
    State(turns): State<Arc<CallPermits>>,
    request: Request,
    next: Next,
) -> Response {
    if is_node_call(request.uri().path()) {
        return next.run(request).await;
    }
    turns.run(next.run(request)).await
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[tokio::test]
    async fn other_tasks_overtake_a_wave_of_calls_and_waiting_calls_block_none() {
        let shared = Arc::new((CallPermits::new(), AtomicUsize::new(0), tokio::sync::Barrier::new(100)));
        let mut calls = tokio::task::JoinSet::new();
        for shared in vec![shared.clone(); 100] {
            calls.spawn(async move {
                let (turns, begun, all_begun) = &*shared;
                let call = async {
                    begun.fetch_add(1, Ordering::Relaxed);
                    all_begun.wait().await;
                };
                turns.run(call).await;
            });
        }
        let heartbeat = tokio::spawn(async move { shared.1.load(Ordering::Relaxed) });
        assert!(heartbeat.await.unwrap() < 10);
        calls.join_all().await;
    }
}
