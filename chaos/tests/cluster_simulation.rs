//! A few histories of the simulated cluster. `hearth-chaos cluster` runs more.

use std::path::Path;

use hearth_chaos::simulation_runner::{SeedResult, run_seed, run_seeds, sum_figure};
use hearth_seeds::seeds;

fn program() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_hearth-chaos-cluster"))
}

fn run_without_violation(first_seed: u64, count: u64) -> Vec<SeedResult> {
    let histories = run_seeds(program(), first_seed, count, &[]).expect("the simulation starts");
    for history in &histories {
        let seed = history.seed;
        assert_eq!(history.violation, None, "hearth-chaos cluster --seed {seed} --verbose");
    }
    histories
}

#[test]
fn every_invariant_holds_in_every_history() {
    let seeds = seeds(2, 24);
    let seed_count = seeds.end - seeds.start;
    let histories = run_without_violation(seeds.start, seed_count);
    let sum = |name| sum_figure(&histories, name);
    let figures = [
        "/acknowledged",
        "/claims_granted",
        "/pins_made",
        "/reads",
        "/leaderships",
        "/snapshots_installed",
        "/faults/crashes",
        "/faults/writes_lost",
    ];
    println!("{seed_count} seeds: {:?}", figures.map(|name| (name, sum(name))));
    assert!(
        figures.iter().all(|name| sum(name) > seed_count / 2),
        "the histories contain too few faults or operations"
    );
    assert!(
        sum("/leaderships") > 2 * seed_count && sum("/acknowledged") > 50 * seed_count,
        "the histories contain too few faults or operations"
    );
}

#[test]
#[ignore = "is run by `make test SUITE=sim`"]
fn a_seed_determines_the_history() {
    for seed in seeds(1, 4) {
        let report = || run_seed(program(), seed, &[]).unwrap().report;
        let first = report();
        assert!(first["digest"].is_string(), "{first}");
        assert_eq!(first, report(), "seed {seed}");
    }
}

#[test]
#[ignore = "is run by `make test SUITE=sim`"]
fn a_cluster_serves_while_all_its_hosts_are_replaced() {
    for seed in seeds(1, 2) {
        let history = run_seed(program(), seed, &["--autoscaler"]).expect("the simulation starts");
        assert_eq!(history.violation, None, "hearth-chaos-cluster --autoscaler --seed {seed} --verbose");
    }
}

#[test]
#[ignore = "is run by `make test SUITE=sim`"]
fn a_half_broken_host_costs_the_others_ten_seconds_at_most() {
    for seed in seeds(1, 8) {
        let history = run_seed(program(), seed, &["--gray"]).expect("the simulation starts");
        assert_eq!(history.violation, None, "hearth-chaos-cluster --gray --seed {seed} --verbose");
    }
}

#[test]
#[ignore = "is run by `make test SUITE=sim`"]
fn a_cluster_survives_the_stop_of_all_its_directory_nodes() {
    for seed in seeds(1, 4) {
        let history = run_seed(program(), seed, &["--mass-stop"]).expect("the simulation starts");
        assert_eq!(history.violation, None, "hearth-chaos-cluster --mass-stop --seed {seed} --verbose");
    }
}
