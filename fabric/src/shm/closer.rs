//! The thread that closes client descriptors, so that they never block a serving thread.
//!
//! Closing a file's last descriptor can take very long. A TCP socket with `SO_LINGER` waits for its peer, a FUSE file waits
//! for its daemon, and shared memory frees its pages.
//!
//! *Source*: socket(7), and `sk_stream_wait_close` in the kernel's net/core/stream.c.
#![allow(unsafe_code)] // Sends a signal to a thread.

use std::any::Any;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::thread::JoinHandleExt;
use std::sync::{Arc, mpsc};
use std::thread::{Builder, JoinHandle};
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

/// Time after which a close is interrupted. A signal interrupts a socket's wait, and does not affect other files.
const INTERRUPT_INTERVAL: Duration = Duration::from_millis(10);
/// The signal that interrupts a close. Processes ignore it by default, so a handler takes nothing away from them.
const INTERRUPT_SIGNAL: i32 = libc::SIGURG;

/// A handle to the thread, which exits after the last clone is dropped.
#[derive(Clone)]
pub(super) struct Closer {
    /// The listener bounds this queue by [`Closer::unclosed_count`].
    queue: mpsc::Sender<Box<dyn Any + Send>>,
    unclosed_count: watch::Sender<usize>,
    thread: Arc<JoinHandle<()>>,
}

/// A descriptor from a client, which the [`Closer`] closes when this is dropped.
pub(super) struct ClientFile {
    /// `None` only while it is dropped.
    descriptor: Option<OwnedFd>,
    closer: Closer,
}

impl Closer {
    pub(super) fn start() -> io::Result<Self> {
        // Only a signal with a handler interrupts a system call. The handler stays after the stream is dropped.
        drop(signal(SignalKind::from_raw(INTERRUPT_SIGNAL))?);

        let (queue, descriptors) = mpsc::channel();
        let unclosed_count = watch::Sender::new(0);
        let thread_count = unclosed_count.clone();
        let thread = Builder::new().name("hearth-close".to_owned()).spawn(move || {
            for descriptor in descriptors {
                drop(descriptor);
                thread_count.send_modify(|count| *count -= 1);
            }
        })?;
        Ok(Self { queue, unclosed_count, thread: Arc::new(thread) })
    }

    /// Closes `descriptor` without waiting.
    pub(super) fn close(&self, descriptor: impl AsFd + Send + 'static) {
        self.unclosed_count.send_modify(|count| *count += 1);
        self.queue.send(Box::new(descriptor)).expect("the thread runs as long as a handle exists");
    }

    /// Returns the number of descriptors that are left to close.
    pub(super) fn unclosed_count(&self) -> usize {
        *self.unclosed_count.borrow()
    }

    /// Waits until a descriptor is being closed, and interrupts that after a moment.
    ///
    /// *Cancel safety*: the thread is not interrupted.
    pub(super) async fn interrupt_slow_close(&self) {
        let _sender_exists = self.unclosed_count.subscribe().wait_for(|count| *count > 0).await.is_ok();
        tokio::time::sleep(INTERRUPT_INTERVAL).await;
        // SAFETY: `pthread_kill` needs a thread that was neither joined nor detached. This handle owns its `JoinHandle`.
        unsafe { libc::pthread_kill(self.thread.as_pthread_t(), INTERRUPT_SIGNAL) };
    }
}

impl ClientFile {
    pub(super) fn new(descriptor: OwnedFd, closer: &Closer) -> Self {
        Self { descriptor: Some(descriptor), closer: closer.clone() }
    }
}

impl AsFd for ClientFile {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.descriptor.as_ref().expect("the file is open").as_fd()
    }
}

impl Drop for ClientFile {
    fn drop(&mut self) {
        if let Some(descriptor) = self.descriptor.take() {
            self.closer.close(descriptor);
        }
    }
}
