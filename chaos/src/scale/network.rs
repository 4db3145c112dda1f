//! Connections in memory, with a fixed latency and byte counts. Bandwidth, TLS and the kernel are not simulated.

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

impl Connection {
    /// Returns the ends of the client and of the server. Each is given by its node and the counter of its sent bytes.
    pub(crate) fn pair(
        client: (usize, &'static AtomicU64),
        server: (usize, &'static AtomicU64),
    ) -> [Self; 2] {
        let ((to_server, from_client), (to_client, from_server)) = (unbounded_channel(), unbounded_channel());
        let end = |peer, sent_bytes, to_peer, received| Self {
            peer,
            sent_bytes,
            to_peer,
            received,
            unread: Some(Bytes::new()),
            last_arrival: now() + HANDSHAKE,
        };
        [end(server.0, client.1, to_server, from_server), end(client.0, server.1, to_client, from_client)]
    }

    fn send(&mut self, bytes: Bytes) {
        // A node that loses power drops its connections outside a step, and sends nothing.
        if current_node().is_none() {
            return;
        }
        self.sent_bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        self.last_arrival = self.last_arrival.max(now() + LATENCY);
        let to_peer = self.to_peer.clone();
        post(self.peer, self.last_arrival, move || drop(to_peer.send(bytes)));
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
            self.unread = Some(bytes).filter(|bytes| !bytes.is_empty());
        }
        if let Some(unread) = &mut self.unread {
            buffer.put_slice(&unread.split_to(unread.len().min(buffer.remaining())));
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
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
