//! Directory invariants: incarnations, reports, lookups and claims.

mod fence;
mod incarnations;
mod one_claimant;
mod reports;

pub(super) use self::fence::FencedLookups;
pub(super) use self::incarnations::IncarnationsGrow;
pub(super) use self::one_claimant::OneClaimant;
pub(super) use self::reports::ReportsAppliedOnce;
