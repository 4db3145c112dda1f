//! The allocated records of a tier in the order of their positions: 8 bytes for each.

use std::collections::BTreeMap;
use std::ops::Range;

/// Number of sectors that one page of the table covers. It is small enough that inserting into a page full of
/// one-sector records moves at most 8 KiB.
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
    /// Only pages with records exist, so that memory and time follow the records, not the size of the tier.
    pages: BTreeMap<u64, Vec<PackedRecord>>,
}

impl Record {
    /// The sector after the last one.
    pub(crate) fn end(&self) -> u64 {
        self.start + u64::from(self.sectors)
    }

    fn unpack(page: u64, packed: PackedRecord) -> Self {
        Self {
            start: page * PAGE_SECTORS + u64::from(packed.offset),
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
    pub(super) fn insert(&mut self, start: u64, sectors: u32) {
        let (page, offset) = position(start);
        let records = self.page_with_space(page);
        let at = records.partition_point(|record| record.offset < offset);
        records.insert(at, PackedRecord::new(offset, sectors, NO_OWNER));
    }

    /// Adds a record in any order. The table can be searched again after [`RecordTable::resolve_overlaps`].
    pub(super) fn load(&mut self, start: u64, sectors: u32, owner: u32) {
        let (page, offset) = position(start);
        self.page_with_space(page).push(PackedRecord::new(offset, sectors, owner));
    }

    /// Sorts the records. Of two that overlap, the one stays whose owner `prefer` returns. Returns the others.
    pub(super) fn resolve_overlaps(&mut self, prefer: impl Fn(u32, u32) -> u32) -> Vec<Record> {
        let mut removed: Vec<Record> = Vec::new();
        let mut last: Option<Record> = None;
        for (page, records) in &mut self.pages {
            records.sort_by_key(|record| record.offset);
            for packed in records {
                let record = Record::unpack(*page, *packed);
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
            self.pages.entry(page).or_default().retain(|packed| Record::unpack(page, *packed) != *record);
        }
        self.pages.retain(|_, records| !records.is_empty());
        removed
    }

    fn page_with_space(&mut self, page: u64) -> &mut Vec<PackedRecord> {
        let records = self.pages.entry(page).or_default();
        if records.len() == records.capacity() {
            // Doubling would waste a quarter of the memory on average.
            records.reserve_exact(records.len() / 8 + 4);
        }
        records
    }

    /// Removes the record that begins at a sector.
    pub(super) fn remove(&mut self, start: u64) -> Record {
        let (page, records, at) = self.find_mut(start).expect("a released record is allocated (INV-LEAK)");
        let removed = records.remove(at);
        if records.is_empty() {
            self.pages.remove(&page);
        }
        Record::unpack(page, removed)
    }

    pub(super) fn set_owner(&mut self, start: u64, owner: Option<u32>) {
        let (_, records, at) = self.find_mut(start).expect("a record with an owner is allocated");
        records[at].owner = owner.unwrap_or(NO_OWNER);
    }

    /// The record that begins at a sector.
    pub(super) fn get(&self, start: u64) -> Option<Record> {
        let (page, offset) = position(start);
        let records = self.pages.get(&page)?;
        let at = records.binary_search_by_key(&offset, |record| record.offset).ok()?;
        Some(Record::unpack(page, records[at]))
    }

    /// The last record that begins before a sector, if it reaches that sector or ends there.
    pub(super) fn reaching(&self, sector: u64) -> Option<Record> {
        let found = self.pages.range(..=position(sector).0).rev().find_map(|(page, records)| {
            let count = records.partition_point(|record| Record::unpack(*page, *record).start < sector);
            Some(Record::unpack(*page, records[count.checked_sub(1)?]))
        });
        found.filter(|record| record.end() >= sector)
    }

    /// The records that overlap a range, in order.
    pub(super) fn overlapping(&self, range: Range<u64>) -> impl Iterator<Item = Record> {
        let first = self.reaching(range.start).filter(|record| record.end() > range.start);
        let later = self.pages.range(position(range.start).0..).flat_map(move |(page, records)| {
            let unpack = |record: &PackedRecord| Record::unpack(*page, *record);
            records[records.partition_point(|record| unpack(record).start < range.start)..].iter().map(unpack)
        });
        first.into_iter().chain(later.take_while(move |record| record.start < range.end))
    }

    /// The number and the records of the page with the record that begins at a sector, and its index there.
    fn find_mut(&mut self, start: u64) -> Option<(u64, &mut Vec<PackedRecord>, usize)> {
        let (page, offset) = position(start);
        let records = self.pages.get_mut(&page)?;
        let at = records.binary_search_by_key(&offset, |record| record.offset).ok()?;
        Some((page, records, at))
    }
}

fn position(sector: u64) -> (u64, u16) {
    (sector / PAGE_SECTORS, (sector % PAGE_SECTORS) as u16)
}
