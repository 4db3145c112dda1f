//! Mappings of memory that is shared with another process.
#![allow(unsafe_code)] // Mapping memory is unsafe.

use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::ptr::{self, NonNull};
use std::{io, thread};

use hearth_huge_pages::HUGE_PAGE_BYTES;
use hearth_proto::limits::STAGING_BYTES_MAX;
use rustix::fs::{
    MemfdFlags, SealFlags, fcntl_add_seals, fcntl_get_seals, fstat, fstatfs, ftruncate, memfd_create,
};
use rustix::mm::{MapFlags, ProtFlags, mmap, mmap_anonymous, munmap};

use super::confinement::confine_pages;

/// Bytes unmapped per system call. The engine's `mmap` calls wait for that call, which removes up to 8,192 page table
/// entries. Unmapping a terabyte in one call would take seconds.
const UNMAP_PIECE_BYTES: usize = 16 * HUGE_PAGE_BYTES;
/// File system type of plain shared memory, which no full disk can affect. *Source*: `TMPFS_MAGIC` in linux/magic.h.
const TMPFS: i64 = 0x0102_1994;

/// A shared mapping of a memfd, unmapped on drop. It is in no core file and no child process.
pub(crate) struct Mapping {
    base: NonNull<u8>,
    len: usize,
    /// The process that has the mapping.
    process_id: u32,
}

// SAFETY: a mapping is an address and a length, which belong to no thread.
unsafe impl Send for Mapping {}
// SAFETY: shared references read the memory, or write to it under the conditions of `bytes_mut`.
unsafe impl Sync for Mapping {}

/// Verifies that shared memory is sealed against shrinking, because reading a mapping beyond the end of its file would
/// terminate this process. A node seals its arena against writes at the same time, so the check covers that seal too.
pub(super) fn check_sealed(memory: BorrowedFd<'_>) -> io::Result<()> {
    if fcntl_get_seals(memory)?.contains(SealFlags::SHRINK) {
        return Ok(());
    }
    Err(io::Error::new(io::ErrorKind::Unsupported, "the memory is not sealed, which needs Linux 5.1"))
}

impl Mapping {
    /// Creates `len` bytes of shared memory, and returns a writable mapping and the descriptor to send to another
    /// process. The memory is filled with zeros, and its pages are allocated when they are first used. `seals` are added to
    /// those that fix its size.
    pub(super) fn create(name: &str, len: usize, seals: SealFlags) -> io::Result<(Self, OwnedFd)> {
        let memory = memfd_create(name, MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
        ftruncate(&memory, len as u64)?;
        let mapping = Self::map(memory.as_fd(), len, ProtFlags::READ | ProtFlags::WRITE)?;
        // The other process maps only sealed memory: see `Mapping::from_client`.
        fcntl_add_seals(&memory, seals | SealFlags::SHRINK | SealFlags::GROW)?;
        Ok((mapping, memory))
    }

    /// Maps memory of another process for reading. That process must have sealed it.
    pub(super) fn read_only(memory: BorrowedFd<'_>) -> io::Result<Self> {
        check_sealed(memory)?;
        let len = usize::try_from(fstat(memory)?.st_size).map_err(io::Error::other)?;
        if len == 0 {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the node's memory is empty"));
        }
        Self::map(memory, len, ProtFlags::READ)
    }

    /// Maps a client's staging memory for reading. Returns `None` if a mapping is not safe: the client could shrink the
    /// memory during a read, it is not plain shared memory, or its size is out of bounds. The caller then reads it with
    /// system calls.
    ///
    /// # Errors
    /// Any system error. A descriptor that does not refer to shared memory, such as a pipe, is refused as well, because a
    /// read from it might block forever.
    pub(super) fn from_client(memory: BorrowedFd<'_>) -> io::Result<Option<Self>> {
        // Only shared memory has seals, so this call fails for every other kind of descriptor.
        let seals = fcntl_get_seals(memory)?;
        let len = usize::try_from(fstat(memory)?.st_size).map_err(io::Error::other)?;
        let is_stable = seals.contains(SealFlags::SHRINK) && fstatfs(memory)?.f_type as i64 == TMPFS;
        if !is_stable || !(1..=STAGING_BYTES_MAX).contains(&len) {
            return Ok(None);
        }
        Self::map(memory, len, ProtFlags::READ).map(Some)
    }

    /// Maps the first `len` bytes of `memory` as a shared mapping. Its address is a multiple of [`HUGE_PAGE_BYTES`], so
    /// that the kernel can use huge pages.
    fn map(memory: BorrowedFd<'_>, len: usize, protection: ProtFlags) -> io::Result<Self> {
        // `mmap` takes no alignment. A range that is one huge page too long contains an aligned one.
        let aligned_len = len.next_multiple_of(HUGE_PAGE_BYTES);
        let reserved_len = aligned_len + HUGE_PAGE_BYTES;
        let reserve_flags = MapFlags::PRIVATE | MapFlags::NORESERVE;
        // SAFETY: `mmap_anonymous` must not replace an existing mapping. The kernel chooses an unused address.
        let reserved =
            unsafe { mmap_anonymous(ptr::null_mut(), reserved_len, ProtFlags::empty(), reserve_flags) }?;

        let head_len = reserved.addr().next_multiple_of(HUGE_PAGE_BYTES) - reserved.addr();
        let base = reserved.wrapping_byte_add(head_len);
        // SAFETY: `mmap` with `FIXED` replaces what is mapped there: a part of the range reserved above, to which
        // nothing refers.
        let mapped = unsafe { mmap(base, len, protection, MapFlags::SHARED | MapFlags::FIXED, memory, 0) };

        // Only the reserved addresses before and behind the aligned range are released, also if `mmap` has failed:
        // another thread may then have mapped a part of the aligned range by now.
        let tail = base.wrapping_byte_add(aligned_len);
        let tail_len = reserved_len - head_len - aligned_len;
        for (unused, unused_len) in [(reserved, head_len), (tail, tail_len)] {
            if unused_len > 0 {
                // SAFETY: `munmap` needs a range without references. It was reserved above, and nothing is mapped there.
                unsafe { munmap(unused, unused_len) }?;
            }
        }

        let base = mapped?;
        let base = NonNull::new(base.cast()).ok_or_else(|| io::Error::other("mapped at the null address"))?;
        let mapping = Self { base, len, process_id: std::process::id() };
        // SAFETY: `confine_pages` needs memory that no child uses. The range was mapped or reserved above. A child has no
        // task that serves a connection, gets no staging memory from an inherited client, and unmaps nothing in `drop`.
        unsafe { confine_pages(mapping.base.as_ptr(), aligned_len) };
        Ok(mapping)
    }

    /// Returns the whole mapping, for a registration with a device.
    pub(crate) fn memory(&self) -> NonNull<[u8]> {
        NonNull::slice_from_raw_parts(self.base, self.len)
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns the offset of `bytes` in the mapping, if they lie in it.
    pub(super) fn offset_of(&self, bytes: &[u8]) -> Option<usize> {
        let offset = bytes.as_ptr().addr().checked_sub(self.base.as_ptr().addr())?;
        if self.contains(offset, bytes.len()) { Some(offset) } else { None }
    }

    /// Returns the `len` bytes at `offset`, or `None` if they exceed the mapping.
    ///
    /// The other process can change these bytes. The caller needs a guarantee, such as a lease, that it does not while
    /// they are in use.
    pub(super) fn bytes(&self, offset: usize, len: usize) -> Option<&[u8]> {
        if !self.contains(offset, len) {
            return None;
        }
        // SAFETY: `from_raw_parts` needs valid memory that does not change. The range lies in the mapping, which exists
        // as long as `self` and which the other process cannot shrink. A lease, or the owner of a staging buffer,
        // guarantees that the bytes do not change.
        Some(unsafe { std::slice::from_raw_parts(self.base.as_ptr().wrapping_add(offset), len) })
    }

    /// Returns bytes of the mapping for writing.
    ///
    /// # Safety
    /// The mapping is writable, and nothing else in this process refers to the range.
    #[allow(clippy::mut_from_ref)] // The caller guarantees exclusive access.
    pub(super) unsafe fn bytes_mut(&self, offset: usize, len: usize) -> Option<&mut [u8]> {
        if !self.contains(offset, len) {
            return None;
        }
        // SAFETY: `from_raw_parts_mut` needs valid memory without another reference. The range lies in the mapping,
        // which exists as long as `self`, and the caller guarantees the rest.
        Some(unsafe { std::slice::from_raw_parts_mut(self.base.as_ptr().wrapping_add(offset), len) })
    }

    /// Whether the mapping has `len` bytes at `offset`.
    pub(super) fn contains(&self, offset: usize, len: usize) -> bool {
        offset.checked_add(len).is_some_and(|end| end <= self.len)
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // In a forked child, other memory may have these addresses by now.
        if self.process_id != std::process::id() {
            return;
        }
        let start = self.base.as_ptr().expose_provenance();
        let end = start + self.len.next_multiple_of(HUGE_PAGE_BYTES);
        // SAFETY: `unmap_in_pieces` needs a mapped range without references. `map` has mapped or reserved it, all
        // references have borrowed `self`, and only one of the two calls below runs this closure.
        let unmap = move || unsafe { unmap_in_pieces(start..end) };

        // Large memory is unmapped on a separate thread. The last process that unmaps a stopped node's arena also frees its
        // pages, which is slow, and this thread may be the one that completes loads.
        let is_large = self.len > STAGING_BYTES_MAX;
        if is_large {
            let spawned = thread::Builder::new().name("hearth-unmap".to_owned()).spawn(unmap);
            if spawned.is_ok() {
                return;
            }
        }
        unmap();
    }
}

/// Unmaps a range of addresses with one system call for each [`UNMAP_PIECE_BYTES`].
///
/// # Safety
/// The range is mapped or reserved, and nothing refers to it.
unsafe fn unmap_in_pieces(addresses: Range<usize>) {
    let end = addresses.end;
    for address in addresses.step_by(UNMAP_PIECE_BYTES) {
        let len = UNMAP_PIECE_BYTES.min(end - address);
        // SAFETY: `munmap` needs a range without references, which the caller guarantees.
        let unmapped = unsafe { munmap(ptr::with_exposed_provenance_mut(address), len) };
        debug_assert!(unmapped.is_ok(), "a range that was mapped can be unmapped");
    }
}
