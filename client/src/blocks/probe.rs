//! Measurement of every transport to every node, with blocks that are put, read back, verified and removed.

use std::sync::Arc;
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

use crate::config::ClientConfig;
use crate::nodes::{connection_options, is_up, rdma_routes};

/// Number of requests that a probe sends to measure the round-trip time. The result is their median latency.
const ROUND_TRIPS: usize = 32;
/// Default time limit of each connection and each measurement. It suffices for the default blocks down to about 20 MB/s.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(5);

/// Probe size and timeout.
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
        Self { block_bytes: 1 << 20, blocks: 32, timeout: TIMEOUT_DEFAULT }
    }
}

/// The probe result for one transport to one node.
#[derive(Debug)]
pub struct TransportProbe {
    /// The node to which the probe connected.
    pub node: NodeId,
    /// The address that was connected to.
    pub address: String,
    /// The RDMA device of this host that was used, if it is known.
    pub device: Option<String>,
    /// The options on which both RDMA devices have agreed by enhanced connection establishment (ECE); zero for none.
    pub ece_options: u32,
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

/// Tests the transports to nodes, over connections outside the connection pool.
pub(super) struct TransportProber {
    config: Arc<ClientConfig>,
}

impl TransportProber {
    pub(super) fn new(config: &Arc<ClientConfig>) -> Self {
        Self { config: Arc::clone(config) }
    }

    /// Measures every transport to each node that is up, sequentially. A transport that either end does not support has no
    /// entry in the result.
    pub(super) async fn probe(&self, nodes: Vec<v1::Node>, options: ProbeOptions) -> Vec<TransportProbe> {
        let mut probes = Vec::new();
        for node in nodes.into_iter().filter(is_up) {
            for (transport, address) in transports_of(&node) {
                let (speed, ece_options) = match self
                    .connect_to(&node, transport, address, options.timeout)
                    .await
                {
                    Some(Ok(connection)) => (measure(&connection, options).await, connection.ece_options()),
                    Some(Err(error)) => (Err(error), 0),
                    None => continue,
                };
                let device = match transport {
                    TransportKind::Rdma => {
                        self.route_to(&node, address).and_then(|route| route.device_name())
                    }
                    TransportKind::Shm | TransportKind::Tcp => None,
                };
                let node = NodeId(node.node_id);
                probes.push(TransportProbe {
                    node,
                    address: address.to_owned(),
                    device,
                    ece_options,
                    transport,
                    speed,
                });
            }
        }
        probes
    }

    /// Connects to a node over all transports concurrently, and returns the result for each, the preferred transport
    /// first.
    pub(super) async fn check_transports(
        &self,
        node: &v1::Node,
    ) -> Vec<(TransportKind, Result<(), ProbeError>)> {
        let mut checks = Vec::new();
        for (transport, address) in transports_of(node) {
            checks.push(async move {
                let connected = self.connect_to(node, transport, address, self.config.deadline).await?;
                // The connection has shown that the transport works, and is closed immediately.
                Some((transport, connected.map(drop)))
            });
        }
        // A transport that either end does not support has no result.
        join_all(checks).await.into_iter().flatten().collect()
    }

    /// Opens a connection and checks that it leads to `node`. Returns `None` if this client or the node does not support the
    /// transport.
    async fn connect_to(
        &self,
        node: &v1::Node,
        transport: TransportKind,
        address: &str,
        timeout: Duration,
    ) -> Option<Result<Connection, ProbeError>> {
        let connected = self.connect(node, transport, address, timeout).await?;
        Some(check_node(connected, node))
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
            return match self.connect_to(node, transport, &node.data_address, timeout).await {
                Some(attempt) => vec![attempt],
                None => Vec::new(),
            };
        }

        let routes = rdma_routes(&self.config, &node.rdma_address);
        let mut attempts = Vec::new();
        // On a dead fabric each attempt may take its whole timeout. No attempt starts after two such timeouts, because an
        // engine waits for this probe while it starts.
        let last_start = Instant::now() + 2 * timeout;
        for route in routes.ordered {
            let options = connection_options(&self.config);
            let connected = Connection::rdma(&route.to, route.from, options, Instant::now() + timeout).await;
            if matches!(connected, Err(ConnectError::NoRdma(VerbsError::NoDevice))) {
                break;
            }
            attempts.push(check_node(connected, node));

            let open_count = attempts.iter().filter(|attempt| attempt.is_ok()).count();
            if open_count == routes.wanted || Instant::now() >= last_start {
                break;
            }
        }
        attempts
    }

    /// Returns a route to the node's RDMA device at `address`; `None` if there is none. The device's position in the node's
    /// list selects the local NIC, so that probing all devices also tests different NICs.
    fn route_to(&self, node: &v1::Node, address: &str) -> Option<RdmaRoute> {
        let position = split_rdma_addresses(&node.rdma_address).position(|other| other == address)?;
        let routes = self.config.rdma.routes(address, &[], position);
        routes.ordered.into_iter().next()
    }

    /// Opens a connection outside the connection pool. Returns `None` if this client or the node does not support the
    /// transport.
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
            TransportKind::Tcp => Some(Connection::tcp(address, options, deadline).await),
        }
    }
}

/// Returns the new connection if it leads to `node`.
fn check_node(
    connected: Result<Connection, ConnectError>,
    node: &v1::Node,
) -> Result<Connection, ProbeError> {
    let connection = connected?;
    let connected_node = connection.peer().node_id;
    if connected_node != NodeId(node.node_id) {
        return Err(ProbeError::OtherNode(connected_node));
    }
    Ok(connection)
}

/// Lists the transports to a node with their addresses, the preferred one first. RDMA has one entry for each device of the node.
fn transports_of(node: &v1::Node) -> Vec<(TransportKind, &str)> {
    let mut transports = vec![(TransportKind::Shm, node.data_address.as_str())];
    for address in split_rdma_addresses(&node.rdma_address) {
        transports.push((TransportKind::Rdma, address));
    }
    transports.push((TransportKind::Tcp, node.data_address.as_str()));
    transports
}

/// Measures the latency and the put and get rates of one connection. Stores random blocks on the node for that purpose,
/// and removes them afterwards.
async fn measure(connection: &Connection, options: ProbeOptions) -> Result<TransportSpeed, ProbeError> {
    connection.wait_for_shared_memory().await;
    let deadline = Instant::now() + options.timeout;
    let block_bytes = options.block_bytes.clamp(1, BLOCK_BYTES_MAX);
    let block_count = options.blocks.clamp(1, CHAIN_BLOCKS_MAX);
    let keys: Vec<BlockKey> = (0..block_count).map(|_| random_key()).collect();
    let round_trip = median_round_trip(connection, keys[0], deadline).await?;

    // The node evicts these blocks first and does not write them to disk.
    let retention =
        Retention { priority: Priority::MIN, duration_ms: Some(options.timeout.as_millis() as u64) };
    let items = keys
        .iter()
        .map(|key| PutItem { retention, ..PutItem::new(*key, payload(key, block_bytes)) })
        .collect();
    let total_bytes = (block_count * block_bytes) as f64;
    // The transfers are in an async block so that `?` leaves only that block, and the removal below also follows a
    // failure.
    let transfers = async {
        let put_time = time_put(connection, items, deadline).await?;
        let get_time = time_get(connection, &keys, block_bytes, deadline).await?;
        Ok(TransportSpeed {
            round_trip,
            put_bytes_per_second: total_bytes / put_time.as_secs_f64(),
            get_bytes_per_second: total_bytes / get_time.as_secs_f64(),
        })
    };
    let speed = transfers.await;

    // A block that is not removed here has the lowest priority and is evicted soon.
    let _ = connection.remove(keys, deadline + options.timeout).await;
    speed
}

/// Returns the median latency of [`ROUND_TRIPS`] small requests.
async fn median_round_trip(
    connection: &Connection,
    key: BlockKey,
    deadline: Instant,
) -> Result<Duration, ProbeError> {
    let mut round_trips = Vec::with_capacity(ROUND_TRIPS);
    for _ in 0..ROUND_TRIPS {
        let started = Instant::now();
        connection.contains(vec![key], deadline).await.map_err(ProbeError::Block)?;
        round_trips.push(started.elapsed());
    }
    round_trips.sort_unstable();
    Ok(round_trips[ROUND_TRIPS / 2])
}

/// Stores blocks, and returns the time until the last acknowledgement.
async fn time_put(
    connection: &Connection,
    items: Vec<PutItem>,
    deadline: Instant,
) -> Result<Duration, ProbeError> {
    let started = Instant::now();
    let mut completions = connection.put(items, deadline);
    while let Some(completion) = completions.next().await {
        completion.result.map_err(ProbeError::Block)?;
    }
    Ok(started.elapsed())
}

/// Reads blocks twice into the same buffers, and returns the time of the second get. The first one is slower, because it touches
/// the buffers for the first time.
async fn time_get(
    connection: &Connection,
    keys: &[BlockKey],
    block_bytes: usize,
    deadline: Instant,
) -> Result<Duration, ProbeError> {
    let mut buffers = vec![BlockBuf::with_capacity(block_bytes); keys.len()];
    let mut get_time = Duration::MAX;
    for _ in 0..2 {
        let items =
            keys.iter().zip(buffers.drain(..)).map(|(&key, buffer)| GetItem { key, buffer }).collect();
        let started = Instant::now();
        let mut completions = connection.get(items, Incarnation::ANY, Urgency::Normal, deadline);
        while let Some(completion) = completions.next().await {
            completion.result.map_err(ProbeError::Block)?;
            buffers.push(completion.buffer);
        }
        get_time = started.elapsed();
    }
    Ok(get_time)
}

/// Returns a key that no stored block has.
pub(super) fn random_key() -> BlockKey {
    let mut key = [0; 32];
    key[..16].copy_from_slice(uuid::Uuid::new_v4().as_bytes());
    key[16..].copy_from_slice(uuid::Uuid::new_v4().as_bytes());
    BlockKey(key)
}

/// Random bytes, different for each block, so that compression and deduplication cannot distort the
/// measurement.
fn payload(key: &BlockKey, len: usize) -> Bytes {
    // The generator is xorshift64, whose state must not be zero.
    let seed = key.0.first_chunk().expect("a key has 32 bytes");
    let mut state = u64::from_le_bytes(*seed) | 1;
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
