//! Measurement of every transport to every node, with blocks that are put, read back, verified and removed.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::join_all;
use hearth_fabric::{
    BlockBuf, ConnectError, Connection, GetItem, GpuError, PutItem, RdmaRoute, Transport, TransportKind,
    VerbsError, socket_path, split_rdma_addresses,
};
use hearth_proto::frame::BlockStatus;
use hearth_proto::limits::{BLOCK_BYTES_MAX, CHAIN_BLOCKS_MAX};
use hearth_proto::{BlockKey, Incarnation, NodeId, Priority, Retention, Urgency, v1};

use crate::error::DiscoveryError;
use crate::nodes::{connection_options, rdma_routes};
use crate::rpc::ClientState;

/// Number of requests that a probe sends to measure the round-trip time. The result is their median latency.
const ROUND_TRIPS: usize = 32;

/// Size and time limit of a probe.
#[derive(Debug, Clone, Copy)]
pub struct ProbeOptions {
    /// Length of a block in bytes.
    pub block_bytes: usize,
    /// Blocks that are put in one call and read in one call.
    pub blocks: usize,
    /// Time limit for each transport to each node.
    pub timeout: Duration,
}

impl Default for ProbeOptions {
    fn default() -> Self {
        Self { block_bytes: 1 << 20, blocks: 32, timeout: Duration::from_secs(5) }
    }
}

/// The result of one transport to one node.
#[derive(Debug)]
pub struct TransportProbe {
    /// The node to which the probe connected.
    pub node: NodeId,
    /// The address that was connected to.
    pub address: String,
    /// The RDMA device of this host that was used, if it is known.
    pub device: Option<String>,
    /// The transport whose speed the probe measured.
    pub transport: TransportKind,
    /// The measured speed.
    pub speed: Result<TransportSpeed, ProbeError>,
}

/// Speed of one transport to one node.
#[derive(Debug, Clone, Copy)]
pub struct TransportSpeed {
    /// Median latency of a small request. No get is faster than this.
    pub round_trip: Duration,
    /// Rate of blocks from this client to the node's memory.
    pub put_bytes_per_second: f64,
    /// Rate of blocks from the node's memory to this client, including checksum verification.
    pub get_bytes_per_second: f64,
}

/// Why a transport was not measured.
#[derive(Debug, thiserror::Error)]
pub enum ProbeError {
    /// The connection failed.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// Another node has the address.
    #[error("the address belongs to {0}")]
    OtherNode(NodeId),
    /// A put or a get of a block failed.
    #[error("a block transfer failed: {0:?}")]
    Block(BlockStatus),
    /// A block was stored, but has not arrived in the memory of a GPU.
    #[error("a block has not reached the GPU: {0:?}")]
    Load(BlockStatus),
    /// The GPU failed.
    #[error(transparent)]
    Gpu(#[from] GpuError),
}

impl ClientState {
    pub(crate) async fn probe(&self, options: ProbeOptions) -> Result<Vec<TransportProbe>, DiscoveryError> {
        let nodes = self.nodes().await?.nodes;
        let is_up = |node: &v1::Node| matches!(node.state(), v1::NodeState::Up | v1::NodeState::Draining);
        let mut probes = Vec::new();
        for node in nodes.into_iter().filter(is_up) {
            for (transport, address) in transports_of(&node) {
                let speed = match self.connect_to(&node, transport, address, options.timeout).await {
                    Some(Ok(connection)) => measure(&connection, options).await,
                    Some(Err(error)) => Err(error),
                    None => continue,
                };
                let device = match transport {
                    TransportKind::Rdma => {
                        self.route_to(&node, address).and_then(|route| route.device_name())
                    }
                    TransportKind::Shm | TransportKind::Tcp => None,
                };
                let node = NodeId(node.node_id);
                probes.push(TransportProbe { node, address: address.to_owned(), device, transport, speed });
            }
        }
        Ok(probes)
    }

    pub(crate) async fn check_transports(
        &self,
        node: &v1::Node,
    ) -> Vec<(TransportKind, Result<(), ProbeError>)> {
        let checks = transports_of(node).map(|(transport, address)| async move {
            Some((
                transport,
                self.connect_to(node, transport, address, self.config.deadline).await?.map(drop),
            ))
        });
        join_all(checks).await.into_iter().flatten().collect()
    }

    /// As [`Self::connect`], and checks that the connection leads to `node`.
    async fn connect_to(
        &self,
        node: &v1::Node,
        transport: TransportKind,
        address: &str,
        timeout: Duration,
    ) -> Option<Result<Connection, ProbeError>> {
        Some(match self.connect(node, transport, address, timeout).await? {
            Ok(connection) if connection.peer().node_id.0 == node.node_id => Ok(connection),
            Ok(connection) => Err(ProbeError::OtherNode(connection.peer().node_id)),
            Err(error) => Err(error.into()),
        })
    }

    /// Opens the connections that loads from a node would use on a transport, and returns the result of each attempt. For RDMA
    /// these are the best routes that work, so that the memory is registered with no other device.
    pub(super) async fn connect_as_for_loads(
        &self,
        node: &v1::Node,
        transport: TransportKind,
        timeout: Duration,
    ) -> Vec<Result<Connection, ProbeError>> {
        if transport != TransportKind::Rdma {
            return Vec::from_iter(self.connect_to(node, transport, &node.data_address, timeout).await);
        }
        let routes = rdma_routes(&self.config, &node.rdma_address);
        let mut attempts = Vec::new();
        // On a dead fabric each attempt may take its whole time, while an engine waits for its start.
        let last_start = Instant::now() + 2 * timeout;
        for route in routes.ordered {
            let options = connection_options(&self.config);
            attempts.push(
                match Connection::rdma(&route.to, route.from, options, Instant::now() + timeout).await {
                    Ok(connection) if connection.peer().node_id.0 == node.node_id => Ok(connection),
                    Ok(connection) => Err(ProbeError::OtherNode(connection.peer().node_id)),
                    Err(ConnectError::NoRdma(VerbsError::NoDevice)) => break,
                    Err(error) => Err(error.into()),
                },
            );
            if attempts.iter().flatten().count() == routes.wanted || Instant::now() >= last_start {
                break;
            }
        }
        attempts
    }

    /// Returns a route to one RDMA device of a node. Each device gets another NIC of this host, so that a probe of all
    /// devices tests all rails.
    fn route_to(&self, node: &v1::Node, address: &str) -> Option<RdmaRoute> {
        let position = split_rdma_addresses(&node.rdma_address).position(|other| other == address)?;
        self.config.rdma.routes(address, &[], position).ordered.into_iter().next()
    }

    /// Returns `None` if this client or the node does not support the transport.
    async fn connect(
        &self,
        node: &v1::Node,
        transport: TransportKind,
        address: &str,
        timeout: Duration,
    ) -> Option<Result<Connection, ConnectError>> {
        let config = &self.config;
        let options = connection_options(config);
        let deadline = Instant::now() + timeout;
        match transport {
            TransportKind::Shm => {
                let socket = socket_path(config.socket_dir.as_ref()?, address);
                if !socket.exists() {
                    return None;
                }
                Some(Connection::shm(&socket, options, deadline).await)
            }
            TransportKind::Rdma => {
                let source = self.route_to(node, address)?.from;
                match Connection::rdma(address, source, options, deadline).await {
                    Err(ConnectError::NoRdma(VerbsError::NoDevice)) => None,
                    connected => Some(connected),
                }
            }
            TransportKind::Tcp => {
                Some(Connection::network(address, config.tls.as_ref(), options, deadline).await)
            }
        }
    }
}

/// Lists the transports to a node with their addresses. RDMA has one for each device of the node.
fn transports_of(node: &v1::Node) -> impl Iterator<Item = (TransportKind, &str)> {
    let devices = split_rdma_addresses(&node.rdma_address).map(|address| (TransportKind::Rdma, address));
    let data = node.data_address.as_str();
    [(TransportKind::Shm, data)].into_iter().chain(devices).chain([(TransportKind::Tcp, data)])
}

async fn measure(connection: &Connection, options: ProbeOptions) -> Result<TransportSpeed, ProbeError> {
    let deadline = Instant::now() + options.timeout;
    let len = options.block_bytes.clamp(1, BLOCK_BYTES_MAX);
    let keys: Vec<BlockKey> = (0..options.blocks.clamp(1, CHAIN_BLOCKS_MAX)).map(|_| random_key()).collect();
    let bytes = (keys.len() * len) as f64;
    let mut round_trips = Vec::with_capacity(ROUND_TRIPS);
    for _ in 0..ROUND_TRIPS {
        let started = Instant::now();
        connection.contains(vec![keys[0]], deadline).await.map_err(ProbeError::Block)?;
        round_trips.push(started.elapsed());
    }
    round_trips.sort_unstable();
    // The node evicts these blocks first and does not write them to disk.
    let retention =
        Retention { priority: Priority::MIN, duration_ms: Some(options.timeout.as_millis() as u64) };
    let payloads = keys.iter().map(|key| payload(key, len));
    let items: Vec<_> = keys
        .iter()
        .zip(payloads)
        .map(|(key, bytes)| PutItem { retention, ..PutItem::new(*key, bytes) })
        .collect();
    let speed = async {
        let put = Instant::now();
        let mut stored = connection.put(items, deadline);
        while let Some(completion) = stored.next().await {
            completion.result.map_err(ProbeError::Block)?;
        }
        let put = put.elapsed();
        // The second run counts: the first one touches the buffers for the first time, which is slower.
        let (mut got, mut buffers) = (Duration::MAX, vec![BlockBuf::with_capacity(len); keys.len()]);
        for _ in 0..2 {
            let items = keys.iter().zip(buffers.drain(..)).map(|(key, buffer)| GetItem { key: *key, buffer });
            let items = items.collect();
            let started = Instant::now();
            let mut blocks = connection.get(items, Incarnation(0), Urgency::Normal, deadline);
            while let Some(completion) = blocks.next().await {
                completion.result.map_err(ProbeError::Block)?;
                buffers.push(completion.buffer);
            }
            got = started.elapsed();
        }
        Ok(TransportSpeed {
            round_trip: round_trips[ROUND_TRIPS / 2],
            put_bytes_per_second: bytes / put.as_secs_f64(),
            get_bytes_per_second: bytes / got.as_secs_f64(),
        })
    };
    let speed = speed.await;
    // A block that is not removed here has the lowest priority and is evicted soon.
    let _ = connection.remove(keys.clone(), deadline + options.timeout).await;
    speed
}

pub(super) fn random_key() -> BlockKey {
    let (one, other) = (uuid::Uuid::new_v4(), uuid::Uuid::new_v4());
    let mut key = [0; 32];
    key[..16].copy_from_slice(one.as_bytes());
    key[16..].copy_from_slice(other.as_bytes());
    BlockKey(key)
}

/// Random bytes, different for each block, so that compression and deduplication cannot distort the
/// measurement.
fn payload(key: &BlockKey, len: usize) -> Bytes {
    let mut state = u64::from_le_bytes(key.0[..8].try_into().expect("a key has 32 bytes")) | 1;
    let mut bytes = Vec::with_capacity(len + 8);
    while bytes.len() < len {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        bytes.extend_from_slice(&state.to_le_bytes());
    }
    bytes.truncate(len);
    bytes.into()
}
