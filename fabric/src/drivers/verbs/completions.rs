//! Completion queues, through which an RDMA device reports finished work.

use std::io;
use std::mem::zeroed;
use std::os::fd::{AsRawFd, RawFd};
use std::ptr::{NonNull, null_mut};

use rdma_mummy_sys as sys;
use tokio::io::unix::AsyncFd;

use super::memory::ProtectionDomain;
use super::{VerbsError, check_code, check_errno, check_pointer, set_nonblocking};

/// Maximum number of completions that one poll takes from the completion queue.
const POLL_COMPLETIONS_MAX: usize = 32;

struct RawCompletionChannel(NonNull<sys::ibv_comp_channel>);

// SAFETY: the verbs may be called in any thread.
unsafe impl Send for RawCompletionChannel {}
// SAFETY: the verbs may be called in several threads at a time.
unsafe impl Sync for RawCompletionChannel {}

impl AsRawFd for RawCompletionChannel {
    fn as_raw_fd(&self) -> RawFd {
        // SAFETY: `as_ref` needs a valid pointer. The channel exists as long as `self`.
        unsafe { self.0.as_ref() }.fd
    }
}

impl Drop for RawCompletionChannel {
    fn drop(&mut self) {
        // SAFETY: `ibv_destroy_comp_channel` needs a channel without a queue. `CompletionQueue` destroys its queue
        // first.
        unsafe { sys::ibv_destroy_comp_channel(self.0.as_ptr()) };
    }
}

struct RawCompletionQueue(NonNull<sys::ibv_cq>);

// SAFETY: the verbs may be called in any thread.
unsafe impl Send for RawCompletionQueue {}
// SAFETY: the verbs may be called in several threads at a time.
unsafe impl Sync for RawCompletionQueue {}

impl Drop for RawCompletionQueue {
    fn drop(&mut self) {
        // SAFETY: `ibv_destroy_cq` needs a queue without a queue pair and without unacknowledged events. `QueuePair`
        // destroys the queue pair first, and `take_notification` acknowledges every event.
        unsafe { sys::ibv_destroy_cq(self.0.as_ptr()) };
    }
}

/// The completion queue of one queue pair.
pub(super) struct CompletionQueue {
    queue: RawCompletionQueue,
    /// Declared after the queue, so that it is dropped later.
    channel: AsyncFd<RawCompletionChannel>,
}

impl CompletionQueue {
    /// Creates a queue with space for `count` completions.
    pub(super) fn new(domain: &ProtectionDomain, count: usize) -> Result<Self, VerbsError> {
        // SAFETY: `ibv_create_comp_channel` needs an open device. The domain keeps it open, and outlives the channel.
        let raw = unsafe { sys::ibv_create_comp_channel(domain.device()) };
        let channel = RawCompletionChannel(check_pointer("ibv_create_comp_channel", raw)?);
        set_nonblocking(channel.as_raw_fd())?;

        let count = i32::try_from(count).expect("the limits of a connection are small");
        // SAFETY: `ibv_create_cq` needs an open device and an existing channel. Both outlive the queue.
        let raw = unsafe { sys::ibv_create_cq(domain.device(), count, null_mut(), channel.0.as_ptr(), 0) };
        let queue = RawCompletionQueue(check_pointer("ibv_create_cq", raw)?);

        let channel =
            AsyncFd::new(channel).map_err(|source| VerbsError::Call { call: "epoll_ctl", source })?;
        Ok(Self { queue, channel })
    }

    pub(super) fn raw(&self) -> *mut sys::ibv_cq {
        self.queue.0.as_ptr()
    }

    /// Asks the device to notify [`Self::wait`] of the next completion. Completions that are in the queue already may
    /// cause no notification, so the caller has to poll after this call.
    pub(super) fn request_notification(&self) -> Result<(), VerbsError> {
        // SAFETY: `ibv_req_notify_cq` needs an existing queue, which `self` owns.
        check_code("ibv_req_notify_cq", unsafe { sys::ibv_req_notify_cq(self.raw(), 0) })
    }

    /// Passes all available completions to `take`, and returns their number.
    pub(super) fn poll(&self, mut take: impl FnMut(&sys::ibv_wc)) -> Result<usize, VerbsError> {
        // SAFETY: `zeroed` needs a type for which all zeros are valid. This structure consists of numbers.
        let mut batch: [sys::ibv_wc; POLL_COMPLETIONS_MAX] = unsafe { zeroed() };
        let mut total_count = 0;
        loop {
            // SAFETY: `ibv_poll_cq` needs an existing queue and space for the given number of completions, which `batch` has.
            let answer =
                unsafe { sys::ibv_poll_cq(self.raw(), POLL_COMPLETIONS_MAX as i32, batch.as_mut_ptr()) };
            let Ok(count) = usize::try_from(answer) else {
                return Err(VerbsError::from_errno("ibv_poll_cq"));
            };

            for completion in &batch[..count] {
                take(completion);
            }
            total_count += count;

            // A batch that is not full has emptied the queue.
            if count < POLL_COMPLETIONS_MAX {
                return Ok(total_count);
            }
        }
    }

    /// Waits for the notification that [`Self::request_notification`] has requested. The caller then polls for the
    /// completions.
    ///
    /// *Cancel safety*: a notification may be lost without harm, because the caller polls after each wait.
    pub(super) async fn wait(&self) -> Result<(), VerbsError> {
        loop {
            let ready = self.channel.readable().await;
            let mut ready = ready.map_err(|source| VerbsError::Call { call: "epoll_wait", source })?;
            match self.take_notification() {
                Err(VerbsError::Call { source, .. }) if source.kind() == io::ErrorKind::WouldBlock => {
                    ready.clear_ready();
                }
                taken => return taken,
            }
        }
    }

    /// Takes and acknowledges one notification. It fails with `WouldBlock` if there is none.
    fn take_notification(&self) -> Result<(), VerbsError> {
        let channel = self.channel.get_ref().0.as_ptr();
        let mut queue = null_mut();
        let mut context = null_mut();
        // SAFETY: `ibv_get_cq_event` needs an existing channel, which `self` owns, and writes two pointers.
        let answer = unsafe { sys::ibv_get_cq_event(channel, &raw mut queue, &raw mut context) };
        check_errno("ibv_get_cq_event", answer)?;

        // SAFETY: `ibv_ack_cq_events` needs an existing queue, and acknowledges each event once. The channel has only
        // this queue.
        unsafe { sys::ibv_ack_cq_events(self.raw(), 1) };
        Ok(())
    }
}
