//! NICs that appear, hang, vanish and return while a node runs.

use std::fs;
use std::time::Duration;

use hearth_client::GpuPath;
use hearth_fake_host::{FakeFabric, FakeHost, HostKind, Refusal};
use hearth_harness::blocks::chain;
use hearth_harness::{ClusterOptions, TIMEOUT, TestCluster, TlsNode};
use hearth_proto::AckLevel;
use tokio::time::{Instant, sleep};

use crate::guide::{settings_of_guide, start_with_settings, tenant_worker, unused_rdma};
use crate::scenario::{SEED, is_sending, node_on};
use crate::worker::{BLOCK_BYTES, BLOCKS, Worker};

/// Each check opens a connection with TLS.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

async fn wait_until(what: &str, is_true: impl AsyncFn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !is_true().await {
        assert!(Instant::now() < deadline, "it is still false that {what}");
        sleep(CHECK_INTERVAL).await;
    }
}

/// Returns the RDMA addresses and the incarnation of the node in the cluster's metadata.
async fn record_of(node: &TlsNode) -> (String, u64) {
    let operator = node.client(TlsNode::OPERATOR).expect("a certificate is issued");
    let record = operator.admin().nodes().await.expect("the node answers").nodes.remove(0);
    (record.rdma_address, record.incarnation)
}

async fn wait_for_addresses(node: &TlsNode, count: usize) {
    let has_count = async || record_of(node).await.0.split_terminator(',').count() == count;
    wait_until(&format!("the node advertises {count} addresses"), has_count).await;
}

fn set_all_present(host: &FakeHost, is_present: bool) {
    for nic in &host.description.nics {
        host.set_present(&nic.name, is_present);
    }
}

/// Returns how often the node has the connection manager open, each of which keeps the module `rdma_ucm` loaded.
fn event_channels_of(node: &TlsNode, host: &FakeHost) -> usize {
    let process_id = node.process.process_id().expect("the node runs");
    let descriptors = fs::read_dir(format!("/proc/{process_id}/fd")).expect("the node runs").flatten();
    let files = descriptors.filter_map(|descriptor| fs::read_link(descriptor.path()).ok());
    files.filter(|file| *file == host.connection_manager_file()).count()
}

#[tokio::test]
async fn a_node_follows_a_driver_that_loads_late_and_is_upgraded() {
    let fabric = FakeFabric::default();
    let host = fabric.add_host("node", HostKind::RoceRails.describe(1));
    let engine_host = fabric.add_host("engine", HostKind::RoceRails.describe(2));
    set_all_present(&host, false);
    let node = start_with_settings(&host, &settings_of_guide()).await;
    let (_, incarnation) = record_of(&node).await;
    let mut worker = tenant_worker(&node, &engine_host, 3, &[]);

    for _ in 0..2 {
        worker.load_until(SEED, GpuPath::Tcp).await;
        set_all_present(&host, true);
        wait_for_addresses(&node, 8).await;
        worker.load_until(SEED, GpuPath::GpuDirect).await;

        set_all_present(&host, false);
        wait_for_addresses(&node, 0).await;
        wait_until("the driver can be unloaded", async || event_channels_of(&node, &host) == 0).await;
    }
    assert!(unused_rdma(&node).await.is_some_and(|facts| facts.contains("mlx5_0 at 10.0.0.1")));
    assert_eq!(record_of(&node).await.1, incarnation, "the node has kept its blocks");
}

#[tokio::test]
async fn a_port_that_trains_late_gets_its_place_and_keeps_it_without_a_link() {
    let fabric = FakeFabric::default();
    let host = fabric.add_host("node", HostKind::H100InfiniBand.describe(1));
    let engine_host = fabric.add_host("engine", HostKind::H100InfiniBand.describe(2));
    host.set_link("mlx5_3", false);
    let node = start_with_settings(&host, &settings_of_guide()).await;
    wait_for_addresses(&node, 7).await;

    host.set_link("mlx5_3", true);
    wait_for_addresses(&node, 8).await;
    assert_eq!(unused_rdma(&node).await, None);
    tenant_worker(&node, &engine_host, 3, &[]).load_until(SEED, GpuPath::GpuDirect).await;
    let events = fabric.events();
    let mut sent = events.iter().filter(|event| is_sending(event.activity)).peekable();
    assert!(sent.peek().is_some() && sent.all(|event| event.nic == "mlx5_3"));

    let record = record_of(&node).await;
    host.set_link("mlx5_3", false);
    let is_reported =
        async || unused_rdma(&node).await.is_some_and(|facts| facts.starts_with("mlx5_3 has lost its link"));
    wait_until("the node reports the link", is_reported).await;
    assert_eq!(record_of(&node).await, record);
}

#[tokio::test]
async fn a_node_does_not_advertise_an_address_that_no_client_can_reach() {
    let mut description = HostKind::H100InfiniBand.describe(1);
    description.nics[2].refusals.push(Refusal::Listeners);
    let unreachable = description.nics[2].address().expect("a GID").to_string();
    let fabric = FakeFabric::default();
    let node = start_with_settings(&fabric.add_host("node", description), &settings_of_guide()).await;

    wait_for_addresses(&node, 7).await;
    assert!(!record_of(&node).await.0.contains(&format!("[{unreachable}]")));
    let facts = unused_rdma(&node).await.expect("the node reports the NIC");
    assert!(facts.starts_with("mlx5_2") && facts.contains("network namespace"), "{facts}");
}

#[tokio::test]
async fn a_nic_that_vanishes_every_second_is_named_and_leaks_nothing() {
    let fabric = FakeFabric::default();
    let host = fabric.add_host("node", HostKind::RoceRails.describe(1));
    let engine_host = fabric.add_host("engine", HostKind::RoceRails.describe(2));
    let node = start_with_settings(&host, &settings_of_guide()).await;
    let idle_count = event_channels_of(&node, &host);
    let mut worker = tenant_worker(&node, &engine_host, 3, &[]);
    worker.load_until(SEED, GpuPath::GpuDirect).await;

    for turn in 0..16 {
        host.set_present("mlx5_3", turn % 2 == 1);
        sleep(Duration::from_millis(500)).await;
        worker.load_until(SEED, GpuPath::GpuDirect).await;
    }
    host.set_present("mlx5_3", false);
    let is_named = async || unused_rdma(&node).await.is_some_and(|facts| facts.starts_with("mlx5_3"));
    wait_until("the node names the NIC", is_named).await;

    drop(worker);
    host.set_present("mlx5_3", true);
    wait_until("the node has what it had at its start", async || {
        event_channels_of(&node, &host) == idle_count
    })
    .await;
    wait_for_addresses(&node, 8).await;
}

#[tokio::test]
async fn a_node_with_one_thread_serves_tcp_while_the_firmware_of_its_nics_hangs() {
    let fabric = FakeFabric::default();
    let host = fabric.add_host("node", HostKind::RoceRails.describe(1));
    let engine_host = fabric.add_host("engine", HostKind::RoceRails.describe(2));
    let mut node = node_on(&host, &[]);
    node.environment.push(("TOKIO_WORKER_THREADS".into(), "1".into()));
    let options = ClusterOptions { nodes: 1, node, ..ClusterOptions::default() };
    let cluster = TestCluster::start(options).await.expect("the node starts");
    cluster.put_on(0, &chain(SEED, BLOCKS), BLOCK_BYTES, AckLevel::Host).await.expect("the chain is stored");
    let mut bystander = Worker::start(&engine_host, 0, &cluster, &[("HEARTH_RDMA", "off")]);

    host.set_firmware_stalled(true);
    let mut worker = Worker::start(&engine_host, 3, &cluster, &[]);
    worker.load_until(SEED, GpuPath::Tcp).await;
    wait_until("the node accepts the connection", async || host.has_stalled_call()).await;
    bystander.load(SEED).await;
    host.set_firmware_stalled(false);
    worker.load_until(SEED, GpuPath::GpuDirect).await;

    host.set_firmware_stalled(true);
    drop(worker);
    wait_until("the node closes the connection", async || host.has_stalled_call()).await;
    bystander.load(SEED).await;
}
