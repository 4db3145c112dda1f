//! The NICs, registrations and queue pairs that workers and nodes use while nothing fails.

mod changes;
mod ece;

use std::collections::BTreeSet;
use std::time::Duration;

use hearth_client::{GpuPath, PrefetchResult, PrefetchTarget};
use hearth_fake_host::{FakeFabric, HostKind, NicActivity};
use hearth_harness::blocks::chain;
use hearth_harness::{ClusterOptions, TIMEOUT, TestCluster};
use hearth_proto::{AckLevel, NodeId, Tier};

use crate::scenario::{SEED, Scenario, is_sending, is_write_to_gpu, node_on};
use crate::worker::{BLOCK_BYTES, BLOCK_BYTES_VARIABLE, BLOCKS, SHORT_IDLE_VARIABLE, Worker};

/// Starts a worker for each GPU of a host, and verifies that each uses its own NIC and that NIC's counterpart at the node.
async fn assert_each_gpu_uses_its_own_nic(node_kind: HostKind, engine_kind: HostKind) {
    let scenario = Scenario::start_with(node_kind.describe(1), engine_kind.describe(2), &[]).await;
    let gpus = &scenario.engine_host.description.visible_gpus;
    let mut workers: Vec<Worker> = (0..gpus.len()).map(|ordinal| scenario.worker(ordinal, &[])).collect();
    for (worker, position) in workers.iter_mut().zip(gpus) {
        let report = worker.load_until(SEED, GpuPath::GpuDirect).await;
        assert_eq!((report.cpu_bytes, report.gpudirect_problem), (0, None));
        let own_nic = [format!("mlx5_{position}")];
        assert_eq!(scenario.nics_of(worker.process_id(), is_write_to_gpu), own_nic);
        assert_eq!(
            scenario.nics_of(worker.process_id(), |_| true),
            own_nic,
            "no other NIC has done anything"
        );
        assert_eq!(worker.warnings(), [""; 0]);
    }
    let node = scenario.node_process_id();
    let counterparts: Vec<String> = gpus.iter().map(|position| format!("mlx5_{position}")).collect();
    assert_eq!(scenario.nics_of(node, is_sending), counterparts, "rails may be separate in one subnet");
    assert_eq!(scenario.queue_pairs_of(node), gpus.len());
    assert!(
        !scenario.nics_of(node, |_| true).contains(&"mlx5_8".to_owned()),
        "the NIC for management is unused"
    );
}

#[tokio::test]
async fn each_gpu_uses_its_own_nic_on_infiniband_without_ip_addresses() {
    assert_each_gpu_uses_its_own_nic(HostKind::H100InfiniBand, HostKind::H100InfiniBand).await;
}

#[tokio::test]
async fn each_gpu_uses_its_own_nic_with_a_subnet_for_each_rail() {
    assert_each_gpu_uses_its_own_nic(HostKind::RoceRails, HostKind::RoceRails).await;
}

#[tokio::test]
async fn each_gpu_uses_its_own_nic_with_two_gpus_on_a_switch() {
    assert_each_gpu_uses_its_own_nic(HostKind::RoceOneSubnet, HostKind::RoceOneSubnet).await;
}

#[tokio::test]
async fn each_gpu_uses_its_own_nic_in_a_flat_virtual_machine() {
    assert_each_gpu_uses_its_own_nic(HostKind::FlatVm, HostKind::FlatVm).await;
}

#[tokio::test]
async fn each_gpu_uses_its_own_nic_in_a_pod_with_two_nics() {
    assert_each_gpu_uses_its_own_nic(HostKind::RoceOneSubnet, HostKind::Pod).await;
}

#[tokio::test]
async fn each_gpu_uses_its_own_nic_on_a_b300() {
    assert_each_gpu_uses_its_own_nic(HostKind::B300, HostKind::B300).await;
}

#[tokio::test]
async fn each_gpu_uses_its_own_nic_on_a_gb200() {
    assert_each_gpu_uses_its_own_nic(HostKind::Gb200, HostKind::Gb200).await;
}

#[tokio::test]
async fn each_gpu_uses_all_planes_of_its_nic() {
    // A load takes a further connection for each MiB.
    let block_bytes = 1 << 20;
    let seed = SEED + 1;
    for (kind, plane_count) in [(HostKind::B300, 4), (HostKind::RoceOneSubnet, 2)] {
        let [node_host, engine_host] = [1, 2].map(|number| kind.describe(number).with_planes(plane_count));
        let scenario = Scenario::start_with(node_host, engine_host, &[]).await;
        scenario
            .cluster
            .put_on(0, &chain(seed, BLOCKS), block_bytes, AckLevel::Host)
            .await
            .expect("the chain is stored");
        let is_connection = |activity| matches!(activity, NicActivity::Connected { .. });
        let mut all_planes = Vec::new();
        for gpu in [0, 7] {
            let planes: Vec<String> = (0..plane_count).map(|plane| format!("mlx5_{gpu}_{plane}")).collect();
            let mut worker = scenario.worker(gpu, &[(BLOCK_BYTES_VARIABLE, &block_bytes.to_string())]);
            let deadline = tokio::time::Instant::now() + TIMEOUT;
            while scenario.nics_of(worker.process_id(), is_write_to_gpu) != planes {
                worker.load_until(seed, GpuPath::GpuDirect).await;
                let used = scenario.nics_of(worker.process_id(), is_write_to_gpu);
                assert!(tokio::time::Instant::now() < deadline, "{used:?}");
            }
            assert_eq!(worker.warnings(), [""; 0]);
            all_planes.extend(planes);
        }
        assert_eq!(scenario.nics_of(scenario.node_process_id(), is_connection), all_planes);
    }
}

#[tokio::test]
async fn an_idle_connection_closes_and_the_next_load_is_direct_again() {
    let scenario = Scenario::start(HostKind::RoceRails).await;
    let mut worker = scenario.worker(3, &[(SHORT_IDLE_VARIABLE, "1")]);
    worker.load_until(SEED, GpuPath::GpuDirect).await;
    let processes = [worker.process_id(), scenario.node_process_id()];
    let are_closed = async || processes.iter().all(|process| scenario.queue_pairs_of(*process) == 0);
    TestCluster::wait_until("both ends have no queue pair", TIMEOUT, are_closed)
        .await
        .expect("idle connections close");

    let report = worker.load(SEED).await;
    assert_eq!(
        (report.cpu_bytes, report.bytes_by_path.get("gpudirect")),
        (0, Some(&((BLOCKS * BLOCK_BYTES) as u64)))
    );
    let events = scenario.fabric.events();
    let rings =
        events.iter().filter(|event| matches!(event.activity, NicActivity::Registered { is_gpu: true, .. }));
    assert_eq!(rings.count(), 1, "the ring stays registered");
}

#[tokio::test]
async fn copies_between_nodes_use_two_rails_and_the_service_level() {
    let fabric = FakeFabric::default();
    let hosts = [1, 2]
        .map(|number| fabric.add_host(&format!("node-{number}"), HostKind::H100InfiniBand.describe(number)));
    let options = ClusterOptions { nodes: 2, ..ClusterOptions::default() };
    // A prefetch follows each put, and a busy machine may announce the blocks later than a put waits by default.
    let flags = ["--rdma-service-level", "3", "--announce-timeout-ms=60000"];
    let node = |index: usize| node_on(&hosts[index], &flags);
    let cluster = TestCluster::start_each(options, node).await.expect("the nodes start");
    let node = Some(NodeId(cluster.node_id(1).await.expect("the node answers")));
    let nics_of = |host: &str, is_wanted: fn(NicActivity) -> bool| -> BTreeSet<String> {
        let events = fabric.events().into_iter();
        events
            .filter(|event| event.host == host && is_wanted(event.activity))
            .map(|event| event.nic)
            .collect()
    };
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    for seed in 1.. {
        let chain = chain(seed, BLOCKS);
        let client =
            cluster.put_on(0, &chain, BLOCK_BYTES, AckLevel::Host).await.expect("the chain is stored");
        let results = client.prefetch(&chain, PrefetchTarget { node, tier: Tier::Host }, Some(TIMEOUT)).await;
        assert_eq!(results.expect("the request is valid"), [PrefetchResult::Ready; BLOCKS]);
        if nics_of("node-1", is_sending).len() == 2 {
            break;
        }
        assert!(tokio::time::Instant::now() < deadline, "{}", cluster.nodes[0].log_tail());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let has_level = |activity| matches!(activity, NicActivity::Connected { service_level: 3, .. });
    assert_eq!(nics_of("node-2", has_level), nics_of("node-1", is_sending));
    assert_eq!(nics_of("node-1", |activity| matches!(activity, NicActivity::Connected { .. })).len(), 2);
}
