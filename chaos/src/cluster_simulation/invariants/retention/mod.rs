//! Pin and pin quota invariants.

mod namespaces;
mod pin_quota;
mod pins;

pub(super) use self::namespaces::{NamespaceHistory, NamespaceState};
pub(super) use self::pin_quota::PinQuota;
pub(super) use self::pins::PinLifetimes;
