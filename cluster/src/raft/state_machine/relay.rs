//! The control state for nodes that are no members of the control group.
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

use super::{decode_command, invalid_data};
use crate::raft::replicated_state::ReplicatedState;
use crate::raft::types::{Entry, LogId, StoredMembership, decode, encode};
use crate::state::ApplyEffects;

/// Size of the applied entries that a directory node keeps. A node that lags further receives the whole state.
const APPLIED_BYTES_MAX: usize = 8 << 20;
/// Size of the entries in one message, unless a single entry is larger.
const MESSAGE_BYTES_MAX: usize = 1 << 20;

/// The control state as it is sent and stored: last entry, members, newest command version, and records.
type EncodedState = (Option<LogId>, StoredMembership, u32, Vec<(Vec<u8>, Vec<u8>)>);

/// The last applied entries of the control group, encoded.
#[derive(Debug, Default)]
pub(crate) struct AppliedEntries(Mutex<EntryWindow>);

#[derive(Debug, Default)]
struct EntryWindow {
    first_index: u64,
    entries: VecDeque<Bytes>,
    bytes: usize,
}

impl AppliedEntries {
    pub(super) fn push(&self, index: u64, entry: Bytes) {
        let mut window = self.0.lock();
        // A snapshot has replaced the state.
        if window.first_index + window.entries.len() as u64 != index {
            *window = EntryWindow { first_index: index, ..EntryWindow::default() };
        }
        window.bytes += entry.len();
        window.entries.push_back(entry);
        while window.bytes > APPLIED_BYTES_MAX {
            window.bytes -= window.entries.pop_front().map_or(0, |oldest| oldest.len());
            window.first_index += 1;
        }
    }

    /// Returns the next entries after `index`, for one message. The result is empty if they are not known.
    pub(crate) fn after(&self, index: u64) -> Vec<Bytes> {
        let window = self.0.lock();
        let Some(skipped) = (index + 1).checked_sub(window.first_index) else { return Vec::new() };
        let mut bytes = 0;
        let fits = |entry: &&Bytes| {
            bytes += entry.len();
            bytes - entry.len() < MESSAGE_BYTES_MAX
        };
        window.entries.iter().skip(skipped as usize).take_while(fits).cloned().collect()
    }
}

/// The copies of the control state on this node: that of its Raft group, and the relayed one.
#[derive(Debug)]
pub(crate) struct ControlCopies {
    own: Arc<RwLock<ReplicatedState>>,
    relayed: RwLock<ReplicatedState>,
    /// The applied index of `relayed`, so that a directory node takes only one lock.
    relayed_index: AtomicU64,
}

impl ControlCopies {
    pub(crate) fn new(own: Arc<RwLock<ReplicatedState>>) -> Self {
        let relayed = RwLock::new(ReplicatedState::new(GroupId::CONTROL));
        Self { own, relayed, relayed_index: AtomicU64::new(0) }
    }

    /// Locks the newer copy for reading. No entry is applied to it meanwhile.
    pub(crate) fn read(&self) -> RwLockReadGuard<'_, ReplicatedState> {
        let own = self.own.read();
        if own.applied_index() >= self.relayed_index() {
            return own;
        }
        drop(own);
        self.relayed.read()
    }

    /// The last entry that the relayed copy reflects; zero if it is empty.
    pub(crate) fn relayed_index(&self) -> u64 {
        self.relayed_index.load(Ordering::Acquire)
    }

    /// Encodes the newer copy, and returns it with its applied index.
    pub(crate) fn encode(&self) -> io::Result<(u64, Vec<u8>)> {
        let copy = self.read();
        let state: EncodedState =
            (copy.applied, copy.membership.clone(), copy.required_version, copy.state.records());
        let index = copy.applied_index();
        drop(copy);
        Ok((index, encode(&state)?))
    }

    /// Replaces the relayed copy by the result of [`Self::encode`].
    ///
    /// # Errors
    /// `InvalidData` if the bytes are damaged. The copy is unchanged then.
    pub(crate) fn install(&self, bytes: &[u8]) -> io::Result<()> {
        let (applied, membership, required_version, records): EncodedState = decode(bytes)?;
        let mut copy = ReplicatedState::restoring(GroupId::CONTROL, applied, membership, required_version);
        records.iter().try_for_each(|(key, value)| copy.state.restore(key, value)).map_err(invalid_data)?;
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
        if log_id.index != copy.applied_index() + 1 {
            return Err(invalid_data(format!(
                "entry {} follows entry {}",
                log_id.index,
                copy.applied_index()
            )));
        }
        let mut command = None;
        match entry.payload {
            EntryPayload::Normal(proposal) => {
                copy.state.apply(command.insert(decode_command(GroupId::CONTROL, &proposal)?));
            }
            EntryPayload::Membership(members) => {
                copy.membership = StoredMembership::new(Some(log_id), members);
            }
            EntryPayload::Blank => {}
        }
        copy.set_applied(log_id, command.as_ref());
        self.relayed_index.store(log_id.index, Ordering::Release);
        Ok(copy.state.take_effects())
    }
}
