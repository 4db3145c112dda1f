//! Transport checks: the transport that an engine with this process's host, user and environment would use for each node, and
//! the paths over which running engines on this host load blocks into their GPUs.

use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::io::Read;
use std::net::{IpAddr, UdpSocket};
use std::path::Path;

use hearth_client::{Client, ClientConfig, TransportKind};
use hearth_proto::v1;
use rustix::fs::{Mode, OFlags};
use serde::Deserialize;

use super::finding::{Finding, list};
use super::folder_entries;

#[derive(Debug)]
pub(super) struct TransportFacts {
    /// Whether the node runs on this host.
    is_local: bool,
    /// The transports that both ends support, the preferred one first, with the result of connecting.
    connections: Vec<(TransportKind, Result<(), String>)>,
}

impl TransportFacts {
    /// Tries to connect to a node over each transport that both ends support, and finds out whether the node runs on this
    /// host.
    pub(super) async fn gather(client: &Client, node: &v1::Node) -> Self {
        let resolving =
            tokio::time::timeout(client.config().deadline, tokio::net::lookup_host(&node.data_address));
        let (resolved, attempts) = tokio::join!(resolving, client.diagnostics().check_transports(node));

        let is_local = match resolved {
            Ok(Ok(mut addresses)) => addresses.any(|address| is_local(address.ip())),
            _ => false,
        };
        let mut connections = Vec::new();
        for (kind, result) in attempts {
            // anyhow prints an error with all of its causes.
            let result = result.map_err(|error| format!("{:#}", anyhow::Error::new(error)));
            connections.push((kind, result));
        }
        Self { is_local, connections }
    }

    /// Returns the transport that an engine uses: the first one that works.
    fn selected(&self) -> Option<TransportKind> {
        self.connections.iter().find(|(_, result)| result.is_ok()).map(|(kind, _)| *kind)
    }

    /// Returns why connecting over a transport has failed; `None` if it works or was not tried.
    fn failure(&self, wanted: TransportKind) -> Option<&String> {
        for (kind, result) in &self.connections {
            if *kind == wanted
                && let Err(problem) = result
            {
                return Some(problem);
            }
        }
        None
    }
}

/// An engine worker's self-test result. The worker writes it to the socket directory, and keeps that file locked while it
/// runs.
#[derive(Debug, Deserialize)]
pub(super) struct GpuWorker {
    device: String,
    pid: u32,
    paths: Vec<String>,
    /// The rates that the self-test has measured, by path.
    #[serde(default)]
    bytes_per_second: BTreeMap<String, f64>,
    /// Why a faster path is not used, and the fix.
    problem: Option<String>,
}

impl GpuWorker {
    /// Limit of a worker's file.
    const FILE_BYTES_MAX: u64 = 64 << 10;

    /// Returns the self-test results of the engine workers that run on this host, from their `.gpu` files in
    /// `socket_dir`. The results are ordered by device and process.
    pub(super) fn read_all(socket_dir: &Path) -> Vec<Self> {
        let mut workers = Vec::new();
        for path in folder_entries(socket_dir) {
            if path.extension().is_some_and(|extension| extension == "gpu")
                && let Some(worker) = Self::read_if_running(&path)
            {
                workers.push(worker);
            }
        }
        workers.sort_by_key(|worker| (worker.device.clone(), worker.pid));
        workers
    }

    /// Reads an engine worker's self-test result file. Returns `None` if the file is invalid, or if the worker has exited. A
    /// running worker keeps its file locked.
    fn read_if_running(path: &Path) -> Option<Self> {
        // Without `NONBLOCK`, opening a named pipe would block.
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = File::from(rustix::fs::open(path, flags, Mode::empty()).ok()?);

        let is_running = matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock));
        if !is_running {
            return None;
        }
        serde_json::from_reader(file.take(Self::FILE_BYTES_MAX)).ok()
    }

    /// Reports on which paths the worker loads blocks into its GPU. The finding is a warning if the worker cannot use a
    /// faster path.
    pub(super) fn finding(self) -> Finding {
        let paths = match list(self.paths.iter().map(|path| self.describe_path(path))) {
            Some(paths) => paths,
            None => "paths that no node could confirm at its start".to_owned(),
        };
        let message = format!("the worker {} on {} loads through {paths}", self.pid, self.device);
        match self.problem {
            None => Finding::ok("gpu", hearth_text::name::escape(&message)),
            Some(problem) => Finding::warning(
                "gpu",
                hearth_text::name::escape(&message),
                hearth_text::name::escape(&problem),
            ),
        }
    }

    /// Returns the name of a path, with its rate if the self-test has measured one.
    fn describe_path(&self, path: &str) -> String {
        match self.bytes_per_second.get(path) {
            Some(rate) => format!("{path} ({:.1} GB/s)", rate / 1e9),
            None => path.to_owned(),
        }
    }
}

/// Whether an address belongs to this host. A socket can be bound only to such an address.
pub(super) fn is_local(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_ok()
}

/// Reports the transport that an engine uses for each node, and the transports that fail. `nodes` has the name of each
/// node with its facts.
pub(super) fn findings(nodes: &[(String, &TransportFacts)], client: &ClientConfig) -> Vec<Finding> {
    let mut names_by_transport: BTreeMap<TransportKind, Vec<String>> = BTreeMap::new();
    for (name, facts) in nodes {
        if let Some(kind) = facts.selected() {
            names_by_transport.entry(kind).or_default().push(name.clone());
        }
    }
    let mut findings = Vec::new();
    for (kind, names) in names_by_transport {
        let names = list(names).unwrap_or_default();
        findings.push(Finding::ok("transport", format!("an engine here uses {} for {names}", kind.as_str())));
    }

    if let Some(failures) = list_failures(nodes, TransportKind::Tcp) {
        let fix = "open the --data-listen port in the firewall; if `hearth nodes` shows a wrong data address, set \
                   --advertise-host on the node";
        findings.push(Finding::error(
            "transport",
            format!("no TCP connection for blocks to {failures}"),
            fix,
        ));
    }
    if let Some(failures) = list_failures(nodes, TransportKind::Rdma) {
        let fix = "check `ulimit -l` and the route to the node's --rdma-listen; HEARTH_RDMA=ADDRESS selects the \
                   interface of this host";
        findings.push(Finding::warning("transport", format!("no RDMA connection to {failures}"), fix));
    }
    if let Some(failures) = list_without_shared_memory(nodes, client) {
        let message = format!("no shared memory with a node on this host: {failures}");
        let fix = "set the engines' HEARTH_SOCKET_DIR to the node's --socket-dir, and run them as a user who may \
                   write to the socket";
        findings.push(Finding::warning("transport", message, fix));
    }
    findings
}

/// Lists the nodes to which a transport has failed, each with the reason; `None` if there are none.
fn list_failures(nodes: &[(String, &TransportFacts)], kind: TransportKind) -> Option<String> {
    let mut entries = Vec::new();
    for (name, facts) in nodes {
        if let Some(failure) = facts.failure(kind) {
            entries.push(format!("{name} ({failure})"));
        }
    }
    list(entries)
}

/// Lists the nodes on this host that an engine reaches over another transport than shared memory, each with the reason;
/// `None` if there are none.
fn list_without_shared_memory(nodes: &[(String, &TransportFacts)], client: &ClientConfig) -> Option<String> {
    let mut entries = Vec::new();
    for (name, facts) in nodes {
        let uses_other_transport = facts.selected().is_some_and(|kind| kind != TransportKind::Shm);
        if !facts.is_local || !uses_other_transport {
            continue;
        }
        let reason = if let Some(failure) = facts.failure(TransportKind::Shm) {
            failure.clone()
        } else if let Some(dir) = &client.socket_dir {
            format!("this user finds no socket in {}", dir.display())
        } else {
            "HEARTH_SOCKET_DIR is off or not set".to_owned()
        };
        entries.push(format!("{name} ({reason})"));
    }
    list(entries)
}

#[cfg(test)]
mod tests {
    use TransportKind::{Rdma, Shm, Tcp};

    use super::super::finding::{Level, assert_only};
    use super::*;

    #[test]
    fn an_engine_uses_the_first_transport_that_works() {
        let client = ClientConfig { socket_dir: Some("/run/a".into()), ..ClientConfig::new(["a:7400"]) };
        let (works, fails) = (|kind| (kind, Ok(())), |kind| (kind, Err("denied".to_owned())));
        for (is_local, connections, level, text) in [
            (true, vec![works(Shm), works(Tcp)], Level::Ok, "uses shm for a"),
            (false, vec![works(Rdma), works(Tcp)], Level::Ok, "uses rdma for a"),
            (false, vec![works(Tcp)], Level::Ok, "uses tcp for a"),
            (false, vec![fails(Rdma), works(Tcp)], Level::Warning, "no RDMA connection to a (denied)"),
            (true, vec![fails(Shm), works(Tcp)], Level::Warning, "on this host: a (denied)"),
            (true, vec![works(Tcp)], Level::Warning, "no socket in /run/a"),
            (true, vec![fails(Tcp)], Level::Error, "firewall"),
        ] {
            let facts = TransportFacts { is_local, connections };
            assert_only(findings(&[("a".into(), &facts)], &client), level, text);
        }
    }

    #[test]
    fn only_running_workers_are_reported() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("7.gpu");
        rustix::fs::mkfifoat(rustix::fs::CWD, folder.path().join("pipe.gpu"), Mode::RWXU).expect("created");
        let status = r#"{"device": "cuda:1", "pid": 7, "paths": ["shm", "rdma_host"],
            "bytes_per_second": {"shm": 5.2e10}, "problem": "no dma-buf"}"#;
        std::fs::write(&path, status).expect("written");
        let findings =
            || GpuWorker::read_all(folder.path()).into_iter().map(GpuWorker::finding).collect::<Vec<_>>();
        assert!(findings().is_empty());
        let worker = File::open(&path).expect("the file exists");
        worker.lock().expect("the file is not locked");
        assert_only(findings(), Level::Warning, "no dma-buf");
        assert_only(findings(), Level::Warning, "on cuda:1 loads through shm (52.0 GB/s)");
    }
}
