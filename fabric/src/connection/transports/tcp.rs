//! TCP connections, for clients on other hosts and between nodes.
//!
//! The server writes payloads directly from their leases. The client copies them once, while it computes their checksum.
//! Headers share system calls with the payloads.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use crate::connection::client::{PendingMemory, RawConnection};
use crate::connection::server::{AcceptedStream, Acceptor, TransportFacilities, serve};
use crate::connection::{
    AcceptGuard, ConnectError, Connection, ConnectionOptions, ConnectionOwner, ConnectionTimeouts,
};
use crate::service::BlockService;
use tokio_util::task::TaskTracker;

/// Serves blocks on `listener` until `shutdown` is cancelled. Then it finishes the requests in flight, sends a goodbye to
/// each client, and returns when every connection has closed.
///
/// *Cancel safety*: dropping the future closes all connections immediately.
pub async fn serve_tcp<S: BlockService>(listener: TcpListener, service: Arc<S>, shutdown: CancellationToken) {
    serve_tcp_with_timeouts(listener, service, shutdown, ConnectionTimeouts::default()).await;
}

/// Serves blocks like [`serve_tcp`], with these timeouts in place of the defaults.
pub async fn serve_tcp_with_timeouts<S: BlockService>(
    listener: TcpListener,
    service: Arc<S>,
    shutdown: CancellationToken,
    timeouts: ConnectionTimeouts,
) {
    let acceptor = TcpAcceptor { listener, guard: AcceptGuard::new("blocks") };
    serve(acceptor, service, shutdown, timeouts).await;
}

struct TcpAcceptor {
    listener: TcpListener,
    guard: AcceptGuard,
}

impl<S: BlockService> Acceptor<S> for TcpAcceptor {
    type Stream = (TcpStream, SocketAddr);
    type ReadHalf = OwnedReadHalf;
    type WriteHalf = OwnedWriteHalf;

    fn owner((_, peer): &Self::Stream) -> ConnectionOwner {
        ConnectionOwner::Address(peer.ip())
    }

    async fn accept(&self) -> io::Result<Self::Stream> {
        loop {
            let accepted = self.listener.accept().await;
            if let Some((stream, peer)) = self.guard.admit(accepted).await {
                return Ok((stream, peer));
            }
        }
    }

    async fn open(
        &self,
        (stream, peer): Self::Stream,
        _: &S,
    ) -> io::Result<AcceptedStream<Self::ReadHalf, Self::WriteHalf>> {
        stream.set_nodelay(true)?;
        let (input, output) = stream.into_split();
        Ok(AcceptedStream { input, output, address: Some(peer), facilities: TransportFacilities::default() })
    }
}

impl Connection {
    /// Connects to `addr` (`host:port`) and performs the handshake.
    ///
    /// # Errors
    /// [`ConnectError`]; its kind states whether to retry, re-route or stop.
    ///
    /// *Cancel safety*: dropping the future closes the connection.
    pub async fn tcp(
        addr: &str,
        options: ConnectionOptions,
        deadline: Instant,
    ) -> Result<Self, ConnectError> {
        let connecting = async {
            let stream = TcpStream::connect(addr).await?;
            stream.set_nodelay(true)?;
            let address = stream.peer_addr().ok();
            let (input, output) = stream.into_split();
            Ok(RawConnection {
                input,
                output,
                address,
                memory: PendingMemory::None,
                tasks: TaskTracker::new(),
            })
        };
        Self::open(connecting, &options, deadline).await
    }
}
