//! In-memory connections, with a fixed latency and byte counts. Bandwidth, TLS and the kernel are not simulated.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tonic::transport::server::Connected;

use crate::scheduler::{current_node, now, post};

/// Time of a message from one node to another.
pub(crate) const LATENCY: Duration = Duration::from_micros(100);
/// Time of the three messages with which TCP opens a connection.
pub(crate) const HANDSHAKE: Duration = LATENCY.saturating_mul(3);

/// One end of a connection. The flow control of HTTP/2 bounds its queues. An empty message closes it.
pub(crate) struct Connection {
    peer: usize,
    sent_bytes: &'static AtomicU64,
    to_peer: UnboundedSender<Bytes>,
    received: UnboundedReceiver<Bytes>,
    /// The unread part of a message; `None` after the peer has closed the connection.
    unread: Option<Bytes>,
    /// Arrival of the last message at the peer. Later messages do not overtake it.
    last_arrival: Duration,
}

/// The node at one end of a connection, and the counter of its sent bytes.
#[derive(Clone, Copy)]
pub(crate) struct ConnectionEnd {
    pub(crate) node: usize,
    pub(crate) sent_bytes: &'static AtomicU64,
}

impl Connection {
    /// Returns the client's and the server's side of a new connection.
    pub(crate) fn pair(client: ConnectionEnd, server: ConnectionEnd) -> [Self; 2] {
        let (to_server, from_client) = unbounded_channel();
        let (to_client, from_server) = unbounded_channel();
        [Self::new(client, server, to_server, from_server), Self::new(server, client, to_client, from_client)]
    }

    fn new(
        local: ConnectionEnd,
        peer: ConnectionEnd,
        to_peer: UnboundedSender<Bytes>,
        received: UnboundedReceiver<Bytes>,
    ) -> Self {
        Self {
            peer: peer.node,
            sent_bytes: local.sent_bytes,
            to_peer,
            received,
            unread: Some(Bytes::new()),
            last_arrival: now() + HANDSHAKE,
        }
    }

    /// Counts `bytes` as sent, and schedules their arrival at the peer after [`LATENCY`] and after all earlier messages. An
    /// empty message closes the connection.
    fn send(&mut self, bytes: Bytes) {
        // A node that loses power drops its connections outside a step, and sends nothing.
        if current_node().is_none() {
            return;
        }
        self.sent_bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        self.last_arrival = self.last_arrival.max(now() + LATENCY);
        let to_peer = self.to_peer.clone();
        post(self.peer, self.last_arrival, move || {
            // The peer may have dropped its side.
            let _closed = to_peer.send(bytes);
        });
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.send(Bytes::new());
    }
}

impl Connected for Connection {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.unread.as_ref().is_some_and(Bytes::is_empty) {
            // The connection to a peer without power stays silent.
            let Some(bytes) = ready!(self.received.poll_recv(cx)) else { return Poll::Pending };
            let is_closed = bytes.is_empty();
            self.unread = if is_closed { None } else { Some(bytes) };
        }

        // After the close, reading no bytes reports the end of the stream.
        if let Some(unread) = &mut self.unread {
            let len = unread.len().min(buffer.remaining());
            buffer.put_slice(&unread.split_to(len));
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        // An empty message would close the connection.
        if !bytes.is_empty() {
            self.send(Bytes::copy_from_slice(bytes));
        }
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.send(Bytes::new());
        Poll::Ready(Ok(()))
    }
}
