//! Tests that kill a process with SIGKILL while it writes: blocks that were acknowledged as durable are still
//! there, and no read returns wrong bytes (INV-ACK, INV-BYTES).

#![allow(clippy::print_stdout)] // The child process prints its acknowledgements.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use hearth_proto::AckLevel;
use hearth_store::{GetOutcome, Store};
use rand::Rng;
use tempfile::tempdir;

use crate::common::*;

const DIR: &str = "HEARTH_STORE_CRASH_DIR";
const FIRST: &str = "HEARTH_STORE_CRASH_FIRST";
const EXTENTS: &str = "HEARTH_STORE_CRASH_EXTENTS";
/// The test that runs in the child process, which finds its configuration in the environment.
const WRITING_TEST: &str = "crash::durable_blocks_survive_kill_9";

/// The configuration of a child process.
struct ChildConfig {
    dir: String,
    first: u64,
    extents: u64,
}

impl ChildConfig {
    fn from_environment() -> Option<Self> {
        let dir = std::env::var(DIR).ok()?;
        let number = |name| std::env::var(name).unwrap().parse().unwrap();
        Some(Self { dir, first: number(FIRST), extents: number(EXTENTS) })
    }
}

/// Puts blocks until the process is killed, and prints the number of each one that was acknowledged as
/// durable.
fn write_until_killed(config: &ChildConfig) {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(async {
        let (store, _) = open(Some(Path::new(&config.dir)), 4, config.extents);
        let next = Arc::new(AtomicU64::new(config.first));
        let mut tasks = tokio::task::JoinSet::new();
        for _ in 0..32 {
            tasks.spawn(put_without_end(store.clone(), Arc::clone(&next)));
        }
        tasks.join_next().await.unwrap().unwrap();
    });
}

async fn put_without_end(store: Store, next: Arc<AtomicU64>) {
    loop {
        let n = next.fetch_add(1, Ordering::Relaxed);
        put(&store, n, AckLevel::Durable).await;
        // One write for the whole line, so that the parent never reads half a number.
        let line = format!("acked {n}\n");
        std::io::stdout().lock().write_all(line.as_bytes()).unwrap();
    }
}

/// Starts a child on `dir`, kills it at a random time after it has acknowledged `acked_min` blocks, and
/// returns the numbers of all acknowledged blocks.
fn run_and_kill(dir: &Path, first: u64, extents: u64, acked_min: usize) -> Vec<u64> {
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", WRITING_TEST, "--nocapture"])
        .env(DIR, dir)
        .env(FIRST, first.to_string())
        .env(EXTENTS, extents.to_string())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut killer = None;
    let mut acked = Vec::new();
    for line in lines {
        let Ok(line) = line else { break };
        let Some(n) = line.rsplit_once("acked ").and_then(|(_, n)| n.parse().ok()) else { continue };
        acked.push(n);
        if acked.len() == acked_min {
            killer = Some(Instant::now() + Duration::from_micros(rand::rng().random_range(0..400_000)));
        }
        if killer.is_some_and(|when| Instant::now() >= when) {
            // This sends SIGKILL. The rest of the pipe is still read.
            child.kill().unwrap();
        }
    }
    child.wait().unwrap();
    assert!(acked.len() >= acked_min, "the child ended after {} blocks", acked.len());
    acked
}

#[test]
fn durable_blocks_survive_kill_9() {
    match ChildConfig::from_environment() {
        Some(config) => write_until_killed(&config),
        None => tokio::runtime::Runtime::new().unwrap().block_on(kill_and_read_all()),
    }
}

async fn kill_and_read_all() {
    let dir = tempdir().unwrap();
    let mut acked = Vec::new();
    for round in 0..5 {
        // Larger than the blocks of all rounds, so that nothing is evicted.
        acked.extend(run_and_kill(dir.path(), round * 1_000_000, 4_096, 1));
        let (store, report) = open(Some(dir.path()), 4, 4_096);
        assert_eq!(report.dropped, 0, "round {round}");
        for n in &acked {
            assert_bytes(&hit(&store, *n).await, *n);
        }
        let stats = store.stats();
        assert_eq!((stats.corrupt_blocks, stats.stale_blocks, stats.io_errors), (0, 0, 0), "round {round}");
    }
    println!("{} acknowledged blocks survived five kills", acked.len());
}

/// A restart must not make a block less durable when it is put again.
#[tokio::test]
async fn repeated_puts_survive_kill_9() {
    let dir = tempdir().unwrap();
    let mut acked = BTreeSet::new();
    for round in 0..5 {
        // The same blocks each time, so most blocks in flight at the kill are already stored.
        acked.extend(run_and_kill(dir.path(), 0, 4_096, 1));
        let (store, report) = open(Some(dir.path()), 4, 4_096);
        assert_eq!(report.dropped, 0, "round {round}");
        for n in &acked {
            assert_bytes(&hit(&store, *n).await, *n);
        }
    }
}

#[tokio::test]
async fn reused_slots_never_read_wrong_after_kill_9() {
    let dir = tempdir().unwrap();
    for round in 0..5 {
        // Sixteen extents hold 1,024 blocks, so the later puts reuse slots.
        let acked = run_and_kill(dir.path(), round * 1_000_000, 16, 1_200);
        let (store, report) = open(Some(dir.path()), 8, 16);
        assert!((1..=1_024).contains(&report.blocks), "round {round}: {report:?}");
        // The last acknowledged blocks are not evicted.
        for n in acked.iter().rev().take(16) {
            assert_bytes(&hit(&store, *n).await, *n);
        }
        for delta in store.inventory() {
            let n = u64::from_le_bytes(delta.id.key.0[..8].try_into().unwrap());
            if let GetOutcome::Hit(lease) = store.get(&delta.id, soon()).await.unwrap() {
                assert_bytes(&lease, n);
            }
        }
        let stats = store.stats();
        assert!(stats.gets_nvme >= 16, "round {round}: {stats:?}");
        println!(
            "round {round}: {} acknowledged, {} readable, {} stale, {} torn",
            acked.len(),
            stats.nvme_blocks,
            stats.stale_blocks,
            stats.corrupt_blocks
        );
    }
}
