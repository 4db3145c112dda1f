//! `recovery`: time until a node is ready after a crash, and correctness of all blocks that it then returns.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::Args;
use hearth_client::{BlockBuf, Client, GetOptions, GetResult, PutOptions, PutResult};
use hearth_proto::AckLevel;
use hearth_tests::blocks::{blocks, chain};
use hearth_tests::{ClusterOptions, NodeOptions, TestCluster};
use hearth_workload::{Figure, content};

use crate::ReportArgs;

const BATCH_BLOCKS: usize = 500;
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
pub(crate) struct RecoveryArgs {
    /// Blocks that are stored before the node is killed; 10,000 with --quick.
    #[arg(long, default_value_t = 100_000)]
    blocks: usize,
    /// Size of each block.
    #[arg(long, default_value = "16KiB", value_parser = hearth_proto::size::parse, value_name = "SIZE")]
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

/// Fills one node with durable blocks, kills it during further writes, and reads everything back.
pub(crate) async fn run(args: RecoveryArgs) -> anyhow::Result<bool> {
    let count = if args.report.quick { args.blocks.min(10_000) } else { args.blocks };
    let len = usize::try_from(args.block_bytes)?;
    let need = (count as u64 * 2) * (args.block_bytes + 8_192) + (512 << 20);
    let node = NodeOptions { nvme_capacity: need.to_string(), ..NodeOptions::default() };
    let options = ClusterOptions { nodes: 1, node, ..ClusterOptions::default() };
    let mut cluster = TestCluster::start(options).await?;
    let client = cluster.client(0).await?;

    let batches = count.div_ceil(BATCH_BLOCKS);
    let filled = Instant::now();
    for batch in 0..batches as u64 {
        let stored = store(&client, batch, len, AckLevel::Durable).await?;
        ensure!(stored == BATCH_BLOCKS, "{stored} of {BATCH_BLOCKS} blocks were stored durably");
    }
    let fill = filled.elapsed();
    // The node is killed during these writes. They are not acknowledged as durable, so that they may be lost.
    let first_unacknowledged = batches as u64;
    let writer = tokio::spawn(async move {
        for batch in first_unacknowledged..first_unacknowledged + 20 {
            if store(&client, batch, len, AckLevel::Host).await.is_err() {
                break;
            }
        }
    });
    tokio::time::sleep(Duration::from_millis(200)).await;
    cluster.nodes[0].kill()?;
    writer.abort();

    let restarted = Instant::now();
    cluster.nodes[0].launch()?;
    cluster.nodes[0].wait_ready(TIMEOUT).await?;
    let to_ready = restarted.elapsed();
    let store_open = last_open_time(&cluster.nodes[0].log_path())?;

    let client = cluster.client(0).await?;
    let reading = Instant::now();
    let mut acknowledged = RecoveredBlocks::default();
    for batch in 0..first_unacknowledged {
        read_back(&client, batch, len, &mut acknowledged).await?;
    }
    let read = reading.elapsed();
    let mut unacknowledged = RecoveredBlocks::default();
    for batch in first_unacknowledged..first_unacknowledged + 20 {
        read_back(&client, batch, len, &mut unacknowledged).await?;
    }

    let bytes = (batches * BATCH_BLOCKS * len) as f64;
    let figures = vec![
        Figure::new("durable blocks acknowledged before kill -9", "blocks", (batches * BATCH_BLOCKS) as f64),
        Figure::new("of these, read back correctly", "blocks", acknowledged.correct as f64),
        Figure::new("unacknowledged blocks read back correctly", "blocks", unacknowledged.correct as f64),
        Figure::new("unacknowledged blocks lost", "blocks", unacknowledged.missing as f64),
        Figure::new("durable fill", "blocks/s", (batches * BATCH_BLOCKS) as f64 / fill.as_secs_f64()),
        Figure::new("store open after kill -9", "ms", store_open.as_secs_f64() * 1e3),
        Figure::new("time from process start to ready", "ms", to_ready.as_secs_f64() * 1e3),
        Figure::new("full read-back from NVMe", "GB/s", bytes / read.as_secs_f64() / 1e9),
    ];
    let wrong = acknowledged.wrong + unacknowledged.wrong;
    let passed = args.report.conclude(figures, wrong, None)? && acknowledged.missing == 0;
    if !passed {
        eprintln!(
            "INV-ACK or INV-BYTES is violated: {} acknowledged blocks missing, {} blocks wrong",
            acknowledged.missing, wrong
        );
    }
    Ok(passed)
}

async fn store(client: &Client, batch: u64, len: usize, ack: AckLevel) -> anyhow::Result<usize> {
    let chain = chain(batch, BATCH_BLOCKS);
    let options = PutOptions { ack, timeout: Some(TIMEOUT) };
    let results = client.put(&chain, &blocks(&chain, len), options).await?;
    let stored = results.iter().filter(|r| matches!(r, PutResult::Stored { .. })).count();
    ensure!(stored > 0, "nothing was stored: {:?}", results.first());
    Ok(stored)
}

async fn read_back(
    client: &Client,
    batch: u64,
    len: usize,
    recovered: &mut RecoveredBlocks,
) -> anyhow::Result<()> {
    let chain = chain(batch, BATCH_BLOCKS);
    let lookup = client.lookup(&chain, Some(TIMEOUT)).await;
    let buffers = (0..BATCH_BLOCKS).map(|i| (i, BlockBuf::with_capacity(len))).collect();
    client
        .get(&lookup, buffers, GetOptions::with_timeout(TIMEOUT), |index, result| match result {
            GetResult::Hit(hit) => match content::verify(&chain.keys()[index], len, hit.buffer.as_slice()) {
                Ok(()) => recovered.correct += 1,
                Err(_) => recovered.wrong += 1,
            },
            GetResult::Miss { .. } => recovered.missing += 1,
        })
        .await?;
    Ok(())
}

/// Returns the time that the last start needed to open the store, from the log of the node.
fn last_open_time(log: &std::path::Path) -> anyhow::Result<Duration> {
    let log = std::fs::read_to_string(log)?;
    let line = log
        .lines()
        .rfind(|l| l.contains("block store open"))
        .context("the log of the node has no line about opening the store")?;
    let (_, rest) =
        line.split_once("elapsed_us=").context("the line about opening the store has no elapsed_us")?;
    let digits: String = rest.chars().take_while(char::is_ascii_digit).collect();
    Ok(Duration::from_micros(digits.parse()?))
}
