//! gRPC connections (tonic) over the simulated network.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::Stream;
use hearth_client::ClientConfig;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::transport::server::Connected;
use tonic::transport::{Channel, Endpoint, Uri};
use turmoil::net::{TcpListener, TcpStream};

use super::world;

/// The port of every node until its address changes.
pub(crate) const FIRST_PORT: u16 = 7_000;
/// Stands for the current port of a node, as a host name stands for its current address. Clients refuse port 0.
pub(crate) const CURRENT_PORT: u16 = 1;
/// Timeout of connecting. The simulated network does not retransmit lost packets.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Largest message that passes a link with a small MTU, in bytes.
const SMALL_MTU_BYTES: usize = 1_400;

/// A fault of a machine that affects only some of its calls with other machines. Clients are not affected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallFault {
    /// The connections that other machines have opened, or try to open, lose all messages.
    NoIncoming,
    /// The connections that the machine has opened, or tries to open, lose all messages.
    NoOutgoing,
    /// Other machines cannot open further connections.
    NoNewConnections,
    /// A connection stalls at its first large message.
    LargeMessagesLost,
}

impl CallFault {
    pub(crate) const ALL: [Self; 4] =
        [Self::NoIncoming, Self::NoOutgoing, Self::NoNewConnections, Self::LargeMessagesLost];
}

/// Returns the configuration of a simulated client, which does not look for nodes on the real host.
pub(crate) fn client_config(seeds: impl IntoIterator<Item = impl Into<String>>) -> ClientConfig {
    ClientConfig { socket_dir: None, ..ClientConfig::new(seeds) }
}

/// Returns a channel over the simulated network that connects on first use. If `endpoint` has no port or [`CURRENT_PORT`],
/// each connection goes to the port on which the node listens at that time.
pub(crate) fn connect(endpoint: &Endpoint) -> Channel {
    endpoint.connect_with_connector_lazy(tower::service_fn(open_connection))
}

/// Opens a simulated TCP connection to `uri` within [`CONNECT_TIMEOUT`]. A missing port or [`CURRENT_PORT`] stands for the
/// port on which the node listens now.
async fn open_connection(uri: Uri) -> io::Result<TokioIo<OpenedStream>> {
    let host = uri.host().ok_or(io::ErrorKind::InvalidInput)?;
    let port = match uri.port_u16() {
        None | Some(CURRENT_PORT) => current_port(host).ok_or(io::ErrorKind::InvalidInput)?,
        Some(port) => port,
    };
    let caller = world().current_machine().map(|machine| machine.index);
    let target = world().machines.iter().position(|machine| machine.name == host);
    let link = Link(caller.zip(target));
    let connect = async {
        if link.drops(0) || link.faults().1 == Some(CallFault::NoNewConnections) {
            std::future::pending::<()>().await;
        }
        TcpStream::connect((host, port)).await
    };
    match tokio::time::timeout(CONNECT_TIMEOUT, connect).await {
        Ok(connected) => Ok(TokioIo::new(OpenedStream { stream: connected?, link, is_stalled: false })),
        Err(_) => Err(io::ErrorKind::TimedOut.into()),
    }
}

/// The calling machine and the called one; `None` for the connection of a client.
#[derive(Clone, Copy, Debug)]
struct Link(Option<(usize, usize)>);

impl Link {
    /// The faults of the caller and of the target.
    fn faults(self) -> (Option<CallFault>, Option<CallFault>) {
        match self.0 {
            Some((caller, target)) if caller != target => {
                (world().call_fault(caller), world().call_fault(target))
            }
            _ => (None, None),
        }
    }

    /// Whether a message of this size is lost now.
    fn drops(self, size_bytes: usize) -> bool {
        let (of_caller, of_target) = self.faults();
        let has_small_mtu = [of_caller, of_target].contains(&Some(CallFault::LargeMessagesLost));
        of_caller == Some(CallFault::NoOutgoing)
            || of_target == Some(CallFault::NoIncoming)
            || (has_small_mtu && size_bytes > SMALL_MTU_BYTES)
    }
}

/// The caller's end of a connection, which applies the faults of its link. After a lost message it delivers nothing more,
/// until a keep-alive closes it.
#[derive(Debug)]
struct OpenedStream {
    stream: TcpStream,
    link: Link,
    is_stalled: bool,
}

impl AsyncRead for OpenedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.is_stalled {
            return Poll::Pending;
        }
        let filled_before = buffer.filled().len();
        let result = ready!(Pin::new(&mut self.stream).poll_read(cx, buffer));
        if self.link.drops(buffer.filled().len() - filled_before) {
            self.is_stalled = true;
            buffer.set_filled(filled_before);
            return Poll::Pending;
        }
        Poll::Ready(result)
    }
}

impl AsyncWrite for OpenedStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.is_stalled |= self.link.drops(bytes.len());
        if self.is_stalled {
            return Poll::Ready(Ok(bytes.len()));
        }
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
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
