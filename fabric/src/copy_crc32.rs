//! Wrappers for the [`hearth_crc32`] copies and checksums that count the bytes touched by a CPU.

use std::cell::RefCell;

use crate::drivers::counters::count_cpu_bytes;

/// Payload bytes that one system call reads.
pub(crate) const COPY_BUFFER_BYTES: usize = 256 << 10;

thread_local! {
    /// System calls read payloads into this buffer, from which [`copy`] takes them. Reading them into their destination and
    /// computing the checksum there takes longer, because no cache holds that memory (docs/internals/fabric.md).
    pub(crate) static COPY_BUFFER: RefCell<Box<[u8]>> = RefCell::new(vec![0; COPY_BUFFER_BYTES].into());
}

/// Copies `from` to `to`, which has the same length, and returns the checksum `crc32` extended by the copied bytes.
pub(crate) fn copy(crc32: u32, to: &mut [u8], from: &[u8]) -> u32 {
    count_cpu_bytes(from.len());
    hearth_crc32::copy(crc32, to, from)
}

/// Returns the checksum `crc32` extended by `bytes`.
pub(crate) fn checksum(crc32: u32, bytes: &[u8]) -> u32 {
    count_cpu_bytes(bytes.len());
    hearth_crc32::checksum(crc32, bytes)
}
