//! Simulated moves of blocks.

use hearth_chaos::move_simulation::simulate;

#[test]
fn simulated_moves_violate_no_invariant() {
    for seed in hearth_seeds::commit_seeds("moves", 100_000) {
        assert_eq!(simulate(seed), Ok(()), "seed {seed}");
    }
}
