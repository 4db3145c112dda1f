//! Runs each scenario in many thread interleavings, which a seed determines.
//!
//! A scenario behaves the same in each run of one interleaving. A failure prints the interleaving. Set
//! `SHUTTLE_RANDOM_SEED=n` to try other ones, and `INTERLEAVINGS=n` to set their number.

mod scenarios;

/// Interleavings of each scenario.
const ORDERS: usize = 12_000;

#[test]
fn every_scenario_passes_in_every_order() {
    let seed = hearth_seeds::seeds(1, 1).start;
    let orders = std::env::var("INTERLEAVINGS").map_or(ORDERS, |orders| orders.parse().expect("a number"));
    for scenario in &scenarios::ALL {
        let began = std::time::Instant::now();
        scenarios::explore(scenario, orders, seed);
        let seconds = began.elapsed().as_secs_f64();
        println!("{:<28} {orders} orders in {seconds:.1} s", scenario.name);
    }
}
