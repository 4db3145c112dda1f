//! Operations on blocks: lookups, claims on missing blocks, pins and retentions, purges, and the reports of this node's
//! blocks. Each has one type that owns its state.

mod announcements;
mod claims;
mod lookups;
mod purge_plan;
mod reports;
mod retention_sync;
mod tenancy;

pub(crate) use announcements::Announcer;
pub(crate) use claims::ClaimCalls;
pub use claims::{ClaimGrant, ClaimResult, ClaimState, WatchResult};
pub(crate) use lookups::Lookups;
pub use purge_plan::PurgePlan;
pub(crate) use purge_plan::Purges;
pub(crate) use reports::BlockReporter;
pub use reports::{BlockSource, DeltaStatus};
pub(crate) use retention_sync::RetentionSync;
pub use retention_sync::RetentionTarget;
pub use tenancy::PinResult;
pub(crate) use tenancy::TenancyCalls;
