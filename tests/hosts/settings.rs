//! The settings that select devices and the class of packets, with valid and invalid values.

use hearth_client::GpuPath;
use hearth_fake_host::{FakeFabric, HostKind, NicActivity, Refusal};

use crate::faults::assert_one_warning;
use crate::scenario::{SEED, Scenario, is_write_to_gpu};

/// Returns the traffic class and the service level of the node's newest connection. The node sends the blocks.
fn class_at_node(scenario: &Scenario) -> (u8, u8) {
    let mut events = scenario.fabric.events().into_iter().rev().filter(|event| event.host == "node");
    let class = events.find_map(|event| match event.activity {
        NicActivity::Connected { traffic_class, service_level } => Some((traffic_class, service_level)),
        _ => None,
    });
    class.expect("the node has a connection")
}

#[tokio::test]
async fn device_names_restrict_a_worker() {
    let scenario = Scenario::start(HostKind::FlatVm).await;
    for (variables, nic) in [
        (&[("HEARTH_RDMA", "mlx5_6")][..], "mlx5_6"),
        (&[("NCCL_IB_HCA", "^mlx5_0,mlx5_1")][..], "mlx5_3"),
        (&[("NCCL_IB_HCA", "mlx5_5:1"), ("HEARTH_RDMA", "auto")][..], "mlx5_1"),
        (&[("NCCL_IB_HCA", "mlx5_5:1:0:0,"), ("HEARTH_RDMA", "")][..], "mlx5_5"),
    ] {
        let mut worker = scenario.worker(1, variables);
        worker.load_until(SEED, GpuPath::GpuDirect).await;
        assert_eq!(scenario.nics_of(worker.process_id(), is_write_to_gpu), [nic], "{variables:?}");
        assert_eq!(worker.warnings(), [""; 0]);
    }
}

#[tokio::test]
async fn a_wrong_selection_is_reported_and_uses_no_nic() {
    let scenario = Scenario::start(HostKind::FlatVm).await;
    for (variable, cause) in [
        (("HEARTH_RDMA", "mlx4_9"), "no RDMA device mlx4_9; choose among"),
        (("HEARTH_RDMA", "10.8.0"), "HEARTH_RDMA=\"10.8.0\" is invalid"),
        (("NCCL_IB_HCA", "^mlx5_1;mlx5_2"), "NCCL_IB_HCA=\"^mlx5_1;mlx5_2\" is invalid"),
    ] {
        let mut worker = scenario.worker(1, &[variable]);
        worker.load_until(SEED, GpuPath::Tcp).await;
        assert_eq!(scenario.nics_of(worker.process_id(), |_| true), [""; 0], "{variable:?}");
        assert!(worker.warnings().iter().any(|warning| warning.contains(cause)), "{}", worker.log());
    }
}

#[test]
fn doctor_names_a_wrong_selection() {
    let fabric = FakeFabric::default();
    let host = fabric.add_host("node", HostKind::FlatVm.describe(1));
    for (nccl_devices, node_devices, expected) in [
        ("mlx5_1:1:0:0,", "mlx5_2", None),
        ("mlx5_1;mlx5_2", "auto", Some("NCCL_IB_HCA=\"mlx5_1;mlx5_2\" is invalid")),
        ("mlx4", "auto", Some("NCCL_IB_HCA names mlx4,")),
        ("mlx5", "mlx5_1,mlx5_77", Some("--rdma-devices names mlx5_77,")),
    ] {
        let mut command = hearth_harness::hearth_command("127.0.0.1:1");
        command.envs(host.environment()).env("NCCL_IB_HCA", nccl_devices);
        command.args(["doctor", "--only=host", "--", "--nvme-capacity=0", "--rdma-devices", node_devices]);
        let output =
            command.arg("--data-dir").arg(host.root().join("data")).output().expect("the program starts");
        let report = String::from_utf8(output.stdout).expect("text");

        assert!(report.contains("active ports: mlx5_0"), "{report}");
        let warnings: Vec<&str> = report.lines().filter(|line| line.starts_with("WARNING  rdma")).collect();
        assert_eq!(warnings.len(), usize::from(expected.is_some()), "{report}");
        assert!(expected.is_none_or(|text| warnings[0].contains(text)), "{report}");
    }
}

#[tokio::test]
async fn the_files_of_nccl_apply_unless_the_environment_has_the_setting() {
    let scenario = Scenario::start(HostKind::FlatVm).await;
    let home = scenario.engine_host.root().display().to_string();
    let named_file = format!("{home}/named.conf");
    for (path, lines) in [
        (format!("{home}/.nccl.conf"), "# Rails\nNCCL_IB_HCA==mlx5_4\r\nNCCL_IB_TC=0x6a\r\n"),
        (named_file.clone(), "NCCL_IB_HCA=mlx5_6\nNCCL_IB_TC=160"),
    ] {
        std::fs::write(path, lines).expect("the folder is writable");
    }
    for (variable, nic, traffic_class) in [
        (("NCCL_CONF_FILE", ""), "mlx5_4", 106),
        (("NCCL_CONF_FILE", &named_file), "mlx5_6", 160),
        (("NCCL_IB_HCA", "mlx5_7"), "mlx5_7", 106),
    ] {
        let mut worker = scenario.worker(1, &[("HOME", &home), variable]);
        worker.load_until(SEED, GpuPath::GpuDirect).await;
        assert_eq!(scenario.nics_of(worker.process_id(), is_write_to_gpu), [nic], "{variable:?}");
        assert_eq!(class_at_node(&scenario), (traffic_class, 0));
    }
}

#[tokio::test]
async fn a_node_registers_its_arena_only_with_the_named_devices() {
    let kind = HostKind::RoceRails;
    let scenario =
        Scenario::start_with(kind.describe(1), kind.describe(2), &["--rdma-devices", "mlx5_2,mlx5_8"]).await;
    assert_eq!(scenario.nics_of(scenario.node_process_id(), |_| true), ["mlx5_2", "mlx5_8"]);
    scenario.worker(3, &[]).load_until(SEED, GpuPath::GpuDirect).await;
}

#[tokio::test]
async fn roce_uses_the_traffic_class_unless_the_nic_refuses_it() {
    let mut engine_host = HostKind::RoceRails.describe(2);
    engine_host.nics[7].refusals.push(Refusal::TrafficClass);
    let scenario = Scenario::start_with(HostKind::RoceRails.describe(1), engine_host, &[]).await;
    for (gpu, own_class, expected, warning) in [
        (0, None, 106, None),
        (1, Some("160"), 160, None),
        (2, Some("256"), 106, Some("from 0 to 255")),
        (7, None, 0, Some("mlx5_7 refuses the traffic class 106")),
    ] {
        let mut variables = vec![("NCCL_IB_TC", "106"), ("NCCL_IB_SL", "1")];
        variables.extend(own_class.map(|class| ("HEARTH_RDMA_TRAFFIC_CLASS", class)));
        let mut worker = scenario.worker(gpu, &variables);
        worker.load_until(SEED, GpuPath::GpuDirect).await;
        assert_eq!(class_at_node(&scenario), (expected, 0));
        match warning {
            Some(text) => assert_one_warning(&worker, &[text, "HEARTH_RDMA_TRAFFIC_CLASS"]),
            None => assert_eq!(worker.warnings(), [""; 0]),
        }
    }
}

#[tokio::test]
async fn infiniband_uses_the_service_level() {
    let scenario = Scenario::start(HostKind::H100InfiniBand).await;
    scenario
        .worker(0, &[("NCCL_IB_SL", "5"), ("NCCL_IB_TC", "106")])
        .load_until(SEED, GpuPath::GpuDirect)
        .await;
    assert_eq!(class_at_node(&scenario), (0, 5));
}

#[test]
fn the_node_and_doctor_name_a_limit_of_the_file_size() {
    let folder = tempfile::tempdir().expect("there is a temporary folder");
    for (program, arguments) in [("hearthd", &[][..]), ("hearth", &["doctor", "--only=host", "--"])] {
        let mut command = std::process::Command::new("prlimit");
        command.arg("--fsize=10000000").arg(hearth_harness::program_path(program).expect("it is built"));
        command.args(arguments).args([
            "--host-capacity=128MiB",
            "--nvme-capacity=256MiB",
            "--socket-dir=off",
        ]);
        for flag in ["--listen", "--data-listen", "--http-listen"] {
            command.arg(format!("{flag}=127.0.0.1:{}", hearth_harness::free_port()));
        }
        let output = command.arg("--data-dir").arg(folder.path()).output().expect("the program starts");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(output.status.code().is_some_and(|code| code != 0), "{program}: {text}");
        assert!(
            text.contains("only 9MiB") && text.contains("has 256MiB") && text.contains("ulimit -f"),
            "{text}"
        );
    }
}
