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
use crate::connection::server::{AcceptedStream, Acceptor, ClientCertificate, serve};
use crate::connection::{
    AcceptGuard, ConnectError, Connection, ConnectionError, ConnectionOptions, ConnectionOwner,
    ConnectionTimeouts, ReadHalf, WriteHalf,
};
use crate::service::{BlockService, Caller};
use crate::topology::Locality;

/// Encrypted bytes that a TLS connection reads from its socket at once.
const TLS_READ_BYTES: usize = 64 << 10;

/// Serves blocks like [`crate::serve_tcp_with_timeouts`], but with TLS and only to peers with a certificate of the cluster.
///
/// *Cancel safety*: dropping the future ends all connections at once.
pub async fn serve_tls<S: BlockService>(
    listener: TcpListener,
    tls: Tls,
    service: Arc<S>,
    shutdown: CancellationToken,
    timeouts: ConnectionTimeouts,
) {
    let acceptor = TlsAcceptor { listener, tls, guard: AcceptGuard::new("blocks") };
    serve(acceptor, service, shutdown, timeouts).await;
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
            let accepted = self.listener.accept().await;
            if let Some((stream, peer)) = self.guard.admit(accepted).await {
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
        let Some(certificate) = PeerCertificate::from_stream(&stream) else {
            return Err(io::Error::other("the client has shown no certificate"));
        };
        let caller = match certificate.role() {
            Ok(role) => Ok(Caller::Certified(role.clone())),
            Err(error) => Err(error.to_string()),
        };

        let (stream, connection) = stream.into_inner();
        let (input, output) = split_stream(stream, connection.into(), None);
        let certificate = Some(ClientCertificate { tls: self.tls.clone(), certificate });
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

    /// Connects to `addr` (`host:port`) with TLS, and performs the handshake. The node needs a certificate of the cluster.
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
        match Self::open(connecting, &options, deadline).await {
            // The node's refusal of this client's certificate arrives only with the first read.
            Err(ConnectError::Handshake(ConnectionError::Io(error))) => {
                let explained = tls.explain_error(error);
                Err(ConnectError::Handshake(explained.into()))
            }
            result => result,
        }
    }
}

/// The TLS state. Each half locks it for some microseconds at a time.
type SharedTlsConnection = Arc<Mutex<TlsConnection>>;

/// Splits a stream after its TLS handshake into two halves, which share the TLS state. At the client's end, `node` is the
/// node's certificate, which the writing half verifies again before each write.
fn split_stream(
    stream: TcpStream,
    connection: TlsConnection,
    node: Option<NodeCertificate>,
) -> (TlsReadHalf, TlsWriteHalf) {
    let connection = Arc::new(Mutex::new(connection));
    let (read, write) = stream.into_split();
    let encrypted = Mutex::new(EncryptedBuffer { buffer: vec![0; TLS_READ_BYTES].into(), start: 0, end: 0 });
    let input = TlsReadHalf { socket: read, connection: Arc::clone(&connection), encrypted };
    let output = TlsWriteHalf {
        socket: write,
        connection,
        unreported_bytes: Mutex::new(0),
        node: node.map(Mutex::new),
    };
    (input, output)
}

/// The half that decrypts what it reads.
pub(crate) struct TlsReadHalf {
    socket: OwnedReadHalf,
    connection: SharedTlsConnection,
    encrypted: Mutex<EncryptedBuffer>,
}

/// Bytes from the socket, of which `start..end` were not yet decrypted.
struct EncryptedBuffer {
    buffer: Box<[u8]>,
    start: usize,
    end: usize,
}

impl TlsReadHalf {
    /// Decrypts bytes into `target` without waiting, and returns their number, which is zero at the end of the stream.
    /// The call refills `encrypted` from the socket as needed, and fails with `WouldBlock` if the socket has no data.
    fn read(
        &self,
        connection: &mut TlsConnection,
        encrypted: &mut EncryptedBuffer,
        target: &mut [u8],
    ) -> io::Result<usize> {
        loop {
            match connection.reader().read(target) {
                // No decrypted bytes are left, so the steps below decrypt more.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => return result,
            }

            if encrypted.start == encrypted.end {
                let read_bytes = self.socket.try_read(&mut encrypted.buffer)?;
                encrypted.start = 0;
                encrypted.end = read_bytes;
            }

            // Zero bytes mean the end of the stream. They are passed on, because the connection has to detect it.
            let mut unused = &encrypted.buffer[encrypted.start..encrypted.end];
            // `read_tls` advances the slice past the bytes that it takes.
            connection.read_tls(&mut unused)?;
            encrypted.start = encrypted.end - unused.len();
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
        let mut total_bytes = 0;
        for buffer in buffers {
            let mut filled = 0;
            while filled < buffer.len() {
                match self.read(&mut connection, &mut encrypted, &mut buffer[filled..]) {
                    Ok(count) if count > 0 => {
                        filled += count;
                        total_bytes += count;
                    }
                    // The bytes that were read are returned first. The next call finds the error or the end again.
                    _ if total_bytes > 0 => return Ok(total_bytes),
                    error_or_end => return error_or_end,
                }
            }
        }
        Ok(total_bytes)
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
    unreported_bytes: Mutex<usize>,
    /// The certificate of the node, if this is the client's end. No request is sent once it is invalid.
    node: Option<Mutex<NodeCertificate>>,
}

impl TlsWriteHalf {
    /// Writes all encrypted bytes to the socket. Fails with `WouldBlock` if the socket is full; the rest stays buffered.
    fn flush(&self, connection: &mut TlsConnection) -> io::Result<()> {
        while connection.wants_write() {
            connection.write_tls(&mut Socket(&self.socket))?;
        }
        Ok(())
    }
}

impl WriteHalf for TlsWriteHalf {
    /// Encrypts some of `bytes`, and returns their number once the socket has accepted all of them. If the socket fills
    /// up first, the call fails with `WouldBlock`. The caller then offers the same bytes again, and that call sends the
    /// rest and returns the number.
    fn try_write_vectored(&self, bytes: &[IoSlice<'_>]) -> io::Result<usize> {
        if let Some(node) = &self.node {
            node.lock().verify()?;
        }

        let mut connection = self.connection.lock();
        let mut unreported_bytes = self.unreported_bytes.lock();
        self.flush(&mut connection)?;
        // Bytes that an earlier call has encrypted are at the start of `bytes` again, and must not be sent twice.
        if *unreported_bytes == 0 {
            *unreported_bytes = connection.writer().write_vectored(bytes)?;
            // The caller does not call again for bytes that count as written, so none of them may stay buffered.
            self.flush(&mut connection)?;
        }
        Ok(std::mem::take(&mut *unreported_bytes))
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

/// A socket as the [`Write`] that rustls needs. It fails with `WouldBlock` instead of waiting.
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
