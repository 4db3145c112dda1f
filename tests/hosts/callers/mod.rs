//! Nodes with TLS: a caller has the same rights on every transport, and RDMA needs one setting.

mod matrix;

use std::collections::BTreeSet;

use hearth_client::GpuPath;
use hearth_fake_host::{FakeFabric, HostKind, NicActivity, Refusal};
use hearth_harness::{NodeOptions, TIMEOUT, TlsNode};
use tokio::process::Command;

use self::matrix::Matrix;
use crate::faults::assert_one_warning;
use crate::guide::{PERMISSION, settings_of_guide, start_with_settings, tenant_worker, unused_rdma};
use crate::scenario::{SEED, Scenario, is_write_to_gpu};
use crate::worker::LOCAL_NODE_VARIABLE;

/// The environment of the node's host, as JSON.
const NODE_HOST_VARIABLE: &str = "HEARTH_TEST_NODE_HOST";

#[tokio::test]
async fn every_transport_makes_the_same_decisions() {
    let fabric = FakeFabric::default();
    let node_host = fabric.add_host("node", HostKind::RoceRails.describe(1));
    let engine_host = fabric.add_host("engine", HostKind::RoceRails.describe(2));
    let output = Command::new(std::env::current_exe().expect("a test has a file"))
        .args(["callers::calls_the_node", "--exact", "--ignored", "--nocapture"])
        .envs(engine_host.environment())
        .env(NODE_HOST_VARIABLE, serde_json::to_string(&node_host.environment()).expect("valid JSON"))
        .output();
    let output = output.await.expect("this program can be started again");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let count = |wanted| {
        fabric.events().iter().filter(|event| event.host == "engine" && event.activity == wanted).count()
    };
    let opened_count = count(NicActivity::OpenedToPeer);
    assert!(String::from_utf8_lossy(&output.stdout).contains(&format!("served {opened_count} times")));
    assert!(count(NicActivity::QueuePairCreated) > opened_count, "refused connections expose no memory");
}

/// Runs the matrix on the engine's host, if another test has started it there. Otherwise it does nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "serves another test"]
async fn calls_the_node() {
    let Ok(node_host) = std::env::var(NODE_HOST_VARIABLE) else { return };
    let rdma_address = "10.0.0.1:7403";
    let options = NodeOptions {
        environment: serde_json::from_str(&node_host).expect("valid JSON"),
        ..NodeOptions::minimal(&["--rdma-unencrypted", "--rdma-listen", rdma_address])
    };
    let mut node = TlsNode::new(options).expect("a folder");
    node.launch(TIMEOUT).await.expect("the node starts");

    let matrix =
        Matrix { node: &node, rdma_address, rdma_source: [10, 0, 0, 2].into(), memory: Default::default() };
    let served_count = matrix.check_decisions().await;
    matrix.check_expiry(10).await;
    println!("served {} times", served_count + 1);
}

#[tokio::test]
async fn the_settings_of_the_guide_give_a_tenant_the_fastest_paths() {
    for kind in [HostKind::H100InfiniBand, HostKind::RoceRails] {
        let fabric = FakeFabric::default();
        let node_host = fabric.add_host("node", kind.describe(1));
        let engine_host = fabric.add_host("engine", kind.describe(2));
        let node = start_with_settings(&node_host, &settings_of_guide()).await;
        assert_eq!(unused_rdma(&node).await, None);
        let log = node.process.read_log();
        assert!((0..8).all(|number| log.contains(&format!("mlx5_{number}"))), "{log}");

        let mut remote = tenant_worker(&node, &engine_host, 3, &[]);
        assert_eq!(remote.load_until(SEED, GpuPath::GpuDirect).await.cpu_bytes, 0);
        assert_eq!(remote.warnings(), [""; 0]);

        let socket_dir = node.socket_dir().display().to_string();
        let local = (LOCAL_NODE_VARIABLE, socket_dir.as_str());
        tenant_worker(&node, &node_host, 3, &[local]).load_until(SEED, GpuPath::Loopback).await;
        tenant_worker(&node, &node_host, 4, &[local, ("HEARTH_RDMA", "off")])
            .load_until(SEED, GpuPath::Shm)
            .await;
    }
}

#[tokio::test]
async fn a_node_that_cannot_use_its_nics_serves_over_tcp_and_names_the_fix() {
    let mut without_module = HostKind::RoceRails.describe(1);
    without_module.nics[0].refusals.push(Refusal::ConnectionManager);
    let mut with_small_tables = HostKind::RoceRails.describe(1);
    for nic in &mut with_small_tables.nics {
        nic.region_bytes_max = Some(8 << 20);
    }
    for (host, settings, fix) in [
        (HostKind::RoceRails.describe(1), settings_of_guide().replace(PERMISSION, ""), PERMISSION),
        (
            HostKind::RoceRails.describe(1),
            format!("rdma_devices = \"mlx4_9\"\n{}", settings_of_guide()),
            "--rdma-devices",
        ),
        (without_module, settings_of_guide(), "modprobe rdma_ucm"),
        (with_small_tables, settings_of_guide(), "max_mr_size"),
    ] {
        let fabric = FakeFabric::default();
        let node = start_with_settings(&fabric.add_host("node", host), &settings).await;
        let facts = unused_rdma(&node).await.expect("the node reports its NICs");
        assert!(facts.contains(fix), "{facts}");

        let engine_host = fabric.add_host("engine", HostKind::RoceRails.describe(2));
        let report = tenant_worker(&node, &engine_host, 0, &[]).load(SEED).await;
        assert!(report.bytes_by_path.keys().eq(["tcp"]), "{report:?}");
    }
}

#[tokio::test]
async fn a_nic_that_cannot_keep_a_peer_out_is_used_only_without_tls() {
    let mut description = HostKind::RoceOneSubnet.describe(2);
    description.nics[2].refusals.push(Refusal::AccessFlags);
    let fabric = FakeFabric::default();
    let node_host = fabric.add_host("node", HostKind::RoceOneSubnet.describe(1));
    let engine_host = fabric.add_host("engine", description.clone());
    let node = start_with_settings(&node_host, &settings_of_guide()).await;

    let mut worker = tenant_worker(&node, &engine_host, 2, &[]);
    worker.load_until(SEED, GpuPath::GpuDirect).await;
    assert_one_warning(&worker, &["the driver of mlx5_2 opens memory to peers", "update the driver"]);
    let events = fabric.events();
    let connected = events
        .iter()
        .filter(|event| event.host == "engine" && matches!(event.activity, NicActivity::Connected { .. }));
    assert_eq!(connected.map(|event| event.nic.as_str()).collect::<BTreeSet<_>>(), ["mlx5_3"].into());

    let without_tls = Scenario::start_with(HostKind::RoceOneSubnet.describe(1), description, &[]).await;
    let mut worker = without_tls.worker(2, &[]);
    worker.load_until(SEED, GpuPath::GpuDirect).await;
    assert_eq!(without_tls.nics_of(worker.process_id(), is_write_to_gpu), ["mlx5_2"]);
}
