//! A configured slab, whose file or device can fail and be replaced while the store runs.
//!
//! A [`Drive`] passes requests to the driver of its current file and measures them. `health` decides from these
//! measurements whether the drive has failed, and `store/recovery/monitor.rs` acts on that.

pub(crate) mod health;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use self::health::DriveActivity;
use super::device::{CompletionCallback, Device, FileSystemSpace, Request, SlabFile, stopped};

/// The fixed cost of a transfer, as the bytes that a drive moves in that time.
const TRANSFER_COST_BYTES: u64 = 256 << 10;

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

/// The device of one slab. While it is out of service, it refuses all requests like a stopped device.
pub(crate) struct Drive {
    pub(crate) path: PathBuf,
    /// The error is the cause of the fault.
    slab: Mutex<Result<OpenSlab, String>>,
    transfers: Arc<Mutex<DriveTransfers>>,
    /// How the drive fails while it stays in service.
    pub(crate) tolerated_fault: Mutex<Option<String>>,
}

#[derive(Default)]
struct DriveTransfers {
    last_number: u64,
    /// The requests in flight, with the callbacks of writes and discards.
    in_flight: FxHashMap<u64, Option<CompletionCallback>>,
    /// The discards that the driver has not completed. Their duration is no measure of the drive's speed.
    discards: usize,
    /// The time up to which `activity` is counted.
    counted_at: Option<Instant>,
    activity: DriveActivity,
}

impl Drive {
    pub(crate) fn new(path: PathBuf, slab: Result<OpenSlab, String>) -> Self {
        Self { path, slab: Mutex::new(slab), transfers: Arc::default(), tolerated_fault: Mutex::default() }
    }

    /// The slab while the drive is in service.
    pub(crate) fn slab(&self) -> Result<OpenSlab, DriveFault> {
        self.slab.lock().clone().map_err(|cause| DriveFault { path: self.path.clone(), cause })
    }

    pub(crate) fn fault(&self) -> Option<DriveFault> {
        let tolerated = self.tolerated_fault.lock().clone();
        self.slab().err().or_else(|| tolerated.map(|cause| DriveFault { path: self.path.clone(), cause }))
    }

    /// The sums of all transfers until now.
    pub(crate) fn activity(&self) -> DriveActivity {
        let mut transfers = self.transfers.lock();
        transfers.count_time();
        transfers.activity
    }

    /// Replaces the slab, or the cause of the fault. Returns when the previous driver has stopped, after which no late
    /// write can reach the drive.
    pub(crate) fn replace(&self, slab: Result<OpenSlab, String>) {
        let Ok(previous) = std::mem::replace(&mut *self.slab.lock(), slab) else { return };
        // Writes to a drive that hangs would use up the bytes that all drives may have in flight. They fail now and go to
        // other drives. The driver keeps their memory until the kernel has released it.
        let abandoned = std::mem::take(&mut self.transfers.lock().in_flight);
        abandoned.into_values().flatten().for_each(|done| done(Err(stopped())));
        previous.device.stop();
    }

    /// Records the start of a request, and returns the function that records its end and returns `done`. A discard has
    /// no `bytes`.
    fn begin(
        &self,
        bytes: Option<u64>,
        done: Option<CompletionCallback>,
    ) -> impl FnOnce(Option<&io::Error>) -> Option<CompletionCallback> + use<> {
        let shared = Arc::clone(&self.transfers);
        let mut transfers = self.transfers.lock();
        transfers.count_time();
        transfers.last_number += 1;
        transfers.discards += usize::from(bytes.is_none());
        let number = transfers.last_number;
        transfers.in_flight.insert(number, done);
        move |error| {
            let mut transfers = shared.lock();
            transfers.count_time();
            transfers.discards -= usize::from(bytes.is_none());
            let done = transfers.in_flight.remove(&number)?;
            transfers.activity.cost_bytes +=
                bytes.filter(|_| error.is_none()).map_or(0, |bytes| bytes + TRANSFER_COST_BYTES);
            transfers.activity.errors += u64::from(error.is_some_and(is_fault_of_drive));
            done
        }
    }

    fn track(&self, bytes: Option<u64>, done: CompletionCallback) -> CompletionCallback {
        let end = self.begin(bytes, Some(done));
        Box::new(move |result| {
            if let Some(done) = end(result.as_ref().err()) {
                done(result);
            }
        })
    }
}

impl DriveTransfers {
    fn count_time(&mut self) {
        let now = Instant::now();
        if let Some(since) = self.counted_at.replace(now).filter(|_| self.in_flight.len() > self.discards) {
            self.activity.busy += now - since;
        }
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
        let request = match request {
            Request::Read { offset, slot, urgency, deadline, done } => {
                let end = self.begin(Some(slot.slot().record_len() as u64), None);
                Request::Read {
                    offset,
                    slot,
                    urgency,
                    deadline,
                    done: done.observed(Box::new(|error| drop(end(error)))),
                }
            }
            Request::Write { offset, block, done } => Request::Write {
                offset,
                done: self.track(Some(block.slot().record_len() as u64), done),
                block,
            },
            Request::Discard { offset, len, done } => {
                Request::Discard { offset, len, done: self.track(None, done) }
            }
        };
        match self.slab() {
            Ok(slab) => slab.device.submit(request),
            Err(_) => request.refuse(stopped()),
        }
    }

    fn record_damage(&self) {
        self.transfers.lock().activity.errors += 1;
    }

    fn stop(&self) {
        if let Ok(slab) = self.slab() {
            slab.device.stop();
        }
    }
}

/// False for the refusals of the driver itself, of a full file system, and of a device without discards.
fn is_fault_of_drive(error: &io::Error) -> bool {
    match error.raw_os_error() {
        Some(number) => ![libc::ENOSPC, libc::EDQUOT, libc::EFBIG, libc::EOPNOTSUPP].contains(&number),
        None => matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::WriteZero),
    }
}
