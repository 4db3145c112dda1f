//! Loads while one NIC refuses or one link is dead. Each load succeeds, and one line of a log names the cause and the fix.

use hearth_client::GpuPath;
use hearth_fake_host::{HostKind, Link, NicActivity, Refusal};
use hearth_harness::{TIMEOUT, TestCluster};

use crate::scenario::{SEED, Scenario, is_sending, is_write_to_gpu};
use crate::worker::Worker;

/// Asserts that a worker has logged one warning, with all of these texts.
pub(crate) fn assert_one_warning(worker: &Worker, texts: &[&str]) {
    let warnings = worker.warnings();
    assert!(warnings.len() == 1 && texts.iter().all(|text| warnings[0].contains(text)), "{warnings:#?}");
}

#[tokio::test]
async fn a_nic_that_refuses_the_ring_affects_only_its_own_gpu() {
    let mut engine_host = HostKind::RoceRails.describe(2);
    engine_host.nics[1].refusals.push(Refusal::GpuMemory);
    let scenario = Scenario::start_with(HostKind::RoceRails.describe(1), engine_host, &[]).await;
    let mut neighbour = scenario.worker(0, &[]);
    let mut affected = scenario.worker(1, &[]);
    assert_eq!(neighbour.load_until(SEED, GpuPath::GpuDirect).await.gpudirect_problem, None);
    let report = affected.load_until(SEED, GpuPath::RdmaHost).await;
    assert!(report.gpudirect_problem.is_some_and(|problem| problem.contains("mlx5_1")));
    assert_eq!(report.cpu_bytes, 0);
    assert_one_warning(&affected, &["mlx5_1 cannot register", "nvidia-peermem"]);
}

#[tokio::test]
async fn a_distant_spare_that_refuses_the_ring_does_not_end_gpudirect() {
    let scenario = Scenario::start(HostKind::B300).await;
    scenario.engine_host.set_link("mlx5_2", false);
    let mut worker = scenario.worker(2, &[]);
    worker.load_until(SEED, GpuPath::RdmaHost).await;
    let is_refusal = |activity| matches!(activity, NicActivity::Refused { is_gpu: true, .. });
    assert_eq!(scenario.nics_of(worker.process_id(), is_refusal), ["mlx5_3"]);

    scenario.engine_host.set_link("mlx5_2", true);
    assert_eq!(worker.load_until(SEED, GpuPath::GpuDirect).await.gpudirect_problem, None);
    let has_one = async || scenario.queue_pairs_of(worker.process_id()) == 1;
    TestCluster::wait_until("the spare is closed", TIMEOUT, has_one).await.expect("one connection is enough");
}

#[tokio::test]
async fn a_nic_that_refuses_the_staging_memory_is_replaced() {
    let mut engine_host = HostKind::RoceOneSubnet.describe(2);
    engine_host.nics[2].region_bytes_max = Some(1 << 20);
    let scenario = Scenario::start_with(HostKind::RoceOneSubnet.describe(1), engine_host, &[]).await;
    let mut worker = scenario.worker(2, &[]);
    worker.load_until(SEED, GpuPath::GpuDirect).await;
    assert_eq!(scenario.nics_of(worker.process_id(), is_write_to_gpu), ["mlx5_3"]);
    assert_one_warning(&worker, &["from mlx5_2", "max_mr_size"]);
}

#[tokio::test]
async fn a_cable_that_is_cut_during_use_is_replaced_by_the_nearest_nic() {
    let scenario = Scenario::start(HostKind::RoceRails).await;
    let mut worker = scenario.worker(5, &[]);
    worker.load_until(SEED, GpuPath::GpuDirect).await;
    scenario.engine_host.set_link("mlx5_5", false);
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    while worker.warnings().is_empty() {
        worker.load_until(SEED, GpuPath::GpuDirect).await;
        assert!(tokio::time::Instant::now() < deadline, "the failure is not logged");
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    assert_one_warning(&worker, &["from mlx5_5 to 10.5.0.1:7403", "rdma link"]);
    assert_eq!(scenario.nics_of(worker.process_id(), is_write_to_gpu), ["mlx5_4", "mlx5_5"]);
}

#[tokio::test]
async fn a_gpu_keeps_its_nic_if_a_link_of_the_node_is_dead() {
    let scenario = Scenario::start(HostKind::H100InfiniBand).await;
    scenario.node_host.set_link("mlx5_6", false);
    let mut worker = scenario.worker(6, &[]);
    worker.load_until(SEED, GpuPath::GpuDirect).await;
    assert_eq!(scenario.nics_of(worker.process_id(), |_| true), ["mlx5_6"]);
    assert_eq!(scenario.nics_of(scenario.node_process_id(), is_sending), ["mlx5_7"]);
    assert_one_warning(&worker, &["from mlx5_6", "rdma link"]);
}

#[tokio::test]
async fn an_infiniband_port_that_is_down_is_left_out() {
    let scenario = Scenario::start(HostKind::Gb200).await;
    scenario.engine_host.set_link("mlx5_0", false);
    let mut worker = scenario.worker(0, &[]);
    worker.load_until(SEED, GpuPath::GpuDirect).await;
    assert_eq!(scenario.nics_of(worker.process_id(), |_| true), ["mlx5_1"]);
    assert_one_warning(&worker, &["mlx5_0 is down", "cable"]);

    let mut restricted = scenario.worker(0, &[("HEARTH_RDMA", "mlx5_0")]);
    restricted.load_until(SEED, GpuPath::Tcp).await;
    assert_eq!(scenario.nics_of(restricted.process_id(), |_| true), [""; 0], "no other NIC is permitted");
}

#[tokio::test]
async fn loads_use_tcp_while_all_links_are_dead() {
    let scenario = Scenario::start(HostKind::RoceOneSubnet).await;
    let mut worker = scenario.worker(0, &[]);
    worker.load_until(SEED, GpuPath::GpuDirect).await;
    for nic in &scenario.node_host.description.nics {
        scenario.node_host.set_link(&nic.name, false);
    }
    worker.load_until(SEED, GpuPath::Tcp).await;
}

#[tokio::test]
async fn a_node_keeps_its_other_nics_if_one_refuses_the_arena() {
    let mut node_host = HostKind::RoceRails.describe(1);
    node_host.nics[0].region_bytes_max = Some(1 << 20);
    let scenario = Scenario::start_with(node_host, HostKind::RoceRails.describe(2), &[]).await;
    let mut worker = scenario.worker(0, &[]);
    worker.load_until(SEED, GpuPath::GpuDirect).await;
    assert_eq!(scenario.nics_of(scenario.node_process_id(), is_sending), ["mlx5_1"]);
    let log = scenario.cluster.nodes[0].read_log();
    let lines: Vec<_> = log.lines().filter(|line| line.contains("cannot register")).collect();
    assert!(
        lines.len() == 1 && lines[0].contains("10.0.0.1:7403") && lines[0].contains("max_mr_size"),
        "{log}"
    );
}

#[tokio::test]
async fn a_pod_uses_a_distant_nic_if_it_may_open_no_other() {
    let mut pod = HostKind::Pod.describe(2);
    pod.visible_gpus = vec![0];
    let scenario = Scenario::start_with(HostKind::RoceOneSubnet.describe(1), pod, &[]).await;
    let mut worker = scenario.worker(0, &[]);
    worker.load_until(SEED, GpuPath::RdmaHost).await;
    assert_one_warning(&worker, &["cannot register memory of the GPU", "PCI switch"]);
}

#[tokio::test]
async fn a_worker_without_the_connection_manager_uses_tcp_and_logs_why() {
    let mut engine_host = HostKind::RoceRails.describe(2);
    engine_host.nics[0].refusals.push(Refusal::ConnectionManager);
    let scenario = Scenario::start_with(HostKind::RoceRails.describe(1), engine_host, &[]).await;
    let mut worker = scenario.worker(0, &[]);
    worker.probe().await.expect_err("the self-test reports the missing module");
    worker.load_until(SEED, GpuPath::Tcp).await;
    let has_warned = async || !worker.warnings().is_empty();
    TestCluster::wait_until("the worker warns", TIMEOUT, has_warned).await.expect("the cause is logged");
    assert_one_warning(&worker, &["blocks use TCP", "modprobe rdma_ucm"]);
}

#[tokio::test]
async fn the_probe_of_the_fabric_names_the_dead_link_of_its_own_host() {
    let scenario = Scenario::start(HostKind::RoceOneSubnet).await;
    scenario.engine_host.set_link("mlx5_5", false);
    let mut command = hearth_harness::hearth_command(&scenario.cluster.nodes[0].control_address());
    command.envs(scenario.engine_host.environment()).args(["fabric", "probe", "--blocks=1", "-o", "json"]);
    let output = command.output().expect("the program starts");
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).expect("the output is JSON");
    let probes = report["transports"].as_array().expect("there is a list of transports");
    let failed = probes.iter().filter(|probe| probe.get("error").is_some());
    assert_eq!(failed.map(|probe| &probe["device"]).collect::<Vec<_>>(), ["mlx5_5"], "{report:#}");
}

#[tokio::test]
async fn hosts_with_efa_use_tcp_and_log_why() {
    let with_efa = |number| {
        let mut host = HostKind::RoceOneSubnet.describe(number);
        for nic in &mut host.nics {
            nic.link = Link::Efa;
        }
        host
    };
    let scenario = Scenario::start_with(with_efa(1), with_efa(2), &[]).await;
    scenario.worker(0, &[]).load_until(SEED, GpuPath::Tcp).await;
    let log = scenario.cluster.nodes[0].read_log();
    assert_eq!(log.matches("EFA devices have no reliable connections").count(), 1, "{log}");
    assert!(scenario.fabric.events().is_empty());
}
