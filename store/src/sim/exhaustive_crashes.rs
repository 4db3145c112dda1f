//! Crashes a small history at every boundary, with every possible effect on each volatile write.

use super::disk::CrashEffect;
use super::disk::disk_index::PowerFailure;
use super::disk::faults::Faults;
use super::oracle::history::BrokenInvariant;
use super::run::{SimulationOutcome, Violation, watch};
use super::world::{SimulationOptions, World};

/// Number of calls in a history.
const CALLS: u32 = 24;
/// Maximum number of crashes at one boundary. It limits the combinations if more than three writes are
/// volatile.
const CRASHES_PER_BOUNDARY_MAX: u64 = 128;
/// Number of effects that a crash can have on one write: it is kept, lost, or torn in one of two ways.
const EFFECTS: u64 = 4;

/// What was tested.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CrashCoverage {
    /// Ends of writes and syncs, and both results of commits.
    pub boundaries: u64,
    /// Histories that crashed.
    pub crashes: u64,
    /// Maximum number of volatile writes at a boundary.
    pub volatile_max: u64,
}

impl CrashCoverage {
    /// Adds the counters of another history.
    pub fn add(&mut self, other: &Self) {
        self.boundaries += other.boundaries;
        self.crashes += other.crashes;
        self.volatile_max = self.volatile_max.max(other.volatile_max);
    }
}

/// Where a history crashes.
#[derive(Clone, Copy, Debug)]
enum Boundary {
    /// After this number of operations has ended.
    Completions(u64),
    /// During a commit.
    Commit(PowerFailure),
}

/// Crashes the history of `seed` at every boundary, in every way.
///
/// # Errors
/// [`Violation`], whose detail contains the boundary.
pub fn explore_crashes(seed: u64) -> Result<CrashCoverage, Box<Violation>> {
    let mut coverage = CrashCoverage::default();
    let (mut completions, mut commits) = (0, 0);
    play(seed, |world| {
        begin(world)?;
        while world.step()? {}
        completions = world.completions;
        commits = world.medium.disk_index.lock().commits;
        Ok(())
    })?;
    let halves = [false, true];
    let in_commit = |commit| halves.map(|applied| Boundary::Commit(PowerFailure { commit, applied }));
    // The first commit is part of opening the store.
    let boundaries = (0..=completions).map(Boundary::Completions).chain((1..commits).flat_map(in_commit));
    for boundary in boundaries {
        coverage.boundaries += 1;
        let mut effects = 0;
        let mut combinations = 1;
        while effects < combinations {
            let volatile = crash_at(seed, boundary, effects)?;
            combinations = EFFECTS.saturating_pow(volatile.min(8) as u32).min(CRASHES_PER_BOUNDARY_MAX);
            coverage.crashes += 1;
            coverage.volatile_max = coverage.volatile_max.max(volatile);
            effects += 1;
        }
    }
    Ok(coverage)
}

/// Runs a history up to a boundary, crashes there, and verifies what is left. Returns the number of volatile
/// writes.
fn crash_at(seed: u64, boundary: Boundary, effects: u64) -> Result<u64, Box<Violation>> {
    let mut volatile = 0;
    let played = play(seed, |world| {
        if let Boundary::Commit(power_failure) = boundary {
            world.medium.disk_index.lock().power_failure = Some(power_failure);
        }
        begin(world)?;
        let until = match boundary {
            Boundary::Completions(count) => count,
            Boundary::Commit(_) => u64::MAX,
        };
        while world.completions < until && !world.power_failed() && world.step()? {}
        world.medium.disk_index.lock().power_failure = None;
        let mut rest = effects;
        world.crash_with(
            |lens| if effects.is_multiple_of(2) { lens.end } else { lens.start },
            |order| {
                if effects.is_multiple_of(3) {
                    order.reverse();
                }
            },
            |_, atoms| {
                volatile += 1;
                let effect = [
                    CrashEffect::Keep,
                    CrashEffect::Lose,
                    CrashEffect::Prefix(atoms / 2),
                    CrashEffect::Suffix(atoms / 2),
                ];
                let chosen = effect[(rest % EFFECTS) as usize];
                rest /= EFFECTS;
                chosen
            },
        )?;
        world.open()?;
        world.verify()?;
        world.close()
    });
    played.map(|_| volatile).map_err(|mut violation| {
        violation.detail = format!("{} (crash at {boundary:?}, effects {effects})", violation.detail);
        violation
    })
}

fn play(
    seed: u64,
    history: impl FnOnce(&mut World) -> Result<(), BrokenInvariant>,
) -> Result<SimulationOutcome, Box<Violation>> {
    watch(seed, &SimulationOptions::default(), |world| {
        world.faults = Faults::default();
        history(world)
    })
}

fn begin(world: &mut World) -> Result<(), BrokenInvariant> {
    world.open()?;
    world.calls_to_come = CALLS;
    Ok(())
}
