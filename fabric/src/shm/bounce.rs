//! Bounce buffers: shared memory into which a node copies the blocks that a tenant on its host reads.
//!
//! The arena has the blocks of all namespaces, so a tenant maps a bounce buffer instead (INV-TENANT). Each connection has its
//! own, apart from the tenant's staging memory, so that a late copy cannot reach memory of an engine.
//!
//! A page counts as memory of the process that has touched it first, for as long as any process holds it. The tenant
//! therefore allocates the pages, and the node writes only to pages that exist. A seal keeps the tenant from freeing them.
//! Bounce buffers thus cost a node no memory, and need no quota (INV-LEAK).

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_proto::limits::BLOCK_BYTES_MAX;

use super::staging::{StagingBuf, StagingMemory};

/// Size of a buffer, into which every block fits.
const BUFFER_BYTES: usize = BLOCK_BYTES_MAX;
/// How long after the previous copy a block waits for space. A client that reads returns a lease within milliseconds. One
/// that keeps its blocks in place receives further blocks through the socket.
const SPACE_WAIT: Duration = Duration::from_millis(50);

/// The bounce buffer of one connection.
pub(super) struct BounceBuffer {
    memory: Arc<StagingMemory>,
    /// Length of the buffer's start whose pages are known to exist, in bytes.
    allocated_bytes: usize,
    /// When the last block was copied.
    copied_at: Option<Instant>,
}

/// A block in a bounce buffer. Dropping it frees its space.
pub(super) struct BouncedBlock {
    /// Offset in the buffer, in bytes.
    pub(super) offset: usize,
    _space: StagingBuf,
}

impl BounceBuffer {
    pub(super) fn new() -> io::Result<Self> {
        let memory = StagingMemory::read_only_for_peers(BUFFER_BYTES)?;
        Ok(Self { memory, allocated_bytes: 0, copied_at: None })
    }

    /// Returns the descriptor by which the tenant maps the buffer.
    pub(super) fn memfd(&self) -> BorrowedFd<'_> {
        self.memory.memfd()
    }

    /// Copies a block into the buffer. Returns `None` if the buffer has no space for it, or if the tenant has not allocated
    /// the pages of that space yet.
    pub(super) fn copy(&mut self, block: &[u8]) -> Option<BouncedBlock> {
        let mut space = self.memory.try_allocate(block.len())?;
        let offset = self.memory.offset_of(space.as_ref()).expect("the space is a part of the buffer");
        let end = offset + block.len();
        if end > self.allocated_bytes {
            if !self.memory.mapping().has_pages(self.allocated_bytes..end) {
                return None;
            }
            self.allocated_bytes = end;
        }

        space.as_mut().copy_from_slice(block);
        self.copied_at = Some(Instant::now());
        Some(BouncedBlock { offset, _space: space })
    }

    /// Returns until when a block of `len` bytes should wait for space; `None` if it fits, or has waited long enough.
    pub(super) fn wait_for_space_until(&self, len: usize, now: Instant) -> Option<Instant> {
        let wait_end = self.copied_at? + SPACE_WAIT;
        if wait_end <= now || self.memory.try_allocate(len).is_some() {
            return None;
        }
        Some(wait_end)
    }
}

#[cfg(test)]
mod tests {
    use rustix::fs::{FallocateFlags, fallocate, fstat};
    use rustix::io::Errno;

    use super::*;
    use crate::shm::mapping::Mapping;

    /// Does what a tenant does with a new buffer.
    fn allocate_pages(buffer: &BounceBuffer) {
        Mapping::read_only(buffer.memfd()).expect("the buffer is sealed").allocate_pages();
    }

    /// INV-LEAK
    #[test]
    fn a_tenant_cannot_make_the_node_allocate_pages() {
        let mut buffer = BounceBuffer::new().expect("there is memory");
        assert!(buffer.copy(b"block").is_none());
        assert_eq!(fstat(buffer.memfd()).expect("it is open").st_blocks, 0);

        allocate_pages(&buffer);
        assert!(buffer.copy(&vec![7; BUFFER_BYTES]).is_some());
        let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        assert_eq!(fallocate(buffer.memfd(), hole, 0, BUFFER_BYTES as u64), Err(Errno::PERM));
        assert_eq!(rustix::fs::ftruncate(buffer.memfd(), 0), Err(Errno::PERM));
    }

    #[test]
    fn a_block_waits_for_space_only_while_the_tenant_makes_progress() {
        let mut buffer = BounceBuffer::new().expect("there is memory");
        allocate_pages(&buffer);
        let before = Instant::now();
        let first = buffer.copy(b"block").expect("the buffer is empty");
        assert_eq!(buffer.wait_for_space_until(100, before), None);
        let wait_end = buffer.wait_for_space_until(BUFFER_BYTES, before).expect("the block does not fit");
        assert_eq!(buffer.wait_for_space_until(BUFFER_BYTES, wait_end), None);
        drop(first);
        assert_eq!(buffer.wait_for_space_until(BUFFER_BYTES, before), None);
    }
}
