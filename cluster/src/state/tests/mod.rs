//! The pure state machines: tables of transitions.

mod expiry;
mod expiry_properties;
mod full_directory;
mod properties;
mod shares;

use std::ops::Range;

use hearth_proto::{
    BlockDelta, BlockId, BlockKey, Fingerprint, GroupId, Incarnation, NamespaceId, NodeId, Tier, v1,
};
use v1::command::Body;
use v1::outcome::Kind;
use v1::{NodeState, RefusalReason};

use self::properties::restored;
use super::deltas::pack_runs;
use super::directory::REPLICA_NODES_MAX;
use super::{Control, Directory, InventoryDigests, RecordKey, State, command, tier_bit};

pub(super) const CLUSTER: [u8; 16] = [9; 16];

pub(super) fn control() -> State {
    let mut state = State::new(GroupId::CONTROL);
    assert_eq!(bootstrap(&mut state, CLUSTER), Kind::Admitted(v1::NodeAdmitted { node_id: 1 }));
    state
}

pub(super) fn apply(state: &mut State, stamp_ms: u64, body: Body) -> Kind {
    let command = v1::Command { stamp_ms, ..command::new(body) };
    state.apply(&command).kind.expect("every outcome has a kind")
}

pub(super) fn bootstrap(state: &mut State, cluster: [u8; 16]) -> Kind {
    let first_node = Some(admission(1));
    apply(
        state,
        5,
        Body::BootstrapCluster(v1::BootstrapCluster {
            cluster_id: cluster.to_vec().into(),
            first_node,
            directory_groups: 1,
            ..Default::default()
        }),
    )
}

fn admission(uuid: u8) -> v1::AdmitNode {
    v1::AdmitNode {
        node_uuid: vec![uuid; 16].into(),
        name: format!("n{uuid}"),
        control_address: format!("h{uuid}:1"),
        data_address: format!("h{uuid}:2"),
        ..Default::default()
    }
}

pub(super) fn admit(state: &mut State, uuid: u8) -> Kind {
    apply(state, 6, Body::AdmitNode(admission(uuid)))
}

pub(super) fn register(state: &mut State, node: u64, boot: u8) -> Kind {
    let register = v1::RegisterNode {
        node_id: node,
        boot_id: vec![boot; 16].into(),
        control_address: format!("boot{boot}:1"),
        ..Default::default()
    };
    apply(state, 7, Body::RegisterNode(register))
}

pub(super) fn down(state: &mut State, node: u64, incarnation: u64) -> Kind {
    apply(state, 8, Body::NodeDown(v1::NodeDown { node_id: node, incarnation }))
}

pub(super) fn as_control(state: &State) -> &Control {
    let State::Control(control) = state else { panic!("not a control state") };
    control
}

pub(super) fn as_directory(state: &State) -> &Directory {
    let State::Directory(directory) = state else { panic!("not a directory state") };
    directory
}

fn registered(incarnation: u64) -> Kind {
    Kind::Registered(v1::NodeRegistered { incarnation })
}

fn superseded(incarnation: u64) -> Kind {
    Kind::Superseded(v1::NodeSuperseded { incarnation })
}

pub(super) fn refusal(kind: &Kind) -> RefusalReason {
    let Kind::Refused(refused) = kind else { panic!("not refused: {kind:?}") };
    refused.reason()
}

#[test]
fn a_cluster_is_bootstrapped_once() {
    let mut state = State::new(GroupId::CONTROL);
    assert_eq!(refusal(&admit(&mut state, 1)), RefusalReason::NotFounded);
    assert_eq!(refusal(&register(&mut state, 1, 1)), RefusalReason::NotFounded);
    for _ in 0..2 {
        assert_eq!(bootstrap(&mut state, CLUSTER), Kind::Admitted(v1::NodeAdmitted { node_id: 1 }));
    }
    assert_eq!(refusal(&bootstrap(&mut state, [8; 16])), RefusalReason::OtherCluster);
    assert_eq!(as_control(&state).cluster_id().unwrap().0, CLUSTER);
}

#[test]
fn node_ids_are_stable_by_uuid_and_not_reused() {
    let mut state = control();
    for (uuid, id) in [(2, 2), (3, 3), (2, 2), (1, 1), (4, 4)] {
        assert_eq!(admit(&mut state, uuid), Kind::Admitted(v1::NodeAdmitted { node_id: id }), "uuid {uuid}");
    }
    let short = v1::AdmitNode { node_uuid: vec![1; 15].into(), ..admission(5) };
    assert_eq!(refusal(&apply(&mut state, 1, Body::AdmitNode(short))), RefusalReason::Malformed);
}

#[test]
fn too_long_texts_are_refused() {
    let mut state = control();
    let long = "x".repeat(hearth_proto::limits::NODE_TEXT_BYTES_MAX + 1);
    for admit in [
        v1::AdmitNode { name: long.clone(), ..admission(2) },
        v1::AdmitNode { control_address: long.clone(), ..admission(2) },
        v1::AdmitNode { data_address: long.clone(), ..admission(2) },
    ] {
        assert_eq!(refusal(&apply(&mut state, 1, Body::AdmitNode(admit))), RefusalReason::Malformed);
    }
    let register =
        v1::RegisterNode { node_id: 1, boot_id: vec![1; 16].into(), name: long, ..Default::default() };
    assert_eq!(refusal(&apply(&mut state, 1, Body::RegisterNode(register))), RefusalReason::Malformed);
}

#[test]
fn a_full_cluster_refuses_only_new_nodes() {
    let mut state = control();
    let wide = |number: u16| v1::AdmitNode {
        node_uuid: [&number.to_le_bytes()[..], &[0xff; 14]].concat().into(),
        name: format!("wide{number}"),
        ..admission(0)
    };
    let nodes = u16::try_from(hearth_proto::limits::NODES_MAX).unwrap();
    for number in 1..nodes {
        assert!(matches!(apply(&mut state, 1, Body::AdmitNode(wide(number))), Kind::Admitted(_)));
    }
    let refused = apply(&mut state, 1, Body::AdmitNode(wide(nodes)));
    assert_eq!(refusal(&refused), RefusalReason::ClusterFull);
    assert!(matches!(apply(&mut state, 1, Body::AdmitNode(wide(7))), Kind::Admitted(_)));
}

#[test]
fn registration_is_idempotent_by_boot_id() {
    let mut state = control();
    let node = NodeId(1);
    assert_eq!(as_control(&state).serving_incarnation(node), None);
    assert_eq!(register(&mut state, 1, 0xa), registered(1));
    assert_eq!(register(&mut state, 1, 0xa), registered(1));
    assert_eq!(as_control(&state).serving_incarnation(node), Some(Incarnation(1)));
    // A restarted process replaces the previous one, which cannot register again, however late its request arrives
    // (INV-FENCE).
    assert_eq!(register(&mut state, 1, 0xb), registered(2));
    assert_eq!(register(&mut state, 1, 0xa), superseded(2));
    assert_eq!(as_control(&state).serving_incarnation(node), Some(Incarnation(2)));
    assert_eq!(as_control(&state).node(node).unwrap().control_address, "boot11:1");
    assert_eq!(refusal(&register(&mut state, 7, 1)), RefusalReason::UnknownNode);
}

#[test]
fn a_node_returns_with_a_new_incarnation() {
    let mut state = control();
    let node = NodeId(1);
    register(&mut state, 1, 0xa);
    let changed = |changed| Kind::DeclaredDown(v1::NodeDeclaredDown { changed });
    assert_eq!(down(&mut state, 1, 2), changed(false), "an incarnation that does not exist yet");
    assert_eq!(down(&mut state, 1, 1), changed(true));
    assert_eq!(down(&mut state, 1, 1), changed(false));
    assert_eq!(as_control(&state).serving_incarnation(node), None);
    assert_eq!(as_control(&state).node(node).unwrap().state(), NodeState::Down);
    assert_eq!(register(&mut state, 1, 0xa), registered(2));
    assert_eq!(down(&mut state, 1, 1), changed(false), "a late command for the old incarnation");
    assert_eq!(as_control(&state).serving_incarnation(node), Some(Incarnation(2)));
}

#[test]
fn retired_boot_ids_are_bounded() {
    let mut state = control();
    for boot in 0..100 {
        register(&mut state, 1, boot);
    }
    assert_eq!(as_control(&state).node(NodeId(1)).unwrap().retired_boot_ids.len(), 16);
    assert_eq!(register(&mut state, 1, 98), superseded(100));
}

#[test]
fn invalid_commands_change_nothing() {
    for group in [GroupId::CONTROL, GroupId::DIRECTORY] {
        let mut state = State::new(group);
        let future = v1::Command { version: command::newest_version() + 1, ..Default::default() };
        assert_eq!(refusal(&state.apply(&future).kind.unwrap()), RefusalReason::FutureVersion);
        let empty = v1::Command { version: command::newest_version(), ..Default::default() };
        assert_eq!(refusal(&state.apply(&empty).kind.unwrap()), RefusalReason::Malformed);
        assert!(state.encode().is_empty());
    }
    let purge = v1::PurgeReplicas { node_id: 1, incarnation: 1, forget_node: false };
    assert_eq!(refusal(&apply(&mut control(), 1, Body::PurgeReplicas(purge))), RefusalReason::WrongGroup);
    let mut directory = State::new(GroupId::DIRECTORY);
    assert_eq!(refusal(&admit(&mut directory, 1)), RefusalReason::WrongGroup);
}

fn block(number: u8) -> BlockId {
    BlockId { namespace: NamespaceId(u32::from(number % 3)), key: BlockKey([number; 32]) }
}

pub(super) fn delta(number: u8, tier: Tier, added: bool) -> BlockDelta {
    BlockDelta { id: block(number), tier, added, payload_len: 1_000 + u32::from(number) }
}

pub(super) fn report(node: u64, incarnation: u64, sequence: u64, reset: bool, deltas: &[BlockDelta]) -> Body {
    let runs = pack_runs(deltas.iter().copied());
    Body::BlockReport(v1::BlockReport {
        node_id: node,
        incarnation,
        sequence,
        reset,
        runs,
        is_directory_full: false,
        is_inventory: false,
    })
}

fn next(next_sequence: u64) -> Kind {
    Kind::ReportApplied(v1::ReportApplied { next_sequence, ..Default::default() })
}

fn gap(next_sequence: u64) -> Kind {
    Kind::ReportGap(v1::ReportGap { next_sequence })
}

/// (node, tiers) of each replica of a block, ordered by node.
pub(super) fn replicas_of(state: &State, number: u8) -> Vec<(u64, u8)> {
    let fingerprint = Fingerprint::of(&block(number));
    let mut replicas = Vec::new();
    as_directory(state)
        .visit_replicas(&[fingerprint], |_, replica| replicas.push((replica.node.0, replica.tiers)));
    replicas.sort_unstable();
    replicas
}

#[test]
fn reports_are_applied_once_and_in_order() {
    let mut state = State::new(GroupId::DIRECTORY);
    let host = tier_bit(Tier::Host);
    let add = [delta(1, Tier::Host, true)];
    let take = [delta(1, Tier::Host, false)];
    // Without an inventory no change can be applied.
    assert_eq!(apply(&mut state, 1, report(2, 1, 1, false, &add)), gap(0));
    assert_eq!(apply(&mut state, 1, report(2, 1, 1, true, &add)), next(2));
    assert_eq!(replicas_of(&state, 1), [(2, host)]);
    assert_eq!(apply(&mut state, 1, report(2, 1, 2, false, &take)), next(3));
    // Repeated and late reports change nothing, and return the next sequence number.
    assert_eq!(apply(&mut state, 1, report(2, 1, 1, true, &add)), next(3));
    assert_eq!(apply(&mut state, 1, report(2, 1, 2, false, &add)), next(3));
    assert_eq!(replicas_of(&state, 1), []);
    assert_eq!(apply(&mut state, 1, report(2, 1, 4, false, &add)), gap(3));
    assert_eq!(replicas_of(&state, 1), []);
    assert_eq!(apply(&mut state, 1, report(2, 1, 9, true, &add)), next(10));
    assert_eq!(replicas_of(&state, 1), [(2, host)]);
}

#[test]
fn a_new_incarnation_replaces_earlier_reports() {
    let mut state = State::new(GroupId::DIRECTORY);
    let nvme = tier_bit(Tier::Nvme);
    let both = [delta(1, Tier::Host, true), delta(1, Tier::Nvme, true), delta(2, Tier::Nvme, true)];
    apply(&mut state, 1, report(2, 1, 1, true, &both));
    apply(&mut state, 1, report(3, 4, 1, true, &both[1..]));
    assert_eq!(replicas_of(&state, 1), [(2, tier_bit(Tier::Host) | nvme), (3, nvme)]);
    assert_eq!(apply(&mut state, 1, report(2, 2, 2, false, &both)), gap(0));
    assert_eq!(apply(&mut state, 1, report(2, 2, 1, true, &both[2..])), next(2));
    assert_eq!(replicas_of(&state, 1), [(3, nvme)]);
    assert_eq!(replicas_of(&state, 2), [(2, nvme), (3, nvme)]);
    assert_eq!(apply(&mut state, 1, report(2, 1, 2, false, &both)), superseded(2));
}

#[test]
fn a_purge_ends_reports_up_to_its_incarnation() {
    let mut state = State::new(GroupId::DIRECTORY);
    let add = [delta(1, Tier::Host, true), delta(2, Tier::Nvme, true)];
    let purge =
        |incarnation| Body::PurgeReplicas(v1::PurgeReplicas { node_id: 2, incarnation, forget_node: false });
    let purged = |replicas| Kind::ReplicasPurged(v1::ReplicasPurged { replicas, more: false });
    assert_eq!(apply(&mut state, 1, purge(1)), purged(0));
    apply(&mut state, 1, report(2, 2, 1, true, &add));
    assert_eq!(apply(&mut state, 1, purge(1)), purged(0));
    assert_eq!(as_directory(&state).block_count(), 2);
    assert_eq!(apply(&mut state, 1, purge(2)), purged(2));
    assert_eq!(apply(&mut state, 1, purge(2)), purged(0));
    assert_eq!(as_directory(&state).block_count(), 0);
    assert!(matches!(apply(&mut state, 1, report(2, 2, 2, true, &add)), Kind::Superseded(_)));
    assert_eq!(apply(&mut state, 1, report(2, 3, 1, true, &add)), next(2));
    assert_eq!(as_directory(&state).block_count(), 2);
}

#[test]
fn the_number_of_a_removed_node_is_reused() {
    let mut state = State::new(GroupId::DIRECTORY);
    let add = [delta(1, Tier::Host, true), delta(2, Tier::Nvme, true)];
    let forget_node =
        |node_id| Body::PurgeReplicas(v1::PurgeReplicas { node_id, incarnation: 1, forget_node: true });
    let purged = |replicas| Kind::ReplicasPurged(v1::ReplicasPurged { replicas, more: false });
    // Many more nodes than there are numbers, of which few exist at a time.
    for node in 1..=2 * u64::from(REPLICA_NODES_MAX) {
        assert_eq!(apply(&mut state, 1, report(node, 1, 1, true, &add)), next(2));
        if node > 3 {
            assert_eq!(apply(&mut state, 1, forget_node(node - 3)), purged(2));
            assert_eq!(apply(&mut state, 1, forget_node(node - 3)), purged(0));
        }
    }
    let last = 2 * u64::from(REPLICA_NODES_MAX);
    let tier = tier_bit(Tier::Host);
    assert_eq!(replicas_of(&state, 1), [last - 2, last - 1, last].map(|node| (node, tier)));
    assert_eq!(as_directory(&state).replica_nodes().count(), 3);
    // One more node is forgotten. Its number is also free in a restored copy.
    assert_eq!(apply(&mut state, 1, forget_node(last)), purged(2));
    let mut copy = restored(GroupId::DIRECTORY, &state.encode());
    for state in [&mut state, &mut copy] {
        assert_eq!(replicas_of(state, 1), [(last - 2, tier), (last - 1, tier)]);
        // A report that was in flight is accepted, since the node is unknown, and purged again.
        assert_eq!(apply(state, 1, report(last, 1, 2, true, &add)), next(3));
        assert_eq!(apply(state, 1, forget_node(last)), purged(2));
        assert_eq!(apply(state, 1, report(last + 1, 1, 1, true, &add)), next(2));
    }
    assert_eq!(state.encode(), copy.encode());
}

/// The digests of an inventory, as one resync of these ranges carries them.
pub(super) fn resync(
    node: u64,
    incarnation: u64,
    sequence: u64,
    ranges: Range<usize>,
    held: &[BlockDelta],
) -> Body {
    let mut digests = InventoryDigests::new(parts_of(node));
    for delta in held {
        digests.add(&delta.id, delta.tier);
    }
    Body::ResyncNode(v1::ResyncNode {
        node_id: node,
        incarnation,
        sequence,
        first_range: ranges.start as u32,
        ranges: ranges.len() as u32,
        tiers: digests.tiers(ranges),
        parts: digests.parts() as u32,
    })
}

/// Parts in which the ranges of a node are compared.
pub(super) fn parts_of(node: u64) -> usize {
    [1, 4, 256][node as usize % 3]
}

/// The tiers and parts of ranges that have to be reported again.
pub(super) fn differing(kind: Kind) -> Vec<(i32, u32)> {
    let Kind::NodeResynced(resynced) = kind else { panic!("not resynced: {kind:?}") };
    let tiers = resynced.differing.into_iter();
    tiers.flat_map(|tier| tier.ranges.into_iter().map(move |range| (tier.tier, range))).collect()
}

#[test]
fn a_resync_returns_only_differing_ranges() {
    let (host, nvme) = (tier_bit(Tier::Host), tier_bit(Tier::Nvme));
    let mut state = State::new(GroupId::DIRECTORY);
    let blocks = 0..40_u8;
    let before: Vec<_> =
        blocks.clone().flat_map(|n| [delta(n, Tier::Host, true), delta(n, Tier::Nvme, true)]).collect();
    apply(&mut state, 1, report(2, 1, 1, true, &before));
    // The blocks in memory are lost, one block on disk was removed, and another one was added.
    let added = delta(99, Tier::Nvme, true);
    let inventory: Vec<_> = (1..40).map(|n| delta(n, Tier::Nvme, true)).chain([added]).collect();
    let half = InventoryDigests::RANGES / 2;
    let part_index = |number| InventoryDigests::part_index_in(&block(number), parts_of(2));
    let lower = resync(2, 2, 1, 0..half, &inventory);
    let mut differing_parts = differing(apply(&mut state, 1, lower.clone()));
    for number in blocks.clone().skip(1) {
        let is_compared = InventoryDigests::part_index_in(&block(number), 1) < half as u32;
        let lost = part_index(number) == part_index(0);
        let expected: &[_] = if is_compared && !lost { &[(2, nvme)] } else { &[] };
        assert_eq!(
            replicas_of(&state, number),
            expected,
            "block {number}: a range that is not compared yet does not count"
        );
    }
    assert_eq!(differing(apply(&mut state, 1, lower)), differing_parts, "repeated");
    assert_eq!(
        apply(&mut state, 1, report(2, 2, 2, false, &[added])),
        gap(0),
        "half of the ranges are missing"
    );
    assert_eq!(
        apply(&mut state, 1, resync(2, 2, 3, half..half * 2, &inventory)),
        gap(0),
        "a resync is missing"
    );
    differing_parts.extend(differing(apply(&mut state, 1, resync(2, 2, 2, half..half * 2, &inventory))));
    let part = |number| (Tier::Nvme as i32, part_index(number));
    assert!(differing_parts.contains(&part(99)) && differing_parts.len() <= 2, "{differing_parts:?}");
    let changes: Vec<_> = inventory
        .iter()
        .filter(|delta| {
            differing_parts
                .contains(&(delta.tier as i32, InventoryDigests::part_index_in(&delta.id, parts_of(2))))
        })
        .copied()
        .collect();
    assert_eq!(apply(&mut state, 1, report(2, 2, 3, false, &changes)), next(4));
    for number in blocks.chain([99]) {
        let expected: &[_] = if number == 0 { &[] } else { &[(2, nvme)] };
        assert_eq!(replicas_of(&state, number), expected, "block {number}");
    }
    assert_eq!(host & nvme, 0);
    assert!(matches!(apply(&mut state, 1, resync(2, 1, 9, 0..256, &inventory)), Kind::Superseded(_)));
}

#[test]
fn one_differing_block_causes_few_repeated_reports() {
    let block = |number: u32| {
        let mut key = [0; 32];
        key[..4].copy_from_slice(&number.to_le_bytes());
        BlockId { namespace: NamespaceId::DEFAULT, key: BlockKey(key) }
    };
    let delta = |number| BlockDelta { id: block(number), tier: Tier::Nvme, added: true, payload_len: 1 };
    let held: Vec<BlockDelta> = (0..100_000).map(delta).collect();
    for (parts_max, reported_max) in [(1, 500), (256, 30)] {
        let mut digests = InventoryDigests::new(parts_max);
        for delta in held.iter().chain([&delta(100_000)]) {
            digests.add(&delta.id, delta.tier);
        }
        let digests = digests.coarsened();
        let resync = v1::ResyncNode {
            node_id: 1,
            incarnation: 1,
            sequence: 2,
            first_range: 0,
            ranges: InventoryDigests::RANGES as u32,
            tiers: digests.tiers(0..InventoryDigests::RANGES),
            parts: digests.parts() as u32,
        };
        let mut copy = State::new(GroupId::DIRECTORY);
        apply(&mut copy, 1, report(1, 1, 1, true, &held));
        let differing_parts = differing(apply(&mut copy, 1, Body::ResyncNode(resync)));
        assert_eq!(differing_parts, [(Tier::Nvme as i32, digests.part_index(&block(100_000)))]);
        let is_differing = |delta: &&BlockDelta| digests.part_index(&delta.id) == differing_parts[0].1;
        let again = held.iter().filter(is_differing).count();
        assert!(again <= reported_max, "{again} blocks are reported again, in {} parts", digests.parts());
        let State::Directory(directory) = &copy else { panic!() };
        assert_eq!(directory.block_count(), held.len() - again);
    }
}

#[test]
fn malformed_resyncs_are_refused() {
    let mut state = State::new(GroupId::DIRECTORY);
    let good =
        v1::ResyncNode { node_id: 1, incarnation: 1, sequence: 1, ranges: 2, parts: 1, ..Default::default() };
    let tier = |tier, bytes| vec![v1::TierDigests { tier, digests: vec![0; bytes].into() }];
    for bad in [
        v1::ResyncNode { ranges: 0, ..good.clone() },
        v1::ResyncNode { ranges: 257, ..good.clone() },
        v1::ResyncNode { first_range: u32::MAX, ..good.clone() },
        v1::ResyncNode { sequence: 0, ..good.clone() },
        v1::ResyncNode { parts: 0, ..good.clone() },
        v1::ResyncNode { parts: 3, tiers: tier(2, 48), ..good.clone() },
        v1::ResyncNode { parts: 512, tiers: tier(2, 8_192), ..good.clone() },
        v1::ResyncNode { parts: 2, tiers: tier(2, 16), ..good.clone() },
        v1::ResyncNode { tiers: tier(0, 16), ..good.clone() },
        v1::ResyncNode { tiers: tier(5, 16), ..good.clone() },
        v1::ResyncNode { tiers: tier(2, 15), ..good.clone() },
        v1::ResyncNode { tiers: tier(2, 24), ..good.clone() },
    ] {
        assert_eq!(refusal(&apply(&mut state, 1, Body::ResyncNode(bad))), RefusalReason::Malformed);
    }
    assert_eq!(as_directory(&state).replica_nodes().count(), 0);
}

/// A block on many nodes needs memory outside its slot, and frees it later.
#[test]
fn a_block_can_have_many_replicas() {
    let mut state = State::new(GroupId::DIRECTORY);
    let host = tier_bit(Tier::Host);
    for node in 1..=40 {
        apply(
            &mut state,
            1,
            report(node, 1, 1, true, &[delta(1, Tier::Host, true), delta(2, Tier::Nvme, true)]),
        );
        assert_eq!(replicas_of(&state, 1), (1..=node).map(|node| (node, host)).collect::<Vec<_>>());
    }
    for node in (1..=40).rev() {
        assert_eq!(replicas_of(&state, 1).len(), node as usize);
        apply(&mut state, 1, report(node, 1, 2, false, &[delta(1, Tier::Host, false)]));
    }
    assert_eq!(replicas_of(&state, 1), []);
    assert_eq!(replicas_of(&state, 2).len(), 40);
}

#[test]
fn malformed_reports_are_refused() {
    let mut state = State::new(GroupId::DIRECTORY);
    let good = pack_runs([delta(1, Tier::Host, true)].into_iter());
    for (runs, sequence) in [(good.slice(1..), 1), (good.clone(), 0), (good, u64::MAX)] {
        let report = v1::BlockReport {
            node_id: 1,
            incarnation: 1,
            sequence,
            reset: true,
            runs,
            is_directory_full: false,
            is_inventory: false,
        };
        // The stamp is zero, because a later one would advance the time of the state.
        assert_eq!(refusal(&apply(&mut state, 0, Body::BlockReport(report))), RefusalReason::Malformed);
    }
    assert!(state.encode().is_empty());
}

#[test]
fn records_of_another_group_or_shape_are_refused() {
    let mut directory = State::new(GroupId::DIRECTORY);
    let mut control = State::new(GroupId::CONTROL);
    let key = |key: RecordKey| key.encode();
    let id = NodeId(1);
    for (bad_key, value) in [
        (key(RecordKey::Node(id)), vec![]),
        (key(RecordKey::Cluster), vec![]),
        (key(RecordKey::ReplicaNode(0)), vec![0; 25]),
        // The second node before the first one, and more ranges than exist.
        (key(RecordKey::ReplicaNode(1)), vec![0; 26]),
        (key(RecordKey::ReplicaNode(0)), [&[0; 24][..], &[1, 1]].concat()),
        (key(RecordKey::Blocks), vec![0; 41]),
        (key(RecordKey::Blocks), vec![0; 42]),
        // A replica of an unknown node.
        (key(RecordKey::Blocks), [&[0; 40][..], &[1, 0, 1, 0]].concat()),
        (vec![], vec![]),
        (vec![77], vec![]),
        (vec![3, 0], vec![0; 16]),
        (vec![5, 0], vec![]),
    ] {
        assert!(directory.restore(&bad_key, &value).is_err(), "{bad_key:?} {value:?}");
    }
    for (bad_key, value) in [
        (key(RecordKey::ReplicaNode(0)), vec![0; 26]),
        (key(RecordKey::Node(id)), vec![]),
        (key(RecordKey::Cluster), vec![]),
        (key(RecordKey::Node(id)), vec![0xff; 4]),
    ] {
        assert!(control.restore(&bad_key, &value).is_err(), "{bad_key:?} {value:?}");
    }
}

#[test]
fn draining_and_its_undo_are_idempotent() {
    let mut state = control();
    register(&mut state, 1, 0xa);
    let drain = |node_id, undo| Body::DrainNode(v1::DrainNode { node_id, undo });
    let done = |changed| Kind::Done(v1::Done { changed });
    assert_eq!(apply(&mut state, 9, drain(1, true)), done(false), "there is nothing to undo");
    for (undo, changed, expected) in [
        (false, true, NodeState::Draining),
        (false, false, NodeState::Draining),
        (true, true, NodeState::Up),
        (true, false, NodeState::Up),
    ] {
        assert_eq!(apply(&mut state, 9, drain(1, undo)), done(changed));
        assert_eq!(as_control(&state).node(NodeId(1)).unwrap().state(), expected);
        assert_eq!(
            as_control(&state).serving_incarnation(NodeId(1)),
            Some(Incarnation(1)),
            "it still serves"
        );
    }
    assert_eq!(refusal(&apply(&mut state, 9, drain(7, false))), RefusalReason::UnknownNode);
}

#[test]
fn a_policy_is_replaced_as_a_whole() {
    let mut state = State::new(GroupId::CONTROL);
    let policy = |replicas| v1::ClusterPolicy { replicas, ..Default::default() };
    let put = |policy| Body::PutPolicy(v1::PutPolicy { policy });
    assert_eq!(refusal(&apply(&mut state, 1, put(Some(policy(2))))), RefusalReason::NotFounded);
    let mut state = control();
    assert_eq!(as_control(&state).policy(), policy(0));
    for changed in [true, false] {
        assert_eq!(apply(&mut state, 9, put(Some(policy(2)))), Kind::Done(v1::Done { changed }));
        assert_eq!(as_control(&state).policy(), policy(2));
    }
    let beyond = hearth_proto::limits::REPLICAS_MAX + 1;
    assert_eq!(refusal(&apply(&mut state, 9, put(Some(policy(beyond))))), RefusalReason::Malformed);
    assert_eq!(refusal(&apply(&mut state, 9, put(None))), RefusalReason::Malformed);
    assert_eq!(as_control(&state).policy(), policy(2));
}
