//! `hearth-chaos store`: histories of the simulated block store, on every core.

use std::ops::Range;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

use hearth_store::sim::{
    BitFlips, CrashCoverage, SimulationCounters, SimulationOptions, Violation, explore_crashes, flip_bits,
    run,
};
use parking_lot::Mutex;
use rayon::iter::{ParallelBridge, ParallelIterator};

use super::{EXIT_VIOLATION, command_line, write_json};

/// Number of bit flips per simulated store.
const FLIPS_PER_BATCH: u64 = 4_000;

/// Runs the whole store in one thread on a simulated disk, index and clock. Each seed determines a history of puts,
/// gets, faults and crashes.
#[derive(Debug, clap::Args)]
pub(crate) struct StoreArguments {
    /// Number of histories, one per seed.
    #[arg(long, default_value_t = 10_000)]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 0)]
    first_seed: u64,
    /// Runs only this seed.
    #[arg(long)]
    seed: Option<u64>,
    /// Prints every event of that seed.
    #[arg(long, requires = "seed")]
    verbose: bool,
    /// Number of small histories, each run with every possible crash at every boundary.
    #[arg(long, default_value_t = 0)]
    exhaustive: u64,
    /// Number of single flipped bits in stored records. The store must refuse each damaged record.
    #[arg(long, default_value_t = 0)]
    flips: u64,
    /// Writes the results to a file.
    #[arg(long)]
    json: Option<PathBuf>,
}

/// The combined results of all threads.
#[derive(Debug, Default)]
struct Totals {
    histories: SimulationCounters,
    histories_seconds: f64,
    coverage: CrashCoverage,
    flips: BitFlips,
    flips_seconds: f64,
}

/// A violation, and the arguments of `hearth-chaos store` that repeat it.
struct StoreFailure {
    violation: Box<Violation>,
    repeat_arguments: String,
}

/// Runs the requested store simulations, and prints their results. After a violation, also prints the command that reproduces
/// it, and returns [`EXIT_VIOLATION`].
pub(crate) fn main(arguments: &StoreArguments) -> anyhow::Result<ExitCode> {
    if let Some(seed) = arguments.seed {
        return Ok(run_one(seed, arguments.verbose));
    }

    let totals = Mutex::new(Totals::default());
    let failure = run_all(arguments, &totals).err();
    let report = report(arguments, &totals.into_inner(), failure.as_ref());
    eprintln!("{}", serde_json::to_string_pretty(&report)?);
    if let Some(path) = &arguments.json {
        write_json(path, &report)?;
    }

    let Some(failure) = failure else { return Ok(ExitCode::SUCCESS) };
    eprintln!("{}", failure.violation);
    eprintln!("to repeat this history: hearth-chaos store {}", failure.repeat_arguments);
    Ok(ExitCode::from(EXIT_VIOLATION))
}

/// Runs the history of one seed, and prints its log and its result.
fn run_one(seed: u64, verbose: bool) -> ExitCode {
    match run(seed, &SimulationOptions { verbose }) {
        Ok(outcome) => {
            for line in &outcome.log {
                eprintln!("{line}");
            }
            eprintln!("seed {seed}: digest {:016x}, {:?}", outcome.digest, outcome.counters);
            ExitCode::SUCCESS
        }
        Err(violation) => {
            for line in &violation.log {
                eprintln!("{line}");
            }
            eprintln!("{violation}");
            ExitCode::from(EXIT_VIOLATION)
        }
    }
}

/// Runs the three kinds of simulation one after the other, until one finds a violation.
fn run_all(arguments: &StoreArguments, totals: &Mutex<Totals>) -> Result<(), StoreFailure> {
    run_random_histories(arguments, totals)?;
    run_exhaustive_crashes(arguments, totals)?;
    run_bit_flips(arguments, totals)
}

/// Runs `--seeds` random histories on all cores until one finds a violation, and adds their counters and their duration to
/// `totals`.
fn run_random_histories(arguments: &StoreArguments, totals: &Mutex<Totals>) -> Result<(), StoreFailure> {
    let started = Instant::now();
    let seeds = arguments.first_seed..arguments.first_seed.saturating_add(arguments.seeds);
    let result = run_on_every_core(seeds, |seed| {
        let outcome = run(seed, &SimulationOptions::default())?;
        totals.lock().histories.add(&outcome.counters);
        Ok(())
    });
    totals.lock().histories_seconds = started.elapsed().as_secs_f64();

    let Err(violation) = result else { return Ok(()) };
    let repeat_arguments = format!("--seed {} --verbose", violation.seed);
    Err(StoreFailure { violation, repeat_arguments })
}

/// Runs `--exhaustive` small histories, each with every possible crash, on all cores until one finds a violation. Adds what
/// they have covered to `totals`.
fn run_exhaustive_crashes(arguments: &StoreArguments, totals: &Mutex<Totals>) -> Result<(), StoreFailure> {
    let seeds = arguments.first_seed..arguments.first_seed.saturating_add(arguments.exhaustive);
    let result = run_on_every_core(seeds, |seed| {
        let coverage = explore_crashes(seed)?;
        totals.lock().coverage.add(&coverage);
        Ok(())
    });

    let Err(violation) = result else { return Ok(()) };
    let repeat_arguments = format!("--seeds 0 --exhaustive 1 --first-seed {}", violation.seed);
    Err(StoreFailure { violation, repeat_arguments })
}

/// Tests `--flips` flipped bits, in batches on all cores, until one batch finds a violation. Adds their counts and their
/// duration to `totals`.
fn run_bit_flips(arguments: &StoreArguments, totals: &Mutex<Totals>) -> Result<(), StoreFailure> {
    let started = Instant::now();
    let batches = 0..arguments.flips.div_ceil(FLIPS_PER_BATCH);
    let result = run_on_every_core(batches, |batch| {
        let seed = arguments.first_seed.wrapping_add(batch);
        let remaining_flips = arguments.flips - batch * FLIPS_PER_BATCH;
        let flips = flip_bits(seed, remaining_flips.min(FLIPS_PER_BATCH))?;
        totals.lock().flips.add(&flips);
        Ok(())
    });
    totals.lock().flips_seconds = started.elapsed().as_secs_f64();

    let Err(violation) = result else { return Ok(()) };
    let repeat_arguments =
        format!("--seeds 0 --flips {} --first-seed {}", arguments.flips, arguments.first_seed);
    Err(StoreFailure { violation, repeat_arguments })
}

/// Calls `work` for each of `numbers`, which one thread per core takes in order. Stops at a violation, and returns it.
fn run_on_every_core(
    numbers: Range<u64>,
    work: impl Fn(u64) -> Result<(), Box<Violation>> + Sync,
) -> Result<(), Box<Violation>> {
    numbers.par_bridge().try_for_each(&work)
}

/// Returns the results for all three kinds of simulation, and the violation.
fn report(arguments: &StoreArguments, totals: &Totals, failure: Option<&StoreFailure>) -> serde_json::Value {
    let Totals { histories, histories_seconds, coverage, flips, flips_seconds } = totals;
    serde_json::json!({
        "command": command_line(),
        "seeds": { "first": arguments.first_seed, "count": arguments.seeds, "seconds": histories_seconds },
        "histories": {
            "steps": histories.steps, "events": histories.events, "opens": histories.opens,
            "crashes": histories.crashes, "hits": histories.hits, "misses": histories.misses,
            "acknowledged": histories.acknowledged, "durable": histories.durable,
        },
        "exhaustive": {
            "histories": arguments.exhaustive, "boundaries": coverage.boundaries,
            "crashes": coverage.crashes, "volatile_max": coverage.volatile_max,
        },
        "flips": {
            "count": flips.total(), "payload": flips.payload, "padding": flips.padding,
            "footer": flips.footer, "meaningless": flips.meaningless, "seconds": flips_seconds,
        },
        "violation": failure.map(|failure| failure.violation.to_string()),
    })
}
