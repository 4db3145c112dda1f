//! Windows: adjacent records and free runs that together are long enough for a new record.

use std::collections::VecDeque;
use std::ops::Range;

use super::SpaceMap;
use super::record_table::Record;

/// Free runs per stripe around which windows are compared.
const WINDOWS_COMPARED_MAX: usize = 64;
/// Evenly spaced positions around which windows are compared.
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
    /// Finds adjacent records whose eviction frees `sectors` contiguously, together with the free runs between them. Such a
    /// range is a window, and costs as much as its most valuable record. Only the windows around the longest free runs, the
    /// record at `victim_sector` and a few other positions are compared. Returns the cheapest one, or `None` if there is
    /// none.
    ///
    /// `value_of` receives a record's owner, if it has one. It returns the record's value in eviction order, or `None` if the
    /// record must stay, for example because it is leased.
    pub(crate) fn cheapest_window<V: Ord + Copy>(
        &self,
        sectors: u32,
        victim_sector: Option<u64>,
        value_of: impl Fn(Option<u32>) -> Option<V>,
    ) -> Option<Window> {
        // All free runs may lie between new blocks.
        let at_victim = victim_sector.map(|sector| sector..sector);
        // So may the victim, and a full tier has no free runs.
        let needs_more_starts = at_victim.is_some() || self.free.sectors() == 0;
        let more_starts = self.evenly_spaced_runs().take_while(|_| needs_more_starts);
        let starts = self.longest_free_runs().chain(at_victim).chain(more_starts);
        let Candidate { range, records } = self.cheapest_around(starts, sectors, value_of)?;
        let owners = records.iter().filter_map(|valued| valued.record.owner).collect();
        Some(Window { start: range.start, owners })
    }

    /// The longest free runs of each stripe.
    fn longest_free_runs(&self) -> impl Iterator<Item = Range<u64>> {
        (0..self.stripes).flat_map(|stripe| self.free.longest(stripe).take(WINDOWS_COMPARED_MAX))
    }

    /// Returns starting points for the search for a window: empty ranges at the starts of evenly spaced records.
    fn evenly_spaced_runs(&self) -> impl Iterator<Item = Range<u64>> {
        let end = self.end();
        let step_sectors = (end / POSITIONS_COMPARED).max(1);
        let positions = (0..end).step_by(step_sectors as usize);
        let records = positions.filter_map(move |position| self.records.overlapping(position..end).next());
        records.map(|record| record.start..record.start)
    }

    /// Grows a window of `sectors` from each free run, and returns the window whose most valuable record has the lowest
    /// value. On a tie, the first window wins. `value_of` is described at [`Self::cheapest_window`].
    fn cheapest_around<V: Ord + Copy>(
        &self,
        free_runs: impl Iterator<Item = Range<u64>>,
        sectors: u32,
        value_of: impl Fn(Option<u32>) -> Option<V>,
    ) -> Option<Candidate<V>> {
        let mut cheapest = None;
        let mut cheapest_cost = None;
        for run in free_runs {
            // Only records cheaper than the best window so far are accepted, so any window that is found is cheaper.
            let Some(window) = self.window_around(run, sectors.into(), cheapest_cost, &value_of) else {
                continue;
            };
            let values = window.records.iter().map(|valued| valued.value);
            // A window without records has nothing to evict.
            let Some(cost) = values.max() else { continue };
            cheapest = Some(window);
            cheapest_cost = Some(cost);
        }
        cheapest
    }

    /// Grows a window from a free run until it has `sectors`. Each step adds the less valuable of the two adjacent records.
    /// Only records with a value below `value_bound` are added. Returns `None` if the window cannot grow far enough.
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
            // An empty window may start at a boundary.
            let end = window.range.end;
            let after = if window.range.is_empty() { self.records.get(end) } else { self.record_after(end) };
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

    /// Returns `record` with its value if a growing window may include it. Returns `None` if its eviction would not free all
    /// its sectors, if `value_of` reports that it must stay, or if its value is not below `value_bound`.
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

    /// True if releasing `record` would make all its sectors available. Sectors in the reserved window or in an extent
    /// out of service do not become available.
    fn becomes_free(&self, record: &Record) -> bool {
        let range = record.range();
        let is_reserved = self.reserved.as_ref().is_some_and(|reserved| reserved.overlap(&range) > 0);
        !is_reserved && self.extents_of(range).all(|extent| self.is_in_service(extent))
    }

    /// The record that ends where a window starts, unless a boundary lies between them.
    fn record_before(&self, start: u64) -> Option<Record> {
        if self.is_boundary(start) {
            return None;
        }
        self.records.last_before(start).filter(|record| record.end() == start)
    }

    /// The record that starts where a window ends, unless a boundary lies between them.
    fn record_after(&self, end: u64) -> Option<Record> {
        if self.is_boundary(end) {
            return None;
        }
        self.records.get(end)
    }
}

impl<V> Candidate<V> {
    /// Drops records from both ends of the window as long as the rest still has `sectors`, so that no block is evicted
    /// needlessly.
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
