//! The simulated environment of the nodes: network, disks, clocks and random numbers, and the shared event trace.

pub(crate) mod block_source;
mod deadline;
pub(crate) mod machine;
pub(crate) mod network;
pub(crate) mod rng;
mod services;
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

use self::machine::Machine;
use self::network::connect;
use self::rng::Rng;
use self::trace::Trace;

static WORLD: OnceLock<World> = OnceLock::new();

/// The state that all parts of a simulation share. A process has one.
pub(crate) struct World {
    pub(crate) machines: Vec<Arc<Machine>>,
    rng: Mutex<Rng>,
    trace: Mutex<Trace>,
    /// The machine of each runtime. Every boot has its own runtime.
    runtimes: Mutex<HashMap<runtime::Id, usize>>,
    now_ms: AtomicU64,
    /// Whether the faults have ended and the cluster is recovering.
    healing: AtomicBool,
    /// Applied entries that were not checked yet.
    applied: Mutex<Vec<AppliedEvent>>,
    /// The number of clusters that machines have formed.
    clusters: AtomicU8,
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
    /// Creates the world and replaces the environment of `hearth_cluster` by it.
    pub(crate) fn install(machines: Vec<Arc<Machine>>, rng: Rng, trace: Trace) -> &'static Self {
        let world = Self {
            machines,
            rng: Mutex::new(rng),
            trace: Mutex::new(trace),
            runtimes: Mutex::default(),
            now_ms: AtomicU64::new(0),
            healing: AtomicBool::new(false),
            applied: Mutex::default(),
            clusters: AtomicU8::new(0),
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

    /// Returns the machines that form the cluster and hold the directory.
    pub(crate) fn directory_machines(&self) -> impl Iterator<Item = &Arc<Machine>> {
        self.machines.iter().filter(|machine| !machine.plan.storage_only)
    }

    pub(crate) fn rng(&self) -> MutexGuard<'_, Rng> {
        self.rng.lock()
    }

    pub(crate) fn trace(&self) -> MutexGuard<'_, Trace> {
        self.trace.lock()
    }

    pub(crate) fn record_event(&self, event: &str) {
        self.trace().record_event(self.now_ms(), event);
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.now_ms.load(Ordering::Relaxed)
    }

    pub(crate) fn set_now_ms(&self, now_ms: u64) {
        self.now_ms.store(now_ms, Ordering::Relaxed);
    }

    pub(crate) fn is_healing(&self) -> bool {
        self.healing.load(Ordering::Relaxed)
    }

    pub(crate) fn begin_healing(&self) {
        self.healing.store(true, Ordering::Relaxed);
    }

    /// Returns the entries that were applied since the last call.
    pub(crate) fn take_applied(&self) -> Vec<AppliedEvent> {
        std::mem::take(&mut self.applied.lock())
    }

    /// Records that a machine forms a cluster. Returns its id, which is higher for a later cluster.
    fn form_cluster(&self, Machine { name, plan, .. }: &Machine) -> ClusterId {
        self.record_event(&format!("{name} forms the cluster"));
        if self.directory_machines().filter(|machine| machine.boot_number() > 0).count() < plan.expected_nodes
        {
            self.report_violation(format!("INV-MEMBER: {name} does not wait for the nodes that it expects"));
        }
        let earlier = self.clusters.fetch_add(1, Ordering::Relaxed);
        if earlier > u8::from(self.allows_second_cluster.load(Ordering::Relaxed)) {
            self.report_violation(format!("INV-MEMBER: {name} forms a second cluster"));
        }
        ClusterId([0xc5 + earlier; 16])
    }

    /// Reports a violated invariant. The next check ends the run.
    pub(crate) fn report_violation(&self, what: String) {
        self.violations.lock().push(what);
    }

    pub(crate) fn violation(&self) -> Option<String> {
        self.violations.lock().first().cloned()
    }

    /// Returns the machine to which the calling runtime belongs.
    fn current_machine(&self) -> Option<&Arc<Machine>> {
        let here = runtime::Handle::try_current().ok()?.id();
        let runtimes = self.runtimes.lock();
        runtimes.get(&here).map(|machine| &self.machines[*machine])
    }

    /// Assigns the calling runtime to a machine.
    pub(crate) fn register_runtime(&self, machine: usize) {
        let mut runtimes = self.runtimes.lock();
        runtimes.insert(runtime::Handle::current().id(), machine);
    }
}

/// Returns the world of this process.
pub(crate) fn world() -> &'static World {
    WORLD.get().expect("the world is installed before any host starts")
}

fn disk(dir: &Path) -> Option<SimDisk> {
    world().machines.iter().find(|machine| machine.dir() == dir).map(|machine| machine.disk.clone())
}

/// Returns the duration of a sync: mostly short, sometimes as long as on a busy disk.
fn sync_duration() -> Duration {
    let mut rng = world().rng();
    let micros = if rng.chance(3) { rng.between(5_000, 120_000) } else { rng.between(100, 3_000) };
    Duration::from_micros(micros)
}

fn run_blocking(work: &mut dyn FnMut()) -> Duration {
    work();
    Duration::ZERO
}

fn clock_ahead_ms() -> u64 {
    world().current_machine().map_or(0, |machine| machine.clock_ahead_ms.load(Ordering::Relaxed))
}

fn applied(applied: AppliedView) {
    let Some(machine) = world().current_machine() else { return };
    let event = AppliedEvent { machine: machine.index, applied };
    world().applied.lock().push(event);
}
