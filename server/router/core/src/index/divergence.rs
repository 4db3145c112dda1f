//! Search for the point where a chain diverges from a run, for each run length that members hold.

use std::ops::Range;

use crate::sync::atomic::{AtomicU64, Ordering};

/// Hashes that are compared together, so that their cache misses overlap.
const PROBES: usize = 8;

/// The comparison of a run with a chain. It starts at a block that both contain, and counts positions from there.
pub(super) struct Divergence<'a> {
    /// Position of the first compared block in the whole chain.
    pub(super) chain_offset: usize,
    /// Slots for the hashes of the run. The first `len` of them are filled.
    pub(super) hashes: &'a [AtomicU64],
    /// Number of blocks in the run, from the first compared block on.
    pub(super) len: usize,
    /// The hashes of the chain, from the first compared block on.
    pub(super) chain: &'a [u64],
    /// True if members reported contradicting chains, so that a hash may not cover all blocks before it.
    pub(super) is_disputed: bool,
    /// The estimated minimum and maximum number of equal blocks.
    pub(super) expected_common: Range<usize>,
    /// The argument of the previous call of [`Self::common_blocks`]. Many members hold equal lengths, so its result
    /// is reused.
    pub(super) last_held: usize,
    /// The result of the previous call.
    pub(super) last_common: usize,
    /// Positions at which the chain may continue in another run.
    pub(super) pending: &'a mut PendingPositions,
}

impl Divergence<'_> {
    /// Returns how many blocks of the chain match for members that hold `held` blocks of the run. Both numbers count
    /// from the first compared block. Also adds the position at which their match may continue in another run to
    /// `pending`.
    #[inline]
    pub(super) fn common_blocks(&mut self, held: usize) -> u32 {
        if held != self.last_held {
            self.last_held = held;
            self.compare();
        }
        self.last_common as u32
    }

    /// Counts how many of the first `last_held` blocks of the run equal those of the chain, and stores the count in
    /// `last_common`. Adds the position after these blocks to `pending` if the chain may continue in another run there.
    fn compare(&mut self) {
        let count = self.last_held.min(self.chain.len());
        let common =
            if self.is_disputed { self.count_equal(0..count) } else { self.common_prefix_by_probes(count) };
        self.last_common = common;
        // The next comparison, for members that hold another number of blocks, tests this result first. The run and the
        // chain diverge at the same block for all members.
        self.expected_common = common..common;

        // If the next block of the chain is the next one of this run, these members do not hold it, so no other run
        // can extend their match.
        let continues_in_this_run = common >= count && common < self.len && self.is_same(common);
        if !continues_in_this_run {
            self.pending.insert(self.chain_offset + common);
        }
    }

    /// Returns whether the run and the chain have the same block at a position.
    #[inline]
    fn is_same(&self, at: usize) -> bool {
        match (self.hashes.get(at), self.chain.get(at)) {
            (Some(run_hash), Some(chain_hash)) => run_hash.load(Ordering::Relaxed) == *chain_hash,
            _ => false,
        }
    }

    /// Counts the equal blocks at the start of `positions` one by one.
    #[inline]
    fn count_equal(&self, positions: Range<usize>) -> usize {
        positions.take_while(|at| self.is_same(*at)).count()
    }

    /// Returns the length of the common prefix of the run and the chain, up to `count` blocks. The function narrows the
    /// range as a binary search does, instead of comparing every block.
    ///
    /// This search requires that one member holds all of these blocks and reported them in this order. Only then do
    /// equal hashes imply that all earlier blocks are equal too.
    #[inline]
    fn common_prefix_by_probes(&self, count: usize) -> usize {
        let count = count.min(self.hashes.len());
        // The result is between these bounds, both included. Each comparison narrows them.
        let mut common_min = 0;
        let mut common_max = count;

        // Test both ends of the estimate, if there is one.
        let Range { start: expected_min, end: expected_max } = self.expected_common;
        if expected_min > 0 {
            if expected_min <= common_max {
                if self.is_same(expected_min - 1) {
                    common_min = expected_min;
                } else {
                    common_max = expected_min - 1;
                }
            }
            if (common_min..common_max).contains(&expected_max) {
                if self.is_same(expected_max) {
                    common_min = expected_max + 1;
                } else {
                    common_max = expected_max;
                }
            }
        }

        // If no difference was found yet, the last block shows whether all blocks are equal.
        if common_max == count && common_min < common_max {
            if self.is_same(count - 1) {
                return count;
            }
            common_max = count - 1;
        }

        // Divide the rest into `PROBES` parts, and continue in the first part that ends with a different block.
        while common_max - common_min >= PROBES {
            let part_len = (common_max - common_min) / PROBES;
            let part_ends = (1..PROBES).map(|part| common_min + part * part_len - 1);
            // The comparisons do not depend on each other, so their cache misses overlap.
            let equal_parts = part_ends.filter(|at| self.is_same(*at)).count();
            common_min += equal_parts * part_len;
            let is_last_part = equal_parts + 1 == PROBES;
            if !is_last_part {
                common_max = common_min + part_len - 1;
            }
        }
        common_min + self.count_equal(common_min..common_max)
    }
}

/// A set of positions in a chain, from which the smallest is taken first.
#[derive(Debug, Default)]
pub(super) struct PendingPositions {
    /// The smallest position.
    next: Option<usize>,
    /// Further positions. There are some only if members hold different lengths or reported contradicting chains.
    others: Vec<usize>,
}

impl PendingPositions {
    #[inline]
    pub(super) fn insert(&mut self, at: usize) {
        match self.next {
            Some(next) if next == at => {}
            None => self.next = Some(at),
            Some(next) => {
                self.next = Some(next.min(at));
                self.others.push(next.max(at));
            }
        }
    }

    /// Removes the smallest position, and returns it.
    #[inline]
    pub(super) fn pop(&mut self) -> Option<usize> {
        let taken = self.next.take()?;
        if !self.others.is_empty() {
            // `others` may contain a position several times.
            self.others.retain(|at| *at != taken);
            self.next = self.others.iter().copied().min();
            self.others.retain(|at| Some(*at) != self.next);
        }
        Some(taken)
    }
}
