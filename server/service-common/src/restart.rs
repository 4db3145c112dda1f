//! Restarts background work after a panic.
//!
//! A node stops when any of its tasks exits. Work that only observes, or whose state callers report again, must not have that
//! effect, because engines depend on the node and not on that work (INV-HARMLESS).

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures::FutureExt;

/// Pause before a restart, so that work that panics every time does not occupy a thread.
const RESTART_PAUSE: Duration = Duration::from_secs(1);

/// Runs the future that `start` returns to completion. After a panic, logs `name` and restarts the work.
///
/// A panic may leave the work's data half updated, so no block and no replicated state may depend on that data.
pub async fn restart_after_panics<F: Future<Output = ()>>(name: &'static str, start: impl Fn() -> F) {
    while AssertUnwindSafe(start()).catch_unwind().await.is_err() {
        tracing::error!(
            task = name,
            "a background task has panicked and is restarted; please report this bug"
        );
        tokio::time::sleep(RESTART_PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    async fn panic_at_first_start(starts: &AtomicU32) {
        let earlier_starts = starts.fetch_add(1, Ordering::Relaxed);
        assert!(earlier_starts > 0, "the planned panic");
    }

    #[tokio::test]
    async fn work_is_restarted_after_a_panic_but_not_after_its_end() {
        let starts = AtomicU32::new(0);
        restart_after_panics("test", || panic_at_first_start(&starts)).await;
        assert_eq!(starts.into_inner(), 2);
    }
}
