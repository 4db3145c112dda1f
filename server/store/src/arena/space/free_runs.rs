//! A tier's free runs, indexed by position to merge neighbours and by length to find the best fit.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Free runs that neither overlap nor touch, unless a boundary lies between them.
#[derive(Default)]
pub(super) struct FreeRuns {
    /// Maps each run's start to its end.
    by_start: BTreeMap<u64, u64>,
    by_len: BTreeSet<RunKey>,
    sectors: u64,
}

/// Orders runs by stripe, then by length, then by position.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RunKey {
    stripe: u16,
    sectors: u64,
    start: u64,
}

impl FreeRuns {
    /// Sectors of all runs.
    pub(super) fn sectors(&self) -> u64 {
        self.sectors
    }

    /// Adds a run without merging it.
    pub(super) fn insert(&mut self, stripe: u16, run: Range<u64>) {
        let key = RunKey::new(stripe, &run);
        self.sectors += key.sectors;
        self.by_len.insert(key);
        let replaced = self.by_start.insert(run.start, run.end);
        assert!(replaced.is_none(), "a sector is free once (INV-LEAK)");
    }

    /// Removes a whole run.
    pub(super) fn remove(&mut self, stripe: u16, run: &Range<u64>) {
        let key = RunKey::new(stripe, run);
        self.sectors -= key.sectors;
        let was_listed_by_len = self.by_len.remove(&key);
        let was_listed_by_start = self.by_start.remove(&run.start).is_some();
        assert!(was_listed_by_len && was_listed_by_start, "a removed run was free");
    }

    /// The run that contains a sector.
    pub(super) fn at(&self, sector: u64) -> Option<Range<u64>> {
        let (start, end) = self.by_start.range(..=sector).next_back()?;
        if *end > sector { Some(*start..*end) } else { None }
    }

    /// The first run that overlaps a range.
    pub(super) fn first_in(&self, range: &Range<u64>) -> Option<Range<u64>> {
        if let Some(run) = self.at(range.start) {
            return Some(run);
        }
        let (start, end) = self.by_start.range(range.clone()).next()?;
        Some(*start..*end)
    }

    /// Returns the shortest run of a stripe that has at least `sectors`. Among equally long runs, the lowest position
    /// wins.
    pub(super) fn tightest(&self, stripe: u16, sectors: u64) -> Option<Range<u64>> {
        self.shortest_first(stripe, sectors).next()
    }

    /// Returns where a record of `sectors` starts within a run. If the remainder is too short for another such record, it is
    /// left on the side facing the nearest other run. As records are replaced, these gaps move towards each other and merge.
    pub(super) fn start_in(&self, run: &Range<u64>, sectors: u64) -> u64 {
        let before =
            self.by_start.range(..run.start).next_back().map_or(u64::MAX, |(_, end)| run.start - end);
        let after = self.by_start.range(run.end..).next().map_or(u64::MAX, |(start, _)| start - run.end);
        let leaves_gap = run.end - run.start < 2 * sectors;
        if leaves_gap && before < after { run.end - sectors } else { run.start }
    }

    /// The runs of a stripe, longest first.
    pub(super) fn longest(&self, stripe: u16) -> impl Iterator<Item = Range<u64>> {
        self.shortest_first(stripe, 0).rev()
    }

    /// The runs of a stripe with at least `sectors_min`, shortest first.
    fn shortest_first(&self, stripe: u16, sectors_min: u64) -> impl DoubleEndedIterator<Item = Range<u64>> {
        let first = RunKey { stripe, sectors: sectors_min, start: 0 };
        let last = RunKey { stripe, sectors: u64::MAX, start: u64::MAX };
        self.by_len.range(first..=last).map(|key| key.start..key.start + key.sectors)
    }
}

impl RunKey {
    fn new(stripe: u16, run: &Range<u64>) -> Self {
        Self { stripe, sectors: run.end - run.start, start: run.start }
    }
}
