//! The client's state for one node: control channel, block connections and health.

use std::collections::HashSet;
use std::sync::{Arc, LazyLock, Once, Weak};
use std::time::{Duration, Instant};

use hearth_fabric::{
    ConnectError, Connection, ConnectionOptions, Locality, RdmaDevices, RdmaRoute, RdmaRoutes, Transport,
    TransportKind, VerbsError, socket_path,
};
use hearth_proto::limits::RDMA_CONNECT_MS_MAX;
use hearth_proto::{BlockKey, ClusterLabel, NodeId};
use hearth_tls::Tls;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tonic::transport::Channel;

use super::connections::{
    ConnectionLease, ConnectionPool, PooledConnection, TransferSpec, TransportEndpoint,
};
use super::rdma::Rails;
use super::service_health::ServiceHealth;
use super::speed::NodeSpeed;
use crate::config::ClientConfig;
use crate::health::{
    CallOutcome, FailureCause, LateBlock, LateBlocks, NodeFailure, NodeLabel, NodeService, had_time_to_answer,
};

/// Time limit of one connection attempt, within the caller's deadline.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_000);
/// Interval at which calls over the network look for the node's socket on this host.
const SOCKET_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// An RDMA connection may be idle this many times as long as an extra TCP connection, which is 30 s by default. It occupies
/// a queue pair and half a MiB of locked memory at both ends, but its replacement delays a call.
const RDMA_IDLE_FACTOR: u32 = 10;
/// A call waits for a new RDMA connection for at most its remaining time divided by this.
const RDMA_WAIT_DIVISOR: u32 = 20;

/// The gRPC services at one address.
pub(crate) struct ControlPeer {
    pub(crate) address: String,
    pub(crate) channel: Channel,
    pub(crate) health: ServiceHealth,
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
        let health = ServiceHealth::new(NodeService::Control, address);
        Some(Self { address: address.to_owned(), channel, health })
    }
}

/// The transports through which a client has connected to one cluster. Each is logged once, for the first node.
#[derive(Default)]
pub(crate) struct UsedTransports(Mutex<HashSet<TransportKind>>);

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
    rails: Mutex<Rails>,
    connections: Mutex<ConnectionPool>,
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
            connections: Mutex::default(),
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
        self.health.admits(now)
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
            (CallOutcome::Answered, _) => self.health.record_success(),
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

    /// Records a block that has arrived corrupt through shared memory or TCP.
    pub(crate) fn record_damaged_block(&self, key: BlockKey) {
        *self.damaged_block.lock() = Some(key);
    }

    /// Whether a block is known to arrive corrupt on every path.
    pub(crate) fn is_damaged_block(&self, key: BlockKey) -> bool {
        *self.damaged_block.lock() == Some(key)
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

    /// Returns a connection for a call, and opens one by `deadline` if necessary. A failure is recorded in the node's
    /// health.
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
        if *lease.endpoint() != TransportEndpoint::Shm {
            self.connect_shm(config);
        }
        self.connect_rdma(config);
        if *lease.endpoint() == TransportEndpoint::Tcp {
            self.wait_for_rdma(deadline).await;
            let mut connections = self.connections.lock();
            if connections.uses_rdma() {
                lease = connections.lease(spec).unwrap_or(lease);
            }
        }
        if *lease.endpoint() == TransportEndpoint::Tcp && lease.is_busy {
            self.add_connection(config);
        }
        Ok(lease)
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

    /// Whether calls use RDMA now, or the next call may because it opens the first connection.
    pub(crate) fn uses_rdma(&self) -> bool {
        let mut connections = self.connections.lock();
        let has_open = connections.has_open();
        let rails = self.rails.lock();
        connections.uses_rdma() || rails.promising_attempt().is_some() || !has_open && rails.has_addresses()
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
    ) -> Result<ConnectionLease, NodeFailure> {
        let started = Instant::now();
        let deadline = deadline.min(started + CONNECT_TIMEOUT);
        let connect = async {
            let _guard = self.connecting.lock().await;
            if let Some(existing) = self.connections.lock().lease(spec) {
                return Ok(existing);
            }
            let connection = self.check_node(self.connect(config, deadline).await)?;
            let endpoint = if connection.transport_kind() == TransportKind::Shm {
                TransportEndpoint::Shm
            } else {
                TransportEndpoint::Tcp
            };
            self.log_first_use(&connection);
            Ok(self.connections.lock().replace(connection, endpoint).lease(spec.bytes))
        };
        let cause = match tokio::time::timeout_at(deadline.into(), connect).await {
            Ok(Ok(lease)) => return Ok(lease),
            Ok(Err(cause)) => cause,
            Err(_) => FailureCause::ConnectTimeout,
        };
        let is_at_fault = cause != FailureCause::ConnectTimeout || had_time_to_answer(started, deadline);
        // Another call may have connected in the meantime.
        if is_at_fault && !self.connections.lock().has_open() {
            self.health.record_failure(cause.clone());
        }
        Err(self.health.failure(cause))
    }

    /// Returns the new connection if it leads to this node.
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
        let is_first = self.used_transports.0.lock().insert(transport);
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
        if self.uses_shm() {
            return;
        }
        let (peer, socket, options) =
            (Arc::clone(self), socket_path(dir, &self.address), connection_options(config));
        tokio::spawn(async move {
            if socket.exists()
                && let Ok(connection) =
                    peer.check_node(Connection::shm(&socket, options, now + CONNECT_TIMEOUT).await)
            {
                peer.log_first_use(&connection);
                peer.connections.lock().replace(connection, TransportEndpoint::Shm);
            }
        });
    }

    /// Connects the RDMA routes that are wanted and missing, in the background. Calls in flight on TCP finish there.
    fn connect_rdma(self: &Arc<Self>, config: &ClientConfig) {
        if config.rdma == RdmaDevices::Off || !self.rails.lock().has_addresses() {
            return;
        }
        let now = Instant::now();
        let gpus = config.memory.gpu_localities();
        let is_local = self.uses_shm();
        if is_local && gpus.is_empty() {
            return;
        }
        let has_new_routes = {
            let mut rails = self.rails.lock();
            rails.set_local(is_local);
            rails.refresh(now, gpus.len(), |addresses| {
                if is_local {
                    config.rdma.loopback_routes(addresses, &gpus)
                } else {
                    rdma_routes(config, addresses)
                }
            })
        };
        if has_new_routes {
            self.close_spare_rails();
        }
        let due = {
            let connections = self.connections.lock();
            self.rails.lock().begin_connecting(now, |route| connections.has_rail(route))
        };
        for route in due {
            let peer = Arc::clone(self);
            let options = ConnectionOptions { is_loopback: is_local, ..connection_options(config) };
            let idle_timeout = config.idle_timeout * RDMA_IDLE_FACTOR;
            tokio::spawn(async move {
                let deadline = Instant::now() + Duration::from_millis(RDMA_CONNECT_MS_MAX);
                let connected = Connection::rdma(&route.to, route.from, options, deadline).await;
                peer.finish_rdma_attempt(&route, connected, idle_timeout);
            });
        }
    }

    /// Makes calls use a new RDMA connection, or pauses its route.
    fn finish_rdma_attempt(
        self: &Arc<Self>,
        route: &RdmaRoute,
        connected: Result<Connection, ConnectError>,
        idle_timeout: Duration,
    ) {
        let mut has_no_rdma = false;
        if let Err(ConnectError::NoRdma(error)) = &connected
            && error.is_absence()
        {
            has_no_rdma = true;
            warn_of_unusable_rdma(error);
        }
        let connected = self.check_node(connected);
        let has_succeeded = connected.is_ok();
        match connected {
            Ok(connection) => {
                self.log_first_use(&connection);
                let mut connections = self.connections.lock();
                let pooled = Arc::downgrade(connections.replace(connection, TransportEndpoint::Rdma(route.clone())));
                while connections.extra_connections.try_join_next().is_some() {}
                connections.extra_connections.spawn(close_when_idle(Arc::downgrade(self), pooled, idle_timeout));
            }
            Err(_) if has_no_rdma => {}
            Err(cause) if self.uses_shm() => self.rdma_warning.call_once(|| {
                tracing::warn!(
                    "cannot connect by RDMA {route} of {}: {cause}; CPUs copy its blocks to the GPU; check the link of \
                     the device (`rdma link`)",
                    self.health.describe()
                );
            }),
            Err(cause) => self.rdma_warning.call_once(|| {
                tracing::warn!(
                    "cannot connect by RDMA {route} of {}: {cause}; blocks use another device, or TCP if none works; \
                     check the links of both devices (`rdma link`), or select devices with HEARTH_RDMA",
                    self.health.describe()
                );
            }),
        }
        self.rails.lock().finish_connecting(route, has_succeeded, Instant::now());
        self.close_spare_rails();
        self.rdma_attempt_ended.notify_waiters();
    }

    /// Closes the RDMA connections that better routes have replaced.
    fn close_spare_rails(&self) {
        let mut connections = self.connections.lock();
        let kept = self.rails.lock().routes_to_keep(|route| connections.has_rail(route));
        if !kept.is_empty() || connections.uses_shm() {
            connections.retain_rails(&kept);
        }
    }

    /// Waits for an RDMA connection that is about to open, for a small part of the time until `deadline` (INV-HARMLESS).
    ///
    /// Connecting takes milliseconds. Without the wait, the first load from each node would pass through TCP and a CPU, and so
    /// would the first one after an idle period.
    async fn wait_for_rdma(&self, deadline: Instant) {
        let attempt_ended = self.rdma_attempt_ended.notified();
        let Some(began) = self.rails.lock().promising_attempt() else { return };
        let now = Instant::now();
        let until = began + deadline.saturating_duration_since(now) / RDMA_WAIT_DIVISOR;
        if now < until {
            let _is_late = tokio::time::timeout_at(until.into(), attempt_ended).await;
        }
    }

    /// Connects over shared memory if the node is on this host, and over the network otherwise.
    async fn connect(&self, config: &ClientConfig, deadline: Instant) -> Result<Connection, ConnectError> {
        let options = connection_options(config);
        let tls = config.tls.as_ref();
        let socket = config.socket_dir.as_ref().map(|dir| socket_path(dir, &self.address));
        let Some(socket) = socket.filter(|socket| socket.exists()) else {
            return Connection::network(&self.address, tls, options, deadline).await;
        };
        let shm_cause = match Connection::shm(&socket, options.clone(), deadline).await {
            // A node that does not respond here does not respond over the network either.
            result @ (Ok(_) | Err(ConnectError::DeadlineExceeded)) => return result,
            Err(error) => FailureCause::from_connect_error(&error),
        };
        let connection = Connection::network(&self.address, tls, options, deadline).await?;
        // The warning follows the connection, because a node that was killed also leaves its socket behind.
        tracing::warn!(
            "blocks of {} use TCP instead of shared memory: {}: {shm_cause}",
            self.health.describe(),
            socket.display()
        );
        Ok(connection)
    }
}

/// Logs once why this process cannot use the RDMA devices of its host. For a host without any, TCP is normal.
fn warn_of_unusable_rdma(error: &VerbsError) {
    static WARNING: Once = Once::new();
    let fix = match error {
        VerbsError::NotInstalled => "install rdma-core (Debian: librdmacm1 and ibverbs-providers)",
        VerbsError::NoKernelSupport(_) => "run `modprobe rdma_ucm`, and give a container /dev/infiniband",
        _ => return,
    };
    WARNING
        .call_once(|| tracing::warn!("blocks use TCP although this host has RDMA devices: {error}; {fix}"));
}

/// Opens an extra connection, and returns when it has been closed as idle.
async fn keep_extra_connection(peer: Weak<DataPeer>, address: String, config: ClientConfig) {
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    let connected =
        Connection::network(&address, config.tls.as_ref(), connection_options(&config), deadline).await;
    let connection = peer.upgrade().and_then(|peer| peer.check_node(connected).ok());
    if connection.is_none() {
        // A pause, so that a node at its connection limit is not asked by every call.
        tokio::time::sleep(config.idle_timeout).await;
    }
    let Some(pooled) = peer.upgrade().and_then(|peer| peer.connections.lock().finish_growth(connection))
    else {
        return;
    };
    close_when_idle(peer, pooled, config.idle_timeout).await;
}

/// Closes a connection that no call has used for `idle_timeout`, and returns when it is closed.
async fn close_when_idle(peer: Weak<DataPeer>, pooled: Weak<PooledConnection>, idle_timeout: Duration) {
    loop {
        tokio::time::sleep(idle_timeout).await;
        if !peer.upgrade().is_some_and(|peer| peer.connections.lock().retain_if_used(&pooled)) {
            return;
        }
    }
}

/// Returns the RDMA routes of this client to a node with these comma-separated addresses.
pub(crate) fn rdma_routes(config: &ClientConfig, addresses: &str) -> RdmaRoutes {
    // Without a GPU, a process uses the same NICs for all nodes, so that it registers its memory only with those.
    static SPREAD: LazyLock<usize> = LazyLock::new(|| uuid::Uuid::new_v4().as_u128() as usize);
    config.rdma.routes(addresses, &config.memory.gpu_localities(), *SPREAD)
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
        peer.rails.lock().refresh(started, 0, |_| RdmaRoutes { ordered: vec![route.clone()], wanted: 1 });
        peer.record_call(&TransportEndpoint::Rdma(route), CallOutcome::Disconnected, started, started);
        assert!(peer.admits(started), "the node is still reachable over TCP");
        assert!(peer.rails.lock().begin_connecting(Instant::now(), |_| false).is_empty(), "RDMA is paused");
    }
}
