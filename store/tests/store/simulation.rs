//! Runs the simulation of the store. `hearth-chaos store` runs any number of seeds.

use hearth_seeds::commit_seeds;
use hearth_store::sim::{
    CrashCoverage, SimulationCounters, SimulationOptions, explore_crashes, flip_bits, run,
};

/// Number of fixed seeds in a test run.
const SEEDS: u64 = 10_000;
/// Number of small histories that crash at every boundary.
const HISTORIES: u64 = 60;
const FLIPS: u64 = 50_000;

#[test]
fn every_invariant_holds_in_every_history() {
    let mut counters = SimulationCounters::default();
    for seed in 0..SEEDS {
        let outcome =
            run(seed, &SimulationOptions::default()).unwrap_or_else(|violation| panic!("{violation}"));
        counters.add(&outcome.counters);
    }
    println!("{SEEDS} seeds: {counters:?}");
    let least = [counters.crashes, counters.hits, counters.misses, counters.durable];
    assert!(least.iter().all(|count| *count > SEEDS), "too few events in the histories: {counters:?}");
}

#[test]
fn every_invariant_holds_with_the_seeds_of_this_commit() {
    for seed in commit_seeds("store simulation", SEEDS / 5) {
        run(seed, &SimulationOptions::default()).unwrap_or_else(|violation| panic!("{violation}"));
    }
}

#[test]
fn one_seed_is_one_history() {
    for seed in 0..300 {
        let digest =
            || run(seed, &SimulationOptions::default()).map(|outcome| (outcome.digest, outcome.counters));
        let first = digest().unwrap_or_else(|violation| panic!("{violation}"));
        assert_eq!(Some(first), digest().ok(), "seed {seed}");
    }
}

#[test]
fn crashes_lose_nothing_that_was_acknowledged() {
    let mut coverage = CrashCoverage::default();
    for seed in 0..HISTORIES {
        coverage.add(&explore_crashes(seed).unwrap_or_else(|violation| panic!("{violation}")));
    }
    println!("{HISTORIES} histories: {coverage:?}");
    assert!(coverage.crashes > 2 * coverage.boundaries && coverage.volatile_max >= 3, "{coverage:?}");
}

#[test]
fn crashes_lose_nothing_with_the_seeds_of_this_commit() {
    for seed in commit_seeds("store simulation with a crash at every boundary", HISTORIES / 5) {
        explore_crashes(seed).unwrap_or_else(|violation| panic!("{violation}"));
    }
}

#[test]
fn every_flipped_bit_is_refused() {
    let flips = flip_bits(1, FLIPS).unwrap_or_else(|violation| panic!("{violation}"));
    println!("{flips:?}");
    assert!(flips.payload > 0 && flips.padding > 0 && flips.footer > 0, "{flips:?}");
}
