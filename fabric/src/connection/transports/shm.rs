//! Connections within a host: frames over a Unix socket, and blocks in [shared memory](crate::shm).

use std::io::{self, IoSlice, IoSliceMut};
use std::net::Shutdown;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use socket2::SockRef;
use tokio::net::{UnixListener, UnixStream};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::connection::client::{PendingMemory, RawConnection};
use crate::connection::server::{AcceptedStream, Acceptor, TransportFacilities, serve};
use crate::connection::{
    AcceptGuard, ConnectError, Connection, ConnectionOptions, ConnectionOwner, ConnectionTimeouts, ReadHalf,
    WriteHalf,
};
use crate::service::BlockService;
use crate::shm::{ShmOffer, ShmQuotas, ShmRequest, handshake};
use crate::topology::{Locality, NumaNode};

/// Serves blocks to processes on this host until `shutdown` is cancelled, then ends like [`crate::serve_tcp`].
///
/// If the service has no [`crate::Arena`] to share, connections of the default namespace end in the handshake.
///
/// *Cancel safety*: dropping the future ends all connections at once.
pub async fn serve_shm<S: BlockService>(
    listener: UnixListener,
    service: Arc<S>,
    shutdown: CancellationToken,
    timeouts: ConnectionTimeouts,
) {
    let arena_bytes = service.arena().map_or(0, |arena| arena.len);
    let quotas = ShmQuotas::new(arena_bytes);
    let acceptor = ShmAcceptor { listener, guard: AcceptGuard::new("shared memory"), quotas };
    serve(acceptor, service, shutdown, timeouts).await;
}

struct ShmAcceptor {
    listener: UnixListener,
    guard: AcceptGuard,
    quotas: ShmQuotas,
}

impl<S: BlockService> Acceptor<S> for ShmAcceptor {
    type Stream = UnixStream;
    type ReadHalf = UnixReadHalf;
    type WriteHalf = UnixWriteHalf;

    fn owner(_: &UnixStream) -> ConnectionOwner {
        ConnectionOwner::Host
    }

    async fn accept(&self) -> io::Result<UnixStream> {
        loop {
            let accepted = self.listener.accept().await;
            if let Some((stream, _)) = self.guard.admit(accepted).await {
                return Ok(stream);
            }
        }
    }

    async fn open(
        &self,
        mut stream: UnixStream,
        service: &S,
    ) -> io::Result<AcceptedStream<UnixReadHalf, UnixWriteHalf>> {
        let numa_node = handshake::receive_preface(&mut stream).await?;
        let runtime = numa_node.and_then(|number| service.runtime_on(number));
        // A socket is registered with the runtime in which it is created. It is created again here, so that the runtime
        // that serves the connection also waits for its socket.
        let stream = {
            let _runtime = runtime.as_ref().map(Handle::enter);
            Arc::new(UnixStream::from_std(stream.into_std()?)?)
        };

        let (input, output) = split(&stream);
        let shm = Some(ShmOffer::new(stream, self.quotas.clone()));
        let facilities = TransportFacilities { shm, rdma: None, runtime };
        Ok(AcceptedStream { input, output, address: None, facilities })
    }
}

impl Connection {
    /// Connects to the node that listens on the Unix socket `socket`, and performs the handshake.
    ///
    /// # Errors
    /// [`ConnectError`]; its kind states whether to retry, re-route or stop.
    ///
    /// *Cancel safety*: dropping the future closes the connection.
    pub async fn shm(
        socket: &Path,
        options: ConnectionOptions,
        deadline: Instant,
    ) -> Result<Self, ConnectError> {
        let connecting = async {
            let stream = Arc::new(UnixStream::connect(socket).await?);
            let (input, output) = split(&stream);
            let memory = PendingMemory::Shm(ShmRequest::new(Arc::clone(&stream)));

            // The node is to serve this connection on the NUMA node of the client's GPU, or else on that of this thread.
            let gpu_numa_node = options.memory.gpu_locality().and_then(Locality::numa_node_number);
            handshake::send_preface(&stream, gpu_numa_node.or_else(NumaNode::current_number)).await?;
            Ok(RawConnection { input, output, address: None, memory, tasks: TaskTracker::new() })
        };
        Self::open(connecting, &options, deadline).await
    }
}

/// The half that is read. The halves of tokio would not do, because the exchange of descriptors needs the socket too.
struct UnixReadHalf(Arc<UnixStream>);

/// The half that is written. Dropping it ends the stream.
struct UnixWriteHalf(Arc<UnixStream>);

fn split(stream: &Arc<UnixStream>) -> (UnixReadHalf, UnixWriteHalf) {
    (UnixReadHalf(Arc::clone(stream)), UnixWriteHalf(Arc::clone(stream)))
}

impl ReadHalf for UnixReadHalf {
    fn try_read_vectored(&self, buffers: &mut [IoSliceMut<'_>]) -> io::Result<usize> {
        self.0.try_read_vectored(buffers)
    }

    async fn readable(&self) -> io::Result<()> {
        self.0.readable().await
    }
}

impl WriteHalf for UnixWriteHalf {
    fn try_write_vectored(&self, bytes: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.try_write_vectored(bytes)
    }

    async fn writable(&self) -> io::Result<()> {
        self.0.writable().await
    }
}

impl Drop for UnixWriteHalf {
    fn drop(&mut self) {
        // The call fails only if the connection has ended already.
        let _has_ended = SockRef::from(&*self.0).shutdown(Shutdown::Write);
    }
}
