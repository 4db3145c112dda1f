//! Tests with a disk that is smaller than the configured capacity, and with one that another process fills.
//!
//! No call may hang, no byte may be wrong, and durable blocks must survive. Each test mounts an ext4 file system that
//! is stored in a file. Without the permission to mount, it prints that and is skipped, because a full disk cannot be
//! simulated otherwise.

#![allow(clippy::print_stdout)] // Tests print their measurements.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use hearth_client::{Chain, Client, PutOptions, PutResult};
use hearth_harness::blocks::{ChainGetResult, blocks, chain, get_all, put_all};
use hearth_harness::{
    NodeOptions, NodeProcess, OVERRUN_MAX, TIMEOUT, client_config, http_get, measure_overrun,
};
use hearth_proto::AckLevel;
use tempfile::TempDir;

use crate::support::{wait_until, wait_visible};

const BLOCK: usize = 1 << 20;
const SMALL_BLOCK: usize = 64 << 10;
/// Deadline of a call that needs the disk while it is full.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
const MIB: u64 = 1 << 20;

/// An ext4 file system in a file, for the data of a node. The node's log is outside, so that it can be written when the
/// file system is full.
struct SmallDisk {
    folder: TempDir,
    mounted: bool,
}

impl SmallDisk {
    /// Creates and mounts the file system. Prints the reason and returns `None` if that is not possible.
    fn mount(mib: u64) -> anyhow::Result<Option<Self>> {
        let mut disk = Self { folder: tempfile::tempdir()?, mounted: false };
        File::create(disk.image())?.set_len(mib * MIB)?;
        std::fs::create_dir(disk.root())?;
        let (image, root) = (disk.image(), disk.root());
        let made = run("mkfs.ext4", &["-q".as_ref(), "-F".as_ref(), "-m".as_ref(), "0".as_ref(), &image])
            .and_then(|()| run("mount", &["-o".as_ref(), "loop".as_ref(), &image, &root]));
        if let Err(why) = made {
            hearth_seeds::report_skip(&format!("mounting a small file system needs root: {why:#}"));
            return Ok(None);
        }
        disk.mounted = true;
        let node = disk.node_folder();
        std::fs::create_dir(&node)?;
        std::fs::create_dir(disk.root().join("data"))?;
        std::os::unix::fs::symlink(disk.root().join("data"), node.join("data"))?;
        Ok(Some(disk))
    }

    fn image(&self) -> PathBuf {
        self.folder.path().join("disk.img")
    }

    fn root(&self) -> PathBuf {
        self.folder.path().join("disk")
    }

    fn node_folder(&self) -> PathBuf {
        self.folder.path().join("node")
    }

    fn start_node(&self) -> anyhow::Result<NodeProcess> {
        let options = NodeOptions {
            host_capacity: "256MiB".into(),
            nvme_capacity: "64GiB".into(),
            ..NodeOptions::default()
        };
        NodeProcess::start(self.node_folder(), None, options)
    }

    /// Returns the free bytes according to df.
    fn free_bytes(&self) -> anyhow::Result<u64> {
        let df = Command::new("df").args(["-B1", "--output=avail"]).arg(self.root()).output()?;
        let text = String::from_utf8(df.stdout)?;
        Ok(text.lines().last().context("df prints a line")?.trim().parse()?)
    }

    /// Fills the file system, and keeps it full until the returned value is dropped.
    fn fill(&self) -> anyhow::Result<FillerFile> {
        let path = self.root().join("junk");
        let mut file = File::create(&path)?;
        write_until_full(&mut file, 1 << 20)?;
        write_until_full(&mut file, 4_096)?;
        file.sync_all()?;
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let fill_thread = std::thread::spawn(move || {
            while !stopped.load(Ordering::SeqCst) {
                // Also fill the space that the node frees later.
                write_until_full(&mut file, 4_096).expect("the only error of a full disk is ENOSPC");
                std::thread::sleep(Duration::from_millis(2));
            }
        });
        Ok(FillerFile { path, stop, fill_thread: Some(fill_thread) })
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        if !self.mounted {
            return;
        }
        // The kernel may still complete I/O of the killed process.
        let until = Instant::now() + TIMEOUT;
        while let Err(why) = run("umount", &[&self.root()]) {
            if Instant::now() > until {
                println!("the file system is still in use: {why:#}");
                let _ = run("umount", &["-l".as_ref(), &self.root()]);
                return;
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

/// A file that fills the file system.
struct FillerFile {
    path: PathBuf,
    stop: Arc<AtomicBool>,
    fill_thread: Option<std::thread::JoinHandle<()>>,
}

impl Drop for FillerFile {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
        if let Some(fill_thread) = self.fill_thread.take() {
            let _ = fill_thread.join();
        }
        let _ = std::fs::remove_file(&self.path);
    }
}

fn write_until_full(file: &mut File, chunk: usize) -> std::io::Result<()> {
    let chunk = vec![0x5a; chunk];
    loop {
        match file.write_all(&chunk) {
            Ok(()) => {}
            Err(error) if error.kind() == std::io::ErrorKind::StorageFull => return Ok(()),
            Err(error) => return Err(error),
        }
    }
}

fn run(program: &str, arguments: &[&Path]) -> anyhow::Result<()> {
    let output = Command::new(program).args(arguments).output().with_context(|| program.to_owned())?;
    ensure!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

/// Frees the space that RocksDB has preallocated after the ends of its logs, so that its next write needs free space.
/// The node must be paused.
fn truncate_preallocated_logs(folder: &Path) -> anyhow::Result<()> {
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if name.ends_with(".log") || name.starts_with("MANIFEST") {
            let file = File::options().write(true).open(&path)?;
            file.set_len(file.metadata()?.len())?;
        }
    }
    Ok(())
}

/// Results of the blocks of one put.
struct PutCounts {
    stored: usize,
    refused: usize,
}

/// Puts a chain, and checks that the call ends by its deadline.
async fn put_in_time(client: &Client, chain: &Chain, len: usize, ack: AckLevel) -> anyhow::Result<PutCounts> {
    let timeout = if ack == AckLevel::Durable { CALL_TIMEOUT } else { TIMEOUT };
    let options = PutOptions { ack, timeout: Some(timeout) };
    let payload = blocks(chain, len);
    let (overrun, results) = measure_overrun(timeout, client.put(chain, &payload, options)).await;
    let results = results?;
    ensure!(overrun <= OVERRUN_MAX, "INV-DEADLINE: a put exceeded {timeout:?} by {overrun:?}");
    let stored = results.iter().filter(|result| matches!(result, PutResult::Stored { .. })).count();
    Ok(PutCounts { stored, refused: results.len() - stored })
}

async fn get_in_time(client: &Client, chain: &Chain) -> anyhow::Result<ChainGetResult> {
    let got = get_all(client, chain, BLOCK, CALL_TIMEOUT).await?;
    ensure!(got.overrun <= OVERRUN_MAX, "INV-DEADLINE: a get exceeded {CALL_TIMEOUT:?} by {:?}", got.overrun);
    Ok(got)
}

fn client(node: &NodeProcess) -> anyhow::Result<Client> {
    Ok(Client::new(client_config([node.control_address()]))?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_on_a_small_disk_leaves_space_for_metadata() {
    let Some(disk) = SmallDisk::mount(700).expect("a folder and a file can be made") else { return };
    let mut node = disk.start_node().expect("hearthd starts");
    let outcome = put_more_than_fits(&disk, &mut node).await;
    outcome.unwrap_or_else(|error| panic!("{error:#}\n{}", node.log_tail()));
}

async fn put_more_than_fits(disk: &SmallDisk, node: &mut NodeProcess) -> anyhow::Result<()> {
    node.wait_ready(TIMEOUT).await?;
    let client = client(node)?;
    let chains: Vec<Chain> = (0..24).map(|seed| chain(seed, 32)).collect();
    for (n, chain) in chains.iter().enumerate() {
        let ack = if n % 2 == 0 { AckLevel::Durable } else { AckLevel::Host };
        put_all(&client, chain, BLOCK, ack).await?;
        ensure!(http_get(node.http_port, "/readyz", TIMEOUT).await?.0 == 200, "the node is not ready");
    }
    let mut hits = 0;
    for chain in &chains {
        hits += get_all(&client, chain, BLOCK, TIMEOUT).await?.hits.len();
    }
    // Three extents of 128 MiB fit beside the reserve, and a block of 1 MiB needs slightly more space.
    ensure!(hits >= 3 * 100, "only {hits} of 768 blocks are stored");
    let last = &chains[chains.len() - 2..];
    for chain in last {
        wait_visible(&client, chain).await;
        let got = get_all(&client, chain, BLOCK, TIMEOUT).await?;
        ensure!(got.hits.len() == chain.len(), "the last blocks are missing: {:?}", got.misses);
    }
    let free_mib = disk.free_bytes()? / MIB;
    ensure!(free_mib >= 64, "the slab left only {free_mib} MiB for metadata");
    let log = node.read_log();
    let report_count = log.matches("the slab cannot grow").count();
    ensure!(report_count == 1, "the log has this warning {report_count} times, not once");
    ensure!(!log.contains("refuses changes"), "metadata writes were refused");
    println!("a disk of 700 MiB has {hits} of 768 blocks of 1 MiB, {free_mib} MiB are free");

    // The last put was not durable, and a node that stops gives up the writes that a slow disk has not begun.
    wait_until("all blocks are written", async || {
        let status = client.admin().status(&node.control_address()).await;
        status.is_ok_and(|status| status.store.is_some_and(|store| store.pending_writes == 0))
    })
    .await;
    let status = node.stop(TIMEOUT).await?;
    ensure!(status.success(), "the node stops cleanly");
    node.launch()?;
    node.wait_ready(TIMEOUT).await?;
    for chain in last {
        wait_visible(&client, chain).await;
        let got = get_all(&client, chain, BLOCK, TIMEOUT).await?;
        ensure!(got.hits.len() == chain.len(), "INV-ACK: {:?}", got.misses);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_that_others_fill_loses_no_durable_block() {
    let Some(disk) = SmallDisk::mount(700).expect("a folder and a file can be made") else { return };
    let mut node = disk.start_node().expect("hearthd starts");
    let outcome = fill_disk_and_free_it(&disk, &mut node).await;
    outcome.unwrap_or_else(|error| panic!("{error:#}\n{}", node.log_tail()));
}

async fn fill_disk_and_free_it(disk: &SmallDisk, node: &mut NodeProcess) -> anyhow::Result<()> {
    node.wait_ready(TIMEOUT).await?;
    let client = client(node)?;
    // All blocks fit into three extents: two for large blocks and one for small ones, which exists before the disk is
    // full. So no block is evicted.
    let small = chain(0, 32);
    put_all(&client, &small, SMALL_BLOCK, AckLevel::Durable).await?;
    let before: Vec<Chain> = (1..=5).map(|seed| chain(seed, 32)).collect();
    for chain in &before {
        put_all(&client, chain, BLOCK, AckLevel::Durable).await?;
        wait_visible(&client, chain).await;
    }

    node.pause()?;
    truncate_preallocated_logs(&node.data_dir().join("blocks/index.db"))?;
    truncate_preallocated_logs(&node.data_dir().join("meta/rocksdb"))?;
    let filler_file = disk.fill()?;
    node.resume()?;
    let mut acknowledged = put_on_full_disk(node, &client, &before).await?;
    drop(filler_file);
    acknowledged.push(small);

    if let Err(problem) = check_recovered(node, &client, 1_000).await {
        println!("the node needs a restart: {problem:#}");
        if node.is_running() {
            node.kill()?;
        }
        node.launch()?;
        node.wait_ready(TIMEOUT).await?;
        check_recovered(node, &client, 2_000).await?;
    }
    for restarted in [false, true] {
        if restarted {
            node.kill()?;
            node.launch()?;
            node.wait_ready(TIMEOUT).await?;
        }
        let chains = before
            .iter()
            .map(|chain| (chain, BLOCK))
            .chain(acknowledged.iter().map(|chain| (chain, SMALL_BLOCK)));
        for (chain, len) in chains {
            wait_visible(&client, chain).await;
            let got = get_all(&client, chain, len, TIMEOUT).await?;
            ensure!(got.hits.len() == chain.len(), "INV-ACK: {:?}", got.misses);
        }
    }
    start_on_full_disk(disk, node).await?;
    for chain in &before {
        wait_visible(&client, chain).await;
        let got = get_all(&client, chain, BLOCK, TIMEOUT).await?;
        ensure!(got.hits.len() == chain.len(), "INV-ACK: {:?}", got.misses);
    }
    Ok(())
}

/// Starts a node on a full disk. It must serve requests, or stop with the reason. With free space it must start.
async fn start_on_full_disk(disk: &SmallDisk, node: &mut NodeProcess) -> anyhow::Result<()> {
    node.kill()?;
    let log_before = node.read_log().len();
    let filler_file = disk.fill()?;
    node.launch()?;
    let started = node.wait_ready(TIMEOUT).await;
    let log = node.read_log().split_off(log_before);
    let last = log.lines().last().unwrap_or_default();
    println!("after a start on a full disk, ready is {}; last log line: {last}", started.is_ok());
    ensure!(
        started.is_ok() || log.contains("No space left on device"),
        "the log does not contain the reason:\n{log}"
    );
    drop(filler_file);
    if node.is_running() {
        node.kill()?;
    }
    node.launch()?;
    node.wait_ready(TIMEOUT).await
}

/// Puts and gets blocks on a full disk until a metadata write fails. Returns the chains that were nevertheless
/// acknowledged as durable.
async fn put_on_full_disk(
    node: &mut NodeProcess,
    client: &Client,
    before: &[Chain],
) -> anyhow::Result<Vec<Chain>> {
    let mut acknowledged = Vec::new();
    let (mut stored, mut refused, mut hits) = (0, 0, 0);
    for seed in 100..130 {
        let chain = chain(seed, 8);
        let ack = if seed % 2 == 0 { AckLevel::Durable } else { AckLevel::Host };
        let put = put_in_time(client, &chain, SMALL_BLOCK, ack).await?;
        stored += put.stored;
        refused += put.refused;
        match ack {
            AckLevel::Durable if put.refused == 0 => acknowledged.push(chain.clone()),
            AckLevel::Durable => {}
            AckLevel::Host => {
                ensure!(put.refused == 0, "puts in memory need no disk, but {} were refused", put.refused);
            }
        }
        let got = get_all(client, &chain, SMALL_BLOCK, TIMEOUT).await?;
        ensure!(
            got.hits.len() >= put.stored,
            "of {} stored blocks, {} were read",
            put.stored,
            got.hits.len()
        );
        hits += get_in_time(client, &before[seed as usize % before.len()]).await?.hits.len();
        if !node.is_running() {
            break;
        }
        // /readyz must answer, with the reason if the node is not ready.
        let (status, body) =
            http_get(node.http_port, "/readyz", TIMEOUT).await.context("/readyz must answer")?;
        ensure!(status == 200 || body.contains("not ready: "), "{status}: {body}");
    }
    println!(
        "on a full disk: {stored} blocks were stored and {refused} refused, {hits} gets of blocks put before \
         were served, {} chains were acknowledged as durable",
        acknowledged.len()
    );
    ensure!(hits > 0, "a full disk can still be read (INV-HARMLESS)");
    let log = node.read_log();
    let is_reported = log.contains("No space left on device");
    ensure!(is_reported, "metadata could not be written, and the log does not contain the reason");
    let lines = log.lines().filter(|line| line.contains("No space left on device")).count();
    ensure!(lines <= 100, "the log repeats the same error in {lines} lines");
    Ok(acknowledged)
}

/// Checks that the node accepts durable blocks again, and that they are in the directory.
async fn check_recovered(node: &mut NodeProcess, client: &Client, seed: u64) -> anyhow::Result<()> {
    let until = Instant::now() + TIMEOUT;
    let mut attempt = seed;
    loop {
        if !node.is_running() {
            bail!("the node stopped");
        }
        let (_, body) = http_get(node.http_port, "/readyz", TIMEOUT).await?;
        ensure!(!body.contains("metadata plane of this node has failed"), "{}", body.trim());
        attempt += 1;
        let chain = chain(attempt, 4);
        let put = put_in_time(client, &chain, SMALL_BLOCK, AckLevel::Durable).await?;
        if put.refused == 0 {
            wait_visible(client, &chain).await;
            let (status, body) = http_get(node.http_port, "/readyz", TIMEOUT).await?;
            ensure!(status == 200, "/readyz returned {}", body.trim());
            return Ok(());
        }
        ensure!(Instant::now() < until, "durable puts are still refused");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
