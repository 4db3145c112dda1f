//! The check of a whole host in the archive of `make gpu-bundle`, with the programs of that archive.

use std::path::PathBuf;
use std::process::Command;

use hearth_fake_host::{FakeFabric, FakeHost, HostKind, Refusal};

use crate::scenario::Scenario;

/// Returns the command that runs a script of the archive on `host`.
fn script_command(script: &str, host: &FakeHost) -> Command {
    let bundle =
        PathBuf::from(std::env::var("HEARTH_TEST_BUNDLE").expect("the folder of the archive is given"));
    let mut command =
        Command::new(std::env::var("HEARTH_TEST_PYTHON").expect("a Python with numpy is given"));
    command
        .arg(bundle.join(script))
        .arg("--block-bytes=16384")
        .arg(format!("--rdma-devices={}/class/infiniband", host.sysfs().display()))
        .current_dir(host.root())
        .envs(host.environment())
        .env("PYTHONPATH", bundle.join("site"))
        .env("HEARTHD", bundle.join("hearthd"))
        .env("HEARTH_CUDA", hearth_fake_cuda::FakeCuda::library_path());
    command
}

/// Returns the command that checks the engine's host, with the node as the second host.
fn check_host(scenario: &Scenario) -> Command {
    let host = &scenario.engine_host;
    let mut command = script_command("check_host.py", host);
    command
        .args(["--busy-device=", "--json=report.json"])
        .arg(format!("--gpus={}", host.description.visible_gpus.len()));
    command.arg(format!("--peer={}", scenario.cluster.nodes[0].control_address()));
    command
}

/// Returns whether a check has passed, and its output.
fn run(command: &mut Command) -> (bool, String) {
    let output = command.output().expect("Python starts");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    (output.status.success(), text)
}

#[tokio::test]
#[ignore = "needs the archive; `make test SUITE=gpu-bundle` runs it"]
async fn a_healthy_host_passes_on_every_path() {
    let scenario = Scenario::start(HostKind::H100InfiniBand).await;
    let (has_passed, output) = run(&mut check_host(&scenario));
    assert!(has_passed, "{output}");
    for (path, count) in [("shm", 8), ("loopback", 8), ("gpudirect", 16)] {
        assert_eq!(output.matches(&format!("passed through {path};")).count(), count, "{output}");
    }
    assert_eq!(output.matches("link 50.00 GB/s").count(), 24, "{output}");
}

#[tokio::test]
#[ignore = "needs the archive; `make test SUITE=gpu-bundle` runs it"]
async fn gpus_that_share_a_nic_beside_idle_ones_fail() {
    let scenario = Scenario::start(HostKind::Gb200).await;
    let (has_passed, output) = run(check_host(&scenario).env("HEARTH_RDMA", "mlx5_0"));
    assert!(!has_passed && output.contains("NICs: FAILED"), "{output}");
    assert_eq!(output.matches("FAILED").count(), 1, "{output}");
}

#[tokio::test]
#[ignore = "needs the archive; `make test SUITE=gpu-bundle` runs it"]
async fn a_gpu_needs_all_planes_of_its_nic_and_has_staging_memory_in_huge_pages() {
    let [node_host, engine_host] =
        [1, 2].map(|number| HostKind::RoceOneSubnet.describe(number).with_planes(2));
    let scenario = Scenario::start_with(node_host, engine_host, &[]).await;
    let arguments = ["--gpus=1", "--block-bytes=1048576"];
    let (has_passed, output) = run(check_host(&scenario).args(arguments));
    assert!(has_passed && output.contains("['mlx5_0_0', 'mlx5_0_1'] of"), "{output}");
    let report = std::fs::read(scenario.engine_host.root().join("report.json")).expect("the report exists");
    let report: serde_json::Value = serde_json::from_slice(&report).expect("the report is JSON");
    assert_eq!(report["second host"][0]["staging_huge_page_share"], 1.0);

    let (has_passed, output) = run(check_host(&scenario).args(arguments).env("HEARTH_RDMA", "^mlx5_0_1"));
    assert!(!has_passed && output.contains("NICs: FAILED"), "{output}");
}

#[test]
#[ignore = "needs the archive; `make test SUITE=gpu-bundle` runs it"]
fn a_node_passes_with_a_late_nic_and_two_drives() {
    let fabric = FakeFabric::default();
    let host = fabric.add_host("node", HostKind::H100InfiniBand.describe(1));
    let [nic, away] = ["sys/class/infiniband/mlx5_3", "absent-mlx5_3"];
    let mut command = script_command("check_node.py", &host);
    command.args([
        "--drive=.",
        "--drive=lib",
        "--link",
        &format!("mv {nic} {away}"),
        &format!("mv {away} {nic}"),
    ]);
    let (has_passed, output) = run(&mut command);
    assert!(has_passed && output.contains("late NIC: passed: the node uses mlx5_3"), "{output}");
    assert_eq!(output.matches("link 50.00 GB/s, with ECE").count(), 8, "{output}");
    assert!(output.contains("drives: passed: 32 of 32 blocks"), "{output}");

    let mut command = script_command("check_node.py", &host);
    let (has_passed, output) =
        run(command.args(["--link-seconds=1", "--link", &format!("mv {nic} {away}"), "true"]));
    assert!(
        !has_passed && output.contains("late NIC: FAILED") && output.contains("mlx5_7: passed"),
        "{output}"
    );
}

#[test]
#[ignore = "needs the archive; `make test SUITE=gpu-bundle` runs it"]
fn a_nic_that_opens_memory_before_authentication_fails() {
    let mut description = HostKind::RoceRails.describe(1);
    description.nics[2].refusals.push(Refusal::AccessFlags);
    let fabric = FakeFabric::default();
    let (has_passed, output) =
        run(&mut script_command("check_node.py", &fabric.add_host("node", description)));
    assert!(
        !has_passed && output.contains("mlx5_2: FAILED") && output.contains("mlx5_3: passed"),
        "{output}"
    );
}
