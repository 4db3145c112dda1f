//! The copies and checksums of [`hearth_crc32`], counted as bytes that a CPU has touched.

use crate::drivers::counters::count_cpu_bytes;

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
