//! The simulation of the store finds every planted bug, which shows that it can find bugs.

use std::panic::catch_unwind;

use hearth_seeds::assert_all_found;
use hearth_store::planted_bugs::PlantedBug;
use hearth_store::sim::{SimulationOptions, run};

/// Number of seeds within which a bug has to be found.
const SEEDS: u64 = 1_000;

fn find(bug: PlantedBug) -> Option<String> {
    bug.switch_on();
    for seed in 0..SEEDS {
        match catch_unwind(|| run(seed, &SimulationOptions::default())) {
            Ok(Ok(_)) => {}
            Ok(Err(violation)) => return Some(format!("seed {seed}, {}", violation.invariant)),
            // `run` reports panics during a history. An assertion may also fail afterwards, when the store is dropped.
            Err(_) => return Some(format!("seed {seed}, PANIC")),
        }
    }
    None
}

#[test]
fn the_simulation_finds_every_planted_bug() {
    assert_all_found(PlantedBug::ALL, find);
}
