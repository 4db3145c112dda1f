//! `policy`: hit rate of the store's eviction policy on traces, compared with LRU and an infinite cache.
//!
//! The benchmark simulates one tier without bytes and threads. The policy of Hearth is the code of the store
//! itself.

mod cache;
mod hearth;
mod hints;
mod lru;
#[cfg(test)]
mod shares;
pub(crate) mod trace;

use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use hearth_workload::{Figure, Goal};

use crate::measure::workloads::{SEGMENT_TOKENS, WorkloadArgs};
use crate::{ReportArgs, Verdict};
use cache::{bound_percent, hit_percent, segment_hit_percent};
use hearth::{AgentHints, HearthPolicy};
use lru::Lru;
use trace::BlockTrace;

/// Sizes of the cache, in percent of the different blocks of the trace.
const SIZES_PERCENT: [usize; 5] = [2, 5, 10, 20, 40];
const LRU: &str = "LRU";
/// Goal for the hit rate on traces: maximum points below LRU.
const LOSS_MAX: f64 = 0.2;
/// Goal for the hit rate with segments: maximum points below that with single blocks.
const SEGMENT_LOSS_MAX: f64 = 0.3;
/// Number of generated sessions if there is no trace.
const GENERATED_SESSIONS: usize = 200;
/// Number of generated sessions with `--quick`.
const QUICK_GENERATED_SESSIONS: usize = 40;
/// Maximum number of sessions of a trace with `--quick`.
const QUICK_TRACE_SESSIONS_MAX: usize = 60;

#[derive(Debug, Args)]
pub(crate) struct PolicyArgs {
    #[command(flatten)]
    workload: WorkloadArgs,
    /// Seconds between the starts of sessions, for traces that do not record them; can be repeated. With 0,
    /// all sessions start together. Without `--hints`, a last run starts each session when the one before it has ended.
    #[arg(long, default_values_t = [0.0, 60.0], value_name = "SECONDS")]
    session_interval_s: Vec<f64>,
    /// Measures only the effect of each hint that agents can give, with three cache sizes.
    #[arg(long)]
    hints: bool,
    #[command(flatten)]
    report: ReportArgs,
}

/// Simulates every trace. Returns `Failed` if a goal was missed and `--check` is set.
pub(crate) async fn run(args: PolicyArgs) -> anyhow::Result<Verdict> {
    // The computation takes seconds. On a thread of the runtime it would delay the handling of signals.
    tokio::task::spawn_blocking(move || simulate(&args)).await?
}

/// Computes the hit rates of every trace, or with `--hints` the effects of the hints, and reports them.
fn simulate(args: &PolicyArgs) -> anyhow::Result<Verdict> {
    let mut figures = Vec::new();
    for (name, trace) in traces(args)? {
        ensure!(!trace.requests.is_empty(), "the trace {name} has no requests");
        eprintln!("{name}: {} requests, {} blocks", trace.requests.len(), trace.block_count());
        if args.hints {
            figures.extend(hints::figures(&name, &trace));
        } else {
            figures.extend(hit_rates(&name, &trace));
        }
    }
    args.report.conclude(figures, 0, None)
}

/// Returns the traces to simulate, each with its name for the report.
///
/// A workload that records when its sessions start becomes one trace. Any other workload becomes one trace for each
/// `--session-interval-s` and, without `--hints`, another in which the sessions run one at a time.
fn traces(args: &PolicyArgs) -> anyhow::Result<Vec<(String, BlockTrace)>> {
    let seed = 1;
    let workloads = if args.report.quick {
        args.workload.load(Some(QUICK_TRACE_SESSIONS_MAX), QUICK_GENERATED_SESSIONS, seed)?
    } else {
        args.workload.load(None, GENERATED_SESSIONS, seed)?
    };

    let mut traces = Vec::new();
    for workload in &workloads {
        let has_start_times = workload.sessions.iter().all(|session| session.start.is_some());
        if has_start_times {
            traces.push((workload.name.clone(), BlockTrace::new(workload, None)));
            continue;
        }
        for &interval_s in &args.session_interval_s {
            let interval = Duration::try_from_secs_f64(interval_s).context("--session-interval-s")?;
            let name = if interval_s == 0.0 {
                format!("{}, all sessions at once", workload.name)
            } else {
                format!("{}, a session every {interval_s} s", workload.name)
            };
            traces.push((name, BlockTrace::new(workload, Some(interval))));
        }
        if !args.hints {
            let name = format!("{}, one session at a time", workload.name);
            traces.push((name, BlockTrace::new(workload, None)));
        }
    }
    Ok(traces)
}

/// Returns the figures of the store's policy without hints: for each cache size, its hit rate compared with LRU and with
/// an infinite cache. If the blocks of the trace are shorter than a segment, a further figure shows how much storing only
/// whole segments lowers the rate.
fn hit_rates(name: &str, trace: &BlockTrace) -> Vec<Figure> {
    let infinite_rate = bound_percent(trace);
    let mut figures = Vec::new();
    for size_percent in SIZES_PERCENT {
        let capacity = (trace.block_count() * size_percent / 100).max(1);
        let rate = hit_percent(trace, &mut HearthPolicy::new(trace, capacity, AgentHints::default()));
        let lru_rate = hit_percent(trace, &mut Lru::new(trace.parents.len(), capacity));
        let figure = Figure::new(format!("{name}: hit rate, cache {size_percent}%"), "%", rate);
        figures.push(figure.clone().with_peer(LRU, lru_rate).with_goal(Goal::WithinOfPeer(LOSS_MAX)));
        figures.push(figure.with_peer("infinite cache", infinite_rate));

        if trace.block_tokens < SEGMENT_TOKENS {
            let segment_blocks = (SEGMENT_TOKENS / trace.block_tokens) as usize;
            let mut cache = HearthPolicy::new(trace, capacity, AgentHints::default());
            let segment_rate = segment_hit_percent(trace, &mut cache, segment_blocks);
            let figure_name = format!("{name}: hit rate with segments, cache {size_percent}%");
            let figure = Figure::new(figure_name, "%", segment_rate).with_peer("single blocks", rate);
            figures.push(figure.with_goal(Goal::WithinOfPeer(SEGMENT_LOSS_MAX)));
        }
    }
    figures
}
