//! Block replicas: lookup results, and the nodes that should store a block.

pub mod assignment;
mod locations;
mod policy;

pub use locations::{ChainReplicas, LookupResult, OfflineReplica, ReplicaLocation};
pub(crate) use locations::{ReplicaQuery, copies_by_node, fingerprints_of};
pub use policy::{ReplicaTotals, ReplicationPolicy};
pub(crate) use policy::{assignment_of, has_durable_copy};
