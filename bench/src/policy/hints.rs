//! The effect of the gateway's hints on the hit rate, on and off, with three cache sizes.

use hearth_workload::{Figure, Goal};

use super::LRU;
use super::cache::{bound_percent, hit_percent};
use super::hearth::{AgentHints, HearthPolicy};
use super::lru::Lru;
use super::trace::BlockTrace;

/// Sizes of the cache in percent of the different blocks of the trace, each with the points that a hint may cost.
const SIZES_PERCENT: [(usize, f64); 3] = [(5, 1.0), (10, 0.3), (40, 0.3)];

/// Returns the hit rates with each hint, compared with those without hints, with LRU and with an infinite cache.
pub(super) fn figures(name: &str, trace: &BlockTrace) -> Vec<Figure> {
    let none = AgentHints::default();
    let unmarked = AgentHints { retains_unmarked: true, ..none };
    let marked = AgentHints { retains_marked: true, ..unmarked };
    let demoted = |hints| AgentHints { demotes_ended: true, demotes_replaced: true, ..hints };
    let variants = [
        ("retention without markers", unmarked),
        ("retention with every prompt marked", marked),
        ("demotion", demoted(none)),
        ("the defaults, with every prompt marked", demoted(marked)),
    ];
    let (bound, mut figures) = (bound_percent(trace), Vec::new());
    for (percent, loss_max) in SIZES_PERCENT {
        let size = (trace.block_count() * percent / 100).max(1);
        let rate = |hints| hit_percent(trace, &mut HearthPolicy::new(trace, size, hints));
        let (plain, lru) = (rate(none), hit_percent(trace, &mut Lru::new(trace.parents.len(), size)));
        for (variant, hints) in variants {
            let figure =
                Figure::new(format!("{name}: hit rate, cache {percent}%, {variant}"), "%", rate(hints));
            figures.push(figure.clone().with_peer("no hint", plain).with_goal(Goal::WithinOfPeer(loss_max)));
            figures.extend(
                [(LRU, lru), ("infinite cache", bound)]
                    .map(|(peer, value)| figure.clone().with_peer(peer, value)),
            );
        }
    }
    figures
}
