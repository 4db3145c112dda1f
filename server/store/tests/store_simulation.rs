//! Runs the simulation of the store. `hearth-chaos store` runs any number of seeds.

use hearth_seeds::seeds;
use hearth_store::sim::{
    BitFlips, CrashCoverage, SimulationCounters, SimulationOptions, explore_crashes, flip_bits, run,
};

#[test]
fn every_invariant_holds_in_every_history() {
    let mut counters = SimulationCounters::default();
    let seeds = seeds(100, 12_000);
    let seed_count = seeds.end - seeds.start;
    for seed in seeds {
        let outcome =
            run(seed, &SimulationOptions::default()).unwrap_or_else(|violation| panic!("{violation}"));
        counters.add(&outcome.counters);
    }
    println!("{seed_count} seeds: {counters:?}");
    let least = [counters.crashes, counters.hits, counters.misses, counters.durable];
    assert!(least.iter().all(|count| *count > seed_count), "too few events in the histories: {counters:?}");
}

#[test]
fn one_seed_is_one_history() {
    for seed in seeds(10, 300) {
        let digest =
            || run(seed, &SimulationOptions::default()).map(|outcome| (outcome.digest, outcome.counters));
        let first = digest().unwrap_or_else(|violation| panic!("{violation}"));
        assert_eq!(Some(first), digest().ok(), "seed {seed}");
    }
}

#[test]
fn crashes_lose_nothing_that_was_acknowledged() {
    let mut coverage = CrashCoverage::default();
    for seed in seeds(14, 72) {
        coverage.add(&explore_crashes(seed).unwrap_or_else(|violation| panic!("{violation}")));
    }
    println!("{coverage:?}");
    assert!(coverage.crashes > 2 * coverage.boundaries && coverage.volatile_max >= 3, "{coverage:?}");
}

#[test]
fn every_flipped_bit_is_refused() {
    let mut flips = BitFlips::default();
    for seed in seeds(1, 25) {
        flips.add(&flip_bits(seed, 2_000).unwrap_or_else(|violation| panic!("{violation}")));
    }
    assert!(flips.payload > 0 && flips.padding > 0 && flips.footer > 0, "{flips:?}");
}
