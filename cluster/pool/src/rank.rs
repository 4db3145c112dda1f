//! Comparison of blocks on different nodes, and the answer to an offer.

use std::cmp::Reverse;

use hearth_proto::v1::{BlockRank, EvictionQueue};

use crate::planted_bugs::PlantedBug;

/// A block is clearly older than another if it has been idle longer by this percentage. A lower value moves more bytes,
/// and a higher one lets the ages at which nodes evict differ more.
const OLDER_PERCENT: u64 = 25;
/// The smallest difference of idle times that counts. Ranks are rounded to 66 ms, and age during a call.
const OLDER_MS_MIN: u64 = 500;

/// Whether it is worth a transfer to evict the block `victim` on one node instead of `block` on another.
///
/// Priorities and demotion decide as within one store. A store evicts from probation only while that queue
/// exceeds its share, so a victim on probation yields to every protected block, and a protected victim only to younger
/// blocks.
pub fn is_clearly_below(victim: &BlockRank, block: &BlockRank) -> bool {
    if PlantedBug::EqualRanksMove.is_on() {
        return true;
    }
    if class(victim) != class(block) {
        return class(victim) < class(block);
    }
    let margin_ms = (block.idle_ms / 100 * OLDER_PERCENT).max(OLDER_MS_MIN);
    match (victim.queue(), block.queue()) {
        (EvictionQueue::Demoted, _) => false,
        (EvictionQueue::Probation, EvictionQueue::Protected) => true,
        _ => victim.idle_ms > block.idle_ms.saturating_add(margin_ms),
    }
}

/// Sorts the next victims of several nodes, the least valuable first.
pub(crate) fn eviction_order(rank: &BlockRank) -> impl Ord + use<> {
    (class(rank), Reverse(rank.idle_ms))
}

/// The parts of a rank that take precedence over any age.
fn class(rank: &BlockRank) -> (u32, bool) {
    (rank.priority, rank.queue() != EvictionQueue::Demoted)
}

/// Returns how many of the `offered` blocks a node accepts, counted from the first. Each has to fit into `free_bytes`, or
/// into the space of the node's next `victims` if those are clearly less valuable. Blocks are given as bytes and rank.
pub fn accept_blocks(
    offered: impl IntoIterator<Item = (u64, BlockRank)>,
    mut free_bytes: u64,
    victims: impl IntoIterator<Item = (u64, BlockRank)>,
) -> usize {
    let mut victims = victims.into_iter();
    let fits = |(bytes, rank): &(u64, BlockRank)| {
        while free_bytes < *bytes {
            match victims.next() {
                Some((bytes, victim)) if is_clearly_below(&victim, rank) => free_bytes += bytes,
                _ => return false,
            }
        }
        free_bytes -= bytes;
        true
    };
    offered.into_iter().take_while(fits).count()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn idle(seconds: u64) -> BlockRank {
        BlockRank { priority: 35, idle_ms: seconds * 1_000, ..BlockRank::default() }
    }

    #[test]
    fn priorities_and_demotion_precede_the_age() {
        let in_queue = |queue: EvictionQueue, seconds| BlockRank { queue: queue.into(), ..idle(seconds) };
        for (victim, block, is_below) in [
            (idle(200), idle(100), true),
            (idle(110), idle(100), false),
            (idle(u64::MAX / 1_000), idle(u64::MAX / 1_000), false),
            (BlockRank { priority: 34, ..idle(1) }, idle(100), true),
            (BlockRank { priority: 36, ..idle(900) }, idle(100), false),
            (in_queue(EvictionQueue::Demoted, 1), idle(100), true),
            (in_queue(EvictionQueue::Demoted, 900), in_queue(EvictionQueue::Demoted, 1), false),
            (idle(900), in_queue(EvictionQueue::Demoted, 1), false),
        ] {
            assert_eq!(is_clearly_below(&victim, &block), is_below, "{victim:?} for {block:?}");
        }
    }

    #[test]
    fn blocks_are_accepted_into_free_space_and_that_of_older_ones() {
        let offered = || [(10, idle(100)); 6];
        assert_eq!(accept_blocks(offered(), 25, []), 2);
        let victims = [(5, idle(400)), (20, idle(300)), (99, idle(101))];
        assert_eq!(accept_blocks(offered(), 25, victims), 5);
        assert_eq!(accept_blocks(offered(), 0, [(99, idle(101))]), 0);
    }
}
