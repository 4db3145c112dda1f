//! Transport test between a GPU and a node: a block makes a round trip, and its paths are measured.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{StreamExt, TryStreamExt, stream};
use hearth_fabric::{
    BlockBuf, Connection, EngineBuf, GetItem, Gpu, GpuError, GpuPath, Proximity, PutItem, ScatterList,
    Transport, TransportKind, socket_path,
};
use hearth_proto::frame::BlockStatus;
use hearth_proto::{BlockKey, Incarnation, Urgency, v1};

use super::get::PORTIONS_IN_FLIGHT;
use super::probe::{ProbeError, TransportProber, random_key};
use crate::config::ClientConfig;
use crate::nodes::{DataPeer, Topology, TransferSpec};

/// Nodes with which a transport must fail before the probe does. A single failure may be that of the node.
const FAILED_NODES_MAX: usize = 2;
/// Rounds of loads on each path. The fastest one counts, because other traffic can only slow a round down.
const RATE_ROUNDS_MIN: usize = 6;
/// Rounds in which GPUDirect must stay behind host memory, so that other traffic does not disable it.
const RATE_ROUNDS_MAX: usize = 30;
/// GPUDirect is disabled if host memory is faster by this factor. Below it, GPUDirect is kept because it spares the bandwidth
/// of the host's memory.
const HOST_SPEEDUP_MAX: f64 = 1.5;
/// Duration from which a round measures a rate, and not mostly latency. The first round loads one block, and rounds grow until
/// they take this long.
const ROUND_TIME_MIN: Duration = Duration::from_millis(5);
/// Factor by which the number of blocks grows after a round that was too short.
const ROUND_GROWTH: usize = 8;
/// Limit of blocks in one round.
const ROUND_BLOCKS_MAX: usize = 256;
/// Limit of concurrent loads in one round.
const LOADS_IN_FLIGHT_MAX: usize = 32;

/// A block that is sent from a GPU to a node and back.
#[derive(Debug, Clone)]
pub struct GpuProbe {
    /// The transport to use.
    pub transport: TransportKind,
    /// The GPU with both blocks.
    pub gpu: Gpu,
    /// The memory that is sent. The engine must have written it. A rate is meaningful from about 1 MiB on.
    pub source: ScatterList,
    /// Memory of the same length that receives the block.
    pub target: ScatterList,
    /// Time limit for each connection and each transfer.
    pub timeout: Duration,
}

/// Whether a load over RDMA may use GPUDirect.
#[derive(Clone, Copy)]
enum DirectUse {
    Allowed,
    Avoided,
}

/// Chooses the nodes and connections for a [`GpuProbe`], and runs it.
pub(super) struct GpuProber {
    config: Arc<ClientConfig>,
    topology: Arc<Topology>,
    transports: TransportProber,
}

impl GpuProber {
    pub(super) fn new(config: &Arc<ClientConfig>, topology: &Arc<Topology>) -> Self {
        Self {
            config: Arc::clone(config),
            topology: Arc::clone(topology),
            transports: TransportProber::new(config),
        }
    }

    /// Tests a transport between a GPU and one node after the other, and returns the path of the first test that
    /// succeeds. Returns the last failure if [`FAILED_NODES_MAX`] nodes or all nodes have failed, and `None` if no node
    /// has the transport.
    pub(super) async fn probe(
        &self,
        nodes: &[v1::Node],
        probe: &GpuProbe,
    ) -> Option<Result<GpuPath, ProbeError>> {
        let mut failures = Vec::new();
        for peer in self.peers_to_probe(probe.transport) {
            let Some(node) = nodes.iter().find(|node| node.node_id == peer.node.0) else { continue };
            match self.probe_node(node, probe).await {
                None => {}
                Some(Ok(path)) => {
                    // The test had connections of its own. This opens the pooled connection, so that the first load does
                    // not have to.
                    let deadline = Instant::now() + probe.timeout;
                    let _logged = peer.connection(&self.config, TransferSpec::default(), deadline).await;
                    return Some(Ok(path));
                }
                Some(Err(error)) => failures.push(error),
            }
            if failures.len() == FAILED_NODES_MAX {
                break;
            }
        }
        failures.pop().map(Err)
    }

    /// Returns the nodes with which to test a transport, in the order of the attempts.
    fn peers_to_probe(&self, transport: TransportKind) -> Vec<Arc<DataPeer>> {
        // The workers of a cluster start together, so they choose different nodes.
        let (_, random_spread) = uuid::Uuid::new_v4().as_u64_pair();
        let peers = self.topology.write_targets(random_spread);
        let remote: Vec<_> = peers.iter().filter(|peer| !self.is_local(peer)).cloned().collect();
        // Nodes on other hosts are preferred, because a NIC reaches the node on its own host even without a cable.
        if transport == TransportKind::Shm || remote.is_empty() { peers } else { remote }
    }

    /// Whether a node is the client's own, or has a socket on this host.
    fn is_local(&self, peer: &DataPeer) -> bool {
        let socket_dir = self.config.socket_dir.as_ref();
        self.topology.local_node() == Some(peer.node)
            || socket_dir.is_some_and(|dir| socket_path(dir, &peer.address).exists())
    }

    /// Tests a transport with one node, and returns the path that loads take; `None` if either end does not support the
    /// transport.
    ///
    /// If the block arrives through host memory but not through GPUDirect, this disables GPUDirect for the GPU.
    async fn probe_node(&self, node: &v1::Node, probe: &GpuProbe) -> Option<Result<GpuPath, ProbeError>> {
        let may_be_direct = probe.transport == TransportKind::Rdma && probe.gpu.paths().allows_gpudirect();
        let first_result = self.probe_connections(node, probe, DirectUse::Allowed).await?;
        let status = match first_result {
            Err(ProbeError::Load(status)) if may_be_direct && may_be_fault_of_gpudirect(status) => status,
            result => return Some(result),
        };

        // GPUDirect is at fault only if the block arrives through host memory.
        let through_host = self.probe_connections(node, probe, DirectUse::Avoided).await?;
        if through_host.is_err() {
            return Some(through_host);
        }

        // GPUDirect gets a second attempt, because a link or the node may have failed only for a moment, and GPUDirect
        // stays disabled until the engine restarts.
        if matches!(status, BlockStatus::Disconnected | BlockStatus::DeadlineExceeded) {
            let repeated = self.probe_connections(node, probe, DirectUse::Allowed).await?;
            if matches!(repeated, Ok(GpuPath::GpuDirect)) {
                return Some(repeated);
            }
        }

        probe.gpu.paths().disable_gpudirect(&format!(
            "the self-test of GPUDirect failed ({status:?}); turn off ACS and set iommu=pt between the NIC and the GPU"
        ));
        Some(through_host)
    }

    /// Sends a block to a node and back over each connection that loads would use. Returns the first failed transfer, or
    /// else the path of the last transfer.
    ///
    /// A failure to connect is returned only if no connection opens. The result is `None` if either end does not support the
    /// transport.
    async fn probe_connections(
        &self,
        node: &v1::Node,
        probe: &GpuProbe,
        direct_use: DirectUse,
    ) -> Option<Result<GpuPath, ProbeError>> {
        let mut connections = Vec::new();
        let mut result = None;
        for connected in self.transports.connect_as_for_loads(node, probe.transport, probe.timeout).await {
            match connected {
                Ok(connection) => connections.push(connection),
                // This host need not reach every device of the node.
                Err(error) => result = Some(Err(error)),
            }
        }

        // Loads use only the devices that are nearest to the GPU.
        let best_proximity = connections.iter().map(|connection| proximity(connection, &probe.gpu)).max();
        for connection in &connections {
            if Some(proximity(connection, &probe.gpu)) != best_proximity {
                continue;
            }
            let block = ProbeBlock { connection, probe, key: random_key() };
            match block.round_trip(direct_use).await {
                Ok(path) => result = Some(Ok(path)),
                Err(error) => return Some(Err(error)),
            }
        }
        result
    }
}

/// Whether a NIC that cannot reach the GPU could cause this status. Such a NIC corrupts the block, closes the connection, or
/// never completes its write.
fn may_be_fault_of_gpudirect(status: BlockStatus) -> bool {
    matches!(
        status,
        BlockStatus::Corrupt
            | BlockStatus::IoError
            | BlockStatus::Disconnected
            | BlockStatus::DeadlineExceeded
    )
}

/// How near the device of a connection is to a GPU.
fn proximity(connection: &Connection, gpu: &Gpu) -> Proximity {
    connection.locality().proximity(gpu.locality())
}

/// The block of a probe on one connection.
struct ProbeBlock<'a> {
    connection: &'a Connection,
    probe: &'a GpuProbe,
    key: BlockKey,
}

impl ProbeBlock<'_> {
    /// Stores the source, loads it into the target, measures the rates, and removes the block. Returns the path that later
    /// loads take.
    async fn round_trip(&self, direct_use: DirectUse) -> Result<GpuPath, ProbeError> {
        let result = self.store_and_load(direct_use).await;
        // A block that is not removed here is evicted in time.
        let _ = self.connection.remove(vec![self.key], self.deadline()).await;
        result
    }

    /// Stores the block, loads it, and measures its path. Returns the path of a final load. The caller removes the block
    /// afterwards, even after an error.
    async fn store_and_load(&self, direct_use: DirectUse) -> Result<GpuPath, ProbeError> {
        self.connection.wait_for_shared_memory().await;
        self.store().await?;
        let path = self.load(direct_use).await?;
        // A busy node may refuse the many loads of the measurement. That is no failure, because the first load has
        // succeeded.
        if let Err(error) = self.measure(path).await {
            tracing::debug!(%error, "gpu: the rate of {} is unknown", path.as_str());
        }
        // The measurement may have disabled GPUDirect. The caller verifies the bytes in the target, so they must arrive
        // on the path that later loads take.
        self.load(direct_use).await
    }

    /// Copies the source from the GPU to staging memory, and stores it on the node.
    async fn store(&self) -> Result<(), ProbeError> {
        let GpuProbe { gpu, source, .. } = self.probe;
        let staged = self.connection.memory().staging_buf(source.len()).ok_or(GpuError::Busy)?;
        let mut snapshots = gpu.snapshot(vec![(source.clone(), staged)])?;
        let snapshot = snapshots.pop().ok_or(GpuError::Busy)?;
        let (payload, crc32) = snapshot.into_payload().await?;

        let item = PutItem { crc32: Some(crc32), ..PutItem::new(self.key, payload) };
        let completion = self.connection.put(vec![item], self.deadline()).next().await;
        let completion = completion.expect("every block completes");
        completion.result.map_err(ProbeError::Block)?;
        Ok(())
    }

    /// Loads the block into the target, and returns the path on which it has arrived.
    async fn load(&self, direct_use: DirectUse) -> Result<GpuPath, ProbeError> {
        let pages = self.pages()?;
        let buffer = match direct_use {
            DirectUse::Allowed => BlockBuf::of_engine(&pages),
            DirectUse::Avoided => BlockBuf::of_engine(&pages).without_gpudirect(),
        };
        let mut items = vec![GetItem { key: self.key, buffer }];
        let deadline = self.deadline();
        if tokio::time::timeout_at(deadline.into(), self.connection.reserve(&mut items)).await.is_err() {
            return Err(ProbeError::Load(BlockStatus::Overloaded));
        }

        let completion = self.connection.get(items, Incarnation::ANY, Urgency::Normal, deadline).next().await;
        let completion = completion.expect("every block completes");
        completion.result.map_err(ProbeError::Load)?;
        Ok(completion.buffer.gpu_path().expect("the block has reached the GPU"))
    }

    /// Measures the rate of `path` over several load rounds, and records the best rate in the GPU's paths. If `path` is
    /// GPUDirect, also measures RDMA through host memory, and disables GPUDirect if host memory is much faster.
    async fn measure(&self, path: GpuPath) -> Result<(), ProbeError> {
        let mut rate: f64 = 0.0;
        // This stays zero unless `path` is GPUDirect.
        let mut host_rate: f64 = 0.0;
        let mut block_count = 1;
        for round in 1..=RATE_ROUNDS_MAX {
            let started = Instant::now();
            let round_rate = self.measure_round(path, block_count).await?;
            rate = rate.max(round_rate);
            let elapsed = started.elapsed();
            // The paths alternate, so that other traffic affects both.
            if path == GpuPath::GpuDirect {
                let round_host_rate = self.measure_round(GpuPath::RdmaHost, block_count).await?;
                host_rate = host_rate.max(round_host_rate);
            }

            // Further rounds are needed only while GPUDirect seems so slow that it would be disabled.
            if round >= RATE_ROUNDS_MIN && host_rate <= HOST_SPEEDUP_MAX * rate {
                break;
            }
            if elapsed < ROUND_TIME_MIN {
                block_count = ROUND_BLOCKS_MAX.min(block_count * ROUND_GROWTH);
            }
        }

        let paths = self.probe.gpu.paths();
        paths.record_rate(path, rate);
        if path == GpuPath::GpuDirect {
            paths.record_rate(GpuPath::RdmaHost, host_rate);
        }
        if host_rate > HOST_SPEEDUP_MAX * rate {
            paths.disable_gpudirect(&format!(
                "GPUDirect is slower, with {:.2} GB/s against {:.2} GB/s; use a NIC on the GPU's PCI switch \
                 (`nvidia-smi topo -m`), and turn off ACS",
                rate / 1e9,
                host_rate / 1e9
            ));
        }
        Ok(())
    }

    /// Loads the block `count` times, and returns the rate in bytes per second. Loads that have taken another path than
    /// `path` do not count.
    async fn measure_round(&self, path: GpuPath, count: usize) -> Result<f64, ProbeError> {
        let direct_use = if path == GpuPath::GpuDirect { DirectUse::Allowed } else { DirectUse::Avoided };
        let block_bytes = self.probe.target.len();
        // The probe has as many bytes in flight as a regular get.
        let portion_bytes = BlockBuf::of_engine(&self.pages()?).rdma_request_bytes_max();
        let loads_in_flight =
            (PORTIONS_IN_FLIGHT * portion_bytes / block_bytes).clamp(1, LOADS_IN_FLIGHT_MAX);

        let started = Instant::now();
        let loads = stream::iter(0..count).map(|_| self.load(direct_use));
        let paths: Vec<GpuPath> = loads.buffer_unordered(loads_in_flight).try_collect().await?;
        let blocks_on_path = paths.iter().filter(|taken| **taken == path).count();
        let bytes = block_bytes * blocks_on_path;
        Ok(bytes as f64 / started.elapsed().as_secs_f64())
    }

    /// Returns the target of the probe as a GPU buffer into which a load can write.
    fn pages(&self) -> Result<EngineBuf, GpuError> {
        EngineBuf::on_gpu(&self.probe.gpu, self.probe.target.clone())
    }

    /// Returns the deadline of a transfer that starts now.
    fn deadline(&self) -> Instant {
        Instant::now() + self.probe.timeout
    }
}
