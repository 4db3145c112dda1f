//! Event source connection status, for `/workers`.

use std::time::Instant;

use hearth_router::events::StreamStats;
use parking_lot::Mutex;

/// Status that the task of a source updates and requests read.
#[derive(Debug, Default)]
pub(crate) struct SourceStatus(Mutex<StatusView>);

/// Snapshot of the status.
#[derive(Clone, Debug, Default)]
pub(crate) struct StatusView {
    pub(crate) is_connected: bool,
    /// When the connection was lost, or when the first attempt to connect failed. `None` while it is connected.
    pub(crate) disconnected_at: Option<Instant>,
    /// Whether there are batches that were not applied yet.
    pub(crate) is_behind: bool,
    /// Reason for the last loss of the connection.
    pub(crate) last_error: Option<String>,
    pub(crate) stats: StreamStats,
}

impl SourceStatus {
    pub(super) fn set_connected(&self) {
        let mut view = self.0.lock();
        view.is_connected = true;
        view.disconnected_at = None;
    }

    /// Records that the connection was closed or could not be established, and why. Returns whether the state or the reason
    /// has changed, so that the caller logs a repeated failure only once.
    pub(super) fn set_disconnected(&self, reason: &str) -> bool {
        let mut view = self.0.lock();
        let is_new = view.is_connected || view.last_error.as_deref() != Some(reason);
        view.is_connected = false;
        view.disconnected_at.get_or_insert_with(Instant::now);
        view.last_error = Some(reason.to_owned());
        is_new
    }

    pub(super) fn update(&self, stats: StreamStats, is_behind: bool) {
        let mut view = self.0.lock();
        view.stats = stats;
        view.is_behind = is_behind;
    }

    pub(crate) fn view(&self) -> StatusView {
        self.0.lock().clone()
    }
}
