//! The free runs of a tier: by position, to merge neighbours, and by length, to find the tightest fit.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Free runs that neither overlap nor touch, unless a boundary lies between them.
#[derive(Default)]
pub(super) struct FreeRuns {
    /// The end of each run by its start.
    by_start: BTreeMap<u64, u64>,
    /// Stripe, length and start of each run.
    by_len: BTreeSet<(u16, u64, u64)>,
    sectors: u64,
}

impl FreeRuns {
    /// Sectors of all runs.
    pub(super) fn sectors(&self) -> u64 {
        self.sectors
    }

    /// Adds a run without merging it.
    pub(super) fn insert(&mut self, stripe: u16, run: Range<u64>) {
        self.sectors += run.end - run.start;
        self.by_len.insert((stripe, run.end - run.start, run.start));
        let known = self.by_start.insert(run.start, run.end);
        assert!(known.is_none(), "a sector is free once (INV-LEAK)");
    }

    /// Removes a whole run.
    pub(super) fn remove(&mut self, stripe: u16, run: &Range<u64>) {
        self.sectors -= run.end - run.start;
        let known = self.by_len.remove(&(stripe, run.end - run.start, run.start));
        assert!(known && self.by_start.remove(&run.start).is_some(), "a removed run was free");
    }

    /// The run that contains a sector.
    pub(super) fn at(&self, sector: u64) -> Option<Range<u64>> {
        let (start, end) = self.by_start.range(..=sector).next_back()?;
        (*end > sector).then_some(*start..*end)
    }

    /// The first run that overlaps a range.
    pub(super) fn first_in(&self, range: &Range<u64>) -> Option<Range<u64>> {
        let begins_inside = || self.by_start.range(range.clone()).next().map(|(start, end)| *start..*end);
        self.at(range.start).or_else(begins_inside)
    }

    /// The shortest run of a stripe with at least `sectors`; of equal ones, the first.
    pub(super) fn tightest(&self, stripe: u16, sectors: u64) -> Option<Range<u64>> {
        let (_, len, start) =
            *self.by_len.range((stripe, sectors, 0)..=(stripe, u64::MAX, u64::MAX)).next()?;
        Some(start..start + len)
    }

    /// The runs of a stripe, longest first.
    pub(super) fn longest(&self, stripe: u16) -> impl Iterator<Item = Range<u64>> {
        let runs = self.by_len.range((stripe, 0, 0)..=(stripe, u64::MAX, u64::MAX));
        runs.rev().map(|(_, len, start)| *start..start + len)
    }
}
