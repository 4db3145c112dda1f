//! Replay execution, from the options to the report and charts.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hearth_proto::{Classified, ErrorKind, Layout, LayoutId};

use crate::engine::{self, BlockStore, ReplaySettings};
use crate::options::ReplayArgs;
use crate::progress::Progress;
use crate::report::ReplayReport;
use crate::sessions::agents::generate;
use crate::sessions::{ReadTraceError, TreeFull, Workload, read_trace};

/// A replay could not run, or its report could not be written.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the message of each variant explains its fields")]
pub enum RunError {
    /// No store was given. The caller must pass at least one.
    #[error("no store to replay against; name at least one node")]
    NoStore,
    /// The workload has no request. The caller must change `--sessions`, `--requests` or `--skip`.
    #[error("the workload has no request; check --skip, --sessions and --requests")]
    Empty,
    /// The trace could not be read.
    #[error(transparent)]
    Read(#[from] ReadTraceError),
    /// The sessions have too many blocks. The caller must generate fewer sessions.
    #[error("cannot generate the sessions")]
    Generate(#[from] TreeFull),
    /// The report or the plot could not be written. The caller must choose another file.
    #[error("cannot write {}", file.display())]
    Write {
        file: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
}

impl Classified for RunError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::FixRequest
    }
}

/// Replays the workload that `args` select, with one worker for each of `stores`. Writes the files that
/// `args` request and returns the report.
///
/// Wrong bytes and a low hit rate are not errors here. The caller prints [`ReplayReport::table`] and, with
/// `--check`, exits according to [`ReplayReport::check`].
///
/// # Errors
/// [`RunError`]. The caller must correct the options.
///
/// *Cancel safety*: dropping the future cancels the replay. No file is written.
pub async fn run<S: BlockStore>(
    args: &ReplayArgs,
    stores: Vec<Arc<S>>,
    mut progress: Progress,
) -> Result<ReplayReport, RunError> {
    if stores.is_empty() {
        return Err(RunError::NoStore);
    }
    let workload = Arc::new(load_workload(args, &mut progress).await?);
    if workload.request_count() == 0 {
        return Err(RunError::Empty);
    }

    let settings = ReplaySettings {
        block_bytes: args.block_bytes,
        layout: replay_layout(workload.block_tokens, args.block_bytes),
        concurrency: args.concurrency,
        speed: args.speed,
        deadline: Duration::from_millis(args.deadline_ms),
        time_limit: args.time_limit(),
    };
    let outcome = engine::replay(workload.clone(), stores, settings, &mut progress).await;
    let report = ReplayReport::new(&workload, &settings, &outcome);

    if let Some(file) = &args.json {
        let bench_report = report.to_bench_report("replay");
        bench_report.write_json(file).map_err(|source| RunError::Write { file: file.clone(), source })?;
    }
    if let Some(file) = &args.plot {
        std::fs::write(file, report.to_svg())
            .map_err(|source| RunError::Write { file: file.clone(), source })?;
    }
    Ok(report)
}

/// Reads or generates the workload. This takes seconds of computation and therefore runs on a blocking
/// thread.
async fn load_workload(args: &ReplayArgs, progress: &mut Progress) -> Result<Workload, RunError> {
    let status = if args.trace.is_some() { "reading the trace" } else { "generating the sessions" };
    progress.set_status(status);

    let args = args.clone();
    match tokio::task::spawn_blocking(move || read_or_generate(&args)).await {
        Ok(result) => result,
        Err(failure) => std::panic::resume_unwind(failure.into_panic()),
    }
}

/// Returns the part of the workload that `args` select: from the trace if they name one, and otherwise from generated
/// sessions.
fn read_or_generate(args: &ReplayArgs) -> Result<Workload, RunError> {
    if let Some(trace) = &args.trace {
        let (_format, workload) = read_trace(trace, args.slice())?;
        return Ok(workload);
    }
    let workload = generate(&args.shape.params(), args.agent_count(), args.seed)?;
    Ok(workload.slice(args.slice()))
}

/// Returns the layout of replayed blocks. No engine uses this layout, so no engine can load a replayed block.
fn replay_layout(block_tokens: u32, block_bytes: usize) -> LayoutId {
    let layout = Layout {
        model: "hearth-replay".into(),
        revision: String::new(),
        dtype: "u8".into(),
        block_tokens,
        tensor_parallel: (0, 1),
        pipeline_parallel: (0, 1),
        shape: vec![block_bytes as u64],
        page_order: "opaque".into(),
    };
    layout.id()
}
