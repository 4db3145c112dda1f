//! Store counters.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use hearth_proto::NamespaceId;

use super::nvme::write::WriteCause;
use super::{Core, NvmeTier};
use crate::eviction::{EntryHandle, QueueKind};
use crate::index::{NamespaceStats, Shard};

/// Time after its last use within which an evicted block counts as displaced, in microseconds: an hour, which covers the
/// pauses of agent sessions.
const DISPLACED_IDLE_US_MAX: u64 = 3_600_000_000;

/// A snapshot of a store's counters. Event counters start at zero when the store opens.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreStats {
    /// Size of the arena.
    pub host_capacity_bytes: u64,
    /// Allocated slots of the arena in bytes, footers and padding included.
    pub host_used_bytes: u64,
    /// Blocks readable from the arena.
    pub host_blocks: u64,
    /// Maximum size of all slabs together.
    pub nvme_capacity_bytes: u64,
    /// Allocated slots of the slabs in bytes, footers and padding included.
    pub nvme_used_bytes: u64,
    /// Blocks readable from NVMe.
    pub nvme_blocks: u64,
    /// Gets served from the arena.
    pub gets_host: u64,
    /// Gets served from NVMe.
    pub gets_nvme: u64,
    /// Gets that found no readable block.
    pub gets_missed: u64,
    /// Puts of blocks that were not stored before.
    pub puts: u64,
    /// Payload bytes of those puts.
    pub put_bytes: u64,
    /// Blocks evicted from the arena.
    pub evicted_host: u64,
    /// Blocks evicted from NVMe.
    pub evicted_nvme: u64,
    /// Records found damaged when they were read.
    pub corrupt_blocks: u64,
    /// Records that belonged to another block when they were read: after a crash the index may name reused
    /// slots.
    pub stale_blocks: u64,
    /// Transfers that failed, and changes that the index on disk refused.
    pub io_errors: u64,
    /// Blocks that are being written to NVMe.
    pub pending_writes: u64,
    /// Blocks that were not written to NVMe because of their low priority.
    pub nvme_rejected_blocks: u64,
    /// Puts that were refused because the id is stored with other bytes.
    pub conflicts: u64,
    /// Bytes written to the slabs, footers and padding included.
    pub nvme_written_bytes: u64,
    /// Payload bytes of the blocks that were written. `nvme_written_bytes` divided by this is the write
    /// amplification. Without compression it exceeds one only by footers and padding.
    pub nvme_written_payload_bytes: u64,
    /// Payload bytes of the blocks on NVMe. `nvme_used_bytes` is greater by footers and padding, and smaller
    /// by what compression saves.
    pub nvme_payload_bytes: u64,
    /// Payload bytes of pinned blocks, at least 4 KiB each.
    pub pinned_bytes: u64,
    /// Memory of the index in bytes: entries and lookup tables. Eviction queues and slot owners add eight
    /// bytes per block.
    pub index_bytes: u64,
    /// Blocks that were not written to NVMe because it had no free space, refused the write, or was too slow: memory was
    /// needed first.
    pub nvme_dropped_writes: u64,
    /// Extents taken out of service after an I/O error.
    pub failed_extents: u64,
    /// Failed attempts to grow a slab.
    pub growth_failures: u64,
    /// Blocks that wait in memory for the write budget.
    pub deferred_blocks: u64,
    /// Blocks that were evicted from memory while they waited for the write budget.
    pub unwritten_blocks: u64,
    /// Blocks that lost a raised priority early, because their namespace had too many of them.
    pub retentions_over_budget: u64,
    /// Blocks on drives that are out of service. They return with their drives.
    pub hidden_blocks: u64,
    /// Blocks that have lost their records with a failed extent, or because a drive has returned without them.
    pub lost_blocks: u64,
    /// Payload bytes in end-of-prompt snapshots that are held in memory until their write is due.
    pub held_snapshot_bytes: u64,
}

#[derive(Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    pub(crate) fn subtract(&self, count: u64) {
        self.0.fetch_sub(count, Ordering::Relaxed);
    }

    pub(crate) fn set(&self, count: u64) {
        self.0.store(count, Ordering::Relaxed);
    }

    pub(crate) fn value(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

#[derive(Default)]
pub(crate) struct StoreCounters {
    pub(crate) host_blocks: Counter,
    pub(crate) nvme_blocks: Counter,
    pub(crate) gets_nvme: Counter,
    pub(crate) gets_missed: Counter,
    pub(crate) puts: Counter,
    pub(crate) put_bytes: Counter,
    pub(crate) evicted_host: Counter,
    pub(crate) evicted_nvme: Counter,
    pub(crate) corrupt_blocks: Counter,
    pub(crate) stale_blocks: Counter,
    pub(crate) io_errors: Counter,
    /// The bytes written to the drives, by their [`WriteCause`].
    written_bytes: [Counter; WriteCause::ALL.len()],
    pub(crate) nvme_written_payload_bytes: Counter,
    pub(crate) nvme_payload_bytes: Counter,
    pub(crate) nvme_rejected_blocks: Counter,
    pub(crate) conflicts: Counter,
    pub(crate) nvme_dropped_writes: Counter,
    pub(crate) growth_failures: Counter,
    pub(crate) unwritten_blocks: Counter,
    pub(crate) retentions_over_budget: Counter,
    /// Payload bytes in new blocks, excluding moved blocks and popular-block copies.
    pub(crate) own_put_bytes: Counter,
    /// Payload bytes in new blocks from clients.
    pub(crate) client_put_bytes: Counter,
    /// The newest block's namespace id.
    pub(crate) latest_writer: Counter,
    pub(crate) hidden_blocks: Counter,
    pub(crate) lost_blocks: Counter,
    /// Evictions from the last tier for space.
    pub(crate) evictions_for_space: Counter,
    /// Total idle time of the blocks counted in `evictions_for_space`.
    pub(crate) evicted_idle_ms: Counter,
    /// The time of the latest eviction for space.
    pub(crate) full_at_us: Counter,
    /// The bytes that the last tier held at `full_at_us`.
    pub(crate) full_bytes: Counter,
}

impl StoreCounters {
    pub(crate) fn record_write(&self, cause: WriteCause, bytes: u64) {
        self.written_bytes[cause as usize].add(bytes);
    }

    pub(crate) fn written_bytes(&self, cause: WriteCause) -> u64 {
        self.written_bytes[cause as usize].value()
    }
}

impl Core {
    /// Adds up the counters of each namespace.
    pub(crate) fn namespace_stats(&self) -> BTreeMap<NamespaceId, NamespaceStats> {
        let mut totals: BTreeMap<NamespaceId, NamespaceStats> = BTreeMap::new();
        if let Some(nvme) = &self.nvme {
            let used_bytes = nvme.evictor.lock().used_bytes();
            for (id, nvme_bytes) in used_bytes {
                totals.entry(id).or_default().nvme_bytes = nvme_bytes;
            }
        }
        for shard in self.index.shards() {
            for (id, stats) in &shard.namespace_stats {
                *totals.entry(*id).or_default() += *stats;
            }
        }
        totals
    }

    /// Counts a block that is evicted from the store for space as displaced, if it was used recently and another namespace is
    /// writing.
    pub(super) fn count_displacement(&self, shard: &mut Shard, handle: EntryHandle) {
        let entry = shard.entry(handle);
        let writer = NamespaceId(self.counters.latest_writer.value() as u32);
        let is_recent = self.clock.now_us() < entry.used_at.begin_us() + DISPLACED_IDLE_US_MAX;
        let is_wanted = is_recent && entry.last_use().queue == QueueKind::Normal;
        // Blocks may be evicted before the first put, for example when the tier has become smaller.
        if is_wanted && writer != entry.id().namespace && self.counters.puts.value() > 0 {
            let payload_bytes = u64::from(entry.payload_len());
            shard.stats_mut(writer).displaced_bytes += payload_bytes;
        }
    }

    /// A snapshot of the counters.
    pub(crate) fn stats(&self) -> StoreStats {
        let counters = &self.counters;
        let mut nvme_capacity_bytes = 0;
        let mut nvme_used_bytes = 0;
        let mut failed_extents = 0;
        let mut pending_writes = 0;
        if let Some(nvme) = &self.nvme {
            let space = nvme.space.lock();
            nvme_capacity_bytes = nvme.volume.capacity_bytes();
            nvme_used_bytes = space.used_bytes();
            failed_extents = space.failed_count() as u64;
            drop(space);
            pending_writes = nvme.pending_writes.lock().len() as u64;
        }

        // The space map is unlocked again before the shards are locked, as the lock order requires.
        let host_used_bytes = self.arena.space().lock().used_bytes();
        let index_bytes = self.index.memory_bytes();
        let gets_host = self.index.shards().map(|shard| shard.gets_host).sum();
        StoreStats {
            host_capacity_bytes: self.arena.len_bytes(),
            host_used_bytes,
            host_blocks: counters.host_blocks.value(),
            nvme_capacity_bytes,
            nvme_used_bytes,
            nvme_blocks: counters.nvme_blocks.value(),
            gets_host,
            gets_nvme: counters.gets_nvme.value(),
            gets_missed: counters.gets_missed.value(),
            puts: counters.puts.value(),
            put_bytes: counters.put_bytes.value(),
            evicted_host: counters.evicted_host.value(),
            evicted_nvme: counters.evicted_nvme.value(),
            corrupt_blocks: counters.corrupt_blocks.value(),
            stale_blocks: counters.stale_blocks.value(),
            io_errors: counters.io_errors.value(),
            pending_writes,
            nvme_written_bytes: counters.written_bytes.iter().map(Counter::value).sum(),
            nvme_written_payload_bytes: counters.nvme_written_payload_bytes.value(),
            nvme_payload_bytes: counters.nvme_payload_bytes.value(),
            pinned_bytes: self.pins.lock().bytes(),
            nvme_rejected_blocks: counters.nvme_rejected_blocks.value(),
            conflicts: counters.conflicts.value(),
            index_bytes,
            nvme_dropped_writes: counters.nvme_dropped_writes.value(),
            failed_extents,
            growth_failures: counters.growth_failures.value(),
            deferred_blocks: self.nvme.as_ref().map_or(0, NvmeTier::deferred_blocks),
            unwritten_blocks: counters.unwritten_blocks.value(),
            retentions_over_budget: counters.retentions_over_budget.value(),
            hidden_blocks: counters.hidden_blocks.value(),
            lost_blocks: counters.lost_blocks.value(),
            held_snapshot_bytes: self.nvme.as_ref().map_or(0, |nvme| nvme.held_snapshots.lock().bytes()),
        }
    }
}
