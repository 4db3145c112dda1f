//! A real device behind a transfer table. The test decides when each read is performed.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use hearth_proto::{AckLevel, Urgency};
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::sync::Notify;

use super::super::{config, put, soon};
use crate::Store;
use crate::nvme::device::transfer::TransferMemory;
use crate::nvme::device::transfer_table::{Operation, Submission, TRANSFERS_MIN, TransferTable};
use crate::nvme::device::{Device, FileSystemSpace, Request};
use crate::store::recovery::{StoreParts, open};

pub(crate) struct QueuedDevice {
    device: Arc<dyn Device>,
    file: File,
    state: Mutex<State>,
    arrived: Notify,
}

struct State {
    transfers: TransferTable,
    /// The urgency of every read so far.
    urgencies: Vec<Urgency>,
}

impl QueuedDevice {
    /// A store on such a device, with blocks `0..count` only on NVMe.
    pub(crate) async fn open(dir: &TempDir, count: u64) -> (Store, Arc<Self>) {
        let config = config(dir, 1, 4);
        let (store, _) = Store::open(config.clone()).unwrap();
        for n in 0..count {
            put(&store, n, AckLevel::Durable, soon()).await.unwrap();
        }
        store.close().await;
        drop(store);
        let queued = OnceLock::new();
        let wrap_parts = |parts: StoreParts| {
            let mut slabs = parts.slabs;
            let device = Self::new(Arc::clone(&slabs[0].device), &dir.path().join("blocks.slab"));
            let device = queued.get_or_init(|| Arc::new(device));
            slabs[0].device = Arc::clone(device) as Arc<dyn Device>;
            StoreParts { slabs, ..parts }
        };
        let open::OpenedStore { core, threads, .. } = open::open(&config, Some(&wrap_parts)).unwrap();
        (Store::new(core, threads), queued.into_inner().unwrap())
    }

    fn new(device: Arc<dyn Device>, path: &Path) -> Self {
        let state = State { transfers: TransferTable::new(TRANSFERS_MIN), urgencies: Vec::new() };
        Self { device, file: File::open(path).unwrap(), state: Mutex::new(state), arrived: Notify::new() }
    }

    /// The urgencies of all reads so far, once there are `count`.
    pub(crate) async fn urgencies(&self, count: usize) -> Vec<Urgency> {
        loop {
            let urgencies = self.state.lock().urgencies.clone();
            if urgencies.len() >= count {
                return urgencies;
            }
            self.arrived.notified().await;
        }
    }

    /// Performs the next read.
    pub(crate) fn perform_next(&self) {
        self.end_next(|file, buffer, offset| file.read_exact_at(buffer, offset));
    }

    /// Fails the next read.
    pub(crate) fn fail_next(&self) {
        self.end_next(|_, _, _| Err(io::Error::from_raw_os_error(libc::EIO)));
    }

    fn end_next(&self, read: impl FnOnce(&File, &mut [u8], u64) -> io::Result<()>) {
        let mut state = self.state.lock();
        let Some(Submission { id, operation: Operation::Read(span) }) = state.transfers.next(Instant::now())
        else {
            panic!("no read waits");
        };
        let Some(TransferMemory::Slot(mut slot)) = state.transfers.take_memory(id) else {
            panic!("a read fills a slot")
        };
        let buffer = &mut slot.record_mut()[span.start..span.start + span.len];
        let result = read(&self.file, buffer, span.offset);
        state.transfers.return_memory(id, TransferMemory::Slot(slot));
        state.transfers.complete(id, result.map(|()| span.len));
        let completed = state.transfers.pop_completed().expect("the read has ended");
        drop(state);
        completed.notify();
    }
}

impl Device for QueuedDevice {
    fn len_bytes(&self) -> u64 {
        self.device.len_bytes()
    }

    fn space(&self) -> io::Result<Option<FileSystemSpace>> {
        self.device.space()
    }

    fn allocate(&self, len_bytes: u64) -> io::Result<()> {
        self.device.allocate(len_bytes)
    }

    fn submit(&self, request: Request) {
        let Request::Read { urgency, .. } = request else { return self.device.submit(request) };
        let mut state = self.state.lock();
        state.urgencies.push(urgency);
        state.transfers.push(request);
        self.arrived.notify_one();
    }

    fn stop(&self) {
        self.device.stop();
    }
}
