//! A tier's space map: which sectors hold records and which are free.
//!
//! A record occupies exactly its own length, anywhere in the tier. Allocation is best-fit, and released sectors merge with
//! adjacent free sectors. No space is therefore tied to a record size, every block can be evicted individually, and records
//! are never moved.
//!
//! If no free run is long enough, the caller evicts blocks in eviction order until one is. With that order alone, one long
//! record among many short ones could empty the tier. So when a twelfth of the tier is free and still no run fits
//! ([`SpaceMap::is_scattered`]), the caller evicts the blocks in one window instead ([`SpaceMap::cheapest_window`]).
//!
//! A tier grows, shrinks and fails in whole extents. Records may span extents that are contiguous on the device. The map does
//! no I/O and does not know the record contents.
//!
//! *Invariant*: every sector of an in-service extent is in exactly one free run, record or reservation (INV-LEAK).

mod free_runs;
mod record_table;
mod reservation;
mod scrub;
mod stripes;
#[cfg(test)]
mod tests;
mod window;

use std::ops::Range;

use free_runs::FreeRuns;
use hearth_proto::limits::{RECORD_FOOTER_BYTES, SECTOR_BYTES};
use hearth_proto::planted_bug;
pub(crate) use record_table::Record;
use record_table::RecordTable;
use reservation::ReservedRange;
pub(crate) use scrub::ScrubStep;
use stripes::StripeCursor;

/// Up to 1/N of the tier may be free before a window is cleared, where N is this value. A smaller fraction evicts more
/// valuable blocks, and a larger fraction retains fewer blocks.
const FREE_DIVISOR: u64 = 12;
/// Maximum length of a record: the table stores lengths in 16 bits.
pub(crate) const RECORD_SECTORS_MAX: u32 = 65_535;

/// Returns the sector count for a record with a `payload_len`-byte payload and its footer.
pub(crate) fn record_sectors(payload_len: usize) -> u32 {
    let sectors = (payload_len + RECORD_FOOTER_BYTES).div_ceil(SECTOR_BYTES);
    u32::try_from(sectors).expect("payloads are bounded by BLOCK_BYTES_MAX")
}

/// One tier's space map. Sectors are numbered across all extents. Positions are 64-bit and record lengths are 32-bit.
pub(crate) struct SpaceMap {
    extent_sectors: u64,
    extents: Vec<Extent>,
    /// Number of extents in service.
    in_service_count: u32,
    /// Number of failed extents. Counting them for each report would keep a large tier locked for milliseconds.
    failed_count: usize,
    stripes: u16,
    cursor: StripeCursor,
    free: FreeRuns,
    records: RecordTable,
    reserved: Option<ReservedRange>,
    /// Increases whenever a scrub lists the changed extents.
    scrub_round: u64,
    used_sectors: u64,
}

struct Extent {
    stripe: u16,
    /// True if the extent starts where the previous one ends on its device.
    continues: bool,
    state: ExtentState,
    /// The last scrub round in which sectors of the extent were allocated or lost their block; zero if there is none.
    changed_round: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ExtentState {
    /// The extent is currently not on any device.
    Absent,
    InService,
    /// An I/O error took it out of service.
    Failed,
    /// The tier has become smaller.
    Withdrawn,
}

impl SpaceMap {
    /// A map without extents, for a tier on `stripes` devices.
    pub(crate) fn new(extent_sectors: u32, stripes: u16) -> Self {
        assert!(extent_sectors > 0, "an extent has sectors");
        Self {
            extent_sectors: extent_sectors.into(),
            extents: Vec::new(),
            in_service_count: 0,
            failed_count: 0,
            stripes,
            cursor: StripeCursor::default(),
            free: FreeRuns::default(),
            records: RecordTable::default(),
            reserved: None,
            scrub_round: 1,
            used_sectors: 0,
        }
    }

    /// Adds an extent on the device `stripe`, and returns its number. Its sectors are not free until
    /// [`SpaceMap::put_in_service`]. `continues` is true if the extent directly follows the previous extent on that
    /// device, so that a record may span both.
    pub(crate) fn add_extent(&mut self, stripe: u16, continues: bool) -> u32 {
        if continues {
            let previous_stripe = self.extents.last().map(|previous| previous.stripe);
            assert!(previous_stripe == Some(stripe), "only a device continues itself");
        }
        self.extents.push(Extent { stripe, continues, state: ExtentState::Absent, changed_round: 0 });
        self.extents.len() as u32 - 1
    }

    /// The number of extents.
    pub(crate) fn count(&self) -> u32 {
        self.extents.len() as u32
    }

    /// True if `sectors` is a valid record length, and a record of that length at `start` would end within the tier. Recovery
    /// uses this to validate on-disk index entries.
    pub(crate) fn contains(&self, start: u64, sectors: u32) -> bool {
        (1..=RECORD_SECTORS_MAX).contains(&sectors) && start.saturating_add(sectors.into()) <= self.end()
    }

    /// Adds a record from the index on disk during recovery, before its extents are put into service. Returns false if
    /// the record lies outside the tier, in an extent that is not absent, or across extents that are not adjacent on
    /// their device. After the last record, the caller must call [`SpaceMap::resolve_overlaps`].
    pub(crate) fn load(&mut self, start: u64, sectors: u32, owner: u32) -> bool {
        if !self.contains(start, sectors) {
            return false;
        }
        let extents = self.extents_at(start, sectors);
        let are_absent = extents.clone().all(|extent| self.is_absent(extent));
        let are_contiguous = extents.skip(1).all(|extent| self.extents[extent as usize].continues);
        if !are_absent || !are_contiguous {
            return false;
        }

        self.records.load(start, sectors, owner);
        self.used_sectors += u64::from(sectors);
        true
    }

    /// Removes loaded records until no two overlap, and returns the removed records' owners. Records overlap only if the
    /// on-disk index is inconsistent. `prefer` receives the owners of two overlapping records, and returns the owner whose
    /// record stays.
    pub(crate) fn resolve_overlaps(&mut self, prefer: impl Fn(u32, u32) -> u32) -> Vec<u32> {
        let removed = self.records.resolve_overlaps(prefer);
        for record in &removed {
            self.used_sectors -= u64::from(record.sectors);
        }
        removed.into_iter().filter_map(|record| record.owner).collect()
    }

    /// Puts an extent into service: its sectors without records become free.
    pub(crate) fn put_in_service(&mut self, extent: u32) {
        if !self.is_in_service(extent) {
            self.set_state(extent, ExtentState::InService);
            self.add_gaps(self.sectors_of(extent));
        }
    }

    /// Takes an extent out of service after an I/O error. Records there are released as usual, but their sectors do not
    /// become free.
    pub(crate) fn mark_failed(&mut self, extent: u32) {
        self.take_out_of_service(extent, ExtentState::Failed);
    }

    /// Takes an extent out of service until its drive returns. Failed and withdrawn extents stay as they are.
    pub(crate) fn mark_absent(&mut self, extent: u32) {
        if self.is_in_service(extent) {
            self.take_out_of_service(extent, ExtentState::Absent);
        }
    }

    /// True if the extent is on no device at the moment, or was not put into service yet.
    pub(crate) fn is_absent(&self, extent: u32) -> bool {
        self.extents[extent as usize].state == ExtentState::Absent
    }

    /// Clears an empty extent's failed state. The extent stays out of service until [`SpaceMap::put_in_service`].
    pub(crate) fn reuse_failed(&mut self, extent: u32) {
        self.set_state(extent, ExtentState::Absent);
    }

    /// Takes an extent out of service because the tier shrinks.
    pub(crate) fn withdraw(&mut self, extent: u32) {
        self.take_out_of_service(extent, ExtentState::Withdrawn);
    }

    pub(crate) fn is_in_service(&self, extent: u32) -> bool {
        self.extents[extent as usize].is_in_service()
    }

    pub(crate) fn is_failed(&self, extent: u32) -> bool {
        self.extents[extent as usize].state == ExtentState::Failed
    }

    pub(crate) fn is_withdrawn(&self, extent: u32) -> bool {
        self.extents[extent as usize].state == ExtentState::Withdrawn
    }

    /// True if the record that starts at a sector lies fully or partly in an out-of-service extent.
    pub(crate) fn is_out_of_service(&self, start: u64) -> bool {
        self.extents_of_record(start).any(|extent| !self.is_in_service(extent))
    }

    /// Returns the extents that the record at sector `start` spans. If no record starts there, returns the extent that
    /// contains the sector.
    pub(crate) fn extents_of_record(&self, start: u64) -> Range<u32> {
        let end = self.record_at(start).map_or(start + 1, |record| record.end());
        self.extents_of(start..end)
    }

    pub(crate) fn failed_count(&self) -> usize {
        self.failed_count
    }

    /// True if a record fits into a free run.
    pub(crate) fn has_space(&self, sectors: u32) -> bool {
        (0..self.stripes).any(|stripe| self.has_space_on(stripe, sectors))
    }

    /// True if a record fits into a free run of a stripe.
    pub(crate) fn has_space_on(&self, stripe: u16, sectors: u32) -> bool {
        self.free.tightest(stripe, sectors.into()).is_some()
    }

    /// Returns the stripe that receives the next record in the rotation, if it has no free run of `sectors`. The caller
    /// then adds an extent to that stripe, so that records stay spread over all devices.
    pub(crate) fn stripe_to_grow(&self, sectors: u32) -> Option<u16> {
        let stripe = self.cursor.order(self.stripes).next()?;
        if self.has_space_on(stripe, sectors) { None } else { Some(stripe) }
    }

    /// Allocates a record of `sectors` in the shortest free run that fits, and returns its first sector. The stripes are
    /// tried in rotation order. Returns `None` if no run is long enough.
    pub(crate) fn allocate(&mut self, sectors: u32) -> Option<u64> {
        self.allocate_preferring(None, sectors)
    }

    /// Like [`SpaceMap::allocate`], but tries the stripe `preferred` first.
    pub(crate) fn allocate_preferring(&mut self, preferred: Option<u16>, sectors: u32) -> Option<u64> {
        assert!((1..=RECORD_SECTORS_MAX).contains(&sectors), "the length of a record is bounded");
        let stripe_order = preferred.into_iter().chain(self.cursor.order(self.stripes));
        for stripe in stripe_order {
            let Some(run) = self.free.tightest(stripe, sectors.into()) else { continue };
            self.cursor.advance(stripe, sectors, self.extent_sectors);

            // A run's remainder at the end of a slab merges with the extents added when the slab grows.
            let start =
                if self.is_boundary(run.end) { run.start } else { self.free.start_in(&run, sectors.into()) };
            let end = start + u64::from(sectors);
            planted_bug!(SectorAllocatedTwice => let end = start + u64::from(sectors.div_ceil(2)));
            self.cut_free(start..end);
            self.add_record(start, sectors);
            self.mark_changed(self.extents_at(start, sectors));
            return Some(start);
        }
        None
    }

    /// Frees the record that starts at `start`. The caller must no longer read or write the record.
    pub(crate) fn release(&mut self, start: u64) {
        let range = self.remove_record(start).range();
        self.add_free(range);
    }

    /// True if at least a twelfth of the tier is free, and the free sectors add up to at least `sectors`. The caller calls
    /// this when no free run fits a record. True then means that the free space is fragmented, so the caller should evict
    /// adjacent blocks instead of more blocks in eviction order.
    pub(crate) fn is_scattered(&self, sectors: u32) -> bool {
        let capacity_sectors = u64::from(self.in_service_count) * self.extent_sectors;
        let free_sectors = self.free.sectors();
        free_sectors >= capacity_sectors / FREE_DIVISOR && free_sectors >= u64::from(sectors)
    }

    /// The record that starts at a sector.
    pub(crate) fn record_at(&self, start: u64) -> Option<Record> {
        self.records.get(start)
    }

    /// Sets or clears the owner of the record at `start`. The owner is the block's index entry handle, and is set while the
    /// block is in the eviction queues. It lets the caller find the blocks to evict from a sector range.
    pub(crate) fn set_owner(&mut self, start: u64, owner: Option<u32>) {
        self.records.set_owner(start, owner);
        if owner.is_none() {
            self.mark_changed(self.extents_of_record(start));
        }
    }

    /// The records that lie in an extent, in full or in part.
    pub(crate) fn records_in(&self, extent: u32) -> impl Iterator<Item = Record> {
        self.records.overlapping(self.sectors_of(extent))
    }

    /// The records that overlap a range.
    pub(crate) fn overlapping(&self, range: Range<u64>) -> impl Iterator<Item = Record> {
        self.records.overlapping(range)
    }

    /// The extents that contain sectors of a range.
    pub(crate) fn extents_of(&self, range: Range<u64>) -> Range<u32> {
        let first = range.start / self.extent_sectors;
        let end = range.end.div_ceil(self.extent_sectors);
        first as u32..end as u32
    }

    /// The extents that contain `sectors` from `start` on.
    pub(crate) fn extents_at(&self, start: u64, sectors: u32) -> Range<u32> {
        self.extents_of(start..start + u64::from(sectors))
    }

    /// The owners of all records.
    pub(crate) fn owners(&self) -> impl Iterator<Item = u32> {
        self.records.overlapping(0..self.end()).filter_map(|record| record.owner)
    }

    /// Bytes of all records.
    pub(crate) fn used_bytes(&self) -> u64 {
        self.used_sectors * SECTOR_BYTES as u64
    }

    pub(crate) fn sectors_of(&self, extent: u32) -> Range<u64> {
        let start = u64::from(extent) * self.extent_sectors;
        start..start + self.extent_sectors
    }

    /// The sector after the last extent.
    fn end(&self) -> u64 {
        u64::from(self.count()) * self.extent_sectors
    }

    /// Gives an extent a `state` other than `InService`, so that no further record is allocated there. Also releases the
    /// window reservation.
    fn take_out_of_service(&mut self, extent: u32, state: ExtentState) {
        // The reserved window may lie in this extent.
        self.end_reservation();
        self.cut_free(self.sectors_of(extent));
        self.set_state(extent, state);
    }

    /// Sets an extent's state and updates the extent counts.
    fn set_state(&mut self, extent: u32, state: ExtentState) {
        let previous_state = std::mem::replace(&mut self.extents[extent as usize].state, state);
        match previous_state {
            ExtentState::InService => self.in_service_count -= 1,
            ExtentState::Failed => self.failed_count -= 1,
            ExtentState::Absent | ExtentState::Withdrawn => {}
        }
        match state {
            ExtentState::InService => self.in_service_count += 1,
            ExtentState::Failed => self.failed_count += 1,
            ExtentState::Absent | ExtentState::Withdrawn => {}
        }
    }

    fn stripe_of(&self, sector: u64) -> u16 {
        self.extents[(sector / self.extent_sectors) as usize].stripe
    }

    /// True if no free run or record may span `sector - 1` and `sector`. That is the case at both ends of the tier, and
    /// between two extents unless they are adjacent on their device and both in service.
    fn is_boundary(&self, sector: u64) -> bool {
        if !sector.is_multiple_of(self.extent_sectors) {
            return false;
        }
        if sector == 0 || sector >= self.end() {
            return true;
        }
        let index = (sector / self.extent_sectors) as usize;
        let previous = &self.extents[index - 1];
        let next = &self.extents[index];
        let are_joined = next.continues && previous.is_in_service() && next.is_in_service();
        !are_joined
    }

    /// Returns the free run that contains `sector - 1`, unless a boundary separates that run from `sector`.
    fn free_run_before(&self, sector: u64) -> Option<Range<u64>> {
        if self.is_boundary(sector) { None } else { self.free.at(sector - 1) }
    }

    /// The free run that follows a range which ends at `end`, unless a boundary lies between them.
    fn free_run_after(&self, end: u64) -> Option<Range<u64>> {
        if self.is_boundary(end) { None } else { self.free.at(end) }
    }

    fn add_record(&mut self, start: u64, sectors: u32) {
        self.records.insert(start, sectors);
        self.used_sectors += u64::from(sectors);
    }

    fn remove_record(&mut self, start: u64) -> Record {
        let record = self.records.remove(start);
        self.used_sectors -= u64::from(record.sectors);
        record
    }

    /// Frees the sectors of a range that are in no record.
    fn add_gaps(&mut self, range: Range<u64>) {
        let records: Vec<_> = self.records.overlapping(range.clone()).collect();
        let mut gap_start = range.start;
        for record in records {
            self.add_free(gap_start..record.start);
            gap_start = record.end();
        }
        self.add_free(gap_start..range.end);
    }

    /// Adds the sectors of `run` to the free runs. Sectors in the reserved window are counted for the reservation
    /// instead, and sectors in extents out of service are left out.
    fn add_free(&mut self, run: Range<u64>) {
        for part in self.split_reserved(run) {
            if part.is_empty() {
                continue;
            }
            for extent in self.extents_of(part.clone()) {
                let sectors = self.sectors_of(extent);
                let piece = part.start.max(sectors.start)..part.end.min(sectors.end);
                if self.is_in_service(extent) {
                    self.merge_free(piece);
                }
            }
        }
    }

    /// Adds `run` to the free runs, merged with the free runs directly before and after it.
    fn merge_free(&mut self, mut run: Range<u64>) {
        let stripe = self.stripe_of(run.start);
        if let Some(before) = self.free_run_before(run.start) {
            self.free.remove(stripe, &before);
            run.start = before.start;
        }
        if let Some(after) = self.free_run_after(run.end) {
            self.free.remove(stripe, &after);
            run.end = after.end;
        }
        self.free.insert(stripe, run);
    }

    /// Removes `range` from the free runs, and splits the runs that reach beyond the range. Sectors in the range that are not
    /// free are ignored.
    fn cut_free(&mut self, range: Range<u64>) {
        while let Some(run) = self.free.first_in(&range) {
            let stripe = self.stripe_of(run.start);
            self.free.remove(stripe, &run);
            // The parts of the run before and after the range stay free.
            for rest in [run.start..range.start, range.end..run.end] {
                if !rest.is_empty() {
                    self.free.insert(stripe, rest);
                }
            }
        }
    }
}

impl Extent {
    fn is_in_service(&self) -> bool {
        self.state == ExtentState::InService
    }
}
