//! `router-simulation`: Hearth's router with a simulated fleet of engines, compared with round robin, least requests, sticky
//! sessions, prefix overlap, and SMG's and Dynamo's rules.
//!
//! The simulation has virtual time, no bytes and no threads. Hearth's router consists of the real queue, index,
//! placement, models and reservations. Engines, connections and the store are models with documented
//! parameters ([`hardware`]). All routers get the same requests on the same fleet. Independent of the router,
//! engines load stored blocks if this is faster than computing them.
//!
//! Simplifications: routers receive events immediately, writes use no bandwidth, responses leave no blocks for later prompts
//! because traces do not record them, and nothing fails.

mod arrivals;
mod cases;
mod figures;
mod fleet;
mod hardware;
mod notification;
mod routers;
mod summary;
mod sweep;

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use clap::Args;
use hearth_workload::sessions::Workload;

use crate::measure::workloads::WorkloadArgs;
use crate::{ReportArgs, Verdict};
use cases::{CaseOptions, SimulationCase, StorageSetup};
use hardware::Hardware;
use sweep::RateSweep;

/// Number of generated sessions if there is no trace.
const GENERATED_SESSIONS: usize = 400;
/// Number of generated sessions with `--quick`.
const QUICK_GENERATED_SESSIONS: usize = 40;
/// Maximum number of sessions of a trace with `--quick`.
const QUICK_TRACE_SESSIONS_MAX: usize = 60;
/// Tokens in the average prompts of a worker's concurrent sessions under memory pressure. They exceed its GPU memory.
const PRESSED_TOKENS: u64 = 950_000;

#[derive(Debug, Args)]
pub(crate) struct SimulationArgs {
    #[command(flatten)]
    workload: WorkloadArgs,
    /// Number of workers in the fleet.
    #[arg(long, default_value_t = 8, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1024))]
    workers: u16,
    /// Concurrent sessions for each worker, for traces that do not record when sessions start; can be
    /// repeated. Goals only apply to the first value.
    #[arg(long, default_values_t = [3, 1, 8], value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    sessions: Vec<u16>,
    /// Simulates only memory pressure, with this many tokens in the contexts of each worker's concurrent sessions; can be
    /// repeated. A GPU has space for 832,000.
    #[arg(long, value_name = "TOKENS", value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pressed_tokens: Vec<u64>,
    /// Measures the throughput and the time to the first token at five loads, and writes the chart as SVG.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["sessions", "pressed_tokens", "quick"])]
    sweep: Option<PathBuf>,
    /// Factor for the speed of traces that record when sessions start.
    #[arg(long, default_value_t = 1.0, value_name = "X")]
    speed: f64,
    /// Maximum seconds between a response and the session's next request.
    #[arg(long, default_value_t = 600.0, value_name = "SECONDS")]
    think_time_max_s: f64,
    /// Share of sessions that are tagged as urgent.
    #[arg(long, default_value_t = 0.2, value_name = "SHARE")]
    tagged_share: f64,
    /// Seed for the order of sessions, their tags, and the duration of steps.
    #[arg(long, default_value_t = 1, value_name = "NUMBER")]
    seed: u64,
    #[command(flatten)]
    report: ReportArgs,
}

/// Simulates every trace. Returns `Failed` if an invariant of the simulation was violated or, with `--check`, a
/// goal was missed.
pub(crate) async fn run(args: SimulationArgs) -> anyhow::Result<Verdict> {
    // The computation takes seconds. On a thread of the runtime it would delay the handling of signals.
    tokio::task::spawn_blocking(move || simulate(&args)).await?
}

/// Checks the ranges of the options, and runs either the sweep of loads or the comparison of routers.
fn simulate(args: &SimulationArgs) -> anyhow::Result<Verdict> {
    ensure!((0.01..=1_000.0).contains(&args.speed), "--speed must be a factor from 0.01 to 1000");
    ensure!((0.0..=86_400.0).contains(&args.think_time_max_s), "--think-time-max-s must be from 0 to 86400");
    ensure!((0.0..=1.0).contains(&args.tagged_share), "--tagged-share must be from 0 to 1");
    let options = CaseOptions {
        workers: usize::from(args.workers),
        hardware: Hardware::default(),
        think_time_max_s: args.think_time_max_s,
        speed: args.speed,
        tagged_share: args.tagged_share,
        seed: args.seed,
    };
    match &args.sweep {
        Some(chart_file) => run_sweep(args, &options, chart_file),
        None => run_cases(args, &options),
    }
}

/// Measures every workload at all loads, and writes the chart.
fn run_sweep(args: &SimulationArgs, options: &CaseOptions, chart_file: &Path) -> anyhow::Result<Verdict> {
    let mut sweep = RateSweep::default();
    for workload in &workloads(args)? {
        sweep.add(options, workload)?;
    }

    // The results are reported even if the chart cannot be written.
    let written = std::fs::write(chart_file, sweep.chart());
    let detail = serde_json::json!({ "model": figures::MODEL, "runs": sweep.runs });
    let verdict = args.report.conclude(sweep.figures, sweep.wrong, Some(detail));
    written.with_context(|| format!("cannot write {}", chart_file.display()))?;
    verdict
}

/// Compares the routers in all cases of every workload.
fn run_cases(args: &SimulationArgs, options: &CaseOptions) -> anyhow::Result<Verdict> {
    let mut figures = Vec::new();
    let mut cases = Vec::new();
    for workload in workloads(args)? {
        let results = compare(args, options, &workload)?;
        figures.extend(figures::case_figures(&results, options.workers));
        cases.extend(results);
    }

    let wrong = cases.iter().flat_map(|case| &case.results).map(|result| result.wrong).sum();
    let detail = serde_json::json!({
        "model": figures::MODEL,
        "workers": args.workers,
        "think_time_max_s": args.think_time_max_s,
        "tagged_share_of_sessions": args.tagged_share,
        "seed": args.seed,
        "cases": cases.iter().map(SimulationCase::to_json).collect::<Vec<_>>(),
    });
    args.report.conclude(figures, wrong, Some(detail))
}

/// Runs all cases of one workload, and returns them in the order that the report expects: the first load without and with a
/// store, memory pressure, the other loads, and the limited cache. With `--pressed-tokens`, runs only memory pressure.
fn compare(
    args: &SimulationArgs,
    options: &CaseOptions,
    workload: &Workload,
) -> anyhow::Result<Vec<SimulationCase>> {
    let mut cases = Vec::new();
    if !args.pressed_tokens.is_empty() {
        for &tokens in &args.pressed_tokens {
            let sessions = count_sessions(workload, tokens);
            cases.push(options.compare(workload, sessions, StorageSetup::MemoryPressure)?);
        }
        return Ok(cases);
    }

    let has_start_times = workload.sessions.iter().all(|session| session.start.is_some());
    // A workload with recorded times has only one load.
    let load_count = if has_start_times || args.report.quick { 1 } else { args.sessions.len() };
    for &sessions in &args.sessions[..load_count] {
        for storage in [StorageSetup::HostOnly, StorageSetup::SharedStore] {
            cases.push(options.compare(workload, usize::from(sessions), storage)?);
        }
    }

    let pressed_sessions = count_sessions(workload, PRESSED_TOKENS);
    let pressed_case = options.compare(workload, pressed_sessions, StorageSetup::MemoryPressure)?;
    // This case follows the two of the first load.
    cases.insert(2, pressed_case);

    // `--quick` omits the limited cache: with so few sessions, the running ones alone would exceed it.
    if !has_start_times
        && !args.report.quick
        && let Some(storage) = options.limited_cache(workload)
    {
        cases.push(options.compare(workload, usize::from(args.sessions[0]), storage)?);
    }
    Ok(cases)
}

/// Returns how many concurrent sessions of `workload` have `tokens` in their prompts together, if each prompt has the
/// average length.
fn count_sessions(workload: &Workload, tokens: u64) -> usize {
    let requests = workload.sessions.iter().flat_map(|session| &session.requests);
    let prompt_tokens: u64 = requests.map(|request| request.input_tokens).sum();
    (tokens * workload.request_count() as u64).div_ceil(prompt_tokens.max(1)) as usize
}

fn workloads(args: &SimulationArgs) -> anyhow::Result<Vec<Workload>> {
    if args.report.quick {
        args.workload.load(Some(QUICK_TRACE_SESSIONS_MAX), QUICK_GENERATED_SESSIONS, args.seed)
    } else {
        args.workload.load(None, GENERATED_SESSIONS, args.seed)
    }
}
