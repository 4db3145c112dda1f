//! Loads from a node on the worker's own host: by the GPU's NIC where that is faster, and else by a copy (docs/internals/fabric.md).

use hearth_client::GpuPath;
use hearth_fake_host::{HostDescription, HostKind, Refusal};
use hearth_harness::{TIMEOUT, TestCluster};

use crate::scenario::{SEED, Scenario, is_sending, is_write_to_gpu};
use crate::worker::{BLOCK_BYTES, BLOCKS, LOCAL_NODE_VARIABLE, SHORT_IDLE_VARIABLE, Worker};

/// Starts a node with its socket in its data folder, because not every user has a default folder for sockets.
async fn start(host: HostDescription) -> Scenario {
    Scenario::start_with(host, HostKind::FlatVm.describe(2), &["--socket-dir={data}"]).await
}

fn socket_dir(scenario: &Scenario) -> String {
    scenario.cluster.nodes[0].data_dir().display().to_string()
}

fn local_worker(scenario: &Scenario, gpu: usize) -> Worker {
    let socket_dir = socket_dir(scenario);
    Worker::start(&scenario.node_host, gpu, &scenario.cluster, &[(LOCAL_NODE_VARIABLE, socket_dir.as_str())])
}

/// Asserts that CPUs copy each of several loads, during which a connection by RDMA would have opened.
async fn assert_loads_are_copied(worker: &mut Worker) {
    for _ in 0..20 {
        let report = worker.load(SEED).await;
        assert!(report.bytes_by_path.keys().eq(["shm"]), "{report:?}");
        assert_eq!(report.cpu_bytes, (BLOCKS * BLOCK_BYTES) as u64);
    }
}

#[tokio::test]
async fn the_nic_on_the_switch_of_a_gpu_loads_from_the_local_node() {
    for kind in [HostKind::H100InfiniBand, HostKind::RoceRails, HostKind::RoceOneSubnet, HostKind::B300] {
        let scenario = start(kind.describe(1)).await;
        for gpu in [2, 3] {
            let mut worker = local_worker(&scenario, gpu);
            assert_eq!(worker.load_until(SEED, GpuPath::Loopback).await.cpu_bytes, 0, "{kind:?}");
            assert_eq!(scenario.nics_of(worker.process_id(), is_write_to_gpu), [format!("mlx5_{gpu}")]);
            assert_eq!(worker.warnings(), [""; 0]);
        }
        assert_eq!(scenario.nics_of(scenario.node_process_id(), is_sending), ["mlx5_2", "mlx5_3"]);
    }
}

#[tokio::test]
async fn cpus_copy_local_loads_if_the_nic_is_distant_slow_or_shared() {
    let mut slow = HostKind::RoceRails.describe(1);
    let mut shared = HostKind::RoceOneSubnet.describe(1);
    for nic in &mut slow.nics {
        nic.rate_gbit_per_s = 100;
    }
    shared.nics.truncate(1);
    shared.nics[0].rate_gbit_per_s = 200;
    for host in [HostKind::FlatVm.describe(1), HostKind::Gb200.describe(1), slow, shared] {
        let scenario = start(host).await;
        let mut worker = local_worker(&scenario, 0);
        assert_loads_are_copied(&mut worker).await;
        assert_eq!(scenario.nics_of(worker.process_id(), |_| true), [""; 0]);
        assert_eq!(worker.warnings(), [""; 0]);
    }
}

#[tokio::test]
async fn cpus_copy_local_loads_if_the_nic_refuses_the_ring() {
    let mut host = HostKind::RoceRails.describe(1);
    host.nics[0].refusals.push(Refusal::GpuMemory);
    let scenario = start(host).await;
    let mut worker = local_worker(&scenario, 0);
    worker.load(SEED).await;
    let is_connected = async || scenario.queue_pairs_of(worker.process_id()) == 1;
    TestCluster::wait_until("the NIC is connected", TIMEOUT, is_connected).await.expect("RDMA works");
    assert_loads_are_copied(&mut worker).await;
    crate::faults::assert_one_warning(&worker, &["mlx5_0 cannot register", "nvidia-peermem"]);
}

#[tokio::test]
async fn shared_memory_replaces_a_nic_until_its_link_returns() {
    let scenario = start(HostKind::RoceRails.describe(1)).await;
    let mut worker = local_worker(&scenario, 0);
    worker.load_until(SEED, GpuPath::Loopback).await;
    scenario.node_host.set_link("mlx5_0", false);
    assert_eq!(worker.load_until(SEED, GpuPath::Shm).await.gpudirect_problem, None);
    scenario.node_host.set_link("mlx5_0", true);
    worker.load_until(SEED, GpuPath::Loopback).await;
}

#[tokio::test]
async fn an_idle_nic_is_disconnected_and_used_again() {
    let scenario = start(HostKind::RoceRails.describe(1)).await;
    let socket_dir = socket_dir(&scenario);
    let variables = [(LOCAL_NODE_VARIABLE, socket_dir.as_str()), (SHORT_IDLE_VARIABLE, "1")];
    let mut worker = Worker::start(&scenario.node_host, 0, &scenario.cluster, &variables);
    worker.load_until(SEED, GpuPath::Loopback).await;
    let is_closed = async || scenario.queue_pairs_of(worker.process_id()) == 0;
    TestCluster::wait_until("the queue pair is destroyed", TIMEOUT, is_closed)
        .await
        .expect("idle connections close");
    assert_eq!(worker.load_until(SEED, GpuPath::Loopback).await.gpudirect_problem, None);
}
