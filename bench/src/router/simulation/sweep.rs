//! `--sweep`: throughput and the time to the first token, from half to four times the sessions that fit into the store.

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

/// Concurrent sessions, relative to those whose average prompts fill the small store.
const LOADS: [f64; 5] = [0.5, 1.0, 1.5, 2.0, 4.0];
/// The small store's capacity per worker, in tokens: about 100 GB of memory.
const SMALL_STORE_TOKENS: u64 = 1_500_000;
/// Responses per worker before the measurement, during which its GPU memory fills.
const WARM_UP_ANSWERS: usize = 125;
/// Measured responses per worker. They take one to several simulated hours.
const MEASURED_ANSWERS: usize = 875;
/// Goal for the throughput at the highest load, relative to the peak.
const OVERLOAD_GOAL: f64 = 0.9;
/// Goal for the throughput at each load, relative to that without the queue.
const ANY_LOAD_GOAL: f64 = 0.98;
/// Goal for the p99 of the first token at each load, relative to that without the queue.
const P99_GOAL: f64 = 1.25;
/// Requests count as queueing if the p90 of the first token exceeds this.
const QUEUEING_P90_S: f64 = 10.0;

/// The results of a sweep.
#[derive(Default)]
pub(super) struct RateSweep {
    pub(super) figures: Vec<Figure>,
    pub(super) runs: Vec<serde_json::Value>,
    pub(super) wrong: u64,
    panels: Vec<Panel>,
}

/// A workload on a fleet with one size of the store.
struct SweptStore<'a> {
    options: &'a CaseOptions,
    workload: &'a Workload,
    hardware: Hardware,
    /// The concurrent sessions at each of the [`LOADS`].
    sessions: [usize; LOADS.len()],
}

impl RateSweep {
    /// Measures `workload` at all [`LOADS`], and adds the results and the chart panels. All routers have the same store: a
    /// small one in memory, and then one on NVMe that keeps all sessions.
    ///
    /// Fails if the workload has recorded times, because its load cannot be varied.
    pub(super) fn add(&mut self, options: &CaseOptions, workload: &Workload) -> anyhow::Result<()> {
        let has_own_times = workload.sessions.iter().all(|session| session.start.is_some());
        ensure!(
            !has_own_times,
            "{} has only its recorded load; use --speed instead of --sweep",
            workload.name
        );

        let fitting_sessions = super::count_sessions(workload, SMALL_STORE_TOKENS * options.workers as u64);
        let sessions = LOADS.map(|load| (load * fitting_sessions as f64).ceil() as usize);
        for store_tokens in [SMALL_STORE_TOKENS, options.hardware.store_tokens] {
            let hardware = Hardware { host_tokens: 0, store_tokens, ..options.hardware };
            self.add_store(&SweptStore { options, workload, hardware, sessions })?;
        }
        Ok(())
    }

    /// Returns the chart as SVG.
    pub(super) fn chart(&self) -> String {
        let lines = ["All routers have the same store, which starts warm.".into()];
        plot::render_page("Simulated fleet: throughput against sessions", &lines, &self.panels)
    }

    /// Compares Hearth with the other routers over one store.
    fn add_store(&mut self, store: &SweptStore<'_>) -> anyhow::Result<()> {
        let SweptStore { options, hardware, .. } = store;
        let store_gb = hardware.store_tokens * hardware.token_bytes / 1_000_000_000;
        let title = format!("{}, store of {store_gb} GB per GPU", store.workload.name);
        let with_plain_lru = |router| Fleet { refreshes_waiting: false, ..options.fleet(router) };

        let ours = self.measure_all(store, options.fleet(RouterKind::Hearth))?;
        let unqueued = self.measure_all(store, with_plain_lru(RouterKind::HearthWithoutQueue))?;
        let dynamo = self.measure_all(store, options.fleet(RouterKind::Dynamo))?;
        let least_requests = self.measure_all(store, options.fleet(RouterKind::LeastRequests))?;
        // Refreshes change nothing in a store that keeps all sessions.
        let is_small = hardware.store_tokens == SMALL_STORE_TOKENS;
        let dynamo_with_lru =
            if is_small { self.measure_all(store, with_plain_lru(RouterKind::Dynamo))? } else { Vec::new() };

        for (index, sessions) in store.sessions.into_iter().enumerate() {
            let name = format!("{title}, {sessions} sessions");
            self.compare_routers(
                &name,
                &ours[index],
                &unqueued[index],
                [&dynamo[index], &least_requests[index]],
            );
            if let Some(plain) = dynamo_with_lru.get(index) {
                let name = format!("{name}: throughput beneath {}", plain.router);
                let figure = Figure::new(name, "tokens/s", dynamo[index].throughput);
                self.figures.push(figure.with_peer("plain LRU", plain.throughput));
            }
            if ours[index].ttft_s.p90 >= QUEUEING_P90_S {
                let fleet = Fleet { priorities: true, ..options.fleet(RouterKind::Hearth) };
                let prioritized = self.measure(store, fleet, sessions)?;
                self.compare_priorities(&name, &prioritized, &ours[index]);
            }
        }

        let peak = ours.iter().map(|run| run.throughput).fold(0.0, f64::max);
        let name = format!("{title}: throughput at the highest load");
        let overloaded =
            Figure::new(name, "tokens/s", ours[LOADS.len() - 1].throughput).with_peer("peak", peak);
        self.figures.push(overloaded.with_goal(Goal::RatioAtLeast(OVERLOAD_GOAL)));

        let curve = |runs: &[RouterResult], colour, dashed| {
            let points =
                store.sessions.iter().zip(runs).map(|(sessions, run)| (*sessions as f64, run.throughput));
            Curve { name: runs[0].router.into(), colour, dashed, points: points.collect() }
        };
        self.panels.push(Panel {
            title,
            x_label: "concurrent sessions",
            y_label: "output tokens/s per GPU",
            x_scale: Scale::Logarithmic(2.0),
            legend: SeriesLabelPosition::UpperLeft,
            y_range: None,
            curves: vec![
                curve(&least_requests, plot::GREY, false),
                curve(&dynamo, plot::BLUE, false),
                curve(&unqueued, plot::VERMILION, true),
                curve(&ours, plot::VERMILION, false),
            ],
        });
        Ok(())
    }

    /// Runs `fleet` at each of the [`LOADS`], and returns the results in that order.
    fn measure_all(&mut self, store: &SweptStore<'_>, fleet: Fleet) -> anyhow::Result<Vec<RouterResult>> {
        store.sessions.into_iter().map(|sessions| self.measure(store, fleet, sessions)).collect()
    }

    /// Runs `fleet` with a number of concurrent `sessions`. Also adds the run to `runs`, and its violated invariants to
    /// `wrong`.
    fn measure(
        &mut self,
        store: &SweptStore<'_>,
        fleet: Fleet,
        sessions: usize,
    ) -> anyhow::Result<RouterResult> {
        let SweptStore { options, workload, hardware, .. } = store;
        let first_answer = WARM_UP_ANSWERS * options.workers;
        let measured_answers = first_answer..first_answer + MEASURED_ANSWERS * options.workers;
        let arrivals = options.arrivals(workload, sessions)?.sustained(measured_answers, options.seed);
        let result = RouterResult::of(&fleet, fleet.run(&arrivals, hardware)?);

        eprintln!("{sessions:4} sessions, {:5.1} tokens/s, {}", result.throughput, result.line());
        self.wrong += result.wrong;
        self.runs.push(serde_json::json!({
            "workload": workload.name,
            "sessions": sessions,
            "store_tokens": hardware.store_tokens,
            "refreshes_waiting": fleet.refreshes_waiting,
            "result": result.to_json(),
        }));
        Ok(result)
    }

    /// Adds the results that compare Hearth at one load with itself without the queue, and with the `peers`.
    fn compare_routers(
        &mut self,
        name: &str,
        ours: &RouterResult,
        unqueued: &RouterResult,
        peers: [&RouterResult; 2],
    ) {
        let throughput = |peer: &RouterResult| {
            Figure::new(format!("{name}: throughput"), "tokens/s", ours.throughput)
                .with_peer(peer.router, peer.throughput)
        };
        self.figures.push(throughput(unqueued).with_goal(Goal::RatioAtLeast(ANY_LOAD_GOAL)));
        self.figures.extend(peers.map(throughput));

        let p99 = Figure::new(format!("{name}: TTFT p99"), "s", ours.ttft_s.p99)
            .with_peer(unqueued.router, unqueued.ttft_s.p99)
            .with_goal(Goal::RatioAtMost(P99_GOAL));
        let longest = Figure::new(format!("{name}: longest TTFT"), "s", ours.ttft_s.max)
            .with_peer(unqueued.router, unqueued.ttft_s.max);
        self.figures.extend([p99, longest]);
    }

    /// Adds the results that compare the times of urgent requests with and without priorities.
    fn compare_priorities(&mut self, name: &str, prioritized: &RouterResult, ours: &RouterResult) {
        let p50 = Figure::new(format!("{name}: urgent p50"), "s", prioritized.tagged_ttft_s.p50)
            .with_peer("without priorities", ours.tagged_ttft_s.p50)
            .with_goal(Goal::RatioAtMost(TAGGED_GOAL));
        let p99 = Figure::new(format!("{name}: urgent p99"), "s", prioritized.tagged_ttft_s.p99)
            .with_peer("without priorities", ours.tagged_ttft_s.p99)
            .with_goal(Goal::RatioAtMost(1.0));
        self.figures.extend([p50, p99]);
    }
}
