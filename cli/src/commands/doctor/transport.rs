//! The transport over which an engine reaches each node, if it has the host, user and environment of this process, and
//! the paths on which the running engines of this host load blocks into their GPUs.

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

#[derive(Debug)]
pub(super) struct TransportFacts {
    /// Whether the node runs on this host.
    is_local: bool,
    /// The transports that both ends support, the preferred one first, with the result of connecting.
    connections: Vec<(TransportKind, Result<(), String>)>,
}

impl TransportFacts {
    pub(super) async fn gather(client: &Client, node: &v1::Node) -> Self {
        let lookup =
            tokio::time::timeout(client.config().deadline, tokio::net::lookup_host(&node.data_address));
        let (addresses, connections) = tokio::join!(lookup, client.check_transports(node));
        let describe = |error| format!("{:#}", anyhow::Error::new(error));
        Self {
            is_local: addresses.into_iter().flatten().flatten().any(|address| is_local(address.ip())),
            connections: connections
                .into_iter()
                .map(|(kind, result)| (kind, result.map_err(describe)))
                .collect(),
        }
    }

    fn selected(&self) -> Option<TransportKind> {
        self.connections.iter().find(|(_, result)| result.is_ok()).map(|(kind, _)| *kind)
    }

    fn failure(&self, wanted: TransportKind) -> Option<&String> {
        self.connections.iter().find_map(|(kind, result)| result.as_ref().err().filter(|_| *kind == wanted))
    }
}

/// The result of the self-test of an engine's worker. The worker writes it to the folder of the sockets, and keeps that file
/// locked as long as it runs.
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

    pub(super) fn read_all(socket_dir: &Path) -> Vec<Self> {
        let read = |path: &Path| {
            // Opening a named pipe would block.
            let file =
                rustix::fs::open(path, OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty());
            let file = file
                .ok()
                .map(File::from)
                .filter(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))?;
            serde_json::from_reader(file.take(Self::FILE_BYTES_MAX)).ok()
        };
        let paths = std::fs::read_dir(socket_dir).into_iter().flatten().flatten().map(|entry| entry.path());
        let files = paths.filter(|path| path.extension().is_some_and(|extension| extension == "gpu"));
        let mut workers: Vec<Self> = files.filter_map(|path| read(&path)).collect();
        workers.sort_by_key(|worker| (worker.device.clone(), worker.pid));
        workers
    }

    pub(super) fn finding(self) -> Finding {
        let with_rate = |path: &String| match self.bytes_per_second.get(path) {
            Some(rate) => format!("{path} ({:.1} GB/s)", rate / 1e9),
            None => path.clone(),
        };
        let paths = list(self.paths.iter().map(with_rate))
            .unwrap_or_else(|| "paths that no node could confirm at its start".to_owned());
        let message = format!("the worker {} on {} loads through {paths}", self.pid, self.device);
        // Every engine on the host can write such a file.
        let printable = |text: String| text.replace(char::is_control, " ");
        match self.problem {
            None => Finding::ok("gpu", printable(message)),
            Some(problem) => Finding::warning("gpu", printable(message), printable(problem)),
        }
    }
}

/// Whether an address belongs to this host.
pub(super) fn is_local(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_ok()
}

/// `nodes` has the name of each node with its facts.
pub(super) fn findings(nodes: &[(String, &TransportFacts)], client: &ClientConfig) -> Vec<Finding> {
    let failures = |kind| {
        list(nodes.iter().filter_map(|(node, facts)| Some(format!("{node} ({})", facts.failure(kind)?))))
    };
    let mut selected: BTreeMap<TransportKind, Vec<String>> = BTreeMap::new();
    for (node, facts) in nodes {
        if let Some(kind) = facts.selected() {
            selected.entry(kind).or_default().push(node.clone());
        }
    }
    let mut findings = Vec::new();
    for (kind, names) in selected {
        let message =
            format!("an engine here uses {} for {}", kind.as_str(), list(names).unwrap_or_default());
        findings.push(Finding::ok("transport", message));
    }
    findings.extend(failures(TransportKind::Tcp).map(|nodes| {
        let fix = "open the port of --data-listen in the firewall; if `hearth nodes` shows a wrong data address, set \
                   --advertise-host on the node";
        Finding::error("transport", format!("no TCP connection for blocks to {nodes}"), fix)
    }));
    findings.extend(failures(TransportKind::Rdma).map(|nodes| {
        let fix = "check `ulimit -l` and the route to the node's --rdma-listen; HEARTH_RDMA=ADDRESS selects the \
                   interface of this host";
        Finding::warning("transport", format!("no RDMA connection to {nodes}"), fix)
    }));
    // Certificates of tenants exclude shared memory.
    let is_tenant = client.tls.as_ref().is_some_and(|tls| tls.role().tenant().is_some());
    let unshared = nodes.iter().filter(|(_, facts)| {
        !is_tenant && facts.is_local && facts.selected().is_some_and(|kind| kind != TransportKind::Shm)
    });
    let unshared =
        unshared.map(|(node, facts)| match (facts.failure(TransportKind::Shm), &client.socket_dir) {
            (Some(failure), _) => format!("{node} ({failure})"),
            (None, Some(dir)) => format!("{node} (this user finds no socket in {})", dir.display()),
            (None, None) => format!("{node} (HEARTH_SOCKET_DIR is off or not set)"),
        });
    findings.extend(list(unshared).map(|nodes| {
        let fix = "set HEARTH_SOCKET_DIR of the engines to the node's --socket-dir, and run them as a user who may \
                   write to the socket";
        Finding::warning("transport", format!("no shared memory with a node on this host: {nodes}"), fix)
    }));
    findings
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
