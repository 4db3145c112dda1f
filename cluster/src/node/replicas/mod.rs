//! Replicas of blocks: the results of lookups, and the nodes on which a block should be.

pub mod assignment;
mod locations;
mod policy;

pub use locations::{ChainReplicas, LookupResult, OfflineReplica, ReplicaLocation};
pub(crate) use locations::{ReplicaQuery, copies_by_node, fingerprints_of};
pub use policy::{ReplicaTotals, ReplicationPolicy};
pub(crate) use policy::{assignment_of, has_durable_copy};
