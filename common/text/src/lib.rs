//! Parsers and printers for the values that people type and read.
//!
//! Each value type has one parser, which flags, settings files, environment variables and the Python package share. A library
//! does the parsing. This crate refuses the forms that the library would silently misread, and adds messages that state a
//! valid form. Every parser ignores surrounding white space, and accepts its printer's output.
//!
//! | module | content |
//! |---|---|
//! | [`size`] | sizes and transfer rates, such as `1.5TiB` |
//! | [`duration`] | durations, such as `24h` |
//! | [`list`] | comma-separated lists |
//! | [`address`] | hosts, `HOST:PORT` and `IP:PORT` |
//! | [`url`] | engine and gateway base URLs |
//! | [`path`] | paths with `~` and variables |
//! | [`file`](mod@file) | text file decoding |
//! | [`name`] | user-chosen names in terminals, JSON and metrics |

pub mod address;
pub mod duration;
pub mod file;
pub mod list;
pub mod name;
pub mod path;
pub mod size;
pub mod url;

/// Returns the settings of the property tests, which try the same cases in every run.
#[cfg(test)]
fn seeded() -> proptest::test_runner::Config {
    use proptest::test_runner::{Config, RngSeed};
    Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::with_cases(2_000) }
}
