//! One transfer: its request, its progress, and its waiter's completion.

use std::io;
use std::sync::Arc;
use std::time::Instant;

use hearth_proto::limits::SECTOR_BYTES;
use hearth_proto::planted_bug;

use super::request::{CompletionCallback, ReadCompletion, Request, Urgency};
use crate::arena::{HostBlock, Slot, SlotMut};

/// Maximum submissions of one transfer, the first included. It is resubmitted after an interruption or a
/// short count.
const TRANSFER_SUBMISSIONS_MAX: u32 = 64;

/// The memory that a transfer owns until it completes.
pub(crate) enum TransferMemory {
    /// A slot of the arena that a read fills.
    Slot(SlotMut),
    /// A block in the arena that a write stores on disk.
    Block(Arc<HostBlock>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TransferKind {
    Read {
        urgency: Urgency,
        deadline: Instant,
    },
    Write,
    /// Persists the writes that had completed when the sync started. Only the transfer table creates a sync.
    Sync,
}

/// The receiver of a transfer's result.
enum Waiter {
    Read(ReadCompletion),
    Callback(CompletionCallback),
    Absent,
}

/// What the result of a submission means for its transfer.
pub(super) enum TransferStep {
    /// The rest has to be submitted.
    Resubmit,
    Completed(io::Result<()>),
}

/// A request or a sync, from arrival to completion. Offsets and lengths are in bytes.
pub(super) struct Transfer {
    kind: TransferKind,
    offset: u64,
    len: u64,
    /// Transferred bytes, in whole sectors.
    progress: u64,
    submissions: u32,
    /// True for a write during which a sync failed.
    must_fail: bool,
    /// Absent for a sync, and while the driver has taken it.
    memory: Option<TransferMemory>,
    waiter: Waiter,
}

/// A completed transfer. Its waiter must be notified without any lock held.
pub(crate) struct CompletedTransfer {
    memory: Option<TransferMemory>,
    waiter: Waiter,
    result: io::Result<()>,
}

impl Transfer {
    pub(super) fn new(request: Request) -> Self {
        match request {
            Request::Read { offset, slot, urgency, deadline, done } => Self {
                offset,
                len: slot.slot().record_len() as u64,
                memory: Some(TransferMemory::Slot(slot)),
                ..Self::empty(TransferKind::Read { urgency, deadline }, Waiter::Read(done))
            },
            Request::Write { offset, block, done } => Self {
                offset,
                len: block.slot().record_len() as u64,
                memory: Some(TransferMemory::Block(block)),
                ..Self::empty(TransferKind::Write, Waiter::Callback(done))
            },
        }
    }

    pub(super) fn sync() -> Self {
        Self::empty(TransferKind::Sync, Waiter::Absent)
    }

    /// A transfer without a range and without memory.
    fn empty(kind: TransferKind, waiter: Waiter) -> Self {
        Self { kind, offset: 0, len: 0, progress: 0, submissions: 0, must_fail: false, memory: None, waiter }
    }

    pub(super) fn kind(&self) -> TransferKind {
        self.kind
    }

    pub(super) fn offset(&self) -> u64 {
        self.offset
    }

    pub(super) fn progress(&self) -> u64 {
        self.progress
    }

    pub(super) fn memory_mut(&mut self) -> &mut Option<TransferMemory> {
        &mut self.memory
    }

    /// The slot that a read fills or a write stores; `None` while the driver has taken it.
    pub(super) fn slot(&self) -> Option<&Slot> {
        match self.memory.as_ref()? {
            TransferMemory::Slot(slot) => Some(slot.slot()),
            TransferMemory::Block(block) => Some(block.slot()),
        }
    }

    /// True if the waiter has abandoned the transfer.
    pub(super) fn is_abandoned(&self) -> bool {
        matches!(&self.waiter, Waiter::Read(done) if done.is_abandoned())
    }

    pub(super) fn count_submission(&mut self) {
        self.submissions += 1;
    }

    /// Marks an in-flight write so that it fails even if the device reports success. The caller has seen a sync fail, which
    /// may have lost a part of the write. Other transfer kinds are not affected.
    pub(super) fn fail_on_completion(&mut self) {
        if self.kind == TransferKind::Write {
            self.must_fail = true;
        }
    }

    /// Applies one submission's result (a byte count or an error) and returns whether the transfer is complete or its
    /// remainder must be resubmitted. A transfer fails once it has used [`TRANSFER_SUBMISSIONS_MAX`] submissions.
    pub(super) fn record_result(&mut self, result: io::Result<usize>) -> TransferStep {
        let step = match result {
            Ok(transferred_bytes) => self.record_success(transferred_bytes as u64),
            Err(error) => self.step_after_error(error),
        };
        match step {
            TransferStep::Completed(Ok(())) if self.must_fail => {
                TransferStep::Completed(Err(io::Error::other("a sync failed during the write")))
            }
            TransferStep::Resubmit if self.submissions >= TRANSFER_SUBMISSIONS_MAX => {
                TransferStep::Completed(Err(io::Error::other("the transfer made no progress")))
            }
            step => step,
        }
    }

    /// Decides whether an error ends the transfer.
    fn step_after_error(&self, error: io::Error) -> TransferStep {
        // Nothing was transferred, and the device is not at fault.
        if matches!(error.kind(), io::ErrorKind::Interrupted | io::ErrorKind::WouldBlock) {
            return TransferStep::Resubmit;
        }
        planted_bug!(EioTakenAsClean => if self.is_write_or_sync() { return TransferStep::Completed(Ok(())) });
        TransferStep::Completed(Err(error))
    }

    /// Records the bytes that a successful submission has transferred, and decides whether another one follows.
    fn record_success(&mut self, transferred_bytes: u64) -> TransferStep {
        if matches!(self.kind, TransferKind::Sync) {
            return TransferStep::Completed(Ok(()));
        }
        planted_bug!(FooterBeforePayload => if self.is_first_write() { return TransferStep::Resubmit });
        planted_bug!(ShortReadAccepted => if self.is_read() { return TransferStep::Completed(Ok(())) });

        let total_bytes = self.progress + transferred_bytes;
        if total_bytes >= self.len {
            return TransferStep::Completed(Ok(()));
        }

        // Direct I/O can continue only at a sector boundary. A transfer shorter than a sector means that the device ends
        // there.
        let whole_sectors_bytes = total_bytes - total_bytes % SECTOR_BYTES as u64;
        if whole_sectors_bytes == self.progress {
            let error_kind = match self.kind {
                TransferKind::Write => io::ErrorKind::WriteZero,
                _ => io::ErrorKind::UnexpectedEof,
            };
            return TransferStep::Completed(Err(error_kind.into()));
        }
        self.progress = whole_sectors_bytes;
        TransferStep::Resubmit
    }

    /// Completes the transfer with `result`. Its waiter is notified only when the caller calls [`CompletedTransfer::notify`].
    pub(super) fn end(self, result: io::Result<()>) -> CompletedTransfer {
        CompletedTransfer { memory: self.memory, waiter: self.waiter, result }
    }

    /// Fails a transfer without freeing its memory, which the kernel may still use.
    pub(super) fn end_without_memory(mut self, error: io::Error) -> CompletedTransfer {
        std::mem::forget(self.memory.take());
        self.end(Err(error))
    }
}

/// Only planted bugs use these methods.
impl Transfer {
    fn is_read(&self) -> bool {
        matches!(self.kind, TransferKind::Read { .. })
    }

    fn is_write_or_sync(&self) -> bool {
        matches!(self.kind, TransferKind::Write | TransferKind::Sync)
    }

    /// True during the first submission of a write.
    pub(super) fn is_first_write(&self) -> bool {
        self.kind == TransferKind::Write && self.submissions == 1
    }

    /// Returns the offset within the record at which the next submission starts under the planted bug
    /// `FooterBeforePayload`: the last sector for the first submission of a write, and otherwise the usual offset.
    pub(super) fn start_with_footer_first(&self) -> usize {
        if self.is_first_write() { self.len as usize - SECTOR_BYTES } else { self.progress as usize }
    }

    /// Moves the waiter to a new transfer that can complete immediately, while this transfer continues.
    pub(super) fn end_early(&mut self) -> Self {
        let waiter = std::mem::replace(&mut self.waiter, Waiter::Absent);
        Self { memory: None, waiter, ..*self }
    }
}

impl CompletedTransfer {
    /// Passes the result to the waiter.
    pub(crate) fn notify(self) {
        match (self.waiter, self.memory) {
            (Waiter::Read(done), Some(TransferMemory::Slot(slot))) => done.end(self.result.map(|()| slot)),
            (Waiter::Read(done), _) => {
                // The slot was in flight when the driver failed, and is never freed.
                let error = self.result.err().unwrap_or_else(|| io::Error::other("the slot is lost"));
                done.end(Err(error));
            }
            (Waiter::Callback(done), memory) => {
                // The memory is released first, so that the waiter finds it free when it is notified.
                drop(memory);
                done(self.result);
            }
            (Waiter::Absent, _) => {}
        }
    }
}
