//! Arguments of `directory`.

use clap::{Args, Subcommand, value_parser};
use hearth_proto::limits::DIRECTORY_NODES;

#[derive(Debug, Subcommand)]
pub(crate) enum DirectoryCommand {
    /// Shows the directory nodes and their Raft groups.
    #[command(after_help = "Example:\n  hearth directory show")]
    Show,
    /// Changes the number of directory nodes online, and waits for the change to complete.
    #[command(after_help = "Example:\n  hearth directory resize --nodes 7")]
    Resize(ResizeArgs),
}

#[derive(Debug, Args)]
pub(crate) struct ResizeArgs {
    /// Number of directory nodes, 3 to 9. Each holds the whole directory and serves lookups from storage nodes.
    #[arg(long, value_name = "N")]
    #[arg(value_parser = value_parser!(u32).range(i64::from(*DIRECTORY_NODES.start())..=i64::from(*DIRECTORY_NODES.end())))]
    pub(crate) nodes: u32,
    /// Time after which the command stops waiting and fails. The change continues.
    #[arg(long, default_value_t = 600, value_parser = hearth_text::duration::parse_seconds, value_name = "SECONDS")]
    pub(crate) timeout_seconds: u64,
}
