//! Runs each scenario in many thread interleavings, which a seed determines.
//!
//! A scenario behaves the same in each run of one interleaving. A failure prints the interleaving. Set
//! `SHUTTLE_RANDOM_SEED=n` to try other ones, and `INTERLEAVINGS=n` to set their number.

mod scenarios;

use hearth_seeds::commit_seeds;

/// Interleavings of each scenario with the fixed seed.
const ORDERS: usize = 10_000;
const SEED: u64 = 7;

#[test]
fn every_scenario_passes_in_every_order() {
    let commit_seed = commit_seeds("router interleavings", 1).start;
    let orders = std::env::var("INTERLEAVINGS").map_or(ORDERS, |orders| orders.parse().expect("a number"));
    let commit_orders = orders.div_ceil(5);
    for scenario in &scenarios::ALL {
        let began = std::time::Instant::now();
        scenarios::explore(scenario, orders, SEED);
        scenarios::explore(scenario, commit_orders, commit_seed);
        let seconds = began.elapsed().as_secs_f64();
        println!("{:<28} {orders} + {commit_orders} orders in {seconds:.1} s", scenario.name);
    }
}
