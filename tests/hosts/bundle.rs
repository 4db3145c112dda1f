//! The check of a whole host in the archive of `make gpu-bundle`, with the programs of that archive.

use std::path::PathBuf;
use std::process::Command;

use hearth_fake_host::HostKind;

use crate::scenario::Scenario;

/// Runs the check on the engine's host, with the node as the second host. Returns whether it has passed, and its output.
fn check_host(scenario: &Scenario, variables: &[(&str, &str)]) -> (bool, String) {
    let bundle =
        PathBuf::from(std::env::var("HEARTH_TEST_BUNDLE").expect("the folder of the archive is given"));
    let host = &scenario.engine_host;
    let output = Command::new(std::env::var("HEARTH_TEST_PYTHON").expect("a Python with numpy is given"))
        .arg(bundle.join("check_host.py"))
        .args(["--block-bytes=16384", "--busy-device="])
        .arg(format!("--gpus={}", host.description.visible_gpus.len()))
        .arg(format!("--peer={}", scenario.cluster.nodes[0].control_address()))
        .arg(format!("--rdma-devices={}/class/infiniband", host.sysfs().display()))
        .current_dir(scenario.cluster.folder())
        .envs(host.environment())
        .envs(variables.iter().copied())
        .env("PYTHONPATH", bundle.join("site"))
        .env("HEARTHD", bundle.join("hearthd"))
        .env("HEARTH_CUDA", hearth_fake_cuda::FakeCuda::library_path())
        .output()
        .expect("Python starts");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    (output.status.success(), text)
}

#[tokio::test]
#[ignore = "needs the archive; `make test-gpu-bundle` runs it"]
async fn a_healthy_host_passes_on_every_path() {
    let scenario = Scenario::start(HostKind::H100InfiniBand).await;
    let (has_passed, output) = check_host(&scenario, &[]);
    assert!(has_passed, "{output}");
    for (path, count) in [("shm", 8), ("loopback", 8), ("gpudirect", 16)] {
        assert_eq!(output.matches(&format!("passed through {path};")).count(), count, "{output}");
    }
}

#[tokio::test]
#[ignore = "needs the archive; `make test-gpu-bundle` runs it"]
async fn gpus_that_share_a_nic_beside_idle_ones_fail() {
    let scenario = Scenario::start(HostKind::Gb200).await;
    let (has_passed, output) = check_host(&scenario, &[("HEARTH_RDMA", "mlx5_0")]);
    assert!(!has_passed && output.contains("NICs: FAILED"), "{output}");
    assert_eq!(output.matches("FAILED").count(), 1, "{output}");
}
