//! An index's runs, addressed by run number.
//!
//! A deleted run's number may be reused at any time, so readers verify the hashes in the body.

mod body;
mod holders;

use std::ops::Range;
use std::sync::OnceLock;

use crossbeam_epoch::Guard;

use crate::sync::atomic::{AtomicU32, Ordering};
use crate::sync::epoch::{OwnedWords, SharedWords};
use crate::sync::{Mutex, MutexGuard};
pub(in crate::index) use body::{BLOCKS_MAX, ENTRIES_MIN, RunBody};
pub(in crate::index) use holders::{HeldInterval, MemberSet};

/// Runs in the first array. Each further array has as many runs as all arrays before it together.
const FIRST_ARRAY_RUNS: u32 = 1 << FIRST_ARRAY_BITS;
const FIRST_ARRAY_BITS: u32 = 8;
/// Width in bits of a block's offset within its run.
pub(in crate::index) const OFFSET_BITS: u32 = 12;
/// Size of a run number in bits.
pub(in crate::index) const RUN_NUMBER_BITS: u32 = 28;
const RUN_NUMBER_LAST: u32 = (1 << RUN_NUMBER_BITS) - 1;
const ARRAY_COUNT: usize = (RUN_NUMBER_BITS - FIRST_ARRAY_BITS) as usize + 1;

/// A run: consecutive blocks of a chain.
#[derive(Debug)]
pub(in crate::index) struct Run {
    counts: Mutex<RunCounts>,
    body: SharedWords,
    /// Time of the last lookup or addition.
    pub(in crate::index) last_used: AtomicU32,
}

/// The part of a run that only its writer needs.
#[derive(Debug, Default)]
pub(in crate::index) struct RunCounts {
    /// Held blocks, counted once for each member.
    pub(in crate::index) copies: u32,
    /// Blocks that members removed since the last compaction.
    pub(in crate::index) removed: u32,
}

impl Run {
    const fn new() -> Self {
        Self {
            counts: Mutex::new(RunCounts { copies: 0, removed: 0 }),
            body: SharedWords::empty(),
            last_used: AtomicU32::new(0),
        }
    }

    /// Returns the run's hashes and held intervals, which can be read without the lock. Returns `None` if the run's
    /// number is not in use.
    #[inline]
    pub(in crate::index) fn body<'g>(&'g self, guard: &'g Guard) -> Option<RunBody<'g>> {
        self.body.get(guard).map(RunBody::new)
    }

    /// Prefetches the header, and the hashes of some blocks.
    #[inline]
    pub(in crate::index) fn prefetch(&self, blocks: Range<u32>, guard: &Guard) {
        self.body.prefetch(0..1, guard);
        self.body.prefetch(RunBody::expected_words(blocks), guard);
    }

    /// Locks the run for writing.
    pub(in crate::index) fn lock(&self) -> MutexGuard<'_, RunCounts> {
        self.counts.lock()
    }

    /// Replaces the body. The caller must hold the lock.
    pub(in crate::index) fn replace_body(&self, body: Option<OwnedWords>, guard: &Guard) {
        self.body.replace(body, guard);
    }

    /// Records that the run was used at `now`, which delays its eviction.
    #[inline]
    pub(in crate::index) fn touch(&self, now: u32) {
        // Many queries pass the same run. A write of the same value would take the cache line from all other threads.
        if self.last_used.load(Ordering::Relaxed) != now {
            self.last_used.store(now, Ordering::Relaxed);
        }
    }
}

/// All runs. They are in arrays that are allocated on demand and never move, so readers need no lock.
#[derive(Debug)]
pub(in crate::index) struct Runs {
    arrays: [OnceLock<Box<[Run]>>; ARRAY_COUNT],
    numbers: Mutex<RunNumbers>,
}

#[derive(Debug)]
struct RunNumbers {
    free: Vec<u32>,
    /// Numbers from one up to this one, exclusive, are assigned or free. Zero and the last number are never assigned,
    /// because table entries with them would look empty or deleted.
    next: u32,
}

impl Runs {
    pub(in crate::index) fn new() -> Self {
        Self { arrays: [const { OnceLock::new() }; ARRAY_COUNT], numbers: Mutex::new(RunNumbers::new()) }
    }

    /// Returns the slot for the run with this number, or `None` if its array is not allocated. The slot of a number
    /// that is not in use has no body.
    #[inline]
    pub(in crate::index) fn get(&self, number: u32) -> Option<&Run> {
        let (array, at) = position(number);
        self.arrays.get(array)?.get()?.get(at)
    }

    /// Assigns a number to a new run. Returns `None` if all numbers are in use.
    pub(in crate::index) fn allocate(&self) -> Option<(u32, &Run)> {
        let number = self.lock().take()?;
        let (array, at) = position(number);
        let runs = self.arrays.get(array)?.get_or_init(|| new_array(array));
        Some((number, &runs[at]))
    }

    /// Releases the number of a deleted run.
    pub(in crate::index) fn free(&self, number: u32) {
        let mut numbers = self.lock();
        numbers.free.push(number);
        // Start again at one when no run is left, so that sweeps do not visit unused numbers.
        if numbers.free.len() + 1 == numbers.next as usize {
            *numbers = RunNumbers::new();
        }
    }

    /// Returns the exclusive upper bound of the run numbers in use. A scan of all runs visits the numbers from one up
    /// to this bound.
    pub(in crate::index) fn numbers_end(&self) -> u32 {
        self.lock().next
    }

    /// Returns the number of runs.
    pub(in crate::index) fn len(&self) -> usize {
        let numbers = self.lock();
        numbers.next as usize - 1 - numbers.free.len()
    }

    /// Returns the memory in bytes, without the bodies.
    pub(in crate::index) fn bytes(&self) -> usize {
        let arrays = self.arrays.iter().filter_map(OnceLock::get);
        let array_bytes: usize = arrays.map(|runs| size_of_val(&**runs)).sum();
        let free_list_bytes = self.lock().free.capacity() * size_of::<u32>();
        array_bytes + free_list_bytes
    }

    fn lock(&self) -> MutexGuard<'_, RunNumbers> {
        self.numbers.lock()
    }
}

impl RunNumbers {
    fn new() -> Self {
        Self { free: Vec::new(), next: 1 }
    }

    /// Assigns a number, if possible one that was freed. Returns `None` if all numbers are in use.
    fn take(&mut self) -> Option<u32> {
        if let Some(number) = self.free.pop() {
            return Some(number);
        }
        if self.next == RUN_NUMBER_LAST {
            return None;
        }
        let number = self.next;
        self.next += 1;
        Some(number)
    }
}

/// Returns the index of the array that contains the run with this number, and the run's position in that array.
#[inline]
fn position(number: u32) -> (usize, usize) {
    if number < FIRST_ARRAY_RUNS {
        return (0, number as usize);
    }
    // Each further array starts at twice the number of the one before.
    let doublings = (number >> FIRST_ARRAY_BITS).ilog2();
    let first_number = FIRST_ARRAY_RUNS << doublings;
    (doublings as usize + 1, (number - first_number) as usize)
}

fn new_array(array: usize) -> Box<[Run]> {
    (0..array_len(array)).map(|_| Run::new()).collect()
}

/// Returns the number of runs in an array. The first two arrays have equal sizes, and each further one doubles the
/// total.
fn array_len(array: usize) -> u32 {
    FIRST_ARRAY_RUNS << array.saturating_sub(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_number_has_its_own_position() {
        let mut expected = (0, 0);
        for number in 0..100_000 {
            assert_eq!(position(number), expected, "{number}");
            expected.1 += 1;
            if expected.1 == array_len(expected.0) as usize {
                expected = (expected.0 + 1, 0);
            }
        }
        let last = position(RUN_NUMBER_LAST);
        assert_eq!(last, (ARRAY_COUNT - 1, array_len(ARRAY_COUNT - 1) as usize - 1));
    }

    #[test]
    fn numbers_restart_when_no_run_is_left() {
        let runs = Runs::new();
        let taken: Vec<u32> = (0..600).map(|_| runs.allocate().unwrap().0).collect();
        for number in &taken {
            runs.free(*number);
        }
        assert_eq!((runs.len(), runs.numbers_end(), runs.allocate().unwrap().0), (0, 1, 1));
    }

    #[test]
    fn freed_numbers_are_reused() {
        let runs = Runs::new();
        let taken: Vec<u32> = (0..600).map(|_| runs.allocate().unwrap().0).collect();
        assert!(taken.iter().copied().eq(1..601));
        runs.free(17);
        assert_eq!(
            (runs.len(), runs.allocate().unwrap().0, runs.len(), runs.numbers_end()),
            (599, 17, 600, 601)
        );
        assert!(runs.get(600).is_some() && runs.get(1 << 27).is_none());
    }
}
