//! Outbound connections. They close when the node's certificate is no longer valid.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Instant;

use hearth_proto::limits::FILE_CHECK_INTERVAL;
use rustls::CommonState;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::{CertificateDer, UnixTime};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::client::TlsStream;

use crate::refusal::NODE_CERTIFICATE;
use crate::{CertificateRefusal, CertificateRole, Tls, node_name};

/// A TLS connection to a node. Reads and writes fail with a [`CertificateRefusal`](crate::CertificateRefusal) if either side
/// rejects the other's certificate.
#[derive(Debug)]
pub struct ClientStream {
    stream: TlsStream<TcpStream>,
    node: NodeCertificate,
    /// Tasks that are cancelled when the connection closes.
    pub(crate) tasks: JoinSet<()>,
}

/// A connected node's certificate.
#[derive(Debug)]
pub struct NodeCertificate {
    tls: Tls,
    address: Option<SocketAddr>,
    chain: Vec<CertificateDer<'static>>,
    verified_at: Instant,
}

impl ClientStream {
    pub(crate) fn new(stream: TlsStream<TcpStream>, node: NodeCertificate) -> Self {
        Self { stream, node, tasks: JoinSet::new() }
    }

    /// Waits for the first bytes of the node, and leaves them for the next read.
    pub(crate) async fn readable(&mut self) -> io::Result<()> {
        self.stream.fill_buf().await.map_err(|error| self.node.report(error))?;
        Ok(())
    }
}

impl Tls {
    /// Returns the certificate of the peer at `address`, after the handshake on an outbound connection.
    ///
    /// # Errors
    /// The certificate does not have the node role. The handshake verifies only the CA and the DNS name.
    pub fn node_certificate(
        &self,
        connection: &CommonState,
        address: Option<SocketAddr>,
    ) -> io::Result<NodeCertificate> {
        let chain = connection.peer_certificates().unwrap_or_default().to_vec();
        let role = chain.first().map(CertificateRole::from_certificate);
        if role != Some(Ok(CertificateRole::Node)) {
            let problem = "does not have the node role; issue one with the URI hearth://node";
            let refusal = CertificateRefusal { subject: NODE_CERTIFICATE, problem };
            self.0.warnings.warn(refusal, address);
            return Err(io::Error::new(io::ErrorKind::InvalidData, refusal));
        }
        Ok(NodeCertificate { tls: self.clone(), address, chain, verified_at: Instant::now() })
    }
}

impl NodeCertificate {
    /// Verifies the certificate against the current files, unless that was done in the last few seconds.
    ///
    /// # Errors
    /// The certificate has expired, or its CA was removed from `ca.crt`. The caller closes the connection.
    pub fn verify(&mut self) -> io::Result<()> {
        // Every read and write of the stream calls this method, and a verification is expensive.
        if self.verified_at.elapsed() < FILE_CHECK_INTERVAL {
            return Ok(());
        }

        self.tls.refresh();
        let verifier = &self.tls.current().node_verifier;
        let verified = match self.chain.split_first() {
            Some((end_entity, intermediates)) => {
                verifier.verify_server_cert(end_entity, intermediates, &node_name(), &[], UnixTime::now())
            }
            None => Err(rustls::Error::NoCertificatesPresented),
        };
        if let Err(error) = verified {
            return Err(self.report(io::Error::new(io::ErrorKind::InvalidData, error)));
        }
        self.verified_at = Instant::now();
        Ok(())
    }

    /// Explains and logs an error of the connection if a certificate is its cause.
    fn report(&self, error: io::Error) -> io::Error {
        self.tls.report(NODE_CERTIFICATE, self.address, error)
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.node.verify()?;
        Pin::new(&mut self.stream).poll_read(context, buffer).map_err(|error| self.node.report(error))
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.node.verify()?;
        Pin::new(&mut self.stream).poll_write_vectored(context, bytes)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
