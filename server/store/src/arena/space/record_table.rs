//! A tier's allocated records, sorted by position, at 8 bytes each.

use std::collections::BTreeMap;
use std::ops::Range;

/// Number of sectors that one table page covers. It is small enough that inserting into a page full of one-sector records
/// moves at most 8 KiB.
const PAGE_SECTORS: u64 = 1_024;
/// The owner of a record that is being written, read or released.
const NO_OWNER: u32 = u32::MAX;

/// An allocated run of sectors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    /// First sector that the record occupies.
    pub(crate) start: u64,
    /// Length of the record in sectors.
    pub(crate) sectors: u32,
    /// The index entry handle for the record's block; `None` while the block is not in the eviction queues.
    pub(crate) owner: Option<u32>,
}

/// A record within its page.
#[derive(Clone, Copy)]
struct PackedRecord {
    offset: u16,
    sectors: u16,
    owner: u32,
}

const _: () = assert!(size_of::<PackedRecord>() == 8);

/// The records of a tier. Each is in the page that contains its first sector.
#[derive(Default)]
pub(super) struct RecordTable {
    /// Only pages with records exist, so that memory and time follow the records, not the size of the tier.
    pages: BTreeMap<u64, Vec<PackedRecord>>,
}

impl Record {
    /// The sector after the last one.
    pub(crate) fn end(&self) -> u64 {
        self.start + u64::from(self.sectors)
    }

    /// The sectors that the record occupies.
    pub(super) fn range(&self) -> Range<u64> {
        self.start..self.end()
    }

    fn unpack(page: u64, packed: PackedRecord) -> Self {
        Self {
            start: page * PAGE_SECTORS + u64::from(packed.offset),
            sectors: packed.sectors.into(),
            owner: if packed.owner == NO_OWNER { None } else { Some(packed.owner) },
        }
    }

    /// Decides which of two overlapping records stays: true for this record, false for `earlier`. `prefer` receives both
    /// owners and returns the owner whose record stays.
    fn replaces(&self, earlier: &Self, prefer: impl Fn(u32, u32) -> u32) -> bool {
        match (earlier.owner, self.owner) {
            (Some(earlier_owner), Some(owner)) => prefer(earlier_owner, owner) == owner,
            _ => true,
        }
    }
}

impl PackedRecord {
    fn new(offset: u16, sectors: u32, owner: u32) -> Self {
        let sectors = u16::try_from(sectors).expect("records are bounded by RECORD_SECTORS_MAX");
        Self { offset, sectors, owner }
    }
}

impl RecordTable {
    /// Adds a record without an owner. The caller has found its sectors free.
    pub(super) fn insert(&mut self, start: u64, sectors: u32) {
        let (page, offset) = position(start);
        let records = self.page_with_space(page);
        let index = records.partition_point(|record| record.offset < offset);
        records.insert(index, PackedRecord::new(offset, sectors, NO_OWNER));
    }

    /// Adds a record during recovery, without keeping its page sorted. The table must not be searched until
    /// [`RecordTable::resolve_overlaps`] has sorted it.
    pub(super) fn load(&mut self, start: u64, sectors: u32, owner: u32) {
        let (page, offset) = position(start);
        self.page_with_space(page).push(PackedRecord::new(offset, sectors, owner));
    }

    /// Sorts the loaded records, and removes records until no two overlap. Returns the removed records. `prefer` receives
    /// the owners of two overlapping records, and returns the owner whose record stays.
    pub(super) fn resolve_overlaps(&mut self, prefer: impl Fn(u32, u32) -> u32) -> Vec<Record> {
        let mut removed: Vec<Record> = Vec::new();
        let mut last_kept: Option<Record> = None;
        for (page, records) in &mut self.pages {
            records.sort_by_key(|record| record.offset);
            for packed in records {
                let record = Record::unpack(*page, *packed);
                let overlapped = last_kept.filter(|kept| kept.end() > record.start);
                match overlapped {
                    None => last_kept = Some(record),
                    Some(earlier) if record.replaces(&earlier, &prefer) => {
                        removed.push(earlier);
                        last_kept = Some(record);
                    }
                    Some(_) => removed.push(record),
                }
            }
        }

        for record in &removed {
            let (page, _) = position(record.start);
            let records = self.pages.entry(page).or_default();
            records.retain(|packed| Record::unpack(page, *packed) != *record);
        }
        self.pages.retain(|_, records| !records.is_empty());
        removed
    }

    /// Returns the records of a page, with capacity for one more. Creates the page if it is missing.
    fn page_with_space(&mut self, page: u64) -> &mut Vec<PackedRecord> {
        let records = self.pages.entry(page).or_default();
        if records.len() == records.capacity() {
            // The page grows by about an eighth, because doubling would waste a quarter of the memory on average.
            records.reserve_exact(records.len() / 8 + 4);
        }
        records
    }

    /// Removes the record that starts at a sector.
    pub(super) fn remove(&mut self, start: u64) -> Record {
        let (page, _) = position(start);
        let (records, index) = self.find_mut(start).expect("a released record is allocated (INV-LEAK)");
        let removed = records.remove(index);
        if records.is_empty() {
            self.pages.remove(&page);
        }
        Record::unpack(page, removed)
    }

    pub(super) fn set_owner(&mut self, start: u64, owner: Option<u32>) {
        let (records, index) = self.find_mut(start).expect("a record with an owner is allocated");
        records[index].owner = owner.unwrap_or(NO_OWNER);
    }

    /// The record that starts at a sector.
    pub(super) fn get(&self, start: u64) -> Option<Record> {
        let (page, offset) = position(start);
        let records = self.pages.get(&page)?;
        let index = records.binary_search_by_key(&offset, |record| record.offset).ok()?;
        Some(Record::unpack(page, records[index]))
    }

    /// The last record that starts before a sector.
    pub(super) fn last_before(&self, sector: u64) -> Option<Record> {
        let (last_page, _) = position(sector);
        for (page, records) in self.pages.range(..=last_page).rev() {
            let count = count_before(*page, records, sector);
            if count > 0 {
                return Some(Record::unpack(*page, records[count - 1]));
            }
        }
        None
    }

    /// The records that overlap a range, in order.
    pub(super) fn overlapping(&self, range: Range<u64>) -> impl Iterator<Item = Record> {
        let reaching_into = self.last_before(range.start).filter(|record| record.end() > range.start);
        let beginning_inside =
            self.at_or_after(range.start).take_while(move |record| record.start < range.end);
        reaching_into.into_iter().chain(beginning_inside)
    }

    /// The records that start at a sector or later, in order.
    fn at_or_after(&self, sector: u64) -> impl Iterator<Item = Record> {
        let (first_page, _) = position(sector);
        self.pages.range(first_page..).flat_map(move |(page, records)| {
            let skipped = count_before(*page, records, sector);
            records[skipped..].iter().map(|packed| Record::unpack(*page, *packed))
        })
    }

    /// Finds the record that starts at `start`. Returns its page's record list and its index in that list.
    fn find_mut(&mut self, start: u64) -> Option<(&mut Vec<PackedRecord>, usize)> {
        let (page, offset) = position(start);
        let records = self.pages.get_mut(&page)?;
        let index = records.binary_search_by_key(&offset, |record| record.offset).ok()?;
        Some((records, index))
    }
}

/// Returns a sector's page and its offset within that page.
fn position(sector: u64) -> (u64, u16) {
    (sector / PAGE_SECTORS, (sector % PAGE_SECTORS) as u16)
}

/// Counts the records in a page's sorted `records` that start before a sector.
fn count_before(page: u64, records: &[PackedRecord], sector: u64) -> usize {
    records.partition_point(|packed| Record::unpack(page, *packed).start < sector)
}
