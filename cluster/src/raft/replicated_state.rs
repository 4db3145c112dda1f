//! The applied state of a group, which the state machine changes and snapshots and readers share.

use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::types::{LogId, StoredMembership};
use crate::state::State;

/// The state of a group, and the last log entry that it reflects. Both change together.
#[derive(Debug)]
pub(crate) struct ReplicatedState {
    pub(crate) state: State,
    pub(super) applied: Option<LogId>,
    pub(super) membership: StoredMembership,
    /// The newest command version that contributed to the state. An older build must not continue from it.
    pub(super) required_version: u32,
}

impl ReplicatedState {
    /// The last applied entry.
    #[cfg(feature = "sim")]
    pub(crate) fn applied_id(&self) -> Option<LogId> {
        self.applied
    }

    /// The index of the last applied entry.
    pub(crate) fn applied_index(&self) -> u64 {
        self.applied.map_or(0, |applied| applied.index)
    }
}

/// Locks the state for reading. A poisoned lock is used anyway: the panic that poisoned it has already stopped the
/// group.
pub(super) fn read_state(replicated: &RwLock<ReplicatedState>) -> RwLockReadGuard<'_, ReplicatedState> {
    replicated.read().unwrap_or_else(PoisonError::into_inner)
}

pub(super) fn write_state(replicated: &RwLock<ReplicatedState>) -> RwLockWriteGuard<'_, ReplicatedState> {
    replicated.write().unwrap_or_else(PoisonError::into_inner)
}
