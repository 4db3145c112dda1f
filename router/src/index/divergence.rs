//! Finds the point at which a chain and a run diverge, for each length of the run that members hold.

use std::ops::Range;

use crate::sync::atomic::{AtomicU64, Ordering};

/// Hashes that are compared at once, so that their cache misses overlap.
const PROBES: usize = 8;

/// A run and a chain, from a block on that both contain.
pub(super) struct Divergence<'a> {
    /// Position of this block in the whole chain.
    pub(super) chain_offset: usize,
    /// Slots for the hashes of the run. The first `len` of them are filled.
    pub(super) hashes: &'a [AtomicU64],
    pub(super) len: usize,
    pub(super) chain: &'a [u64],
    /// True if members reported contradicting chains, so that a hash may not cover all blocks before it.
    pub(super) is_disputed: bool,
    /// The estimated minimum and maximum number of equal blocks.
    pub(super) expected_common: Range<usize>,
    /// The `held` of the previous call. Many members hold equal lengths, so its result is reused.
    pub(super) last_held: usize,
    /// The result of the previous call.
    pub(super) last_common: usize,
    /// Positions at which the chain may continue in another run.
    pub(super) pending: &'a mut PendingPositions,
}

impl Divergence<'_> {
    /// Returns how many of the first `held` blocks are equal.
    #[inline]
    pub(super) fn common_blocks(&mut self, held: usize) -> u32 {
        if held != self.last_held {
            self.last_held = held;
            self.compare();
        }
        self.last_common as u32
    }

    fn compare(&mut self) {
        let count = self.last_held.min(self.chain.len());
        let same =
            if self.is_disputed { self.common_prefix(count) } else { self.common_prefix_by_probes(count) };
        self.last_common = same;
        // Shorter and longer intervals have the same point of divergence.
        self.expected_common = same..same;
        // Continue in another run, unless the next block of the chain is the next one of this run: then these members
        // do not hold it.
        if same < count || same >= self.len || !self.is_same(same) {
            self.pending.insert(self.chain_offset + same);
        }
    }

    #[inline]
    fn is_same(&self, at: usize) -> bool {
        self.hashes
            .get(at)
            .zip(self.chain.get(at))
            .is_some_and(|(hash, other)| hash.load(Ordering::Relaxed) == *other)
    }

    /// Counts the equal blocks at the start one by one.
    fn common_prefix(&self, count: usize) -> usize {
        (0..count).take_while(|at| self.is_same(*at)).count()
    }

    /// Returns the same number with few comparisons, beginning with the estimate.
    ///
    /// This search requires that one member holds all of these blocks and reported them in this order. Only then do
    /// equal hashes imply that all earlier blocks are equal too.
    #[inline]
    fn common_prefix_by_probes(&self, count: usize) -> usize {
        let count = count.min(self.hashes.len());
        let (hashes, chain) = (&self.hashes[..count], &self.chain[..count]);
        let is_same = |at: usize| at < count && hashes[at].load(Ordering::Relaxed) == chain[at];
        let (mut same, mut differs) = (0, count);
        let Range { start, end } = self.expected_common;
        if start > 0 && start <= differs {
            (same, differs) = if is_same(start - 1) { (start, differs) } else { (0, start - 1) };
        }
        if start > 0 && same <= end && end < differs {
            (same, differs) = if is_same(end) { (end + 1, differs) } else { (same, end) };
        }
        if differs == count && same < differs {
            differs -= 1;
            if is_same(differs) {
                return count;
            }
        }
        while differs - same >= PROBES {
            let step = (differs - same) / PROBES;
            let (mut at, mut found) = (same + step - 1, 0);
            // The comparisons do not depend on each other, so their cache misses overlap.
            for _ in 1..PROBES {
                found += usize::from(is_same(at));
                at += step;
            }
            if found + 1 < PROBES {
                differs = same + (found + 1) * step - 1;
            }
            same += found * step;
        }
        same + (same..differs).take_while(|at| is_same(*at)).count()
    }
}

/// A set of positions in a chain, from which the smallest is taken first.
#[derive(Debug, Default)]
pub(super) struct PendingPositions {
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

    #[inline]
    pub(super) fn pop(&mut self) -> Option<usize> {
        let taken = self.next.take()?;
        if !self.others.is_empty() {
            self.others.retain(|at| *at != taken);
            self.next = self.others.iter().copied().min();
            self.others.retain(|at| Some(*at) != self.next);
        }
        Some(taken)
    }
}
