//! The subcommands of `hearth-chaos`.

pub(crate) mod cluster;
pub(crate) mod hostile;
pub(crate) mod run;
pub(crate) mod store;

use std::path::Path;

use anyhow::Context;

/// Returns the command line of this run, so that a report shows how to repeat it.
fn command_line() -> String {
    std::iter::once("hearth-chaos".into()).chain(std::env::args().skip(1)).collect::<Vec<_>>().join(" ")
}

/// Writes a report to a file.
fn write_json(path: &Path, report: &serde_json::Value) -> anyhow::Result<()> {
    std::fs::write(path, format!("{report:#}\n"))
        .with_context(|| format!("write the report to {}", path.display()))
}
