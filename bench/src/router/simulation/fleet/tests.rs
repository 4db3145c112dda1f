//! Invariants of the simulated fleet.

use hearth_proto::Urgency;
use hearth_workload::sessions::Quantiles;
use hearth_workload::sessions::agents::{AgentParams, generate};

use super::state::{FleetState, ScheduledEvent};
use super::store::SimulatedStore;
use super::worker::SimulatedWorker;
use super::{Fleet, FleetOutcome};
use crate::router::simulation::arrivals::{ArrivalOptions, Arrivals, ns, seconds};
use crate::router::simulation::hardware::Hardware;
use crate::router::simulation::notification::FleetNotification;
use crate::router::simulation::routers::RouterKind;
use crate::router::simulation::summary::ideal_ttft_s;

/// Hardware with little memory, so that requests wait and blocks are evicted.
fn small() -> Hardware {
    Hardware { gpu_tokens: 200_000, host_tokens: 150_000, store_tokens: 100_000, ..Hardware::default() }
}

fn arrivals(sessions: usize, hardware: &Hardware) -> Arrivals {
    // Real sessions have hundreds of requests. These are short, but still overflow the memories of `small`.
    let requests = Quantiles::from_percentiles([3., 3., 4., 6., 8., 12., 14., 16., 18., 19., 20.]);
    let workload = generate(&AgentParams { requests, ..AgentParams::default() }, sessions, 3).unwrap();
    let options = ArrivalOptions {
        speed: 1.0,
        sessions: 12,
        think_time_max_s: 60.0,
        tagged_share: 0.3,
        tokens_max: hardware.gpu_tokens / 64 * 64,
        seed: 5,
    };
    Arrivals::new(&workload, options).unwrap()
}

fn run(router: RouterKind, workers: usize, priorities: bool, hardware: &Hardware) -> FleetOutcome {
    let fleet = Fleet { workers, router, priorities, refreshes_waiting: true, seed: 7 };
    fleet.run(&arrivals(12, hardware), hardware).unwrap()
}

#[test]
fn requests_end_once_and_memories_never_overflow() {
    for router in RouterKind::ALL {
        for priorities in [false, true] {
            let outcome = run(router, 3, priorities, &small());
            assert_eq!(outcome.wrong, 0, "{router:?}");
            assert!(
                outcome.served.iter().all(|served| served.ttft_ns > 0 && served.answer_ns >= served.ttft_ns)
            );
            let found = |served: &super::ServedRequest| served.resident_tokens + served.loaded_tokens;
            assert!(outcome.served.iter().all(|served| found(served) < served.prompt_tokens));
            assert!(outcome.served.iter().any(|served| served.loaded_tokens > 0), "{router:?}");
            assert!(outcome.busy_ns.iter().all(|busy_ns| *busy_ns <= outcome.elapsed_ns));
        }
    }
}

#[test]
fn outcomes_depend_on_the_seed_alone() {
    let outcome = || run(RouterKind::Hearth, 3, true, &small());
    assert_eq!(outcome(), outcome());
    let arrivals = arrivals(12, &small());
    let fleet =
        Fleet { workers: 3, router: RouterKind::Hearth, priorities: true, refreshes_waiting: true, seed: 8 };
    assert_ne!(outcome(), fleet.run(&arrivals, &small()).unwrap());
}

#[test]
fn with_one_worker_all_routers_without_a_queue_are_equal() {
    let of = |router| run(router, 1, false, &small()).served;
    let first = of(RouterKind::RoundRobin);
    for router in RouterKind::ALL.into_iter().filter(|router| !router.has_queue()) {
        assert_eq!(of(router), first, "{router:?}");
    }
}

#[test]
fn the_rules_of_peers_use_all_workers_and_find_more_blocks_than_round_robin() {
    let hardware = Hardware { gpu_tokens: 832_000, host_tokens: 0, store_tokens: 0, ..Hardware::default() };
    let resident = |outcome: &FleetOutcome| -> u64 {
        outcome.served.iter().map(|served| u64::from(served.resident_tokens)).sum()
    };
    let round_robin = resident(&run(RouterKind::RoundRobin, 3, false, &hardware));
    for router in [RouterKind::Smg, RouterKind::SmgTuned, RouterKind::Dynamo] {
        let outcome = run(router, 3, false, &hardware);
        assert!(resident(&outcome) > round_robin, "{router:?}");
        assert!(!outcome.busy_ns.contains(&0), "{router:?}");
    }
}

#[test]
fn with_enough_memory_no_block_is_computed_twice() {
    let hardware =
        Hardware { gpu_tokens: 50_000_000, host_tokens: 0, store_tokens: 0, ..Hardware::default() };
    let arrivals = arrivals(4, &hardware);
    let fleet =
        Fleet { workers: 1, router: RouterKind::Sticky, priorities: false, refreshes_waiting: true, seed: 7 };
    let outcome = fleet.run(&arrivals, &hardware).unwrap();
    let computed: u64 =
        outcome.served.iter().map(|served| u64::from(served.prompt_tokens - served.resident_tokens)).sum();
    let mut seen = std::collections::HashSet::new();
    let new: usize = arrivals
        .jobs
        .iter()
        .map(|job| arrivals.chain(job).iter().filter(|block| seen.insert(**block)).count())
        .sum();
    let least = new as u64 * 64;
    // Besides the new blocks, workers compute the incomplete last ones, the block with the last token, and
    // setups of sessions that start at the same time.
    let most = least + arrivals.jobs.len() as u64 * 2 * 64 + 4 * 20_000;
    assert!((least..=most).contains(&computed), "{least} {computed} {most}");
}

#[test]
fn no_router_beats_an_idle_fleet_with_all_blocks_resident() {
    let hardware = Hardware::default();
    let ideal_ttft_s = ideal_ttft_s(&arrivals(12, &hardware), &hardware).unwrap();
    for router in RouterKind::ALL {
        let outcome = run(router, 3, false, &hardware);
        let mut times_ns: Vec<u64> = outcome.served.iter().map(|served| served.ttft_ns).collect();
        times_ns.sort_unstable();
        let p50_s = seconds(times_ns[(times_ns.len() - 1) / 2]);
        // The random noise can shorten steps.
        assert!(p50_s > 0.8 * ideal_ttft_s.p50, "{router:?}: {p50_s} {ideal_ttft_s:?}");
    }
}

/// A single worker without a router.
struct SingleWorker<'a> {
    worker: SimulatedWorker,
    state: FleetState<'a>,
    next: std::collections::BTreeSet<(u64, ScheduledEvent)>,
    prefilled: Vec<u32>,
}

impl<'a> SingleWorker<'a> {
    fn new(arrivals: &'a Arrivals, hardware: &'a Hardware) -> Self {
        let store = SimulatedStore::new(hardware, 1, arrivals.block_tokens, arrivals.blocks_end());
        let state =
            FleetState { arrivals, hardware, store, scheduled: Vec::new(), notifications: Vec::new() };
        let worker = SimulatedWorker::new(0, &state, 1).unwrap();
        Self { worker, state, next: Default::default(), prefilled: Vec::new() }
    }

    fn run_until(&mut self, until_ns: u64) {
        loop {
            self.next.extend(self.state.scheduled.drain(..));
            for notification in self.state.notifications.drain(..) {
                if let FleetNotification::Prefilled { job, .. } = notification {
                    self.prefilled.push(job);
                }
            }
            match self.next.first().copied().filter(|(at_ns, _)| *at_ns <= until_ns) {
                Some((at_ns, ScheduledEvent::Loaded { job, .. })) => {
                    self.worker.finish_load(job, at_ns, &mut self.state);
                }
                Some((at_ns, ScheduledEvent::StepDone { step, .. })) => {
                    self.worker.finish_step(step, at_ns, &mut self.state);
                }
                _ => return,
            }
            self.next.pop_first();
        }
    }
}

#[test]
fn urgent_requests_overtake_others_for_a_bounded_time() {
    let hardware = Hardware { sequences_max: 1, ..Hardware::default() };
    let arrivals = arrivals(12, &hardware);
    let mut single = SingleWorker::new(&arrivals, &hardware);
    single.worker.add_request(0, Urgency::Normal, 0, &mut single.state);
    single.worker.add_request(1, Urgency::Normal, 1, &mut single.state);
    // More urgent requests than the worker can serve, for much longer than the time by which they can
    // overtake.
    let count = 120.min(arrivals.jobs.len() as u32);
    for job in 2..count {
        let now_ns = ns(f64::from(job));
        single.run_until(now_ns);
        single.worker.add_request(job, Urgency::Urgent, now_ns, &mut single.state);
    }
    single.run_until(u64::MAX);
    assert_eq!(single.prefilled.len(), count as usize);
    let position = |job: u32| single.prefilled.iter().position(|other| *other == job).unwrap();
    assert!(position(2) < position(1), "urgent requests must overtake");
    let ahead_of = position(1) as u32;
    assert!(ahead_of < count / 2, "{ahead_of} of {count} requests overtook one that is not urgent");
}
