//! The log store's database operations. In a simulation, an in-memory disk replaces RocksDB.

use std::io;

use hearth_proto::ClusterEpoch;
use hearth_rocksdb::{ReadOptions, WriteBatch, WriteOptions};

use super::database::{Database, EPOCH_KEY, LogBackend, io_error};
#[cfg(feature = "sim")]
use crate::environment::LogChange;

/// Key of the relayed control state among the votes. No group has these four bytes as its id.
const RELAYED_CONTROL_KEY: &[u8] = b"\xff\xff\xff\xffR";

/// Changes of the log and the votes that are written atomically.
pub(in crate::raft) struct LogBatch<'a> {
    database: &'a Database,
    rocks: WriteBatch,
    #[cfg(feature = "sim")]
    simulated: Vec<LogChange>,
}

impl LogBatch<'_> {
    pub(super) fn put_log(&mut self, key: &[u8], value: Vec<u8>) {
        match &self.database.backend {
            LogBackend::Rocks(_) => self.rocks.put_cf(self.database.log(), key, value),
            #[cfg(feature = "sim")]
            LogBackend::Simulated(_) => self.simulated.push(LogChange::PutLog(key.to_vec(), value.into())),
        }
    }

    /// Adds a write to the column family `vote`, which has the votes, the pointers of the logs and the relayed control
    /// state.
    pub(super) fn put_vote(&mut self, key: &[u8], value: Vec<u8>) {
        match &self.database.backend {
            LogBackend::Rocks(_) => self.rocks.put_cf(self.database.vote(), key, value),
            #[cfg(feature = "sim")]
            LogBackend::Simulated(_) => self.simulated.push(LogChange::PutVote(key.to_vec(), value)),
        }
    }

    pub(super) fn delete_vote(&mut self, key: &[u8]) {
        match &self.database.backend {
            LogBackend::Rocks(_) => self.rocks.delete_cf(self.database.vote(), key),
            #[cfg(feature = "sim")]
            LogBackend::Simulated(_) => self.simulated.push(LogChange::DeleteVote(key.to_vec())),
        }
    }

    /// Adds the writes that start a new cluster epoch: stores the epoch, and drops the previous epoch's relayed control
    /// state. The node must not be running.
    pub(in crate::raft) fn put_epoch(&mut self, epoch: ClusterEpoch) {
        self.rocks.put(EPOCH_KEY, epoch.0);
        self.put_vote(RELAYED_CONTROL_KEY, Vec::new());
    }

    /// Deletes entries from `from` up to `to`, exclusive.
    pub(super) fn delete_log(&mut self, from: &[u8], to: &[u8]) {
        match &self.database.backend {
            LogBackend::Rocks(_) => self.rocks.delete_range_cf(self.database.log(), from, to),
            #[cfg(feature = "sim")]
            LogBackend::Simulated(_) => self.simulated.push(LogChange::DeleteLog(from.to_vec(), to.to_vec())),
        }
    }
}

impl Database {
    /// The control state that this node saved last as a storage node.
    pub(crate) fn relayed_control(&self) -> io::Result<Option<Vec<u8>>> {
        let state = self.vote_value(RELAYED_CONTROL_KEY)?;
        // `put_epoch` drops the state by writing an empty one.
        Ok(state.filter(|state| !state.is_empty()))
    }

    /// Saves the control state that a directory node has relayed to this storage node. The write is not synced, so a
    /// crash may restore the previous state.
    pub(crate) fn save_relayed_control(&self, state: Vec<u8>) -> io::Result<()> {
        let mut batch = self.log_batch();
        batch.put_vote(RELAYED_CONTROL_KEY, state);
        self.write_unsynced(batch)
    }

    pub(in crate::raft) fn log_batch(&self) -> LogBatch<'_> {
        self.log_batch_with_capacity(0)
    }

    /// Creates a batch with a capacity of `bytes`, which avoids copies while the batch grows.
    pub(super) fn log_batch_with_capacity(&self, bytes: usize) -> LogBatch<'_> {
        LogBatch {
            database: self,
            rocks: WriteBatch::with_capacity_bytes(bytes),
            #[cfg(feature = "sim")]
            simulated: Vec::new(),
        }
    }

    /// Writes all changes or none, and returns once they are on disk.
    pub(in crate::raft) fn write_synced(&self, batch: LogBatch<'_>) -> io::Result<()> {
        let mut options = WriteOptions::default();
        options.set_sync(true);
        self.db().write_opt(batch.rocks, &options).map_err(io_error)
    }

    /// Writes to the write-ahead log, and returns before the log is synced.
    pub(super) fn write_unsynced(&self, batch: LogBatch<'_>) -> io::Result<()> {
        match &self.backend {
            LogBackend::Rocks(db) => db.write_opt(batch.rocks, &WriteOptions::default()).map_err(io_error),
            #[cfg(feature = "sim")]
            LogBackend::Simulated(disk) => {
                disk.write(batch.simulated);
                Ok(())
            }
        }
    }

    /// Reads a value from the column family of the votes and pointers.
    pub(super) fn vote_value(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        match &self.backend {
            LogBackend::Rocks(db) => db.get_cf(self.vote(), key).map_err(io_error),
            #[cfg(feature = "sim")]
            LogBackend::Simulated(disk) => Ok(disk.vote(key)),
        }
    }

    /// Calls `visit` for the entries from `from` up to `to`, exclusive, in order, until it returns false.
    pub(super) fn visit_log(
        &self,
        from: &[u8],
        to: &[u8],
        mut visit: impl FnMut(&[u8], &[u8]) -> io::Result<bool>,
    ) -> io::Result<()> {
        match &self.backend {
            LogBackend::Rocks(db) => {
                let mut options = ReadOptions::default();
                options.set_iterate_upper_bound(to.to_vec());
                // Old entries are read once, by a member that catches up.
                options.fill_cache(false);
                let mut iterator = db.raw_iterator_cf_opt(self.log(), options);
                iterator.seek(from);
                while let Some((key, value)) = iterator.item() {
                    let wants_more = visit(key, value)?;
                    if !wants_more {
                        break;
                    }
                    iterator.next();
                }
                iterator.status().map_err(io_error)
            }
            #[cfg(feature = "sim")]
            LogBackend::Simulated(disk) => disk.visit_log(from, to, visit),
        }
    }

    /// The encoded log entry with the highest key from `from` up to `to`, inclusive; `None` if the range has no entry.
    pub(super) fn last_log_value(&self, from: &[u8], to: &[u8]) -> io::Result<Option<Vec<u8>>> {
        match &self.backend {
            LogBackend::Rocks(db) => {
                let mut options = ReadOptions::default();
                options.set_iterate_lower_bound(from.to_vec());
                let mut iterator = db.raw_iterator_cf_opt(self.log(), options);
                iterator.seek_for_prev(to);
                let last = iterator.value().map(<[u8]>::to_vec);
                iterator.status().map_err(io_error)?;
                Ok(last)
            }
            #[cfg(feature = "sim")]
            LogBackend::Simulated(disk) => Ok(disk.last_log(from, to)),
        }
    }
}
