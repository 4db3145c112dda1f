//! The node's part in the pool of all stores.
//!
//! [`hearth_pool`] has the transfers, repairs and ranks. `host` gives it Raft, gRPC and the fabric, and `service`
//! passes the calls of other nodes to it, as `hints` does with those of the router. `drain` tracks the progress of drains,
//! and `peers` has the connections to the block services of other nodes.

pub mod drain;
mod hints;
mod host;
mod metrics;
mod peers;
mod service;

pub use hearth_pool::ReplicationCounters;

pub use self::hints::PoolHints;
pub use self::host::ClusterHost;
pub use self::metrics::{describe_pool_metrics, refresh_pool_metrics};
pub use self::peers::{CopyDevices, DataPortProbe};
pub use self::service::PoolService;

/// The pool of this node.
pub type Pool = hearth_pool::PoolNode<ClusterHost>;
