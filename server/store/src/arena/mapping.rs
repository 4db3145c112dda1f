//! The arena's memory: a memfd that is mapped once. Clients on the same host can map the same bytes.
#![allow(unsafe_code)] // Mapping memory has no safe form; this file is the only one that does it.

use std::ffi::CStr;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::ptr::{self, NonNull};

use hearth_huge_pages::{HUGE_PAGE_BYTES, allocate_huge_pages};
use rustix::fs::{SealFlags, fcntl_add_seals};
use rustix::param::page_size;

const NAME: &CStr = c"hearth-arena";

/// A shared, writable mapping of a memfd, unmapped on drop.
pub(super) struct Mapping {
    base: NonNull<u8>,
    len_bytes: usize,
    /// `len_bytes`, rounded up to whole huge pages if `is_hugetlb`.
    mapped_bytes: usize,
    /// True if the memory consists of huge pages that the system has reserved.
    is_hugetlb: bool,
    /// Kept open, because clients that share the arena map it through this descriptor.
    memfd: OwnedFd,
}

// SAFETY: `Mapping` only returns addresses. The ownership of slots decides which thread may read or write
// there.
unsafe impl Send for Mapping {}
// SAFETY: as above.
unsafe impl Sync for Mapping {}

impl Mapping {
    /// Maps `len_bytes` of zeroed memory, in reserved huge pages if the system has enough. Other processes with the
    /// descriptor can neither truncate it nor write to it.
    pub(super) fn new(len_bytes: usize) -> io::Result<Self> {
        let mapping = Self::map_preferring_huge_pages(len_bytes)?;
        mapping.confine();
        let seals = SealFlags::SHRINK | SealFlags::GROW | SealFlags::FUTURE_WRITE;
        if let Err(error) = fcntl_add_seals(&mapping.memfd, seals) {
            tracing::debug!(%error, "the kernel does not seal the arena");
        }
        Ok(mapping)
    }

    /// Maps reserved huge pages, or else ordinary memory for which transparent huge pages are requested.
    fn map_preferring_huge_pages(len_bytes: usize) -> io::Result<Self> {
        let huge_bytes = len_bytes.next_multiple_of(HUGE_PAGE_BYTES);
        match Self::map(len_bytes, huge_bytes, libc::MFD_HUGETLB | libc::MFD_HUGE_2MB) {
            Ok(mapping) => Ok(mapping),
            Err(error) => {
                tracing::debug!(%error, "no reserved huge pages for the arena, using ordinary memory");
                let mapping = Self::map(len_bytes, len_bytes, 0)?;
                mapping.advise_huge();
                Ok(mapping)
            }
        }
    }

    pub(super) fn memfd(&self) -> BorrowedFd<'_> {
        self.memfd.as_fd()
    }

    pub(super) fn len_bytes(&self) -> usize {
        self.len_bytes
    }

    /// The address of a byte.
    pub(super) fn at(&self, offset: usize) -> *mut u8 {
        assert!(offset < self.len_bytes, "an address within the arena");
        self.base.as_ptr().wrapping_add(offset)
    }

    /// Creates a memfd of `mapped_bytes` with additional `flags` for memfd_create(2), and maps it. The arena uses only
    /// the first `len_bytes`; the rest fills the last huge page.
    fn map(len_bytes: usize, mapped_bytes: usize, flags: libc::c_uint) -> io::Result<Self> {
        let flags = libc::MFD_CLOEXEC | libc::MFD_ALLOW_SEALING | flags;
        // SAFETY: the name is a C string.
        let fd = unsafe { libc::memfd_create(NAME.as_ptr(), flags) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the call above created this descriptor, and nothing else owns it.
        let memfd = unsafe { OwnedFd::from_raw_fd(fd) };

        let size = libc::off_t::try_from(mapped_bytes).map_err(io::Error::other)?;
        // SAFETY: the descriptor is open; the call touches no memory.
        if unsafe { libc::ftruncate(memfd.as_raw_fd(), size) } != 0 {
            return Err(io::Error::last_os_error());
        }

        let base = Self::map_aligned(&memfd, mapped_bytes)?;
        let is_hugetlb = flags & libc::MFD_HUGETLB != 0;
        Ok(Self { base, len_bytes, mapped_bytes, is_hugetlb, memfd })
    }

    /// Maps `memfd` at an address that is a multiple of the huge page size, and returns that address. At any other
    /// address, the kernel would back the mapping with small pages.
    fn map_aligned(memfd: &OwnedFd, mapped_bytes: usize) -> io::Result<NonNull<u8>> {
        // An address range that is longer by one huge page contains an aligned range of the wanted length.
        let used_bytes = mapped_bytes.next_multiple_of(page_size());
        let reserved_bytes = used_bytes + HUGE_PAGE_BYTES;
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
        // SAFETY: a new mapping at an address of the kernel's choice overlaps nothing that exists.
        let reserved = unsafe { libc::mmap(ptr::null_mut(), reserved_bytes, libc::PROT_NONE, flags, -1, 0) };
        if reserved == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }

        let head_bytes = reserved.addr().next_multiple_of(HUGE_PAGE_BYTES) - reserved.addr();
        let base = reserved.wrapping_byte_add(head_bytes);
        let protection = libc::PROT_READ | libc::PROT_WRITE;
        let flags = libc::MAP_SHARED | libc::MAP_FIXED;
        // SAFETY: it replaces a part of the range that was reserved above, which has no references.
        let mapped = unsafe { libc::mmap(base, mapped_bytes, protection, flags, memfd.as_raw_fd(), 0) };
        // Read before another system call changes it.
        let error = io::Error::last_os_error();

        // Only the unused ends of the reserved range are unmapped. If the mapping failed, another thread may have mapped
        // a part of the range between them by now.
        let tail = base.wrapping_byte_add(used_bytes);
        let tail_bytes = reserved_bytes - head_bytes - used_bytes;
        for (unused, unused_bytes) in [(reserved, head_bytes), (tail, tail_bytes)] {
            if unused_bytes > 0 {
                // SAFETY: that part was reserved above, and nothing is mapped there.
                unsafe { libc::munmap(unused, unused_bytes) };
            }
        }

        if mapped == libc::MAP_FAILED {
            return Err(error);
        }
        NonNull::new(base.cast()).ok_or_else(|| io::Error::other("mapped at the null address"))
    }

    /// Allocates the pages in a byte range now, as [`allocate_huge_pages`] does.
    pub(super) fn prefault(&self, range: Range<usize>) -> io::Result<()> {
        assert!(range.end <= self.len_bytes, "a part of the arena");
        if self.is_hugetlb {
            // One call for each huge page, because other threads cannot change mappings during a call.
            for offset in range.step_by(HUGE_PAGE_BYTES) {
                self.advise(offset, page_size(), libc::MADV_POPULATE_WRITE)?;
            }
            return Ok(());
        }
        let start = NonNull::new(self.at(range.start)).expect("the mapping has an address");
        // SAFETY: `allocate_huge_pages` needs a part of a writable mapping, which the assertion has checked.
        unsafe { allocate_huge_pages(NonNull::slice_from_raw_parts(start, range.len())) }
    }

    /// Excludes the mapping from core files and child processes, because it has the blocks of all tenants (INV-TENANT).
    /// A forked child must therefore neither use nor drop the store.
    fn confine(&self) {
        for advice in [libc::MADV_DONTDUMP, libc::MADV_DONTFORK] {
            if let Err(error) = self.advise(0, self.mapped_bytes, advice) {
                tracing::warn!(%error, advice, "core files and children of this process may contain the arena");
            }
        }
    }

    /// Requests transparent huge pages for the whole mapping.
    fn advise_huge(&self) {
        if let Err(error) = self.advise(0, self.mapped_bytes, libc::MADV_HUGEPAGE) {
            tracing::debug!(%error, "the kernel does not back the arena with huge pages");
        }
    }

    /// Calls madvise for a range. The advice must not change its contents.
    fn advise(&self, offset: usize, len: usize, advice: libc::c_int) -> io::Result<()> {
        // SAFETY: the range is part of this mapping, and the advice does not change its contents.
        let status = unsafe { libc::madvise(self.at(offset).cast(), len, advice) };
        if status == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: the range was mapped by `map`. Only slots use it, and each slot keeps the arena and so this
        // mapping alive.
        unsafe { libc::munmap(self.base.as_ptr().cast(), self.mapped_bytes) };
    }
}
