//! Connection pool for one node: selects the connection for a call, and decides when to open or close one.
//!
//! Clients and nodes use the same pool. They open the connections themselves, and decide whether a call waits for that.

mod shared;

use std::ops::Deref;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Instant;

pub use self::shared::SharedPool;
use super::{Connection, TransportKind};
use crate::rdma::RdmaRoute;
use crate::topology::{Locality, Proximity};
use crate::transport::Transport;

/// Load of a connection, in bytes, above which calls prefer another connection. Below it calls share one connection,
/// because sending small blocks together takes fewer system calls.
const BUSY_BYTES: u64 = 1 << 20;

/// A connection's transport, and its address if there may be several.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TransportEndpoint {
    /// Shared memory.
    Shm,
    /// RDMA between two devices.
    Rdma(RdmaRoute),
    /// TCP, with TLS if the cluster has certificates.
    Tcp,
}

/// Size and memory location of a transfer.
#[derive(Debug, Clone, Copy, Default)]
pub struct TransferSpec {
    /// Maximum number of bytes.
    pub bytes: u64,
    /// Location of the caller's memory, if the connection pool depends on it.
    pub locality: Locality,
}

/// The open connections, oldest first.
///
/// Shared memory needs only one. RDMA has one per route in use, even alongside shared memory. TCP adds connections while
/// calls would otherwise share one, because a small get would wait behind a large get's blocks, and because public clouds
/// limit per-connection throughput.
#[derive(Default)]
pub struct ConnectionPool {
    connections: Vec<Arc<PooledConnection>>,
}

/// A connection and its load.
struct PooledConnection {
    connection: Connection,
    endpoint: TransportEndpoint,
    created: Instant,
    /// Bytes of the calls that use the connection.
    load_bytes: AtomicU64,
    /// A call has used the connection since the last idle check.
    was_used: AtomicBool,
}

/// A connection in use by one call. Dropping the lease removes the call from the connection's utilization.
pub struct ConnectionLease {
    pooled: Arc<PooledConnection>,
    bytes: u64,
    /// The connection was busy with other calls, and no other one was less busy.
    is_busy: bool,
}

impl ConnectionPool {
    /// Selects the least busy connection among those whose device is nearest to the caller's memory; `None` if none is open.
    /// Ties go to the oldest, so that extra connections become idle.
    pub fn lease(&mut self, spec: TransferSpec) -> Option<ConnectionLease> {
        self.remove_closed();
        let least_loaded = self.nearest_to(spec.locality).min_by_key(|pooled| pooled.load_level())?;
        Some(least_loaded.lease(spec.bytes))
    }

    /// Returns how many connections a transfer should be striped over, at least one. The transfer uses the RDMA connections
    /// nearest to its memory, but only as many as can each carry `BUSY_BYTES`.
    pub fn stripes(&mut self, spec: TransferSpec) -> usize {
        self.remove_closed();
        let rdma_count = self.nearest_to(spec.locality).filter(|pooled| pooled.is_rdma()).count();
        let worthwhile_count = usize::try_from(spec.bytes / BUSY_BYTES).unwrap_or(usize::MAX);
        rdma_count.min(worthwhile_count).max(1)
    }

    /// Whether calls use shared memory.
    pub fn uses_shm(&self) -> bool {
        self.connections.iter().any(|pooled| pooled.endpoint == TransportEndpoint::Shm)
    }

    /// Whether calls use RDMA.
    pub fn uses_rdma(&self) -> bool {
        self.connections.iter().any(|pooled| pooled.is_rdma())
    }

    /// Whether connection selection depends on where the caller's memory is located.
    pub fn depends_on_locality(&self) -> bool {
        self.connections.iter().any(|pooled| pooled.connection.locality() != Locality::default())
    }

    /// The connections whose devices are nearest to a location. For GPU memory these are the devices below
    /// the same PCI Express switch or root, then those of the same NUMA node, then all.
    fn nearest_to(&self, locality: Locality) -> impl Iterator<Item = &Arc<PooledConnection>> {
        let best_proximity = self.suited_for(locality).map(|pooled| pooled.proximity(locality)).max();
        self.suited_for(locality).filter(move |pooled| Some(pooled.proximity(locality)) == best_proximity)
    }

    /// Returns the connections that may carry a transfer to or from memory at `locality`. Without a shared-memory
    /// connection, these are all connections. With one, an RDMA connection qualifies only if its device is on the PCI
    /// switch of the GPU at `locality`, and writes directly into that GPU (docs/internals/fabric.md).
    fn suited_for(&self, locality: Locality) -> impl Iterator<Item = &Arc<PooledConnection>> {
        let uses_shm = self.uses_shm();
        self.connections.iter().filter(move |pooled| {
            let is_beside_shm = uses_shm && pooled.endpoint != TransportEndpoint::Shm;
            !is_beside_shm || pooled.writes_directly_to(locality)
        })
    }

    /// Adds a shared-memory or TCP connection in place of all others, and leases it for a call of `bytes`. Calls in flight
    /// on the replaced connections still finish there.
    pub fn replace(&mut self, connection: Connection, bytes: u64) -> ConnectionLease {
        let is_shm = connection.transport_kind() == TransportKind::Shm;
        let endpoint = if is_shm { TransportEndpoint::Shm } else { TransportEndpoint::Tcp };
        self.insert(connection, endpoint).lease(bytes)
    }

    /// Adds a connection in place of those that it supersedes, and returns its entry in the pool.
    ///
    /// An RDMA connection replaces those over TCP and an older one on its route. Any other connection replaces all.
    fn insert(&mut self, connection: Connection, endpoint: TransportEndpoint) -> &Arc<PooledConnection> {
        if endpoint.kind() == TransportKind::Rdma {
            self.connections
                .retain(|pooled| pooled.endpoint != TransportEndpoint::Tcp && pooled.endpoint != endpoint);
        } else {
            self.connections.clear();
        }
        self.connections.push(PooledConnection::new(connection, endpoint));
        &self.connections[self.connections.len() - 1]
    }

    /// Whether an RDMA connection on a route is open.
    pub fn has_rail(&self, route: &RdmaRoute) -> bool {
        self.connections.iter().any(|pooled| pooled.route() == Some(route) && !pooled.connection.is_closed())
    }

    /// Removes the RDMA connections whose route is not among `routes`. Calls in flight still finish there.
    pub fn retain_rails(&mut self, routes: &[RdmaRoute]) {
        self.connections.retain(|pooled| pooled.route().is_none_or(|route| routes.contains(route)));
    }

    /// The number of connections that the bytes in flight would keep busy, and one for the next call.
    fn fillable_count(&self) -> usize {
        let load_bytes: u64 =
            self.connections.iter().map(|pooled| pooled.load_bytes.load(Ordering::Relaxed)).sum();
        usize::try_from(load_bytes / BUSY_BYTES + 1).unwrap_or(usize::MAX)
    }

    /// Adds an extra TCP connection and returns its entry, unless calls have stopped using TCP.
    fn add_extra(&mut self, connection: Connection) -> Option<Weak<PooledConnection>> {
        let uses_tcp = self.connections.iter().any(|pooled| pooled.endpoint == TransportEndpoint::Tcp);
        if !uses_tcp {
            return None;
        }
        self.connections.push(PooledConnection::new(connection, TransportEndpoint::Tcp));
        self.connections.last().map(Arc::downgrade)
    }

    /// Performs the periodic idle check of an extra TCP connection or an RDMA connection, and closes the connection if no
    /// call has used it since the previous check. Returns whether the caller must check it again.
    fn retain_if_used(&mut self, pooled: &Weak<PooledConnection>) -> bool {
        self.remove_closed();
        let position = self.connections.iter().position(|other| Arc::as_ptr(other) == pooled.as_ptr());
        let Some(position) = position else { return false };
        let pooled = &self.connections[position];
        // An extra TCP connection that has become the oldest one replaces the first connection, which is never closed as idle.
        if position == 0 && !pooled.is_rdma() {
            return false;
        }

        let was_used = pooled.was_used.swap(false, Ordering::Relaxed);
        if was_used || pooled.load_bytes.load(Ordering::Relaxed) > 0 {
            return true;
        }
        self.connections.remove(position);
        false
    }

    /// Removes one transport's connections that were opened before a failed call `started`. Newer connections stay, because
    /// that failure shows nothing about them.
    pub fn remove_older(&mut self, kind: TransportKind, started: Instant) {
        self.connections
            .retain(|pooled| pooled.connection.transport_kind() != kind || pooled.created > started);
    }

    /// Whether any connection is open.
    pub fn has_open(&mut self) -> bool {
        self.remove_closed();
        !self.connections.is_empty()
    }

    fn remove_closed(&mut self) {
        self.connections.retain(|pooled| !pooled.connection.is_closed());
    }
}

impl PooledConnection {
    fn new(connection: Connection, endpoint: TransportEndpoint) -> Arc<Self> {
        Arc::new(Self {
            connection,
            endpoint,
            created: Instant::now(),
            load_bytes: AtomicU64::new(0),
            was_used: AtomicBool::new(true),
        })
    }

    /// The route of an RDMA connection.
    fn route(&self) -> Option<&RdmaRoute> {
        match &self.endpoint {
            TransportEndpoint::Rdma(route) => Some(route),
            TransportEndpoint::Shm | TransportEndpoint::Tcp => None,
        }
    }

    fn is_rdma(&self) -> bool {
        self.route().is_some()
    }

    /// The load in whole multiples of [`BUSY_BYTES`], so that connections with small loads count as equal.
    fn load_level(&self) -> u64 {
        self.load_bytes.load(Ordering::Relaxed) / BUSY_BYTES
    }

    /// How near the device of the connection is to a location.
    fn proximity(&self, locality: Locality) -> Proximity {
        self.connection.locality().proximity(locality)
    }

    /// Whether the RDMA device of this connection is on the same PCI switch as the GPU at `locality`, and supports
    /// GPUDirect.
    fn writes_directly_to(&self, locality: Locality) -> bool {
        self.connection.locality().shares_switch_with(locality) && self.connection.has_gpudirect()
    }

    /// Adds a call of `bytes` to the load, until the lease is dropped.
    fn lease(self: &Arc<Self>, bytes: u64) -> ConnectionLease {
        // A call of unknown size counts as well.
        let bytes = bytes.max(1);
        self.was_used.store(true, Ordering::Relaxed);
        let earlier_load_bytes = self.load_bytes.fetch_add(bytes, Ordering::Relaxed);
        let is_busy = earlier_load_bytes >= BUSY_BYTES;
        ConnectionLease { pooled: Arc::clone(self), bytes, is_busy }
    }
}

impl ConnectionLease {
    /// The connection's transport and address.
    pub fn endpoint(&self) -> &TransportEndpoint {
        &self.pooled.endpoint
    }
}

impl TransportEndpoint {
    /// The transport without its address.
    pub fn kind(&self) -> TransportKind {
        match self {
            Self::Shm => TransportKind::Shm,
            Self::Rdma(_) => TransportKind::Rdma,
            Self::Tcp => TransportKind::Tcp,
        }
    }
}

impl Deref for ConnectionLease {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        &self.pooled.connection
    }
}

impl Drop for ConnectionLease {
    fn drop(&mut self) {
        self.pooled.load_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
