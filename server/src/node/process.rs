//! The process around a node: resource limits, the async runtime and signals.

use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::Context;
use hearth_proto::limits::CONNECTIONS_MAX;
use metrics_exporter_prometheus::{BuildError, PrometheusBuilder, PrometheusHandle};
use metrics_util::MetricKindMask;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use super::{Node, NodeError, memory};
use crate::config::Config;
use crate::telemetry::Telemetry;

/// Number of open files that a fully loaded node needs: up to four for each TCP, shared memory and RDMA
/// connection, and more for the control plane and the databases.
pub const OPEN_FILES_MIN: u64 = 10 * CONNECTIONS_MAX as u64;
/// The signal for a write beyond the limit of the file size, on Linux.
const SIGXFSZ: i32 = 25;
/// Time after which the gauges of a removed object, such as a partition without workers, are no longer exported.
pub(super) const GAUGE_IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// The metrics that another part of this process records.
static METRICS: OnceLock<PrometheusHandle> = OnceLock::new();
/// Longest wait at exit for blocking calls, such as a name lookup or the writing of a snapshot.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs a node until it stops, or until SIGTERM or SIGINT arrives. If the node has left its cluster because its metadata
/// is unusable, the process replaces itself by a new one, which joins as a new node.
///
/// The function is not async. Otherwise the compiler would generate code for the futures of the whole node a
/// second time, in the binary.
///
/// # Errors
/// Fails if the node cannot start, or if it stops without a request.
pub fn run(config: Config) -> anyhow::Result<()> {
    let _telemetry = Telemetry::start("hearthd", config.log_format, &config.log_level);
    prepare();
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

/// Prepares a process for a node: raises its limit of open files, and makes the kernel end it first if memory is short.
pub fn prepare() {
    raise_open_file_limit();
    memory::prefer_for_oom_kill();
}

/// Makes the nodes of this process use `exporter` instead of installing one, for programs that have installed their own
/// metrics recorder. Call it before [`Node::start`].
pub fn share_metrics(exporter: PrometheusHandle) {
    let _already_shared = METRICS.set(exporter);
}

/// Returns the exporter that was passed to [`share_metrics`]. Without one, installs a recorder for the whole process,
/// which fails if one is installed already.
pub(super) fn metrics() -> Result<PrometheusHandle, BuildError> {
    if let Some(exporter) = METRICS.get() {
        return Ok(exporter.clone());
    }
    metrics_builder().install_recorder()
}

/// Returns a builder for the metrics of a node. Gauges that are no longer updated expire.
pub fn metrics_builder() -> PrometheusBuilder {
    PrometheusBuilder::new().idle_timeout(MetricKindMask::GAUGE, Some(GAUGE_IDLE_TIMEOUT))
}

/// Raises the limit of open files to the maximum that the system allows. Each connection is an open file, and
/// the default limit is too low for a server.
pub fn raise_open_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        tracing::warn!(%error, "cannot raise the limit of open files");
    }
    if let Some(open_files_max) = getrlimit(Resource::Nofile).current
        && open_files_max < OPEN_FILES_MIN
    {
        tracing::warn!(
            open_files_max,
            "the limit of open files is low, so few clients can connect; raise it to {OPEN_FILES_MIN} (ulimit -n, \
             LimitNOFILE)"
        );
    }
}

/// Starts a node, and runs it until it stops by itself or a signal stops it.
async fn serve(config: Config) -> anyhow::Result<()> {
    let stop = CancellationToken::new();
    let mut sigterm = signal(SignalKind::terminate()).context("cannot listen for SIGTERM")?;
    let mut sigint = signal(SignalKind::interrupt()).context("cannot listen for SIGINT")?;
    // Without a handler, a write beyond the limit of the file size (ulimit -f) would end the process.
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
        node = Node::start(config, stop.clone()) => node?,
        // The start can take long, because a new node waits for the member named by --join.
        () = stop.cancelled() => return Ok(()),
    };
    node.run_until_stopped().await?;
    Ok(())
}
