//! The portable driver: threads that make blocking calls. The kernel uses memory only during a call, so the
//! driver needs no unsafe code.

use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Instant;

use parking_lot::{Condvar, Mutex};

use super::file::SlabFile;
use super::request::Request;
use super::transfer::{CompletedTransfer, TransferMemory};
use super::transfer_table::{Operation, Submission, TRANSFERS_MIN, TransferTable};
use super::{Device, FileSystemSpace, stopped};

/// Threads of the portable disk driver; each performs one transfer at a time.
const DISK_THREADS: usize = 16;
const _: () = assert!(DISK_THREADS >= TRANSFERS_MIN, "each thread performs one transfer at a time");

/// Starts [`DISK_THREADS`] threads that serve `slab` with blocking calls, and returns the device to which callers submit
/// requests.
pub(super) fn start(slab: &Arc<SlabFile>) -> io::Result<Arc<dyn Device>> {
    let shared = Arc::new(ThreadPoolShared {
        slab: Arc::clone(slab),
        state: Mutex::new(ThreadPoolState { transfers: TransferTable::new(DISK_THREADS), stopping: false }),
        changed: Condvar::new(),
    });
    let device = ThreadPoolDevice { shared, threads: Mutex::default() };

    for number in 0..DISK_THREADS {
        let shared = Arc::clone(&device.shared);
        let builder = std::thread::Builder::new().name(format!("hearth-disk-{number}"));
        match builder.spawn(move || shared.serve()) {
            Ok(thread) => device.threads.lock().push(thread),
            Err(error) => {
                device.stop();
                return Err(error);
            }
        }
    }
    Ok(Arc::new(device))
}

/// A device whose transfers run on threads.
struct ThreadPoolDevice {
    shared: Arc<ThreadPoolShared>,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

struct ThreadPoolShared {
    slab: Arc<SlabFile>,
    state: Mutex<ThreadPoolState>,
    /// Wakes idle threads for a request, or to stop.
    changed: Condvar,
}

struct ThreadPoolState {
    transfers: TransferTable,
    stopping: bool,
}

impl Device for ThreadPoolDevice {
    fn len_bytes(&self) -> u64 {
        self.shared.slab.len_bytes()
    }

    fn space(&self) -> io::Result<Option<FileSystemSpace>> {
        self.shared.slab.space()
    }

    fn allocate(&self, len_bytes: u64) -> io::Result<()> {
        self.shared.slab.allocate(len_bytes)
    }

    fn submit(&self, request: Request) {
        let mut state = self.shared.state.lock();
        if state.stopping {
            drop(state);
            return request.refuse(stopped());
        }
        state.transfers.push(request);
        drop(state);
        self.shared.changed.notify_one();
    }

    fn stop(&self) {
        self.shared.state.lock().stopping = true;
        self.shared.changed.notify_all();

        // The handles stay locked until the threads have exited, so that concurrent calls wait too.
        let mut thread_handles = self.threads.lock();
        for thread in thread_handles.drain(..) {
            if thread.join().is_err() {
                tracing::error!("a disk thread panicked");
            }
        }
        drop(thread_handles);

        self.shared.slab.release_file_lock();
    }
}

impl ThreadPoolShared {
    /// Performs transfers on the calling thread, until the device stops and all transfers have completed. The state is
    /// unlocked during system calls and while waiters are notified.
    fn serve(&self) {
        let mut state = self.state.lock();
        loop {
            let submission = state.transfers.next(Instant::now());
            // The completed transfers are reads that have missed their deadline, and those that this thread has performed.
            let mut completed = Vec::new();
            while let Some(transfer) = state.transfers.pop_completed() {
                completed.push(transfer);
            }

            if let Some(submission) = submission {
                let mut memory = state.transfers.take_memory(submission.id);
                drop(state);

                notify_waiters(completed);
                let result = self.perform(&submission, memory.as_mut());

                state = self.state.lock();
                if let Some(memory) = memory {
                    state.transfers.return_memory(submission.id, memory);
                }
                state.transfers.complete(submission.id, result);
            } else if !completed.is_empty() {
                drop(state);
                notify_waiters(completed);
                state = self.state.lock();
            } else if state.stopping && state.transfers.is_idle() {
                // The other threads may be waiting for the last transfer to complete.
                self.changed.notify_all();
                return;
            } else {
                self.changed.wait(&mut state);
            }
        }
    }

    /// Makes the system call for a submission and returns the bytes transferred.
    fn perform(&self, submission: &Submission, memory: Option<&mut TransferMemory>) -> io::Result<usize> {
        let file = self.slab.file();
        match (&submission.operation, memory) {
            (Operation::Read(span), Some(TransferMemory::Slot(slot))) => {
                let record = &mut slot.record_mut()[span.start..];
                file.read_at(record, span.offset)
            }
            (Operation::Write(span), Some(TransferMemory::Block(block))) => {
                let record = &block.slot().record()[span.start..];
                file.write_at(record, span.offset)
            }
            (Operation::Sync, _) => file.sync_data().map(|()| 0),
            _ => unreachable!("reads come with a slot and writes with a block"),
        }
    }
}

fn notify_waiters(completed: Vec<CompletedTransfer>) {
    for transfer in completed {
        transfer.notify();
    }
}
