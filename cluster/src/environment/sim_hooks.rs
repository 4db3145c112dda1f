//! Functions and disks with which a simulation replaces connections, disks and clocks.
//!
//! They apply to the whole process: one process simulates one history.

use std::path::Path;
use std::sync::OnceLock;
use std::time::Duration;

use hearth_proto::{GroupId, v1};
use tonic::transport::{Channel, Endpoint};

use super::SimDisk;

/// The functions that a simulation provides.
#[derive(Clone, Copy, Debug)]
pub struct Hooks {
    /// Connects to a peer. The channel may connect later.
    pub connect: fn(&Endpoint) -> Channel,
    /// Returns the disk for a metadata directory.
    pub disk: fn(&Path) -> Option<SimDisk>,
    /// Returns the duration of the next sync.
    pub sync_duration: fn() -> Duration,
    /// Returns how far the clock of the calling node is ahead, in milliseconds.
    pub clock_ahead_ms: fn() -> u64,
    /// Receives each entry that the calling node applies.
    pub applied: fn(AppliedView),
    /// Runs blocking work immediately, and returns the simulated time until its result is available.
    pub run_blocking: fn(&mut dyn FnMut()) -> Duration,
}

/// The effect of one entry on one member.
#[derive(Clone, Debug, PartialEq)]
pub struct AppliedView {
    /// The Raft group whose log contains the entry.
    pub group: GroupId,
    /// The entry's index.
    pub index: u64,
    /// The command with the time at which it was applied, if the entry is a command.
    pub command: Option<v1::Command>,
    /// The replicated time after the entry.
    pub time_ms: u64,
    /// The outcome that the proposer receives.
    pub outcome: v1::Outcome,
}

static HOOKS: OnceLock<Hooks> = OnceLock::new();

/// Installs the simulation hooks, once per process.
///
/// # Panics
/// If hooks were installed before.
pub fn install(hooks: Hooks) {
    let installed = HOOKS.set(hooks);
    assert!(installed.is_ok(), "one process simulates one history");
    hearth_tls::SIMULATED_CONNECT.get_or_init(|| hooks.connect);
}

/// The simulated disk for a metadata directory. `None` outside a simulation.
pub(crate) fn disk_of(dir: &Path) -> Option<SimDisk> {
    HOOKS.get().and_then(|hooks| (hooks.disk)(dir))
}

/// The simulated duration of the next sync. Zero outside a simulation.
pub(crate) fn sync_duration() -> Duration {
    HOOKS.get().map_or(Duration::ZERO, |hooks| (hooks.sync_duration)())
}

/// How far the simulated clock of the calling node is ahead. Zero outside a simulation.
pub(crate) fn clock_ahead_ms() -> u64 {
    HOOKS.get().map_or(0, |hooks| (hooks.clock_ahead_ms)())
}

/// Passes a log entry that the calling node has applied, and its outcome, to the checkers of the simulation. Does nothing
/// outside a simulation.
pub(crate) fn applied(
    group: GroupId,
    index: u64,
    command: Option<v1::Command>,
    time_ms: u64,
    outcome: &v1::Outcome,
) {
    if let Some(hooks) = HOOKS.get() {
        (hooks.applied)(AppliedView { group, index, command, time_ms, outcome: outcome.clone() });
    }
}

/// Runs blocking work immediately, and returns its result after the time that the simulation assigns to the work.
pub(crate) async fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    let hooks = HOOKS.get().expect("only a simulation runs blocking work as a task");

    // The hook takes an `FnMut` without a result, so the work and its result pass through these variables.
    let mut pending_work = Some(work);
    let mut result = None;
    let duration = (hooks.run_blocking)(&mut || {
        if let Some(work) = pending_work.take() {
            result = Some(work());
        }
    });

    if !duration.is_zero() {
        tokio::time::sleep(duration).await;
    }
    result.expect("the hook runs the work once")
}

/// True in a simulation.
pub(crate) fn is_installed() -> bool {
    HOOKS.get().is_some()
}
