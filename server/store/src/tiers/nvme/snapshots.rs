//! Held snapshots: end-of-prompt snapshots that stay only in memory until it is clear whether they will be superseded.
//!
//! A later conversation turn supersedes and demotes most snapshots within a minute. Such a snapshot is never written. The
//! others are written once they have been idle for [`IDLE_US`], when their memory is needed, or before shutdown. This module
//! has no clock: callers pass the time.

use std::collections::BTreeSet;

use hearth_proto::BlockId;
use rustc_hash::FxHashMap;

/// Time without a use after which a snapshot is written. docs/internals/snapshots.md compares other times.
pub(crate) const IDLE_US: u64 = 900_000_000;
/// Held snapshots may take 1/N of the arena, where N is this value. The rest can be evicted without waiting for a drive.
const ARENA_DIVISOR: u64 = 2;

/// The snapshots whose writes have not been decided.
pub(crate) struct HeldSnapshots {
    /// The snapshots by their last known use. A use does not change this order, so the caller checks for later uses.
    by_use: BTreeSet<(u64, BlockId)>,
    snapshots: FxHashMap<BlockId, HeldSnapshot>,
    bytes: u64,
    bytes_max: u64,
}

/// A snapshot as it was when it was added.
#[derive(Clone, Copy)]
pub(crate) struct HeldSnapshot {
    pub(crate) used_us: u64,
    pub(crate) bytes: u64,
}

impl HeldSnapshots {
    pub(super) fn new(arena_bytes: u64) -> Self {
        let bytes_max = arena_bytes / ARENA_DIVISOR;
        Self { by_use: BTreeSet::new(), snapshots: FxHashMap::default(), bytes: 0, bytes_max }
    }

    pub(crate) fn insert(&mut self, id: BlockId, snapshot: HeldSnapshot) {
        self.remove(&id);
        self.by_use.insert((snapshot.used_us, id));
        self.snapshots.insert(id, snapshot);
        self.bytes += snapshot.bytes;
    }

    /// Removes a snapshot, and returns it if it was held.
    pub(crate) fn remove(&mut self, id: &BlockId) -> Option<HeldSnapshot> {
        let snapshot = self.snapshots.remove(id)?;
        self.by_use.remove(&(snapshot.used_us, *id));
        self.bytes -= snapshot.bytes;
        Some(snapshot)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the least recently used snapshot if it has been idle for long enough, or if the snapshots take too much
    /// of the arena.
    pub(crate) fn next_due(&self, now_us: u64) -> Option<BlockId> {
        let (used_us, id) = *self.by_use.first()?;
        let is_due = used_us + IDLE_US <= now_us || self.bytes > self.bytes_max;
        is_due.then_some(id)
    }

    /// Makes all snapshots due, also later ones.
    pub(crate) fn prepare_shutdown(&mut self) {
        self.bytes_max = 0;
    }
}
