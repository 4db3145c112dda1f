//! The store's public API. Each method delegates to the module that owns the mechanism.

mod config;
mod erase;
mod file_limit;
mod get;
mod pool;
mod put;
pub(crate) mod recovery;
mod replica;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::os::fd::BorrowedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

pub use config::{NvmeConfig, SlabConfig, StoreConfig};
pub use erase::{EraseError, Scrub};
use get::Promotion;
pub use get::{GetOutcome, MissReason};
use hearth_proto::{AckLevel, BlockDelta, BlockId, NamespaceId, Priority, Retention, TraceParent, Urgency};
pub use pool::{AgedBlock, LastTier};
pub use put::{PutMeta, PutOrigin, PutOutcome, RepeatedPut};
pub use recovery::RecoveryReport;
use recovery::open::{OpenedStore, StoreThreads};
pub use replica::BlockCopy;

use crate::arena::{Arena, Lease, SlotMut};
use crate::error::{CapacityError, GetError, OpenError, PinError, PutError, ReserveError};
use crate::eviction::Tick;
use crate::index::{EvictionRecord, NamespaceStats};
use crate::nvme::drive::{Drive, DriveFault};
use crate::sync::Clock;
use crate::tiers::deltas::DeltaStatus;
use crate::tiers::nvme::write::abandon_waiting_writes;
use crate::tiers::stats::StoreStats;
use crate::tiers::{Core, RemoteReplicas};

/// Interval of log messages about the blocks that are left to write when a store closes. They show an operator that a long
/// shutdown makes progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for in-flight writes after the store has abandoned its queued writes. A slow device needs a few seconds for the
/// bytes in flight, and a hung device must not block shutdown.
const LAST_WRITES_TIMEOUT: Duration = Duration::from_secs(10);

/// One node's block store. Clones are handles to the same store.
///
/// Dropping the last handle without [`Store::close`] blocks until all earlier puts are written to NVMe.
/// Leases stay valid.
#[derive(Clone)]
pub struct Store {
    inner: Arc<Inner>,
}

/// The tiers in this store that hold a block.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tiers {
    /// Readable from the arena.
    pub host: bool,
    /// Durable on NVMe.
    pub nvme: bool,
}

impl Tiers {
    /// True if any tier holds the block.
    pub const fn any(self) -> bool {
        self.host || self.nvme
    }
}

impl Store {
    /// Opens a store, or creates it if its directory is empty, and loads the index into memory.
    ///
    /// Blocks the caller. Recovered blocks are in [`Store::inventory`], not in the deltas.
    ///
    /// # Errors
    /// [`OpenError`]. A failed open changes nothing on disk. A dead or absent drive is not an error: see
    /// [`Store::drive_faults`].
    pub fn open(config: StoreConfig) -> Result<(Self, RecoveryReport), OpenError> {
        let OpenedStore { core, threads, report } = recovery::open::open(&config, None)?;
        Ok((Self::new(core, threads), report))
    }

    /// Checks that this build can read an NVMe tier's formats. Changes no file and takes no lock. Every other problem is left
    /// to [`Self::open`].
    ///
    /// # Errors
    /// [`OpenError::NewerFormat`], [`OpenError::EarlierFormat`] or [`OpenError::EarlierBuild`].
    pub fn check_formats(nvme: &NvmeConfig) -> Result<(), OpenError> {
        recovery::open::check_formats(nvme)
    }

    /// Opens an in-memory store whose random decisions are derived from `seed`, for simulations. It has `blocks` sectors.
    ///
    /// # Errors
    /// [`OpenError`] if the memory cannot be mapped, or if it exceeds the largest extent.
    #[doc(hidden)]
    pub fn open_seeded(blocks: usize, seed: u64) -> Result<Self, OpenError> {
        let bytes = blocks * hearth_proto::limits::SECTOR_BYTES;
        let config = StoreConfig { extent_bytes: bytes, ..StoreConfig::in_memory(bytes as u64) };
        config.check()?;
        let arena = Arena::on_nodes(config.arena_bytes, config.extent_bytes, &[])?;
        let core = recovery::new_core(&config, arena, Clock::real(), seed);
        Ok(Self::new(Arc::new(core), None))
    }

    /// Waits until each earlier put is durable on NVMe or its write was abandoned. Held snapshots and blocks that wait for
    /// the write budget stay in memory.
    ///
    /// *Cancel safe*.
    pub async fn flush(&self) {
        if let Some(nvme) = &self.core().nvme {
            nvme.flush().await;
        }
    }

    /// Refuses further calls, writes earlier puts to NVMe, and stops the threads. The directory can then be opened again.
    /// Leases stay valid.
    ///
    /// *Cancel safe*: the store closes even if the caller stops waiting.
    pub async fn close(&self) {
        self.inner.close().await;
    }

    /// Closes the store like [`Store::close`], but writes the most valuable blocks first, and abandons writes that have not
    /// started by `deadline`. Blocks that were acknowledged as durable are already on NVMe. In-flight writes get ten more
    /// seconds; after that, the call returns even if the store is not closed.
    ///
    /// *Cancel safe*: the store closes even if the caller stops waiting.
    pub async fn close_by(&self, deadline: Instant) {
        let core = self.core();
        let close = self.inner.close();
        tokio::pin!(close);

        if let Some(nvme) = &core.nvme {
            core.write_held_snapshots();
            nvme.write_queue.lock().prepare_shutdown();
            loop {
                let wake_at = deadline.min(Instant::now() + PROGRESS_INTERVAL);
                tokio::select! {
                    () = &mut close => return,
                    () = tokio::time::sleep_until(wake_at.into()) => {}
                }
                if Instant::now() >= deadline {
                    break;
                }
                let blocks = nvme.pending_writes.lock().len();
                tracing::info!(blocks, "writing blocks to disk before the shutdown");
            }

            let dropped = abandon_waiting_writes(core, nvme);
            tracing::warn!(
                dropped,
                "the shutdown timeout has expired: blocks that were not put as durable are lost"
            );
        }

        if tokio::time::timeout(LAST_WRITES_TIMEOUT, close).await.is_err() {
            tracing::error!("a disk does not complete its last writes: the store is not closed");
        }
    }

    /// Leases a block that is in the arena. Never waits: it costs one index lookup and one reference count.
    ///
    /// `None` means that the block is not in the arena or that the store is closed. [`Store::get`] also finds
    /// blocks on NVMe.
    pub fn get_host(&self, id: &BlockId) -> Option<Lease> {
        get::get_host(self.core(), id)
    }

    /// Leases a block, and reads it from NVMe into the arena if necessary. Concurrent gets for one block share one read. A
    /// block that was read stays in the arena after the lease only if it is near its chain's start, was also read recently,
    /// or was awaited by another get.
    ///
    /// # Errors
    /// [`GetError::Deadline`] if the block is stored but could not be read in time, [`GetError::Closed`]. A
    /// damaged or unreadable record is a miss with its reason, and its index entry is removed.
    ///
    /// *Cancel safe*: the disk thread completes an in-flight read, and other calls that waited for it start their own.
    pub async fn get(&self, id: &BlockId, deadline: Instant) -> Result<GetOutcome, GetError> {
        self.get_with(id, Urgency::default(), None, deadline).await
    }

    /// Like [`Store::get`], with an urgency that orders NVMe reads. All blocks that are read or put with one `request` count
    /// as used at the request's start time, so that a chain's tail is evicted first.
    ///
    /// A read that several calls share has the highest urgency among the calls that joined before it was queued at the
    /// device. Later calls do not change its place in that queue.
    ///
    /// # Errors
    /// See [`Store::get`].
    ///
    /// *Cancel safe*, as [`Store::get`] is.
    pub async fn get_with(
        &self,
        id: &BlockId,
        urgency: Urgency,
        request: Option<TraceParent>,
        deadline: Instant,
    ) -> Result<GetOutcome, GetError> {
        get::get(self.core(), id, urgency, request, None, deadline).await
    }

    /// Like [`Store::get_with`] with the lowest urgency, but the block always stays in the arena.
    ///
    /// # Errors
    /// See [`Store::get`].
    ///
    /// *Cancel safe*, as [`Store::get`] is.
    pub async fn prefetch(
        &self,
        id: &BlockId,
        request: Option<TraceParent>,
        deadline: Instant,
    ) -> Result<GetOutcome, GetError> {
        get::get(self.core(), id, Urgency::Background, request, Some(Promotion::Always), deadline).await
    }

    /// The tiers that hold a block. Does not count as a use.
    pub fn contains(&self, id: &BlockId) -> Tiers {
        let shard = self.core().index.shard(id);
        match shard.get(id) {
            Some(entry) => Tiers { host: entry.is_in_arena(), nvme: entry.is_on_nvme() },
            None => Tiers::default(),
        }
    }

    /// Like [`Store::contains`], but excludes NVMe while [`Store::is_disk_hung`] is true.
    pub fn readable_tiers(&self, id: &BlockId) -> Tiers {
        let tiers = self.contains(id);
        Tiers { nvme: tiers.nvme && !self.is_disk_hung(), ..tiers }
    }

    /// True if no drive completes its transfers. Such drives stay in service and keep their blocks, because the cause is
    /// usually external and temporary, such as a file server outage.
    pub fn is_disk_hung(&self) -> bool {
        let mut has_hung_drive = false;
        for drive in &self.inner.drives {
            if drive.is_hung() {
                has_hung_drive = true;
            } else if drive.is_in_service() {
                return false;
            }
        }
        has_hung_drive
    }

    /// A block's payload length in bytes, or `None` if no tier holds the block. Does not count as a use.
    pub fn payload_len(&self, id: &BlockId) -> Option<u32> {
        let shard = self.core().index.shard(id);
        shard.get(id).filter(|entry| entry.is_readable()).map(|entry| entry.payload_len())
    }

    /// Returns an exclusive, writable slot for a payload. Evicts blocks if no slot is free, and waits for
    /// one.
    ///
    /// # Errors
    /// [`ReserveError`]: the payload is empty or too large, no slot became free by the deadline, or the store
    /// is closed.
    ///
    /// *Cancel safe*: a dropped call leaves the wait queue, and no slot is lost.
    pub async fn reserve(&self, payload_len: usize, deadline: Instant) -> Result<SlotMut, ReserveError> {
        self.core().reserve(payload_len, deadline).await
    }

    /// Publishes a filled slot under `id`. The block is readable when this returns, and the store writes it
    /// to NVMe.
    ///
    /// Putting an already stored block changes only its retention, and still waits until the block is as durable as `ack`
    /// requests (INV-IDEMPOTENT). Different bytes under the same id are refused. A block with one of the lowest priorities is
    /// written to NVMe only if `ack` requests it. A replica from a previous run may be stale after a crash, so the first put
    /// for such a block reads and verifies its record.
    ///
    /// # Errors
    /// [`PutError`]; each variant documents whether the block was stored.
    ///
    /// *Cancel safe*: a dropped put has either stored the block or freed the slot. A stored block may still
    /// become durable.
    pub async fn put(
        &self,
        id: BlockId,
        slot: SlotMut,
        meta: PutMeta,
        ack: AckLevel,
        deadline: Instant,
    ) -> Result<PutOutcome, PutError> {
        self.put_with(id, slot, meta, ack, PutOrigin::Client(None), deadline).await
    }

    /// Like [`Store::put`], for blocks that belong to a request or that another node sends.
    ///
    /// # Errors
    /// See [`Store::put`].
    ///
    /// *Cancel safe*, as [`Store::put`] is.
    pub async fn put_with(
        &self,
        id: BlockId,
        slot: SlotMut,
        meta: PutMeta,
        ack: AckLevel,
        origin: PutOrigin,
        deadline: Instant,
    ) -> Result<PutOutcome, PutError> {
        put::put(self.core(), id, slot, meta, ack, origin, deadline).await
    }

    /// Puts an already stored block again without its bytes: counts a use, changes the retention, and waits until the block
    /// is as durable as requested. Returns `None` if no tier holds the block. The record is read only for a durable put when
    /// the block comes from a previous run.
    ///
    /// # Errors
    /// See [`Store::put`]. [`PutError::Conflict`] means that the stored block has a different length.
    ///
    /// *Cancel safe*, as [`Store::put`] is.
    pub async fn put_stored(
        &self,
        id: BlockId,
        put: RepeatedPut,
        deadline: Instant,
    ) -> Result<Option<PutOutcome>, PutError> {
        put::put_stored(self.core(), id, put, deadline).await
    }

    /// Removes a block from every tier and waits until the removal is durable. Returns true if the block was
    /// stored.
    ///
    /// The call also returns if the on-disk index rejects the change; the block may then reappear after a restart. Leases
    /// stay valid. A put that still waits for the block to become durable fails.
    ///
    /// *Cancel safe*: the first poll removes the block. A dropped call only stops waiting for durability.
    pub async fn remove(&self, id: &BlockId) -> bool {
        self.core().remove(id).await
    }

    /// Changes a block's retention in every tier, and persists it across restarts. Returns false if no tier holds the block.
    ///
    /// A priority above the default counts as a use, applies only in the last tier, and is renewed by each further use. It
    /// expires early if such blocks exceed half the tier. An equal or lower raised priority with an earlier expiry does not
    /// shorten it, because another client may rely on the later expiry.
    pub fn retain(&self, id: &BlockId, retention: Retention) -> bool {
        // A use renews a raised priority for the interval between the previous use and the expiry, so that interval must
        // equal the duration.
        if retention.priority > Priority::DEFAULT {
            self.mark_used(id, None);
        }
        let is_stored = self.core().retain(id, retention);
        // The new retention must also reach the copies on other nodes, including a copy that is being made right now.
        self.core().mark_unshared(id);
        is_stored
    }

    /// Shrinks the NVMe tier if its configured size was reduced, by evicting the least valuable blocks. Call it after opening
    /// the store and pinning its blocks, and then call [`Store::return_withdrawn_space`]. Returns the number of evicted
    /// blocks.
    ///
    /// # Errors
    /// [`CapacityError`]: pinned blocks need more than the configured size. The tier is then as small as possible.
    pub fn apply_capacity(&self) -> Result<u64, CapacityError> {
        self.core().apply_capacity()
    }

    /// Replaces all namespace quotas, and evicts the blocks that exceed them in the last tier. A namespace without an entry
    /// is unlimited. In a store with an NVMe tier, the arena gets proportionally smaller quotas, which apply only when it is
    /// full.
    ///
    /// *Units*: payload bytes, but at least one sector per block.
    pub fn set_quotas(&self, quotas: &BTreeMap<NamespaceId, u64>) {
        self.core().set_quotas(quotas);
    }

    /// Marks a block as no longer needed, so that it is evicted before all other blocks with its priority. Any later use
    /// cancels the demotion. A priority above the default is dropped permanently. Returns false if no tier holds the block.
    pub fn demote(&self, id: &BlockId) -> bool {
        let now = Tick::from_us(self.core().clock.now_us());
        self.core().demote(id, now)
    }

    /// Keeps a block on this node for `duration`, whatever else has to be evicted. A second pin replaces the first pin's
    /// expiry. `quota_bytes` limits the bytes that the block's namespace may pin in this store. If the block is only in the
    /// arena, the call also starts writing it to NVMe.
    ///
    /// # Errors
    /// [`PinError`]: no tier holds the block, or too many bytes are pinned in its tier or by its namespace.
    pub fn pin(&self, id: &BlockId, duration: Duration, quota_bytes: u64) -> Result<(), PinError> {
        // A block that is only in the arena would not outlive the process.
        self.core().write_urgently(id);
        self.core().pin(id, duration, quota_bytes)
    }

    /// Releases a pin. Returns false if the block was not pinned.
    pub fn unpin(&self, id: &BlockId) -> bool {
        self.core().unpin(id)
    }

    /// The pinned blocks, in no particular order. Some pins may have just expired.
    pub fn pinned(&self) -> Vec<BlockId> {
        self.core().pinned()
    }

    /// Leases a block that is to be copied to another node; `None` if it cannot be read.
    ///
    /// The read has the lowest urgency and does not count as a use. A block that is read from NVMe enters the
    /// arena only if another call waited for the same read.
    ///
    /// # Errors
    /// [`GetError`], as [`Store::get`].
    ///
    /// *Cancel safe*, as [`Store::get`] is.
    pub async fn read_copy(&self, id: &BlockId, deadline: Instant) -> Result<Option<BlockCopy>, GetError> {
        replica::read_copy(self.core(), id, deadline).await
    }

    /// Removes a block from the arena immediately if it is durable on NVMe and not leased. Returns true if it was removed.
    pub fn evict_from_arena(&self, id: &BlockId) -> bool {
        replica::evict_from_arena(self.core(), id)
    }

    /// Sets the source of information about replicas on other nodes. When the store evicts one segment part, it demotes the
    /// other parts unless this source knows another replica of the evicted part. Only the first call has an effect.
    pub fn set_remote_replicas(&self, remote_replicas: Arc<dyn RemoteReplicas>) {
        // Fails if a source is set already; the first one stays.
        let _ = self.core().remote_replicas.set(remote_replicas);
    }

    /// Moves up to `max` deltas to `out`, oldest first. Each delta reports a replica that the store has gained or lost. The
    /// result indicates whether more deltas remain, or whether deltas were lost in an overflow.
    pub fn take_deltas(&self, max: usize, out: &mut Vec<BlockDelta>) -> DeltaStatus {
        self.core().deltas.take(max, out)
    }

    /// Waits until there are deltas to take. One task at a time may wait.
    ///
    /// *Cancel safe*.
    pub async fn deltas_ready(&self) {
        self.core().deltas.ready().await;
    }

    /// Returns all replicas in this store, each as a delta that reports an addition.
    ///
    /// Changes during the call are in the deltas: report the inventory first, then the deltas.
    pub fn inventory(&self) -> Vec<BlockDelta> {
        let mut replicas = Vec::new();
        // The visit never breaks.
        let _ = self.for_each_replica(|delta| {
            replicas.push(delta);
            ControlFlow::Continue(())
        });
        replicas
    }

    /// Calls `visit` with each delta from [`Store::inventory`] until it breaks, without building the whole list. A slow
    /// `visit` blocks no other call.
    ///
    /// Changes during the visit are in the deltas: report the visited replicas first, then the deltas.
    pub fn for_each_replica(&self, visit: impl FnMut(BlockDelta) -> ControlFlow<()>) -> ControlFlow<()> {
        self.core().index.for_each_replica(visit)
    }

    /// Returns why and when each block in `ids` left the store. The result is `None` for a block that is stored, was never
    /// stored, or left too long ago: the history keeps about the last `EVICTION_HISTORY_MAX` records. Does not count as a
    /// use.
    pub fn eviction_records(&self, ids: &[BlockId]) -> Vec<Option<EvictionRecord>> {
        ids.iter().map(|id| self.core().index.shard(id).eviction_record(id)).collect()
    }

    /// Returns the faults for drives that are out of service, and for drives that stay in service only because no other drive
    /// works better. The store continues with the remaining drives or in memory, and returns a drive to service once its path
    /// is usable again.
    pub fn drive_faults(&self) -> Vec<DriveFault> {
        self.inner.drives.iter().filter_map(|drive| drive.fault()).collect()
    }

    /// A snapshot of the counters.
    pub fn stats(&self) -> StoreStats {
        self.core().stats()
    }

    /// A counter snapshot for each namespace that has used this store. Locks the index shards one by one, which takes
    /// milliseconds with a thousand namespaces.
    pub fn namespace_stats(&self) -> BTreeMap<NamespaceId, NamespaceStats> {
        self.core().namespace_stats()
    }

    /// Drops the counters of namespaces for which `exists` is false. Counters stay while their namespace has blocks in the
    /// arena, so call this regularly. `exists` must not call the store.
    pub fn retain_namespace_stats(&self, exists: impl Fn(NamespaceId) -> bool) {
        for mut shard in self.core().index.shards() {
            shard.namespace_stats.retain(|id, stats| stats.host_bytes > 0 || exists(*id));
        }
    }

    /// The arena memory, sealed against other writers, and its address range in this process. Every [`Lease`] is inside this
    /// range. Clients on the same host map the memory to read leased blocks in place.
    pub fn arena(&self) -> (BorrowedFd<'_>, Range<usize>) {
        self.core().arena.memory()
    }

    pub(crate) fn new(core: Arc<Core>, threads: Option<StoreThreads>) -> Self {
        let drives = threads.as_ref().map(|threads| threads.drives.clone()).unwrap_or_default();
        let dir = threads.as_ref().map(|threads| threads.dir.clone());
        Self { inner: Arc::new(Inner { core, drives, dir, threads: Mutex::new(threads) }) }
    }

    pub(crate) fn core(&self) -> &Arc<Core> {
        &self.inner.core
    }
}

/// What the handles of one store share. Dropping it closes the store.
struct Inner {
    core: Arc<Core>,
    drives: Vec<Arc<Drive>>,
    /// The directory of the NVMe tier.
    dir: Option<PathBuf>,
    /// `None` without an NVMe tier, and once the store closes.
    threads: Mutex<Option<StoreThreads>>,
}

impl Inner {
    /// Refuses further calls, stops the threads, and waits until they have written the earlier puts. If another call is
    /// already stopping the threads, this call returns immediately.
    async fn close(&self) {
        self.core.write_held_snapshots();
        self.core.closed.store(true, Ordering::SeqCst);
        self.core.arena.notify_waiters();
        let threads = self.threads.lock().take();
        if let Some(threads) = threads {
            // Joining blocks until the last write is durable.
            let stopped = tokio::task::spawn_blocking(move || threads.stop()).await;
            if stopped.is_err() {
                tracing::error!("closing the store panicked");
            }
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.core.write_held_snapshots();
        self.core.closed.store(true, Ordering::SeqCst);
        if let Some(threads) = self.threads.lock().take() {
            threads.stop();
        }
    }
}
