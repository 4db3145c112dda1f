//! The io_uring driver: one thread that owns the ring.
#![allow(unsafe_code)] // The kernel is given addresses; the transfer table keeps the memory valid.

use std::io;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Instant;

use parking_lot::Mutex;

use super::file::SlabFile;
use super::request::Request;
use super::transfer_table::TransferTable;
use super::uring::{RING_IN_FLIGHT_MAX, RingWaker, Uring};
use super::{Device, FileSystemSpace, stopped};

/// Starts the thread that serves `slab` through an io_uring, and waits until that thread has created its ring. Returns
/// the device to which callers submit requests.
///
/// # Errors
/// The kernel refuses a ring, or the system a thread.
pub(super) fn start(slab: &Arc<SlabFile>) -> io::Result<Arc<dyn Device>> {
    let (setup_sender, setup_receiver) = mpsc::sync_channel(1);
    let slab = Arc::clone(slab);
    let builder = std::thread::Builder::new().name("hearth-disk".into());
    let thread = builder.spawn(move || run_thread(slab, &setup_sender))?;

    match setup_receiver.recv().map_err(io::Error::other)? {
        Ok(shared) => Ok(Arc::new(RingDevice { shared, thread: Mutex::new(Some(thread)) })),
        Err(error) => {
            // Wait for the thread, so that it has released everything before another driver starts.
            let _ = thread.join();
            Err(error)
        }
    }
}

/// Creates the ring, reports the result to [`start`], and serves requests until the device stops.
fn run_thread(slab: Arc<SlabFile>, setup_sender: &mpsc::SyncSender<io::Result<Arc<RingShared>>>) {
    // Only the thread that creates the ring may use it.
    match RingDriver::new(slab) {
        Ok(driver) => {
            let _ = setup_sender.send(Ok(Arc::clone(&driver.shared)));
            driver.run();
        }
        Err(error) => {
            let _ = setup_sender.send(Err(error));
        }
    }
}

/// A device whose transfers run on an io_uring.
struct RingDevice {
    shared: Arc<RingShared>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

/// The state that the callers of a device share with its thread.
struct RingShared {
    slab: Arc<SlabFile>,
    inbox: Mutex<RequestInbox>,
    waker: RingWaker,
}

#[derive(Default)]
struct RequestInbox {
    requests: Vec<Request>,
    /// True while the thread sleeps and has to be woken.
    sleeping: bool,
    stopping: bool,
}

/// What the thread finds in its inbox before it sleeps.
enum InboxStatus {
    HasRequests,
    Empty,
    /// The inbox is empty, and accepts no further requests.
    Stopping,
}

impl Device for RingDevice {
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
        let mut inbox = self.shared.inbox.lock();
        if inbox.stopping {
            drop(inbox);
            return request.refuse(stopped());
        }
        inbox.requests.push(request);
        if inbox.sleeping {
            inbox.sleeping = false;
            drop(inbox);
            self.shared.waker.wake();
        }
    }

    fn stop(&self) {
        self.shared.inbox.lock().stopping = true;

        // The handle stays locked until the thread has exited, so that concurrent calls wait too.
        let mut thread_handle = self.thread.lock();
        if let Some(thread) = thread_handle.take() {
            self.shared.waker.wake();
            if thread.join().is_err() {
                tracing::error!("the disk thread panicked");
            }
        }
        drop(thread_handle);

        self.shared.slab.release_file_lock();
    }
}

/// Aborts the process if the thread panics: unwinding would free memory that the kernel still uses.
struct AbortOnPanic;

impl Drop for AbortOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            std::process::abort();
        }
    }
}

/// The driver thread's state. Fields drop in order: the ring before the memory that it may use.
struct RingDriver {
    uring: Uring,
    transfers: TransferTable,
    shared: Arc<RingShared>,
}

impl RingDriver {
    fn new(slab: Arc<SlabFile>) -> io::Result<Self> {
        let uring = Uring::new(&slab)?;
        let waker = uring.waker()?;
        let shared = Arc::new(RingShared { slab, inbox: Mutex::default(), waker });
        Ok(Self { uring, transfers: TransferTable::new(RING_IN_FLIGHT_MAX), shared })
    }

    /// Performs transfers until the device stops and all transfers have completed, or until the ring fails.
    fn run(mut self) {
        let _guard = AbortOnPanic;
        loop {
            self.take_requests();
            let now = Instant::now();
            while let Some(submission) = self.transfers.next(now) {
                // SAFETY: the memory is a slot, which keeps its arena alive, and belongs to the table
                // until the completion below: this driver takes none of it, `abandon` frees none of it, and a
                // panic ends the process.
                unsafe { self.uring.push(&submission) };
            }
            self.notify_completed();

            let submitted = match self.prepare_to_sleep() {
                InboxStatus::HasRequests => self.uring.submit(),
                InboxStatus::Stopping if self.transfers.is_idle() => return self.uring.unregister_file(),
                InboxStatus::Stopping | InboxStatus::Empty => self.uring.wait(),
            };
            if let Err(error) = submitted {
                return self.abandon(&error);
            }
            self.uring.reap(|id, result| self.transfers.complete(id, result));
        }
    }

    /// Moves the requests of the inbox to the transfer table.
    fn take_requests(&mut self) {
        let requests = {
            let mut inbox = self.shared.inbox.lock();
            inbox.sleeping = false;
            std::mem::take(&mut inbox.requests)
        };
        for request in requests {
            self.transfers.push(request);
        }
    }

    /// Arranges that the next request wakes this thread, and returns the state of the inbox. The thread must not sleep if
    /// the result is [`InboxStatus::HasRequests`].
    fn prepare_to_sleep(&mut self) -> InboxStatus {
        // Arming discards earlier wake-ups, so the inbox is checked afterwards.
        self.uring.arm_wake();
        let mut inbox = self.shared.inbox.lock();
        if !inbox.requests.is_empty() {
            return InboxStatus::HasRequests;
        }
        inbox.sleeping = true;
        if inbox.stopping { InboxStatus::Stopping } else { InboxStatus::Empty }
    }

    fn notify_completed(&mut self) {
        while let Some(completed) = self.transfers.pop_completed() {
            completed.notify();
        }
    }

    /// Stops the driver after the ring has failed, and fails all waiting and running requests. The kernel may still use
    /// the memory in flight, so that memory and the ring are leaked on purpose.
    fn abandon(mut self, error: &io::Error) {
        tracing::error!(%error, "the ring failed: the NVMe tier is out of service");
        let requests = {
            let mut inbox = self.shared.inbox.lock();
            inbox.stopping = true;
            std::mem::take(&mut inbox.requests)
        };
        for request in requests {
            request.refuse(stopped());
        }

        self.transfers.abandon();
        self.notify_completed();
        std::mem::forget(self);
    }
}
