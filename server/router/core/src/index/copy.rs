//! Member copying. A member that represents several tiers starts as a copy of another member.

use std::collections::BTreeSet;

use crossbeam_epoch::Guard;

use super::sweep::SweepAction;
use super::table::BATCH;
use super::{LocatedBlock, Member, PrefixIndex};

impl PrefixIndex {
    /// Adds all blocks of `from` to `to`. Returns the number of blocks that `to` did not hold before.
    ///
    /// Concurrent changes by other members do not affect the copy. Blocks that `from` adds or removes during the call may or
    /// may not be copied. The call visits all runs.
    pub fn copy(&self, from: Member, to: Member) -> usize {
        self.sweep(from, SweepAction::Copy(to), |locked| locked.copy_member(from, to))
    }

    /// Adds to member `to` each block in `blocks` that member `from` holds. The blocks may be in any order. Returns the
    /// number of blocks that `to` did not hold before.
    pub fn copy_blocks(&self, from: Member, to: Member, blocks: &[u64]) -> usize {
        let guard = &crossbeam_epoch::pin();
        let mut copied = 0;
        for hash in blocks {
            if self.copy_block(from, to, *hash, guard) {
                copied += 1;
            }
        }
        copied
    }

    /// Sorts `blocks` by their run and their position in that run. `hash` returns the hash of an element. Removing many
    /// blocks is cheaper in this order, because neighbours are removed under one lock of their run.
    pub(crate) fn sort_by_location<T>(&self, blocks: &mut [T], hash: impl Fn(&T) -> u64) {
        let guard = &crossbeam_epoch::pin();
        blocks.sort_by_cached_key(|block| self.locate(hash(block), guard).map(|located| located.location));
    }

    /// Returns whether a member holds a block.
    pub fn holds(&self, member: Member, hash: u64) -> bool {
        let guard = &crossbeam_epoch::pin();
        let Some(LocatedBlock { location, body, .. }) = self.locate(hash, guard) else { return false };
        body.intervals().any(|interval| interval.has_member(member) && interval.has_block(location.offset))
    }

    /// Returns the members that hold at least one of the blocks. Each block costs a lookup in the table.
    pub(crate) fn holders_of_any(&self, blocks: &[u64]) -> BTreeSet<Member> {
        let guard = &crossbeam_epoch::pin();
        let mut holders = BTreeSet::new();
        for batch in blocks.chunks(BATCH) {
            self.prefetch_blocks(batch, guard);
            for LocatedBlock { location, body, .. } in
                batch.iter().filter_map(|hash| self.locate(*hash, guard))
            {
                for interval in body.intervals().filter(|interval| interval.has_block(location.offset)) {
                    holders.extend(interval.members.iter());
                }
            }
        }
        holders
    }

    /// Adds the block with this hash to member `to` if member `from` holds it. Returns whether `to` has gained the
    /// block.
    fn copy_block(&self, from: Member, to: Member, hash: u64, guard: &Guard) -> bool {
        while let Some(LocatedBlock { location, body, .. }) = self.locate(hash, guard) {
            let mut is_in_source = false;
            let mut is_in_target = false;
            for interval in body.intervals().filter(|interval| interval.has_block(location.offset)) {
                is_in_source |= interval.has_member(from);
                is_in_target |= interval.has_member(to);
            }
            if !is_in_source || is_in_target {
                return false;
            }

            let copied = self.change_run(location.run, guard, |locked| {
                locked.body_with_block(location.offset, hash)?;
                locked.add_interval(to, location.offset..location.offset + 1)
            });
            // `None` means that the block has moved: look it up again.
            if let Some(copied) = copied {
                return copied > 0;
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::super::PrefixMatches;
    use super::*;

    const SEED: [u64; 2] = [11, 13];

    proptest! {
        #![proptest_config(ProptestConfig { cases: if cfg!(miri) { 4 } else { 256 }, ..ProptestConfig::default() })]

        #[test]
        fn a_copy_holds_the_blocks_of_both_members(
            added in prop::collection::vec((0..3_u16, 0..120_u64, 1..60_u64), 0..20),
            removed in prop::collection::vec((0..3_u16, 0..200_u64), 0..120),
            only in prop::option::of(prop::collection::vec(0..220_u64, 0..60)),
        ) {
            let index = PrefixIndex::new(SEED);
            let mut held = [const { BTreeSet::<u64>::new() }; 3];
            for (member, from, len) in added {
                let blocks: Vec<u64> = (from + 1..=from + len).collect();
                index.add(Member(member), (from > 0).then_some(from), &blocks).unwrap();
                held[usize::from(member)].extend(blocks);
            }
            for (member, block) in removed {
                index.remove(Member(member), &[block]);
                held[usize::from(member)].remove(&block);
            }
            let [from, to, _] = held.clone();
            let wanted: Vec<u64> = match &only {
                Some(only) => only.iter().copied().filter(|block| from.contains(block)).collect(),
                None => from.iter().copied().collect(),
            };
            held[1].extend(wanted);
            let copied = match &only {
                Some(only) => index.copy_blocks(Member(0), Member(1), only),
                None => index.copy(Member(0), Member(1)),
            };
            prop_assert_eq!(copied, held[1].len() - to.len());
            let chain: Vec<u64> = (1..=200).collect();
            let mut matches = PrefixMatches::new(3);
            index.find(&chain, &mut matches);
            for (member, held) in (0..).map(Member).zip(&held) {
                for block in 0..220 {
                    prop_assert_eq!(index.holds(member, block), held.contains(&block));
                }
                let prefix = chain.iter().take_while(|block| held.contains(block)).count();
                prop_assert_eq!(matches.prefix_len(member) as usize, prefix);
                prop_assert_eq!(index.clear(member), held.len());
            }
            prop_assert_eq!(index.stats().runs, 0);
        }
    }
}
