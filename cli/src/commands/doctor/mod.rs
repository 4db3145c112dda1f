//! `doctor`: checks of this host and of a cluster, with a fix for each problem.
//!
//! Each module has one subject and two parts: functions that gather facts, and pure rules that turn them into findings.
//! This module selects the checks, limits their time and prints the findings. No check changes the state of a node.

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

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use hearth_client::{ClientConfig, DiscoveryError, Tls};
use hearth_cluster::DataDir;
use hearth_server::config::Config;
use serde_json::json;

use self::certificates::CertificateFacts;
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

/// Runs the checks and prints their findings. Fails if one of them is an error.
pub(crate) async fn doctor(
    format: OutputFormat,
    args: DoctorArgs,
    connection: &ConnectionArgs,
) -> anyhow::Result<ExitStatus> {
    let timeout = Duration::from_millis(connection.deadline_ms);
    let mut examination = Examination { timeout, findings: Vec::new() };
    let (mut node, mut is_running) = (None, false);
    if args.only != Some(DoctorScope::Cluster) {
        node = examination.read_settings(&args).await;
    }
    if let Some(config) = &node {
        is_running = examination.check_host(config).await;
    }
    if args.only != Some(DoctorScope::Host) {
        examination.check_cluster(connection, node.as_deref(), is_running).await;
    }
    let findings = examination.findings;
    let count = |level| findings.iter().filter(|finding| finding.level == level).count();
    let (errors, warnings) = (count(Level::Error), count(Level::Warning));
    if format == OutputFormat::Json {
        output::print_json(&json!({ "findings": findings, "errors": errors, "warnings": warnings }))?;
    } else {
        findings.iter().for_each(output::print_line);
        output::print_line(format_args!("\nerrors: {errors}, warnings: {warnings}"));
    }
    Ok(if errors > 0 || (args.strict && warnings > 0) { ExitStatus::Failed } else { ExitStatus::Done })
}

/// The findings so far, and the time limit of each probe.
struct Examination {
    timeout: Duration,
    findings: Vec<Finding>,
}

impl Examination {
    /// Resolves the settings in the same way as `hearthd`.
    async fn read_settings(&mut self, args: &DoctorArgs) -> Option<Arc<Config>> {
        let file = args.config.iter().flat_map(|file| ["--config".into(), file.clone().into_os_string()]);
        let words: Vec<_> = ["hearthd".into()].into_iter().chain(file).chain(args.flags.clone()).collect();
        let resolve = move || Config::from_arguments(words).map_err(|error| error.to_string());
        match self.probe("settings", resolve).await? {
            Ok(config) => {
                let file = args.config.as_ref();
                let source = file.map_or("no --config".into(), |file| file.display().to_string());
                let message = format!("valid ({source}); the data folder is {}", config.data_dir.display());
                self.findings.push(Finding::ok("settings", message));
                Some(Arc::new(config))
            }
            Err(problem) => {
                let fix = "correct the setting (`hearthd --help` lists all), then check this host again";
                self.findings.push(Finding::error("settings", problem, fix));
                None
            }
        }
    }

    /// Checks that this host can run a node with these settings. Returns whether that node runs.
    async fn check_host(&mut self, config: &Arc<Config>) -> bool {
        let process = self.probe_node("process", config, ProcessFacts::read).await;
        let pid = process.as_ref().and_then(|process| process.node_pid);
        self.findings.extend(process.iter().flat_map(|facts| facts.findings(config)));
        let memory = self.probe("memory", move || MemoryFacts::read(pid)).await;
        self.findings.extend(memory.iter().flat_map(|facts| facts.findings(config)));
        let format = self.probe_node("data-folder", config, |config| DataDir::check_format(&config.data_dir));
        if let Some(Err(error)) = format.await {
            let fix =
                "hearthd does not start with this folder: follow the advice above, or use another --data-dir";
            self.findings.push(Finding::error("data-folder", error.to_string(), fix));
        }
        if let Some(disks) = self.probe_node("disk", config, DiskFacts::read).await {
            self.findings.extend(disks.findings());
            for folder in disks.folders_to_measure() {
                self.check_disk_speed(folder).await;
            }
        }
        let network = self.probe_node("ports", config, NetworkFacts::read).await;
        self.findings.extend(network.iter().flat_map(|facts| facts.findings(config, pid.is_some())));
        let rdma = self.probe_node("rdma", config, RdmaFacts::read).await;
        self.findings.extend(rdma.iter().map(RdmaFacts::finding));
        if config.is_rdma_untrusted() {
            let fix = "set --rdma-trusted if only hosts that may read and write the blocks of all tenants can reach the RDMA network";
            self.findings.push(Finding::warning(
                "rdma",
                "RDMA has no TLS, so this node does not use it",
                fix,
            ));
        }
        let workers =
            self.probe_node("gpu", config, |config| config.socket_dir.as_deref().map(GpuWorker::read_all));
        let workers = workers.await.flatten().unwrap_or_default();
        self.findings.extend(workers.into_iter().map(GpuWorker::finding));
        self.findings.push(clock::synchronization_finding(clock::is_synchronized(self.timeout).await));
        match &config.tls_dir {
            Some(dir) => self.check_certificates(dir.clone(), true).await,
            None => self.findings.push(certificates::finding_without_tls(config.is_exposed())),
        }
        pid.is_some()
    }

    async fn check_disk_speed(&mut self, folder: PathBuf) {
        let path = folder.clone();
        let measurement = tokio::task::spawn_blocking(move || DiskSpeed::measure(&path));
        let speed = match tokio::time::timeout(self.timeout + DiskSpeed::DURATION, measurement).await {
            Ok(Ok(speed)) => speed,
            _ => Err(std::io::ErrorKind::TimedOut.into()),
        };
        self.findings.extend(disk::speed_findings(&folder, &speed));
    }

    async fn check_certificates(&mut self, dir: PathBuf, is_for_node: bool) {
        let facts = self.probe("certificates", move || CertificateFacts::read(dir)).await;
        self.findings.extend(facts.map(|facts| facts.finding(is_for_node, SystemTime::now())));
    }

    /// Checks the seeds of `node`, and the cluster of `--addr`, of the running node or of the seeds.
    async fn check_cluster(&mut self, connection: &ConnectionArgs, node: Option<&Config>, is_running: bool) {
        let node_tls_dir = node.and_then(|node| node.tls_dir.clone());
        if let Some(dir) = connection.tls_dir.clone().filter(|dir| Some(dir) != node_tls_dir.as_ref()) {
            self.check_certificates(dir, false).await;
        }
        let mut config = ClientConfig::new(connection.addresses());
        (config.deadline, config.cluster) = (self.timeout, connection.cluster_id);
        if let Some(dir) = connection.tls_dir.clone().or(node_tls_dir) {
            let Some(Ok(tls)) = self.probe("certificates", move || Tls::read(&dir)).await else {
                return self.findings.push(Finding::skipped("cluster", "the certificates are unusable"));
            };
            config.tls = Some(tls);
        }
        if let Some(node) = node {
            let seeds = SeedFacts::gather(node, &config, is_running).await;
            self.findings.extend(seeds.finding(node));
            if connection.addr.is_empty() {
                config.seeds = if is_running { vec![local_address(node.listen)] } else { seeds.members() };
            }
        }
        if config.seeds.is_empty() {
            let reason = "no node runs with these settings and no seed answers; --addr names another cluster";
            return self.findings.push(Finding::skipped("cluster", reason));
        }
        let addresses = config.seeds.join(", ");
        let facts = match crate::connect::connect(config).await {
            Ok(client) => ClusterFacts::gather(&client).await,
            Err(error) => Err(error),
        };
        match facts {
            Ok(facts) => self.findings.extend(facts.findings()),
            Err(error) => {
                let fix = match error {
                    DiscoveryError::TwoClusters(_) => "check each cluster with its own --addr",
                    _ => {
                        "set --addr to the --listen address of a running node and, for a cluster with TLS, --tls-dir to a \
                         certificate of its authority"
                    }
                };
                self.findings.push(Finding::error(
                    "cluster",
                    format!("no node is usable at {addresses}: {error}"),
                    fix,
                ));
            }
        }
    }

    async fn probe_node<T: Send + 'static>(
        &mut self,
        check: &'static str,
        config: &Arc<Config>,
        read: fn(&Config) -> T,
    ) -> Option<T> {
        let config = Arc::clone(config);
        self.probe(check, move || read(&config)).await
    }

    /// Runs blocking calls on another thread, because they never return on a file system that hangs. Adds an error if they
    /// exceed the time limit.
    async fn probe<T: Send + 'static>(
        &mut self,
        check: &'static str,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let result = tokio::time::timeout(self.timeout, tokio::task::spawn_blocking(read)).await;
        if !matches!(result, Ok(Ok(_))) {
            let message = format!("the check did not finish within {} ms", self.timeout.as_millis());
            let fix = "look for a mount or a device that hangs (`dmesg`), or raise --deadline-ms";
            self.findings.push(Finding::error(check, message, fix));
        }
        result.ok()?.ok()
    }
}

/// Returns the address at which this host reaches a listener of its own.
fn local_address(mut listen: SocketAddr) -> String {
    if listen.ip().is_unspecified() {
        listen.set_ip(if listen.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() });
    }
    listen.to_string()
}

/// Reads a small file of procfs or sysfs. The text is empty if the file is missing.
fn read_text(path: impl AsRef<std::path::Path>) -> String {
    std::fs::read_to_string(path).unwrap_or_default().trim().to_owned()
}

/// Returns the settings of a node with these flags.
#[cfg(test)]
fn test_config(flags: &str) -> Config {
    let words = "hearthd --data-dir /data --insecure".split(' ').chain(flags.split_whitespace());
    Config::from_arguments(words).expect("valid settings")
}
