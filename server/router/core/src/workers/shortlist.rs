//! Candidate shortlists, which limit the workers that a placement compares in a large fleet.
//!
//! Placements are serialized, because each must see the others' reservations. With a shortlist, the time per placement does
//! not grow with the fleet. The best of a random sample balances load nearly as well as the best of all workers.
//!
//! *Source*: Mitzenmacher, "The power of two choices in randomized load balancing", TPDS 2001.

use std::cmp::Reverse;

use crate::keyed_hash::keyed_hash;

/// Limit of the workers on the list. Their costs take less than 0.1 ms.
const SHORTLIST_WORKERS_MAX: usize = 256;

/// Returns the positions of the workers that a placement compares, in ascending order. `held_tokens` gives, for each worker,
/// how much of the prompt is on its host.
///
/// Half of a full list are the workers with the most tokens. The other half and ties are chosen by `seed`, which should be
/// random.
pub fn shortlist(held_tokens: &[u64], seed: [u64; 2]) -> Vec<usize> {
    if held_tokens.len() <= SHORTLIST_WORKERS_MAX {
        return (0..held_tokens.len()).collect();
    }
    let mut workers: Vec<(Reverse<u64>, u64, usize)> = Vec::with_capacity(held_tokens.len());
    for (position, tokens) in held_tokens.iter().enumerate() {
        workers.push((Reverse(*tokens), keyed_hash(position as u64, seed), position));
    }

    let half = SHORTLIST_WORKERS_MAX / 2;
    workers.select_nth_unstable(half);
    workers[half..].select_nth_unstable_by_key(half, |(_, random_number, _)| *random_number);
    let mut positions: Vec<usize> =
        workers[..SHORTLIST_WORKERS_MAX].iter().map(|(.., position)| *position).collect();
    positions.sort_unstable();
    positions
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_holder_of_a_prompt_is_always_compared_and_every_other_worker_sometimes() {
        // Half of the workers have the system prompt, and one has the session.
        let mut held_tokens: Vec<u64> = (0..2_000).map(|position| position % 2 * 1_000).collect();
        held_tokens[1_234] = 50_000;
        let mut compared = BTreeSet::new();
        for round in 1..=300_u64 {
            let seed = [round.wrapping_mul(0x9e37_79b9_7f4a_7c15), round.wrapping_mul(0xbb67_ae85_84ca_a73b)];
            let positions = shortlist(&held_tokens, seed);
            assert!(positions.len() == SHORTLIST_WORKERS_MAX && positions.contains(&1_234));
            compared.extend(positions);
        }
        assert_eq!(compared.len(), held_tokens.len());
    }
}
