//! Part `foyer`: replay of the same trace through the store and through foyer, with equal memory and disk
//! space.
//!
//! Each run is a separate process. The first one starts with an empty folder, and the second one with the
//! data of the first. The measured time includes the generation of written blocks and the verification of
//! read ones, for both engines.

use std::path::{Path, PathBuf};

use anyhow::Context;
use hearth_workload::{Figure, Goal};

use super::trial::{CacheEngine, OpenResult, ReplayResult, Trial};
use super::{PEER, PEER_ABSENT, peer};
use crate::measure::median_pair;

/// The workload, and the capacity of the engines.
#[derive(Clone, Debug)]
pub(crate) struct FoyerPlan {
    pub(crate) dir: PathBuf,
    pub(crate) dram_bytes: u64,
    pub(crate) disk_bytes: u64,
    pub(crate) block_bytes: u64,
    /// The trace; `None` for generated sessions.
    pub(crate) trace: Option<PathBuf>,
    pub(crate) sessions: usize,
    pub(crate) requests: usize,
    pub(crate) rounds: usize,
}

/// Results of one engine: with an empty folder, and after reopening.
#[derive(Clone, Copy, Debug, Default)]
struct EngineRuns {
    cold: ReplayResult,
    warm_open: OpenResult,
    warm: ReplayResult,
}

/// Runs all rounds. Returns the figures, and the number of wrong answers of Hearth.
pub(crate) async fn measure(plan: &FoyerPlan) -> anyhow::Result<(Vec<Figure>, u64)> {
    let (mut ours, mut foyer) = (Vec::new(), Vec::new());
    for round in 0..plan.rounds {
        let engines = [Some(CacheEngine::Hearth), peer()];
        // The order of the engines alternates, so that a change of the disk's speed favours neither.
        for engine in engines.iter().cycle().skip(round % 2).take(2).copied().flatten() {
            let run = run(plan, engine).await?;
            if engine == CacheEngine::Hearth { &mut ours } else { &mut foyer }.push(run);
        }
    }
    let wrong = ours.iter().map(|run: &EngineRuns| run.cold.wrong + run.warm.wrong).sum();
    Ok((figures(plan, &ours, &foyer)?, wrong))
}

async fn run(plan: &FoyerPlan, engine: CacheEngine) -> anyhow::Result<EngineRuns> {
    let dir = plan.dir.join("trial");
    let (dram_bytes, disk_bytes) = (plan.dram_bytes, plan.disk_bytes);
    let trial = Trial { engine, dir: dir.clone(), dram_bytes, disk_bytes };
    let (_, cold) = trial.replay(&arguments(plan)).await?;
    print_replay(engine, "empty store", &cold);
    let (warm_open, warm) = trial.replay(&arguments(plan)).await?;
    print_replay(engine, "reopened store", &warm);
    remove(&dir)?;
    Ok(EngineRuns { cold, warm_open, warm })
}

fn print_replay(engine: CacheEngine, from: &str, result: &ReplayResult) {
    eprintln!(
        "foyer: {engine:?}, {from}: {:.2}% hit of {} blocks, {:.1} s, read {:.1} GB, wrote {:.1} GB, \
         {} lost, {} errors, {} wrong",
        result.hit_percent,
        result.working_set_blocks,
        result.elapsed_s,
        result.bytes_read as f64 / 1e9,
        result.bytes_written as f64 / 1e9,
        result.lost,
        result.errors,
        result.wrong,
    );
}

fn remove(dir: &Path) -> anyhow::Result<()> {
    std::fs::remove_dir_all(dir).context("cannot remove the blocks")
}

fn arguments(plan: &FoyerPlan) -> Vec<String> {
    let mut arguments = vec![
        format!("--block-bytes={}", plan.block_bytes),
        format!("--sessions={}", plan.sessions),
        format!("--requests={}", plan.requests),
        format!("--concurrency={}", plan.sessions),
        // A slow disk is not an error here.
        "--deadline-ms=60000".to_owned(),
    ];
    match &plan.trace {
        Some(trace) => arguments.push(format!("--trace={}", trace.display())),
        None => arguments.push(format!("--agents={}", plan.sessions)),
    }
    arguments
}

fn figures(plan: &FoyerPlan, ours: &[EngineRuns], foyer: &[EngineRuns]) -> anyhow::Result<Vec<Figure>> {
    let pairs: Vec<(EngineRuns, EngineRuns)> = ours.iter().copied().zip(foyer.iter().copied()).collect();
    let first = ours.first().context("there must be at least one round")?;
    let figure = |name: &str, unit: &str, value: fn(&EngineRuns) -> f64| match median_pair(&pairs, value) {
        Some((ours, foyer)) => Figure::new(name, unit, value(&ours)).with_peer(PEER, value(&foyer)),
        None => Figure::new(name, unit, value(first)).with_absent_peer(PEER, PEER_ABSENT),
    };
    let working_set = first.cold.working_set_blocks as f64 * plan.block_bytes as f64;
    let bound = first.cold.bound_percent;
    Ok(vec![
        Figure::new("different bytes of the trace", "GB", working_set / 1e9),
        Figure::new("capacity of the disk tier", "GB", plan.disk_bytes as f64 / 1e9),
        Figure::new("hit rate of an infinite cache", "%", bound),
        figure("hit rate", "%", |run| run.cold.hit_percent).with_goal(Goal::RatioAtLeast(1.0)),
        figure("requests", "1/s", |run| run.cold.requests_per_s()).with_goal(Goal::RatioAtLeast(1.0)),
        figure("gets, while busy", "GB/s", |run| run.cold.get_gb_per_s).with_goal(Goal::RatioAtLeast(1.0)),
        figure("puts, while busy", "GB/s", |run| run.cold.put_gb_per_s),
        figure("processor time, replay included", "s per GB", |run| run.cold.cpu_s_per_gb())
            .with_goal(Goal::RatioAtMost(1.0)),
        figure("memory without cached blocks, replay included", "MiB", |run| mib(run.cold.memory_bytes)),
        figure("blocks found but not returned", "blocks", |run| run.cold.lost as f64),
        figure("time to reopen", "ms", |run| run.warm_open.open_s * 1e3).with_goal(Goal::RatioAtMost(1.0)),
        figure("memory after reopening", "MiB", |run| mib(run.warm_open.memory_bytes)),
        figure("hit rate after reopening", "%", |run| run.warm.hit_percent),
        figure("requests after reopening", "1/s", |run| run.warm.requests_per_s()),
        figure("answers with wrong bytes", "blocks", |run| (run.cold.wrong + run.warm.wrong) as f64),
    ])
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(rounds: usize) -> FoyerPlan {
        FoyerPlan {
            dir: PathBuf::from("/nowhere"),
            dram_bytes: 1 << 28,
            disk_bytes: 1 << 30,
            block_bytes: 1 << 18,
            trace: None,
            sessions: 3,
            requests: 50,
            rounds,
        }
    }

    fn with_hits(hit_percent: f64) -> EngineRuns {
        let cold = ReplayResult { hit_percent, requests: 50, elapsed_s: 2.0, ..ReplayResult::default() };
        EngineRuns { cold, ..EngineRuns::default() }
    }

    #[test]
    fn both_engines_replay_the_same_trace() {
        let generated = arguments(&plan(1));
        assert!(
            generated.contains(&"--agents=3".to_owned()) && generated.contains(&"--requests=50".to_owned())
        );
        let traced = arguments(&FoyerPlan { trace: Some("t.jsonl".into()), ..plan(1) });
        assert!(traced.contains(&"--trace=t.jsonl".to_owned()));
        assert!(
            !traced.iter().any(|argument| argument.starts_with("--agents")),
            "the options exclude each other"
        );
    }

    #[test]
    fn figures_compare_runs_of_the_same_round() {
        let ours = [with_hits(80.0), with_hits(60.0), with_hits(90.0)];
        let foyer = [with_hits(40.0), with_hits(60.0), with_hits(80.0)];
        let figures = figures(&plan(3), &ours, &foyer).unwrap();
        let hit = figures.iter().find(|figure| figure.name == "hit rate").unwrap();
        assert_eq!((hit.ours, hit.peer, hit.met), (Some(90.0), Some(80.0), Some(true)));
    }

    #[test]
    fn without_foyer_no_goal_is_evaluated() {
        let figures = figures(&plan(1), &[with_hits(80.0)], &[]).unwrap();
        let hit = figures.iter().find(|figure| figure.name == "hit rate").unwrap();
        assert!(hit.peer_name.as_deref().unwrap().contains("absent"));
        assert_eq!((hit.ours, hit.met), (Some(80.0), None));
    }
}
