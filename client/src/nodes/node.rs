//! The client's state for one node: control channel, block connections and health.

use std::sync::{Arc, Once, Weak};
use std::time::{Duration, Instant};

use hearth_fabric::{
    ConnectError, Connection, ConnectionOptions, Locality, RdmaDevices, Transport, TransportKind, VerbsError,
    socket_path,
};
use hearth_proto::limits::RDMA_CONNECT_MS_MAX;
use hearth_proto::{ClusterId, NodeId};
use hearth_tls::Tls;
use parking_lot::{Mutex, MutexGuard};
use tonic::transport::Channel;

use super::connections::{ConnectionLease, ConnectionPool, TransferSpec, TransportEndpoint};
use super::rdma::Rails;
use super::speed::NodeSpeed;
use crate::config::ClientConfig;
use crate::health::{CallOutcome, LateBlock, LateBlocks, NodeBreaker, had_time_to_answer};

/// Time limit of one connection attempt, within the caller's deadline.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_000);
/// Interval at which calls over the network look for the node's socket on this host.
const SOCKET_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The gRPC services at one address.
pub(crate) struct ControlPeer {
    pub(crate) address: String,
    pub(crate) channel: Channel,
    breaker: Mutex<NodeBreaker>,
}

impl ControlPeer {
    /// Creates a channel that connects on first use; `None` if the address is malformed.
    pub(crate) fn new(address: &str, tls: Option<&Tls>) -> Option<Self> {
        let endpoint = hearth_tls::grpc_endpoint(address).ok()?;
        let endpoint = endpoint
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(Duration::from_secs(5))
            .keep_alive_timeout(Duration::from_secs(3));
        let channel = hearth_tls::connect_grpc_lazy(&endpoint, tls);
        Some(Self { address: address.to_owned(), channel, breaker: Mutex::default() })
    }

    pub(crate) fn admits(&self, now: Instant) -> bool {
        self.breaker.lock().admits(now)
    }

    pub(crate) fn record_success(&self) {
        self.breaker.lock().record_success();
    }

    pub(crate) fn record_failure(&self) {
        self.breaker.lock().record_failure(Instant::now());
    }

    /// Records that the node did not respond from `started` to `until`.
    pub(crate) fn record_timeout(&self, started: Instant, until: Instant) {
        if had_time_to_answer(started, until) {
            self.record_failure();
        }
    }
}

/// The block service of one node at one address.
pub(crate) struct DataPeer {
    pub(crate) node: NodeId,
    /// The cluster that has listed the node. Every cluster has nodes with the same ids.
    cluster: Option<ClusterId>,
    pub(crate) address: String,
    breaker: Mutex<NodeBreaker>,
    late_blocks: Mutex<LateBlocks>,
    speed: Mutex<NodeSpeed>,
    rails: Mutex<Rails>,
    connections: Mutex<ConnectionPool>,
    socket_checked_at: Mutex<Instant>,
    /// Held while the first connection is opened, so that concurrent calls open only one.
    connecting: tokio::sync::Mutex<()>,
}

impl DataPeer {
    pub(crate) fn new(node: NodeId, address: String, cluster: Option<ClusterId>) -> Self {
        let (breaker, late_blocks) = (Mutex::default(), Mutex::default());
        let (rails, connections) = (Mutex::default(), Mutex::default());
        Self {
            node,
            cluster,
            address,
            breaker,
            late_blocks,
            speed: Mutex::default(),
            rails,
            connections,
            socket_checked_at: Mutex::new(Instant::now()),
            connecting: tokio::sync::Mutex::default(),
        }
    }

    /// Locks the measurements of this node's transfers.
    pub(crate) fn speed(&self) -> MutexGuard<'_, NodeSpeed> {
        self.speed.lock()
    }

    /// Updates the RDMA addresses that the node reports.
    pub(crate) fn set_rdma_addresses(&self, addresses: &str) {
        self.rails.lock().update_addresses(addresses);
    }

    pub(crate) fn admits(&self, now: Instant) -> bool {
        self.breaker.lock().admits(now)
    }

    /// Records the outcome of a call that ran from `started` to `until`.
    ///
    /// After a timeout the node is paused and then reconnected, because the client cannot distinguish a slow
    /// node from a connection that loses packets. A closed connection does not count against the node while
    /// others are open.
    ///
    /// An RDMA failure does not count against the node either: the call can be repeated at once over TCP. All
    /// connections of the transport are dropped, because the same cause may have broken them all, and calls
    /// use TCP until RDMA is connected again.
    pub(crate) fn record_call(
        &self,
        endpoint: &TransportEndpoint,
        outcome: CallOutcome,
        started: Instant,
        until: Instant,
    ) {
        match (outcome, endpoint) {
            (CallOutcome::Answered, _) => self.breaker.lock().record_success(),
            (CallOutcome::Timeout, _) if !had_time_to_answer(started, until) => {}
            (CallOutcome::Timeout | CallOutcome::Disconnected, TransportEndpoint::Rdma(address)) => {
                self.rails.lock().record_failure(address, Instant::now());
                self.connections.lock().remove_older(endpoint.kind(), started);
            }
            (CallOutcome::Timeout, TransportEndpoint::Shm | TransportEndpoint::Tcp) => {
                self.breaker.lock().record_failure(Instant::now());
                self.connections.lock().remove_older(endpoint.kind(), started);
            }
            (CallOutcome::Disconnected, TransportEndpoint::Shm | TransportEndpoint::Tcp) => {
                if !self.connections.lock().has_open() {
                    self.breaker.lock().record_failure(Instant::now());
                }
            }
        }
    }

    /// Records whether the blocks of a get arrived in time. `late` is one of its blocks if none did.
    pub(crate) fn record_lateness(&self, late: Option<LateBlock>) {
        match late {
            Some(late) => self.late_blocks.lock().record(late, Instant::now()),
            None => self.late_blocks.lock().clear(),
        }
    }

    /// A block that arrived too late, if none has arrived in time since. While there is one, a response to a
    /// small request does not prove that the node delivers blocks.
    pub(crate) fn late_block(&self) -> Option<LateBlock> {
        self.late_blocks.lock().latest(Instant::now())
    }

    /// Returns a connection for a call, and opens one if necessary; `None` if that fails by `deadline`. The
    /// failure is then recorded in the node's health.
    pub(crate) async fn connection(
        self: &Arc<Self>,
        config: &ClientConfig,
        spec: TransferSpec,
        deadline: Instant,
    ) -> Option<ConnectionLease> {
        let existing = self.connections.lock().lease(spec);
        let lease = match existing {
            Some(lease) => lease,
            None => self.first_connection(config, spec, deadline).await?,
        };
        if *lease.endpoint() != TransportEndpoint::Shm {
            self.connect_shm(config);
            self.connect_rdma(config);
        }
        if *lease.endpoint() == TransportEndpoint::Tcp && lease.is_busy {
            self.add_connection(config);
        }
        Some(lease)
    }

    /// Describes the transfer of a call. `locality` is evaluated only if the connection pool depends on it.
    pub(crate) fn transfer_spec(&self, bytes: u64, locality: impl FnOnce() -> Locality) -> TransferSpec {
        let is_needed = self.connections.lock().depends_on_locality();
        TransferSpec { bytes, locality: if is_needed { locality() } else { Locality::default() } }
    }

    /// Whether calls use shared memory now.
    pub(crate) fn uses_shm(&self) -> bool {
        self.connections.lock().uses_shm()
    }

    /// Whether calls use RDMA now.
    pub(crate) fn uses_rdma(&self) -> bool {
        self.connections.lock().uses_rdma()
    }

    /// Number of connections over which a call is distributed.
    pub(crate) fn stripes(&self, spec: TransferSpec) -> usize {
        self.connections.lock().stripes(spec)
    }

    /// Opens the first connection.
    async fn first_connection(
        &self,
        config: &ClientConfig,
        spec: TransferSpec,
        deadline: Instant,
    ) -> Option<ConnectionLease> {
        let started = Instant::now();
        let deadline = deadline.min(started + CONNECT_TIMEOUT);
        let connect = async {
            let _guard = self.connecting.lock().await;
            let existing = self.connections.lock().lease(spec);
            if existing.is_some() {
                return existing;
            }
            let connection = self.check_node(self.connect(config, deadline).await)?;
            let endpoint = if connection.transport_kind() == TransportKind::Shm {
                TransportEndpoint::Shm
            } else {
                TransportEndpoint::Tcp
            };
            Some(self.connections.lock().replace(connection, endpoint).lease(spec.bytes))
        };
        let lease = tokio::time::timeout_at(deadline.into(), connect).await.unwrap_or(None);
        if lease.is_none() {
            let outcome =
                if Instant::now() < deadline { CallOutcome::Disconnected } else { CallOutcome::Timeout };
            self.record_call(&TransportEndpoint::Tcp, outcome, started, deadline);
        }
        lease
    }

    fn is_peer_of(&self, connection: &Connection) -> bool {
        let peer = connection.peer();
        peer.node_id == self.node && self.cluster.is_none_or(|cluster| cluster == peer.cluster_id)
    }

    /// Returns the new connection if it leads to this node.
    fn check_node(&self, connected: Result<Connection, ConnectError>) -> Option<Connection> {
        match connected {
            Ok(connection) if self.is_peer_of(&connection) => Some(connection),
            Ok(connection) => {
                let found = connection.peer().node_id;
                tracing::debug!(address = %self.address, wanted = %self.node, %found, "ignored a connection to another node");
                None
            }
            Err(error) => {
                tracing::debug!(address = %self.address, %error, "cannot connect");
                None
            }
        }
    }

    /// Opens an extra connection in the background, and closes it after an idle period. No call waits for it,
    /// and a failure does not count against the node.
    fn add_connection(self: &Arc<Self>, config: &ClientConfig) {
        let mut connections = self.connections.lock();
        if connections.begin_growth() {
            connections.extra_connections.spawn(keep_extra_connection(
                Arc::downgrade(self),
                self.address.clone(),
                config.clone(),
            ));
        }
    }

    /// Replaces the connections over the network if the node has a socket on this host by now. A node that starts opens its
    /// port first. No call waits for this.
    fn connect_shm(self: &Arc<Self>, config: &ClientConfig) {
        let (mut checked_at, now) = (self.socket_checked_at.lock(), Instant::now());
        let Some(dir) = config.socket_dir.as_ref().filter(|_| now >= *checked_at + SOCKET_CHECK_INTERVAL)
        else {
            return;
        };
        *checked_at = now;
        let (peer, socket, options) =
            (Arc::clone(self), socket_path(dir, &self.address), connection_options(config));
        tokio::spawn(async move {
            if socket.exists()
                && let Some(connection) =
                    peer.check_node(Connection::shm(&socket, options, now + CONNECT_TIMEOUT).await)
            {
                peer.connections.lock().replace(connection, TransportEndpoint::Shm);
            }
        });
    }

    /// Connects over RDMA to every device of the node that has no connection and is not paused.
    ///
    /// No call waits for this: calls use TCP until the connection is open, and those in flight finish on TCP
    /// (INV-HARMLESS).
    fn connect_rdma(self: &Arc<Self>, config: &ClientConfig) {
        if config.rdma == RdmaDevices::Off {
            return;
        }
        let due = {
            let connections = self.connections.lock();
            self.rails.lock().begin_connecting(Instant::now(), |address| connections.has_rail(address))
        };
        for address in due {
            let Some(source) = config.rdma.source_address(&address) else { return };
            let (peer, options) = (Arc::clone(self), connection_options(config));
            tokio::spawn(async move {
                let deadline = Instant::now() + Duration::from_millis(RDMA_CONNECT_MS_MAX);
                match Connection::rdma(&address, source, options, deadline).await {
                    Ok(connection) if peer.is_peer_of(&connection) => {
                        peer.connections
                            .lock()
                            .replace(connection, TransportEndpoint::Rdma(Arc::clone(&address)));
                    }
                    other => {
                        peer.rails.lock().record_failure(&address, Instant::now());
                        let error = other.err();
                        if let Some(ConnectError::NoRdma(error @ VerbsError::Registration { .. })) = &error {
                            static WARNED: Once = Once::new();
                            WARNED.call_once(|| tracing::warn!(%error, "blocks use TCP instead of RDMA"));
                        }
                        let error = error.as_ref().map(|error| error as &dyn std::error::Error);
                        tracing::debug!(%address, error, "cannot connect over RDMA; using TCP");
                    }
                }
                peer.rails.lock().finish_connecting(&address);
            });
        }
    }

    /// Connects over shared memory if the node is on this host, and over the network otherwise.
    async fn connect(&self, config: &ClientConfig, deadline: Instant) -> Result<Connection, ConnectError> {
        let options = connection_options(config);
        let socket = config.socket_dir.as_ref().map(|dir| socket_path(dir, &self.address));
        if let Some(socket) = socket.filter(|socket| socket.exists()) {
            match Connection::shm(&socket, options.clone(), deadline).await {
                // A node that does not respond here does not respond over the network either.
                result @ (Ok(_) | Err(ConnectError::DeadlineExceeded)) => return result,
                Err(error) => tracing::debug!(address = %self.address, %error, "no shared memory connection"),
            }
        }
        Connection::network(&self.address, config.tls.as_ref(), options, deadline).await
    }
}

/// Opens an extra connection, and returns when it has been closed as idle.
async fn keep_extra_connection(peer: Weak<DataPeer>, address: String, config: ClientConfig) {
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    let connected =
        Connection::network(&address, config.tls.as_ref(), connection_options(&config), deadline).await;
    let connection = peer.upgrade().and_then(|peer| peer.check_node(connected));
    if connection.is_none() {
        // A pause, so that a node at its connection limit is not asked by every call.
        tokio::time::sleep(config.idle_timeout).await;
    }
    let Some(pooled) = peer.upgrade().and_then(|peer| peer.connections.lock().finish_growth(connection))
    else {
        return;
    };
    loop {
        tokio::time::sleep(config.idle_timeout).await;
        if !peer.upgrade().is_some_and(|peer| peer.connections.lock().retain_if_used(&pooled)) {
            return;
        }
    }
}

/// The options of all connections to nodes.
pub(crate) fn connection_options(config: &ClientConfig) -> ConnectionOptions {
    ConnectionOptions {
        cluster: config.cluster,
        memory: config.memory.clone(),
        ..ConnectionOptions::default()
    }
}

#[cfg(test)]
mod tests {
    use crate::health::RESPONSE_MS_MIN;

    use super::*;

    #[test]
    fn a_timeout_counts_if_the_node_had_time_to_answer() {
        let peer = DataPeer::new(NodeId(1), "127.0.0.1:1".into(), None);
        let started = Instant::now();
        let floor = Duration::from_millis(RESPONSE_MS_MIN);
        peer.record_call(&TransportEndpoint::Tcp, CallOutcome::Timeout, started, started + floor / 2);
        peer.record_call(&TransportEndpoint::Tcp, CallOutcome::Timeout, started, started);
        assert!(peer.admits(started), "a short timeout must not pause the node for other callers");
        peer.record_call(&TransportEndpoint::Tcp, CallOutcome::Disconnected, started, started);
        assert!(!peer.admits(started), "a closed connection counts at once");
        peer.record_call(&TransportEndpoint::Tcp, CallOutcome::Answered, started, started);
        assert!(peer.admits(started));
        peer.record_call(&TransportEndpoint::Tcp, CallOutcome::Timeout, started, started + floor);
        assert!(!peer.admits(started));
    }

    #[tokio::test]
    async fn a_refused_connection_counts_even_with_a_short_timeout() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port is free");
        let address = listener.local_addr().expect("the listener is bound").to_string();
        drop(listener);
        let peer = Arc::new(DataPeer::new(NodeId(1), address, None));
        let now = Instant::now();
        let config = ClientConfig::new(["127.0.0.1:7400"]);
        assert!(
            peer.connection(&config, TransferSpec::default(), now + Duration::from_secs(5)).await.is_none()
        );
        assert!(!peer.admits(now));
    }

    #[test]
    fn an_rdma_failure_does_not_pause_the_node() {
        let peer = DataPeer::new(NodeId(1), "127.0.0.1:1".into(), None);
        peer.set_rdma_addresses("127.0.0.1:2");
        let started = Instant::now();
        peer.record_call(
            &TransportEndpoint::Rdma("127.0.0.1:2".into()),
            CallOutcome::Disconnected,
            started,
            started,
        );
        assert!(peer.admits(started), "the node is still reachable over TCP");
        assert!(peer.rails.lock().begin_connecting(Instant::now(), |_| false).is_empty(), "RDMA is paused");
    }
}
