//! gRPC connections to nodes.

use std::io;
use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::codegen::http::Uri;
use tonic::transport::{Channel, Endpoint, Error};

use crate::{CERTIFICATE_WARNING, CertificateRole, ClientStream, Tls};

/// Interval at which a client shows a certificate that expires soon to its nodes again.
const EXPIRY_REMINDER_INTERVAL: Duration = Duration::from_secs(300);
/// Longest time for a handshake that only shows the certificate.
const EXTRA_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// If set, creates every gRPC connection in the process, for both nodes and clients.
#[cfg(feature = "sim")]
pub static SIMULATED_CONNECT: std::sync::OnceLock<fn(&Endpoint) -> Channel> = std::sync::OnceLock::new();

/// Creates a gRPC endpoint for `host:port`. [`connect_grpc`] and [`connect_grpc_lazy`] connect to it.
///
/// # Errors
/// If `address` is not valid.
pub fn grpc_endpoint(address: &str) -> Result<Endpoint, Error> {
    Endpoint::from_shared(format!("http://{address}")).map(|endpoint| endpoint.tcp_nodelay(true))
}

/// Connects to an endpoint, with TLS if there are certificates.
///
/// # Errors
/// The node does not accept the connection.
pub async fn connect_grpc(endpoint: &Endpoint, tls: Option<&Tls>) -> Result<Channel, Error> {
    #[cfg(feature = "sim")]
    if let Some(connect) = SIMULATED_CONNECT.get() {
        return Ok(connect(endpoint));
    }
    match tls {
        None => endpoint.connect().await,
        Some(tls) => endpoint.connect_with_connector(connector(tls.clone())).await,
    }
}

/// Creates a channel that connects when it is first used, and again after each failure. Each connection uses the current
/// certificates.
pub fn connect_grpc_lazy(endpoint: &Endpoint, tls: Option<&Tls>) -> Channel {
    #[cfg(feature = "sim")]
    if let Some(connect) = SIMULATED_CONNECT.get() {
        return connect(endpoint);
    }
    match tls {
        None => endpoint.connect_lazy(),
        Some(tls) => endpoint.connect_with_connector_lazy(connector(tls.clone())),
    }
}

/// Returns the service with which a gRPC channel opens its TLS connections.
fn connector(
    tls: Tls,
) -> impl tower::Service<Uri, Response = TokioIo<ClientStream>, Future: Send, Error = io::Error>
+ Clone
+ Send
+ Sync
+ 'static {
    tower::service_fn(move |uri: Uri| Box::pin(connect_with_tls(tls.clone(), uri)))
}

/// Connects to the node at `uri`, and waits until the node has accepted the certificate of this process.
async fn connect_with_tls(tls: Tls, uri: Uri) -> io::Result<TokioIo<ClientStream>> {
    let authority = uri.authority().map(ToString::to_string).unwrap_or_default();
    let stream = TcpStream::connect(authority).await?;
    let node = stream.peer_addr()?;
    let changes = tls.changes();
    let mut stream = handshake(&tls, stream).await?;
    // A node reports the expiry of its certificate itself.
    if tls.role() != CertificateRole::Node {
        stream.tasks.spawn(show_current_certificate(tls, node, changes));
    }
    Ok(TokioIo::new(stream))
}

async fn handshake(tls: &Tls, stream: TcpStream) -> io::Result<ClientStream> {
    stream.set_nodelay(true)?;
    let mut stream = tls.connect(stream).await?;
    // The node's first bytes are its HTTP/2 settings, or the alert that refuses the certificate. They are awaited here,
    // because the gRPC channel would report the alert only as a closed connection.
    stream.readable().await?;
    Ok(stream)
}

/// Presents this process's certificate to a connected node in an extra handshake whenever it changes. Never returns.
///
/// An open connection keeps the certificate from its handshake, so the node would otherwise warn about a certificate that was
/// renewed long ago. A certificate that expires soon is presented periodically, because another process on this host may have
/// presented a renewed copy, which clears the warning.
async fn show_current_certificate(tls: Tls, node: SocketAddr, mut changes: watch::Receiver<()>) {
    let mut is_due = false;
    loop {
        is_due |= timeout(EXPIRY_REMINDER_INTERVAL, changes.changed()).await.is_ok();
        is_due |= tls.expires_at() < SystemTime::now() + CERTIFICATE_WARNING;
        if is_due {
            let show = async { handshake(&tls, TcpStream::connect(node).await?).await };
            let is_shown = matches!(timeout(EXTRA_HANDSHAKE_TIMEOUT, show).await, Ok(Ok(_)));
            is_due = !is_shown;
        }
    }
}
