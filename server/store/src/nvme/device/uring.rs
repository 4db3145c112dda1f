//! A device's io_uring: setup, submissions to the kernel, and completions.
#![allow(unsafe_code)] // The kernel is given addresses; the owner of the ring keeps what they point to.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use io_uring::types::{Fd, Fixed, FsyncFlags};
use io_uring::{IoUring, cqueue, opcode, squeue};
use rustix::event::{EventfdFlags, eventfd};

use super::file::SlabFile;
use super::transfer_table::{Operation, Submission, TransferId};

/// Maximum number of reads and writes in flight on one ring.
pub(super) const RING_IN_FLIGHT_MAX: usize = 64;
/// Completion tag of the wake-up poll. Transfers are tagged with their ids.
const WAKE: u64 = u64::MAX;
/// Entries of the ring: one per transfer, and one for the wake-up.
const ENTRIES: u32 = (RING_IN_FLIGHT_MAX + 1).next_power_of_two() as u32;

/// The ring of one device. It belongs to the thread that made it.
pub(super) struct Uring {
    ring: IoUring,
    wake: WakePoll,
}

/// The poll that completes when another thread uses the [`RingWaker`].
struct WakePoll {
    eventfd: OwnedFd,
    /// True while the poll is in the ring.
    armed: bool,
    /// False on kernels whose polls complete once.
    multishot: bool,
}

/// Wakes a device thread from [`Uring::wait`].
pub(super) struct RingWaker(OwnedFd);

impl Uring {
    /// Creates a ring with `slab` as its only registered file.
    ///
    /// # Errors
    /// The kernel refuses a ring.
    pub(super) fn new(slab: &SlabFile) -> io::Result<Self> {
        // No submission thread (SQPOLL): it was slower at every depth and used 3.5 to 36 times the CPU time. No polled
        // completions (IOPOLL): long transfers would need a second ring, and no gain was measured. No fixed buffers: for
        // MiB-sized blocks they save 3 to 5 ms of CPU time per GB, and Linux 6.1 registers them in quadratic time.
        let tuned_ring = IoUring::builder()
            .setup_single_issuer()
            .setup_defer_taskrun()
            // Reports when entering the kernel without waiting would return completions.
            .setup_taskrun_flag()
            .build(ENTRIES);
        // Older kernels refuse these flags.
        let ring = tuned_ring.or_else(|_| IoUring::new(ENTRIES))?;

        ring.submitter().register_files(&[slab.file().as_raw_fd()])?;
        let eventfd = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        Ok(Self { ring, wake: WakePoll { eventfd, armed: false, multishot: true } })
    }

    pub(super) fn waker(&self) -> io::Result<RingWaker> {
        self.wake.eventfd.try_clone().map(RingWaker)
    }

    /// Queues a submission for the kernel.
    ///
    /// # Safety
    /// Until [`Uring::reap`] returns its completion, which may be never, the memory that the submission names stays
    /// valid, and no other thread uses it in a way that conflicts with the transfer.
    pub(super) unsafe fn push(&mut self, submission: &Submission) {
        // The slab is the only registered file.
        let fd = Fixed(0);
        let entry = match &submission.operation {
            Operation::Read(span) => {
                opcode::Read::new(fd, span.address, span.len as u32).offset(span.offset).build()
            }
            Operation::Write(span) => {
                opcode::Write::new(fd, span.address.cast_const(), span.len as u32).offset(span.offset).build()
            }
            Operation::Sync => opcode::Fsync::new(fd).flags(FsyncFlags::DATASYNC).build(),
        };
        let entry = entry.user_data(u64::from(submission.id.0));
        // SAFETY: the caller keeps the memory valid; the file is registered.
        unsafe { self.push_entry(&entry) };
    }

    /// Queues a poll on the wake-up eventfd unless one is active, so that a [`RingWaker`] can interrupt the next
    /// [`Uring::wait`]. Wake-ups from before this call may be discarded, so the caller must check for new requests
    /// afterwards.
    pub(super) fn arm_wake(&mut self) {
        if self.wake.armed {
            return;
        }
        self.wake.armed = true;

        // Earlier wake-ups would complete the poll immediately.
        let _ = rustix::io::read(&self.wake.eventfd, &mut [0; 8]);
        let fd = Fd(self.wake.eventfd.as_raw_fd());
        let poll = opcode::PollAdd::new(fd, libc::POLLIN as u32).multi(self.wake.multishot).build();
        // SAFETY: the descriptor is owned by `self`, which drops the ring first, and there is no memory.
        unsafe { self.push_entry(&poll.user_data(WAKE)) };
    }

    /// Submits the queued entries to the kernel and lets it post the completions that are ready. Does not wait.
    pub(super) fn submit(&self) -> io::Result<()> {
        self.submit_and_wait(0)
    }

    /// Submits the queued entries to the kernel, and waits for a completion or a wake-up.
    pub(super) fn wait(&self) -> io::Result<()> {
        self.submit_and_wait(1)
    }

    /// Calls `complete` with the id and result of each transfer that the kernel has completed. Wake-up poll completions are
    /// handled here and not passed on.
    pub(super) fn reap(&mut self, mut complete: impl FnMut(TransferId, io::Result<usize>)) {
        for completion in self.ring.completion() {
            let tag = completion.user_data();
            // A negative result is the negated number of an error.
            let result = completion.result();
            if tag == WAKE {
                self.wake.armed = cqueue::more(completion.flags());
                // A kernel without multishot polls fails the poll. The next ones then complete once.
                if result < 0 {
                    self.wake.multishot = false;
                }
            } else {
                let transferred = usize::try_from(result).map_err(|_| io::Error::from_raw_os_error(-result));
                complete(TransferId(tag as u32), transferred);
            }
        }
    }

    /// Drops the ring's reference to the slab. The kernel destroys a ring only some time after it is closed, and a
    /// block device would otherwise be in use until then.
    pub(super) fn unregister_file(&self) {
        if let Err(error) = self.ring.submitter().unregister_files() {
            tracing::debug!(%error, "the kernel keeps the file until the ring is gone");
        }
    }

    /// # Safety
    /// Descriptor and memory in the entry stay valid until its completion is reaped.
    unsafe fn push_entry(&mut self, entry: &squeue::Entry) {
        // SAFETY: as the caller promises.
        let pushed = unsafe { self.ring.submission().push(entry) };
        pushed.expect("the submission queue has an entry for each transfer and for the wake-up");
    }

    /// Submits what was pushed, and waits for `count` completions or until the call is interrupted.
    fn submit_and_wait(&self, count: usize) -> io::Result<()> {
        let Err(error) = self.ring.submitter().submit_and_wait(count) else { return Ok(()) };
        match error.raw_os_error() {
            // These errors are transient: the driver reaps the completions and enters the kernel again.
            Some(libc::EINTR | libc::EAGAIN | libc::EBUSY) => Ok(()),
            _ => Err(error),
        }
    }
}

impl RingWaker {
    pub(super) fn wake(&self) {
        let written = rustix::io::write(&self.0, &1_u64.to_ne_bytes());
        // The write can only fail if 2^64 - 2 wake-ups were never read.
        debug_assert_eq!(written, Ok(8));
    }
}
