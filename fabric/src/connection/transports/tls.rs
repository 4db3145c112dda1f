//! TLS connections, for clients and nodes that show each other certificates: the frames of [`super::tcp`], encrypted.
//!
//! Each end copies payloads once more than over TCP, because rustls encrypts and decrypts them in buffers of its own.
//! The kernel could encrypt them instead (kTLS), but the crate `ktls` 6 cannot change keys, which rustls requires after
//! 16 million records, about 256 GB.

use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use hearth_tls::{Connection as TlsConnection, NodeCertificate, PeerCertificate, Tls};
use parking_lot::Mutex;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::connection::client::RawConnection;
use crate::connection::server::{AcceptedStream, Acceptor, serve};
use crate::connection::{
    AcceptGuard, ConnectError, Connection, ConnectionError, ConnectionOptions, ConnectionOwner,
    ConnectionTimeouts, ReadHalf, WriteHalf,
};
use crate::service::{BlockService, Caller};
use crate::topology::Locality;

/// Encrypted bytes that a TLS connection reads from its socket at once.
const TLS_READ_BYTES: usize = 64 << 10;

/// [`crate::serve_tcp_with_timeouts`] for peers with a certificate of the same authority.
///
/// *Cancel safety*: dropping the future ends all connections at once.
pub async fn serve_tls<S: BlockService>(
    listener: TcpListener,
    tls: Tls,
    service: Arc<S>,
    shutdown: CancellationToken,
    timeouts: ConnectionTimeouts,
) {
    serve(TlsAcceptor { listener, tls, guard: AcceptGuard::new("blocks") }, service, shutdown, timeouts)
        .await;
}

struct TlsAcceptor {
    listener: TcpListener,
    tls: Tls,
    guard: AcceptGuard,
}

impl<S: BlockService> Acceptor<S> for TlsAcceptor {
    type Stream = (TcpStream, IpAddr);
    type ReadHalf = TlsReadHalf;
    type WriteHalf = TlsWriteHalf;

    const HAS_COSTLY_HANDSHAKE: bool = true;

    fn owner((_, address): &Self::Stream) -> ConnectionOwner {
        ConnectionOwner::Address(*address)
    }

    async fn accept(&self) -> io::Result<Self::Stream> {
        loop {
            if let Some((stream, peer)) = self.guard.admit(self.listener.accept().await).await {
                return Ok((stream, peer.ip()));
            }
        }
    }

    async fn open(
        &self,
        (stream, _): Self::Stream,
        _: &S,
    ) -> io::Result<AcceptedStream<Self::ReadHalf, Self::WriteHalf, S::Lease>> {
        stream.set_nodelay(true)?;
        let stream = self.tls.accept(stream).await?;
        let certificate = PeerCertificate::from_stream(&stream)
            .ok_or_else(|| io::Error::other("the client has shown no certificate"))?;
        let caller = certificate.role().cloned().map(Caller::Certified).map_err(|error| error.to_string());
        let (stream, connection) = stream.into_inner();
        let (input, output) = split_stream(stream, connection.into(), None);
        let certificate = Some((self.tls.clone(), certificate));
        Ok(AcceptedStream { input, output, caller, certificate, shm: None, rdma: None, runtime: None })
    }
}

impl Connection {
    /// Connects like [`Connection::tls`] if `tls` is given, and otherwise like [`Connection::tcp`].
    ///
    /// # Errors
    /// [`ConnectError`]; its kind states whether to retry, re-route or stop.
    ///
    /// *Cancel safety*: dropping the future closes the connection.
    pub async fn network(
        addr: &str,
        tls: Option<&Tls>,
        options: ConnectionOptions,
        deadline: Instant,
    ) -> Result<Self, ConnectError> {
        match tls {
            Some(tls) => Self::tls(addr, tls, options, deadline).await,
            None => Self::tcp(addr, options, deadline).await,
        }
    }

    /// [`Connection::tcp`] to a node with a certificate of the same authority.
    ///
    /// # Errors
    /// [`ConnectError`]; its kind states whether to retry, re-route or stop.
    ///
    /// *Cancel safety*: dropping the future closes the connection.
    pub async fn tls(
        addr: &str,
        tls: &Tls,
        options: ConnectionOptions,
        deadline: Instant,
    ) -> Result<Self, ConnectError> {
        let connecting = async {
            let stream = TcpStream::connect(addr).await?;
            stream.set_nodelay(true)?;
            let (stream, connection, node) = tls.connect(stream).await?.into_parts();
            let (input, output) = split_stream(stream, connection.into(), Some(node));
            Ok(RawConnection {
                input,
                output,
                shm: None,
                exposed_memory: None,
                locality: Locality::default(),
                tasks: TaskTracker::new(),
            })
        };
        Self::open(connecting, &options, deadline).await.map_err(|error| match error {
            ConnectError::Handshake(ConnectionError::Io(error)) => {
                ConnectError::Handshake(tls.explain_error(error).into())
            }
            error => error,
        })
    }
}

/// The TLS state. Each half locks it for some microseconds at a time.
type SharedTlsConnection = Arc<Mutex<TlsConnection>>;

fn split_stream(
    stream: TcpStream,
    connection: TlsConnection,
    node: Option<NodeCertificate>,
) -> (TlsReadHalf, TlsWriteHalf) {
    let connection = Arc::new(Mutex::new(connection));
    let (read, write) = stream.into_split();
    let encrypted = Mutex::new(EncryptedBuffer { buffer: vec![0; TLS_READ_BYTES].into(), start: 0, end: 0 });
    let input = TlsReadHalf { socket: read, connection: Arc::clone(&connection), encrypted };
    (input, TlsWriteHalf { socket: write, connection, taken: Mutex::new(0), node: node.map(Mutex::new) })
}

/// The half that decrypts what it reads.
pub(crate) struct TlsReadHalf {
    socket: OwnedReadHalf,
    connection: SharedTlsConnection,
    encrypted: Mutex<EncryptedBuffer>,
}

/// Bytes from the socket that were not yet decrypted.
struct EncryptedBuffer {
    buffer: Box<[u8]>,
    start: usize,
    end: usize,
}

impl TlsReadHalf {
    /// Decrypts the available bytes, as many as fit into `target`.
    fn read(
        &self,
        connection: &mut TlsConnection,
        encrypted: &mut EncryptedBuffer,
        target: &mut [u8],
    ) -> io::Result<usize> {
        loop {
            match connection.reader().read(target) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                done => return done,
            }
            if encrypted.start == encrypted.end {
                (encrypted.start, encrypted.end) = (0, self.socket.try_read(&mut encrypted.buffer)?);
            }
            // Zero bytes mean the end of the stream. They are passed on, because the connection has to detect it.
            let mut bytes = &encrypted.buffer[encrypted.start..encrypted.end];
            connection.read_tls(&mut bytes)?;
            encrypted.start = encrypted.end - bytes.len();
            connection
                .process_new_packets()
                .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        }
    }
}

impl ReadHalf for TlsReadHalf {
    fn try_read_vectored(&self, buffers: &mut [IoSliceMut<'_>]) -> io::Result<usize> {
        let mut connection = self.connection.lock();
        let mut encrypted = self.encrypted.lock();
        let mut taken = 0;
        for buffer in buffers {
            let mut filled = 0;
            while filled < buffer.len() {
                match self.read(&mut connection, &mut encrypted, &mut buffer[filled..]) {
                    Ok(count) if count > 0 => filled += count,
                    // The next read returns the error or the end again.
                    _ if taken + filled > 0 => return Ok(taken + filled),
                    end => return end,
                }
            }
            taken += filled;
        }
        Ok(taken)
    }

    async fn readable(&self) -> io::Result<()> {
        // The caller waits after `WouldBlock`, which means that no decrypted bytes are left.
        self.socket.readable().await
    }
}

/// The half that encrypts what it writes.
pub(crate) struct TlsWriteHalf {
    socket: OwnedWriteHalf,
    connection: SharedTlsConnection,
    /// Bytes that were encrypted but not reported as written, because the socket was full. The caller offers them
    /// again.
    taken: Mutex<usize>,
    /// The certificate of the node, at the end of the client. No request is sent once it is invalid.
    node: Option<Mutex<NodeCertificate>>,
}

impl TlsWriteHalf {
    /// Writes the encrypted bytes to the socket.
    fn flush(&self, connection: &mut TlsConnection) -> io::Result<()> {
        while connection.wants_write() {
            connection.write_tls(&mut Socket(&self.socket))?;
        }
        Ok(())
    }
}

impl WriteHalf for TlsWriteHalf {
    fn try_write_vectored(&self, bytes: &[IoSlice<'_>]) -> io::Result<usize> {
        if let Some(node) = &self.node {
            node.lock().verify()?;
        }
        let mut connection = self.connection.lock();
        let mut taken = self.taken.lock();
        self.flush(&mut connection)?;
        if *taken == 0 {
            *taken = connection.writer().write_vectored(bytes)?;
            // Bytes are reported as written only after the socket has them. Otherwise no later call would write the
            // rest.
            self.flush(&mut connection)?;
        }
        Ok(std::mem::take(&mut *taken))
    }

    async fn writable(&self) -> io::Result<()> {
        self.socket.writable().await
    }
}

impl Drop for TlsWriteHalf {
    fn drop(&mut self) {
        let mut connection = self.connection.lock();
        connection.send_close_notify();
        // A peer that does not read detects the end without this message.
        let _ = self.flush(&mut connection);
    }
}

struct Socket<'a>(&'a OwnedWriteHalf);

impl Write for Socket<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(bytes)
    }

    fn write_vectored(&mut self, bytes: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.try_write_vectored(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
