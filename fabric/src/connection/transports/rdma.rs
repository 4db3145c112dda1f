//! Connections over RDMA: frames over a reliable connection between two hosts' devices.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::net::UnixDatagram;
use std::sync::Arc;
use std::time::Instant;

use hearth_proto::limits::CONNECTIONS_MAX;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::connection::client::{PendingMemory, RawConnection};
use crate::connection::server::{AcceptedStream, Acceptor, TransportFacilities, serve};
use crate::connection::{
    AcceptGuard, ConnectError, Connection, ConnectionOptions, ConnectionOwner, ConnectionTimeouts, ReadHalf,
    WriteHalf,
};
use crate::drivers::verbs::Access;
use crate::rdma::{
    CHANNEL_BYTES, ConnectionRequest, PeerAuthentication, RdmaChannel, RdmaConnectError, RdmaDevices,
    RdmaListener, RdmaTransfers, connect, rdma_message_bytes_max, resolve,
};
use crate::service::BlockService;
use crate::shm::Arena;
use crate::topology::Locality;

/// Serves blocks on `listener` until `shutdown` is cancelled, then shuts down like [`crate::serve_tcp`].
///
/// *Cancel safety*: dropping the future closes all connections. Their devices may take a moment to finish.
pub async fn serve_rdma<S: BlockService>(
    listener: RdmaListener,
    service: Arc<S>,
    shutdown: CancellationToken,
    timeouts: ConnectionTimeouts,
) {
    let channels = TaskTracker::new();
    let arena_bytes = service.arena().map_or(0, |arena| arena.len as u64);
    let channel_count_max = rdma_message_bytes_max(arena_bytes) as usize / CHANNEL_BYTES;
    let acceptor = RdmaAcceptor {
        listener,
        guard: AcceptGuard::new("RDMA"),
        channels: channels.clone(),
        channel_count_max,
        channel_permits: Arc::new(Semaphore::new(channel_count_max)),
    };
    serve(acceptor, service, shutdown, timeouts).await;
    // The tasks of the channels outlive their connections, until the devices have released all memory.
    channels.close();
    channels.wait().await;
}

struct RdmaAcceptor {
    listener: RdmaListener,
    guard: AcceptGuard,
    /// The tasks that run the channels of accepted connections.
    channels: TaskTracker,
    channel_count_max: usize,
    /// A channel holds a permit for as long as it has locked memory, also before its handshake and while it closes.
    channel_permits: Arc<Semaphore>,
}

impl<S: BlockService> Acceptor<S> for RdmaAcceptor {
    type Stream = ConnectionRequest;
    type ReadHalf = RdmaReadHalf;
    type WriteHalf = RdmaWriteHalf;

    fn owner(request: &ConnectionRequest) -> ConnectionOwner {
        match request.peer_identity() {
            Some(address) => ConnectionOwner::Address(address),
            None => ConnectionOwner::Host,
        }
    }

    fn connections_max(&self) -> usize {
        // The rest is for evicted connections, which need a moment to close, so that a new one need not wait.
        CONNECTIONS_MAX.min(self.channel_count_max - self.channel_count_max / 8)
    }

    async fn accept(&self) -> io::Result<ConnectionRequest> {
        loop {
            let request = self.listener.next().await?;
            // The guard decides by the number of a new file descriptor whether enough are left. A request has none yet,
            // although its channel will need some, so a temporary socket stands in for it.
            let probe = UnixDatagram::unbound();
            let accepted = probe.map(|descriptor| (descriptor, request));
            if let Some((_, request)) = self.guard.admit(accepted).await {
                return Ok(request);
            }
        }
    }

    async fn open(
        &self,
        request: ConnectionRequest,
        service: &S,
    ) -> io::Result<AcceptedStream<RdmaReadHalf, RdmaWriteHalf>> {
        let peer = request.peer_address().ok_or(io::ErrorKind::AddrNotAvailable)?;
        let permit = Arc::clone(&self.channel_permits).acquire_owned().await.map_err(io::Error::other)?;
        let listener = self.listener.clone();
        let arena = service.arena().map(|Arena { address, len, .. }| address..address + len);
        let accepting = request.accept(service.peer_info().cluster_id, move |id| {
            // The pieces of the arena are registered when transfers first use them, unless the listener has done that.
            listener.domain(id, |domain| {
                if let Some(arena) = arena {
                    domain.set_arena(arena, Access::Write);
                }
            })
        });
        let channel = accepting.await.map_err(io::Error::other)?;
        let (input, output) = split(&channel);
        let rdma = Some(RdmaTransfers::new(&channel));

        // The connection runs on threads in the device's NUMA node. A thread prefers memory on its local NUMA node, so the
        // slots that the device fills for puts are near the device.
        let numa_node = channel.locality().numa_node_number();
        let runtime = numa_node.and_then(|number| service.runtime_on(number));
        let channel_runtime = runtime.clone().unwrap_or_else(Handle::current);
        let running = async move {
            channel.run().await;
            drop(permit);
        };
        self.channels.spawn_on(running, &channel_runtime);

        let facilities = TransportFacilities { shm: None, rdma, runtime };
        Ok(AcceptedStream { input, output, address: Some(peer), facilities })
    }
}

impl Connection {
    /// Connects to `addr` (`host:port`) by RDMA and performs the handshake. `from` is the IP address or GID of the device to
    /// use; `None` selects the best device for this address.
    ///
    /// # Errors
    /// [`ConnectError`]; its kind states whether to retry, re-route or stop. After [`ConnectError::NoRdma`] the node
    /// may still be reached by TCP.
    ///
    /// *Cancel safety*: dropping the future closes the connection.
    pub async fn rdma(
        addr: &str,
        from: Option<IpAddr>,
        options: ConnectionOptions,
        deadline: Instant,
    ) -> Result<Self, ConnectError> {
        Self::open(open_channel(addr, from, &options), &options, deadline).await
    }
}

/// Connects a queue pair to the node at `addr`, registers the client's memory with its device, and starts the task that
/// runs the channel.
async fn open_channel(
    addr: &str,
    from: Option<IpAddr>,
    options: &ConnectionOptions,
) -> Result<RawConnection<RdmaReadHalf, RdmaWriteHalf>, ConnectError> {
    let Some(address) = tokio::net::lookup_host(addr).await?.next() else {
        return Err(io::Error::from(io::ErrorKind::NotFound).into());
    };
    let gpus = options.memory.gpu_localities();
    let source_ip = from.or_else(|| best_source(address, &gpus));
    let source = source_ip.map(|ip| SocketAddr::new(ip, 0));
    let id = resolve(address, source, options.rdma_class).await?;

    // The first registration of the memory with a device blocks the thread.
    let local_address = id.local_address().unwrap_or(address);
    let memory = options.memory.clone();
    let registered = tokio::task::spawn_blocking(move || memory.device_at(local_address)).await;
    let registered = registered.map_err(io::Error::other)?;
    let device = registered.map_err(ConnectError::NoRdma)?;

    let authentication =
        if options.tls.is_some() { PeerAuthentication::Tls } else { PeerAuthentication::None };
    let channel = connect(id, device.domain(), options.cluster.unwrap_or_default(), authentication).await?;
    let (input, output) = split(&channel);
    let pending = PendingMemory::Rdma { channel: Arc::clone(&channel), device };

    let tasks = TaskTracker::new();
    let memory = options.memory.clone();
    tasks.spawn(async move {
        channel.run().await;
        // The channel may have closed because its device was removed.
        tokio::task::spawn_blocking(move || memory.release_removed_devices());
    });
    Ok(RawConnection { input, output, address: Some(address), memory: pending, tasks })
}

/// Returns the address of the local RDMA device from which a client best reaches the node at `address`. `gpus` are the
/// client's GPU locations. Returns `None` to leave the choice to the system's routing table.
fn best_source(address: SocketAddr, gpus: &[Locality]) -> Option<IpAddr> {
    let routes = RdmaDevices::Auto.routes(&address.to_string(), gpus, 0);
    routes.ordered.first()?.from
}

impl From<RdmaConnectError> for ConnectError {
    fn from(error: RdmaConnectError) -> Self {
        match error {
            RdmaConnectError::Verbs(error) => Self::NoRdma(error),
            RdmaConnectError::Unreachable(error) => Self::Unreachable(error),
            RdmaConnectError::Refused(reason) => Self::Refused { reason, text: String::new() },
            RdmaConnectError::NotHearth(goodbye) => {
                Self::Refused { reason: goodbye.reason, text: goodbye.text().to_owned() }
            }
        }
    }
}

/// The half that is read.
pub(crate) struct RdmaReadHalf(Arc<RdmaChannel>);

/// The write half. Dropping it closes the stream.
pub(crate) struct RdmaWriteHalf(Arc<RdmaChannel>);

/// Returns the two halves of a new channel.
pub(crate) fn split(channel: &Arc<RdmaChannel>) -> (RdmaReadHalf, RdmaWriteHalf) {
    (RdmaReadHalf(Arc::clone(channel)), RdmaWriteHalf(Arc::clone(channel)))
}

impl ReadHalf for RdmaReadHalf {
    fn try_read_vectored(&self, buffers: &mut [IoSliceMut<'_>]) -> io::Result<usize> {
        self.0.try_read_vectored(buffers)
    }

    async fn readable(&self) -> io::Result<()> {
        self.0.readable().await
    }
}

impl WriteHalf for RdmaWriteHalf {
    fn try_write_vectored(&self, bytes: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.try_write_vectored(bytes)
    }

    async fn writable(&self) -> io::Result<()> {
        self.0.writable().await
    }
}

impl Drop for RdmaReadHalf {
    fn drop(&mut self) {
        self.0.end_half();
    }
}

impl Drop for RdmaWriteHalf {
    fn drop(&mut self) {
        self.0.end_output();
    }
}
