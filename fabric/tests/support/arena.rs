//! Memory for blocks that clients on this host can map, like the arena of a node.
#![allow(unsafe_code)] // Mapping memory is unsafe.

use std::os::fd::{AsFd, OwnedFd};
use std::ptr::{self, NonNull};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use hearth_fabric::Arena;
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, ftruncate, memfd_create};
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};

/// More than any test stores. Pages are allocated when they are used.
pub const ARENA_BYTES: usize = 1 << 30;

pub struct TestArena {
    memory: Arc<Memory>,
    used: AtomicUsize,
}

struct Memory {
    memfd: OwnedFd,
    base: NonNull<u8>,
    len: usize,
}

// SAFETY: the memory belongs to no thread.
unsafe impl Send for Memory {}
// SAFETY: each range is written by one call of `copy_in`, and read only after that.
unsafe impl Sync for Memory {}

/// A block in the arena; its bytes never change.
struct ArenaBytes {
    memory: Arc<Memory>,
    offset: usize,
    len: usize,
}

impl TestArena {
    pub fn new(len: usize) -> Self {
        let memfd = memfd_create("test-arena", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)
            .expect("there are descriptors");
        ftruncate(&memfd, len as u64).expect("the file can have any size");
        let (protection, flags) = (ProtFlags::READ | ProtFlags::WRITE, MapFlags::SHARED);
        // SAFETY: `mmap` must not replace an existing mapping. The kernel chooses an unused address.
        let base = unsafe { mmap(ptr::null_mut(), len, protection, flags, &memfd, 0) };
        let base = NonNull::new(base.expect("memory can be mapped").cast()).expect("not at zero");
        fcntl_add_seals(&memfd, SealFlags::SHRINK | SealFlags::FUTURE_WRITE).expect("the kernel seals");
        Self { memory: Arc::new(Memory { memfd, base, len }), used: AtomicUsize::new(0) }
    }

    /// Copies a block into the arena, where it stays.
    pub fn copy_in(&self, bytes: &[u8]) -> Bytes {
        let offset = self.used.fetch_add(bytes.len().next_multiple_of(64), Ordering::Relaxed);
        assert!(offset + bytes.len() <= self.memory.len, "a test stores less than its arena");
        let to = self.memory.base.as_ptr().wrapping_add(offset);
        // SAFETY: `copy_nonoverlapping` needs a valid target that does not overlap the source. The range is within the
        // mapping, and no other call gets it.
        unsafe { ptr::copy_nonoverlapping(bytes.as_ptr(), to, bytes.len()) };
        Bytes::from_owner(ArenaBytes { memory: Arc::clone(&self.memory), offset, len: bytes.len() })
    }

    pub fn shared(&self) -> Arena<'_> {
        let address = self.memory.base.as_ptr().addr();
        Arena { memfd: self.memory.memfd.as_fd(), address, len: self.memory.len }
    }
}

impl AsRef<[u8]> for ArenaBytes {
    fn as_ref(&self) -> &[u8] {
        let from = self.memory.base.as_ptr().wrapping_add(self.offset);
        // SAFETY: `from_raw_parts` needs valid memory that does not change. `copy_in` has written the range, and
        // nothing writes there again.
        unsafe { std::slice::from_raw_parts(from, self.len) }
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        // SAFETY: `munmap` needs a range without references. `new` has mapped it, and every block in it keeps this
        // value.
        unsafe { munmap(self.base.as_ptr().cast(), self.len) }.expect("it was mapped");
    }
}
