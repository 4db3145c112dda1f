//! One history: a cluster is created, runs under load and faults, and recovers.

use std::sync::Arc;
use std::time::Duration;

use mad_turmoil::time::SimClocksGuard;
use rand_010::SeedableRng;
use turmoil::Sim;

use crate::autoscaler::{self, AutoscalerDay};
use crate::faults::{FaultCounts, Faults};
use crate::gray::{self, GrayHistory};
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
const CHECK_INTERVAL_MS: u64 = 3;
/// Interval between recovery checks, which cost more.
const RECOVERY_CHECK_INTERVAL_MS: u64 = 50;
/// Virtual time of one step of the simulation. Checks run when the time is a multiple of their interval, so no
/// millisecond may be skipped.
const TICK: Duration = Duration::from_millis(1);
/// Shortest delay of a message. The seed draws the longest.
const MESSAGE_LATENCY_MIN: Duration = Duration::from_micros(100);
/// Virtual time after which turmoil ends a simulation. It is far longer than a history, which has deadlines of its own.
const SIMULATION_DURATION_MAX: Duration = Duration::from_secs(3_600);

/// What happens in a history.
#[derive(Clone, Copy)]
pub(crate) enum HistoryKind {
    /// One cluster under load and faults.
    Workload,
    /// A cluster with an irregular shape forms, and loses the disks of its seeds. See [`formation`].
    Formation,
    /// Two clusters exchange hosts, names and addresses. See [`exchange`].
    Exchange,
    /// Every host of a cluster is replaced under load. See [`autoscaler`].
    Autoscaler,
    /// One host fails in part. See [`gray`].
    Gray,
    /// All directory nodes stop together. See [`gray`].
    MassStop,
}

impl HistoryKind {
    /// Of eight seeds, one has a history of [`formation`] and one of [`exchange`]. The others run a workload.
    pub(crate) fn of_seed(seed: u64) -> Self {
        match seed % 8 {
            2 => Self::Exchange,
            6 => Self::Formation,
            _ => Self::Workload,
        }
    }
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

/// Runs the history of a seed, and returns its counts and its violation, if any. A workload has faults for `faults_ms`.
/// A process can call this only once, because it has one `World`.
pub(crate) fn run(kind: HistoryKind, seed: u64, faults_ms: u64, verbose: bool) -> Outcome {
    let mut rng = Rng::new(seed);
    let plans = match kind {
        HistoryKind::Autoscaler => autoscaler::draw_plans(&mut rng),
        HistoryKind::Gray => gray::draw_plans(&mut rng, 1, true),
        HistoryKind::MassStop => gray::draw_plans(&mut rng, 3, false),
        HistoryKind::Exchange => exchange::draw_plans(&mut rng),
        HistoryKind::Formation => formation::draw_plans(seed, &mut rng),
        HistoryKind::Workload => draw_plans(seed, &mut rng),
    };

    // The system picks a random directory name, so create the directory before the simulation replaces random numbers.
    let folder = tempfile::tempdir().expect("the system can create a temporary folder");
    let mut machines = Vec::new();
    for (index, plan) in plans.into_iter().enumerate() {
        machines.push(Arc::new(Machine::new(index, plan, folder.path())));
    }

    mad_turmoil::rand::set_rng(rand_010::rngs::StdRng::seed_from_u64(seed));
    let _clocks = SimClocksGuard::init();
    let mut sim = build_simulation(&mut rng);
    let world = World::install(machines, rng, Trace::new(verbose));
    let clients = Clients::default();
    for machine in &world.machines {
        let machine = machine.clone();
        sim.host(machine.name.clone(), move || machine.clone().power_on());
    }

    let mut faults = Faults::new(seed, FOUNDING_MS);
    let mut checks = InvariantChecks::new(clients.clone());
    if !matches!(kind, HistoryKind::Exchange | HistoryKind::Formation) {
        let clients = clients.clone();
        sim.host("clients", move || clients.clone().run());
    }
    let result = match kind {
        HistoryKind::Autoscaler => AutoscalerDay::new(&mut sim, world, &mut checks, &clients).run(seed),
        HistoryKind::Gray => GrayHistory { sim: &mut sim, world, checks: &mut checks, clients: &clients }
            .run_fault(seed)
            .and_then(|()| run_until_healed(&mut sim, world, &mut checks)),
        HistoryKind::MassStop => {
            GrayHistory { sim: &mut sim, world, checks: &mut checks, clients: &clients }.run_mass_stop()
        }
        HistoryKind::Exchange => exchange::run(&mut sim, world),
        HistoryKind::Formation => formation::run(&mut sim, world),
        HistoryKind::Workload => run_workload(&mut sim, world, &mut faults, &mut checks, faults_ms),
    };
    let violation = result.err();
    if let Some(violation) = &violation {
        record_violation(world, violation);
    }

    let trace = world.trace();
    let outcome = Outcome {
        seed,
        nodes: world.machines.len(),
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

/// Draws how the machines of a history with a workload start: three to five directory nodes, which all nodes have in
/// `--join`. One value of `seed` in five adds one or two storage nodes.
fn draw_plans(seed: u64, rng: &mut Rng) -> Vec<StartPlan> {
    let directory_nodes = rng.between(3, 5) as usize;
    let storage_nodes = match seed % 10 {
        4 => 1,
        9 => 2,
        _ => 0,
    };

    let mut plans = Vec::new();
    for index in 0..directory_nodes + storage_nodes {
        plans.push(StartPlan {
            seeds: (0..directory_nodes).collect(),
            cluster_name: None,
            expected_nodes: directory_nodes,
            storage_only: index >= directory_nodes,
            delay_ms: rng.below(1_000),
            uuid_rank: rng.next() as u8,
        });
    }
    plans
}

/// Creates the simulated network and its scheduler, without hosts.
fn build_simulation<'a>(rng: &mut Rng) -> Sim<'a> {
    let scheduler_seed = rng.next();
    let message_latency_max = Duration::from_millis(rng.between(2, 12));
    turmoil::Builder::new()
        .rng_seed(scheduler_seed)
        .tick_duration(TICK)
        .min_message_latency(MESSAGE_LATENCY_MIN)
        .max_message_latency(message_latency_max)
        .tcp_capacity(1 << 14)
        .simulation_duration(SIMULATION_DURATION_MAX)
        .enable_random_order()
        .build()
}

/// Lets the cluster form, injects faults for `faults_ms`, and waits for the recovery. Checks the invariants throughout.
fn run_workload(
    sim: &mut Sim<'_>,
    world: &World,
    faults: &mut Faults,
    checks: &mut InvariantChecks,
    faults_ms: u64,
) -> Result<(), String> {
    let faults_end_ms = FOUNDING_MS + faults_ms;
    while world.now_ms() < faults_end_ms {
        world.step(sim)?;
        Faults::restart_leavers(sim, world);
        faults.step(sim, world, checks.leaderships());
        if world.now_ms().is_multiple_of(CHECK_INTERVAL_MS) {
            checks.check(world)?;
        }
    }

    world.record_event("the faults end");
    faults.heal(sim, world);
    run_until_healed(sim, world, checks)
}

/// Runs without faults until the cluster has recovered, for at most [`HEALING_MS`].
fn run_until_healed(sim: &mut Sim<'_>, world: &World, checks: &mut InvariantChecks) -> Result<(), String> {
    world.begin_healing();
    checks.begin_healing();
    let deadline_ms = world.now_ms() + HEALING_MS;
    while world.now_ms() < deadline_ms {
        world.step(sim)?;
        Faults::restart_leavers(sim, world);

        let now_ms = world.now_ms();
        if now_ms.is_multiple_of(CHECK_INTERVAL_MS) {
            checks.check(world)?;
        }
        if now_ms.is_multiple_of(RECOVERY_CHECK_INTERVAL_MS) && checks.is_healed(world)? {
            world.record_event("the cluster has recovered");
            return Ok(());
        }
    }
    Err(format!(
        "INV-RECOVER: the cluster has not recovered {HEALING_MS} ms after the last fault: {}",
        checks.recovery_problem()
    ))
}

/// Adds a violation to the trace, with the Raft state of every running node.
fn record_violation(world: &World, violation: &str) {
    world.record_event(&format!("VIOLATION: {violation}"));
    for machine in &world.machines {
        let Some(cluster) = machine.cluster() else { continue };
        for group in cluster.describe() {
            world.record_event(&format!("{}, {group}", machine.name));
        }
    }
}
