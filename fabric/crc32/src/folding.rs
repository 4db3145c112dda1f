//! Copy and crc32 for processors with carry-less multiplication, using 32-byte or 16-byte vectors.

use std::hint::black_box;

use crate::copy_by_pieces;

/// Bytes that one iteration copies and folds.
const STEP_BYTES: usize = 128;
const CACHE_LINE_BYTES: usize = 64;
/// How far ahead of the copy the source is prefetched.
const PREFETCH_DISTANCE_BYTES: usize = 2_048;
/// The generator polynomial of crc32, without its highest term.
const POLYNOMIAL: u32 = 0x04C1_1DB7;
/// Factor that shifts the lower 8 bytes of a remainder forward by one step.
const FOLD_FACTOR_LOW: i64 = power(8 * STEP_BYTES + 32);
/// Factor that shifts the upper 8 bytes of a remainder forward by one step.
const FOLD_FACTOR_HIGH: i64 = power(8 * STEP_BYTES - 32);

/// Returns x to the power of `exponent`, modulo the crc32 polynomial. Multiplying by this factor moves a remainder
/// forward in the message. The bits are reversed and shifted by one, as the carry-less multiplication of a bit-reflected
/// CRC needs.
const fn power(mut exponent: usize) -> i64 {
    let mut remainder: u32 = 1;
    while exponent > 0 {
        let carry = remainder >> 31 != 0;
        remainder <<= 1;
        if carry {
            remainder ^= POLYNOMIAL;
        }
        exponent -= 1;
    }
    (remainder.reverse_bits() as i64) << 1
}

/// Defines `copy` and `checksum` for processors with these features. They use `Lane`, `load`, `store`, `fold` and `words` of the
/// surrounding module.
///
/// One remainder in each lane stands for all bytes so far. Each step folds the remainders forward and adds its bytes.
macro_rules! copy {
    ($($feature:tt),+) => {
        pub(crate) fn is_supported() -> bool {
            $(std::arch::is_x86_feature_detected!($feature))&&+
        }

        /// Copies `from` to `to`, which has the same length, and returns `crc32` extended by these bytes.
        ///
        /// The stores bypass the caches. An ordinary store first reads its cache line from memory, which halves the rate.
        $(#[target_feature(enable = $feature)])+
        pub(crate) fn copy(crc32: u32, to: &mut [u8], from: &[u8]) -> u32 {
            let head_len = to.len().min(to.as_ptr().addr().wrapping_neg() % CACHE_LINE_BYTES);
            let (head, to) = to.split_at_mut(head_len);
            let crc32 = copy_by_pieces(crc32, head, &from[..head_len]);

            let (steps, rest) = from[head_len..].as_chunks::<STEP_BYTES>();
            let (targets, last_target) = to.as_chunks_mut::<STEP_BYTES>();
            last_target.copy_from_slice(rest);

            let mut remainders = None;
            for (target, step) in targets.iter_mut().zip(steps) {
                prefetch(step);
                // The source is read once, because another process may change it between two reads.
                let step = black_box(*step);
                for (index, lane) in lanes(&step).into_iter().enumerate() {
                    let address = target.as_mut_ptr().cast::<Lane>().wrapping_add(index);
                    // SAFETY: `store` needs a writable and aligned lane, and a fence before any other access to it. The lane
                    // is a part of `target`, which starts at a cache line, and the fence follows the loop.
                    unsafe { store(address, lane) };
                }
                remainders = Some(add_step(remainders, crc32, &step));
            }
            _mm_sfence();
            finish(remainders, crc32, last_target)
        }

        /// Returns `crc32` extended by `bytes`.
        $(#[target_feature(enable = $feature)])+
        pub(crate) fn checksum(crc32: u32, bytes: &[u8]) -> u32 {
            let (steps, rest) = bytes.as_chunks::<STEP_BYTES>();
            let mut remainders = None;
            for step in steps {
                prefetch(step);
                remainders = Some(add_step(remainders, crc32, step));
            }
            finish(remainders, crc32, rest)
        }

        /// Prefetches the step that lies [`PREFETCH_DISTANCE_BYTES`] after this one.
        #[inline]
        $(#[target_feature(enable = $feature)])+
        fn prefetch(step: &[u8; STEP_BYTES]) {
            for line in (0..STEP_BYTES).step_by(CACHE_LINE_BYTES) {
                // The address may lie beyond the input, because a prefetch never faults.
                let address = step.as_ptr().wrapping_add(PREFETCH_DISTANCE_BYTES + line);
                _mm_prefetch::<_MM_HINT_T0>(address.cast());
            }
        }

        /// Adds the next `step` of the input to the running remainders, and returns the new remainders. They are `None`
        /// before the first step, which starts from `crc32`, the checksum of the bytes before the input.
        #[inline]
        $(#[target_feature(enable = $feature)])+
        fn add_step(
            remainders: Option<[Lane; LANES]>,
            crc32: u32,
            step: &[u8; STEP_BYTES],
        ) -> [Lane; LANES] {
            let Some(mut remainders) = remainders else {
                // The checksum of the preceding bytes is added to the first four bytes. A crc32 starts and ends with all bits
                // inverted.
                let mut first = *step;
                for (byte, crc32_byte) in first.iter_mut().zip((!crc32).to_le_bytes()) {
                    *byte ^= crc32_byte;
                }
                return lanes(&first);
            };
            let next = lanes(step);
            for lane in 0..LANES {
                remainders[lane] = fold(remainders[lane], next[lane]);
            }
            remainders
        }

        /// Reduces the remainders of all whole steps to a crc32, and extends it by `rest`, the bytes after the last step.
        /// `crc32` is the checksum of the bytes before the input.
        $(#[target_feature(enable = $feature)])+
        fn finish(remainders: Option<[Lane; LANES]>, crc32: u32, rest: &[u8]) -> u32 {
            let mut hasher = match remainders {
                // The remainders have the same checksum as the bytes that they replace, and contain `crc32` already.
                // They are therefore hashed like data, from a state of zero, which is `!0` before the inversion.
                Some(remainders) => {
                    let mut hasher = crc32fast::Hasher::new_with_initial(!0);
                    for remainder in remainders {
                        for word in words(remainder) {
                            hasher.update(&word.to_le_bytes());
                        }
                    }
                    hasher
                }
                // The input was shorter than one step.
                None => crc32fast::Hasher::new_with_initial(crc32),
            };
            hasher.update(rest);
            hasher.finalize()
        }

        /// Loads the bytes of a step into vectors.
        #[inline]
        $(#[target_feature(enable = $feature)])+
        fn lanes(step: &[u8; STEP_BYTES]) -> [Lane; LANES] {
            let (lanes, _) = step.as_chunks::<{ STEP_BYTES / LANES }>();
            let mut loaded = [load(&lanes[0]); LANES];
            for lane in 1..LANES {
                loaded[lane] = load(&lanes[lane]);
            }
            loaded
        }
    };
}

/// The implementation with vectors of 32 bytes.
pub(super) mod wide {
    use std::arch::x86_64::{
        __m256i, _MM_HINT_T0, _mm_prefetch, _mm_sfence, _mm256_clmulepi64_epi128, _mm256_extract_epi64,
        _mm256_set_epi64x, _mm256_stream_si256 as store, _mm256_xor_si256,
    };

    use super::{
        CACHE_LINE_BYTES, FOLD_FACTOR_HIGH, FOLD_FACTOR_LOW, PREFETCH_DISTANCE_BYTES, STEP_BYTES, black_box,
        copy_by_pieces,
    };

    type Lane = __m256i;
    const LANES: usize = 4;

    copy!("avx2", "pclmulqdq", "vpclmulqdq");

    #[inline]
    #[target_feature(enable = "avx2")]
    fn load(lane: &[u8; 32]) -> Lane {
        let (words, _) = lane.as_chunks::<8>();
        _mm256_set_epi64x(
            i64::from_le_bytes(words[3]),
            i64::from_le_bytes(words[2]),
            i64::from_le_bytes(words[1]),
            i64::from_le_bytes(words[0]),
        )
    }

    /// Folds a remainder forward by one step and adds the bytes at that place.
    #[inline]
    #[target_feature(enable = "avx2,pclmulqdq,vpclmulqdq")]
    fn fold(remainder: Lane, next: Lane) -> Lane {
        let forward = _mm256_set_epi64x(FOLD_FACTOR_HIGH, FOLD_FACTOR_LOW, FOLD_FACTOR_HIGH, FOLD_FACTOR_LOW);
        let low = _mm256_clmulepi64_epi128::<0x00>(remainder, forward);
        let high = _mm256_clmulepi64_epi128::<0x11>(remainder, forward);
        _mm256_xor_si256(_mm256_xor_si256(low, high), next)
    }

    /// Splits a vector into its 64-bit words, the lowest first.
    #[inline]
    #[target_feature(enable = "avx2")]
    fn words(remainder: Lane) -> [i64; 4] {
        [
            _mm256_extract_epi64::<0>(remainder),
            _mm256_extract_epi64::<1>(remainder),
            _mm256_extract_epi64::<2>(remainder),
            _mm256_extract_epi64::<3>(remainder),
        ]
    }
}

/// The implementation with vectors of 16 bytes.
pub(super) mod narrow {
    use std::arch::x86_64::{
        __m128i, _MM_HINT_T0, _mm_clmulepi64_si128, _mm_extract_epi64, _mm_prefetch, _mm_set_epi64x,
        _mm_sfence, _mm_stream_si128 as store, _mm_xor_si128,
    };

    use super::{
        CACHE_LINE_BYTES, FOLD_FACTOR_HIGH, FOLD_FACTOR_LOW, PREFETCH_DISTANCE_BYTES, STEP_BYTES, black_box,
        copy_by_pieces,
    };

    type Lane = __m128i;
    const LANES: usize = 8;

    // AVX2 is not necessary for 16-byte vectors, but its encoding of these instructions needs fewer register moves.
    copy!("avx2", "pclmulqdq");

    #[inline]
    #[target_feature(enable = "avx2")]
    fn load(lane: &[u8; 16]) -> Lane {
        let (words, _) = lane.as_chunks::<8>();
        _mm_set_epi64x(i64::from_le_bytes(words[1]), i64::from_le_bytes(words[0]))
    }

    /// Folds a remainder forward by one step and adds the bytes at that place.
    #[inline]
    #[target_feature(enable = "avx2,pclmulqdq")]
    fn fold(remainder: Lane, next: Lane) -> Lane {
        let forward = _mm_set_epi64x(FOLD_FACTOR_HIGH, FOLD_FACTOR_LOW);
        let low = _mm_clmulepi64_si128::<0x00>(remainder, forward);
        let high = _mm_clmulepi64_si128::<0x11>(remainder, forward);
        _mm_xor_si128(_mm_xor_si128(low, high), next)
    }

    /// Splits a vector into its 64-bit words, the lowest first.
    #[inline]
    #[target_feature(enable = "avx2")]
    fn words(remainder: Lane) -> [i64; 2] {
        [_mm_extract_epi64::<0>(remainder), _mm_extract_epi64::<1>(remainder)]
    }
}
