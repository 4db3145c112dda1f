//! Each group's replicated state, and the only function that changes it.
//!
//! Pure: no clock, randomness, files, sockets or tasks. Time comes from each command's stamp. The same commands in the same
//! order give the same bytes on every replica, which tests check with [`State::encode`].

pub(crate) mod command;
mod control;
pub(crate) mod deltas;
mod directory;
mod expiry;
mod outcome;
mod record;
mod shares;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

use hearth_proto::{BlockId, GroupId, planted_bug, v1};
use siphasher::sip::SipHasher13;

pub use control::epochs::PurgeEpochs;
pub(crate) use control::layouts::layout_bytes_max;
pub use control::namespaces::check_namespace_name;
pub(crate) use control::peer_commands::{PENDING_NODES_MAX, PeerCommand, ProcessAddress, is_pending};
pub(crate) use control::{Control, is_retired, is_serving};
pub(crate) use directory::{
    Directory, InventoryDigests, ListedRun, Replica, ShadowCopy, SnapshotCursor, SnapshotSuperseded, tier_bit,
};
pub(crate) use record::{RecordError, RecordKey};
pub(crate) use shares::NamespaceCounts;

/// A map with blocks as keys. Clients choose these keys, so the hash function is one for which collisions are hard to
/// find.
pub(crate) type BlockMap<V> = HashMap<BlockId, V, BuildHasherDefault<SipHasher13>>;

/// Effects of commands that callers or the store on this node wait for.
#[derive(Debug, Default)]
pub(crate) struct ApplyEffects {
    /// Blocks whose claims ended.
    pub(crate) ended_claims: Vec<BlockId>,
    /// Blocks whose pins changed.
    pub(crate) pin_changes: Vec<BlockId>,
}

/// The state of one group. The control group and the directory groups have different states.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "each group has one state, which is never moved")]
pub(crate) enum State {
    Control(Control),
    Directory(Directory),
}

impl State {
    /// The state of `group` before its first command.
    pub(crate) fn new(group: GroupId) -> Self {
        if group == GroupId::CONTROL {
            Self::Control(Control::default())
        } else {
            Self::Directory(Directory::default())
        }
    }

    /// Applies one committed command. Applying it again changes nothing (INV-IDEMPOTENT).
    pub(crate) fn apply(&mut self, command: &v1::Command) -> v1::Outcome {
        let required_version = command::required_version(command);
        if required_version > command::newest_version() {
            return outcome::future_version(required_version);
        }
        let Some(body) = &command.body else {
            return outcome::refused(v1::RefusalReason::Malformed, "the command has no body");
        };

        self.advance(command.stamp_ms);
        // This command only marks a position in the log, at which the replicas compare their states.
        if let v1::command::Body::CheckState(_) = body {
            return outcome::done(false);
        }
        match self {
            Self::Control(control) => control.apply(command.stamp_ms, body),
            Self::Directory(directory) => directory.apply(body),
        }
    }

    /// Advances the replicated time and removes expired entries. This happens before the command is applied, so that an
    /// expired entry never has an effect.
    fn advance(&mut self, stamp_ms: u64) {
        match self {
            Self::Control(control) => control.advance(stamp_ms),
            Self::Directory(directory) => directory.expiring_mut().advance(stamp_ms),
        }
    }

    /// The replicated time: the latest stamp of an applied command.
    pub(crate) fn time_ms(&self) -> u64 {
        match self {
            Self::Control(control) => control.time_ms(),
            Self::Directory(directory) => directory.expiring().time_ms(),
        }
    }

    /// When the next entry expires, by replicated time.
    pub(crate) fn next_expiry_ms(&self) -> Option<u64> {
        match self {
            Self::Control(control) => control.tenancy().pins().next_expiry_ms(),
            Self::Directory(directory) => directory.expiring().next_expiry_ms(),
        }
    }

    /// Returns a digest that is equal on all replicas after the same entries. It covers the whole control state, and
    /// the replicas in a directory group.
    pub(crate) fn digest(&self) -> u64 {
        let mut hasher = SipHasher13::new();
        match self {
            Self::Control(control) => control.hash_state(&mut hasher),
            Self::Directory(directory) => directory.hash_state(&mut hasher),
        }
        hasher.finish()
    }

    /// Takes the blocks whose claims have ended or whose pins have changed since the last call, so that the caller can
    /// notify the waiting calls and the store.
    pub(crate) fn take_effects(&mut self) -> ApplyEffects {
        match self {
            Self::Control(control) => ApplyEffects {
                ended_claims: Vec::new(),
                pin_changes: control.tenancy_mut().pins_mut().take_changed(),
            },
            Self::Directory(directory) => ApplyEffects {
                ended_claims: directory.expiring_mut().claims_mut().take_ended(),
                pin_changes: Vec::new(),
            },
        }
    }

    /// Starts a snapshot of the current state. Returns all records except the blocks, and in a directory group a cursor with
    /// which [`Self::write_snapshot`] writes the blocks while further commands are applied.
    ///
    /// `number` must differ from every earlier snapshot number. An earlier snapshot that is unfinished cannot be continued.
    pub(crate) fn begin_snapshot(
        &mut self,
        number: u64,
    ) -> (Vec<(RecordKey, Vec<u8>)>, Option<SnapshotCursor>) {
        let mut keys = self.sorted_record_keys();
        planted_bug!(SnapshotDropsPins => keys.retain(|key| !matches!(key, RecordKey::Pin(..))));
        let records = keys.into_iter().map(|key| (key, self.record(&key))).collect();

        let cursor = match self {
            Self::Control(_) => None,
            Self::Directory(directory) => Some(directory.begin_snapshot(number)),
        };
        (records, cursor)
    }

    /// Appends the snapshot's next blocks to `out`, from about `slots_max` slots. The bytes are the value of one
    /// [`RecordKey::Blocks`] record, and may be empty. Returns whether further slots remain.
    ///
    /// # Errors
    /// [`SnapshotSuperseded`] if another snapshot was started.
    pub(crate) fn write_snapshot(
        &self,
        cursor: &SnapshotCursor,
        slots_max: u32,
        out: &mut Vec<u8>,
    ) -> Result<bool, SnapshotSuperseded> {
        match self {
            Self::Control(_) => Ok(false),
            Self::Directory(directory) => directory.write_snapshot(cursor, slots_max, out),
        }
    }

    /// Ends the snapshot, whether it was written or not. Returns the blocks that were preserved for it, which the
    /// caller frees after it has released the lock.
    pub(crate) fn end_snapshot(&mut self, cursor: &SnapshotCursor) -> Option<ShadowCopy> {
        match self {
            Self::Control(_) => None,
            Self::Directory(directory) => directory.end_snapshot(cursor),
        }
    }

    /// The keys of all non-block records, in restore order.
    fn sorted_record_keys(&self) -> Vec<RecordKey> {
        let mut keys = match self {
            Self::Control(control) => control.record_keys(),
            Self::Directory(directory) => directory.record_keys(),
        };
        keys.sort_unstable();
        keys
    }

    /// Encodes the value of a record that [`Self::sorted_record_keys`] has listed.
    fn record(&self, key: &RecordKey) -> Vec<u8> {
        let mut value = Vec::new();
        let is_present = match self {
            Self::Control(control) => control.read_record(key, &mut value),
            Self::Directory(directory) => directory.read_record(key, &mut value),
        };
        assert!(is_present, "{key:?} is listed but missing");
        value
    }

    /// Restores one snapshot record. Records must be restored in key order.
    ///
    /// # Errors
    /// [`RecordError`] if the record belongs to another group or is damaged. The state is then unusable.
    pub(crate) fn restore(&mut self, key: &[u8], value: &[u8]) -> Result<(), RecordError> {
        if RecordKey::is_obsolete(key) {
            return Ok(());
        }
        let key = RecordKey::decode(key)?;
        match self {
            Self::Control(control) => control.restore(key, value),
            Self::Directory(directory) => directory.restore(key, value),
        }
    }

    /// Returns the keys and values of all non-block records, in restore order.
    pub(crate) fn records(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let keys = self.sorted_record_keys();
        keys.iter().map(|key| (key.encode(), self.record(key))).collect()
    }

    /// Returns every record: the canonical bytes of this state.
    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn encode(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut records = self.records();
        if let Self::Directory(directory) = self {
            records.extend(directory.blocks().into_iter().map(|block| (RecordKey::Blocks.encode(), block)));
        }
        records
    }
}
