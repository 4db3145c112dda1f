//! Eviction rank comparison between blocks on different nodes.

use std::cmp::Reverse;

use hearth_proto::v1::{BlockRank, EvictionQueue};

/// A block is clearly older than another if it has been idle longer by this percentage. A lower value moves more bytes,
/// and a higher one lets the ages at which nodes evict differ more.
const OLDER_PERCENT: u64 = 25;
/// The smallest difference of idle times that counts. Ranks are rounded to 66 ms, and age during a call.
const OLDER_MS_MIN: u64 = 500;

/// Whether `victim`, the block that another node evicts next, is clearly less valuable than `block`. Only then is it worth
/// moving `block` to that node in place of `victim`.
pub fn is_clearly_below(victim: &BlockRank, block: &BlockRank) -> bool {
    // Fair shares, priority and demotion take precedence over age, as they do within one store.
    if class(victim) != class(block) {
        return class(victim) < class(block);
    }

    // The classes are equal, so both blocks are demoted or neither is. A demoted block is not worth a transfer.
    if block.queue() == EvictionQueue::Demoted {
        return false;
    }
    let margin_ms = (block.idle_ms / 100 * OLDER_PERCENT).max(OLDER_MS_MIN);
    victim.idle_ms > block.idle_ms.saturating_add(margin_ms)
}

/// Whether one large cache would evict `block` before `victim`, the block that a full node evicts next. That node
/// refuses such a block.
pub fn is_outranked(block: &BlockRank, victim: &BlockRank) -> bool {
    eviction_order(block) < eviction_order(victim)
}

/// The key that sorts the next victims of several nodes, the least valuable first. The fields are compared in their order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EvictionOrder {
    class: EvictionClass,
    idle_ms: Reverse<u64>,
}

/// The eviction rank fields that take precedence over age. A block in a lower class is evicted first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct EvictionClass {
    is_protected: bool,
    priority: u32,
    is_above_demoted: bool,
}

pub(crate) fn eviction_order(rank: &BlockRank) -> EvictionOrder {
    EvictionOrder { class: class(rank), idle_ms: Reverse(rank.idle_ms) }
}

fn class(rank: &BlockRank) -> EvictionClass {
    EvictionClass {
        is_protected: rank.is_protected,
        priority: rank.priority,
        is_above_demoted: rank.queue() != EvictionQueue::Demoted,
    }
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
    fn a_protected_block_outranks_every_other() {
        let protected = BlockRank { is_protected: true, ..idle(900) };
        let raised = BlockRank { priority: 100, ..idle(1) };
        assert!(is_outranked(&raised, &protected) && !is_outranked(&protected, &raised));
        assert!(is_clearly_below(&raised, &protected) && !is_clearly_below(&protected, &raised));
    }

    #[test]
    fn a_full_node_refuses_what_it_would_evict_first() {
        for (block, victim, expected) in [
            (idle(101), idle(100), true),
            (idle(100), idle(100), false),
            (BlockRank { priority: 36, ..idle(900) }, idle(100), false),
            (BlockRank { priority: 34, ..idle(1) }, idle(100), true),
            (BlockRank { queue: EvictionQueue::Demoted.into(), ..idle(1) }, idle(100), true),
        ] {
            assert_eq!(is_outranked(&block, &victim), expected, "{block:?} against {victim:?}");
        }
    }
}
