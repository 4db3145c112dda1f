//! A real block device that fails beneath a running node.

use std::fs::File;
use std::process::Command;

use hearth_harness::blocks::{chain, get_all};
use hearth_harness::{NodeOptions, TIMEOUT, TestCluster};
use hearth_proto::AckLevel;

use crate::support::{hearth, read_metrics, start_nodes_with, wait_until};

const BLOCK: usize = 1 << 20;
const DEVICE_BYTES: u64 = 300 << 20;

/// A loop device with its file.
struct LoopDevice(String, File);

impl LoopDevice {
    fn resize(&self, bytes: u64) {
        self.1.set_len(bytes).expect("the file is writable");
        assert!(
            Command::new("losetup")
                .args(["--set-capacity", &self.0])
                .status()
                .expect("losetup runs")
                .success()
        );
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        Command::new("losetup").args(["--detach", &self.0]).status().ok();
    }
}

async fn wait_failed_drives(cluster: &TestCluster, count: usize) {
    let line = format!("hearth_nvme_failed_drives {count}");
    wait_until(&line, async || read_metrics(cluster.nodes[0].http_port).await.contains(&line)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_device_that_shrinks_to_nothing_leaves_service_and_is_replaced() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (image, file) = (folder.path().join("image"), folder.path().join("slab"));
    let backing = File::create(&image).expect("the folder is writable");
    let attached = Command::new("losetup").args(["--find", "--show"]).arg(&image).output();
    let Some(attached) = attached.ok().filter(|output| output.status.success()) else {
        hearth_seeds::report_skip("a loop device needs root and losetup");
        return;
    };
    let device = LoopDevice(String::from_utf8_lossy(&attached.stdout).trim().to_owned(), backing);
    device.resize(DEVICE_BYTES);
    let extra = [file.display().to_string(), device.0.clone()]
        .map(|path| format!("--nvme-slab={path}:256MiB"))
        .into();
    let mut cluster =
        start_nodes_with(1, NodeOptions { nvme_capacity: String::new(), extra, ..NodeOptions::default() })
            .await;
    let restart = async |cluster: &mut TestCluster| {
        cluster.nodes[0].kill().expect("the node runs");
        cluster.launch_all().await.expect("the node starts");
    };
    cluster.put_on(0, &chain(0, 16), BLOCK, AckLevel::Durable).await.expect("stored");

    for (seed, restarts) in [(1, false), (3, true)] {
        device.resize(0);
        if restarts {
            restart(&mut cluster).await;
        }
        wait_failed_drives(&cluster, 1).await;
        hearth(&cluster.nodes[0].control_address(), &["doctor"]).assert_printed(1, &device.0);
        cluster
            .put_on(0, &chain(seed, 16), BLOCK, AckLevel::Durable)
            .await
            .expect("stored on the other drive");
        device.resize(DEVICE_BYTES);
        wait_failed_drives(&cluster, 0).await;
        cluster
            .put_on(0, &chain(seed + 1, 16), BLOCK, AckLevel::Durable)
            .await
            .expect("stored on both drives");
    }

    restart(&mut cluster).await;
    let client = cluster.client(0).await.expect("the node answers");
    for (seed, is_complete) in [(0, false), (1, true), (3, true), (4, true)] {
        let got = get_all(&client, &chain(seed, 16), BLOCK, TIMEOUT).await.expect("INV-BYTES");
        assert!(!got.hits.is_empty() && got.misses.is_empty() == is_complete, "chain {seed}: {got:?}");
    }
}
