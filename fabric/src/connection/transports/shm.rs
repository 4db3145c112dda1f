//! Connections within a host: frames over a Unix socket, and blocks in [shared memory](crate::shm).

use std::borrow::Borrow;
use std::io::{self, IoSlice, IoSliceMut};
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use socket2::SockRef;
use tokio::net::{UnixListener, UnixStream};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::connection::client::{PendingMemory, RawConnection};
use crate::connection::server::{AcceptedStream, Acceptor, TransportFacilities, serve};
use crate::connection::{
    AcceptGuard, ConnectError, Connection, ConnectionOptions, ConnectionOwner, ConnectionTimeouts, ReadHalf,
    WriteHalf,
};
use crate::service::BlockService;
use crate::shm::{ClientListener, ClientSocket, ShmOffer, ShmQuotas, ShmRequest, handshake};
use crate::topology::{Locality, NumaNode};

/// Serves blocks to processes on this host until `shutdown` is cancelled, then shuts down like [`crate::serve_tcp`].
///
/// If the service has no [`crate::Arena`] to share, connections without TLS close during the handshake.
///
/// *Cancel safety*: dropping the future closes all connections immediately.
pub async fn serve_shm<S: BlockService>(
    listener: UnixListener,
    service: Arc<S>,
    shutdown: CancellationToken,
    timeouts: ConnectionTimeouts,
) {
    let listener = match ClientListener::new(listener) {
        Ok(listener) => listener,
        Err(error) => {
            tracing::error!(%error, "fabric: a thread cannot be started, so clients on this host use the network");
            return shutdown.cancelled().await;
        }
    };
    let acceptor =
        ShmAcceptor { listener, guard: AcceptGuard::new("shared memory"), quotas: ShmQuotas::default() };
    serve(acceptor, service, shutdown, timeouts).await;
}

struct ShmAcceptor {
    listener: ClientListener,
    guard: AcceptGuard,
    quotas: ShmQuotas,
}

impl<S: BlockService> Acceptor<S> for ShmAcceptor {
    type Stream = ClientSocket;
    type ReadHalf = Arc<ClientSocket>;
    type WriteHalf = UnixWriteHalf<ClientSocket>;

    fn owner(_: &ClientSocket) -> ConnectionOwner {
        ConnectionOwner::Host
    }

    async fn accept(&self) -> io::Result<ClientSocket> {
        loop {
            let accepted = self.listener.accept().await.map(|socket| (socket, ()));
            if let Some((socket, ())) = self.guard.admit(accepted).await {
                return Ok(socket);
            }
        }
    }

    async fn open(
        &self,
        mut socket: ClientSocket,
        service: &S,
    ) -> io::Result<AcceptedStream<Self::ReadHalf, Self::WriteHalf>> {
        let numa_node = handshake::receive_preface(&socket).await?;
        let runtime = numa_node.and_then(|number| service.runtime_on(number));
        // The runtime that serves the connection also waits for its socket.
        if let Some(runtime) = &runtime {
            let _entered = runtime.enter();
            socket = socket.move_to_current_runtime()?;
        }

        let stream = Arc::new(socket);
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

            // The node should serve this connection on the NUMA node of the client's GPU, or else on this thread's NUMA node.
            let gpu_numa_node = options.memory.gpu_locality().and_then(Locality::numa_node_number);
            handshake::send_preface(&stream, gpu_numa_node.or_else(NumaNode::current_number)).await?;
            Ok(RawConnection { input, output, address: None, memory, tasks: TaskTracker::new() })
        };
        Self::open(connecting, &options, deadline).await
    }
}

/// Splits a socket into two halves. tokio's halves are unsuitable, because the descriptor exchange also needs the socket.
fn split<T: AsFd>(socket: &Arc<T>) -> (Arc<T>, UnixWriteHalf<T>) {
    (Arc::clone(socket), UnixWriteHalf(Arc::clone(socket)))
}

impl ReadHalf for Arc<UnixStream> {
    fn try_read_vectored(&self, buffers: &mut [IoSliceMut<'_>]) -> io::Result<usize> {
        UnixStream::try_read_vectored(self, buffers)
    }

    async fn readable(&self) -> io::Result<()> {
        UnixStream::readable(self).await
    }
}

impl ReadHalf for Arc<ClientSocket> {
    fn try_read_vectored(&self, buffers: &mut [IoSliceMut<'_>]) -> io::Result<usize> {
        match buffers.iter_mut().find(|buffer| !buffer.is_empty()) {
            Some(buffer) => ClientSocket::try_read(self, buffer),
            None => Ok(0),
        }
    }

    async fn readable(&self) -> io::Result<()> {
        UnixStream::readable(self).await
    }
}

/// The write half. Dropping it closes the stream.
struct UnixWriteHalf<T: AsFd>(Arc<T>);

impl<T: AsFd + Borrow<UnixStream> + Send + Sync + 'static> WriteHalf for UnixWriteHalf<T> {
    fn try_write_vectored(&self, bytes: &[IoSlice<'_>]) -> io::Result<usize> {
        T::borrow(&self.0).try_write_vectored(bytes)
    }

    async fn writable(&self) -> io::Result<()> {
        T::borrow(&self.0).writable().await
    }
}

impl<T: AsFd> Drop for UnixWriteHalf<T> {
    fn drop(&mut self) {
        // The call fails only if the connection is already closed.
        let _has_ended = SockRef::from(&*self.0).shutdown(Shutdown::Write);
    }
}
