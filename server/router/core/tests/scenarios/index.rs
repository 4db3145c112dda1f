//! Scenarios for the index: members add, remove, clear and copy blocks during lookups.

use shuttle::thread::scope;

use super::index_oracle::CheckedIndex;

/// Blocks with consecutive numbers.
fn blocks(range: std::ops::Range<u8>) -> Vec<u8> {
    range.collect()
}

/// Runs are replaced and split, while another member always holds their first blocks.
pub(super) fn runs_are_split() {
    let (index, chain) = (CheckedIndex::new(), blocks(0..10));
    index.add(0, &chain, 0);
    index.add(1, &chain, 0);
    index.add(2, &chain[..4], 0);
    scope(|threads| {
        threads.spawn(|| {
            // The blocks behind the middle move to a new run, and the middle is added again in a run of its own.
            index.remove(0, &chain[3..7]);
            index.add(0, &chain[..7], 3);
        });
        threads.spawn(|| {
            index.remove(1, &chain[4..8]);
            index.remove(1, &chain);
        });
        threads.spawn(|| {
            for _ in 0..2 {
                index.check_find(&chain);
            }
        });
    });
    index.check_final_state(&[&chain]);
}

/// Two members append different blocks to the same chain.
pub(super) fn chains_branch() {
    let trunk = blocks(0..4);
    let chains = [[&trunk[..], &blocks(10..14)].concat(), [&trunk[..], &blocks(20..24)].concat()];
    let index = CheckedIndex::new();
    index.add(2, &trunk, 0);
    scope(|threads| {
        threads.spawn(|| {
            index.add(0, &chains[0], 0);
            index.remove(0, &chains[0][2..6]);
        });
        threads.spawn(|| {
            index.add(1, &chains[1], 0);
            index.remove(1, &chains[1]);
        });
        threads.spawn(|| {
            for chain in &chains {
                index.check_find(chain);
            }
        });
    });
    index.check_final_state(&[&chains[0], &chains[1], &trunk]);
}

/// All members add the same new blocks at once.
pub(super) fn one_chain_is_added_by_all() {
    let (index, chain) = (CheckedIndex::new(), blocks(0..10));
    scope(|threads| {
        threads.spawn(|| index.add(0, &chain, 0));
        threads.spawn(|| index.add(1, &chain[..6], 0));
        threads.spawn(|| {
            index.add(2, &chain, 2);
            index.check_find(&chain);
            index.add(2, &chain[..2], 0);
        });
    });
    index.check_final_state(&[&chain]);
}

/// A member that holds separate intervals of a run adds the blocks between them.
pub(super) fn intervals_are_merged() {
    let (index, chain) = (CheckedIndex::new(), blocks(0..8));
    index.add(0, &chain, 0);
    for member in [1, 2] {
        index.add(member, &chain, 6);
        index.add(member, &chain[..4], 0);
    }
    scope(|threads| {
        for member in [1, 2] {
            let (index, chain) = (&index, &chain);
            threads.spawn(move || {
                index.add(member, &chain[..6], 4);
                index.remove(member, &chain[5..6]);
            });
        }
        threads.spawn(|| {
            for _ in 0..3 {
                index.check_find(&chain);
            }
        });
    });
    index.check_final_state(&[&chain]);
}

/// Removing the middle of runs moves the blocks behind it, while their member is being cleared.
pub(super) fn cleared_while_blocks_move() {
    let (index, chains) = (CheckedIndex::new(), [blocks(0..8), blocks(20..28)]);
    for chain in &chains {
        index.add(0, chain, 0);
        index.add(1, chain, 0);
        index.remove(1, &chain[2..5]);
    }
    scope(|threads| {
        threads.spawn(|| {
            for chain in &chains {
                index.remove(0, &chain[2..5]);
            }
        });
        threads.spawn(|| {
            assert_eq!(index.clear(1), 10);
            index.assert_holds(1, &[]);
        });
        threads.spawn(|| index.check_find(&chains[1]));
    });
    index.check_final_state(&[&chains[0], &chains[1]]);
}

/// Removing the middle of runs moves the blocks behind it, while their member is being copied.
pub(super) fn copied_while_blocks_move() {
    let (index, chains) = (CheckedIndex::new(), [blocks(0..8), blocks(20..28)]);
    for chain in &chains {
        index.add(0, chain, 0);
        index.add(1, chain, 0);
        index.remove(1, &chain[2..5]);
    }
    let ends: Vec<u8> = chains.iter().flat_map(|chain| [&chain[..2], &chain[5..]].concat()).collect();
    scope(|threads| {
        threads.spawn(|| {
            for chain in &chains {
                index.remove(0, &chain[2..5]);
            }
        });
        threads.spawn(|| {
            assert_eq!(index.copy(1, 3), 10);
            index.assert_holds(3, &ends);
        });
        threads.spawn(|| index.check_find(&chains[1]));
    });
    index.assert_holds(1, &ends);
    index.check_final_state(&[&chains[0], &chains[1]]);
}

/// Runs are evicted while blocks are added. Lookups never find more blocks than a member holds.
pub(super) fn runs_are_evicted() {
    let chains = [blocks(0..6), blocks(10..16), blocks(20..26)];
    let index = CheckedIndex::new();
    scope(|threads| {
        threads.spawn(|| {
            index.add(0, &chains[0], 0);
            index.evict_one();
            index.add(0, &chains[1], 0);
            index.remove(0, &chains[0][3..]);
        });
        threads.spawn(|| {
            index.add(1, &chains[1], 0);
            index.add(1, &chains[2], 0);
            index.evict_one();
        });
        threads.spawn(|| {
            for chain in &chains {
                index.check_find_with_eviction(chain);
            }
        });
    });
    let stats = index.index.stats();
    assert!(stats.evicted_runs > 0, "{stats:?}");
    for member in 0..2 {
        index.clear(member);
    }
    index.assert_empty();
}
