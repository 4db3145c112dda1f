//! Crashes a small history at every boundary, with every possible effect on each volatile write.

use std::ops::Range;

use super::disk::CrashEffect;
use super::disk::disk_index::PowerFailure;
use super::disk::faults::Faults;
use super::oracle::history::BrokenInvariant;
use super::run::{SimulationOutcome, Violation, run_in_world};
use super::world::{SimulationOptions, StepOutcome, World};

/// Number of calls in a history.
const CALLS: u32 = 24;
/// Maximum number of crashes at one boundary. It limits the combinations if more than three writes are
/// volatile.
const CRASHES_PER_BOUNDARY_MAX: u64 = 128;
/// Number of effects that a crash can have on one write: it is kept, lost, or torn in one of two ways.
const EFFECTS: u64 = 4;

/// The crash scenarios that were tested.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CrashCoverage {
    /// Write and sync completions, and both commit outcomes.
    pub boundaries: u64,
    /// Histories that crashed.
    pub crashes: u64,
    /// Maximum number of volatile writes at a boundary.
    pub volatile_max: u64,
}

impl CrashCoverage {
    /// Adds another history's counters.
    pub fn add(&mut self, other: &Self) {
        self.boundaries += other.boundaries;
        self.crashes += other.crashes;
        self.volatile_max = self.volatile_max.max(other.volatile_max);
    }
}

/// Where a history crashes.
#[derive(Clone, Copy, Debug)]
enum Boundary {
    /// After this number of operations has completed.
    Completions(u64),
    /// During a commit.
    Commit(PowerFailure),
}

impl Boundary {
    /// Whether the history has come to this boundary, or the power has failed, so that the crash is due.
    fn is_reached(self, world: &World) -> bool {
        match self {
            Self::Completions(count) => world.completions >= count || world.power_failed(),
            Self::Commit(_) => world.power_failed(),
        }
    }
}

/// A numbered combination of crash effects on the volatile writes and disk lengths.
#[derive(Clone, Copy)]
struct CrashCombination(u64);

impl CrashCombination {
    /// Returns the length of a disk after the crash: the longest possible one in every second combination.
    fn disk_len(self, possible_lens: Range<usize>) -> usize {
        if self.0.is_multiple_of(2) { possible_lens.end } else { possible_lens.start }
    }

    /// Reverses the order in which the writes reach a disk in every third combination.
    fn reorder(self, writes: &mut [usize]) {
        if self.0.is_multiple_of(3) {
            writes.reverse();
        }
    }

    /// Returns the effect of this combination on one volatile write, which has `atoms` atoms and follows `earlier_writes`
    /// others. Written in base [`EFFECTS`], the combination's number has one digit for each write, the lowest for the
    /// first.
    fn effect(self, earlier_writes: u64, atoms: usize) -> CrashEffect {
        let digit_value = EFFECTS.saturating_pow(earlier_writes as u32);
        match self.0 / digit_value % EFFECTS {
            0 => CrashEffect::Keep,
            1 => CrashEffect::Lose,
            2 => CrashEffect::Prefix(atoms / 2),
            _ => CrashEffect::Suffix(atoms / 2),
        }
    }
}

/// Replays the history for `seed` repeatedly and crashes it at each boundary: after each device operation, and during each
/// commit. At each boundary it tries the combinations of kept, lost and torn writes up to a limit, and verifies the reopened
/// store.
///
/// # Errors
/// [`Violation`], whose detail contains the boundary.
pub fn explore_crashes(seed: u64) -> Result<CrashCoverage, Box<Violation>> {
    let mut coverage = CrashCoverage::default();
    for boundary in find_boundaries(seed)? {
        coverage.boundaries += 1;

        // Only the first crash shows how many writes are volatile at this boundary.
        let mut combination_count = 1;
        let mut number = 0;
        while number < combination_count {
            let volatile_writes = crash_at(seed, boundary, CrashCombination(number))?;
            combination_count = EFFECTS.saturating_pow(volatile_writes as u32).min(CRASHES_PER_BOUNDARY_MAX);
            coverage.crashes += 1;
            coverage.volatile_max = coverage.volatile_max.max(volatile_writes);
            number += 1;
        }
    }
    Ok(coverage)
}

/// Runs the history without a crash, and returns all boundaries at which it can crash.
fn find_boundaries(seed: u64) -> Result<Vec<Boundary>, Box<Violation>> {
    let mut completions = 0;
    let mut commits = 0;
    run_without_faults(seed, |world| {
        begin_history(world)?;
        while world.step()? == StepOutcome::Acted {}
        completions = world.completions;
        commits = world.medium.disk_index.lock().commits;
        Ok(())
    })?;

    let mut boundaries: Vec<Boundary> = (0..=completions).map(Boundary::Completions).collect();
    // The first commit is part of opening the store.
    for commit in 1..commits {
        boundaries.push(Boundary::Commit(PowerFailure { commit, applied: false }));
        boundaries.push(Boundary::Commit(PowerFailure { commit, applied: true }));
    }
    Ok(boundaries)
}

/// Runs the history for `seed` up to `boundary`, crashes it with the effects in `combination`, and verifies the reopened
/// store. Returns the number of writes that were volatile at the crash.
fn crash_at(seed: u64, boundary: Boundary, combination: CrashCombination) -> Result<u64, Box<Violation>> {
    let mut volatile_writes = 0;
    let result = run_without_faults(seed, |world| {
        run_to_boundary(world, boundary)?;
        world.crash_with(
            |possible_lens| combination.disk_len(possible_lens),
            |writes| combination.reorder(writes),
            |atoms| {
                let effect = combination.effect(volatile_writes, atoms);
                volatile_writes += 1;
                effect
            },
        )?;
        world.open()?;
        world.verify()?;
        world.close()
    });

    if let Err(mut violation) = result {
        violation.detail = format!("{} (crash at {boundary:?}, effects {})", violation.detail, combination.0);
        return Err(violation);
    }
    Ok(volatile_writes)
}

/// Opens the store, and runs the history until it reaches `boundary` or has nothing left to do. For a boundary in a commit,
/// first plans the power failure in the index.
fn run_to_boundary(world: &mut World, boundary: Boundary) -> Result<(), BrokenInvariant> {
    if let Boundary::Commit(power_failure) = boundary {
        world.medium.disk_index.lock().power_failure = Some(power_failure);
    }
    begin_history(world)?;
    while !boundary.is_reached(world) {
        if world.step()? == StepOutcome::Idle {
            break;
        }
    }
    // The next run of the store numbers its commits from zero again, and must not fail.
    world.medium.disk_index.lock().power_failure = None;
    Ok(())
}

/// Runs `history` in a new world of `seed` in which no random fault is injected.
fn run_without_faults(
    seed: u64,
    history: impl FnOnce(&mut World) -> Result<(), BrokenInvariant>,
) -> Result<SimulationOutcome, Box<Violation>> {
    run_in_world(seed, &SimulationOptions::default(), |world| {
        world.faults = Faults::default();
        history(world)
    })
}

/// Opens the store, and sets the number of random calls that the following steps start.
fn begin_history(world: &mut World) -> Result<(), BrokenInvariant> {
    world.open()?;
    world.calls_to_come = CALLS;
    Ok(())
}
