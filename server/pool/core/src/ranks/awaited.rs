//! Retentions for blocks that are not stored yet.
//!
//! A retention stays here until its block appears on some node, or until the retention expires. A full table never drops a
//! retention: it rejects new ones, so that the client sees the failure.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Duration;

use hearth_proto::{BlockId, BlockKey, NamespaceId, Priority, Retention};
use tokio::time::Instant;

/// Maximum awaited blocks, at about 100 bytes each. This covers 500 prompts with 128,000 tokens and eight parts.
const AWAITED_MAX: usize = 1 << 21;
/// Longest wait for a block, whatever the duration of its retention. No engine takes longer to store a prompt.
const WAIT_MAX: Duration = Duration::from_secs(3_600);

/// The retentions that wait for their blocks.
#[derive(Default)]
pub(super) struct AwaitedRetentions {
    /// Only operators create namespaces, so entries are not removed.
    namespaces: BTreeMap<NamespaceId, AwaitedOfNamespace>,
    /// Number of retentions in all namespaces.
    count: usize,
}

#[derive(Default)]
struct AwaitedOfNamespace {
    by_key: BTreeMap<BlockKey, AwaitedRetention>,
    /// The last block of the previous batch.
    cursor: Option<BlockKey>,
}

#[derive(Clone, Copy)]
struct AwaitedRetention {
    retention: Retention,
    set_at: Instant,
}

impl AwaitedRetentions {
    /// Stores the retention for a block that has not appeared yet. It replaces an earlier retention, unless the earlier one
    /// has the same priority and expires later. Returns false, and stores nothing, if the namespace has used up its share of
    /// the table.
    pub(super) fn insert(&mut self, id: BlockId, retention: Retention, now: Instant) -> bool {
        let by_key = &mut self.namespaces.entry(id.namespace).or_default().by_key;
        if let Some(earlier) = by_key.get_mut(&id.key) {
            // As in the store: several clients retain a shared prefix, and each relies on its own duration.
            if !earlier.outlasts(retention, now) {
                *earlier = AwaitedRetention { retention, set_at: now };
            }
            return true;
        }

        // A namespace may have only as many entries as are still free, so that space always remains for the other
        // namespaces (INV-TENANT).
        let free_count = AWAITED_MAX - self.count;
        if by_key.len() >= free_count {
            return false;
        }
        by_key.insert(id.key, AwaitedRetention { retention, set_at: now });
        self.count += 1;
        true
    }

    /// Returns the retention that is waiting for a block, with its remaining duration, or `None` if there is none or it has
    /// expired.
    pub(super) fn find(&self, id: &BlockId, now: Instant) -> Option<Retention> {
        self.namespaces.get(&id.namespace)?.by_key.get(&id.key)?.remaining(now)
    }

    pub(super) fn remove(&mut self, id: &BlockId) {
        let Some(namespace) = self.namespaces.get_mut(&id.namespace) else { return };
        if namespace.by_key.remove(&id.key).is_some() {
            self.count -= 1;
        }
    }

    /// Removes the retention of a block if it was set before `time`. A retention that has replaced it since stays.
    pub(super) fn remove_if_set_before(&mut self, id: &BlockId, time: Instant) {
        let Some(namespace) = self.namespaces.get(&id.namespace) else { return };
        if namespace.by_key.get(&id.key).is_some_and(|awaited| awaited.set_at < time) {
            self.remove(id);
        }
    }

    /// Returns up to `count_max` awaited blocks that the caller should look up in the directory. Successive calls cycle
    /// through all awaited blocks, and remove expired retentions. Each namespace gets an equal share of the batch
    /// (INV-TENANT).
    pub(super) fn next_batch(&mut self, count_max: usize, now: Instant) -> Vec<BlockId> {
        let waiting_count = self.namespaces.values().filter(|awaited| !awaited.by_key.is_empty()).count();
        let share = count_max / waiting_count.max(1);
        let mut ids = Vec::new();
        for (&namespace, awaited) in &mut self.namespaces {
            ids.extend(awaited.next_keys(share).into_iter().map(|key| BlockId { namespace, key }));
        }

        let (awaited, ended): (Vec<BlockId>, Vec<BlockId>) =
            ids.iter().partition(|id| self.find(id, now).is_some());
        for id in &ended {
            self.remove(id);
        }
        awaited
    }
}

impl AwaitedOfNamespace {
    /// Returns the keys after the cursor, and advances it. After the last key, the next call wraps around to the first key.
    fn next_keys(&mut self, count_max: usize) -> Vec<BlockKey> {
        let start = self.cursor.map_or(Bound::Unbounded, Bound::Excluded);
        let following = self.by_key.range((start, Bound::Unbounded));
        let keys: Vec<BlockKey> = following.map(|(key, _)| *key).take(count_max).collect();
        self.cursor = if keys.len() == count_max { keys.last().copied() } else { None };
        keys
    }
}

impl AwaitedRetention {
    /// Whether this retention expires later than `other`, whose duration starts `now`. Returns false if `other` has a higher
    /// priority or cancels a raised one, or if either retention never expires.
    fn outlasts(&self, other: Retention, now: Instant) -> bool {
        let Some(remaining) = self.remaining(now) else { return false };
        match (remaining.duration_ms, other.duration_ms) {
            (Some(remaining_ms), Some(other_ms)) => {
                let is_weaker_promise =
                    Priority::DEFAULT < other.priority && other.priority < remaining.priority;
                (remaining.priority == other.priority || is_weaker_promise) && remaining_ms > other_ms
            }
            _ => false,
        }
    }

    /// Returns the retention with its remaining duration, or `None` if it has expired or has waited too long.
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
        assert_eq!(awaited.count, 0, "INV-LEAK");
    }

    #[test]
    fn a_retention_that_is_replaced_while_it_is_forwarded_keeps_waiting() {
        let mut awaited = AwaitedRetentions::default();
        let start = Instant::now();
        awaited.insert(id(0, 1), for_ms(5_000), start);
        awaited.insert(id(0, 2), for_ms(5_000), start);

        let read_at = start + Duration::from_secs(1);
        awaited.insert(id(0, 2), for_ms(9_000), read_at);
        awaited.remove_if_set_before(&id(0, 1), read_at);
        awaited.remove_if_set_before(&id(0, 2), read_at);
        assert_eq!(awaited.find(&id(0, 1), read_at), None);
        assert_eq!(awaited.find(&id(0, 2), read_at), Some(for_ms(9_000)));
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
        assert_eq!(awaited.next_batch(4, now), [id(1, 0), id(1, 1), id(2, 0)]);
        assert_eq!(awaited.next_batch(4, now), [id(1, 2), id(1, 3), id(2, 0)], "INV-TENANT");
    }
}
