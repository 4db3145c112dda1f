//! Bounce buffers: memory of the node into which it copies the blocks that a tenant on its host reads.
//!
//! The arena has the blocks of all namespaces, so a tenant maps a bounce buffer instead (INV-TENANT). Each connection has its
//! own. The node owns the memory, so that a tenant cannot make it allocate more than [`bounce_bytes_max`], and a late copy
//! cannot reach memory of an engine.

use std::collections::HashMap;
use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_proto::NamespaceId;
use hearth_proto::limits::BLOCK_BYTES_MAX;
use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, fallocate};

use super::staging::{StagingBuf, StagingMemory};

/// Size of a buffer, into which every block fits.
const BUFFER_BYTES: usize = BLOCK_BYTES_MAX;
/// All buffers together may be as large as 1/N of the arena, where N is this value.
const ARENA_DIVISOR: usize = 16;
/// The buffers of a node with a small arena: one for each of two tenants.
const BUFFERS_MIN: usize = 2;
/// The buffers of a node with a large arena: several for each of eight GPUs.
const BUFFERS_MAX: usize = 64;
/// How long after the previous copy a block waits for space. A client that reads returns a lease within milliseconds. One
/// that keeps its blocks in place receives further blocks through the socket.
const SPACE_WAIT: Duration = Duration::from_millis(50);

/// Returns how much memory a node with an arena of `arena_bytes` uses at most for the loads of tenants on its host.
pub fn bounce_bytes_max(arena_bytes: usize) -> usize {
    let buffer_count = arena_bytes / ARENA_DIVISOR / BUFFER_BYTES;
    buffer_count.clamp(BUFFERS_MIN, BUFFERS_MAX) * BUFFER_BYTES
}

/// The number of buffers that each tenant of a listener uses.
pub(super) struct BounceQuota {
    used_counts: Mutex<HashMap<NamespaceId, usize>>,
    count_max: usize,
}

impl BounceQuota {
    pub(super) fn new(arena_bytes: usize) -> Self {
        Self { used_counts: Mutex::default(), count_max: bounce_bytes_max(arena_bytes) / BUFFER_BYTES }
    }

    /// Counts one more buffer for a tenant, unless the tenant has as many as remain free. One tenant thus never takes the
    /// last buffers of the others (INV-TENANT).
    fn try_take(&self, namespace: NamespaceId) -> bool {
        let mut used_counts = self.used_counts.lock();
        let free_count = self.count_max - used_counts.values().sum::<usize>();
        let own_count = used_counts.get(&namespace).copied().unwrap_or(0);
        if own_count >= free_count {
            return false;
        }
        used_counts.insert(namespace, own_count + 1);
        true
    }

    fn release(&self, namespace: NamespaceId) {
        let mut used_counts = self.used_counts.lock();
        let own_count = used_counts.get_mut(&namespace).expect("the tenant has taken a buffer");
        *own_count -= 1;
        if *own_count == 0 {
            used_counts.remove(&namespace);
        }
    }
}

/// The bounce buffer of one connection. It has no pages, and does not count against the quota, until its first copy.
pub(crate) struct BounceBuffer {
    memory: Arc<StagingMemory>,
    quota: Arc<BounceQuota>,
    namespace: NamespaceId,
    usage: Mutex<BounceUsage>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum BounceUsage {
    Unused,
    /// The quota has refused the buffer so far.
    Refused,
    /// The buffer counts against the quota.
    Used {
        copied_at: Instant,
    },
}

/// A block in a bounce buffer. Dropping it frees its space.
pub(super) struct BouncedBlock {
    /// Offset in the buffer, in bytes.
    pub(super) offset: usize,
    _space: StagingBuf,
}

impl BounceBuffer {
    pub(super) fn new(quota: Arc<BounceQuota>, namespace: NamespaceId) -> io::Result<Self> {
        let memory = StagingMemory::new(BUFFER_BYTES)?;
        Ok(Self { memory, quota, namespace, usage: Mutex::new(BounceUsage::Unused) })
    }

    /// Returns the descriptor by which the tenant maps the buffer.
    pub(super) fn memfd(&self) -> BorrowedFd<'_> {
        self.memory.memfd()
    }

    /// Copies a block into the buffer. Returns `None` if the buffer has no space for it, or if the quota is used up.
    pub(super) fn copy(&self, block: &[u8]) -> Option<BouncedBlock> {
        let mut usage = self.usage.lock();
        let is_counted = matches!(*usage, BounceUsage::Used { .. }) || self.quota.try_take(self.namespace);
        if !is_counted {
            if *usage == BounceUsage::Unused {
                tracing::warn!(
                    namespace = self.namespace.0,
                    "a tenant on this host loads through the socket, which takes more CPU time, because its share of the \
                     shared memory is in use; run fewer clients, or raise --host-capacity"
                );
            }
            *usage = BounceUsage::Refused;
            return None;
        }

        let mut space = self.memory.try_allocate(block.len())?;
        space.as_mut().copy_from_slice(block);
        *usage = BounceUsage::Used { copied_at: Instant::now() };
        let offset = self.memory.offset_of(space.as_ref()).expect("the space is a part of the buffer");
        Some(BouncedBlock { offset, _space: space })
    }

    /// Returns until when a block of `len` bytes should wait for space; `None` if it fits, or has waited long enough.
    pub(super) fn wait_for_space_until(&self, len: usize, now: Instant) -> Option<Instant> {
        let BounceUsage::Used { copied_at } = *self.usage.lock() else { return None };
        let wait_end = copied_at + SPACE_WAIT;
        if wait_end <= now || self.memory.try_allocate(len).is_some() {
            return None;
        }
        Some(wait_end)
    }

    /// Frees the pages, which would otherwise count as memory of the node for as long as the tenant keeps its mapping.
    /// The tenant then reads zeros, so all its leases must have ended (INV-FENCE).
    pub(crate) fn free_pages(&self) {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        if let Err(error) = fallocate(self.memfd(), flags, 0, BUFFER_BYTES as u64) {
            tracing::warn!(%error, "fabric: a bounce buffer stays allocated until its tenant unmaps it");
        }
    }
}

impl Drop for BounceBuffer {
    fn drop(&mut self) {
        if matches!(*self.usage.get_mut(), BounceUsage::Used { .. }) {
            self.quota.release(self.namespace);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn buffer(quota: &Arc<BounceQuota>, namespace: u32) -> BounceBuffer {
        BounceBuffer::new(Arc::clone(quota), NamespaceId(namespace)).expect("there is memory")
    }

    #[test]
    fn one_tenant_cannot_take_the_buffers_of_the_others() {
        let quota = Arc::new(BounceQuota::new(8 * ARENA_DIVISOR * BUFFER_BYTES));
        let greedy: Vec<_> = (0..8).map(|_| buffer(&quota, 1)).collect();
        let served: Vec<_> = greedy.iter().map(|buffer| buffer.copy(b"block").is_some()).collect();
        assert_eq!(served, [true, true, true, true, false, false, false, false]);
        assert!(buffer(&quota, 2).copy(b"block").is_some());

        drop(greedy);
        assert!(quota.used_counts.lock().is_empty(), "INV-LEAK");
    }

    #[test]
    fn a_block_waits_for_space_only_while_the_tenant_makes_progress() {
        let buffer = buffer(&Arc::new(BounceQuota::new(0)), 1);
        let before = Instant::now();
        let first = buffer.copy(b"block").expect("the buffer is empty");
        assert_eq!(buffer.wait_for_space_until(100, before), None);
        let wait_end = buffer.wait_for_space_until(BUFFER_BYTES, before).expect("the block does not fit");
        assert_eq!(buffer.wait_for_space_until(BUFFER_BYTES, wait_end), None);
        drop(first);
        assert_eq!(buffer.wait_for_space_until(BUFFER_BYTES, before), None);
    }
}
