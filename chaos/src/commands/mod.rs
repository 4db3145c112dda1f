//! The `hearth-chaos` subcommands.

pub(crate) mod cluster;
pub(crate) mod hostile;
pub(crate) mod run;
pub(crate) mod store;

use std::path::Path;

use anyhow::Context;

/// The exit status after a violation or a missed goal. Other errors have the status 1.
const EXIT_VIOLATION: u8 = 5;

/// Returns the command line of this run, so that a report shows how to repeat it.
fn command_line() -> String {
    let mut words = vec!["hearth-chaos".to_owned()];
    words.extend(std::env::args().skip(1));
    words.join(" ")
}

/// Writes a report to a file.
fn write_json(path: &Path, report: &serde_json::Value) -> anyhow::Result<()> {
    std::fs::write(path, format!("{report:#}\n"))
        .with_context(|| format!("write the report to {}", path.display()))
}
