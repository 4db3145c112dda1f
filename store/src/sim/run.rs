//! Runs one seed: several runs of a store, and their result.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};

use super::disk::faults::Faults;
use super::oracle::history::BrokenInvariant;
use super::rng::Rng;
use super::world::{SimulationOptions, World};

/// Counts of the events in one simulation run, which show what the run exercised.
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
    /// Adds the counters of another simulation.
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

/// Runs one seed.
///
/// # Errors
/// [`Violation`], which contains the seed. The same run can be repeated with a log of every event.
pub fn run(seed: u64, options: &SimulationOptions) -> Result<SimulationOutcome, Box<Violation>> {
    watch(seed, options, run_plan)
}

/// Creates a world, runs `play` in it, and converts panics of the store to violations.
pub(crate) fn watch(
    seed: u64,
    options: &SimulationOptions,
    play: impl FnOnce(&mut World) -> Result<(), BrokenInvariant>,
) -> Result<SimulationOutcome, Box<Violation>> {
    let mut world = World::new(seed, options);
    let result = catch_unwind(AssertUnwindSafe(|| play(&mut world))).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let detail = text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message").into();
        Err(BrokenInvariant { invariant: "PANIC", detail })
    });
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

/// Runs one store several times, each time until a crash or a close, and verifies what is left at the end.
fn run_plan(world: &mut World) -> Result<(), BrokenInvariant> {
    let mut plan: Rng = world.rng.fork();
    for _ in 0..plan.between(1, 5) {
        world.open()?;
        match plan.below(4) {
            0 => world.verify()?,
            1 | 2 => world.put_all_again()?,
            _ => {}
        }
        world.calls_to_come = plan.between(4, 40) as u32;
        let (step, completions) = match plan.below(5) {
            0 => (u64::MAX, u64::MAX),
            1 | 2 => (world.oracle.step + plan.between(10, 300), u64::MAX),
            _ => (u64::MAX, world.completions + plan.between(1, 30)),
        };
        let crashes_by_plan = step < u64::MAX || completions < u64::MAX;
        while !world.power_failed() && world.oracle.step < step && world.completions < completions {
            if world.calls_to_come == 0 && !crashes_by_plan || !world.step()? {
                break;
            }
        }
        let crashes = world.power_failed() || crashes_by_plan;
        world.calls_to_come = 0;
        if crashes {
            world.crash()?;
        } else {
            if plan.below(2) == 0 {
                world.run_calls()?;
            }
            world.close()?;
        }
    }
    world.faults = Faults::default();
    world.open()?;
    world.verify()?;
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
