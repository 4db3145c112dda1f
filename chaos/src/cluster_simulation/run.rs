//! One history: a cluster is created, runs under load and faults, and recovers.

use std::sync::Arc;
use std::time::Duration;

use mad_turmoil::time::SimClocksGuard;
use rand_010::SeedableRng;
use turmoil::Sim;

use crate::faults::{FaultCounts, Faults};
use crate::invariants::InvariantChecks;
use crate::workload::{Clients, WorkloadCounts};
use crate::world::World;
use crate::world::machine::{Machine, StartPlan};
use crate::world::rng::Rng;
use crate::world::trace::Trace;
use crate::{exchange, formation};

/// Virtual time in which the machines form the cluster, before the first fault.
const FOUNDING_MS: u64 = 7_000;
/// Virtual time within which the cluster must recover after the last fault.
pub(crate) const HEALING_MS: u64 = 20_000;
/// Interval between checks of the invariants.
const CHECK_EVERY_MS: u64 = 3;
/// Interval between recovery checks, which cost more.
const HEALED_EVERY_MS: u64 = 50;

/// What happens in a history.
#[derive(Clone, Copy)]
enum HistoryKind {
    /// One cluster under load and faults.
    Workload,
    Formation,
    Exchange,
}

/// The result of a history, printed as JSON.
#[derive(Debug, serde::Serialize)]
pub(crate) struct Outcome {
    pub(crate) seed: u64,
    pub(crate) nodes: usize,
    pub(crate) digest: String,
    pub(crate) events: u64,
    pub(crate) virtual_ms: u64,
    #[serde(flatten)]
    pub(crate) counts: WorkloadCounts,
    pub(crate) committed: u64,
    pub(crate) leaderships: u64,
    pub(crate) snapshots_installed: u64,
    pub(crate) faults: FaultCounts,
    /// The violated invariant, and how it is violated.
    pub(crate) violation: Option<String>,
}

impl Outcome {
    pub(crate) fn to_json(&self) -> String {
        serde_json::to_string(self).unwrap_or_else(|error| error.to_string())
    }
}

/// Runs the history of a seed. Of eight seeds, one has a history of [`formation`] and one of [`exchange`].
pub(crate) fn run(seed: u64, faults_ms: u64, verbose: bool) -> Outcome {
    let mut rng = Rng::new(seed);
    let kind = match seed % 8 {
        2 => HistoryKind::Exchange,
        6 => HistoryKind::Formation,
        _ => HistoryKind::Workload,
    };
    let plans = match kind {
        HistoryKind::Exchange => exchange::draw_plans(&mut rng),
        HistoryKind::Formation => formation::draw_plans(&mut rng, seed % 16 == 6),
        HistoryKind::Workload => draw_plans(seed, &mut rng),
    };
    let nodes = plans.len();
    // The system draws a random folder name, so create the folder before the simulation replaces random numbers.
    let folder = tempfile::tempdir().expect("the system can create a temporary folder");
    let machines = plans
        .into_iter()
        .enumerate()
        .map(|(index, plan)| Arc::new(Machine::new(index, plan, folder.path())))
        .collect();
    mad_turmoil::rand::set_rng(rand_010::rngs::StdRng::seed_from_u64(seed));
    let _clocks = SimClocksGuard::init();
    let mut sim = turmoil::Builder::new()
        .rng_seed(rng.next())
        .tick_duration(Duration::from_millis(1))
        .min_message_latency(Duration::from_micros(100))
        .max_message_latency(Duration::from_millis(rng.between(2, 12)))
        .tcp_capacity(1 << 14)
        .simulation_duration(Duration::from_secs(3_600))
        .enable_random_order()
        .build();
    let world = World::install(machines, rng, Trace::new(verbose));
    let clients = Clients::default();
    for machine in &world.machines {
        let machine = machine.clone();
        sim.host(machine.name.clone(), move || machine.clone().power_on());
    }
    let mut faults = Faults::new(seed, FOUNDING_MS);
    let mut checks = InvariantChecks::new(clients.clone());
    let result = match kind {
        HistoryKind::Exchange => exchange::run(&mut sim, world),
        HistoryKind::Formation => formation::run(&mut sim, world),
        HistoryKind::Workload => {
            let of_host = clients.clone();
            sim.host("clients", move || of_host.clone().run());
            run_until_healed(&mut sim, world, &mut faults, &mut checks, faults_ms)
        }
    };
    let violation = result.err();
    if let Some(violation) = &violation {
        world.record_event(&format!("VIOLATION: {violation}"));
        for machine in &world.machines {
            let groups = machine.cluster().map(|cluster| cluster.describe()).unwrap_or_default();
            groups.iter().for_each(|group| world.record_event(&format!("{}, {group}", machine.name)));
        }
    }
    let trace = world.trace();
    let outcome = Outcome {
        seed,
        nodes,
        digest: format!("{:016x}", trace.digest()),
        events: trace.events(),
        virtual_ms: world.now_ms(),
        counts: clients.ledger().counts,
        committed: checks.committed_count(),
        leaderships: checks.leaderships(),
        snapshots_installed: checks.snapshots_installed(),
        faults: faults.counts,
        violation,
    };
    drop(trace);
    // Runtimes that are dropped while the clocks are simulated would access a world that does not exist.
    std::mem::forget(sim);
    outcome
}

/// Draws three to five directory nodes, which are the seeds of all nodes. Every fifth seed adds one or two storage nodes.
fn draw_plans(seed: u64, rng: &mut Rng) -> Vec<StartPlan> {
    let directory_nodes = rng.between(3, 5) as usize;
    let nodes = directory_nodes + if seed % 5 == 4 { 1 + (seed / 5 % 2) as usize } else { 0 };
    let plan = |index| StartPlan {
        seeds: (0..directory_nodes).collect(),
        cluster_name: None,
        expected_nodes: directory_nodes,
        storage_only: index >= directory_nodes,
        delay_ms: rng.below(1_000),
        uuid_rank: rng.next() as u8,
    };
    (0..nodes).map(plan).collect()
}

fn run_until_healed(
    sim: &mut Sim<'_>,
    world: &World,
    faults: &mut Faults,
    checks: &mut InvariantChecks,
    faults_ms: u64,
) -> Result<(), String> {
    let mut until = FOUNDING_MS + faults_ms;
    loop {
        sim.step().map_err(|error| format!("PANIC: {error}"))?;
        let now = u64::try_from(sim.elapsed().as_millis()).unwrap_or(u64::MAX);
        world.set_now_ms(now);
        Faults::restart_leavers(sim, world);
        if !world.is_healing() {
            faults.step(sim, world, checks.leaderships());
        }
        if now.is_multiple_of(CHECK_EVERY_MS) {
            checks.check(world)?;
        }
        if world.is_healing() && now.is_multiple_of(HEALED_EVERY_MS) && checks.is_healed(world)? {
            world.record_event("the cluster has recovered");
            return Ok(());
        }
        if now < until {
            continue;
        }
        if world.is_healing() {
            return Err(format!(
                "INV-RECOVER: the cluster has not recovered {HEALING_MS} ms after the last fault: {}",
                checks.recovery_problem()
            ));
        }
        world.record_event("the faults end");
        faults.heal(sim, world);
        world.begin_healing();
        checks.begin_healing(world);
        until = now + HEALING_MS;
    }
}
