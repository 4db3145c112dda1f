//! Excludes blocks from core files and child processes (INV-TENANT).
//!
//! The kernel excludes a mapping on request. Linux has no such request for a descriptor, and a descriptor keeps shared memory
//! allocated and readable. `fork` handlers therefore close these descriptors in the child.
//!
//! *Source*: madvise(2), pthread_atfork(3).
#![allow(unsafe_code)] // These system calls have no safe form.

use std::cell::Cell;
use std::mem::ManuallyDrop;
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use rustix::mm::{Advice, madvise};
use rustix::param::page_size;

/// The descriptors that a child must not have. A mutex of `parking_lot` would not do: the child could pass it to a waiting
/// thread that exists only in the parent.
static DESCRIPTORS: Mutex<Vec<RawFd>> = Mutex::new(Vec::new());
static HAS_HANDLERS: AtomicBool = AtomicBool::new(false);

thread_local! {
    /// The lock while this thread forks. Without a destructor, the variable is usable even while the thread exits.
    static HELD_LOCK: Cell<Option<ManuallyDrop<ForkLock>>> = const { Cell::new(None) };
}

/// Excludes the whole pages within `len` bytes at `start` from core files and child processes. A refusal is logged.
///
/// # Safety
/// The caller owns the memory. A forked child neither accesses nor unmaps it, because its addresses are free there.
pub(crate) unsafe fn confine_pages(start: *mut u8, len: usize) {
    let head_len = start.addr().next_multiple_of(page_size()) - start.addr();
    let pages_len = len.saturating_sub(head_len) / page_size() * page_size();
    for advice in [Advice::LinuxDontDump, Advice::LinuxDontFork] {
        // SAFETY: the advice changes nothing in this process, and the caller guarantees that no child uses the pages.
        let advised = unsafe { madvise(start.wrapping_add(head_len).cast(), pages_len, advice) };
        if let Err(error) = advised {
            tracing::warn!(%error, ?advice, "core files and children of this process may contain blocks");
        }
    }
}

/// A lock for which `fork` waits. It is held for the few system calls from the creation of a descriptor or a mapping to
/// its exclusion.
pub(crate) struct ForkLock {
    descriptors: MutexGuard<'static, Vec<RawFd>>,
}

/// Keeps a descriptor out of forked children. It must be dropped before the descriptor is closed.
#[must_use]
pub(crate) struct CloseOnFork(RawFd);

impl ForkLock {
    /// Waits until no thread forks.
    pub(crate) fn acquire() -> Self {
        let had_handlers = HAS_HANDLERS.swap(true, Ordering::Relaxed);
        if !had_handlers {
            // SAFETY: the handler for the child must be safe in a signal handler. It makes only system calls.
            let status = unsafe { libc::pthread_atfork(Some(before_fork), Some(in_parent), Some(in_child)) };
            debug_assert_eq!(status, 0, "there is memory for the handlers");
        }
        Self { descriptors: DESCRIPTORS.lock().unwrap_or_else(PoisonError::into_inner) }
    }

    /// Keeps a descriptor out of forked children until the result is dropped, and releases the lock.
    pub(crate) fn close_on_fork(mut self, descriptor: BorrowedFd<'_>) -> CloseOnFork {
        self.descriptors.push(descriptor.as_raw_fd());
        CloseOnFork(descriptor.as_raw_fd())
    }
}

impl Drop for CloseOnFork {
    fn drop(&mut self) {
        ForkLock::acquire().descriptors.retain(|&descriptor| descriptor != self.0);
    }
}

extern "C" fn before_fork() {
    HELD_LOCK.set(Some(ManuallyDrop::new(ForkLock::acquire())));
}

extern "C" fn in_parent() {
    drop(HELD_LOCK.take().map(ManuallyDrop::into_inner));
}

extern "C" fn in_child() {
    let Some(mut lock) = HELD_LOCK.take().map(ManuallyDrop::into_inner) else { return };
    // Each number stays in use for a placeholder, because the inherited owner of the descriptor may still close it.
    while let Some(descriptor) = lock.descriptors.pop() {
        // SAFETY: `eventfd` has no conditions.
        let placeholder = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC | libc::EFD_NONBLOCK) };
        if placeholder < 0 {
            continue;
        }
        // SAFETY: `dup3` replaces the file of `descriptor`, whose owner has requested that.
        unsafe { libc::dup3(placeholder, descriptor, libc::O_CLOEXEC) };
        // SAFETY: the placeholder was opened above, and has no other owner.
        unsafe { libc::close(placeholder) };
    }
}
