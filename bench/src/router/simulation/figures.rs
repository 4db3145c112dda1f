//! The report's results, and the simulation's assumptions.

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
/// The first cases of a workload have its first load: without a store, with a store, and under memory pressure.
const FIRST_LOAD_CASES: usize = 3;

/// The assumptions of the simulation, for the report.
pub(super) const MODEL: [&str; 14] = [
    "a prefill of n new tokens after c cached ones takes a + b*n + d*n*(c + n/2) seconds, in chunks with random noise",
    "a step with a prefill chunk also decodes one token for each sequence after its prefill; both times add up",
    "the time of a decoding step has a fixed part, a part for each sequence, and a part for each cached token that is read",
    "a request waits until its blocks and its whole answer fit into memory; unused blocks are evicted in LRU order, the deepest first",
    "blocks are written to host memory and to the store after the prefill; writes use no bandwidth",
    "with every router, engines load stored blocks if the exact models predict that this is faster than computing them",
    "a connection serves one transfer after another; workers share the bandwidth of the store",
    "routers receive events about the engines' blocks immediately; Hearth derives queue lengths from its own reservations, overlap only and Dynamo's rule know the exact lengths",
    "Hearth's router is that of a node, with its priors; it finds complete segments in the store, and does not know the length of answers; once a second, engines report their loads from the store, and their prefills only if they use no host memory, as Hearth's integrations do",
    "with Hearth's router, requests wait in the queue of its gateway, which reads the engines' queues once a second; a refused request is repeated, and its times count from the first attempt",
    "the stored blocks of a request that waits in the gateway or in an engine are marked as used at growing intervals",
    "answers leave no blocks in the cache, because traces do not record them",
    "a session sends its next request after the answer and the recorded think time, up to the maximum; when a session ends, the next one starts",
    "urgent requests overtake others that arrived up to 30 s earlier, and their blocks are evicted last for 10 minutes",
];

/// A value of a router's results that is compared with those of other routers.
struct ComparedValue {
    name: &'static str,
    unit: &'static str,
    read: fn(&RouterResult) -> f64,
    /// Goal for the ratio to the one peer with which the case has goals.
    ratio_max: Option<f64>,
}

/// The values that compare Hearth with every other router. The goal applies to round robin.
const ROUTER_VALUES: [ComparedValue; 6] = [
    ComparedValue {
        name: "TTFT p50",
        unit: "s",
        read: |result| result.ttft_s.p50,
        ratio_max: Some(1.0 / TTFT_GOAL),
    },
    ComparedValue { name: "TTFT p99", unit: "s", read: |result| result.ttft_s.p99, ratio_max: None },
    ComparedValue {
        name: "whole answer p50",
        unit: "s",
        read: |result| result.answer_s.p50,
        ratio_max: None,
    },
    ComparedValue {
        name: "computed tokens",
        unit: "",
        read: |result| result.computed_tokens as f64,
        ratio_max: None,
    },
    ComparedValue {
        name: "cached prompt tokens",
        unit: "%",
        read: |result| result.hit_percent,
        ratio_max: None,
    },
    ComparedValue {
        name: "load of the busiest worker relative to the mean",
        unit: "times",
        read: |result| result.imbalance,
        ratio_max: None,
    },
];

/// The values that show the effect of priorities under memory pressure. The goals apply to Hearth without priorities.
const PRESSURE_VALUES: [ComparedValue; 4] = [
    ComparedValue {
        name: "tagged TTFT p50",
        unit: "s",
        read: |result| result.tagged_ttft_s.p50,
        ratio_max: Some(TAGGED_GOAL),
    },
    ComparedValue {
        name: "tagged TTFT p99",
        unit: "s",
        read: |result| result.tagged_ttft_s.p99,
        ratio_max: None,
    },
    ComparedValue { name: "TTFT p50 of all", unit: "s", read: |result| result.ttft_s.p50, ratio_max: None },
    ComparedValue {
        name: "untagged TTFT p99",
        unit: "s",
        read: |result| result.untagged_ttft_s.p99,
        ratio_max: Some(UNTAGGED_GOAL),
    },
];

impl ComparedValue {
    /// Returns a report entry for `case` that compares this value in the result `ours` with the same value in the result
    /// `peer`.
    fn figure(
        &self,
        case: &SimulationCase,
        ours: &RouterResult,
        peer_name: &str,
        peer: &RouterResult,
    ) -> Figure {
        let name = format!("{}: {}", case.name(), self.name);
        Figure::new(name, self.unit, (self.read)(ours)).with_peer(peer_name, (self.read)(peer))
    }
}

/// Returns the report entries for one workload's cases, which must be in the order that `compare` gives them. Among the cases
/// with and without a store, only those at the first load get entries. The others appear only in the report's details.
pub(super) fn case_figures(cases: &[SimulationCase], workers: usize) -> Vec<Figure> {
    let mut figures = Vec::new();
    for (index, case) in cases.iter().enumerate() {
        match case.storage {
            StorageSetup::LimitedCache { .. } => {
                if let Some(figure) = hit_figure(case) {
                    figures.push(figure.with_goal(Goal::WithinOfPeer(HIT_LOSS_POINTS_MAX)));
                }
            }
            StorageSetup::MemoryPressure => figures.extend(pressure_figures(case, workers)),
            StorageSetup::HostOnly | StorageSetup::SharedStore => {
                if index < FIRST_LOAD_CASES {
                    figures.extend(comparison_figures(case, workers));
                    figures.extend(hit_figure(case));
                }
            }
        }
    }
    figures
}

/// Returns whether the latency goals apply to `case`. They are defined for [`GOAL_WORKERS`] workers, and for sessions that
/// wait for each response instead of following recorded times.
fn has_goals(case: &SimulationCase, workers: usize) -> bool {
    case.load.ends_with("concurrent sessions") && workers == GOAL_WORKERS
}

/// Returns the report entries that compare Hearth with each other router in all [`ROUTER_VALUES`], and one that compares its
/// median time to the first token with the ideal.
fn comparison_figures(case: &SimulationCase, workers: usize) -> Vec<Figure> {
    let Some(ours) = case.result_of(RouterKind::Hearth) else { return Vec::new() };
    let mut figures = Vec::new();
    for value in &ROUTER_VALUES {
        for router in RouterKind::ALL.into_iter().filter(|router| *router != RouterKind::Hearth) {
            let Some(peer) = case.result_of(router) else { continue };
            let mut figure = value.figure(case, ours, router.name(), peer);
            if let Some(ratio_max) = value.ratio_max
                && router == RouterKind::RoundRobin
                && has_goals(case, workers)
            {
                figure = figure.with_goal(Goal::RatioAtMost(ratio_max));
            }
            figures.push(figure);
        }
    }

    let median = Figure::new(format!("{}: TTFT p50", case.name()), "s", ours.ttft_s.p50);
    figures.push(median.with_peer("idle fleet with all blocks resident", case.ideal_ttft_s.p50));
    figures
}

/// Returns Hearth's hit rate, compared with an infinite cache's.
fn hit_figure(case: &SimulationCase) -> Option<Figure> {
    let ours = case.result_of(RouterKind::Hearth)?;
    let figure = Figure::new(format!("{}: cached prompt tokens", case.name()), "%", ours.hit_percent);
    Some(figure.with_peer("infinite cache", case.infinite_hit_percent))
}

/// Returns the report entries for a case under memory pressure. They compare Hearth with priorities to three routers without
/// them, in all [`PRESSURE_VALUES`].
fn pressure_figures(case: &SimulationCase, workers: usize) -> Vec<Figure> {
    let Some(ours) = case.prioritized_result_of(RouterKind::Hearth) else { return Vec::new() };
    let peers = [
        ("Hearth without priorities", RouterKind::Hearth),
        ("round robin", RouterKind::RoundRobin),
        ("overlap only", RouterKind::Overlap),
    ];
    let mut figures = Vec::new();
    for value in &PRESSURE_VALUES {
        for (peer_name, router) in peers {
            let Some(peer) = case.result_of(router) else { continue };
            let mut figure = value.figure(case, ours, peer_name, peer);
            if let Some(ratio_max) = value.ratio_max
                && router == RouterKind::Hearth
                && has_goals(case, workers)
            {
                figure = figure.with_goal(Goal::RatioAtMost(ratio_max));
            }
            figures.push(figure);
        }
    }
    figures
}
