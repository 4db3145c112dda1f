//! Memory prefetching into the CPU cache.

use hearth_proto::prefetch_address;

/// Length of a cache line.
const LINE_BYTES: usize = 64;

/// Prefetches the cache lines from an address on. This is only a hint: it does not wait, and any address is
/// safe.
pub(crate) fn prefetch(address: usize, lines: usize) {
    for line in 0..lines {
        prefetch_address(address.wrapping_add(line * LINE_BYTES));
    }
}
