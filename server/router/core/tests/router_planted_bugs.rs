//! The scenarios find every planted bug of the router, which proves that they can find bugs.

mod scenarios;

use std::panic::catch_unwind;

use hearth_router::planted_bugs::PlantedBug;
use hearth_seeds::assert_all_found;

/// Interleavings of one scenario within which a bug must be found.
const ORDERS: usize = 2_000;
const SEED: u64 = 7;

fn find(bug: PlantedBug) -> Option<String> {
    bug.switch_on();
    let fails = |scenario: &&scenarios::Scenario| {
        catch_unwind(|| scenarios::explore(scenario, ORDERS, SEED)).is_err()
    };
    scenarios::ALL.iter().find(fails).map(|scenario| scenario.name.into())
}

#[test]
fn the_scenarios_find_every_planted_bug() {
    assert_all_found(PlantedBug::ALL, find);
}
