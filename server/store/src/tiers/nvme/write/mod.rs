//! Block writes to NVMe, and the related messages to the durability thread.

mod cause;
mod job;
mod order;
mod pending;
mod queue;
mod record;
mod schedule;

use std::io;

pub use cause::WriteCause;
pub(crate) use job::{WriteJob, block_entry};
pub(crate) use order::WriteOrder;
pub(crate) use pending::PendingWrites;
pub(crate) use queue::WriteQueue;
pub(crate) use record::{RecordWrite, abandon_waiting_writes, queue_write, start_waiting_writes};
use tokio::sync::oneshot;

use crate::index::BlockVersion;

/// A message to the durability thread.
pub(crate) enum WriterMessage {
    /// Makes a block durable.
    Write(WriteJob),
    /// A write was queued by a thread that could not start it.
    WriteQueued,
    /// A write has completed, and the in-memory index does not reference its record yet.
    Written(RecordWrite, io::Result<()>),
    /// The in-flight commit has completed.
    Committed(io::Result<()>),
    /// Deletes a replica from the index on disk that was removed from the index in memory.
    Delete { version: BlockVersion, done: Option<oneshot::Sender<()>> },
    /// Responds when all earlier deletions are committed.
    AwaitDeletion { done: oneshot::Sender<()> },
    /// Records the changed retention of a block in the index on disk.
    RetentionChanged(BlockVersion),
    /// Records all changed ranks in the index on disk.
    SaveRanks,
    /// Records the current time in the index on disk.
    SaveClock,
    /// An extent was taken out of service after an I/O error.
    ExtentFailed(u32),
    /// Takes a slab's extents out of service, hides their blocks, and responds.
    DriveFailed { slab: usize, done: oneshot::Sender<()> },
    /// Returns the extents of a slab to service. The first `intact_extents` keep their blocks, and the others are empty.
    /// On a new drive, the extents that had failed return too.
    DriveReturned { slab: usize, intact_extents: u32, is_new: bool },
    /// Erases the encoder buffers, which contain block data.
    EraseEncoder,
    /// Reserves more generations.
    GenerationsLow,
    /// Responds when all earlier writes have finished.
    Flush(oneshot::Sender<()>),
    /// Stops the thread when all earlier writes have finished.
    Stop,
}
