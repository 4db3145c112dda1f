//! The state of all transfers of a device: when each one starts, and how it ends. All drivers share this
//! table.
//!
//! It is a state machine without I/O, threads or a clock. A driver adds requests with `push`, takes
//! submissions with `next`, performs them, and reports each result with `complete`. Then it notifies the
//! waiters from `pop_completed`, without any lock held. Results depend only on the order of these calls.
//!
//! *Invariants*: each request ends exactly once. The table owns the memory of a transfer from submission to
//! completion, even if the waiter has abandoned it.

use std::collections::VecDeque;
use std::io;
use std::time::Instant;

use hearth_proto::limits::SECTOR_BYTES;

use super::request::Request;
use super::stopped;
use super::sync_group::SyncGroup;
use super::transfer::{CompletedTransfer, Transfer, TransferKind, TransferMemory, TransferStep};
use super::transfer_queue::TransferQueue;
use crate::planted_bugs::PlantedBug;

/// Smallest capacity of the transfer table at which no kind of transfer starves.
pub(crate) const TRANSFERS_MIN: usize = 8;
/// Minimum number of transfers that reads leave to the others: a sync, a discard and two writes.
const OTHERS_RESERVED_MIN: usize = 4;

/// Index of a transfer in the table; reused when the transfer has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TransferId(pub(crate) u32);

/// An operation for the driver to perform. It reports the result with [`TransferTable::complete`].
#[derive(Debug)]
pub(crate) struct Submission {
    pub(crate) id: TransferId,
    pub(crate) operation: Operation,
}

#[derive(Debug)]
pub(crate) enum Operation {
    Read(RecordSpan),
    Write(RecordSpan),
    Sync,
    Discard { offset: u64, len: u64 },
}

/// The rest of a record, on the device and in memory.
#[derive(Debug)]
pub(crate) struct RecordSpan {
    /// Offset on the device.
    pub(crate) offset: u64,
    /// Address in memory, for drivers that pass addresses to the kernel. It is valid until the transfer is
    /// completed. Other drivers use [`TransferTable::take_memory`].
    pub(crate) address: *mut u8,
    /// Bytes of the record before `address`.
    pub(crate) start: usize,
    pub(crate) len: usize,
}

pub(crate) struct TransferTable {
    queue: TransferQueue,
    table: Vec<Option<Transfer>>,
    free: Vec<TransferId>,
    resubmissions: VecDeque<TransferId>,
    completed: VecDeque<CompletedTransfer>,
    reads: TransferQuota,
    /// Writes, syncs and discards together.
    others: TransferQuota,
    writes_in_flight: usize,
    /// Writes that have ended and are not durable yet.
    sync_group: SyncGroup,
    is_discarding: bool,
}

/// The number of transfers of a kind in flight, and its maximum.
struct TransferQuota {
    in_flight: usize,
    max: usize,
}

impl TransferQuota {
    fn has_capacity(&self) -> bool {
        self.in_flight < self.max
    }
}

impl TransferTable {
    /// A table for at most `capacity` transfers in flight. A quarter of them is reserved for reads, so that a
    /// burst of puts does not delay gets. An eighth is reserved for the others, so that puts continue during
    /// any number of gets.
    pub(crate) fn new(capacity: usize) -> Self {
        assert!(capacity >= TRANSFERS_MIN, "every kind of transfer needs capacity");
        let count = u32::try_from(capacity).expect("the capacity is small");
        Self {
            queue: TransferQueue::default(),
            table: (0..capacity).map(|_| None).collect(),
            free: (0..count).rev().map(TransferId).collect(),
            resubmissions: VecDeque::new(),
            completed: VecDeque::new(),
            reads: TransferQuota { in_flight: 0, max: capacity - (capacity / 8).max(OTHERS_RESERVED_MIN) },
            others: TransferQuota { in_flight: 0, max: capacity - capacity / 4 },
            writes_in_flight: 0,
            sync_group: SyncGroup::default(),
            is_discarding: false,
        }
    }

    pub(crate) fn push(&mut self, request: Request) {
        self.queue.push(Transfer::new(request));
    }

    /// The next operation to submit; the driver calls this until it returns `None`. Reads that are late or
    /// abandoned end here instead.
    pub(crate) fn next(&mut self, now: Instant) -> Option<Submission> {
        while let Some(read) = self.queue.pop_expired_read(now) {
            self.completed.push_back(read.end(Err(io::ErrorKind::TimedOut.into())));
        }
        let id = self.resubmissions.pop_front().or_else(|| self.start_next())?;
        Some(self.submission(id))
    }

    /// Handles the result of a submission: the transferred bytes, or an error. A short count or an
    /// interruption is submitted again, within bounds; any other error is final (INV-EIO).
    pub(crate) fn complete(&mut self, id: TransferId, result: io::Result<usize>) {
        let transfer = self.table[id.0 as usize].as_mut().expect("completions belong to transfers");
        match transfer.record_result(result) {
            TransferStep::Resubmit => {
                if transfer.is_footer_first() {
                    self.sync_group.add(transfer.end_early());
                }
                self.resubmissions.push_back(id);
            }
            TransferStep::Completed(result) => {
                let transfer = self.remove(id);
                match (transfer.kind(), result) {
                    (TransferKind::Write, Ok(())) if !PlantedBug::SyncIgnored.is_on() => {
                        self.sync_group.add(transfer);
                    }
                    (TransferKind::Sync, result) => self.end_sync(&result),
                    (_, result) => self.completed.push_back(transfer.end(result)),
                }
            }
        }
    }

    /// Ends the writes that a sync covered. If the sync failed, the writes in flight fail too, because the
    /// device may have lost a part of them.
    fn end_sync(&mut self, result: &io::Result<()>) {
        self.completed.extend(self.sync_group.end_sync(result));
        if result.is_err() {
            self.table.iter_mut().flatten().for_each(Transfer::fail_on_completion);
        }
    }

    /// The next ended transfer whose waiter has to be notified.
    pub(crate) fn pop_completed(&mut self) -> Option<CompletedTransfer> {
        self.completed.pop_front()
    }

    /// Moves the memory of a transfer to the driver, if the driver uses it only during a system call. It must
    /// come back with [`TransferTable::return_memory`] before the completion.
    pub(crate) fn take_memory(&mut self, id: TransferId) -> Option<TransferMemory> {
        self.table[id.0 as usize].as_mut()?.memory_mut().take()
    }

    pub(crate) fn return_memory(&mut self, id: TransferId, memory: TransferMemory) {
        let transfer = self.table[id.0 as usize].as_mut().expect("a transfer waits for its memory");
        *transfer.memory_mut() = Some(memory);
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.reads.in_flight + self.others.in_flight
    }

    /// True if no transfer waits or is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.in_flight() == 0 && self.queue.is_empty() && self.sync_group.is_empty()
    }

    /// Ends all transfers after the driver failed. The kernel may still use the memory in flight, so that
    /// memory is never freed.
    pub(crate) fn abandon(&mut self) {
        self.resubmissions.clear();
        self.completed.extend(self.sync_group.abandon());
        while let Some(transfer) = self.queue.pop_any() {
            self.completed.push_back(transfer.end(Err(stopped())));
        }
        for id in 0..self.table.len() {
            if self.table[id].is_some() {
                let transfer = self.remove(TransferId(id as u32));
                self.completed.push_back(transfer.end_without_memory(stopped()));
            }
        }
    }

    /// Starts the next transfer.
    fn start_next(&mut self) -> Option<TransferId> {
        let id = *self.free.last()?;
        let transfer = self.pop_startable()?;
        self.free.pop();
        self.table[id.0 as usize] = Some(transfer);
        Some(id)
    }

    fn pop_startable(&mut self) -> Option<Transfer> {
        if self.reads.has_capacity()
            && let Some(read) = self.queue.pop_read()
        {
            self.reads.in_flight += 1;
            return Some(read);
        }
        if !self.others.has_capacity() {
            return None;
        }
        // One sync and one discard at a time leave capacity for the writes.
        let other = if self.sync_group.is_sync_due(self.writes_in_flight) {
            self.sync_group.begin_sync();
            Transfer::sync()
        } else if !self.is_discarding
            && let Some(discard) = self.queue.pop_discard()
        {
            self.is_discarding = true;
            discard
        } else {
            let write = self.queue.pop_write()?;
            self.writes_in_flight += 1;
            write
        };
        self.others.in_flight += 1;
        Some(other)
    }

    fn submission(&mut self, id: TransferId) -> Submission {
        let transfer = self.table[id.0 as usize].as_mut().expect("the transfer is in the table");
        transfer.count_submission();
        let operation = match transfer.kind() {
            TransferKind::Read { .. } => Operation::Read(span(transfer)),
            TransferKind::Write => Operation::Write(span(transfer)),
            TransferKind::Sync => Operation::Sync,
            TransferKind::Discard => Operation::Discard { offset: transfer.offset(), len: transfer.len() },
        };
        Submission { id, operation }
    }

    fn remove(&mut self, id: TransferId) -> Transfer {
        let transfer = self.table[id.0 as usize].take().expect("the transfer is in the table");
        self.free.push(id);
        match transfer.kind() {
            TransferKind::Read { .. } => self.reads.in_flight -= 1,
            TransferKind::Write => {
                self.others.in_flight -= 1;
                self.writes_in_flight -= 1;
            }
            TransferKind::Sync => self.others.in_flight -= 1,
            TransferKind::Discard => {
                self.others.in_flight -= 1;
                self.is_discarding = false;
            }
        }
        transfer
    }
}

fn span(transfer: &mut Transfer) -> RecordSpan {
    let (offset, progress, footer_first) =
        (transfer.offset(), transfer.progress(), transfer.is_footer_first());
    let slot = match transfer.memory_mut().as_ref().expect("memory is in the table when it is submitted") {
        TransferMemory::Slot(slot) => slot.slot(),
        TransferMemory::Block(block) => block.slot(),
    };
    // Records are shorter than an extent, whose length fits into `usize`.
    let start = if footer_first { slot.record_len() - SECTOR_BYTES } else { progress as usize };
    RecordSpan {
        offset: offset + start as u64,
        address: slot.record_address().wrapping_add(start),
        start,
        len: slot.record_len() - start,
    }
}
