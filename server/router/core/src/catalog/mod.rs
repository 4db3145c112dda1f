//! The block catalog: each partition's workers, and the blocks that each worker holds in each tier.
//!
//! A *partition* is a set of workers that can use each other's blocks: they have the same model, tenant, adapter and block
//! size. Partitions share nothing but a memory budget. A *worker* is one data-parallel rank of an instance. A process that
//! serves several models or adapters is a worker in several partitions.
//!
//! Workers report to a [`Partition`] which blocks they store and remove. A query returns for each worker the length of the
//! contiguous chain prefix that it holds, at three levels: in GPU memory; in GPU or host memory; in any tier. A block counts
//! at a level as long as one tier in that level has it.
//!
//! A block is identified by its token hashes ([`hashes`]) if the engine reports tokens, and by the engine's own hash
//! otherwise. Engines with different hash functions therefore share one index. The catalog maps engine hashes separately for
//! each worker, so that one worker's incorrect reports do not affect the others.
//!
//! Blocks whose parent is unknown, as after a router restart, are *orphans*. They keep the engine's hashes until a prompt
//! that contains them identifies them and their ancestors ([`Partition::resolve_orphans`]).
//!
//! The catalog has no clock, sockets or tasks. The caller passes in reports and the time.

mod eviction_history;
pub mod hashes;
mod keys;
mod partition;
mod query;
mod reports;
#[cfg(test)]
mod tests;
mod worker;

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::sync::Arc;

use hearth_proto::limits::SharedUse;
use hearth_proto::{Classified, ErrorKind};

use self::eviction_history::EvictionHistory;
pub use self::keys::{KeyError, PartitionKey, PartitionSelector, WorkerKey};
use self::partition::MemoryBudget;
pub use self::partition::{EvictionCounts, Partition, PartitionStats};
pub use self::query::{
    InstanceMatch, MissCause, PrefixEnd, Query, QueryError, QueryResult, RankMatch, TierPrefix,
    WorkerEviction, WorkerMatch,
};
pub use self::reports::{AppliedBlocks, ChangeError, StoredBlocks};
pub use self::worker::StateLoss;
use crate::events::EVENT_BLOCKS_MAX;
use crate::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};

/// Limit of the partitions in one router, which the namespaces share.
const PARTITIONS_MAX: usize = 1_024;
/// Maximum workers per partition: twice what a thousand hosts with eight engines each need.
const PARTITION_WORKERS_MAX: usize = 16_384;
/// Maximum number of blocks that the router tracks for one worker. Beyond this limit, it forgets the least recently
/// used blocks.
const WORKER_BLOCKS_MAX: usize = 1 << 22;

const _: () = {
    // An event must not displace blocks that it added itself.
    assert!(EVENT_BLOCKS_MAX * 8 <= WORKER_BLOCKS_MAX);
    // A worker has up to three member numbers in an index, one for each level. They have 16 bits.
    assert!(PARTITION_WORKERS_MAX * 3 <= u16::MAX as usize);
};

/// All partitions known to a router.
#[derive(Debug)]
pub struct Catalog {
    settings: CatalogSettings,
    eviction_history: Arc<EvictionHistory>,
    memory: Arc<MemoryBudget>,
    /// Ordered by key.
    partitions: RwLock<Vec<Arc<Partition>>>,
}

/// Settings for all partitions.
#[derive(Clone, Copy, Debug)]
pub struct CatalogSettings {
    /// Memory budget in bytes for all partitions together. Beyond it the least recently used blocks are evicted.
    pub bytes_max: usize,
    /// Maximum blocks per worker. Above this limit, the least recently used blocks are dropped.
    pub worker_blocks_max: usize,
    /// Keys of the hash tables. Engines that report blocks must not know them.
    pub seed: [u64; 2],
}

/// A worker that cannot be registered, because a limit is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RegisterError {
    /// The router has reached its partition limit. The caller frees a partition by unregistering all its workers.
    #[error("the router has its maximum of {PARTITIONS_MAX} partitions: unregister all workers of one")]
    TooManyPartitions,
    /// The partition has the maximum number of workers. The caller unregisters one.
    #[error("the partition has its maximum of {PARTITION_WORKERS_MAX} workers: unregister one")]
    TooManyWorkers,
}

/// A query that does not identify a partition.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SelectError {
    /// No worker is registered for the partition. The caller registers one or selects another partition.
    #[error(
        "no worker is registered for this model, tenant, adapter and block size: list the workers with /workers, or \
         add one with /register"
    )]
    UnknownPartition,
    /// There are partitions with several block sizes. The caller states one.
    #[error("there are partitions with blocks of {block_sizes:?} tokens: state the block size")]
    Ambiguous {
        /// The sizes, in tokens.
        block_sizes: Vec<u32>,
    },
}

impl Classified for RegisterError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::Stop
    }
}

impl Classified for SelectError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::FixRequest
    }
}

impl CatalogSettings {
    /// Creates settings with a memory budget and the default per-worker block limit.
    pub fn new(bytes_max: usize, seed: [u64; 2]) -> Self {
        Self { bytes_max, worker_blocks_max: WORKER_BLOCKS_MAX, seed }
    }
}

impl Catalog {
    /// Creates a catalog without partitions.
    pub fn new(settings: CatalogSettings) -> Self {
        Self {
            settings,
            eviction_history: Arc::default(),
            memory: Arc::new(MemoryBudget::new(settings.bytes_max)),
            partitions: RwLock::new(Vec::new()),
        }
    }

    /// Returns the memory in use, in bytes. [`CatalogSettings::bytes_max`] limits it.
    pub fn bytes(&self) -> usize {
        self.memory.bytes()
    }

    /// Returns the cumulative counts of evictions caused by the memory budget.
    pub fn evicted(&self) -> EvictionCounts {
        self.memory.evicted()
    }

    /// Adds a worker to a partition, and creates the partition for its first worker. If the worker is already registered, it
    /// keeps its blocks, and only its last-seen time is updated.
    ///
    /// *Units*: milliseconds of a monotonic clock.
    ///
    /// # Errors
    /// [`RegisterError`]; nothing is changed.
    pub fn register(
        &self,
        key: &PartitionKey,
        worker: &WorkerKey,
        now_ms: u64,
    ) -> Result<Arc<Partition>, RegisterError> {
        let mut partitions = self.write();
        let at = match position(&partitions, key) {
            Ok(at) => at,
            Err(_) if !has_space_for(&partitions, key) => return Err(RegisterError::TooManyPartitions),
            Err(at) => {
                let partition =
                    Partition::new(key.clone(), self.settings, &self.eviction_history, &self.memory);
                partitions.insert(at, Arc::new(partition));
                self.memory.add(&partitions[at]);
                at
            }
        };
        let partition = Arc::clone(&partitions[at]);
        // The lock keeps the partition from being removed with its last worker in the meantime.
        partition.register(worker, now_ms)?;
        Ok(partition)
    }

    /// Removes a worker from a partition, and the partition with its last worker. Returns the number of blocks that the
    /// worker held, or `None` if it was not registered.
    pub fn unregister(&self, key: &PartitionKey, worker: &WorkerKey) -> Option<usize> {
        let mut partitions = self.write();
        let at = position(&partitions, key).ok()?;
        // From here on, new queries no longer list the worker. Its blocks stay in the index until `retire_worker`
        // below.
        let worker = partitions[at].registry.remove(worker)?;
        let partition = Arc::clone(&partitions[at]);
        if partition.registry.current().entries().is_empty() {
            partitions.remove(at);
        }
        // Removing the worker's blocks scans the whole index, so the lock that every query needs is released first.
        drop(partitions);

        Some(partition.retire_worker(&worker))
    }

    /// Returns the partition with this key.
    pub fn partition(&self, key: &PartitionKey) -> Option<Arc<Partition>> {
        let partitions = self.read();
        let at = position(&partitions, key).ok()?;
        Some(Arc::clone(&partitions[at]))
    }

    /// Returns the partition that a query selects.
    ///
    /// # Errors
    /// [`SelectError`] if there is none, or if there are several block sizes and the query states none.
    pub fn select(&self, selector: &PartitionSelector<'_>) -> Result<Arc<Partition>, SelectError> {
        let partitions = self.read();
        let family = equal_range(&partitions, |key| key.family().cmp(&selector.family()));
        let selected = filter_by_block_size(family, selector.block_size)?.next();
        selected.cloned().ok_or(SelectError::UnknownPartition)
    }

    /// Returns the partitions for all adapters of the selected model, including the partition without an adapter. The
    /// adapter in the selector is ignored.
    ///
    /// # Errors
    /// As for [`select`](Self::select).
    pub fn select_all(&self, selector: &PartitionSelector<'_>) -> Result<Vec<Arc<Partition>>, SelectError> {
        let wanted = (selector.namespace, selector.model, selector.tenant);
        let partitions = self.read();
        let of_model =
            equal_range(&partitions, |key| (key.namespace(), key.model(), key.tenant()).cmp(&wanted));
        let selected: Vec<_> = filter_by_block_size(of_model, selector.block_size)?.cloned().collect();
        if selected.is_empty() { Err(SelectError::UnknownPartition) } else { Ok(selected) }
    }

    /// Returns all partitions, ordered by key.
    pub fn partitions(&self) -> Vec<Arc<Partition>> {
        self.read().clone()
    }

    fn read(&self) -> RwLockReadGuard<'_, Vec<Arc<Partition>>> {
        self.partitions.read()
    }

    fn write(&self) -> RwLockWriteGuard<'_, Vec<Arc<Partition>>> {
        self.partitions.write()
    }
}

/// Returns whether a catalog with these partitions may add the one with `key`.
fn has_space_for(partitions: &[Arc<Partition>], key: &PartitionKey) -> bool {
    let own = equal_range(partitions, |other| other.namespace().cmp(&key.namespace()));
    SharedUse { own: own.len(), total: partitions.len() }.allows(1, PARTITIONS_MAX)
}

/// Returns the consecutive partitions for whose keys `compare` returns `Equal`. `partitions` is ordered by key, and
/// `compare` must be consistent with that order, as for a binary search.
fn equal_range(
    partitions: &[Arc<Partition>],
    compare: impl Fn(&PartitionKey) -> Ordering,
) -> &[Arc<Partition>] {
    let start = partitions.partition_point(|partition| compare(partition.key()).is_lt());
    let rest = &partitions[start..];
    let len = rest.iter().take_while(|partition| compare(partition.key()).is_eq()).count();
    &rest[..len]
}

/// Returns the partitions with this block size. If `block_size` is `None`, returns all partitions, or
/// [`SelectError::Ambiguous`] if their block sizes differ.
fn filter_by_block_size(
    partitions: &[Arc<Partition>],
    block_size: Option<u32>,
) -> Result<impl Iterator<Item = &Arc<Partition>>, SelectError> {
    if block_size.is_none() {
        let has_one_size =
            partitions.windows(2).all(|pair| pair[0].key().block_size() == pair[1].key().block_size());
        if !has_one_size {
            let sizes: BTreeSet<u32> =
                partitions.iter().map(|partition| partition.key().block_size()).collect();
            return Err(SelectError::Ambiguous { block_sizes: sizes.into_iter().collect() });
        }
    }
    Ok(partitions
        .iter()
        .filter(move |partition| block_size.is_none_or(|size| size == partition.key().block_size())))
}

/// Returns the position of the partition with this key or, as the error, the position at which it would be inserted.
fn position(partitions: &[Arc<Partition>], key: &PartitionKey) -> Result<usize, usize> {
    partitions.binary_search_by(|partition| partition.key().cmp(key))
}
