//! Shares of namespaces in the tables of pins and claims (INV-TENANT).

use std::ops::Range;

use hearth_proto::limits::CHAIN_BLOCKS_MAX;
use hearth_proto::{BlockKey, GroupId, v1};
use v1::RefusalReason;
use v1::command::Body;
use v1::outcome::Kind;

use super::expiry::namespace;
use super::properties::restored;
use super::{control, refusal};
use crate::state::State;
use crate::state::command::pack_keys;
use crate::state::control::pins::PINNED_BLOCKS_MAX;
use crate::state::expiry::claims::CLAIMS_MAX;

fn apply(state: &mut State, body: Body) -> Kind {
    super::apply(state, 10, body)
}

fn key(number: usize) -> BlockKey {
    let mut key = [0; 32];
    key[..8].copy_from_slice(&(number as u64).to_le_bytes());
    BlockKey(key)
}

fn pin(namespace_id: u32, id: u8, numbers: Range<usize>) -> Body {
    let (pin_id, keys) = (vec![id; 16].into(), pack_keys(&numbers.map(key).collect::<Vec<_>>()));
    Body::PinBlocks(v1::PinBlocks { pin_id, namespace_id, keys, size_bytes: 1, ttl_ms: 5_000 })
}

fn claim(namespace_id: u32, number: usize) -> Body {
    let (key, claimant) = (pack_keys(&[key(number)]), "a".into());
    Body::ClaimPrefill(v1::ClaimPrefill {
        namespace_id,
        key,
        claimant,
        ttl_ms: 5_000,
        dead_nodes: Vec::new(),
    })
}

#[test]
fn a_namespace_at_its_share_of_pins_can_only_repeat_or_reduce_them() {
    let mut state = control();
    apply(&mut state, namespace(0, "other", 1_000));
    let is_pinned = |state: &mut State, body| matches!(apply(state, body), Kind::Pinned(_));
    let granted = (0..100).filter(|id| is_pinned(&mut state, pin(0, *id, 0..CHAIN_BLOCKS_MAX))).count();
    assert_eq!(granted * CHAIN_BLOCKS_MAX, PINNED_BLOCKS_MAX / 2);
    assert!(is_pinned(&mut state, pin(1, 0, 0..CHAIN_BLOCKS_MAX)), "another namespace has space");
    for numbers in [0..CHAIN_BLOCKS_MAX, 0..0, 0..7] {
        assert!(is_pinned(&mut state, pin(0, 0, numbers.clone())), "{numbers:?}");
    }
    assert_eq!(refusal(&apply(&mut state, pin(0, 0, 0..CHAIN_BLOCKS_MAX))), RefusalReason::Limit);
}

#[test]
fn a_namespace_at_its_share_of_claims_can_only_repeat_them() {
    let mut state = State::new(GroupId::DIRECTORY);
    let is_granted = |state: &mut State, body| matches!(apply(state, body), Kind::ClaimGranted(_));
    assert_eq!(
        (0..CLAIMS_MAX).filter(|number| is_granted(&mut state, claim(0, *number))).count(),
        CLAIMS_MAX / 2
    );
    let mut state = restored(GroupId::DIRECTORY, &state.encode());
    assert_eq!(refusal(&apply(&mut state, claim(0, CLAIMS_MAX))), RefusalReason::Limit);
    assert!(is_granted(&mut state, claim(0, 0)) && is_granted(&mut state, claim(1, 0)));
}
