//! Listener for Redis clients: accepts connections and checks certificates.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use hearth_fabric::{AcceptGuard, ConnectionOwner, ConnectionSlot, ConnectionSlots, split_tls_stream};
use hearth_proto::NamespaceId;
use hearth_server_common::receive_bytes_max;
use hearth_tls::{PeerCertificate, Tls};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::client::RedisClient;
use super::connection::RedisConnection;
use super::limits::{
    CONNECTIONS_MAX, DRAIN_TIMEOUT, KEEP_ALIVE_IDLE, LINGER_TIMEOUT, REFUSAL_TIMEOUT, TLS_HANDSHAKE_TIMEOUT,
};
use super::{Password, RedisServer};

/// Time between two checks of the password file.
const PASSWORD_CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl RedisServer {
    /// Returns why the owner of a certificate cannot use the service, if it cannot. Values belong to the default namespace:
    /// calls between nodes do not name a tenant, so nodes could not separate the values of tenants.
    fn check_certificate(&self, certificate: &PeerCertificate) -> Result<(), String> {
        let role = certificate.role().map_err(|error| error.to_string())?;
        match self.access.block_namespace(role) {
            Ok(NamespaceId::DEFAULT) => Ok(()),
            Ok(_) => {
                Err("Redis values belong to the default namespace, but this certificate is for another one"
                    .into())
            }
            Err(error) => Err(error.to_string()),
        }
    }

    /// Serves clients until `stop` is cancelled. Returns when their last commands have finished, or were
    /// aborted after a timeout. With TLS, clients need a certificate of the cluster's authority.
    pub(crate) async fn serve(self, listener: TcpListener, tls: Option<Tls>, stop: CancellationToken) {
        let server = Arc::new(self);
        let mut connections = JoinSet::new();
        let slots = ConnectionSlots::new(
            CONNECTIONS_MAX,
            receive_bytes_max(server.values.stats().host_capacity_bytes),
        );
        let mut id = 0;
        let guard = AcceptGuard::new("Redis");
        let mut password_checks = tokio::time::interval(PASSWORD_CHECK_INTERVAL);
        loop {
            tokio::select! {
                () = stop.cancelled() => break,
                _ = password_checks.tick() => server.password.iter().for_each(Password::refresh),
                Some(_) = connections.join_next(), if !connections.is_empty() => {}
                accepted = listener.accept() => {
                    let Some((stream, address)) = guard.admit(accepted).await else { continue };
                    // Evicted connections need a moment to end.
                    let slot = (connections.len() < 2 * CONNECTIONS_MAX).then(|| slots.take(ConnectionOwner::Address(address.ip())));
                    let Some(slot) = slot.flatten() else {
                        // A new socket has free buffer space, so this write normally succeeds at once. If it
                        // does not, the client only sees that the connection closes.
                        let _ready = tokio::time::timeout(REFUSAL_TIMEOUT, stream.writable()).await;
                        let _ = stream.try_write(b"-ERR max number of clients reached\r\n");
                        continue;
                    };
                    id += 1;
                    let client = RedisClient::new(Arc::clone(&server), id, address);
                    let (slot, tls, stop) = (Arc::new(slot), tls.clone(), stop.clone());
                    connections.spawn(async move {
                        tokio::select! {
                            () = serve_client(stream, tls, client, Arc::clone(&slot), stop) => {}
                            () = slot.evicted() => {}
                        }
                    });
                }
            }
            server.connections.store(connections.len(), Ordering::Relaxed);
        }
        drop(listener);
        let drained = async { while connections.join_next().await.is_some() {} };
        if tokio::time::timeout(DRAIN_TIMEOUT, drained).await.is_err() {
            tracing::warn!(
                connections = connections.len(),
                "Redis: aborted connections that did not end in time"
            );
        }
        connections.shutdown().await;
    }
}

async fn serve_client(
    stream: TcpStream,
    tls: Option<Tls>,
    client: RedisClient,
    slot: Arc<ConnectionSlot>,
    stop: CancellationToken,
) {
    if let Err(error) = configure_socket(&stream) {
        tracing::debug!(%error, "Redis: cannot configure the socket of a new client");
        return;
    }
    let Some(tls) = tls else {
        let (input, output) = stream.into_split();
        return RedisConnection::new(input, output, client, slot, stop).serve().await;
    };
    match tokio::time::timeout(TLS_HANDSHAKE_TIMEOUT, slot.in_turns(tls.accept(stream))).await {
        // Values belong to the default namespace. Calls between nodes do not name a tenant, so nodes could not
        // separate the values of tenants.
        Ok(Ok(stream)) => {
            let Some(certificate) = PeerCertificate::from_stream(&stream) else { return };
            if let Err(reason) = client.server.check_certificate(&certificate) {
                tracing::debug!(reason, "Redis: refused a client");
                return refuse(stream, format!("-NOPERM {reason}\r\n").as_bytes()).await;
            }
            let (input, output) = split_tls_stream(stream);
            tokio::select! {
                () = RedisConnection::new(input, output, client, slot, stop).serve() => {}
                _ = tls.until_rejected(&certificate) => {}
            }
        }
        Ok(Err(error)) => tracing::debug!(%error, "Redis: TLS handshake failed"),
        Err(_) => tracing::debug!("Redis: TLS handshake timed out"),
    }
}

/// Sends the reason for a refusal and closes the connection. Input is read until the client closes: closing a
/// socket with unread input would reset it, and the client might not see the reason.
async fn refuse(mut stream: impl AsyncRead + AsyncWrite + Unpin, reason: &[u8]) {
    let refused = async {
        stream.write_all(reason).await?;
        stream.shutdown().await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
    };
    let _timed_out = tokio::time::timeout(LINGER_TIMEOUT, refused).await;
}

fn configure_socket(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    SockRef::from(stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEP_ALIVE_IDLE))
}
