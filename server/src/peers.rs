//! Connections to the block services of other nodes.
//!
//! Every node is reached by TCP or TLS. Copies use RDMA instead if both nodes have it, over all devices in turns.

use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_cluster::Cluster;
use hearth_fabric::{Connection, ConnectionOptions, RdmaDevices, TransferMemory, Transport};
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
    rails: Mutex<PeerRails>,
}

/// The RDMA connections to a node.
#[derive(Default)]
struct PeerRails {
    /// Each with the address of the node's device.
    connections: Vec<(String, Connection)>,
    /// Number of copies that were sent.
    turn: usize,
    /// When to look for devices without a connection again.
    connect_at: Option<Instant>,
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
        if rails.connect_at.is_none_or(|at| at <= now) {
            let deadline = now + Duration::from_millis(RDMA_CONNECT_MS_MAX);
            rails.connect_at = Some(deadline + RAIL_PAUSE);
            tokio::spawn(Arc::clone(self).connect_rails(own_rails.clone(), cluster.clone(), deadline));
        }
        rails.turn += 1;
        let position = rails.turn.checked_rem(rails.connections.len())?;
        Some(rails.connections[position].1.clone())
    }

    async fn connect_rails(self: Arc<Self>, own_rails: OwnRails, cluster: Cluster, deadline: Instant) {
        let node = cluster.node(self.node).unwrap_or_default();
        let options = ConnectionOptions {
            cluster: Some(cluster.cluster_id()),
            memory: own_rails.memory,
            ..ConnectionOptions::default()
        };
        drop(cluster);
        let is_missing = |address: &&str| {
            !address.is_empty() && self.rails.lock().connections.iter().all(|(open, _)| open != address)
        };
        let connect = async |address: &str| {
            let source = own_rails.devices.source_address(address).flatten();
            match Connection::rdma(address, source, options.clone(), deadline).await {
                Ok(connection) if connection.peer().node_id == self.node => {
                    self.rails.lock().connections.push((address.to_owned(), connection));
                }
                other => {
                    tracing::debug!(node = %self.node, address, error = ?other.err(), "copies do not use this RDMA device");
                }
            }
        };
        let connecting: Vec<_> = node.rdma_address.split(',').filter(is_missing).map(&connect).collect();
        futures::future::join_all(connecting).await;
        self.rails.lock().connect_at = Some(Instant::now() + RAIL_PAUSE);
    }
}
