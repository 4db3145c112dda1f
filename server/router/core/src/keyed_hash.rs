//! Keyed hash function for tables whose keys come from untrusted engines.

/// The hash multiplier: an odd number with no regular bit pattern. With `shuttle` it is 1, so that tests with zero keys can
/// choose each block's position.
const MULTIPLIER: u64 = if cfg!(feature = "shuttle") { 1 } else { 0x9e37_79b9_7f4a_7c15 };

/// Hashes a word: a 128-bit product with the keys is folded to 64 bits and multiplied once more.
///
/// Similar words differ in all bits of the result, so consecutive numbers spread like random ones. An engine that
/// does not know the keys cannot choose hashes that collide.
#[inline]
pub(crate) fn keyed_hash(word: u64, keys: [u64; 2]) -> u64 {
    let product = u128::from(word ^ keys[0]) * u128::from(keys[1] | 1);
    let folded = product as u64 ^ (product >> 64) as u64;
    (folded ^ (folded >> 32)).wrapping_mul(MULTIPLIER)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_numbers_spread_evenly() {
        let count = if cfg!(miri) { 1_000 } else { 100_000 };
        for stride in [1, 1 << 20, 1 << 32] {
            for shift in [0, 24, 40] {
                // There are as many slots as numbers. Random hashes leave about a third of them empty, clustered ones
                // more than half.
                let mut is_taken = vec![false; count as usize];
                for number in 0..count {
                    let hash = keyed_hash(number * stride, [0x1234_5678_9abc_def1, 0xfedc_ba98_7654_3217]);
                    is_taken[(((hash >> shift & 0xff_ffff) * count) >> 24) as usize] = true;
                }
                let empty = is_taken.iter().filter(|is_taken| !**is_taken).count() as u64;
                assert!(empty < count / 2, "{stride} {shift}: {empty}");
            }
        }
    }
}
