//! Arguments of `directory`.

use clap::{ArgGroup, Args, Subcommand, value_parser};
use hearth_proto::limits::{DIRECTORY_GROUPS_MAX, DIRECTORY_NODES};

#[derive(Debug, Subcommand)]
pub(crate) enum DirectoryCommand {
    /// Shows the directory nodes, the number of groups, and a change that is in progress.
    Show,
    /// Changes the number of directory groups or nodes while the cluster serves, and waits for the end of the change.
    #[command(after_help = "Example:\n  hearth directory resize --groups 8 --nodes 7")]
    Resize(ResizeArgs),
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("size").required(true).multiple(true).args(["groups", "nodes"]))]
pub(crate) struct ResizeArgs {
    /// Number of Raft groups, 1 to 64. More groups apply changes on more cores, but add no capacity.
    #[arg(long, value_parser = value_parser!(u32).range(1..=i64::from(DIRECTORY_GROUPS_MAX)), value_name = "N")]
    pub(crate) groups: Option<u32>,
    /// Number of directory nodes, 3 to 9. Each holds the whole directory and answers lookups of storage nodes.
    #[arg(long, value_name = "N")]
    #[arg(value_parser = value_parser!(u32).range(i64::from(*DIRECTORY_NODES.start())..=i64::from(*DIRECTORY_NODES.end())))]
    pub(crate) nodes: Option<u32>,
    /// Replaces an unfinished change of the groups by this one.
    #[arg(long)]
    pub(crate) force: bool,
    /// Time after which the command stops waiting and fails. The change continues.
    #[arg(long, default_value_t = 600, value_name = "SECONDS")]
    pub(crate) timeout_seconds: u64,
}
