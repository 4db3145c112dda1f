//! The effect of each hint of agents, on and off, with three cache sizes.
//!
//! Hints about retention decide which blocks a store of limited size has. Hints that prefetch decide which blocks its
//! memory has, so their model has engines above that memory and an unlimited disk below it.

use std::collections::{BTreeMap, HashSet};

use hearth_workload::Figure;

use super::LRU;
use super::cache::{SimulatedCache, bound_percent, hit_percent};
use super::hearth::{AgentHints, HearthPolicy};
use super::lru::Lru;
use super::trace::{BlockTrace, CacheRequest, SessionGaps};

/// Sizes of the cache, in percent of the different blocks of the trace.
const SIZES_PERCENT: [usize; 3] = [5, 10, 40];
/// Number of engines. A session stays on one of them.
const ENGINES: usize = 8;
/// Size of all caches of engines in percent of the store's memory, like that of GPU and host memory in the simulated fleet.
const ENGINES_PERCENT: usize = 40;
/// The gateway prefetches for gaps of at least this length, after this percentage of the gap.
const PREFETCH: (u64, u64) = (10_000_000, 70);

/// A hint that moves blocks from disk to memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PrefetchHint {
    /// A prompt, before the next request of its session is expected.
    BeforeToolReturns,
    /// The setup of a new session, for others. Traces do not mark subagents, so every session counts as one.
    Share,
}

/// Returns the hit rates with each hint, compared with those without hints, with LRU and with an infinite cache.
pub(super) fn figures(name: &str, trace: &BlockTrace) -> Vec<Figure> {
    let none = AgentHints::default();
    let retentions = [
        ("marked prompts retained", AgentHints { retains_marked: true, ..none }),
        ("instructions retained", AgentHints { retains_setup: true, ..none }),
        ("conversations retained during tool calls", AgentHints { retains_tool_calls: true, ..none }),
        ("ended conversations demoted", AgentHints { demotes_ended: true, ..none }),
        ("replaced blocks demoted", AgentHints { demotes_replaced: true, ..none }),
    ];
    let prefetches = [
        ("prefetch before tools return", PrefetchHint::BeforeToolReturns),
        ("setup shared", PrefetchHint::Share),
    ];
    let bound = bound_percent(trace);
    let mut figures = Vec::new();
    for percent in SIZES_PERCENT {
        let size = (trace.block_count() * percent / 100).max(1);
        let ours = |hints| HearthPolicy::new(trace, size, hints);
        let lru = || Lru::new(trace.parents.len(), size);
        let mut compare = |what: String, rate: f64, [plain, lru]: [f64; 2]| {
            eprintln!("{name}: {what}: {rate:.2}%");
            let figure = Figure::new(format!("{name}: {what}"), "%", rate);
            let peers = [("no hint", plain), (LRU, lru), ("infinite cache", bound)];
            figures.extend(peers.map(|(peer, value)| figure.clone().with_peer(peer, value)));
        };
        let peers = [hit_percent(trace, &mut ours(none)), hit_percent(trace, &mut lru())];
        for (hint, hints) in retentions {
            compare(
                format!("hit rate, cache {percent}%, {hint}"),
                hit_percent(trace, &mut ours(hints)),
                peers,
            );
        }
        let engine_blocks = (size * ENGINES_PERCENT / 100 / ENGINES).max(1);
        let rate =
            |memory: &mut dyn SimulatedCache, hint| memory_hit_percent(trace, engine_blocks, memory, hint);
        let peers = [rate(&mut ours(none), None), rate(&mut lru(), None)];
        for (text, hint) in prefetches {
            compare(
                format!("hits without disks, memory {percent}%, {text}"),
                rate(&mut ours(none), Some(hint)),
                peers,
            );
        }
    }
    figures
}

/// Returns the percentage of blocks that a request finds in its engine, which has space for `engine_blocks`, or in `memory`.
/// The others are computed or read from disk. The store does not notice the use of blocks that the engine has.
fn memory_hit_percent(
    trace: &BlockTrace,
    engine_blocks: usize,
    memory: &mut dyn SimulatedCache,
    hint: Option<PrefetchHint>,
) -> f64 {
    let mut engines: [_; ENGINES] = std::array::from_fn(|_| Lru::new(trace.parents.len(), engine_blocks));
    let (mut gaps, mut started) = (SessionGaps::default(), HashSet::new());
    // The requests whose prompts will be prefetched, by the time of that and the time of the request.
    let mut prefetches: BTreeMap<(u64, u64), &CacheRequest> = BTreeMap::new();
    let (mut hits, mut total, mut chain) = (0, 0, Vec::new());
    for request in &trace.requests {
        while let Some(due) = prefetches.first_entry().filter(|due| due.key().0 <= request.at_us) {
            let ((at_us, _), earlier) = due.remove_entry();
            trace.chain_into(earlier, &mut chain);
            memory.serve(&CacheRequest { at_us, ..*earlier }, &chain);
        }
        trace.chain_into(request, &mut chain);
        let engine = &mut engines[request.session as usize % ENGINES];
        let resident = chain.iter().take_while(|block| engine.holds(**block)).count();
        hits += resident + chain[resident..].iter().filter(|block| memory.holds(**block)).count();
        total += chain.len();
        engine.serve(request, &chain);
        memory.serve(request, &chain[resident..]);
        match hint {
            Some(PrefetchHint::BeforeToolReturns) => {
                let (gap_us_min, after_percent) = PREFETCH;
                if let Some(gap_us) = gaps.expected_us(request).filter(|gap_us| *gap_us >= gap_us_min) {
                    prefetches.insert((request.at_us + gap_us * after_percent / 100, request.at_us), request);
                }
            }
            Some(PrefetchHint::Share) if started.insert(request.session) => {
                memory.serve(request, &chain[..chain.len().min(request.setup_blocks as usize)]);
            }
            _ => {}
        }
    }
    100.0 * hits as f64 / total.max(1) as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the hits of requests for single blocks, each given as second, session and block. An engine and the
    /// memory have space for one block.
    fn hits(requests: &[(u64, u32, u32)], hint: Option<PrefetchHint>) -> f64 {
        let mut trace = BlockTrace::from_chains(vec![0; 10], &[]);
        trace.requests.extend(requests.iter().map(|&(second, session, tip)| CacheRequest {
            at_us: second * 1_000_000,
            tip,
            session,
            is_last: false,
            setup_blocks: 1,
        }));
        let percent = memory_hit_percent(&trace, 1, &mut Lru::new(10, 1), hint);
        (percent * requests.len() as f64 / 100.0).round()
    }

    #[test]
    fn a_prefetch_returns_a_displaced_prompt_to_memory_if_it_is_in_time() {
        // Session 8 has the same engine as session 0.
        let requests = |last_s| [(0, 0, 1), (20, 0, 1), (21, 8, 2), (last_s, 0, 1)];
        let hint = Some(PrefetchHint::BeforeToolReturns);
        assert_eq!([hits(&requests(40), None), hits(&requests(40), hint)], [1.0, 2.0]);
        assert_eq!(hits(&requests(30), hint), 1.0, "the prefetch begins after 34 s");
    }

    #[test]
    fn sharing_returns_the_setup_of_one_engine_to_memory_for_another() {
        let requests = [(0, 0, 1), (1, 1, 2), (2, 8, 1), (3, 2, 1)];
        assert_eq!([hits(&requests, None), hits(&requests, Some(PrefetchHint::Share))], [1.0, 2.0]);
    }
}
