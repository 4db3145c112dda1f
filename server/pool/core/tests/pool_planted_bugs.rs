//! The simulation of the pool finds every planted bug, which shows that it can find bugs.

use hearth_pool::planted_bugs::PlantedBug;
use hearth_pool::simulation::simulate_seed;
use hearth_seeds::assert_all_found;

/// Number of seeds within which each bug must be found.
const SEEDS: u64 = 60;

fn find(bug: PlantedBug) -> Option<String> {
    bug.switch_on();
    (0..SEEDS).find_map(|seed| Some(format!("seed {seed}, {}", simulate_seed(seed).err()?)))
}

#[test]
fn the_simulation_finds_every_planted_bug() {
    assert_all_found(PlantedBug::ALL, find);
}
