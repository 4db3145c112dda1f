//! `--sweep`: throughput against the time to the first token, from a light load to four times the sessions that fit.

use anyhow::ensure;
use hearth_workload::plot::{self, Curve, Panel, Scale, SeriesLabelPosition};
use hearth_workload::sessions::Workload;
use hearth_workload::{Figure, Goal};

use super::cases::CaseOptions;
use super::figures::TAGGED_GOAL;
use super::fleet::Fleet;
use super::hardware::Hardware;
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
/// Goal for the throughput at the same p90, relative to round robin.
const ROUND_ROBIN_GOAL: f64 = 7.0;
/// Goal for the throughput at the same p90, relative to sticky sessions.
const STICKY_GOAL: f64 = 1.5;
/// Goal for the throughput at each load, relative to sticky sessions.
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
    /// Measures `workload` at all [`LOADS`] with round robin, sticky sessions and Hearth, and adds the figures and the
    /// panels of the chart. The last two routers run both with a small store in memory, and with a store on NVMe that
    /// keeps all sessions.
    ///
    /// Fails if the workload has recorded times, because its load cannot be varied.
    pub(super) fn add(&mut self, options: &CaseOptions, workload: &Workload) -> anyhow::Result<()> {
        let has_own_times = workload.sessions.iter().all(|session| session.start.is_some());
        ensure!(
            !has_own_times,
            "{} has only its recorded load; use --speed instead of --sweep",
            workload.name
        );

        // Without a store, each engine offloads to the same amount of its own host's memory.
        let without_store = Hardware { host_tokens: SMALL_STORE_TOKENS, store_tokens: 0, ..options.hardware };
        let round_robin =
            self.measure(options, workload, options.fleet(RouterKind::RoundRobin), &without_store)?;

        let hearth_fleet = options.fleet(RouterKind::Hearth);
        let prioritized_fleet = Fleet { priorities: true, ..hearth_fleet };
        for store_tokens in [SMALL_STORE_TOKENS, options.hardware.store_tokens] {
            let hardware = Hardware { host_tokens: 0, store_tokens, ..options.hardware };
            let sticky = self.measure(options, workload, options.fleet(RouterKind::Sticky), &hardware)?;
            let ours = self.measure(options, workload, hearth_fleet, &hardware)?;
            let prioritized = self.measure(options, workload, prioritized_fleet, &hardware)?;

            let store_gb = store_tokens * hardware.token_bytes / 1_000_000_000;
            let title = format!("{}, store of {store_gb} GB per GPU", workload.name);
            self.compare_at_p90_limits(&title, &ours, &round_robin, ROUND_ROBIN_GOAL);
            self.compare_at_p90_limits(&title, &ours, &sticky, STICKY_GOAL);
            for (index, load) in LOADS.iter().enumerate() {
                let name = format!("{title}, load {load}");
                self.compare_at_load(&name, &ours[index], &prioritized[index], &sticky[index]);
            }
            self.add_panel(title, &round_robin, &sticky, &ours);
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
        plot::render_page("Simulated fleet: throughput against TTFT", &lines, &self.panels)
    }

    /// Runs `fleet` at each of the [`LOADS`], and returns the results in that order. Also adds each run to `runs`, and
    /// its violated invariants to `wrong`.
    fn measure(
        &mut self,
        options: &CaseOptions,
        workload: &Workload,
        fleet: Fleet,
        hardware: &Hardware,
    ) -> anyhow::Result<Vec<RouterResult>> {
        let fitting_sessions = super::count_sessions(workload, SMALL_STORE_TOKENS * options.workers as u64);
        let mut results = Vec::new();
        for load in LOADS {
            let sessions = (load * fitting_sessions as f64).ceil() as usize;
            let arrivals = options.arrivals(workload, sessions)?.sustained(WORKER_ANSWERS * options.workers);
            let outcome = fleet.run(&arrivals, hardware)?;
            let result = RouterResult::of(&fleet, outcome);

            eprintln!("{sessions:4} sessions, {}", result.line());
            self.wrong += result.wrong;
            self.runs.push(serde_json::json!({
                "workload": workload.name,
                "load": load,
                "sessions": sessions,
                "store_tokens": hardware.store_tokens,
                "result": result.to_json(),
            }));
            results.push(result);
        }
        Ok(results)
    }

    /// Adds a figure for each of the [`P90_LIMITS_S`]: the highest throughput of Hearth and of `peer` at which the p90 of
    /// the first token stays within the limit. The goal is a ratio of at least `ratio_min`. A limit that the peer misses
    /// at every load gets no figure.
    fn compare_at_p90_limits(
        &mut self,
        title: &str,
        ours: &[RouterResult],
        peer: &[RouterResult],
        ratio_min: f64,
    ) {
        for limit_s in P90_LIMITS_S {
            let Some(peer_throughput) = throughput_at(peer, limit_s) else { continue };
            let throughput = throughput_at(ours, limit_s).unwrap_or(0.0);
            let name = format!("{title}: throughput at a p90 of {limit_s} s");
            let figure = Figure::new(name, "tokens/s", throughput).with_peer(peer[0].router, peer_throughput);
            self.figures.push(figure.with_goal(Goal::RatioAtLeast(ratio_min)));
        }
    }

    /// Adds a figure that compares Hearth's throughput at one load with that of sticky sessions. If requests queue at
    /// that load, also compares the p99 of the first token, and the times of urgent requests with and without priorities.
    fn compare_at_load(
        &mut self,
        name: &str,
        ours: &RouterResult,
        prioritized: &RouterResult,
        sticky: &RouterResult,
    ) {
        let throughput = Figure::new(format!("{name}: throughput"), "tokens/s", ours.throughput)
            .with_peer(sticky.router, sticky.throughput)
            .with_goal(Goal::RatioAtLeast(ANY_LOAD_GOAL));
        self.figures.push(throughput);

        if ours.ttft_s.p90 >= QUEUEING_P90_S {
            let p99 = Figure::new(format!("{name}: TTFT p99"), "s", ours.ttft_s.p99)
                .with_peer(sticky.router, sticky.ttft_s.p99);
            let urgent_p50 = Figure::new(format!("{name}: urgent p50"), "s", prioritized.tagged_ttft_s.p50)
                .with_peer("without priorities", ours.tagged_ttft_s.p50)
                .with_goal(Goal::RatioAtMost(TAGGED_GOAL));
            let urgent_p99 = Figure::new(format!("{name}: urgent p99"), "s", prioritized.tagged_ttft_s.p99)
                .with_peer("without priorities", ours.tagged_ttft_s.p99)
                .with_goal(Goal::RatioAtMost(1.0));
            self.figures.extend([p99, urgent_p50, urgent_p99]);
        }
    }

    /// Adds a panel to the chart, with a curve for each router.
    fn add_panel(
        &mut self,
        title: String,
        round_robin: &[RouterResult],
        sticky: &[RouterResult],
        ours: &[RouterResult],
    ) {
        let mut curves = Vec::new();
        for (runs, colour) in [(round_robin, plot::GREY), (sticky, plot::BLUE), (ours, plot::VERMILION)] {
            let points = runs.iter().map(|run| (run.ttft_s.p90, run.throughput / 1e3)).collect();
            curves.push(Curve { name: runs[0].router.into(), colour, dashed: false, points });
        }
        self.panels.push(Panel {
            title,
            x_label: "TTFT, p90 (s)",
            y_label: "1,000 tokens/s per GPU",
            x_scale: Scale::Logarithmic(10.0),
            legend: SeriesLabelPosition::UpperRight,
            y_range: None,
            curves,
        });
    }
}

/// Returns the highest throughput at which the p90 of the first token is at most `limit_s`, or `None` if every run
/// exceeds the limit. `runs` are in order of load, and the throughput between two of them is interpolated as in the
/// chart.
fn throughput_at(runs: &[RouterResult], limit_s: f64) -> Option<f64> {
    let within_limit = runs.iter().filter(|run| run.ttft_s.p90 <= limit_s);
    let mut throughputs: Vec<f64> = within_limit.map(|run| run.throughput).collect();

    for (lighter, heavier) in runs.iter().zip(&runs[1..]) {
        // The position of the limit between the two runs, on the logarithmic axis of the chart.
        let position = (limit_s / lighter.ttft_s.p90).ln() / (heavier.ttft_s.p90 / lighter.ttft_s.p90).ln();
        if (0.0..1.0).contains(&position) {
            throughputs.push(lighter.throughput + position * (heavier.throughput - lighter.throughput));
        }
    }
    throughputs.into_iter().max_by(f64::total_cmp)
}
