//! The self-test finds the path that loads take. Loads leave a path that fails, and return to it (INV-RECOVER).

use std::fs::File;
use std::os::unix::fs::FileExt;

use hearth_client::GpuPath;
use hearth_fake_host::{FakeFabric, HostDescription, HostKind, NicActivity, Refusal, WriteFault};
use hearth_harness::blocks::{blocks, chain};
use hearth_harness::{ClusterOptions, TestCluster};

use crate::scenario::{SEED, Scenario, node_on};
use crate::worker::{BLOCK_BYTES, BLOCKS, LoadReport, Worker};

/// Describes a host with one NIC, so that a load has no other rail.
fn small_host(number: u8) -> HostDescription {
    let mut host = HostKind::RoceRails.describe(number);
    host.nics.truncate(1);
    host
}

/// Starts a worker whose loads use GPUDirect.
async fn start_healthy() -> (Scenario, Worker) {
    let scenario = Scenario::start_with(small_host(1), small_host(2), &[]).await;
    let mut worker = scenario.worker(0, &[]);
    worker.load_until(SEED, GpuPath::GpuDirect).await;
    (scenario, worker)
}

fn paths_of(report: &LoadReport) -> Vec<&str> {
    report.bytes_by_path.keys().map(String::as_str).collect()
}

#[tokio::test]
async fn the_self_test_finds_a_dead_fabric_although_the_local_node_works() {
    let fabric = FakeFabric::default();
    let hosts = [fabric.add_host("engine", small_host(1)), fabric.add_host("other", small_host(2))];
    let options = ClusterOptions { nodes: 2, ..ClusterOptions::default() };
    let cluster = TestCluster::start_each(options, |index| node_on(&hosts[index], &[])).await;
    let cluster = cluster.expect("the nodes start");
    let mut worker = Worker::start(&hosts[0], 0, &cluster, &[]);
    hosts[1].set_link("mlx5_0", false);
    worker.probe().await.expect_err("the other host has no cable");
    hosts[1].set_link("mlx5_0", true);
    assert_eq!(worker.probe().await.as_deref(), Ok("gpudirect"), "{}", worker.log());
}

#[tokio::test]
async fn the_self_test_prefers_host_memory_to_a_slow_pci_path() {
    let mut engine_host = small_host(2);
    // A block takes a quarter of a second, so that host memory is faster even on a busy machine.
    engine_host.nics[0].gpu_rate_kb_per_s = Some(250);
    assert_self_test_rejects_gpudirect(engine_host, "GPUDirect is slower").await;
}

#[tokio::test]
async fn the_self_test_uses_host_memory_if_the_nic_cannot_write_to_the_gpu() {
    let mut engine_host = small_host(2);
    engine_host.nics[0].refusals.push(Refusal::GpuWrites);
    assert_self_test_rejects_gpudirect(engine_host, "iommu=pt").await;
}

async fn assert_self_test_rejects_gpudirect(engine_host: HostDescription, reason: &str) {
    let scenario = Scenario::start_with(small_host(1), engine_host, &[]).await;
    let mut worker = scenario.worker(0, &[]);
    assert_eq!(worker.probe().await.as_deref(), Ok("rdma_host"), "{}", worker.log());
    let problem = worker.load_until(SEED, GpuPath::RdmaHost).await.gpudirect_problem;
    assert!(problem.as_ref().is_some_and(|problem| problem.contains(reason)), "{problem:?}");
}

#[tokio::test]
async fn blocks_that_gpudirect_damages_arrive_through_host_memory_until_it_works_again() {
    let (scenario, mut worker) = start_healthy().await;
    scenario.engine_host.set_write_fault(Some(WriteFault::CorruptsGpuMemory));
    let report = worker.load(SEED).await;
    assert_eq!(paths_of(&report), ["rdma_host"]);
    assert!(report.gpudirect_problem.is_some());
    worker.load(SEED).await;
    assert_eq!(worker.log().matches("iommu=pt").count(), 1, "{}", worker.log());

    scenario.engine_host.set_write_fault(None);
    assert_eq!(worker.load_until(SEED, GpuPath::GpuDirect).await.gpudirect_problem, None);
}

#[tokio::test]
async fn blocks_that_all_rdma_damages_arrive_through_tcp_until_it_works_again() {
    let (scenario, mut worker) = start_healthy().await;
    scenario.engine_host.set_write_fault(Some(WriteFault::CorruptsAllMemory));
    assert_eq!(paths_of(&worker.load(SEED).await), ["tcp"]);
    assert!(worker.log().contains("wrong checksum after RDMA"), "{}", worker.log());

    scenario.engine_host.set_write_fault(None);
    worker.load_until(SEED, GpuPath::GpuDirect).await;
}

#[tokio::test]
async fn a_nic_that_stops_reaching_the_gpu_writes_to_host_memory_until_it_works_again() {
    let (scenario, mut worker) = start_healthy().await;
    scenario.engine_host.set_write_fault(Some(WriteFault::RefusesGpuMemory));
    assert!(worker.load_until(SEED, GpuPath::RdmaHost).await.gpudirect_problem.is_some());

    scenario.engine_host.set_write_fault(None);
    assert_eq!(worker.load_until(SEED, GpuPath::GpuDirect).await.gpudirect_problem, None);
}

#[tokio::test]
async fn a_block_that_is_damaged_on_the_node_ends_rdma_only_once() {
    let (scenario, mut worker) = start_healthy().await;
    let node = scenario.cluster.nodes[0].process_id().expect("the node runs");
    damage_in_arena(node, &blocks(&chain(SEED, BLOCKS), BLOCK_BYTES)[0].payload);
    assert_eq!(worker.try_load(SEED).await.hits, BLOCKS - 1);

    let other_chain = chain(SEED + 1, BLOCKS);
    let stored = scenario.cluster.put_on(0, &other_chain, BLOCK_BYTES, hearth_proto::AckLevel::Host).await;
    stored.expect("the chain is stored");
    worker.load_until(SEED + 1, GpuPath::GpuDirect).await;
    let count_connections = || {
        let events = scenario.fabric.events();
        events.iter().filter(|event| event.activity == NicActivity::QueuePairCreated).count()
    };
    let connections_before = count_connections();
    for _ in 0..2 {
        let report = worker.try_load(SEED).await;
        assert_eq!(report.hits, BLOCKS - 1);
        assert!(!paths_of(&report).contains(&"tcp"), "{report:?}");
    }
    assert_eq!(count_connections(), connections_before);
    assert_eq!(worker.log().matches("wrong checksum after RDMA").count(), 1, "{}", worker.log());
}

/// Flips a bit of a payload in the shared memory of a node, which must be a child of this process.
fn damage_in_arena(process_id: u32, payload: &[u8]) {
    let maps = std::fs::read_to_string(format!("/proc/{process_id}/maps")).expect("the node runs");
    let memory = File::options().read(true).write(true).open(format!("/proc/{process_id}/mem"));
    let memory = memory.expect("a parent may open the memory of its child");
    let arena = maps.lines().find(|line| line.contains("memfd:") && line.contains("arena"));
    let mut addresses = arena.expect("the node has an arena").split(['-', ' ']);
    let [start, end] = [(); 2].map(|()| {
        u64::from_str_radix(addresses.next().expect("a line has a range"), 16)
            .expect("an address is a number")
    });
    let mut bytes = vec![0; (end - start) as usize];
    memory.read_exact_at(&mut bytes, start).expect("the arena is readable");
    // Every slot of the arena begins at a sector.
    let offset = (0..bytes.len()).step_by(4_096).find(|offset| bytes[*offset..].starts_with(payload));
    let address = start + offset.expect("the block is in the arena") as u64;
    memory.write_all_at(&[payload[0] ^ 1], address).expect("the arena is writable");
}
