//! One group's Raft log, vote and pointers, in the database that all groups share.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use hearth_proto::{GroupId, NodeId, planted_bug};
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::RAFT_APPEND_BYTES_MAX;
use super::column_families::LogBatch;
use super::database::{Database, group_key};
use super::wal_sync::WalSync;
#[cfg(feature = "sim")]
use crate::environment::SimDisk;
use crate::raft::types::{Entry, LogId, TypeConfig, Vote, decode, encode};

/// Log bytes that a group also keeps in memory, for followers and for the state machine.
const RAFT_RECENT_BYTES_MAX: usize = 8 << 20;
/// Name of the pointer with the group's vote. A pointer is a small value whose key is the group's id and its name.
const VOTE: u8 = b'V';
/// Name of the pointer to the last entry that is known to be committed.
const COMMITTED: u8 = b'C';
/// Name of the pointer to the last entry that was deleted because a snapshot includes it.
const PURGED: u8 = b'P';
/// Name of the pointer with the index up to which the node has deleted its copy after it left the group.
const DISCARDED: u8 = b'D';
/// Approximate memory of a log entry in addition to its command.
const RECENT_ENTRY_BYTES: usize = 128;
/// Largest overhead of one entry in a write batch: its key, lengths and column family.
const BATCH_ENTRY_BYTES: usize = 64;

/// One group's log. Clones read and write the same log.
#[derive(Clone, Debug)]
pub(crate) struct LogStore {
    group: GroupId,
    database: Arc<Database>,
    sync: WalSync,
    recent: Arc<Mutex<RecentEntries>>,
}

/// The last entries of the log. Replication and the state machine nearly always need these, and get them without
/// reading and decoding.
#[derive(Debug, Default)]
struct RecentEntries {
    /// Consecutive entries, the last of which is the end of the log.
    entries: VecDeque<Entry>,
    /// The sum of [`memory_bytes`] over the entries.
    bytes: usize,
}

impl RecentEntries {
    /// Adds the next entry, and evicts the oldest ones beyond the memory limit.
    fn append(&mut self, entry: Entry) {
        // `read` finds an entry by its distance from the first one, so the entries before a gap are dropped.
        let index = entry.log_id().index;
        if self.entries.back().is_some_and(|last| last.log_id().index + 1 != index) {
            self.clear();
        }

        self.bytes += memory_bytes(&entry);
        self.entries.push_back(entry);
        while self.bytes > RAFT_RECENT_BYTES_MAX {
            self.remove_oldest();
        }
    }

    /// Removes the entries up to `index`, inclusive.
    fn purge(&mut self, index: u64) {
        while self.entries.front().is_some_and(|first| first.log_id().index <= index) {
            self.remove_oldest();
        }
    }

    fn remove_oldest(&mut self) {
        let oldest = self.entries.pop_front().expect("the caller has found an entry, or the bytes of one");
        self.bytes -= memory_bytes(&oldest);
    }

    fn clear(&mut self) {
        *self = Self::default();
    }

    /// Returns the entries from index `start` up to `end`, exclusive. Stops after the entry with which their size reaches
    /// `bytes_max`. Returns `None` if the entry at `start` is not in memory, and the caller then reads the database.
    fn read(&self, start: u64, end: u64, bytes_max: usize) -> Option<Vec<Entry>> {
        let first_index = self.entries.front()?.log_id().index;
        let position = usize::try_from(start.checked_sub(first_index)?).ok()?;
        if position >= self.entries.len() {
            return None;
        }
        debug_assert_eq!(self.entries[position].log_id().index, start, "the entries are consecutive");

        let mut bytes = 0;
        let mut entries = Vec::new();
        for entry in self.entries.range(position..).take_while(|entry| entry.log_id().index < end) {
            bytes += memory_bytes(entry);
            entries.push(entry.clone());
            if bytes >= bytes_max {
                break;
            }
        }
        Some(entries)
    }
}

/// Approximate memory of an entry.
fn memory_bytes(entry: &Entry) -> usize {
    let command_bytes = match &entry.payload {
        EntryPayload::Normal(proposal) => proposal.command.0.len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    };
    command_bytes + RECENT_ENTRY_BYTES
}

impl LogStore {
    pub(crate) fn new(group: GroupId, database: Arc<Database>, sync: WalSync) -> Self {
        Self { group, database, sync, recent: Arc::default() }
    }

    fn cache_recent(&self, entries: Vec<Entry>) {
        let mut recent = self.recent.lock();
        for entry in entries {
            recent.append(entry);
        }
    }

    fn entry_key(&self, index: u64) -> [u8; 12] {
        log_key(self.group, index)
    }

    fn pointer_key(&self, name: u8) -> [u8; 5] {
        let mut key = [0; 5];
        key[..4].copy_from_slice(&group_key(self.group));
        key[4] = name;
        key
    }

    /// Reads one of the group's pointers, such as [`VOTE`] or [`PURGED`]. Returns `None` if the database does not have
    /// it.
    fn read_pointer<T: DeserializeOwned>(&self, name: u8) -> io::Result<Option<T>> {
        match self.database.vote_value(&self.pointer_key(name))? {
            Some(bytes) => Ok(Some(decode(&bytes)?)),
            None => Ok(None),
        }
    }

    fn write_pointer<T: Serialize>(&self, batch: &mut LogBatch<'_>, name: u8, value: &T) -> io::Result<()> {
        batch.put_vote(&self.pointer_key(name), encode(value)?);
        Ok(())
    }

    /// Reads the entries from index `start` up to `end`, exclusive, from memory or else from the database. Stops after the
    /// entry with which their size reaches `bytes_max`. The result starts after `start` if the first entries are missing, as
    /// after a purge.
    ///
    /// # Errors
    /// `InvalidData` if an entry is damaged, or is missing between two others.
    fn read_entries(&self, start: u64, end: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        if start >= end {
            return Ok(Vec::new());
        }
        if let Some(recent) = self.recent.lock().read(start, end, bytes_max) {
            return Ok(recent);
        }

        let mut entries: Vec<Entry> = Vec::new();
        let mut bytes = 0;
        self.database.visit_log(&self.entry_key(start), &self.entry_key(end), |key, value| {
            let entry: Entry = decode(value)?;
            let index = entry.log_id().index;
            let follows = entries.last().is_none_or(|last| last.log_id().index + 1 == index);
            if key != self.entry_key(index) || !follows {
                return Err(gap_error(self.group, index));
            }
            bytes += value.len();
            entries.push(entry);
            let wants_more = bytes < bytes_max;
            Ok(wants_more)
        })?;
        Ok(entries)
    }

    /// Checks that the vote, the pointers and the end of the log can be read, because a node that has lost one of them
    /// must not vote. Also checks that the loaded state includes all purged entries. `applied` is the last entry that
    /// this state reflects.
    ///
    /// # Errors
    /// `InvalidData` if a stored value is damaged, or if entries between the state and the log are missing.
    pub(in crate::raft) fn check(&self, applied: Option<LogId>) -> io::Result<()> {
        self.read_pointer::<Vote>(VOTE)?;
        self.read_pointer::<Option<LogId>>(COMMITTED)?;
        let purged = self.read_pointer::<LogId>(PURGED)?;
        self.last_entry_id()?;

        // Purged entries exist only in a snapshot. `None` is less than every entry.
        if purged > applied {
            let group = self.group;
            let detail = format!("the snapshot before the log of group {group} is missing");
            return Err(io::Error::new(io::ErrorKind::InvalidData, detail));
        }
        Ok(())
    }

    /// Whether this node has neither voted in the group nor received an entry of it.
    ///
    /// # Errors
    /// The vote or the end of the log cannot be read.
    pub(in crate::raft) fn is_empty(&self) -> io::Result<bool> {
        Ok(self.read_pointer::<Vote>(VOTE)?.is_none() && self.last_entry_id()?.is_none())
    }

    /// Calls `visit` for each entry after `last`.
    ///
    /// # Errors
    /// `InvalidData` if an entry is missing or damaged, and errors of `visit`.
    pub(in crate::raft) fn visit_after(
        &self,
        last: Option<LogId>,
        mut visit: impl FnMut(Entry) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut next_index = last.map_or(0, |last| last.index + 1);
        loop {
            let entries = self.read_entries(next_index, u64::MAX, RAFT_APPEND_BYTES_MAX)?;
            let Some(last_read) = entries.last() else { return Ok(()) };
            next_index = last_read.log_id().index + 1;
            for entry in entries {
                visit(entry)?;
            }
        }
    }

    /// Adds entries to a batch.
    pub(in crate::raft) fn put_entries(&self, batch: &mut LogBatch<'_>, entries: &[Entry]) -> io::Result<()> {
        for entry in entries {
            batch.put_log(&self.entry_key(entry.log_id().index), encode(entry)?);
        }
        Ok(())
    }

    /// Whether the log on disk, including its purged part, extends at least to the entry `applied`. If it does not, a
    /// state that reflects `applied` is ahead of the log, and must be loaded again before the group restarts.
    ///
    /// # Errors
    /// The end of the log cannot be read.
    pub(in crate::raft) fn reaches(&self, applied: Option<LogId>) -> io::Result<bool> {
        Ok(self.end()? >= applied)
    }

    /// The last log entry on disk, including its purged part.
    ///
    /// # Errors
    /// The end of the log cannot be read.
    pub(in crate::raft) fn end(&self) -> io::Result<Option<LogId>> {
        let purged = self.read_pointer::<LogId>(PURGED)?;
        Ok(self.last_entry_id()?.or(purged))
    }

    /// Adds to a batch the writes after which the log is empty and follows a snapshot that ends at `last`. The vote of `node`
    /// gets a term that is higher than the snapshot's term, and than any term in which the node has voted.
    pub(in crate::raft) fn put_empty_log(
        &self,
        batch: &mut LogBatch<'_>,
        last: LogId,
        node: NodeId,
    ) -> io::Result<()> {
        let voted_term = self.read_pointer::<Vote>(VOTE)?.map_or(0, |vote| vote.leader_id.term);
        let term = voted_term.max(last.leader_id.term) + 1;
        self.write_pointer(batch, VOTE, &Vote::new(term, node.0))?;
        self.write_pointer(batch, PURGED, &last)?;
        batch.delete_vote(&self.pointer_key(COMMITTED));
        batch.delete_vote(&self.pointer_key(DISCARDED));
        batch.delete_log(&self.entry_key(0), &self.entry_key(u64::MAX));
        Ok(())
    }

    /// The index up to which this node has discarded its log; zero if it never has.
    pub(in crate::raft) fn discarded_index(&self) -> io::Result<u64> {
        Ok(self.read_pointer(DISCARDED)?.unwrap_or(0))
    }

    /// Deletes the whole log of a group that this node has left, unless the log reaches beyond `index`. Returns whether
    /// the log was deleted; the deletion is then on disk. The group must not run.
    ///
    /// The vote remains, and `index` is stored as the [discarded index](Self::discarded_index). The node does not vote
    /// until it has applied the entries up to that index again.
    pub(in crate::raft) async fn discard_until(&self, index: u64) -> io::Result<bool> {
        if self.end()?.is_some_and(|last| last.index > index) {
            return Ok(false);
        }

        let discarded_index = index.max(self.discarded_index()?);
        let mut batch = self.database.log_batch();
        self.write_pointer(&mut batch, DISCARDED, &discarded_index)?;
        batch.delete_vote(&self.pointer_key(COMMITTED));
        batch.delete_vote(&self.pointer_key(PURGED));
        batch.delete_log(&self.entry_key(0), &self.entry_key(u64::MAX));
        self.database.write_unsynced(batch)?;
        self.sync.wait().await?;
        Ok(true)
    }

    /// Flushes RocksDB's memory to table files.
    #[cfg(test)]
    pub(super) fn flush(&self) {
        for family in [self.database.log(), self.database.vote()] {
            self.database.db().flush_cf(family).unwrap();
        }
    }

    /// The last entry that the database has; `None` also if all entries were purged.
    fn last_entry_id(&self) -> io::Result<Option<LogId>> {
        let last = self.database.last_log_value(&self.entry_key(0), &self.entry_key(u64::MAX))?;
        let Some(bytes) = last else { return Ok(None) };
        let entry: Entry = decode(&bytes)?;
        Ok(Some(entry.log_id()))
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let start = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(index) => index + 1,
            Bound::Excluded(index) => *index,
            Bound::Unbounded => u64::MAX,
        };
        self.read_entries(start, end, usize::MAX)
    }

    /// Reads the entries for one append message: from index `start` up to `end`, exclusive, but only about
    /// [`RAFT_APPEND_BYTES_MAX`] bytes. If the entry at `start` was purged, returns the first remaining entry instead.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let entries = self.read_entries(start, end, RAFT_APPEND_BYTES_MAX)?;
        let begins_at_start = entries.first().is_some_and(|first| first.log_id().index == start);
        if start >= end || begins_at_start {
            return Ok(entries);
        }

        let first_unpurged = self.read_pointer::<LogId>(PURGED)?.map_or(0, |purged| purged.index + 1);
        if !entries.is_empty() && start >= first_unpurged {
            return Err(gap_error(self.group, start));
        }

        // A stream that the leader has abandoned may still request entries that were purged meanwhile. openraft would treat
        // an empty result as a pause and repeat the request forever. The stream therefore gets the first remaining entry, and
        // `network` ends it because that entry does not follow the previous one.
        let single_entry_bytes_max = 1;
        self.read_entries(first_unpurged.max(start), u64::MAX, single_entry_bytes_max)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        self.read_pointer(VOTE)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let last_purged_log_id = self.read_pointer(PURGED)?;
        let last_log_id = self.last_entry_id()?.or(last_purged_log_id);
        Ok(LogState { last_purged_log_id, last_log_id })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let mut batch = self.database.log_batch();
        self.write_pointer(&mut batch, VOTE, vote)?;
        self.database.write_unsynced(batch)?;
        planted_bug!(VoteNotSynced => return Ok(()));
        self.sync.wait().await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        // The pointer is not synced. If a crash restores an older pointer, the entries after it are merely applied
        // later.
        let mut batch = self.database.log_batch();
        self.write_pointer(&mut batch, COMMITTED, &committed)?;
        self.database.write_unsynced(batch)
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.read_pointer::<Option<LogId>>(COMMITTED)?.flatten())
    }

    /// Writes entries to the log, and returns before they are on disk. The sync thread completes `callback` after the
    /// sync.
    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let bytes = entries.iter().map(|entry| memory_bytes(entry) + BATCH_ENTRY_BYTES).sum();
        let mut batch = self.database.log_batch_with_capacity(bytes);
        self.put_entries(&mut batch, &entries)?;

        // The entries are readable from here on, but they are acknowledged only after the sync (INV-ACK).
        self.database.write_unsynced(batch)?;
        self.cache_recent(entries);
        planted_bug!(AppendNotSynced => { callback.io_completed(Ok(())); return Ok(()) });
        self.sync.notify(callback).await;
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        planted_bug!(TruncateIgnored => return Ok(()));
        let from = last_log_id.map_or(0, |last| last.index + 1);
        let mut batch = self.database.log_batch();
        batch.delete_log(&self.entry_key(from), &self.entry_key(u64::MAX));
        // The deletion needs no sync: later appends follow it in the same write-ahead log, so they cannot survive a
        // crash without it.
        self.recent.lock().clear();
        self.database.write_unsynced(batch)
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        let mut batch = self.database.log_batch();
        self.write_pointer(&mut batch, PURGED, &log_id)?;
        batch.delete_log(&self.entry_key(0), &self.entry_key(log_id.index + 1));
        self.recent.lock().purge(log_id.index);
        self.database.write_unsynced(batch)
    }
}

/// The entries of a group's log on a simulated disk.
#[cfg(feature = "sim")]
pub(crate) fn log_entries(disk: &SimDisk, group: GroupId, from: u64) -> io::Result<Vec<Entry>> {
    let mut entries: Vec<Entry> = Vec::new();
    disk.visit_log(&log_key(group, from), &log_key(group, u64::MAX), |_, value| {
        entries.push(decode(value)?);
        Ok(true)
    })?;
    Ok(entries)
}

/// The vote of a group on a simulated disk.
#[cfg(feature = "sim")]
pub(crate) fn stored_vote(disk: &SimDisk, group: GroupId) -> io::Result<Option<Vote>> {
    let mut key = group_key(group).to_vec();
    key.push(VOTE);
    disk.vote(&key).map(|bytes| decode(&bytes)).transpose()
}

fn gap_error(group: GroupId, index: u64) -> io::Error {
    let detail = format!("the log of group {group} has a gap or a misplaced entry at index {index}");
    io::Error::new(io::ErrorKind::InvalidData, detail)
}

/// A log entry's database key: the group id and the index. Both are big-endian, so that the keys sort like the log.
fn log_key(group: GroupId, index: u64) -> [u8; 12] {
    let mut key = [0; 12];
    key[..4].copy_from_slice(&group_key(group));
    key[4..].copy_from_slice(&index.to_be_bytes());
    key
}
