//! `fabric`: transfers of blocks between a node and an engine, compared with physical limits.
//!
//! The limit of shared memory is `memcpy` in one process. The limit of TCP is a bare stream between two
//! processes. All systems transfer the same blocks, from one working set into reused buffers, and take turns
//! within one run.

mod compare;
mod gpu;
mod transports;

use std::time::Instant;

use anyhow::{Context, ensure};
use clap::{Args, ValueEnum};
use hearth_fabric::{BlockBuf, Connection, ConnectionOptions, default_socket_dir, socket_path};
use hearth_harness::{ClusterOptions, NodeOptions, TestCluster, TlsNode};
use hearth_proto::limits::CHAIN_BLOCKS_MAX;
use hearth_workload::{Figure, Goal};
use serde_json::json;

use self::compare::{TransferDirection, TransferPlan, TransferResult, compare};
use self::transports::hearth::{HearthTransport, NodeConnection, TIMEOUT};
use self::transports::limits::BARE_STREAM;
pub(crate) use self::transports::tcp_peer;
use self::transports::{BlockTransport, TestBlocks, limits};
use crate::{ReportArgs, Verdict};

/// Size of the blocks that are read repeatedly. It exceeds the caches of the processor.
const WORKING_SET_BYTES: usize = 128 << 20;
/// Size of the blocks that are put in one round.
const PUT_SET_BYTES: usize = 64 << 20;
/// The block sizes that `--quick` measures.
const QUICK_SIZES: [u64; 2] = [256 << 10, 1 << 20];
/// Name of Hearth's transport in the comparison with a bare stream.
const TCP: &str = "Hearth, TCP";
/// Names of the two ways to read a block through shared memory.
const COPIED_OUT: &str = "copied out";
const READ_IN_PLACE: &str = "read in place";
/// Goal for gets through shared memory, as a share of the rate of `memcpy`.
const SHM_GOAL: f64 = 0.8;
/// Goal for gets through shared memory with TLS, as a share of the bytes that `memcpy` copies in the same CPU time.
const TLS_GOAL: f64 = 0.4;
/// Goal for TCP with blocks of at least [`TCP_GOAL_BYTES_MIN`], as a share of the rate of a bare stream.
const TCP_GOAL: f64 = 0.8;
const TCP_GOAL_BYTES_MIN: usize = 256 << 10;
/// Goal for TCP with segments of at least [`TCP_SEGMENT_BYTES_MIN`], as a share of the rate of a bare stream.
const TCP_SEGMENT_GOAL: f64 = 0.9;
const TCP_SEGMENT_BYTES_MIN: usize = 10 << 20;

#[derive(Debug, Args)]
pub(crate) struct FabricArgs {
    /// Block size; can be repeated.
    #[arg(long, default_values = ["64KiB", "256KiB", "1MiB", "2560KiB"], value_parser = hearth_proto::size::parse, value_name = "SIZE")]
    block_bytes: Vec<u64>,
    /// Bytes in one get or put, like those of a long prompt.
    #[arg(long, default_value = "64MiB", value_parser = hearth_proto::size::parse, value_name = "SIZE")]
    batch_bytes: u64,
    /// Rounds for each system.
    #[arg(long, default_value_t = 9)]
    rounds: usize,
    /// Part to measure; can be repeated.
    #[arg(long, value_enum, default_values = ["shm", "tcp"])]
    part: Vec<FabricPart>,
    #[command(flatten)]
    gpu: gpu::GpuArgs,
    #[command(flatten)]
    report: ReportArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum FabricPart {
    /// Shared memory, compared with `memcpy`.
    Shm,
    /// Shared memory with TLS, compared with a node without TLS and with `memcpy`.
    Tls,
    /// TCP, compared with a bare stream.
    Tcp,
    /// Every path to and from a GPU, compared with `cudaMemcpy`, a bare RDMA write and copies by the CPU.
    Gpu,
}

/// Results of the parts that were measured.
#[derive(Default)]
struct FabricResults {
    figures: Vec<Figure>,
    wrong_blocks: u64,
    shm: Vec<TransferResult>,
    tcp: Vec<TransferResult>,
}

/// Measures the selected parts. Returns `Failed` if a block was wrong or, with `--check`, a goal was missed.
pub(crate) async fn run(args: FabricArgs) -> anyhow::Result<Verdict> {
    let mut results = FabricResults::default();
    if args.part.contains(&FabricPart::Shm) {
        let cluster = start_node().await?;
        measure_shm(&args, &cluster, &mut results).await?;
    }
    if args.part.contains(&FabricPart::Tls) {
        measure_tls(&args, &mut results).await?;
    }
    if args.part.contains(&FabricPart::Tcp) {
        let cluster = start_node().await?;
        measure_tcp(&args, &cluster, &mut results).await?;
    }
    if args.part.contains(&FabricPart::Gpu) {
        gpu::measure(&args.gpu, args.rounds(), &mut results).await?;
    }

    let detail = json!({ "shm": results.shm, "tcp": results.tcp });
    args.report.conclude(results.figures, results.wrong_blocks, Some(detail))
}

/// Starts a cluster of one node without a disk.
async fn start_node() -> anyhow::Result<TestCluster> {
    TestCluster::start(ClusterOptions { nodes: 1, node: node_options(), ..ClusterOptions::default() }).await
}

fn node_options() -> NodeOptions {
    NodeOptions { host_capacity: "1GiB".into(), nvme_capacity: "0".into(), ..NodeOptions::production() }
}

impl FabricArgs {
    fn rounds(&self) -> usize {
        if self.report.quick { self.rounds.min(3) } else { self.rounds }
    }

    /// Returns a plan for each block size of `--block-bytes`. With `--quick`, only the sizes in [`QUICK_SIZES`] get one.
    fn plans(&self) -> anyhow::Result<Vec<TransferPlan>> {
        let mut plans = Vec::new();
        for &block_bytes in &self.block_bytes {
            if self.report.quick && !QUICK_SIZES.contains(&block_bytes) {
                continue;
            }
            let block_bytes = usize::try_from(block_bytes)?;
            let batch_bytes = usize::try_from(self.batch_bytes)?;
            let batch_blocks = (batch_bytes / block_bytes).clamp(1, CHAIN_BLOCKS_MAX);
            // Both sets of blocks consist of whole batches.
            let stored_batches = (WORKING_SET_BYTES / block_bytes / batch_blocks).max(1);
            let new_batches = (PUT_SET_BYTES / block_bytes / batch_blocks).max(1);
            plans.push(TransferPlan {
                batch_blocks,
                rounds: self.rounds(),
                stored_blocks: stored_batches * batch_blocks,
                new_blocks: new_batches * batch_blocks,
                single_gets: if self.report.quick { 100 } else { 400 },
                block_bytes,
            });
        }
        Ok(plans)
    }
}

async fn connect_shm(cluster: &TestCluster) -> anyhow::Result<NodeConnection> {
    let node = &cluster.nodes[0];
    let dir = default_socket_dir().context("this user has no folder for sockets")?;
    let socket = socket_path(&dir, &format!("127.0.0.1:{}", node.data_port));
    let connection = Connection::shm(&socket, ConnectionOptions::default(), Instant::now() + TIMEOUT).await?;
    let process_id = node.process_id().context("the node has ended")?;
    Ok(NodeConnection { connection, process_id })
}

async fn connect_tcp(cluster: &TestCluster) -> anyhow::Result<NodeConnection> {
    let node = &cluster.nodes[0];
    let process_id = node.process_id().context("the node has ended")?;
    let address = format!("127.0.0.1:{}", node.data_port);
    let connection =
        Connection::tcp(&address, ConnectionOptions::default(), Instant::now() + TIMEOUT).await?;
    Ok(NodeConnection { connection, process_id })
}

/// Compares gets through shared memory with `memcpy`, for each block size.
async fn measure_shm(
    args: &FabricArgs,
    cluster: &TestCluster,
    results: &mut FabricResults,
) -> anyhow::Result<()> {
    let shm = connect_shm(cluster).await?;
    for (index, plan) in args.plans()?.into_iter().enumerate() {
        // All block sizes share the node, so each set of blocks needs a seed of its own.
        let seed = 100 + 10 * index as u64;
        let stored = TestBlocks::new(seed, plan.stored_blocks, plan.block_bytes);
        let new_copied = TestBlocks::new(seed + 1, plan.stored_blocks, plan.block_bytes);
        let new_in_place = TestBlocks::new(seed + 2, plan.stored_blocks, plan.block_bytes);
        let memcpy_blocks = TestBlocks::new(seed + 3, plan.stored_blocks, plan.block_bytes);

        let copied = HearthTransport::fill(
            COPIED_OUT,
            shm.clone(),
            stored.clone(),
            new_copied,
            BlockBuf::with_capacity,
        )
        .await?;
        let in_place =
            HearthTransport::fill(READ_IN_PLACE, shm.clone(), stored, new_in_place, |_| BlockBuf::in_place())
                .await?;
        let mut sides: Vec<Box<dyn BlockTransport + '_>> =
            vec![Box::new(limits::Memcpy::new(memcpy_blocks)), Box::new(copied), Box::new(in_place)];

        let measured = compare(&mut sides, &plan).await?;
        for side in &mut sides {
            results.wrong_blocks += side.take_wrong_blocks();
        }
        results.figures.push(shm_figure(&measured, COPIED_OUT)?.with_goal(Goal::RatioAtLeast(SHM_GOAL)));
        results.figures.push(shm_figure(&measured, READ_IN_PLACE)?);
        results.shm.extend(measured);
    }
    Ok(())
}

/// Returns a figure that compares the get rate of the system named `side` with that of `memcpy`. `measured` has the
/// results of one block size.
fn shm_figure(measured: &[TransferResult], side: &str) -> anyhow::Result<Figure> {
    let memcpy = find_result(measured, "memcpy", TransferDirection::Get)?;
    let ours = find_result(measured, side, TransferDirection::Get)?;
    let name = format!("shm, get {side}, {} KiB", ours.block_bytes >> 10);
    Ok(Figure::new(name, "GB/s", ours.gb_per_s).with_peer("memcpy", memcpy.gb_per_s))
}

/// Measures what certificates cost a get through shared memory, for each block size.
async fn measure_tls(args: &FabricArgs, results: &mut FabricResults) -> anyhow::Result<()> {
    let plain_cluster = start_node().await?;
    let mut node = TlsNode::new(node_options())?;
    node.launch(TIMEOUT).await?;
    let callers = [
        ("without TLS", connect_shm(&plain_cluster).await?),
        ("with TLS", connect_shm_with_tls(&node).await?),
    ];

    for (index, plan) in args.plans()?.into_iter().enumerate() {
        // All block sizes share the nodes, so each set of blocks needs a seed of its own.
        let seed = 300 + 10 * index as u64;
        let stored = TestBlocks::new(seed, plan.stored_blocks, plan.block_bytes);
        let new = TestBlocks::new(seed + 1, plan.stored_blocks, plan.block_bytes);
        let mut sides: Vec<Box<dyn BlockTransport + '_>> =
            vec![Box::new(limits::Memcpy::new(stored.clone()))];
        for (name, caller) in &callers {
            let filled = HearthTransport::fill(
                name,
                caller.clone(),
                stored.clone(),
                new.clone(),
                BlockBuf::with_capacity,
            );
            sides.push(Box::new(filled.await?));
        }

        let measured = compare(&mut sides, &plan).await?;
        for side in &mut sides {
            results.wrong_blocks += side.take_wrong_blocks();
        }
        let gets = |side| find_result(&measured, side, TransferDirection::Get);
        let size = format!("{} KiB", plan.block_bytes >> 10);
        let with_tls = gets("with TLS")?;
        let rate = Figure::new(format!("shm with TLS, get, {size}"), "GB/s", with_tls.gb_per_s);
        results.figures.push(rate.with_peer("without TLS", gets("without TLS")?.gb_per_s));
        let name = format!("shm with TLS, get for its CPU time, {size}");
        let efficiency = Figure::new(name, "GB per CPU second", with_tls.gb_per_cpu_s);
        let efficiency = efficiency.with_peer("memcpy", gets("memcpy")?.gb_per_cpu_s);
        results.figures.push(efficiency.with_goal(Goal::RatioAtLeast(TLS_GOAL)));
        results.shm.extend(measured);
    }
    Ok(())
}

/// Connects to the socket of a node with TLS, as an engine.
async fn connect_shm_with_tls(node: &TlsNode) -> anyhow::Result<NodeConnection> {
    let options = ConnectionOptions { tls: Some(node.tls(TlsNode::ENGINE)?), ..ConnectionOptions::default() };
    let socket = socket_path(&node.socket_dir(), &node.data_address());
    let connection = Connection::shm(&socket, options, Instant::now() + TIMEOUT).await?;
    connection.wait_for_shared_memory().await;
    let process_id = node.process.process_id().context("the node has ended")?;
    Ok(NodeConnection { connection, process_id })
}

/// Compares gets and puts through TCP with a bare stream, for each block size.
async fn measure_tcp(
    args: &FabricArgs,
    cluster: &TestCluster,
    results: &mut FabricResults,
) -> anyhow::Result<()> {
    let tcp = connect_tcp(cluster).await?;
    let peer = tcp_peer::TcpPeer::start(WORKING_SET_BYTES)?;

    for (index, plan) in args.plans()?.into_iter().enumerate() {
        // All block sizes share the node, so each set of blocks needs a seed of its own.
        let seed = 200 + 10 * index as u64;
        let stored = TestBlocks::new(seed, plan.stored_blocks, plan.block_bytes);
        let new = TestBlocks::new(seed + 1, plan.new_blocks, plan.block_bytes);

        let by_tcp =
            HearthTransport::fill(TCP, tcp.clone(), stored.clone(), new, BlockBuf::with_capacity).await?;
        let bare = limits::BareTcpStream::new(&peer, stored)?;
        let mut sides: Vec<Box<dyn BlockTransport + '_>> = vec![Box::new(bare), Box::new(by_tcp)];

        let measured = compare(&mut sides, &plan).await?;
        for side in &mut sides {
            results.wrong_blocks += side.take_wrong_blocks();
        }
        for direction in [TransferDirection::Get, TransferDirection::Put] {
            results.figures.extend(tcp_figures(&measured, direction)?);
        }
        results.tcp.extend(measured);
    }
    Ok(())
}

/// Returns the figures that compare Hearth over TCP with the bare stream in one direction: the rate, the
/// bytes per processor second, and the latency of single blocks.
///
/// `measured` has the results of one block size.
fn tcp_figures(measured: &[TransferResult], direction: TransferDirection) -> anyhow::Result<Vec<Figure>> {
    let by_tcp = find_result(measured, TCP, direction)?;
    let bare = find_result(measured, BARE_STREAM, direction)?;
    let verb = match direction {
        TransferDirection::Get => "get",
        TransferDirection::Put => "put",
    };
    let size = format!("{} KiB", by_tcp.block_bytes >> 10);

    let mut rate = Figure::new(format!("tcp, {verb}, {size}"), "GB/s", by_tcp.gb_per_s)
        .with_peer(BARE_STREAM, tcp_limit_gb_per_s(measured)?);
    if by_tcp.block_bytes >= TCP_SEGMENT_BYTES_MIN {
        rate = rate.with_goal(Goal::RatioAtLeast(TCP_SEGMENT_GOAL));
    } else if by_tcp.block_bytes >= TCP_GOAL_BYTES_MIN {
        rate = rate.with_goal(Goal::RatioAtLeast(TCP_GOAL));
    }
    let mut figures = vec![rate];

    let unit = "GB per CPU second";
    let limit = Figure::new(format!("tcp, {verb}, limit, {size}"), unit, by_tcp.gb_per_cpu_s);
    figures.push(limit.with_peer(&bare.side, bare.gb_per_cpu_s));

    let p50 = Figure::new(format!("tcp, {verb} of one block, p50, {size}"), "us", by_tcp.single_p50_us);
    figures.push(p50.with_peer(&bare.side, bare.single_p50_us));
    let p99 = Figure::new(format!("tcp, {verb} of one block, p99, {size}"), "us", by_tcp.single_p99_us);
    figures.push(p99.with_peer(&bare.side, bare.single_p99_us));
    Ok(figures)
}

/// Returns the rate of the bare stream in its faster direction. `measured` has the results of one block size.
///
/// Loopback is equally fast in both directions. A lower rate in one of them shows only that the two processes of the bare
/// stream have waited for each other.
fn tcp_limit_gb_per_s(measured: &[TransferResult]) -> anyhow::Result<f64> {
    let gets = find_result(measured, BARE_STREAM, TransferDirection::Get)?;
    let puts = find_result(measured, BARE_STREAM, TransferDirection::Put)?;
    Ok(gets.gb_per_s.max(puts.gb_per_s))
}

/// Returns the result of one system in one direction. Fails unless there is exactly one.
fn find_result<'a>(
    measured: &'a [TransferResult],
    side: &str,
    direction: TransferDirection,
) -> anyhow::Result<&'a TransferResult> {
    let mut results = measured.iter().filter(|result| result.side == side && result.direction == direction);
    let first = results.next().with_context(|| format!("there is no result for {side}"))?;
    ensure!(results.next().is_none(), "there are two results for {side}");
    Ok(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn result(side: &str, direction: TransferDirection, gb_per_s: f64) -> TransferResult {
        TransferResult {
            side: side.to_owned(),
            direction,
            block_bytes: 1 << 20,
            gb_per_s,
            gb_per_cpu_s: 1.0,
            server_cpu_s_per_gb: 1.0,
            single_p50_us: 1.0,
            single_p99_us: 1.0,
        }
    }

    #[test]
    fn a_bare_stream_with_slow_puts_does_not_lower_the_goal_for_puts() {
        let measured = [
            result(BARE_STREAM, TransferDirection::Get, 4.0),
            result(BARE_STREAM, TransferDirection::Put, 1.0),
            result(TCP, TransferDirection::Put, 2.0),
        ];

        let figures = tcp_figures(&measured, TransferDirection::Put).expect("all results are there");

        let rate = &figures[0];
        assert_eq!(rate.ratio, Some(0.5));
    }
}
