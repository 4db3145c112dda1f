//! The control state for nodes that are not members of the control group.
//!
//! A directory node keeps the entries that it has applied last ([`AppliedEntries`]) and relays them. A storage node
//! applies them to a second copy of the state ([`ControlCopies`]). Both copies contain only committed entries, so the
//! one with the higher index is always right.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use hearth_proto::GroupId;
use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use serde::{Deserialize, Serialize};

use super::{decode_command, invalid_data};
use crate::raft::replicated_state::{LogPosition, ReplicatedState};
use crate::raft::types::{Entry, LogId, StoredMembership, decode, encode};
use crate::state::{ApplyEffects, command};

/// Size of the applied entries that a directory node keeps. A node that lags further receives the whole state.
const APPLIED_BYTES_MAX: usize = 8 << 20;
/// A message takes no further entry once its entries have this size.
const MESSAGE_BYTES_MAX: usize = 1 << 20;

/// The control state as it is sent and stored. The field order is part of the format.
#[derive(Serialize, Deserialize)]
struct ControlImage {
    applied: Option<LogId>,
    membership: StoredMembership,
    /// The newest command version that contributed to the state.
    required_version: u32,
    /// The key and the value of each record.
    records: Vec<(Vec<u8>, Vec<u8>)>,
}

/// An encoded control state, and the index of the last entry that it reflects.
pub(crate) struct EncodedControl {
    pub(crate) applied_index: u64,
    pub(crate) bytes: Vec<u8>,
}

/// The last applied entries of the control group, encoded.
#[derive(Debug, Default)]
pub(crate) struct AppliedEntries(Mutex<EntryWindow>);

#[derive(Debug, Default)]
struct EntryWindow {
    first_index: u64,
    /// Consecutive entries, starting at `first_index`.
    entries: VecDeque<Bytes>,
    /// The total size of the entries.
    bytes: usize,
}

impl AppliedEntries {
    /// Adds the entry that was just applied, and evicts the oldest ones beyond the size limit.
    pub(super) fn push(&self, index: u64, entry: Bytes) {
        let mut window = self.0.lock();
        // The entry does not follow the previous one if a snapshot has replaced the state.
        let next_index = window.first_index + window.entries.len() as u64;
        if index != next_index {
            *window = EntryWindow { first_index: index, ..EntryWindow::default() };
        }

        window.bytes += entry.len();
        window.entries.push_back(entry);
        while window.bytes > APPLIED_BYTES_MAX {
            let oldest = window.entries.pop_front().expect("only entries count as bytes");
            window.bytes -= oldest.len();
            window.first_index += 1;
        }
    }

    /// Returns the entries that follow `index`, as many as one message takes. The result is empty if there is no later
    /// entry, or if the next one is no longer kept.
    pub(crate) fn after(&self, index: u64) -> Vec<Bytes> {
        let window = self.0.lock();
        let Some(skipped) = (index + 1).checked_sub(window.first_index) else { return Vec::new() };

        let mut entries = Vec::new();
        let mut bytes = 0;
        for entry in window.entries.iter().skip(skipped as usize) {
            entries.push(entry.clone());
            bytes += entry.len();
            if bytes >= MESSAGE_BYTES_MAX {
                break;
            }
        }
        entries
    }
}

/// The local copies of the control state: the Raft group's copy, and the relayed one.
#[derive(Debug)]
pub(crate) struct ControlCopies {
    own: Arc<RwLock<ReplicatedState>>,
    relayed: RwLock<ReplicatedState>,
    /// The applied index of `relayed`. With it, a directory node finds the newer copy without locking `relayed`.
    relayed_index: AtomicU64,
}

impl ControlCopies {
    pub(crate) fn new(own: Arc<RwLock<ReplicatedState>>) -> Self {
        let relayed = RwLock::new(ReplicatedState::new(GroupId::CONTROL));
        Self { own, relayed, relayed_index: AtomicU64::new(0) }
    }

    /// Locks the copy of the control state that has the higher applied index, for reading. No entry is applied to that
    /// copy meanwhile.
    pub(crate) fn read(&self) -> RwLockReadGuard<'_, ReplicatedState> {
        let own = self.own.read();
        if own.applied_index() >= self.relayed_index() {
            return own;
        }
        drop(own);
        self.relayed.read()
    }

    /// Term and index of the last entry that the newer copy reflects; zeros if both are empty.
    pub(crate) fn last_applied(&self) -> LogPosition {
        self.read().applied.map(LogPosition::of).unwrap_or_default()
    }

    /// The last entry that the relayed copy reflects; zero if it is empty.
    pub(crate) fn relayed_index(&self) -> u64 {
        self.relayed_index.load(Ordering::Acquire)
    }

    /// Encodes the newer of the two copies as a whole, so that it can be sent to a storage node or saved.
    /// [`Self::install`] reads the result.
    pub(crate) fn encode(&self) -> io::Result<EncodedControl> {
        let copy = self.read();
        let image = ControlImage {
            applied: copy.applied,
            membership: copy.membership.clone(),
            required_version: copy.required_version,
            records: copy.state.records(),
        };
        let applied_index = copy.applied_index();
        drop(copy);

        Ok(EncodedControl { applied_index, bytes: encode(&image)? })
    }

    /// Replaces the relayed copy by the result of [`Self::encode`].
    ///
    /// # Errors
    /// `InvalidData` if the bytes are damaged, `Unsupported` if only a newer build can use them. The copy is unchanged then.
    pub(crate) fn install(&self, bytes: &[u8]) -> io::Result<()> {
        let ControlImage { applied, membership, required_version, records } = decode(bytes)?;
        // This build would silently drop the fields of the records that it does not know (INV-WIRE).
        let known_version = command::newest_version();
        if required_version > known_version {
            let detail = format!(
                "the control state needs command version {required_version}, this build knows {known_version}"
            );
            return Err(io::Error::new(io::ErrorKind::Unsupported, detail));
        }

        let mut copy = ReplicatedState::restoring(GroupId::CONTROL, applied, membership, required_version);
        for (key, value) in &records {
            copy.state.restore(key, value).map_err(invalid_data)?;
        }

        let index = copy.applied_index();
        *self.relayed.write() = copy;
        self.relayed_index.store(index, Ordering::Release);
        Ok(())
    }

    /// Applies the next entry to the relayed copy, and returns its effects.
    ///
    /// # Errors
    /// `InvalidData` if the entry is damaged or not the next one, `Unsupported` if only a newer build knows it.
    pub(crate) fn apply(&self, bytes: &[u8]) -> io::Result<ApplyEffects> {
        let entry: Entry = decode(bytes)?;
        let log_id = entry.log_id();
        let mut copy = self.relayed.write();
        let applied_index = copy.applied_index();
        if log_id.index != applied_index + 1 {
            return Err(invalid_data(format!("entry {} follows entry {applied_index}", log_id.index)));
        }

        let mut applied_command = None;
        match entry.payload {
            EntryPayload::Normal(proposal) => {
                let command = decode_command(GroupId::CONTROL, &proposal)?;
                copy.state.apply(&command);
                applied_command = Some(command);
            }
            EntryPayload::Membership(members) => {
                copy.membership = StoredMembership::new(Some(log_id), members);
            }
            EntryPayload::Blank => {}
        }

        copy.set_applied(log_id, applied_command.as_ref());
        self.relayed_index.store(log_id.index, Ordering::Release);
        Ok(copy.state.take_effects())
    }
}

#[cfg(test)]
mod tests {
    use hearth_proto::v1;
    use openraft::testing::log_id;
    use prost::Message;
    use v1::command::Body;

    use super::*;
    use crate::raft::types::{CommandBytes, Proposal, TypeConfig};

    fn empty_copies() -> ControlCopies {
        ControlCopies::new(Arc::new(RwLock::new(ReplicatedState::new(GroupId::CONTROL))))
    }

    fn entry(index: u64, command: &v1::Command) -> Vec<u8> {
        let proposal = Proposal { stamp_ms: 1, command: CommandBytes(command.encode_to_vec().into()) };
        encode(&Entry::new(log_id::<TypeConfig>(1, 1, index), EntryPayload::Normal(proposal))).unwrap()
    }

    fn command_of_version(version: u32) -> v1::Command {
        v1::Command { version, ..command::new(Body::AdvanceTime(v1::AdvanceTime {})) }
    }

    fn image_of(copies: &ControlCopies) -> ControlImage {
        decode(&copies.encode().unwrap().bytes).unwrap()
    }

    #[test]
    fn relayed_entries_raise_the_required_version() {
        let copies = empty_copies();
        for (index, version, required_version) in [(1, 1, 1), (2, 2, 2), (3, 1, 2)] {
            copies.apply(&entry(index, &command_of_version(version))).unwrap();
            assert_eq!(image_of(&copies).required_version, required_version, "after entry {index}");
        }
    }

    #[test]
    fn a_finalization_requires_its_version() {
        let finalize = |version| command::new(Body::FinalizeVersion(v1::FinalizeVersion { version }));
        let copies = empty_copies();
        let error = copies.apply(&entry(1, &finalize(command::newest_version() + 1))).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::Unsupported, "{error}");

        copies.apply(&entry(1, &finalize(command::newest_version()))).unwrap();
        assert_eq!(image_of(&copies).required_version, command::newest_version());
    }

    #[test]
    fn the_control_state_of_a_newer_build_is_refused() {
        let sender = empty_copies();
        sender.apply(&entry(1, &command_of_version(1))).unwrap();
        let mut image = image_of(&sender);
        let receiver = empty_copies();

        image.required_version = command::newest_version() + 1;
        let error = receiver.install(&encode(&image).unwrap()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::Unsupported, "{error}");
        assert_eq!(receiver.relayed_index(), 0);

        image.required_version = command::newest_version();
        receiver.install(&encode(&image).unwrap()).unwrap();
        assert_eq!(receiver.relayed_index(), 1);
    }
}
