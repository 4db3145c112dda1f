//! `recovery`: time until a node is ready after a crash, and correctness of all blocks that it then returns.

use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::Args;
use hearth_client::{BlockBuf, Client, GetOptions, GetResult, PutOptions, PutResult};
use hearth_harness::blocks::{blocks, chain};
use hearth_harness::{ClusterOptions, NodeOptions, TestCluster};
use hearth_proto::{AckLevel, BlockKey};
use hearth_workload::{Figure, content};

use crate::{ReportArgs, Verdict};

/// Blocks in one put or get. Each batch is a chain of its own.
const BATCH_BLOCKS: usize = 500;
/// Maximum number of batches that are put while the node is killed.
const UNACKNOWLEDGED_BATCHES: u64 = 20;
/// Time from the start of these puts until the kill, so that the kill interrupts writes.
const KILL_DELAY: Duration = Duration::from_millis(200);
/// Timeout of each call and of the restart. It is long, because a slow disk is not an error here.
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
pub(crate) struct RecoveryArgs {
    /// Blocks that are stored before the node is killed; 10,000 with --quick.
    #[arg(long, default_value_t = 100_000)]
    blocks: usize,
    /// Size of each block.
    #[arg(long, default_value = "16KiB", value_parser = hearth_text::size::parse_bytes, value_name = "SIZE")]
    block_bytes: u64,
    #[command(flatten)]
    report: ReportArgs,
}

/// Results of reading all blocks back.
#[derive(Default)]
struct RecoveredBlocks {
    correct: usize,
    missing: usize,
    wrong: u64,
}

impl RecoveredBlocks {
    /// Verifies and counts the result of the get of `key`.
    fn count(&mut self, key: &BlockKey, block_bytes: usize, result: &GetResult) {
        match result {
            GetResult::Hit(hit) => match content::verify(key, block_bytes, hit.buffer.as_slice()) {
                Ok(()) => self.correct += 1,
                Err(_) => self.wrong += 1,
            },
            GetResult::Miss { .. } => self.missing += 1,
        }
    }
}

/// Fills one node with durable blocks, kills it during further puts, restarts it, and reads all blocks back. Returns
/// `Failed` if a block has wrong bytes, or if a block that was acknowledged as durable is missing.
pub(crate) async fn run(args: RecoveryArgs) -> anyhow::Result<Verdict> {
    let block_count = if args.report.quick { args.blocks.min(10_000) } else { args.blocks };
    let block_bytes = usize::try_from(args.block_bytes)?;
    let batch_count = block_count.div_ceil(BATCH_BLOCKS) as u64;
    let durable_batches = 0..batch_count;
    let unacknowledged_batches = batch_count..batch_count + UNACKNOWLEDGED_BATCHES;
    let mut cluster = start_node(block_count as u64, args.block_bytes).await?;
    let client = cluster.client(0).await?;

    let fill_started = Instant::now();
    for batch in durable_batches.clone() {
        let stored = put_batch(&client, batch, block_bytes, AckLevel::Durable).await?;
        ensure!(stored == BATCH_BLOCKS, "{stored} of {BATCH_BLOCKS} blocks were stored durably");
    }
    let fill_time = fill_started.elapsed();

    let writer = tokio::spawn(put_until_failure(client, unacknowledged_batches.clone(), block_bytes));
    tokio::time::sleep(KILL_DELAY).await;
    cluster.nodes[0].kill()?;
    writer.abort();

    let restarted = Instant::now();
    cluster.nodes[0].launch()?;
    cluster.nodes[0].wait_ready(TIMEOUT).await?;
    let ready_time = restarted.elapsed();
    let open_time = last_open_time(&cluster.nodes[0].log_path())?;

    let client = cluster.client(0).await?;
    let read_started = Instant::now();
    let acknowledged = read_back(&client, durable_batches, block_bytes).await?;
    let read_time = read_started.elapsed();
    let unacknowledged = read_back(&client, unacknowledged_batches, block_bytes).await?;

    let durable_blocks = batch_count as usize * BATCH_BLOCKS;
    let durable_bytes = (durable_blocks * block_bytes) as f64;
    let figures = vec![
        Figure::new("durable blocks acknowledged before kill -9", "blocks", durable_blocks as f64),
        Figure::new("of these, read back correctly", "blocks", acknowledged.correct as f64),
        Figure::new("unacknowledged blocks read back correctly", "blocks", unacknowledged.correct as f64),
        Figure::new("unacknowledged blocks lost", "blocks", unacknowledged.missing as f64),
        Figure::new("durable fill", "blocks/s", durable_blocks as f64 / fill_time.as_secs_f64()),
        Figure::new("store open after kill -9", "ms", open_time.as_secs_f64() * 1e3),
        Figure::new("time from process start to ready", "ms", ready_time.as_secs_f64() * 1e3),
        Figure::new("full read-back from NVMe", "GB/s", durable_bytes / read_time.as_secs_f64() / 1e9),
    ];
    let wrong_blocks = acknowledged.wrong + unacknowledged.wrong;
    let verdict = args.report.conclude(figures, wrong_blocks, None)?;
    if verdict == Verdict::Failed || acknowledged.missing > 0 {
        eprintln!(
            "INV-ACK or INV-BYTES is violated: {} acknowledged blocks missing, {wrong_blocks} blocks wrong",
            acknowledged.missing
        );
        return Ok(Verdict::Failed);
    }
    Ok(Verdict::Passed)
}

/// Starts a cluster of one node. Its disk has space for twice `block_count` blocks, because an evicted block would count
/// as lost.
async fn start_node(block_count: u64, block_bytes: u64) -> anyhow::Result<TestCluster> {
    // A record is rounded up to whole sectors, and has a footer.
    let record_bytes_max = block_bytes + 8_192;
    let spare_bytes = 512 << 20;
    let disk_bytes = 2 * block_count * record_bytes_max + spare_bytes;
    let node = NodeOptions { nvme_capacity: disk_bytes.to_string(), ..NodeOptions::production() };
    TestCluster::start(ClusterOptions { nodes: 1, node, ..ClusterOptions::default() }).await
}

/// Puts the [`BATCH_BLOCKS`] blocks of the chain with the number `batch`, and returns how many of them the node has
/// stored. Fails if it has stored none.
async fn put_batch(client: &Client, batch: u64, block_bytes: usize, ack: AckLevel) -> anyhow::Result<usize> {
    let chain = chain(batch, BATCH_BLOCKS);
    let options = PutOptions { ack, timeout: Some(TIMEOUT) };
    let results = client.put(&chain, &blocks(&chain, block_bytes), options).await?;
    let stored = results.iter().filter(|result| matches!(result, PutResult::Stored { .. })).count();
    ensure!(stored > 0, "nothing was stored: {:?}", results.first());
    Ok(stored)
}

/// Puts `batches` one after the other, and stops at the first failure, which the kill of the node causes. The puts are
/// acknowledged from memory, so their blocks may be lost.
async fn put_until_failure(client: Client, batches: Range<u64>, block_bytes: usize) {
    for batch in batches {
        if put_batch(&client, batch, block_bytes, AckLevel::Host).await.is_err() {
            return;
        }
    }
}

/// Gets all blocks of `batches`, and verifies every byte.
async fn read_back(
    client: &Client,
    batches: Range<u64>,
    block_bytes: usize,
) -> anyhow::Result<RecoveredBlocks> {
    let mut recovered = RecoveredBlocks::default();
    for batch in batches {
        let chain = chain(batch, BATCH_BLOCKS);
        let lookup = client.lookup(&chain, Some(TIMEOUT)).await;
        let buffers = (0..BATCH_BLOCKS).map(|index| (index, BlockBuf::with_capacity(block_bytes))).collect();
        let options = GetOptions::with_timeout(TIMEOUT);
        client
            .get(&lookup, buffers, options, |index, result| {
                recovered.count(&chain.keys()[index], block_bytes, &result);
            })
            .await?;
    }
    Ok(recovered)
}

/// Returns the time that the last start needed to open the store, from the log of the node.
fn last_open_time(log_path: &Path) -> anyhow::Result<Duration> {
    let log = std::fs::read_to_string(log_path)?;
    let line = log
        .lines()
        .rfind(|line| line.contains("block store open"))
        .context("the log of the node has no line about opening the store")?;
    let (_, rest) =
        line.split_once("elapsed_us=").context("the line about opening the store has no elapsed_us")?;
    let digits: String = rest.chars().take_while(char::is_ascii_digit).collect();
    Ok(Duration::from_micros(digits.parse()?))
}
