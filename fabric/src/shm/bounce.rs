//! Bounce buffers: shared memory into which a node copies the blocks that a client on its host reads.
//!
//! The arena holds blocks from all namespaces, so with TLS a client maps a bounce buffer instead (INV-TENANT). Each
//! connection has its own, separate from the client's staging memory, so that a late copy cannot reach engine memory.
//!
//! A page is charged to the process that first touched it, for as long as any process holds it. The client therefore fills
//! the pages, and then seals the buffer, after which it cannot free them. The node writes only to pages that have the
//! client's mark, because the kernel may drop an all-zero page. Bounce buffers thus cost a node no memory, and need no quota
//! (INV-LEAK).

use std::io;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_proto::limits::BLOCK_BYTES_MAX;
use parking_lot::Mutex;
use rustix::fs::{SealFlags, fcntl_add_seals, fcntl_get_seals};
use rustix::param::page_size;

use super::staging::{StagingBuf, StagingMemory};

/// Size of a buffer, into which every block fits.
const BUFFER_BYTES: usize = BLOCK_BYTES_MAX;
/// How long after the previous one a block waits for space. A client that reads returns a lease within milliseconds. One
/// that keeps its blocks in place receives further blocks through the socket.
const SPACE_WAIT: Duration = Duration::from_millis(50);
/// The byte with which a client fills its buffer.
const MARK: u8 = 1;
/// Bytes that one system call marks or checks.
const CHUNK_BYTES: usize = 256 << 10;

/// Allocates the pages of a new bounce buffer in the client, and seals the buffer. The call blocks the thread.
pub(super) fn mark_pages(buffer: BorrowedFd<'_>) -> io::Result<()> {
    let marks = vec![MARK; CHUNK_BYTES];
    for offset in (0..BUFFER_BYTES as u64).step_by(CHUNK_BYTES) {
        rustix::io::pwrite(buffer, &marks, offset)?;
    }
    Ok(fcntl_add_seals(buffer, SealFlags::FUTURE_WRITE)?)
}

/// The bounce buffer of one connection.
pub(super) struct BounceBuffer {
    memory: Arc<StagingMemory>,
    /// Length of the buffer's start whose pages are known to exist, in bytes.
    allocated_bytes: usize,
    /// When the last block has got its space.
    reserved_at: Option<Instant>,
}

/// The space of a block in a bounce buffer. It is free again when all clones were dropped.
#[derive(Clone)]
pub(super) struct BounceSpace {
    /// Offset in the buffer, in bytes.
    pub(super) offset: usize,
    bytes: Arc<Mutex<StagingBuf>>,
}

impl BounceSpace {
    /// Copies the block, which has the length of this space.
    pub(super) fn fill(&self, block: &[u8]) {
        let mut space = self.bytes.lock();
        if cfg!(target_arch = "x86_64") {
            // The checksum is not needed, but this copy bypasses the caches.
            hearth_crc32::copy(0, space.as_mut(), block);
        } else {
            space.as_mut().copy_from_slice(block);
        }
    }
}

impl BounceBuffer {
    pub(super) fn new() -> io::Result<Self> {
        let memory = StagingMemory::open_to_seals(BUFFER_BYTES)?;
        Ok(Self { memory, allocated_bytes: 0, reserved_at: None })
    }

    /// Returns the descriptor by which the client maps the buffer.
    pub(super) fn memfd(&self) -> BorrowedFd<'_> {
        self.memory.memfd()
    }

    /// Reserves space for a `len`-byte block. Returns `None` if the buffer has none, or if the client has not allocated those
    /// pages yet.
    pub(super) fn reserve(&mut self, len: usize) -> Option<BounceSpace> {
        let space = self.memory.try_allocate(len)?;
        let offset = self.memory.offset_of(space.as_ref()).expect("the space is a part of the buffer");
        let end = (offset + len).next_multiple_of(CHUNK_BYTES);
        if end > self.allocated_bytes {
            if !self.has_marks(self.allocated_bytes..end) {
                return None;
            }
            self.allocated_bytes = end;
        }

        self.reserved_at = Some(Instant::now());
        Some(BounceSpace { offset, bytes: Arc::new(Mutex::new(space)) })
    }

    /// Whether the client has sealed the buffer, and has marked each page in these whole chunks.
    fn has_marks(&self, offsets: Range<usize>) -> bool {
        // The seal is read first, because the client could free a page between the two checks otherwise.
        let is_sealed =
            fcntl_get_seals(self.memfd()).is_ok_and(|seals| seals.contains(SealFlags::FUTURE_WRITE));
        if !is_sealed {
            return false;
        }
        let mut chunk = vec![0; CHUNK_BYTES];
        for offset in offsets.step_by(CHUNK_BYTES) {
            // Unlike a read of the mapping, this call allocates no page.
            let is_read = rustix::io::pread(self.memfd(), &mut chunk[..], offset as u64) == Ok(CHUNK_BYTES);
            if !is_read || !chunk.iter().step_by(page_size()).all(|byte| *byte == MARK) {
                return false;
            }
        }
        true
    }

    /// Returns until when a block of `len` bytes should wait for space; `None` if it fits, or has waited long enough.
    pub(super) fn wait_for_space_until(&self, len: usize, now: Instant) -> Option<Instant> {
        let wait_end = self.reserved_at? + SPACE_WAIT;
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

    /// INV-LEAK
    #[test]
    fn a_client_cannot_make_the_node_allocate_pages() {
        let mut buffer = BounceBuffer::new().expect("there is memory");
        rustix::io::pwrite(buffer.memfd(), &[MARK; CHUNK_BYTES], 0).expect("it is not sealed");
        assert!(buffer.reserve(5).is_none(), "the client could still free the page");
        fcntl_add_seals(buffer.memfd(), SealFlags::FUTURE_WRITE).expect("it is open to seals");
        assert!(buffer.reserve(CHUNK_BYTES + 1).is_none());
        assert!(
            fstat(buffer.memfd()).expect("it is open").st_blocks <= 4_096,
            "at most the client's huge page"
        );
        // Reading allocates pages of zeros, which the client could drop again.
        assert!(
            buffer
                .memory
                .mapping()
                .bytes(0, 2 * CHUNK_BYTES)
                .expect("it is mapped")
                .ends_with(&[0; CHUNK_BYTES])
        );
        assert!(buffer.reserve(CHUNK_BYTES + 1).is_none());

        let mut buffer = BounceBuffer::new().expect("there is memory");
        mark_pages(buffer.memfd()).expect("there is memory");
        assert!(buffer.reserve(BUFFER_BYTES).is_some());
        let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        assert_eq!(fallocate(buffer.memfd(), hole, 0, BUFFER_BYTES as u64), Err(Errno::PERM));
        assert_eq!(rustix::fs::ftruncate(buffer.memfd(), 0), Err(Errno::PERM));
    }

    #[test]
    fn a_block_waits_for_space_only_while_the_client_makes_progress() {
        let mut buffer = BounceBuffer::new().expect("there is memory");
        mark_pages(buffer.memfd()).expect("there is memory");
        let before = Instant::now();
        let first = buffer.reserve(5).expect("the buffer is empty");
        assert_eq!(buffer.wait_for_space_until(100, before), None);
        let wait_end = buffer.wait_for_space_until(BUFFER_BYTES, before).expect("the block does not fit");
        assert_eq!(buffer.wait_for_space_until(BUFFER_BYTES, wait_end), None);
        drop(first);
        assert_eq!(buffer.wait_for_space_until(BUFFER_BYTES, before), None);
    }
}
