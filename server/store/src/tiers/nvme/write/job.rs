//! The job that writes one block to NVMe.

use std::sync::Arc;

use hearth_proto::BlockId;

use super::WriteCause;
use crate::arena::HostBlock;
use crate::error::PutError;
use crate::eviction::QueuePosition;
use crate::index::{BlockVersion, IndexEntry};
use crate::nvme::format::{BlockEntry, SavedUse};
use crate::tiers::{Core, NvmeTier};

/// A block in the arena that has to become durable. Every job ends with either [`WriteJob::end`] or
/// [`WriteJob::give_up`].
pub(crate) struct WriteJob {
    pub(super) id: BlockId,
    block: Arc<HostBlock>,
    /// The record to write, once it was encoded.
    record: Option<Arc<HostBlock>>,
    pub(super) cause: WriteCause,
    attempts: u32,
    /// Sequence number of this write among all writes.
    pub(super) number: u64,
    /// Whether the job has left the queue of waiting writes.
    pub(super) has_begun: bool,
}

impl WriteJob {
    /// Creates a block's write job, which counts as a pending write until it ends.
    pub(crate) fn new(nvme: &NvmeTier, id: BlockId, block: Arc<HostBlock>, cause: WriteCause) -> Self {
        let number = nvme.pending_writes.lock().begin(block.slot().record_len() as u64);
        Self { id, block, record: None, cause, attempts: 0, number, has_begun: false }
    }

    pub(crate) fn block(&self) -> &Arc<HostBlock> {
        &self.block
    }

    /// The bytes that the block takes up without compression.
    pub(super) fn record_bytes(&self) -> u64 {
        self.block.slot().record_len() as u64
    }

    /// Returns the record to write for the block, which may be its compressed form. `encode` creates the record on the
    /// first call, and later attempts of the write reuse it.
    pub(crate) fn record(
        &mut self,
        encode: impl FnOnce(&Arc<HostBlock>) -> Arc<HostBlock>,
    ) -> Arc<HostBlock> {
        Arc::clone(self.record.get_or_insert_with(|| encode(&self.block)))
    }

    pub(crate) fn version(&self) -> BlockVersion {
        BlockVersion { id: self.id, generation: self.block.generation() }
    }

    /// True if this version of the block still waits for its write. False if the block was removed or replaced meanwhile.
    pub(crate) fn is_wanted(&self, core: &Core) -> bool {
        let mut shard = core.index.shard(&self.id);
        shard.pending_entry(&self.version()).is_some()
    }

    /// Returns the on-disk index entry for the block at `sector`, or `None` if the in-memory index no longer expects the
    /// write.
    pub(crate) fn disk_index_entry(&self, core: &Core, sector: u64) -> Option<BlockEntry> {
        let mut shard = core.index.shard(&self.id);
        let entry = shard.pending_entry(&self.version())?;
        Some(block_entry(core, entry, sector))
    }

    /// Counts one more failed attempt, and returns the number of attempts.
    pub(crate) fn count_attempt(&mut self) -> u32 {
        self.attempts += 1;
        self.attempts
    }

    /// Removes the job from the pending writes, and releases its in-flight bytes. The index is not changed, so the block must
    /// already be durable or no longer be waiting for this write.
    pub(crate) fn end(self, nvme: &NvmeTier) {
        nvme.pending_writes.lock().end(self.number, self.record_bytes());
        if self.has_begun {
            nvme.write_queue.lock().end(self.record_bytes());
        }
    }

    /// Ends the job without a durable record, and fails the puts that wait for it with `error`. The block stays only in
    /// the arena, where it can now be evicted.
    pub(crate) fn give_up(self, core: &Core, nvme: &NvmeTier, error: PutError) {
        let version = self.version();
        let block = Arc::clone(&self.block);
        self.end(nvme);
        core.give_up_writing(&version, &block, Err(error));
    }
}

/// Builds the entry for the index on disk from a block's `entry` in memory. `sector` is the start of the block's record,
/// which must be allocated. Times are converted to forms that stay valid after a restart.
pub(crate) fn block_entry(core: &Core, entry: &IndexEntry, sector: u64) -> BlockEntry {
    let retention = entry.retention();
    let nvme = core.nvme.as_ref().expect("only a store with an NVMe tier has records");
    let record = nvme.space.lock().record_at(sector);
    let QueuePosition { queue, queued_at } = entry.last_use();
    BlockEntry {
        id: entry.id(),
        sector: nvme.volume.index_sector(sector),
        sectors: record.expect("the record of an indexed block is allocated").sectors,
        payload_len: entry.payload_len(),
        generation: entry.generation(),
        payload_crc: entry.crc32(),
        depth: retention.depth,
        priority: retention.priority,
        expires_at_ms: retention.expires_at_us.map(|at_us| core.clock.unix_ms_at(at_us)),
        last_use: SavedUse { queue, saved_us: nvme.saved_time.to_saved_us(queued_at.begin_us()) },
        created_us: nvme.saved_time.to_saved_us(entry.created_us()),
    }
}
