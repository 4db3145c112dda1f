//! Scrubbing: a pass over a tier's sectors that hold no block, so that their old contents can be erased while the tier is
//! online.

use std::ops::Range;

use super::SpaceMap;

/// What the first sectors of a range need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ScrubStep {
    /// They are allocated as a record now. The caller erases and releases it.
    Erase,
    /// They belong to a stored block, whose record has overwritten all of them.
    Skip,
    /// They are leased, reserved or being transferred, or their drive is out of service. The caller tries again later.
    Defer,
}

impl SpaceMap {
    /// Records that these extents may have bytes that belong to no stored block, so that the next scrub visits them.
    pub(crate) fn mark_changed(&mut self, extents: Range<u32>) {
        for extent in extents {
            self.extents[extent as usize].changed_round = self.scrub_round;
        }
    }

    /// Returns the extents that have changed after `listed_round`, and advances that value for the next call. With zero,
    /// returns all extents that were ever used.
    pub(crate) fn changed_extents(&mut self, listed_round: &mut u64) -> Vec<u32> {
        let previous_round = std::mem::replace(listed_round, self.scrub_round);
        self.scrub_round += 1;
        (0..self.count())
            .filter(|extent| self.extents[*extent as usize].changed_round > previous_round)
            .collect()
    }

    /// The number of sectors in `range` that belong to no stored block.
    pub(crate) fn unowned_sectors(&self, range: &Range<u64>) -> u64 {
        let owned = self.records.overlapping(range.clone()).filter(|record| record.owner.is_some());
        let owned_sectors: u64 =
            owned.map(|record| record.end().min(range.end) - record.start.max(range.start)).sum();
        range.end - range.start - owned_sectors
    }

    /// Decides the next scrub step. A scrub erases all sectors that hold no block. `range` is the remaining range to examine,
    /// and lies within one extent. Returns the step for the first sectors in `range`, and where those sectors end.
    ///
    /// For [`ScrubStep::Erase`], up to `sectors_max` sectors are allocated as a record, so that no put uses them
    /// meanwhile. The caller erases and releases that record.
    pub(crate) fn begin_scrub(&mut self, range: Range<u64>, sectors_max: u32) -> (ScrubStep, u64) {
        let start = range.start;
        let extent = self.extents_of(range.clone()).start;

        let first_record = self.records.overlapping(range.clone()).next();
        if let Some(record) = first_record
            && record.start <= start
        {
            let step = if record.owner.is_some() { ScrubStep::Skip } else { ScrubStep::Defer };
            return (step, record.end().min(range.end));
        }

        let gap_end = first_record.map_or(range.end, |record| record.start);
        let step_end = gap_end.min(start + u64::from(sectors_max));
        let end = match self.free.at(start) {
            Some(run) => run.end.min(step_end),
            // The sectors are reserved, or their drive is out of service.
            None if self.is_in_service(extent) || self.is_absent(extent) => {
                return (ScrubStep::Defer, step_end);
            }
            // Failed and withdrawn extents have no free runs.
            None => step_end,
        };

        self.cut_free(start..end);
        self.add_record(start, (end - start) as u32);
        (ScrubStep::Erase, end)
    }
}
