//! The allocation of shared memory in transparent huge pages, for the arena and for staging memory.
//!
//! A NIC needs an entry in its tables for each page that is registered, and a drive one segment for each page of a transfer.
//! With small pages, a transfer of 1 MiB takes up to twice as long and twice the CPU time. Huge pages are also the fastest way
//! to allocate the memory.
//!
//! *Source*: `MADV_COLLAPSE` in madvise(2).
#![allow(unsafe_code)] // Advice about mapped memory has no safe form.

use std::io;
use std::ops::Range;
use std::ptr::NonNull;

use rustix::param::page_size;

/// The size of a huge page. The kernel can map one only if the address and the offset in the file are multiples of it.
pub const HUGE_PAGE_BYTES: usize = 2 << 20;
/// Page size from which pages are not collapsed into huge pages. A transparent huge page then has 512 MiB, which a running
/// host rarely has in one piece, and a transfer has few segments even without huge pages.
const LARGE_PAGE_BYTES: usize = 64 << 10;
/// Attempts for a page that the kernel reports as temporarily busy.
const ATTEMPTS_MAX: usize = 3;
/// After this many failures in a row, the host has no more huge pages. Each attempt may compact memory, which is slow.
const FAILURES_MAX: usize = 32;

/// Allocates the pages of `memory` now, as huge pages where the system permits it. The contents do not change, and other
/// threads may use the memory meanwhile. The pages come from the NUMA node of the calling thread.
///
/// # Errors
/// A part of the memory has small pages, or is allocated only on first use.
///
/// # Safety
/// `memory` is part of a writable mapping that exists during the call.
pub unsafe fn allocate_huge_pages(memory: NonNull<[u8]>) -> io::Result<()> {
    let advise = |address: usize, len_bytes: usize, advice: libc::c_int| {
        let start = memory.cast::<u8>().as_ptr().with_addr(address);
        // SAFETY: `madvise` needs mapped memory, which the caller guarantees. Neither advice changes its contents.
        let status = unsafe { libc::madvise(start.cast(), len_bytes, advice) };
        if status == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
    };
    let start = memory.addr().get();
    allocate_with(start..start + memory.len(), page_size(), advise)
}

/// Allocates the memory at `addresses` with calls of `advise`, which takes an address, a length and the advice.
///
/// Each call covers one huge page: the kernel ends a longer range at its first failure, and other threads cannot change
/// mappings during a call.
fn allocate_with(
    addresses: Range<usize>,
    page_bytes: usize,
    mut advise: impl FnMut(usize, usize, libc::c_int) -> io::Result<()>,
) -> io::Result<()> {
    let mut result = Ok(());
    let mut failure_count = 0;
    let first_page = addresses.start - addresses.start % HUGE_PAGE_BYTES;
    for page in (first_page..addresses.end).step_by(HUGE_PAGE_BYTES) {
        let start = page.max(addresses.start);
        let piece_bytes = addresses.end.min(page + HUGE_PAGE_BYTES) - start;
        if piece_bytes == HUGE_PAGE_BYTES && page_bytes < LARGE_PAGE_BYTES && failure_count < FAILURES_MAX {
            // The kernel builds a huge page only where a small page is present, and on the NUMA node of that page.
            advise(start, page_bytes, libc::MADV_POPULATE_WRITE)?;
            match retry_while_busy(|| advise(start, HUGE_PAGE_BYTES, libc::MADV_COLLAPSE)) {
                Ok(()) => failure_count = 0,
                Err(error) => {
                    failure_count += 1;
                    result = Err(error);
                }
            }
        }
        advise(start, piece_bytes, libc::MADV_POPULATE_WRITE)?;
    }
    result
}

/// Repeats a call that fails with `EAGAIN`, up to [`ATTEMPTS_MAX`] attempts in all.
fn retry_while_busy(mut call: impl FnMut() -> io::Result<()>) -> io::Result<()> {
    for _ in 1..ATTEMPTS_MAX {
        match call() {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            result => return result,
        }
    }
    call()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Allocates 100 huge pages and a rest at each end, on a kernel that fails with `errno_of(page, attempt)`. Returns the number of huge
    /// pages, the number of attempts, and whether the result is `Ok`.
    fn allocate(errno_of: fn(usize, usize) -> Option<i32>) -> (usize, usize, bool) {
        let addresses = 4_096..101 * HUGE_PAGE_BYTES + 8_192;
        let mut attempts = [0; 102];
        let mut populated_bytes = [0; 102];
        let mut huge_count = 0;
        let result = allocate_with(addresses.clone(), 4_096, |address, piece_bytes, advice| {
            let page = address / HUGE_PAGE_BYTES;
            if advice == libc::MADV_POPULATE_WRITE {
                populated_bytes[page] = piece_bytes;
                return Ok(());
            }
            attempts[page] += 1;
            if let Some(errno) = errno_of(page, attempts[page]) {
                return Err(io::Error::from_raw_os_error(errno));
            }
            huge_count += 1;
            Ok(())
        });
        assert_eq!(populated_bytes.iter().sum::<usize>(), addresses.len());
        (huge_count, attempts.iter().sum(), result.is_ok())
    }

    #[test]
    fn a_busy_page_is_tried_again() {
        assert_eq!(allocate(|_, attempt| (attempt == 1).then_some(libc::EAGAIN)), (100, 200, true));
    }

    #[test]
    fn a_failure_costs_only_its_own_page() {
        assert_eq!(allocate(|page, _| page.is_multiple_of(2).then_some(libc::ENOMEM)), (50, 100, false));
    }

    #[test]
    fn a_host_without_huge_pages_gets_small_ones_after_a_few_attempts() {
        assert_eq!(allocate(|_, _| Some(libc::ENOMEM)), (0, FAILURES_MAX, false));
    }
}
