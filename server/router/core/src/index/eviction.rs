//! Run eviction. The caller evicts when it exceeds its memory budget.

use crossbeam_epoch::Guard;

use super::PrefixIndex;
use crate::sync::atomic::Ordering;

/// Number of runs that are sampled to choose one for eviction.
const SAMPLED_RUNS: usize = 8;
/// Maximum number of run numbers that are scanned to collect the sample. Many numbers may be unused after a worker was
/// cleared.
const NUMBERS_SCANNED_MAX: usize = 64;

/// A run that may be evicted. The smallest candidate is evicted first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct EvictionCandidate {
    last_used: u32,
    /// Held blocks, counted once for each member.
    copies: u32,
    run_number: u32,
}

impl PrefixIndex {
    /// Samples a few runs of blocks, and returns the least recently used one. Among equally old runs, the one with the
    /// fewest held blocks is chosen. Each call continues after the runs that the previous call has sampled.
    ///
    /// Returns `None` if none of the scanned run numbers is in use. The index may still have runs, so the caller can
    /// try again.
    pub fn eviction_candidate(&self) -> Option<EvictionCandidate> {
        let guard = &crossbeam_epoch::pin();
        let numbers_end = self.runs.numbers_end();
        let mut hand = self.clock_hand.load(Ordering::Relaxed);

        let mut chosen: Option<EvictionCandidate> = None;
        let mut sampled_runs = 0;
        for _ in 0..NUMBERS_SCANNED_MAX.min(numbers_end as usize) {
            // Run numbers start at one.
            hand = if hand + 1 < numbers_end { hand + 1 } else { 1 };
            let Some(candidate) = self.run_as_candidate(hand, guard) else { continue };
            if chosen.is_none_or(|chosen| candidate < chosen) {
                chosen = Some(candidate);
            }
            sampled_runs += 1;
            if sampled_runs == SAMPLED_RUNS {
                break;
            }
        }

        self.clock_hand.store(hand, Ordering::Relaxed);
        chosen
    }

    /// Returns a run as a candidate for eviction, or `None` if its number is free.
    fn run_as_candidate(&self, run_number: u32, guard: &Guard) -> Option<EvictionCandidate> {
        let run = self.runs.get(run_number)?;
        let copies = run.body(guard)?.copies();
        let last_used = run.last_used.load(Ordering::Relaxed);
        Some(EvictionCandidate { last_used, copies, run_number })
    }

    /// Evicts a run, even if members hold blocks of it, and calls `on_block` with the hash of each block. Returns the
    /// number of held blocks, counted once for each member.
    pub fn evict(&self, candidate: EvictionCandidate, mut on_block: impl FnMut(u64)) -> usize {
        let guard = &crossbeam_epoch::pin();
        let copies = self.change_run(candidate.run_number, guard, |locked| {
            let body = locked.body()?;
            for hash in body.block_hashes() {
                on_block(hash);
            }
            Some(locked.delete(body))
        });
        let Some(copies) = copies else { return 0 };

        self.evicted_runs.fetch_add(1, Ordering::Relaxed);
        self.evicted_copies.fetch_add(u64::from(copies), Ordering::Relaxed);
        copies as usize
    }

    /// Returns false only if the block is not in the index. False positives are rare. The call is cheaper than a
    /// lookup, because it does not read the run.
    pub(crate) fn may_contain(&self, hash: u64) -> bool {
        let guard = &crossbeam_epoch::pin();
        self.table.first_match(self.table.keyed_hash(hash), guard).is_some()
    }

    /// Returns when the run of a block was last found or extended, or `None` if the block is not in the index.
    pub(crate) fn last_used(&self, hash: u64) -> Option<u32> {
        let guard = &crossbeam_epoch::pin();
        let block = self.locate(hash, guard)?;
        Some(block.run.last_used.load(Ordering::Relaxed))
    }
}
