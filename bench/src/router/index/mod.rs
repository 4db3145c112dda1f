//! `router-index`: lookups and updates of the router's prefix index, on one thread.
//!
//! A set of blocks for each worker defines the correct results. The rates leave out what the router does around the index:
//! decoding events, and hashing tokens.

mod workload;

use std::collections::HashSet;
use std::hint::black_box;
use std::time::Instant;

use clap::Args;
use hearth_router::{Member, PrefixIndex, PrefixMatches};
use hearth_workload::{Figure, Goal};

use self::workload::IndexWorkload;
use crate::measure::{Stopwatch, percentile};
use crate::{ReportArgs, Verdict};

const INDEX_SEED: [u64; 2] = [0x243f_6a88_85a3_08d3, 0x1319_8a2e_0370_7344];
/// Number of queries that are compared with the correct results.
const CHECKED_QUERIES: usize = 400;
/// Goal for the median time of a lookup.
const P50_GOAL_US: f64 = 1.0;

#[derive(Debug, Args)]
pub(crate) struct IndexArgs {
    #[command(flatten)]
    report: ReportArgs,
}

/// Runs the benchmark. Returns `Failed` if a result was wrong or, with `--check`, a goal was missed.
pub(crate) async fn run(args: IndexArgs) -> anyhow::Result<Verdict> {
    // The computation takes seconds. On a thread of the runtime it would delay the handling of signals.
    tokio::task::spawn_blocking(move || measure_fleets(&args)).await?
}

/// Measures index updates and lookups for a small and a large fleet, verifies the lookups, and reports the results.
fn measure_fleets(args: &IndexArgs) -> anyhow::Result<Verdict> {
    let queries = if args.report.quick { 2_000 } else { 20_000 };
    // Numbers of workers, each with the number of sessions per worker.
    let fleets = if args.report.quick { [(64, 2), (1_024, 1)] } else { [(64, 10), (1_024, 2)] };

    let mut figures = Vec::new();
    let mut wrong_answers = 0;
    for (workers, sessions_each) in fleets {
        let workload = IndexWorkload::generate(workers, sessions_each, queries);
        // Without this first fill, the measured time would include that of the kernel for clearing new pages.
        drop(fill_index(&workload));
        let clock = Stopwatch::start();
        let index = fill_index(&workload);
        let fill_cpu_s = clock.stop(0).cpu.as_secs_f64();

        let latencies_us = time_lookups(&index, &workload);
        figures.extend(fleet_figures(&workload, fill_cpu_s, &latencies_us));
        wrong_answers += count_wrong(&index, &workload);
    }
    args.report.conclude(figures, wrong_answers, None)
}

/// Returns one fleet's results: the blocks added per processor second, and the rates and latencies of lookups. `fill_cpu_s`
/// is the processor time for all events of `workload`, and `latencies_us` has an entry for each query.
fn fleet_figures(workload: &IndexWorkload, fill_cpu_s: f64, latencies_us: &[f64]) -> [Figure; 5] {
    let added_blocks: usize = workload.events.iter().map(|event| event.hashes.len()).sum();
    let queried_blocks: usize = workload.queries.iter().map(Vec::len).sum();
    let blocks_per_query = queried_blocks as f64 / workload.queries.len() as f64;
    let total_us: f64 = latencies_us.iter().sum();
    let lookups_per_s = 1e6 * latencies_us.len() as f64 / total_us;

    let fleet = format!("{} workers", workload.workers);
    [
        Figure::new(format!("{fleet}: blocks added"), "per CPU s", added_blocks as f64 / fill_cpu_s),
        Figure::new(format!("{fleet}: lookups of whole prompts"), "per s", lookups_per_s),
        Figure::new(format!("{fleet}: blocks in these lookups"), "per s", lookups_per_s * blocks_per_query),
        Figure::new(format!("{fleet}: lookup, p50"), "us", percentile(latencies_us, 0.5))
            .with_goal(Goal::AtMost(P50_GOAL_US)),
        Figure::new(format!("{fleet}: lookup, p99"), "us", percentile(latencies_us, 0.99)),
    ]
}

/// Returns a new index with all events of the workload.
fn fill_index(workload: &IndexWorkload) -> PrefixIndex {
    let index = PrefixIndex::new(INDEX_SEED);
    for event in &workload.events {
        index.add(Member(event.worker), event.parent, &event.hashes).expect("the index has no limits here");
    }
    index
}

/// Looks up each query of `workload`, and returns the microseconds of each lookup. The time includes reading the result
/// for every worker, as a placement does.
fn time_lookups(index: &PrefixIndex, workload: &IndexWorkload) -> Vec<f64> {
    let mut matches = PrefixMatches::new(usize::from(workload.workers));
    let mut chain = Vec::new();
    let mut latencies_us = Vec::with_capacity(workload.queries.len());
    for query in &workload.queries {
        // The copy brings the hashes into the cache of the processor, where they are when a router has just computed them.
        chain.clone_from(query);

        let started = Instant::now();
        index.find(&chain, &mut matches);
        black_box(matches.iter().map(|(_, len)| u64::from(len)).sum::<u64>());
        latencies_us.push(started.elapsed().as_secs_f64() * 1e6);
    }
    latencies_us
}

/// Compares the index's results for the first [`CHECKED_QUERIES`] queries with a plain set of blocks for each worker. Returns
/// the number of queries whose prefix length is wrong for any worker.
fn count_wrong(index: &PrefixIndex, workload: &IndexWorkload) -> u64 {
    let mut blocks_by_worker = vec![HashSet::<u64>::new(); usize::from(workload.workers)];
    for event in &workload.events {
        blocks_by_worker[usize::from(event.worker)].extend(&event.hashes);
    }

    let mut matches = PrefixMatches::new(blocks_by_worker.len());
    let mut wrong_answers = 0;
    for chain in workload.queries.iter().take(CHECKED_QUERIES) {
        index.find(chain, &mut matches);
        for (worker, blocks) in (0..workload.workers).zip(&blocks_by_worker) {
            let expected_blocks = chain.iter().take_while(|hash| blocks.contains(*hash)).count();
            if matches.prefix_len(Member(worker)) as usize != expected_blocks {
                wrong_answers += 1;
                break;
            }
        }
    }
    wrong_answers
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
