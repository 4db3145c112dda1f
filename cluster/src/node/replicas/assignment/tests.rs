use hearth_proto::Tier::{Host, Nvme};
use hearth_proto::{BlockId, BlockKey, NamespaceId, Tier};
use proptest::prelude::*;

use super::*;

const GIB: u64 = 1 << 30;
const LONG_MS: u64 = 1 << 40;

fn storage_node(node: u64, zone: &str) -> CandidateNode {
    CandidateNode {
        node: NodeId(node),
        zone: zone.into(),
        accepts_blocks: true,
        durable: true,
        capacity_bytes: 100 * GIB,
        used_bytes: 0,
        up_ms: LONG_MS,
    }
}

fn block(number: u64) -> Fingerprint {
    let mut key = [0; 32];
    key[..8].copy_from_slice(&number.to_le_bytes());
    Fingerprint::of(&BlockId { namespace: NamespaceId::DEFAULT, key: BlockKey(key) })
}

fn ids(nodes: &[u64]) -> Vec<NodeId> {
    nodes.iter().copied().map(NodeId).collect()
}

fn on(node: u64, tiers: &[Tier]) -> NodeReplica {
    NodeReplica { node: NodeId(node), host: tiers.contains(&Host), nvme: tiers.contains(&Nvme) }
}

/// How often each node is the first choice for many blocks, by node.
fn shares(assignment: &ReplicaAssignment) -> FxHashMap<NodeId, u32> {
    let mut shares = FxHashMap::default();
    for number in 0..40_000 {
        let first_choice = assignment.choose(&block(number), &[], 1, &[])[0];
        *shares.entry(first_choice).or_default() += 1;
    }
    shares
}

fn any_storage_nodes() -> impl Strategy<Value = Vec<CandidateNode>> {
    let one = (0..4_usize, 1..50_u64, 0..60_u64, 0..200_000_u64, prop::bool::weighted(0.85));
    proptest::collection::vec(one, 1..12).prop_map(|storage_nodes| {
        let one = |(index, (zone, capacity, used, up_ms, accepts_blocks)): (
            usize,
            (usize, u64, u64, u64, bool),
        )| CandidateNode {
            zone: ["", "a", "b", "c"][zone].into(),
            capacity_bytes: capacity * GIB,
            used_bytes: used * GIB,
            up_ms,
            accepts_blocks,
            ..storage_node(index as u64 + 1, "")
        };
        storage_nodes.into_iter().enumerate().map(one).collect()
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    #[test]
    fn chosen_nodes_are_distinct_and_accept_blocks(
        storage_nodes in any_storage_nodes(), number: u64, replicas in 1..6_usize, writer in 0..14_u64,
    ) {
        let assignment = ReplicaAssignment::new(&storage_nodes, 0);
        let chosen = assignment.choose(&block(number), &[NodeId(writer)], replicas, &[]);
        let accepts_blocks = |id: &NodeId| storage_nodes.iter().any(|node| node.node == *id && node.accepts_blocks);
        let mut distinct = chosen.to_vec();
        distinct.sort_unstable();
        distinct.dedup();
        prop_assert_eq!(distinct.len(), chosen.len());
        prop_assert!(chosen.iter().all(accepts_blocks));
        let accepting_count = storage_nodes.iter().filter(|node| node.accepts_blocks).count();
        prop_assert_eq!(chosen.len(), replicas.min(accepting_count));
        if accepts_blocks(&NodeId(writer)) {
            prop_assert_eq!(chosen[0], NodeId(writer), "the writer's local node is first");
        }
    }

    #[test]
    fn replicas_are_spread_over_zones(
        storage_nodes in any_storage_nodes(), number: u64, replicas in 1..6_usize, writer in 0..14_u64,
    ) {
        let chosen = ReplicaAssignment::new(&storage_nodes, 0).choose(&block(number), &[NodeId(writer)], replicas, &[]);
        let zone = |id: &NodeId| {
            storage_nodes.iter().find(|node| node.node == *id).map(|node| &node.zone)
        };
        let used: std::collections::BTreeSet<_> = chosen.iter().map(zone).collect();
        let all: std::collections::BTreeSet<_> =
            storage_nodes.iter().filter(|node| node.accepts_blocks).map(|node| Some(&node.zone)).collect();
        prop_assert_eq!(used.len(), all.len().min(chosen.len()));
    }

    #[test]
    fn adding_or_removing_a_node_moves_few_replicas(
        storage_nodes in any_storage_nodes(), number: u64, replicas in 1..6_usize, gone: prop::sample::Index,
    ) {
        let mut fewer = storage_nodes.clone();
        let gone = fewer.remove(gone.index(storage_nodes.len())).node;
        let choose = |nodes: &[CandidateNode]| {
            ReplicaAssignment::new(nodes, 0).choose(&block(number), &[], replicas, &[])
        };
        let (with, without) = (choose(&storage_nodes), choose(&fewer));
        let stayed: Vec<_> = with.iter().filter(|node| **node != gone).collect();
        prop_assert!(stayed.iter().all(|node| without.contains(node)), "{with:?} {without:?}");
        if !with.contains(&gone) {
            prop_assert_eq!(with, without, "a node that was not chosen has no influence");
        }
    }

    #[test]
    fn one_replica_node_is_responsible_for_a_shortage(
        storage_nodes in any_storage_nodes(), number: u64, replicas in 0..4_usize,
        held in proptest::collection::vec((1..14_u64, any::<bool>(), any::<bool>()), 0..5),
    ) {
        let assignment = ReplicaAssignment::new(&storage_nodes, 0);
        let copies: Vec<_> =
            held.iter().map(|&(node, host, nvme)| NodeReplica { node: NodeId(node), host, nvme }).collect();
        let mut reversed = copies.clone();
        reversed.reverse();
        let shortage = assignment.find_shortage(&block(number), &copies, replicas);
        prop_assert_eq!(&shortage, &assignment.find_shortage(&block(number), &reversed, replicas));
        if let Some(shortage) = shortage {
            prop_assert!(copies.iter().any(|copy| copy.node == shortage.responsible));
            let all = shortage.settled.len() + shortage.missing;
            let chosen = assignment.choose(&block(number), &shortage.settled, all, &[]);
            prop_assert_eq!(chosen.len(), all, "there is a node for everything that is missing");
        }
    }
}

#[test]
fn nodes_are_chosen_by_free_capacity() {
    let storage_nodes = [
        storage_node(1, ""),
        CandidateNode { capacity_bytes: 200 * GIB, ..storage_node(2, "") },
        CandidateNode { used_bytes: 50 * GIB, ..storage_node(3, "") },
        CandidateNode { used_bytes: 100 * GIB, ..storage_node(4, "") },
    ];
    let shares = shares(&ReplicaAssignment::new(&storage_nodes, 0));
    let unit = 40_000.0 / (1.0 + 2.0 + 0.5 + FULL_STEP / FREE_STEPS as f64);
    for (node, expected) in [(1, 1.0), (2, 2.0), (3, 0.5), (4, FULL_STEP / FREE_STEPS as f64)] {
        let share = f64::from(shares.get(&NodeId(node)).copied().unwrap_or(0));
        assert!((share - expected * unit).abs() < 0.1 * expected * unit + 60.0, "node {node}: {share}");
    }
}

#[test]
fn one_block_does_not_change_a_weight() {
    let used = |used_bytes| weight(&CandidateNode { used_bytes, ..storage_node(1, "") }, 0);
    assert_eq!(used(30 * GIB), used(30 * GIB + (1 << 20)));
    assert!(used(30 * GIB) > used(60 * GIB));
}

#[test]
fn a_returned_node_is_ramped_in() {
    let share = |up_ms| {
        let assignment = ReplicaAssignment::new(
            &[storage_node(1, ""), storage_node(2, ""), CandidateNode { up_ms, ..storage_node(3, "") }],
            1_000,
        );
        shares(&assignment).get(&NodeId(3)).copied().unwrap_or(0)
    };
    let (new, half, full) = (share(0), share(500), share(1_000));
    assert!(new > 0, "it is used from the start");
    assert!(new * 3 < half && half * 5 < full * 4, "{new} {half} {full}");
    assert!(full.abs_diff(40_000 / 3) < 600 && share(LONG_MS) == full);
}

#[test]
fn draining_nodes_are_sources_only() {
    let storage_nodes = [
        CandidateNode { accepts_blocks: false, ..storage_node(1, "") },
        storage_node(2, ""),
        storage_node(3, ""),
    ];
    let assignment = ReplicaAssignment::new(&storage_nodes, 0);
    let only_there = assignment
        .find_shortage(&block(1), &[on(1, &[Host, Nvme])], 1)
        .expect("its last replica is on a drained node");
    assert_eq!((only_there.responsible, only_there.missing, only_there.durable), (NodeId(1), 1, true));
    assert_eq!(assignment.find_shortage(&block(1), &[on(1, &[Host, Nvme]), on(2, &[Nvme])], 1), None);
    let second = assignment
        .find_shortage(&block(1), &[on(1, &[Host, Nvme]), on(2, &[Nvme])], 2)
        .expect("one is short");
    assert_eq!((second.responsible, second.missing), (NodeId(2), 1), "a node that is not drained acts");
    assert_eq!(assignment.choose(&block(1), &second.settled, 2, &[])[..], ids(&[2, 3])[..]);
}

#[test]
fn blocks_without_a_durable_replica_are_moved_not_replicated() {
    let storage_nodes = [
        CandidateNode { accepts_blocks: false, ..storage_node(1, "") },
        storage_node(2, ""),
        storage_node(3, ""),
    ];
    let assignment = ReplicaAssignment::new(&storage_nodes, 0);
    let saved = assignment.find_shortage(&block(1), &[on(1, &[Host])], 3).expect("no other node has it");
    assert_eq!((saved.missing, saved.durable), (1, false));
    assert_eq!(assignment.find_shortage(&block(1), &[on(1, &[Host]), on(2, &[Host])], 3), None);
    assert_eq!(assignment.find_shortage(&block(1), &[on(2, &[Host])], 3), None);
    // A replica in another node's memory does not replace one on NVMe.
    assert!(assignment.find_shortage(&block(1), &[on(1, &[Nvme]), on(2, &[Host])], 1).is_some());
}

#[test]
fn memory_counts_as_durable_without_nvme_nodes() {
    let memory = |node| CandidateNode { durable: false, ..storage_node(node, "") };
    let alone = ReplicaAssignment::new(&[memory(1), memory(2)], 0);
    let short = alone.find_shortage(&block(1), &[on(1, &[Host])], 2).expect("one is short");
    assert_eq!((short.missing, short.durable), (1, true));
    assert_eq!(alone.find_shortage(&block(1), &[on(1, &[Host]), on(2, &[Host])], 2), None);
    let mixed = ReplicaAssignment::new(&[memory(1), storage_node(2, ""), storage_node(3, "")], 0);
    assert!((0..100).all(|n| !mixed.choose(&block(n), &[], 2, &[]).contains(&NodeId(1))));
    assert_eq!(
        mixed.find_shortage(&block(1), &[on(1, &[Host])], 2),
        None,
        "memory is not durable if there is NVMe"
    );
}

#[test]
fn no_shortage_without_a_node_that_accepts_the_block() {
    let assignment = ReplicaAssignment::new(&[storage_node(1, "")], 0);
    assert_eq!(assignment.find_shortage(&block(1), &[on(1, &[Host, Nvme])], 3), None);
    assert_eq!(
        assignment.find_shortage(&block(1), &[], 3),
        None,
        "a block without a replica cannot be copied"
    );
    let drained = ReplicaAssignment::new(
        &[
            CandidateNode { accepts_blocks: false, ..storage_node(1, "") },
            CandidateNode { accepts_blocks: false, ..storage_node(2, "") },
        ],
        1,
    );
    let copies = [on(1, &[Host, Nvme]), on(2, &[Host, Nvme])];
    assert_eq!(drained.find_shortage(&block(1), &copies, 1), None, "no node accepts it");
    assert!(drained.is_only_on_draining(&copies), "it is lost with the drained nodes");
    assert!(
        !assignment.is_only_on_draining(&[on(1, &[Host, Nvme])])
            && assignment.is_only_on_draining(&[on(7, &[Host, Nvme])])
    );
    assert_eq!(
        assignment.find_shortage(&block(1), &[on(7, &[Host, Nvme])], 3),
        None,
        "replicas on a node that is down do not count"
    );
    let avoided = ReplicaAssignment::new(&[storage_node(1, ""), storage_node(2, "")], 0);
    assert_eq!(avoided.choose(&block(1), &ids(&[1]), 2, &ids(&[2]))[..], ids(&[1])[..]);
}
