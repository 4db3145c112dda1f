//! The client's state for one node: control channel, block connections and health.

mod control_peer;
mod rdma_connections;

use std::collections::HashSet;
use std::path::Path;
use std::sync::{Arc, Once};
use std::time::{Duration, Instant};

use hearth_fabric::{
    ConnectError, Connection, ConnectionLease, ConnectionOptions, Locality, SharedPool, TransferSpec,
    Transport, TransportEndpoint, TransportKind, socket_path,
};
use hearth_proto::limits::CALL_DEADLINE_MS_DEFAULT;
use hearth_proto::{BlockKey, ClusterLabel, NodeId};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::rdma::Rails;
use super::service_health::ServiceHealth;
use super::speed::NodeSpeed;
use crate::config::{CONNECT_TIMEOUT, ClientConfig};
use crate::health::{
    CallOutcome, FailureCause, LateBlock, LateBlocks, NodeFailure, NodeLabel, NodeService, had_time_to_answer,
};
pub(crate) use control_peer::ControlPeer;
pub(crate) use rdma_connections::rdma_routes;

/// Interval at which calls over the network look for the node's socket on this host. Each look costs a task and a system call.
const SOCKET_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum TCP connections per node. With several, a small get does not wait behind all blocks of a large one. More than four
/// did not shorten it further.
const TCP_CONNECTIONS_MAX: usize = 4;
/// An RDMA connection may be idle this many times as long as an extra TCP connection, which is 30 s by default. It occupies
/// a queue pair and half a MiB of locked memory at both ends, but its replacement delays a call.
const RDMA_IDLE_FACTOR: u32 = 10;

const _: () = assert!(
    CONNECT_TIMEOUT.as_millis() < CALL_DEADLINE_MS_DEFAULT as u128,
    "a call must have time left for another node"
);

/// The transports through which a client has connected to one cluster. Each is logged once, for the first node.
#[derive(Default)]
pub(crate) struct UsedTransports {
    kinds: Mutex<HashSet<TransportKind>>,
}

/// The block service of one node at one address.
pub(crate) struct DataPeer {
    pub(crate) node: NodeId,
    /// The cluster that has listed the node. Every cluster has nodes with the same ids.
    cluster: Option<ClusterLabel>,
    pub(crate) address: String,
    pub(crate) health: ServiceHealth,
    used_transports: Arc<UsedTransports>,
    /// Limits the warnings about RDMA to one, because the client keeps trying it.
    rdma_warning: Once,
    rdma_attempt_ended: Notify,
    late_blocks: Mutex<LateBlocks>,
    /// The last block that has arrived corrupt without RDMA. Its stored bytes are damaged, so RDMA is not at fault.
    damaged_block: Mutex<Option<BlockKey>>,
    speed: Mutex<NodeSpeed>,
    /// The RDMA routes to the node. A function that also locks `connections` takes that lock first.
    rails: Mutex<Rails>,
    connections: SharedPool,
    socket_checked_at: Mutex<Instant>,
    /// Held while the first connection is opened, so that concurrent calls open only one.
    connecting: tokio::sync::Mutex<()>,
}

impl DataPeer {
    pub(crate) fn new(
        node: NodeLabel,
        address: String,
        cluster: Option<ClusterLabel>,
        used_transports: Arc<UsedTransports>,
    ) -> Self {
        let id = node.id;
        let health = ServiceHealth::new(NodeService::Blocks, &address);
        health.set_node(node);
        Self {
            node: id,
            cluster,
            address,
            health,
            used_transports,
            rdma_warning: Once::new(),
            rdma_attempt_ended: Notify::new(),
            late_blocks: Mutex::default(),
            damaged_block: Mutex::default(),
            speed: Mutex::default(),
            rails: Mutex::default(),
            connections: SharedPool::new(TCP_CONNECTIONS_MAX),
            socket_checked_at: Mutex::new(Instant::now()),
            connecting: tokio::sync::Mutex::default(),
        }
    }

    /// Returns a copy of this node's transfer measurements.
    pub(crate) fn speed(&self) -> NodeSpeed {
        *self.speed.lock()
    }

    /// Locks the measurements for a change. The caller takes no other lock meanwhile, because a lookup reads the
    /// measurements while it holds the lock of the topology.
    pub(crate) fn lock_speed(&self) -> MutexGuard<'_, NodeSpeed> {
        self.speed.lock()
    }

    /// Updates the RDMA addresses that the node reports.
    pub(crate) fn set_rdma_addresses(&self, addresses: &str) {
        self.rails.lock().update_addresses(addresses);
    }

    /// Whether a call may be sent now. When a pause expires, only one call is admitted.
    pub(crate) fn admits(&self, now: Instant) -> bool {
        self.health.admits(now)
    }

    /// Records the outcome of a call over `endpoint` in the node's or the RDMA route's health. The call started at `started`,
    /// and had the deadline `until`. A timeout is ignored if that time was too short for a response.
    ///
    /// After a timeout the node is paused and then reconnected, because the client cannot distinguish a slow
    /// node from a connection that loses packets. A closed connection does not count against the node while
    /// others are open.
    ///
    /// An RDMA failure does not count against the node either: the call can be retried immediately over TCP. All the
    /// transport's connections are dropped, because the same cause may have broken them all, and calls use TCP until RDMA is
    /// connected again.
    pub(crate) fn record_call(
        &self,
        endpoint: &TransportEndpoint,
        outcome: CallOutcome,
        started: Instant,
        until: Instant,
    ) {
        match (outcome, endpoint) {
            (CallOutcome::Responded, _) => self.health.record_success(),
            (CallOutcome::Timeout, _) if !had_time_to_answer(started, until) => {}
            (CallOutcome::Timeout | CallOutcome::Disconnected, TransportEndpoint::Rdma(route)) => {
                self.rails.lock().record_failure(route, Instant::now());
                self.connections.lock().remove_older(endpoint.kind(), started);
            }
            (CallOutcome::Timeout, TransportEndpoint::Shm | TransportEndpoint::Tcp) => {
                self.health.record_failure(FailureCause::Timeout);
                self.connections.lock().remove_older(endpoint.kind(), started);
            }
            (CallOutcome::Disconnected, TransportEndpoint::Shm | TransportEndpoint::Tcp) => {
                if !self.connections.lock().has_open() {
                    self.health.record_failure(FailureCause::closed());
                }
            }
        }
    }

    /// Records a block that has arrived corrupt through shared memory or TCP, so that RDMA is not blamed for it later.
    /// Only the latest such block is remembered.
    pub(crate) fn record_damaged_block(&self, key: BlockKey) {
        *self.damaged_block.lock() = Some(key);
    }

    /// Whether this is the latest block that has arrived corrupt without RDMA, which shows that its stored bytes are
    /// damaged.
    pub(crate) fn is_damaged_block(&self, key: BlockKey) -> bool {
        *self.damaged_block.lock() == Some(key)
    }

    /// Records one block from a get in which no block arrived in time. The store breaker requests that block again to check
    /// whether the node has recovered.
    pub(crate) fn record_late_block(&self, late_block: LateBlock) {
        self.late_blocks.lock().record(late_block, Instant::now());
    }

    /// Forgets the late blocks, because a block has arrived in time or the node no longer has the late one.
    pub(crate) fn clear_late_blocks(&self) {
        self.late_blocks.lock().clear();
    }

    /// Returns the latest block that has missed its deadline, if that has happened repeatedly and no block has arrived in
    /// time since. While there is such a block, a response to a small request does not prove that the node delivers
    /// blocks.
    pub(crate) fn late_block(&self) -> Option<LateBlock> {
        self.late_blocks.lock().latest(Instant::now())
    }

    /// Returns the best connection for a transfer, and opens one by `deadline` if none is open. A failure to connect is
    /// recorded in the node's health.
    ///
    /// This also starts to open faster or additional connections in the background, for later calls.
    pub(crate) async fn connection(
        self: &Arc<Self>,
        config: &ClientConfig,
        spec: TransferSpec,
        deadline: Instant,
    ) -> Result<ConnectionLease, NodeFailure> {
        let existing = self.connections.lock().lease(spec);
        let mut lease = match existing {
            Some(lease) => lease,
            None => self.first_connection(config, spec, deadline).await?,
        };

        // Faster transports are connected in the background.
        if *lease.endpoint() != TransportEndpoint::Shm {
            self.connect_shm(config);
        }
        self.connect_rdma(config);

        // An RDMA connection that is about to open is worth a short wait, and then replaces TCP for this call.
        if *lease.endpoint() == TransportEndpoint::Tcp {
            self.wait_for_rdma(deadline).await;
            let mut connections = self.connections.lock();
            if connections.uses_rdma()
                && let Some(rdma_lease) = connections.lease(spec)
            {
                lease = rdma_lease;
            }
        }

        self.connections.grow_if_busy(&lease, config.idle_timeout, || self.connect_extra(config));
        Ok(lease)
    }

    /// Opens a connection unless one is open. No call needs it yet, so a failure does not count against the node.
    pub(crate) async fn connect_ahead(&self, config: &ClientConfig, deadline: Instant) {
        let _left_to_a_call = self.connect_unless_connected(config, TransferSpec::default(), deadline).await;
    }

    /// Describes a transfer of `bytes`, for connection selection. `locality` finds out where the caller's memory is, and is
    /// called only if the selection depends on that.
    pub(crate) fn transfer_spec(&self, bytes: u64, locality: impl FnOnce() -> Locality) -> TransferSpec {
        let needs_locality = self.connections.lock().depends_on_locality();
        let locality = if needs_locality { locality() } else { Locality::default() };
        TransferSpec { bytes, locality }
    }

    /// Whether calls use shared memory now.
    pub(crate) fn uses_shm(&self) -> bool {
        self.connections.lock().uses_shm()
    }

    /// Whether the next call may use RDMA: an RDMA connection is open or about to open, or the node has RDMA devices and
    /// is not connected yet. A get then has to split its blocks into portions that RDMA can receive.
    pub(crate) fn uses_rdma(&self) -> bool {
        let mut connections = self.connections.lock();
        let has_open = connections.has_open();
        let rails = self.rails.lock();
        let is_connecting = rails.promising_attempt().is_some();
        let will_connect = !has_open && rails.has_addresses();
        connections.uses_rdma() || is_connecting || will_connect
    }

    /// Whether each GPU on this host has a dedicated NIC for reaching the node, which is on another host.
    pub(crate) fn has_nic_for_each_gpu(&self, config: &ClientConfig) -> bool {
        self.refresh_rdma_routes(config, &config.memory.gpu_localities(), false, Instant::now());
        self.rails.lock().has_nic_for_each_gpu()
    }

    /// Number of connections over which a call is distributed.
    pub(crate) fn stripes(&self, spec: TransferSpec) -> usize {
        self.connections.lock().stripes(spec)
    }

    /// Connects to a node that has no open connection, by `deadline` and within the connect timeout. A failure pauses the
    /// node, unless the time was too short for a response or another call has connected meanwhile.
    ///
    /// The attempt continues if the call is cancelled. An engine cancels a load that has made no progress, so it would
    /// otherwise never reach a node whose handshake takes longer than that.
    async fn first_connection(
        self: &Arc<Self>,
        config: &ClientConfig,
        spec: TransferSpec,
        deadline: Instant,
    ) -> Result<ConnectionLease, NodeFailure> {
        let peer = Arc::clone(self);
        let config = config.clone();
        let attempt = tokio::spawn(async move { peer.connect_in_time(&config, spec, deadline).await });
        attempt.await.unwrap_or_else(|_| Err(self.health.failure(FailureCause::closed())))
    }

    /// Runs the attempt of [`Self::first_connection`].
    async fn connect_in_time(
        &self,
        config: &ClientConfig,
        spec: TransferSpec,
        deadline: Instant,
    ) -> Result<ConnectionLease, NodeFailure> {
        let started = Instant::now();
        let deadline = deadline.min(started + config.connect_timeout);
        let connect = self.connect_unless_connected(config, spec, deadline);
        let cause = match tokio::time::timeout_at(deadline.into(), connect).await {
            Ok(Ok(lease)) => return Ok(lease),
            Ok(Err(cause)) => cause,
            Err(_elapsed) => FailureCause::ConnectTimeout,
        };

        let is_at_fault = cause != FailureCause::ConnectTimeout || had_time_to_answer(started, deadline);
        // Another call may have connected in the meantime.
        if is_at_fault && !self.connections.lock().has_open() {
            self.health.record_failure(cause.clone());
        }
        Err(self.health.failure(cause))
    }

    /// Opens a shared-memory or TCP connection, adds it to the pool, and leases it. Concurrent calls are serialized, and a
    /// call that then finds an open connection uses it instead.
    async fn connect_unless_connected(
        &self,
        config: &ClientConfig,
        spec: TransferSpec,
        deadline: Instant,
    ) -> Result<ConnectionLease, FailureCause> {
        let _guard = self.connecting.lock().await;
        if let Some(existing) = self.connections.lock().lease(spec) {
            return Ok(existing);
        }

        let connected = self.connect(config, deadline).await;
        let connection = self.check_node(connected)?;
        self.log_first_use(&connection);
        Ok(self.connections.lock().replace(connection, spec.bytes))
    }

    /// Returns the connection of a successful attempt if its handshake names this node and its cluster. The check is
    /// needed because another node may have taken over the address.
    fn check_node(&self, connected: Result<Connection, ConnectError>) -> Result<Connection, FailureCause> {
        let connection = connected.map_err(|error| FailureCause::from_connect_error(&error))?;
        let peer = connection.peer();
        let is_other_cluster = self.cluster.as_ref().is_some_and(|cluster| cluster.id != peer.cluster_id);
        if peer.node_id != self.node || is_other_cluster {
            return Err(FailureCause::OtherNode { node: peer.node_id, cluster: peer.cluster_id });
        }
        Ok(connection)
    }

    /// Logs a connection if it is the client's first one to this cluster through its transport.
    fn log_first_use(&self, connection: &Connection) {
        let transport = connection.transport_kind();
        let is_first = self.used_transports.kinds.lock().insert(transport);
        if is_first {
            let name = self.cluster.as_ref().map(|cluster| cluster.name.clone()).unwrap_or_default();
            tracing::info!(
                "connected to Hearth cluster {} through {}: {}",
                ClusterLabel { id: connection.peer().cluster_id, name },
                transport.as_str(),
                self.health.describe()
            );
        }
    }

    /// Returns an attempt to open an extra TCP connection. No call waits for it, and its failure does not count against the
    /// node. The pool of this peer owns the attempt, which therefore holds no strong reference to the peer.
    fn connect_extra(
        self: &Arc<Self>,
        config: &ClientConfig,
    ) -> impl Future<Output = Option<Connection>> + use<> {
        let peer = Arc::downgrade(self);
        let address = self.address.clone();
        let options = connection_options(config);
        async move {
            let connected = Connection::tcp(&address, options, Instant::now() + CONNECT_TIMEOUT).await;
            peer.upgrade()?.check_node(connected).ok()
        }
    }

    /// Starts a background task that changes to shared memory if the node has a socket on this host by now. Does so at
    /// most once per [`SOCKET_CHECK_INTERVAL`].
    ///
    /// A node that starts opens its port before its socket, so a client on the same host may have connected over the
    /// network.
    fn connect_shm(self: &Arc<Self>, config: &ClientConfig) {
        let Some(socket_dir) = &config.socket_dir else { return };
        let mut checked_at = self.socket_checked_at.lock();
        let now = Instant::now();
        if now < *checked_at + SOCKET_CHECK_INTERVAL {
            return;
        }
        *checked_at = now;
        if self.uses_shm() {
            return;
        }

        let peer = Arc::clone(self);
        let socket = socket_path(socket_dir, &self.address);
        let options = connection_options(config);
        tokio::spawn(async move {
            if !socket.exists() {
                return;
            }
            let connected = Connection::shm(&socket, options, now + CONNECT_TIMEOUT).await;
            if let Ok(connection) = peer.check_node(connected) {
                peer.log_first_use(&connection);
                peer.connections.lock().replace(connection, 0);
            }
        });
    }

    /// Connects over shared memory if the node is on this host, and over the network otherwise.
    async fn connect(&self, config: &ClientConfig, deadline: Instant) -> Result<Connection, ConnectError> {
        let options = connection_options(config);
        let socket = config.socket_dir.as_ref().map(|dir| socket_path(dir, &self.address));
        let Some(socket) = socket.filter(|socket| is_visible(socket)) else {
            return Connection::tcp(&self.address, options, deadline).await;
        };

        let shm_cause = match Connection::shm(&socket, options.clone(), deadline).await {
            // A node that does not respond here does not respond over the network either.
            result @ (Ok(_) | Err(ConnectError::DeadlineExceeded)) => return result,
            Err(error) => FailureCause::from_connect_error(&error),
        };

        let connection = Connection::tcp(&self.address, options, deadline).await?;
        // The warning follows the connection, because a node that was killed also leaves its socket behind.
        tracing::warn!(
            "blocks of {} use TCP instead of shared memory: {}: {shm_cause}",
            self.health.describe(),
            socket.display()
        );
        Ok(connection)
    }
}

/// Returns whether a node's socket exists. Logs once if this process may not access its directory.
fn is_visible(socket: &Path) -> bool {
    static WARNING: Once = Once::new();
    match socket.try_exists() {
        Ok(exists) => exists,
        Err(error) => {
            let folder = socket.parent().unwrap_or(socket).display();
            WARNING.call_once(|| {
                tracing::warn!(
                    "blocks on this host use TCP instead of shared memory: {folder}: {error}; add the user of this \
                     process to that directory's group"
                );
            });
            false
        }
    }
}

/// The options of all connections to nodes.
pub(crate) fn connection_options(config: &ClientConfig) -> ConnectionOptions {
    ConnectionOptions {
        cluster: config.cluster,
        tls: config.tls.clone(),
        memory: config.memory.clone(),
        ..ConnectionOptions::default()
    }
}

#[cfg(test)]
mod tests {
    use crate::health::RESPONSE_MS_MIN;

    use super::*;
    use hearth_fabric::{RdmaRoute, RdmaRoutes};

    fn peer_at(address: &str) -> DataPeer {
        let node = NodeLabel { id: NodeId(1), name: "a".into() };
        DataPeer::new(node, address.into(), None, Arc::default())
    }

    #[test]
    fn a_timeout_counts_if_the_node_had_time_to_answer() {
        let peer = peer_at("127.0.0.1:1");
        let started = Instant::now();
        let floor = Duration::from_millis(RESPONSE_MS_MIN);
        peer.record_call(&TransportEndpoint::Tcp, CallOutcome::Timeout, started, started + floor / 2);
        peer.record_call(&TransportEndpoint::Tcp, CallOutcome::Timeout, started, started);
        assert!(peer.admits(started), "a short timeout must not pause the node for other callers");
        peer.record_call(&TransportEndpoint::Tcp, CallOutcome::Disconnected, started, started);
        assert!(!peer.admits(started), "a closed connection counts at once");
        peer.record_call(&TransportEndpoint::Tcp, CallOutcome::Responded, started, started);
        assert!(peer.admits(started));
        peer.record_call(&TransportEndpoint::Tcp, CallOutcome::Timeout, started, started + floor);
        assert!(!peer.admits(started));
    }

    #[tokio::test]
    async fn a_refused_connection_counts_even_with_a_short_timeout() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port is free");
        let address = listener.local_addr().expect("the listener is bound").to_string();
        drop(listener);
        let peer = Arc::new(peer_at(&address));
        let now = Instant::now();
        let config = ClientConfig::new(["127.0.0.1:7400"]);
        let connected = peer.connection(&config, TransferSpec::default(), now + Duration::from_secs(5)).await;
        assert_eq!(connected.err().map(|failure| failure.cause), Some(FailureCause::ConnectionRefused));
        assert!(!peer.admits(now));
    }

    #[test]
    fn an_rdma_failure_does_not_pause_the_node() {
        let peer = peer_at("127.0.0.1:1");
        peer.set_rdma_addresses("127.0.0.1:2");
        let started = Instant::now();
        let route = RdmaRoute { from: None, to: "127.0.0.1:2".into() };
        peer.rails.lock().refresh(started, 0, |_| RdmaRoutes {
            ordered: vec![route.clone()],
            wanted: 1,
            has_nic_for_each_gpu: false,
        });
        peer.record_call(&TransportEndpoint::Rdma(route), CallOutcome::Disconnected, started, started);
        assert!(peer.admits(started), "the node is still reachable over TCP");
        assert!(peer.rails.lock().begin_connecting(Instant::now(), |_| false).is_empty(), "RDMA is paused");
    }
}
