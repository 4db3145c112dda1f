//! Connections over RDMA: frames over a reliable connection between the devices of two hosts.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::IpAddr;
use std::os::unix::net::UnixDatagram;
use std::sync::Arc;
use std::time::Instant;

use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::connection::client::RawConnection;
use crate::connection::server::{AcceptedStream, Acceptor, serve};
use crate::connection::{
    AcceptGuard, ConnectError, Connection, ConnectionOptions, ConnectionOwner, ConnectionTimeouts, ReadHalf,
    WriteHalf,
};
use crate::drivers::verbs::{Access, CmId, ProtectionDomain, VerbsError};
use crate::rdma::{
    ConnectionRequest, ExposedMemory, RdmaChannel, RdmaConnectError, RdmaDevices, RdmaListener,
    RdmaTransfers, connect, resolve,
};
use crate::service::{BlockService, Caller};
use crate::shm::Arena;
use crate::topology::Locality;

/// Serves blocks on `listener` until `shutdown` is cancelled, then ends like [`crate::serve_tcp`].
///
/// *Cancel safety*: dropping the future ends all connections. Their devices may take a moment to finish.
pub async fn serve_rdma<S: BlockService>(
    listener: RdmaListener,
    service: Arc<S>,
    shutdown: CancellationToken,
    timeouts: ConnectionTimeouts,
) {
    let channels = TaskTracker::new();
    let acceptor = RdmaAcceptor { listener, guard: AcceptGuard::new("RDMA"), channels: channels.clone() };
    serve(acceptor, service, shutdown, timeouts).await;
    channels.close();
    channels.wait().await;
}

struct RdmaAcceptor {
    listener: RdmaListener,
    guard: AcceptGuard,
    channels: TaskTracker,
}

impl RdmaAcceptor {
    /// Returns the protection domain for the device of `id`. The service's arena is registered in it.
    fn domain(
        &self,
        id: &Arc<CmId>,
        service: &impl BlockService,
    ) -> Result<Arc<ProtectionDomain>, VerbsError> {
        self.listener.domain(id, |domain| {
            if let Some(Arena { address, len, .. }) = service.arena() {
                domain.set_arena(address..address + len, Access::Write);
            }
        })
    }
}

impl<S: BlockService> Acceptor<S> for RdmaAcceptor {
    type Stream = ConnectionRequest;
    type ReadHalf = RdmaReadHalf;
    type WriteHalf = RdmaWriteHalf;

    fn owner(request: &ConnectionRequest) -> ConnectionOwner {
        request.peer_identity().map_or(ConnectionOwner::Host, ConnectionOwner::Address)
    }

    async fn accept(&self) -> io::Result<ConnectionRequest> {
        loop {
            let request = self.listener.next().await?;
            // A request has no descriptor yet, but its channel needs some. A new one shows how many are left.
            let descriptor = UnixDatagram::unbound().map(|descriptor| (descriptor, request));
            if let Some((_, request)) = self.guard.admit(descriptor).await {
                return Ok(request);
            }
        }
    }

    async fn open(
        &self,
        request: ConnectionRequest,
        service: &S,
    ) -> io::Result<AcceptedStream<RdmaReadHalf, RdmaWriteHalf, S::Lease>> {
        let peer = request.peer_address().ok_or(io::ErrorKind::AddrNotAvailable)?;
        let accepted = request.accept(service.peer_info().cluster_id, |id| self.domain(id, service));
        let channel = accepted.await.map_err(io::Error::other)?;
        let (input, output) = split(&channel);
        let rdma = Some(RdmaTransfers::new(&channel));
        // Threads near the device take the slots of its puts from the memory near it.
        let numa_node = Locality::of_rdma_device(&channel.pair().domain().device_name()).numa_node_number();
        let runtime = numa_node.and_then(|number| service.runtime_on(number));
        self.channels.spawn_on(channel.run(), &runtime.clone().unwrap_or_else(Handle::current));
        Ok(AcceptedStream {
            input,
            output,
            caller: Ok(Caller::Remote(peer)),
            certificate: None,
            shm: None,
            rdma,
            runtime,
        })
    }
}

impl Connection {
    /// Connects to `addr` (`host:port`) by RDMA and performs the handshake. `from` is the IP address or the GID of the
    /// device to use; `None` selects the best device for this address.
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
        let connecting = async {
            let address = tokio::net::lookup_host(addr).await?.next();
            let address = address.ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))?;
            let gpus = options.memory.gpu_localities();
            let best_source =
                || RdmaDevices::Auto.routes(&address.to_string(), &gpus, 0).ordered.first()?.from;
            let source = from.or_else(best_source).map(|ip| (ip, 0).into());
            let id = resolve(address, source, options.rdma_class).await?;
            let (memory, local) = (options.memory.clone(), id.local_address().unwrap_or(address));
            let device = tokio::task::spawn_blocking(move || memory.device_at(local)).await;
            let device = device.map_err(io::Error::other)?.map_err(ConnectError::NoRdma)?;
            let channel = connect(id, device.domain(), options.cluster.unwrap_or_default()).await?;
            let (input, output) = split(&channel);
            let exposed_memory = Some(ExposedMemory::new(&channel, device));
            let locality = Locality::of_rdma_device(&channel.pair().domain().device_name());
            let tasks = TaskTracker::new();
            let memory = options.memory.clone();
            tasks.spawn(async move {
                channel.run().await;
                memory.release_removed_devices();
            });
            Ok(RawConnection { input, output, shm: None, exposed_memory, locality, tasks })
        };
        Self::open(connecting, &options, deadline).await
    }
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

/// The half that is written. Dropping it ends the stream.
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
