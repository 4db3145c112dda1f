//! `router-index`: lookups and updates of the router's prefix index, on one thread.
//!
//! A set of blocks for each worker defines the correct answers. The rates leave out what the
//! router does around the index: decoding events, and hashing tokens.

mod workload;

use std::collections::HashSet;
use std::hint::black_box;
use std::time::Instant;

use clap::Args;
use hearth_router::{Member, PrefixIndex, PrefixMatches};
use hearth_workload::{Figure, Goal};

use self::workload::IndexWorkload;
use crate::ReportArgs;
use crate::measure::{Stopwatch, percentile};

const INDEX_SEED: [u64; 2] = [0x243f_6a88_85a3_08d3, 0x1319_8a2e_0370_7344];
/// Number of queries that are compared with the correct answers.
const CHECKED_QUERIES: usize = 400;
/// Goal for the median time of a lookup.
const P50_GOAL_US: f64 = 1.0;

#[derive(Debug, Args)]
pub(crate) struct IndexArgs {
    #[command(flatten)]
    report: ReportArgs,
}

/// Runs the benchmark. Returns false if an answer was wrong or, with `--check`, a goal was missed.
pub(crate) async fn run(args: IndexArgs) -> anyhow::Result<bool> {
    // The computation takes seconds. On a thread of the runtime it would delay the handling of signals.
    tokio::task::spawn_blocking(move || measure_fleets(&args)).await?
}

fn measure_fleets(args: &IndexArgs) -> anyhow::Result<bool> {
    // Numbers of workers, each with the number of its sessions.
    let (fleets, queries) =
        if args.report.quick { ([(64, 2), (1_024, 1)], 2_000) } else { ([(64, 10), (1_024, 2)], 20_000) };
    let (mut figures, mut wrong) = (Vec::new(), 0);
    for (workers, sessions_each) in fleets {
        let workload = IndexWorkload::generate(workers, sessions_each, queries);
        // Otherwise the measured time would include that of the kernel for clearing new pages.
        drop(fill_index(&workload));
        let clock = Stopwatch::start();
        let index = fill_index(&workload);
        let cpu_s = clock.stop(0).cpu.as_secs_f64();
        let blocks: usize = workload.events.iter().map(|event| event.hashes.len()).sum();
        let name = |what: &str| format!("{workers} workers: {what}");
        let latencies_us = time_lookups(&index, &workload);
        let lookups_per_s = 1e6 * latencies_us.len() as f64 / latencies_us.iter().sum::<f64>();
        let query_blocks =
            workload.queries.iter().map(Vec::len).sum::<usize>() as f64 / workload.queries.len() as f64;
        figures.extend([
            Figure::new(name("blocks added"), "per CPU s", blocks as f64 / cpu_s),
            Figure::new(name("lookups of whole prompts"), "per s", lookups_per_s),
            Figure::new(name("blocks in these lookups"), "per s", lookups_per_s * query_blocks),
            Figure::new(name("lookup, p50"), "us", percentile(&latencies_us, 0.5))
                .with_goal(Goal::AtMost(P50_GOAL_US)),
            Figure::new(name("lookup, p99"), "us", percentile(&latencies_us, 0.99)),
        ]);
        wrong += count_wrong(&index, &workload);
    }
    args.report.conclude(figures, wrong, None)
}

fn fill_index(workload: &IndexWorkload) -> PrefixIndex {
    let index = PrefixIndex::new(INDEX_SEED);
    for event in &workload.events {
        index.add(Member(event.worker), event.parent, &event.hashes).expect("the index has no limits here");
    }
    index
}

/// Returns the microseconds of each query. They include reading the result for every worker, as a placement does.
fn time_lookups(index: &PrefixIndex, workload: &IndexWorkload) -> Vec<f64> {
    let (mut matches, mut chain) = (PrefixMatches::new(usize::from(workload.workers)), Vec::new());
    let time_lookup = |query: &Vec<u64>| {
        // A router has just computed the hashes, so they are in the cache of the processor.
        chain.clone_from(query);
        let started = Instant::now();
        index.find(&chain, &mut matches);
        black_box(matches.iter().map(|(_, len)| u64::from(len)).sum::<u64>());
        started.elapsed().as_secs_f64() * 1e6
    };
    workload.queries.iter().map(time_lookup).collect()
}

/// Returns how many of a sample of queries have a wrong answer for any worker.
fn count_wrong(index: &PrefixIndex, workload: &IndexWorkload) -> u64 {
    let mut held = vec![HashSet::<u64>::new(); usize::from(workload.workers)];
    for event in &workload.events {
        held[usize::from(event.worker)].extend(&event.hashes);
    }
    let (mut matches, mut wrong) = (PrefixMatches::new(held.len()), 0);
    for chain in workload.queries.iter().take(CHECKED_QUERIES) {
        index.find(chain, &mut matches);
        let is_correct = (0..workload.workers).zip(&held).all(|(worker, held)| {
            let expected = chain.iter().take_while(|hash| held.contains(*hash)).count();
            matches.prefix_len(Member(worker)) as usize == expected
        });
        wrong += u64::from(!is_correct);
    }
    wrong
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_index_with_all_events_answers_correctly() {
        let workload = IndexWorkload::generate(4, 2, 20);
        assert_eq!(count_wrong(&fill_index(&workload), &workload), 0);
        assert_eq!(count_wrong(&PrefixIndex::new(INDEX_SEED), &workload), 20);
    }
}
