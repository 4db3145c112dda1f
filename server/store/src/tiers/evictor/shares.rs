//! Fair sharing of a tier among namespaces.
//!
//! The shares divide the stored bytes, not the capacity. They therefore need no estimates for padding, compression or failed
//! drives, and a sole namespace is never below its share.

use std::collections::BTreeMap;

use hearth_proto::NamespaceId;

/// 1/N of the stored bytes belongs to no share, where N is this value. Similarly sized namespaces thus compete by age, and
/// the largest one always exceeds its share.
const UNSHARED_DIVISOR: u64 = 32;

/// The per-namespace share, and the bytes stored on other pool nodes.
#[derive(Default)]
pub(super) struct Shares {
    /// Each namespace's bytes on other nodes. Empty if the tier is not in a pool.
    pub(super) remote_bytes: BTreeMap<NamespaceId, u64>,
    /// The share, which is equal for all namespaces, as of the last division.
    share_bytes: u64,
}

impl Shares {
    /// The bytes that a namespace with `local_bytes` in this tier has in the whole pool.
    pub(super) fn pool_bytes(&self, id: NamespaceId, local_bytes: u64) -> u64 {
        local_bytes.saturating_add(self.remote_bytes.get(&id).copied().unwrap_or(0))
    }

    /// True if a namespace with `local_bytes` in this tier has less than its share of the pool.
    pub(super) fn is_below(&self, id: NamespaceId, local_bytes: u64) -> bool {
        self.pool_bytes(id, local_bytes) < self.share_bytes
    }

    /// Computes the share from the bytes that each namespace has in the whole pool.
    pub(super) fn divide(&mut self, pool_bytes: Vec<u64>) {
        let total_bytes = pool_bytes.iter().copied().fold(0, u64::saturating_add);
        let shared_bytes = total_bytes - total_bytes / UNSHARED_DIVISOR;
        self.share_bytes = fair_share(pool_bytes, shared_bytes).unwrap_or(0);
    }
}

/// Returns the highest limit for each of the `demands` with which all fit into `budget`; `None` if they fit without one.
/// A namespace below an equal share thus loses nothing to the others (max-min fairness, INV-TENANT).
pub(super) fn fair_share(mut demands: Vec<u64>, mut budget: u64) -> Option<u64> {
    demands.sort_unstable();
    for (index, &demand) in demands.iter().enumerate() {
        let share = budget / (demands.len() - index) as u64;
        if demand > share {
            return Some(share);
        }
        budget -= demand;
    }
    None
}
