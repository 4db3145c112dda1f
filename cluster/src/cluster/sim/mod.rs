//! Entry points for the simulator `hearth-chaos`, which replaces connections, disks, threads and clocks and reads each
//! member's state. Everything else is the code that runs in production; no part of the cluster uses this module.

mod view;

pub use view::{ClaimView, EntryView, GroupView, LeaderView, RecordBytes};

use crate::cluster::Cluster;
use crate::config::{ClusterConfig, Tuning};
pub use crate::environment::{AppliedView, Hooks, SimDisk, install};
use crate::error::StartError;

/// Limits that a simulation lowers, so that a short history reaches them.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Entries after which a group takes a snapshot.
    pub snapshot_every_entries: u64,
    /// Log entries before a snapshot that a group keeps.
    pub snapshot_keep_entries: u64,
    /// Time without a heartbeat after which a node is declared down.
    pub node_down_after_ms: u64,
}

/// Starts a member as [`Cluster::start`] does.
///
/// # Errors
/// [`StartError`]: the node cannot read its own data.
pub async fn start(config: ClusterConfig, limits: Limits) -> Result<Cluster, StartError> {
    let tuning = Tuning {
        snapshot_every_entries: limits.snapshot_every_entries,
        snapshot_keep_entries: limits.snapshot_keep_entries,
        node_down_after_ms: limits.node_down_after_ms,
        remove_down_after_ms: config.remove_down_after_ms,
        ..Tuning::default()
    };
    Cluster::start_tuned(config, tuning).await
}
