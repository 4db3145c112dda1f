//! A separate process for each run of an engine, so that its processor time and memory can be measured, and
//! so that it opens data of another process.

#[cfg(feature = "foyer")]
mod foyer;
mod hearth;

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context, ensure};
use clap::{Args, Subcommand, ValueEnum};
use hearth_workload::{BlockStore, Progress, ReplayArgs, ReplayReport};
use serde::{Deserialize, Serialize};

use self::hearth::HearthCache;
use super::index::SAMPLE_BLOCKS;
use super::mix::{self, BlockSizes, MixResult};
use crate::measure::{Stopwatch, anonymous_bytes};

/// An engine that stores blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum CacheEngine {
    Hearth,
    #[cfg(feature = "foyer")]
    Foyer,
}

/// Arguments of the process.
#[derive(Args, Clone, Debug)]
pub(crate) struct TrialArgs {
    #[arg(long, value_enum)]
    engine: CacheEngine,
    #[arg(long)]
    cache_dir: PathBuf,
    #[arg(long)]
    dram_bytes: u64,
    #[arg(long)]
    disk_bytes: u64,
    #[command(subcommand)]
    work: TrialWork,
}

#[derive(Subcommand, Clone, Debug)]
enum TrialWork {
    /// Opens the engine and looks for numbered blocks.
    Open {
        #[arg(long)]
        count: u64,
    },
    /// Stores numbered small blocks.
    Fill {
        #[arg(long)]
        count: u64,
    },
    /// Replays a workload.
    Replay(Box<ReplayArgs>),
    /// Requests blocks of mixed sizes.
    Mix {
        #[arg(long, value_enum)]
        sizes: BlockSizes,
    },
}

/// Interface to an engine, in addition to that for replays.
pub(crate) trait TrialCache: BlockStore<Locations = ()> {
    /// Opens the data in `dir` with these capacities.
    async fn open(dir: &Path, dram_bytes: u64, disk_bytes: u64) -> anyhow::Result<Self>
    where
        Self: Sized;

    /// Stores the small blocks with the numbers `0..count`.
    async fn fill(&self, count: u64) -> anyhow::Result<()>;

    /// Returns whether the index contains a numbered block.
    fn holds(&self, number: u64) -> bool;

    /// Reads a numbered block and verifies every byte. Returns `None` if it is missing.
    async fn is_correct(&self, number: u64) -> anyhow::Result<Option<bool>>;

    /// Waits until all stored blocks are written to disk or dropped.
    async fn drain(&self);

    /// Returns the size of the blocks that are cached in anonymous memory.
    fn cached_bytes(&self) -> u64;

    /// Returns the memory of the index, if the engine reports it.
    fn index_bytes(&self) -> Option<u64>;

    async fn close(&self) -> anyhow::Result<()>;
}

/// Results of opening an engine.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct OpenResult {
    pub(crate) open_s: f64,
    /// Increase of the anonymous memory of the process.
    pub(crate) memory_bytes: u64,
    /// Memory of the index, if the engine reports it.
    pub(crate) index_bytes: Option<u64>,
    /// Number of numbered blocks that the index contains.
    pub(crate) blocks: u64,
    /// Of a sample of these, number of blocks that could not be read.
    pub(crate) lost: u64,
    /// Of a sample of these, number of blocks with wrong bytes.
    pub(crate) wrong: u64,
}

/// Results of a replay.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ReplayResult {
    pub(crate) elapsed_s: f64,
    pub(crate) cpu_s: f64,
    pub(crate) requests: u64,
    pub(crate) bytes_read: u64,
    pub(crate) bytes_written: u64,
    pub(crate) get_gb_per_s: f64,
    pub(crate) put_gb_per_s: f64,
    pub(crate) hit_percent: f64,
    pub(crate) bound_percent: f64,
    /// Number of different requested blocks.
    pub(crate) working_set_blocks: u64,
    /// Number of blocks that a lookup found but a get did not return.
    pub(crate) lost: u64,
    pub(crate) wrong: u64,
    pub(crate) errors: u64,
    /// Anonymous memory of the process at the end, without cached blocks.
    pub(crate) memory_bytes: u64,
}

/// Output of the process, as JSON.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct TrialOutput {
    opened: OpenResult,
    replayed: Option<ReplayResult>,
    mixed: Option<MixResult>,
}

/// Options of the process.
#[derive(Clone, Debug)]
pub(crate) struct Trial {
    pub(crate) engine: CacheEngine,
    pub(crate) dir: PathBuf,
    pub(crate) dram_bytes: u64,
    pub(crate) disk_bytes: u64,
}

impl Trial {
    /// Opens the data in the folder and looks for `count` numbered blocks.
    pub(crate) async fn open(&self, count: u64) -> anyhow::Result<OpenResult> {
        Ok(self.start(&["open".into(), format!("--count={count}")]).await?.opened)
    }

    /// Stores `count` numbered blocks.
    pub(crate) async fn fill(&self, count: u64) -> anyhow::Result<()> {
        self.start(&["fill".into(), format!("--count={count}")]).await.map(drop)
    }

    /// Opens the data in the folder and runs a replay with `arguments`.
    pub(crate) async fn replay(&self, arguments: &[String]) -> anyhow::Result<(OpenResult, ReplayResult)> {
        let output = self.start(&[&["replay".to_owned()], arguments].concat()).await?;
        Ok((output.opened, output.replayed.context("the trial printed no results of the replay")?))
    }

    /// Opens an empty folder and requests blocks of mixed sizes.
    pub(crate) async fn mix(&self, sizes: BlockSizes) -> anyhow::Result<MixResult> {
        let sizes = sizes.to_possible_value().context("the sizes have no name")?;
        let output = self.start(&["mix".into(), format!("--sizes={}", sizes.get_name())]).await?;
        output.mixed.context("the trial printed no results of the mix")
    }

    async fn start(&self, work: &[String]) -> anyhow::Result<TrialOutput> {
        std::fs::create_dir_all(&self.dir)?;
        let engine = self.engine.to_possible_value().context("the engine has no name")?;
        let output = tokio::process::Command::new(std::env::current_exe()?)
            .args(["store-trial", "--engine", engine.get_name(), "--cache-dir"])
            .arg(&self.dir)
            .arg(format!("--dram-bytes={}", self.dram_bytes))
            .arg(format!("--disk-bytes={}", self.disk_bytes))
            .args(work)
            .stdin(Stdio::null())
            .stderr(Stdio::inherit())
            .kill_on_drop(true)
            .output()
            .await
            .context("cannot start a trial")?;
        ensure!(output.status.success(), "the trial of {} ended with {}", engine.get_name(), output.status);
        serde_json::from_slice(&output.stdout).context("cannot parse the results of the trial")
    }
}

/// Main function of the process: opens the engine, does the work, closes it, and prints the results.
#[allow(clippy::print_stdout)]
pub(crate) async fn run(args: TrialArgs) -> anyhow::Result<bool> {
    let output = match args.engine {
        CacheEngine::Hearth => run_as::<HearthCache>(&args).await?,
        #[cfg(feature = "foyer")]
        CacheEngine::Foyer => run_as::<self::foyer::FoyerCache>(&args).await?,
    };
    println!("{}", serde_json::to_string(&output)?);
    Ok(true)
}

async fn run_as<C: TrialCache>(args: &TrialArgs) -> anyhow::Result<TrialOutput> {
    let before = anonymous_bytes()?;
    let began = Instant::now();
    let cache = Arc::new(C::open(&args.cache_dir, args.dram_bytes, args.disk_bytes).await?);
    let open_s = began.elapsed().as_secs_f64();
    let memory_bytes = anonymous_bytes()?.saturating_sub(before);
    let index_bytes = cache.index_bytes();
    let opened = OpenResult { open_s, memory_bytes, index_bytes, ..OpenResult::default() };
    let mut output = TrialOutput { opened, replayed: None, mixed: None };
    match &args.work {
        TrialWork::Open { count } => check_blocks(&*cache, *count, &mut output.opened).await?,
        TrialWork::Fill { count } => cache.fill(*count).await?,
        TrialWork::Mix { sizes } => {
            output.mixed = Some(mix::run(&*cache, *sizes, args.disk_bytes).await?);
        }
        TrialWork::Replay(replay) => {
            let clock = Stopwatch::start();
            let report = hearth_workload::run(replay, vec![Arc::clone(&cache)], Progress::detect()).await?;
            // The measured time includes writing all queued blocks.
            cache.drain().await;
            let mut replayed = ReplayResult::new(&report, clock);
            replayed.memory_bytes =
                anonymous_bytes()?.saturating_sub(before).saturating_sub(cache.cached_bytes());
            output.replayed = Some(replayed);
        }
    }
    cache.close().await?;
    Ok(output)
}

async fn check_blocks<C: TrialCache>(cache: &C, count: u64, opened: &mut OpenResult) -> anyhow::Result<()> {
    opened.blocks = (0..count).filter(|number| cache.holds(*number)).count() as u64;
    let step = (count / SAMPLE_BLOCKS).max(1) as usize;
    for number in (0..count).step_by(step).filter(|number| cache.holds(*number)) {
        match cache.is_correct(number).await? {
            Some(is_correct) => opened.wrong += u64::from(!is_correct),
            None => opened.lost += 1,
        }
    }
    Ok(())
}

impl ReplayResult {
    fn new(report: &ReplayReport, clock: Stopwatch) -> Self {
        let total = &report.total;
        let sample = clock.stop(total.bytes_read + total.bytes_written);
        Self {
            elapsed_s: sample.elapsed.as_secs_f64(),
            cpu_s: sample.cpu.as_secs_f64(),
            requests: total.requests,
            bytes_read: total.bytes_read,
            bytes_written: total.bytes_written,
            get_gb_per_s: report.get_gb_per_s,
            put_gb_per_s: report.put_gb_per_s,
            hit_percent: report.hit_rate_percent,
            bound_percent: report.bound_percent,
            working_set_blocks: total.blocks - total.bound_blocks,
            lost: total.lost_blocks,
            wrong: total.wrong_blocks,
            errors: total.errors.iter().map(|error| error.count).sum(),
            memory_bytes: 0,
        }
    }

    /// Returns the processor time per gigabyte that was read or written.
    pub(crate) fn cpu_s_per_gb(&self) -> f64 {
        self.cpu_s / ((self.bytes_read + self.bytes_written) as f64 / 1e9)
    }

    /// Returns the number of requests per second.
    pub(crate) fn requests_per_s(&self) -> f64 {
        self.requests as f64 / self.elapsed_s
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        trial: TrialArgs,
    }

    async fn run_trial<C: TrialCache>(dir: &Path, work: &[&str]) -> TrialOutput {
        let dir = format!("--cache-dir={}", dir.display());
        let trial = ["trial", "--engine=hearth", "--dram-bytes=268435456", "--disk-bytes=268435456", &dir];
        let args = Cli::try_parse_from([&trial, work].concat()).unwrap().trial;
        run_as::<C>(&args).await.unwrap()
    }

    async fn an_engine_is_filled_reopened_and_replayed_through<C: TrialCache>() {
        let dir = tempfile::tempdir().unwrap();
        run_trial::<C>(dir.path(), &["fill", "--count=300"]).await;
        let opened = run_trial::<C>(dir.path(), &["open", "--count=400"]).await.opened;
        assert_eq!((opened.blocks, opened.lost, opened.wrong), (300, 0, 0));
        assert!(opened.open_s > 0.0);

        let dir = tempfile::tempdir().unwrap();
        let replay = ["replay", "--agents=1", "--requests=3", "--block-bytes=4096", "--deadline-ms=60000"];
        let output = run_trial::<C>(dir.path(), &replay).await;
        let result = output.replayed.unwrap();
        assert_eq!((result.requests, result.wrong, result.errors), (3, 0, 0));
        assert!(result.bytes_read > 0 && result.bytes_written > 0);
        assert!(result.hit_percent > 0.0 && result.hit_percent <= result.bound_percent);
        // The blocks of the last answers are written, but never requested.
        assert!(result.working_set_blocks > 0 && result.working_set_blocks * 4_096 <= result.bytes_written);
        let text = serde_json::to_string(&output).unwrap();
        let again: TrialOutput = serde_json::from_str(&text).unwrap();
        assert_eq!(again.replayed.unwrap().bytes_read, result.bytes_read);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn hearth_is_filled_reopened_and_replayed_through() {
        an_engine_is_filled_reopened_and_replayed_through::<HearthCache>().await;
    }

    #[cfg(feature = "foyer")]
    #[tokio::test(flavor = "multi_thread")]
    async fn foyer_is_filled_reopened_and_replayed_through() {
        an_engine_is_filled_reopened_and_replayed_through::<super::foyer::FoyerCache>().await;
    }
}
