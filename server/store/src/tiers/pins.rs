//! Pins: blocks that must stay on the node until a given time.
//!
//! A pin keeps the NVMe replica, or the arena replica until there is one on NVMe. A pin ends when it expires, when the block
//! is removed or found damaged, or when the process exits. A caller that guarantees pins across restarts must persist them
//! itself and pin the blocks again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hearth_proto::{BlockId, NamespaceId};

use super::Core;
use crate::error::PinError;
use crate::index::{IndexEntry, NvmeReplica};

/// Maximum part of a tier that may be pinned, in thousandths.
const PINNED_PERMILLE_MAX: u64 = 500;

/// A store's pins. Every pin change is made under the block's shard lock, together with the flag in the index entry.
#[derive(Default)]
pub(crate) struct Pins {
    by_id: BTreeMap<BlockId, Pin>,
    /// Each pin's expiry time in microseconds, with its block.
    by_end: BTreeSet<(u64, BlockId)>,
    bytes: PinnedBytes,
    /// Pinned bytes of each namespace that has any. A block in both tiers counts once.
    by_namespace: BTreeMap<NamespaceId, u64>,
}

#[derive(Clone, Copy)]
struct Pin {
    until_us: u64,
    bytes: PinnedBytes,
}

/// Bytes that pins hold in each tier. Each block counts with the length of its payload, but with at least one sector.
#[derive(Clone, Copy, Default)]
struct PinnedBytes {
    host: u64,
    nvme: u64,
}

impl PinnedBytes {
    /// Returns the bytes with which a pin of this block counts against the limit of each tier.
    fn of(entry: &IndexEntry) -> Self {
        let block_bytes = u64::from(entry.charged_bytes());
        match entry.nvme() {
            NvmeReplica::Absent => Self { host: block_bytes, nvme: 0 },
            // A pending block counts in both tiers, because it stays in the arena until it is written.
            NvmeReplica::Pending => Self { host: block_bytes, nvme: block_bytes },
            NvmeReplica::Stored(_) | NvmeReplica::Hidden(_) => Self { host: 0, nvme: block_bytes },
        }
    }
}

impl Pin {
    /// The size of the block, counted once even if the pin holds it in both tiers.
    fn block_bytes(&self) -> u64 {
        self.bytes.host.max(self.bytes.nvme)
    }
}

impl Pins {
    /// Returns the pinned bytes of both tiers together. A block whose write is pending counts in both.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.host + self.bytes.nvme
    }

    /// The earliest pin expiry time.
    pub(crate) fn next_expiry_us(&self) -> Option<u64> {
        self.by_end.first().map(|(until_us, _)| *until_us)
    }

    /// Removes the pin of a block. Returns false if there was none.
    pub(crate) fn remove(&mut self, id: &BlockId) -> bool {
        let Some(pin) = self.by_id.remove(id) else { return false };
        self.by_end.remove(&(pin.until_us, *id));
        self.bytes.host -= pin.bytes.host;
        self.bytes.nvme -= pin.bytes.nvme;
        if let Some(bytes) = self.by_namespace.get_mut(&id.namespace) {
            *bytes -= pin.block_bytes();
            if *bytes == 0 {
                self.by_namespace.remove(&id.namespace);
            }
        }
        true
    }

    /// Adds a pin, or replaces the block's existing pin. Fails without a change if the pinned bytes would exceed the
    /// namespace's `quota_bytes` or a tier's `limit`.
    fn insert(
        &mut self,
        id: BlockId,
        pin: Pin,
        limit: PinnedBytes,
        quota_bytes: u64,
    ) -> Result<(), PinError> {
        // The limits apply without the block's previous pin, which this one replaces.
        let previous = self.by_id.get(&id);
        let namespace_bytes = self.by_namespace.get(&id.namespace).copied().unwrap_or(0);
        let pinned_bytes = namespace_bytes - previous.map_or(0, Pin::block_bytes);
        if pinned_bytes + pin.block_bytes() > quota_bytes {
            return Err(PinError::QuotaReached { namespace: id.namespace, pinned_bytes, quota_bytes });
        }
        let previous_bytes = previous.map(|previous| previous.bytes).unwrap_or_default();
        check_tier_limit(self.bytes.host - previous_bytes.host, pin.bytes.host, limit.host)?;
        check_tier_limit(self.bytes.nvme - previous_bytes.nvme, pin.bytes.nvme, limit.nvme)?;

        self.remove(&id);
        self.by_id.insert(id, pin);
        self.by_end.insert((pin.until_us, id));
        self.bytes.host += pin.bytes.host;
        self.bytes.nvme += pin.bytes.nvme;
        *self.by_namespace.entry(id.namespace).or_default() += pin.block_bytes();
        Ok(())
    }

    /// Stops counting a pinned block against the arena limit. The caller has made the block durable on NVMe, so the pin no
    /// longer keeps it in the arena.
    pub(crate) fn leave_arena(&mut self, id: &BlockId) {
        let Some(pin) = self.by_id.get_mut(id) else { return };
        // A pin that does not count on NVMe stays counted in the arena.
        if pin.bytes.nvme > 0 {
            self.bytes.host -= pin.bytes.host;
            pin.bytes.host = 0;
        }
    }

    /// The block whose pin expires first, if that time has passed.
    fn first_expired(&self, now_us: u64) -> Option<BlockId> {
        let &(until_us, id) = self.by_end.first()?;
        if until_us <= now_us { Some(id) } else { None }
    }

    /// Removes the pin of a block if its time has passed. Returns whether it has removed a pin.
    fn remove_if_expired(&mut self, id: &BlockId, now_us: u64) -> bool {
        let is_expired = self.by_id.get(id).is_some_and(|pin| pin.until_us <= now_us);
        if is_expired {
            self.remove(id);
        }
        is_expired
    }
}

impl Core {
    /// Releases expired pins. The caller holds no lock.
    pub(crate) fn expire_pins(&self, now_us: u64) {
        loop {
            // The lock of the pins is released before `expire_pin`, which must first lock the eviction queues and the
            // block's shard, and then locks the pins again.
            let expired = self.pins.lock().first_expired(now_us);
            let Some(id) = expired else { return };
            self.expire_pin(&id, now_us);
        }
    }

    /// Releases a block's pin and makes the block evictable again, unless another call has extended the pin meanwhile.
    fn expire_pin(&self, id: &BlockId, now_us: u64) {
        let changed = self.update_and_requeue(id, |entry| {
            let was_removed = self.pins.lock().remove_if_expired(id, now_us);
            if was_removed {
                entry.set_pinned(false);
            }
            was_removed
        });
        if changed.is_some() {
            return;
        }

        // The closure does not run for a block that is no longer stored. Its pin is removed here, or `expire_pins` would find
        // that pin again forever. The shard stays locked, so that the block is not stored and pinned in between.
        let shard = self.index.shard(id);
        if shard.find(id).is_none() {
            self.pins.lock().remove_if_expired(id, now_us);
        }
    }

    /// Protects a stored block from eviction for `duration`. A second pin replaces the first pin's expiry. `quota_bytes`
    /// limits the pinned bytes in the block's namespace.
    pub(crate) fn pin(&self, id: &BlockId, duration: Duration, quota_bytes: u64) -> Result<(), PinError> {
        let now_us = self.clock.now_us();
        self.expire_pins(now_us);

        let limit = self.pinned_bytes_max();
        let duration_us = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        let until_us = now_us.saturating_add(duration_us);
        let mut outcome = Err(PinError::NotStored);
        self.update_and_requeue(id, |entry| {
            let bytes = PinnedBytes::of(entry);
            outcome = self.pins.lock().insert(*id, Pin { until_us, bytes }, limit, quota_bytes);
            if outcome.is_ok() {
                entry.set_pinned(true);
            }
            outcome.is_ok()
        });
        outcome
    }

    /// The bytes that may be pinned in each tier.
    fn pinned_bytes_max(&self) -> PinnedBytes {
        let mut host_bytes = self.arena.len_bytes();
        let mut nvme_bytes = 0;
        if let Some(nvme) = &self.nvme {
            // Durable puts may occupy another half of the arena.
            host_bytes /= 2;
            nvme_bytes = nvme.volume.capacity_bytes();
        }
        PinnedBytes {
            host: host_bytes / 1_000 * PINNED_PERMILLE_MAX,
            nvme: nvme_bytes / 1_000 * PINNED_PERMILLE_MAX,
        }
    }

    /// The pinned blocks, in no particular order. Some pins may have just expired.
    pub(crate) fn pinned(&self) -> Vec<BlockId> {
        self.pins.lock().by_id.keys().copied().collect()
    }

    /// Releases a pin. Returns false if the block was not pinned.
    pub(crate) fn unpin(&self, id: &BlockId) -> bool {
        let unpinned = self.update_and_requeue(id, |entry| {
            let was_pinned = self.pins.lock().remove(id);
            entry.set_pinned(false);
            was_pinned
        });
        unpinned.is_some()
    }
}

/// Refuses a pin that adds bytes to a tier beyond its limit.
fn check_tier_limit(pinned_bytes: u64, added_bytes: u64, limit_bytes: u64) -> Result<(), PinError> {
    if added_bytes > 0 && pinned_bytes + added_bytes > limit_bytes {
        return Err(PinError::LimitReached { pinned_bytes, limit_bytes });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use hearth_proto::BlockKey;

    use super::*;
    use crate::Store;

    #[test]
    fn the_expiry_of_a_removed_block_does_not_end_a_later_pin() {
        let store = Store::open_seeded(16, 0).unwrap();
        let core = store.core();
        let id = BlockId { namespace: NamespaceId(1), key: BlockKey([1; 32]) };
        // The expiry finds no block in the index, and then finds a pin that has not ended.
        let later_pin = Pin { until_us: 200, bytes: PinnedBytes::default() };
        core.pins.lock().insert(id, later_pin, PinnedBytes::default(), u64::MAX).unwrap();

        core.expire_pin(&id, 100);
        assert_eq!(core.pinned(), [id], "INV-PIN");
        core.expire_pin(&id, 200);
        assert_eq!(core.pinned(), [], "INV-LEAK");
    }
}
