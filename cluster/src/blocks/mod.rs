//! Block operations: lookups, claims on missing blocks, pins, purges and block reports. Each operation has one type that owns
//! its state.

mod announcements;
mod claims;
mod epochless;
mod lookups;
mod pin_sync;
mod purge_plan;
mod reports;
mod tenancy;

pub(crate) use announcements::Announcer;
pub(crate) use claims::ClaimCalls;
pub use claims::{ClaimGrant, ClaimResult, ClaimState, WatchResult};
pub use epochless::EpochlessLayouts;
pub(crate) use lookups::Lookups;
pub(crate) use pin_sync::PinSync;
pub use pin_sync::PinTarget;
pub use purge_plan::PurgePlan;
pub(crate) use purge_plan::Purges;
pub(crate) use reports::BlockReporter;
pub use reports::{BlockSource, DeltaStatus};
pub use tenancy::PinResult;
pub(crate) use tenancy::TenancyCalls;
