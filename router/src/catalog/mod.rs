//! The workers of each pool, and the blocks that each worker holds in each tier.
//!
//! A *pool* is a set of workers that can use each other's blocks: those of one model, tenant, adapter and block size.
//! Pools share nothing but a memory budget. A *worker* is one data-parallel rank of an instance. A process that
//! serves several models or adapters is a worker in several pools.
//!
//! Workers report to a [`Pool`] which blocks they store and remove. A query returns for each worker how many blocks
//! of a chain it holds from the start without a gap, at three levels: in GPU memory; in GPU or host memory; in any
//! tier. A block counts at a level as long as one tier of that level has it.
//!
//! A block is identified by the hashes of its tokens ([`hashes`]) if the engine reports tokens, and by the engine's
//! own hash otherwise. So engines with different hash functions share one index. The catalog keeps the meaning of an
//! engine's hashes for each worker separately, so that wrong reports of one worker do not affect the others. It
//! refuses and counts a chain whose parent block is unknown.
//!
//! The catalog has no clock, sockets or tasks. The caller passes in reports and the time.

mod eviction_history;
pub mod hashes;
mod keys;
mod pool;
mod query;
mod reports;
#[cfg(test)]
mod tests;
mod worker;

use std::collections::BTreeSet;
use std::sync::Arc;

use hearth_proto::{Classified, ErrorKind};

use self::eviction_history::EvictionHistory;
pub use self::keys::{KeyError, PoolKey, PoolSelector, WorkerKey};
use self::pool::MemoryBudget;
pub use self::pool::{EvictionCounts, Pool, PoolStats};
pub use self::query::{
    InstanceMatch, MissCause, PrefixEnd, Query, QueryError, QueryResult, RankMatch, TierPrefix,
    WorkerEviction, WorkerMatch,
};
pub use self::reports::{AppliedBlocks, ChangeError, StoredBlocks};
pub use self::worker::StateLoss;
use crate::events::EVENT_BLOCKS_MAX;
use crate::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

/// Maximum number of pools in one router.
const POOLS_MAX: usize = 1_024;
/// Maximum number of workers in one pool.
const POOL_WORKERS_MAX: usize = 4_096;
/// Maximum number of blocks that the router tracks for one worker. Beyond this limit, it forgets the least recently
/// used blocks.
const WORKER_BLOCKS_MAX: usize = 1 << 22;

const _: () = {
    // An event must not displace blocks that it added itself.
    assert!(EVENT_BLOCKS_MAX * 8 <= WORKER_BLOCKS_MAX);
    // A worker has up to three member numbers in an index, one for each level. They have 16 bits.
    assert!(POOL_WORKERS_MAX * 3 <= u16::MAX as usize);
};

/// All pools of a router.
#[derive(Debug)]
pub struct Catalog {
    settings: CatalogSettings,
    eviction_history: Arc<EvictionHistory>,
    memory: Arc<MemoryBudget>,
    /// Ordered by key.
    pools: RwLock<Vec<Arc<Pool>>>,
}

/// Settings for all pools.
#[derive(Clone, Copy, Debug)]
pub struct CatalogSettings {
    /// Memory budget in bytes for all pools together. Beyond it the least recently used blocks are evicted.
    pub bytes_max: usize,
    /// Maximum number of blocks of one worker. Beyond it the least recently used are forgotten.
    pub worker_blocks_max: usize,
    /// Keys of the hash tables. Engines that report blocks must not know them.
    pub seed: [u64; 2],
}

/// A worker that cannot be registered, because a limit is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RegisterError {
    /// The router has the maximum number of pools. The caller unregisters all workers of one.
    #[error("the router has its maximum of {POOLS_MAX} pools: unregister all workers of one")]
    TooManyPools,
    /// The pool has the maximum number of workers. The caller unregisters one.
    #[error("the pool has its maximum of {POOL_WORKERS_MAX} workers: unregister one")]
    TooManyWorkers,
}

/// A query that does not identify a pool.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SelectError {
    /// No worker is registered for the pool. The caller registers one or selects another pool.
    #[error(
        "no worker is registered for this model, tenant, adapter and block size: list the workers with /workers, or \
         add one with /register"
    )]
    UnknownPool,
    /// There are pools with several block sizes. The caller states one.
    #[error("there are pools with blocks of {block_sizes:?} tokens: state the block size")]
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
    /// Creates settings with a memory budget and the default limit for workers.
    pub fn new(bytes_max: usize, seed: [u64; 2]) -> Self {
        Self { bytes_max, worker_blocks_max: WORKER_BLOCKS_MAX, seed }
    }
}

impl Catalog {
    /// Creates a catalog without pools.
    pub fn new(settings: CatalogSettings) -> Self {
        Self {
            settings,
            eviction_history: Arc::default(),
            memory: Arc::new(MemoryBudget::new(settings.bytes_max)),
            pools: RwLock::new(Vec::new()),
        }
    }

    /// Returns the memory in use, in bytes. [`CatalogSettings::bytes_max`] limits it.
    pub fn bytes(&self) -> usize {
        self.memory.bytes()
    }

    /// Returns what was evicted so far because the memory budget was exceeded.
    pub fn evicted(&self) -> EvictionCounts {
        self.memory.evicted()
    }

    /// Adds a worker to a pool, and creates the pool for its first worker. If the worker is registered already, it
    /// keeps its blocks, and only the time at which it was last seen is updated.
    ///
    /// *Units*: milliseconds of a monotonic clock.
    ///
    /// # Errors
    /// [`RegisterError`]; nothing is changed.
    pub fn register(
        &self,
        key: &PoolKey,
        worker: &WorkerKey,
        now_ms: u64,
    ) -> Result<Arc<Pool>, RegisterError> {
        let mut pools = self.write();
        let at = match position(&pools, key) {
            Ok(at) => at,
            Err(_) if pools.len() >= POOLS_MAX => return Err(RegisterError::TooManyPools),
            Err(at) => {
                let pool = Pool::new(key.clone(), self.settings, &self.eviction_history, &self.memory);
                pools.insert(at, Arc::new(pool));
                self.memory.add(&pools[at]);
                at
            }
        };
        let pool = Arc::clone(&pools[at]);
        // The lock keeps the pool from being removed with its last worker in the meantime.
        match pool.register(worker, now_ms) {
            true => Ok(pool),
            false => Err(RegisterError::TooManyWorkers),
        }
    }

    /// Removes a worker from a pool, and the pool with its last worker. Returns the number of blocks that the worker
    /// held, or `None` if it was not registered.
    pub fn unregister(&self, key: &PoolKey, worker: &WorkerKey) -> Option<usize> {
        let (pool, worker) = {
            let mut pools = self.write();
            let at = position(&pools, key).ok()?;
            let worker = pools[at].registry.remove(worker)?;
            let pool = Arc::clone(&pools[at]);
            if pool.registry.current().entries().is_empty() {
                pools.remove(at);
            }
            (pool, worker)
        };
        Some(pool.retire_worker(&worker))
    }

    /// Returns the pool with this key.
    pub fn pool(&self, key: &PoolKey) -> Option<Arc<Pool>> {
        let pools = self.read();
        position(&pools, key).ok().map(|at| Arc::clone(&pools[at]))
    }

    /// Returns the pool that a query selects.
    ///
    /// # Errors
    /// [`SelectError`] if there is none, or if there are several block sizes and the query states none.
    pub fn select(&self, selector: &PoolSelector<'_>) -> Result<Arc<Pool>, SelectError> {
        let pools = self.read();
        let first = pools.partition_point(|pool| pool.key().family() < selector.family());
        let family_pools = pools[first..].iter().take_while(|pool| pool.key().family() == selector.family());
        filter_by_block_size(family_pools, selector.block_size)?
            .next()
            .cloned()
            .ok_or(SelectError::UnknownPool)
    }

    /// Returns the pools for all adapters of the selected model, including the pool without an adapter. The adapter
    /// in the selector is ignored.
    ///
    /// # Errors
    /// As for [`select`](Self::select).
    pub fn select_all(&self, selector: &PoolSelector<'_>) -> Result<Vec<Arc<Pool>>, SelectError> {
        let of = |key: &PoolKey| (key.model(), key.tenant()).cmp(&(selector.model, selector.tenant));
        let pools = self.read();
        let first = pools.partition_point(|pool| of(pool.key()).is_lt());
        let model_pools = pools[first..].iter().take_while(|pool| of(pool.key()).is_eq());
        let selected: Vec<_> = filter_by_block_size(model_pools, selector.block_size)?.cloned().collect();
        if selected.is_empty() { Err(SelectError::UnknownPool) } else { Ok(selected) }
    }

    /// Returns all pools, ordered by key.
    pub fn pools(&self) -> Vec<Arc<Pool>> {
        self.read().clone()
    }

    fn read(&self) -> RwLockReadGuard<'_, Vec<Arc<Pool>>> {
        self.pools.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, Vec<Arc<Pool>>> {
        self.pools.write().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the pools with the requested block size. Without a request, all pools must have the same size.
fn filter_by_block_size<'a>(
    pools: impl Iterator<Item = &'a Arc<Pool>> + Clone,
    block_size: Option<u32>,
) -> Result<impl Iterator<Item = &'a Arc<Pool>>, SelectError> {
    let size = |pool: &Arc<Pool>| pool.key().block_size();
    let selected = pools.filter(move |pool| block_size.is_none_or(|wanted| wanted == size(pool)));
    let mut sizes = selected.clone().map(size);
    let first = sizes.next();
    if sizes.all(|size| Some(size) == first) {
        return Ok(selected);
    }
    let sizes: BTreeSet<u32> = selected.map(size).collect();
    Err(SelectError::Ambiguous { block_sizes: sizes.into_iter().collect() })
}

fn position(pools: &[Arc<Pool>], key: &PoolKey) -> Result<usize, usize> {
    pools.binary_search_by(|pool| pool.key().cmp(key))
}
