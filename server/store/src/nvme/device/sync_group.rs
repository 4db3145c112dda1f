//! Groups writes that share a sync, and decides which writes a failed sync affects. Does no I/O.

use std::io;

use hearth_proto::planted_bug;

use super::stopped;
use super::transfer::{CompletedTransfer, Transfer, TransferKind};

/// A device's writes that have completed but are not durable yet.
///
/// *Invariant*: a write is either covered by a sync that started after the write completed, or it fails (INV-ACK, INV-EIO).
#[derive(Default)]
pub(super) struct SyncGroup {
    /// Writes that completed after the current sync started.
    written: Vec<Transfer>,
    /// Writes that the current sync covers.
    syncing: Option<Vec<Transfer>>,
}

impl SyncGroup {
    /// Adds a write that the device has completed. It becomes durable with the next sync.
    pub(super) fn add(&mut self, write: Transfer) {
        debug_assert_eq!(write.kind(), TransferKind::Write, "only writes wait for a sync");
        self.written.push(write);
    }

    /// True if a sync has to start now. Only one sync runs at a time. A sync waits until at least as many writes have
    /// completed as are still in flight, so that concurrent writes share it.
    pub(super) fn is_sync_due(&self, writes_in_flight: usize) -> bool {
        self.syncing.is_none() && !self.written.is_empty() && self.written.len() >= writes_in_flight
    }

    /// Records that a sync starts. It covers the writes that have completed so far.
    pub(super) fn begin_sync(&mut self) {
        assert!(self.syncing.is_none(), "one sync runs at a time (INV-ACK)");
        self.syncing = Some(std::mem::take(&mut self.written));
    }

    /// Handles the sync result and returns the writes that finish with it.
    ///
    /// A device that fails a sync may have lost all data that was not durable, and reports that only once: the next sync may
    /// succeed. Writes that completed during the sync therefore fail as well.
    pub(super) fn end_sync(&mut self, result: &io::Result<()>) -> impl Iterator<Item = CompletedTransfer> {
        let mut covered = self.syncing.take().expect("a sync that ends has begun");
        if result.is_err() {
            covered.append(&mut self.written);
        }
        planted_bug!(SyncCoversLaterWrites => covered.append(&mut self.written));
        covered.into_iter().map(move |write| write.end(clone_result(result)))
    }

    /// Fails all writes that wait for a sync or are covered by the running one, because the driver has failed. The caller
    /// notifies their waiters.
    pub(super) fn abandon(&mut self) -> impl Iterator<Item = CompletedTransfer> {
        let syncing = self.syncing.take().unwrap_or_default();
        self.written.drain(..).chain(syncing).map(|write| write.end(Err(stopped())))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.written.is_empty() && self.syncing.is_none()
    }
}

/// Copies a sync result for one write that the sync covers, because `io::Error` is not `Clone`. The copy keeps the error
/// number, which the writer uses to classify the failure.
fn clone_result(result: &io::Result<()>) -> io::Result<()> {
    let Err(error) = result else { return Ok(()) };
    match error.raw_os_error() {
        Some(number) => Err(io::Error::from_raw_os_error(number)),
        None => Err(io::Error::new(error.kind(), error.to_string())),
    }
}
