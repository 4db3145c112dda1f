//! `router-placement`: time to place a request, which means looking up a chain of 1,000 blocks on 64 workers
//! and choosing a worker.
//!
//! The first part runs in one process and on one thread, without a network. The second part uses a node over
//! loopback, compared with almost empty calls (`loopback.rs`). The third part measures the processing of
//! events from engines (`reports.rs`).

mod http;
mod loopback;
mod reports;

use std::time::Instant;

use clap::Args;
use hearth_proto::Tier;
use hearth_router::catalog::{
    Catalog, CatalogSettings, Pool, PoolKey, Query, QueryResult, StoredBlocks, WorkerKey,
};
use hearth_router::placement::{self, RequestId, ReservationChange};
use hearth_router::workers::{
    ClusterPrefix, FamilyId, Fleet, ReportedLoad, RoutingRequest, WorkerCandidate, WorkerReport,
};
use hearth_workload::{BenchReport, Figure, Goal};
use rand::Rng;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng;

use crate::ReportArgs;

const WORKERS: usize = 64;
const SESSIONS_EACH: usize = 10;
const BLOCK_TOKENS: u32 = 16;
/// Size of a block for a model with 8 billion parameters and 16-bit keys and values.
const BLOCK_BYTES: u64 = 2 << 20;
/// Number of blocks at the start of all sessions that are equal.
const SHARED_BLOCKS: usize = 64;
/// Number of blocks of a session that its worker has, and number of blocks in a request.
const HELD_BLOCKS: usize = 900;
const REQUEST_BLOCKS: usize = 1_000;
/// Number of requests that are placed and not completed.
const PENDING_REQUESTS: u128 = 512;
const GOAL_US: f64 = 20.0;
const NOW_MS: u64 = 1_000;

#[derive(Debug, Args)]
pub(crate) struct PlacementArgs {
    #[command(flatten)]
    report: ReportArgs,
}

/// A session: the blocks of its next request, and the worker that has the first [`HELD_BLOCKS`] of them.
struct RoutedSession {
    chain: Vec<u64>,
    worker: usize,
    /// Number of blocks in the memory of the GPU. The others are in the memory of the host.
    gpu_blocks: usize,
}

/// Runs the benchmark. Returns false if an answer was wrong or, with `--check`, the goal was missed.
pub(crate) async fn run(args: &PlacementArgs) -> anyhow::Result<bool> {
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let (mut figures, mut wrong) =
        place_in_process(if args.report.quick { 20_000 } else { 200_000 }, &mut rng)?;
    for (more, more_wrong) in [
        reports::figures(args.report.quick, &mut rng)?,
        loopback::figures(args.report.quick, &mut rng).await?,
    ] {
        figures.extend(more);
        wrong += more_wrong;
    }
    let command = format!("hearth-bench router-placement{}", if args.report.quick { " --quick" } else { "" });
    let report = BenchReport::new(command, figures, wrong);
    args.report.publish(&report)?;
    Ok(report.wrong == 0 && (!args.report.check || report.passes()))
}

fn place_in_process(requests: u128, rng: &mut ChaCha8Rng) -> anyhow::Result<(Vec<Figure>, u64)> {
    let catalog = Catalog::new(CatalogSettings::new(usize::MAX, [rng.random(), rng.random()]));
    let key = PoolKey::new("model", "tenant", None, BLOCK_TOKENS)?;
    let names: Vec<WorkerKey> =
        (0..WORKERS).map(|number| WorkerKey::new(&worker_name(number), 0)).collect::<Result<_, _>>()?;
    let pool =
        names.iter().map(|name| catalog.register(&key, name, 0)).collect::<Result<Vec<_>, _>>()?.remove(0);
    let sessions = random_sessions(rng);
    register_sessions(&pool, &names, &sessions)?;
    let family = FamilyId::of(&key);
    let mut fleet = Fleet::new(placement::PlacementSettings::default());
    for name in &names {
        fleet.apply_report(family.worker(name), &random_report(rng), 0);
    }
    let (mut answer, mut latencies_us, mut wrong) = (QueryResult::new(), Vec::new(), 0);
    for number in 0..requests {
        let session = &sessions[rng.random_range(0..sessions.len())];
        let ask = RoutingRequest {
            block_bytes: Some(BLOCK_BYTES),
            session: Some(session.chain[REQUEST_BLOCKS - 1]),
            first_block: session.chain[0],
            ..RoutingRequest::new(RequestId(number), REQUEST_BLOCKS as u32 * BLOCK_TOKENS, BLOCK_TOKENS)
        };
        // Complete an earlier request, so that the number of pending ones is constant.
        let completed = number
            .checked_sub(PENDING_REQUESTS)
            .map(|completed| ReservationChange::Complete(RequestId(completed)));
        let started = Instant::now();
        pool.query(Query::SequenceHashes(&session.chain), &mut answer)?;
        let contenders: Vec<WorkerCandidate> = answer
            .workers()
            .map(|found| WorkerCandidate { worker: family.worker(found.worker), prefix: found.prefix })
            .collect();
        let placed = fleet.place(&ask, &contenders, ClusterPrefix::default(), NOW_MS)?;
        latencies_us.push(started.elapsed().as_secs_f64() * 1e6);
        anyhow::ensure!(placed.placement.terms.total_s.is_finite(), "the cost of a placement is not finite");
        let prefix = contenders[session.worker].prefix;
        let is_found =
            (prefix.gpu_blocks as usize, prefix.host_blocks as usize) == (session.gpu_blocks, HELD_BLOCKS);
        wrong += u64::from(!is_found || placed.reservation.is_none());
        if let Some(completed) = completed {
            fleet.apply_change(completed, None, NOW_MS)?;
        }
    }
    latencies_us.sort_by(f64::total_cmp);
    let what =
        format!("a request of {REQUEST_BLOCKS} blocks placed on one of {WORKERS} workers, lookup included");
    let figures = vec![
        Figure::new(format!("{what}, p50"), "us", quantile(&latencies_us, 0.5)),
        Figure::new(format!("{what}, p99"), "us", quantile(&latencies_us, 0.99))
            .with_goal(Goal::AtMost(GOAL_US)),
    ];
    Ok((figures, wrong))
}

/// Returns a quantile of sorted values, or `None` without values.
fn quantile(sorted: &[f64], share: f64) -> Option<f64> {
    let last = sorted.len().checked_sub(1)?;
    sorted.get((last as f64 * share) as usize).copied()
}

fn worker_name(worker: usize) -> String {
    format!("{worker:02}")
}

/// Returns a report of a worker with a random load.
fn random_report(rng: &mut ChaCha8Rng) -> WorkerReport {
    let load = ReportedLoad {
        waiting_requests: 1,
        waiting_tokens: rng.random_range(1..40_000),
        running_sequences: rng.random_range(0..64),
        blocks: 20_000,
    };
    WorkerReport { load: Some(load), blocks_max: Some(50_000), ..WorkerReport::default() }
}

/// Returns random sessions, the same number for each worker.
fn random_sessions(rng: &mut ChaCha8Rng) -> Vec<RoutedSession> {
    let shared: Vec<u64> = (0..SHARED_BLOCKS).map(|_| rng.random()).collect();
    let mut sessions = Vec::new();
    for worker in (0..WORKERS).flat_map(|worker| [worker; SESSIONS_EACH]) {
        let mut chain = shared.clone();
        chain.extend((SHARED_BLOCKS..REQUEST_BLOCKS).map(|_| rng.random::<u64>()));
        sessions.push(RoutedSession {
            chain,
            worker,
            gpu_blocks: rng.random_range(SHARED_BLOCKS..=HELD_BLOCKS),
        });
    }
    sessions
}

/// Adds the blocks of each session to the catalog: some in the memory of the worker's GPU, and all in the
/// memory of its host.
fn register_sessions(pool: &Pool, names: &[WorkerKey], sessions: &[RoutedSession]) -> anyhow::Result<()> {
    for RoutedSession { chain, worker, gpu_blocks } in sessions {
        for (tier, blocks) in [(Tier::Gpu, &chain[..*gpu_blocks]), (Tier::Host, &chain[..HELD_BLOCKS])] {
            let stored = StoredBlocks { hashes: blocks, ..StoredBlocks::default() };
            pool.add_blocks(&names[*worker], tier, &stored, 0)?;
        }
    }
    Ok(())
}
