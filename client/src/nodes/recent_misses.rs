//! The blocks that recent lookups have missed, and the space that the responding node has reported.
//!
//! An engine puts the blocks that it has just missed, so a second lookup before that put would rarely find anything. Pure:
//! time is passed in.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use hearth_proto::limits::CHAIN_BLOCKS_MAX;
use hearth_proto::{BlockKey, NodeId};

/// How long a miss can replace a put's lookup. It covers a long prompt's prefill. A longer time would give other engines more
/// time to store another version of the block.
const MISS_AGE_MAX: Duration = Duration::from_secs(30);
/// Keys in each of the two generations: several maximum-length chains, in under 2 MiB. A forgotten miss only costs a lookup.
const GENERATION_KEYS_MAX: usize = 4 * CHAIN_BLOCKS_MAX;

/// What the lookups of a client have shown about its next puts.
#[derive(Default)]
pub(crate) struct RecentMisses {
    /// The time of each miss. When this map is full, it replaces `older`.
    newer: HashMap<BlockKey, Instant>,
    older: HashMap<BlockKey, Instant>,
    /// The node that served the latest lookup.
    node: Option<NodeId>,
    /// Payload bytes that `node` takes without an overflow, less the puts since that lookup.
    space_bytes: u64,
}

impl RecentMisses {
    /// Records that a lookup has found no replica of a block.
    pub(crate) fn insert(&mut self, key: BlockKey, now: Instant) {
        // Dropping the older generation as a whole bounds the memory, without a search for the oldest miss.
        if self.newer.len() >= GENERATION_KEYS_MAX {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(key, now);
    }

    /// Forgets the miss of a block. Returns when the block was last missed; `None` if no miss is remembered.
    pub(crate) fn remove(&mut self, key: &BlockKey) -> Option<Instant> {
        let older_miss = self.older.remove(key);
        let newer_miss = self.newer.remove(key);
        newer_miss.or(older_miss)
    }

    /// Records how many new payload bytes `node` has space for, replacing the previous report from any node.
    pub(crate) fn set_space(&mut self, node: NodeId, space_bytes: u64) {
        self.node = Some(node);
        self.space_bytes = space_bytes;
    }

    /// Records that a put of `put_bytes` to `node` is starting: forgets the misses for `keys`, and subtracts the bytes from
    /// the known space. Returns true if the put needs no lookup, because all its blocks were just missed and fit on that
    /// node.
    pub(crate) fn begin_put(
        &mut self,
        keys: &[BlockKey],
        put_bytes: u64,
        node: NodeId,
        now: Instant,
    ) -> bool {
        let mut missed_count = 0;
        for key in keys {
            let missed_at = self.remove(key);
            if missed_at.is_some_and(|at| now.duration_since(at) <= MISS_AGE_MAX) {
                missed_count += 1;
            }
        }

        let has_space = self.node == Some(node) && put_bytes <= self.space_bytes;
        self.space_bytes = self.space_bytes.saturating_sub(put_bytes);
        has_space && missed_count == keys.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: NodeId = NodeId(1);

    fn key(number: usize) -> BlockKey {
        let mut key = BlockKey([0; 32]);
        key.0[..8].copy_from_slice(&(number as u64).to_le_bytes());
        key
    }

    /// Returns the state after the first `count` keys were missed on a node with space for 100 bytes.
    fn missed(count: usize, now: Instant) -> RecentMisses {
        let mut misses = RecentMisses::default();
        for number in 0..count {
            misses.insert(key(number), now);
        }
        misses.set_space(OWN, 100);
        misses
    }

    #[test]
    fn only_recently_missed_blocks_that_fit_on_the_answering_node_need_no_lookup() {
        let now = Instant::now();
        assert!(missed(2, now).begin_put(&[key(0), key(1)], 100, OWN, now + MISS_AGE_MAX));
        assert!(!missed(2, now).begin_put(&[key(1), key(2)], 100, OWN, now), "one block was not missed");
        assert!(!missed(2, now).begin_put(&[key(0)], 101, OWN, now), "too large");
        assert!(!missed(2, now).begin_put(&[key(0)], 1, NodeId(2), now), "the space of that node is unknown");
        assert!(!missed(2, now).begin_put(&[key(0)], 1, OWN, now + 2 * MISS_AGE_MAX), "too old");
    }

    #[test]
    fn a_put_uses_up_its_misses_and_its_space() {
        let now = Instant::now();
        let mut misses = missed(2, now);
        assert!(misses.begin_put(&[key(0)], 60, OWN, now));
        assert!(!misses.begin_put(&[key(0)], 1, OWN, now));
        assert!(!misses.begin_put(&[key(1)], 60, OWN, now));
    }

    #[test]
    fn the_oldest_misses_are_forgotten() {
        let now = Instant::now();
        let mut misses = missed(2 * GENERATION_KEYS_MAX + 1, now);
        assert_eq!(misses.remove(&key(GENERATION_KEYS_MAX - 1)), None);
        assert_eq!(misses.remove(&key(GENERATION_KEYS_MAX)), Some(now));
    }
}
