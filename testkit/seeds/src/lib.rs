//! Test support shared by all crates: simulation seeds, the search for planted bugs, and skipped test reports.

use std::fmt::Debug;
use std::io::Write;
use std::ops::Range;

/// The environment variable with which `make test SUITE=sim` requests a sweep. Its value is the first seed.
const SWEEP_VARIABLE: &str = "HEARTH_SWEEP_FROM";

/// Returns a simulation's seeds: `quick_count` seeds in `cargo test`, and `sweep_count` seeds in `make test SUITE=sim`.
///
/// The seeds are fixed, so that a test's result changes only with the code. `make test SUITE=sim SEED=n` tries other ones.
///
/// # Panics
/// If `HEARTH_SWEEP_FROM` is set and is not a number.
pub fn seeds(quick_count: u64, sweep_count: u64) -> Range<u64> {
    let Ok(value) = std::env::var(SWEEP_VARIABLE) else {
        return 0..quick_count;
    };
    let Ok(first) = value.parse() else {
        panic!("{SWEEP_VARIABLE} is {value:?}; set it to the number of the first seed");
    };
    first..first + sweep_count
}

/// Returns the case count for a slow property test: `quick_count` in `cargo test`, and `sweep_count` in `make test
/// SUITE=sim`.
pub fn cases(quick_count: u32, sweep_count: u32) -> u32 {
    if std::env::var_os(SWEEP_VARIABLE).is_some() { sweep_count } else { quick_count }
}

/// Reports that the current test, or a part of it, does not run on this machine, and why.
pub fn report_skip(reason: &str) {
    // Rust's test runner names each thread after its test.
    let thread = std::thread::current();
    let line = format!("SKIPPED {}: {reason}\n", thread.name().unwrap_or("a test"));
    // The runner hides the output of `eprintln!` if the test passes, but not direct writes.
    std::io::stderr().write_all(line.as_bytes()).expect("tests can write to stderr");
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
