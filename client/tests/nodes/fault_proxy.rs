//! A TCP proxy between client and node that counts connections, closes them, and drops or delays their
//! traffic.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::support::in_time;

/// Forwards connections to a node.
pub(crate) struct FaultProxy {
    pub(crate) address: String,
    connections: Arc<Mutex<Vec<ProxiedConnection>>>,
    counts: watch::Receiver<Counts>,
    drops_new_traffic: Arc<AtomicBool>,
    byte_ns: Arc<AtomicU64>,
}

/// One connection.
#[derive(Clone, Default)]
struct ProxiedConnection {
    cut: CancellationToken,
    drops_traffic: CancellationToken,
    /// Delay for each byte from the node.
    byte_ns: Arc<AtomicU64>,
    /// Bytes received from the node.
    bytes_from_node: Arc<AtomicUsize>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counts {
    /// Connections accepted since the start.
    pub(crate) made: usize,
    /// Open connections.
    pub(crate) open: usize,
}

impl FaultProxy {
    pub(crate) async fn start(node: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let address = listener.local_addr().expect("the listener is bound").to_string();
        let (changes, counts) = watch::channel(Counts::default());
        let proxy = Self {
            address,
            connections: Arc::default(),
            counts,
            drops_new_traffic: Arc::default(),
            byte_ns: Arc::default(),
        };
        let (connections, drops_new_traffic, node) =
            (proxy.connections.clone(), proxy.drops_new_traffic.clone(), node.to_owned());
        let byte_ns = proxy.byte_ns.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let Ok(node) = TcpStream::connect(&node).await else { return };
                let connection =
                    ProxiedConnection { byte_ns: byte_ns.clone(), ..ProxiedConnection::default() };
                if drops_new_traffic.load(Ordering::SeqCst) {
                    connection.drops_traffic.cancel();
                }
                connections.lock().push(connection.clone());
                changes.send_modify(|counts| (counts.made, counts.open) = (counts.made + 1, counts.open + 1));
                let changes = changes.clone();
                tokio::spawn(async move {
                    forward_connection(client, node, connection).await;
                    changes.send_modify(|counts| counts.open -= 1);
                });
            }
        });
        proxy
    }

    pub(crate) fn counts(&self) -> Counts {
        *self.counts.borrow()
    }

    pub(crate) async fn wait_for_counts(&self, is_reached: impl FnMut(&Counts) -> bool) {
        let mut counts = self.counts.clone();
        in_time(counts.wait_for(is_reached)).await.expect("the proxy outlives the test");
    }

    /// Bytes from the node on the connection that was accepted after `position` others.
    pub(crate) fn bytes_from_node(&self, position: usize) -> usize {
        self.connection(position).map_or(0, |connection| connection.bytes_from_node.load(Ordering::SeqCst))
    }

    pub(crate) fn cut(&self, position: usize) {
        self.connection(position).expect("there is such a connection").cut.cancel();
    }

    /// Drops all further traffic without closing the connection.
    pub(crate) fn drop_traffic(&self, position: usize) {
        self.connection(position).expect("there is such a connection").drops_traffic.cancel();
    }

    /// Drops all traffic of future connections.
    pub(crate) fn drop_new_traffic(&self) {
        self.drops_new_traffic.store(true, Ordering::SeqCst);
    }

    /// Sets the delay for each byte from the node.
    pub(crate) fn set_byte_delay(&self, byte: Duration) {
        self.byte_ns.store(byte.as_nanos() as u64, Ordering::SeqCst);
    }

    fn connection(&self, position: usize) -> Option<ProxiedConnection> {
        self.connections.lock().get(position).cloned()
    }
}

async fn forward_connection(client: TcpStream, node: TcpStream, connection: ProxiedConnection) {
    for socket in [&client, &node] {
        socket.set_nodelay(true).expect("it is a TCP socket");
    }
    let ((from_client, to_client), (from_node, to_node)) = (client.into_split(), node.into_split());
    let (bytes_from_client, no_delay) = (AtomicUsize::new(0), AtomicU64::new(0));
    // These futures own the sockets, so the sockets stay open while traffic is dropped.
    let mut up = pin!(forward(from_client, to_node, &bytes_from_client, &no_delay));
    let mut down = pin!(forward(from_node, to_client, &connection.bytes_from_node, &connection.byte_ns));
    tokio::select! {
        biased;
        () = connection.cut.cancelled() => {}
        () = connection.drops_traffic.cancelled() => connection.cut.cancelled().await,
        // When one end closes, the other is closed too.
        () = &mut up => {}
        () = &mut down => {}
    }
}

async fn forward(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    forwarded_bytes: &AtomicUsize,
    byte_ns: &AtomicU64,
) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(len @ 1..) = from.read(&mut buffer).await {
        let time = Duration::from_nanos(byte_ns.load(Ordering::SeqCst) * len as u64);
        if !time.is_zero() {
            tokio::time::sleep(time).await;
        }
        if to.write_all(&buffer[..len]).await.is_err() {
            return;
        }
        forwarded_bytes.fetch_add(len, Ordering::SeqCst);
    }
}
