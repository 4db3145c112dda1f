//! The paths between a full node and buffers in host memory, as a user of the Rust client reaches them.
//!
//! The limit for shared memory is a single-threaded `memcpy`. The limit for TCP is a bare stream between two processes, with
//! TLS if the path has it.

use hearth_client::{Client, ClientConfig, RdmaDevices, TransportKind};
use hearth_harness::{ClusterOptions, NodeOptions, TIMEOUT, TestCluster, TlsNode, client_config};
use hearth_workload::{Figure, Goal};
use serde::Serialize;

use super::compare::{SideResult, TransferPlan, TransferResult, compare};
use super::transports::hearth::{HearthTransport, NodeClient};
use super::transports::limits::{BareStream, Memcpy};
use super::transports::tcp_peer::TcpPeer;
use super::transports::{BlockTransport, TestBlocks};
use super::{FabricResults, RATE_GOAL, WORKING_SET_BYTES};

/// The memory of each node. It is filled with blocks of each size first, so that every put evicts.
const NODE_BYTES: usize = 1 << 30;

/// A transport, with or without TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HostPath {
    Shm,
    Tcp,
    ShmWithTls,
    TcpWithTls,
}

/// The results of one path and of its limit, for one block size.
#[derive(Debug, Serialize)]
pub(super) struct PathResult {
    path: &'static str,
    block_bytes: usize,
    batch_blocks: usize,
    hearth: SideResult,
    limit_name: &'static str,
    limit: SideResult,
    /// The rate of the limit in its faster direction. A lower rate in the other direction shows only that its two processes
    /// have waited for each other.
    limit_gb_per_s: f64,
}

/// The processes that serve the paths and their limits.
struct Servers {
    plain_node: TestCluster,
    tls_node: TlsNode,
    plain_peer: TcpPeer,
    tls_peer: TcpPeer,
}

/// Measures all `paths` and their limits in alternation, once for each plan.
pub(super) async fn measure(
    paths: &[HostPath],
    plans: &[TransferPlan],
    results: &mut FabricResults,
) -> anyhow::Result<()> {
    let servers = Servers::start().await?;
    let mut clients = Vec::new();
    for &path in paths {
        clients.push(servers.connect(path).await?);
    }

    for plan in plans {
        for client in &clients {
            for _ in 0..NODE_BYTES / WORKING_SET_BYTES {
                client.put(&TestBlocks::new(plan.stored_blocks(), plan.block_bytes)).await?;
            }
        }
        let mut sides: Vec<Box<dyn BlockTransport>> = Vec::new();
        for (&path, client) in paths.iter().zip(&clients) {
            let stored = TestBlocks::new(plan.stored_blocks(), plan.block_bytes);
            sides.push(Box::new(HearthTransport::fill(client.clone(), stored.clone()).await?));
            sides.push(servers.limit_of(path, stored)?);
        }
        let measured = compare(&mut sides, plan).await?;
        results.wrong_blocks += sides.iter().map(|side| side.wrong_blocks()).sum::<u64>();

        for (&path, &[hearth, limit]) in paths.iter().zip(measured.as_chunks().0) {
            let result = PathResult::new(path, plan, hearth, limit);
            results.figures.extend(result.figures());
            results.paths.push(result);
        }
    }
    Ok(())
}

impl HostPath {
    pub(super) const ALL: [Self; 4] = [Self::Shm, Self::Tcp, Self::ShmWithTls, Self::TcpWithTls];

    fn name(self) -> &'static str {
        match self {
            Self::Shm => "shm",
            Self::Tcp => "tcp",
            Self::ShmWithTls => "shm with TLS",
            Self::TcpWithTls => "tcp with TLS",
        }
    }

    fn limit_name(self) -> &'static str {
        match self {
            Self::Shm | Self::ShmWithTls => "memcpy",
            Self::Tcp => "bare TCP stream",
            Self::TcpWithTls => "bare TLS stream",
        }
    }

    fn transport(self) -> TransportKind {
        match self {
            Self::Shm | Self::ShmWithTls => TransportKind::Shm,
            Self::Tcp | Self::TcpWithTls => TransportKind::Tcp,
        }
    }
}

impl Servers {
    async fn start() -> anyhow::Result<Self> {
        let host_capacity = format!("{}MiB", NODE_BYTES >> 20);
        let node = NodeOptions { host_capacity, nvme_capacity: "0".into(), ..NodeOptions::production() };
        let mut tls_node = TlsNode::new(node.clone())?;
        tls_node.launch(TIMEOUT).await?;
        Ok(Self {
            plain_node: TestCluster::start(ClusterOptions { nodes: 1, node, ..ClusterOptions::default() })
                .await?,
            plain_peer: TcpPeer::start(WORKING_SET_BYTES, None)?,
            tls_peer: TcpPeer::start(WORKING_SET_BYTES, Some(&tls_node.issue("hearth://node")?))?,
            tls_node,
        })
    }

    /// Returns a client that uses `path`. With TLS, it belongs to a tenant.
    async fn connect(&self, path: HostPath) -> anyhow::Result<NodeClient> {
        let (mut config, process) = match path {
            HostPath::Shm | HostPath::Tcp => {
                (client_config(self.plain_node.seeds(0)), &self.plain_node.nodes[0])
            }
            HostPath::ShmWithTls | HostPath::TcpWithTls => {
                let config = ClientConfig {
                    tls: Some(self.tls_node.tls(TlsNode::TENANT)?),
                    socket_dir: Some(self.tls_node.socket_dir()),
                    ..client_config([self.tls_node.control_address()])
                };
                (config, &self.tls_node.process)
            }
        };
        config.rdma = RdmaDevices::Off;
        if path.transport() == TransportKind::Tcp {
            config.socket_dir = None;
        }
        let client = Client::connect(config).await?;
        Ok(NodeClient { client, transport: path.transport(), node_process_id: process.process_id() })
    }

    fn limit_of(&self, path: HostPath, blocks: TestBlocks) -> anyhow::Result<Box<dyn BlockTransport>> {
        Ok(match path {
            HostPath::Shm | HostPath::ShmWithTls => Box::new(Memcpy::new(blocks)),
            HostPath::Tcp => Box::new(BareStream::new(&self.plain_peer, blocks)?),
            HostPath::TcpWithTls => Box::new(BareStream::new(&self.tls_peer, blocks)?),
        })
    }
}

impl PathResult {
    fn new(path: HostPath, plan: &TransferPlan, hearth: SideResult, limit: SideResult) -> Self {
        Self {
            path: path.name(),
            block_bytes: plan.block_bytes,
            batch_blocks: plan.batch_blocks,
            hearth,
            limit_name: path.limit_name(),
            limit,
            limit_gb_per_s: limit.get.gb_per_s.max(limit.put.gb_per_s),
        }
    }

    /// Returns the rates of gets and puts. Lookups always use TCP, so only the paths over TCP report their latency.
    fn figures(&self) -> Vec<Figure> {
        let rate = |operation: &str, result: TransferResult| {
            let name = format!("{}, {operation}, {} KiB", self.path, self.block_bytes >> 10);
            let figure =
                Figure::new(name, "GB/s", result.gb_per_s).with_peer(self.limit_name, self.limit_gb_per_s);
            figure.with_goal(Goal::RatioAtLeast(RATE_GOAL))
        };
        let mut figures = vec![rate("get", self.hearth.get), rate("put", self.hearth.put)];
        if self.limit_name != HostPath::Shm.limit_name() {
            let name = format!("{}, lookup of {} keys", self.path, self.batch_blocks);
            figures.push(
                Figure::new(name, "us", self.hearth.lookup_us)
                    .with_peer(self.limit_name, self.limit.lookup_us),
            );
        }
        figures
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn side(get_gb_per_s: f64, put_gb_per_s: f64) -> SideResult {
        let result = |gb_per_s| TransferResult { gb_per_s, gb_per_cpu_s: 1.0, single_us: 1.0 };
        SideResult { lookup_us: 1.0, get: result(get_gb_per_s), put: result(put_gb_per_s) }
    }

    #[test]
    fn a_bare_stream_with_slow_puts_does_not_lower_the_goal_for_puts() {
        let plan = TransferPlan {
            batch_blocks: 1,
            rounds: 1,
            stored_batches: 1,
            single_transfers: 1,
            block_bytes: 1 << 20,
        };
        let figures = PathResult::new(HostPath::Tcp, &plan, side(4.0, 2.0), side(4.0, 1.0)).figures();
        let put = &figures[1];
        assert_eq!((put.name.as_str(), put.ratio, put.met), ("tcp, put, 1024 KiB", Some(0.5), Some(false)));
    }
}
