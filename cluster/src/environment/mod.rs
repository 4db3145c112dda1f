//! Parts of the environment that a simulation replaces: threads for blocking work, and the clock. The simulation hooks and
//! the planted bugs are here as well.

pub mod planted_bugs;
#[cfg(feature = "sim")]
mod sim_disk;
#[cfg(feature = "sim")]
pub(crate) mod sim_hooks;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::sync::mpsc::Sender;
use tokio::task::JoinHandle;

#[cfg(feature = "sim")]
pub(crate) use sim_disk::LogChange;
#[cfg(feature = "sim")]
pub use sim_disk::SimDisk;
#[cfg(feature = "sim")]
pub use sim_hooks::{AppliedView, Hooks, install};

/// Runs blocking work on a thread that may block. A simulation has no such threads and runs the work as a task.
pub(crate) fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    #[cfg(feature = "sim")]
    if sim_hooks::is_installed() {
        return tokio::spawn(sim_hooks::run_blocking(work));
    }
    tokio::task::spawn_blocking(work)
}

/// Pauses blocking work. A simulation does not pause, because its clock stands still during the work.
pub(crate) fn blocking_sleep(duration: Duration) {
    #[cfg(feature = "sim")]
    if sim_hooks::is_installed() {
        return;
    }
    std::thread::sleep(duration);
}

/// Sends a value from a blocking thread, and waits while the channel is full. In a simulation a full channel counts as
/// closed, because waiting would block the only thread.
///
/// # Errors
/// [`ChannelClosed`] if the receiver was dropped.
pub(crate) fn blocking_send<T>(sender: &Sender<T>, value: T) -> Result<(), ChannelClosed> {
    #[cfg(feature = "sim")]
    if sim_hooks::is_installed() {
        return sender.try_send(value).map_err(|_| ChannelClosed);
    }
    sender.blocking_send(value).map_err(|_| ChannelClosed)
}

/// The receiver of a channel was dropped.
#[derive(Debug)]
pub(crate) struct ChannelClosed;

/// The clock with which a leader stamps its commands, in milliseconds since 1970.
pub(crate) fn now_ms() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let now_ms = u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX);
    #[cfg(feature = "sim")]
    let now_ms = now_ms.saturating_add(sim_hooks::clock_ahead_ms());
    now_ms
}
