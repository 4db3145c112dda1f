//! Reports to a directory that has reached its memory limit (INV-BOUND).

use std::ops::Range;

use hearth_proto::{BlockDelta, BlockId, BlockKey, GroupId, NamespaceId, Tier, v1};
use v1::command::Body;
use v1::outcome::Kind;

use super::properties::restored;
use super::{apply, as_directory};
use crate::state::State;
use crate::state::deltas::pack_runs;
use crate::state::directory::{GROWTH_BLOCKS, SURPLUS_BLOCKS_MAX};

/// Blocks that node 1 has when the directory becomes full.
const OLD_BLOCKS: u64 = 100;
/// The share of node 1.
const SHARE: u64 = OLD_BLOCKS + GROWTH_BLOCKS;

/// A report of node 1 to a full directory, which adds or removes the blocks with these numbers.
fn report(sequence: u64, numbers: Range<u64>, tier: Tier, added: bool) -> v1::BlockReport {
    let mut deltas = Vec::new();
    for number in numbers {
        let key = BlockKey(std::array::from_fn(|at| number.to_le_bytes()[at % 8]));
        let id = BlockId { namespace: NamespaceId::DEFAULT, key };
        deltas.push(BlockDelta { id, tier, added, payload_len: 9 });
    }
    v1::BlockReport {
        node_id: 1,
        incarnation: 1,
        sequence,
        reset: sequence == 1,
        runs: pack_runs(deltas.into_iter()),
        is_directory_full: true,
        is_inventory: false,
    }
}

fn send(state: &mut State, report: v1::BlockReport) -> v1::ReportApplied {
    match apply(state, 1, Body::BlockReport(report)) {
        Kind::ReportApplied(applied) => applied,
        other => panic!("the report was not applied: {other:?}"),
    }
}

fn directory_with_old_blocks() -> State {
    let mut state = State::new(GroupId::DIRECTORY);
    let first = report(1, 0..OLD_BLOCKS, Tier::Nvme, true);
    send(&mut state, v1::BlockReport { is_directory_full: false, ..first });
    state
}

fn listed_blocks(state: &State) -> u64 {
    as_directory(state).block_count() as u64
}

#[test]
fn new_blocks_are_listed_and_the_removal_of_listed_ones_ends_the_surplus() {
    let mut state = directory_with_old_blocks();
    let added = send(&mut state, report(2, OLD_BLOCKS..SHARE + 10, Tier::Host, true));
    assert!(!added.skipped_added);
    assert_eq!(added.surplus_blocks, 10);
    assert_eq!(added.new_blocks, GROWTH_BLOCKS + 10);
    assert_eq!(listed_blocks(&state), SHARE + 10);

    let second_tier = send(&mut state, report(3, OLD_BLOCKS..SHARE + 10, Tier::Nvme, true));
    assert_eq!(second_tier.surplus_blocks, 10);
    assert_eq!(second_tier.new_blocks, 0);

    let unlisted = send(&mut state, report(4, SHARE + 10..SHARE + 20, Tier::Nvme, false));
    assert_eq!(unlisted.surplus_blocks, 10);
    let listed = send(&mut state, report(5, 0..10, Tier::Nvme, false));
    assert_eq!(listed.surplus_blocks, 0);
}

#[test]
fn a_node_that_evicts_nothing_is_limited_until_the_directory_has_free_memory() {
    let mut state = directory_with_old_blocks();
    let limit = SHARE + SURPLUS_BLOCKS_MAX;
    assert!(send(&mut state, report(2, OLD_BLOCKS..limit + 5, Tier::Host, true)).skipped_added);
    assert_eq!(listed_blocks(&state), limit);

    // The share is part of a snapshot.
    let mut state = restored(GroupId::DIRECTORY, &state.encode());
    assert!(send(&mut state, report(3, limit..limit + 5, Tier::Host, true)).skipped_added);
    assert_eq!(listed_blocks(&state), limit);

    let again = report(4, limit..limit + 5, Tier::Host, true);
    let applied = send(&mut state, v1::BlockReport { is_directory_full: false, ..again });
    assert_eq!(applied, v1::ReportApplied { next_sequence: 5, ..Default::default() });
    assert_eq!(listed_blocks(&state), limit + 5);
}

#[test]
fn an_inventory_causes_no_surplus() {
    let mut state = directory_with_old_blocks();
    let inventory = report(2, 0..SHARE + 10, Tier::Nvme, true);
    let applied = send(&mut state, v1::BlockReport { is_inventory: true, ..inventory });
    assert_eq!(applied, v1::ReportApplied { next_sequence: 3, skipped_added: true, ..Default::default() });
    assert_eq!(listed_blocks(&state), SHARE);
}

#[test]
fn a_node_without_listed_blocks_has_a_share() {
    let mut state = State::new(GroupId::DIRECTORY);
    let applied = send(&mut state, report(1, 0..GROWTH_BLOCKS, Tier::Host, true));
    assert_eq!(applied.surplus_blocks, 0);
    assert_eq!(listed_blocks(&state), GROWTH_BLOCKS);
}
