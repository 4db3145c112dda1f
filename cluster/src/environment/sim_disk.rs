//! Simulated disk for one node's logs and votes.
//!
//! Like a write-ahead log, it keeps every synced batch after a crash, and a prefix of the unsynced ones.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

/// One change of the log or the votes.
#[derive(Clone, Debug)]
pub(crate) enum LogChange {
    PutLog(Vec<u8>, Arc<[u8]>),
    PutVote(Vec<u8>, Vec<u8>),
    DeleteVote(Vec<u8>),
    /// Deletes the entries from the first key up to the second one, exclusive.
    DeleteLog(Vec<u8>, Vec<u8>),
}

#[derive(Clone, Debug, Default)]
struct SimColumnFamilies {
    /// The synced and the current log share their values.
    log: BTreeMap<Vec<u8>, Arc<[u8]>>,
    vote: BTreeMap<Vec<u8>, Vec<u8>>,
}

#[derive(Debug, Default)]
struct SimDiskState {
    /// What readers see.
    current: SimColumnFamilies,
    /// What survives every crash.
    synced: SimColumnFamilies,
    /// Batches that were written but not synced, oldest first. A crash keeps or loses each of them as a whole.
    unsynced: VecDeque<Vec<LogChange>>,
    /// Number of batches that were synced so far.
    synced_count: u64,
}

/// A simulated disk. Clones are handles to the same disk.
#[derive(Clone, Debug, Default)]
pub struct SimDisk(Arc<Mutex<SimDiskState>>);

impl SimDisk {
    /// An empty disk.
    pub fn new() -> Self {
        Self::default()
    }

    /// Simulates a power failure. `keep` receives the number of unsynced batches and returns how many of them survive,
    /// the oldest first. Returns how many were lost.
    pub fn crash(&self, keep: impl FnOnce(usize) -> usize) -> usize {
        let mut disk = self.lock();
        let unsynced_count = disk.unsynced.len();
        let kept_count = keep(unsynced_count).min(unsynced_count);
        disk.sync_oldest(kept_count);
        disk.unsynced.clear();
        disk.current = disk.synced.clone();
        unsynced_count - kept_count
    }

    /// Returns a new, independent disk with the synced content of this one.
    pub fn copy(&self) -> Self {
        let synced = self.lock().synced.clone();
        Self(Arc::new(Mutex::new(SimDiskState::with_content(synced))))
    }

    /// Replaces the content with another disk's synced content. No node may be using the replaced disk.
    pub fn replace(&self, source: &Self) {
        let synced = source.lock().synced.clone();
        *self.lock() = SimDiskState::with_content(synced);
    }

    /// Writes a batch without syncing it. Readers see it immediately.
    pub(crate) fn write(&self, batch: Vec<LogChange>) {
        let mut disk = self.lock();
        for change in &batch {
            disk.current.apply(change);
        }
        disk.unsynced.push_back(batch);
    }

    /// Number of batches that were written so far.
    pub(crate) fn written(&self) -> u64 {
        let disk = self.lock();
        disk.synced_count + disk.unsynced.len() as u64
    }

    /// Makes the first `written` batches durable. `written` is the result of [`Self::written`] when the sync started, so
    /// batches that were written during the sync stay unsynced.
    pub(crate) fn sync_to(&self, written: u64) {
        let mut disk = self.lock();
        let missing_count = written.saturating_sub(disk.synced_count);
        // A crash may have discarded some of these batches.
        let count = missing_count.min(disk.unsynced.len() as u64);
        disk.sync_oldest(count as usize);
    }

    /// Returns the encoded vote with this key, synced or not.
    pub(crate) fn vote(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.lock().current.vote.get(key).cloned()
    }

    /// Calls `visit` with the key and value of each log entry in `from..to`, until it returns false.
    pub(crate) fn visit_log(
        &self,
        from: &[u8],
        to: &[u8],
        mut visit: impl FnMut(&[u8], &[u8]) -> io::Result<bool>,
    ) -> io::Result<()> {
        for (key, value) in self.lock().current.log.range(from.to_vec()..to.to_vec()) {
            if !visit(key, value)? {
                break;
            }
        }
        Ok(())
    }

    /// The value of the last log entry in `from..=to`.
    pub(crate) fn last_log(&self, from: &[u8], to: &[u8]) -> Option<Vec<u8>> {
        let disk = self.lock();
        let (_, value) = disk.current.log.range(from.to_vec()..=to.to_vec()).next_back()?;
        Some(value.to_vec())
    }

    fn lock(&self) -> MutexGuard<'_, SimDiskState> {
        self.0.lock()
    }
}

impl SimDiskState {
    /// A disk on which all of `content` is synced.
    fn with_content(content: SimColumnFamilies) -> Self {
        Self { current: content.clone(), synced: content, ..Default::default() }
    }

    /// Syncs the oldest `count` of the unsynced batches.
    fn sync_oldest(&mut self, count: usize) {
        for change in self.unsynced.drain(..count).flatten() {
            self.synced.apply(&change);
        }
        self.synced_count += count as u64;
    }
}

impl SimColumnFamilies {
    fn apply(&mut self, change: &LogChange) {
        match change {
            LogChange::PutLog(key, value) => {
                self.log.insert(key.clone(), value.clone());
            }
            LogChange::PutVote(key, value) => {
                self.vote.insert(key.clone(), value.clone());
            }
            LogChange::DeleteVote(key) => {
                self.vote.remove(key);
            }
            LogChange::DeleteLog(from, to) => self.log.retain(|key, _| key < from || key >= to),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(disk: &SimDisk, key: u8) {
        disk.write(vec![LogChange::PutLog(vec![key], [key].into())]);
    }

    fn keys(disk: &SimDisk) -> Vec<u8> {
        let mut keys = Vec::new();
        disk.visit_log(&[0], &[255], |key, _| {
            keys.push(key[0]);
            Ok(true)
        })
        .unwrap();
        keys
    }

    #[test]
    fn a_crash_keeps_synced_and_a_prefix_of_unsynced_batches() {
        let disk = SimDisk::new();
        put(&disk, 1);
        put(&disk, 2);
        let written = disk.written();
        put(&disk, 3);
        put(&disk, 4);
        put(&disk, 5);
        disk.sync_to(written);
        disk.write(vec![LogChange::DeleteLog(vec![2], vec![4])]);
        assert_eq!(keys(&disk), [1, 4, 5]);
        assert_eq!(disk.crash(|unsynced| unsynced - 3), 3);
        assert_eq!(keys(&disk), [1, 2, 3]);
        put(&disk, 6);
        disk.sync_to(disk.written());
        assert_eq!(disk.crash(|_| 0), 0);
        assert_eq!(keys(&disk), [1, 2, 3, 6]);
    }
}
