//! Mutual TLS over any transport's byte stream (INV-CALLER).
//!
//! TLS carries the frames, with their keys, checksums and remote addresses, and the payloads that follow a frame. Shared
//! memory and RDMA payloads bypass the stream, and are not encrypted.
//!
//! Each side copies a payload in the stream once more than without TLS, because rustls encrypts and decrypts in its own
//! buffers. The kernel could encrypt TCP instead (kTLS), but the crate `ktls` 6 cannot change keys, which rustls requires
//! after 16 million records, about 256 GB.

use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hearth_tls::{Connection as TlsConnection, NodeCertificate, PeerCertificate, Tls};
use parking_lot::Mutex;

use super::{ReadHalf, WriteHalf};

/// Encrypted bytes that a TLS connection requests per socket read.
const TLS_READ_BYTES: usize = 64 << 10;
/// Bytes that a TLS connection encrypts for one write to its socket. Each write may wake the peer.
const TLS_WRITE_BYTES: usize = 256 << 10;
/// Interval at which a client verifies the node's certificate while it sends nothing.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The two halves of a transport's stream, with TLS if the cluster uses it.
pub(in crate::connection) struct MaybeTlsStream<I, O: WriteHalf> {
    pub(in crate::connection) input: MaybeTlsInput<I>,
    pub(in crate::connection) output: MaybeTlsOutput<O>,
}

impl<I: ReadHalf, O: WriteHalf> MaybeTlsStream<I, O> {
    /// Uses a stream without TLS.
    pub(in crate::connection) fn plain(input: I, output: O) -> Self {
        Self {
            input: MaybeTlsInput { socket: input, decryption: None },
            output: MaybeTlsOutput { socket: output, encryption: None },
        }
    }

    /// Performs the client's part of the handshake. `address` names the node in the log.
    ///
    /// The call succeeds even if the node refuses the client's certificate. The first read reports that refusal.
    pub(in crate::connection) async fn connect(
        input: I,
        output: O,
        tls: &Tls,
        address: Option<SocketAddr>,
    ) -> io::Result<Self> {
        let mut connection = tls.client_connection()?;
        let finished = handshake(&mut connection, &input, &output).await;
        finished.map_err(|error| tls.explain_error(address, error))?;
        let node = tls.node_certificate(&connection, address)?;
        Ok(Self::encrypted(input, output, connection, Some(node)))
    }

    /// Performs the node's part of the handshake, and returns the stream with the client's certificate. `address` names the
    /// client in the log.
    pub(in crate::connection) async fn accept(
        input: I,
        output: O,
        tls: &Tls,
        address: Option<SocketAddr>,
    ) -> io::Result<(Self, PeerCertificate)> {
        let mut connection = tls.server_connection(address)?;
        let finished = handshake(&mut connection, &input, &output).await;
        finished.map_err(|error| tls.explain_accept_error(address, error))?;
        let Some(certificate) = PeerCertificate::from_connection(&connection, address) else {
            return Err(io::Error::other("the client presented no certificate"));
        };
        Ok((Self::encrypted(input, output, connection, None), certificate))
    }

    /// Shares a completed handshake's state between both halves. On the client side, `node` is the node's certificate.
    fn encrypted(input: I, output: O, mut connection: TlsConnection, node: Option<NodeCertificate>) -> Self {
        connection.set_buffer_limit(Some(TLS_WRITE_BYTES));
        let connection = Arc::new(Mutex::new(connection));
        let decryption = Decryption {
            connection: Arc::clone(&connection),
            buffer: vec![0; TLS_READ_BYTES].into(),
            start: 0,
            end: 0,
        };
        let encryption = Encryption { connection, unreported_bytes: 0, node };
        Self {
            input: MaybeTlsInput { socket: input, decryption: Some(Mutex::new(decryption)) },
            output: MaybeTlsOutput { socket: output, encryption: Some(Mutex::new(encryption)) },
        }
    }
}

/// Exchanges records with the peer until the handshake is finished. Records that arrive behind it stay in `connection`.
async fn handshake(
    connection: &mut TlsConnection,
    input: &impl ReadHalf,
    output: &impl WriteHalf,
) -> io::Result<()> {
    loop {
        match flush(connection, output) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                output.writable().await?;
                continue;
            }
            Err(error) => return Err(error),
        }
        if !connection.is_handshaking() {
            return Ok(());
        }

        match connection.read_tls(&mut NonBlocking(input)) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => input.readable().await?,
            Err(error) => return Err(error),
        }
        if let Err(error) = connection.process_new_packets() {
            // The alert gives the peer the reason.
            let _not_sent = flush(connection, output);
            return Err(io::Error::new(io::ErrorKind::InvalidData, error));
        }
    }
}

/// Writes all encrypted bytes to the socket. Fails with `WouldBlock` if the socket is full; the rest stays buffered.
fn flush(connection: &mut TlsConnection, socket: &impl WriteHalf) -> io::Result<()> {
    while connection.wants_write() {
        connection.write_tls(&mut NonBlocking(socket))?;
    }
    Ok(())
}

/// The TLS state. Each half locks it for one read or write of the socket at a time.
type SharedTlsConnection = Arc<Mutex<TlsConnection>>;

/// The half that is read. With TLS, it decrypts what it reads.
pub(in crate::connection) struct MaybeTlsInput<I> {
    socket: I,
    decryption: Option<Mutex<Decryption>>,
}

struct Decryption {
    connection: SharedTlsConnection,
    /// Bytes from the socket; `start..end` are not yet decrypted.
    buffer: Box<[u8]>,
    start: usize,
    end: usize,
}

impl Decryption {
    /// Fills `buffers` with as many decrypted bytes as are available, and returns their number.
    fn read_vectored(&mut self, socket: &impl ReadHalf, buffers: &mut [IoSliceMut<'_>]) -> io::Result<usize> {
        let mut total_bytes = 0;
        for buffer in buffers {
            let mut filled = 0;
            while filled < buffer.len() {
                match self.read(socket, &mut buffer[filled..]) {
                    Ok(count) if count > 0 => {
                        filled += count;
                        total_bytes += count;
                    }
                    // The bytes that were read are returned first. The next call finds the error or EOF again.
                    _ if total_bytes > 0 => return Ok(total_bytes),
                    error_or_end => return error_or_end,
                }
            }
        }
        Ok(total_bytes)
    }

    /// Decrypts bytes into `target` without waiting, and returns the count, which is zero at EOF. The call reads from the
    /// socket as needed, and fails with `WouldBlock` if the socket has no data.
    fn read(&mut self, socket: &impl ReadHalf, target: &mut [u8]) -> io::Result<usize> {
        let mut connection = self.connection.lock();
        loop {
            match connection.reader().read(target) {
                // No decrypted bytes are left, so the steps below decrypt more.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => return result,
            }

            if self.start == self.end {
                self.end = socket.try_read(&mut self.buffer)?;
                self.start = 0;
            }

            // Zero bytes mean EOF. The empty read is passed on, because the TLS connection has to detect it.
            let mut unused = &self.buffer[self.start..self.end];
            // `read_tls` advances the slice past the bytes that it takes.
            connection.read_tls(&mut unused)?;
            self.start = self.end - unused.len();
            connection
                .process_new_packets()
                .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        }
    }
}

impl<I: ReadHalf> ReadHalf for MaybeTlsInput<I> {
    fn try_read_vectored(&self, buffers: &mut [IoSliceMut<'_>]) -> io::Result<usize> {
        match &self.decryption {
            Some(decryption) => decryption.lock().read_vectored(&self.socket, buffers),
            None => self.socket.try_read_vectored(buffers),
        }
    }

    async fn readable(&self) -> io::Result<()> {
        // The caller waits after `WouldBlock`, which means that no decrypted bytes are left.
        self.socket.readable().await
    }
}

/// The half that is written. With TLS, it encrypts what it writes.
pub(in crate::connection) struct MaybeTlsOutput<O: WriteHalf> {
    socket: O,
    encryption: Option<Mutex<Encryption>>,
}

struct Encryption {
    connection: SharedTlsConnection,
    /// Bytes that were encrypted but not reported as written, because the socket was full. The caller offers them
    /// again.
    unreported_bytes: usize,
    /// The node's certificate, on the client side. No request is sent once it is invalid.
    node: Option<NodeCertificate>,
}

impl Encryption {
    /// Encrypts a prefix of `bytes`, and returns its length once the socket has accepted all of it. If the socket fills up
    /// first, the call fails with `WouldBlock`. The caller then offers the same bytes again, and that call sends the rest and
    /// returns the length.
    fn write_vectored(&mut self, socket: &impl WriteHalf, bytes: &[IoSlice<'_>]) -> io::Result<usize> {
        if let Some(node) = &mut self.node {
            node.verify()?;
        }

        let mut connection = self.connection.lock();
        flush(&mut connection, socket)?;
        // Bytes that an earlier call has encrypted are at the start of `bytes` again, and must not be sent twice.
        if self.unreported_bytes == 0 {
            self.unreported_bytes = connection.writer().write_vectored(bytes)?;
            // The caller does not call again for bytes that count as written, so none of them may stay buffered.
            flush(&mut connection, socket)?;
        }
        Ok(std::mem::take(&mut self.unreported_bytes))
    }
}

impl<O: WriteHalf> MaybeTlsOutput<O> {
    /// Returns an error once the node's certificate has expired or its CA is no longer trusted. A node's RDMA device can read
    /// this side's memory without any request, so the check before each write is not enough (INV-CALLER).
    pub(in crate::connection) async fn wait_for_revocation(&self) -> io::Error {
        let Some(encryption) = &self.encryption else { return std::future::pending().await };
        loop {
            tokio::time::sleep(IDLE_CHECK_INTERVAL).await;
            if let Some(node) = &mut encryption.lock().node
                && let Err(error) = node.verify()
            {
                return error;
            }
        }
    }
}

impl<O: WriteHalf> WriteHalf for MaybeTlsOutput<O> {
    fn try_write_vectored(&self, bytes: &[IoSlice<'_>]) -> io::Result<usize> {
        match &self.encryption {
            Some(encryption) => encryption.lock().write_vectored(&self.socket, bytes),
            None => self.socket.try_write_vectored(bytes),
        }
    }

    async fn writable(&self) -> io::Result<()> {
        self.socket.writable().await
    }
}

impl<O: WriteHalf> Drop for MaybeTlsOutput<O> {
    fn drop(&mut self) {
        let Some(encryption) = &mut self.encryption else { return };
        let mut connection = encryption.get_mut().connection.lock();
        connection.send_close_notify();
        // A peer that does not read detects the close without this message.
        let _not_sent = flush(&mut connection, &self.socket);
    }
}

/// A half as the [`Read`] or the [`Write`] that rustls needs. It fails with `WouldBlock` instead of waiting.
struct NonBlocking<'a, H>(&'a H);

impl<I: ReadHalf> Read for NonBlocking<'_, I> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.try_read(buffer)
    }
}

impl<O: WriteHalf> Write for NonBlocking<'_, O> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, bytes: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.try_write_vectored(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
