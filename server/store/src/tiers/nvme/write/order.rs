//! The write order for blocks that are waiting for a drive or for the write budget.
//!
//! A block is not written while an earlier block in its chain is waiting, unless it has a higher priority. If not all blocks
//! can be written, the drives therefore hold chain prefixes, which are also the blocks that the most requests read.

use std::cmp::Reverse;

use hearth_proto::Priority;

use crate::eviction::{QueueKind, QueuePosition};
use crate::index::IndexEntry;

/// A waiting block's position in the write order. The smallest value is written first, and fields are compared in declaration
/// order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WriteOrder {
    /// Whether a put or a pin waits until the block is durable.
    is_awaited: Reverse<bool>,
    priority: Reverse<Priority>,
    /// Without a snapshot, the segments of a model with states are useless.
    is_snapshot: Reverse<bool>,
    /// Only set before a shutdown, when the time may not suffice for all chains.
    last_use: Reverse<Option<QueuePosition>>,
    depth: u16,
}

impl WriteOrder {
    /// Returns the order of a block for which no put waits. Demoted blocks are last.
    pub(crate) fn of(entry: &IndexEntry) -> Self {
        let is_demoted = entry.last_use().queue == QueueKind::Demoted;
        let priority = if is_demoted { Priority::MIN } else { entry.retention().priority };
        Self { is_snapshot: Reverse(entry.is_snapshot()), ..Self::of_segment(priority, entry.depth()) }
    }

    pub(crate) fn of_segment(priority: Priority, depth: u16) -> Self {
        Self {
            is_awaited: Reverse(false),
            priority: Reverse(priority),
            is_snapshot: Reverse(false),
            last_use: Reverse(None),
            depth,
        }
    }

    /// Returns the order of this block once a put waits for it.
    pub(crate) fn awaited(self) -> Self {
        Self { is_awaited: Reverse(true), ..self }
    }

    pub(super) fn is_awaited(self) -> bool {
        self.is_awaited.0
    }

    /// Returns the order before a shutdown, in which recently used chains precede others.
    pub(super) fn before_shutdown(self, last_use: QueuePosition) -> Self {
        Self { last_use: Reverse(Some(last_use)), ..self }
    }
}
