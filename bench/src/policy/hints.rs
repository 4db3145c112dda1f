//! The effect of the gateway's hints on the hit rate, on and off, with three cache sizes.

use hearth_workload::{Figure, Goal};

use super::LRU;
use super::cache::{bound_percent, hit_percent};
use super::hearth::{AgentHints, HearthPolicy};
use super::lru::Lru;
use super::trace::BlockTrace;

/// Pairs of a cache size, in percent of the different blocks of the trace, and the goal at that size: the most percentage
/// points by which a hint may lower the hit rate.
const SIZES_PERCENT: [(usize, f64); 3] = [(5, 1.0), (10, 0.3), (40, 0.3)];

/// Simulates `trace` with each combination of hints and each cache size. Returns three figures for each hit rate, which
/// compare it with the rate without hints, with LRU and with an infinite cache.
pub(super) fn figures(name: &str, trace: &BlockTrace) -> Vec<Figure> {
    let none = AgentHints::default();
    let unmarked = AgentHints { retains_unmarked: true, ..none };
    let marked = AgentHints { retains_marked: true, ..unmarked };
    let demoted = AgentHints { demotes_ended: true, demotes_replaced: true, ..none };
    let marked_and_demoted = AgentHints { demotes_ended: true, demotes_replaced: true, ..marked };
    let variants = [
        ("retention without markers", unmarked),
        ("retention with every prompt marked", marked),
        ("demotion", demoted),
        ("the defaults, with every prompt marked", marked_and_demoted),
    ];

    let infinite_rate = bound_percent(trace);
    let mut figures = Vec::new();
    for (size_percent, loss_points_max) in SIZES_PERCENT {
        let capacity = (trace.block_count() * size_percent / 100).max(1);
        let rate_without_hints = hit_percent(trace, &mut HearthPolicy::new(trace, capacity, none));
        let lru_rate = hit_percent(trace, &mut Lru::new(trace.parents.len(), capacity));
        let goal = Goal::WithinOfPeer(loss_points_max);
        for (variant, hints) in variants {
            let rate = hit_percent(trace, &mut HearthPolicy::new(trace, capacity, hints));
            let figure =
                Figure::new(format!("{name}: hit rate, cache {size_percent}%, {variant}"), "%", rate);
            figures.push(figure.clone().with_peer("no hint", rate_without_hints).with_goal(goal));
            figures.push(figure.clone().with_peer(LRU, lru_rate));
            figures.push(figure.with_peer("infinite cache", infinite_rate));
        }
    }
    figures
}
