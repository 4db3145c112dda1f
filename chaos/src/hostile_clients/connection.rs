//! The connections of an attacker, and the counts of what they have sent.

use std::io::IoSlice;
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use hearth_client::Tls;
use hearth_proto::ClusterId;
use hearth_proto::frame::{Body, Hello, VERSION, VERSION_MIN};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::MissedTickBehavior;
use tokio_rustls::TlsConnector;

/// Shortest time between two new connections of an attacker: 5,000 per second.
const CONNECT_INTERVAL: Duration = Duration::from_micros(200);

/// TLS handshakes of an attacker at a time. With more, they would time out instead of completing.
const HANDSHAKES_MAX: usize = 32;

/// Pause between two parts of a slow request. No timeout for stalls notices it.
const TRICKLE_INTERVAL: Duration = Duration::from_millis(50);

/// Requests that a flood sends in one write.
const FLOOD_BATCH_REQUESTS: usize = 16;

/// Bytes of one write. Longer messages are split, so that the sent part of a stalled message is counted.
const WRITE_BYTES_MAX: usize = 64 << 10;

/// What an attacker does on one connection. `None` means that the connection has failed.
pub(super) type AttackScript = fn(HostileConnection) -> BoxFuture<'static, Option<()>>;

/// A connection of any kind.
pub(super) trait ByteStream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> ByteStream for S {}

/// How to reach a listener.
#[derive(Clone)]
pub(super) enum ListenerAddress {
    /// A port on loopback, and the certificate for a TLS handshake.
    Tcp(u16, Option<Tls>),
    /// A port on loopback, and the settings for a TLS handshake without a certificate.
    Anonymous(u16, TlsConnector),
    /// The socket for shared memory.
    Unix(PathBuf),
}

impl ListenerAddress {
    /// Connects, and performs the handshake of TLS or of shared memory.
    pub(super) async fn connect(&self) -> Option<Box<dyn ByteStream>> {
        match self {
            Self::Tcp(port, tls) => connect_tcp(*port, tls.as_ref()).await,
            Self::Anonymous(port, connector) => {
                let stream = connect_tcp(*port, None).await?;
                Some(Box::new(connector.connect("hearth".try_into().ok()?, stream).await.ok()?))
            }
            Self::Unix(path) => connect_unix(path).await,
        }
    }
}

/// Connects to a port on loopback, with a TLS handshake if `tls` is given. Returns `None` on any failure.
async fn connect_tcp(port: u16, tls: Option<&Tls>) -> Option<Box<dyn ByteStream>> {
    let stream = TcpStream::connect(("127.0.0.1", port)).await.ok()?;
    stream.set_nodelay(true).ok()?;
    // Close with a reset, because connections in TIME_WAIT would use up the ports of this host.
    socket2::SockRef::from(&stream).set_linger(Some(Duration::ZERO)).ok()?;

    let Some(tls) = tls else { return Some(Box::new(stream)) };
    let tls_stream = tls.connect(stream).await.ok()?;
    Some(Box::new(tls_stream))
}

/// Returns the first frame of a client of the block protocol.
pub(super) fn hello() -> Vec<u8> {
    let hello = Hello { version_min: VERSION_MIN, version_max: VERSION, cluster_id: ClusterId([0; 16]) };
    let mut frame = Vec::new();
    Body::Hello(hello).encode(0, 0, &mut frame);
    frame
}

/// Connects to the socket for shared memory, and performs its handshake with the descriptor of an empty memory file.
async fn connect_unix(path: &Path) -> Option<Box<dyn ByteStream>> {
    const MAGIC: &[u8; 8] = b"HRTHshm\x01";
    let mut stream = UnixStream::connect(path).await.ok()?;
    let no_numa_node = u32::MAX.to_le_bytes();
    stream.write_all(&[&MAGIC[..], &no_numa_node, &hello()].concat()).await.ok()?;
    // The acknowledgement is short, and arrives in one piece.
    stream.read_buf(&mut Vec::with_capacity(1_024)).await.ok()?;

    let memory_file = memfd_create("hostile", MemfdFlags::CLOEXEC).ok()?;
    let descriptors = [memory_file.as_fd()];
    let mut control_space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut control_space);
    control.push(SendAncillaryMessage::ScmRights(&descriptors));

    sendmsg(&stream, &[IoSlice::new(MAGIC)], &mut control, SendFlags::NOSIGNAL).ok()?;
    Some(Box::new(stream))
}

/// What the connections of an attacker share.
#[derive(Default)]
pub(super) struct Attacker {
    pub(super) connections: AtomicU64,
    pub(super) requests: AtomicU64,
    pub(super) sent_bytes: AtomicU64,
    /// A certificate of the cluster, if it uses TLS.
    tls: Option<Tls>,
    client_hello: OnceCell<Option<Vec<u8>>>,
}

impl Attacker {
    pub(super) fn new(tls: Option<Tls>) -> Arc<Self> {
        Arc::new(Self { tls, ..Self::default() })
    }

    /// Keeps `count` connections to `address` open and runs `script` on each, replacing those that end. Never returns: the
    /// caller ends the attack by shutting down the runtime.
    pub(super) async fn run(self: Arc<Self>, address: ListenerAddress, count: usize, script: AttackScript) {
        let connection_permits = Arc::new(Semaphore::new(count));
        let has_tls = matches!(address, ListenerAddress::Tcp(_, Some(_)));
        let handshakes_max = if has_tls { HANDSHAKES_MAX } else { count };
        let handshake_permits = Arc::new(Semaphore::new(handshakes_max));
        let mut pace = tokio::time::interval(CONNECT_INTERVAL);
        pace.set_missed_tick_behavior(MissedTickBehavior::Delay);

        while let Ok(connection_permit) = Arc::clone(&connection_permits).acquire_owned().await {
            let handshake_permit = Arc::clone(&handshake_permits).acquire_owned().await;
            pace.tick().await;

            let attacker = Arc::clone(&self);
            let address = address.clone();
            tokio::spawn(async move {
                // The end of this task releases the permit for the next connection.
                let _connection_permit = connection_permit;
                let stream = address.connect().await?;
                drop(handshake_permit);
                let number = attacker.connections.fetch_add(1, Ordering::Relaxed);
                script(HostileConnection { stream, attacker, number }).await
            });
        }
    }

    pub(super) fn count_requests(&self, requests: usize) {
        self.requests.fetch_add(requests as u64, Ordering::Relaxed);
    }

    pub(super) fn count_sent_bytes(&self, bytes: usize) {
        self.sent_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Returns the bytes of a ClientHello, the first message of a TLS handshake, which is recorded at the first call.
    /// Replaying it costs the attacker nothing, and the node a signature.
    pub(super) async fn client_hello(&self) -> Option<&[u8]> {
        let hello = self.client_hello.get_or_init(|| self.record_client_hello()).await;
        hello.as_deref()
    }

    /// Records a ClientHello: starts a TLS handshake with a local listener, and returns the first bytes that arrive there.
    async fn record_client_hello(&self) -> Option<Vec<u8>> {
        let listener = TcpListener::bind("127.0.0.1:0").await.ok()?;
        let port = listener.local_addr().ok()?.port();
        let address = ListenerAddress::Tcp(port, self.tls.clone());
        tokio::spawn(async move { address.connect().await });

        let (mut stream, _peer) = listener.accept().await.ok()?;
        let mut hello = Vec::with_capacity(4_096);
        stream.read_buf(&mut hello).await.ok()?;
        Some(hello)
    }
}

/// One connection of an attacker.
pub(super) struct HostileConnection {
    pub(super) stream: Box<dyn ByteStream>,
    pub(super) attacker: Arc<Attacker>,
    /// Number of earlier connections of the attacker.
    pub(super) number: u64,
}

impl HostileConnection {
    /// Counts one request, and sends `bytes`, which are all of it or its start. Returns `None` if the connection fails.
    pub(super) async fn request(&mut self, bytes: impl AsRef<[u8]>) -> Option<()> {
        self.attacker.count_requests(1);
        self.send(bytes).await
    }

    /// Sends bytes without counting a new request. Returns `None` if the connection fails.
    pub(super) async fn send(&mut self, bytes: impl AsRef<[u8]>) -> Option<()> {
        for part in bytes.as_ref().chunks(WRITE_BYTES_MAX) {
            self.stream.write_all(part).await.ok()?;
            self.attacker.count_sent_bytes(part.len());
        }
        self.stream.flush().await.ok()
    }

    /// Sends `bytes` as a request, and then keeps the connection open without sending more, until the peer closes it.
    pub(super) async fn stall_after(mut self, bytes: impl AsRef<[u8]>) -> Option<()> {
        self.request(bytes).await?;
        self.idle().await
    }

    /// Sends `head`, and then `part` at every [`TRICKLE_INTERVAL`].
    pub(super) async fn trickle(mut self, head: impl AsRef<[u8]>, part: &[u8]) -> Option<()> {
        self.request(head).await?;
        loop {
            self.send(part).await?;
            tokio::time::sleep(TRICKLE_INTERVAL).await;
        }
    }

    /// Sends `request` repeatedly until the connection fails, and reads no response.
    pub(super) async fn flood(mut self, request: impl AsRef<[u8]>) -> Option<()> {
        let batch = request.as_ref().repeat(FLOOD_BATCH_REQUESTS);
        loop {
            self.send(&batch).await?;
            self.attacker.count_requests(FLOOD_BATCH_REQUESTS);
        }
    }

    /// Discards what arrives until the peer closes the connection.
    pub(super) async fn idle(mut self) -> Option<()> {
        tokio::io::copy(&mut self.stream, &mut tokio::io::sink()).await.ok()?;
        Some(())
    }
}
