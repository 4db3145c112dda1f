//! Copies of blocks between nodes.
//!
//! A copy does not count as a use. A block that is read for another node enters no tier and keeps its
//! eviction rank. A block that came from another node leaves the arena as soon as it is on NVMe. So the
//! repair of a whole node evicts no block from the arena that engines read.

use std::time::Instant;

use hearth_proto::{BlockId, Priority, Retention, Tier, Urgency};

use super::get::{
    GetOutcome, Promotion, ReadGuard, SingleFlight, read_record, start_or_join_read, wait_for_read,
};
use super::put::PutMeta;
use crate::arena::Lease;
use crate::error::GetError;
use crate::eviction::{BlockRetention, EvictionGoal};
use crate::index::{EvictionReason, IndexEntry, LocalTier, NvmeReplica};
use crate::tiers::Core;

/// A leased block with the metadata that another node needs to store it.
#[derive(Debug)]
pub struct BlockCopy {
    /// The bytes.
    pub lease: Lease,
    /// Metadata for the put on the other node, with the remaining retention.
    pub meta: PutMeta,
    /// True if the block is durable here.
    pub durable: bool,
}

/// The value of a block compared with others, as far as this store knows it. A greater rank is worth more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct EvictionRank {
    /// The current priority.
    pub priority: Priority,
    /// Time of the last use in milliseconds, on the store's own clock.
    pub used_ms: u64,
}

/// Where the bytes of a copy come from.
enum CopySource {
    Host(Lease, CopyMetadata),
    Nvme(SingleFlight, CopyMetadata),
    Missing,
}

#[derive(Clone, Copy)]
struct CopyMetadata {
    retention: Retention,
    depth: u32,
    durable: bool,
}

/// Leases a block for another node; `None` if it cannot be read.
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
            CopySource::Host(lease, metadata) => return Ok(Some(metadata.copy(lease))),
            CopySource::Nvme(SingleFlight::Follower(reading), _) => {
                wait_for_read(core, reading, deadline).await?;
            }
            CopySource::Nvme(SingleFlight::Leader(record, ended), metadata) => {
                let _read_guard = ReadGuard::new(core, id, ended);
                match read_record(core, &record, Promotion::IfAwaited, deadline, deadline).await? {
                    Some(GetOutcome::Hit(lease)) => return Ok(Some(metadata.copy(lease))),
                    Some(GetOutcome::Miss(_)) => return Ok(None),
                    None => {}
                }
            }
        }
    }
}

/// Removes a block from the arena at once if it is durable on NVMe and not leased. Returns true if it was
/// removed.
pub(super) fn evict_from_arena(core: &Core, id: &BlockId) -> bool {
    let mut evictor = core.host_evictor.lock();
    let shard = core.index.shard(id);
    let Some(handle) = shard.find(id) else { return false };
    let is_stored = matches!(shard.entry(handle).nvme(), NvmeReplica::Stored(_));
    if !is_stored || shard.host(handle).is_none_or(|host| host.is_leased()) {
        return false;
    }
    let now_us = core.clock.now_us();
    let reason =
        EvictionReason::of_eviction(shard.entry(handle), LocalTier::Host, EvictionGoal::Space, true, now_us);
    // A concurrent `enqueue_host` of the block finds that the index no longer names it.
    let block = core.unpublish_host(&mut evictor, shard, handle, reason);
    drop(evictor);
    drop(block);
    core.arena.notify_waiters();
    true
}

/// The eviction rank of a block; `None` if no tier holds it. Does not count as a use.
pub(super) fn eviction_rank(core: &Core, id: &BlockId) -> Option<EvictionRank> {
    let now_us = core.clock.now_us();
    let shard = core.index.shard(id);
    let entry = shard.get(id)?;
    let used_ms = entry.used_at.begin_us() / 1_000;
    Some(EvictionRank { priority: remaining_retention(&entry.retention(), now_us).priority, used_ms })
}

impl CopyMetadata {
    fn of(entry: &IndexEntry, now_us: u64) -> Self {
        Self {
            retention: remaining_retention(&entry.retention(), now_us),
            depth: u32::from(entry.depth()),
            durable: matches!(entry.nvme(), NvmeReplica::Stored(_)),
        }
    }

    fn copy(self, lease: Lease) -> BlockCopy {
        let meta = PutMeta { crc32: lease.crc32(), retention: self.retention, depth: self.depth };
        BlockCopy { lease, meta, durable: self.durable }
    }
}

fn find_source(core: &Core, id: &BlockId) -> CopySource {
    let now_us = core.clock.now_us();
    let mut shard = core.index.shard(id);
    let Some(handle) = shard.find(id) else { return CopySource::Missing };
    let metadata = CopyMetadata::of(shard.entry(handle), now_us);
    if let Some(host) = shard.host(handle) {
        return CopySource::Host(Lease::new(host, Tier::Host), metadata);
    }
    start_or_join_read(&mut shard, id, Urgency::Background)
        .map_or(CopySource::Missing, |read| CopySource::Nvme(read, metadata))
}

/// The remaining retention. After its end, a block has the default retention.
fn remaining_retention(retention: &BlockRetention, now_us: u64) -> Retention {
    match retention.expires_at_us {
        None => Retention { priority: retention.priority, duration_ms: None },
        Some(at_us) if at_us > now_us => {
            Retention { priority: retention.priority, duration_ms: Some((at_us - now_us).div_ceil(1_000)) }
        }
        Some(_) => Retention::default(),
    }
}
