//! Concurrent prefix index: finds the longest chain prefix that each member holds.
//!
//! A block is identified by the engine's hash of the block and all blocks before it. Consecutive blocks of a chain form a
//! *run*: an array of their hashes, and the intervals that members hold. A table maps each block to its run and offset.
//!
//! A lookup goes from run to run. Equal hashes at one position mean that all blocks before it are equal too, so lookup cost
//! is proportional to the number of runs, not blocks. A run in which members reported conflicting chains is compared block by
//! block. Incorrect reports therefore affect only the member that made them.
//!
//! Readers never wait. Run bodies and table shards are replaced as a whole, and freed once no reader uses them. Writers wait
//! only for writers to the same run or the same table lock group.

mod copy;
mod divergence;
mod eviction;
mod matches;
mod prefetch;
mod run_filter;
mod runs;
mod sweep;
mod table;
#[cfg(test)]
mod tests;
mod write;

use crossbeam_epoch::Guard;

use self::divergence::PendingPositions;
pub use self::eviction::EvictionCandidate;
pub use self::matches::PrefixMatches;
use self::prefetch::RunPrediction;
use self::run_filter::RunFilter;
use self::runs::{HeldInterval, Run, RunBody, Runs};
use self::sweep::Sweeps;
use self::table::{BlockLocation, BlockTable};
use crate::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};

/// A block holder: a worker, or the subset of its blocks in certain tiers. The caller assigns member numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Member(pub u16);

/// A concurrent index from block chains to the members that hold them.
#[derive(Debug)]
pub struct PrefixIndex {
    table: BlockTable,
    runs: Runs,
    run_filter: RunFilter,
    /// Memory used by all run bodies.
    body_bytes: AtomicUsize,
    /// The time from [`Self::set_now`].
    now: AtomicU32,
    /// The run number at which the search for the next eviction candidate starts.
    clock_hand: AtomicU32,
    sweeps: Sweeps,
    evicted_runs: AtomicU64,
    evicted_copies: AtomicU64,
}

/// The result of [`PrefixIndex::add`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AddResult {
    /// Blocks that no member held before.
    pub new_blocks: usize,
    /// Blocks that this member did not hold before, including the new ones.
    pub newly_held: usize,
}

/// The result of [`PrefixIndex::remove`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RemoveResult {
    /// Blocks that the member held.
    pub held: usize,
    /// Blocks that the member did not hold.
    pub unknown: usize,
}

/// Index size statistics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IndexStats {
    /// Blocks in the index. Some of them may no longer be held by any member.
    pub blocks: usize,
    /// Runs that contain the blocks.
    pub runs: usize,
    /// Memory in bytes.
    pub bytes: usize,
    /// Runs that were evicted so far.
    pub evicted_runs: u64,
    /// Held blocks in the evicted runs, counted once for each member.
    pub evicted_copies: u64,
}

/// Why the index rejected a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IndexError {
    /// The index has the maximum number of runs.
    #[error("the index has its maximum of 2^28 runs: evict some of them")]
    Full,
}

/// A block in the index, with its run and the body in which the block was found.
#[derive(Clone, Copy)]
struct LocatedBlock<'g> {
    location: BlockLocation,
    run: &'g Run,
    body: RunBody<'g>,
}

impl PrefixIndex {
    /// Creates an empty index. `seed` keys the hash table. Engines that report blocks must not know it.
    pub fn new(seed: [u64; 2]) -> Self {
        Self {
            table: BlockTable::new(seed),
            runs: Runs::new(),
            run_filter: RunFilter::new(),
            body_bytes: AtomicUsize::new(0),
            now: AtomicU32::new(0),
            clock_hand: AtomicU32::new(0),
            sweeps: Sweeps::default(),
            evicted_runs: AtomicU64::new(0),
            evicted_copies: AtomicU64::new(0),
        }
    }

    /// Sets the current time, in any unit. Eviction picks the least recently used runs.
    #[inline]
    pub fn set_now(&self, now: u32) {
        // Every query calls this. A write of the same value would take the cache line from all other threads.
        if self.now.load(Ordering::Relaxed) != now {
            self.now.store(now, Ordering::Relaxed);
        }
    }

    /// Finds the longest prefix of a chain that each member holds, and stores the result in `matches`.
    ///
    /// `chain` lists the block hashes, starting at the first block. Each hash covers all blocks before it.
    pub fn find(&self, chain: &[u64], matches: &mut PrefixMatches) {
        matches.clear();
        if !self.may_enter_run(chain, 0) {
            return;
        }
        let guard = &crossbeam_epoch::pin();
        self.prefetch_samples(chain, guard);
        let now = self.now.load(Ordering::Relaxed);

        let mut words = std::mem::take(&mut matches.scratch_words);
        // Positions in the chain at which the search continues. There are several only if members hold different
        // lengths or reported contradicting chains.
        let mut pending = PendingPositions::default();
        let mut prediction: Option<RunPrediction> = None;
        let mut at = 0;
        // Each round finds the run that contains block `at` of the chain, and matches the chain against that run for
        // all members that hold the block. The comparison adds the positions at which the chain leaves the run to
        // `pending`.
        loop {
            let predicted_block = self.predicted_block(prediction, at, chain[at], guard);
            let block = predicted_block.or_else(|| self.locate(chain[at], guard));
            if let Some(LocatedBlock { location, run, body }) = block {
                run.touch(now);
                body.intervals_at(location.offset, &mut words);
                let expected_common = match prediction {
                    Some(prediction) => prediction.common_range(at, location),
                    None => 0..0,
                };
                let mut divergence =
                    body.divergence(location.offset, chain, at, expected_common, &mut pending);
                for interval in words.iter().copied().map(HeldInterval::from_word) {
                    let held_blocks = (interval.until - location.offset) as usize;
                    if at == 0 {
                        matches.insert(interval.members, divergence.common_blocks(held_blocks));
                    } else {
                        // Members with a gap before this block are not extended.
                        matches.extend(interval.members, at as u32, || divergence.common_blocks(held_blocks));
                    }
                }
            }

            let Some(next) = self.pop_next_position(chain, &mut pending) else { break };
            // The chain continues beyond its first run, so predicting and prefetching its last run can save time.
            if at == 0 {
                prediction = self.predict_run(chain, guard);
            }
            at = next;
        }
        matches.scratch_words = words;
    }

    /// Returns the size of the index.
    pub fn stats(&self) -> IndexStats {
        IndexStats {
            blocks: self.table.len(),
            runs: self.runs.len(),
            bytes: self.bytes(),
            evicted_runs: self.evicted_runs.load(Ordering::Relaxed),
            evicted_copies: self.evicted_copies.load(Ordering::Relaxed),
        }
    }

    /// Returns whether block `at` of a chain is worth looking up. The result is false if the chain has no such block,
    /// or if a Bloom filter shows that a search cannot enter any run at that block.
    #[inline]
    fn may_enter_run(&self, chain: &[u64], at: usize) -> bool {
        // A chain can enter a run only at its head or at a recorded branch point. The filter contains both.
        at < chain.len() && self.run_filter.may_contain(self.table.keyed_hash(chain[at]))
    }

    /// Removes pending positions up to the first at which the chain may enter a run, and returns that position.
    #[inline]
    fn pop_next_position(&self, chain: &[u64], pending: &mut PendingPositions) -> Option<usize> {
        while let Some(at) = pending.pop() {
            if self.may_enter_run(chain, at) {
                return Some(at);
            }
        }
        None
    }

    /// Returns block `at` of a chain from the location that `prediction` expects, which saves a lookup in the table.
    /// Returns `None` without a prediction, or if the block there does not have this `hash`.
    #[inline]
    fn predicted_block<'g>(
        &'g self,
        prediction: Option<RunPrediction>,
        at: usize,
        hash: u64,
        guard: &'g Guard,
    ) -> Option<LocatedBlock<'g>> {
        let location = prediction?.location_of(at)?;
        let run = self.runs.get(location.run)?;
        let body = run.body(guard)?;
        if body.published_hash(location.offset) != Some(hash) {
            return None;
        }
        Some(LocatedBlock { location, run, body })
    }

    /// Looks a block up in the table.
    #[inline]
    fn locate<'g>(&'g self, hash: u64, guard: &'g Guard) -> Option<LocatedBlock<'g>> {
        self.table.find(self.table.keyed_hash(hash), guard, |location| self.block_at(location, hash, guard))
    }

    /// Returns the block at a location if it has this hash. The table stores only a part of each hash, so its entries
    /// have to be verified in this way. A block that a writer is still appending counts too.
    #[inline]
    fn block_at<'g>(
        &'g self,
        location: BlockLocation,
        hash: u64,
        guard: &'g Guard,
    ) -> Option<LocatedBlock<'g>> {
        let run = self.runs.get(location.run)?;
        let body = run.body(guard)?;
        if body.hash_at(location.offset) != Some(hash) {
            return None;
        }
        Some(LocatedBlock { location, run, body })
    }

    /// Returns the number of runs.
    pub(crate) fn run_count(&self) -> usize {
        self.runs.len()
    }

    /// Returns the memory in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.body_bytes.load(Ordering::Relaxed)
            + self.table.bytes()
            + self.runs.bytes()
            + self.run_filter.bytes()
    }
}
