//! gRPC connections (tonic) over the simulated network.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::Stream;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::transport::server::Connected;
use tonic::transport::{Channel, Endpoint, Uri};
use turmoil::net::{TcpListener, TcpStream};

use super::world;

/// The port of every node until its address changes.
pub(crate) const FIRST_PORT: u16 = 7_000;
/// Stands for the current port of a node, as a host name stands for its current address.
pub(crate) const CURRENT_PORT: u16 = 0;
/// Timeout of connecting. The simulated network does not retransmit lost packets.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns a channel over the simulated network that connects on first use. If `endpoint` has no port or [`CURRENT_PORT`],
/// each connection goes to the port on which the node listens at that time.
pub(crate) fn connect(endpoint: &Endpoint) -> Channel {
    endpoint.connect_with_connector_lazy(tower::service_fn(open_connection))
}

/// Opens a simulated TCP connection to `uri` within [`CONNECT_TIMEOUT`]. A missing port or [`CURRENT_PORT`] stands for the
/// port on which the node listens now.
async fn open_connection(uri: Uri) -> io::Result<TokioIo<TcpStream>> {
    let host = uri.host().ok_or(io::ErrorKind::InvalidInput)?;
    let port = match uri.port_u16() {
        None | Some(CURRENT_PORT) => current_port(host).ok_or(io::ErrorKind::InvalidInput)?,
        Some(port) => port,
    };
    match tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect((host, port))).await {
        Ok(connected) => connected.map(TokioIo::new),
        Err(_) => Err(io::ErrorKind::TimedOut.into()),
    }
}

/// Returns the port on which a machine listens now, or `None` if no machine has this host name.
fn current_port(host: &str) -> Option<u16> {
    let machine = world().machines.iter().find(|machine| machine.name == host)?;
    Some(machine.port())
}

/// Accepts connections on the calling host until the stream is dropped.
///
/// The connections break when `close` is cancelled. Asking the client to close them would not be enough, because the
/// network does not retransmit a lost request.
pub(crate) async fn listen(
    port: u16,
    close: CancellationToken,
) -> io::Result<impl Stream<Item = io::Result<AcceptedStream>>> {
    let listener = TcpListener::bind(("0.0.0.0", port)).await?;
    Ok(futures::stream::unfold((listener, close), async |(listener, close)| {
        let accepted = listener.accept().await;
        let closed = Box::pin(close.clone().cancelled_owned());
        let connection = accepted.map(|(stream, _)| AcceptedStream { stream, closed });
        Some((connection, (listener, close)))
    }))
}

/// An accepted connection.
#[derive(Debug)]
pub(crate) struct AcceptedStream {
    stream: TcpStream,
    closed: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl Connected for AcceptedStream {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

impl AsyncRead for AcceptedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.closed.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for AcceptedStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
