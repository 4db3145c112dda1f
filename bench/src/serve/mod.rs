//! `serve`: real vLLM engines with the requests of agents, without a store, with LMCache and with Hearth.
//!
//! Each session sends a growing prompt, as agents do: after every answer a tool runs for some time, and its output is
//! appended. All sessions begin with the same instructions. The measured time ends with the first token of the answer.

mod agents;
mod engines;
pub(crate) mod gateways;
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
    /// The program `lmcache`. Without it, Hearth is not compared with LMCache.
    #[arg(long, value_name = "PROGRAM")]
    lmcache: Option<PathBuf>,
    /// The model. The default is a small one with made-up weights.
    #[arg(long, value_name = "NAME")]
    model: Option<String>,
    /// Further option of `vllm serve`, such as `--tensor-parallel-size=2`; can be repeated.
    #[arg(long, allow_hyphen_values = true, value_name = "OPTION")]
    engine_option: Vec<String>,
    /// Number of engines that serve the agents.
    #[arg(long, default_value_t = 2)]
    engines: usize,
    /// Part to measure; can be repeated.
    #[arg(long, value_enum, default_values = ["agents", "shared", "throttled", "prefetch"])]
    part: Vec<ServePart>,
    #[command(flatten)]
    agents: agents::AgentsArgs,
    #[command(flatten)]
    report: ReportArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ServePart {
    /// Sessions of agents, with round-robin and with KV-aware routing.
    Agents,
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
        args.agents.shorten();
        args.part = vec![ServePart::Agents];
    }
    let options = EngineOptions::new(args.vllm, args.lmcache, args.model, args.engine_option)?;
    let mut figures = Vec::new();
    for part in &args.part {
        figures.extend(match part {
            ServePart::Agents => agents::measure(&options, args.engines, &args.agents).await?,
            ServePart::Shared => sharing::measure_shared_prompt(&options).await?,
            ServePart::Throttled => sharing::measure_throttled_store(&options).await?,
            ServePart::Prefetch => sharing::measure_prefetch(&options).await?,
        });
    }
    args.report.conclude(figures, 0, None)
}
