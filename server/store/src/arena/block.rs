//! An arena block and its leases.

use std::fmt;
use std::num::NonZeroU32;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use hearth_proto::{Generation, Tier};

use super::Slot;
use crate::eviction::QueuePosition;

/// A filled slot. Its bytes never change again.
pub(crate) struct HostBlock {
    slot: Slot,
    generation: Generation,
    crc32: u32,
    /// Number of leases. A leased block is not evicted. The memory itself stays allocated as long as there is
    /// any reference to the block.
    leases: AtomicU32,
    /// The block's position in the eviction queues of the arena. This field and `is_queued` change only while the
    /// queues are locked, or before the block is in the index.
    queue_position: AtomicU32,
    is_queued: AtomicBool,
}

impl HostBlock {
    pub(crate) fn new(slot: Slot, generation: Generation, crc32: u32) -> Self {
        Self {
            slot,
            generation,
            crc32,
            leases: AtomicU32::new(0),
            queue_position: AtomicU32::new(0),
            is_queued: AtomicBool::new(false),
        }
    }

    pub(crate) fn slot(&self) -> &Slot {
        &self.slot
    }

    pub(crate) fn generation(&self) -> Generation {
        self.generation
    }

    pub(crate) fn crc32(&self) -> u32 {
        self.crc32
    }

    pub(crate) fn payload_len(&self) -> NonZeroU32 {
        let len = u32::try_from(self.slot.payload().len()).ok().and_then(NonZeroU32::new);
        len.expect("slots are reserved for 1 to BLOCK_BYTES_MAX bytes")
    }

    pub(crate) fn queue_position(&self) -> QueuePosition {
        QueuePosition::from_bits(self.queue_position.load(Ordering::Relaxed))
    }

    pub(crate) fn set_queue_position(&self, queue_position: QueuePosition) {
        self.queue_position.store(queue_position.to_bits(), Ordering::Relaxed);
    }

    /// True if the block is in an eviction queue.
    pub(crate) fn is_queued(&self) -> bool {
        self.is_queued.load(Ordering::Relaxed)
    }

    /// Records whether the block is in an eviction queue, and returns whether it was in one before.
    pub(crate) fn set_queued(&self, is_queued: bool) -> bool {
        self.is_queued.swap(is_queued, Ordering::Relaxed)
    }

    pub(crate) fn is_leased(&self) -> bool {
        self.leases.load(Ordering::SeqCst) > 0
    }
}

/// Shared, read-only access to one block's bytes, without a time limit.
///
/// *Invariants*: the bytes are exactly those that were put (INV-BYTES), and never change. The slot is not
/// reused while a lease exists, even if the block is evicted or removed, or the store is closed.
pub struct Lease {
    block: Arc<HostBlock>,
    tier: Tier,
}

impl Lease {
    /// Takes a lease on `block`, which prevents its eviction until the lease is dropped. `tier` is where the get found
    /// the block.
    pub(crate) fn new(block: &Arc<HostBlock>, tier: Tier) -> Self {
        block.leases.fetch_add(1, Ordering::SeqCst);
        Self { block: Arc::clone(block), tier }
    }

    /// The generation of the put that wrote the block.
    pub fn generation(&self) -> Generation {
        self.block.generation
    }

    /// The payload checksum.
    pub fn crc32(&self) -> u32 {
        self.block.crc32
    }

    /// The tier in which the block was found: `Host`, or `Nvme` if it had to be read.
    pub fn tier(&self) -> Tier {
        self.tier
    }
}

impl Clone for Lease {
    fn clone(&self) -> Self {
        Self::new(&self.block, self.tier)
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let was_last_lease = self.block.leases.fetch_sub(1, Ordering::SeqCst) == 1;
        if was_last_lease {
            // A call that waits for a slot may be able to evict the block now.
            self.block.slot.arena().notify_waiters();
        }
    }
}

impl Deref for Lease {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.block.slot.payload()
    }
}

impl AsRef<[u8]> for Lease {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl fmt::Debug for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lease")
            .field("generation", &self.generation())
            .field("tier", &self.tier)
            .field("payload_len", &self.len())
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leases_are_send_sync_and_static() {
        fn assert_send_sync_static<T: Send + Sync + Clone + AsRef<[u8]> + 'static>() {}
        assert_send_sync_static::<Lease>();
    }
}
