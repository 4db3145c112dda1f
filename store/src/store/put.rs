//! Puts: a filled slot becomes a readable block, which is then written to NVMe.

use std::sync::Arc;
use std::time::Instant;

use hearth_proto::{AckLevel, BlockId, Generation, Priority, Retention, v1};
use tokio::sync::oneshot;

use super::get::verify_recovered;
use crate::arena::{HostBlock, SlotMut};
use crate::error::PutError;
use crate::eviction::{BlockRetention, QueuePosition, Segment, is_worth_writing};
use crate::index::{BlockVersion, DurabilityResult, LocalTier, NewBlock, NvmeReplica, Shard};
use crate::nvme::format::Footer;
use crate::nvme::format::codec::Codec;
use crate::tiers::nvme::write::{WriteJob, submit_write};
use crate::tiers::{Core, NvmeTier};

/// Metadata of a put.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PutMeta {
    /// Checksum of the payload.
    pub crc32: u32,
    /// How long the block is kept.
    pub retention: Retention,
    /// Position in its chain; children are deeper.
    pub depth: u32,
}

/// Why a block is put. It determines the tiers of a new block and its place in their eviction order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PutOrigin {
    /// A client has computed the block, or it is a replica. The put counts as a use.
    Client,
    /// The block is moved from another node, and keeps the rank that it had there.
    Move(v1::BlockRank),
    /// The block is an additional copy of a popular block, which stays in memory.
    PopularCopy,
}

/// The result of a successful put.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PutOutcome {
    /// Generation of the stored block. If an earlier put had already stored the block, this is the generation of that
    /// put.
    pub generation: Generation,
    /// True if the block was already stored. The slot was then dropped, and the older bytes stay.
    pub existed: bool,
}

/// A block that was stored under the id before the put.
struct ExistingBlock {
    version: BlockVersion,
    /// Present if the caller waits for the block to be durable.
    wait: Option<oneshot::Receiver<DurabilityResult>>,
    /// Present if the block has to be written to NVMe first.
    write: Option<Arc<HostBlock>>,
    /// True if the put changes the retention of the block.
    retention_changes: bool,
}

/// The result of publishing a block.
enum PublishResult {
    /// The block is in the index. The receiver is present if the caller waits for durability.
    New(Option<oneshot::Receiver<DurabilityResult>>),
    /// Another put stored the block first.
    Existing(ExistingBlock),
}

/// A put without its bytes.
struct PutRequest {
    id: BlockId,
    payload_len: u32,
    crc32: u32,
    retention: BlockRetention,
    ack: AckLevel,
    origin: PutOrigin,
    now_us: u64,
}

impl PutRequest {
    /// The position at which the block enters the eviction queues of a tier.
    fn queue_position(&self, core: &Core, tier: LocalTier) -> QueuePosition {
        if let PutOrigin::Move(rank) = &self.origin {
            let position = QueuePosition::from_rank(rank, self.now_us);
            // A moved block is in the arena only until it is on NVMe.
            let is_passing = tier == LocalTier::Host && core.nvme.is_some();
            return if is_passing {
                QueuePosition { segment: Segment::Demoted, ..position }
            } else {
                position
            };
        }
        let depth = u16::try_from(self.retention.depth).unwrap_or(u16::MAX);
        core.admit(&self.id, depth, tier, self.now_us)
    }

    fn submit_write(&self, core: &Core, nvme: &NvmeTier, block: Arc<HostBlock>) {
        let job = WriteJob::new(nvme, self.id, block);
        submit_write(core, nvme, job, self.retention.priority, self.ack == AckLevel::Durable);
    }
}

/// Publishes a filled slot under `id` and starts the write to NVMe.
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
    verify_recovered(core, &id, deadline).await?;
    if core.is_closed() {
        return Err(PutError::Closed);
    }
    let now_us = core.clock.now_us();
    let retention = BlockRetention::new(meta.retention, meta.depth, now_us);
    let payload_len = u32::try_from(slot.len()).expect("payloads are bounded by BLOCK_BYTES_MAX");
    let request = PutRequest { id, payload_len, crc32: meta.crc32, retention, ack, origin, now_us };
    let existing = core.index.shard(&id).put_again(core, &request)?;
    let existing = match existing {
        Some(existing) => {
            drop(slot);
            existing
        }
        None => {
            let block = seal(core, &request, slot)?;
            match publish(core, &request, &block)? {
                PublishResult::New(wait) => {
                    return write_new_block(core, &request, block, wait, deadline).await;
                }
                PublishResult::Existing(existing) => existing,
            }
        }
    };
    put_again(core, &request, existing, deadline).await
}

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

/// Assigns a generation and writes the footer. The bytes never change afterwards.
fn seal(core: &Core, request: &PutRequest, mut slot: SlotMut) -> Result<Arc<HostBlock>, PutError> {
    let generation = core.next_generation().ok_or(PutError::Overloaded)?;
    slot.seal(&Footer {
        id: request.id,
        codec: Codec::Raw,
        payload_len: request.payload_len,
        stored_len: request.payload_len,
        generation,
        payload_crc: request.crc32,
    });
    Ok(Arc::new(HostBlock::new(slot.into_slot(), generation, request.crc32)))
}

/// Adds a new block to the index, or returns the block that is already stored.
fn publish(core: &Core, request: &PutRequest, block: &Arc<HostBlock>) -> Result<PublishResult, PutError> {
    let mut shard = core.index.shard(&request.id);
    if let Some(existing) = shard.put_again(core, request)? {
        return Ok(PublishResult::Existing(existing));
    }
    let written = is_written_to_nvme(core, request);
    let host_position = request.queue_position(core, LocalTier::Host);
    block.set_queue_position(host_position);
    let handle = shard.insert(&NewBlock {
        id: request.id,
        generation: block.generation(),
        payload_len: block.payload_len(),
        crc32: request.crc32,
        nvme: if written { NvmeReplica::Pending } else { NvmeReplica::Absent },
        retention: request.retention,
        used_at: host_position.queued_at,
        queue_position: if written { request.queue_position(core, LocalTier::Nvme) } else { host_position },
        verified: true,
    });
    shard.set_host(handle, Arc::clone(block));
    core.report_delta(&request.id, LocalTier::Host, true, request.payload_len);
    core.counters.puts.add(1);
    core.counters.put_bytes.add(u64::from(request.payload_len));
    if request.origin == PutOrigin::Client {
        core.counters.client_put_bytes.add(u64::from(request.payload_len));
    }
    if core.nvme.is_some() && !written && request.origin != PutOrigin::PopularCopy {
        core.counters.nvme_rejected_blocks.add(1);
    }
    Ok(PublishResult::New(
        (request.ack == AckLevel::Durable).then(|| shard.add_durability_waiter(&request.id)),
    ))
}

/// Writes a block to NVMe that is only in the arena, for example so that a pin outlives the process.
pub(super) fn write_to_nvme(core: &Arc<Core>, id: &BlockId) {
    let Some(nvme) = core.nvme.as_ref().filter(|_| !core.is_closed()) else { return };
    let block = {
        let mut shard = core.index.shard(id);
        let Some(handle) = shard.find(id) else { return };
        let Some(block) = shard.host(handle).map(Arc::clone) else { return };
        let entry = shard.entry_mut(handle);
        if entry.nvme() != NvmeReplica::Absent {
            return;
        }
        entry.set_queue_position(core.admit(id, entry.depth(), LocalTier::Nvme, core.clock.now_us()));
        entry.set_nvme(NvmeReplica::Pending);
        block
    };
    submit_write(core, nvme, WriteJob::new(nvme, *id, block), Priority::MAX, false);
}

/// True if a new block is to be written to NVMe.
fn is_written_to_nvme(core: &Core, request: &PutRequest) -> bool {
    let is_temporary = request.origin == PutOrigin::PopularCopy && request.ack == AckLevel::Host;
    core.nvme.is_some() && !is_temporary && is_worth_writing(request.retention.priority, request.ack)
}

/// Starts the write of a new block, and waits until it is durable if the caller requested that.
async fn write_new_block(
    core: &Arc<Core>,
    request: &PutRequest,
    block: Arc<HostBlock>,
    wait: Option<oneshot::Receiver<DurabilityResult>>,
    deadline: Instant,
) -> Result<PutOutcome, PutError> {
    let generation = block.generation();
    match &core.nvme {
        Some(nvme) if is_written_to_nvme(core, request) => request.submit_write(core, nvme, block),
        _ => core.enqueue_host(&request.id, &block),
    }
    wait_until_durable(core, wait, deadline).await?;
    Ok(PutOutcome { generation, existed: false })
}

async fn put_again(
    core: &Arc<Core>,
    request: &PutRequest,
    existing: ExistingBlock,
    deadline: Instant,
) -> Result<PutOutcome, PutError> {
    if existing.retention_changes {
        core.change_retention(&existing.version, &request.retention);
    }
    if let (Some(block), Some(nvme)) = (existing.write, &core.nvme) {
        request.submit_write(core, nvme, block);
    }
    wait_until_durable(core, existing.wait, deadline).await?;
    Ok(PutOutcome { generation: existing.version.generation, existed: true })
}

async fn wait_until_durable(
    core: &Core,
    wait: Option<oneshot::Receiver<DurabilityResult>>,
    deadline: Instant,
) -> Result<(), PutError> {
    let Some(wait) = wait else { return Ok(()) };
    match core.clock.timeout_at(deadline, wait).await {
        Ok(Ok(durability)) => durability,
        Ok(Err(_)) => Err(PutError::Closed),
        Err(_) => Err(PutError::UnknownDurability),
    }
}

impl Shard {
    /// Handles a put of a stored block; `None` if it is not stored. Blocks are immutable, so other bytes are
    /// refused.
    fn put_again(&mut self, core: &Core, request: &PutRequest) -> Result<Option<ExistingBlock>, PutError> {
        let Some(handle) = self.find(&request.id) else { return Ok(None) };
        let entry = self.entry_mut(handle);
        assert!(entry.is_verified(), "a put verifies the replica of a previous run first");
        if (entry.payload_len(), entry.crc32()) != (request.payload_len, request.crc32) {
            core.counters.conflicts.add(1);
            return Err(PutError::Conflict { stored: entry.crc32(), offered: request.crc32 });
        }
        core.record_use(self, handle, request.now_us);
        let entry = self.entry_mut(handle);
        let version = BlockVersion { id: request.id, generation: entry.generation() };
        // Another engine may compute the block again without hints. Its put must not end a retention that was promised.
        let (stored, offered) = (entry.retention(), request.retention);
        let is_default = offered.priority == Priority::DEFAULT && offered.expires_at_us.is_none();
        let is_kept = stored.outlasts(&offered) || is_default && stored.is_promised_after(request.now_us);
        let retention_changes = !is_kept && !entry.has_retention(&offered);
        let durable = request.ack == AckLevel::Durable;
        let write = durable && entry.nvme() == NvmeReplica::Absent;
        if write {
            entry.set_queue_position(request.queue_position(core, LocalTier::Nvme));
            entry.set_nvme(NvmeReplica::Pending);
        }
        let waits = durable && entry.nvme() == NvmeReplica::Pending;
        if let Some(nvme) = core.nvme.as_ref().filter(|_| waits) {
            nvme.write_queue.lock().expedite(version.generation);
        }
        let write = self.host(handle).filter(|_| write).map(Arc::clone);
        let wait = waits.then(|| self.add_durability_waiter(&request.id));
        Ok(Some(ExistingBlock { version, wait, write, retention_changes }))
    }

    fn add_durability_waiter(&mut self, id: &BlockId) -> oneshot::Receiver<DurabilityResult> {
        let (sender, wait) = oneshot::channel();
        let waiters = self.waiters.entry(*id).or_default();
        // Removes abandoned waiters, so that repeated puts do not accumulate here.
        waiters.retain(|waiter| !waiter.is_closed());
        waiters.push(sender);
        wait
    }
}
