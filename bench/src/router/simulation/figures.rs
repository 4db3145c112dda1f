//! Figures of the report, and the assumptions of the simulation.

use hearth_workload::{Figure, Goal};

use super::cases::{SimulationCase, StorageSetup};
use super::routers::RouterKind;
use super::summary::RouterResult;
use crate::measure::workloads::HIT_LOSS_POINTS_MAX;

/// Goal for the median time to first token: round robin takes this many times longer.
const TTFT_GOAL: f64 = 4.0;
/// Goal for the median of tagged requests, as a share of the value without priorities.
pub(super) const TAGGED_GOAL: f64 = 0.37;
/// Goal for the 99th percentile of the other requests, relative to the value without priorities.
const UNTAGGED_GOAL: f64 = 1.2;
/// Number of workers for which the goals are defined.
const GOAL_WORKERS: usize = 8;

/// The assumptions of the simulation, for the report.
pub(super) const MODEL: [&str; 12] = [
    "a prefill of n new tokens after c cached ones takes a + b*n + d*n*(c + n/2) seconds, in chunks with random noise",
    "a step with a prefill chunk also decodes one token for each sequence after its prefill; both times add up",
    "the time of a decoding step has a fixed part, a part for each sequence, and a part for each cached token that is read",
    "a request waits until its blocks and its whole answer fit into memory; unused blocks are evicted in LRU order, the deepest first",
    "blocks are written to host memory and to the store after the prefill; writes use no bandwidth",
    "with every router, engines load stored blocks if the exact models predict that this is faster than computing them",
    "a connection serves one transfer after another; workers share the bandwidth of the store",
    "routers receive events about the engines' blocks immediately; Hearth derives queue lengths from its own reservations, overlap only and Dynamo's rule know the exact lengths",
    "Hearth's router is that of a node, with its priors; it finds complete segments in the store, and does not know the length of answers; once a second, engines report their loads from the store, and their prefills only if they use no host memory, as Hearth's integrations do",
    "answers leave no blocks in the cache, because traces do not record them",
    "a session sends its next request after the answer and the recorded think time, up to the maximum; when a session ends, the next one starts",
    "urgent requests overtake others that arrived up to 30 s earlier, and their blocks are evicted last for 10 minutes",
];

/// Returns the figures of the cases of one workload. Goals apply to the first load of agent sessions on eight
/// workers.
pub(super) fn case_figures(cases: &[SimulationCase], workers: usize) -> Vec<Figure> {
    let mut figures = Vec::new();
    for (index, case) in cases.iter().enumerate() {
        let is_agents = case.load.ends_with("concurrent sessions");
        let has_goals = is_agents && workers == GOAL_WORKERS;
        match case.storage {
            StorageSetup::LimitedCache { .. } => {
                figures.extend(
                    hit_figure(case).map(|hits| hits.with_goal(Goal::WithinOfPeer(HIT_LOSS_POINTS_MAX))),
                );
            }
            StorageSetup::MemoryPressure => figures.extend(pressure_figures(case, has_goals)),
            _ if index >= 3 => {}
            StorageSetup::HostOnly | StorageSetup::SharedStore => {
                figures.extend(comparison_figures(case, has_goals));
                figures.extend(hit_figure(case));
            }
        }
    }
    figures
}

/// Returns the figures of Hearth, compared with each of the other routers.
fn comparison_figures(case: &SimulationCase, has_goals: bool) -> Vec<Figure> {
    let Some(ours) = case.result_of(RouterKind::Hearth, false) else { return Vec::new() };
    let mut figures = Vec::new();
    let mut add_figures = |what: &str, unit: &str, value: fn(&RouterResult) -> f64| {
        for kind in RouterKind::ALL.into_iter().filter(|kind| *kind != RouterKind::Hearth) {
            let Some(peer) = case.result_of(kind, false) else { continue };
            let figure = Figure::new(format!("{}: {what}", case.name()), unit, value(ours));
            figures.push(figure.with_peer(kind.name(), value(peer)));
        }
    };
    add_figures("TTFT p50", "s", |result| result.ttft_s.p50);
    add_figures("TTFT p99", "s", |result| result.ttft_s.p99);
    add_figures("whole answer p50", "s", |result| result.answer_s.p50);
    add_figures("computed tokens", "", |result| result.computed_tokens as f64);
    add_figures("cached prompt tokens", "%", |result| result.hit_percent);
    add_figures("load of the busiest worker relative to the mean", "times", |result| result.imbalance);
    if let Some(first) = figures.first_mut().filter(|_| has_goals) {
        *first = first.clone().with_goal(Goal::RatioAtMost(1.0 / TTFT_GOAL));
    }
    let floor = Figure::new(format!("{}: TTFT p50", case.name()), "s", ours.ttft_s.p50);
    figures.push(floor.with_peer("idle fleet with all blocks resident", case.ideal_ttft_s.p50));
    figures
}

/// Returns the hit rate of Hearth, compared with that of an infinite cache.
fn hit_figure(case: &SimulationCase) -> Option<Figure> {
    let ours = case.result_of(RouterKind::Hearth, false)?;
    let figure = Figure::new(format!("{}: cached prompt tokens", case.name()), "%", ours.hit_percent);
    Some(figure.with_peer("infinite cache", case.infinite_hit_percent))
}

/// Returns the figures of tagged requests, with and without priorities.
fn pressure_figures(case: &SimulationCase, has_goals: bool) -> Vec<Figure> {
    let Some(ours) = case.result_of(RouterKind::Hearth, true) else { return Vec::new() };
    let mut figures = Vec::new();
    let peers = [
        ("Hearth without priorities", RouterKind::Hearth),
        ("round robin", RouterKind::RoundRobin),
        ("overlap only", RouterKind::Overlap),
    ];
    let mut add_figures = |what: &str, value: fn(&RouterResult) -> f64, ratio_max: Option<f64>| {
        for (name, kind) in peers {
            let Some(peer) = case.result_of(kind, false) else { continue };
            let figure = Figure::new(format!("{}: {what}", case.name()), "s", value(ours));
            let figure = figure.with_peer(name, value(peer));
            figures.push(match ratio_max.filter(|_| has_goals && kind == RouterKind::Hearth) {
                Some(ratio) => figure.with_goal(Goal::RatioAtMost(ratio)),
                None => figure,
            });
        }
    };
    add_figures("tagged TTFT p50", |result| result.tagged_ttft_s.p50, Some(TAGGED_GOAL));
    add_figures("tagged TTFT p99", |result| result.tagged_ttft_s.p99, None);
    add_figures("TTFT p50 of all", |result| result.ttft_s.p50, None);
    add_figures("untagged TTFT p99", |result| result.untagged_ttft_s.p99, Some(UNTAGGED_GOAL));
    figures
}
