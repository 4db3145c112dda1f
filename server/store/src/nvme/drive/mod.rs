//! A configured slab, whose file or device can fail and be replaced while the store runs.
//!
//! A [`Drive`] passes requests to its current file's driver and measures them. `health` decides from these measurements
//! whether the drive has failed, and `store/recovery/monitor.rs` acts on that decision.

pub(crate) mod health;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use self::health::DriveActivity;
use super::device::{CompletionCallback, Device, FileSystemSpace, Request, SlabFile, interruption};

/// The fixed cost of a transfer, as the bytes that a drive moves in that time.
const TRANSFER_COST_BYTES: u64 = 256 << 10;
/// Time for which a busy drive may complete no transfer before it counts as hung. The garbage collection of an SSD
/// stalls it for less.
const STALL_TIME_MAX: Duration = Duration::from_secs(10);

/// A drive that has failed. It is out of service, unless no other drive works better.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{path} has failed: {cause}")]
pub struct DriveFault {
    /// The configured path of its slab.
    pub path: PathBuf,
    /// How it has failed, or why it cannot return.
    pub cause: String,
}

/// An open slab with its driver.
#[derive(Clone)]
pub(crate) struct OpenSlab {
    pub(crate) file: Arc<SlabFile>,
    pub(crate) device: Arc<dyn Device>,
}

/// One slab's device. While it is out of service, it refuses all requests as interrupted.
pub(crate) struct Drive {
    pub(crate) path: Arc<Path>,
    is_remote: bool,
    /// The error is the cause of the fault.
    slab: Mutex<Result<OpenSlab, String>>,
    transfers: Arc<Mutex<DriveTransfers>>,
    /// How the drive fails while it stays in service.
    pub(crate) tolerated_fault: Mutex<Option<String>>,
}

/// A drive's in-flight requests, and measurements for all its requests.
#[derive(Default)]
struct DriveTransfers {
    /// The number of the latest request.
    last_number: u64,
    /// The requests in flight, with the callbacks of writes.
    in_flight: FxHashMap<u64, Option<CompletionCallback>>,
    /// The time up to which `activity` is counted.
    counted_at: Option<Instant>,
    activity: DriveActivity,
    /// When a transfer has last succeeded, or when the drive has become busy after that.
    progress_at: Option<Instant>,
}

/// An in-flight request whose completion must be recorded.
struct TrackedRequest {
    transfers: Arc<Mutex<DriveTransfers>>,
    number: u64,
    bytes: u64,
    file: Arc<SlabFile>,
    path: Arc<Path>,
    is_remote: bool,
}

impl Drive {
    /// Creates a drive. It starts out of service if `slab` holds a fault cause.
    pub(crate) fn new(path: PathBuf, is_remote: bool, slab: Result<OpenSlab, String>) -> Self {
        Self {
            path: path.into(),
            is_remote,
            slab: Mutex::new(slab),
            transfers: Arc::default(),
            tolerated_fault: Mutex::default(),
        }
    }

    /// Returns the open slab and its driver, or the fault that keeps the drive out of service.
    pub(crate) fn slab(&self) -> Result<OpenSlab, DriveFault> {
        self.slab.lock().clone().map_err(|cause| DriveFault { path: self.path.to_path_buf(), cause })
    }

    /// Returns the fault that keeps the drive out of service. For a drive in service, returns the fault that is tolerated
    /// because no other drive works better, if there is one.
    pub(crate) fn fault(&self) -> Option<DriveFault> {
        let tolerated_cause = self.tolerated_fault.lock().clone();
        if let Err(fault) = self.slab() {
            return Some(fault);
        }
        // The monitor cannot report a file system that blocks its own calls too.
        let cause = if self.is_hung() { "it completes no transfers".into() } else { tolerated_cause? };
        Some(DriveFault { path: self.path.to_path_buf(), cause })
    }

    pub(crate) fn is_in_service(&self) -> bool {
        self.slab.lock().is_ok()
    }

    /// True if the drive has been busy for [`STALL_TIME_MAX`] without completing a transfer.
    pub(crate) fn is_hung(&self) -> bool {
        let transfers = self.transfers.lock();
        !transfers.in_flight.is_empty()
            && transfers.progress_at.is_some_and(|at| at.elapsed() > STALL_TIME_MAX)
    }

    /// Returns the drive's total busy time, transferred bytes and errors until now. The monitor evaluates the health of the
    /// drive by the differences between such samples.
    pub(crate) fn activity(&self) -> DriveActivity {
        let mut transfers = self.transfers.lock();
        transfers.count_time();
        transfers.activity
    }

    /// Puts the drive into service with a new slab, or takes it out of service if `slab` holds a fault cause. In-flight
    /// writes on the previous slab fail immediately. Returns when the previous driver has stopped, after which no late write
    /// can reach the drive.
    pub(crate) fn replace(&self, slab: Result<OpenSlab, String>) {
        let previous = std::mem::replace(&mut *self.slab.lock(), slab);
        let Ok(previous) = previous else { return };

        // Writes to a drive that hangs would use up the bytes that all drives may have in flight. They fail now and go to
        // other drives. The driver keeps their memory until the kernel has released it.
        let abandoned = std::mem::take(&mut self.transfers.lock().in_flight);
        for done in abandoned.into_values().flatten() {
            done(Err(interruption()));
        }
        previous.device.stop();
    }

    /// Records that a request has started. `done` is the callback for a write, and `None` for a read. The drive keeps the
    /// callback, so that [`Drive::replace`] can fail the request early.
    fn begin(&self, file: Arc<SlabFile>, bytes: u64, done: Option<CompletionCallback>) -> TrackedRequest {
        let mut transfers = self.transfers.lock();
        transfers.count_time();
        if transfers.in_flight.is_empty() {
            transfers.progress_at = transfers.counted_at;
        }
        transfers.last_number += 1;
        let number = transfers.last_number;
        transfers.in_flight.insert(number, done);
        TrackedRequest {
            transfers: Arc::clone(&self.transfers),
            number,
            bytes,
            file,
            path: Arc::clone(&self.path),
            is_remote: self.is_remote,
        }
    }

    /// Records that a write has started. Returns a callback that records its completion and then calls `done`.
    fn track(&self, file: Arc<SlabFile>, bytes: u64, done: CompletionCallback) -> CompletionCallback {
        let tracked = self.begin(file, bytes, Some(done));
        Box::new(move |result| {
            let result = result.map_err(|error| tracked.classify(error));
            if let Some(done) = tracked.end(result.as_ref().err()) {
                done(result);
            }
        })
    }
}

impl TrackedRequest {
    /// Replaces a transfer error with [`interruption`] if the whole slab is interrupted. Otherwise a file server outage would
    /// fail every extent that is used before the monitor detects the outage. A file server that is starting up may also
    /// respond to the probe before it can serve reads.
    fn classify(&self, error: io::Error) -> io::Error {
        let is_from_system = error.raw_os_error().is_some() && is_fault_of_drive(&error);
        let is_interrupted =
            is_from_system && (self.is_remote || self.file.interruption(&self.path).is_some());
        if is_interrupted { interruption() } else { error }
    }

    /// Records the request's completion in the drive's measurements, and returns the callback that the caller must run.
    /// Returns `None` for a read, because the drive keeps only write callbacks. Also returns `None` for a request that
    /// [`Drive::replace`] has already failed.
    fn end(self, error: Option<&io::Error>) -> Option<CompletionCallback> {
        let mut transfers = self.transfers.lock();
        transfers.count_time();

        // A request to a slab that was replaced is no longer listed, and does not count for the current slab.
        let callback_if_kept = transfers.in_flight.remove(&self.number)?;
        if let Some(error) = error {
            if is_fault_of_drive(error) {
                transfers.activity.errors += 1;
            }
        } else {
            transfers.activity.cost_bytes += self.bytes + TRANSFER_COST_BYTES;
            transfers.progress_at = transfers.counted_at;
        }
        callback_if_kept
    }
}

impl DriveTransfers {
    /// Adds the time since the previous call to the busy time, if reads or writes were in flight. Called before a request
    /// starts or completes.
    fn count_time(&mut self) {
        let now = Instant::now();
        let was_busy = !self.in_flight.is_empty();
        if was_busy && let Some(counted_at) = self.counted_at {
            self.activity.busy += now - counted_at;
        }
        self.counted_at = Some(now);
    }
}

impl Device for Drive {
    fn len_bytes(&self) -> u64 {
        self.slab().map_or(0, |slab| slab.device.len_bytes())
    }

    fn space(&self) -> io::Result<Option<FileSystemSpace>> {
        self.slab().map_err(io::Error::other)?.device.space()
    }

    fn allocate(&self, len_bytes: u64) -> io::Result<()> {
        self.slab().map_err(io::Error::other)?.device.allocate(len_bytes)
    }

    fn submit(&self, request: Request) {
        let Ok(OpenSlab { file, device }) = self.slab() else { return request.refuse(interruption()) };
        device.submit(match request {
            Request::Read { offset, slot, urgency, deadline, done } => {
                let tracked = self.begin(file, slot.slot().record_len() as u64, None);
                let done = done.observed(Box::new(move |result| {
                    let result = result.map_err(|error| tracked.classify(error));
                    tracked.end(result.as_ref().err());
                    result
                }));
                Request::Read { offset, slot, urgency, deadline, done }
            }
            Request::Write { offset, block, done } => {
                let bytes = block.slot().record_len() as u64;
                Request::Write { offset, block, done: self.track(file, bytes, done) }
            }
        });
    }

    fn record_damage(&self) {
        self.transfers.lock().activity.errors += 1;
    }

    /// Stops the I/O device. A drive whose slab is unavailable has no running device.
    fn stop(&self) {
        if let Ok(slab) = self.slab() {
            slab.device.stop();
        }
    }
}

/// True if an error counts against the health of the drive. Errors with other causes do not count: a refusal by the
/// store's own driver, or a full file system.
fn is_fault_of_drive(error: &io::Error) -> bool {
    match error.raw_os_error() {
        Some(number) => ![libc::ENOSPC, libc::EDQUOT, libc::EFBIG].contains(&number),
        None => matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::WriteZero),
    }
}
