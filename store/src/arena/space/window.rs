//! Windows: adjacent records and free runs that are long enough for a record together.

use std::collections::VecDeque;
use std::ops::Range;

use super::SpaceMap;
use super::record_table::Record;

/// Free runs per stripe around which windows are compared.
const WINDOWS_COMPARED_MAX: usize = 64;
/// Positions in a full tier around which windows are compared.
const POSITIONS_COMPARED: u64 = 16;

/// Adjacent sectors that are free once some records are evicted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Window {
    /// The first sector for the new record.
    pub(crate) start: u64,
    /// The owners of the records to evict.
    pub(crate) owners: Vec<u32>,
}

/// A window while it grows.
struct Candidate<V> {
    range: Range<u64>,
    records: VecDeque<(Record, V)>,
}

impl SpaceMap {
    /// The window for a record of `sectors` that the order of eviction would open first: the one whose most valuable
    /// record has the lowest value. Compares the windows around the longest free runs. `value` gets the owner of a record,
    /// and returns `None` for records that must stay, such as leased ones. `None` if there is no such window.
    pub(crate) fn cheapest_window<V: Ord + Copy>(
        &self,
        sectors: u32,
        value: impl Fn(Option<u32>) -> Option<V>,
    ) -> Option<Window> {
        let runs = (0..self.stripes).flat_map(|stripe| self.free.longest(stripe).take(WINDOWS_COMPARED_MAX));
        let runs = runs.chain(self.positions_in_full_tier());
        let mut cheapest: Option<(V, Candidate<V>)> = None;
        for run in runs {
            let bound = cheapest.as_ref().map(|(value, _)| *value);
            let below_bound = |owner| value(owner).filter(|value| bound.is_none_or(|bound| *value < bound));
            let Some(window) = self.window_around(run, sectors.into(), &below_bound) else { continue };
            let Some(value) = window.records.iter().map(|(_, value)| *value).max() else { continue };
            cheapest = Some((value, window));
        }
        let (_, Candidate { range, records }) = cheapest?;
        let owners = records.iter().filter_map(|(record, _)| record.owner).collect();
        Some(Window { start: range.start, owners })
    }

    /// Empty runs before some records, if there are no free runs.
    fn positions_in_full_tier(&self) -> impl Iterator<Item = Range<u64>> {
        let end = if self.free.sectors() == 0 { self.end() } else { 0 };
        let positions = (0..end).step_by((end / POSITIONS_COMPARED).max(1) as usize);
        positions.filter_map(move |at| {
            self.records.overlapping(at..end).next().map(|record| record.start..record.start)
        })
    }

    /// Adds to a free run the less valuable of its neighbours until it is long enough.
    fn window_around<V: Ord + Copy>(
        &self,
        run: Range<u64>,
        sectors: u64,
        value: &impl Fn(Option<u32>) -> Option<V>,
    ) -> Option<Candidate<V>> {
        let mut window = Candidate { range: run, records: VecDeque::new() };
        let valued = |record: Record| {
            let value = if self.becomes_free(&record) { value(record.owner) } else { None };
            Some((record, value?))
        };
        while window.range.end - window.range.start < sectors {
            let before = self.record_before(window.range.start).and_then(valued);
            let after = self.record_after(window.range.end).and_then(valued);
            let goes_back = match (&before, &after) {
                (Some(before), Some(after)) => before.1 <= after.1,
                (before, _) => before.is_some(),
            };
            if goes_back {
                let (record, value) = before?;
                window.range.start = self.free_from(record.start);
                window.records.push_front((record, value));
            } else {
                let (record, value) = after?;
                window.range.end = self.free_until(record.end());
                window.records.push_back((record, value));
            }
        }
        window.trim(sectors);
        Some(window)
    }

    /// True if all sectors of a record become free with it.
    fn becomes_free(&self, record: &Record) -> bool {
        let range = record.start..record.end();
        let is_reserved = self.reserved.as_ref().is_some_and(|reserved| reserved.overlap(&range) > 0);
        !is_reserved && self.extents_of(range).all(|extent| self.extents[extent as usize].is_in_service())
    }

    /// The record that ends where a window begins, unless a boundary lies between them.
    fn record_before(&self, start: u64) -> Option<Record> {
        self.records.reaching(start).filter(|record| record.end() == start && !self.is_boundary(start))
    }

    fn record_after(&self, end: u64) -> Option<Record> {
        self.records.get(end).filter(|_| !self.is_boundary(end))
    }

    /// The start of the free run that ends at a sector, or the sector itself.
    fn free_from(&self, sector: u64) -> u64 {
        let run = sector.checked_sub(1).and_then(|last| self.free.at(last));
        run.filter(|_| !self.is_boundary(sector)).map_or(sector, |run| run.start)
    }

    /// The end of the free run that begins at a sector, or the sector itself.
    fn free_until(&self, sector: u64) -> u64 {
        self.free.at(sector).filter(|_| !self.is_boundary(sector)).map_or(sector, |run| run.end)
    }
}

impl<V> Candidate<V> {
    /// Removes records at both ends that are not needed.
    fn trim(&mut self, sectors: u64) {
        while let Some((record, _)) = self.records.front()
            && self.range.end - record.end() >= sectors
        {
            self.range.start = record.end();
            self.records.pop_front();
        }
        while let Some((record, _)) = self.records.back()
            && record.start - self.range.start >= sectors
        {
            self.range.end = record.start;
            self.records.pop_back();
        }
    }
}
