//! One transfer: its request, its progress, and the completion of its waiter.

use std::io;
use std::sync::Arc;
use std::time::Instant;

use hearth_proto::limits::SECTOR_BYTES;

use super::request::{CompletionCallback, ReadCompletion, Request, Urgency};
use crate::arena::{HostBlock, SlotMut};
use crate::planted_bugs::PlantedBug;

/// Maximum submissions of one transfer, the first included. It is resubmitted after an interruption or a
/// short count.
const TRANSFER_SUBMISSIONS_MAX: u32 = 64;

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
    /// Makes the writes durable that had ended when it began. Only the table creates it.
    Sync,
    Discard,
}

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

pub(super) struct Transfer {
    kind: TransferKind,
    offset: u64,
    len: u64,
    /// Transferred bytes, in whole sectors.
    progress: u64,
    submissions: u32,
    /// True for a write during which a sync failed.
    must_fail: bool,
    /// Absent for a sync or a discard, and while the driver has taken it.
    memory: Option<TransferMemory>,
    waiter: Waiter,
}

/// A transfer that has ended. Its waiter has to be notified without any lock held.
pub(crate) struct CompletedTransfer {
    memory: Option<TransferMemory>,
    waiter: Waiter,
    result: io::Result<()>,
}

impl Transfer {
    pub(super) fn new(request: Request) -> Self {
        let (kind, offset, len, memory, waiter) = match request {
            Request::Read { offset, slot, urgency, deadline, done } => {
                let len = slot.slot().record_len() as u64;
                let kind = TransferKind::Read { urgency, deadline };
                (kind, offset, len, Some(TransferMemory::Slot(slot)), Waiter::Read(done))
            }
            Request::Write { offset, block, done } => {
                let len = block.slot().record_len() as u64;
                (TransferKind::Write, offset, len, Some(TransferMemory::Block(block)), Waiter::Callback(done))
            }
            Request::Discard { offset, len, done } => {
                (TransferKind::Discard, offset, len, None, Waiter::Callback(done))
            }
        };
        Self { kind, offset, len, progress: 0, submissions: 0, must_fail: false, memory, waiter }
    }

    pub(super) fn sync() -> Self {
        let (kind, waiter) = (TransferKind::Sync, Waiter::Absent);
        Self { kind, offset: 0, len: 0, progress: 0, submissions: 0, must_fail: false, memory: None, waiter }
    }

    pub(super) fn kind(&self) -> TransferKind {
        self.kind
    }

    pub(super) fn offset(&self) -> u64 {
        self.offset
    }

    pub(super) fn len(&self) -> u64 {
        self.len
    }

    pub(super) fn progress(&self) -> u64 {
        self.progress
    }

    pub(super) fn memory_mut(&mut self) -> &mut Option<TransferMemory> {
        &mut self.memory
    }

    /// True if the waiter has abandoned the transfer.
    pub(super) fn is_abandoned(&self) -> bool {
        matches!(&self.waiter, Waiter::Read(done) if done.is_abandoned())
    }

    pub(super) fn count_submission(&mut self) {
        self.submissions += 1;
    }

    /// Makes a write fail whatever its result, because a sync failed while it was in flight.
    pub(super) fn fail_on_completion(&mut self) {
        self.must_fail = self.kind == TransferKind::Write;
    }

    /// Handles the result of one submission.
    pub(super) fn record_result(&mut self, result: io::Result<usize>) -> TransferStep {
        let step = match (self.kind, result) {
            // Nothing was transferred, and the device is not at fault.
            (_, Err(error))
                if matches!(error.kind(), io::ErrorKind::Interrupted | io::ErrorKind::WouldBlock) =>
            {
                TransferStep::Resubmit
            }
            (TransferKind::Write | TransferKind::Sync, Err(_)) if PlantedBug::EioTakenAsClean.is_on() => {
                TransferStep::Completed(Ok(()))
            }
            (_, Err(error)) => TransferStep::Completed(Err(error)),
            (TransferKind::Sync | TransferKind::Discard, Ok(_)) => TransferStep::Completed(Ok(())),
            (TransferKind::Read { .. } | TransferKind::Write, Ok(count)) => {
                self.record_progress(count as u64)
            }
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

    fn record_progress(&mut self, count: u64) -> TransferStep {
        if self.is_footer_first() {
            return TransferStep::Resubmit;
        }
        let transferred = self.progress + count;
        if PlantedBug::ShortReadAccepted.is_on() && matches!(self.kind, TransferKind::Read { .. }) {
            return TransferStep::Completed(Ok(()));
        }
        if transferred >= self.len {
            return TransferStep::Completed(Ok(()));
        }
        // Direct I/O can continue only at the start of a sector. A transfer of less than a sector means that
        // the device ends there.
        let whole = transferred - transferred % SECTOR_BYTES as u64;
        if whole == self.progress {
            let kind = match self.kind {
                TransferKind::Write => io::ErrorKind::WriteZero,
                _ => io::ErrorKind::UnexpectedEof,
            };
            return TransferStep::Completed(Err(kind.into()));
        }
        self.progress = whole;
        TransferStep::Resubmit
    }

    /// True while only the footer is submitted, for the planted bug that writes it first.
    pub(super) fn is_footer_first(&self) -> bool {
        PlantedBug::FooterBeforePayload.is_on() && self.kind == TransferKind::Write && self.submissions == 1
    }

    /// Ends the transfer for its waiter, while the transfer itself continues.
    pub(super) fn end_early(&mut self) -> Self {
        let waiter = std::mem::replace(&mut self.waiter, Waiter::Absent);
        Self { memory: None, waiter, ..*self }
    }

    pub(super) fn end(self, result: io::Result<()>) -> CompletedTransfer {
        CompletedTransfer { memory: self.memory, waiter: self.waiter, result }
    }

    /// Ends a transfer without freeing its memory, which the kernel may still use.
    pub(super) fn end_without_memory(mut self, error: io::Error) -> CompletedTransfer {
        std::mem::forget(self.memory.take());
        self.end(Err(error))
    }
}

impl CompletedTransfer {
    pub(crate) fn notify(self) {
        match (self.waiter, self.memory) {
            (Waiter::Read(done), Some(TransferMemory::Slot(slot))) => done.end(self.result.map(|()| slot)),
            (Waiter::Read(done), _) => {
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
