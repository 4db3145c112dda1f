//! A block's index entry. It is packed because a store may hold hundreds of millions of entries.

use std::num::NonZeroU32;
use std::time::Duration;

use hearth_proto::v1::BlockRank;
use hearth_proto::{BlockId, BlockKey, Generation, NamespaceId, Priority};

use crate::eviction::{
    BlockRetention, EffectivePriority, PriorityLevel, QueueKind, QueuePosition, QueuedBlock, Tick,
};
use crate::sync::Clock;

/// The `sector` of an entry without a replica on NVMe.
const ABSENT: u64 = (1 << 40) - 1;
/// The `sector` of an entry whose replica on NVMe is being written.
const PENDING: u64 = ABSENT - 1;
/// Exclusive upper limit of the sector numbers that an index entry can hold: 4 PiB.
pub(crate) const SECTORS_MAX: u64 = PENDING;
/// The `host` of an entry without a block in the arena. A shard has fewer entries.
const NO_HOST: [u8; 3] = [u8::MAX; 3];
/// The `expires` value for a retention that never expires.
const NEVER: u32 = 0;
/// Unit of `expires`: a tenth of a second, with which 32 bits last for 13 years.
const EXPIRY_UNIT_US: u64 = 100_000;
/// Unit of `created`: a second.
const CREATION_UNIT_US: u64 = 1_000_000;

// The bits of `flags`.
const VERIFIED: u8 = 1;
const EXPIRED_IN_ARENA: u8 = 2;
const EXPIRED_ON_NVME: u8 = 4;
const PINNED: u8 = 8;
const STREAMED: u8 = 16;
const HIDDEN: u8 = 32;
const SNAPSHOT: u8 = 64;

/// One block. It has a replica in at least one tier, and all its replicas come from the same put.
///
/// The fields fill units of 4 bytes, so that there is no padding.
#[repr(C)]
pub(crate) struct IndexEntry {
    key: [u8; 32],
    namespace: u32,
    /// The lower and the upper half. A `u64` would align the entry to 8 bytes.
    generation: [u32; 2],
    /// The lower 32 bits of the NVMe replica's first sector, `ABSENT` or `PENDING`.
    sector_low: u32,
    /// Never zero, so that an empty `Option<IndexEntry>` needs no extra bytes.
    payload_len: NonZeroU32,
    crc32: u32,
    /// Index of the block among the shard's blocks in the arena.
    host: [u8; 3],
    sector_high: u8,
    /// Position in the eviction queues of the NVMe tier.
    queue_position: u32,
    pub(crate) used_at: Tick,
    /// The retention expiry, in units of `EXPIRY_UNIT_US` since the store opened, or `NEVER`.
    expires: u32,
    /// The time of the block's first put on any node, rounded down to units of `CREATION_UNIT_US`.
    created: u32,
    depth: u16,
    priority: u8,
    flags: u8,
}

const _: () = assert!(size_of::<Option<IndexEntry>>() <= 80);

/// The state of a block's replica on NVMe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NvmeReplica {
    /// There is none: no NVMe tier, not admitted, evicted there, or refused by the device.
    Absent,
    /// The block is waiting to be written, or is being written. Meanwhile it stays in the arena, unless the disk is far
    /// behind.
    Pending,
    /// The block is durable, and its record starts at this sector.
    Stored(u64),
    /// The record at this sector is on a drive that is out of service. It is neither reported nor in an eviction queue.
    Hidden(u64),
}

/// A tier in which a store keeps blocks. The faster tier comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LocalTier {
    /// The arena in DRAM.
    Host,
    /// The slabs on NVMe.
    Nvme,
}

impl From<LocalTier> for hearth_proto::Tier {
    fn from(tier: LocalTier) -> Self {
        match tier {
            LocalTier::Host => Self::Host,
            LocalTier::Nvme => Self::Nvme,
        }
    }
}

impl LocalTier {
    /// The flag that is set while the retention of the block counts as expired in this tier.
    const fn expired_bit(self) -> u8 {
        match self {
            Self::Host => EXPIRED_IN_ARENA,
            Self::Nvme => EXPIRED_ON_NVME,
        }
    }
}

/// A block version: the block id and its put generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BlockVersion {
    pub(crate) id: BlockId,
    pub(crate) generation: Generation,
}

/// The initial contents of an index entry.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NewBlock {
    pub(crate) id: BlockId,
    pub(crate) generation: Generation,
    pub(crate) payload_len: NonZeroU32,
    pub(crate) crc32: u32,
    pub(crate) nvme: NvmeReplica,
    pub(crate) retention: BlockRetention,
    /// The time of the block's first put on any node, on the store's clock.
    pub(crate) created_us: u64,
    pub(crate) used_at: Tick,
    /// Position in the eviction queues of the NVMe tier, if the block enters it.
    pub(crate) queue_position: QueuePosition,
    /// False for a replica of a previous run whose record was not read yet.
    pub(crate) verified: bool,
}

impl IndexEntry {
    pub(crate) fn new(block: &NewBlock) -> Self {
        let Generation(generation) = block.generation;
        let mut entry = Self {
            key: block.id.key.0,
            namespace: block.id.namespace.0,
            generation: [generation as u32, (generation >> 32) as u32],
            sector_low: 0,
            sector_high: 0,
            payload_len: block.payload_len,
            crc32: block.crc32,
            host: NO_HOST,
            queue_position: block.queue_position.to_bits(),
            used_at: block.used_at,
            expires: NEVER,
            created: (block.created_us / CREATION_UNIT_US) as u32,
            depth: 0,
            priority: 0,
            flags: if block.verified { VERIFIED } else { 0 },
        };
        entry.set_nvme(block.nvme);
        entry.set_retention(&block.retention);
        entry
    }

    pub(super) fn has_id(&self, id: &BlockId) -> bool {
        self.namespace == id.namespace.0 && self.key == id.key.0
    }

    pub(crate) fn id(&self) -> BlockId {
        BlockId { namespace: NamespaceId(self.namespace), key: BlockKey(self.key) }
    }

    pub(crate) fn version(&self) -> BlockVersion {
        BlockVersion { id: self.id(), generation: self.generation() }
    }

    /// Returns the values under which the block is filed in the eviction queues of `tier`, given its `queue_position`
    /// there. The evictor needs equal values to insert the block and to remove it again.
    pub(crate) fn queued(&self, tier: LocalTier, queue_position: QueuePosition) -> QueuedBlock {
        QueuedBlock {
            namespace: NamespaceId(self.namespace),
            charged_bytes: self.charged_bytes(),
            priority: self.effective_priority(tier),
            queue_position,
            depth: self.depth,
        }
    }

    /// Returns the block's eviction queue position in its last tier, which is NVMe if the block is written there.
    pub(crate) fn queue_position(&self) -> QueuePosition {
        QueuePosition::from_bits(self.queue_position)
    }

    /// Returns the queue and time that determine the block's eviction rank. The time is the last use, or the demotion time if
    /// the block has not been used since.
    pub(crate) fn last_use(&self) -> QueuePosition {
        let position = self.queue_position().after_use(self.used_at);
        if position.queue == QueueKind::Demoted {
            return position;
        }
        // A block that was busy when it was to be evicted is queued later than it was used.
        QueuePosition { queued_at: self.used_at, ..position }
    }

    /// Returns the block's eviction rank for other nodes. The rank holds an idle time and a remaining retention instead of
    /// timestamps, because each store has its own clock.
    pub(crate) fn rank(&self, now_us: u64) -> BlockRank {
        let QueuePosition { queue, queued_at } = self.last_use();
        let idle_ms = now_us.saturating_sub(queued_at.begin_us()) / 1_000;
        let age_ms = self.age(now_us).as_millis() as u64;
        BlockRank { age_ms, ..BlockRank::new(self.retention().remaining(now_us), queue.into(), idle_ms) }
    }

    /// The time of the block's first put on any node, on the store's clock.
    pub(crate) fn created_us(&self) -> u64 {
        u64::from(self.created) * CREATION_UNIT_US
    }

    /// The time since the block's first put on any node.
    pub(crate) fn age(&self, now_us: u64) -> Duration {
        Duration::from_micros(now_us.saturating_sub(self.created_us()))
    }

    /// Adopts another replica's first-put time, if that is earlier. Returns true if the entry has changed.
    pub(crate) fn merge_creation(&mut self, created_us: u64) -> bool {
        let created = (created_us / CREATION_UNIT_US) as u32;
        // Each node rounds down. Without the margin of one unit, two copies would make each other older with each exchange.
        let is_earlier = created + 1 < self.created;
        if is_earlier {
            self.created = created;
        }
        is_earlier
    }

    pub(crate) fn set_queue_position(&mut self, queue_position: QueuePosition) {
        self.queue_position = queue_position.to_bits();
    }

    pub(crate) fn generation(&self) -> Generation {
        let [low, high] = self.generation;
        Generation(u64::from(high) << 32 | u64::from(low))
    }

    /// Returns the size with which the block counts for quotas and pins: its payload, but at least one sector. So tiny
    /// blocks cannot fill a tier, the index or the directory within a small quota (INV-TENANT).
    pub(crate) fn charged_bytes(&self) -> u32 {
        self.payload_len().max(hearth_proto::limits::SECTOR_BYTES as u32)
    }

    pub(crate) fn payload_len(&self) -> u32 {
        self.payload_len.get()
    }

    pub(crate) fn crc32(&self) -> u32 {
        self.crc32
    }

    pub(crate) fn nvme(&self) -> NvmeReplica {
        match u64::from(self.sector_high) << 32 | u64::from(self.sector_low) {
            ABSENT => NvmeReplica::Absent,
            PENDING => NvmeReplica::Pending,
            sector if self.is_hidden() => NvmeReplica::Hidden(sector),
            sector => NvmeReplica::Stored(sector),
        }
    }

    pub(crate) fn set_nvme(&mut self, replica: NvmeReplica) {
        let sector = match replica {
            NvmeReplica::Absent => ABSENT,
            NvmeReplica::Pending => PENDING,
            NvmeReplica::Stored(sector) | NvmeReplica::Hidden(sector) => {
                assert!(sector < SECTORS_MAX, "sectors of a tier are below SECTORS_MAX");
                sector
            }
        };
        self.sector_low = sector as u32;
        self.sector_high = (sector >> 32) as u8;
        self.flags &= !HIDDEN;
        if let NvmeReplica::Hidden(_) = replica {
            self.flags |= HIDDEN;
        }
    }

    /// The first sector of the block's durable record, even if its drive is out of service.
    pub(crate) fn record_sector(&self) -> Option<u64> {
        match self.nvme() {
            NvmeReplica::Stored(sector) | NvmeReplica::Hidden(sector) => Some(sector),
            NvmeReplica::Absent | NvmeReplica::Pending => None,
        }
    }

    /// True if the block's record is on a drive that is out of service.
    pub(crate) fn is_hidden(&self) -> bool {
        self.flags & HIDDEN != 0
    }

    /// True if a get can find the block now.
    pub(crate) fn is_readable(&self) -> bool {
        self.is_in_arena() || self.is_on_nvme()
    }

    /// True if this process has received the block as an end-of-prompt snapshot.
    pub(crate) fn is_snapshot(&self) -> bool {
        self.flags & SNAPSHOT != 0
    }

    pub(crate) fn set_snapshot(&mut self) {
        self.flags |= SNAPSHOT;
    }

    /// True if the block is durable on NVMe.
    pub(crate) fn is_on_nvme(&self) -> bool {
        matches!(self.nvme(), NvmeReplica::Stored(_))
    }

    pub(crate) fn is_in_arena(&self) -> bool {
        self.host != NO_HOST
    }

    /// The index of the block among the shard's blocks in the arena.
    pub(super) fn host(&self) -> u32 {
        let [low, middle, high] = self.host;
        u32::from_le_bytes([low, middle, high, 0])
    }

    pub(super) fn set_host(&mut self, index: u32) {
        let [low, middle, high, _] = index.to_le_bytes();
        self.host = [low, middle, high];
    }

    /// Records that the block has left the arena, and resets [`IndexEntry::was_streamed`].
    pub(super) fn clear_host(&mut self) {
        self.host = NO_HOST;
        self.flags &= !STREAMED;
    }

    /// True if the block has no replica left.
    pub(crate) fn is_empty(&self) -> bool {
        !self.is_in_arena() && self.nvme() == NvmeReplica::Absent
    }

    /// True if this process has put the block or has checked its record. A block that was recovered from a previous run
    /// is unverified at first, because a crash may have left its entry stale.
    pub(crate) fn is_verified(&self) -> bool {
        self.flags & VERIFIED != 0
    }

    pub(crate) fn set_verified(&mut self) {
        self.flags |= VERIFIED;
    }

    /// True if a get has read the block from NVMe since the block last left the arena. A second read soon after then
    /// keeps the block in the arena.
    pub(crate) fn was_streamed(&self) -> bool {
        self.flags & STREAMED != 0
    }

    pub(crate) fn set_streamed(&mut self) {
        self.flags |= STREAMED;
    }

    /// The retention, with its expiry rounded up to a tenth of a second.
    pub(crate) fn retention(&self) -> BlockRetention {
        BlockRetention {
            priority: self.retention_priority(),
            expires_at_us: unpack_expiry(self.expires),
            depth: u32::from(self.depth),
        }
    }

    /// True if the block has this retention, as precisely as an entry can store it.
    pub(crate) fn has_retention(&self, retention: &BlockRetention) -> bool {
        self.retention_priority() == retention.priority
            && self.depth == retention.packed_depth()
            && self.expires == pack_expiry(retention.expires_at_us)
    }

    pub(crate) fn set_retention(&mut self, retention: &BlockRetention) {
        self.priority = retention.priority.value();
        self.depth = retention.packed_depth();
        self.expires = pack_expiry(retention.expires_at_us);
    }

    pub(crate) fn depth(&self) -> u16 {
        self.depth
    }

    fn retention_priority(&self) -> Priority {
        Priority::new(self.priority).expect("the entry was packed from a priority")
    }

    /// Returns the priority by which the block is queued for eviction in `tier`: that of its retention, or the default
    /// once the retention was marked as expired in that tier. On NVMe, a pinned block has a level above all priorities.
    pub(crate) fn effective_priority(&self, tier: LocalTier) -> EffectivePriority {
        if self.is_pinned() && tier == LocalTier::Nvme {
            return EffectivePriority { level: PriorityLevel::PINNED, until_us: None };
        }
        let has_expired = self.flags & tier.expired_bit() != 0;
        if has_expired {
            return EffectivePriority { level: PriorityLevel::DEFAULT, until_us: None };
        }
        EffectivePriority {
            level: PriorityLevel::of(self.retention_priority()),
            until_us: unpack_expiry(self.expires),
        }
    }

    /// True if the block must not leave its last tier.
    pub(crate) fn is_pinned(&self) -> bool {
        self.flags & PINNED != 0
    }

    pub(crate) fn set_pinned(&mut self, is_pinned: bool) {
        if is_pinned {
            self.flags |= PINNED;
        } else {
            self.flags &= !PINNED;
        }
    }

    /// Updates whether the retention counts as expired in `tier`, and returns the resulting priority. The caller does this
    /// before it inserts the block into that tier's eviction queues. Each tier has its own mark, because each tier's queues
    /// detect an expiry at a different time.
    ///
    /// A raised priority applies only in the store's `last_tier`, so that idle blocks cannot fill the memory above it.
    pub(crate) fn refresh_priority(
        &mut self,
        tier: LocalTier,
        last_tier: LocalTier,
        now_us: u64,
    ) -> EffectivePriority {
        let is_ignored = tier != last_tier && self.retention_priority() > Priority::DEFAULT;
        if is_ignored || self.retention().has_expired(now_us) {
            self.flags |= tier.expired_bit();
        } else {
            self.flags &= !tier.expired_bit();
        }
        self.effective_priority(tier)
    }

    /// Replaces a priority above the default by the default. The caller requeues the block in the last tier.
    pub(crate) fn end_raised_priority(&mut self) {
        if self.retention_priority() > Priority::DEFAULT {
            self.priority = Priority::DEFAULT.value();
            self.expires = NEVER;
        }
    }

    /// Advances the last use to `used_at`, unless it is already later. A raised priority's expiry advances by the same
    /// amount, so that a use restarts its duration.
    pub(crate) fn advance_use(&mut self, used_at: Tick, now_us: u64) {
        if used_at <= self.used_at {
            return;
        }
        if self.retention().is_promised_after(now_us) {
            // Each time is rounded instead of their difference, so that many uses add up to no error.
            let units = used_at.begin_us() / EXPIRY_UNIT_US - self.used_at.begin_us() / EXPIRY_UNIT_US;
            self.expires = self.expires.saturating_add(units as u32);
        }
        self.used_at = used_at;
    }

    /// Records a use by a request that started at `began_at`. Any use cancels a demotion, even if its request started
    /// earlier.
    pub(crate) fn record_use(&mut self, began_at: Tick, now_us: u64) {
        let position = self.queue_position();
        match position.queue {
            QueueKind::Demoted => self.advance_use(began_at.max(position.queued_at.next()), now_us),
            QueueKind::Normal => self.advance_use(began_at, now_us),
        }
    }
}

/// Converts a retention expiry time to an entry's `expires` value, rounding up.
fn pack_expiry(expires_at_us: Option<u64>) -> u32 {
    let Some(at_us) = expires_at_us else { return NEVER };
    let units = at_us.saturating_sub(Clock::OPENED_US).div_ceil(EXPIRY_UNIT_US);
    match u32::try_from(units) {
        // Zero would mean `NEVER`.
        Ok(units) => units.max(1),
        // An expiry more than 13 years away counts as never.
        Err(_) => NEVER,
    }
}

/// Converts an entry's `expires` value to the retention expiry time in microseconds, or `None` if the retention never
/// expires.
fn unpack_expiry(expires: u32) -> Option<u64> {
    if expires == NEVER {
        return None;
    }
    Some(Clock::OPENED_US + u64::from(expires) * EXPIRY_UNIT_US)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(retention: BlockRetention) -> NewBlock {
        NewBlock {
            id: BlockId { namespace: NamespaceId(7), key: BlockKey([9; 32]) },
            generation: Generation(0x0102_0304_0506_0708),
            payload_len: NonZeroU32::new(5).unwrap(),
            crc32: 6,
            nvme: NvmeReplica::Stored(SECTORS_MAX - 1),
            retention,
            created_us: 0,
            used_at: Tick::default(),
            queue_position: QueuePosition::from_bits(0),
            verified: false,
        }
    }

    #[test]
    fn an_entry_returns_its_fields() {
        let retention = BlockRetention {
            priority: Priority::MAX,
            expires_at_us: Some(Clock::OPENED_US + 5 * EXPIRY_UNIT_US),
            depth: 70_000,
        };
        let block = block(retention);
        let mut entry = IndexEntry::new(&block);
        assert_eq!((entry.id(), entry.generation(), entry.nvme()), (block.id, block.generation, block.nvme));
        assert_eq!(entry.retention(), BlockRetention { depth: 65_535, ..retention });
        assert!(!entry.is_verified() && !entry.is_in_arena() && !entry.is_empty());
        entry.set_nvme(NvmeReplica::Pending);
        assert_eq!(entry.nvme(), NvmeReplica::Pending);
        entry.set_nvme(NvmeReplica::Absent);
        assert!(entry.is_empty());
    }

    #[test]
    fn retention_priority_applies_until_it_expires() {
        let at_us = Clock::OPENED_US + EXPIRY_UNIT_US;
        let retention = BlockRetention { priority: Priority::MAX, expires_at_us: Some(at_us), depth: 0 };
        let mut entry = IndexEntry::new(&block(retention));
        let by_contract =
            EffectivePriority { level: PriorityLevel::of(Priority::MAX), until_us: Some(at_us) };
        let by_default = EffectivePriority { level: PriorityLevel::of(Priority::DEFAULT), until_us: None };
        assert_eq!(entry.refresh_priority(LocalTier::Nvme, LocalTier::Nvme, at_us - 1), by_contract);
        assert_eq!(entry.refresh_priority(LocalTier::Nvme, LocalTier::Nvme, at_us), by_default);
        assert_eq!(
            entry.effective_priority(LocalTier::Host),
            by_contract,
            "each tier checks the time separately"
        );
        assert_eq!(entry.refresh_priority(LocalTier::Host, LocalTier::Host, at_us - 1), by_contract);
        assert_eq!(entry.refresh_priority(LocalTier::Host, LocalTier::Nvme, at_us - 1), by_default);
    }
}
