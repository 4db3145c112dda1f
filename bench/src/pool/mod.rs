//! `pool`: how well the nodes of a full cluster act as one cache.
//!
//! The hit rate of four nodes is compared with that of one node with the capacity that is available, in a simulation and on
//! real nodes. Real nodes behind limited links also show how reads spread over copies and avoid a slow node.
//!
//! | File | What |
//! |---|---|
//! | `sessions.rs` | the requests, generated or from a trace |
//! | `trace.rs` | recorded sessions as one list of requests in order of time |
//! | `plan.rs` | the scenarios: nodes, events, and the requests that are measured |
//! | `ideal.rs` | ideal caches, which determine the length of a run and serve as peers |
//! | `nodes.rs` | a scenario on real nodes |
//! | `comparison.rs` | the figures of one run, and the summary of several runs |
//! | `reads.rs` | the rates of reads behind limited links |
//! | `fair_shares.rs` | a test of the hit rate that fair shares cost |

mod comparison;
#[cfg(test)]
mod fair_shares;
mod ideal;
mod nodes;
mod plan;
mod reads;
mod sessions;
mod trace;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use hearth_workload::Figure;

use self::comparison::{NodeKind, PoolComparison, summarize_runs};
use self::plan::{NODE_COUNT, NodeSize, PoolScenario, RunShape, ScenarioPlan};
use self::sessions::PoolWorkload;
use crate::{ReportArgs, Verdict};

/// Runs per scenario without `--runs` and `--quick`.
const RUNS_DEFAULT: u16 = 5;

#[derive(Debug, Args)]
pub(crate) struct PoolArgs {
    /// What to measure [default: everything, which takes about an hour; with --quick, the simulation].
    #[arg(long, value_enum, value_delimiter = ',')]
    part: Vec<Part>,
    /// The scenarios of the parts `simulation` and `nodes` [default: all, with the three kinds of maintenance in one run;
    /// with --quick, one-writer, uneven-writers and even-writers].
    #[arg(long, value_enum, value_delimiter = ',')]
    scenario: Vec<PoolScenario>,
    /// Number of runs of each scenario, each with other generated sessions [default: 5; with --quick, 1].
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..))]
    runs: Option<u16>,
    /// Recorded sessions, uncompressed or xz [default: generated sessions].
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
    /// Seconds between the starts of sessions, for traces that do not record them. It determines only the order of requests.
    #[arg(long, default_value_t = 60, value_name = "SECONDS")]
    session_interval_s: u64,
    /// Number of sessions that fit on one node. It determines the size of the blocks.
    #[arg(long, default_value_t = 64, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..))]
    sessions_per_node: u16,
    /// Size of each node's disk, in extents of 128 MiB. Its memory has 128 MiB.
    #[arg(long, default_value_t = 1, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(1..))]
    disk_extents: u8,
    /// Seconds after which an ideal cache evicts an unused block. It determines the rate of requests; a run takes about five
    /// times as long.
    #[arg(long, default_value_t = 8, value_name = "SECONDS", value_parser = clap::value_parser!(u16).range(1..))]
    eviction_age_s: u16,
    /// How often the cache is filled in a run.
    #[arg(long, default_value_t = 3, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(3..=100))]
    turnovers: u16,
    /// Gives the sessions on real nodes blocks of three sizes, the largest eight times the smallest.
    #[arg(long, conflicts_with_all = ["trace", "real_reference"])]
    mixed_sizes: bool,
    /// Compares real nodes with a real single node, instead of a simulated one.
    #[arg(long)]
    real_reference: bool,
    #[command(flatten)]
    report: ReportArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Hit rates of simulated nodes.
    Simulation,
    /// Hit rates of real nodes, beside the prediction of the simulation.
    Nodes,
    /// Sixteen readers of one chain on eight nodes. This and the following part need root.
    PopularChain,
    /// Reads while one of three replicas is slow.
    SlowReplica,
}

/// Runs the selected parts. Returns `Failed` if a goal was missed and `--check` is set. A wrong byte is an error.
pub(crate) async fn run(args: PoolArgs) -> anyhow::Result<Verdict> {
    let mut figures = Vec::new();
    if args.is_selected(Part::Simulation) {
        figures.extend(args.measure_hit_rates(NodeKind::Simulated, NodeKind::Simulated).await?);
    }
    if args.is_selected(Part::Nodes) {
        let reference_kind = if args.real_reference { NodeKind::Real } else { NodeKind::Simulated };
        figures.extend(args.measure_hit_rates(NodeKind::Real, reference_kind).await?);
    }
    if args.is_selected(Part::PopularChain) {
        figures.extend(reads::measure_popular_chain().await?);
    }
    if args.is_selected(Part::SlowReplica) {
        figures.extend(reads::measure_slow_replica().await?);
    }
    args.report.conclude(figures, 0, None)
}

impl PoolArgs {
    /// Returns whether `part` is to be measured. Without `--part`, all parts are, or with `--quick` only the simulation.
    fn is_selected(&self, part: Part) -> bool {
        if self.part.is_empty() {
            return !self.report.quick || part == Part::Simulation;
        }
        self.part.contains(&part)
    }

    fn scenarios(&self) -> &[PoolScenario] {
        if !self.scenario.is_empty() {
            return &self.scenario;
        }
        if self.report.quick { PoolScenario::QUICK } else { PoolScenario::DEFAULT }
    }

    /// Runs each selected scenario on nodes of `kind`, once for each run's seed, and compares it with a single node of
    /// `reference_kind`. Returns each metric's mean over the runs, and the worst run for metrics with a goal.
    async fn measure_hit_rates(
        &self,
        kind: NodeKind,
        reference_kind: NodeKind,
    ) -> anyhow::Result<Vec<Figure>> {
        let default_run_count = if self.report.quick { 1 } else { RUNS_DEFAULT };
        let run_count = self.runs.unwrap_or(default_run_count);
        let shape = RunShape {
            eviction_age: Duration::from_secs(self.eviction_age_s.into()),
            turnovers: self.turnovers,
            has_mixed_sizes: self.mixed_sizes && kind == NodeKind::Real,
        };
        let sessions_per_node = usize::from(self.sessions_per_node);

        let mut runs = Vec::new();
        for seed in 1..=u64::from(run_count) {
            let workload = match &self.trace {
                Some(file) => PoolWorkload::read(file, Duration::from_secs(self.session_interval_s))?,
                None => PoolWorkload::generate(NODE_COUNT * sessions_per_node, self.turnovers, seed),
            };
            let size = NodeSize::new(self.disk_extents.into(), sessions_per_node * workload.session_blocks)?;

            let mut comparison = PoolComparison::new(kind, reference_kind);
            let mut figures = Vec::new();
            for &scenario in self.scenarios() {
                if kind == NodeKind::Simulated && scenario.has_write_budget() {
                    eprintln!("{}: skipped, because simulated nodes have no write budget", scenario.name());
                    continue;
                }
                let plan = ScenarioPlan::new(scenario, &workload, size, shape, seed)?;
                let started = Instant::now();
                let measured = comparison.measure(&plan).await?;
                eprintln!(
                    "run {seed} of {run_count}: {} requests in {:.0?}",
                    plan.scenario.requests.len(),
                    started.elapsed()
                );
                for figure in &measured {
                    print_progress(figure);
                }
                figures.extend(measured);
            }
            runs.push(figures);
        }
        Ok(summarize_runs(&runs))
    }
}

/// Prints one run's result to standard error, because the report has only the mean and the worst run.
fn print_progress(figure: &Figure) {
    let Some(ours) = figure.ours else { return };
    match (&figure.peer_name, figure.peer) {
        (Some(peer_name), Some(peer)) => eprintln!("  {}: {ours:.2} ({peer_name}: {peer:.2})", figure.name),
        _ => eprintln!("  {}: {ours:.2}", figure.name),
    }
}
