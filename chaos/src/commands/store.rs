//! `hearth-chaos store`: histories of the simulated block store, on every core.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

use hearth_store::sim::{
    BitFlips, CrashCoverage, SimulationCounters, SimulationOptions, Violation, explore_crashes, flip_bits,
    run,
};
use parking_lot::Mutex;
use rayon::iter::{ParallelBridge, ParallelIterator};

use super::{command_line, write_json};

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
    /// Writes the figures to a file.
    #[arg(long)]
    json: Option<PathBuf>,
}

/// The combined results of all threads.
#[derive(Debug, Default)]
struct Totals {
    histories: SimulationCounters,
    coverage: CrashCoverage,
    flips: BitFlips,
}

/// The result of distributing work to threads.
type WorkResult = Result<(), Box<Violation>>;

pub(crate) fn main(arguments: &StoreArguments) -> anyhow::Result<ExitCode> {
    if let Some(seed) = arguments.seed {
        return Ok(run_one(seed, arguments.verbose));
    }
    let totals = Mutex::new(Totals::default());
    let add = |add: &dyn Fn(&mut Totals)| add(&mut totals.lock());
    let started = Instant::now();
    let mut repeat: fn(&StoreArguments, u64) -> String = |_, seed| format!("--seed {seed} --verbose");
    let mut result = run_on_every_core(
        arguments.first_seed,
        arguments.first_seed.saturating_add(arguments.seeds),
        |seed| {
            let outcome = run(seed, &SimulationOptions::default())?;
            add(&|totals| totals.histories.add(&outcome.counters));
            Ok(())
        },
    );
    let seeds_s = started.elapsed().as_secs_f64();
    if result.is_ok() {
        repeat = |_, seed| format!("--seeds 0 --exhaustive 1 --first-seed {seed}");
        result = run_on_every_core(
            arguments.first_seed,
            arguments.first_seed.saturating_add(arguments.exhaustive),
            |seed| {
                let coverage = explore_crashes(seed)?;
                add(&|totals| totals.coverage.add(&coverage));
                Ok(())
            },
        );
    }
    let started = Instant::now();
    if result.is_ok() {
        repeat = |arguments, _| {
            format!("--seeds 0 --flips {} --first-seed {}", arguments.flips, arguments.first_seed)
        };
        result = run_on_every_core(0, arguments.flips.div_ceil(FLIPS_PER_BATCH), |batch| {
            let rest = arguments.flips - batch * FLIPS_PER_BATCH;
            let flips = flip_bits(arguments.first_seed.wrapping_add(batch), rest.min(FLIPS_PER_BATCH))?;
            add(&|totals| totals.flips.add(&flips));
            Ok(())
        });
    }
    let flips_s = started.elapsed().as_secs_f64();
    let totals = totals.into_inner();
    let report =
        report(arguments, &totals, seeds_s, flips_s, result.as_ref().err().map(|violation| &**violation));
    eprintln!("{}", serde_json::to_string_pretty(&report)?);
    if let Some(path) = &arguments.json {
        write_json(path, &report)?;
    }
    let Err(violation) = result else { return Ok(ExitCode::SUCCESS) };
    eprintln!("{violation}");
    eprintln!("to repeat this history: hearth-chaos store {}", repeat(arguments, violation.seed));
    Ok(ExitCode::from(5))
}

fn run_one(seed: u64, verbose: bool) -> ExitCode {
    let (log, end, code) = match run(seed, &SimulationOptions { verbose }) {
        Ok(outcome) => {
            let end = format!("seed {seed}: digest {:016x}, {:?}", outcome.digest, outcome.counters);
            (outcome.log, end, ExitCode::SUCCESS)
        }
        Err(violation) => (violation.log.clone(), violation.to_string(), ExitCode::from(5)),
    };
    log.iter().for_each(|line| eprintln!("{line}"));
    eprintln!("{end}");
    code
}

/// Distributes the numbers `first..end` in order to one thread per core, until one finds a violation.
fn run_on_every_core(first: u64, end: u64, work: impl Fn(u64) -> WorkResult + Sync) -> WorkResult {
    (first..end).par_bridge().try_for_each(&work)
}

fn report(
    arguments: &StoreArguments,
    totals: &Totals,
    seeds_s: f64,
    flips_s: f64,
    violation: Option<&Violation>,
) -> serde_json::Value {
    let Totals { histories, coverage, flips } = totals;
    serde_json::json!({
        "command": command_line(),
        "seeds": { "first": arguments.first_seed, "count": arguments.seeds, "seconds": seeds_s },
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
            "footer": flips.footer, "meaningless": flips.meaningless, "seconds": flips_s,
        },
        "violation": violation.map(|violation| violation.to_string()),
    })
}
