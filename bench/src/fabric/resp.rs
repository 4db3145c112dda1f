//! `resp`: the Redis protocol of a node, compared with redis-server. Both have the same client.

use anyhow::Context;
use clap::Args;
use hearth_tests::{ClusterOptions, NodeOptions, TestCluster};
use hearth_workload::{Figure, Goal};
use serde_json::json;

use super::compare::{TransferDirection, TransferPlan, TransferResult, compare};
use super::transports::redis::{RedisEndpoint, RedisServer, RedisTransport, used_memory};
use super::transports::{BlockTransport, TestBlocks};
use super::{PUT_SET_BYTES, WORKING_SET_BYTES, find_result};
use crate::ReportArgs;

const MEMORY: &str = "Hearth";
const WRITTEN: &str = "Hearth, also on NVMe";
/// Bytes of values in pipelined commands.
const PIPELINE_BYTES: usize = 8 << 20;

#[derive(Debug, Args)]
pub(crate) struct RespArgs {
    /// Size of a value; can be repeated.
    #[arg(long, default_values = ["64KiB", "256KiB", "1MiB"], value_parser = hearth_proto::size::parse, value_name = "SIZE")]
    value_bytes: Vec<u64>,
    /// Rounds for each system.
    #[arg(long, default_value_t = 9)]
    rounds: usize,
    #[command(flatten)]
    report: ReportArgs,
}

/// Measures all sizes. Returns false if a value was wrong or, with `--check`, a goal was missed.
pub(crate) async fn run(args: RespArgs) -> anyhow::Result<bool> {
    let server = RedisServer::start()?;
    let (memory, written) = (start_cluster("0").await?, start_cluster("2GiB").await?);
    let (mut figures, mut results, mut wrong) = (Vec::new(), Vec::new(), 0);
    for (seed, value_bytes) in (0..).zip(&args.value_bytes) {
        let len = usize::try_from(*value_bytes)?;
        let plan = TransferPlan {
            batch_blocks: (PIPELINE_BYTES / len).max(1),
            rounds: if args.report.quick { args.rounds.min(3) } else { args.rounds },
            stored_blocks: WORKING_SET_BYTES / len,
            new_blocks: PUT_SET_BYTES / len,
            single_gets: if args.report.quick { 100 } else { 400 },
            block_bytes: len,
        };
        let endpoints = [server.flush()?, endpoint(MEMORY, &memory)?, endpoint(WRITTEN, &written)?];
        let mut sides: Vec<Box<dyn BlockTransport + '_>> = Vec::new();
        let mut bytes_per_byte = Vec::new();
        for endpoint in endpoints {
            let (stored, new) = (
                TestBlocks::new(300 + 2 * seed, plan.stored_blocks, len),
                TestBlocks::new(301 + 2 * seed, plan.new_blocks, len),
            );
            let before = used_memory(&endpoint)?;
            sides.push(Box::new(RedisTransport::fill(endpoint.clone(), stored, new)?));
            let used = used_memory(&endpoint)?.saturating_sub(before);
            bytes_per_byte.push(used as f64 / (plan.stored_blocks * len) as f64);
        }
        let measured = compare(&mut sides, &plan).await?;
        wrong += sides.iter_mut().map(|side| side.take_wrong_blocks()).sum::<u64>();
        let redis = sides[0].name().to_owned();
        for direction in [TransferDirection::Get, TransferDirection::Put] {
            figures.extend(comparison_figures(&measured, &redis, direction)?);
        }
        figures.push(
            Figure::new(format!("memory per byte stored, {} KiB", len >> 10), "bytes", bytes_per_byte[1])
                .with_peer(&redis, bytes_per_byte[0]),
        );
        results.extend(measured);
    }
    args.report.conclude(figures, wrong, Some(json!({ "measured": results })))
}

async fn start_cluster(nvme_capacity: &str) -> anyhow::Result<TestCluster> {
    let node = NodeOptions {
        host_capacity: "1GiB".into(),
        nvme_capacity: nvme_capacity.into(),
        resp: true,
        ..NodeOptions::default()
    };
    TestCluster::start(ClusterOptions { nodes: 1, node, ..ClusterOptions::default() }).await
}

fn endpoint(name: &str, cluster: &TestCluster) -> anyhow::Result<RedisEndpoint> {
    let node = &cluster.nodes[0];
    Ok(RedisEndpoint {
        name: name.into(),
        process: node.process_id().context("the node has ended")?,
        port: node.resp_port,
    })
}

/// Returns the figures of Hearth beside those of Redis, for one direction and one size.
fn comparison_figures(
    measured: &[TransferResult],
    redis: &str,
    direction: TransferDirection,
) -> anyhow::Result<Vec<Figure>> {
    let peer = find_result(measured, redis, direction)?;
    let mut figures = Vec::new();
    for side in [MEMORY, WRITTEN] {
        let ours = find_result(measured, side, direction)?;
        let verb = if direction == TransferDirection::Get { "GET" } else { "SET" };
        let name =
            |what: &str| format!("{verb}{what}, {} KiB{}", ours.block_bytes >> 10, &side[MEMORY.len()..]);
        let figure = |what, unit, of: fn(&TransferResult) -> f64| {
            Figure::new(name(what), unit, of(ours)).with_peer(redis, of(peer))
        };
        figures.extend([
            figure("", "GB/s", |result| result.gb_per_s).with_goal(Goal::RatioAtLeast(1.0)),
            figure(", processor time of the server", "CPU s per GB", |result| result.server_cpu_s_per_gb),
            figure(" of one value, p50", "us", |result| result.single_p50_us),
            figure(" of one value, p99", "us", |result| result.single_p99_us),
        ]);
    }
    Ok(figures)
}
