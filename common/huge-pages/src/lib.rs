//! Allocates shared memory in transparent huge pages, for the arena and for staging memory.
//!
//! A NIC needs one table entry per registered page, and a drive needs one segment per page in a transfer. With small pages, a
//! 1 MiB transfer takes up to twice as long and twice the CPU time. Huge pages are also the fastest way to allocate the
//! memory.
//!
//! *Source*: `MADV_COLLAPSE` in madvise(2).
#![allow(unsafe_code)] // Advice about mapped memory has no safe form.

use std::io;
use std::ops::Range;
use std::ptr::NonNull;

use rustix::param::page_size;

/// The huge page size. The kernel can map a huge page only if the address and the file offset are multiples of this size.
pub const HUGE_PAGE_BYTES: usize = 2 << 20;
/// Page size from which pages are not collapsed into huge pages. A transparent huge page then has 512 MiB, which a running
/// host rarely has in one piece, and a transfer has few segments even without huge pages.
const LARGE_PAGE_BYTES: usize = 64 << 10;
/// Bytes collapsed per call. Each call interrupts every processor on the host to drain its page lists.
const BATCH_BYTES: usize = 1 << 30;
/// Attempts for a page that the kernel reports as temporarily busy.
const ATTEMPTS_MAX: usize = 3;
/// After this many failures in a row, the host has no more huge pages. Each attempt may compact memory, which is slow.
const FAILURES_MAX: usize = 32;

/// Allocates the pages of `memory` now, as huge pages where the system permits it. The contents do not change, and other
/// threads may use the memory meanwhile. The pages come from the calling thread's NUMA node.
///
/// # Errors
/// Part of the memory has small pages, or is allocated only on first use.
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
fn allocate_with(
    addresses: Range<usize>,
    page_bytes: usize,
    mut advise: impl FnMut(usize, usize, libc::c_int) -> io::Result<()>,
) -> io::Result<()> {
    let whole_pages_end = addresses.end - addresses.end % HUGE_PAGE_BYTES;
    let whole_pages = addresses.start.next_multiple_of(HUGE_PAGE_BYTES)..whole_pages_end;
    let result =
        if page_bytes < LARGE_PAGE_BYTES { collapse(whole_pages, page_bytes, &mut advise) } else { Ok(()) };

    // The rest gets small pages. Each call is short, because other threads cannot change mappings during it.
    for start in addresses.clone().step_by(HUGE_PAGE_BYTES) {
        advise(start, HUGE_PAGE_BYTES.min(addresses.end - start), libc::MADV_POPULATE_WRITE)?;
    }
    result
}

/// Builds the huge pages at `addresses` in batches. The kernel skips a busy page, and stops a batch at a page that it cannot
/// allocate, so a failed batch is retried page by page.
fn collapse(
    addresses: Range<usize>,
    page_bytes: usize,
    advise: &mut impl FnMut(usize, usize, libc::c_int) -> io::Result<()>,
) -> io::Result<()> {
    let mut result = Ok(());
    for start in addresses.clone().step_by(BATCH_BYTES) {
        let batch = start..addresses.end.min(start + BATCH_BYTES);
        // The kernel builds a huge page only where a small page is present, and on the NUMA node of that page.
        for page in batch.clone().step_by(HUGE_PAGE_BYTES) {
            advise(page, page_bytes, libc::MADV_POPULATE_WRITE)?;
        }
        if advise(start, batch.len(), libc::MADV_COLLAPSE).is_ok() {
            continue;
        }

        let mut failure_count = 0;
        for page in batch.step_by(HUGE_PAGE_BYTES) {
            let Err(error) = retry_while_busy(|| advise(page, HUGE_PAGE_BYTES, libc::MADV_COLLAPSE)) else {
                failure_count = 0;
                continue;
            };
            failure_count += 1;
            if failure_count == FAILURES_MAX {
                return Err(error);
            }
            result = Err(error);
        }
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
    use std::collections::BTreeSet;

    use super::*;

    /// Allocates two batches and a rest at each end, on a kernel that fails with `errno_of(page, attempt)`. Returns the number
    /// of huge pages, the number of calls that collapse, and whether the result is `Ok`.
    fn allocate(errno_of: fn(usize, usize) -> Option<i32>) -> (usize, usize, bool) {
        let addresses = 4_096..HUGE_PAGE_BYTES + 2 * BATCH_BYTES + 8_192;
        let mut attempts = vec![0; addresses.end / HUGE_PAGE_BYTES];
        let mut huge_pages = BTreeSet::new();
        let mut call_count = 0;
        let mut populated_end = addresses.start;
        let result = allocate_with(addresses.clone(), 4_096, |address, len_bytes, advice| {
            if advice == libc::MADV_POPULATE_WRITE {
                if address == populated_end {
                    populated_end += len_bytes;
                }
                return Ok(());
            }
            call_count += 1;
            for page in (address..address + len_bytes).step_by(HUGE_PAGE_BYTES) {
                let number = page / HUGE_PAGE_BYTES;
                attempts[number] += 1;
                if let Some(errno) = errno_of(number, attempts[number]) {
                    return Err(io::Error::from_raw_os_error(errno));
                }
                huge_pages.insert(number);
            }
            Ok(())
        });
        assert_eq!(populated_end, addresses.end);
        (huge_pages.len(), call_count, result.is_ok())
    }

    #[test]
    fn a_batch_takes_one_call() {
        assert_eq!(allocate(|_, _| None), (1_024, 2, true));
    }

    #[test]
    fn a_busy_page_is_tried_again() {
        let result = allocate(|page, attempt| (page == 7 && attempt <= 2).then_some(libc::EAGAIN));
        assert_eq!(result, (1_024, 2 + 512 + 1, true));
    }

    #[test]
    fn a_failure_costs_only_its_own_page() {
        assert_eq!(
            allocate(|page, _| page.is_multiple_of(2).then_some(libc::ENOMEM)),
            (512, 2 + 1_024, false)
        );
    }

    #[test]
    fn a_host_without_huge_pages_gets_small_ones_after_a_few_attempts() {
        assert_eq!(allocate(|_, _| Some(libc::ENOMEM)), (0, 1 + FAILURES_MAX, false));
    }
}
