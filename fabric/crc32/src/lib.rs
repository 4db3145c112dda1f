//! Copies bytes and computes their crc32 in one pass, so that a block in shared memory is read once instead of twice.
//!
//! The checksum matches [`crc32fast`] and uses the same method: carry-less multiplication folds the data that was read, and
//! the next data is added. Each iteration folds 128 bytes while it copies them. The checksum therefore costs no time if the
//! copy is limited by memory bandwidth. Processors without carry-less multiplication copy and checksum one piece after the
//! other.
//!
//! This is a separate crate, so that the dev profile can optimise it without the rest of the fabric.
//!
//! *Source*: "Fast CRC Computation for Generic Polynomials Using PCLMULQDQ Instruction", Intel, 2009.
#![allow(unsafe_code)] // Calls functions that need certain processor features.

/// Bytes that are copied before their checksum is computed, where one pass cannot do both. They fit into the nearest
/// caches.
const PIECE_BYTES: usize = 16 << 10;

/// Minimum length at which a copy bypasses the caches. Such a copy ends with a fence, which costs more than a shorter copy
/// would save.
const BYPASS_BYTES_MIN: usize = 4 << 10;

/// Copies `from` to `to`, which has the same length, and returns the checksum `crc32` extended by the copied bytes. Pass
/// zero as `crc32` for the first bytes of a block.
///
/// The copy may not be in any CPU cache afterwards. Its next reader is usually a GPU, a NIC or a drive.
pub fn copy(crc32: u32, to: &mut [u8], from: &[u8]) -> u32 {
    assert_eq!(to.len(), from.len(), "the source and the destination of a copy have the same length");
    if to.len() < BYPASS_BYTES_MIN {
        return copy_by_pieces(crc32, to, from);
    }
    #[cfg(target_arch = "x86_64")]
    if folding::wide::is_supported() {
        // SAFETY: `copy` needs the processor features that it was compiled for. `is_supported` has checked them.
        return unsafe { folding::wide::copy(crc32, to, from) };
    } else if folding::narrow::is_supported() {
        // SAFETY: `copy` needs the processor features that it was compiled for. `is_supported` has checked them.
        return unsafe { folding::narrow::copy(crc32, to, from) };
    }
    copy_by_pieces(crc32, to, from)
}

/// Returns the checksum `crc32` extended by `bytes`. Pass zero as `crc32` for the first bytes of a block. Where possible the
/// bytes are prefetched, because they may not be in any CPU cache.
pub fn checksum(crc32: u32, bytes: &[u8]) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if folding::wide::is_supported() {
        // SAFETY: `checksum` needs the processor features that it was compiled for. `is_supported` has checked them.
        return unsafe { folding::wide::checksum(crc32, bytes) };
    } else if folding::narrow::is_supported() {
        // SAFETY: `checksum` needs the processor features that it was compiled for. `is_supported` has checked them.
        return unsafe { folding::narrow::checksum(crc32, bytes) };
    }
    let mut hasher = crc32fast::Hasher::new_with_initial(crc32);
    hasher.update(bytes);
    hasher.finalize()
}

/// Implements [`copy`] for any processor: it copies a piece, and computes the checksum of the copy while that is cached.
fn copy_by_pieces(crc32: u32, to: &mut [u8], from: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(crc32);
    for (to, from) in to.chunks_mut(PIECE_BYTES).zip(from.chunks(PIECE_BYTES)) {
        to.copy_from_slice(from);
        hasher.update(to);
    }
    hasher.finalize()
}

#[cfg(target_arch = "x86_64")]
mod folding;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    type CopyFn = fn(u32, &mut [u8], &[u8]) -> u32;

    proptest! {
        #[test]
        fn every_implementation_copies_and_checksums(
            from in proptest::collection::vec(any::<u8>(), 0..3 * PIECE_BYTES),
            skip in 0_usize..64,
            target_offset in 0_usize..128,
        ) {
            let (before, from) = from.split_at(skip.min(from.len()));
            let mut whole = crc32fast::Hasher::new();
            whole.update(before);
            whole.update(from);
            let whole = whole.finalize();
            prop_assert_eq!(checksum(crc32fast::hash(before), from), whole);
            #[cfg_attr(not(target_arch = "x86_64"), expect(unused_mut))]
            let mut implementations: Vec<CopyFn> = vec![copy, copy_by_pieces];
            #[cfg(target_arch = "x86_64")]
            if folding::narrow::is_supported() {
                // SAFETY: `copy` needs the processor features that it was compiled for. `is_supported` has checked
                // them.
                implementations.push(|crc32, to, from| unsafe { folding::narrow::copy(crc32, to, from) });
            }
            for copy in implementations {
                let margin = vec![0; target_offset];
                let mut memory = vec![0; from.len() + 2 * target_offset];
                let to = &mut memory[target_offset..][..from.len()];
                prop_assert_eq!(copy(crc32fast::hash(before), to, from), whole);
                prop_assert_eq!(memory, [&margin, from, &margin].concat());
            }
        }
    }
}
