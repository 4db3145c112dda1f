//! Connections to the block services of other nodes.
//!
//! Every node is reached by TCP, over as many connections as the bytes in flight need.
//! Copies use RDMA instead if both nodes have it, over two devices in turns.
//! Each peer has another pair, so that a node uses all its devices. A *rail* is the connection over one pair of devices.

mod probe;

use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Once};
use std::time::{Duration, Instant};

use hearth_cluster::Cluster;
use hearth_fabric::{
    ConnectError, Connection, ConnectionLease, ConnectionOptions, RdmaClass, RdmaDevices, RdmaRoute,
    SharedPool, TransferMemory, TransferSpec, Transport, TransportKind,
};
use hearth_proto::limits::{PEER_CALL_TIMEOUT, RDMA_CONNECT_MS_MAX};
use hearth_proto::{NodeId, v1};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

pub use self::probe::DataPortProbe;

/// Maximum TCP connections to one node. Public clouds give one connection about a tenth of a host's link, and the copies for
/// all ranks on another host share these connections.
const TCP_CONNECTIONS_MAX: usize = 16;
/// How long an extra TCP connection may be idle.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// Longest wait of a copy for extra connections. Without it, the first connection would receive a whole load before the
/// others are open.
const GROWTH_WAIT_MAX: Duration = Duration::from_millis(50);
/// Pause between two attempts to connect to the RDMA devices of a node that have no connection. Without it, every copy
/// could start an attempt. Copies use the other rails or TCP meanwhile.
const RAIL_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Connect timeout per route. Routes do not share it, because an unresponsive route uses the whole timeout.
const RAIL_CONNECT_TIMEOUT: Duration = Duration::from_millis(RDMA_CONNECT_MS_MAX);
/// Nodes to which connections stay open. Beyond that number, those without a call in flight are closed.
const PEERS_MAX: usize = 128;

/// The RDMA devices through which the local node sends copies. The node owns them, and they may change while it runs.
pub trait CopyDevices: Send + Sync {
    /// Returns the devices that can send copies to other nodes now.
    fn devices_for_copies(&self) -> RdmaDevices;

    /// Returns the registered memory from which other nodes read the copies.
    fn memory_for_copies(&self) -> TransferMemory;

    /// Returns the traffic class and the service level for RDMA connections.
    fn class(&self) -> RdmaClass;
}

/// The other nodes to which this node has sent blocks or requests.
pub(crate) struct BlockPeers {
    peers: Mutex<FxHashMap<NodeId, Arc<BlockPeer>>>,
    nics: Option<Arc<dyn CopyDevices>>,
}

/// Another node at its current address.
pub(crate) struct BlockPeer {
    node: NodeId,
    address: String,
    tcp: SharedPool,
    /// Held while the first TCP connection is opened, so that concurrent copies open only one.
    connecting: tokio::sync::Mutex<()>,
    nics: Option<Arc<dyn CopyDevices>>,
    /// A random number that selects the devices for this peer.
    spread: usize,
    rails: Mutex<PeerRails>,
}

/// The RDMA connections to a node.
#[derive(Default)]
struct PeerRails {
    open: Vec<Rail>,
    /// Counts rail requests, to select rails round-robin.
    turn: usize,
    /// When to look for devices without a connection again.
    connect_at: Option<Instant>,
    /// A task is trying the routes.
    is_connecting: bool,
}

/// An RDMA connection with the route that it takes.
struct Rail {
    route: RdmaRoute,
    connection: Connection,
}

impl BlockPeers {
    pub(crate) fn new(nics: Option<Arc<dyn CopyDevices>>) -> Self {
        Self { peers: Mutex::default(), nics }
    }

    /// Forgets the peers that are not in `nodes`, or have a different address there. Their connections close after their last
    /// call. Also drops closed RDMA connections, which would keep a removed device open.
    pub(crate) fn retain(&self, nodes: &[v1::Node]) {
        self.peers.lock().retain(|id, peer| {
            peer.rails.lock().open.retain(|rail| !rail.connection.is_closed());
            nodes.iter().any(|node| node.node_id == id.0 && node.data_address == peer.address)
        });
    }

    /// Returns the peer for a node, and creates one without connecting if the node is unknown or has a new address. If
    /// [`PEERS_MAX`] peers exist already, those without a call in flight are forgotten first.
    pub(crate) fn get(&self, node: NodeId, address: &str) -> Arc<BlockPeer> {
        let mut peers = self.peers.lock();
        if peers.len() >= PEERS_MAX && !peers.contains_key(&node) {
            // A peer without another reference has no call in flight.
            peers.retain(|_, peer| Arc::strong_count(peer) > 1);
        }
        if let Some(peer) = peers.get(&node)
            && peer.address == address
        {
            return Arc::clone(peer);
        }

        let peer = Arc::new(BlockPeer::new(node, address, self.nics.clone()));
        peers.insert(node, Arc::clone(&peer));
        peer
    }
}

impl BlockPeer {
    fn new(node: NodeId, address: &str, nics: Option<Arc<dyn CopyDevices>>) -> Self {
        Self {
            node,
            address: address.to_owned(),
            tcp: SharedPool::new(TCP_CONNECTIONS_MAX),
            connecting: tokio::sync::Mutex::default(),
            nics,
            spread: RandomState::new().hash_one(node) as usize,
            rails: Mutex::default(),
        }
    }

    /// Returns the least loaded TCP connection for a copy of `bytes`, and opens connections if necessary. Returns `None` if
    /// no connection opens before the deadline.
    pub(crate) async fn lease(
        &self,
        cluster: &Cluster,
        bytes: u64,
        deadline: Instant,
    ) -> Option<ConnectionLease> {
        let spec = TransferSpec { bytes, ..TransferSpec::default() };
        let existing = self.tcp.lock().lease(spec);
        let lease = match existing {
            Some(lease) => lease,
            None => tokio::time::timeout_at(deadline.into(), self.first_lease(cluster, spec, deadline))
                .await
                .ok()??,
        };
        self.tcp.grow_if_busy(&lease, IDLE_TIMEOUT, || {
            connect_tcp(
                self.node,
                self.address.clone(),
                connection_options(cluster),
                Instant::now() + PEER_CALL_TIMEOUT,
            )
        });
        Some(self.tcp.lease_after_growth(lease, spec, GROWTH_WAIT_MAX).await)
    }

    /// Closes the TCP connections that were open before a copy that started at `started_at` has timed out. A connection that
    /// has lost packets for long would otherwise retransmit only after minutes (INV-RECOVER).
    pub(crate) fn close_stalled(&self, started_at: Instant) {
        self.tcp.lock().remove_older(TransportKind::Tcp, started_at);
    }

    /// Opens the first TCP connection, unless another copy has done so meanwhile.
    async fn first_lease(
        &self,
        cluster: &Cluster,
        spec: TransferSpec,
        deadline: Instant,
    ) -> Option<ConnectionLease> {
        let _connecting = self.connecting.lock().await;
        if let Some(lease) = self.tcp.lock().lease(spec) {
            return Some(lease);
        }
        let connection =
            connect_tcp(self.node, self.address.clone(), connection_options(cluster), deadline).await?;
        Some(self.tcp.lock().replace(connection, spec.bytes))
    }

    /// Returns an open RDMA connection to this peer, chosen round-robin; `None` if none is open, so that the copy uses TCP.
    /// The call also periodically starts a task that opens the missing connections, for which no copy waits.
    pub(crate) fn next_rail(self: &Arc<Self>, cluster: &Cluster) -> Option<Connection> {
        let nics = self.nics.as_ref()?;
        let mut rails = self.rails.lock();
        let now = Instant::now();
        rails.open.retain(|rail| !rail.connection.is_closed());
        if !rails.is_connecting && rails.connect_at.is_none_or(|at| at <= now) {
            rails.is_connecting = true;
            tokio::spawn(Arc::clone(self).connect_rails(Arc::clone(nics), cluster.clone()));
        }

        rails.turn += 1;
        if rails.open.is_empty() {
            return None;
        }
        let rail = &rails.open[rails.turn % rails.open.len()];
        Some(rail.connection.clone())
    }

    /// Tries the RDMA routes to this peer in preference order until enough are connected, and closes the connections on all
    /// other routes. Then schedules the next attempt.
    async fn connect_rails(self: Arc<Self>, nics: Arc<dyn CopyDevices>, cluster: Cluster) {
        let node = cluster.node(self.node).unwrap_or_default();
        let options = ConnectionOptions {
            memory: nics.memory_for_copies(),
            rdma_class: nics.class(),
            ..connection_options(&cluster)
        };
        drop(cluster);

        let routes = nics.devices_for_copies().routes(&node.rdma_address, &[], self.spread);
        let mut working_routes = Vec::new();
        for route in routes.ordered {
            if working_routes.len() >= routes.wanted {
                break;
            }
            let is_connected = self.connect_rail(&route, &options).await;
            if is_connected {
                working_routes.push(route);
            }
        }

        let mut rails = self.rails.lock();
        debug_assert!(rails.is_connecting, "only this task resets the flag that started it");
        rails.open.retain(|rail| working_routes.contains(&rail.route));
        rails.connect_at = Some(Instant::now() + RAIL_RETRY_INTERVAL);
        rails.is_connecting = false;
    }

    /// Connects a route unless it has a connection, and returns whether it has one afterwards.
    async fn connect_rail(&self, route: &RdmaRoute, options: &ConnectionOptions) -> bool {
        let is_open = self.rails.lock().open.iter().any(|rail| rail.route == *route);
        if is_open {
            return true;
        }

        let deadline = Instant::now() + RAIL_CONNECT_TIMEOUT;
        match Connection::rdma(&route.to, route.from, options.clone(), deadline).await {
            Ok(connection) if connection.peer().node_id == self.node => {
                self.rails.lock().open.push(Rail { route: route.clone(), connection });
                true
            }
            Err(ConnectError::NoRdma(error)) => {
                // The cause is on this host, and would repeat for every peer.
                static WARNING: Once = Once::new();
                WARNING
                    .call_once(|| tracing::warn!("copies to other nodes do not use RDMA {route}: {error}"));
                false
            }
            other => {
                tracing::debug!(node = %self.node, %route, error = ?other.err(), "copies do not use this RDMA route");
                false
            }
        }
    }
}

/// Opens a TCP connection to the block service of `node`. Returns `None` if that fails, or another node has the address.
async fn connect_tcp(
    node: NodeId,
    address: String,
    options: ConnectionOptions,
    deadline: Instant,
) -> Option<Connection> {
    match Connection::tcp(&address, options, deadline).await {
        Ok(connection) => (connection.peer().node_id == node).then_some(connection),
        Err(error) => {
            tracing::debug!(%node, %error, "cannot connect to the block service of another node");
            None
        }
    }
}

/// Returns the options of all connections to other nodes.
fn connection_options(cluster: &Cluster) -> ConnectionOptions {
    ConnectionOptions {
        cluster: Some(cluster.cluster_id()),
        tls: cluster.tls().cloned(),
        ..ConnectionOptions::default()
    }
}
