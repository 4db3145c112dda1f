//! `serve`: real vLLM engines with single prompts, with and without Hearth. `bench/agents` measures whole sessions.

mod engines;
mod sharing;

use std::path::PathBuf;

use clap::{Args, ValueEnum};

use self::engines::EngineOptions;
use crate::ReportArgs;

#[derive(Debug, Args)]
pub(crate) struct ServeArgs {
    /// The program `vllm`, in an environment with the package hearth-kv.
    #[arg(long, default_value = "vllm", value_name = "PROGRAM")]
    vllm: PathBuf,
    /// The model. The default is a small one with made-up weights.
    #[arg(long, value_name = "NAME")]
    model: Option<String>,
    /// Further option of `vllm serve`, such as `--tensor-parallel-size=2`; can be repeated.
    #[arg(long, allow_hyphen_values = true, value_name = "OPTION")]
    engine_option: Vec<String>,
    /// Part to measure; can be repeated.
    #[arg(long, value_enum, default_values = ["shared", "throttled", "prefetch"])]
    part: Vec<ServePart>,
    #[command(flatten)]
    report: ReportArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ServePart {
    /// Four engines that receive the same new prompt at once.
    Shared,
    /// A store at 1% of its speed, compared with no store.
    Throttled,
    /// A session that continues after a tool call, with and without prefetch from disk.
    Prefetch,
}

/// Runs the benchmark. Returns false if a request failed or, with `--check`, a goal was missed.
pub(crate) async fn run(mut args: ServeArgs) -> anyhow::Result<bool> {
    if args.report.quick {
        args.part.truncate(1);
    }
    let options = EngineOptions::new(args.vllm, args.model, args.engine_option)?;
    let mut figures = Vec::new();
    for part in &args.part {
        figures.extend(match part {
            ServePart::Shared => sharing::measure_shared_prompt(&options).await?,
            ServePart::Throttled => sharing::measure_throttled_store(&options).await?,
            ServePart::Prefetch => sharing::measure_prefetch(&options).await?,
        });
    }
    args.report.conclude(figures, 0, None)
}
