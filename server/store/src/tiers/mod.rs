//! The state that callers, the disk threads and the durability thread share.
//!
//! *Lock order*: the arena eviction queues, the NVMe eviction queues, one index shard, then leaf locks (a tier's extents, the
//! delta queue).
//!
//! *Invariants*: A delta is queued under its block's shard lock, so a block's deltas are in the same order as its changes. An
//! index entry is removed only while the eviction queues that contain it are locked, so a queued handle always refers to the
//! block that was inserted with it.

mod capacity;
pub(crate) mod deltas;
pub(crate) mod evictor;
pub mod model;
pub(crate) mod nvme;
mod pins;
mod removal;
mod replicas;
mod reservation;
pub(crate) mod stats;
pub(crate) mod victims;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use deltas::DeltaQueue;
use evictor::Evictor;
use hearth_proto::{BlockDelta, BlockId, Generation, NamespaceId, RemoteDurability, TraceParent};
pub(crate) use nvme::{GenerationAllocator, NvmeTier};
use parking_lot::Mutex;
use pins::Pins;
use stats::StoreCounters;

use crate::arena::Arena;
use crate::eviction::{EntryHandle, RecentRequests, Tick};
use crate::index::{Index, LocalTier, Shard};
use crate::sync::Clock;

/// How an operator returns failed extents to service.
pub(crate) const REUSE_HINT: &str =
    "after fixing the cause, start once with --nvme-reuse-failed-extents or reuse_failed_extents";

/// The tiers and the index of one store.
pub(crate) struct Core {
    pub(crate) arena: Arc<Arena>,
    /// Blocks that may be evicted from the arena. Those that wait to be written are added when nothing else can be evicted.
    pub(crate) host_evictor: Mutex<Evictor>,
    pub(crate) index: Index,
    pub(crate) requests: RecentRequests,
    /// The last use of the latest block that the arena has evicted for its age. The arena holds blocks with later uses.
    pub(crate) arena_victim_used_us: AtomicU64,
    pub(crate) pins: Mutex<Pins>,
    /// Parts of segments that have left the store, and whose other parts are not demoted yet.
    pub(crate) lost_parts: Mutex<Vec<BlockId>>,
    /// Knows the replicas on other nodes, once the caller has set it.
    pub(crate) remote_replicas: OnceLock<Arc<dyn RemoteReplicas>>,
    pub(crate) deltas: DeltaQueue,
    pub(crate) counters: StoreCounters,
    pub(crate) clock: Clock,
    pub(crate) nvme: Option<NvmeTier>,
    pub(crate) payload_bytes_max: usize,
    /// The next generation for a store without an NVMe tier, whose blocks do not outlive the process.
    pub(crate) volatile_generation: AtomicU64,
    pub(crate) closed: AtomicBool,
}

/// Information about replicas on other nodes.
pub trait RemoteReplicas: Send + Sync {
    /// Whether another node is known to have a replica of a block that is as durable as one here. Must not block.
    fn remote_durability(&self, id: &BlockId) -> RemoteDurability;
}

impl Core {
    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::SeqCst)
    }

    /// Records that `tier` has gained a replica: updates the counters, and queues a delta for the store's caller. The caller
    /// holds the block's shard lock, which keeps the block's deltas in order.
    pub(crate) fn report_addition(&self, id: &BlockId, tier: LocalTier, payload_len: u32) {
        match tier {
            LocalTier::Host => self.counters.host_blocks.add(1),
            LocalTier::Nvme => {
                self.counters.nvme_blocks.add(1);
                self.counters.nvme_payload_bytes.add(u64::from(payload_len));
            }
        }
        self.deltas.push(BlockDelta { id: *id, tier: tier.into(), added: true, payload_len });
    }

    /// Records that `tier` has lost a replica: updates the counters, and queues a delta for the store's caller. The caller
    /// holds the block's shard lock, which keeps the block's deltas in order.
    pub(crate) fn report_removal(&self, id: &BlockId, tier: LocalTier, payload_len: u32) {
        match tier {
            LocalTier::Host => self.counters.host_blocks.subtract(1),
            LocalTier::Nvme => {
                self.counters.nvme_blocks.subtract(1);
                self.counters.nvme_payload_bytes.subtract(u64::from(payload_len));
            }
        }
        self.deltas.push(BlockDelta { id: *id, tier: tier.into(), added: false, payload_len });
    }

    /// The tier from which an evicted block leaves the store.
    pub(crate) fn last_tier(&self) -> LocalTier {
        if self.nvme.is_some() { LocalTier::Nvme } else { LocalTier::Host }
    }

    /// Records that `request` uses a block. The eviction queues are not touched; they catch up when space is needed.
    pub(crate) fn record_use(
        &self,
        shard: &mut Shard,
        handle: EntryHandle,
        request: Option<TraceParent>,
        now_us: u64,
    ) {
        let entry = shard.entry_mut(handle);
        let previous_use = entry.used_at;
        entry.record_use(self.time_of_use(entry.id().namespace, request, now_us), now_us);

        // The last-use time is part of the block's eviction rank. A changed rank is later saved to the on-disk index and sent
        // to the copies on other nodes.
        if entry.used_at != previous_use {
            shard.record_rank_change(handle);
        }
    }

    /// Returns the time at which a block counts as used: the start of its request, or now if there is no request.
    pub(crate) fn time_of_use(
        &self,
        namespace: NamespaceId,
        request: Option<TraceParent>,
        now_us: u64,
    ) -> Tick {
        let now = Tick::from_us(now_us);
        match request {
            Some(request) => self.requests.start_of(self.index.hash_request(namespace, &request), now),
            None => now,
        }
    }

    /// Takes the generation for a new put. Returns `None` if the generations that the index on disk has reserved are used
    /// up, until the durability thread has reserved more.
    pub(crate) fn next_generation(&self) -> Option<Generation> {
        match &self.nvme {
            Some(nvme) => nvme.next_generation(),
            None => Some(Generation(self.volatile_generation.fetch_add(1, Ordering::Relaxed))),
        }
    }
}
