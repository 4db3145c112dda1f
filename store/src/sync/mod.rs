//! What the threads of the store share: locks, the clock, and the queue into the durability thread.

mod clock;
mod mailbox;
#[cfg(any(test, feature = "sim"))]
mod simulated_time;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub(crate) use clock::Clock;
pub(crate) use mailbox::Mailbox;
#[cfg(any(test, feature = "sim"))]
pub(crate) use simulated_time::SimulatedTime;

/// Locks `mutex` even if a thread panicked while holding it.
///
/// Every critical section here leaves its data consistent at each step that can panic. A poisoned lock
/// indicates a bug that was already reported and must not cause a second one.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
