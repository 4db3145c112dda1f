//! The ordered queue of transfers waiting to start. Does no I/O: time is a parameter.

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use super::request::Urgency;
use super::transfer::{Transfer, TransferKind};

/// Reads by urgency, deadline and arrival; other transfers by arrival.
///
/// The queue has no bound of its own: transfers are bounded by the slots that they use (INV-BOUND).
#[derive(Default)]
pub(super) struct TransferQueue {
    /// One for each of [`Urgency::ALL`].
    reads: [BTreeMap<ReadOrder, Transfer>; Urgency::ALL.len()],
    /// Number of reads that were queued so far.
    arrivals: u64,
    writes: VecDeque<Transfer>,
}

/// Orders the reads of one urgency: by deadline, then by arrival.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ReadOrder {
    deadline: Instant,
    arrival: u64,
}

impl TransferQueue {
    pub(super) fn push(&mut self, transfer: Transfer) {
        match transfer.kind() {
            TransferKind::Read { urgency, deadline } => {
                let index =
                    Urgency::ALL.iter().position(|listed| *listed == urgency).expect("ALL is complete");
                self.reads[index].insert(ReadOrder { deadline, arrival: self.arrivals }, transfer);
                self.arrivals += 1;
            }
            TransferKind::Write => self.writes.push_back(transfer),
            TransferKind::Sync => unreachable!("syncs are not queued"),
        }
    }

    /// Takes a read that must not start any more, because its deadline has passed or its waiter has abandoned it. Only
    /// the first read of each urgency is checked, which has the earliest deadline.
    pub(super) fn pop_expired_read(&mut self, now: Instant) -> Option<Transfer> {
        for reads in &mut self.reads {
            let Some(first) = reads.first_entry() else { continue };
            if first.key().deadline <= now || first.get().is_abandoned() {
                return Some(first.remove());
            }
        }
        None
    }

    /// Takes the most urgent read, and among those the one with the earliest deadline.
    pub(super) fn pop_read(&mut self) -> Option<Transfer> {
        for reads in &mut self.reads {
            if let Some((_, read)) = reads.pop_first() {
                return Some(read);
            }
        }
        None
    }

    pub(super) fn pop_write(&mut self) -> Option<Transfer> {
        self.writes.pop_front()
    }

    /// Takes a waiting transfer of any kind, so that a failed driver can empty the queue.
    pub(super) fn pop_any(&mut self) -> Option<Transfer> {
        if let Some(read) = self.pop_read() {
            return Some(read);
        }
        self.pop_write()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.reads.iter().all(BTreeMap::is_empty) && self.writes.is_empty()
    }
}
