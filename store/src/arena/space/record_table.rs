//! The allocated records of a tier in the order of their positions: 8 bytes for each.

use std::ops::Range;

/// Number of sectors that one page of the table covers. It is small enough that inserting into a page full of
/// one-sector records moves at most 8 KiB.
const PAGE_SECTORS: u32 = 1_024;
/// The owner of a record that is being written, read or released.
const NO_OWNER: u32 = u32::MAX;

/// An allocated run of sectors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    /// First sector that the record occupies.
    pub(crate) start: u32,
    /// Length of the record in sectors.
    pub(crate) sectors: u32,
    /// The handle that the caller has set.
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
    pages: Vec<Vec<PackedRecord>>,
}

impl Record {
    /// The sector after the last one.
    pub(crate) fn end(&self) -> u32 {
        self.start + self.sectors
    }

    fn unpack(page: usize, packed: PackedRecord) -> Self {
        Self {
            start: page as u32 * PAGE_SECTORS + u32::from(packed.offset),
            sectors: packed.sectors.into(),
            owner: Some(packed.owner).filter(|owner| *owner != NO_OWNER),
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
    pub(super) fn insert(&mut self, start: u32, sectors: u32) {
        let (page, offset) = position(start);
        let records = self.page_with_space(page);
        let at = records.partition_point(|record| record.offset < offset);
        records.insert(at, PackedRecord::new(offset, sectors, NO_OWNER));
    }

    /// Adds a record in any order. The table can be searched again after [`RecordTable::resolve_overlaps`].
    pub(super) fn load(&mut self, start: u32, sectors: u32, owner: u32) {
        let (page, offset) = position(start);
        self.page_with_space(page).push(PackedRecord::new(offset, sectors, owner));
    }

    /// Sorts the records. Of two that overlap, the one stays whose owner `prefer` returns. Returns the others.
    pub(super) fn resolve_overlaps(&mut self, prefer: impl Fn(u32, u32) -> u32) -> Vec<Record> {
        let mut removed: Vec<Record> = Vec::new();
        let mut last: Option<Record> = None;
        for page in 0..self.pages.len() {
            self.pages[page].sort_by_key(|record| record.offset);
            for packed in &self.pages[page] {
                let record = Record::unpack(page, *packed);
                let before = last.filter(|last| last.end() > record.start);
                let preferred = before.and_then(|before| Some(prefer(before.owner?, record.owner?)));
                if preferred.is_some() && preferred != record.owner {
                    removed.push(record);
                } else {
                    removed.extend(before);
                    last = Some(record);
                }
            }
        }
        for record in &removed {
            let (page, _) = position(record.start);
            self.pages[page].retain(|packed| Record::unpack(page, *packed) != *record);
        }
        removed
    }

    fn page_with_space(&mut self, page: usize) -> &mut Vec<PackedRecord> {
        if self.pages.len() <= page {
            self.pages.resize_with(page + 1, Vec::new);
        }
        let records = &mut self.pages[page];
        if records.len() == records.capacity() {
            // Doubling would waste a quarter of the memory on average.
            records.reserve_exact(records.len() / 8 + 4);
        }
        records
    }

    /// Removes the record that begins at a sector.
    pub(super) fn remove(&mut self, start: u32) -> Record {
        let (page, at) = self.find(start).expect("a released record is allocated (INV-LEAK)");
        let records = &mut self.pages[page];
        let removed = records.remove(at);
        if records.is_empty() {
            *records = Vec::new();
        }
        Record::unpack(page, removed)
    }

    pub(super) fn set_owner(&mut self, start: u32, owner: Option<u32>) {
        let (page, at) = self.find(start).expect("a record with an owner is allocated");
        self.pages[page][at].owner = owner.unwrap_or(NO_OWNER);
    }

    /// The record that begins at a sector.
    pub(super) fn get(&self, start: u32) -> Option<Record> {
        let (page, at) = self.find(start)?;
        Some(Record::unpack(page, self.pages[page][at]))
    }

    /// The last record that begins before a sector, if it reaches that sector or ends there.
    pub(super) fn reaching(&self, sector: u32) -> Option<Record> {
        let before = sector.checked_sub(1)?;
        let (last, offset) = position(before);
        let first = last.saturating_sub(usize::from(u16::MAX).div_ceil(PAGE_SECTORS as usize));
        let found = (first..=last).rev().find_map(|page| {
            let records = self.pages.get(page)?;
            let count = match page == last {
                true => records.partition_point(|record| record.offset <= offset),
                false => records.len(),
            };
            Some(Record::unpack(page, records[count.checked_sub(1)?]))
        });
        found.filter(|record| record.end() >= sector)
    }

    /// The records that overlap a range, in order.
    pub(super) fn overlapping(&self, range: Range<u32>) -> impl Iterator<Item = Record> {
        let first = self.reaching(range.start).filter(|record| record.end() > range.start);
        let (page, offset) = position(range.start);
        let from = self.pages.get(page).map_or(0, |records| records.partition_point(|it| it.offset < offset));
        let pages = (page..).zip(self.pages.iter().skip(page));
        let all = pages.flat_map(|(page, records)| records.iter().map(move |it| Record::unpack(page, *it)));
        first.into_iter().chain(all.skip(from).take_while(move |record| record.start < range.end))
    }

    fn find(&self, start: u32) -> Option<(usize, usize)> {
        let (page, offset) = position(start);
        let at = self.pages.get(page)?.binary_search_by_key(&offset, |record| record.offset).ok()?;
        Some((page, at))
    }
}

fn position(sector: u32) -> (usize, u16) {
    ((sector / PAGE_SECTORS) as usize, (sector % PAGE_SECTORS) as u16)
}
