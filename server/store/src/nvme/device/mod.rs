//! Devices that hold a slab's records. The simulation has its own implementation.
//!
//! The device owns a transfer's memory and returns it with the completion. Dropping the future that waits for a transfer
//! therefore never frees memory that the kernel still uses.

mod file;
pub(crate) mod request;
mod ring;
mod sync_group;
mod thread_pool;
pub(crate) mod transfer;
mod transfer_queue;
pub(crate) mod transfer_table;
mod uring;

use std::io;
use std::sync::Arc;

pub(crate) use file::{FileIdentity, SlabFile};
pub(crate) use request::{CompletionCallback, ReadCompletion, Request};

/// The driver that transfers records between arena and device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DiskDriver {
    /// io_uring, or threads where the system forbids it. Threads are faster for single reads, but use
    /// up to 2.7 times the CPU time.
    #[default]
    Auto,
    /// io_uring; opening fails where the system forbids it.
    IoUring,
    /// Threads that make blocking calls.
    Threads,
}

/// Space on the file system of a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FileSystemSpace {
    /// Free space, without the parts of the device that have no blocks on disk yet.
    pub(crate) free_bytes: u64,
    pub(crate) total_bytes: u64,
}

/// A device that holds records.
///
/// Requests complete in any order. Callers limit their in-flight requests. An error is final: the device has retried what can
/// be retried, and the range's contents are unknown (INV-EIO).
pub(crate) trait Device: Send + Sync {
    /// Current length of the device.
    fn len_bytes(&self) -> u64;

    /// Space on the file system; `None` for a raw block device. Blocks the caller, which must not be a tokio
    /// thread.
    fn space(&self) -> io::Result<Option<FileSystemSpace>>;

    /// Lengthens the device. A raw block device refuses lengths beyond its size. Blocks the caller, which
    /// must not be a tokio thread.
    fn allocate(&self, len_bytes: u64) -> io::Result<()>;

    /// Queues a request. It completes exactly once, through its callback or completion: on a device thread, or on the
    /// caller's thread if the device is stopped.
    fn submit(&self, request: Request);

    /// Notifies the device that a record which was valid has failed its checksum.
    fn record_damage(&self) {}

    /// Refuses new requests and waits until all accepted requests have completed. Repeated calls also wait until then. Must
    /// not be called from a completion.
    fn stop(&self);
}

/// Starts a device on `slab`, one of the store's slabs.
///
/// [`DiskDriver::Auto`] uses threads where the system refuses io_uring, and logs a warning.
///
/// # Errors
/// The system refuses threads, or a ring for [`DiskDriver::IoUring`].
pub(crate) fn start(slab: impl Into<Arc<SlabFile>>, driver: DiskDriver) -> io::Result<Arc<dyn Device>> {
    let slab = slab.into();
    if driver == DiskDriver::Threads {
        tracing::info!("the slab is read and written by threads, as configured");
        return thread_pool::start(&slab);
    }

    match ring::start(&slab) {
        Ok(device) => {
            tracing::info!("the slab is read and written through io_uring");
            Ok(device)
        }
        Err(error) if driver == DiskDriver::IoUring => Err(error),
        Err(error) => {
            tracing::warn!(
                %error,
                "the system refuses io_uring: threads access the slab, which costs more CPU time"
            );
            thread_pool::start(&slab)
        }
    }
}

/// The error of a device that was stopped.
pub(crate) fn stopped() -> io::Error {
    io::Error::new(io::ErrorKind::NotConnected, "the device is stopped")
}

/// The error of a transfer that has failed because the whole drive or its file system is interrupted. It does not show
/// that the sectors are damaged.
pub(crate) fn interruption() -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, "the drive is interrupted")
}

/// Whether an error is from [`interruption`].
pub(crate) fn is_interruption(error: &io::Error) -> bool {
    error.raw_os_error().is_none() && error.kind() == io::ErrorKind::BrokenPipe
}

#[cfg(test)]
mod tests;
