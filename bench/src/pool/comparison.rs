//! A scenario's results: its hit rates compared with a single node's, and the cost of its puts.
//!
//! Simulated and real nodes return the same counts, so the same code computes the results for both.

use std::collections::HashMap;
use std::ops::Range;

use anyhow::anyhow;
use hearth_pool::simulation::{self, RequestOutcome, Scenario, SimulatedRequest, SimulationReport};
use hearth_workload::{Figure, Goal};

use super::ideal::IdealCache;
use super::nodes::{self, MEMORY_BYTES, NodesReport};
use super::plan::{BUDGET_SHARE, MeasuredWindow, NodeSize, ScenarioPlan, record_bytes};
use super::sessions::BlockSizes;

/// Goal for the simulation: maximum points between its hit rate and that of real nodes.
const PREDICTION_ERROR_POINTS_MAX: f64 = 2.0;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NodeKind {
    Simulated,
    Real,
}

/// Runs scenarios of one workload, and compares them with a single node.
pub(super) struct PoolComparison {
    kind: NodeKind,
    reference_kind: NodeKind,
    /// The cached outcomes of the single node, by its capacity and the indexes of the requests that it served. Several
    /// scenarios need the same run.
    references: HashMap<(usize, Vec<usize>), Vec<RequestOutcome>>,
}

impl NodeKind {
    fn name(self) -> &'static str {
        match self {
            Self::Simulated => "simulated",
            Self::Real => "real",
        }
    }
}

impl PoolComparison {
    /// Creates a comparison whose scenarios run on nodes of `kind`, and whose single node is of `reference_kind`.
    pub(super) fn new(kind: NodeKind, reference_kind: NodeKind) -> Self {
        Self { kind, reference_kind, references: HashMap::new() }
    }

    /// Runs the scenario of `plan` on simulated or real nodes, and returns its results. Every run of a scenario has the same
    /// metrics in the same order, because [`summarize_runs`] matches them by position.
    pub(super) async fn measure(&mut self, plan: &ScenarioPlan) -> anyhow::Result<Vec<Figure>> {
        let mut figures = Vec::new();
        match self.kind {
            NodeKind::Simulated => {
                let counts = simulate(plan.scenario.clone()).await?;
                figures.extend(self.compare_windows(plan, &counts.requests).await?);
                let put_blocks: u64 = counts.requests.iter().map(|request| request.put_blocks).sum();
                figures.extend(steady_figures(
                    plan,
                    &counts,
                    counts.written_blocks as f64 / put_blocks as f64,
                ));
            }
            NodeKind::Real => {
                let report = nodes::replay(&plan.scenario, &plan.sizes, plan.write_budget_bytes).await?;
                figures.extend(self.compare_windows(plan, &report.counts.requests).await?);
                figures.extend(steady_figures(plan, &report.counts, report.written_per_put_byte));
                figures.extend(real_figures(plan, &report));
                if plan.steady.loss_points_max.is_some() && !plan.sizes.are_mixed() {
                    figures.extend(prediction_figures(plan, &report.counts.requests).await?);
                }
            }
        }
        for figure in &mut figures {
            figure.name = format!("{} {}", self.kind.name(), figure.name);
        }
        Ok(figures)
    }

    /// Returns a result for each measured window in `plan`. It compares the cluster's hit rate in `outcomes` with that of a
    /// single node, which has the capacity that is available to the cluster during the window.
    async fn compare_windows(
        &mut self,
        plan: &ScenarioPlan,
        outcomes: &[RequestOutcome],
    ) -> anyhow::Result<Vec<Figure>> {
        let kind_name = if plan.sizes.are_mixed() { "ideal" } else { self.reference_kind.name() };
        let peer_name = format!("one {kind_name} node");
        let mut figures = Vec::new();
        for window in std::iter::once(&plan.steady).chain(&plan.after_events) {
            let reference = self.single_node_outcomes(plan, outcomes, window.reference_blocks).await?;
            let mut figure =
                hit_rate(window, outcomes).with_peer(&peer_name, hit_percent(window, &reference));
            if let Some(loss_points_max) = window.loss_points_max {
                figure = figure.with_goal(Goal::WithinOfPeer(loss_points_max));
            }
            figures.push(figure);
        }
        Ok(figures)
    }

    /// Runs the requests of `plan` on a single node of `capacity_blocks`, and returns an outcome for each request.
    ///
    /// The node skips the requests that the cluster has skipped because their node was down, so that both hit rates are
    /// about the same requests. The outcomes are cached for later scenarios.
    async fn single_node_outcomes(
        &mut self,
        plan: &ScenarioPlan,
        cluster_outcomes: &[RequestOutcome],
        capacity_blocks: usize,
    ) -> anyhow::Result<Vec<RequestOutcome>> {
        let scenario = &plan.scenario;
        let served_indexes: Vec<usize> = (0..cluster_outcomes.len())
            .filter(|index| cluster_outcomes[*index].requested_blocks > 0)
            .collect();
        let key = (capacity_blocks, served_indexes.clone());
        if let Some(outcomes) = self.references.get(&key) {
            return Ok(outcomes.clone());
        }

        let mut requests = Vec::new();
        for &index in &served_indexes {
            requests.push(SimulatedRequest { home: 0, ..scenario.requests[index].clone() });
        }
        let mut single_node = Scenario {
            capacity_blocks: vec![capacity_blocks],
            replicas: 1,
            is_pooled: true,
            transfer_bytes_per_second: 0,
            requests,
            events: Vec::new(),
            ..scenario.clone()
        };
        let counts = match self.reference_kind {
            // Simulated nodes have blocks of one size.
            _ if plan.sizes.are_mixed() => {
                let requests = IdealCache::lru(capacity_blocks).replay(
                    &single_node.requests,
                    &plan.sizes,
                    scenario.seed,
                );
                SimulationReport { requests, ..SimulationReport::default() }
            }
            NodeKind::Simulated => simulate(single_node).await?,
            NodeKind::Real => {
                // A disk consists of whole extents, so another capacity may need blocks of another size.
                let size = NodeSize::new(nodes::count_extents(scenario, capacity_blocks), capacity_blocks)?;
                single_node.block_bytes = size.block_bytes;
                nodes::replay(&single_node, &BlockSizes::default(), None).await?.counts
            }
        };

        // The skipped requests keep outcomes of zeros, so that the indexes are those of the scenario.
        let mut outcomes = vec![RequestOutcome::default(); cluster_outcomes.len()];
        for (index, outcome) in served_indexes.into_iter().zip(counts.requests) {
            outcomes[index] = outcome;
        }
        self.references.insert(key, outcomes.clone());
        Ok(outcomes)
    }
}

/// Combines several runs' results for the report: each metric's mean and, if the metric has a goal, its worst run. All runs
/// must have the same metrics in the same order.
pub(super) fn summarize_runs(runs: &[Vec<Figure>]) -> Vec<Figure> {
    let mut summary = Vec::new();
    for (position, first) in runs[0].iter().enumerate() {
        let samples: Vec<&Figure> = runs.iter().map(|figures| &figures[position]).collect();
        assert!(samples.iter().all(|sample| sample.name == first.name));
        summary.push(mean_figure(&samples));

        if first.goal.is_some() && runs.len() > 1 {
            let worst = samples.into_iter().max_by(|one, other| shortfall(one).total_cmp(&shortfall(other)));
            let worst = worst.expect("there are several runs");
            let name = format!("{}, worst of {} runs", first.name, runs.len());
            summary.push(Figure { name, ..worst.clone() });
        }
    }
    summary
}

/// Returns the mean value and the mean peer value over `samples`, which are the same metric from each run.
fn mean_figure(samples: &[&Figure]) -> Figure {
    let first = samples[0];
    let ours = mean(samples.iter().map(|sample| sample.ours));
    let mut figure = Figure::new(&first.name, &first.unit, ours);
    if let Some(peer_name) = &first.peer_name {
        let peer = mean(samples.iter().map(|sample| sample.peer));
        figure = figure.with_peer(peer_name, peer.unwrap_or(f64::NAN));
    }
    if let Some(goal) = first.goal {
        figure = figure.with_goal(goal);
    }
    figure
}

/// Returns a score that orders the runs for a metric with a goal: the higher the score, the worse the run.
fn shortfall(figure: &Figure) -> f64 {
    let ours = figure.ours.unwrap_or(0.0);
    match figure.goal {
        Some(Goal::WithinOfPeer(_)) => figure.peer.unwrap_or(0.0) - ours,
        // The other goals of this benchmark are upper limits.
        _ => ours,
    }
}

/// Returns the mean of the values that are present.
fn mean(values: impl Iterator<Item = Option<f64>>) -> Option<f64> {
    let present: Vec<f64> = values.flatten().collect();
    if present.is_empty() {
        return None;
    }
    Some(present.iter().sum::<f64>() / present.len() as f64)
}

/// Runs `scenario` on simulated nodes, and returns their counts. Fails if the simulation violates an invariant.
async fn simulate(scenario: Scenario) -> anyhow::Result<SimulationReport> {
    let seed = scenario.seed;
    // The simulation has a runtime of its own, which cannot be started on a thread of this runtime.
    let result = tokio::task::spawn_blocking(move || simulation::simulate(&scenario)).await?;
    result.map_err(|violation| anyhow!("the simulation with seed {seed} violated an invariant: {violation}"))
}

/// Returns the results that need a cluster without events: the hit rate compared with an ideal cache, the shares of orphans
/// and of local hits, and the disk writes, moves and overflow per put. Returns no results if the scenario has events.
///
/// An *orphan* is a stored block behind a missing one in its chain. *Overflow* is the new blocks that were put on a node
/// other than the engine's local node.
fn steady_figures(plan: &ScenarioPlan, counts: &SimulationReport, written_per_put_byte: f64) -> Vec<Figure> {
    let scenario = &plan.scenario;
    let window = &plan.steady;
    if !scenario.events.is_empty() {
        return Vec::new();
    }
    let mut ideal = IdealCache::lru(window.reference_blocks);
    let mut ideal_name = "ideal LRU";
    if plan.write_budget_bytes.is_some() {
        ideal.memory_blocks = (MEMORY_BYTES / record_bytes(scenario)) as usize;
        ideal.written_share = BUDGET_SHARE;
        ideal_name = "ideal LRU that writes a random third";
    }
    let ideal_percent = hit_percent(window, &ideal.replay(&scenario.requests, &plan.sizes, scenario.seed));

    let measured = add_outcomes(&counts.requests, window.requests.clone());
    let orphan_percent = percent(measured.orphan_blocks, measured.requested_blocks);
    let local_percent = percent(measured.local_blocks, measured.hit_blocks);
    // Nodes count their moves and writes from their start, so the puts of the whole run are the divisor.
    let whole_run = add_outcomes(&counts.requests, 0..counts.requests.len());
    let put_blocks = whole_run.put_blocks as f64;
    let name = &window.name;
    vec![
        hit_rate(window, &counts.requests).with_peer(ideal_name, ideal_percent),
        Figure::new(format!("{name}: blocks behind a hole"), "%", orphan_percent),
        Figure::new(format!("{name}: hits on the local node"), "%", local_percent),
        Figure::new(format!("{name}: bytes written per byte put"), "", written_per_put_byte),
        Figure::new(format!("{name}: moves per put"), "", counts.moved_blocks as f64 / put_blocks),
        Figure::new(format!("{name}: overflow per put"), "", whole_run.overflow_blocks as f64 / put_blocks),
    ]
}

/// Returns the results that only real nodes have: the hits that only memory could serve, the duration of the run, and with a
/// write budget the share of it that the busiest node has used.
fn real_figures(plan: &ScenarioPlan, report: &NodesReport) -> Vec<Figure> {
    let scenario = &plan.scenario;
    let name = &plan.steady.name;
    let full_cache = plan.steady.requests.start..scenario.requests.len();
    let memory_only_hits: u64 = report.memory_only_hits[full_cache.clone()].iter().sum();
    let requested_blocks = add_outcomes(&report.counts.requests, full_cache).requested_blocks;
    let planned_s = scenario.request_interval.as_secs_f64() * scenario.requests.len() as f64;
    let mut figures = vec![
        // The disks determine the cluster's capacity. Memory can raise the hit rate by about this amount.
        Figure::new(
            format!("{name}: found only in memory"),
            "%",
            percent(memory_only_hits, requested_blocks),
        ),
        // Budgets are shares of the planned rate of puts, which a slow machine does not reach.
        Figure::new(format!("{name}: duration"), "s", report.elapsed.as_secs_f64())
            .with_peer("planned", planned_s),
    ];
    if let Some(share) = report.used_budget_share {
        let figure = Figure::new(format!("{name}: writes ÷ budget with burst, busiest node"), "", share);
        figures.push(figure.with_goal(Goal::AtMost(1.0)));
    }
    figures
}

/// Checks how well the simulation predicts real nodes: simulates the scenario of `plan`, whose outcomes on real nodes are
/// `real`. Returns a result with both hit rates, and one with their difference.
async fn prediction_figures(plan: &ScenarioPlan, real: &[RequestOutcome]) -> anyhow::Result<[Figure; 2]> {
    let window = &plan.steady;
    let simulated = simulate(plan.scenario.clone()).await?;
    let predicted_percent = hit_percent(window, &simulated.requests);
    let error_points = (predicted_percent - hit_percent(window, real)).abs();
    let error = Figure::new(format!("{}: error of the simulation", window.name), "points", error_points);
    Ok([
        hit_rate(window, real).with_peer("simulation", predicted_percent),
        error.with_goal(Goal::AtMost(PREDICTION_ERROR_POINTS_MAX)),
    ])
}

/// Returns a window's hit rate as a report entry.
fn hit_rate(window: &MeasuredWindow, outcomes: &[RequestOutcome]) -> Figure {
    Figure::new(format!("{}: hit rate", window.name), "%", hit_percent(window, outcomes))
}

fn hit_percent(window: &MeasuredWindow, outcomes: &[RequestOutcome]) -> f64 {
    let total = add_outcomes(outcomes, window.requests.clone());
    percent(total.hit_blocks, total.requested_blocks)
}

fn percent(part: u64, whole: u64) -> f64 {
    100.0 * part as f64 / whole.max(1) as f64
}

/// Returns the sum of `outcomes[requests]`, field by field.
fn add_outcomes(outcomes: &[RequestOutcome], requests: Range<usize>) -> RequestOutcome {
    let mut total = RequestOutcome::default();
    for outcome in &outcomes[requests] {
        total.requested_blocks += outcome.requested_blocks;
        total.hit_blocks += outcome.hit_blocks;
        total.orphan_blocks += outcome.orphan_blocks;
        total.local_blocks += outcome.local_blocks;
        total.put_blocks += outcome.put_blocks;
        total.overflow_blocks += outcome.overflow_blocks;
    }
    total
}
