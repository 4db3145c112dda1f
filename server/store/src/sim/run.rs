//! Runs one seed, which consists of several store runs, and reports the result.

use std::any::Any;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};

use super::disk::faults::Faults;
use super::oracle::history::{BrokenInvariant, violated};
use super::rng::Rng;
use super::world::{SimulationOptions, StepOutcome, World};

/// Event counts for one simulation run, which show what the run exercised.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SimulationCounters {
    /// Steps of the simulation.
    pub steps: u64,
    /// Events of the trace.
    pub events: u64,
    /// How often the store was opened.
    pub opens: u64,
    /// How often the power failed.
    pub crashes: u64,
    /// Gets that returned a block.
    pub hits: u64,
    /// Gets that returned none.
    pub misses: u64,
    /// Puts that were acknowledged.
    pub acknowledged: u64,
    /// Puts that were acknowledged as durable.
    pub durable: u64,
}

/// The result of a simulation in which every invariant held.
#[derive(Clone, Debug)]
pub struct SimulationOutcome {
    /// The seed that repeats this history.
    pub seed: u64,
    /// Hash of every event in order.
    pub digest: u64,
    /// Counts of the events that occurred during the run.
    pub counters: SimulationCounters,
    /// The log of events, if it was requested.
    pub log: Vec<String>,
}

/// The result of a simulation that violated an invariant.
#[derive(Clone, Debug)]
pub struct Violation {
    /// The seed that repeats the violation.
    pub seed: u64,
    /// The id of the invariant.
    pub invariant: &'static str,
    /// What was observed.
    pub detail: String,
    /// The log of events, if it was requested.
    pub log: Vec<String>,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "seed {} breaks {}: {}", self.seed, self.invariant, self.detail)
    }
}

impl std::error::Error for Violation {}

impl SimulationCounters {
    /// Adds another simulation's counters.
    pub fn add(&mut self, other: &Self) {
        self.steps += other.steps;
        self.events += other.events;
        self.opens += other.opens;
        self.crashes += other.crashes;
        self.hits += other.hits;
        self.misses += other.misses;
        self.acknowledged += other.acknowledged;
        self.durable += other.durable;
    }
}

/// Runs one seed's history: opens a store one to five times, makes random calls under faults until a crash or a close, and
/// finally verifies what remains.
///
/// # Errors
/// [`Violation`], which contains the seed. The same run can be repeated with a log of every event.
pub fn run(seed: u64, options: &SimulationOptions) -> Result<SimulationOutcome, Box<Violation>> {
    run_in_world(seed, options, run_plan)
}

/// Creates a world, runs `play` in it, and converts panics of the store to violations.
pub(crate) fn run_in_world(
    seed: u64,
    options: &SimulationOptions,
    play: impl FnOnce(&mut World) -> Result<(), BrokenInvariant>,
) -> Result<SimulationOutcome, Box<Violation>> {
    let mut world = World::new(seed, options);
    let result = match catch_unwind(AssertUnwindSafe(|| play(&mut world))) {
        Ok(result) => result,
        Err(panic) => violated("PANIC", panic_message(&*panic)),
    };

    let log = world.trace.take_log();
    match result {
        Ok(()) => {
            Ok(SimulationOutcome { seed, digest: world.trace.digest(), counters: counters(&world), log })
        }
        Err(BrokenInvariant { invariant, detail }) => {
            Err(Box::new(Violation { seed, invariant, detail, log }))
        }
    }
}

fn panic_message(panic: &(dyn Any + Send)) -> &str {
    if let Some(message) = panic.downcast_ref::<String>() {
        return message;
    }
    if let Some(message) = panic.downcast_ref::<&str>() {
        return message;
    }
    "no message"
}

/// When the power is planned to fail in one run of the store.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PlannedCrash {
    /// The store is closed instead, unless the power fails during a commit.
    Never,
    /// After this step of the simulation.
    AtStep(u64),
    /// After the devices have completed this many operations.
    AtCompletion(u64),
}

impl PlannedCrash {
    /// Draws the power failure point, counted from the current step or from the operations completed so far.
    fn choose(world: &World, plan_rng: &mut Rng) -> Self {
        match plan_rng.below(5) {
            0 => Self::Never,
            1 | 2 => Self::AtStep(world.oracle.step + plan_rng.between(10, 300)),
            _ => Self::AtCompletion(world.completions + plan_rng.between(1, 30)),
        }
    }

    fn is_due(self, world: &World) -> bool {
        match self {
            Self::Never => false,
            Self::AtStep(step) => world.oracle.step >= step,
            Self::AtCompletion(completions) => world.completions >= completions,
        }
    }
}

/// Runs one store several times, each time until a crash or a close, and verifies what is left at the end.
fn run_plan(world: &mut World) -> Result<(), BrokenInvariant> {
    let mut plan_rng = world.rng.fork();
    let run_count = plan_rng.between(1, 5);
    for _ in 0..run_count {
        run_store_once(world, &mut plan_rng)?;
    }

    world.faults = Faults::default();
    world.open()?;
    world.verify()?;
    world.close()
}

/// Opens the store, sometimes reads or puts all recovered blocks, makes random calls, and then crashes or closes the store.
fn run_store_once(world: &mut World, plan_rng: &mut Rng) -> Result<(), BrokenInvariant> {
    world.open()?;
    match plan_rng.below(4) {
        0 => world.verify()?,
        1 | 2 => world.put_all_again()?,
        _ => {}
    }

    world.calls_to_come = plan_rng.between(4, 40) as u32;
    let crash = PlannedCrash::choose(world, plan_rng);
    while !world.power_failed() && !crash.is_due(world) {
        if crash == PlannedCrash::Never && world.calls_to_come == 0 {
            break;
        }
        if world.step()? == StepOutcome::Idle {
            break;
        }
    }
    world.calls_to_come = 0;

    if world.power_failed() || crash != PlannedCrash::Never {
        return world.crash();
    }
    let waits_for_calls = plan_rng.one_in(2);
    if waits_for_calls {
        world.run_calls()?;
    }
    world.close()
}

fn counters(world: &World) -> SimulationCounters {
    SimulationCounters {
        steps: world.oracle.step,
        events: world.trace.events(),
        opens: world.opens,
        crashes: world.crashes,
        hits: world.oracle.hits,
        misses: world.oracle.misses,
        acknowledged: world.oracle.acknowledged,
        durable: world.oracle.durable,
    }
}
