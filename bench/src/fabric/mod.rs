//! `fabric`: lookups, gets and puts between a node and an engine, compared with physical limits.
//!
//! All systems transfer the same number of blocks, from one working set into reused buffers, and are interleaved within one
//! run.

mod compare;
mod gpu;
mod host;
mod transports;

use anyhow::ensure;
use clap::{Args, ValueEnum};
use hearth_proto::limits::{BLOCK_BYTES_MAX, CHAIN_BLOCKS_MAX};
use hearth_workload::Figure;
use serde_json::json;

use self::compare::TransferPlan;
use self::host::{HostPath, PathResult};
pub(crate) use self::transports::tcp_peer;
use crate::{ReportArgs, Verdict};

/// Size of the blocks that are read repeatedly. It exceeds the caches of most processors.
const WORKING_SET_BYTES: usize = 128 << 20;
/// The block sizes that `--quick` measures.
const QUICK_SIZES: [u64; 2] = [64 << 10, 1 << 20];
/// Goal for the rate of each path, as a share of its physical limit.
const RATE_GOAL: f64 = 0.8;

#[derive(Debug, Args)]
pub(crate) struct FabricArgs {
    /// Block size; can be repeated.
    #[arg(long, default_values = ["64KiB", "256KiB", "1MiB", "10MiB", "32MiB"], value_parser = hearth_text::size::parse_bytes, value_name = "SIZE")]
    block_bytes: Vec<u64>,
    /// Bytes in one get or put, like those of a long prompt.
    #[arg(long, default_value = "64MiB", value_parser = hearth_text::size::parse_bytes, value_name = "SIZE")]
    batch_bytes: u64,
    /// Rounds for each system.
    #[arg(long, default_value_t = 9, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Part to measure; can be repeated.
    #[arg(long, value_enum, default_values = ["shm", "tcp", "tls"])]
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
    /// TCP, compared with a bare stream.
    Tcp,
    /// Both with TLS, compared with `memcpy` and a bare TLS stream.
    Tls,
    /// Every path to and from a GPU, compared with `cudaMemcpy`, a bare RDMA write and copies by the CPU.
    Gpu,
}

/// Results of the parts that were measured.
#[derive(Default)]
struct FabricResults {
    figures: Vec<Figure>,
    wrong_blocks: u64,
    paths: Vec<PathResult>,
}

/// Measures the selected parts. Returns `Failed` if a block was wrong or, with `--check`, a goal was missed.
pub(crate) async fn run(args: FabricArgs) -> anyhow::Result<Verdict> {
    let mut results = FabricResults::default();
    let paths = args.host_paths();
    if !paths.is_empty() {
        host::measure(&paths, &args.plans()?, &mut results).await?;
    }
    if args.part.contains(&FabricPart::Gpu) {
        gpu::measure(&args.gpu, args.rounds(), &mut results).await?;
    }
    args.report.conclude(results.figures, results.wrong_blocks, Some(json!({ "paths": results.paths })))
}

impl FabricArgs {
    fn rounds(&self) -> usize {
        usize::from(if self.report.quick { self.rounds.min(3) } else { self.rounds })
    }

    fn host_paths(&self) -> Vec<HostPath> {
        let part_of = |path| match path {
            HostPath::Shm => FabricPart::Shm,
            HostPath::Tcp => FabricPart::Tcp,
            HostPath::ShmWithTls | HostPath::TcpWithTls => FabricPart::Tls,
        };
        HostPath::ALL.into_iter().filter(|path| self.part.contains(&part_of(*path))).collect()
    }

    /// Returns a plan for each block size of `--block-bytes`, or with `--quick` for each of [`QUICK_SIZES`].
    fn plans(&self) -> anyhow::Result<Vec<TransferPlan>> {
        let batch_bytes = usize::try_from(self.batch_bytes)?;
        ensure!(
            batch_bytes <= WORKING_SET_BYTES,
            "--batch-bytes must be at most {}MiB",
            WORKING_SET_BYTES >> 20
        );
        let sizes = if self.report.quick { &QUICK_SIZES[..] } else { &self.block_bytes };

        let mut plans = Vec::new();
        for &block_bytes in sizes {
            let block_bytes = usize::try_from(block_bytes)?;
            ensure!(
                (1..=BLOCK_BYTES_MAX).contains(&block_bytes),
                "--block-bytes must be between 1 and {}MiB",
                BLOCK_BYTES_MAX >> 20
            );
            let batch_blocks = (batch_bytes / block_bytes).clamp(1, CHAIN_BLOCKS_MAX);
            let fitting_blocks = (WORKING_SET_BYTES / block_bytes).min(CHAIN_BLOCKS_MAX);
            plans.push(TransferPlan {
                batch_blocks,
                rounds: self.rounds(),
                stored_batches: fitting_blocks / batch_blocks,
                single_transfers: fitting_blocks.min(100),
                block_bytes,
            });
        }
        Ok(plans)
    }
}
