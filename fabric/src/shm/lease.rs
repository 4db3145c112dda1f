//! Leases on blocks that a client reads in a node's memory, and how they are returned.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use hearth_proto::frame::{Body, ReturnLeases};
use hearth_proto::limits::CHAIN_BLOCKS_MAX;
use parking_lot::Mutex;

use super::mapping::Mapping;

/// Leased bytes of a node's arena. Dropping this returns the lease.
pub(crate) struct LeasedBytes {
    arena: Arc<Mapping>,
    offset: usize,
    len: usize,
    /// The node does not change the bytes before this time, unless the client closes the connection. The node's own expiry
    /// time is later, because it counts from the request's arrival.
    expires_at: Instant,
    lease_id: u64,
    returns: Arc<LeaseReturns>,
}

impl LeasedBytes {
    /// Refers to leased bytes; `None` if the arena has no such bytes.
    pub(super) fn new(
        arena: &Arc<Mapping>,
        offset: usize,
        len: usize,
        expires_at: Instant,
        lease_id: u64,
        returns: &Arc<LeaseReturns>,
    ) -> Option<Self> {
        if !arena.contains(offset, len) {
            return None;
        }
        Some(Self {
            arena: Arc::clone(arena),
            offset,
            len,
            expires_at,
            lease_id,
            returns: Arc::clone(returns),
        })
    }

    /// Returns the bytes. Results from them are valid only if [`LeasedBytes::is_current`] is true afterwards.
    pub(crate) fn bytes(&self) -> &[u8] {
        self.arena.bytes(self.offset, self.len).expect("`new` has verified the range")
    }

    /// Whether the lease is still valid, so that the bytes were valid until now (INV-FENCE).
    pub(crate) fn is_current(&self) -> bool {
        // Without the fence, an arm64 processor may read the bytes after it has checked the lease.
        std::sync::atomic::fence(Ordering::Acquire);
        self.returns.is_open() && Instant::now() < self.expires_at
    }
}

impl Drop for LeasedBytes {
    fn drop(&mut self) {
        self.returns.push(self.lease_id);
    }
}

/// Leases that callers have dropped, until the writer task returns them to the node. The first one notifies that task,
/// unless the leases are held back because more will follow.
pub(crate) struct LeaseReturns {
    queue: Mutex<ReturnQueue>,
    /// Notifies the writer task. Returns false if that is not possible any more.
    notify_writer: Box<dyn Fn() -> bool + Send + Sync>,
    is_closed: AtomicBool,
}

#[derive(Default)]
struct ReturnQueue {
    lease_ids: Vec<u64>,
    /// While this is set, the writer task is not notified. The caller of `hold` must call `release`.
    is_held: bool,
    /// The writer task was notified and has not taken the leases yet.
    is_notified: bool,
}

impl LeaseReturns {
    pub(crate) fn new(notify_writer: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self {
            queue: Mutex::default(),
            notify_writer: Box::new(notify_writer),
            is_closed: AtomicBool::new(false),
        }
    }

    /// Invalidates all leases. This must happen before the node can detect that the connection has closed, because it then
    /// reuses their memory.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
    }

    /// Whether leases are still valid.
    pub(crate) fn is_open(&self) -> bool {
        !self.is_closed.load(Ordering::SeqCst)
    }

    /// Queues a lease that the client no longer needs. The writer task is notified to return it to the node, unless
    /// leases are being held back.
    pub(crate) fn push(&self, lease_id: u64) {
        let mut queue = self.queue.lock();
        queue.lease_ids.push(lease_id);
        self.notify(&mut queue);
    }

    /// Stops notifying the writer task of queued leases until [`LeaseReturns::release`], so that several leases share one
    /// frame.
    pub(crate) fn hold(&self) {
        self.queue.lock().is_held = true;
    }

    /// Stops holding leases back, and notifies the writer task of those that are queued.
    pub(crate) fn release(&self) {
        let mut queue = self.queue.lock();
        queue.is_held = false;
        self.notify(&mut queue);
    }

    /// Notifies the writer task that leases are queued, unless they are held back. The task is notified only once until
    /// it takes the leases, because more notifications would fill its queue of commands.
    fn notify(&self, queue: &mut ReturnQueue) {
        if queue.lease_ids.is_empty() || queue.is_held || queue.is_notified {
            return;
        }
        queue.is_notified = (self.notify_writer)();
    }

    /// Takes all queued leases, and returns the encoded `ReturnLeases` frames for the writer task to send.
    pub(crate) fn take_frames(&self) -> Vec<u8> {
        let lease_ids = {
            let mut queue = self.queue.lock();
            queue.is_notified = false;
            std::mem::take(&mut queue.lease_ids)
        };

        let mut frames = Vec::new();
        for ids_of_frame in lease_ids.chunks(CHAIN_BLOCKS_MAX) {
            let body = Body::ReturnLeases(ReturnLeases { lease_ids: ids_of_frame.to_vec() });
            body.encode(0, 0, &mut frames);
        }
        frames
    }
}
