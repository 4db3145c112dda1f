//! Tests of the known nodes, and of the order in which calls use them.

use hearth_fabric::socket_path;

use super::call_order::FALLBACK_NODES_MAX;
use super::*;
use crate::nodes::speed::Distance;

fn node(id: u64, state: v1::NodeState, port: u16) -> v1::Node {
    v1::Node {
        node_id: id,
        state: state.into(),
        control_address: format!("127.0.0.1:{port}"),
        data_address: format!("127.0.0.1:{}", port + 1),
        ..v1::Node::default()
    }
}

fn topology() -> Topology {
    let seed = ControlPeer::new("127.0.0.1:7400", None).map(Arc::new).expect("the address is valid");
    let topology = Topology::new(vec![seed.clone()], &ClientConfig::new([&seed.address]));
    topology.update_nodes(&[
        node(1, v1::NodeState::Up, 7400),
        node(2, v1::NodeState::Up, 7410),
        node(3, v1::NodeState::Up, 7420),
    ]);
    topology.set_answering_node(&seed, NodeId(1));
    topology
}

fn ids(peers: &[Arc<DataPeer>]) -> Vec<u64> {
    peers.iter().map(|peer| peer.node.0).collect()
}

#[tokio::test]
async fn the_local_node_is_first_and_the_others_rotate() {
    let topology = topology();
    assert_eq!(ids(&topology.write_targets(0)), [1, 2, 3]);
    assert_eq!(ids(&topology.write_targets(2)), [1, 3, 2]);
    let control_peers: Vec<_> = topology.control_peers().iter().map(|r| r.address.clone()).collect();
    assert_eq!(control_peers, ["127.0.0.1:7400", "127.0.0.1:7410", "127.0.0.1:7420"]);
}

/// A node on another host, with an address that is reserved for documentation.
fn remote_node(id: u64) -> v1::Node {
    let (control_address, data_address) = (format!("203.0.113.{id}:7400"), format!("203.0.113.{id}:7401"));
    v1::Node { control_address, data_address, ..node(id, v1::NodeState::Up, 0) }
}

/// Returns the topology of a client whose only seed leads to node 1 of `nodes`.
fn topology_through(seed: &str, socket_dir: Option<PathBuf>, nodes: &[v1::Node]) -> Topology {
    let config = ClientConfig { socket_dir, ..ClientConfig::new([seed]) };
    let seed = ControlPeer::new(seed, None).map(Arc::new).expect("the address is valid");
    let topology = Topology::new(vec![seed.clone()], &config);
    topology.update_nodes(nodes);
    topology.set_answering_node(&seed, NodeId(1));
    topology
}

#[tokio::test]
async fn a_client_finds_the_node_of_its_host_through_any_seed() {
    for seed in ["203.0.113.1:7400", "hearth.example:7400"] {
        let own = node(3, v1::NodeState::Up, 7420);
        let topology = topology_through(seed, None, &[remote_node(1), remote_node(2), own]);
        assert_eq!(ids(&topology.write_targets(0))[0], 3);
        assert_eq!(topology.distance(NodeId(3)), Distance::OwnHost);
        assert_eq!(topology.control_peers()[0].address, "127.0.0.1:7420");

        // The node loses its disk, and joins again with another id.
        topology.update_nodes(&[node(3, v1::NodeState::Down, 7420), node(4, v1::NodeState::Up, 7420)]);
        topology.choose_local_node();
        assert_eq!(topology.local_node(), Some(NodeId(4)));
    }
}

#[tokio::test]
async fn a_client_in_a_container_finds_the_node_of_its_host_by_the_socket() {
    let sockets = tempfile::tempdir().expect("a temporary folder");
    let nodes = [remote_node(1), remote_node(2)];
    let topology = topology_through("203.0.113.1:7400", Some(sockets.path().into()), &nodes);
    assert_eq!(topology.local_node(), Some(NodeId(1)), "the host has no node");
    assert_eq!(topology.distance(NodeId(1)), Distance::OwnZone);

    std::fs::write(socket_path(sockets.path(), "203.0.113.2:7401"), "").expect("the folder is writable");
    topology.choose_local_node();
    assert_eq!(topology.local_node(), Some(NodeId(2)));
}

#[tokio::test]
async fn of_several_nodes_on_its_host_a_client_takes_the_largest_that_is_not_cold() {
    let sized =
        |id, nvme_capacity_bytes| v1::Node { nvme_capacity_bytes, ..node(id, v1::NodeState::Up, 7400) };
    let cold = v1::Node { is_cold: true, ..sized(4, 1 << 50) };
    let topology =
        topology_through("203.0.113.1:7400", None, &[remote_node(1), sized(2, 1 << 40), sized(3, 0), cold]);
    assert_eq!(topology.local_node(), Some(NodeId(2)));
}

#[tokio::test]
async fn large_nodes_take_the_puts_of_a_draining_node() {
    let topology = topology();
    let with_nvme = |id, state, port| v1::Node { nvme_capacity_bytes: 1 << 40, ..node(id, state, port) };
    topology.update_nodes(&[
        with_nvme(1, v1::NodeState::Draining, 7400),
        with_nvme(4, v1::NodeState::Up, 7430),
        with_nvme(5, v1::NodeState::Up, 7440),
    ]);
    assert_eq!(ids(&topology.write_targets(0)), [4, 5, 2, 3, 1]);
    assert_eq!(ids(&topology.write_targets(1)), [5, 4, 3, 2, 1]);
}

#[tokio::test]
async fn a_local_node_that_only_votes_gets_no_puts() {
    let topology = topology();
    let sized = |id, port, nvme_capacity_bytes| v1::Node {
        host_capacity_bytes: 128 << 20,
        nvme_capacity_bytes,
        ..node(id, v1::NodeState::Up, port)
    };
    topology.update_nodes(&[sized(1, 7400, 0), sized(2, 7410, 256 << 20), sized(3, 7420, 0)]);
    assert_eq!(ids(&topology.write_targets(0)), [2, 1, 3]);
}

#[tokio::test]
async fn nodes_that_are_down_or_removed_are_not_used() {
    let topology = topology();
    topology.update_nodes(&[node(2, v1::NodeState::Down, 7410), node(3, v1::NodeState::Removed, 7420)]);
    assert_eq!(ids(&topology.write_targets(0)), [1]);
    assert!(topology.data_peer(NodeId(2)).is_none() && topology.data_peer(NodeId(3)).is_none());
    topology.update_nodes(&[node(2, v1::NodeState::Up, 7410)]);
    assert!(topology.data_peer(NodeId(2)).is_some(), "a node that is up again is used again");
}

#[tokio::test]
async fn a_draining_node_is_read_and_is_the_last_write_target() {
    let topology = topology();
    topology.update_nodes(&[node(1, v1::NodeState::Draining, 7400)]);
    assert_eq!(ids(&topology.write_targets(0)), [2, 3, 1], "this includes the local node");
    assert!(topology.data_peer(NodeId(1)).is_some());
    topology.update_nodes(&[node(2, v1::NodeState::Down, 7410), node(3, v1::NodeState::Down, 7420)]);
    assert_eq!(ids(&topology.write_targets(0)), [1], "a draining node is better than none");
    topology.update_nodes(&[node(1, v1::NodeState::Up, 7400), node(2, v1::NodeState::Up, 7410)]);
    assert_eq!(ids(&topology.write_targets(1)), [1, 2]);
}

#[tokio::test]
async fn an_older_registration_never_replaces_a_newer_one() {
    let topology = topology();
    let registered = |incarnation, state, port| v1::Node { incarnation, ..node(2, state, port) };
    topology.update_nodes(&[registered(7, v1::NodeState::Up, 7500)]);
    topology.update_nodes(&[registered(6, v1::NodeState::Down, 7410)]);
    assert_eq!(topology.data_peer(NodeId(2)).expect("node 2 is up").address, "127.0.0.1:7501");
    topology.update_nodes(&[registered(7, v1::NodeState::Removed, 7500)]);
    topology.update_nodes(&[registered(6, v1::NodeState::Up, 7410)]);
    assert!(topology.data_peer(NodeId(2)).is_none(), "a node that lags does not bring a removed node back");
    topology.update_nodes(&[registered(8, v1::NodeState::Up, 7600)]);
    assert_eq!(topology.data_peer(NodeId(2)).expect("node 2 is up").address, "127.0.0.1:7601");
}

#[tokio::test]
async fn known_nodes_are_bounded_and_removed_ones_are_replaced() {
    let topology = topology();
    let many: Vec<_> = (4..=NODES_MAX as u64).map(|id| node(id, v1::NodeState::Up, 9000)).collect();
    topology.update_nodes(&many);
    let beyond = NODES_MAX as u64 + 1;
    topology.update_nodes(&[node(beyond, v1::NodeState::Up, 9000)]);
    assert!(topology.data_peer(NodeId(beyond)).is_none());
    assert_eq!(topology.write_targets(0).len(), NODES_MAX);
    topology.update_nodes(&[node(3, v1::NodeState::Down, 7420), node(beyond, v1::NodeState::Up, 9000)]);
    assert!(topology.data_peer(NodeId(beyond)).is_some());
}

#[tokio::test]
async fn a_node_keeps_its_connections_until_its_address_changes() {
    let topology = topology();
    let before = topology.data_peer(NodeId(2)).expect("node 2 is up");
    topology.update_nodes(&[node(2, v1::NodeState::Up, 7410)]);
    assert!(Arc::ptr_eq(&before, &topology.data_peer(NodeId(2)).expect("node 2 is up")));
    topology.update_nodes(&[node(2, v1::NodeState::Up, 7500)]);
    assert_eq!(topology.data_peer(NodeId(2)).expect("node 2 is up").address, "127.0.0.1:7501");
}

#[tokio::test]
async fn the_list_is_refreshed_by_one_caller_per_period() {
    let topology = topology();
    let now = Instant::now();
    assert!(topology.begin_refresh(now));
    assert!(!topology.begin_refresh(now + REFRESH_AFTER / 2));
    assert!(topology.begin_refresh(now + REFRESH_AFTER));
}

#[tokio::test]
async fn the_clients_of_a_large_cluster_fall_back_to_few_and_different_nodes() {
    let nodes: Vec<_> = (4..200).map(|id| node(id, v1::NodeState::Up, 8_000 + 2 * id as u16)).collect();
    let first_fallback = |_| {
        let topology = topology();
        topology.update_nodes(&nodes);
        let peers = topology.control_peers();
        assert!(peers.len() <= 1 + FALLBACK_NODES_MAX && peers[0].address == "127.0.0.1:7400");
        peers[1].address.clone()
    };
    assert!((0..20).map(first_fallback).collect::<std::collections::BTreeSet<_>>().len() > 5);
}
