//! The processes of a Mooncake cluster: masters, storage nodes and, if configured, etcd.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use hearth_tests::free_port;
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio::process::{Child, Command};

use super::environment::MooncakeEnvironment;
use super::worker::{MooncakeWorker, WorkerSetup};

const TIMEOUT: Duration = Duration::from_secs(60);
/// Time for a standby master to start. It reads the operation log once per second.
const STANDBY_SETTLE_TIME: Duration = Duration::from_secs(3);
const CLUSTER_ID: &str = "hearth-bench";

/// Configuration of a cluster. All other settings have Mooncake's defaults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MooncakeOptions {
    /// With etcd there is a standby master, which reads the operation log from etcd. Otherwise there is a
    /// single master.
    pub(crate) etcd: bool,
    pub(crate) disk: Option<DiskBackend>,
}

/// Storage backend for objects on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DiskBackend {
    /// The backend that Mooncake's documentation recommends.
    Buckets,
    /// The backend with a checksum for each record, which persists its metadata at each write.
    OneFile,
}

impl MooncakeOptions {
    /// Returns the flags of a master, except for its addresses.
    pub(crate) fn master_flags(self) -> Vec<&'static str> {
        let mut flags = Vec::new();
        if self.etcd {
            flags.extend(["--enable_ha=true", "--ha_backend_type=etcd", "--enable_oplog=true"]);
        }
        if self.disk.is_some() {
            flags.push("--enable_offload=true");
        }
        flags
    }

    /// Returns the environment variables of a storage node.
    pub(crate) fn node_variables(self) -> Vec<(&'static str, &'static str)> {
        let mut variables = Vec::new();
        if let Some(backend) = self.disk {
            variables.extend([
                ("MOONCAKE_OFFLOAD_LOCAL_BUFFER_SIZE_BYTES", "67108864"),
                ("MOONCAKE_OFFLOAD_TOTAL_SIZE_LIMIT_BYTES", "536870912"),
                // The default is 10 seconds. A shorter interval moves objects to disk sooner.
                ("MOONCAKE_OFFLOAD_HEARTBEAT_INTERVAL_SECONDS", "1"),
            ]);
            variables.extend(match backend {
                // By default, a bucket is written when it has 500 keys or 256 MiB, which a node does not
                // reach here.
                DiskBackend::Buckets => [
                    ("MOONCAKE_OFFLOAD_STORAGE_BACKEND_DESCRIPTOR", "bucket_storage_backend"),
                    ("MOONCAKE_OFFLOAD_BUCKET_KEYS_LIMIT", "16"),
                ],
                // By default, objects are lost at a restart.
                DiskBackend::OneFile => [
                    ("MOONCAKE_OFFLOAD_STORAGE_BACKEND_DESCRIPTOR", "offset_allocator_storage_backend"),
                    ("MOONCAKE_OFFSET_PERSIST_MODE", "strict"),
                ],
            });
        }
        variables
    }
}

/// A running cluster. Its processes are killed on drop.
pub(crate) struct MooncakeCluster {
    environment: MooncakeEnvironment,
    options: MooncakeOptions,
    node_count: usize,
    block_bytes: usize,
    segment_bytes: u64,
    variables: Vec<(String, String)>,
    /// Ports of each master for RPC and metrics.
    master_ports: Vec<(u16, u16)>,
    etcd_port: u16,
    etcd_peer_port: u16,
    etcd: Option<Child>,
    masters: Vec<Child>,
    nodes: Vec<MooncakeWorker>,
    folder: TempDir,
}

impl MooncakeCluster {
    /// Creates a cluster and starts its processes.
    pub(crate) async fn start(
        environment: &MooncakeEnvironment,
        options: MooncakeOptions,
        node_count: usize,
        block_bytes: usize,
        segment_bytes: u64,
    ) -> anyhow::Result<Self> {
        let mut variables: Vec<(String, String)> = options
            .node_variables()
            .into_iter()
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect();
        if options.etcd {
            variables.push(("MC_STORE_CLUSTER_ID".to_owned(), CLUSTER_ID.to_owned()));
        }
        let masters = if options.etcd { 2 } else { 1 };
        let mut cluster = Self {
            environment: environment.clone(),
            options,
            node_count,
            block_bytes,
            segment_bytes,
            variables,
            master_ports: (0..masters).map(|_| (free_port(), free_port())).collect(),
            etcd_port: free_port(),
            etcd_peer_port: free_port(),
            etcd: None,
            masters: Vec::new(),
            nodes: Vec::new(),
            folder: tempfile::tempdir().context("cannot create a temporary folder")?,
        };
        cluster.launch().await?;
        Ok(cluster)
    }

    /// Starts all processes with the data that they left on disk.
    pub(crate) async fn launch(&mut self) -> anyhow::Result<()> {
        if self.options.etcd {
            self.etcd = Some(self.start_etcd()?);
            wait_until_listening(self.etcd_port).await.context("cannot start etcd")?;
        }
        self.start_masters().await?;
        for number in 0..self.node_count {
            let node = self.start_node(number).await?;
            self.nodes.push(node);
        }
        if self.options.etcd {
            tokio::time::sleep(STANDBY_SETTLE_TIME).await;
        }
        Ok(())
    }

    /// Starts a client without storage.
    pub(crate) async fn client(&self, number: usize) -> anyhow::Result<MooncakeWorker> {
        let log = self.folder.path().join(format!("client-{number}.log"));
        let master_entry = self.master_entry();
        MooncakeWorker::start(
            &self.environment,
            &WorkerSetup { segment_bytes: 0, ..self.setup(&master_entry, None) },
            &log,
        )
        .await
    }

    pub(crate) async fn kill_node(&mut self) -> anyhow::Result<()> {
        self.nodes.pop().context("there are no nodes")?.kill().await
    }

    /// Kills the active master.
    pub(crate) async fn kill_master(&mut self) -> anyhow::Result<()> {
        let mut serving = None;
        for (position, (rpc_port, _)) in self.master_ports.iter().enumerate() {
            if TcpStream::connect(("127.0.0.1", *rpc_port)).await.is_ok() {
                ensure!(serving.is_none(), "there are two active masters");
                serving = Some(position);
            }
        }
        let serving = serving.context("there is no active master")?;
        self.masters.remove(serving).kill().await?;
        Ok(())
    }

    /// Starts all masters.
    pub(crate) async fn start_masters(&mut self) -> anyhow::Result<()> {
        for (position, (rpc_port, metrics_port)) in self.master_ports.clone().into_iter().enumerate() {
            let master = self.start_master(position)?;
            self.masters.push(master);
            // Only the active master listens for calls.
            wait_until_listening(if position == 0 { rpc_port } else { metrics_port })
                .await
                .context("cannot start a master")?;
        }
        Ok(())
    }

    pub(crate) async fn kill_all(&mut self) -> anyhow::Result<()> {
        for mut node in self.nodes.drain(..) {
            node.kill().await?;
        }
        for mut process in self.masters.drain(..).chain(self.etcd.take()) {
            process.kill().await?;
        }
        Ok(())
    }

    /// Returns the folder with the data of the nodes.
    pub(crate) fn disk(&self) -> PathBuf {
        self.folder.path().join("ssd")
    }

    fn start_etcd(&self) -> anyhow::Result<Child> {
        let (client, peer) = (
            format!("http://127.0.0.1:{}", self.etcd_port),
            format!("http://127.0.0.1:{}", self.etcd_peer_port),
        );
        let mut command = Command::new("etcd");
        command.arg("--data-dir").arg(self.folder.path().join("etcd"));
        command
            .arg(format!("--listen-client-urls={client}"))
            .arg(format!("--advertise-client-urls={client}"));
        command
            .arg(format!("--listen-peer-urls={peer}"))
            .arg(format!("--initial-advertise-peer-urls={peer}"));
        command.arg(format!("--initial-cluster=default={peer}")).arg("--log-level=error");
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
        command.spawn().context("cannot start etcd; on Debian: apt-get install etcd-server")
    }

    fn start_master(&self, position: usize) -> anyhow::Result<Child> {
        let (rpc_port, metrics_port) = self.master_ports[position];
        let mut command = self.environment.master();
        command.arg(format!("--rpc_port={rpc_port}")).arg(format!("--metrics_port={metrics_port}"));
        command.args(["--rpc_address=127.0.0.1", "--metrics_host=127.0.0.1", "--logtostderr"]);
        command.args(self.options.master_flags());
        if self.options.etcd {
            command.arg(format!("--ha_backend_connstring=127.0.0.1:{}", self.etcd_port));
            command.arg(format!("--cluster_id={CLUSTER_ID}"));
        }
        let log = self.folder.path().join(format!("master-{position}.log"));
        let log = File::options().create(true).append(true).open(log)?;
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        command.spawn().context("cannot start a master")
    }

    async fn start_node(&self, number: usize) -> anyhow::Result<MooncakeWorker> {
        let log = self.folder.path().join(format!("node-{number}.log"));
        let master_entry = self.master_entry();
        let ssd = self.disk().join(number.to_string());
        if self.options.disk.is_some() {
            std::fs::create_dir_all(&ssd)?;
        }
        let setup = self.setup(&master_entry, self.options.disk.map(|_| ssd.as_path()));
        MooncakeWorker::start(&self.environment, &setup, &log).await
    }

    fn setup<'a>(&'a self, master: &'a str, ssd: Option<&'a Path>) -> WorkerSetup<'a> {
        WorkerSetup {
            block_bytes: self.block_bytes,
            segment_bytes: self.segment_bytes,
            master,
            ssd,
            variables: &self.variables,
        }
    }

    /// Returns the address with which clients find the master.
    fn master_entry(&self) -> String {
        match self.options.etcd {
            true => format!("etcd://127.0.0.1:{}", self.etcd_port),
            false => format!("127.0.0.1:{}", self.master_ports[0].0),
        }
    }
}

/// Waits until a process listens on a port of the loopback interface.
async fn wait_until_listening(port: u16) -> anyhow::Result<()> {
    let until = Instant::now() + TIMEOUT;
    while TcpStream::connect(("127.0.0.1", port)).await.is_err() {
        ensure!(Instant::now() < until, "no process listens on port {port} after {TIMEOUT:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}
