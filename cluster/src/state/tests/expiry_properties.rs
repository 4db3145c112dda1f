//! Properties of state that expires by replicated time, under any sequence of commands.

use std::collections::BTreeMap;

use hearth_proto::{BlockDelta, BlockId, GroupId, NamespaceId, Tier, v1};
use proptest::prelude::*;
use v1::command::Body;
use v1::outcome::Kind;

use super::expiry::{claim_with, delete, key, namespace, pin, release, renew, time, unpin};
use super::properties::restored;
use super::{apply, as_control, as_directory, control, report};
use crate::state::State;

const CLAIMANTS: [&[u8]; 3] = [b"a", b"b", b"c"];

fn directory_command() -> impl Strategy<Value = Body> {
    let (block, claimant) = (0..4u8, 0..3usize);
    prop_oneof![
        4 => (block.clone(), claimant, 100..900u64, 0..3u64).prop_map(|(block, claimant, ttl, incarnation)| {
            claim_with(block, CLAIMANTS[claimant], ttl, &[(1, incarnation), (2, incarnation)])
        }),
        2 => (block.clone(), 0..8u64, 100..900u64).prop_map(|(block, token, ttl)| renew(block, token, ttl)),
        1 => (block.clone(), 0..8u64).prop_map(|(block, token)| release(block, token)),
        1 => Just(time()),
        1 => (block, 1..3u64, 1..3u64, any::<bool>()).prop_map(|(block, node, incarnation, added)| {
            let id = BlockId { namespace: NamespaceId::DEFAULT, key: key(block) };
            let delta = BlockDelta { id, tier: Tier::Host, added, payload_len: 9 };
            report(node, incarnation, 1, true, &[delta])
        }),
    ]
}

fn control_command() -> impl Strategy<Value = Body> {
    let names = ["a", "b", "c", "default"];
    prop_oneof![
        2 => (0..4u32, 0..4usize, 0..300u64).prop_map(move |(id, name, quota)| namespace(id, names[name], quota)),
        1 => (0..5u32).prop_map(delete),
        6 => (0..4u32, 0..3u8, prop::collection::vec(0..5u8, 0..4), 0..200u64, 1_000..3_000u64)
            .prop_map(|(namespace, id, keys, size, ttl)| pin(namespace, id, &keys, size, ttl)),
        2 => (0..4u32, 0..3u8).prop_map(|(namespace, id)| unpin(namespace, id)),
        2 => Just(time()),
    ]
}

/// Applies the commands up to `cut`, restores a copy from there, applies the other commands to both, and compares them.
fn check_restored(group: GroupId, mut state: State, log: &[(u64, Body)], cut: usize) {
    let cut = cut.min(log.len());
    for (stamp_ms, body) in &log[..cut] {
        apply(&mut state, *stamp_ms, body.clone());
    }
    let stored = state.encode();
    let mut copy = restored(group, &stored);
    assert_eq!(copy.encode(), stored);
    for (stamp_ms, body) in &log[cut..] {
        let outcome = apply(&mut copy, *stamp_ms, body.clone());
        assert_eq!(outcome, apply(&mut state, *stamp_ms, body.clone()), "{body:?}");
        assert_eq!((copy.next_expiry_ms(), copy.time_ms()), (state.next_expiry_ms(), state.time_ms()));
    }
    assert_eq!(copy.encode(), state.encode());
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(256) })]

    #[test]
    fn directory_states_are_restored_exactly(
        log in prop::collection::vec((0..2_000u64, directory_command()), 0..80),
        cut in 0..80usize,
    ) {
        check_restored(GroupId::DIRECTORY, State::new(GroupId::DIRECTORY), &log, cut);
    }

    #[test]
    fn control_states_with_pins_are_restored_exactly(
        log in prop::collection::vec((0..6_000u64, control_command()), 0..80),
        cut in 0..80usize,
    ) {
        check_restored(GroupId::CONTROL, control(), &log, cut);
    }

    /// Whatever the clocks of the leaders do: at any time at most one claimant has a valid claim on a block, no token
    /// is issued to two, and no token becomes valid again (INV-LINEAR).
    #[test]
    fn claim_tokens_are_never_reused(
        log in prop::collection::vec((0..2_000u64, directory_command()), 0..80),
    ) {
        let mut state = State::new(GroupId::DIRECTORY);
        let mut given: BTreeMap<u64, (Vec<u8>, Vec<u8>)> = BTreeMap::new();
        let mut last = 0;
        for (stamp_ms, body) in log {
            let before = state.time_ms();
            let outcome = apply(&mut state, stamp_ms, body.clone());
            prop_assert!(state.time_ms() >= before, "the replicated time went back");
            if let (Body::ClaimPrefill(claim), Kind::ClaimGranted(granted)) = (&body, &outcome) {
                let grant = (claim.key.to_vec(), claim.claimant.to_vec());
                prop_assert!(granted.expires_at_ms > state.time_ms());
                match given.get(&granted.token) {
                    Some(known) => prop_assert_eq!(known, &grant),
                    None => {
                        prop_assert!(granted.token > last, "tokens only grow");
                        last = granted.token;
                        given.insert(granted.token, grant);
                    }
                }
            }
            if let (Body::RenewClaim(renew), Kind::ClaimGranted(granted)) = (&body, &outcome) {
                let id = BlockId { namespace: NamespaceId::DEFAULT, key: key(renew.key[0]) };
                let held = as_directory(&state).expiring().claims().find(&id);
                prop_assert_eq!(held.map(|claim| claim.token), Some(granted.token));
            }
            for number in 0..4u8 {
                let id = BlockId { namespace: NamespaceId::DEFAULT, key: key(number) };
                let held = as_directory(&state).expiring().claims().find(&id);
                prop_assert!(held.is_none_or(|claim| claim.expires_at_ms > state.time_ms()));
            }
        }
    }

    /// INV-PIN: the charged size is the sum of the pins, and was within the quota when it was charged.
    #[test]
    fn pin_usage_equals_the_sum_of_unexpired_pins(
        log in prop::collection::vec((0..6_000u64, control_command()), 0..80),
    ) {
        let mut state = control();
        for (stamp_ms, body) in log {
            let outcome = apply(&mut state, stamp_ms, body.clone());
            let tenancy = as_control(&state).tenancy();
            for id in (0..6).map(NamespaceId) {
                let pins: Vec<_> = tenancy.pins().in_namespace(id).map(|(_, pin)| pin.clone()).collect();
                let usage = tenancy.pins().usage(id);
                prop_assert_eq!(usage.bytes, pins.iter().map(|pin| pin.size_bytes).sum::<u64>());
                prop_assert_eq!(usage.pins, pins.len());
                prop_assert!(pins.iter().all(|pin| pin.expires_at_ms > state.time_ms()));
                prop_assert!(usage.pins == 0 || tenancy.namespaces().find(id).is_some());
                for number in 0..5u8 {
                    let block = BlockId { namespace: id, key: key(number) };
                    let covering = pins.iter().filter(|pin| pin.keys.contains(&key(number)));
                    let until = covering.map(|pin| pin.expires_at_ms).max();
                    prop_assert_eq!(tenancy.pins().pinned_until(&block), until);
                }
            }
            if let (Body::PinBlocks(pin), Kind::Pinned(pinned)) = (&body, &outcome) {
                let spec = tenancy.namespaces().find(NamespaceId(pin.namespace_id)).unwrap();
                prop_assert!(pinned.pinned_bytes <= spec.pin_quota_bytes);
            }
        }
    }
}
