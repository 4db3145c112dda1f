//! Preallocated slots of NVMe. The index on disk records in advance that they may hold records which it does
//! not name. So a block in such a slot is durable as soon as its record is, and the index can name it in a
//! later commit. After a crash, recovery reads the slots that were preallocated.
//!
//! *Limit*: a record does not contain the number of its slot. If a device misdirects a write into a
//! preallocated slot, a removed block may be back after a crash, with its correct bytes.

use std::collections::VecDeque;

use hearth_proto::Generation;
use hearth_proto::limits::SECTOR_BYTES;
use rustc_hash::FxHashMap;

use super::format::PreallocatedSlot;

/// Maximum number of preallocated slots for records of one size.
const PREALLOCATED_SLOTS_MAX: usize = 512;
/// The smallest number of slots per record size that is worth preallocating.
const PREALLOCATED_SLOTS_MIN: usize = 4;
/// Preallocated slots may occupy at most 1/N of the tier, where N is this value.
const PREALLOCATED_TIER_DIVISOR: u64 = 64;

/// Limits for the number of preallocated slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PreallocationLimits {
    /// Maximum bytes of all preallocated slots.
    pub(crate) bytes_max: u64,
    /// Part of the tier, as a divisor, that they may take.
    pub(crate) tier_divisor: u64,
    /// Minimum number of slots per record size; below it none are preallocated.
    pub(crate) slots_min: usize,
}

impl PreallocationLimits {
    pub(crate) const fn of_bytes(bytes_max: u64) -> Self {
        Self { bytes_max, tier_divisor: PREALLOCATED_TIER_DIVISOR, slots_min: PREALLOCATED_SLOTS_MIN }
    }

    /// The bytes that preallocated slots may take of a tier.
    pub(crate) fn bytes_of(&self, tier_bytes: u64) -> u64 {
        self.bytes_max.min(tier_bytes / self.tier_divisor)
    }

    /// The number of slots to preallocate for records of `sectors`, in a tier of `tier_bytes` with
    /// `size_count` record sizes in use. Zero if it would be below the minimum.
    pub(crate) fn target(&self, sectors: u32, tier_bytes: u64, size_count: usize) -> usize {
        let bytes = self.bytes_of(tier_bytes) / size_count as u64;
        let slots = bytes / (u64::from(sectors) * SECTOR_BYTES as u64);
        let slots = usize::try_from(slots).unwrap_or(usize::MAX).min(PREALLOCATED_SLOTS_MAX);
        if slots < self.slots_min { 0 } else { slots }
    }
}

/// The preallocated slots without records, by record size in sectors.
#[derive(Default)]
pub(crate) struct PreallocatedSlots {
    by_size: FxHashMap<u32, SlotsOfSize>,
    sectors: u64,
    /// The last records without a preallocated slot, by size.
    missed: VecDeque<u32>,
}

#[derive(Default)]
struct SlotsOfSize {
    slots: VecDeque<PreallocatedSlot>,
    /// More slots are requested when no more than this number is left.
    low_mark: usize,
    refill_requested: bool,
    /// How often slots of other sizes were preallocated since one of these was taken.
    idle: u32,
}

/// Unused slots are released after this number of preallocations for other sizes.
const IDLE_MAX: u32 = 8;
/// Slots are preallocated for a size that occurs twice among this number of records.
const MISSED_MAX: usize = 16;

impl PreallocatedSlots {
    /// Takes a slot for the record of `put`; `None` if no slot was free of newer records when it was
    /// preallocated. The second value is true if more slots have to be preallocated; it is true once, until
    /// slots are added.
    pub(crate) fn take(&mut self, sectors: u32, put: Generation) -> (Option<PreallocatedSlot>, bool) {
        let Some(slots_of_size) = self.by_size.get_mut(&sectors) else { return (None, false) };
        slots_of_size.idle = 0;
        let is_valid = slots_of_size.slots.front().is_some_and(|slot| slot.from <= put);
        let taken = if is_valid { slots_of_size.slots.pop_front() } else { None };
        self.sectors -= taken.map_or(0, |_| u64::from(sectors));
        let is_low = slots_of_size.slots.len() <= slots_of_size.low_mark
            && !std::mem::replace(&mut slots_of_size.refill_requested, true);
        (taken, is_low)
    }

    /// Records a record without a preallocated slot. Returns true if slots for its size are worth preallocating.
    pub(crate) fn record_miss(&mut self, sectors: u32) -> bool {
        let is_repeated = self.missed.contains(&sectors);
        if self.missed.len() == MISSED_MAX {
            self.missed.pop_front();
        }
        self.missed.push_back(sectors);
        is_repeated
    }

    /// Adds preallocated slots. More are requested when no more than `low_mark` are left.
    pub(crate) fn add(
        &mut self,
        sectors: u32,
        slots: impl Iterator<Item = PreallocatedSlot>,
        low_mark: usize,
    ) {
        let slots_of_size = self.by_size.entry(sectors).or_default();
        let before = slots_of_size.slots.len();
        slots_of_size.slots.extend(slots);
        self.sectors += (slots_of_size.slots.len() - before) as u64 * u64::from(sectors);
        (slots_of_size.low_mark, slots_of_size.refill_requested) = (low_mark, false);
    }

    pub(crate) fn count(&self, sectors: u32) -> usize {
        self.by_size.get(&sectors).map_or(0, |slots_of_size| slots_of_size.slots.len())
    }

    /// Record sizes other than `sectors` that have slots or used one recently.
    pub(crate) fn other_size_count(&self, sectors: u32) -> usize {
        self.by_size.keys().filter(|other| **other != sectors).count()
    }

    /// Sectors of all slots.
    pub(crate) fn sectors(&self) -> u64 {
        self.sectors
    }

    /// Removes the slots of record sizes other than `sectors` that were not used for a long time. Called when
    /// slots of `sectors` are preallocated.
    pub(crate) fn take_idle(&mut self, sectors: u32) -> Vec<PreallocatedSlot> {
        let is_idle = |other, slots_of_size: &mut SlotsOfSize| {
            slots_of_size.idle += u32::from(other != sectors);
            slots_of_size.idle > IDLE_MAX
        };
        self.take_where(is_idle, |_| true)
    }

    /// Removes the slots of record sizes other than `sectors`.
    pub(crate) fn take_others(&mut self, sectors: u32) -> Vec<PreallocatedSlot> {
        self.take_where(|other, _| other != sectors, |_| true)
    }

    /// Removes as few adjacent slots of another record size as a record of `sectors` needs. Removes none if there are
    /// not enough adjacent ones.
    pub(crate) fn take_adjacent(&mut self, sectors: u32) -> Vec<PreallocatedSlot> {
        let mut others = self.by_size.iter_mut().filter(|(other, _)| **other != sectors);
        let start = others.find_map(|(other, slots_of_size)| {
            let slots = slots_of_size.slots.make_contiguous();
            let mut runs = slots.chunk_by(|one, next| one.sector + u64::from(*other) == next.sector);
            runs.find(|run| run.len() >= sectors.div_ceil(*other) as usize).map(|run| run[0].sector)
        });
        let Some(start) = start else { return Vec::new() };
        self.take_slots(|slot| (start..start + u64::from(sectors)).contains(&slot.sector))
    }

    /// Removes the slots for which `is_taken` is true.
    pub(crate) fn take_slots(
        &mut self,
        is_taken: impl Fn(&PreallocatedSlot) -> bool,
    ) -> Vec<PreallocatedSlot> {
        self.take_where(|_, _| true, is_taken)
    }

    fn take_where(
        &mut self,
        is_looked_at: impl Fn(u32, &mut SlotsOfSize) -> bool,
        is_taken: impl Fn(&PreallocatedSlot) -> bool,
    ) -> Vec<PreallocatedSlot> {
        let mut taken = Vec::new();
        for (sectors, slots_of_size) in &mut self.by_size {
            if is_looked_at(*sectors, slots_of_size) {
                let (released, left): (VecDeque<_>, _) =
                    std::mem::take(&mut slots_of_size.slots).into_iter().partition(&is_taken);
                slots_of_size.slots = left;
                self.sectors -= released.len() as u64 * u64::from(*sectors);
                taken.extend(released);
            }
        }
        self.by_size
            .retain(|_, slots_of_size| !slots_of_size.slots.is_empty() || slots_of_size.idle <= IDLE_MAX);
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slot(sector: u64, from: u64) -> PreallocatedSlot {
        PreallocatedSlot { sector, from: Generation(from), sectors: 1 }
    }

    #[test]
    fn a_slot_only_serves_later_puts() {
        let mut preallocated = PreallocatedSlots::default();
        preallocated.add(3, [slot(9, 7)].into_iter(), 0);
        assert_eq!(preallocated.take(3, Generation(6)), (None, false));
        assert_eq!(preallocated.take(4, Generation(9)), (None, false));
        assert_eq!(preallocated.sectors(), 3);
        assert_eq!(preallocated.take(3, Generation(7)), (Some(slot(9, 7)), true));
        assert_eq!(preallocated.sectors(), 0);
    }

    #[test]
    fn preallocation_is_a_small_part_of_the_tier() {
        let limits = PreallocationLimits::of_bytes(1 << 20);
        assert_eq!(limits.target(1, 1 << 40, 1), 256);
        assert_eq!(limits.target(1, 1 << 40, 4), 64, "for each of four record sizes");
        assert_eq!(limits.target(1, 16 << 20, 1), 64, "1.6% of it");
        assert_eq!(limits.target(65, 1 << 40, 1), 0, "three are below the minimum");
        assert_eq!(PreallocationLimits::of_bytes(0).target(1, 1 << 40, 1), 0);
        assert_eq!(PreallocationLimits::of_bytes(u64::MAX).target(1, u64::MAX, 1), PREALLOCATED_SLOTS_MAX);
    }

    #[test]
    fn a_refill_is_requested_once() {
        let mut preallocated = PreallocatedSlots::default();
        preallocated.add(1, (0..4).map(|sector| slot(sector, 0)), 2);
        let refill_requested = std::array::from_fn(|_| preallocated.take(1, Generation(1)).1);
        assert_eq!(refill_requested, [false, true, false, false, false]);
        preallocated.add(1, [slot(4, 0)].into_iter(), 2);
        assert_eq!(preallocated.take(1, Generation(1)), (Some(slot(4, 0)), true));
    }

    #[test]
    fn only_adjacent_slots_that_suffice_are_taken_for_another_size() {
        let mut preallocated = PreallocatedSlots::default();
        preallocated.add(1, [0, 2, 5, 6, 7].map(|sector| slot(sector, 0)).into_iter(), 0);
        assert_eq!(preallocated.take_adjacent(1), []);
        assert_eq!(preallocated.take_adjacent(4), []);
        assert_eq!(preallocated.take_adjacent(2), [slot(5, 0), slot(6, 0)]);
        assert_eq!(preallocated.sectors(), 3);
    }

    #[test]
    fn idle_slots_are_released() {
        let mut preallocated = PreallocatedSlots::default();
        preallocated.add(1, [slot(0, 0), slot(1, 0)].into_iter(), 0);
        preallocated.add(2, [slot(10, 0)].into_iter(), 0);
        for _ in 0..IDLE_MAX {
            assert_eq!(preallocated.take_idle(9), []);
        }
        preallocated.take(1, Generation(1));
        assert_eq!(preallocated.other_size_count(9), 2);
        assert_eq!(preallocated.take_idle(9), [slot(10, 0)]);
        assert_eq!((preallocated.other_size_count(9), preallocated.sectors()), (1, 1), "slots in use stay");
        assert_eq!(preallocated.take_others(9), [slot(1, 0)]);
        assert_eq!(preallocated.sectors(), 0);
    }
}
