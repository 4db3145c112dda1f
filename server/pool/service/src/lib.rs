//! The node's part in the pool of all stores, and the operations that change what the cluster holds.
//!
//! [`hearth_pool`] has the transfers, repairs and ranks. `host` gives it Raft, gRPC and the fabric, and `service`
//! passes the calls of other nodes to it, as `hints` does with those of the router. `drain` tracks the progress of drains,
//! and `purge` carries out purges.

pub(crate) mod drain;
mod expiry;
mod hints;
mod host;
mod metrics;
pub(crate) mod purge;
mod rate;
mod service;

pub(crate) use hearth_pool::ReplicationCounters;

pub(crate) use self::hints::PoolHints;
pub(crate) use self::host::ClusterHost;
pub(crate) use self::metrics::{describe_pool_metrics, refresh_pool_metrics};
pub(crate) use self::service::PoolService;

/// The pool of this node.
pub(crate) type Pool = hearth_pool::PoolNode<ClusterHost>;
