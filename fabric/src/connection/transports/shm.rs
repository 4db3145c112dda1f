//! Connections within a host: frames over a Unix socket, and blocks in [shared memory](crate::shm).

use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use tokio::io::Interest;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{UnixListener, UnixStream};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::TransferMemory;
use crate::connection::client::RawConnection;
use crate::connection::server::{AcceptedStream, Acceptor, serve};
use crate::connection::{
    AcceptGuard, ConnectError, Connection, ConnectionOptions, ConnectionOwner, ConnectionTimeouts,
};
use crate::service::{BlockService, Caller};
use crate::shm::{ByteQuota, ForkLock, Mapping, ShmClient, ShmServer, check_sealed, handshake};
use crate::topology::{Locality, NumaNode};

/// Serves blocks to processes on this host until `shutdown` is cancelled, then ends like [`crate::serve_tcp`].
///
/// If the service has no [`crate::Arena`] to share, every connection is closed before the handshake.
///
/// *Cancel safety*: dropping the future ends all connections at once.
pub async fn serve_shm<S: BlockService>(
    listener: UnixListener,
    service: Arc<S>,
    shutdown: CancellationToken,
    timeouts: ConnectionTimeouts,
) {
    let acceptor = ShmAcceptor {
        listener,
        guard: AcceptGuard::new("shared memory"),
        lease_quota: Arc::default(),
        mapping_quota: Arc::default(),
    };
    serve(acceptor, service, shutdown, timeouts).await;
}

struct ShmAcceptor {
    listener: UnixListener,
    guard: AcceptGuard,
    /// Bytes of the arena that all clients have leased.
    lease_quota: Arc<ByteQuota>,
    /// Bytes of the clients' staging memory that the node reads through mappings.
    mapping_quota: Arc<ByteQuota>,
}

impl<S: BlockService> Acceptor<S> for ShmAcceptor {
    type Stream = UnixStream;
    type ReadHalf = OwnedReadHalf;
    type WriteHalf = OwnedWriteHalf;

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
        stream: UnixStream,
        service: &S,
    ) -> io::Result<AcceptedStream<Self::ReadHalf, Self::WriteHalf, S::Lease>> {
        let arena = service.arena().ok_or(io::ErrorKind::Unsupported)?;
        // Each end sends the descriptor of its memory. The arena must be sealed, so that the client cannot shrink it.
        check_sealed(arena.memfd)?;
        handshake::send(&stream, arena.memfd, None).await?;
        let client = handshake::receive(&stream).await?;

        let runtime = client.numa_node.and_then(|number| service.runtime_on(number));
        // A socket is registered with the runtime in which it is created. It is created again here, so that the runtime
        // that serves the connection also waits for its socket.
        let stream = {
            let _runtime = runtime.as_ref().map(Handle::enter);
            UnixStream::from_std(stream.into_std()?)?
        };

        let shm = ShmServer::new(client.memory, &arena, Arc::clone(&self.lease_quota), &self.mapping_quota)?;
        let (input, output) = stream.into_split();
        Ok(AcceptedStream {
            input,
            output,
            caller: Ok(Caller::SameHost),
            certificate: None,
            shm: Some(shm),
            rdma: None,
            runtime,
        })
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
            let stream = UnixStream::connect(socket).await?;
            // If the node answers after the deadline, its arena would wait for ever in a child's copy of the socket.
            let close_on_fork = ForkLock::acquire().close_on_fork(stream.as_fd());

            // The handshake names the NUMA node on which the node is to serve this connection: that of the client's GPU,
            // or else that of this thread.
            let gpu_numa_node = options.memory.gpu_locality().and_then(Locality::numa_node_number);
            let staging = options.memory.staging()?;
            let numa_node = gpu_numa_node.or_else(NumaNode::current_number);
            handshake::send(&stream, staging.memfd(), numa_node).await?;

            let arena =
                stream.async_io(Interest::READABLE, || try_map_arena(&stream, &options.memory)).await?;
            drop(close_on_fork);

            let (input, output) = stream.into_split();
            Ok(RawConnection {
                input,
                output,
                shm: Some(ShmClient::new(arena)),
                exposed_memory: None,
                locality: Locality::default(),
                tasks: TaskTracker::new(),
            })
        };
        Self::open(connecting, &options, deadline).await
    }
}

/// Receives the descriptor of a node's arena, maps the arena and closes the descriptor, while no thread can fork. Fails
/// with `WouldBlock` if the node's handshake has not arrived.
fn try_map_arena(stream: &UnixStream, memory: &TransferMemory) -> io::Result<Arc<Mapping>> {
    let _fork_lock = ForkLock::acquire();
    let node = handshake::try_receive(stream)?;
    memory.map_arena(&node.memory)
}
