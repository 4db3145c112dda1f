//! Block copies between nodes.
//!
//! A copy does not count as a use. A block that is read for another node enters no tier and keeps its eviction rank. A block
//! received from another node leaves the arena as soon as it is on NVMe. Repairing a whole node therefore evicts no arena
//! block that engines are reading.

use std::time::Instant;

use hearth_proto::{BlockId, Tier, Urgency};

use super::get::{
    GetOutcome, Promotion, ReadGuard, SingleFlight, read_record, start_or_join_read, wait_for_read,
};
use super::pool::AgedBlock;
use crate::arena::Lease;
use crate::error::GetError;
use crate::eviction::EvictionGoal;
use crate::index::{EvictionReason, LocalTier};
use crate::tiers::Core;

/// A leased block with the metadata that another node needs to store it.
#[derive(Debug)]
pub struct BlockCopy {
    /// The bytes.
    pub lease: Lease,
    /// The block at the start of the read, with its rank.
    pub block: AgedBlock,
}

/// Where the bytes of a copy come from.
enum CopySource {
    Host(Lease, AgedBlock),
    Nvme(SingleFlight, AgedBlock),
    Missing,
}

/// Leases a block that is to be copied to another node, and reads it from NVMe if necessary. Does not count as a use.
/// Returns `None` if the block is not stored or its record cannot be read.
pub(super) async fn read_copy(
    core: &Core,
    id: &BlockId,
    deadline: Instant,
) -> Result<Option<BlockCopy>, GetError> {
    loop {
        if core.is_closed() {
            return Err(GetError::Closed);
        }
        match find_source(core, id) {
            CopySource::Missing => return Ok(None),
            CopySource::Host(lease, block) => return Ok(Some(BlockCopy { lease, block })),
            CopySource::Nvme(SingleFlight::Follower(reading), _) => {
                wait_for_read(core, reading, deadline).await?;
            }
            CopySource::Nvme(SingleFlight::Leader(record, ended), block) => {
                let started_at = Instant::now();
                let _read_guard = ReadGuard::new(core, id, ended);
                match read_record(core, &record, Promotion::IfAwaited, deadline, deadline).await? {
                    Some(GetOutcome::Hit(lease)) => {
                        // The eviction rank was taken before the read, so its idle time does not include the read duration.
                        let block = block.aged_by(started_at.elapsed());
                        return Ok(Some(BlockCopy { lease, block }));
                    }
                    Some(GetOutcome::Miss(_)) => return Ok(None),
                    // The record was replaced or evicted during the read, so the block is looked up again.
                    None => {}
                }
            }
        }
    }
}

/// Removes a block from the arena immediately if it is durable on NVMe and not leased. Returns true if it was removed.
pub(super) fn evict_from_arena(core: &Core, id: &BlockId) -> bool {
    let mut evictor = core.host_evictor.lock();
    let shard = core.index.shard(id);
    let Some(handle) = shard.find(id) else { return false };
    let Some(host) = shard.host(handle) else { return false };
    let entry = shard.entry(handle);
    if !entry.is_on_nvme() || host.is_leased() {
        return false;
    }

    let now_us = core.clock.now_us();
    let reason =
        EvictionReason::of_eviction(entry, LocalTier::Host, EvictionGoal::Space, core.nvme.is_some(), now_us);
    // A concurrent `enqueue_host` for the block finds that the index no longer names it.
    let block = core.unpublish_host(&mut evictor, shard, handle, reason);
    drop(evictor);
    drop(block);
    core.arena.notify_waiters();
    true
}

/// Leases a block if it is in the arena, and otherwise registers the caller for its read from NVMe. Also returns a
/// snapshot of the block's rank. Does not count as a use.
fn find_source(core: &Core, id: &BlockId) -> CopySource {
    let now_us = core.clock.now_us();
    let mut shard = core.index.shard(id);
    let Some(handle) = shard.find(id) else { return CopySource::Missing };
    let block = AgedBlock::of(shard.entry(handle), now_us);
    if let Some(host) = shard.host(handle) {
        return CopySource::Host(Lease::new(host, Tier::Host), block);
    }
    match start_or_join_read(&mut shard, id, Urgency::Background) {
        Some(read) => CopySource::Nvme(read, block),
        None => CopySource::Missing,
    }
}
