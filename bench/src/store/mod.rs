//! `store`: one node's NVMe tier, compared with fio.

mod blocks;
mod device;
pub(crate) mod recovery;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::ensure;
use clap::Args;
use hearth_workload::{Figure, Goal};

use self::device::fio::Fio;
use self::device::{DeviceCase, DeviceOperation};
use crate::measure::{TransferSample, median_pair};
use crate::{ReportArgs, Verdict, temporary_folder};

/// Goal for gets, as a share of fio's read rate.
const GET_GOAL: f64 = 0.95;
/// Goal for durable puts, as a share of fio's write rate.
const PUT_GOAL: f64 = 0.9;
/// Minimum value of `--size`.
const SIZE_MIN: u64 = 1 << 30;
/// Duration of a round. Rounds are short, so that the disk's speed changes little between those of Hearth and fio.
const ROUND_TIME: Duration = Duration::from_millis(500);
/// Duration of a round with `--quick`, which must end within a minute.
const QUICK_ROUND_TIME: Duration = Duration::from_millis(300);

#[derive(Args, Debug)]
pub(crate) struct StoreArgs {
    /// Directory for temporary data on the measured disk [default: the system's].
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Maximum disk usage of Hearth and fio together; at most 1GiB with --quick.
    #[arg(long, default_value = "4GiB", value_parser = hearth_text::size::parse_bytes, value_name = "SIZE")]
    size: u64,
    /// Block size; can be repeated.
    #[arg(long, default_values = ["64KiB", "256KiB", "1MiB", "10MiB", "32MiB"], value_parser = hearth_text::size::parse_bytes, value_name = "SIZE")]
    block_bytes: Vec<u64>,
    /// Transfers in flight; can be repeated [default: powers of 2 from 1 to 32].
    #[arg(long, value_name = "N")]
    depth: Vec<usize>,
    /// Rounds for each system [default: 9, with --quick 3].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=99))]
    rounds: Option<u64>,
    #[command(flatten)]
    report: ReportArgs,
}

/// Runs the benchmark. Returns `Failed` if a block was wrong or, with `--check`, a goal was missed.
pub(crate) async fn run(args: StoreArgs) -> anyhow::Result<Verdict> {
    ensure!(args.size >= SIZE_MIN, "--size must be at least 1GiB");
    let dir = temporary_folder(args.dir.as_deref())?;
    let fio = Fio::find().await;
    if let Err(why) = &fio {
        eprintln!("device: {why}");
    }
    let plan = args.device_plan(dir.path())?;
    let measured = device::measure(&plan, fio.as_ref().ok()).await?;

    let mut figures = vec![Figure::new("blocks compared byte by byte", "blocks", measured.compared as f64)];
    figures.extend(measured.cases.iter().flat_map(|case| case_figures(case, &fio)));
    args.report.conclude(figures, measured.wrong, Some(detail(&measured.cases)))
}

impl StoreArgs {
    /// Returns the disk space that the benchmark may use: `--size`, which `--quick` limits to [`SIZE_MIN`].
    fn size(&self) -> u64 {
        if self.report.quick { self.size.min(SIZE_MIN) } else { self.size }
    }

    /// Returns the plan that the options select, with its files in `dir`. With `--quick`, the plan has fewer and shorter
    /// rounds, and only the first and the last block size.
    fn device_plan(&self, dir: &Path) -> anyhow::Result<device::DevicePlan> {
        let quick = self.report.quick;
        let default_depths = if quick { vec![16] } else { vec![1, 2, 4, 8, 16, 32] };
        let default_rounds = if quick { 3 } else { 9 };

        let mut block_bytes = Vec::new();
        for bytes in &self.block_bytes {
            block_bytes.push(usize::try_from(*bytes)?);
        }
        if quick && block_bytes.len() > 2 {
            // The smallest size needs the most calls, and the largest one the most memory per transfer.
            block_bytes = vec![block_bytes[0], block_bytes[block_bytes.len() - 1]];
        }

        Ok(device::DevicePlan {
            dir: dir.to_owned(),
            // One half for the slab, the other one for fio's file.
            file_bytes: self.size() / 2,
            block_bytes,
            depths: if self.depth.is_empty() { default_depths } else { self.depth.clone() },
            rounds: self.rounds.unwrap_or(default_rounds) as usize,
            round_time: if quick { QUICK_ROUND_TIME } else { ROUND_TIME },
            put_bytes: if quick { 128 << 20 } else { 512 << 20 },
        })
    }
}

/// Returns one case's results: throughput with its goal, and CPU time.
fn case_figures(case: &DeviceCase, fio: &Result<Fio, String>) -> Vec<Figure> {
    let goal = match case.operation {
        DeviceOperation::Get => GET_GOAL,
        DeviceOperation::Put | DeviceOperation::Stream => PUT_GOAL,
    };
    let speed = compare_with_fio(case.name(), "GB/s", TransferSample::gb_per_s, case, fio);
    let processor_name = format!("{}, processor time", case.name());
    let processor = compare_with_fio(processor_name, "s per GB", TransferSample::cpu_s_per_gb, case, fio);
    vec![speed.with_goal(Goal::RatioAtLeast(goal)), processor]
}

/// Returns Hearth's and fio's `rate` from the round with the median ratio between them. Without fio, returns the rate from
/// Hearth's first round.
fn compare_with_fio(
    name: String,
    unit: &str,
    rate: fn(&TransferSample) -> f64,
    case: &DeviceCase,
    fio: &Result<Fio, String>,
) -> Figure {
    let first_round = case.ours.first().map(rate);
    let fio = match fio {
        Ok(fio) => fio,
        Err(reason) => return Figure::new(name, unit, first_round).with_absent_peer("fio", reason),
    };
    match median_pair(&case.pairs(), rate) {
        Some((ours, fio_sample)) => {
            Figure::new(name, unit, rate(&ours)).with_peer(&fio.version, rate(&fio_sample))
        }
        None => Figure::new(name, unit, first_round),
    }
}

/// Returns the details of the report: the samples of every round, from which a reader can derive their variance.
fn detail(cases: &[DeviceCase]) -> serde_json::Value {
    let mut case_details = Vec::new();
    for case in cases {
        case_details.push(serde_json::json!({
            "cell": case.name(),
            "block_bytes": case.block_bytes,
            "fio_block_bytes": case.record_bytes,
            "ours_gb_per_s_and_cpu_s_per_gb": rates_and_costs(&case.ours),
            "fio_gb_per_s_and_cpu_s_per_gb": rates_and_costs(&case.fio),
        }));
    }
    serde_json::json!({ "cells": case_details })
}

/// Returns the GB per second and the processor seconds per GB of each sample.
fn rates_and_costs(samples: &[TransferSample]) -> Vec<[f64; 2]> {
    samples.iter().map(|sample| [sample.gb_per_s(), sample.cpu_s_per_gb()]).collect()
}

#[cfg(test)]
mod tests;
