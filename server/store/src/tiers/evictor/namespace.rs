//! One namespace's blocks in a tier, and the namespace's position in the eviction order.

use std::cmp::Reverse;

use hearth_proto::NamespaceId;

use super::shares::Shares;
use super::{EVICTIONS_MAX, EvictableBlocks};
use crate::eviction::{
    BlockValue, EntryHandle, EvictionQueues, PriorityLevel, QueueKind, QueuePosition, QueuedBlock, Tick,
};
use crate::index::LockMode;

/// The blocks of one namespace in a tier.
pub(super) struct EvictableNamespace {
    id: NamespaceId,
    pub(super) queues: EvictionQueues<EntryHandle>,
    pub(super) charged_bytes: u64,
    /// The part of `charged_bytes` with a priority above the default.
    pub(super) raised_bytes: u64,
    /// `None` is unlimited.
    pub(super) quota_bytes: Option<u64>,
    pub(super) bound: EvictionBound,
    /// The time from which `bound` may be too high, because a retention or the namespace's protection expires.
    pub(super) bound_expires_at_us: Option<u64>,
}

/// A namespace's position in the eviction order. The namespace with the lowest bound evicts first.
///
/// The position is a lower bound, because a use only makes a block more valuable, and any other change resets the bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum EvictionBound {
    /// The namespace has changed, so its queues must be read again.
    Unknown,
    /// The namespace exceeds its quota, and its next victim has this value.
    OverQuota(BlockValue),
    /// The next victim of the namespace has this value.
    Unprotected(BlockValue),
    /// The namespace is below its share and has no dead block. If only such namespaces can evict, the largest one does.
    Protected { pool_bytes: Reverse<u64> },
    /// No block could be evicted at this time.
    Busy { at_us: u64 },
    /// The namespace has only a quota.
    Empty,
}

impl EvictableNamespace {
    pub(super) fn new(id: NamespaceId) -> Self {
        Self {
            id,
            queues: EvictionQueues::default(),
            charged_bytes: 0,
            raised_bytes: 0,
            quota_bytes: None,
            bound: EvictionBound::Unknown,
            bound_expires_at_us: None,
        }
    }

    /// Returns the block that the namespace would evict next, and updates the namespace's eviction bound.
    pub(super) fn find_victim(
        &mut self,
        shares: &Shares,
        now_us: u64,
        blocks: &impl EvictableBlocks,
    ) -> Option<EntryHandle> {
        self.expire(now_us, blocks);
        self.bound_expires_at_us = self.queues.next_expiry_us();
        let victim = self.queues.next(Tick::from_us(now_us), blocks);
        let Some(value) = victim.and_then(|victim| blocks.value(victim, LockMode::Wait)) else {
            self.bound = if self.charged_bytes == 0 {
                EvictionBound::Empty
            } else {
                EvictionBound::Busy { at_us: now_us }
            };
            return None;
        };

        if self.exceeds_quota() {
            self.bound = EvictionBound::OverQuota(value);
        } else if let Some(until_us) = self.protected_until_us(shares, now_us, blocks) {
            self.bound = EvictionBound::Protected {
                pool_bytes: Reverse(shares.pool_bytes(self.id, self.charged_bytes)),
            };
            self.bound_expires_at_us = Some(self.bound_expires_at_us.unwrap_or(u64::MAX).min(until_us));
        } else {
            self.bound = EvictionBound::Unprotected(value);
        }
        victim
    }

    /// If the namespace is below its share and has no dead block, returns the time at which its oldest block dies. A block
    /// with a raised priority is live until that priority expires.
    pub(super) fn protected_until_us(
        &mut self,
        shares: &Shares,
        now_us: u64,
        blocks: &impl EvictableBlocks,
    ) -> Option<u64> {
        if !shares.is_below(self.id, self.charged_bytes) {
            return None;
        }
        let oldest = self.queues.oldest_unraised(Tick::from_us(now_us), blocks);
        let until_us =
            oldest.iter().map(|state| state.queue_position.live_until_us()).min().unwrap_or(u64::MAX);
        (now_us < until_us).then_some(until_us)
    }

    /// True if the namespace has blocks or a quota.
    pub(super) fn is_needed(&self) -> bool {
        self.charged_bytes > 0 || self.quota_bytes.is_some()
    }

    pub(super) fn exceeds_quota(&self) -> bool {
        self.quota_bytes.is_some_and(|quota_bytes| self.charged_bytes > quota_bytes)
    }

    pub(super) fn insert(&mut self, block: EntryHandle, queued: &QueuedBlock) {
        self.bound = EvictionBound::Unknown;
        self.charged_bytes += u64::from(queued.charged_bytes);
        if queued.priority.level.is_raised() {
            self.raised_bytes += u64::from(queued.charged_bytes);
        }
        self.queues.insert(block, queued.priority, queued.queue_position, queued.depth);
    }

    pub(super) fn remove(&mut self, block: EntryHandle, queued: &QueuedBlock) {
        self.bound = EvictionBound::Unknown;
        self.charged_bytes -= u64::from(queued.charged_bytes);
        if queued.priority.level.is_raised() {
            self.raised_bytes -= u64::from(queued.charged_bytes);
        }
        self.queues.remove(block, queued.priority, queued.queue_position);
    }

    /// Removes this namespace's expired retentions. Their blocks get the default priority. A block that already had the
    /// default priority is demoted, because it is no longer needed.
    pub(super) fn expire(&mut self, now_us: u64, blocks: &impl EvictableBlocks) {
        while let Some(block) = self.queues.next_expired(now_us) {
            let before = blocks.queued(block);
            self.remove(block, &before);
            // If a use has renewed the retention, the block is requeued with its later expiry.
            blocks.refresh_priority(block);
            if before.priority.level == PriorityLevel::DEFAULT {
                let queued_at = blocks.state(block).used_at;
                blocks.set_queue_position(block, QueuePosition { queue: QueueKind::Demoted, queued_at });
            }
            self.insert(block, &blocks.queued(block));
        }
    }

    /// Drops raised priorities from the least valuable blocks until the remaining blocks fit in `budget_bytes`. Handles at
    /// most [`EVICTIONS_MAX`] blocks.
    pub(super) fn limit_raised(&mut self, budget_bytes: u64, now_us: u64, blocks: &impl EvictableBlocks) {
        let lowest_raised = PriorityLevel::DEFAULT.next();
        for _ in 0..EVICTIONS_MAX {
            if self.raised_bytes <= budget_bytes {
                return;
            }
            let Some(block) = self.queues.next_from(lowest_raised, Tick::from_us(now_us), blocks) else {
                return;
            };
            self.remove(block, &blocks.queued(block));
            blocks.end_raised_priority(block);
            self.insert(block, &blocks.queued(block));
        }
    }
}
