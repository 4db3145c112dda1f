//! The put path: a filled slot becomes a readable block, which is then written to NVMe.

use std::sync::Arc;
use std::time::Instant;

use hearth_proto::{
    AckLevel, BlockId, BlockKind, CopyPurpose, Generation, Priority, Retention, TraceParent, v1,
};
use tokio::sync::oneshot;

use super::get::verify_recovered;
use crate::arena::{HostBlock, SlotMut};
use crate::error::PutError;
use crate::eviction::{BlockRetention, QueueKind, QueuePosition, is_worth_writing};
use crate::index::{BlockVersion, DurabilityResult, IndexEntry, LocalTier, NewBlock, NvmeReplica, Shard};
use crate::nvme::format::Footer;
use crate::nvme::format::codec::Codec;
use crate::tiers::nvme::write::WriteCause;
use crate::tiers::nvme::write::{WriteJob, WriteOrder, queue_write, start_waiting_writes};
use crate::tiers::{Core, NvmeTier};

/// A put's metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PutMeta {
    /// Checksum of the payload.
    pub crc32: u32,
    /// How long the block is kept.
    pub retention: Retention,
    /// Position in its chain; children are deeper.
    pub depth: u32,
    /// What the block is to its prompt.
    pub kind: BlockKind,
}

/// Why a block is put. The origin determines a new block's tiers and its place in their eviction order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PutOrigin {
    /// A client has computed the block. The put counts as a use by the request with this trace.
    Client(Option<TraceParent>),
    /// Another node sends a copy, which keeps the rank that it has there (INV-RANK).
    Copy(CopyPurpose, v1::BlockRank),
}

/// A put for an already stored block, without its bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RepeatedPut {
    /// Length of the caller's version in bytes, which the stored block must have too.
    pub payload_len: u32,
    /// How long the block is kept.
    pub retention: Retention,
    /// Position in its chain.
    pub depth: u32,
    /// What the put waits for.
    pub ack: AckLevel,
    /// Why the block is put.
    pub origin: PutOrigin,
}

/// The result of a successful put.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PutOutcome {
    /// The stored block's generation. If an earlier put had already stored the block, this is that put's generation.
    pub generation: Generation,
    /// True if the block was already stored. The slot was then dropped, and the older bytes stay.
    pub existed: bool,
}

/// Receives the result of a block's write, for a put that waits until the block is durable.
type DurabilityReceiver = oneshot::Receiver<DurabilityResult>;

/// A block that was stored under the id before the put.
struct ExistingBlock {
    version: BlockVersion,
    /// Present if the caller waits for the block to be durable.
    durability: Option<DurabilityReceiver>,
    /// Present if the block has to be written to NVMe first.
    block_to_write: Option<(Arc<HostBlock>, WriteOrder)>,
    /// True if the put changes the retention of the block.
    retention_changes: bool,
}

/// The result of publishing a block.
enum PublishResult {
    /// The block is in the index.
    New {
        write_time: WriteTime,
        /// Present if the caller waits for the block to be durable.
        durability: Option<DurabilityReceiver>,
    },
    /// Another put stored the block first.
    Existing(ExistingBlock),
}

/// When a new block is written to NVMe.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WriteTime {
    /// When the drives have capacity for it.
    Now(WriteOrder),
    /// When the write budget allows it, or when a held snapshot is due, if the block is still in the arena then.
    Later,
    Never,
}

/// A put without its bytes.
struct PutRequest {
    id: BlockId,
    payload_len: u32,
    /// `None` if any bytes of that length count as the same block.
    crc32: Option<u32>,
    retention: BlockRetention,
    kind: BlockKind,
    ack: AckLevel,
    origin: PutOrigin,
    now_us: u64,
}

impl PutRequest {
    /// Returns the position at which the new block enters the eviction queues. A copy keeps the rank that it has on the
    /// other node.
    fn queue_position(&self, core: &Core) -> QueuePosition {
        match self.origin {
            PutOrigin::Client(request) => {
                let queued_at = core.time_of_use(self.id.namespace, request, self.now_us);
                QueuePosition { queue: QueueKind::Normal, queued_at }
            }
            PutOrigin::Copy(_, rank) => QueuePosition::from_rank(&rank, self.now_us),
        }
    }

    /// True if the put replaces the retention of a stored block.
    fn changes_retention_of(&self, entry: &IndexEntry) -> bool {
        let stored = entry.retention();
        let offered = self.retention;
        if stored.outlasts(&offered) {
            return false;
        }
        // Another engine may recompute the block without hints. Its put must not cancel a promised retention.
        let has_no_hints = offered.priority == Priority::DEFAULT && offered.expires_at_us.is_none();
        if has_no_hints && stored.is_promised_after(self.now_us) {
            return false;
        }
        !entry.has_retention(&offered)
    }

    /// True if the put is a copy from another node with this purpose.
    fn is_copy_for(&self, purpose: CopyPurpose) -> bool {
        matches!(self.origin, PutOrigin::Copy(copy_purpose, _) if copy_purpose == purpose)
    }

    /// Decides whether and when the new block in `entry` is written to NVMe. A transient snapshot is held here, and a block
    /// that has to wait for the write budget is added to the budget's queue. Durable puts and drain copies ignore the budget.
    /// Popular-block copies and low-priority blocks stay only in memory.
    fn schedule_write(&self, core: &Core, entry: &IndexEntry) -> WriteTime {
        let Some(nvme) = &core.nvme else { return WriteTime::Never };
        let order = WriteOrder::of(entry);
        if self.ack == AckLevel::Durable {
            return WriteTime::Now(order.awaited());
        }
        if self.is_copy_for(CopyPurpose::Popular) {
            return WriteTime::Never;
        }
        if !is_worth_writing(self.retention.priority, self.ack) {
            core.counters.nvme_rejected_blocks.add(1);
            return WriteTime::Never;
        }
        if self.kind == BlockKind::TransientSnapshot {
            // A drain also copies superseded snapshots.
            if entry.last_use().queue == QueueKind::Demoted {
                return WriteTime::Never;
            }
            core.hold_snapshot(entry);
            return WriteTime::Later;
        }
        if self.is_copy_for(CopyPurpose::Drain) {
            return WriteTime::Now(order);
        }

        if let Some(budget) = &mut *nvme.budget.lock() {
            let is_allowed = match self.kind {
                BlockKind::Segment => budget.allows_write(self.id.namespace, self.now_us),
                _ => budget.allows_snapshot(self.id.namespace, self.now_us),
            };
            if !is_allowed {
                budget.defer(self.id, order);
                return WriteTime::Later;
            }
        }
        WriteTime::Now(order)
    }

    /// Queues the write of the block, and starts it if the drives have capacity.
    fn submit_write(&self, core: &Core, nvme: &NvmeTier, block: Arc<HostBlock>, order: WriteOrder) {
        let cause = match self.origin {
            PutOrigin::Client(_) => WriteCause::Puts,
            PutOrigin::Copy(CopyPurpose::Replica, _) => WriteCause::Replicas,
            PutOrigin::Copy(CopyPurpose::Move, _) => WriteCause::Moves,
            PutOrigin::Copy(CopyPurpose::Drain, _) => WriteCause::Drains,
            PutOrigin::Copy(CopyPurpose::Prefetch | CopyPurpose::Popular, _) => WriteCause::Prefetches,
        };
        queue_write(core, nvme, WriteJob::new(nvme, self.id, block, cause), order);
        start_waiting_writes(core, nvme);
    }
}

/// Publishes a filled slot under `id`, starts the write to NVMe, and waits for that write if `ack` requests durability.
/// If the block is stored already, the slot is dropped, and the put applies to the stored block.
pub(super) async fn put(
    core: &Arc<Core>,
    id: BlockId,
    slot: SlotMut,
    meta: PutMeta,
    ack: AckLevel,
    origin: PutOrigin,
    deadline: Instant,
) -> Result<PutOutcome, PutError> {
    check_put(core, &slot, &meta, ack)?;
    core.drop_hidden_replica(&id, ack);
    verify_recovered(core, &id, deadline).await?;
    if core.is_closed() {
        return Err(PutError::Closed);
    }

    let now_us = core.clock.now_us();
    let retention = BlockRetention::new(meta.retention, meta.depth, now_us);
    let payload_len = u32::try_from(slot.len()).expect("payloads are bounded by BLOCK_BYTES_MAX");
    let request = PutRequest {
        id,
        payload_len,
        crc32: Some(meta.crc32),
        retention,
        kind: meta.kind,
        ack,
        origin,
        now_us,
    };

    let existing = core.index.shard(&id).begin_repeated_put(core, &request)?;
    if let Some(existing) = existing {
        // The slot is freed first, because the put may wait a long time for durability.
        drop(slot);
        return finish_repeated_put(core, &request, existing, deadline).await;
    }

    let block = seal(core, &request, meta.crc32, slot)?;
    match publish(core, &request, &block)? {
        PublishResult::New { write_time, durability } => {
            let generation = block.generation();
            start_new_block(core, &request, block, write_time);
            wait_until_durable(core, durability, deadline).await?;
            Ok(PutOutcome { generation, existed: false })
        }
        PublishResult::Existing(existing) => {
            drop(block);
            finish_repeated_put(core, &request, existing, deadline).await
        }
    }
}

/// Repeats the put of a stored block without its bytes; `None` if the block is not stored.
pub(super) async fn put_stored(
    core: &Arc<Core>,
    id: BlockId,
    put: RepeatedPut,
    deadline: Instant,
) -> Result<Option<PutOutcome>, PutError> {
    let RepeatedPut { payload_len, retention, depth, ack, origin } = put;
    if core.is_closed() {
        return Err(PutError::Closed);
    }
    if !core.index.shard(&id).get(&id).is_some_and(IndexEntry::is_readable) && core.nvme.is_some() {
        return Ok(None);
    }
    core.drop_hidden_replica(&id, ack);
    if ack == AckLevel::Durable {
        if core.nvme.is_none() {
            return Err(PutError::NoNvme);
        }
        // Only a durable put makes a promise that is worth a read of the record (INV-ACK).
        verify_recovered(core, &id, deadline).await?;
    }

    let now_us = core.clock.now_us();
    let retention = BlockRetention::new(retention, depth, now_us);
    let request =
        PutRequest { id, payload_len, crc32: None, retention, kind: BlockKind::Segment, ack, origin, now_us };

    let existing = core.index.shard(&id).begin_repeated_put(core, &request)?;
    let Some(existing) = existing else { return Ok(None) };
    let outcome = finish_repeated_put(core, &request, existing, deadline).await?;
    Ok(Some(outcome))
}

/// Refuses a put that this store cannot serve, or whose bytes do not have their checksum.
fn check_put(core: &Core, slot: &SlotMut, meta: &PutMeta, ack: AckLevel) -> Result<(), PutError> {
    if core.is_closed() {
        return Err(PutError::Closed);
    }
    if !Arc::ptr_eq(slot.slot().arena(), &core.arena) {
        return Err(PutError::ForeignSlot);
    }
    if ack == AckLevel::Durable && core.nvme.is_none() {
        return Err(PutError::NoNvme);
    }
    let actual = slot.crc32();
    if actual != meta.crc32 {
        return Err(PutError::ChecksumMismatch { expected: meta.crc32, actual });
    }
    Ok(())
}

/// Turns a filled slot into an immutable block: assigns its generation and writes its footer. Fails with
/// [`PutError::Overloaded`] if no generation is reserved at the moment.
fn seal(
    core: &Core,
    request: &PutRequest,
    crc32: u32,
    mut slot: SlotMut,
) -> Result<Arc<HostBlock>, PutError> {
    let generation = core.next_generation().ok_or(PutError::Overloaded)?;
    slot.seal(&Footer {
        id: request.id,
        codec: Codec::Raw,
        payload_len: request.payload_len,
        stored_len: request.payload_len,
        generation,
        payload_crc: crc32,
    });
    Ok(Arc::new(HostBlock::new(slot.into_slot(), generation, crc32)))
}

/// Adds a new block to the index, which makes it readable, and decides when it is written to NVMe. The caller continues with
/// [`start_new_block`]. If another put has stored the block first, starts a repeated put instead.
fn publish(core: &Core, request: &PutRequest, block: &Arc<HostBlock>) -> Result<PublishResult, PutError> {
    let mut shard = core.index.shard(&request.id);
    // Another put may have stored the block while the shard was not locked.
    if let Some(existing) = shard.begin_repeated_put(core, request)? {
        return Ok(PublishResult::Existing(existing));
    }

    let queue_position = request.queue_position(core);
    if request.ack == AckLevel::Durable && matches!(request.origin, PutOrigin::Copy(..)) {
        // A durable copy is in the arena only until it is on NVMe.
        block.set_queue_position(QueuePosition { queue: QueueKind::Demoted, ..queue_position });
    } else {
        block.set_queue_position(queue_position);
    }
    let handle = shard.insert(&NewBlock {
        id: request.id,
        generation: block.generation(),
        payload_len: block.payload_len(),
        crc32: request.crc32.expect("the put of a new block has bytes"),
        nvme: NvmeReplica::Absent,
        retention: request.retention,
        created_us: match &request.origin {
            PutOrigin::Client(_) => request.now_us,
            PutOrigin::Copy(_, rank) => rank.created_us(request.now_us),
        },
        used_at: queue_position.queued_at,
        queue_position,
        verified: true,
    });
    shard.set_host(handle, Arc::clone(block));
    let entry = shard.entry_mut(handle);
    if request.kind != BlockKind::Segment {
        entry.set_snapshot();
    }
    let write_time = request.schedule_write(core, entry);
    if let WriteTime::Now(_) = write_time {
        entry.set_nvme(NvmeReplica::Pending);
    }
    core.report_addition(&request.id, LocalTier::Host, request.payload_len);

    core.counters.puts.add(1);
    core.counters.put_bytes.add(u64::from(request.payload_len));
    if !request.is_copy_for(CopyPurpose::Move) && !request.is_copy_for(CopyPurpose::Popular) {
        core.counters.own_put_bytes.add(u64::from(request.payload_len));
    }
    if let PutOrigin::Client(_) = request.origin {
        core.counters.client_put_bytes.add(u64::from(request.payload_len));
        let stats = shard.stats_mut(request.id.namespace);
        stats.put_blocks += 1;
        stats.put_bytes += u64::from(request.payload_len);
    }
    core.counters.latest_writer.set(request.id.namespace.0.into());

    let durability = match request.ack {
        AckLevel::Durable => Some(shard.add_durability_waiter(&request.id)),
        AckLevel::Host => None,
    };
    Ok(PublishResult::New { write_time, durability })
}

/// Starts writing a newly published block if its write is due now. That block becomes an eviction candidate when the write
/// completes. Any other block becomes a candidate immediately.
fn start_new_block(core: &Arc<Core>, request: &PutRequest, block: Arc<HostBlock>, write_time: WriteTime) {
    match write_time {
        WriteTime::Now(order) => {
            let nvme = core.nvme.as_ref().expect("only a store with an NVMe tier schedules writes");
            request.submit_write(core, nvme, block, order);
        }
        WriteTime::Later => {
            core.enqueue_host(&request.id, &block);
            core.write_deferred();
        }
        WriteTime::Never => core.enqueue_host(&request.id, &block),
    }
}

/// Performs the repeated-put steps that cannot run under the shard lock: updates the stored block's eviction rank, starts its
/// write if necessary, and waits until it is as durable as requested.
async fn finish_repeated_put(
    core: &Arc<Core>,
    request: &PutRequest,
    existing: ExistingBlock,
    deadline: Instant,
) -> Result<PutOutcome, PutError> {
    if let PutOrigin::Copy(_, rank) = &request.origin {
        core.merge_age(&request.id, rank);
        core.merge_last_use(&request.id, rank);
        core.merge_retention(&request.id, rank);
    } else if existing.retention_changes {
        core.change_retention(&existing.version, &request.retention);
        core.mark_unshared(&request.id);
    }

    if let Some((block, order)) = existing.block_to_write
        && let Some(nvme) = &core.nvme
    {
        request.submit_write(core, nvme, block, order);
    }
    wait_until_durable(core, existing.durability, deadline).await?;
    Ok(PutOutcome { generation: existing.version.generation, existed: true })
}

/// Waits for a block's write result. Returns immediately if the put does not wait for durability.
async fn wait_until_durable(
    core: &Core,
    durability: Option<DurabilityReceiver>,
    deadline: Instant,
) -> Result<(), PutError> {
    let Some(durability) = durability else { return Ok(()) };
    match core.clock.timeout_at(deadline, durability).await {
        Ok(Ok(result)) => result,
        Ok(Err(_sender_dropped)) => Err(PutError::Closed),
        // The write continues, and may still succeed (INV-IDEMPOTENT).
        Err(_elapsed) => Err(PutError::UnknownDurability),
    }
}

impl Shard {
    /// Performs the steps that need the shard lock when a put finds its block already stored. It rejects different bytes,
    /// because blocks are immutable, and counts a client's put as a use. For a durable put, it marks a missing write as
    /// pending and registers a waiter. Returns `None` if the block is not stored. Otherwise the caller must continue with
    /// [`finish_repeated_put`], which starts that write.
    fn begin_repeated_put(
        &mut self,
        core: &Core,
        request: &PutRequest,
    ) -> Result<Option<ExistingBlock>, PutError> {
        let Some(handle) = self.find(&request.id) else { return Ok(None) };
        let entry = self.entry(handle);
        // No drive is in service, or a drive has left or returned since the put has looked for a hidden replica.
        let is_durable_put = request.ack == AckLevel::Durable;
        let needs_verification = is_durable_put || request.crc32.is_some();
        let needs_hidden_record = entry.is_hidden() && (is_durable_put || !entry.is_in_arena());
        if needs_hidden_record || (needs_verification && !entry.is_verified()) {
            return Err(PutError::Overloaded);
        }
        let offered_crc32 = request.crc32.unwrap_or(entry.crc32());
        if entry.payload_len() != request.payload_len || entry.crc32() != offered_crc32 {
            core.counters.conflicts.add(1);
            return Err(PutError::Conflict { stored: entry.crc32(), offered: offered_crc32 });
        }

        if let PutOrigin::Client(trace) = request.origin {
            core.record_use(self, handle, trace, request.now_us);
        }

        let entry = self.entry_mut(handle);
        let mut existing = ExistingBlock {
            version: entry.version(),
            durability: None,
            block_to_write: None,
            retention_changes: request.changes_retention_of(entry),
        };
        if is_durable_put && !entry.is_on_nvme() {
            let order = WriteOrder::of(entry).awaited();
            if entry.nvme() == NvmeReplica::Absent {
                entry.set_nvme(NvmeReplica::Pending);
                core.forget_held_snapshot(&request.id);
                existing.block_to_write = self.host(handle).map(|block| (Arc::clone(block), order));
            } else if let Some(nvme) = &core.nvme {
                nvme.write_queue.lock().reorder(existing.version.generation, order);
            }
            existing.durability = Some(self.add_durability_waiter(&request.id));
        }
        Ok(Some(existing))
    }

    /// Registers a put that waits until the block is durable, and returns the receiver for the result of the write.
    fn add_durability_waiter(&mut self, id: &BlockId) -> DurabilityReceiver {
        let (sender, receiver) = oneshot::channel();
        let waiters = self.waiters.entry(*id).or_default();
        // Removes abandoned waiters, so that repeated puts do not accumulate here.
        waiters.retain(|waiter| !waiter.is_closed());
        waiters.push(sender);
        receiver
    }
}
