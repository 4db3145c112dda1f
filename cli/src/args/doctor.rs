//! Arguments of `doctor`.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, ValueEnum, ValueHint};
use hearth_daemon::settings::path_value;

#[derive(Debug, Args)]
#[command(
    after_help = "The node's settings come from FLAGS, HEARTH_* variables and --config, as for hearthd. The \
    cluster is that of --addr, of the running node, or of its seeds. --deadline-ms limits each check. The exit status \
    is 1 if a check finds an error.\n\n\
    Examples:\n  sudo hearth doctor --config /etc/hearth/hearthd.toml\n  \
    hearth doctor -- --data-dir /scratch/hearth --host-capacity 64GiB\n  \
    hearth --addr 10.0.0.1:7400 doctor --only cluster -o json"
)]
pub(crate) struct DoctorArgs {
    /// Settings file of the node on this host.
    #[arg(long, env = "HEARTH_CONFIG", value_hint = ValueHint::FilePath, value_parser = path_value(), value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Runs only one part of the checks.
    #[arg(long, value_enum, value_name = "PART")]
    pub(crate) only: Option<DoctorScope>,
    /// Exits with 1 also after a warning.
    #[arg(long)]
    pub(crate) strict: bool,
    /// Flags of hearthd.
    #[arg(last = true)]
    pub(crate) flags: Vec<OsString>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum DoctorScope {
    /// Whether this host can run the node. Contacts no other host
    Host,
    /// The cluster at --addr, as an engine on this host reaches it. Reads no node settings
    Cluster,
}
