//! Retentions for blocks that are not stored yet.
//!
//! A retention stays here until its block appears on some node, or until it ends. The table never drops one for space: it
//! refuses further ones, so that the client knows.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Duration;

use hearth_proto::{BlockId, NamespaceId, Retention};
use tokio::time::Instant;

/// Number of awaited blocks, of about 100 bytes each: those of 500 prompts with 128,000 tokens and eight parts.
const AWAITED_MAX: usize = 1 << 21;
/// Longest wait for a block, whatever the duration of its retention. No engine takes longer to store a prompt.
const WAIT_MAX: Duration = Duration::from_secs(3_600);

#[derive(Default)]
pub(super) struct AwaitedRetentions {
    by_id: BTreeMap<BlockId, AwaitedRetention>,
    counts: BTreeMap<NamespaceId, usize>,
    /// The last block of the previous batch.
    cursor: Option<BlockId>,
}

#[derive(Clone, Copy)]
struct AwaitedRetention {
    retention: Retention,
    set_at: Instant,
}

impl AwaitedRetentions {
    /// Adds or replaces a retention. Returns false if its namespace has used up its share.
    pub(super) fn insert(&mut self, id: BlockId, retention: Retention, now: Instant) -> bool {
        if let Some(known) = self.by_id.get_mut(&id) {
            // As in the store: several clients retain a shared prefix, and each relies on its own duration.
            let is_longer = known.remaining(now).is_some_and(|remaining| {
                remaining.priority == retention.priority
                    && retention.duration_ms.is_some()
                    && remaining.duration_ms > retention.duration_ms
            });
            if !is_longer {
                *known = AwaitedRetention { retention, set_at: now };
            }
            return true;
        }
        // A namespace may take as much as stays free, so that some space always remains for the others (INV-TENANT).
        let count = self.counts.entry(id.namespace).or_default();
        if *count >= AWAITED_MAX - self.by_id.len() {
            return false;
        }
        *count += 1;
        self.by_id.insert(id, AwaitedRetention { retention, set_at: now });
        true
    }

    /// What remains of the retention for a block.
    pub(super) fn find(&self, id: &BlockId, now: Instant) -> Option<Retention> {
        self.by_id.get(id)?.remaining(now)
    }

    pub(super) fn remove(&mut self, id: &BlockId) {
        if self.by_id.remove(id).is_some() {
            *self.counts.get_mut(&id.namespace).expect("each entry counts for its namespace") -= 1;
        }
    }

    /// Returns the next blocks to look for, in turn, and removes the retentions among them that have ended.
    pub(super) fn next_batch(&mut self, count_max: usize, now: Instant) -> Vec<BlockId> {
        let after = self.cursor.map_or(Bound::Unbounded, Bound::Excluded);
        let ids: Vec<BlockId> =
            self.by_id.range((after, Bound::Unbounded)).map(|(id, _)| *id).take(count_max).collect();
        self.cursor = if ids.len() == count_max { ids.last().copied() } else { None };
        let (awaited, ended): (Vec<BlockId>, Vec<BlockId>) =
            ids.iter().partition(|id| self.find(id, now).is_some());
        for id in &ended {
            self.remove(id);
        }
        awaited
    }
}

impl AwaitedRetention {
    fn remaining(&self, now: Instant) -> Option<Retention> {
        let waited = now.saturating_duration_since(self.set_at);
        if waited >= WAIT_MAX {
            return None;
        }
        let Some(duration_ms) = self.retention.duration_ms else { return Some(self.retention) };
        let remaining_ms = duration_ms.checked_sub(waited.as_millis() as u64)?;
        Some(Retention { duration_ms: Some(remaining_ms), ..self.retention })
    }
}

#[cfg(test)]
mod tests {
    use hearth_proto::{BlockKey, Priority};

    use super::*;

    fn id(namespace: u32, number: usize) -> BlockId {
        let mut key = [0; 32];
        key[..8].copy_from_slice(&(number as u64).to_be_bytes());
        BlockId { namespace: NamespaceId(namespace), key: BlockKey(key) }
    }

    fn for_ms(duration_ms: u64) -> Retention {
        Retention { priority: Priority::MAX, duration_ms: Some(duration_ms) }
    }

    #[test]
    fn a_retention_counts_from_when_it_was_set_and_is_not_shortened() {
        let mut awaited = AwaitedRetentions::default();
        let start = Instant::now();
        awaited.insert(id(0, 1), for_ms(5_000), start);
        awaited.insert(id(0, 1), for_ms(1_000), start);
        assert_eq!(awaited.find(&id(0, 1), start + Duration::from_secs(2)), Some(for_ms(3_000)));
        assert_eq!(awaited.next_batch(10, start + Duration::from_secs(6)), []);
        assert!(awaited.by_id.is_empty(), "INV-LEAK");
    }

    #[test]
    fn a_full_table_refuses_one_namespace_and_forgets_nothing() {
        let mut awaited = AwaitedRetentions::default();
        let now = Instant::now();
        let mut count = 0;
        while awaited.insert(id(1, count), for_ms(5_000), now) {
            count += 1;
        }
        assert_eq!(count, AWAITED_MAX / 2);
        assert!(awaited.insert(id(2, 0), for_ms(5_000), now), "INV-TENANT");
        assert!(awaited.find(&id(1, 0), now).is_some());
        assert_eq!(awaited.next_batch(count, now).len(), count);
        assert_eq!(awaited.next_batch(count, now), [id(2, 0)]);
    }
}
