//! Connections to the block services of other nodes.
//!
//! Every node is reached by TCP or TLS. Copies use RDMA instead if both nodes have it, over two devices in turns.
//! Each peer has another pair, so that a node uses all its devices.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_cluster::Cluster;
use hearth_fabric::{
    Connection, ConnectionOptions, RdmaClass, RdmaDevices, RdmaRoute, TransferMemory, Transport,
};
use hearth_proto::limits::RDMA_CONNECT_MS_MAX;
use hearth_proto::{NodeId, v1};
use parking_lot::{Mutex, MutexGuard};
use rustc_hash::FxHashMap;

/// Pause between two attempts to connect to the RDMA devices of a node that have no connection.
const RAIL_PAUSE: Duration = Duration::from_secs(5);
/// Nodes to which connections stay open. Beyond that number, those without a call in flight are closed.
const PEERS_MAX: usize = 128;

/// The RDMA devices of this node, which have registered its arena for other nodes to read.
#[derive(Clone)]
pub(crate) struct OwnRails {
    pub(crate) memory: TransferMemory,
    pub(crate) devices: RdmaDevices,
    pub(crate) class: RdmaClass,
}

/// The other nodes to which this node has sent blocks or requests.
pub(crate) struct BlockPeers {
    peers: Mutex<FxHashMap<NodeId, Arc<BlockPeer>>>,
    own_rails: Option<OwnRails>,
}

/// Another node at its current address.
pub(crate) struct BlockPeer {
    node: NodeId,
    address: String,
    /// Locked while connecting, so that concurrent callers share one connection.
    connection: tokio::sync::Mutex<Option<Connection>>,
    own_rails: Option<OwnRails>,
    /// A random number that selects the devices for this peer.
    spread: usize,
    rails: Mutex<PeerRails>,
}

/// The RDMA connections to a node.
#[derive(Default)]
struct PeerRails {
    connections: Vec<(RdmaRoute, Connection)>,
    /// Number of copies that were sent.
    turn: usize,
    /// When to look for devices without a connection again.
    connect_at: Option<Instant>,
    /// A task is trying the routes.
    is_connecting: bool,
}

impl BlockPeers {
    pub(crate) fn new(own_rails: Option<OwnRails>) -> Self {
        Self { peers: Mutex::default(), own_rails }
    }

    /// Drops nodes that are not in the list or have a new address. Their connections close
    /// after the last call.
    pub(crate) fn retain(&self, nodes: &[v1::Node]) {
        self.lock().retain(|id, peer| {
            nodes.iter().any(|node| node.node_id == id.0 && node.data_address == peer.address)
        });
    }

    /// Returns the peer for a node at an address.
    pub(crate) fn get(&self, node: NodeId, address: &str) -> Arc<BlockPeer> {
        let mut peers = self.lock();
        if peers.len() >= PEERS_MAX && !peers.contains_key(&node) {
            peers.retain(|_, peer| Arc::strong_count(peer) > 1);
        }
        let new = || Arc::new(BlockPeer::new(node, address, self.own_rails.clone()));
        let peer = peers.entry(node).or_insert_with(new);
        if peer.address != address {
            *peer = new();
        }
        Arc::clone(peer)
    }

    fn lock(&self) -> MutexGuard<'_, FxHashMap<NodeId, Arc<BlockPeer>>> {
        self.peers.lock()
    }
}

impl BlockPeer {
    fn new(node: NodeId, address: &str, own_rails: Option<OwnRails>) -> Self {
        Self {
            node,
            address: address.to_owned(),
            connection: tokio::sync::Mutex::default(),
            own_rails,
            spread: RandomState::new().hash_one(node) as usize,
            rails: Mutex::default(),
        }
    }

    /// Returns the connection and opens it if necessary. Returns `None` if that fails or takes longer
    /// than the deadline.
    pub(crate) async fn connect(&self, cluster: &Cluster, deadline: Instant) -> Option<Connection> {
        let connecting = async {
            let mut slot = self.connection.lock().await;
            if let Some(connection) = slot.as_ref().filter(|connection| !connection.is_closed()) {
                return Some(connection.clone());
            }
            let options =
                ConnectionOptions { cluster: Some(cluster.cluster_id()), ..ConnectionOptions::default() };
            let connected = Connection::network(&self.address, cluster.tls(), options, deadline).await;
            let connection = connected
                .inspect_err(|error| {
                    tracing::debug!(
                        node = %self.node, %error,
                        "cannot connect to the block service of another node"
                    );
                })
                .ok()
                .filter(|connection| connection.peer().node_id == self.node)?;
            Some(slot.insert(connection).clone())
        };
        tokio::time::timeout_at(deadline.into(), connecting).await.unwrap_or(None)
    }

    /// Returns the RDMA connection whose turn it is. Connections are opened in the background, and no copy waits for them.
    pub(crate) fn next_rail(self: &Arc<Self>, cluster: &Cluster) -> Option<Connection> {
        let own_rails = self.own_rails.as_ref()?;
        let mut rails = self.rails.lock();
        let now = Instant::now();
        rails.connections.retain(|(_, connection)| !connection.is_closed());
        if !rails.is_connecting && rails.connect_at.is_none_or(|at| at <= now) {
            rails.is_connecting = true;
            tokio::spawn(Arc::clone(self).connect_rails(own_rails.clone(), cluster.clone()));
        }
        rails.turn += 1;
        let position = rails.turn.checked_rem(rails.connections.len())?;
        Some(rails.connections[position].1.clone())
    }

    /// Connects the best routes that work, and closes the connections on all others.
    async fn connect_rails(self: Arc<Self>, own_rails: OwnRails, cluster: Cluster) {
        let node = cluster.node(self.node).unwrap_or_default();
        let options = ConnectionOptions {
            cluster: Some(cluster.cluster_id()),
            memory: own_rails.memory,
            rdma_class: own_rails.class,
            ..ConnectionOptions::default()
        };
        drop(cluster);
        let routes = own_rails.devices.routes(&node.rdma_address, &[], self.spread);
        let mut working = Vec::new();
        for route in routes.ordered {
            if working.len() < routes.wanted && self.connect_rail(&route, &options).await {
                working.push(route);
            }
        }
        let mut rails = self.rails.lock();
        rails.connections.retain(|(route, _)| working.contains(route));
        rails.connect_at = Some(Instant::now() + RAIL_PAUSE);
        rails.is_connecting = false;
    }

    /// Connects a route unless it has a connection, and returns whether it has one afterwards.
    async fn connect_rail(&self, route: &RdmaRoute, options: &ConnectionOptions) -> bool {
        let is_open = self.rails.lock().connections.iter().any(|(open, _)| open == route);
        if is_open {
            return true;
        }
        // Each route has its own deadline, because one without an answer takes all of it.
        let deadline = Instant::now() + Duration::from_millis(RDMA_CONNECT_MS_MAX);
        match Connection::rdma(&route.to, route.from, options.clone(), deadline).await {
            Ok(connection) if connection.peer().node_id == self.node => {
                self.rails.lock().connections.push((route.clone(), connection));
                true
            }
            other => {
                tracing::debug!(node = %self.node, %route, error = ?other.err(), "copies do not use this RDMA route");
                false
            }
        }
    }
}
