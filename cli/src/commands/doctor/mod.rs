//! `doctor`: host and cluster checks, with a fix for each problem.
//!
//! Each module has one subject and two parts: functions that gather facts, and pure rules that turn them into findings. This
//! module selects the checks, limits their time and prints the findings. No check changes node state.

mod certificates;
mod clock;
mod cluster;
mod disk;
mod finding;
mod memory;
mod network;
mod process;
mod rdma;
mod seeds;
mod transport;

use std::ffi::OsString;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use hearth_client::{ClientConfig, DiscoveryError, Tls};
use hearth_daemon::variables::{HEARTH_PREFIX, unknown_variables};
use hearth_server::config::Config;
use hearth_server::formats::check_formats;
use rustix::process::Signal;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

use self::certificates::{CertificateFacts, CertificateUser};
use self::cluster::ClusterFacts;
use self::disk::{DiskFacts, DiskSpeed};
use self::finding::{Finding, Level};
use self::memory::MemoryFacts;
use self::network::NetworkFacts;
use self::process::ProcessFacts;
use self::rdma::RdmaFacts;
use self::seeds::SeedFacts;
use self::transport::GpuWorker;
use crate::args::{ConnectionArgs, DoctorArgs, DoctorScope, OutputFormat};
use crate::exit::ExitStatus;
use crate::output;

/// Runs `hearth doctor`: checks this host and the cluster, and prints the findings. The exit status is "failed" if a
/// finding is an error, and with `--strict` also if one is a warning.
pub(crate) async fn doctor(
    format: OutputFormat,
    args: DoctorArgs,
    connection: &ConnectionArgs,
) -> anyhow::Result<ExitStatus> {
    // Without a handler, the disk measurement would terminate this process under a low `ulimit -f`.
    let _file_limit = signal(SignalKind::from_raw(Signal::XFSZ.as_raw()))?;
    let timeout = Duration::from_millis(connection.deadline_ms);
    let mut examination = Examination { timeout, findings: Vec::new() };
    let mut node = None;
    if args.only != Some(DoctorScope::Cluster)
        && let Some(config) = examination.read_settings(&args).await
    {
        for warning in unknown_variables(&Config::command(), HEARTH_PREFIX) {
            examination.findings.push(Finding::warning("settings", warning, "correct or unset the variable"));
        }
        node = Some(examination.check_host(config).await);
    }
    let selection_warning = examination.gather("rdma", rdma::check_engine_selection).await;
    examination.findings.extend(selection_warning.flatten());
    if args.only != Some(DoctorScope::Host) {
        examination.check_cluster(connection, node.as_ref()).await;
    }

    let findings = examination.findings;
    let errors = findings.iter().filter(|finding| finding.level == Level::Error).count();
    let warnings = findings.iter().filter(|finding| finding.level == Level::Warning).count();
    if format == OutputFormat::Json {
        output::print_json(&json!({ "findings": findings, "errors": errors, "warnings": warnings }))?;
    } else {
        for finding in &findings {
            output::print_verbatim(finding);
        }
        output::print_verbatim(format_args!("\nerrors: {errors}, warnings: {warnings}"));
    }

    let has_failed = errors > 0 || (args.strict && warnings > 0);
    Ok(if has_failed { ExitStatus::Failed } else { ExitStatus::Done })
}

/// The node whose settings were checked on this host.
struct CheckedNode {
    config: Arc<Config>,
    is_running: bool,
}

/// The findings so far, and the time limit for gathering the facts of each check.
struct Examination {
    timeout: Duration,
    findings: Vec<Finding>,
}

impl Examination {
    /// Resolves the settings in the same way as `hearthd`. Returns `None` and adds an error if that fails.
    async fn read_settings(&mut self, args: &DoctorArgs) -> Option<Arc<Config>> {
        let mut command_line = vec![OsString::from("hearthd")];
        if let Some(file) = &args.config {
            command_line.push("--config".into());
            command_line.push(file.into());
        }
        command_line.extend_from_slice(&args.flags);

        let resolved = self
            .gather("settings", move || {
                Config::from_arguments(command_line).map_err(|error| error.to_string())
            })
            .await?;
        let config = match resolved {
            Ok(config) => config,
            Err(problem) => {
                let fix = "correct the setting (`hearthd --help` lists all), then check this host again";
                self.findings.push(Finding::error("settings", problem, fix));
                return None;
            }
        };

        let source = match &args.config {
            Some(file) => file.display().to_string(),
            None => "no --config".into(),
        };
        let message = format!("valid ({source}); the data directory is {}", config.data_dir.display());
        self.findings.push(Finding::ok("settings", message));
        Some(Arc::new(config))
    }

    /// Checks that this host can run a node with these settings, and finds out whether that node runs.
    async fn check_host(&mut self, config: Arc<Config>) -> CheckedNode {
        let mut node_pid = None;
        if let Some(process) = self.gather_with_config("process", &config, ProcessFacts::read).await {
            node_pid = process.node_pid;
            self.findings.extend(process.findings(&config));
            self.findings.extend(process.file_size_finding(&config));
        }
        let is_running = node_pid.is_some();

        if let Some(memory) = self.gather("memory", move || MemoryFacts::read(node_pid)).await {
            self.findings.extend(memory.findings(&config));
        }
        self.check_data_folder(&config).await;
        if let Some(disks) = self.gather_with_config("disk", &config, DiskFacts::read).await {
            self.findings.extend(disks.findings());
            for folder in disks.folders_to_measure() {
                self.check_disk_speed(&folder).await;
            }
        }
        if let Some(network) = self.gather_with_config("ports", &config, NetworkFacts::read).await {
            self.findings.extend(network.findings(&config, is_running));
        }
        self.check_rdma(&config).await;
        self.check_gpu_workers(&config).await;
        let synchronization = clock::read_synchronization(self.timeout).await;
        self.findings.push(synchronization.finding());
        match &config.tls_dir {
            Some(dir) => self.check_certificates(dir.clone(), CertificateUser::of_setting(dir)).await,
            None => self.findings.push(certificates::finding_without_tls(&config)),
        }

        CheckedNode { config, is_running }
    }

    /// Checks that this `hearthd` version can read the data directory's format.
    async fn check_data_folder(&mut self, config: &Arc<Config>) {
        let checked = self.gather_with_config("data-folder", config, check_formats).await;
        if let Some(Err(error)) = checked {
            let fix = "hearthd does not start with this data directory: follow the advice above, or use another --data-dir";
            self.findings.push(Finding::error("data-folder", error.to_string(), fix));
        }
    }

    /// Checks that the node can listen on its RDMA addresses, and that the selected devices exist.
    async fn check_rdma(&mut self, config: &Arc<Config>) {
        if let Some(rdma) = self.gather_with_config("rdma", config, RdmaFacts::read).await {
            self.findings.push(rdma.finding());
        }
        let warning = self.gather_with_config("rdma", config, rdma::check_node_selection).await;
        self.findings.extend(warning.flatten());
    }

    /// Adds the self-test results from the engines on this host.
    async fn check_gpu_workers(&mut self, config: &Config) {
        let Some(socket_dir) = config.socket_dir.clone() else { return };
        if let Some(workers) = self.gather("gpu", move || GpuWorker::read_all(&socket_dir)).await {
            self.findings.extend(workers.into_iter().map(GpuWorker::finding));
        }
    }

    /// Measures the speed of a directory's file system, and adds the findings. The measurement times out after its regular
    /// duration plus the per-check timeout.
    async fn check_disk_speed(&mut self, folder: &Path) {
        let owned_folder = folder.to_owned();
        let measurement = tokio::task::spawn_blocking(move || DiskSpeed::measure(&owned_folder));
        let speed = match tokio::time::timeout(self.timeout + DiskSpeed::DURATION, measurement).await {
            Ok(Ok(speed)) => speed,
            _ => Err(std::io::ErrorKind::TimedOut.into()),
        };
        self.findings.extend(disk::speed_findings(folder, &speed));
    }

    async fn check_certificates(&mut self, dir: PathBuf, user: CertificateUser) {
        if let Some(facts) = self.gather("certificates", move || CertificateFacts::read(dir)).await {
            self.findings.push(facts.finding(user, SystemTime::now()));
        }
    }

    /// Checks the seeds of the `node` on this host, which are the addresses in its `--join`, and then the cluster's nodes.
    ///
    /// The cluster is reached at `--addr`. Without that flag, it is reached through the `node` if that runs, and otherwise
    /// through the seeds that respond.
    async fn check_cluster(&mut self, connection: &ConnectionArgs, node: Option<&CheckedNode>) {
        // The certificates of the node were checked with the host.
        let node_tls_dir = node.and_then(|node| node.config.tls_dir.clone());
        if let Some(dir) = &connection.tls_dir
            && connection.tls_dir != node_tls_dir
        {
            self.check_certificates(dir.clone(), CertificateUser::Client).await;
        }

        let mut client_config = ClientConfig::new(connection.addresses());
        client_config.deadline = self.timeout;
        client_config.cluster = connection.cluster_id;
        if let Some(dir) = connection.tls_dir.clone().or(node_tls_dir) {
            let Some(Ok(tls)) = self.gather("certificates", move || Tls::read(&dir)).await else {
                self.findings.push(Finding::skipped("cluster", "the certificates are unusable"));
                return;
            };
            client_config.tls = Some(tls);
        }

        if let Some(node) = node {
            if std::env::var_os(hearth_fabric::SOCKET_DIR_VARIABLE).is_none() {
                client_config.socket_dir.clone_from(&node.config.socket_dir);
            }
            let seeds = SeedFacts::gather(&node.config, &client_config, node.is_running).await;
            self.findings.extend(seeds.finding(&node.config));
            if connection.addr.is_empty() {
                client_config.seeds =
                    if node.is_running { vec![local_address(node.config.listen)] } else { seeds.members() };
            }
        }
        if client_config.seeds.is_empty() {
            let reason =
                "no node runs with these settings and no seed responds; --addr names another cluster";
            self.findings.push(Finding::skipped("cluster", reason));
            return;
        }
        self.check_nodes(client_config).await;
    }

    /// Connects to a cluster and checks its nodes. Adds one error if no node is usable.
    async fn check_nodes(&mut self, client_config: ClientConfig) {
        let addresses = client_config.seeds.join(", ");
        match ClusterFacts::gather(client_config).await {
            Ok(facts) => self.findings.extend(facts.findings()),
            Err(error) => {
                let message = format!("no node is usable at {addresses}: {error}");
                let fix = match error {
                    DiscoveryError::TwoClusters(_) => "check each cluster with its own --addr",
                    DiscoveryError::Certificate { .. } | DiscoveryError::Refused { .. } => {
                        "correct that, or set --tls-dir to another certificate of this cluster"
                    }
                    _ => {
                        "set --addr to the --listen address of a running node and, for a cluster with TLS, --tls-dir to a \
                         certificate of its authority"
                    }
                };
                self.findings.push(Finding::error("cluster", message, fix));
            }
        }
    }

    /// Gathers facts with a blocking function that needs the node's settings. If it exceeds the time limit, adds an
    /// error for `check` and returns `None`.
    async fn gather_with_config<T: Send + 'static>(
        &mut self,
        check: &'static str,
        config: &Arc<Config>,
        read: fn(&Config) -> T,
    ) -> Option<T> {
        let config = Arc::clone(config);
        self.gather(check, move || read(&config)).await
    }

    /// Runs the blocking function `read`, and returns the facts that it has gathered. If `read` exceeds the time limit,
    /// adds an error for the check with the name `check`, and returns `None`.
    ///
    /// `read` runs on another thread, because system calls never return on a file system that hangs.
    async fn gather<T: Send + 'static>(
        &mut self,
        check: &'static str,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let task = tokio::task::spawn_blocking(read);
        if let Ok(Ok(facts)) = tokio::time::timeout(self.timeout, task).await {
            return Some(facts);
        }
        let message = format!("the check did not finish within {} ms", self.timeout.as_millis());
        let fix = "look for a mount or a device that hangs (`dmesg`), or raise --deadline-ms";
        self.findings.push(Finding::error(check, message, fix));
        None
    }
}

/// Returns the address at which this host reaches its own listener on `listen`. A wildcard address is replaced by the
/// loopback address.
fn local_address(mut listen: SocketAddr) -> String {
    if listen.ip().is_unspecified() {
        let loopback = if listen.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() };
        listen.set_ip(loopback);
    }
    listen.to_string()
}

/// Reads a small file of procfs or sysfs. The text is empty if the file is missing.
fn read_text(path: impl AsRef<Path>) -> String {
    std::fs::read_to_string(path).unwrap_or_default().trim().to_owned()
}

/// Returns the sorted paths in a directory; none if it cannot be read.
fn folder_entries(folder: &Path) -> Vec<PathBuf> {
    let Ok(entries) = std::fs::read_dir(folder) else { return Vec::new() };
    let mut paths: Vec<PathBuf> = entries.filter_map(Result::ok).map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

/// Returns the settings of a node with these flags.
#[cfg(test)]
fn test_config(flags: &str) -> Config {
    let words = "hearthd --data-dir /data --insecure".split(' ').chain(flags.split_whitespace());
    Config::from_arguments(words).expect("valid settings")
}
