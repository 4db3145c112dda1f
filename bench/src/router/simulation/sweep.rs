//! `--sweep`: throughput against the time to the first token, from a light load to four times the sessions that fit.

use anyhow::ensure;
use hearth_workload::plot::{self, Curve, Panel, Scale, SeriesLabelPosition};
use hearth_workload::sessions::Workload;
use hearth_workload::{Figure, Goal};

use super::cases::CaseOptions;
use super::figures::TAGGED_GOAL;
use super::fleet::Fleet;
use super::routers::RouterKind;
use super::summary::RouterResult;

/// Concurrent sessions, relative to those whose average prompts fill the small store. Round robin needs the light loads.
const LOADS: [f64; 8] = [0.0625, 0.25, 0.5, 0.75, 1.0, 1.5, 2.0, 4.0];
/// Tokens of the small store for each worker: about 100 GB of memory.
const SMALL_STORE_TOKENS: u64 = 1_500_000;
/// Answers of each worker in a run. They take one to several simulated hours.
const WORKER_ANSWERS: usize = 1_500;
/// Limits of the p90 of the first token at which throughputs are compared.
const P90_LIMITS_S: [f64; 2] = [10.0, 60.0];
/// Goals for the throughput at the same p90, relative to round robin and to sticky sessions, and to the latter at any load.
const ROUND_ROBIN_GOAL: f64 = 7.0;
const STICKY_GOAL: f64 = 1.5;
const ANY_LOAD_GOAL: f64 = 0.98;
/// Requests count as queueing if the p90 of the first token exceeds this.
const QUEUEING_P90_S: f64 = 10.0;

/// The results of a sweep.
#[derive(Default)]
pub(super) struct LoadSweep {
    pub(super) figures: Vec<Figure>,
    pub(super) runs: Vec<serde_json::Value>,
    pub(super) wrong: u64,
    panels: Vec<Panel>,
}

impl LoadSweep {
    /// Measures a workload with a store in memory, and with one on NVMe that keeps all sessions.
    pub(super) fn add(&mut self, options: &CaseOptions, workload: &Workload) -> anyhow::Result<()> {
        let has_own_times = workload.sessions.iter().all(|session| session.start.is_some());
        ensure!(
            !has_own_times,
            "{} has only its recorded load; use --speed instead of --sweep",
            workload.name
        );
        // Without a store, each engine offloads to the same amount of its own host's memory.
        let round_robin =
            self.measure(options, workload, (RouterKind::RoundRobin, false), [SMALL_STORE_TOKENS, 0])?;
        for store_tokens in [SMALL_STORE_TOKENS, options.hardware.store_tokens] {
            let mut measure =
                |router, priorities| self.measure(options, workload, (router, priorities), [0, store_tokens]);
            let sticky = measure(RouterKind::Sticky, false)?;
            let (ours, prioritized) =
                (measure(RouterKind::Hearth, false)?, measure(RouterKind::Hearth, true)?);
            let store_gb = store_tokens * options.hardware.token_bytes / 1_000_000_000;
            let title = format!("{}, store of {store_gb} GB per GPU", workload.name);
            for (peer, goal) in [(&round_robin, ROUND_ROBIN_GOAL), (&sticky, STICKY_GOAL)] {
                self.figures.extend(P90_LIMITS_S.into_iter().filter_map(|limit_s| {
                    let name = format!("{title}: throughput at a p90 of {limit_s} s");
                    let figure = Figure::new(name, "tokens/s", throughput_at(&ours, limit_s).unwrap_or(0.0));
                    Some(
                        figure
                            .with_peer(peer[0].router, throughput_at(peer, limit_s)?)
                            .with_goal(Goal::RatioAtLeast(goal)),
                    )
                }));
            }
            for (index, load) in LOADS.iter().enumerate() {
                self.compare_at_load(
                    &format!("{title}, load {load}"),
                    [&ours, &prioritized, &sticky].map(|runs| &runs[index]),
                );
            }
            let curves = [(&round_robin, plot::GREY), (&sticky, plot::BLUE), (&ours, plot::VERMILION)];
            let curves = curves.map(|(runs, colour)| Curve {
                name: runs[0].router.into(),
                colour,
                dashed: false,
                points: runs.iter().map(|run| (run.ttft_s.p90, run.throughput / 1e3)).collect(),
            });
            self.panels.push(Panel {
                title,
                x_label: "first token, p90 (s)",
                y_label: "1,000 tokens/s per GPU",
                x_scale: Scale::Logarithmic(10.0),
                legend: SeriesLabelPosition::UpperRight,
                y_range: None,
                curves: curves.into(),
            });
        }
        Ok(())
    }

    /// Returns the chart as SVG.
    pub(super) fn chart(&self) -> String {
        let lines = [
            "Each curve runs from a light load to four times the sessions that fit into the small store."
                .into(),
            "Round robin has no store. Times count from the arrival at the gateway.".into(),
        ];
        plot::render_page("Simulated fleet: throughput against the first token", &lines, &self.panels)
    }

    /// Runs one router at all loads.
    fn measure(
        &mut self,
        options: &CaseOptions,
        workload: &Workload,
        (router, priorities): (RouterKind, bool),
        [host_tokens, store_tokens]: [u64; 2],
    ) -> anyhow::Result<Vec<RouterResult>> {
        let fleet = Fleet { workers: options.workers, router, priorities, seed: options.seed };
        let hardware = options.hardware.with_memory(options.hardware.gpu_tokens, host_tokens, store_tokens);
        let fitting = super::count_sessions(workload, SMALL_STORE_TOKENS * options.workers as u64);
        let run = |load: &f64| {
            let sessions = (load * fitting as f64).ceil() as usize;
            let arrivals = options.arrivals(workload, sessions)?.sustained(WORKER_ANSWERS * options.workers);
            let result = RouterResult::of(&fleet, fleet.run(&arrivals, &hardware)?);
            eprintln!("{sessions:4} sessions, {}", result.line());
            self.wrong += result.wrong;
            self.runs.push(serde_json::json!({
                "workload": workload.name, "load": load, "sessions": sessions, "store_tokens": store_tokens,
                "result": result.to_json(),
            }));
            Ok(result)
        };
        LOADS.iter().map(run).collect()
    }

    fn compare_at_load(&mut self, name: &str, [ours, prioritized, sticky]: [&RouterResult; 3]) {
        let figure = |what, unit, value| Figure::new(format!("{name}: {what}"), unit, value);
        let throughput =
            figure("throughput", "tokens/s", ours.throughput).with_peer(sticky.router, sticky.throughput);
        self.figures.push(throughput.with_goal(Goal::RatioAtLeast(ANY_LOAD_GOAL)));
        if ours.ttft_s.p90 >= QUEUEING_P90_S {
            let (urgent, normal, peer) =
                (prioritized.tagged_ttft_s, ours.tagged_ttft_s, "without priorities");
            self.figures.extend([
                figure("TTFT p99", "s", ours.ttft_s.p99).with_peer(sticky.router, sticky.ttft_s.p99),
                figure("urgent p50", "s", urgent.p50)
                    .with_peer(peer, normal.p50)
                    .with_goal(Goal::RatioAtMost(TAGGED_GOAL)),
                figure("urgent p99", "s", urgent.p99)
                    .with_peer(peer, normal.p99)
                    .with_goal(Goal::RatioAtMost(1.0)),
            ]);
        }
    }
}

/// Returns the highest throughput with a p90 of at most `limit_s`, interpolated between loads as in the chart.
fn throughput_at(runs: &[RouterResult], limit_s: f64) -> Option<f64> {
    let between = runs.iter().zip(&runs[1..]).filter_map(|(low, high)| {
        let share = (limit_s / low.ttft_s.p90).ln() / (high.ttft_s.p90 / low.ttft_s.p90).ln();
        (0.0..1.0).contains(&share).then_some(low.throughput + share * (high.throughput - low.throughput))
    });
    let measured = runs.iter().filter(|run| run.ttft_s.p90 <= limit_s).map(|run| run.throughput);
    measured.chain(between).max_by(f64::total_cmp)
}
