//! A `hearthd` on the hardware of a large host: eight drives of 7.68 TB, and two NUMA nodes.

use std::fs::{File, read_dir, read_link, read_to_string};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use hearth_harness::blocks::{chain, get_all, put_all};
use hearth_harness::{ClusterOptions, NodeOptions, TIMEOUT, TestCluster};
use hearth_proto::{AckLevel, Tier};
use hearth_workload::content;

const DRIVE_BYTES: u64 = 7_680_000_000_000;
const SEGMENT_BYTES: usize = 10 << 20;
/// Timeout for the start of a node, also on emulated processors.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);

/// A loop device over a sparse file, detached when dropped.
struct SparseDrive {
    device: String,
    file: PathBuf,
}

impl SparseDrive {
    fn attach(file: PathBuf) -> anyhow::Result<Self> {
        File::create(&file)?.set_len(DRIVE_BYTES)?;
        let device = run(Command::new("losetup").args(["--find", "--show"]).arg(&file))?;
        Ok(Self { device, file })
    }
}

impl Drop for SparseDrive {
    fn drop(&mut self) {
        let detached = run(Command::new("losetup").args(["--detach", &self.device]));
        assert!(detached.is_ok() || std::thread::panicking(), "{detached:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_eight_large_drives_serves_and_recovers() -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let attached = (0..8).map(|n| SparseDrive::attach(folder.path().join(n.to_string())));
    let drives: Vec<_> = match attached.collect() {
        Ok(drives) => drives,
        Err(why) => {
            hearth_seeds::report_skip(&format!("loop devices need root and losetup: {why:#}"));
            return Ok(());
        }
    };
    let slabs: Vec<_> = drives.iter().map(|drive| format!("{}:{DRIVE_BYTES}", drive.device)).collect();
    let mut cluster = start_node("256MiB", &slabs.join(",")).await?;
    let chain = chain(1, 24);
    put_all(&cluster.client(0).await?, &chain, SEGMENT_BYTES, AckLevel::Durable).await?;
    for drive in &drives {
        let written_bytes = drive.file.metadata()?.blocks() * 512;
        assert!(written_bytes >= SEGMENT_BYTES as u64, "{} has {written_bytes} bytes", drive.device);
    }

    cluster.nodes[0].kill()?;
    cluster.nodes[0].launch()?;
    cluster.nodes[0].wait_ready(STARTUP_TIMEOUT).await?;
    let client = cluster.client(0).await?;
    let is_visible = async || client.lookup(&chain, None).await.held_prefix() == chain.len();
    TestCluster::wait_until("a lookup finds all blocks", TIMEOUT, is_visible).await?;
    // The first read promotes the first 128 MiB of the chain.
    for expected_in_memory in [0, 13] {
        let got = get_all(&client, &chain, SEGMENT_BYTES, TIMEOUT).await?;
        assert_eq!(got.hits.len(), chain.len(), "INV-ACK: {:?}", got.misses);
        assert_eq!(got.hits.iter().filter(|(_, tier)| *tier == Tier::Host).count(), expected_in_memory);
    }
    Ok(())
}

/// Processor N is on NUMA node N, and the temporary folder is on a controller of node 1.
#[test]
#[ignore = "needs the NUMA nodes of the lab: make test SUITE=lab-nvme"]
fn memory_and_threads_are_placed_on_numa_nodes() -> anyhow::Result<()> {
    const RANGE_BYTES: u64 = 256 << 20;
    let (runtime, folder) = (tokio::runtime::Runtime::new()?, tempfile::tempdir()?);
    let cluster =
        runtime.block_on(start_node("512MiB", &format!("{}/slab:256MiB", folder.path().display())))?;
    let process = PathBuf::from(format!("/proc/{}", cluster.nodes[0].process_id().context("the node runs")?));

    let maps = read_to_string(process.join("numa_maps"))?;
    let ranges: Vec<_> = maps.lines().filter(|line| line.contains("hearth-arena")).collect();
    assert_eq!(ranges.len(), 2, "{maps}");
    for (node, range) in ranges.iter().enumerate() {
        assert!(range.contains(&format!(" N{node}={} ", RANGE_BYTES / 4_096)), "{range}");
    }
    for (thread, cpus) in [("hearth-data-0", "0"), ("hearth-data-1", "1"), ("hearth-disk", "1")] {
        assert_eq!(allowed_cpus(&process, thread)?, cpus, "{thread}");
    }

    let mut files = read_dir(process.join("fd"))?.filter_map(|entry| Some(entry.ok()?.path()));
    let is_arena =
        |path: &PathBuf| read_link(path).is_ok_and(|to| to.to_string_lossy().contains("hearth-arena"));
    let arena = File::open(files.find(is_arena).context("the node has an arena")?)?;
    for node in 0..2 {
        let pid = std::process::id().to_string();
        run(Command::new("taskset").args(["--all-tasks", "--cpu-list", "--pid", &node.to_string(), &pid]))?;
        // Payload and footer fill a page, so the puts of one node are the first pages of its range.
        let (chain, mut payload) = (chain(node, 16), [0; 4_096 - 128]);
        runtime.block_on(async {
            put_all(&cluster.client(0).await?, &chain, payload.len(), AckLevel::Host).await
        })?;
        for page in 0..chain.len() as u64 {
            arena.read_exact_at(&mut payload, node * RANGE_BYTES + page * 4_096)?;
            let is_put = |key| content::verify(key, payload.len(), &payload).is_ok();
            assert!(chain.keys().iter().any(is_put), "page {page} of node {node}");
        }
    }
    Ok(())
}

async fn start_node(host_capacity: &str, slabs: &str) -> anyhow::Result<TestCluster> {
    let node = NodeOptions {
        host_capacity: host_capacity.into(),
        nvme_capacity: String::new(),
        extra: ["--expected-block-size", "10MiB", "--nvme-slab", slabs].map(str::to_owned).into(),
        ..NodeOptions::production()
    };
    let options = ClusterOptions { nodes: 1, node, timeout: STARTUP_TIMEOUT, ..ClusterOptions::default() };
    TestCluster::start(options).await
}

/// Returns the list of processors on which the first thread with this name may run.
fn allowed_cpus(process: &Path, thread: &str) -> anyhow::Result<String> {
    let tasks = read_dir(process.join("task"))?;
    let mut statuses = tasks.filter_map(|task| read_to_string(task.ok()?.path().join("status")).ok());
    let status = statuses.find(|status| status.starts_with(&format!("Name:\t{thread}\n")));
    let status = status.with_context(|| format!("the node has no thread {thread}"))?;
    let list = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"));
    Ok(list.unwrap_or_default().trim().to_owned())
}

/// Runs a command and returns its output.
fn run(command: &mut Command) -> anyhow::Result<String> {
    let output = command.output()?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}
