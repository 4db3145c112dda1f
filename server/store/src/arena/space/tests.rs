use std::collections::BTreeMap;

use proptest::prelude::*;

use super::window::Window;
use super::*;

const EXTENT: u32 = 64;

/// A map on `stripes` devices with `count` extents each, which continue one another.
fn map(stripes: u16, count: u32) -> SpaceMap {
    let mut map = SpaceMap::new(EXTENT, stripes);
    for stripe in 0..stripes {
        for n in 0..count {
            let extent = map.add_extent(stripe, n > 0);
            map.put_in_service(extent);
        }
    }
    map
}

fn free_runs(map: &SpaceMap) -> Vec<Range<u64>> {
    let mut runs: Vec<_> = (0..map.stripes).flat_map(|stripe| map.free.longest(stripe)).collect();
    runs.sort_by_key(|run| run.start);
    runs
}

/// Asserts the invariant: free runs, records and the reservation cover every sector in service once.
fn check(map: &SpaceMap) {
    let mut covered = vec![0_u8; map.extents.len() * EXTENT as usize];
    let mut cover = |range: Range<u64>| {
        for sector in range {
            covered[sector as usize] += 1;
        }
    };
    let records: Vec<_> = map.overlapping(0..map.end()).collect();
    for record in &records {
        cover(record.start..record.end());
    }
    let runs = free_runs(map);
    for run in &runs {
        cover(run.clone());
    }
    for touching in runs.windows(2).filter(|pair| pair[0].end == pair[1].start) {
        assert!(map.is_boundary(touching[1].start), "free neighbours merge: {touching:?}");
    }
    for (sector, count) in (0..).zip(covered) {
        let reserved = map.reserved_range().is_some_and(|range| range.contains(&sector));
        let in_service = map.extents[(sector / u64::from(EXTENT)) as usize].is_in_service();
        assert!(count <= 1, "sector {sector} is allocated twice");
        assert!(count == 1 || reserved || !in_service, "sector {sector} is leaked");
    }
    let used: u32 = records.iter().map(|record| record.sectors).sum();
    assert_eq!(map.used_sectors, u64::from(used));
    assert_eq!(map.free.sectors(), runs.iter().map(|run| run.end - run.start).sum::<u64>());
}

/// Equal value for every block that is not leased.
fn unless(leased: &[u64]) -> impl Fn(Option<u32>) -> Option<()> {
    let leased = leased.to_vec();
    move |owner| (!leased.contains(&owner?.into())).then_some(())
}

/// Fills the map with records of `sectors`, each owned by its first sector.
fn fill(map: &mut SpaceMap, sectors: u32) -> Vec<u64> {
    let records: Vec<_> = std::iter::from_fn(|| map.allocate(sectors)).collect();
    for start in &records {
        map.set_owner(*start, Some(*start as u32));
    }
    records
}

#[test]
fn records_of_one_length_lie_next_to_each_other() {
    let mut map = map(1, 4);
    assert_eq!(fill(&mut map, 5), (0..51).map(|n| n * 5).collect::<Vec<_>>(), "they cross extents");
    map.release(35);
    assert_eq!(map.allocate(5), Some(35));
}

#[test]
fn the_tightest_run_is_taken() {
    let mut map = map(1, 1);
    fill(&mut map, 4);
    for start in [4, 8, 20, 40, 44, 48] {
        map.release(start);
    }
    // The rest of the last run stays on the side of the gap at 11.
    assert_eq!([4, 7, 9, 2].map(|sectors| map.allocate(sectors)), [Some(20), Some(4), Some(43), Some(41)]);
}

#[test]
fn records_do_not_cross_boundaries() {
    let mut map = SpaceMap::new(EXTENT, 1);
    for continues in [false, true, false] {
        let extent = map.add_extent(0, continues);
        map.put_in_service(extent);
    }
    assert_eq!(free_runs(&map), [0..128, 128..192]);
    assert_eq!((map.allocate(129), map.allocate(100), map.allocate(60)), (None, Some(0), Some(128)));
    assert_eq!(map.allocate(29), None);
}

#[test]
fn stripes_take_turns() {
    let mut map = map(3, 8);
    let stripes: Vec<_> =
        (0..24).map(|_| map.allocate(4).map(|start| map.stripe_of(start)).unwrap()).collect();
    let turns: Vec<_> =
        stripes.chunk_by(|one, other| one == other).map(|turn| (turn[0], turn.len())).collect();
    assert_eq!(
        turns,
        [(1, 4), (2, 4), (0, 4), (1, 4), (2, 4), (0, 4)],
        "a quarter of these small extents each"
    );
}

#[test]
fn consecutive_segments_are_on_different_stripes() {
    let mut map = SpaceMap::new(32_768, 8);
    for stripe in 0..8 {
        let extent = map.add_extent(stripe, false);
        map.put_in_service(extent);
    }
    let stripes = [(); 9].map(|()| map.allocate(record_sectors(10 << 20)).map(|start| map.stripe_of(start)));
    assert_eq!(stripes, [1, 2, 3, 4, 5, 6, 7, 0, 1].map(Some));
}

#[test]
fn windows_consist_of_the_least_valuable_records() {
    let mut map = map(1, 1);
    fill(&mut map, 8);
    for start in [8, 40] {
        map.release(start);
    }
    let value = |owner: Option<u32>| owner.map(|owner| (owner < 32, owner));
    assert_eq!(map.cheapest_window(20, None, value), Some(Window { start: 32, owners: vec![32, 48] }));
    assert_eq!(
        map.cheapest_window(20, None, unless(&[0, 32, 48])),
        Some(Window { start: 8, owners: vec![16, 24] })
    );
}

#[test]
fn a_window_has_no_record_that_is_not_needed() {
    let mut map = map(1, 1);
    for sectors in [2, 2, 20, 40] {
        let start = map.allocate(sectors).unwrap();
        map.set_owner(start, Some(start as u32));
    }
    map.release(2);
    assert_eq!(map.cheapest_window(20, None, |owner| owner), Some(Window { start: 2, owners: vec![4] }));
}

#[test]
fn windows_include_records_that_begin_far_before() {
    let mut map = SpaceMap::new(32_768, 1);
    map.add_extent(0, false);
    map.put_in_service(0);
    let starts = [20_000, 12_768].map(|sectors| map.allocate(sectors).unwrap());
    map.set_owner(starts[0], Some(7));
    map.release(starts[1]);
    assert_eq!(map.cheapest_window(20_001, None, |owner| owner), Some(Window { start: 0, owners: vec![7] }));
}

#[test]
fn a_window_with_a_leased_record_is_refused() {
    let mut map = map(1, 1);
    let records = fill(&mut map, 8);
    map.release(24);
    assert_eq!(map.cheapest_window(24, None, unless(&[16, 32])), None);
    map.set_owner(32, None);
    assert_eq!(
        map.cheapest_window(24, None, unless(&[16])),
        None,
        "a record that is being written has no owner"
    );
    assert_eq!(map.used_sectors, 8 * (records.len() as u64 - 1));
}

#[test]
fn the_next_victim_is_an_alternative_to_gaps_between_new_blocks() {
    let mut map = map(1, 1);
    fill(&mut map, 8);
    map.release(48);
    let owners = |victim_sector| map.cheapest_window(16, victim_sector, |owner| owner).unwrap().owners;
    assert_eq!((owners(None), owners(Some(0))), (vec![40], vec![0, 8]));
}

/// With several files, 0.1.0 has left almost a quarter of each extent free.
#[test]
fn gaps_merge_while_records_are_replaced_in_any_order() {
    const SECTORS: u32 = 17;
    const EXTENTS: u32 = 64;
    let mut map = SpaceMap::new(EXTENT, 1);
    let mut records = Vec::new();
    for number in 0..EXTENTS {
        map.add_extent(0, number > 0);
        records.extend((0..3).map(|index| u64::from(number * EXTENT + index * SECTORS)));
    }
    assert!(records.iter().all(|start| map.load(*start, SECTORS, 0)));
    for extent in 0..EXTENTS {
        map.put_in_service(extent);
    }
    records.sort_by_key(|start| start * 7_919 % 1_009);

    let mut records = std::collections::VecDeque::from(records);
    let fitting_count = (EXTENTS * EXTENT / SECTORS) as usize;
    for _ in 0..3 * fitting_count {
        while !map.has_space(SECTORS) {
            map.release(records.pop_front().unwrap());
        }
        records.push_back(map.allocate(SECTORS).unwrap());
    }
    check(&map);
    assert!(records.len() * 100 >= fitting_count * 90, "{} of {fitting_count}", records.len());
}

#[test]
fn a_full_tier_has_windows() {
    let mut map = map(1, 1);
    fill(&mut map, 8);
    assert_eq!(map.cheapest_window(12, None, |owner| owner), Some(Window { start: 0, owners: vec![0, 8] }));
}

#[test]
fn a_reservation_waits_for_the_last_lease() {
    let mut map = map(1, 1);
    fill(&mut map, 8);
    assert!(map.reserve(16, 20) && !map.reserve(0, 8));
    for start in [16, 24] {
        map.release(start);
    }
    assert_eq!((map.allocate_reserved(20), map.allocate(1)), (None, None), "32 is still leased");
    check(&map);
    map.release(32);
    assert_eq!(map.allocate(4), Some(36), "only the window is reserved");
    assert_eq!(map.allocate_reserved(8), None, "it is for a longer record");
    assert_eq!((map.allocate_reserved(20), map.allocate_reserved(20)), (Some(16), None));
    check(&map);
}

#[test]
fn an_ended_reservation_frees_its_sectors() {
    let mut map = map(1, 1);
    fill(&mut map, 8);
    assert!(map.reserve(4, 24));
    for start in [0, 16] {
        map.release(start);
    }
    map.end_reservation();
    check(&map);
    assert_eq!(free_runs(&map), [0..8, 16..24]);
}

#[test]
fn a_failed_extent_ends_the_reservation() {
    let mut map = map(1, 2);
    assert!(map.reserve(0, 8));
    map.mark_failed(0);
    assert_eq!((map.allocate_reserved(8), map.allocate(8)), (None, Some(64)));
}

#[test]
fn a_scrub_visits_only_the_extents_that_have_changed() {
    let mut map = map(1, 3);
    let mut round = 0;
    assert!(map.changed_extents(&mut round).is_empty(), "they were never used");
    let record = map.allocate(70).unwrap();
    map.set_owner(record, Some(1));
    assert_eq!(map.changed_extents(&mut round), [0, 1]);

    assert_eq!(map.begin_scrub(70..128, 8), (ScrubStep::Erase, 78));
    map.release(70);
    assert!(map.changed_extents(&mut round).is_empty(), "zeros are no change");

    map.set_owner(record, None);
    assert_eq!(map.changed_extents(&mut round), [0, 1], "a lease may delay the release");
}

#[test]
fn the_index_may_contradict_itself() {
    let mut map = SpaceMap::new(EXTENT, 1);
    for continues in [false, true, false] {
        map.add_extent(0, continues);
    }
    assert!(
        [(0, 0), (190, 3), (120, 9), (u64::MAX, 2)].iter().all(|(start, len)| !map.load(*start, *len, 0))
    );
    // The owner is the generation here.
    let entries =
        [(8, 8, 3), (60, 10, 5), (0, 9, 7), (64, 4, 4), (8, 8, 1), (20, 4, 2), (15, 1, 9), (69, 1, 6)];
    assert!(entries.iter().all(|(start, len, owner)| map.load(*start, *len, *owner)));
    let mut removed = map.resolve_overlaps(|one, other| one.max(other));
    removed.sort();
    assert_eq!(removed, [1, 3, 4, 5]);
    for extent in 0..3 {
        map.put_in_service(extent);
    }
    check(&map);
    assert_eq!(free_runs(&map), [9..15, 16..20, 24..69, 70..128, 128..192]);
}

#[test]
fn a_tier_of_a_pebibyte_has_records_at_its_end() {
    const END: u64 = (1 << 50) / SECTOR_BYTES as u64;
    let mut map = SpaceMap::new(1 << 28, 1);
    for n in 0..END >> 28 {
        map.add_extent(0, n > 0);
    }
    assert!(map.load(END - 100, 95, 7) && !map.load(END - 5, 6, 8));
    for extent in 0..map.count() {
        map.put_in_service(extent);
    }
    assert_eq!(free_runs(&map), [0..END - 100, END - 5..END]);
    assert_eq!((map.allocate(5), map.owners().collect()), (Some(END - 5), vec![7]));
}

#[derive(Clone, Debug)]
enum Step {
    Allocate(u32),
    Release(usize),
    Clear(u32, usize),
    Reserve(u64, u32),
    AllocateReserved,
    EndReservation,
    Fail(u32),
    PutInService(u32),
}

fn step() -> impl Strategy<Value = Step> {
    let sectors = || prop_oneof![4 => 1..12_u32, 1 => 1..150_u32];
    prop_oneof![
        8 => sectors().prop_map(Step::Allocate),
        8 => any::<usize>().prop_map(Step::Release),
        2 => (sectors(), any::<usize>()).prop_map(|(len, leased)| Step::Clear(len, leased)),
        1 => (0..300_u64, sectors()).prop_map(|(start, len)| Step::Reserve(start, len)),
        1 => Just(Step::AllocateReserved),
        1 => Just(Step::EndReservation),
        1 => (0..6_u32).prop_map(Step::Fail),
        1 => (0..6_u32).prop_map(Step::PutInService),
    ]
}

/// A map, and the records that a caller knows.
struct Model {
    map: SpaceMap,
    records: BTreeMap<u64, u32>,
}

impl Model {
    fn add(&mut self, start: Option<u64>, sectors: u32) {
        let Some(start) = start else { return };
        self.map.set_owner(start, Some(start as u32));
        let known = self.records.insert(start, sectors);
        assert_eq!(known, None, "a record is allocated once");
    }

    fn release(&mut self, start: u64) {
        assert!(self.records.remove(&start).is_some(), "a window names known records");
        self.map.release(start);
    }

    fn apply(&mut self, step: &Step) {
        match *step {
            Step::Allocate(sectors) => {
                let start = self.map.allocate(sectors);
                self.add(start, sectors);
            }
            Step::Release(at) if !self.records.is_empty() => {
                let start = *self.records.keys().nth(at % self.records.len()).unwrap();
                self.release(start);
            }
            Step::Release(_) => {}
            Step::Clear(sectors, leased) => {
                let leased: Vec<_> = self.records.keys().copied().skip(leased % 7).step_by(7).collect();
                let Some(window) = self.map.cheapest_window(sectors, None, unless(&leased)) else { return };
                assert!(
                    window.owners.iter().all(|owner| !leased.contains(&u64::from(*owner))),
                    "leased records stay"
                );
                for owner in window.owners {
                    self.release(owner.into());
                }
                let start = self.map.allocate(sectors);
                assert!(start.is_some(), "a cleared window has space for the record");
                self.add(start, sectors);
            }
            Step::Reserve(start, sectors) => {
                let extents = self.map.extents_at(start, sectors);
                let is_usable = |sector: u64| sector == start || !self.map.is_boundary(sector);
                if extents.end <= 6
                    && (start..start + u64::from(sectors)).all(is_usable)
                    && self.map.extents[extents.start as usize].is_in_service()
                {
                    self.map.reserve(start, sectors);
                }
            }
            Step::AllocateReserved => {
                let sectors = self.map.reserved_range().map_or(0, |range| (range.end - range.start) as u32);
                let start = self.map.allocate_reserved(sectors);
                self.add(start, sectors);
            }
            Step::EndReservation => self.map.end_reservation(),
            Step::Fail(extent) => self.map.mark_failed(extent),
            Step::PutInService(extent) => self.map.put_in_service(extent),
        }
    }
}

proptest! {
    #[test]
    fn no_sector_is_allocated_twice_or_leaked(stripes in 1..3_u16, steps in prop::collection::vec(step(), 0..120)) {
        let mut model = Model { map: map(stripes, 6 / u32::from(stripes)), records: BTreeMap::new() };
        for step in &steps {
            model.apply(step);
            check(&model.map);
            let known: Vec<_> = model.map.overlapping(0..model.map.end()).map(|record| (record.start, record.sectors)).collect();
            prop_assert_eq!(known, model.records.iter().map(|(start, len)| (*start, *len)).collect::<Vec<_>>());
        }
        // Every state is reachable again: nothing is left behind once all records are released.
        for start in model.records.clone().into_keys() {
            model.release(start);
        }
        model.map.end_reservation();
        for extent in 0..6 {
            model.map.put_in_service(extent);
        }
        check(&model.map);
        prop_assert_eq!(free_runs(&model.map), free_runs(&map(stripes, 6 / u32::from(stripes))));
    }

    #[test]
    fn the_index_restores_the_map(steps in prop::collection::vec(step(), 0..120), seed: u64) {
        let mut model = Model { map: map(1, 6), records: BTreeMap::new() };
        for step in &steps {
            model.apply(step);
        }
        model.map.end_reservation();
        // The index lists the records in any order.
        let mut listed: Vec<_> = model.records.into_iter().collect();
        listed.sort_by_key(|(start, _)| (start ^ seed).wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let mut restored = SpaceMap::new(EXTENT, 1);
        for n in 0..6 {
            restored.add_extent(0, n > 0);
        }
        for (start, sectors) in &listed {
            prop_assert!(restored.load(*start, *sectors, *start as u32));
        }
        prop_assert_eq!(restored.resolve_overlaps(|one, _| one), Vec::<u32>::new());
        for extent in (0..6).rev().filter(|extent| model.map.extents[*extent as usize].is_in_service()) {
            restored.put_in_service(extent);
        }
        check(&restored);
        prop_assert_eq!(free_runs(&restored), free_runs(&model.map));
    }
}
