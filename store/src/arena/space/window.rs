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
    /// The records in the range, in the order of their positions.
    records: VecDeque<ValuedRecord<V>>,
}

/// A record that may be evicted, and its value in the order of eviction.
struct ValuedRecord<V> {
    record: Record,
    value: V,
}

impl SpaceMap {
    /// The window for a record of `sectors` that the order of eviction would open first: the one whose most valuable
    /// record has the lowest value. Compares the windows around the longest free runs. `value_of` gets the owner of a
    /// record, and returns `None` for records that must stay, such as leased ones. `None` if there is no such window.
    pub(crate) fn cheapest_window<V: Ord + Copy>(
        &self,
        sectors: u32,
        value_of: impl Fn(Option<u32>) -> Option<V>,
    ) -> Option<Window> {
        let Candidate { range, records } = if self.free.sectors() == 0 {
            self.cheapest_around(self.empty_runs_in_full_tier(), sectors, value_of)?
        } else {
            self.cheapest_around(self.longest_free_runs(), sectors, value_of)?
        };
        let owners = records.iter().filter_map(|valued| valued.record.owner).collect();
        Some(Window { start: range.start, owners })
    }

    /// The longest free runs of each stripe.
    fn longest_free_runs(&self) -> impl Iterator<Item = Range<u64>> {
        (0..self.stripes).flat_map(|stripe| self.free.longest(stripe).take(WINDOWS_COMPARED_MAX))
    }

    /// Runs without sectors at the starts of evenly spaced records. Windows grow from them if there are no free runs.
    fn empty_runs_in_full_tier(&self) -> impl Iterator<Item = Range<u64>> {
        let end = self.end();
        let step_sectors = (end / POSITIONS_COMPARED).max(1);
        let positions = (0..end).step_by(step_sectors as usize);
        let records = positions.filter_map(move |position| self.records.overlapping(position..end).next());
        records.map(|record| record.start..record.start)
    }

    /// Grows a window from each of the runs, and returns the first one with the lowest value.
    fn cheapest_around<V: Ord + Copy>(
        &self,
        runs: impl Iterator<Item = Range<u64>>,
        sectors: u32,
        value_of: impl Fn(Option<u32>) -> Option<V>,
    ) -> Option<Candidate<V>> {
        let mut cheapest = None;
        let mut lowest_value = None;
        for run in runs {
            // Every record must be cheaper than the cheapest window so far, so any window that is found replaces it.
            let Some(window) = self.window_around(run, sectors.into(), lowest_value, &value_of) else {
                continue;
            };
            let Some(value) = window.records.iter().map(|valued| valued.value).max() else { continue };
            cheapest = Some(window);
            lowest_value = Some(value);
        }
        cheapest
    }

    /// Adds to a free run the less valuable of its neighbours until it is long enough. Uses only records whose value is
    /// below `value_bound`.
    fn window_around<V: Ord + Copy>(
        &self,
        run: Range<u64>,
        sectors: u64,
        value_bound: Option<V>,
        value_of: &impl Fn(Option<u32>) -> Option<V>,
    ) -> Option<Candidate<V>> {
        let mut window = Candidate { range: run, records: VecDeque::new() };
        while window.range.end - window.range.start < sectors {
            let before = self.record_before(window.range.start);
            let before = before.and_then(|record| self.evaluate(record, value_bound, value_of));
            let after = self.record_after(window.range.end);
            let after = after.and_then(|record| self.evaluate(record, value_bound, value_of));

            match (before, after) {
                (Some(before), Some(after)) if before.value <= after.value => {
                    self.prepend(&mut window, before);
                }
                (Some(before), None) => self.prepend(&mut window, before),
                (_, Some(after)) => self.append(&mut window, after),
                (None, None) => return None,
            }
        }
        window.trim(sectors);
        Some(window)
    }

    /// Returns a record with its value if it can be part of a window, and its value is below `value_bound`.
    fn evaluate<V: Ord + Copy>(
        &self,
        record: Record,
        value_bound: Option<V>,
        value_of: &impl Fn(Option<u32>) -> Option<V>,
    ) -> Option<ValuedRecord<V>> {
        if !self.becomes_free(&record) {
            return None;
        }
        let value = value_of(record.owner)?;
        if value_bound.is_some_and(|bound| value >= bound) {
            return None;
        }
        Some(ValuedRecord { record, value })
    }

    /// Extends a window by the record before it, and by the free run before that record.
    fn prepend<V>(&self, window: &mut Candidate<V>, before: ValuedRecord<V>) {
        let start = before.record.start;
        window.range.start = self.free_run_before(start).map_or(start, |run| run.start);
        window.records.push_front(before);
    }

    /// Extends a window by the record after it, and by the free run after that record.
    fn append<V>(&self, window: &mut Candidate<V>, after: ValuedRecord<V>) {
        let end = after.record.end();
        window.range.end = self.free_run_after(end).map_or(end, |run| run.end);
        window.records.push_back(after);
    }

    /// True if all sectors of a record become free when it is released.
    fn becomes_free(&self, record: &Record) -> bool {
        let range = record.range();
        let is_reserved = self.reserved.as_ref().is_some_and(|reserved| reserved.overlap(&range) > 0);
        !is_reserved && self.extents_of(range).all(|extent| self.is_in_service(extent))
    }

    /// The record that ends where a window begins, unless a boundary lies between them.
    fn record_before(&self, start: u64) -> Option<Record> {
        if self.is_boundary(start) {
            return None;
        }
        self.records.last_before(start).filter(|record| record.end() == start)
    }

    /// The record that begins where a window ends, unless a boundary lies between them.
    fn record_after(&self, end: u64) -> Option<Record> {
        if self.is_boundary(end) {
            return None;
        }
        self.records.get(end)
    }
}

impl<V> Candidate<V> {
    /// Removes the records at both ends without which the window still has `sectors`.
    fn trim(&mut self, sectors: u64) {
        while let Some(first) = self.records.front()
            && self.range.end - first.record.end() >= sectors
        {
            self.range.start = first.record.end();
            self.records.pop_front();
        }
        while let Some(last) = self.records.back()
            && last.record.start - self.range.start >= sectors
        {
            self.range.end = last.record.start;
            self.records.pop_back();
        }
    }
}
