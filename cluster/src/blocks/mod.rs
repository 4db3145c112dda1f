//! Operations on blocks: lookups, replica assignment, claims on missing blocks, pins and retentions, and the reports of
//! this node's blocks.

pub mod assignment;
mod claims;
mod copies;
mod lookup;
mod offline;
mod purge_plan;
mod remote;
mod reports;
mod retention_sync;
mod tenancy;

pub use claims::{ClaimGrant, ClaimResult, ClaimState, WatchResult};
pub use copies::{ReplicaTotals, ReplicationPolicy};
pub use lookup::{ChainReplicas, LookupResult, ReplicaLocation};
pub(crate) use lookup::{DeadNode, dead_nodes};
pub use offline::OfflineReplica;
pub use purge_plan::PurgePlan;
pub use reports::{BlockSource, DeltaStatus};
pub use retention_sync::RetentionTarget;
pub use tenancy::PinResult;
