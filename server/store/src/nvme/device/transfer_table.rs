//! A device's transfer table: when each transfer starts and how it completes. All drivers share this table.
//!
//! The table is a state machine without I/O, threads or a clock. A driver adds requests with `push`, takes submissions with
//! `next`, performs them, and reports each result with `complete`. Then it notifies the waiters from `pop_completed`, without
//! any lock held. Results depend only on the order of these calls.
//!
//! *Invariants*: each request completes exactly once. The table owns a transfer's memory from submission to completion, even
//! if the waiter has abandoned it.

use std::collections::VecDeque;
use std::io;
use std::time::Instant;

use hearth_proto::planted_bug;

use super::request::Request;
use super::stopped;
use super::sync_group::SyncGroup;
use super::transfer::{CompletedTransfer, Transfer, TransferKind, TransferMemory, TransferStep};
use super::transfer_queue::TransferQueue;

/// Minimum transfer table capacity at which no transfer kind starves.
pub(crate) const TRANSFERS_MIN: usize = 8;
/// Minimum number of transfers that reads leave to the others: a sync and three writes.
const OTHERS_RESERVED_MIN: usize = 4;

/// A transfer's index in the table, reused after the transfer completes.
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

/// A device's queued, in-flight and completed transfers.
pub(crate) struct TransferTable {
    queue: TransferQueue,
    /// The transfers in flight, by their ids.
    table: Vec<Option<Transfer>>,
    free_ids: Vec<TransferId>,
    /// Transfers in flight whose rest has to be submitted.
    resubmissions: VecDeque<TransferId>,
    completed: VecDeque<CompletedTransfer>,
    reads: TransferQuota,
    /// Writes and syncs together.
    others: TransferQuota,
    writes_in_flight: usize,
    /// Writes that have completed but are not durable yet.
    sync_group: SyncGroup,
}

/// The in-flight count and limit for one transfer kind.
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
    /// Creates a table for at most `capacity` in-flight transfers. A quarter is reserved for reads, so that a put burst does
    /// not delay gets. An eighth is reserved for other transfers, so that puts make progress under any number of gets.
    pub(crate) fn new(capacity: usize) -> Self {
        assert!(capacity >= TRANSFERS_MIN, "every kind of transfer needs capacity");
        let id_count = u32::try_from(capacity).expect("the capacity is small");
        let reserved_for_reads = capacity / 4;
        let reserved_for_others = (capacity / 8).max(OTHERS_RESERVED_MIN);
        Self {
            queue: TransferQueue::default(),
            table: (0..capacity).map(|_| None).collect(),
            free_ids: (0..id_count).rev().map(TransferId).collect(),
            resubmissions: VecDeque::new(),
            completed: VecDeque::new(),
            reads: TransferQuota { in_flight: 0, max: capacity - reserved_for_others },
            others: TransferQuota { in_flight: 0, max: capacity - reserved_for_reads },
            writes_in_flight: 0,
            sync_group: SyncGroup::default(),
        }
    }

    /// Queues a request. It starts when [`TransferTable::next`] returns its submission.
    pub(crate) fn push(&mut self, request: Request) {
        self.queue.push(Transfer::new(request));
    }

    /// Returns the next operation for the driver to submit, or `None` if nothing can start now. The rest of a partial
    /// transfer goes before new transfers. Queued reads that are late or abandoned fail here, and their waiters are
    /// notified through [`TransferTable::pop_completed`].
    pub(crate) fn next(&mut self, now: Instant) -> Option<Submission> {
        while let Some(read) = self.queue.pop_expired_read(now) {
            self.completed.push_back(read.end(Err(io::ErrorKind::TimedOut.into())));
        }

        let id = match self.resubmissions.pop_front() {
            Some(id) => id,
            None => self.start_next()?,
        };
        Some(self.begin_submission(id))
    }

    /// Handles the result of a submission: the transferred bytes, or an error. A short count or an
    /// interruption is submitted again, within bounds; any other error is final (INV-EIO).
    pub(crate) fn complete(&mut self, id: TransferId, result: io::Result<usize>) {
        let transfer = self.table[id.0 as usize].as_mut().expect("completions belong to transfers");
        match transfer.record_result(result) {
            TransferStep::Resubmit => {
                planted_bug!(FooterBeforePayload => end_after_footer(transfer, &mut self.sync_group));
                self.resubmissions.push_back(id);
            }
            TransferStep::Completed(result) => self.end_transfer(id, result),
        }
    }

    /// Removes a transfer that needs no further submission. A successful write then waits for a sync.
    fn end_transfer(&mut self, id: TransferId, result: io::Result<()>) {
        let transfer = self.remove(id);
        match transfer.kind() {
            TransferKind::Write if result.is_ok() => {
                planted_bug!(SyncIgnored => return self.completed.push_back(transfer.end(result)));
                self.sync_group.add(transfer);
            }
            TransferKind::Sync => self.end_sync(&result),
            _ => self.completed.push_back(transfer.end(result)),
        }
    }

    /// Completes the writes that a sync covered. If the sync failed, the writes in flight fail too, because the device may
    /// have lost a part of them.
    fn end_sync(&mut self, result: &io::Result<()>) {
        self.completed.extend(self.sync_group.end_sync(result));
        if result.is_err() {
            for transfer in self.table.iter_mut().flatten() {
                transfer.fail_on_completion();
            }
        }
    }

    /// The next completed transfer whose waiter has to be notified.
    pub(crate) fn pop_completed(&mut self) -> Option<CompletedTransfer> {
        self.completed.pop_front()
    }

    /// Takes a transfer's memory out of the table, so that a driver can use it in a blocking call without the table's lock.
    /// Returns `None` for a sync. The driver must call [`TransferTable::return_memory`] before it reports the result.
    pub(crate) fn take_memory(&mut self, id: TransferId) -> Option<TransferMemory> {
        let transfer = self.table[id.0 as usize].as_mut()?;
        transfer.memory_mut().take()
    }

    pub(crate) fn return_memory(&mut self, id: TransferId, memory: TransferMemory) {
        let transfer = self.table[id.0 as usize].as_mut().expect("a transfer waits for its memory");
        debug_assert!(transfer.slot().is_none(), "the driver returns only memory that it has taken");
        *transfer.memory_mut() = Some(memory);
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.reads.in_flight + self.others.in_flight
    }

    /// True if no transfer waits or is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.in_flight() == 0 && self.queue.is_empty() && self.sync_group.is_empty()
    }

    /// Fails all transfers after the driver failed. The kernel may still use the memory in flight, so that memory is never
    /// freed.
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

    /// Moves the next transfer that may start from the queue into the table of transfers in flight, and returns its id.
    /// Returns `None` if the table is full or no transfer may start.
    fn start_next(&mut self) -> Option<TransferId> {
        let id = *self.free_ids.last()?;
        let transfer = self.pop_startable()?;
        self.free_ids.pop();

        let entry = &mut self.table[id.0 as usize];
        // Replacing a transfer would free memory that the kernel still uses.
        assert!(entry.is_none(), "a free id has no transfer");
        *entry = Some(transfer);
        Some(id)
    }

    /// Takes the next transfer within the quotas, and counts it as in flight. Reads come first.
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
        let other = self.pop_other()?;
        self.others.in_flight += 1;
        Some(other)
    }

    /// Takes the next transfer that is not a read, and records that it has started. A due sync goes first, and then a write.
    /// Only one sync runs at a time, which leaves capacity for the writes.
    fn pop_other(&mut self) -> Option<Transfer> {
        if self.sync_group.is_sync_due(self.writes_in_flight) {
            self.sync_group.begin_sync();
            return Some(Transfer::sync());
        }
        let write = self.queue.pop_write()?;
        self.writes_in_flight += 1;
        Some(write)
    }

    /// Counts a submission of a transfer in the table, and returns the operation for the driver.
    fn begin_submission(&mut self, id: TransferId) -> Submission {
        let transfer = self.table[id.0 as usize].as_mut().expect("the transfer is in the table");
        transfer.count_submission();
        let operation = match transfer.kind() {
            TransferKind::Read { .. } => Operation::Read(remaining_span(transfer)),
            TransferKind::Write => Operation::Write(remaining_span(transfer)),
            TransferKind::Sync => Operation::Sync,
        };
        Submission { id, operation }
    }

    /// Removes a transfer from the table and releases its id and quota share.
    fn remove(&mut self, id: TransferId) -> Transfer {
        let transfer = self.table[id.0 as usize].take().expect("the transfer is in the table");
        self.free_ids.push(id);
        match transfer.kind() {
            TransferKind::Read { .. } => self.reads.in_flight -= 1,
            TransferKind::Write => {
                self.others.in_flight -= 1;
                self.writes_in_flight -= 1;
            }
            TransferKind::Sync => self.others.in_flight -= 1,
        }
        transfer
    }
}

/// The part of the record that a read or a write has not transferred yet.
fn remaining_span(transfer: &Transfer) -> RecordSpan {
    let slot = transfer.slot().expect("memory is in the table when it is submitted");
    // Records are shorter than an extent, whose length fits into `usize`.
    let start = transfer.progress() as usize;
    planted_bug!(FooterBeforePayload => let start = transfer.start_with_footer_first());
    RecordSpan {
        offset: transfer.offset() + start as u64,
        address: slot.record_address().wrapping_add(start),
        start,
        len: slot.record_len() - start,
    }
}

/// Implements the planted bug `FooterBeforePayload`: treats a write as complete after its first submission, which has written
/// only the footer.
fn end_after_footer(transfer: &mut Transfer, sync_group: &mut SyncGroup) {
    if transfer.is_first_write() {
        sync_group.add(transfer.end_early());
    }
}
