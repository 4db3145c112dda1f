//! `policy`: hit rate of the store's eviction policy on traces, compared with LRU and an infinite cache.
//!
//! The benchmark simulates one tier without bytes and threads. The policy of Hearth is the code of the store
//! itself.

mod cache;
mod hearth;
mod hints;
mod lru;
pub(crate) mod trace;

use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use hearth_workload::{Figure, Goal};

use crate::ReportArgs;
use crate::measure::workloads::WorkloadArgs;
use cache::{bound_percent, hit_percent, segment_hit_percent};
use hearth::{AgentHints, HearthPolicy};
use lru::Lru;
use trace::BlockTrace;

/// Sizes of the cache, in percent of the different blocks of the trace.
const SIZES_PERCENT: [usize; 5] = [2, 5, 10, 20, 40];
const LRU: &str = "LRU";
/// Goal for the hit rate on traces: maximum points below LRU.
const LOSS_MAX: f64 = 0.2;
/// Length of the segments in which engine adapters store blocks.
const SEGMENT_TOKENS: u32 = 256;
/// Goal for the hit rate with segments: maximum points below that with single blocks.
const SEGMENT_LOSS_MAX: f64 = 0.3;
/// Number of generated sessions if there is no trace: normally, and with `--quick`.
const SESSIONS: (usize, usize) = (200, 40);
/// Maximum number of sessions of a trace with `--quick`.
const QUICK_SESSIONS: usize = 60;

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

/// Simulates every trace. Returns false if a goal was missed and `--check` is set.
pub(crate) async fn run(args: PolicyArgs) -> anyhow::Result<bool> {
    // The computation takes seconds. On a thread of the runtime it would delay the handling of signals.
    tokio::task::spawn_blocking(move || simulate(&args)).await?
}

fn simulate(args: &PolicyArgs) -> anyhow::Result<bool> {
    let mut figures = Vec::new();
    for (name, trace) in traces(args)? {
        ensure!(!trace.requests.is_empty(), "the trace {name} has no requests");
        eprintln!("{name}: {} requests, {} blocks", trace.requests.len(), trace.block_count());
        figures.extend(if args.hints { hints::figures(&name, &trace) } else { hit_rates(&name, &trace) });
    }
    args.report.conclude(figures, 0, None)
}

fn traces(args: &PolicyArgs) -> anyhow::Result<Vec<(String, BlockTrace)>> {
    let sessions_max = args.report.quick.then_some(QUICK_SESSIONS);
    let generated_sessions = if args.report.quick { SESSIONS.1 } else { SESSIONS.0 };
    let workloads = args.workload.load(sessions_max, generated_sessions, 1)?;
    let mut traces = Vec::new();
    for workload in &workloads {
        if workload.sessions.iter().all(|session| session.start.is_some()) {
            traces.push((workload.name.clone(), BlockTrace::new(workload, None)));
            continue;
        }
        let mut add = |how: &str, session_interval| {
            traces.push((format!("{}, {how}", workload.name), BlockTrace::new(workload, session_interval)));
        };
        for &session_interval_s in &args.session_interval_s {
            let session_interval =
                Duration::try_from_secs_f64(session_interval_s).context("--session-interval-s")?;
            match session_interval_s {
                0.0 => add("all sessions at once", Some(session_interval)),
                seconds => add(&format!("a session every {seconds} s"), Some(session_interval)),
            }
        }
        if !args.hints {
            add("one session at a time", None);
        }
    }
    Ok(traces)
}

/// Returns the hit rate without hints for each cache size, compared with LRU and with an infinite cache.
fn hit_rates(name: &str, trace: &BlockTrace) -> Vec<Figure> {
    let bound = bound_percent(trace);
    let mut figures = Vec::new();
    for percent in SIZES_PERCENT {
        let size = (trace.block_count() * percent / 100).max(1);
        let ours = hit_percent(trace, &mut HearthPolicy::new(trace, size, AgentHints::default()));
        let lru = hit_percent(trace, &mut Lru::new(trace.parents.len(), size));
        let figure = Figure::new(format!("{name}: hit rate, cache {percent}%"), "%", ours);
        figures.push(figure.clone().with_peer(LRU, lru).with_goal(Goal::WithinOfPeer(LOSS_MAX)));
        figures.push(figure.with_peer("infinite cache", bound));
        if trace.block_tokens < SEGMENT_TOKENS {
            let mut cache = HearthPolicy::new(trace, size, AgentHints::default());
            let rate = segment_hit_percent(trace, &mut cache, (SEGMENT_TOKENS / trace.block_tokens) as usize);
            let figure = Figure::new(format!("{name}: hit rate with segments, cache {percent}%"), "%", rate);
            figures.push(
                figure.with_peer("single blocks", ours).with_goal(Goal::WithinOfPeer(SEGMENT_LOSS_MAX)),
            );
        }
    }
    figures
}
