//! Seeds that change with the commit, for the tests of simulations.
//!
//! Fixed seeds repeat the same histories in every run. With these seeds, each commit also tries new histories, and all
//! runs of one commit try the same ones.

use std::fmt::Debug;
use std::io::Write;
use std::ops::Range;
use std::process::Command;

/// The environment variable that replaces the first seed, to repeat a run of another commit.
const VARIABLE: &str = "HEARTH_SIMULATION_SEED";
/// The first seed outside a git checkout. It is above the fixed seeds of all tests.
const FIRST_SEED_WITHOUT_COMMIT: u64 = 1_000_000;
/// Hexadecimal digits of the commit's hash that form the first seed.
const COMMIT_DIGITS: usize = 10;

/// Returns `count` consecutive seeds for the current commit, and prints them with the name of the simulation.
///
/// # Panics
/// If `HEARTH_SIMULATION_SEED` is set and is not a number.
pub fn commit_seeds(simulation: &str, count: u64) -> Range<u64> {
    let first = first_seed();
    let seeds = first..first + count;

    // The test harness hides the output of `eprintln!` if the test passes, but not direct writes.
    let line = format!("{simulation}: seeds {seeds:?}; {VARIABLE}={first} repeats them\n");
    std::io::stderr().write_all(line.as_bytes()).expect("tests can write to stderr");
    seeds
}

/// Returns the seed in the environment variable if it is set, and otherwise that of the commit.
fn first_seed() -> u64 {
    let Ok(value) = std::env::var(VARIABLE) else {
        return seed_of_commit().unwrap_or(FIRST_SEED_WITHOUT_COMMIT);
    };
    match value.parse() {
        Ok(seed) => seed,
        Err(_) => panic!("{VARIABLE} is {value:?}; set it to a number"),
    }
}

/// Returns the start of the commit's hash as a number; `None` without git or outside a checkout.
fn seed_of_commit() -> Option<u64> {
    let output = Command::new("git").args(["rev-parse", "HEAD"]).output().ok()?;
    let hash = String::from_utf8(output.stdout).ok()?;
    u64::from_str_radix(hash.get(..COMMIT_DIGITS)?, 16).ok()
}

/// Calls `find` for each bug, and prints the result: the name of the simulation that found the bug.
///
/// # Panics
/// If `find` returns `None` for any bug.
#[allow(clippy::print_stdout)]
pub fn assert_all_found<B: Copy + Debug>(bugs: &[B], find: impl Fn(B) -> Option<String>) {
    let mut not_found = Vec::new();
    for &bug in bugs {
        match find(bug) {
            Some(found_by) => println!("{bug:?}: {found_by}"),
            None => not_found.push(bug),
        }
    }
    assert!(not_found.is_empty(), "no simulation finds {not_found:?}");
}
