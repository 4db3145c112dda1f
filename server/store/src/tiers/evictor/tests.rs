//! Tests of fair shares, on a model of one tier.

use std::ops::Range;

use hearth_proto::limits::{LIVE_BLOCK_MS, SECTOR_BYTES};
use hearth_proto::{Priority, Retention};

use super::*;
use crate::tiers::model::TierModel;

const CAPACITY_BLOCKS: u32 = 512;
const QUIET: NamespaceId = NamespaceId(1);
const FLOOD: NamespaceId = NamespaceId(2);
/// Time between two puts: more than a tick.
const PUT_INTERVAL_US: u64 = 100_000;

/// A tier whose blocks are numbered in the order of their puts.
struct SharedTier {
    model: TierModel,
    next_block: u32,
    now_us: u64,
    put_interval_us: u64,
}

impl SharedTier {
    fn new(capacity_blocks: u32) -> Self {
        Self {
            model: TierModel::new(capacity_blocks),
            next_block: 0,
            now_us: 0,
            put_interval_us: PUT_INTERVAL_US,
        }
    }

    /// Puts new blocks, and returns their numbers.
    fn put(&mut self, namespace: NamespaceId, count: u32) -> Range<u32> {
        self.put_with(namespace, count, Retention::default())
    }

    fn put_with(&mut self, namespace: NamespaceId, count: u32, retention: Retention) -> Range<u32> {
        let blocks = self.next_block..self.next_block + count;
        self.next_block = blocks.end;
        for block in blocks.clone() {
            self.now_us += self.put_interval_us;
            self.model.insert_in(namespace, block, 0, retention, self.now_us);
        }
        blocks
    }

    /// Returns those of `blocks` that are in the tier.
    fn kept(&self, blocks: Range<u32>) -> Vec<u32> {
        blocks.filter(|block| self.model.contains(*block)).collect()
    }
}

fn with_priority(priority: u8) -> Retention {
    Retention { priority: Priority::new(priority).unwrap(), duration_ms: None }
}

#[test]
fn a_flood_of_any_priority_leaves_a_namespace_below_its_share_alone() {
    for (quiet_priority, flood_priority) in [(35, 35), (35, 100), (20, 35), (90, 100)] {
        let mut tier = SharedTier::new(CAPACITY_BLOCKS);
        let quiet = tier.put_with(QUIET, 64, with_priority(quiet_priority));
        let flood = tier.put_with(FLOOD, 4 * CAPACITY_BLOCKS, with_priority(flood_priority));
        let kept = [tier.kept(quiet).len(), tier.kept(flood).len()];
        assert_eq!(kept, [64, 448], "INV-TENANT: priorities {quiet_priority} and {flood_priority}");
    }
}

#[test]
fn a_namespace_alone_uses_everything_and_keeps_the_newest_half_in_a_flood() {
    let mut tier = SharedTier::new(CAPACITY_BLOCKS);
    let first = tier.put(QUIET, 2 * CAPACITY_BLOCKS);
    assert_eq!(tier.kept(first.clone()), Vec::from_iter(512..1_024));

    tier.put(FLOOD, 4 * CAPACITY_BLOCKS);
    // The share is half of 31/32, and a namespace at its share loses one more block.
    assert_eq!(tier.kept(first), Vec::from_iter(1_024 - 247..1_024));
}

#[test]
fn the_share_that_small_namespaces_do_not_use_goes_to_the_others() {
    let mut tier = SharedTier::new(CAPACITY_BLOCKS);
    let quiet = tier.put(QUIET, 200);
    let small: Vec<Range<u32>> = (10..20).map(|id| tier.put(NamespaceId(id), 4)).collect();
    tier.put(FLOOD, 4 * CAPACITY_BLOCKS);
    assert_eq!(tier.kept(quiet).len(), 200, "an equal part of twelve namespaces would be 42 blocks");
    assert!(small.into_iter().all(|blocks| tier.kept(blocks).len() == 4));
}

#[test]
fn unused_blocks_hold_no_share_after_the_horizon() {
    let mut tier = SharedTier::new(CAPACITY_BLOCKS);
    let quiet = tier.put(QUIET, 64);
    tier.put(FLOOD, CAPACITY_BLOCKS);
    tier.now_us = LIVE_BLOCK_MS * 1_000 - 600 * PUT_INTERVAL_US;
    for block in 0..10 {
        tier.model.used(block, tier.now_us);
    }
    tier.put(FLOOD, CAPACITY_BLOCKS);
    assert_eq!(tier.kept(quiet.clone()).len(), 64);

    tier.put(FLOOD, CAPACITY_BLOCKS);
    assert_eq!(tier.kept(quiet), Vec::from_iter(0..10));
}

#[test]
fn demoted_and_expired_blocks_hold_no_share() {
    let mut tier = SharedTier::new(CAPACITY_BLOCKS);
    let live = tier.put(QUIET, 10);
    let demoted = tier.put(QUIET, 10);
    let expiring = tier.put_with(QUIET, 10, Retention { duration_ms: Some(100_000), ..Retention::default() });
    tier.put(FLOOD, CAPACITY_BLOCKS);
    for block in demoted.clone() {
        tier.model.demote(block);
    }
    tier.put(FLOOD, 10);
    assert_eq!([tier.kept(demoted).len(), tier.kept(expiring.clone()).len()], [0, 10]);

    tier.now_us += 100_000_000;
    tier.put(FLOOD, 10);
    assert_eq!([tier.kept(live).len(), tier.kept(expiring).len()], [10, 0]);
}

#[test]
fn a_young_block_of_a_low_priority_does_not_protect_dead_ones() {
    let mut tier = SharedTier::new(CAPACITY_BLOCKS);
    let dead = tier.put(QUIET, 64);
    tier.now_us += LIVE_BLOCK_MS * 1_000;
    tier.put_with(QUIET, 1, with_priority(20));
    tier.put(FLOOD, CAPACITY_BLOCKS);
    assert_eq!(tier.kept(dead).len(), 0);
}

#[test]
fn a_share_does_not_protect_blocks_beyond_a_quota() {
    let mut tier = SharedTier::new(CAPACITY_BLOCKS);
    let quiet = tier.put(QUIET, 64);
    tier.model.evictor.set_quotas(&BTreeMap::from([(QUIET, 16 * SECTOR_BYTES as u64)]));
    tier.put(FLOOD, 2 * CAPACITY_BLOCKS);
    assert_eq!(tier.kept(quiet), Vec::from_iter(48..64));
}

#[test]
fn blocks_on_other_nodes_count_for_a_share() {
    let mut tier = SharedTier::new(CAPACITY_BLOCKS);
    let quiet = tier.put(QUIET, 480);
    tier.model.evictor.set_remote_bytes(BTreeMap::from([(FLOOD, 1_024 * SECTOR_BYTES as u64)]));
    tier.put(FLOOD, 2 * CAPACITY_BLOCKS);
    assert_eq!(tier.kept(quiet.clone()).len(), 480);

    tier.model.evictor.set_remote_bytes(BTreeMap::new());
    tier.put(FLOOD, CAPACITY_BLOCKS);
    assert!(tier.kept(quiet).len() < 256, "without the other nodes, the namespace exceeds its share");
}

#[test]
fn a_tier_that_is_full_of_protected_blocks_evicts_those_of_the_largest_namespace() {
    let mut tier = SharedTier::new(CAPACITY_BLOCKS);
    let small = tier.put(NamespaceId(3), 112);
    let large = tier.put(QUIET, 400);
    tier.model.evictor.set_remote_bytes(BTreeMap::from([(FLOOD, u64::MAX)]));
    tier.put(NamespaceId(4), 10);
    assert_eq!([tier.kept(small).len(), tier.kept(large).len()], [112, 390]);
}

#[test]
fn an_eviction_visits_few_namespaces_even_among_a_thousand() {
    const EVICTIONS: u32 = 4_096;
    /// Three for the search, the removal and the insertion, and five as a part of the divisions. The last division may
    /// add two, because the measurement ends before its period does.
    const VISITS_MAX: u64 = 10;
    let visits_per_eviction = |count: u32| {
        // The first blocks must stay live until the end.
        let mut tier = SharedTier { put_interval_us: 10_000, ..SharedTier::new(4_096) };
        let ids = || (10..10 + count).map(NamespaceId);
        // As many namespaces again have only a quota.
        let quotas = (10..10 + 2 * count).map(|id| (NamespaceId(id), 1 << 30));
        tier.model.evictor.set_quotas(&quotas.collect());
        for id in ids() {
            tier.put(id, 1);
            tier.put_with(id, 1, with_priority(90));
        }
        tier.put_with(FLOOD, 4_096, with_priority(100));

        let visits_before = tier.model.evictor.visit_count;
        tier.put_with(FLOOD, EVICTIONS, with_priority(100));
        assert_eq!(tier.kept(0..2 * count).len(), 2 * count as usize, "INV-TENANT");
        (tier.model.evictor.visit_count - visits_before).div_ceil(EVICTIONS.into())
    };
    for count in [10, 1_000] {
        let visits = visits_per_eviction(count);
        assert!(visits <= VISITS_MAX, "{visits} visits with {count} namespaces");
    }
}
