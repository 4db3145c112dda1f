//! `fabric`: transfers of blocks between a node and an engine, compared with physical limits and with Redis.
//!
//! The limit of shared memory is `memcpy` in one process. The limit of TCP is a bare stream between two
//! processes. All systems transfer the same blocks, from one working set into reused buffers, and take turns
//! within one run.

mod compare;
mod gpu;
mod transports;

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::{Args, ValueEnum};
use hearth_fabric::{BlockBuf, Connection, ConnectionOptions, default_socket_dir, socket_path};
use hearth_proto::limits::CHAIN_BLOCKS_MAX;
use hearth_tests::{ClusterOptions, NodeOptions, TestCluster};
use hearth_workload::{Figure, Goal};
use serde_json::json;

use self::compare::{TransferDirection, TransferPlan, TransferResult, compare};
use self::transports::hearth::HearthTransport;
pub(crate) use self::transports::tcp_peer;
use self::transports::{BlockTransport, TestBlocks, limits, redis};
use crate::ReportArgs;

/// Size of the blocks that are read repeatedly. It exceeds the caches of the processor.
const WORKING_SET_BYTES: usize = 128 << 20;
/// Size of the blocks that are put in one round.
const PUT_SET_BYTES: usize = 64 << 20;
/// The block sizes that `--quick` measures.
const QUICK_SIZES: [u64; 2] = [256 << 10, 1 << 20];
/// Names of Hearth's transports in comparisons with other systems.
const TCP: &str = "Hearth, TCP";
const SHM: &str = "Hearth, shared memory";
const TIMEOUT: Duration = Duration::from_secs(20);
/// Goal for gets through shared memory, as a share of the rate of `memcpy`.
const SHM_GOAL: f64 = 0.8;
/// Goal for TCP, as a share of the rate of a bare stream, and the smallest block size that it applies to.
const TCP_GOAL: f64 = 0.8;
/// The goal for segments of this size and more.
const TCP_SEGMENT_GOAL: (usize, f64) = (10 << 20, 0.9);
const TCP_GOAL_BYTES: usize = 256 << 10;
/// Goal for the bytes that TCP transfers per CPU second, as a multiple of Redis.
const CPU_GOAL: f64 = 2.0;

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
    /// TCP, compared with a bare stream and Redis.
    Tcp,
    /// Every path to and from a GPU, compared with `cudaMemcpy`, a bare RDMA write and copies by the CPU.
    Gpu,
}

/// Results of the parts that were measured.
#[derive(Default)]
struct FabricResults {
    figures: Vec<Figure>,
    wrong: u64,
    shm: Vec<TransferResult>,
    tcp: Vec<TransferResult>,
}

/// Measures the selected parts. Returns false if a block was wrong or, with `--check`, a goal was missed.
pub(crate) async fn run(args: FabricArgs) -> anyhow::Result<bool> {
    let mut results = FabricResults::default();
    if args.part.contains(&FabricPart::Shm) {
        measure_shm(&args, &start_node().await?, &mut results).await?;
    }
    if args.part.contains(&FabricPart::Tcp) {
        measure_tcp(&args, &start_node().await?, &mut results).await?;
    }
    if args.part.contains(&FabricPart::Gpu) {
        let (figures, wrong) = gpu::measure(&args.gpu, args.rounds()).await?;
        results.figures.extend(figures);
        results.wrong += wrong;
    }
    args.report.conclude(
        results.figures,
        results.wrong,
        Some(json!({ "shm": results.shm, "tcp": results.tcp })),
    )
}

async fn start_node() -> anyhow::Result<TestCluster> {
    let node =
        NodeOptions { host_capacity: "1GiB".into(), nvme_capacity: "0".into(), ..NodeOptions::default() };
    TestCluster::start(ClusterOptions { nodes: 1, node, ..ClusterOptions::default() }).await
}

impl FabricArgs {
    fn rounds(&self) -> usize {
        if self.report.quick { self.rounds.min(3) } else { self.rounds }
    }

    fn plans(&self) -> anyhow::Result<Vec<TransferPlan>> {
        let plan = |block_bytes: &u64| {
            let block_bytes = usize::try_from(*block_bytes)?;
            let batch_blocks = (usize::try_from(self.batch_bytes)? / block_bytes).clamp(1, CHAIN_BLOCKS_MAX);
            let blocks = |bytes: usize| (bytes / block_bytes / batch_blocks).max(1) * batch_blocks;
            Ok(TransferPlan {
                batch_blocks,
                rounds: self.rounds(),
                stored_blocks: blocks(WORKING_SET_BYTES),
                new_blocks: blocks(PUT_SET_BYTES),
                single_gets: if self.report.quick { 100 } else { 400 },
                block_bytes,
            })
        };
        let quick = |block_bytes: &&u64| !self.report.quick || QUICK_SIZES.contains(block_bytes);
        self.block_bytes.iter().filter(quick).map(plan).collect()
    }
}

/// Connects to the node through shared memory. Also returns the process id of the node.
async fn connect_shm(cluster: &TestCluster) -> anyhow::Result<(Connection, u32)> {
    let node = &cluster.nodes[0];
    let dir = default_socket_dir().context("this user has no folder for sockets")?;
    let socket = socket_path(&dir, &format!("127.0.0.1:{}", node.data_port));
    let connection = Connection::shm(&socket, ConnectionOptions::default(), Instant::now() + TIMEOUT).await?;
    Ok((connection, node.process_id().context("the node has ended")?))
}

async fn measure_shm(
    args: &FabricArgs,
    cluster: &TestCluster,
    results: &mut FabricResults,
) -> anyhow::Result<()> {
    let shm_connection = connect_shm(cluster).await?;
    for (seed, plan) in (0..).zip(args.plans()?) {
        let len = plan.block_bytes;
        let blocks = |kind: u64| TestBlocks::new(100 + 10 * seed + kind, plan.stored_blocks, len);
        let copied = HearthTransport::fill(
            "copied out",
            shm_connection.clone(),
            blocks(0),
            blocks(1),
            BlockBuf::with_capacity,
        )
        .await?;
        let in_place =
            HearthTransport::fill("read in place", shm_connection.clone(), blocks(0), blocks(2), |_| {
                BlockBuf::in_place()
            })
            .await?;
        let mut sides: Vec<Box<dyn BlockTransport + '_>> =
            vec![Box::new(limits::Memcpy::new(blocks(3))), Box::new(copied), Box::new(in_place)];
        let measured = compare(&mut sides, &plan).await?;
        results.wrong += sides.iter_mut().map(|side| side.take_wrong_blocks()).sum::<u64>();
        let gets = |side: &str| find_result(&measured, side, TransferDirection::Get);
        let memcpy = gets("memcpy")?;
        for (side, goal) in [("copied out", Some(SHM_GOAL)), ("read in place", None)] {
            let ours = gets(side)?;
            let figure = Figure::new(format!("shm, get {side}, {} KiB", len >> 10), "GB/s", ours.gb_per_s)
                .with_peer("memcpy", memcpy.gb_per_s);
            results.figures.push(match goal {
                Some(goal) => figure.with_goal(Goal::RatioAtLeast(goal)),
                None => figure,
            });
        }
        results.shm.extend(measured);
    }
    Ok(())
}

async fn measure_tcp(
    args: &FabricArgs,
    cluster: &TestCluster,
    results: &mut FabricResults,
) -> anyhow::Result<()> {
    let node = &cluster.nodes[0];
    let id = node.process_id().context("the node has ended")?;
    let address = format!("127.0.0.1:{}", node.data_port);
    let connection =
        Connection::tcp(&address, ConnectionOptions::default(), Instant::now() + TIMEOUT).await?;
    let shm = connect_shm(cluster).await?;
    let peer = tcp_peer::TcpPeer::start(WORKING_SET_BYTES)?;
    let redis = redis::RedisServer::start().map_err(|error| format!("{error:#}"));
    for (seed, plan) in (0..).zip(args.plans()?) {
        let len = plan.block_bytes;
        let stored = TestBlocks::new(200 + 10 * seed, plan.stored_blocks, len);
        let new = TestBlocks::new(201 + 10 * seed, plan.new_blocks, len);
        let buffer = BlockBuf::with_capacity;
        let ours =
            HearthTransport::fill(TCP, (connection.clone(), id), stored.clone(), new.clone(), buffer).await?;
        // The transport that a client on the host of the node uses by default.
        let others = TestBlocks::new(202 + 10 * seed, plan.new_blocks, len);
        let default = HearthTransport::fill(SHM, shm.clone(), stored.clone(), others, buffer).await?;
        let mut sides: Vec<Box<dyn BlockTransport + '_>> = vec![
            Box::new(limits::BareTcpStream::new(&peer, stored.clone())?),
            Box::new(ours),
            Box::new(default),
        ];
        if let Ok(server) = &redis {
            sides.push(Box::new(redis::RedisTransport::fill(server, stored, new)?));
        }
        let measured = compare(&mut sides, &plan).await?;
        results.wrong += sides.iter_mut().map(|side| side.take_wrong_blocks()).sum::<u64>();
        for direction in [TransferDirection::Get, TransferDirection::Put] {
            results.figures.extend(tcp_figures(&measured, direction, redis.as_ref().err())?);
        }
        results.tcp.extend(measured);
    }
    Ok(())
}

/// Returns the figures of TCP for one direction and one block size.
fn tcp_figures(
    measured: &[TransferResult],
    direction: TransferDirection,
    redis_error: Option<&String>,
) -> anyhow::Result<Vec<Figure>> {
    let ours = find_result(measured, TCP, direction)?;
    let by_memory = find_result(measured, SHM, direction)?;
    let bare = find_result(measured, "bare TCP stream", direction)?;
    let verb = if direction == TransferDirection::Get { "get" } else { "put" };
    let name = |what: &str| format!("tcp, {verb}{what}, {} KiB", ours.block_bytes >> 10);
    let rate = Figure::new(name(""), "GB/s", ours.gb_per_s).with_peer(&bare.side, bare.gb_per_s);
    let mut figures = vec![match ours.block_bytes >= TCP_GOAL_BYTES {
        true if ours.block_bytes >= TCP_SEGMENT_GOAL.0 => {
            rate.with_goal(Goal::RatioAtLeast(TCP_SEGMENT_GOAL.1))
        }
        true => rate.with_goal(Goal::RatioAtLeast(TCP_GOAL)),
        false => rate,
    }];
    let unit = "GB per CPU second";
    let cost = |what| Figure::new(name(what), unit, ours.gb_per_cpu_s);
    let redis =
        measured.iter().find(|result| result.direction == direction && result.side.starts_with("Redis"));
    if let Some(redis) = redis {
        let same_host = Figure::new(name(" through shared memory on one host"), unit, by_memory.gb_per_cpu_s);
        figures.push(
            cost("").with_peer(&redis.side, redis.gb_per_cpu_s).with_goal(Goal::RatioAtLeast(CPU_GOAL)),
        );
        figures.push(same_host.with_peer(&redis.side, redis.gb_per_cpu_s));
    }
    figures.extend(redis_error.map(|why| cost("").with_absent_peer("Redis", why)));
    figures.push(cost(", limit").with_peer(&bare.side, bare.gb_per_cpu_s));
    for (what, value) in [
        (" of one block, p50", (|result| result.single_p50_us) as fn(&TransferResult) -> f64),
        (" of one block, p99", |result| result.single_p99_us),
    ] {
        figures.push(Figure::new(name(what), "us", value(ours)).with_peer(&bare.side, value(bare)));
    }
    Ok(figures)
}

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
