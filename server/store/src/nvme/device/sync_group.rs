//! Groups writes that share a sync, and decides which writes a failed sync affects. Does no I/O.

use std::io;

use hearth_proto::planted_bug;

use super::stopped;
use super::transfer::{CompletedTransfer, Transfer, TransferKind};

/// The writes of one device that have ended and are not durable yet.
///
/// *Invariant*: a write is covered by a sync that began after its end, or it fails (INV-ACK, INV-EIO).
#[derive(Default)]
pub(super) struct SyncGroup {
    /// Writes that ended after the current sync began.
    written: Vec<Transfer>,
    /// Writes that the current sync covers.
    syncing: Option<Vec<Transfer>>,
}

impl SyncGroup {
    /// Adds a write that the device has ended. It becomes durable with the next sync.
    pub(super) fn add(&mut self, write: Transfer) {
        debug_assert_eq!(write.kind(), TransferKind::Write, "only writes wait for a sync");
        self.written.push(write);
    }

    /// True if a sync has to start now. Only one sync runs at a time. It waits until at least as many writes have ended
    /// as are still in flight, so that concurrent writes share it.
    pub(super) fn is_sync_due(&self, writes_in_flight: usize) -> bool {
        self.syncing.is_none() && !self.written.is_empty() && self.written.len() >= writes_in_flight
    }

    /// Records that a sync starts. It covers the writes that have ended by now.
    pub(super) fn begin_sync(&mut self) {
        assert!(self.syncing.is_none(), "one sync runs at a time (INV-ACK)");
        self.syncing = Some(std::mem::take(&mut self.written));
    }

    /// Handles the result of the sync, and returns the writes that end with it.
    ///
    /// A device that fails a sync may have lost all data that was not durable, and reports that only once:
    /// the next sync may succeed. So the writes that ended while the sync ran fail as well.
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

/// Copies the result of a sync for one of the writes that it covers, because `io::Error` is not `Clone`. The copy keeps
/// the error number, by which the writer classifies the failure.
fn clone_result(result: &io::Result<()>) -> io::Result<()> {
    let Err(error) = result else { return Ok(()) };
    match error.raw_os_error() {
        Some(number) => Err(io::Error::from_raw_os_error(number)),
        None => Err(io::Error::new(error.kind(), error.to_string())),
    }
}
