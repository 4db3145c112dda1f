//! Connections within a host: frames over a Unix socket, and blocks in [shared memory](crate::shm).

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{UnixListener, UnixStream};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::connection::client::RawConnection;
use crate::connection::server::{AcceptedStream, Acceptor, serve};
use crate::connection::{
    AcceptGuard, ConnectError, Connection, ConnectionOptions, ConnectionOwner, ConnectionTimeouts,
};
use crate::service::{BlockService, Caller};
use crate::shm::{ByteQuota, ShmClient, ShmServer, check_sealed, handshake};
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
    serve(
        ShmAcceptor {
            listener,
            guard: AcceptGuard::new("shared memory"),
            lease_quota: Arc::default(),
            mapping_quota: Arc::default(),
        },
        service,
        shutdown,
        timeouts,
    )
    .await;
}

struct ShmAcceptor {
    listener: UnixListener,
    guard: AcceptGuard,
    lease_quota: Arc<ByteQuota>,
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
            if let Some((stream, _)) = self.guard.admit(self.listener.accept().await).await {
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
        check_sealed(arena.memfd)?;
        handshake::send(&stream, arena.memfd, None).await?;
        let (client_memory, numa_node) = handshake::receive(&stream).await?;
        let runtime = numa_node.and_then(|number| service.runtime_on(number));
        // The runtime that serves the connection also waits for its socket.
        let stream = {
            let _runtime = runtime.as_ref().map(Handle::enter);
            UnixStream::from_std(stream.into_std()?)?
        };
        let shm = ShmServer::new(client_memory, &arena, Arc::clone(&self.lease_quota), &self.mapping_quota)?;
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
            let near_gpu = options.memory.gpu_locality().and_then(Locality::numa_node_number);
            handshake::send(
                &stream,
                options.memory.staging()?.memfd(),
                near_gpu.or_else(NumaNode::current_number),
            )
            .await?;
            let shm = ShmClient::new(options.memory.map_arena(&handshake::receive(&stream).await?.0)?);
            let (input, output) = stream.into_split();
            let tasks = TaskTracker::new();
            Ok(RawConnection {
                input,
                output,
                shm: Some(shm),
                exposed_memory: None,
                locality: Locality::default(),
                tasks,
            })
        };
        Self::open(connecting, &options, deadline).await
    }
}
