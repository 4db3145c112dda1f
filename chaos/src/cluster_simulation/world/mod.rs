//! The nodes' simulated environment: network, disks, clocks and random numbers, and the shared event trace.

pub(crate) mod block_source;
mod deadline;
pub(crate) mod machine;
pub(crate) mod network;
pub(crate) mod rng;
pub(crate) mod services;
pub(crate) mod trace;

use std::collections::HashMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hearth_cluster::sim::{AppliedView, Hooks, SimDisk};
use hearth_proto::ClusterId;
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime;
use turmoil::Sim;

use self::machine::Machine;
use self::network::{CallFault, connect};
use self::rng::Rng;
use self::trace::Trace;

/// The value of every byte in the first cluster's id and epoch. Each later cluster uses the next number.
pub(crate) const FIRST_CLUSTER_BYTE: u8 = 0xc5;

static WORLD: OnceLock<World> = OnceLock::new();

/// The state that all parts of a simulation share. A process has one.
pub(crate) struct World {
    pub(crate) machines: Vec<Arc<Machine>>,
    rng: Mutex<Rng>,
    trace: Mutex<Trace>,
    /// The machine of each runtime. Every boot has its own runtime.
    runtimes: Mutex<HashMap<runtime::Id, usize>>,
    /// The fault of each machine that has one.
    call_faults: Mutex<HashMap<usize, CallFault>>,
    now_ms: AtomicU64,
    /// Whether the faults have ended and the cluster is recovering.
    healing: AtomicBool,
    /// Applied entries that were not checked yet.
    applied: Mutex<Vec<AppliedEvent>>,
    /// The number of clusters that machines have formed.
    cluster_count: AtomicU8,
    /// Whether a partition hides the first cluster from its empty seeds, which may then form a second one.
    pub(crate) allows_second_cluster: AtomicBool,
    /// Violations that the nodes' services found.
    violations: Mutex<Vec<String>>,
}

/// The result of a log entry on a node.
#[derive(Debug)]
pub(crate) struct AppliedEvent {
    pub(crate) machine: usize,
    pub(crate) applied: AppliedView,
}

impl World {
    /// Creates the world of this process, and makes `hearth_cluster` use its simulated network, disks and clocks. Call it
    /// once, before any host starts.
    pub(crate) fn install(machines: Vec<Arc<Machine>>, rng: Rng, trace: Trace) -> &'static Self {
        let world = Self {
            machines,
            rng: Mutex::new(rng),
            trace: Mutex::new(trace),
            runtimes: Mutex::default(),
            call_faults: Mutex::default(),
            now_ms: AtomicU64::new(0),
            healing: AtomicBool::new(false),
            applied: Mutex::default(),
            cluster_count: AtomicU8::new(0),
            allows_second_cluster: AtomicBool::new(false),
            violations: Mutex::default(),
        };
        hearth_cluster::sim::install(Hooks {
            connect,
            disk,
            sync_duration,
            clock_ahead_ms,
            applied,
            run_blocking,
        });
        WORLD.get_or_init(|| world)
    }

    /// Runs all hosts for one tick, and advances the virtual time.
    ///
    /// # Errors
    /// A host has failed.
    pub(crate) fn step(&self, sim: &mut Sim<'_>) -> Result<(), String> {
        sim.step().map_err(|error| format!("PANIC: {error}"))?;
        self.now_ms.store(sim.elapsed().as_millis() as u64, Ordering::Relaxed);
        Ok(())
    }

    /// Starts a fault of a machine's calls, or ends it.
    pub(crate) fn set_call_fault(&self, machine: usize, fault: Option<CallFault>) {
        self.record_event(&format!("the calls of {} have the fault {fault:?}", self.machines[machine].name));
        match fault {
            Some(fault) => self.call_faults.lock().insert(machine, fault),
            None => self.call_faults.lock().remove(&machine),
        };
    }

    pub(crate) fn call_fault(&self, machine: usize) -> Option<CallFault> {
        self.call_faults.lock().get(&machine).copied()
    }

    /// Whether every machine runs a node that is ready.
    pub(crate) fn are_all_ready(&self) -> bool {
        self.machines.iter().all(|machine| machine.is_ready())
    }

    /// Returns the machines that form the cluster and hold the directory.
    pub(crate) fn directory_machines(&self) -> impl Iterator<Item = &Arc<Machine>> {
        self.machines.iter().filter(|machine| !machine.plan.storage_only)
    }

    /// Locks the random number generator. A second call deadlocks while the guard lives, also within one statement.
    pub(crate) fn rng(&self) -> MutexGuard<'_, Rng> {
        self.rng.lock()
    }

    pub(crate) fn trace(&self) -> MutexGuard<'_, Trace> {
        self.trace.lock()
    }

    /// Adds an event to the trace, at the current virtual time.
    pub(crate) fn record_event(&self, event: &str) {
        self.trace().record_event(self.now_ms(), event);
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.now_ms.load(Ordering::Relaxed)
    }

    pub(crate) fn is_healing(&self) -> bool {
        self.healing.load(Ordering::Relaxed)
    }

    /// Marks the end of the faults. The stores then stop changing their blocks, and most clients slow down.
    pub(crate) fn begin_healing(&self) {
        self.healing.store(true, Ordering::Relaxed);
    }

    /// Returns the entries that were applied since the last call.
    pub(crate) fn take_applied(&self) -> Vec<AppliedEvent> {
        std::mem::take(&mut self.applied.lock())
    }

    /// Records that `founder` forms a cluster, and returns the cluster's id, which is higher for a later cluster. Reports a
    /// violation if fewer directory nodes have started than the founder expects, or if the history allows no further
    /// cluster.
    fn form_cluster(&self, founder: &Machine) -> ClusterId {
        let name = &founder.name;
        self.record_event(&format!("{name} forms the cluster"));

        let started_nodes = self.directory_machines().filter(|machine| machine.boot_number() > 0).count();
        if started_nodes < founder.plan.expected_nodes {
            self.report_violation(format!("INV-MEMBER: {name} does not wait for the nodes that it expects"));
        }

        let earlier_clusters = self.cluster_count.fetch_add(1, Ordering::Relaxed);
        let clusters_max = if self.allows_second_cluster.load(Ordering::Relaxed) { 2 } else { 1 };
        if earlier_clusters >= clusters_max {
            self.report_violation(format!("INV-MEMBER: {name} forms a second cluster"));
        }
        ClusterId([FIRST_CLUSTER_BYTE + earlier_clusters; 16])
    }

    /// Reports a violated invariant. The next check ends the run.
    pub(crate) fn report_violation(&self, what: String) {
        self.violations.lock().push(what);
    }

    /// Returns the first violation that was reported.
    pub(crate) fn violation(&self) -> Option<String> {
        self.violations.lock().first().cloned()
    }

    /// Returns the machine to which the calling runtime belongs.
    fn current_machine(&self) -> Option<&Arc<Machine>> {
        let runtime_id = runtime::Handle::try_current().ok()?.id();
        let runtimes = self.runtimes.lock();
        runtimes.get(&runtime_id).map(|machine| &self.machines[*machine])
    }

    /// Records that the calling tokio runtime belongs to `machine`, so that the hooks can find the machine that calls them.
    pub(crate) fn register_runtime(&self, machine: usize) {
        let mut runtimes = self.runtimes.lock();
        runtimes.insert(runtime::Handle::current().id(), machine);
    }
}

/// Returns the world of this process.
pub(crate) fn world() -> &'static World {
    WORLD.get().expect("the world is installed before any host starts")
}

/// Returns the disk of the machine with this data directory.
fn disk(dir: &Path) -> Option<SimDisk> {
    let machine = world().machines.iter().find(|machine| machine.dir() == dir)?;
    Some(machine.disk.clone())
}

/// Returns the duration of a sync: mostly short, sometimes as long as on a busy disk.
fn sync_duration() -> Duration {
    let mut rng = world().rng();
    let micros = if rng.chance(3) { rng.between(5_000, 120_000) } else { rng.between(100, 3_000) };
    Duration::from_micros(micros)
}

/// Runs blocking work of a node on the calling thread. Returns the virtual time that the work takes, which is zero.
fn run_blocking(work: &mut dyn FnMut()) -> Duration {
    work();
    Duration::ZERO
}

/// Returns how far the clock of the calling machine is ahead.
fn clock_ahead_ms() -> u64 {
    world().current_machine().map_or(0, |machine| machine.clock_ahead_ms.load(Ordering::Relaxed))
}

/// Keeps an entry that the calling machine has applied for the next check of the invariants.
fn applied(applied: AppliedView) {
    let Some(machine) = world().current_machine() else { return };
    let event = AppliedEvent { machine: machine.index, applied };
    world().applied.lock().push(event);
}
