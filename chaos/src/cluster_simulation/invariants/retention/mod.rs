//! Invariants of pins and pin quotas.

mod namespaces;
mod pin_quota;
mod pins;

pub(super) use self::namespaces::{NamespaceHistory, NamespaceState};
pub(super) use self::pin_quota::PinQuota;
pub(super) use self::pins::PinLifetimes;
