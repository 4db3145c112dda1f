//! Window reservation, for a record that cannot wait until a window has no leased blocks.

use std::ops::Range;

use hearth_proto::planted_bug;

use super::SpaceMap;

/// A range of sectors that is set aside for one waiting record. Sectors that are released within the range are kept for
/// that record.
#[derive(Clone, Debug)]
pub(super) struct ReservedRange {
    range: Range<u64>,
    /// Sectors of the range that are in no record.
    free_sectors: u64,
}

impl SpaceMap {
    /// Reserves the `sectors` from `start` on for one waiting record. The records in this window stay until they are
    /// released, but no other record can take the freed sectors. Returns false if another window is reserved, because
    /// only one window is emptied at a time.
    pub(crate) fn reserve(&mut self, start: u64, sectors: u32) -> bool {
        if self.reserved.is_some() {
            return false;
        }

        let range = start..start + u64::from(sectors);
        let mut reserved = ReservedRange { range: range.clone(), free_sectors: sectors.into() };
        for record in self.records.overlapping(range.clone()) {
            reserved.free_sectors -= reserved.overlap(&record.range());
        }
        self.cut_free(range);
        self.reserved = Some(reserved);
        true
    }

    /// Turns the reserved window into a record of `sectors`, and returns its first sector. Returns `None` and changes
    /// nothing if no window of that length is reserved, or if the window still contains records.
    pub(crate) fn allocate_reserved(&mut self, sectors: u32) -> Option<u64> {
        let ReservedRange { range, .. } =
            self.reserved.take_if(|reserved| reserved.is_for(sectors) && reserved.is_free())?;
        self.add_record(range.start, sectors);
        self.mark_changed(self.extents_at(range.start, sectors));
        Some(range.start)
    }

    /// Releases the reservation if the reserved window has exactly `sectors`. Returns true if a reservation was released.
    pub(crate) fn end_reservation_for(&mut self, sectors: u32) -> bool {
        if !self.reserved.as_ref().is_some_and(|reserved| reserved.is_for(sectors)) {
            return false;
        }
        self.end_reservation();
        true
    }

    /// Releases the reservation, so that any record can use its free sectors again.
    pub(crate) fn end_reservation(&mut self) {
        if let Some(ReservedRange { range, .. }) = self.reserved.take() {
            self.add_gaps(range);
        }
    }

    /// The sectors that are reserved.
    pub(crate) fn reserved_range(&self) -> Option<Range<u64>> {
        self.reserved.as_ref().map(|reserved| reserved.range.clone())
    }

    /// Counts the released sectors of `run` that lie in the reserved window as free for the reservation. Returns the
    /// parts of `run` before and after the window, which the caller adds to the free runs. Either part may be empty.
    pub(super) fn split_reserved(&mut self, run: Range<u64>) -> [Range<u64>; 2] {
        let Some(reserved) = &mut self.reserved else { return [run, 0..0] };
        reserved.free_sectors += reserved.overlap(&run);
        let before = run.start..run.end.min(reserved.range.start);
        let after = run.start.max(reserved.range.end)..run.end;
        [before, after]
    }
}

impl ReservedRange {
    fn sectors(&self) -> u64 {
        self.range.end - self.range.start
    }

    /// True if the range was reserved for a record of `sectors`.
    fn is_for(&self, sectors: u32) -> bool {
        self.sectors() == u64::from(sectors)
    }

    /// True if all records in the range were released.
    fn is_free(&self) -> bool {
        planted_bug!(WindowReusedUnderLease => return true);
        self.free_sectors == self.sectors()
    }

    /// The number of reserved sectors in a range.
    pub(super) fn overlap(&self, other: &Range<u64>) -> u64 {
        let start = self.range.start.max(other.start);
        let end = self.range.end.min(other.end);
        end.saturating_sub(start)
    }
}
