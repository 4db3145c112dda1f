//! Retentions that were set after the blocks were put. They apply on every node.
//!
//! A node sends a retention to its store when the retention is set, when the store receives the block, and when the
//! store starts. The group keeps each retention until it expires. If the table is full, the group drops the oldest
//! retention of the namespace that has the most; the stores have received that retention long before. A namespace
//! therefore never loses a retention to a namespace that has more of them (INV-TENANT).

use std::collections::{BTreeMap, BTreeSet};

use hearth_proto::{BlockId, Fingerprint, NamespaceId, Priority, Retention, limits, v1};
use rustc_hash::FxHashMap;
use v1::RefusalReason;

use super::ExpiryQueue;
use crate::state::BlockMap;
use crate::state::command::unpack_keys;
use crate::state::outcome::{done, refused};
use crate::state::record::{RecordError, RecordKey};

/// Largest number of retentions in one directory group. Beyond it the oldest ones are dropped.
pub(in crate::state) const RETENTIONS_MAX: usize = 131_072;
/// Largest number of expired retentions that one command removes. The next command continues.
pub(in crate::state) const RETENTION_SWEEP_MAX: usize = 4_096;
/// Longest duration of a retention that expires.
pub(in crate::state) const RETENTION_MS_MAX: u64 = 366 * 24 * 3_600_000;

const _: () = assert!(limits::CHAIN_BLOCKS_MAX <= RETENTIONS_MAX);

/// Size of a record: number, expiry and priority.
const RECORD_BYTES: usize = 17;

#[derive(Clone, Copy, Debug)]
struct RetentionRecord {
    /// Orders the retentions by age: it grows with each retention that is set.
    number: u64,
    priority: Priority,
    /// Replicated time at which the retention expires; zero means never.
    expires_at_ms: u64,
}

/// The retentions of a group.
#[derive(Debug, Default)]
pub(crate) struct Retentions {
    by_block: BlockMap<RetentionRecord>,
    /// Derived from `by_block`, because reports identify blocks by fingerprint.
    by_fingerprint: FxHashMap<Fingerprint, BlockId>,
    by_number: BTreeMap<u64, BlockId>,
    expiry_queue: ExpiryQueue<BlockId>,
    /// The numbers of the retentions of each namespace that has any.
    by_namespace: BTreeMap<NamespaceId, BTreeSet<u64>>,
    /// Blocks with a retention that was set, or that a node has stored, since the last call of `take_changed`.
    changed_blocks: Vec<BlockId>,
}

impl Retentions {
    /// The retention of a block at `now_ms`; `None` if it has none or if that has expired.
    pub(crate) fn find(&self, id: &BlockId, now_ms: u64) -> Option<Retention> {
        let retention = self.by_block.get(id)?;
        let duration_ms = match retention.expires_at_ms {
            0 => None,
            at_ms if at_ms <= now_ms => return None,
            at_ms => Some(at_ms - now_ms),
        };
        Some(Retention { priority: retention.priority, duration_ms })
    }

    /// Like [`Self::find`], as a command that sets the retention for its remaining duration.
    pub(crate) fn find_as_command(&self, id: &BlockId, now_ms: u64) -> Option<v1::SetRetention> {
        self.find(id, now_ms).map(|retention| v1::SetRetention {
            namespace_id: id.namespace.0,
            keys: id.key.0.to_vec().into(),
            priority: retention.priority.value().into(),
            duration_ms: retention.duration_ms.unwrap_or(0),
        })
    }

    /// Has the retention of a block sent to the stores again, if the block has one.
    pub(super) fn mark_changed(&mut self, fingerprint: &Fingerprint) {
        self.changed_blocks.extend(self.by_fingerprint.get(fingerprint));
    }

    /// Every block with a retention.
    pub(crate) fn blocks(&self) -> impl Iterator<Item = &BlockId> {
        self.by_block.keys()
    }

    /// When the next retention expires.
    pub(super) fn next_expiry_ms(&self) -> Option<u64> {
        self.expiry_queue.next_expiry_ms()
    }

    pub(in crate::state) fn take_changed(&mut self) -> Vec<BlockId> {
        std::mem::take(&mut self.changed_blocks)
    }

    /// Removes expired retentions, up to [`RETENTION_SWEEP_MAX`] of them.
    pub(super) fn expire(&mut self, now_ms: u64) {
        for _ in 0..RETENTION_SWEEP_MAX {
            let Some(id) = self.expiry_queue.next_expired(now_ms) else { return };
            self.remove(&id);
        }
    }

    pub(super) fn set(
        &mut self,
        now_ms: u64,
        set: &v1::SetRetention,
        mut next_number: impl FnMut() -> u64,
    ) -> v1::Outcome {
        let priority = u8::try_from(set.priority).ok().and_then(|priority| Priority::new(priority).ok());
        let keys = unpack_keys(&set.keys).filter(|keys| !keys.is_empty());
        let (Some(priority), Some(keys)) = (priority, keys) else {
            let blocks = limits::CHAIN_BLOCKS_MAX;
            let detail = format!("a retention has a priority of 0 to 100 and names 1 to {blocks} blocks");
            return refused(RefusalReason::Malformed, detail);
        };
        if set.duration_ms > RETENTION_MS_MAX {
            let limit = RETENTION_MS_MAX;
            let detail =
                format!("a retention lasts up to {limit} ms, not {}; 0 is without end", set.duration_ms);
            return refused(RefusalReason::Malformed, detail);
        }
        let expires_at_ms = match set.duration_ms {
            0 => 0,
            duration_ms => now_ms.saturating_add(duration_ms),
        };
        for key in keys {
            let id = BlockId { namespace: NamespaceId(set.namespace_id), key };
            self.remove(&id);
            if self.by_block.len() >= RETENTIONS_MAX
                && let Some(dropped) = self.next_dropped(id.namespace)
            {
                self.remove(&dropped);
            }
            self.insert(id, RetentionRecord { number: next_number(), priority, expires_at_ms });
            self.changed_blocks.push(id);
        }
        done(true)
    }

    /// The retention that a full group drops for a new one of `namespace`.
    fn next_dropped(&self, namespace: NamespaceId) -> Option<BlockId> {
        let (_, numbers) =
            self.by_namespace.iter().max_by_key(|(id, numbers)| (numbers.len(), **id == namespace))?;
        self.by_number.get(numbers.first()?).copied()
    }

    fn insert(&mut self, id: BlockId, retention: RetentionRecord) {
        self.by_fingerprint.insert(Fingerprint::of(&id), id);
        self.by_number.insert(retention.number, id);
        self.by_namespace.entry(id.namespace).or_default().insert(retention.number);
        if retention.expires_at_ms != 0 {
            self.expiry_queue.insert(retention.expires_at_ms, id);
        }
        self.by_block.insert(id, retention);
    }

    fn remove(&mut self, id: &BlockId) {
        let Some(retention) = self.by_block.remove(id) else { return };
        self.by_fingerprint.remove(&Fingerprint::of(id));
        self.by_number.remove(&retention.number);
        if let Some(numbers) = self.by_namespace.get_mut(&id.namespace) {
            numbers.remove(&retention.number);
            if numbers.is_empty() {
                self.by_namespace.remove(&id.namespace);
            }
        }
        self.expiry_queue.remove(retention.expires_at_ms, *id);
    }

    pub(super) fn read_record(&self, id: &BlockId, out: &mut Vec<u8>) -> bool {
        let Some(retention) = self.by_block.get(id) else { return false };
        out.extend_from_slice(&retention.number.to_le_bytes());
        out.extend_from_slice(&retention.expires_at_ms.to_le_bytes());
        out.push(retention.priority.value());
        true
    }

    pub(super) fn restore(&mut self, id: BlockId, value: &[u8]) -> Result<(), RecordError> {
        let damaged = || RecordError("the record of a retention has the wrong length or exists twice");
        let record: &[u8; RECORD_BYTES] = value.try_into().map_err(|_| damaged())?;
        let ([number, expires_at], [priority]) = record.as_chunks::<8>() else { return Err(damaged()) };
        let retention = RetentionRecord {
            number: u64::from_le_bytes(*number),
            priority: Priority::new(*priority)
                .map_err(|_| RecordError("a retention has an invalid priority"))?,
            expires_at_ms: u64::from_le_bytes(*expires_at),
        };
        if self.by_block.contains_key(&id) || self.by_number.contains_key(&retention.number) {
            return Err(damaged());
        }
        self.insert(id, retention);
        Ok(())
    }

    pub(super) fn record_keys(&self) -> impl Iterator<Item = RecordKey> {
        self.by_block.keys().map(|id| RecordKey::Retention(*id))
    }
}
