//! `pool`: how well the nodes of a cluster act as one cache.
//!
//! The hit rate of a trace is compared with one node of the same total capacity, in a simulation and on real nodes. Real
//! nodes behind limited links also show how reads spread over copies and avoid a slow node.

mod nodes;
mod simulation;

use std::sync::Arc;
use std::time::Duration;

use clap::{Args, ValueEnum};
use hearth_workload::sessions::Workload;
use hearth_workload::{Figure, Goal};

use crate::ReportArgs;
use crate::measure::workloads::WorkloadArgs;
use crate::policy::trace::BlockTrace;

/// Goal for the hit rate: maximum points below that of one node.
const LOSS_POINTS_MAX: f64 = 1.0;
/// Tokens of a simulated block: a segment, as engine adapters store it.
const SEGMENT_TOKENS: u32 = 256;
/// Tokens of a block on real nodes. Longer blocks keep the number of calls low.
const NODE_BLOCK_TOKENS: u32 = 1_024;
/// Number of simulated sessions if there is no trace: normally, and with `--quick`.
const SESSIONS: (usize, usize) = (200, 30);

#[derive(Debug, Args)]
pub(crate) struct PoolArgs {
    /// What to measure [default: everything, which takes hours; with --quick, the simulation].
    #[arg(long, value_enum, value_delimiter = ',')]
    part: Vec<Part>,
    #[command(flatten)]
    workload: WorkloadArgs,
    /// Seconds between the starts of sessions, for traces that do not record them.
    #[arg(long, default_value_t = 60, value_name = "SECONDS")]
    session_interval_s: u64,
    /// Sizes of the cache, in percent of the different blocks of the trace.
    #[arg(long, default_values_t = [5, 10, 40], value_delimiter = ',', value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(1..=100))]
    cache_percent: Vec<u8>,
    /// Where the blocks are put [default: each of these].
    #[arg(long, value_enum, value_delimiter = ',')]
    writers: Vec<Writers>,
    /// Number of sessions that are replayed on real nodes.
    #[arg(long, default_value_t = 30, value_name = "COUNT")]
    sessions: usize,
    /// Number of simulated nodes, in multiples of six.
    #[arg(long, default_value_t = 1, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..))]
    scale: u16,
    #[command(flatten)]
    report: ReportArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Hit rates of simulated nodes.
    Simulation,
    /// Hit rates of real nodes. This and the following parts need root.
    Nodes,
    /// Sixteen readers of one chain on eight nodes.
    PopularChain,
    /// Reads while one of three replicas is slow.
    SlowReplica,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Writers {
    /// On one of six nodes.
    One,
    /// To 80% on two of six nodes.
    Two,
    /// Evenly.
    Even,
    /// Evenly, on nodes of the sizes 1:2:8.
    Sizes,
    /// On three of six nodes.
    Half,
}

/// The sizes of nodes, and their shares of the sessions.
#[derive(Clone, Debug)]
struct ClusterShape {
    writers: Writers,
    name: &'static str,
    sizes: Vec<usize>,
    /// The nodes of consecutive sessions; the list repeats.
    homes: Vec<usize>,
    /// Goal for the bytes moved per byte put.
    moved_max: Option<f64>,
}

/// Counts of blocks after a replay.
#[derive(Clone, Copy, Debug, Default)]
struct ReplayResult {
    requested_blocks: u64,
    /// Blocks that were stored, together with all blocks before them in their chain.
    hit_blocks: u64,
    put_blocks: u64,
    /// Blocks that were moved, or that overflowed to another node at their put.
    moved_blocks: u64,
}

/// Runs the selected parts. Returns false if a goal was missed and `--check` is set. A wrong byte is an error.
pub(crate) async fn run(args: PoolArgs) -> anyhow::Result<bool> {
    let is_selected = |part| {
        args.part.contains(&part) || args.part.is_empty() && !(args.report.quick && part != Part::Simulation)
    };
    let mut figures = Vec::new();
    if is_selected(Part::Simulation) {
        let sessions_max = args.report.quick.then_some(SESSIONS.1);
        for workload in args.workload.load(sessions_max, sessions_max.unwrap_or(SESSIONS.0), 1)? {
            figures.extend(args.compare(&args.trace(&workload, SEGMENT_TOKENS), Part::Simulation).await?);
        }
    }
    if is_selected(Part::Nodes) {
        for workload in args.workload.load(Some(args.sessions), args.sessions, 1)? {
            figures.extend(args.compare(&args.trace(&workload, NODE_BLOCK_TOKENS), Part::Nodes).await?);
        }
    }
    if is_selected(Part::PopularChain) {
        figures.extend(nodes::measure_popular_chain().await?);
    }
    if is_selected(Part::SlowReplica) {
        figures.extend(nodes::measure_slow_replica().await?);
    }
    args.report.conclude(figures, 0, None)
}

impl PoolArgs {
    fn trace(&self, workload: &Workload, block_tokens: u32) -> Arc<BlockTrace> {
        let mut trace = BlockTrace::new(workload, Some(Duration::from_secs(self.session_interval_s)));
        trace = trace.in_segments((block_tokens / trace.block_tokens).max(1));
        eprintln!("{}: {} requests, {} blocks", workload.name, trace.requests.len(), trace.block_count());
        Arc::new(trace)
    }

    /// Replays a trace with each size of the cache and each shape, on simulated or on real nodes.
    async fn compare(&self, trace: &Arc<BlockTrace>, part: Part) -> anyhow::Result<Vec<Figure>> {
        let (kind, scale) = if part == Part::Nodes { ("real", 1) } else { ("simulated", self.scale.into()) };
        let mut figures = Vec::new();
        for percent in &self.cache_percent {
            let capacity = (trace.block_count() * usize::from(*percent) / 100).max(1);
            let replay = async |shape: &ClusterShape, is_pooled| {
                if part == Part::Nodes {
                    return nodes::replay(trace, shape, capacity, is_pooled).await;
                }
                // On a thread of the runtime, the computation would delay the handling of signals.
                let (trace, shape) = (Arc::clone(trace), shape.clone());
                Ok(tokio::task::spawn_blocking(move || {
                    simulation::replay(&trace, &shape, capacity, is_pooled)
                })
                .await?)
            };
            let one_node = replay(&ClusterShape::one_node(), false).await?;
            for shape in ClusterShape::all(scale)
                .iter()
                .filter(|shape| self.writers.is_empty() || self.writers.contains(&shape.writers))
            {
                let name = format!("{} {kind} nodes, {}, cache {percent}%", shape.sizes.len(), shape.name);
                eprintln!("{name}");
                figures.extend(shape.figures(
                    &name,
                    replay(shape, true).await?,
                    replay(shape, false).await?,
                    one_node,
                ));
            }
        }
        Ok(figures)
    }
}

impl ClusterShape {
    fn one_node() -> Self {
        Self { writers: Writers::One, name: "one node", sizes: vec![6], homes: vec![0], moved_max: None }
    }

    /// The shapes for six nodes, each repeated `scale` times.
    fn all(scale: usize) -> Vec<Self> {
        let shape = |writers, name, sizes: [usize; 6], homes: &[usize], moved_max| Self {
            writers,
            name,
            sizes: sizes.repeat(scale),
            homes: homes.iter().flat_map(|home| (0..scale).map(move |group| 6 * group + home)).collect(),
            moved_max,
        };
        let even = [0, 1, 2, 3, 4, 5];
        vec![
            shape(Writers::One, "all writes on 1 of 6", [1; 6], &[0], Some(1.0)),
            shape(
                Writers::Two,
                "80% on 2 of 6",
                [1; 6],
                &[0, 1, 0, 1, 2, 0, 1, 0, 1, 3, 0, 1, 0, 1, 4, 0, 1, 0, 1, 5],
                None,
            ),
            shape(Writers::Even, "even writes", [1; 6], &even, Some(0.1)),
            shape(Writers::Sizes, "sizes 1:2:8", [1, 2, 8, 1, 2, 8], &even, None),
            shape(Writers::Half, "3 of 6 without engines", [1; 6], &[0, 1, 2], None),
        ]
    }

    /// The part of each node in a total capacity.
    fn divide(&self, capacity: usize) -> impl Iterator<Item = usize> {
        let total: usize = self.sizes.iter().sum();
        self.sizes.iter().map(move |size| (capacity * size / total).max(1))
    }

    fn home_of(&self, session: u32) -> usize {
        self.homes[session as usize % self.homes.len()]
    }

    fn figures(
        &self,
        name: &str,
        pooled: ReplayResult,
        separate: ReplayResult,
        one_node: ReplayResult,
    ) -> [Figure; 3] {
        let hit_rate = Figure::new(format!("{name}: hit rate"), "%", pooled.hit_percent());
        let moved = pooled.moved_blocks as f64 / pooled.put_blocks as f64;
        let moved = Figure::new(format!("{name}: moved per put"), "", moved);
        [
            hit_rate
                .clone()
                .with_peer("one node", one_node.hit_percent())
                .with_goal(Goal::WithinOfPeer(LOSS_POINTS_MAX)),
            hit_rate.with_peer("separate caches", separate.hit_percent()),
            self.moved_max.iter().fold(moved, |moved, max| moved.with_goal(Goal::AtMost(*max))),
        ]
    }
}

impl ReplayResult {
    fn hit_percent(&self) -> f64 {
        100.0 * self.hit_blocks as f64 / self.requested_blocks.max(1) as f64
    }
}
