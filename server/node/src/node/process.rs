//! Process setup for a node: command line, resource limits, async runtime and signals.

use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};
use std::time::Duration;

use anyhow::Context;
use hearth_cluster::MemberError;
use hearth_daemon::open_files::raise_open_file_limit;
use hearth_daemon::settings::SettingSources;
use hearth_daemon::telemetry::{LogFormat, Telemetry};
use hearth_daemon::variables::{HEARTH_PREFIX, warn_of_unknown_variables};
use rustix::process::{Resource, getrlimit};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use super::{Node, NodeError, memory};
use crate::config::{Config, FileSizeLimitTooLow};

/// The signal for a write beyond the limit of the file size, on Linux.
const SIGXFSZ: i32 = 25;
/// The exit status of a node that an operator has removed. A service manager should not restart it.
const REMOVED_EXIT_STATUS: u8 = 3;
/// Longest wait at exit for blocking calls, such as a name lookup or the writing of a snapshot.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs `hearthd` with the process arguments.
pub fn main() -> ExitCode {
    hearth_daemon::variables::trim_variables();
    let sources =
        SettingSources::parse(Config::command(), std::env::args_os()).unwrap_or_else(|error| error.exit());
    let config = match Config::read(&sources) {
        Ok(config) => config,
        Err(error) => {
            print_error(&error.into());
            return ExitCode::FAILURE;
        }
    };
    if config.print_config {
        for warning in hearth_daemon::variables::unknown_variables(&Config::command(), HEARTH_PREFIX) {
            eprintln!("hearthd: warning: {warning}");
        }
        print_config(&config);
        return ExitCode::SUCCESS;
    }

    let log_format = config.log_format;
    let Err(error) = run(config) else { return ExitCode::SUCCESS };
    // The log shares stderr, where a plain line would not be valid JSON.
    if log_format == LogFormat::Json && tracing::enabled!(tracing::Level::ERROR) {
        tracing::error!("{}", format_with_causes(&error));
    } else {
        print_error(&error);
    }
    match error.downcast_ref() {
        Some(NodeError::Member(MemberError::Removed { .. })) => ExitCode::from(REMOVED_EXIT_STATUS),
        _ => ExitCode::FAILURE,
    }
}

/// Runs a node until it stops, or until SIGTERM or SIGINT arrives. If the node has left its cluster because its metadata
/// is unusable, the process replaces itself by a new one, which joins as a new node.
///
/// # Errors
/// Fails if the node cannot start, or if it stops without a request.
fn run(config: Config) -> anyhow::Result<()> {
    let _telemetry = Telemetry::start("hearthd", config.log_format, &config.log_level);
    warn_of_unknown_variables(&Config::command(), HEARTH_PREFIX);
    raise_open_file_limit();
    if let Some(limit_bytes) = getrlimit(Resource::Fsize).current
        && let Err(error) = config.check_file_size_limit(limit_bytes)
    {
        tracing::error!("{error}; {}", FileSizeLimitTooLow::FIX);
    }
    memory::permit_locking();
    memory::prefer_for_oom_kill();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .thread_name("hearthd")
        .build()
        .context("cannot start the async runtime")?;
    let result = runtime.block_on(serve(config));
    // This drops every task, and with them the last handles to the databases. If a database were still open
    // when this function returns, the destructors of the process would free its memory while its threads run.
    runtime.shutdown_timeout(EXIT_TIMEOUT);

    if let Err(error) = &result
        && matches!(error.downcast_ref(), Some(NodeError::LeftCluster { .. }))
    {
        tracing::error!("{error}");
        tracing::info!("the process starts again, and joins the cluster as a new node");
        return Err(restart());
    }
    result
}

/// Replaces this process by a new one with the same arguments. Returns only if that fails.
fn restart() -> anyhow::Error {
    let mut arguments = std::env::args_os();
    let name = arguments.next().unwrap_or_default();
    let error = Command::new("/proc/self/exe").arg0(name).args(arguments).exec();
    anyhow::Error::new(error).context("cannot start hearthd again")
}

/// Starts a node, and runs it until it stops by itself or a signal stops it.
async fn serve(config: Config) -> anyhow::Result<()> {
    let stop = CancellationToken::new();
    let mut sigterm = signal(SignalKind::terminate()).context("cannot listen for SIGTERM")?;
    let mut sigint = signal(SignalKind::interrupt()).context("cannot listen for SIGINT")?;
    // Without a handler, a write beyond the file size limit (ulimit -f) would terminate the process.
    let _file_limit = signal(SignalKind::from_raw(SIGXFSZ)).context("cannot listen for SIGXFSZ")?;
    let signal_stop = stop.clone();
    tokio::spawn(async move {
        tokio::select! {
            _ = sigterm.recv() => {}
            _ = sigint.recv() => {}
        }
        tracing::info!("received a signal to stop");
        signal_stop.cancel();
    });

    let node = tokio::select! {
        node = Node::start(config) => node?,
        // The start can take long, because a new node waits for the member named by --join.
        () = stop.cancelled() => return Ok(()),
    };
    node.run_until_stopped(&stop).await?;
    Ok(())
}

fn print_error(error: &anyhow::Error) {
    eprintln!("hearthd: {}", format_with_causes(error));
}

/// Formats an error with its causes. Causes that the message already contains are omitted.
fn format_with_causes(error: &anyhow::Error) -> String {
    let mut text = error.to_string();
    for cause in error.chain().skip(1).map(ToString::to_string) {
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

#[allow(clippy::print_stdout)]
fn print_config(config: &Config) {
    print!("{}", config.to_toml());
}
