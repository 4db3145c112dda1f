//! A partition's workers and their index members.
//!
//! Queries use an immutable worker list until a newer one is published. A member number passes from one worker to another in
//! this order: a list without the first worker is published, the index removes the first worker's blocks, the number is
//! freed, and a list with the second worker is published. If the list is still current after a query, the query has not mixed
//! up two workers.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;

use crate::catalog::WorkerKey;
use crate::catalog::worker::{LevelMembers, PartitionWorker};
use crate::index::Member;
use crate::sync::atomic::{AtomicU64, Ordering};
use crate::sync::{Mutex, RwLock, RwLockReadGuard};

/// Version counter for worker lists. Versions are unique across partitions. No other data depends on their order, so
/// `Relaxed` is enough.
static VERSIONS: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(1);

/// The workers at one time, ordered by key.
#[derive(Debug)]
pub(in crate::catalog) struct WorkerList {
    version: u64,
    entries: Vec<WorkerEntry>,
}

/// The blocks of a worker as reported by one publisher. Each query visits all entries, so they are small.
#[derive(Clone, Debug)]
pub(in crate::catalog) struct WorkerEntry {
    pub(in crate::catalog) worker: Arc<PartitionWorker>,
    pub(in crate::catalog) levels: LevelMembers,
    /// True if the entry before it belongs to another worker.
    pub(in crate::catalog) is_first: bool,
}

/// Holds the current worker list.
#[derive(Debug)]
pub(in crate::catalog) struct WorkerRegistry {
    current: RwLock<Arc<WorkerList>>,
    /// Version of the current worker list.
    version: AtomicU64,
    numbers: Mutex<MemberNumbers>,
}

#[derive(Debug, Default)]
struct MemberNumbers {
    free: BinaryHeap<Reverse<u16>>,
    /// Lower numbers were assigned before.
    next: u16,
}

impl WorkerList {
    /// Creates a list with a new version from entries that are ordered by key. They differ from those of the previous list
    /// at position `changed_at`, so only the marks of first entries around it are renewed.
    fn new(mut entries: Vec<WorkerEntry>, changed_at: usize) -> Self {
        for at in changed_at..entries.len().min(changed_at + 2) {
            entries[at].is_first =
                at == 0 || entries[at - 1].worker.key().name() != entries[at].worker.key().name();
        }
        Self { version: VERSIONS.fetch_add(1, Ordering::Relaxed), entries }
    }

    pub(in crate::catalog) fn entries(&self) -> &[WorkerEntry] {
        &self.entries
    }

    /// Returns one more than the highest member number of the listed workers, or zero if they have no members. A query
    /// result needs space for that many members.
    pub(in crate::catalog) fn members_end(&self) -> usize {
        let members = self.entries.iter().flat_map(|entry| entry.levels.members());
        members.map(|(_, member)| usize::from(member.0) + 1).max().unwrap_or(0)
    }

    pub(in crate::catalog) fn worker(&self, key: &WorkerKey) -> Option<&Arc<PartitionWorker>> {
        self.position(key).ok().map(|at| &self.entries[at].worker)
    }

    /// Returns the entries of the worker with this instance and rank, one for each publisher that reports the worker.
    /// The publisher in `key` is ignored.
    pub(in crate::catalog) fn entries_of(&self, key: &WorkerKey) -> &[WorkerEntry] {
        let start = self.entries.partition_point(|entry| entry.worker.key().name() < key.name());
        let rest = &self.entries[start..];
        let len = rest.partition_point(|entry| entry.worker.key().name() == key.name());
        &rest[..len]
    }

    fn position(&self, key: &WorkerKey) -> Result<usize, usize> {
        self.entries.binary_search_by(|entry| entry.worker.key().cmp(key))
    }
}

/// Splits entries into one slice for each worker. A worker has one entry for each publisher that reports its blocks, so
/// no slice is empty.
pub(in crate::catalog) fn by_worker(entries: &[WorkerEntry]) -> impl Iterator<Item = &[WorkerEntry]> {
    entries.chunk_by(|_, next| !next.is_first)
}

impl WorkerRegistry {
    pub(in crate::catalog) fn new() -> Self {
        let list = WorkerList::new(Vec::new(), 0);
        Self {
            version: AtomicU64::new(list.version),
            current: RwLock::new(Arc::new(list)),
            numbers: Mutex::default(),
        }
    }

    /// Returns the current worker list. It stays current while the guard is held.
    pub(in crate::catalog) fn current(&self) -> RwLockReadGuard<'_, Arc<WorkerList>> {
        self.current.read()
    }

    /// Returns whether a worker list is still current.
    #[inline]
    pub(in crate::catalog) fn is_current(&self, list: &WorkerList) -> bool {
        self.version.load(Ordering::Acquire) == list.version
    }

    /// Adds a worker, or returns the registered worker with the same key. Returns `None` if there are `workers_max`
    /// workers already.
    pub(in crate::catalog) fn add(
        &self,
        worker: PartitionWorker,
        workers_max: usize,
    ) -> Option<Arc<PartitionWorker>> {
        let mut current = self.current.write();
        let at = match current.position(worker.key()) {
            Ok(at) => return Some(Arc::clone(&current.entries[at].worker)),
            Err(_) if current.entries.len() >= workers_max => return None,
            Err(at) => at,
        };
        let worker = Arc::new(worker);
        let entry =
            WorkerEntry { worker: Arc::clone(&worker), levels: LevelMembers::default(), is_first: true };
        let mut entries = current.entries.clone();
        entries.insert(at, entry);
        self.publish(&mut current, entries, at);
        Some(worker)
    }

    /// Publishes a list without this worker, and returns the worker. The caller still has to remove the worker's blocks
    /// from the index.
    pub(in crate::catalog) fn remove(&self, key: &WorkerKey) -> Option<Arc<PartitionWorker>> {
        let mut current = self.current.write();
        let at = current.position(key).ok()?;
        let mut entries = current.entries.clone();
        let entry = entries.remove(at);
        self.publish(&mut current, entries, at);
        Some(entry.worker)
    }

    /// Publishes a list in which a worker has these members in the index, so that queries find the blocks of a new
    /// member. The call has no effect if the worker was removed.
    pub(in crate::catalog) fn set_levels(&self, worker: &PartitionWorker, levels: LevelMembers) {
        let mut current = self.current.write();
        let Ok(at) = current.position(worker.key()) else { return };
        // The key may belong to a new worker that was registered after this one was removed.
        if std::ptr::eq(&*current.entries[at].worker, worker) {
            let mut entries = current.entries.clone();
            entries[at].levels = levels;
            self.publish(&mut current, entries, at);
        }
    }

    /// Assigns the lowest free member number, or returns `None` if all are in use. Low numbers keep query results
    /// small.
    pub(in crate::catalog) fn allocate_member(&self) -> Option<Member> {
        let mut numbers = self.numbers.lock();
        if let Some(Reverse(number)) = numbers.free.pop() {
            return Some(Member(number));
        }
        let number = numbers.next;
        numbers.next = number.checked_add(1)?;
        Some(Member(number))
    }

    /// Releases a member number. The index must not have blocks of the member any more.
    pub(in crate::catalog) fn free_member(&self, member: Member) {
        self.numbers.lock().free.push(Reverse(member.0));
    }

    /// Replaces the current worker list by one with these entries and a new version.
    fn publish(&self, current: &mut Arc<WorkerList>, entries: Vec<WorkerEntry>, changed_at: usize) {
        *current = Arc::new(WorkerList::new(entries, changed_at));
        self.version.store(current.version, Ordering::Release);
    }
}
