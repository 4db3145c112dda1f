//! Slab growth rules.
//!
//! A slab leaves free space on its file system for the store index and the Raft log, which are usually on the same file
//! system. Without free space they accept no changes, and the node would lose more than one extent's blocks. After growth is
//! refused, the slab keeps its size for a while.

use std::io;

use super::device::{Device, FileSystemSpace};

/// The slab leaves 1/N of its file system free for metadata, where N is this value. An index entry takes about 120 bytes, so
/// the reserve holds the index for a disk full of 16 KiB blocks.
const METADATA_RESERVE_DIVISOR: u64 = 128;
/// Minimum free space that the slab leaves: for the longest write-ahead logs of both databases, for flushing
/// them, and for a compaction.
const METADATA_RESERVE_BYTES: u64 = 512 << 20;
/// Smallest free space that the slab leaves on a small file system, where a quarter of the size is less than
/// [`METADATA_RESERVE_BYTES`].
const METADATA_RESERVE_BYTES_MIN: u64 = 64 << 20;
/// Pause after growing a slab failed, before the next attempt. Without it, every write to a full file system would repeat
/// the failing system calls.
pub(crate) const GROWTH_RETRY_MS: u64 = 5_000;

const _: () = assert!(METADATA_RESERVE_BYTES_MIN <= METADATA_RESERVE_BYTES);

/// Decides when growth may be tried. Times are microseconds on the store's clock.
#[derive(Default)]
pub(crate) struct GrowthBackoff {
    is_refused: bool,
    next_try_us: u64,
}

/// Why the slab did not grow.
#[derive(Debug, thiserror::Error)]
pub(crate) enum GrowthError {
    #[error(
        "{free_bytes} bytes are free, but an extent takes {extent_bytes} and metadata needs {reserve_bytes}"
    )]
    Reserve { free_bytes: u64, extent_bytes: u64, reserve_bytes: u64 },
    #[error(transparent)]
    Device(#[from] io::Error),
}

impl GrowthBackoff {
    pub(crate) fn may_try(&self, now_us: u64) -> bool {
        now_us >= self.next_try_us
    }

    /// Records that the slab could not grow, and postpones the next attempt by [`GROWTH_RETRY_MS`]. Returns true for the
    /// first refusal since the slab last grew, so that the caller logs it only once.
    pub(crate) fn record_refusal(&mut self, now_us: u64) -> bool {
        self.next_try_us = now_us.saturating_add(GROWTH_RETRY_MS * 1_000);
        let is_first_refusal = !self.is_refused;
        self.is_refused = true;
        is_first_refusal
    }

    /// Records that the slab grew. Returns true if the previous attempt was refused, so that the caller logs the recovery.
    pub(crate) fn record_success(&mut self) -> bool {
        self.next_try_us = 0;
        let was_refused = self.is_refused;
        self.is_refused = false;
        was_refused
    }
}

/// Lengthens `device` to `len_bytes`, which adds `extent_bytes` to it. Refuses if its file system would then have less
/// free space than [`reserve_bytes`].
pub(crate) fn lengthen(device: &dyn Device, len_bytes: u64, extent_bytes: u64) -> Result<(), GrowthError> {
    if let Some(FileSystemSpace { free_bytes, total_bytes }) = device.space()? {
        let reserve_bytes = reserve_bytes(total_bytes);
        if free_bytes < extent_bytes.saturating_add(reserve_bytes) {
            return Err(GrowthError::Reserve { free_bytes, extent_bytes, reserve_bytes });
        }
    }
    device.allocate(len_bytes)?;
    Ok(())
}

/// Returns the bytes that slabs leave free on a file system with `total_bytes`, for the index and the Raft log. That is a
/// quarter of a small file system, [`METADATA_RESERVE_BYTES`] of a medium one, and a fixed fraction of a large one.
pub(crate) fn reserve_bytes(total_bytes: u64) -> u64 {
    let base_reserve_bytes = (total_bytes / 4).clamp(METADATA_RESERVE_BYTES_MIN, METADATA_RESERVE_BYTES);
    base_reserve_bytes.max(total_bytes / METADATA_RESERVE_DIVISOR)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_follows_the_size_of_the_file_system() {
        const MIB: u64 = 1 << 20;
        for (total_mib, reserve_mib) in
            [(100, 64), (400, 100), (2_048, 512), (65_536, 512), (131_072, 1_024), (4 << 20, 32_768)]
        {
            assert_eq!(reserve_bytes(total_mib * MIB), reserve_mib * MIB, "of {total_mib} MiB");
        }
    }

    #[test]
    fn growth_is_retried_at_a_bounded_rate() {
        let mut growth = GrowthBackoff::default();
        let pause_us = GROWTH_RETRY_MS * 1_000;
        assert!(growth.may_try(0));
        assert!(growth.record_refusal(10));
        assert!(!growth.may_try(10 + pause_us - 1));
        assert!(growth.may_try(10 + pause_us));
        assert!(!growth.record_refusal(10 + pause_us), "only the first refusal in a row is reported");
        assert!(!growth.may_try(10 + pause_us));
        assert!(growth.record_success());
        assert!(growth.may_try(11 + pause_us));
        assert!(!growth.record_success(), "only growth after a refusal is reported");
        assert!(growth.record_refusal(12 + pause_us));
    }
}
