//! A real device behind a wrapper that fails or delays transfers on demand.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::error::OpenError;
use crate::nvme::device::{Device, FileSystemSpace, Request};
use crate::nvme::disk_index::{DiskIndex, DiskIndexChanges, DiskIndexMetadata};
use crate::nvme::format::BlockEntry;

pub(crate) struct FaultyDevice {
    device: Arc<dyn Device>,
    reads_to_fail: AtomicU32,
    writes_to_fail: AtomicU32,
    syncs_to_fail: AtomicU32,
    commits_to_fail: Arc<AtomicU32>,
    limit_bytes: AtomicU64,
    /// Bytes of the whole file system, and those available for the device and free space together.
    space: Mutex<Option<(u64, u64)>>,
    /// Delayed transfers, while transfers are delayed.
    held: Mutex<Option<VecDeque<HeldTransfer>>>,
    arrived: Notify,
}

/// The index on disk, which refuses commits on demand.
pub(crate) struct FaultyDiskIndex {
    disk_index: Box<dyn DiskIndex>,
    commits_to_fail: Arc<AtomicU32>,
}

type HeldTransfer = Box<dyn FnOnce(&dyn Device) + Send>;

/// Timeout for an expected transfer.
const TIMEOUT: Duration = Duration::from_secs(60);

impl FaultyDevice {
    pub(crate) fn new(device: Arc<dyn Device>, disk_index: Box<dyn DiskIndex>) -> (Self, FaultyDiskIndex) {
        let commits_to_fail = Arc::<AtomicU32>::default();
        let disk_index = FaultyDiskIndex { disk_index, commits_to_fail: Arc::clone(&commits_to_fail) };
        let device = Self {
            device,
            reads_to_fail: AtomicU32::new(0),
            writes_to_fail: AtomicU32::new(0),
            syncs_to_fail: AtomicU32::new(0),
            commits_to_fail,
            limit_bytes: AtomicU64::new(u64::MAX),
            space: Mutex::new(None),
            held: Mutex::new(None),
            arrived: Notify::new(),
        };
        (device, disk_index)
    }

    /// Makes the index on disk refuse its next changes, as a full disk would.
    pub(crate) fn refuse_commits(&self, count: u32) {
        self.commits_to_fail.store(count, Ordering::SeqCst);
    }

    pub(crate) fn fail_reads(&self, count: u32) {
        self.reads_to_fail.store(count, Ordering::SeqCst);
    }

    pub(crate) fn fail_writes(&self, count: u32) {
        self.writes_to_fail.store(count, Ordering::SeqCst);
    }

    /// Lets writes reach the device, but fails their sync.
    pub(crate) fn fail_syncs(&self, count: u32) {
        self.syncs_to_fail.store(count, Ordering::SeqCst);
    }

    pub(crate) fn limit_bytes(&self, bytes: u64) {
        self.limit_bytes.store(bytes, Ordering::SeqCst);
    }

    /// Pretends that the file system has `total_bytes`, of which the device may take `available_bytes`.
    pub(crate) fn pretend_space(&self, total_bytes: u64, available_bytes: u64) {
        *self.space.lock() = Some((total_bytes, available_bytes));
    }

    /// Delays every transfer from now on.
    pub(crate) fn hold(&self) {
        self.held.lock().get_or_insert_default();
    }

    /// Submits all delayed transfers, and stops delaying.
    pub(crate) fn release(&self) {
        for transfer in self.held.lock().take().into_iter().flatten() {
            transfer(&*self.device);
        }
    }

    /// Submits the oldest delayed transfer.
    pub(crate) fn release_one(&self) {
        let oldest = self.held.lock().as_mut().and_then(VecDeque::pop_front);
        if let Some(transfer) = oldest {
            transfer(&*self.device);
        }
    }

    pub(crate) async fn wait_until_held(&self, count: usize) {
        let held = async {
            while self.held.lock().as_ref().map_or(0, VecDeque::len) < count {
                self.arrived.notified().await;
            }
        };
        tokio::time::timeout(TIMEOUT, held).await.expect("the expected number of transfers arrives");
    }

    fn pass(&self, transfer: HeldTransfer) {
        let mut held = self.held.lock();
        if let Some(held) = held.as_mut() {
            held.push_back(transfer);
            self.arrived.notify_one();
        } else {
            drop(held);
            transfer(&*self.device);
        }
    }
}

fn take_failure(count: &AtomicU32) -> bool {
    let mut left = count.load(Ordering::SeqCst);
    while left > 0 {
        match count.compare_exchange(left, left - 1, Ordering::SeqCst, Ordering::SeqCst) {
            Ok(_) => return true,
            Err(now) => left = now,
        }
    }
    false
}

fn eio() -> io::Error {
    io::Error::from_raw_os_error(libc::EIO)
}

impl DiskIndex for FaultyDiskIndex {
    fn metadata(&self) -> Result<DiskIndexMetadata, OpenError> {
        self.disk_index.metadata()
    }

    fn blocks(&self, visit: &mut dyn FnMut(BlockEntry)) -> Result<u64, OpenError> {
        self.disk_index.blocks(visit)
    }

    fn commit(&mut self, changes: &DiskIndexChanges) -> io::Result<()> {
        if take_failure(&self.commits_to_fail) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.disk_index.commit(changes)
    }
}

impl Device for FaultyDevice {
    fn len_bytes(&self) -> u64 {
        self.device.len_bytes()
    }

    fn space(&self) -> io::Result<Option<FileSystemSpace>> {
        let Some((total_bytes, available_bytes)) = *self.space.lock() else { return self.device.space() };
        Ok(Some(FileSystemSpace {
            free_bytes: available_bytes.saturating_sub(self.len_bytes()),
            total_bytes,
        }))
    }

    fn allocate(&self, len_bytes: u64) -> io::Result<()> {
        if len_bytes > self.limit_bytes.load(Ordering::SeqCst) {
            return Err(io::Error::from_raw_os_error(libc::ENOSPC));
        }
        self.device.allocate(len_bytes)
    }

    fn submit(&self, request: Request) {
        let failing = match &request {
            Request::Read { .. } => take_failure(&self.reads_to_fail),
            Request::Write { .. } => take_failure(&self.writes_to_fail),
        };
        if failing {
            return request.refuse(eio());
        }
        let request = match request {
            Request::Write { offset, block, done } if take_failure(&self.syncs_to_fail) => {
                Request::Write { offset, block, done: Box::new(|_| done(Err(eio()))) }
            }
            request => request,
        };
        self.pass(Box::new(move |device| device.submit(request)));
    }

    fn stop(&self) {
        self.device.stop();
    }
}
