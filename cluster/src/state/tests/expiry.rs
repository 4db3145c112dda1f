//! State that expires by replicated time, and pin quotas: tables of transitions.

use hearth_proto::{BlockId, BlockKey, GroupId, NamespaceId, Tier, limits, v1};
use v1::RefusalReason;
use v1::command::Body;
use v1::outcome::Kind;

use super::{apply, as_control, control, refusal, report};
use crate::state::command::{SECOND_VERSION, pack_keys};
use crate::state::control::namespaces::{NAMESPACE_NAME_BYTES_MAX, NAMESPACES_MAX};
use crate::state::control::pins::{PIN_TTL_MS_MAX, PINNED_BLOCKS_MAX, PINS_MAX};
use crate::state::expiry::claims::CLAIMS_MAX;
use crate::state::record::PinId;
use crate::state::{InventoryDigests, RecordKey, State};

pub(super) fn key(number: u8) -> BlockKey {
    BlockKey([number; 32])
}

fn block(namespace: u32, number: u8) -> BlockId {
    BlockId { namespace: NamespaceId(namespace), key: key(number) }
}

pub(super) fn pin(namespace: u32, id: u8, keys: &[u8], size_bytes: u64, ttl_ms: u64) -> Body {
    let keys: Vec<BlockKey> = keys.iter().map(|number| key(*number)).collect();
    Body::PinBlocks(v1::PinBlocks {
        pin_id: vec![id; 16].into(),
        namespace_id: namespace,
        keys: pack_keys(&keys),
        size_bytes,
        ttl_ms,
    })
}

pub(super) fn unpin(namespace: u32, id: u8) -> Body {
    Body::UnpinBlocks(v1::UnpinBlocks { pin_id: vec![id; 16].into(), namespace_id: namespace })
}

pub(super) fn namespace(id: u32, name: &str, pin_quota_bytes: u64) -> Body {
    let spec = v1::NamespaceSpec {
        namespace_id: id,
        name: name.into(),
        pin_quota_bytes,
        default_priority: 35,
        ..Default::default()
    };
    Body::PutNamespace(v1::PutNamespace { spec: Some(spec) })
}

pub(super) fn delete(namespace_id: u32) -> Body {
    Body::DeleteNamespace(v1::DeleteNamespace { namespace_id })
}

pub(super) fn time() -> Body {
    Body::AdvanceTime(v1::AdvanceTime {})
}

pub(super) fn claim(number: u8, claimant: &'static [u8], ttl_ms: u64) -> Body {
    claim_with(number, claimant, ttl_ms, &[])
}

pub(super) fn claim_with(
    number: u8,
    claimant: &'static [u8],
    ttl_ms: u64,
    dead_nodes: &[(u64, u64)],
) -> Body {
    let dead_nodes = dead_nodes
        .iter()
        .map(|(node_id, incarnation)| v1::NodeIncarnation { node_id: *node_id, incarnation: *incarnation });
    Body::ClaimPrefill(v1::ClaimPrefill {
        namespace_id: 0,
        key: key(number).0.to_vec().into(),
        claimant: claimant.into(),
        ttl_ms,
        dead_nodes: dead_nodes.collect(),
    })
}

pub(super) fn renew(number: u8, token: u64, ttl_ms: u64) -> Body {
    Body::RenewClaim(v1::RenewClaim { namespace_id: 0, key: key(number).0.to_vec().into(), token, ttl_ms })
}

pub(super) fn release(number: u8, token: u64) -> Body {
    Body::ReleaseClaim(v1::ReleaseClaim { namespace_id: 0, key: key(number).0.to_vec().into(), token })
}

fn done(changed: bool) -> Kind {
    Kind::Done(v1::Done { changed })
}

fn pinned(expires_at_ms: u64, pinned_bytes: u64) -> Kind {
    Kind::Pinned(v1::Pinned { expires_at_ms, pinned_bytes })
}

fn granted(token: u64, expires_at_ms: u64) -> Kind {
    Kind::ClaimGranted(v1::ClaimGranted { token, expires_at_ms })
}

fn held(claimant: &'static [u8], expires_at_ms: u64) -> Kind {
    Kind::ClaimHeld(v1::ClaimHeld { claimant: claimant.into(), expires_at_ms })
}

fn claim_ended() -> Kind {
    Kind::ClaimEnded(v1::ClaimEnded {})
}

fn present() -> Kind {
    Kind::BlockPresent(v1::BlockPresent {})
}

fn detail(kind: &Kind) -> String {
    let Kind::Refused(refused) = kind else { panic!("not refused: {kind:?}") };
    refused.detail.clone()
}

fn directory() -> State {
    State::new(GroupId::DIRECTORY)
}

/// A report that a node has stored block `number` of namespace 0.
fn report_block(node: u64, incarnation: u64, sequence: u64, number: u8) -> Body {
    let delta =
        hearth_proto::BlockDelta { id: block(0, number), tier: Tier::Host, added: true, payload_len: 1_000 };
    report(node, incarnation, sequence, sequence == 1, &[delta])
}

#[test]
fn the_default_namespace_exists_and_names_are_unique() {
    let mut state = control();
    let default = as_control(&state).tenancy().namespaces().find(NamespaceId::DEFAULT).unwrap().clone();
    assert_eq!((default.name.as_str(), default.pin_quota_bytes > 0), ("default", true));
    assert_eq!(apply(&mut state, 1, namespace(0, "a", 10)), done(true));
    assert_eq!(apply(&mut state, 1, namespace(0, "b", 10)), done(true));
    assert_eq!(apply(&mut state, 1, namespace(0, "a", 10)), done(false), "INV-IDEMPOTENT");
    assert_eq!(apply(&mut state, 1, namespace(0, "default", 77)), done(true));
    assert_eq!(refusal(&apply(&mut state, 1, namespace(2, "a", 10))), RefusalReason::InUse);
    assert_eq!(apply(&mut state, 1, namespace(2, "c", 11)), done(true), "a namespace is renamed by its id");
    assert_eq!(refusal(&apply(&mut state, 1, namespace(9, "d", 1))), RefusalReason::UnknownNamespace);
    assert_eq!(refusal(&apply(&mut state, 1, namespace(1, "default", 1))), RefusalReason::Malformed);
    let listed: Vec<_> = as_control(&state)
        .tenancy()
        .namespaces()
        .all()
        .map(|spec| (spec.namespace_id, spec.name.clone(), spec.pin_quota_bytes))
        .collect();
    assert_eq!(listed, [(0, "default".into(), 77), (1, "a".into(), 10), (2, "c".into(), 11)]);
}

#[test]
fn ids_of_deleted_namespaces_are_not_reused() {
    let mut state = control();
    apply(&mut state, 1, namespace(0, "a", 10));
    assert_eq!(apply(&mut state, 1, delete(1)), done(true));
    assert_eq!(apply(&mut state, 1, delete(1)), done(false));
    apply(&mut state, 1, namespace(0, "a", 10));
    let namespaces = as_control(&state).tenancy().namespaces();
    assert_eq!(namespaces.find_by_name("a").unwrap().namespace_id, 2, "INV-TENANT: 1 had blocks");
    assert_eq!(refusal(&apply(&mut state, 1, delete(0))), RefusalReason::InUse);
}

#[test]
fn a_recovery_from_stale_metadata_does_not_reuse_namespace_ids() {
    let recover = Body::RecoverCluster(v1::RecoverCluster { node_id: 1, former_epochs: Vec::new() });
    let [lost, recovered] = [None, Some(recover)].map(|recover| {
        let mut state = super::control();
        for body in recover.into_iter().chain([namespace(0, "a", 0)]) {
            apply(&mut state, 10, body);
        }
        super::as_control(&state).tenancy().namespaces().find_by_name("a").unwrap().namespace_id
    });
    assert!(recovered > lost, "INV-TENANT");
}

/// A cluster at version 2 that was recovered, and has applied no command since.
fn recovered() -> State {
    let mut state = control();
    apply(&mut state, 10, Body::FinalizeVersion(v1::FinalizeVersion { version: SECOND_VERSION }));
    recover(&mut state);
    state
}

fn recover(state: &mut State) {
    let recover = v1::RecoverCluster { node_id: 1, former_epochs: vec![vec![1; 16].into()] };
    assert_eq!(apply(state, 10, Body::RecoverCluster(recover)), done(true));
}

/// Creates a namespace, and returns its id; `None` if the cluster defers the command.
fn create(state: &mut State, stamp_ms: u64, name: &str) -> Option<u32> {
    let outcome = apply(state, stamp_ms, namespace(0, name, 0));
    let spec = as_control(state).tenancy().namespaces().find_by_name(name);
    if spec.is_none() {
        assert_eq!(refusal(&outcome), RefusalReason::TooEarly);
    }
    spec.map(|spec| spec.namespace_id)
}

#[test]
fn recoveries_of_the_same_metadata_within_one_second_issue_different_namespace_ids() {
    const NOW_MS: u64 = 1_800_000_000_000;
    let mut first = recovered();
    let mut second = recovered();
    assert_eq!(create(&mut first, NOW_MS, "a"), None);
    assert_eq!(create(&mut first, NOW_MS + 2_000, "a"), Some(1_800_000_001));
    assert_eq!(create(&mut first, NOW_MS + 2_001, "b"), Some(1_800_000_002));
    assert_eq!(create(&mut first, NOW_MS + 2_002, "c"), None, "its id would be ahead of the clock");

    assert_eq!(create(&mut second, NOW_MS + 2_003, "d"), None);
    assert_eq!(create(&mut second, NOW_MS + 3_000, "d"), Some(1_800_000_003), "INV-TENANT");
    recover(&mut second);
    assert_eq!(create(&mut second, NOW_MS + 9_000, "e"), None);
    assert_eq!(create(&mut second, NOW_MS + 10_000, "e"), Some(1_800_000_010), "the ids stay with the clock");
}

#[test]
fn the_finalization_raises_the_namespace_ids_of_a_cluster_that_was_recovered_before() {
    let mut state = control();
    recover(&mut state);
    apply(&mut state, 10, Body::FinalizeVersion(v1::FinalizeVersion { version: SECOND_VERSION }));
    assert_eq!(create(&mut state, 1_800_000_000_000, "a"), None);
    assert_eq!(create(&mut state, 1_800_000_001_000, "a"), Some(1_800_000_001));
}

#[test]
fn a_recovery_with_a_clock_beyond_the_last_id_skips_ids_instead() {
    for seconds in [u64::from(u32::MAX), 1 << 33] {
        assert_eq!(create(&mut recovered(), seconds * 1_000, "a"), Some((1 << 20) + 1));
    }
}

#[test]
fn invalid_namespaces_are_refused() {
    let mut state = control();
    let spec = v1::NamespaceSpec { name: "good".into(), ..Default::default() };
    let long = "x".repeat(NAMESPACE_NAME_BYTES_MAX + 1);
    for (bad, named) in [
        (v1::NamespaceSpec { name: String::new(), ..spec.clone() }, "letters"),
        (v1::NamespaceSpec { name: "a b".into(), ..spec.clone() }, "letters"),
        (v1::NamespaceSpec { name: long, ..spec.clone() }, "1 to 64"),
        (v1::NamespaceSpec { default_priority: 101, ..spec.clone() }, "0 to 100"),
        (v1::NamespaceSpec { replicas: limits::REPLICAS_MAX + 1, ..spec.clone() }, "copies"),
        (v1::NamespaceSpec { quota_bytes: 5, pin_quota_bytes: 6, ..spec.clone() }, "pin quota"),
        (v1::NamespaceSpec { max_age_ms: u64::MAX, ..spec.clone() }, "maximum age"),
        (v1::NamespaceSpec { default_duration_ms: u64::MAX, ..spec.clone() }, "without end"),
    ] {
        let refused = apply(&mut state, 1, Body::PutNamespace(v1::PutNamespace { spec: Some(bad) }));
        assert_eq!(refusal(&refused), RefusalReason::Malformed);
        assert!(detail(&refused).contains(named), "{refused:?}");
    }
    let none = Body::PutNamespace(v1::PutNamespace { spec: None });
    assert_eq!(refusal(&apply(&mut state, 1, none)), RefusalReason::Malformed);
    for number in 1..NAMESPACES_MAX {
        assert_eq!(apply(&mut state, 1, namespace(0, &format!("n{number}"), 1)), done(true));
    }
    assert_eq!(refusal(&apply(&mut state, 1, namespace(0, "more", 1))), RefusalReason::Limit);
    assert_eq!(
        apply(&mut state, 1, namespace(0, "n7", 2)),
        done(true),
        "an existing namespace can still be changed"
    );
}

#[test]
fn invalid_policies_are_refused() {
    let mut state = control();
    let put = |replicas, ramp_ms| {
        let policy = v1::ClusterPolicy { replicas, transfer_bytes_per_second: 5, ramp_ms };
        Body::PutPolicy(v1::PutPolicy { policy: Some(policy) })
    };
    assert_eq!(apply(&mut state, 1, put(2, 10)), done(true));
    assert_eq!(apply(&mut state, 1, put(2, 10)), done(false));
    assert_eq!(as_control(&state).cluster_record().unwrap().policy.unwrap().replicas, 2);
    assert_eq!(refusal(&apply(&mut state, 1, put(limits::REPLICAS_MAX + 1, 0))), RefusalReason::Malformed);
    assert_eq!(refusal(&apply(&mut state, 1, put(1, u64::MAX))), RefusalReason::Malformed);
}

/// A control state in which namespace 1 may pin 1,000 bytes.
fn with_quota() -> State {
    let mut state = control();
    assert_eq!(apply(&mut state, 1, namespace(0, "a", 1_000)), done(true));
    state
}

#[test]
fn pins_are_charged_and_expire_by_replicated_time() {
    let mut state = with_quota();
    let until = |state: &State, number| as_control(state).tenancy().pins().pinned_until(&block(1, number));
    assert_eq!(apply(&mut state, 100, pin(1, 1, &[1, 2, 2], 600, 5_000)), pinned(5_100, 600));
    assert_eq!(apply(&mut state, 200, pin(1, 1, &[2, 1], 600, 5_000)), pinned(5_200, 600), "renewed");
    assert_eq!(apply(&mut state, 300, pin(1, 2, &[2, 3], 400, 9_000)), pinned(9_300, 1_000));
    let full = apply(&mut state, 300, pin(1, 3, &[9], 1, 1_000));
    assert_eq!(refusal(&full), RefusalReason::Quota);
    assert!(detail(&full).contains("may pin 1000 bytes, pins 1000") && detail(&full).contains("raise"));
    assert_eq!(
        [1, 2, 3, 9].map(|number| until(&state, number)),
        [Some(5_200), Some(9_300), Some(9_300), None]
    );
    // Other keys under the same id replace the first ones, and are charged instead of them.
    assert_eq!(apply(&mut state, 400, pin(1, 2, &[4], 300, 2_000)), pinned(2_400, 900));
    assert_eq!(
        [1, 2, 3, 4].map(|number| until(&state, number)),
        [Some(5_200), Some(5_200), None, Some(2_400)]
    );
    assert_eq!(state.next_expiry_ms(), Some(2_400));
    apply(&mut state, 2_399, time());
    assert!(until(&state, 4).is_some());
    apply(&mut state, 2_400, time());
    assert_eq!((until(&state, 4), state.next_expiry_ms()), (None, Some(5_200)));
    // An older stamp does not restore the pin: the time only advances.
    assert_eq!(apply(&mut state, 1, pin(1, 5, &[5], 400, 1_000)), pinned(3_400, 1_000));
    assert_eq!(apply(&mut state, 5_000, unpin(1, 1)), done(true));
    assert_eq!(apply(&mut state, 5_000, unpin(1, 1)), done(false), "INV-IDEMPOTENT");
    assert_eq!(as_control(&state).tenancy().pins().usage(NamespaceId(1)).bytes, 0);
    assert_eq!(apply(&mut state, 6_000, delete(1)), done(true));
}

#[test]
fn a_pin_can_be_renewed_without_its_keys() {
    let mut state = with_quota();
    assert_eq!(refusal(&apply(&mut state, 1, pin(1, 1, &[], 0, 2_000))), RefusalReason::UnknownPin);
    apply(&mut state, 1, pin(1, 1, &[1, 2], 600, 2_000));
    assert_eq!(apply(&mut state, 1_000, pin(1, 1, &[], 0, 2_000)), pinned(3_000, 600));
    let pins = as_control(&state).tenancy().pins();
    assert_eq!(pins.pinned_until(&block(1, 2)), Some(3_000));
    assert_eq!(refusal(&apply(&mut state, 3_000, pin(1, 1, &[], 0, 2_000))), RefusalReason::UnknownPin);
}

#[test]
fn pins_of_namespaces_are_independent() {
    let mut state = with_quota();
    apply(&mut state, 1, namespace(0, "b", 1_000));
    apply(&mut state, 1, pin(1, 1, &[1], 900, 2_000));
    assert_eq!(apply(&mut state, 1, unpin(2, 1)), done(false), "INV-TENANT: the same id elsewhere");
    assert_eq!(apply(&mut state, 1, pin(2, 1, &[1], 800, 2_000)), pinned(2_001, 800));
    let pins = as_control(&state).tenancy().pins();
    assert_eq!([1, 2].map(|id| pins.usage(NamespaceId(id)).bytes), [900, 800]);
    assert_eq!(pins.in_namespace(NamespaceId(1)).map(|(id, _)| *id).collect::<Vec<PinId>>(), [[1; 16]]);
    assert_eq!(refusal(&apply(&mut state, 1, delete(1))), RefusalReason::InUse);
}

#[test]
fn invalid_pins_are_refused() {
    let mut state = with_quota();
    let good = v1::PinBlocks {
        pin_id: vec![1; 16].into(),
        namespace_id: 1,
        keys: pack_keys(&[key(1)]),
        size_bytes: 1,
        ttl_ms: 2_000,
    };
    let too_many = pack_keys(&vec![key(1); limits::CHAIN_BLOCKS_MAX + 1]);
    for (bad, reason) in [
        (v1::PinBlocks { pin_id: vec![1; 15].into(), ..good.clone() }, RefusalReason::Malformed),
        (v1::PinBlocks { keys: vec![1; 33].into(), ..good.clone() }, RefusalReason::Malformed),
        (v1::PinBlocks { keys: too_many, ..good.clone() }, RefusalReason::Malformed),
        (v1::PinBlocks { ttl_ms: 0, ..good.clone() }, RefusalReason::Malformed),
        (v1::PinBlocks { ttl_ms: PIN_TTL_MS_MAX + 1, ..good.clone() }, RefusalReason::Malformed),
        (v1::PinBlocks { size_bytes: 0, ..good.clone() }, RefusalReason::Malformed),
        (v1::PinBlocks { size_bytes: u64::MAX, ..good.clone() }, RefusalReason::Quota),
        (v1::PinBlocks { namespace_id: 8, ..good.clone() }, RefusalReason::UnknownNamespace),
    ] {
        assert_eq!(refusal(&apply(&mut state, 1, Body::PinBlocks(bad))), reason);
    }
    assert_eq!(as_control(&state).tenancy().pins().usage(NamespaceId(1)).pins, 0);
    for number in 0..PINS_MAX {
        let pin_id = [&(number as u64).to_le_bytes()[..], &[7; 8]].concat().into();
        let small = v1::PinBlocks { pin_id, size_bytes: 1, namespace_id: 0, ..good.clone() };
        assert!(matches!(apply(&mut state, 1, Body::PinBlocks(small)), Kind::Pinned(_)));
    }
    let more = v1::PinBlocks { namespace_id: 0, ..good };
    assert_eq!(refusal(&apply(&mut state, 1, Body::PinBlocks(more))), RefusalReason::Limit);
}

#[test]
fn the_number_of_pinned_blocks_is_bounded() {
    let mut state = control();
    let numbered = |chain: u8, number: usize| {
        let mut key = [chain; 32];
        key[..8].copy_from_slice(&(number as u64).to_le_bytes());
        BlockKey(key)
    };
    let chain = |id: u8| {
        let keys: Vec<BlockKey> = (0..limits::CHAIN_BLOCKS_MAX).map(|number| numbered(id, number)).collect();
        Body::PinBlocks(v1::PinBlocks {
            pin_id: vec![id; 16].into(),
            namespace_id: 0,
            keys: pack_keys(&keys),
            size_bytes: 1,
            ttl_ms: 5_000,
        })
    };
    // The share of a single namespace is half of the table.
    let fit = u8::try_from(PINNED_BLOCKS_MAX / 2 / limits::CHAIN_BLOCKS_MAX).unwrap();
    for id in 0..fit {
        assert!(matches!(apply(&mut state, 1, chain(id)), Kind::Pinned(_)));
    }
    assert_eq!(refusal(&apply(&mut state, 1, chain(fit))), RefusalReason::Limit);
    assert!(matches!(apply(&mut state, 1, chain(0)), Kind::Pinned(_)), "a renewal adds no blocks");
    apply(&mut state, 5_001, time());
    assert!(matches!(apply(&mut state, 5_001, chain(fit)), Kind::Pinned(_)), "expired pins do not count");
}

#[test]
fn a_block_has_one_claimant_at_a_time() {
    let mut state = directory();
    assert_eq!(apply(&mut state, 100, claim(1, b"a", 1_000)), granted(1, 1_100));
    assert_eq!(apply(&mut state, 150, claim(1, b"b", 1_000)), held(b"a", 1_100));
    assert_eq!(apply(&mut state, 200, claim(1, b"a", 1_000)), granted(1, 1_200), "INV-IDEMPOTENT");
    assert_eq!(apply(&mut state, 300, renew(1, 1, 2_000)), granted(1, 2_300));
    assert_eq!(apply(&mut state, 300, renew(1, 1, 100)), granted(1, 2_300), "a late renewal changes nothing");
    assert_eq!(apply(&mut state, 300, renew(1, 2, 2_000)), claim_ended());
    assert_eq!(apply(&mut state, 300, release(1, 2)), done(false));
    // The claim has expired although nothing removed it: the time of this command counts.
    assert_eq!(apply(&mut state, 2_300, claim(1, b"b", 1_000)), granted(2, 3_300), "a new token");
    assert_eq!(
        apply(&mut state, 2_300, renew(1, 1, 2_000)),
        claim_ended(),
        "INV-FENCE: the old token is void"
    );
    assert_eq!(apply(&mut state, 2_300, release(1, 1)), done(false));
    assert_eq!(apply(&mut state, 2_300, release(1, 2)), done(true));
    assert_eq!(apply(&mut state, 2_300, release(1, 2)), done(false));
    assert_eq!(apply(&mut state, 50, claim(1, b"a", 1_000)), granted(3, 3_300), "the time only advances");
    assert_eq!(apply(&mut state, 60, renew(1, 3, 1_500)), granted(3, 3_800));
}

#[test]
fn a_stored_block_ends_its_claim_and_refuses_others() {
    let mut state = directory();
    apply(&mut state, 100, claim(1, b"a", 60_000));
    apply(&mut state, 100, claim(2, b"b", 60_000));
    assert_eq!(state.take_effects().ended_claims, []);
    apply(&mut state, 101, report_block(7, 3, 1, 1));
    assert_eq!(state.take_effects().ended_claims, [block(0, 1)]);
    assert_eq!(apply(&mut state, 102, claim(1, b"b", 60_000)), present());
    assert_eq!(apply(&mut state, 102, renew(1, 1, 60_000)), claim_ended());
    assert_eq!(apply(&mut state, 102, claim(2, b"c", 60_000)), held(b"b", 60_100));
    apply(&mut state, 60_100, time());
    assert_eq!(state.take_effects().ended_claims, [block(0, 2)]);
}

#[test]
fn a_block_with_only_dead_replicas_can_be_claimed() {
    let mut state = directory();
    apply(&mut state, 1, report_block(7, 3, 1, 1));
    apply(&mut state, 1, report_block(8, 1, 1, 1));
    for not_all in [&[][..], &[(7, 3)], &[(7, 2), (8, 1)], &[(7, 3), (8, 2)]] {
        assert_eq!(apply(&mut state, 1, claim_with(1, b"a", 500, not_all)), present(), "{not_all:?}");
    }
    let all = [(8, 1), (7, 3)];
    assert_eq!(apply(&mut state, 1, claim_with(1, b"a", 500, &all)), granted(1, 501));
    assert_eq!(apply(&mut state, 1, claim_with(1, b"b", 500, &all)), held(b"a", 501));
    // The block was stored on a node that had been dead, under a registration that the next claimant does not know.
    apply(&mut state, 1, report_block(7, 4, 1, 1));
    assert_eq!(apply(&mut state, 1, claim_with(1, b"b", 500, &all)), present());
}

#[test]
fn a_resync_ends_the_claims_on_returned_blocks() {
    let mut state = directory();
    apply(&mut state, 1, report_block(7, 3, 1, 1));
    apply(&mut state, 1, report_block(8, 1, 1, 2));
    let dead_nodes = [(7, 3), (8, 1)];
    for number in [1, 2] {
        let claimed = apply(&mut state, 1, claim_with(number, b"a", 60_000, &dead_nodes));
        assert!(matches!(claimed, Kind::ClaimGranted(_)));
    }
    // The node's inventory is unchanged, so nothing is reported again.
    let brought =
        hearth_proto::BlockDelta { id: block(0, 1), tier: Tier::Host, added: true, payload_len: 1_000 };
    let resync = v1::ResyncNode {
        node_id: 7,
        incarnation: 4,
        sequence: 2,
        tiers: [brought].into_iter().collect::<InventoryDigests>().tiers(0..InventoryDigests::RANGES),
        first_range: 0,
        ranges: InventoryDigests::RANGES as u32,
        parts: 1,
    };
    assert!(matches!(apply(&mut state, 2, Body::ResyncNode(resync)), Kind::NodeResynced(_)));
    assert_eq!(state.take_effects().ended_claims, [block(0, 1)]);
    assert_eq!(apply(&mut state, 2, claim_with(1, b"b", 500, &dead_nodes)), present());
    assert_eq!(apply(&mut state, 2, claim_with(2, b"b", 500, &dead_nodes)), held(b"a", 60_001));
}

#[test]
fn invalid_claims_are_refused_and_claims_are_bounded() {
    let mut state = directory();
    let good = v1::ClaimPrefill {
        namespace_id: 0,
        key: key(1).0.to_vec().into(),
        claimant: b"a"[..].into(),
        ttl_ms: 1_000,
        dead_nodes: Vec::new(),
    };
    for bad in [
        v1::ClaimPrefill { key: vec![1; 31].into(), ..good.clone() },
        v1::ClaimPrefill { claimant: vec![].into(), ..good.clone() },
        v1::ClaimPrefill { claimant: vec![1; limits::CLAIMANT_BYTES_MAX + 1].into(), ..good.clone() },
        v1::ClaimPrefill { ttl_ms: limits::CLAIM_TTL_MS_MIN - 1, ..good.clone() },
        v1::ClaimPrefill { ttl_ms: u64::MAX, ..good.clone() },
        v1::ClaimPrefill { dead_nodes: vec![Default::default(); limits::NODES_MAX + 1], ..good.clone() },
    ] {
        assert_eq!(refusal(&apply(&mut state, 1, Body::ClaimPrefill(bad))), RefusalReason::Malformed);
    }
    let refused = apply(&mut state, 1, renew(1, 1, u64::MAX));
    assert!(detail(&refused).contains("100 to 600000 ms"), "{refused:?}");
    // The share of a single namespace is half of the table.
    for number in 0..CLAIMS_MAX / 2 {
        let mut key = [3; 32];
        key[..8].copy_from_slice(&(number as u64).to_le_bytes());
        let claim = v1::ClaimPrefill { key: key.to_vec().into(), ..good.clone() };
        assert!(matches!(apply(&mut state, 1, Body::ClaimPrefill(claim)), Kind::ClaimGranted(_)));
    }
    let full = apply(&mut state, 1, Body::ClaimPrefill(good.clone()));
    assert_eq!(refusal(&full), RefusalReason::Limit);
    assert!(matches!(apply(&mut state, 1_001, Body::ClaimPrefill(good)), Kind::ClaimGranted(_)));
    assert_eq!(state.take_effects().ended_claims.len(), CLAIMS_MAX / 2);
}

#[test]
fn a_retention_in_the_snapshot_of_an_earlier_version_is_ignored() {
    let mut state = directory();
    let key = [&[20][..], &[0; 4], &[1; 32]].concat();
    state.restore(&key, &[1; 17]).unwrap();
    assert_eq!(state.encode(), directory().encode());
}

#[test]
fn a_block_report_advances_the_time() {
    let mut state = directory();
    apply(&mut state, 100, claim(1, b"a", 1_000));
    apply(&mut state, 5_000, report_block(7, 3, 1, 2));
    assert_eq!((state.time_ms(), state.take_effects().ended_claims), (5_000, vec![block(0, 1)]));
}

#[test]
fn damaged_records_of_expiring_state_are_refused() {
    let id = block(0, 1);
    let record = [1u64.to_le_bytes(), 0u64.to_le_bytes()].concat();
    for (key, value) in [
        (RecordKey::Clock, vec![0; 15]),
        (RecordKey::Claim(id), record.clone()),
        (RecordKey::Claim(id), vec![0; 15]),
        (RecordKey::Claim(id), [&record[..], &[7; limits::CLAIMANT_BYTES_MAX + 1]].concat()),
        (RecordKey::Pin(NamespaceId(0), [1; 16]), vec![]),
    ] {
        assert!(directory().restore(&key.encode(), &value).is_err(), "{key:?} {value:?}");
    }
    for (key, value) in [
        (RecordKey::Namespace(NamespaceId(1)), vec![]),
        (RecordKey::Pin(NamespaceId(0), [1; 16]), vec![]),
        (RecordKey::Pin(NamespaceId(0), [1; 16]), vec![0xff; 9]),
        (RecordKey::Clock, vec![0; 16]),
        (RecordKey::Claim(id), [&record[..], b"a"].concat()),
    ] {
        assert!(control().restore(&key.encode(), &value).is_err(), "{key:?} {value:?}");
    }
}
