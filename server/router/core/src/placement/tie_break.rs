//! Deterministic tie-breaking for worker selection. The result depends only on the arguments.

use super::worker::WorkerId;

/// Returns a worker's pseudo-random weight for `number`, which is the hash of a session or of a prompt's first block. Among
/// equally good workers, the one with the highest weight is selected. If a worker is added or removed, only the numbers that
/// select that worker are affected.
///
/// A router that takes over must compute the same weights, even if it runs a different build, so the function must never
/// change.
///
/// *Source*: D. Thaler, C. Ravishankar, Using name-based mappings to increase hit rates, 1998.
#[inline]
pub(super) fn rendezvous_weight(number: u64, worker: WorkerId) -> u64 {
    mix_bits(mix_bits(number) ^ mix_bits(worker.0 ^ 0x9e37_79b9_7f4a_7c15))
}

/// Mixes a number, so that each bit of the result depends on every bit of the input.
///
/// *Source*: the finalizer of SplitMix64, G. Steele et al., Fast splittable pseudorandom number generators, 2014.
#[inline]
fn mix_bits(number: u64) -> u64 {
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_weights_never_change() {
        let won = |number| (0..8).max_by_key(|worker| rendezvous_weight(number, WorkerId(*worker)));
        let winners: Vec<u64> = (0..12).filter_map(won).collect();
        assert_eq!(winners, [2, 5, 1, 1, 7, 3, 4, 1, 4, 0, 1, 0]);
    }

    #[test]
    fn requests_are_spread_evenly() {
        let mut wins = [0_u32; 8];
        for number in 0..8_000 {
            let worker = (0..8).max_by_key(|worker| rendezvous_weight(number, WorkerId(*worker)));
            wins[worker.expect("there are eight") as usize] += 1;
        }
        assert!(wins.iter().all(|wins| (900..1_100).contains(wins)), "{wins:?}");
    }
}
