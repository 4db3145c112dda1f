//! Real block devices that fail or hang beneath a running node.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;
use std::process::Command;

use hearth_harness::blocks::{chain, get_all};
use hearth_harness::{ClusterOptions, NodeOptions, TIMEOUT, TestCluster};
use hearth_proto::{AckLevel, DirectoryGroups};

use super::small_nodes::{BLOCKS, assert_readable, count_durable, put_chains, small_node};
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

/// A change of a file system that is undone when this is dropped.
struct Undo(Command);

impl Drop for Undo {
    fn drop(&mut self) {
        self.0.status().ok();
    }
}

fn command(program: &str, option: &str, path: &Path) -> Command {
    let mut command = Command::new(program);
    command.arg(option).arg(path);
    command
}

fn succeeds(command: &mut Command) -> bool {
    command.output().is_ok_and(|output| output.status.success())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_disk_hangs_loses_no_new_blocks_and_lists_none_that_it_cannot_read() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let image = folder.path().join("image");
    let mount = folder.path().join("mount");
    File::create(&image).and_then(|file| file.set_len(8 << 30)).expect("the folder is writable");
    std::fs::create_dir(&mount).expect("the folder is writable");
    if !succeeds(&mut command("mkfs.ext4", "-q", &image))
        || !succeeds(command("mount", "-oloop", &image).arg(&mount))
    {
        hearth_seeds::report_skip("a file system on a loop device needs root and mkfs.ext4");
        return;
    }
    let _unmount = Undo(command("umount", "--lazy", &mount));

    let slab = format!("--nvme-slab={}/slab:1GiB", mount.display());
    let node = |index: usize| match index {
        0 => NodeOptions { nvme_capacity: "256MiB".into(), ..small_node(&[]) },
        _ => NodeOptions { nvme_capacity: String::new(), ..small_node(&[&slab]) },
    };
    let cluster = TestCluster::start_each(ClusterOptions { nodes: 2, ..Default::default() }, node).await;
    let cluster = cluster.expect("the nodes start");
    let client = cluster.client(0).await.expect("the node answers");
    cluster.put_on(1, &chain(0, BLOCKS), BLOCK, AckLevel::Durable).await.expect("stored on node 1");
    wait_until("the first chain is listed", async || count_durable(&client, [0]).await == BLOCKS).await;
    put_chains(&client, 1..64, AckLevel::Durable).await;

    assert!(succeeds(&mut command("fsfreeze", "--freeze", &mount)));
    let thaw = Undo(command("fsfreeze", "--unfreeze", &mount));
    // The first node alone would hold these 240 blocks. The memory of the other one holds half of them.
    for seed in 100..160 {
        put_chains(&client, seed..seed + 1, AckLevel::Host).await;
        wait_until("the first node has written its blocks", async || {
            cluster
                .status(0)
                .await
                .expect("the node answers")
                .store
                .is_some_and(|store| store.pending_writes == 0)
        })
        .await;
    }
    // The node withdraws its disk by a resync, whose start hides the blocks in its memory too. The reads follow that start.
    let groups = DirectoryGroups::default();
    let watched_groups: BTreeSet<_> =
        chain(0, BLOCKS).keys().iter().map(|key| groups.group_of(key)).collect();
    assert_eq!(watched_groups, groups.ids().collect(), "the first chain shows the resync of each group");
    wait_until("the hung disk is not listed", async || count_durable(&client, [0]).await == 0).await;
    assert_readable(&client, 100..160).await;

    drop(thaw);
    wait_until("INV-RECOVER", async || count_durable(&client, [0]).await == BLOCKS).await;
    assert_readable(&client, [0]).await;
}
